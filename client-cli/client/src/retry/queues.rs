//! Lets the transactions of one client take turns at a busy key. This only avoids conflicts: every
//! commit is validated, with or without a turn.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hearthdb_store::backend::Progress;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Maximum time for which the queue waits for an attempt. It allows for slow reads and commits,
/// because overlapping attempts conflict, and their retries slow the node down further.
const TURN_MAX: Duration = Duration::from_secs(2);
/// Maximum time in a queue, after which an attempt begins without a turn.
const WAIT_MAX: Duration = Duration::from_secs(8);

/// The queue of each key for which a transaction has or awaits a turn.
#[derive(Default)]
pub(crate) struct RetryQueues(Mutex<HashMap<String, Queue>>);

#[derive(Default)]
struct Queue {
    /// Oldest transaction first, so that a conflict with another client does not cost a whole round.
    waiters: VecDeque<(Instant, oneshot::Sender<Turn>)>,
    task: Option<JoinHandle<()>>,
}

/// Keeps the next transaction waiting until it is dropped or times out.
pub(crate) type Turn = oneshot::Receiver<()>;

impl RetryQueues {
    pub(crate) fn is_busy(&self, key: &str) -> bool {
        self.lock().contains_key(key)
    }

    /// Waits until an attempt should begin.
    pub(crate) async fn wait(self: &Arc<Self>, progress: &Progress) -> Option<Turn> {
        let key = progress.busy_key.as_ref().or(progress.key.as_ref());
        let waiters = key.and_then(|key| Some(self.lock().get(key)?.waiters.len()));
        match (progress.conflicts, waiters) {
            (0, None) => return None,
            // The conflicts are with other clients, or on other keys.
            (2.., None | Some(0)) => progress.back_off().await,
            _ => {}
        }
        timeout(WAIT_MAX, self.join(key?, progress.started)).await.ok()?.ok()
    }

    fn join(self: &Arc<Self>, key: &str, started: Instant) -> oneshot::Receiver<Turn> {
        let (sender, receiver) = oneshot::channel();
        let mut queues = self.lock();
        let Queue { waiters, task } = queues.entry(key.to_owned()).or_default();
        waiters.insert(waiters.partition_point(|it| it.0 <= started), (started, sender));
        // The client may outlive the runtime of the task.
        if task.as_ref().is_none_or(JoinHandle::is_finished) {
            *task = Some(tokio::spawn(Arc::clone(self).grant_turns(key.to_owned())));
        }
        receiver
    }

    async fn grant_turns(self: Arc<Self>, key: String) {
        while let Some(waiter) = self.pop(&key) {
            let (mut sender, turn) = oneshot::channel();
            drop(waiter.send(turn));
            let _ = timeout(TURN_MAX, sender.closed()).await;
        }
    }

    /// Returns the first waiter, or removes the empty queue.
    fn pop(&self, key: &str) -> Option<oneshot::Sender<Turn>> {
        let mut queues = self.lock();
        let waiter = queues.get_mut(key)?.waiters.pop_front();
        if waiter.is_none() {
            queues.remove(key);
        }
        Some(waiter?.1)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
