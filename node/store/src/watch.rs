//! Watches on a table.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;

use crate::backend::PageRequest;
use crate::read::continue_list;
use crate::{Entry, Result, Store, Table};

impl Store {
    /// Watches a table. The result is a stream of [`Events`], with every change that is made on any
    /// node after this call has completed: in order, and without gaps or duplicates.
    pub fn watch<T>(&self, table: impl Into<Table<T>>) -> Watch<T> {
        Watch { store: self.clone(), table: table.into(), start: Start::Now }
    }
}

/// A request from [`Store::watch`].
#[must_use = "a request does nothing until it is awaited"]
pub struct Watch<T> {
    store: Store,
    table: Table<T>,
    start: Start,
}

#[derive(Clone, Copy)]
enum Start {
    Now,
    After(u64),
    Contents,
}

impl<T> Watch<T> {
    /// Begins with an [`Event::Put`] for each current entry, and then [`Event::Synced`].
    pub fn with_current(self) -> Self {
        Self { start: Start::Contents, ..self }
    }

    /// Begins with the first change after `revision`, instead of the current entries. Fails with
    /// [`Code::Compacted`](crate::Code::Compacted) if that is older than `history.retention`.
    ///
    /// The events of a transaction share a revision. To resume without a gap after an event, pass
    /// its revision minus one, and expect the earlier events of that revision again.
    pub fn after(self, revision: u64) -> Self {
        Self { start: Start::After(revision), ..self }
    }
}

/// The stream of a [`Watch`]. Read it with `futures_util::StreamExt::next`.
///
/// It continues across elections, and after a value that is not a `T`, which it reports as
/// [`Code::UnexpectedValue`](crate::Code::UnexpectedValue). Any other error is its last item: the
/// node is stopping or cannot reach a leader, or unread events were compacted. To recover, watch
/// again [`with_current`](Watch::with_current).
pub type Events<T> = BoxStream<'static, Result<Event<T>>>;

/// A change in a table. The changes of one transaction have the same revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event<T> {
    /// A key was written, or is one of the current entries.
    Put(Entry<T>),
    /// A key was deleted, or has expired.
    Delete {
        /// The key without the prefix of its table.
        name: String,
        /// The revision of the change.
        revision: u64,
        /// Whether the key's TTL had ended.
        is_expired: bool,
    },
    /// All current entries have been delivered. Sent once, and only by [`Watch::with_current`].
    Synced {
        /// The revision of those entries.
        revision: u64,
    },
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Watch<T> {
    type Output = Result<Events<T>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let request = self.store.list(self.table).request?;
            let prefix_bytes = request.prefix.len();
            let decode = move |event: Result<Event<Bytes>>| {
                Ok(match event? {
                    Event::Put(entry) => Event::Put(entry.decode(prefix_bytes)?),
                    Event::Delete { mut name, revision, is_expired } => {
                        Event::Delete { name: name.split_off(prefix_bytes), revision, is_expired }
                    }
                    Event::Synced { revision } => Event::Synced { revision },
                })
            };
            Ok(open(self.store, request, self.start).await?.map(decode).boxed())
        })
    }
}

async fn open(store: Store, request: PageRequest, start: Start) -> Result<Events<Bytes>> {
    let page = match start {
        Start::Now => return store.0.watch(request.prefix, None).await,
        Start::After(revision) => return store.0.watch(request.prefix, Some(revision)).await,
        Start::Contents => store.0.list(request.clone()).await?,
    };
    let revision = page.revision;
    let changes = store.0.watch(request.prefix.clone(), Some(revision)).await?;
    let contents = continue_list(store, request, page).map_ok(Event::Put);
    let events = contents.chain(stream::iter([Ok(Event::Synced { revision })])).chain(changes);
    // After an incomplete list, `Synced` would be false.
    let until_error = stream::try_unfold(events.boxed(), async |mut events| {
        Ok(events.try_next().await?.map(|event| (event, events)))
    });
    Ok(until_error.boxed())
}
