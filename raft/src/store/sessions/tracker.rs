//! The leader's table of sessions and their deadlines.
//!
//! The table identifies a session by its created revision, because a session ID can be reused.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

/// Interval at which the leader checks for expired sessions.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum advance of the session clock per tick. A longer gap means that the process was paused.
const CLOCK_STEP_MAX: Duration = Duration::from_millis(200);

/// The session table. Active only while this node is the leader.
#[derive(Default)]
pub(super) struct SessionTracker(Mutex<Option<SessionTable>>);

/// Session deadlines, on a clock that starts with the table and excludes pauses.
#[derive(Default)]
struct SessionTable {
    now: Duration,
    sessions: HashMap<u64, SessionEntry>,
    /// The deadline and created revision of each session.
    deadlines: BTreeSet<(Duration, u64)>,
}

struct SessionEntry {
    ttl: Duration,
    deadline: Duration,
    /// Whether the session's expiry has been proposed, and so may be applied at any moment.
    is_expiring: bool,
}

impl SessionTable {
    fn deadline_for(&self, ttl: Duration) -> Duration {
        // Add `CLOCK_STEP_MAX` because the time since the last tick has not been counted yet.
        self.now + CLOCK_STEP_MAX + ttl
    }

    fn renew(&mut self, revision: u64, ttl: Duration) -> bool {
        let deadline = self.deadline_for(ttl);
        match self.sessions.get(&revision) {
            Some(SessionEntry { is_expiring: true, .. }) => return false,
            Some(entry) => _ = self.deadlines.remove(&(entry.deadline, revision)),
            None => {}
        }
        self.sessions.insert(revision, SessionEntry { ttl, deadline, is_expiring: false });
        self.deadlines.insert((deadline, revision));
        debug_assert_eq!(self.deadlines.len(), self.sessions.len());
        true
    }
}

impl SessionTracker {
    fn lock(&self) -> MutexGuard<'_, Option<SessionTable>> {
        // No critical section can panic midway.
        self.0.lock()
    }

    /// Starts an empty table when this node becomes the leader.
    pub(super) fn activate(&self) {
        *self.lock() = Some(SessionTable::default());
    }

    /// Returns whether this node tracks the sessions.
    pub(super) fn is_active(&self) -> bool {
        self.lock().is_some()
    }

    /// Discards the table when this node is no longer the leader, or the table may be incomplete.
    pub(super) fn deactivate(&self) {
        *self.lock() = None;
    }

    /// Returns the number of tracked sessions, which is zero unless this node is the leader.
    pub(super) fn len(&self) -> usize {
        self.lock().as_ref().map_or(0, |table| table.sessions.len())
    }

    /// Renews the sessions `ids`. Returns those that have ended or are expiring, or `None` if this
    /// node is not the leader. `look_up` returns a session's created revision and TTL.
    pub(super) fn renew(
        &self,
        ids: &[u64],
        look_up: impl Fn(u64) -> Option<(u64, Duration)>,
    ) -> Option<Vec<u64>> {
        let mut table = self.lock();
        let table = table.as_mut()?;
        let is_ended =
            |id: &u64| !look_up(*id).is_some_and(|(revision, ttl)| table.renew(revision, ttl));
        Some(ids.iter().copied().filter(is_ended).collect())
    }

    /// Returns the remaining part of a session's `ttl`, or `None` if this node is not the leader.
    pub(super) fn time_left(&self, revision: u64, ttl: Duration) -> Option<Duration> {
        let table = self.lock();
        let table = table.as_ref()?;
        // A session is not tracked until the tick after it was opened.
        Some(
            table
                .sessions
                .get(&revision)
                .map_or(ttl, |entry| entry.deadline.saturating_sub(table.now + CLOCK_STEP_MAX)),
        )
    }

    /// Starts tracking a newly opened session.
    pub(super) fn insert(&self, revision: u64, ttl: Duration) {
        if let Some(table) = &mut *self.lock() {
            table.renew(revision, ttl);
        }
    }

    /// Stops tracking a session that was closed or has expired.
    pub(super) fn remove(&self, revision: u64) {
        if let Some(table) = &mut *self.lock()
            && let Some(entry) = table.sessions.remove(&revision)
        {
            table.deadlines.remove(&(entry.deadline, revision));
            debug_assert_eq!(table.deadlines.len(), table.sessions.len());
        }
    }

    /// Returns the created revisions of all tracked sessions.
    pub(super) fn revisions(&self) -> Vec<u64> {
        self.lock()
            .iter()
            .flat_map(|table| &table.deadlines)
            .map(|(_, revision)| *revision)
            .collect()
    }

    /// Renews all sessions whose expiry has not been proposed.
    pub(super) fn renew_all(&self) {
        if let Some(table) = &mut *self.lock() {
            let all: Vec<_> =
                table.sessions.iter().map(|(revision, entry)| (*revision, entry.ttl)).collect();
            for (revision, ttl) in all {
                table.renew(revision, ttl);
            }
        }
    }

    /// Advances the table's clock by `elapsed`, but at most by [`CLOCK_STEP_MAX`].
    pub(super) fn advance(&self, elapsed: Duration) {
        if let Some(table) = &mut *self.lock() {
            table.now += elapsed.min(CLOCK_STEP_MAX);
        }
    }

    /// Returns up to `count_max` expired sessions, which can then no longer be renewed. They are
    /// returned again until [`SessionTracker::remove`] is called.
    ///
    /// Alternates between the most and least recently expired, so that a session does not wait
    /// behind an older backlog.
    pub(super) fn take_expired(&self, count_max: usize) -> Vec<u64> {
        let mut expiring = Vec::new();
        let Some(table) = &mut *self.lock() else {
            return expiring;
        };
        let mut due = table.deadlines.range(..=(table.now, u64::MAX));
        while expiring.len() < count_max {
            let next = if expiring.len() % 2 == 0 { due.next_back() } else { due.next() };
            let Some(&(_, revision)) = next else { break };
            debug_assert!(table.sessions.contains_key(&revision));
            table.sessions.entry(revision).and_modify(|entry| entry.is_expiring = true);
            expiring.push(revision);
        }
        expiring
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn with_two_sessions() -> SessionTracker {
        let sessions = SessionTracker::default();
        sessions.activate();
        sessions.insert(1, SECOND);
        sessions.insert(2, 3 * SECOND);
        sessions
    }

    /// Ticks for `duration`. Returns the elapsed milliseconds and the ID of each session that
    /// expires.
    fn run_ticks(sessions: &SessionTracker, duration: Duration) -> Vec<(u128, u64)> {
        let mut known = sessions.take_expired(10);
        let mut expired = Vec::new();
        for tick in 1..=duration.as_millis() / TICK_INTERVAL.as_millis() {
            sessions.advance(TICK_INTERVAL);
            let now = sessions.take_expired(10);
            expired.extend(
                now.iter()
                    .filter(|id| !known.contains(id))
                    .map(|id| (tick * TICK_INTERVAL.as_millis(), *id)),
            );
            known = now;
        }
        expired
    }

    fn renew(sessions: &SessionTracker, id: u64, ttl: Option<Duration>) -> Option<bool> {
        let session = ttl.map(|ttl| (id, ttl));
        Some(sessions.renew(&[id], |_| session)?.is_empty())
    }

    #[test]
    fn idle_sessions_expire_once_and_never_early() {
        let sessions = with_two_sessions();
        assert_eq!(run_ticks(&sessions, 4 * SECOND), [(1200, 1), (3200, 2)]);
        assert_eq!((run_ticks(&sessions, 9 * SECOND), sessions.len()), (vec![], 2));
        sessions.remove(1);
        assert_eq!(sessions.len(), 1);
    }

    #[test]
    fn renewed_sessions_do_not_expire() {
        let sessions = with_two_sessions();
        for _ in 0..9 {
            assert!(run_ticks(&sessions, SECOND).is_empty());
            assert_eq!(renew(&sessions, 1, Some(SECOND)), Some(true));
            assert_eq!(renew(&sessions, 2, Some(3 * SECOND)), Some(true));
        }
        assert_eq!(run_ticks(&sessions, 2 * SECOND), [(1200, 1)]);
        assert_eq!(renew(&sessions, 1, Some(SECOND)), Some(false), "its expiry was proposed");
        assert_eq!(renew(&sessions, 3, None), Some(false), "unknown session");
        assert_eq!(renew(&sessions, 4, Some(SECOND)), Some(true), "newly opened session");
        sessions.deactivate();
        assert_eq!(renew(&sessions, 2, Some(SECOND)), None, "not the leader");
    }

    #[test]
    fn reused_id_gets_its_own_deadline() {
        let sessions = with_two_sessions();
        assert_eq!(run_ticks(&sessions, 2 * SECOND), [(1200, 1)]);
        // While its expiry is in flight, session 1 is closed, and opened again at revision 9.
        let ended = sessions.renew(&[1], |_| Some((9, 5 * SECOND)));
        assert_eq!(ended, Some(vec![]));
        sessions.remove(1);
        assert_eq!(run_ticks(&sessions, 6 * SECOND), [(1200, 2), (5200, 9)]);
    }

    #[test]
    fn reports_time_left() {
        let sessions = with_two_sessions();
        run_ticks(&sessions, 2 * SECOND);
        assert_eq!(sessions.time_left(1, SECOND), Some(Duration::ZERO));
        assert_eq!(sessions.time_left(2, 3 * SECOND), Some(SECOND));
        assert_eq!(sessions.time_left(3, 9 * SECOND), Some(9 * SECOND));
        sessions.deactivate();
        assert_eq!(sessions.time_left(2, 3 * SECOND), None, "not the leader");
    }

    #[test]
    fn expired_session_is_returned_until_removed() {
        let sessions = with_two_sessions();
        assert_eq!(run_ticks(&sessions, 2 * SECOND), [(1200, 1)]);
        assert_eq!(sessions.take_expired(10), [1]);
        sessions.remove(1);
        assert!(sessions.take_expired(10).is_empty());
    }

    #[test]
    fn process_pause_does_not_age_sessions() {
        let sessions = with_two_sessions();
        sessions.advance(Duration::from_secs(3600));
        assert_eq!(run_ticks(&sessions, 2 * SECOND), [(1000, 1)]);
        sessions.renew_all();
        assert_eq!(
            run_ticks(&sessions, 4 * SECOND),
            [(3200, 2)],
            "renew_all skips an expiring session"
        );
    }

    #[test]
    fn backlog_does_not_delay_later_session() {
        let sessions = with_two_sessions();
        (100..1000).for_each(|id| sessions.insert(id, 2 * SECOND));
        (0..32).for_each(|_| sessions.advance(TICK_INTERVAL));
        assert_eq!(sessions.take_expired(4), [2, 1, 999, 100]);
    }
}
