//! The workers of queues.
//!
//! Each queue is a [`Singleton`], so its jobs need no leases. Its [`dispatcher`] claims jobs and
//! records their results in [`batch`]es, and runs each handler as a task.
//!
//! **Invariants.**
//! - An attempt is committed before its handler starts, so a job that crashes its node runs out of
//!   attempts.
//! - A worker that stops hands the queue over at once, and keeps its own lock until its jobs have ended.
//!   Once no other worker has a lock, a claimed row without a task was interrupted, and the fence keeps
//!   its former worker from committing.
//! - No job starts while a claimed row or a task has the same key.
//! - A job's transaction reads and deletes the claimed row, so at most one commits.
//!
//! This module and `app` import each other, so that `App::worker` is documented beside its implementation.

mod batch;
mod dispatcher;
pub(crate) mod job;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use axum::BoxError;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hearthdb_monitoring::metrics::counter_vec;
use hearthdb_store::Queue;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::PREFIX;
use prometheus::{IntCounterVec, Registry};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use crate::app::App;
use crate::singleton::{JobHost, Singleton};
use crate::worker::dispatcher::Dispatcher;
use crate::worker::job::Job;

const CONCURRENCY_MAX: usize = 1024;
/// Maximum part of `shutdown_timeout` that is reserved for recording results and closing the session.
const SHUTDOWN_RESERVE_MAX: Duration = Duration::from_secs(4);

/// Decodes a payload, and calls the application's function.
type Handler =
    dyn Fn(Job, &str) -> serde_json::Result<BoxFuture<'static, Result<(), BoxError>>> + Send + Sync;

/// The arguments of [`App::worker`].
pub(crate) struct WorkerDeclaration {
    queue: QueueOptions,
    concurrency: usize,
    handler: Arc<Handler>,
}

impl App {
    /// Runs the jobs of `queue` in the order of their due times, at most `concurrency` at once. One
    /// node does that for the whole cluster, and another takes over if it stops or fails.
    ///
    /// A job is complete when [`Job::transact`] commits, or `handler` returns `Ok`. After an error, a
    /// panic, a timeout or a crash, it runs again, until it has no [attempts](Queue::attempts) left.
    /// So **`Job::transact` commits once, but any other effect may be repeated.**
    ///
    /// If a node's process ends while it runs jobs of the queue, they may be the cause, so the queue
    /// pauses as a [singleton](App::singleton) does. A job fails for good after three such crashes.
    ///
    /// ```no_run
    /// use hearth::{App, Job, Queue, Result, Table};
    ///
    /// const MAIL: Queue<String> = Queue::new("mail").attempts(5);
    /// const SENT: Table<i64> = Table::new("sent/");
    ///
    /// async fn mail(job: Job, address: String) -> Result<()> {
    ///     println!("Message-ID: {}\nTo: {address}", job.id());
    ///     job.transact(async |tx| Ok(tx.add(SENT.key(&address), 1))).await
    /// }
    ///
    /// let app = App::new("shop", "1.0.0").worker(MAIL, 16, mail);
    /// ```
    ///
    /// To pass state, use a closure: `move |job, address| mail(client.clone(), job, address)`.
    ///
    /// The node does not start if a queue has two workers, or `concurrency` is not from 1 to 1,024.
    pub fn worker<T, F, E>(
        mut self,
        queue: Queue<T>,
        concurrency: usize,
        handler: impl Fn(Job, T) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: DeserializeOwned,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<BoxError>,
    {
        let handler: Arc<Handler> = Arc::new(move |job, payload| {
            let attempt = handler(job, serde_json::from_str(payload)?);
            Ok(async move { attempt.await.map_err(E::into) }.boxed())
        });
        self.workers.push(WorkerDeclaration { queue: queue.options(), concurrency, handler });
        self
    }
}

/// The worker of one queue on this node.
pub(crate) struct Worker {
    declaration: WorkerDeclaration,
    outcomes: IntCounterVec,
    shutdown_timeout: Duration,
    /// Held by the dispatcher, while this node has one.
    dispatching: Mutex<()>,
}

impl Worker {
    /// Validates the declarations, and registers their metric.
    pub(crate) fn prepare(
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
            workers.push(Self {
                declaration,
                outcomes: outcomes.clone(),
                shutdown_timeout,
                dispatching: <_>::default(),
            });
        }
        Ok(workers)
    }

    /// Returns the name of the queue's lock.
    pub(crate) fn lock(&self) -> String {
        [PREFIX, self.declaration.queue.name].concat()
    }

    /// Returns the time for which running jobs may finish when the node stops.
    fn drain_timeout(&self) -> Duration {
        self.shutdown_timeout - (self.shutdown_timeout / 4).min(SHUTDOWN_RESERVE_MAX)
    }

    /// Competes for the queue and runs its jobs, until `stopped` becomes true and they have ended.
    pub(crate) async fn run(self, host: JobHost, mut stopped: watch::Receiver<bool>) {
        let queue = self.declaration.queue.name;
        let lock = self.lock();
        let worker = Arc::new(self);
        let shared = (Arc::clone(&worker), Arc::clone(&host.raft), stopped.clone());
        let weak_node = Arc::downgrade(&host.node);
        let start = move |start| {
            let node = weak_node.clone();
            let (worker, raft, stopped) = shared.clone();
            async move {
                let _dispatching = worker.dispatching.lock().await;
                Dispatcher::new(&worker, &raft, node, start).run(stopped).await
            }
            .boxed()
        };
        // The running jobs need the session to commit, so it is closed last.
        let (release, released) = watch::channel(false);
        let drain = async {
            if stopped.wait_for(|stopped| *stopped).await.is_err() {
                return;
            }
            let time_max = worker.drain_timeout() / 2 + worker.shutdown_timeout / 2;
            if timeout(time_max, worker.dispatching.lock()).await.is_err() {
                tracing::warn!(queue, "some results were not recorded; those jobs will run again");
            }
            release.send_replace(true);
        };
        let singleton = Singleton { lock, start: Arc::new(start) };
        tokio::join!(singleton.run(host, released), drain);
    }
}
