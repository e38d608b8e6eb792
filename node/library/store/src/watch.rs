//! Watches on a table.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream};
use futures_util::{StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;

use crate::backend::{Changes, KeyRange};
use crate::guard::guard_stream;
use crate::name::{Name, decode_name, validate};
use crate::read::{continue_list, first_page};
use crate::{Error, Event, Result, Store, Table};

impl Store {
    /// Watches a table. The result is a stream of [`Events`], with every change that is made on any
    /// node after this call has completed: in order, and without gaps or duplicates.
    pub fn watch<T, K>(&self, table: impl Into<Table<T, K>>) -> Watch<T, K> {
        Watch {
            store: self.clone(),
            table: table.into(),
            beginning: String::new(),
            after: None,
            has_current: false,
        }
    }
}

/// A request from [`Store::watch`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Watch<T, K = String> {
    store: Store,
    table: Table<T, K>,
    /// The beginning of the names.
    beginning: String,
    after: Option<u64>,
    has_current: bool,
}

impl<T, K> Watch<T, K> {
    /// Begins with an [`Event::Put`] for each current entry, and then [`Event::Synced`].
    pub fn with_current(self) -> Self {
        Self { has_current: true, ..self }
    }

    /// Begins with the first change after `revision`. Fails with
    /// [`Code::Compacted`](crate::Code::Compacted) if that is older than `history.retention`.
    ///
    /// The events of a transaction share a revision. To resume without a gap after an event, pass
    /// its revision minus one, and expect the earlier events of that revision again.
    pub fn after(self, revision: u64) -> Self {
        Self { after: Some(revision), ..self }
    }
}

impl<T> Watch<T> {
    /// Watches only the names that begin with `text`. The events have their whole names.
    pub fn starts_with(self, text: &str) -> Self {
        Self { beginning: text.to_owned(), ..self }
    }
}

/// The stream of a [`Watch`]. Read it with `futures_util::StreamExt::next`.
///
/// It continues across elections, and after an entry that it cannot decode, which it reports as
/// [`Code::UnexpectedValue`](crate::Code::UnexpectedValue). Any other error is its last item: the
/// node is stopping or cannot reach a leader, unread events were compacted, or the access or the web
/// session of the request has ended. To recover, watch again [`with_current`](Watch::with_current).
///
/// ```
/// use futures_util::StreamExt;
/// use hearth::{Event, Table};
///
/// const SCORES: Table<i64> = Table::new("scores/");
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// # let cluster = hearth::testing::Cluster::start(1, || hearth::App::new("doc", "0")).await?;
/// # let store = cluster.store(0);
/// let mut events = store.watch(SCORES).await?;
/// store.put(SCORES.key("ann"), &3).await?;
/// assert!(matches!(events.next().await, Some(Ok(Event::Put(entry))) if entry.value == 3));
/// # Ok(()) }
/// ```
#[must_use = "a stream does nothing until it is polled"]
pub struct Events<T, K = String>(BoxStream<'static, Result<Event<T, K>>>);

impl<T, K> Stream for Events<T, K> {
    type Item = Result<Event<T, K>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl<T, K> fmt::Debug for Events<T, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned + Send + 'static, K: Name> IntoFuture for Watch<T, K> {
    type Output = Result<Events<T, K>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let prefix = self.table.into_prefix()?;
            let prefix_bytes = prefix.len();
            let prefix = validate("prefix", (prefix + &self.beginning).into())?;
            let decode = move |event: Result<Event<Bytes>>| {
                Ok(match event? {
                    Event::Put(entry) => Event::Put(entry.decode(prefix_bytes)?),
                    Event::Delete { name, revision, is_expired } => {
                        let name = decode_name(&name, prefix_bytes)?;
                        Event::Delete { name, revision, is_expired }
                    }
                    Event::Synced { revision } => Event::Synced { revision },
                })
            };
            let guard = self.store.backend()?.stream_guard();
            let changes = match (self.has_current, self.after) {
                (false, after) => self.store.backend()?.watch(prefix, after).await?,
                (true, None) => open_with_current(self.store, prefix).await?,
                (true, Some(_)) => return Err(Error::exclusive("with_current and after")),
            };
            Ok(Events(guard_stream(changes, guard).map(decode).fuse().boxed()))
        })
    }
}

async fn open_with_current(store: Store, prefix: String) -> Result<Changes> {
    let request = first_page(KeyRange::prefix(prefix.clone()));
    let page = store.backend()?.list(request.clone()).await?;
    let revision = page.revision;
    let changes = store.backend()?.watch(prefix, Some(revision)).await?;
    let contents = continue_list(store, request, page).map_ok(Event::Put);
    let events = contents.chain(stream::iter([Ok(Event::Synced { revision })])).chain(changes);
    // After an incomplete list, `Synced` would be false.
    let until_error = stream::try_unfold(events.boxed(), async |mut events| {
        Ok(events.try_next().await?.map(|event| (event, events)))
    });
    Ok(until_error.boxed())
}
