//! The declarations of workers, schedules and singletons.

use std::borrow::Borrow;
use std::sync::Arc;

use axum::BoxError;
use futures_util::FutureExt;
use hearthdb_store::{Queue, Store};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::app::App;
use crate::jobs::schedule::ScheduleDeclaration;
use crate::jobs::schedule::slots::Schedule;
use crate::jobs::singleton::Singleton;
use crate::jobs::worker::job::Job;
use crate::jobs::worker::{Handler, Worker};

impl App {
    /// Runs the jobs of `queue` in the order of their due times, at most `concurrency` at once. One
    /// node does that for the whole cluster, and another takes over if it stops or fails.
    ///
    /// A job is complete when [`Job::transact`] commits, or `handler` returns `Ok`. After an error, a
    /// panic, a timeout or a crash, it runs again, until it has no [attempts](Queue::attempts) left.
    /// So **`Job::transact` commits once, but any other effect may be repeated.**
    ///
    /// The jobs that were running on a node that dies may be the cause. They wait until the quorum could
    /// survive another death, and fail after three such interruptions. See `docs/applications/queues.md`.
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
        self.jobs.workers.push(Worker { queue: queue.options(), concurrency, handler });
        self
    }

    /// Enqueues a job with `payload` at each slot of `schedule`, by the leader's wall clock.
    ///
    /// ```no_run
    /// use hearth::{App, Job, Queue, Result, Schedule};
    ///
    /// const REPORTS: Queue<String> = Queue::new("reports");
    ///
    /// async fn report(job: Job, kind: String) -> Result<()> {
    ///     println!("the {kind} report of {:?}", job.scheduled_at());
    ///     Ok(())
    /// }
    ///
    /// let mornings = Schedule::cron("30 6 * * *", "Europe/Berlin");
    /// let app = App::new("shop", "1.0.0")
    ///     .worker(REPORTS, 4, report)
    ///     .schedule("daily-sales", mornings, REPORTS, "sales");
    /// ```
    ///
    /// A slot has at most one job, whose ID depends only on `name` and the slot. If slots were missed,
    /// as while the cluster was down or the queue was paused, the latest gets a job. A new or changed
    /// schedule begins with its next slot, and one that no node declares ends.
    ///
    /// The jobs of a schedule never overlap. Each is kept until it succeeds or is listed as failed, unless
    /// the schedule wants [only the latest](Schedule::latest_only). While 1,000 are unfinished, further
    /// slots are listed as one failed job.
    ///
    /// The node does not start if `schedule` is invalid, or `name` is not unique. Like that of a queue,
    /// it has 1 to 64 ASCII letters, digits, `-`, `_` and `.`.
    pub fn schedule<T, V>(
        mut self,
        name: &'static str,
        schedule: Schedule,
        queue: Queue<T>,
        payload: &V,
    ) -> Self
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let payload = queue.encode(payload);
        let queue = queue.options().name;
        self.jobs.schedules.push(ScheduleDeclaration { name, schedule, queue, payload });
        self
    }

    /// Adds a job that runs on one node at a time, typically as an endless loop.
    ///
    /// **Only one instance can commit.** The job holds the lock `APPLICATION/NAME`, and every write
    /// through its [`Store`] requires that lock. A node that is paused or cut off loses the lock
    /// after five seconds with a leader, and another takes over. The old instance is dropped as
    /// soon as it can be, and until then its writes fail with
    /// [`Code::LockLost`](crate::Code::LockLost). Its other effects, such as sending mail, are not
    /// prevented. A new instance sees every write of the earlier ones, so keep the job's progress in
    /// the store.
    ///
    /// No client can take or release the lock. The job also starts on a full store, where it can delete
    /// data. `hearth status` shows the node that runs it.
    ///
    /// After an error or a panic, the job starts again on some node, with a delay of up to 30
    /// seconds. After it returns `Ok`, it starts again only when another node takes over.
    ///
    /// If its node dies, the job may be the cause. The next voter therefore waits for up to 30 seconds,
    /// until the quorum could survive its own death. If that keeps happening, the job also backs off, up
    /// to ten minutes. See `docs/applications/queues.md`.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use hearth::{App, Key};
    ///
    /// let app = App::new("clock", "1.0.0").singleton("tick", async |store| {
    ///     loop {
    ///         store.add(Key::new("ticks"), 1).await?;
    ///         tokio::time::sleep(Duration::from_secs(60)).await;
    ///     }
    /// });
    /// ```
    pub fn singleton<F>(
        mut self,
        name: &'static str,
        job: impl Fn(Store) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = hearthdb_store::Result<()>> + Send + 'static,
    {
        let start = move |store| job(store).boxed();
        let lock = format!("{}/{name}", self.program.name);
        self.jobs.singletons.push(Singleton { lock, start: Arc::new(start) });
        self
    }
}
