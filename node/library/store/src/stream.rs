//! Lists of a store that hold one page at a time. Those of a transaction are in its module `scan`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_model::index::IndexDefinition;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use crate::backend::{Attempt, Commit, Page, PageRequest, Progress};
use crate::read::page_limit;
use crate::transaction::positions::to_row;
use crate::{Code, Entry, Error, List, Name, Result, Store};

/// Maximum time for which the snapshot of an index waits for its reader. It keeps overwritten rows in memory.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of such snapshots in a process. Each also takes one of a node's `http.reads_max`.
const READERS_MAX: usize = 256;

impl<T: DeserializeOwned + Send + 'static, K: Name, O> List<T, K, Store, O> {
    /// Returns the entries of one snapshot, as a stream that reads up to 1,000 at a time. A filter with a
    /// limit therefore stops early.
    ///
    /// It continues after an entry that cannot be decoded, whose error has its
    /// [`key`](crate::Error::key). Any other error is its last item:
    /// - [`Code::Compacted`] if a table is not read to the end within `history.retention`, which is 24 hours
    ///   by default, or if a page of an index is not read within a minute.
    /// - [`Code::Overloaded`] if this process has 256 open streams of indexes with more than one page, or if
    ///   the rows that have changed during such a stream do not fit in the node's memory.
    /// - [`Code::PreconditionFailed`] if a remote store reads an index, and a part that it has passed changes.
    pub fn stream(mut self) -> impl Stream<Item = Result<Entry<T, K>>> + Send + Unpin {
        let prefix_bytes = self.table_prefix.len();
        let entries = self.take_request().and_then(|request| match request.range.definition()? {
            None => Ok(self.source.entries(request, self.limit).boxed()),
            Some(index) => Ok(index_entries(self.source, index, request, self.limit).boxed()),
        });
        let entries = stream::iter([entries]).try_flatten();
        entries.map(move |entry| entry?.decode(prefix_bytes)).boxed()
    }
}

/// An index has no history, so its pages come from one attempt. A task holds that, because a stream that is
/// not polled could not release it.
fn index_entries(
    store: Store,
    index: IndexDefinition,
    request: PageRequest,
    limit: usize,
) -> impl Stream<Item = Result<Entry<Bytes>>> {
    let entries = async move {
        let request = PageRequest { limit: page_limit(limit), ..request };
        let (attempt, request, first) = first_page(store, request).await?;
        let rest = PageRequest { after: next_position(&first, limit), offset: 0, ..request };
        let remaining = limit.saturating_sub(first.entries.len());
        let receiver =
            rest.after.is_some().then(|| spawn_reader(attempt, rest, remaining)).transpose()?;
        let rest = stream::try_unfold(receiver, |receiver| async move {
            let Some(mut receiver) = receiver else { return Ok(None) };
            let page: Page = receiver.recv().await.ok_or_else(idle_too_long)??;
            Result::<_>::Ok(Some((page.entries, page.has_more.then_some(receiver))))
        });
        let pages = stream::iter([Ok(first.entries)]).chain(rest);
        Result::<_>::Ok(pages.map_ok(|entries| stream::iter(entries).map(Ok)).try_flatten())
    };
    let entries = stream::once(entries).try_flatten();
    // After `limit` entries, a page may still say that more follow.
    entries.map(move |entry: Result<_>| to_row(&index, entry?)).take(limit)
}

/// Also returns `request` by the rule of `::lower` that the index has.
async fn first_page(
    store: Store,
    mut ascii: PageRequest,
) -> Result<(Box<dyn Attempt>, PageRequest, Page)> {
    let unicode = ascii.take_unicode();
    loop {
        let progress = Progress { is_read_only: true, ..Progress::start() };
        let attempt = Arc::clone(store.backend()?).begin(progress).await?;
        let is_unicode =
            unicode.is_some() && attempt.lowers_every_letter(ascii.range.subject()).await?;
        let request = unicode.as_ref().filter(|_| is_unicode).unwrap_or(&ascii);
        let page = attempt.list(request.clone()).await;
        if !attempt.is_speculative() {
            return Ok((attempt, request.clone(), page?));
        }
        // The node is starting, and this waits for its indexes.
        attempt.commit(Commit::default()).await?;
    }
}

/// Returns the position after which the next page starts, unless `page` completes a list of `limit` entries.
fn next_position(page: &Page, limit: usize) -> Option<String> {
    let last = page.entries.last().filter(|_| page.has_more && page.entries.len() < limit)?;
    Some(last.name.clone())
}

fn spawn_reader(
    attempt: Box<dyn Attempt>,
    request: PageRequest,
    limit: usize,
) -> Result<mpsc::Receiver<Result<Page>>> {
    static READERS: Semaphore = Semaphore::const_new(READERS_MAX);
    let permit = READERS.try_acquire().map_err(|_| {
        let detail =
            format!("{READERS_MAX} streams of indexes are open, which is the limit. Retry later");
        Error::new(Code::Overloaded, detail)
    })?;
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let revoked = tokio::select! {
            () = send_pages(&*attempt, request, limit, &sender) => None,
            error = attempt.snapshot_revoked() => Some(error),
        };
        drop((attempt, permit));
        if let Some(error) = revoked {
            // The reader may have gone, or be idle.
            drop(timeout(IDLE_TIME_MAX, sender.send(Err(error))).await);
        }
    });
    Ok(receiver)
}

/// Stays one page ahead of the receiver.
async fn send_pages(
    attempt: &dyn Attempt,
    mut request: PageRequest,
    mut limit: usize,
    sender: &mpsc::Sender<Result<Page>>,
) {
    while request.after.is_some()
        && let Ok(Ok(slot)) = timeout(IDLE_TIME_MAX, sender.reserve()).await
    {
        request.limit = page_limit(limit);
        let page = attempt.list(request.clone()).await;
        request.after = page.as_ref().ok().and_then(|page| next_position(page, limit));
        limit -= page.as_ref().map_or(0, |page| page.entries.len());
        slot.send(page.map_err(|error| if error.is_conflict() { changed(error) } else { error }));
    }
}

fn idle_too_long() -> Error {
    let detail = format!(
        "a page of an index's stream was not read within {IDLE_TIME_MAX:?}, so its snapshot was \
         released. For slow work, read the `names()` first, or read pages with `after`"
    );
    Error::new(Code::Compacted, detail).misuse()
}

fn changed(cause: Error) -> Error {
    let detail = "the stream of an index has lost its snapshot, because the rows that it has passed or the \
        permissions have changed. Start again, or read pages with `after`";
    Error::new(Code::PreconditionFailed, detail).with_cause(cause).private()
}
