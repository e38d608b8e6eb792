//! Jobs that run on one node at a time.
//!
//! Every node opens a session and watches the job's lock. When that is free, the node that
//! [`placement`] chooses takes it. The holder runs the job with a store whose writes carry the lock's
//! fencing token, so the state machine rejects those of a former holder. Dropping the job before the
//! session can expire is only a courtesy, because a paused process cannot do it. The state machine
//! keeps clients away from the session and the lock.
//!
//! The worker of a queue is fenced by a second lock instead, which only its session uses. It can thus
//! hand the queue over, and still record the jobs that it has started.

mod containment;
mod placement;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::BoxFuture;
use hearthdb_raft::{
    CommittedWrite, Fence, KeyRange, Op, QUEUE_PREFIX, RaftStore, Reply, WatchOutcome,
    WriteContext, lock_prefix,
};
use hearthdb_server::request::application_health::ApplicationState;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_server::transactions::scheduler::Scheduler;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::singleton::containment::{Containment, Withheld};
pub(crate) use crate::singleton::containment::{Interruption, PollTracker};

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

type Start = dyn Fn(JobStart) -> BoxFuture<'static, hearthdb_store::Result<()>> + Send + Sync;

/// The arguments with which a job starts.
pub(crate) struct JobStart {
    /// Fenced by the job's lock or, for a queue, by its [`worker_lock`].
    pub(crate) store: hearthdb_store::Store,
    pub(crate) session: u64,
    /// The end of the previous instance.
    pub(crate) interruption: Interruption,
    /// Releases the job's lock, while the job continues.
    pub(crate) hand_over: Arc<Notify>,
    /// For the tasks that the job spawns.
    pub(crate) tracker: PollTracker,
}

/// The error or the panic that ended a job.
struct JobFailure(String);

/// A job, and the name of its lock.
pub(crate) struct Singleton {
    pub(crate) lock: String,
    pub(crate) start: Arc<Start>,
}

/// The node on which jobs run.
#[derive(Clone)]
pub(crate) struct JobHost {
    pub(crate) node: Arc<NodeState>,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) raft: Arc<RaftStore>,
    /// The version of the application.
    pub(crate) version: &'static str,
}

impl JobHost {
    /// Returns a store that acts as the application.
    pub(crate) fn store(&self, fence: Option<Fence>) -> hearthdb_store::Store {
        LocalStore::new(&self.scheduler, self.node.application.clone(), fence).store()
    }
}

/// Returns the common prefix of the [`worker_lock`]s of a queue.
pub(crate) fn worker_lock_prefix(queue: &str) -> String {
    format!("hearth/workers/{queue}/")
}

/// Returns the lock that a worker holds for as long as it may run jobs of `queue`.
pub(crate) fn worker_lock(queue: &str, session: u64) -> String {
    format!("{}{session}", worker_lock_prefix(queue))
}

impl Singleton {
    /// Competes for the job and runs it, until `stopped` becomes true.
    pub(crate) async fn run(self, host: JobHost, mut stopped: watch::Receiver<bool>) {
        let JobHost { node, raft, version, .. } = &host;
        let caller = Caller::new(Arc::clone(node), node.application.clone());
        let job = &self.lock;
        let mut delay = RETRY_DELAY_MIN;
        while !*stopped.borrow() {
            let (mut session, started) = (None, Instant::now());
            let mut containment = Containment::new(node, raft, job, version);
            let ended = tokio::select! {
                biased;
                // A node that is killed in a test drops the sender, and must hand over nothing.
                Ok(_) = stopped.wait_for(|stopped| *stopped) => None,
                () = node.application_health.wait_for(ApplicationState::Blocked) => {
                    Some(Err(anyhow!("the application is blocked")))
                }
                ended = self.run_in_session(&caller, &host, &mut containment, &mut session) => {
                    Some(ended)
                }
            };
            if let Some(session) = session {
                // If this fails, the successor asks this node what has happened.
                let time_max = if ended.is_some() { LEASE } else { CLOSE_TIMEOUT };
                drop(timeout(time_max, containment.end()).await);
                drop(timeout(CLOSE_TIMEOUT, write(&caller, Op::end_session(session))).await);
            }
            drop(containment);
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
                Some(Err(error)) if session.is_some() && !error.is::<Withheld>() => {
                    tracing::warn!(job, "this node stopped running or awaiting the job: {error:#}");
                    RETRY_DELAY_MIN
                }
                // Whatever keeps the node from opening a session is logged elsewhere.
                Some(Err(_)) => RENEWAL_INTERVAL,
            };
            drop(timeout(pause, stopped.wait_for(|stopped| *stopped)).await);
        }
    }

    /// Opens `session`, and runs the job until it fails. Fails if the session or the lock is lost.
    async fn run_in_session(
        &self,
        caller: &Caller,
        host: &JobHost,
        containment: &mut Containment<'_>,
        session: &mut Option<u64>,
    ) -> anyhow::Result<JobFailure> {
        let JobHost { node, raft: store, .. } = host;
        store.wait_for_leader().await?;
        // During a rename, the nodes with the old name run the job under another lock.
        ensure!(!store.has_other_application(), OTHER_APPLICATION);
        containment.check(&host.store(None)).await?;
        let (metadata, opened_at) = (caller.node.name.clone().into(), Instant::now());
        let open = Op::OpenSession { id: None, ttl_ms: SESSION_TTL_MS, metadata };
        let opened = write(caller, open).await.inspect_err(|error| {
            // Its own subject, or it would suppress the reason why the job is withheld.
            if caller.node.jobs.log_throttle.should_log(format!("session of {}", self.lock)) {
                tracing::warn!(job = self.lock, "cannot open a session for the job: {error:#}");
            }
        });
        let session = *session.insert(opened?.revision);
        node.jobs.first_session.get_or_init(|| session);
        let job = async {
            let mut fence = self.acquire(caller, host, containment, session).await?;
            // Only now is this node certain to have applied the name.
            ensure!(!store.has_other_application(), OTHER_APPLICATION);
            let interruption = containment.begin(&host.store(Some(fence.clone()))).await?;
            tracing::info!(job = self.lock, token = fence.token, "the job runs on this node");
            if let Some(queue) = self.lock.strip_prefix(QUEUE_PREFIX) {
                let own = try_lock(caller, store, &worker_lock(queue, session), session).await?;
                fence = own.context("the lock of the worker is taken")?;
            }
            let tracker = containment.tracker.clone();
            let hand_over = Arc::new(Notify::new());
            let arguments = JobStart {
                store: host.store(Some(fence)),
                session,
                interruption,
                hand_over: Arc::clone(&hand_over),
                tracker: tracker.clone(),
            };
            let start = Arc::clone(&self.start);
            // Dropping the set aborts the job.
            let mut task = JoinSet::new();
            let run = tracker.track(async move { start(arguments).await });
            task.spawn_on(run, &node.application_runtime);
            let failure = tokio::select! {
                ended = wait_for_end(&mut task) => ended,
                never = containment.supervise() => match never {},
                () = hand_over.notified() => tokio::select! {
                    ended = wait_for_end(&mut task) => ended,
                    never = self.release(caller, containment, session) => match never {},
                },
            };
            let Some(failure) = failure else {
                containment.end().await?;
                return std::future::pending().await;
            };
            Ok(failure)
        };
        tokio::select! {
            biased;
            lost = keep_alive(store, session, opened_at) => Err(lost),
            ended = job => ended,
        }
    }

    /// Waits until the lock is free and it is this node's turn, and takes it.
    async fn acquire(
        &self,
        caller: &Caller,
        host: &JobHost,
        containment: &Containment<'_>,
        session: u64,
    ) -> anyhow::Result<Fence> {
        let JobHost { node, raft, .. } = host;
        let has_holder = || raft.unchecked_view().job_holding(&self.lock).is_some();
        loop {
            self.wait_until(raft, || !has_holder()).await?;
            let turn = async {
                let previous = containment.previous_holder(&host.store(None)).await?;
                sleep(placement::delay(node, raft, &self.lock, previous).await).await;
                anyhow::Ok(())
            };
            tokio::select! {
                biased;
                taken = self.wait_until(raft, has_holder) => {
                    taken?;
                    continue;
                }
                turn = turn => turn?,
            }
            if node.is_stopping() {
                return std::future::pending().await;
            }
            if let Some(fence) = try_lock(caller, raft, &self.lock, session).await? {
                return Ok(fence);
            }
        }
    }

    /// Checks a condition after each change of the lock, until it holds.
    async fn wait_until(&self, raft: &RaftStore, holds: impl Fn() -> bool) -> anyhow::Result<()> {
        loop {
            let mut entries = raft.watch(KeyRange::prefix(lock_prefix(&self.lock)), None).await?;
            if holds() {
                return Ok(());
            }
            if entries.changed().await == WatchOutcome::Stopped {
                return std::future::pending().await;
            }
        }
    }

    /// Releases the lock, and keeps the session.
    async fn release(
        &self,
        caller: &Caller,
        containment: &mut Containment<'_>,
        session: u64,
    ) -> Infallible {
        loop {
            let release = async {
                containment.end().await?;
                write(caller, Op::ReleaseLock { lock: self.lock.clone(), session }).await
            };
            let Err(error) = release.await else { return std::future::pending().await };
            tracing::warn!(job = self.lock, "cannot hand over the job; retrying: {error:#}");
            sleep(RENEWAL_INTERVAL).await;
        }
    }
}

/// Takes `lock` if no other job has it. This node's view then includes all that earlier holders wrote.
async fn try_lock(
    caller: &Caller,
    raft: &RaftStore,
    lock: &str,
    session: u64,
) -> anyhow::Result<Option<Fence>> {
    let value = caller.node.name.clone().into();
    let op = Op::AcquireLock { lock: lock.to_owned(), session, permits: 1, value, wait: true };
    let written = write(caller, op).await?;
    let Reply::Lock { token, granted } = written.reply else {
        bail!("cannot take the lock: {:?}", written.reply);
    };
    if !granted {
        // The next holder is chosen when the lock is free, and not by its queue.
        write(caller, Op::ReleaseLock { lock: lock.to_owned(), session }).await?;
    }
    raft.wait_for_revision(written.revision).await?;
    Ok(granted.then(|| Fence { lock: lock.to_owned(), token }))
}

/// Waits until the job returns, and returns its failure, if any.
async fn wait_for_end(task: &mut JoinSet<hearthdb_store::Result<()>>) -> Option<JobFailure> {
    match task.join_next().await {
        Some(Ok(Err(error))) => Some(JobFailure(error.to_string())),
        // The application's runtime has ended, and the node's is next.
        Some(Err(error)) if error.is_cancelled() => std::future::pending().await,
        Some(Err(panic)) => Some(JobFailure(panic.to_string())),
        Some(Ok(Ok(()))) | None => None,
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
