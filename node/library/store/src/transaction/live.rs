//! Live queries: read-only closures that run again whenever their reads are out of date.

use std::future::poll_fn;
use std::panic::resume_unwind;
use std::pin::pin;

use futures_util::stream::{self, Stream, StreamExt};

use crate::backend::{ReadSet, Run, Subscription, WirePosition};
use crate::guard::guard_stream;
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
    cluster: u32,
}

impl<R> QueryResult<R> {
    /// Returns the revision as a value for the header `Hearth-Position`. Behind `LocalReads`, a request
    /// with it reads nothing older than this result, on any node.
    pub fn position(&self) -> String {
        WirePosition { revision: self.revision, cluster: self.cluster }.to_string()
    }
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
    /// to the latest state. It also runs at most 20 times a second, and takes turns with the node's other
    /// queries. A result may equal the previous one. For many subscribers, see [`Store::live_shared`].
    ///
    /// The closure must depend only on what it reads through `tx`, and not on the time. Each run uses a
    /// clone of it. In a handler, write `async move`, because the stream outlives the handler. Unlike that
    /// of [`Store::transact`], its error type must be [`Error`]. The stream continues through failovers.
    ///
    /// # Errors
    /// An error of the first run is returned by this call. A later one is the last item of the stream.
    /// Besides those of `query` and of [any call](Store#errors):
    /// - [`Code::NoLeader`] if the node stops, or cannot confirm that it is up to date.
    /// - [`Code::Unauthenticated`] or [`Code::Forbidden`] if the principal loses its access, and the
    ///   former also if the web session of the request ends.
    /// - [`Code::Overloaded`] if the node has too many subscribers, or if one run takes five seconds.
    /// - [`Code::BodyTooLarge`] if a run reads more than 1,000 keys and lists, or 64 MiB.
    /// - [`Code::Internal`] if `query` writes or ignores a failed read, and on a remote store.
    pub async fn live<R, F>(
        &self,
        query: F,
    ) -> Result<impl Stream<Item = Result<QueryResult<R>>> + Unpin + use<R, F>>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R> + Clone,
    {
        let mut subscription = self.backend()?.clone().subscribe().await?;
        let (first, reads) = run(&mut *subscription, &query).await?.into_result();
        let state = (subscription, query, reads);
        let later = stream::try_unfold(state, |(mut subscription, query, reads)| async move {
            subscription.changed(&reads).await?;
            // Boxed, so that a waiting query does not have the memory of a running one.
            let (result, reads) = Box::pin(run(&mut *subscription, &query)).await?.into_result();
            Ok(Some((result, (subscription, query, reads))))
        });
        let results = Box::pin(stream::iter([Ok(first)]).chain(later).fuse());
        Ok(guard_stream(results, self.0.stream_guard()))
    }
}

/// The outcome of one run.
pub(super) struct Evaluation<R> {
    pub(super) value: R,
    pub(super) position: WirePosition,
    pub(super) reads: ReadSet,
}

impl<R> Evaluation<R> {
    fn into_result(self) -> (QueryResult<R>, ReadSet) {
        let WirePosition { revision, cluster } = self.position;
        (QueryResult { value: self.value, revision, cluster }, self.reads)
    }
}

pub(super) async fn run<R, F>(
    subscription: &mut dyn Subscription,
    query: &F,
) -> Result<Evaluation<R>>
where
    F: AsyncFnOnce(&Transaction) -> Result<R> + Clone,
{
    loop {
        let Run { attempt, position, turn } = subscription.begin().await?;
        let tx = Transaction::new(attempt);
        let result = {
            let mut closure = pin!(tx.run(query.clone()));
            poll_fn(|context| {
                let _computing = turn.as_ref().map(|turn| turn.computing.upgrade());
                closure.as_mut().poll(context)
            })
            .await
        };
        let Some(result) = result else { continue };
        let value = result.unwrap_or_else(|panic| resume_unwind(panic))?;
        let writes = tx.writes.into_inner();
        if writes.has_called_write || writes.check().is_err() {
            let detail = "the closure of a live query must not write. Nothing was changed. Move \
                the write to Store::transact";
            return Err(Error::new(Code::Internal, detail).misuse());
        }
        return Ok(Evaluation { value, position, reads: tx.snapshot.into_watched_reads()? });
    }
}
