//! Live queries: read-only closures that run again whenever their reads are out of date.

use std::panic::resume_unwind;

use futures_util::stream::{self, Stream, StreamExt};

use crate::backend::{ReadSet, Subscription};
use crate::transaction::Transaction;
use crate::{Code, Error, Result, Store};

/// One result of a [live query](Store::live).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct QueryResult<R> {
    /// The value that the closure has returned.
    pub value: R,
    /// The revision of the snapshot that it has read. It includes every write up to this revision.
    pub revision: u64,
}

impl Store {
    /// Runs a read-only closure, and runs it again whenever a write on any node has changed something
    /// that it read: a key, a list, an index query or a count. Returns the stream of its results, which
    /// `hearth::sse` turns into a response.
    ///
    /// ```
    /// use futures_util::TryStreamExt;
    /// use hearth::Table;
    ///
    /// const ORDERS: Table<String> = Table::new("orders/");
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), hearth::BoxError> {
    /// # let cluster = hearth::testing::Cluster::start(1, || hearth::App::new("doc", "0")).await?;
    /// # let store = cluster.store(0);
    /// let mut counts = store.live(async |tx| tx.list(ORDERS).count().await).await?;
    /// assert_eq!(counts.try_next().await?.unwrap().value, 0);
    /// store.insert(ORDERS.key("first"), "tea").await?;
    /// assert_eq!(counts.try_next().await?.unwrap().value, 1);
    /// # Ok(()) }
    /// ```
    ///
    /// Each result comes from one snapshot, which is no older than the one before. The first is
    /// linearizable. The closure runs again only when the stream is polled, so a slow consumer skips
    /// to the latest state. A result may equal the previous one.
    ///
    /// The closure must depend only on what it reads through `tx`, and not on the time. Each run uses a
    /// clone of it. In a handler, write `async move`, because the stream outlives the handler. Unlike that
    /// of [`Store::transact`], its error type must be [`Error`]. The stream continues through failovers.
    ///
    /// # Errors
    /// An error of the first run is returned by this call. A later one is the last item of the stream.
    /// Besides those of `query` and of [any call](Store#errors):
    /// - [`Code::NoLeader`] if the node stops, or cannot confirm that it is up to date.
    /// - [`Code::Unauthenticated`] or [`Code::Forbidden`] if the principal loses its access.
    /// - [`Code::Overloaded`] beyond `watch.streams_max`, or if one run takes five seconds.
    /// - [`Code::BodyTooLarge`] if a run reads more than 1,000 keys and lists, or 64 MiB.
    /// - [`Code::Internal`] if `query` writes or ignores a failed read, and on a remote store.
    pub async fn live<R, F>(
        &self,
        query: F,
    ) -> Result<impl Stream<Item = Result<QueryResult<R>>> + Unpin + use<R, F>>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R> + Clone,
    {
        let subscription = self.backend()?.clone().subscribe().await?;
        let mut query = LiveQuery { subscription, query, reads: ReadSet::default() };
        let first = query.run().await?;
        let later = stream::try_unfold(query, |mut query| async move {
            query.subscription.changed(&query.reads).await?;
            // Boxed, so that a waiting query does not have the memory of a running one.
            let result = Box::pin(query.run()).await?;
            Ok(Some((result, query)))
        });
        Ok(Box::pin(stream::iter([Ok(first)]).chain(later).fuse()))
    }
}

struct LiveQuery<F> {
    subscription: Box<dyn Subscription>,
    query: F,
    /// The reads of the last run.
    reads: ReadSet,
}

impl<F> LiveQuery<F> {
    async fn run<R>(&mut self) -> Result<QueryResult<R>>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R> + Clone,
    {
        loop {
            let (attempt, revision) = self.subscription.begin().await?;
            let tx = Transaction::new(attempt);
            let Some(result) = tx.run(self.query.clone()).await else { continue };
            let value = result.unwrap_or_else(|panic| resume_unwind(panic))?;
            let writes = tx.writes.into_inner();
            if writes.has_called_write || writes.check().is_err() {
                let detail = "the closure of a live query must not write. Nothing was changed. Move \
                    the write to Store::transact";
                return Err(Error::new(Code::Internal, detail).misuse());
            }
            self.reads = tx.snapshot.into_watched_reads()?;
            return Ok(QueryResult { value, revision });
        }
    }
}
