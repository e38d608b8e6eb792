//! Returns the memory that scattered survivors of deletes keep resident, and protects the node until it has.
//!
//! **Rounds.** A round takes a census of the state and, if that finds half a [*step*](step_bytes) of
//! gaps, [evacuates](hearthdb_state::state::defragmentation) the emptiest blocks. One is due once the
//! known gaps and the memory freed since the last census amount to a step, so writes pay for all work.
//! Gaps that an evacuation has failed to close belong to other allocations, and no longer count.
//! A round waits for as long as the state keeps shrinking within its quota, because a bulk delete would
//! soon remove what it moves.
//!
//! **Shortage.** A node is *short* if its state may take more than the quota and its allowance, and the
//! process has begun to use the *reserve* below its memory limit. Neither suffices: the application's
//! own memory is in the same process, and a machine may be much larger than the quota.
//!
//! | While | Then |
//! |---|---|
//! | a backup or another held view exists | no round runs, because the view would keep the old copies |
//! | a majority of the voters is short | the leader refuses growth |
//! | this node is short, and a round is due | it applies a step of writes per round. Beyond that, it pauses writes. |
//! | the same, and a view is held | a pause would last as long as the view, so it applies writes until half of the reserve is used. It then aborts the views, and pauses. |
//!
//! In a pause, a follower applies no entry that allocates. A leader refuses such commands instead, so that
//! no delete waits behind them.

use std::io;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hearthdb_io::headroom::Headroom;
use hearthdb_io::threads::background::{Priority, run_with_priority};
use hearthdb_io::threads::blocking::in_place;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::defragmentation::{Census, Evacuation};
use hearthdb_state::state::memory::work_allowance_bytes;
use hearthdb_storage::held_views::HeldViews;
use parking_lot::Mutex;
use prometheus::IntGauge;

use crate::StoreOptions;
use crate::consensus::state_machine::StateHandle;

/// Interval between the checks for a shortage, and for a round that is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a round has failed to start its thread.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const STEP_BYTES_MIN: u64 = 4 << 20;
/// A round waits for as long as the state loses this much in each such time.
const SHRINK_BYTES: u64 = 256 << 10;
const SHRINK_WAIT: Duration = Duration::from_millis(500);
/// The state is locked for this many moves. After a wait for the lock, it is kept for as long again, up to a
/// maximum, so that bulk writes cannot starve a round.
const MOVES_PER_LOCK: usize = 128;
const LOCK_TIME_MAX: Duration = Duration::from_millis(20);
/// The pause in which others get the lock.
const LOCK_PAUSE: Duration = Duration::from_micros(200);
/// Maximum wait for the views that keep a round's old copies, such as a checkpoint's.
const VIEW_WAIT_MAX: Duration = Duration::from_secs(10);

/// Returns the unit of all work, for a state of `used_bytes`. A census visits the whole state, so a
/// store with room to spare takes fewer.
fn step_bytes(memory_bytes_max: u64, used_bytes: u64) -> u64 {
    (memory_bytes_max / 16).min(used_bytes / 2).max(STEP_BYTES_MIN)
}

/// Returns whether writes that have outrun the rounds must pause. Half of the reserve is more than the
/// copies of a round need.
fn pauses_writes(headroom: Headroom, views: &HeldViews) -> bool {
    match headroom {
        Headroom::Enough => false,
        Headroom::Low => !views.is_any_held(),
        Headroom::Critical => true,
    }
}

/// [`State::memory_bytes`] and [`State::freed_bytes`].
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    used_bytes: u64,
    freed_bytes: u64,
}

impl Usage {
    /// Returns a count of all memory that the state has allocated.
    fn allocated_bytes(self) -> u64 {
        self.used_bytes + self.freed_bytes
    }
}

/// The known gaps in the state's memory. Sizes are in bytes.
#[derive(Debug, Default)]
struct Gaps {
    /// The result of the last census, and the usage at that time.
    scattered_bytes: u64,
    usage: Usage,
    /// The part of `scattered_bytes` that evacuations do not remove.
    residue_bytes: u64,
    /// The gaps that were evacuated after the last census, if any.
    evacuated_bytes: Option<u64>,
    /// [`Usage::allocated_bytes`] when the last round ended, or when the node last needed none.
    allocated_bytes: u64,
}

impl Gaps {
    /// Returns the most that rounds could return.
    fn returnable_bytes(&self, usage: Usage) -> u64 {
        // The count starts again when a snapshot replaces the state.
        let freed_since = usage.freed_bytes.checked_sub(self.usage.freed_bytes);
        self.scattered_bytes - self.residue_bytes + freed_since.unwrap_or(usage.freed_bytes)
    }

    fn is_round_due(&self, usage: Usage, step_bytes: u64) -> bool {
        self.evacuated_bytes.is_some()
            || usage.freed_bytes < self.usage.freed_bytes
            || self.returnable_bytes(usage) >= step_bytes
    }

    fn record_census(&mut self, scattered_bytes: u64, usage: Usage) {
        // Writes since the last census may have opened new gaps.
        let changed_bytes = usage.freed_bytes.saturating_sub(self.usage.freed_bytes)
            + usage.used_bytes.saturating_sub(self.usage.used_bytes);
        let old_gap_bytes = scattered_bytes.saturating_sub(changed_bytes);
        self.residue_bytes = match self.evacuated_bytes.take() {
            Some(bytes) if old_gap_bytes + bytes / 4 > self.scattered_bytes => old_gap_bytes,
            Some(_) => 0,
            None => self.residue_bytes.min(scattered_bytes),
        };
        (self.scattered_bytes, self.usage) = (scattered_bytes, usage);
    }
}

/// The task that is described in the module documentation.
pub(crate) struct Defragmenter {
    state: StateHandle,
    memory_bytes_max: u64,
    memory_limit_bytes: Option<u64>,
    gaps: Mutex<Gaps>,
    /// 1 while this node is short.
    short: IntGauge,
}

impl Defragmenter {
    pub(crate) fn new(state: StateHandle, options: &StoreOptions, short: IntGauge) -> Arc<Self> {
        let StoreOptions { memory_bytes_max, memory_limit_bytes, .. } = *options;
        let gaps = Mutex::default();
        Arc::new(Self { state, memory_bytes_max, memory_limit_bytes, gaps, short })
    }

    /// Runs for as long as the store is open.
    pub(crate) async fn run(self: Arc<Self>) {
        // Addresses differ between the runs of a seed.
        if hearthdb_io::simulation::is_active() {
            return;
        }
        let _resume =
            DropGuard::new(self.state.memory_pressure(), |it| it.set_writes_paused(false));
        let mut applied = self.state.subscribe();
        let mut round: Option<BoxFuture<'_, io::Result<()>>> = None;
        let mut shrinking = None;
        loop {
            if let Some(result) = round.as_mut().and_then(FutureExt::now_or_never) {
                round = None;
                if let Err(error) = result {
                    tracing::warn!(%error, "failed to return memory; will retry");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
            let is_due = self.check();
            let may_wait = self.may_wait(is_due, &mut shrinking);
            if is_due && !may_wait && round.is_none() && !self.state.held_views().is_any_held() {
                let this = Arc::clone(&self);
                let work = move || {
                    this.run_round();
                    Ok(())
                };
                // On a new thread, whose end flushes the old copies from its cache.
                round = Some(run_with_priority("defragment", Priority::Normal, work).boxed());
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !is_due && round.is_none() && !self.state.memory_pressure().is_short() {
                // The sender lives in `self`.
                drop(applied.changed().await);
            }
        }
    }

    fn usage(&self) -> Usage {
        Usage { used_bytes: self.state.memory_usage().0, freed_bytes: self.state.freed_bytes() }
    }

    /// Returns whether a round that `is_due` may wait for a bulk delete. `shrinking` is the time and the size
    /// of the state when the round became due, or when the state had last lost [`SHRINK_BYTES`].
    fn may_wait(&self, is_due: bool, shrinking: &mut Option<(Instant, u64)>) -> bool {
        let usage = self.usage();
        shrinking.take_if(|(_, bytes)| !is_due || usage.used_bytes + SHRINK_BYTES <= *bytes);
        let bytes = usage.used_bytes + self.gaps.lock().returnable_bytes(usage);
        is_due
            && shrinking.get_or_insert((Instant::now(), usage.used_bytes)).0.elapsed() < SHRINK_WAIT
            && bytes <= self.memory_bytes_max
    }

    /// Updates the node's memory pressure, and returns whether a round is due.
    fn check(&self) -> bool {
        let mut gaps = self.gaps.lock();
        let usage = self.usage();
        let step_bytes = step_bytes(self.memory_bytes_max, usage.used_bytes);
        let is_due = gaps.is_round_due(usage, step_bytes);
        let returnable_bytes = gaps.returnable_bytes(usage);
        let excess_bytes =
            (usage.used_bytes + returnable_bytes).saturating_sub(self.memory_bytes_max);
        let has_excess = excess_bytes > work_allowance_bytes(self.memory_bytes_max);
        let headroom = Headroom::measure(self.memory_limit_bytes.filter(|_| has_excess), 0);
        let is_short = headroom != Headroom::Enough;
        if !(is_short && is_due) {
            gaps.allocated_bytes = usage.allocated_bytes();
        }
        let written_bytes = usage.allocated_bytes().saturating_sub(gaps.allocated_bytes);
        drop(gaps);

        let views = self.state.held_views();
        let is_paused = written_bytes > step_bytes && pauses_writes(headroom, views);
        let pressure = self.state.memory_pressure();
        pressure.set_writes_paused(is_paused);
        self.short.set(is_short.into());
        match (pressure.set_short(is_short), is_short) {
            (false, true) => tracing::warn!(returnable_bytes, "this node is short of memory"),
            (true, false) => tracing::info!("this node is no longer short of memory"),
            _ => {}
        }
        if is_paused && headroom == Headroom::Critical && views.is_any_held() {
            let reason = "aborted, because this node is short of memory, and must return that of \
                          deleted keys. Retry, use another node, or add memory";
            in_place(|| views.abort_all(reason));
        }
        is_due
    }

    /// Makes some moves, and returns whether any are left.
    fn advance(&self, evacuation: &mut Evacuation) -> bool {
        let requested_at = Instant::now();
        let has_more = self.state.update_local_state(|state| {
            let deadline = Instant::now() + requested_at.elapsed().min(LOCK_TIME_MAX);
            while evacuation.advance(state, MOVES_PER_LOCK) {
                if Instant::now() >= deadline {
                    return true;
                }
            }
            false
        });
        has_more == Some(true)
    }

    /// Blocks until the round has ended.
    fn run_round(&self) {
        let Some(view) = self.state.with_state(State::clone) else {
            *self.gaps.lock() = Gaps::default();
            return;
        };
        let usage = Usage { used_bytes: view.memory_bytes, freed_bytes: view.freed_bytes };
        let step_bytes = step_bytes(self.memory_bytes_max, usage.used_bytes);
        let census = Census::of(&view);
        let mut gaps = self.gaps.lock();
        gaps.record_census(census.scattered_bytes(), usage);
        let returnable_bytes = gaps.returnable_bytes(usage);
        tracing::debug!(?gaps, "took a census of the state's memory");
        drop(gaps);
        if returnable_bytes < step_bytes / 2 {
            return;
        }

        let mut evacuation = census.plan(&view, step_bytes);
        drop(view);
        while self.advance(&mut evacuation) {
            if self.state.held_views().is_any_held() {
                return;
            }
            std::thread::sleep(LOCK_PAUSE);
        }
        // Until then, the round has only added memory, and so would the next.
        let deadline = Instant::now() + VIEW_WAIT_MAX;
        while evacuation.shared_bytes() > step_bytes / 2 && Instant::now() < deadline {
            std::thread::sleep(CHECK_INTERVAL);
        }
        let evacuated_bytes = evacuation.gap_bytes();
        drop(evacuation);
        let mut gaps = self.gaps.lock();
        gaps.evacuated_bytes = Some(evacuated_bytes);
        gaps.allocated_bytes = self.usage().allocated_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: u64 = 100;

    fn freed(freed_bytes: u64) -> Usage {
        Usage { used_bytes: 1000, freed_bytes }
    }

    #[test]
    fn rounds_continue_only_while_they_close_gaps() {
        let mut gaps = Gaps::default();
        assert!(!gaps.is_round_due(freed(99), STEP) && gaps.is_round_due(freed(100), STEP));
        gaps.record_census(900, freed(700));
        // Deletes have opened more gaps than the evacuation has closed.
        gaps.evacuated_bytes = Some(400);
        gaps.record_census(1000, freed(1200));
        assert_eq!(gaps.returnable_bytes(freed(1200)), 1000);

        gaps.evacuated_bytes = Some(400);
        gaps.record_census(950, freed(1200));
        assert_eq!(gaps.returnable_bytes(freed(1200)), 0);
        assert!(!gaps.is_round_due(freed(1299), STEP) && gaps.is_round_due(freed(1300), STEP));
        // Overwrites have used their holes again.
        gaps.record_census(950, freed(1300));
        assert_eq!(gaps.returnable_bytes(freed(1300)), 0);
        // A snapshot has replaced the state.
        assert!(gaps.is_round_due(freed(0), STEP));
    }

    #[test]
    fn backup_may_use_half_of_the_reserve() {
        let views = HeldViews::default();
        for (limit_mib, low_mib, critical_mib) in
            [(256, 192, 224), (512, 384, 448), (1024, 896, 960), (4096, 3584, 3840)]
        {
            let pauses = |mib: u64| pauses_writes(Headroom::of(mib << 20, limit_mib << 20), &views);
            assert!(!pauses(low_mib) && pauses(low_mib + 1));
            let _backup = views.hold(State::default());
            assert!(!pauses(critical_mib) && pauses(critical_mib + 1) && pauses(limit_mib + 1));
        }
    }
}
