//! The sessions that a leader knows, and when they are due.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often a leader looks which sessions are due.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// What may pass for sessions between two looks: all beyond is a process that was stopped.
const STEP_MAX: Duration = Duration::from_millis(200);

/// The sessions while this node leads.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<Option<Table>>);

/// Time is counted from the beginning of the table, without what does not count.
#[derive(Default)]
struct Table {
    now: Duration,
    sessions: HashMap<u64, Live>,
    /// The deadline and ID of each session.
    deadlines: BTreeSet<(Duration, u64)>,
}

struct Live {
    ttl: Duration,
    ends_at: Duration,
    /// Its end is proposed, and may be applied at any moment.
    is_ending: bool,
}

impl Table {
    fn whole(&self, ttl: Duration) -> Duration {
        // The time that has passed since the last look is not counted yet.
        self.now + STEP_MAX + ttl
    }

    fn renew(&mut self, id: u64, ttl: Duration) -> bool {
        let ends_at = self.whole(ttl);
        match self.sessions.get(&id) {
            Some(Live { is_ending: true, .. }) => return false,
            Some(live) => _ = self.deadlines.remove(&(live.ends_at, id)),
            None => {}
        }
        self.sessions.insert(id, Live { ttl, ends_at, is_ending: false });
        self.deadlines.insert((ends_at, id));
        true
    }
}

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, Option<Table>> {
        // Nothing under it panics half-way.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts an empty table when this node becomes the leader.
    pub(crate) fn begin(&self) {
        *self.lock() = Some(Table::default());
    }

    /// Returns whether this node tracks the sessions.
    pub(crate) fn is_active(&self) -> bool {
        self.lock().is_some()
    }

    /// This node does not lead any more, or does not know all sessions.
    pub(crate) fn end(&self) {
        *self.lock() = None;
    }

    /// How many there are; none unless this node leads.
    pub(crate) fn len(&self) -> usize {
        self.lock().as_ref().map_or(0, |table| table.sessions.len())
    }

    /// Renews the sessions `ids` and gives those that have ended, or are about to; `None` when this node does not lead. `ttls`
    /// says, of the state as it is then, how long each may live.
    pub(crate) fn renew(
        &self,
        ids: &[u64],
        ttls: impl FnOnce() -> Vec<Option<Duration>>,
    ) -> Option<Vec<u64>> {
        let mut table = self.lock();
        let table = table.as_mut()?;
        // Under the lock: that a session is gone from the state is known before it is gone from here.
        let ttls = ttls();
        let ended = ids.iter().zip(ttls).filter(|(id, ttl)| !ttl.is_some_and(|ttl| table.renew(**id, ttl)));
        Some(ended.map(|(id, _)| *id).collect())
    }

    /// A session was opened.
    pub(crate) fn opened(&self, id: u64, ttl: Duration) {
        if let Some(table) = &mut *self.lock() {
            table.renew(id, ttl);
        }
    }

    /// Forgets a session that has ended.
    pub(crate) fn ended(&self, id: u64) {
        if let Some(table) = &mut *self.lock()
            && let Some(live) = table.sessions.remove(&id)
        {
            table.deadlines.remove(&(live.ends_at, id));
        }
    }

    /// Returns the IDs of all tracked sessions.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.lock().iter().flat_map(|table| &table.deadlines).map(|(_, id)| *id).collect()
    }

    /// Renews all sessions whose end was not proposed.
    pub(crate) fn renew_all(&self) {
        if let Some(table) = &mut *self.lock() {
            let all: Vec<_> = table.sessions.iter().map(|(id, live)| (*id, live.ttl)).collect();
            for (id, ttl) in all {
                table.renew(id, ttl);
            }
        }
    }

    /// Advances the table's clock by `elapsed`, but at most by [`STEP_MAX`].
    pub(crate) fn advance(&self, elapsed: Duration) {
        if let Some(table) = &mut *self.lock() {
            table.now += elapsed.min(STEP_MAX);
        }
    }

    /// Returns up to `count_max` expired sessions, which can then no longer be renewed. They are returned again
    /// until [`Sessions::ended`] is called.
    ///
    /// The newest and the oldest alternate, so that a session does not wait for a backlog that expired before it.
    pub(crate) fn take_due(&self, count_max: usize) -> Vec<u64> {
        let mut ending = Vec::new();
        let Some(table) = &mut *self.lock() else { return ending };
        let mut due = table.deadlines.range(..=(table.now, u64::MAX));
        while ending.len() < count_max {
            let next = if ending.len() % 2 == 0 { due.next_back() } else { due.next() };
            let Some(&(_, id)) = next else { break };
            table.sessions.entry(id).and_modify(|live| live.is_ending = true);
            ending.push(id);
        }
        ending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn begun() -> Sessions {
        let sessions = Sessions::default();
        sessions.begin();
        sessions.opened(1, SECOND);
        sessions.opened(2, 3 * SECOND);
        sessions
    }

    /// The sessions that end, with how long that took, when they are looked at for so long.
    fn due(sessions: &Sessions, during: Duration) -> Vec<(u128, u64)> {
        let mut known = sessions.take_due(10);
        let mut expired = Vec::new();
        for tick in 1..=during.as_millis() / TICK.as_millis() {
            sessions.advance(TICK);
            let now = sessions.take_due(10);
            expired
                .extend(now.iter().filter(|id| !known.contains(id)).map(|id| (tick * TICK.as_millis(), *id)));
            known = now;
        }
        expired
    }

    fn renew(sessions: &Sessions, id: u64, ttl: Option<Duration>) -> Option<bool> {
        Some(sessions.renew(&[id], || vec![ttl])?.is_empty())
    }

    #[test]
    fn silent_sessions_end_once_and_never_early() {
        let sessions = begun();
        assert_eq!(due(&sessions, 4 * SECOND), [(1200, 1), (3200, 2)]);
        assert_eq!((due(&sessions, 9 * SECOND), sessions.len()), (vec![], 2));
        sessions.ended(1);
        assert_eq!(sessions.len(), 1);
    }

    #[test]
    fn who_speaks_lives() {
        let sessions = begun();
        for _ in 0..9 {
            assert!(due(&sessions, SECOND).is_empty());
            assert_eq!(renew(&sessions, 1, Some(SECOND)), Some(true));
            assert_eq!(renew(&sessions, 2, Some(3 * SECOND)), Some(true));
        }
        assert_eq!(due(&sessions, 2 * SECOND), [(1200, 1)]);
        assert_eq!(renew(&sessions, 1, Some(SECOND)), Some(false), "its end is proposed");
        assert_eq!(renew(&sessions, 3, None), Some(false), "there is none");
        assert_eq!(renew(&sessions, 4, Some(SECOND)), Some(true), "it was opened a moment ago");
        sessions.end();
        assert_eq!(renew(&sessions, 2, Some(SECOND)), None, "somebody else leads");
    }

    #[test]
    fn a_proposal_that_came_to_nothing_is_made_again() {
        let sessions = begun();
        assert_eq!(due(&sessions, 2 * SECOND), [(1200, 1)]);
        assert_eq!(sessions.take_due(10), [1]);
        sessions.ended(1);
        assert!(sessions.take_due(10).is_empty());
    }

    #[test]
    fn a_stopped_process_does_not_age_them() {
        let sessions = begun();
        sessions.advance(Duration::from_secs(3600));
        assert_eq!(due(&sessions, 2 * SECOND), [(1000, 1)]);
        sessions.renew_all();
        assert_eq!(due(&sessions, 4 * SECOND), [(3200, 2)], "but one that is about to end");
    }

    #[test]
    fn a_backlog_does_not_delay_a_later_session() {
        let sessions = begun();
        (100..1000).for_each(|id| sessions.opened(id, 2 * SECOND));
        (0..32).for_each(|_| sessions.advance(TICK));
        assert_eq!(sessions.take_due(4), [2, 1, 999, 100]);
    }
}
