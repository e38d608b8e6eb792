//! Jobs that run on one node at a time.
//!
//! Every node opens a session and queues for the job's lock. The holder runs the job with a store
//! whose writes carry the lock's fencing token, so the state machine rejects those of a former
//! holder. Dropping the job before the session can expire is only a courtesy, because a paused
//! process cannot do it. The state machine keeps clients away from the session and the lock.

mod containment;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::BoxFuture;
use hearthdb_raft::{
    CommittedWrite, Fence, KeyRange, Op, RaftStore, Reply, WriteContext, lock_entry_key,
};
use hearthdb_server::request::application_health::ApplicationState;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_server::transactions::scheduler::Scheduler;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub(crate) use crate::singleton::containment::PollTracker;
use crate::singleton::containment::{Containment, Withheld};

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
    /// Fenced by the job's lock.
    pub(crate) store: hearthdb_store::Store,
    /// Whether the node of the previous instance has crashed, or was blocked by it.
    pub(crate) is_after_crash: bool,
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
        let JobHost { node, scheduler, raft: store, .. } = host;
        let store_with =
            |fence| LocalStore::new(scheduler, node.application.clone(), fence).store();
        store.wait_for_leader().await?;
        // During a rename, the nodes with the old name run the job under another lock.
        ensure!(!store.has_other_application(), OTHER_APPLICATION);
        containment.check(&store_with(None)).await?;
        let (metadata, opened_at) = (caller.node.name.clone().into(), Instant::now());
        let open = Op::OpenSession { id: None, ttl_ms: SESSION_TTL_MS, metadata };
        let opened = write(caller, open).await.inspect_err(|error| {
            // Its own subject, or it would suppress the reason why the job is withheld.
            if caller.node.jobs.log_throttle.should_log(format!("session of {}", self.lock)) {
                tracing::warn!(job = self.lock, "cannot open a session for the job: {error:#}");
            }
        });
        let session = *session.insert(opened?.revision);
        let job = async {
            let fence = self.acquire(caller, store, session).await?;
            // Only now is this node certain to have applied the name.
            ensure!(!store.has_other_application(), OTHER_APPLICATION);
            let fenced = store_with(Some(fence.clone()));
            let is_after_crash = containment.begin(&fenced).await?;
            tracing::info!(job = self.lock, token = fence.token, "the job runs on this node");
            let tracker = containment.tracker.clone();
            let arguments = JobStart { store: fenced, is_after_crash, tracker: tracker.clone() };
            let start = Arc::clone(&self.start);
            // Dropping the set aborts the job.
            let mut task = JoinSet::new();
            let run = tracker.track(async move { start(arguments).await });
            task.spawn_on(run, &node.application_runtime);
            let failure = tokio::select! {
                ended = wait_for_end(&mut task) => ended,
                never = containment.supervise() => match never {},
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

    /// Queues for the lock, and waits until it is granted.
    async fn acquire(
        &self,
        caller: &Caller,
        store: &RaftStore,
        session: u64,
    ) -> anyhow::Result<Fence> {
        let (lock, value) = (self.lock.clone(), caller.node.name.clone().into());
        let op = Op::AcquireLock { lock: lock.clone(), session, permits: 1, value, wait: true };
        let written = write(caller, op).await?;
        let Reply::Lock { token, .. } = written.reply else {
            bail!("cannot queue for the lock: {:?}", written.reply);
        };
        store.wait_for_revision(written.revision).await?;
        loop {
            let key = KeyRange::single(lock_entry_key(&lock, token));
            let mut entry = store.watch(key, None).await?;
            let is_held = store.unchecked_view().holds_lock(&lock, token);
            if is_held.context("the wait was cancelled")? {
                return Ok(Fence { lock, token });
            }
            entry.changed().await;
        }
    }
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
