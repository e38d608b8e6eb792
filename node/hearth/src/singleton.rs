//! Jobs that run on one node at a time.
//!
//! Every node opens a session and queues for the job's lock. The holder runs the job with a store
//! whose writes carry the lock's fencing token, so the state machine rejects those of a former
//! holder. Dropping the job before the session can expire is only a courtesy, because a paused
//! process cannot do it. The state machine keeps clients away from the session and the lock.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::BoxFuture;
use hearth_node::request::caller::Caller;
use hearth_node::request::local_store::LocalStore;
use hearth_node::request::node_state::NodeState;
use hearth_raft::{
    CommittedWrite, Fence, KeyRange, LEVEL_10, Op, RaftStore, Reply, WriteContext, lock_entry_key,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const SESSION_TTL_MS: u64 = 5000;
/// Time after the start of a renewal for which the job may run. The rest of the TTL is a margin.
const LEASE: Duration = Duration::from_millis(SESSION_TTL_MS - 500);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time to spend on closing a session, which otherwise expires.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a node queues again. It doubles while the job keeps failing.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
const OTHER_APPLICATION: &str = "the cluster has the name of another application";

type Start =
    dyn Fn(hearth_store::Store) -> BoxFuture<'static, hearth_store::Result<()>> + Send + Sync;

/// The error or the panic that ended a job.
struct JobFailure(String);

/// A job, and the name of its lock.
pub(crate) struct Singleton {
    pub(crate) lock: String,
    pub(crate) start: Arc<Start>,
}

impl Singleton {
    /// Competes for the job and runs it, until `stopped` becomes true.
    pub(crate) async fn run(self, node: Arc<NodeState>, mut stopped: watch::Receiver<bool>) {
        let (caller, job) = (Caller::new(Arc::clone(&node), node.application.clone()), &self.lock);
        let mut delay = RETRY_DELAY_MIN;
        while !*stopped.borrow() {
            let (mut session, started) = (None, Instant::now());
            let ended = tokio::select! {
                ended = self.run_in_session(&caller, &mut session) => Some(ended),
                _ = stopped.wait_for(|stopped| *stopped) => None,
            };
            if let Some(session) = session {
                drop(timeout(CLOSE_TIMEOUT, write(&caller, Op::end_session(session))).await);
            }
            let pause = match ended {
                None => return,
                Some(Ok(JobFailure(error))) => {
                    if started.elapsed() > 4 * RETRY_DELAY_MAX {
                        delay = RETRY_DELAY_MIN;
                    }
                    node.jobs.count_failure(job);
                    tracing::error!(job, error, "the job failed; it will start again");
                    let next = (2 * delay).min(RETRY_DELAY_MAX);
                    std::mem::replace(&mut delay, next)
                }
                Some(Err(error)) if session.is_some() => {
                    tracing::warn!(job, "this node stopped running or awaiting the job: {error:#}");
                    RETRY_DELAY_MIN
                }
                // The lack of a leader, a rename and a refused session are logged elsewhere.
                Some(Err(_)) => RENEWAL_INTERVAL,
            };
            drop(timeout(pause, stopped.wait_for(|stopped| *stopped)).await);
        }
    }

    /// Opens `session`, and runs the job until it fails. Fails if the session or the lock is lost.
    async fn run_in_session(
        &self,
        caller: &Caller,
        session: &mut Option<u64>,
    ) -> anyhow::Result<JobFailure> {
        let store = caller.node.store.get().context("the store is not open")?;
        store.wait_for_leader().await?;
        // During a rename, the nodes with the old name run the job under another lock.
        ensure!(!store.has_other_application(), OTHER_APPLICATION);
        let (metadata, opened_at) = (caller.node.name.clone().into(), Instant::now());
        let open = Op::OpenSession { id: None, ttl_ms: SESSION_TTL_MS, metadata };
        let opened = write(caller, open).await.inspect_err(|error| {
            if caller.node.jobs.log_throttle.should_log(&self.lock) {
                tracing::warn!(job = self.lock, "cannot open a session for the job: {error:#}");
            }
        });
        let session = *session.insert(opened?.revision);
        let job = async {
            let fence = self.acquire(caller, store, session).await?;
            // Only now is this node certain to have applied the name.
            ensure!(!store.has_other_application(), OTHER_APPLICATION);
            tracing::info!(job = self.lock, token = fence.token, "the job runs on this node");
            let (node, start) = (&caller.node, Arc::clone(&self.start));
            let fenced =
                LocalStore::new(node, node.application.clone(), Some(fence.clone())).store();
            // Dropping the set aborts the job.
            let mut task = JoinSet::new();
            task.spawn_on(async move { start(fenced).await }, &node.application_runtime);
            loop {
                match timeout(RENEWAL_INTERVAL, task.join_next()).await {
                    Ok(Some(Ok(Err(error)))) => return Ok(JobFailure(error.to_string())),
                    Ok(Some(Err(panic))) => return Ok(JobFailure(panic.to_string())),
                    Ok(Some(Ok(Ok(()))) | None) => std::future::pending().await,
                    // Below level 10, a client can release the lock.
                    Err(_) => ensure!(
                        store.unchecked_view().holds_lock(&fence.lock, fence.token).is_some(),
                        "its lock was released"
                    ),
                }
            }
        };
        tokio::select! {
            biased;
            lost = keep_alive(store, session, opened_at) => Err(lost),
            ended = job => ended,
        }
    }

    /// Queues for the lock, and waits until it is granted.
    async fn acquire(
        &self,
        caller: &Caller,
        store: &RaftStore,
        session: u64,
    ) -> anyhow::Result<Fence> {
        let (lock, value) = (self.lock.clone(), caller.node.name.clone().into());
        let op = Op::AcquireLock { lock: lock.clone(), session, permits: 1, value, wait: true };
        // A request from before level 10 is repeated, because it has not evicted the lock's clients.
        let evicts = || store.unchecked_view().feature_level() >= LEVEL_10;
        loop {
            let has_evicted = evicts();
            let written = write(caller, op.clone()).await?;
            let Reply::Lock { token, .. } = written.reply else {
                bail!("cannot queue for the lock: {:?}", written.reply);
            };
            store.wait_for_revision(written.revision).await?;
            while has_evicted || !evicts() {
                let mut entry =
                    store.watch(KeyRange::single(lock_entry_key(&lock, token)), None).await?;
                if store
                    .unchecked_view()
                    .holds_lock(&lock, token)
                    .context("the wait was cancelled")?
                {
                    return Ok(Fence { lock, token });
                }
                tokio::select! {
                    _ = entry.changed() => {}
                    () = sleep(RENEWAL_INTERVAL), if !has_evicted => {}
                }
            }
        }
    }
}

/// Renews a session that was `renewed_at`, and returns the reason once it may have ended.
async fn keep_alive(store: &RaftStore, session: u64, mut renewed_at: Instant) -> anyhow::Error {
    loop {
        let renew = async {
            sleep(RENEWAL_INTERVAL).await;
            let sent_at = Instant::now();
            ensure!(store.renew_session(session).await?, "its session has ended");
            Ok(sent_at)
        };
        match timeout_at(renewed_at + LEASE, renew).await {
            Ok(Ok(sent_at)) => renewed_at = sent_at,
            Ok(Err(error)) => return error,
            Err(_) => return anyhow!("no leader renewed its session within {LEASE:?}"),
        }
    }
}

/// Writes without admission control, so that an overloaded node still takes its turn.
async fn write(caller: &Caller, op: Op) -> anyhow::Result<CommittedWrite> {
    let written = caller.write_admitted(&op, &WriteContext::default(), None).await;
    written.map_err(|problem| anyhow!(problem.into_parts().1))
}
