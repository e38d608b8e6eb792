//! Detects that openraft or its log has failed, after which the node must stop.

use std::time::Duration;

use futures_util::FutureExt;
use hearthdb_state::types::raft::TypeConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::RaftMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;

/// Interval between checks for a Raft failure. The check is not urgent, because a failed Raft
/// instance immediately stops serving requests.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Reports a fatal failure of openraft. Polls periodically instead of reacting to every metrics
/// change, because the metrics change several times per write.
pub(crate) async fn run(
    mut metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    log_failure: impl Fn() -> Option<String>,
    failure_sender: watch::Sender<Option<String>>,
) {
    let mut tick = tokio::time::interval(FAILURE_CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        // Check for a closed channel first, so that the state read below is the final one.
        let has_ended = matches!(metrics.changed().now_or_never(), Some(Err(_)));
        let state = metrics.borrow_watched().running_state.clone();
        let reason = match state {
            // A task that panics cannot report its state.
            Ok(()) if has_ended => "Raft panicked".to_owned(),
            // Check the log directly: nothing awaits the result of a purge, and a partitioned node
            // may not write anything else for a long time.
            Ok(()) => match log_failure() {
                Some(reason) => reason,
                None => continue,
            },
            Err(Fatal::Stopped) => return,
            Err(fatal) => fatal.to_string(),
        };
        failure_sender.send_replace(Some(reason));
        return;
    }
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::WatchSender;
    use openraft::type_config::TypeConfigExt;

    use super::*;

    /// Otherwise, the node would keep running and claim to be the leader indefinitely.
    #[tokio::test]
    async fn raft_panic_fails_node_but_clean_stop_does_not() {
        for (last, expected) in [
            (Ok(()), Some("Raft panicked")),
            (Err(Fatal::Panicked), Some("panicked")),
            (Err(Fatal::Stopped), None),
        ] {
            let log_failure = || None;
            let (sender, metrics) =
                TypeConfig::watch_channel(RaftMetrics::<TypeConfig>::new_initial(1));
            let (failure_sender, failure) = watch::channel(None);
            let task = tokio::spawn(run(metrics, log_failure, failure_sender));
            tokio::time::sleep(2 * FAILURE_CHECK_INTERVAL).await;
            assert!(!task.is_finished() && failure.borrow().is_none());
            let mut metrics = RaftMetrics::new_initial(1);
            metrics.running_state = last;
            assert!(sender.send(metrics).is_ok());
            drop(sender);
            task.await.unwrap();
            assert_eq!(failure.borrow().as_deref(), expected);
        }
    }

    /// Regression test: `chaos nemesis` found a partitioned node that kept running after a log
    /// purge had failed.
    #[tokio::test]
    async fn unawaited_log_failure_fails_node() {
        let (_sender, metrics) =
            TypeConfig::watch_channel(RaftMetrics::<TypeConfig>::new_initial(1));
        let (failure_sender, failure) = watch::channel(None);
        run(metrics, || Some("the disk is broken".to_owned()), failure_sender).await;
        assert_eq!(failure.borrow().as_deref(), Some("the disk is broken"));
    }
}
