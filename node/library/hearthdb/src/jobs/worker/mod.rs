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
mod sweep;
mod turn;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use axum::BoxError;
use futures_util::future::BoxFuture;
use hearthdb_server::status::application_health::ApplicationState;
use hearthdb_server::status::jobs::state_range;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::{JobState, QueueKeys};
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
#[derive(Clone)]
pub(crate) struct Worker {
    pub(crate) queue: QueueOptions,
    pub(crate) concurrency: usize,
    pub(crate) handler: Arc<Handler>,
}

pub(super) fn validate(workers: &[Worker]) -> anyhow::Result<()> {
    for (index, Worker { queue: QueueOptions { name, .. }, concurrency, .. }) in
        workers.iter().enumerate()
    {
        let is_unique = workers[..index].iter().all(|other| other.queue.name != *name);
        ensure!(
            is_unique,
            "there are two workers of the queue {name:?}. Remove one, or rename its queue"
        );
        ensure!(
            (1..=CONCURRENCY_MAX).contains(concurrency),
            "the worker of the queue {name:?} has a concurrency of {concurrency}. Choose one from 1 \
             to {CONCURRENCY_MAX}"
        );
    }
    Ok(())
}

/// Returns the time for which running jobs may finish when the node stops.
fn drain_timeout(host: &JobHost) -> Duration {
    host.shutdown_timeout - (host.shutdown_timeout / 4).min(RECORDING_TIME_MAX)
}

impl Worker {
    fn keys(&self) -> QueueKeys<'static> {
        QueueKeys(self.queue.name)
    }

    pub(super) fn lock(&self) -> String {
        self.keys().lock()
    }

    /// Competes for the queue and runs its jobs, until the node stops and they have ended.
    pub(super) async fn run(self, host: JobHost) {
        // A rate would otherwise miss the first increment.
        for outcome in batch::Outcome::ALL {
            host.node.hosted.jobs.attempts.with_label_values(&[self.queue.name, outcome.label()]);
        }
        // A node may get the queue back while the jobs of its earlier tenure still run.
        let mut tenures = JoinSet::new();
        while let Some(tenure) = Tenure::acquire(&host, &self.lock()).await {
            while tenures.try_join_next().is_some() {}
            let task = self.clone().serve(host.clone(), tenure);
            let supervisor = host.node.supervisor.clone();
            // After a panic the session expires, and the next tenure is the restart.
            tenures.spawn(async move { supervisor.must_restart("queue dispatcher", task).await });
        }
        while tenures.join_next().await.is_some() {}
    }

    async fn serve(self, host: JobHost, tenure: Tenure) {
        let shutdown_deadline = async {
            host.stop.wait().await;
            // The other half of the reserve is for closing the session.
            let reserve = host.shutdown_timeout - drain_timeout(&host);
            let deadline = sleep(host.shutdown_timeout - reserve / 2);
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
        if !host.raft.unchecked_view().is_ok_and(|view| view.count_client_keys(&claimed) == 0) {
            let key = RECORDS.key(self.keys().worker_lock(session));
            let put = host.store(None).put(key, &HolderRecord::default()).ttl(SHUTDOWN_RECORD_TTL);
            // The node can still report the shutdown when it is back.
            drop(timeout(LEASE, put).await);
        }
    }

    /// Runs a dispatcher, until it has handed the queue over and its jobs have ended.
    async fn dispatch(&self, host: &JobHost, tenure: &Tenure) -> anyhow::Result<()> {
        let session = &tenure.session;
        tenure.record_start().await?;
        let fence = session.try_lock(&self.keys().worker_lock(session.id), &host.node.name).await?;
        let store = host.store(Some(fence.context("the lock of the worker is taken")?));
        tracing::info!(job = self.lock(), "the job runs on this node");
        let (hand_over, handed_over) = watch::channel(false);
        let (offer, turn) = watch::channel(None);
        let dispatcher = Dispatcher::new(self.clone(), host, tenure, store.clone(), turn);
        let run =
            watchdog::run_on_application_runtime(&host.node.hosted, dispatcher.run(handed_over));
        tokio::select! {
            ended = run => ended.map_err(|error| {
                host.node.hosted.jobs.count_failure(&self.lock());
                anyhow!(error)
            }),
            overrun = self.hand_over(host, tenure, hand_over) => Err(overrun),
            never = turn::offer(&host.raft, session, self.keys(), offer) => match never {},
            never = sweep::run(&host.raft, &store, self.keys()) => match never {},
        }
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
        let time_max = self.queue.timeout;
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
