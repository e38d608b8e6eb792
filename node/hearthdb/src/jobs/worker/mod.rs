//! The workers of queues.
//!
//! One node holds the lock of a queue, so its jobs need no leases. Its [`dispatcher`] claims jobs and
//! records their results in [`batch`]es, and runs each handler as a task.
//!
//! The writes of a worker are fenced by a second lock, which only its session uses. It can thus hand the
//! queue over at once, and still record the jobs that it has started.
//!
//! **Invariants.**
//! - A claim is committed before its handler starts, and names the worker's session. Once that session has
//!   ended without a shutdown, the job was interrupted, and the fence keeps its handler from committing.
//! - An interrupted job starts only in the [`turn`] of its queue.
//! - No job starts while a claimed row or a task has the same key.
//! - A job's transaction reads and deletes the claimed row, so at most one commits.

mod batch;
mod dispatcher;
pub(crate) mod job;
mod plan;
mod turn;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use axum::BoxError;
use futures_util::future::BoxFuture;
use hearthdb_monitoring::metrics::counter_vec;
use hearthdb_server::status::application_health::ApplicationState;
use hearthdb_server::status::jobs::state_range;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::{JobState, QueueKeys};
use prometheus::{IntCounterVec, Registry};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::jobs::session::LEASE;
use crate::jobs::tenure::{HolderRecord, RECORDS, Tenure};
use crate::jobs::worker::dispatcher::Dispatcher;
use crate::jobs::worker::job::Job;
use crate::jobs::{JobHost, RETRY_DELAY, placement, watchdog};

const CONCURRENCY_MAX: usize = 1024;
/// Maximum time that is reserved for recording the last results, and closing the session.
const RECORDING_TIME_MAX: Duration = Duration::from_secs(4);
/// It must outlast a downtime of the whole cluster.
const SHUTDOWN_RECORD_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Decodes a payload, and calls the application's function.
pub(crate) type Handler =
    dyn Fn(Job, &str) -> serde_json::Result<BoxFuture<'static, Result<(), BoxError>>> + Send + Sync;

/// The arguments of [`App::worker`](crate::App::worker).
pub(crate) struct WorkerDeclaration {
    pub(crate) queue: QueueOptions,
    pub(crate) concurrency: usize,
    pub(crate) handler: Arc<Handler>,
}

/// The worker of one queue on this node.
pub(super) struct Worker {
    declaration: WorkerDeclaration,
    outcomes: IntCounterVec,
    shutdown_timeout: Duration,
}

impl Worker {
    /// Validates the declarations, and registers their metric.
    pub(super) fn prepare(
        declarations: Vec<WorkerDeclaration>,
        registry: &Registry,
        shutdown_timeout: Duration,
    ) -> anyhow::Result<Vec<Self>> {
        let help = "Number of attempts of jobs that this node has recorded, by queue and outcome.";
        let outcomes =
            counter_vec(registry, "hearth_queue_attempts_total", help, &["queue", "outcome"])?;
        let mut workers = Vec::<Self>::new();
        for declaration in declarations {
            let (name, concurrency) = (declaration.queue.name, declaration.concurrency);
            ensure!(
                workers.iter().all(|other| other.declaration.queue.name != name),
                "there are two workers of the queue {name:?}. Remove one, or rename its queue"
            );
            ensure!(
                (1..=CONCURRENCY_MAX).contains(&concurrency),
                "the worker of the queue {name:?} has a concurrency of {concurrency}. Choose one \
                 from 1 to {CONCURRENCY_MAX}"
            );
            // A rate would otherwise miss the first increment.
            for outcome in batch::Outcome::ALL {
                outcomes.with_label_values(&[name, outcome.label()]);
            }
            workers.push(Self { declaration, outcomes: outcomes.clone(), shutdown_timeout });
        }
        Ok(workers)
    }

    fn keys(&self) -> QueueKeys<'static> {
        QueueKeys(self.declaration.queue.name)
    }

    pub(super) fn lock(&self) -> String {
        self.keys().lock()
    }

    /// Returns the time for which running jobs may finish when the node stops.
    fn drain_timeout(&self) -> Duration {
        self.shutdown_timeout - (self.shutdown_timeout / 4).min(RECORDING_TIME_MAX)
    }

    /// Competes for the queue and runs its jobs, until the node stops and they have ended.
    pub(super) async fn run(self, host: JobHost) {
        let worker = Arc::new(self);
        // A node may get the queue back while the jobs of its earlier tenure still run.
        let mut tenures = JoinSet::new();
        while let Some(tenure) = Tenure::acquire(&host, &worker.lock()).await {
            while tenures.try_join_next().is_some() {}
            tenures.spawn(Arc::clone(&worker).serve(host.clone(), tenure));
        }
        while tenures.join_next().await.is_some() {}
    }

    async fn serve(self: Arc<Self>, host: JobHost, tenure: Tenure) {
        let shutdown_deadline = async {
            host.stop.wait().await;
            // The other half of the reserve is for closing the session.
            let reserve = self.shutdown_timeout - self.drain_timeout();
            let deadline = sleep(self.shutdown_timeout - reserve / 2);
            self.record_shutdown(&host, tenure.session.id).await;
            deadline.await;
        };
        let ended = tokio::select! {
            biased;
            loss = tenure.session.lost() => Err(loss),
            () = shutdown_deadline => Err(anyhow!("some results were not recorded in time")),
            ended = self.dispatch(&host, &tenure) => ended,
        };
        if let Err(error) = ended {
            tracing::warn!(job = self.lock(), "this node stopped running the job: {error:#}");
            // The lock keeps this node from starting again at once.
            host.stop.cancel(sleep(RETRY_DELAY)).await;
        }
        tenure.session.close().await;
    }

    /// Leaves a record under the worker's lock, so that its jobs are not interrupted even if it cannot
    /// release them: a handler may block, or the other nodes may stop too.
    async fn record_shutdown(&self, host: &JobHost, session: u64) {
        let claimed = state_range(self.keys(), JobState::Running);
        if host.raft.unchecked_view().count_client_keys(&claimed) > 0 {
            let key = RECORDS.key(self.keys().worker_lock(session));
            let put = host.store(None).put(key, &HolderRecord::default()).ttl(SHUTDOWN_RECORD_TTL);
            // The node can still report the shutdown when it is back.
            drop(timeout(LEASE, put).await);
        }
    }

    /// Runs a dispatcher, until it has handed the queue over and its jobs have ended.
    async fn dispatch(self: &Arc<Self>, host: &JobHost, tenure: &Tenure) -> anyhow::Result<()> {
        let session = &tenure.session;
        tenure.record_start().await?;
        let fence = session.try_lock(&self.keys().worker_lock(session.id), &host.node.name).await?;
        let store = host.store(Some(fence.context("the lock of the worker is taken")?));
        tracing::info!(job = self.lock(), "the job runs on this node");
        let (hand_over, handed_over) = watch::channel(false);
        let (offer, turn) = watch::channel(None);
        let dispatcher = Dispatcher::new(Arc::clone(self), host, tenure, store, turn);
        let ended = tokio::select! {
            ended = watchdog::run_on_application_runtime(&host.node.hosted, dispatcher.run(handed_over)) => ended,
            overrun = self.hand_over(host, tenure, hand_over) => return Err(overrun),
            never = turn::offer(&host.raft, session, self.keys(), offer) => match never {},
        };
        ended
            .map_err(|error| anyhow!(error))
            .inspect_err(|_| host.node.hosted.jobs.count_failure(&self.lock()))
    }

    /// Releases the queue once another node should have it. Returns if its attempts must be given up.
    /// This runs outside the application's runtime, which may be blocked.
    async fn hand_over(
        &self,
        host: &JobHost,
        tenure: &Tenure,
        handed_over: watch::Sender<bool>,
    ) -> anyhow::Error {
        let lock = self.lock();
        let reason = tokio::select! {
            () = host.stop.wait() => "this node is stopping",
            () = host.wait_until_blocked() => "the application is blocked",
            () = placement::wait_for_learner(&host.raft, &lock) => "a learner can run it",
        };
        tracing::info!(job = lock, "handing over the queue, because {reason}");
        handed_over.send_replace(true);
        tenure.session.unlock(&lock).await;
        let time_max = self.declaration.queue.timeout;
        // A runtime that makes progress now and then cancels its overdue attempts itself.
        loop {
            host.wait_until_blocked().await;
            let progress = host.node.hosted.health.wait_for(ApplicationState::Running);
            if timeout(time_max, progress).await.is_err() {
                return anyhow!("the application is blocked beyond the timeout of {time_max:?}");
            }
        }
    }
}
