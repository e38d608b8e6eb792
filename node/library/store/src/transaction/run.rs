//! Runs the closure of a transaction until an attempt is valid.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::coop::unconstrained;
use tracing::Instrument;

use crate::backend::{Attempt, Backend, CommitOutcome, Progress};
use crate::transaction::Transaction;
use crate::transaction::snapshot::Snapshot;
use crate::value::loss::DroppedFields;
use crate::{Code, Error, Key, Outcome, Result, Store};

/// Maximum time for one run of a closure. Its snapshot keeps overwritten values in memory.
const RUN_TIME_MAX: Duration = Duration::from_secs(5);
/// Time for which a transaction is retried after its first conflict. The first attempt does not
/// count, because it may have waited for a failover.
pub(crate) const RETRY_TIME_MAX: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// Set while a closure is polled.
    static IN_CLOSURE: ();
}

impl Store {
    /// Returns the backend, except within a closure. There a read would escape the detection of
    /// conflicts, and a write would be repeated by every attempt and never rolled back.
    #[doc(hidden)]
    pub fn backend(&self) -> Result<&Arc<dyn Backend>> {
        if IN_CLOSURE.try_with(|()| ()).is_err() {
            return Ok(&self.0);
        }
        let detail = "a Store was used within the closure of a transaction, where its calls would \
            not be part of that transaction. Use the closure's argument `tx` instead, and give \
            helper functions the argument `tx: &Transaction`";
        Err(Error::new(Code::Internal, detail))
    }

    /// Runs `body` as a strictly serializable transaction: as if it ran alone in the cluster, at one
    /// moment during this call. Its writes are applied atomically if it returns `Ok`, and discarded
    /// if it returns an error.
    ///
    /// ```
    /// use hearth::{Code, Error, Result, Store, Table};
    ///
    /// const BALANCES: Table<i64> = Table::new("balances/");
    ///
    /// async fn transfer(store: &Store, from: &str, to: &str, amount: i64) -> Result<i64> {
    ///     store
    ///         .transact(async |tx| {
    ///             let left = tx.get(BALANCES.key(from)).await?.unwrap_or(0) - amount;
    ///             if left < 0 {
    ///                 return Err(Error::new(Code::OutOfBounds, "insufficient funds"));
    ///             }
    ///             tx.put(BALANCES.key(from), &left);
    ///             tx.add(BALANCES.key(to), amount);
    ///             Ok(left)
    ///         })
    ///         .await
    /// }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), hearth::BoxError> {
    /// # let cluster = hearth::testing::Cluster::start(1, || hearth::App::new("doc", "0")).await?;
    /// # let store = cluster.store(0);
    /// store.put(BALANCES.key("ann"), &10).await?;
    /// assert_eq!(transfer(&store, "ann", "bob", 7).await?, 3);
    /// assert!(transfer(&store, "ann", "bob", 7).await.is_err());
    /// # Ok(()) }
    /// ```
    ///
    /// `body` runs again if what it has read was out of date, and it may be cancelled at any `await`.
    /// It must therefore have no effect outside the transaction. A closure that writes nothing adds
    /// no log entry, and runs at most twice. Every call on a `Store` fails within it.
    ///
    /// Each run uses a clone of `body`, so it cannot change outer variables, and what it moves must
    /// be `Clone`.
    ///
    /// The error type is any that implements `From<Error>`. If the compiler cannot infer it, as
    /// before a `?`, name it: `async |tx| -> Result<_> { … }`.
    ///
    /// # Errors
    /// Besides those of `body` and of [any call](Store#errors):
    /// - [`Code::Duplicate`] if the key of an [insert](Transaction::insert) exists, or a unique index
    ///   refuses a row.
    /// - [`Code::ResultTooLarge`] if its reads do not fit in the memory of a small node.
    /// - [`Code::PrefixTooLarge`] if its deleted ranges have over 300,000 rows and index entries together.
    /// - [`Code::BodyTooLarge`] if `body` reads more than 64 MiB, or if it writes and exceeds 10,000
    ///   keys and lists read, 10,000 writes, 4 MiB, or 100,000 keys in deleted ranges.
    /// - [`Code::Overloaded`] if one run of `body` takes five seconds, or after ten seconds of
    ///   conflicts.
    pub async fn transact<R, E, F>(&self, body: F) -> Result<R, E>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        self.run(Progress::start(), body).await
    }

    /// Like [`Store::transact`], for a `body` that writes nothing. It runs only once. It is the
    /// library's own code, and only reads, so it has no time limit.
    pub(crate) async fn read_snapshot<R, F>(&self, body: F) -> Result<R>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R> + Clone,
    {
        self.run(Progress { is_read_only: true, ..Progress::start() }, body).await
    }

    /// Replaces a value with the result of `change`, and returns that. This is a
    /// [transaction](Store::transact) with one get and one [put](Transaction::put).
    ///
    /// `change` receives the current value, if there is one, and can refuse by returning an error.
    pub async fn update<T, K>(
        &self,
        key: impl Into<Key<T, K>>,
        change: impl FnOnce(Option<T>) -> Result<T> + Clone,
    ) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
    {
        let key = key.into();
        let progress = Progress { key: Some(key.as_str().to_owned()), ..Progress::start() };
        self.run(progress, async move |tx| {
            let value = change(tx.get(key.clone()).await?)?;
            tx.put(key, &value);
            Ok(value)
        })
        .await
    }

    /// Runs a transaction within its span.
    pub(crate) fn run<R, E, F>(
        &self,
        progress: Progress,
        body: F,
    ) -> impl Future<Output = Result<R, E>>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        self.retry(progress, body).instrument(self.0.transaction_span())
    }

    /// The retry loop of every transaction.
    async fn retry<R, E, F>(&self, mut progress: Progress, body: F) -> Result<R, E>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        let backend = self.backend()?;
        let mut deadline = None;
        loop {
            let tx = Transaction::new(Arc::clone(backend).begin(progress.clone()).await?);
            let _unlimited = progress.is_read_only.then(|| tx.snapshot.begin_reading());
            let started = Instant::now();
            let mut result = tx.run(body.clone()).await;
            if matches!(result, Some(Ok(Ok(_)))) && tx.writes.lock().is_incomplete() {
                tokio::select! {
                    biased;
                    () = Box::pin(tx.complete_writes()) => {}
                    () = tx.snapshot.abandoned() => result = None,
                }
            }
            progress.run_time = started.elapsed();
            progress.busy_key = tx.snapshot.newest_read();
            let is_last = deadline.is_some_and(|deadline| deadline < Instant::now());
            let last_reads = is_last.then(|| tx.snapshot.describe_reads());
            if let Some(result) = result {
                let should_commit = matches!(result, Ok(Ok(_)));
                match tx.finish(should_commit, progress.key.is_some()).await? {
                    CommitOutcome::Committed => {
                        return result.unwrap_or_else(|panic| resume_unwind(panic));
                    }
                    CommitOutcome::Conflict => {}
                    CommitOutcome::Stale => {
                        progress.has_caught_up = true;
                        continue;
                    }
                    CommitOutcome::Busy(key) => {
                        progress.refusals += 1;
                        progress.busy_key = key;
                    }
                }
            }
            progress.conflicts += 1;
            deadline.get_or_insert_with(|| Instant::now() + RETRY_TIME_MAX);
            if let Some(reads) = last_reads {
                return Err(contended(&reads, &progress).into());
            }
        }
    }
}

impl Transaction {
    pub(super) fn new(attempt: Box<dyn Attempt>) -> Self {
        Self { snapshot: Snapshot::new(attempt), writes: <_>::default() }
    }

    /// Runs a closure once. Returns `None` if the backend has ended the attempt.
    pub(super) async fn run<R, E: From<Error>>(
        &self,
        body: impl AsyncFnOnce(&Self) -> Result<R, E>,
    ) -> Option<std::thread::Result<Result<R, E>>> {
        // A panic may be due to a stale snapshot, like any other result.
        let run = AssertUnwindSafe(IN_CLOSURE.scope((), body(self))).catch_unwind();
        tokio::select! {
            biased;
            result = run => Some(result),
            () = self.snapshot.abandoned() => None,
            // A closure that never waits uses up the task's budget, without which no timer fires.
            () = unconstrained(run_time_exceeded(&self.snapshot)) => Some(Ok(Err(too_slow().into()))),
        }
    }

    /// Ends the attempt. Even an error of the closure is valid only if its reads are.
    async fn finish(self, should_commit: bool, is_update: bool) -> Result<CommitOutcome> {
        let Self { mut snapshot, writes } = self;
        snapshot.release_memory();
        let mut writes = writes.into_inner();
        let enqueued = std::mem::take(&mut writes.enqueued);
        let losses = std::mem::take(&mut writes.losses);
        let is_write = is_update || writes.has_called_write;
        match writes.into_operations() {
            Ok(operations)
                if should_commit && (!operations.is_empty() || snapshot.has_once_record()) =>
            {
                let result = snapshot.commit(operations, enqueued).await;
                let may_have_committed = match &result {
                    Ok(outcome) => *outcome == CommitOutcome::Committed,
                    Err(error) => error.outcome() == Outcome::Unknown,
                };
                if may_have_committed {
                    losses.into_iter().for_each(DroppedFields::warn);
                }
                result
            }
            Ok(_) => snapshot.validate(is_write).await,
            Err(error) => match snapshot.validate(true).await? {
                CommitOutcome::Committed => Err(error),
                outcome => Ok(outcome),
            },
        }
    }
}

/// Waits until a closure has used up its time. Reads do not count, because they may wait for a
/// failover, and have their own limits.
async fn run_time_exceeded(snapshot: &Snapshot) {
    const SAMPLES: u32 = 20;
    let mut samples = 0;
    while samples < SAMPLES {
        tokio::time::sleep(RUN_TIME_MAX / SAMPLES).await;
        samples += u32::from(!snapshot.is_reading());
    }
}

fn too_slow() -> Error {
    let detail = format!(
        "the transaction's closure exceeded the limit of {RUN_TIME_MAX:?}. Nothing was changed. \
         Move slow work out of it"
    );
    Error::new(Code::Overloaded, detail).misuse()
}

fn contended(reads: &str, Progress { conflicts, run_time, .. }: &Progress) -> Error {
    let detail = format!(
        "for {RETRY_TIME_MAX:?}, other writers kept changing one of {reads}. \
         Nothing was changed in {conflicts} attempts, of which the last ran for {run_time:.0?}. \
         Retry later, or make the transaction shorter"
    );
    Error::new(Code::Overloaded, detail).private()
}
