//! What goes on in the background while a store is open.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::{RaftMetrics, WaitError};
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::checkpoint::Checkpoints;
use crate::consensus::types::TypeConfig;
use crate::disk::room::Disk;
use crate::log::LogStore;
use crate::state::machine::{Published, Raft};
use crate::store::leader::READ_INDEX_TIMEOUT;
use crate::store::options::StoreOptions;

/// How often a failure of Raft is looked for; it answers nothing any more as soon as it failed.
const FAILURE_TICK: Duration = Duration::from_millis(100);

/// How often the need for a checkpoint is looked at.
const CHECKPOINT_TICK: Duration = Duration::from_millis(200);

/// While the disk is low, so many checkpoints and the log that waits for them fit into `storage.disk_free_min`.
const CHECKPOINTS_PER_RESERVE: u64 = 8;

/// How often the need to purge the log is looked at.
const PURGE_TICK: Duration = Duration::from_millis(500);

/// Nothing is kept for a follower that has not answered for so long: it is not catching up.
const CATCHING_UP_SILENCE_MAX: Duration = Duration::from_secs(5);

/// Tells when openraft cannot go on. Looks now and then instead of at each change of the metrics,
/// which come several times a write.
pub(super) async fn watch_failure(
    mut metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    log_failure: impl Fn() -> Option<String>,
    failing: watch::Sender<Option<String>>,
) {
    let mut tick = tokio::time::interval(FAILURE_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        // First: what it said last comes before the end.
        let has_ended = matches!(metrics.changed().now_or_never(), Some(Err(_)));
        let state = metrics.borrow_watched().running_state.clone();
        let reason = match state {
            // Whoever panics says nothing any more.
            Ok(()) if has_ended => "Raft panicked".to_owned(),
            // Nobody waits for a purge, and a node that is cut off may write nothing else for long.
            Ok(()) => match log_failure() {
                Some(reason) => reason,
                None => continue,
            },
            Err(Fatal::Stopped) => return,
            Err(fatal) => fatal.to_string(),
        };
        failing.send_replace(Some(reason));
        return;
    }
}

/// Waits until this node has applied what the cluster had committed when it started.
///
/// openraft's `wait_for_recovery` waits for a moment at which the whole log is committed. While writes never pause,
/// the log is always ahead, and there may be no such moment. What this node may have applied before it started lies
/// in the log that it started with, so only that has to be committed.
pub(super) async fn catch_up(raft: &Raft, published: &Published, caught_up: &watch::Sender<bool>) {
    // The first word of a leader comes with what the log has at that moment: all that it had at the start, or more.
    let Some(begun) = metrics_when(raft, |metrics| metrics.cluster_committed.is_some()).await else { return };
    let Some(covered) = metrics_when(raft, |metrics| is_covered(metrics, begun.last_log_index)).await else {
        return;
    };
    let target = covered.cluster_committed.map_or(0, |id| id.index);
    if published.subscribe().wait_for(|index| *index >= target).await.is_ok() {
        caught_up.send_replace(true);
    }
}

/// Whether the cluster has committed the log up to `tail`, or to where it was cut off since: what a leader cuts off
/// was never committed.
fn is_covered(metrics: &RaftMetrics<TypeConfig>, tail: Option<u64>) -> bool {
    metrics.cluster_committed.map(|id| id.index) >= tail.min(metrics.last_log_index)
}

/// The first metrics for which `holds`; `None` when Raft has stopped.
async fn metrics_when(
    raft: &Raft,
    holds: impl Fn(&RaftMetrics<TypeConfig>) -> bool + Send + Sync,
) -> Option<RaftMetrics<TypeConfig>> {
    loop {
        // Bounded waits, because the metrics do not change any more when Raft fails.
        match raft.wait(Some(READ_INDEX_TIMEOUT)).metrics(&holds, "catching up").await {
            Ok(metrics) => return Some(metrics),
            Err(WaitError::ShuttingDown) => return None,
            Err(WaitError::Timeout(..)) => {}
        }
        if raft.metrics().borrow_watched().running_state.is_err() {
            return None;
        }
    }
}

/// Purges the log behind the checkpoints, as far as no node that is catching up needs it.
///
/// openraft itself would purge a fixed number of entries behind every checkpoint. Under load more than
/// that is written while a follower receives and installs a snapshot: it would need the next one at once,
/// for ever. openraft still refuses to purge what no checkpoint holds (invariant 4).
///
/// Nothing is kept for anybody beyond `log_catch_up_bytes`, nor while the disk is low: without room the log would wait,
/// and the checkpoint with it that lets it be purged.
pub(super) async fn purge_log(
    raft: Raft,
    log: LogStore,
    checkpoints: Arc<Checkpoints>,
    disk: Arc<Disk>,
    options: StoreOptions,
) {
    let mut tick = tokio::time::interval(PURGE_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut purged = 0;
    loop {
        tick.tick().await;
        let checkpoint = checkpoints.last().revision();
        if checkpoint <= purged {
            continue;
        }
        let bytes_max = if disk.is_low() { 0 } else { options.log_catch_up_bytes };
        let metrics = raft.metrics().borrow_watched().clone();
        let heard = |id: &u64| {
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(id).cloned().flatten());
            heard.is_some_and(|at| at.into_inner().elapsed() < CATCHING_UP_SILENCE_MAX)
        };
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| heard(id));
        let kept = Kept {
            entries: options.log_keep_entries,
            behind: followers.map(|(_, matched)| matched.map_or(0, |id| id.index)).min(),
            beyond: log.last_beyond(bytes_max),
        };
        let upto = kept.purgeable(checkpoint);
        if upto > purged && raft.trigger().purge_log(upto).await.is_ok() {
            purged = upto;
        }
    }
}

/// What of the log is kept behind a checkpoint.
struct Kept {
    /// So many entries.
    entries: u64,
    /// What lies behind this index, which the slowest follower has that is there.
    behind: Option<u64>,
    /// Neither of them up to here, for lack of room.
    beyond: u64,
}

impl Kept {
    /// Up to where the log may go when `checkpoint` is durable.
    fn purgeable(&self, checkpoint: u64) -> u64 {
        let unwanted = checkpoint.saturating_sub(self.entries).min(self.behind.unwrap_or(u64::MAX));
        unwanted.max(self.beyond).min(checkpoint)
    }
}

/// Asks openraft for a checkpoint when enough was applied, or some time after anything was.
pub(super) async fn trigger_checkpoints(
    raft: Raft,
    published: Published,
    checkpoints: Arc<Checkpoints>,
    disk: Arc<Disk>,
    options: StoreOptions,
) {
    // Each needs room for what it writes while the log still has it, too.
    let checkpoint_bytes = options.checkpoint_bytes.min(options.disk_free_min / CHECKPOINTS_PER_RESERVE);
    let options_when_low = StoreOptions { checkpoint_bytes, ..options.clone() };
    let mut tick = tokio::time::interval(CHECKPOINT_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut due = Due { bytes_before: published.applied_bytes(), begun: Instant::now(), asked_for: 0 };
    loop {
        tick.tick().await;
        let is_disk_low = disk.is_low();
        checkpoints.note_disk(is_disk_low);
        let options = if is_disk_low { &options_when_low } else { &options };
        // Nothing is applied meanwhile, and what is at rest will be replaced. A sender that has gone is noticed within
        // seconds, see peer/socket.rs.
        if checkpoints.is_receiving() {
            continue;
        }
        let (applied, durable) = (published.applied_index(), checkpoints.last().revision());
        let (bytes, now) = (published.applied_bytes(), Instant::now());
        if due.is_next(applied, durable, bytes, now, options) {
            checkpoints.hurry();
        }
        if due.look(applied, durable, bytes, now, options) && raft.trigger().snapshot().await.is_err() {
            // Raft has stopped.
            return;
        }
    }
}

/// When a checkpoint is due.
struct Due {
    /// Bytes applied when the last one was asked for.
    bytes_before: u64,
    /// When that was.
    begun: Instant,
    /// What it includes at least, by log index.
    asked_for: u64,
}

impl Due {
    /// Whether to ask for one now, when so much is applied, and so much durable.
    ///
    /// openraft works on one at a time, and drops a request while it does without a word; also for a moment after
    /// what it wrote is durable. So one that was asked for is asked for until it is there.
    fn look(&mut self, applied: u64, durable: u64, bytes: u64, now: Instant, options: &StoreOptions) -> bool {
        // Less, while a snapshot that was received is durable and not yet what is read.
        if applied <= durable {
            return false;
        }
        if durable < self.asked_for {
            return true;
        }
        let is_due = self.is_due(applied - durable, bytes, now, options);
        if is_due {
            *self = Self { bytes_before: bytes, begun: now, asked_for: applied };
        }
        is_due
    }

    /// Whether the one after that which was asked for, and is not there yet, is due as well.
    fn is_next(&self, applied: u64, durable: u64, bytes: u64, now: Instant, options: &StoreOptions) -> bool {
        durable < self.asked_for && self.is_due(applied.saturating_sub(self.asked_for), bytes, now, options)
    }

    fn is_due(&self, entries: u64, bytes: u64, now: Instant, options: &StoreOptions) -> bool {
        entries >= options.checkpoint_entries
            || bytes - self.bytes_before >= options.checkpoint_bytes
            || now - self.begun >= options.checkpoint_interval
    }
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::WatchSender;
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::consensus::member::Role;
    use crate::consensus::types::LogId;
    use crate::membership::leading::MemberOptions;

    #[test]
    fn a_log_that_keeps_growing_is_covered_when_what_it_began_with_is() {
        let covered = |tail, last_log_index, committed: Option<u64>| {
            let mut metrics = RaftMetrics::new_initial(1);
            metrics.last_log_index = last_log_index;
            metrics.cluster_committed = committed.map(|index| LogId::new_term_index(1, index));
            is_covered(&metrics, tail)
        };
        assert!(!covered(Some(9), Some(9), Some(8)));
        assert!(covered(Some(9), Some(20), Some(9)), "what came since may still be on its way");
        assert!(!covered(Some(9), Some(8), Some(7)) && covered(Some(9), Some(8), Some(8)), "cut off");
        assert!(covered(None, Some(5), Some(1)), "it began with nothing");
    }

    /// Else it would go on for ever, and call itself the leader.
    #[tokio::test]
    async fn a_node_whose_raft_panicked_fails_and_one_that_was_stopped_does_not() {
        for (last, expected) in [
            (Ok(()), Some("Raft panicked")),
            (Err(Fatal::Panicked), Some("panicked")),
            (Err(Fatal::Stopped), None),
        ] {
            let log_failure = || None;
            let (sender, metrics) = TypeConfig::watch_channel(RaftMetrics::<TypeConfig>::new_initial(1));
            let (failing, failure) = watch::channel(None);
            let watching = tokio::spawn(watch_failure(metrics, log_failure, failing));
            tokio::time::sleep(2 * FAILURE_TICK).await;
            assert!(!watching.is_finished() && failure.borrow().is_none());
            let mut metrics = RaftMetrics::new_initial(1);
            metrics.running_state = last;
            assert!(sender.send(metrics).is_ok());
            drop(sender);
            watching.await.unwrap();
            assert_eq!(failure.borrow().as_deref(), expected);
        }
    }

    /// `chaos nemesis` found a node whose purge of the log had failed, and that went on while it was cut off.
    #[tokio::test]
    async fn a_node_fails_with_its_log_also_when_nobody_waits_for_it() {
        let (_sender, metrics) = TypeConfig::watch_channel(RaftMetrics::<TypeConfig>::new_initial(1));
        let (failing, failure) = watch::channel(None);
        watch_failure(metrics, || Some("the disk is broken".to_owned()), failing).await;
        assert_eq!(failure.borrow().as_deref(), Some("the disk is broken"));
    }

    #[test]
    fn log_is_kept_for_who_needs_it_as_long_as_there_is_room() {
        let purgeable = |behind, beyond| Kept { entries: 10, behind, beyond }.purgeable(100);
        assert_eq!(purgeable(None, 0), 90);
        assert_eq!(purgeable(Some(95), 0), 90);
        assert_eq!(purgeable(Some(40), 0), 40, "a follower is catching up");
        assert_eq!(purgeable(Some(40), 60), 60, "it needs more than there is room for");
        assert_eq!(purgeable(Some(95), 98), 98, "large entries");
        assert_eq!(purgeable(Some(40), 130), 100, "never what no checkpoint holds");
        assert_eq!(Kept { entries: 10, behind: None, beyond: 0 }.purgeable(5), 0);
    }

    #[test]
    fn a_checkpoint_is_asked_for_until_it_is_there() {
        let options = StoreOptions {
            name: String::new(),
            data_dir: "".into(),
            initial_cluster: Vec::new(),
            http_advertise: String::new(),
            peer_advertise: String::new(),
            bootstrap: Default::default(),
            peer_security: None,
            join: Vec::new(),
            replace: None,
            members: MemberOptions {
                role: Role::Voter,
                auto_promote: true,
                promote_lag_entries: 100,
                remove_dead_after: None,
            },
            heartbeat_interval: Duration::ZERO,
            election_timeout_min: Duration::ZERO,
            election_timeout_max: Duration::ZERO,
            request_timeout: Duration::ZERO,
            data_bytes_max: 0,
            disk_free_min: 0,
            stall_timeout: Duration::ZERO,
            proposals_max: 0,
            checkpoint_entries: 10,
            checkpoint_bytes: 1000,
            checkpoint_interval: Duration::from_secs(60),
            log_keep_entries: 0,
            log_catch_up_bytes: 0,
            idempotency_window: Duration::ZERO,
            idempotency_bytes_max: 0,
            idempotency_keys_max: 0,
            verify_interval: Duration::ZERO,
            history_events: 0,
            history_bytes: 0,
            backlog_bytes: 0,
            tracer: None,
        };
        let begun = Instant::now();
        let mut due = Due { bytes_before: 0, begun, asked_for: 0 };
        let mut look = |applied, durable, bytes, seconds| {
            due.look(applied, durable, bytes, begun + Duration::from_secs(seconds), &options)
        };
        assert!(!look(0, 0, 0, 100), "nothing to write");
        assert!(!look(9, 0, 90, 1));
        assert!(look(10, 0, 100, 1));
        // It may have been dropped; what is durable does not get further by itself.
        assert!(look(11, 0, 110, 1) && look(25, 9, 250, 2));
        assert!(!look(19, 10, 250, 3), "it is there");
        assert!(look(19, 10, 1100, 3), "bytes since it was asked for");
        assert!(!look(20, 19, 1200, 4));
        assert!(!look(20, 19, 1200, 62));
        assert!(look(20, 19, 1200, 63), "time since it was asked for");
        assert!(!look(20, 20, 1200, 200));
        assert!(!look(20, 30, 1200, 200), "a snapshot is being installed");

        let due = Due { bytes_before: 0, begun, asked_for: 20 };
        let is_next = |applied, durable, seconds| {
            due.is_next(applied, durable, 0, begun + Duration::from_secs(seconds), &options)
        };
        assert!(!is_next(29, 10, 1), "the one that is written has time");
        assert!(is_next(30, 10, 1) && is_next(21, 10, 60));
        assert!(!is_next(30, 20, 60), "it is there");
    }
}
