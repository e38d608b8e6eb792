//! One search, and its result.

use std::any::Any;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, slice, vec};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearthdb_api::search::SearchIndexState;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::policy::Action;
use hearthdb_store::backend::UNRESERVED_BYTES_MAX;
use hearthdb_store::{Code, Entry, Error, Name, Result, Store};
use rusqlite::ErrorCode;
use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use tokio::time::timeout;

use crate::definition::Definition;
use crate::file;
use crate::indexer::{Indexer, Progress};
use crate::query::Query;
use crate::readers::Readers;

const DEFAULT_LIMIT: usize = 20;
/// Maximum number of matches that a search skips, filters or returns.
const MATCHES_MAX: usize = 10_000;
/// Maximum size of the values that it returns, as for the reads of a transaction.
const RESULT_BYTES_MAX: usize = 64 << 20;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

type Filter<'a, T> = Box<dyn Fn(&T) -> bool + Send + Sync + 'a>;

/// A request from [`Search::find`](crate::Search::find).
///
/// The options apply in a fixed order: `filter`, `offset`, `limit`.
#[must_use = "a request does nothing until it is awaited"]
pub struct Find<'a, T, K = String> {
    store: Store,
    definition: Definition,
    /// `None` if it is invalid.
    scope: Option<String>,
    text: String,
    as_you_type: bool,
    filters: Vec<Filter<'a, T>>,
    offset: usize,
    limit: usize,
    name_type: PhantomData<fn() -> K>,
}

impl<'a, T, K> Find<'a, T, K> {
    pub(crate) fn new(
        store: Store,
        definition: Definition,
        scope: Option<String>,
        text: String,
    ) -> Self {
        Self {
            store,
            definition,
            scope,
            text,
            as_you_type: false,
            filters: Vec::new(),
            offset: 0,
            limit: DEFAULT_LIMIT,
            name_type: PhantomData,
        }
    }

    /// Takes the last word as a prefix, unless it is excluded or anything follows it: `log ent` finds
    /// `log entry`.
    pub fn as_you_type(self) -> Self {
        Self { as_you_type: true, ..self }
    }

    /// Leaves out the rows for which `keep` returns `false`. It sees the matches in order until the page is
    /// full, so use a [scope](crate::Search::scoped_by) for a condition that few of them meet.
    pub fn filter(mut self, keep: impl Fn(&T) -> bool + Send + Sync + 'a) -> Self {
        self.filters.push(Box::new(keep));
        self
    }

    /// Skips the best `rows`. While the table does not change, every node has the same order.
    pub fn offset(self, rows: usize) -> Self {
        Self { offset: rows, ..self }
    }

    /// Returns at most `rows`, instead of 20.
    pub fn limit(self, rows: usize) -> Self {
        Self { limit: rows, ..self }
    }
}

impl<T: DeserializeOwned, K: Name> Find<'_, T, K> {
    async fn run(self) -> Result<Hits<T, K>> {
        let backend: &dyn Any = &**self.store.backend()?;
        let store = backend.downcast_ref::<LocalStore>().ok_or_else(|| {
            misuse(
                "a search needs the store of a node, but this is a remote one. Call a route".into(),
            )
        })?;
        let substitute = store.substitute()?;
        let store = substitute.as_deref().unwrap_or(store);
        let scope = self.scope.clone().ok_or_else(|| {
            misuse("the scope of a search must be a string, an integer or a boolean".into())
        })?;
        let query = Query::parse(&self.text, self.as_you_type)?;
        let caller = store.caller().await?;
        let table = KeyRange::prefix(&self.definition.table);
        let required = store.authorized_view(&caller, &table, false, None).await?.revision();

        let has_filter = !self.filters.is_empty();
        let page_end = self.offset.saturating_add(self.limit);
        let keys_max = if has_filter { usize::MAX } else { page_end }.min(MATCHES_MAX + 1);
        let Matches { revision, keys, readers } =
            find_keys(&caller, &self.definition, required, &scope, &query, keys_max).await?;
        let view = caller.view_at_least(revision).await?;
        caller.authorize(Action::Read, "key", &table)?;
        store.record_read(revision);

        let mut entries = Vec::new();
        let mut result_bytes = 0;
        let mut memory = self.store.backend()?.list_memory();
        // Only a filter needs the rows that are skipped.
        let unread = if has_filter { 0 } else { self.offset.min(MATCHES_MAX) };
        let mut to_skip = self.offset - unread;
        for (position, key) in keys.into_iter().enumerate().skip(unread) {
            if entries.len() == self.limit {
                break;
            }
            if position == MATCHES_MAX {
                return Err(Error::new(
                    Code::InvalidParameter,
                    format!("the page is beyond the best {MATCHES_MAX} matches. Add a word"),
                ));
            }
            let stored = match String::from_utf8(key) {
                Ok(key) => {
                    LocalStore::get_at(&caller, &view, key, revision).await.map_err(read_error)?
                }
                Err(_) => None,
            };
            // A flipped bit in the file must not show the row of another scope.
            let Some(stored) = stored.filter(|it| is_in_scope(&self.definition, it, &scope)) else {
                readers.report_damage("it has a row that the table or the scope lacks".to_owned());
                return Err(unavailable("is damaged"));
            };
            let entry = stored.decode::<T, K>(self.definition.table.len())?;
            if self.filters.iter().all(|keep| keep(&entry.value)) {
                if to_skip > 0 {
                    to_skip -= 1;
                } else {
                    result_bytes += stored.value.len();
                    entries.push(entry);
                }
            }
            if result_bytes > RESULT_BYTES_MAX {
                let detail = format!("the page has over {RESULT_BYTES_MAX} bytes. Lower its limit");
                return Err(Error::new(Code::ResultTooLarge, detail).misuse());
            }
            if let Some(memory) = memory.as_mut().filter(|_| result_bytes > UNRESERVED_BYTES_MAX) {
                memory.hold(result_bytes, "Lower its limit").await?;
            }
            tokio::task::consume_budget().await;
        }
        Ok(Hits { entries, query })
    }
}

impl<'a, T: DeserializeOwned + Send + 'a, K: Name> IntoFuture for Find<'a, T, K> {
    type Output = Result<Hits<T, K>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl<T, K> fmt::Debug for Find<'_, T, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Find").field("text", &self.text).finish_non_exhaustive()
    }
}

fn is_in_scope(definition: &Definition, stored: &Entry<Bytes>, scope: &str) -> bool {
    let stored_scope = || definition.scope(&serde_json::from_slice(&stored.value).ok()?);
    stored.name.starts_with(&definition.table)
        && (definition.scope_field.is_none() || stored_scope().is_some_and(|it| it == scope))
}

/// The keys that match at a revision, best first, and their source.
struct Matches {
    revision: u64,
    keys: Vec<Vec<u8>>,
    readers: Arc<Readers>,
}

/// Searches the index at the revision `required`, or a later one.
async fn find_keys(
    caller: &Caller,
    definition: &Definition,
    required: u64,
    scope: &str,
    query: &Query,
    keys_max: usize,
) -> Result<Matches> {
    let name = definition.to_string();
    let indexer = caller.node.hosted.search_indexes.get::<Indexer>(&name);
    let indexer = indexer.ok_or_else(|| {
        misuse(format!("the search {name} was not declared. Pass it to App::search"))
    })?;
    caller.node.hosted.table_scans.check_defaults(&name)?;
    let request_timeout = caller.node.timeouts.request_timeout;
    let reached = timeout(request_timeout, wait_for_revision(&indexer, required)).await;
    let (readers, reached) = reached.map_err(|_| unavailable("is behind the table"))??;

    let overloaded = |detail| Error::from(Problem::new(Code::Overloaded, detail));
    let reader = timeout(request_timeout, readers.acquire()).await;
    let reader = reader.map_err(|_| overloaded("other searches keep the index busy. Try again"))?;
    let definition = definition.clone();
    let scope = scope.to_owned();
    let query = query.clone();
    let find = move |it: &mut _| file::find(it, &definition, &scope, &query, keys_max);
    let found = timeout(QUERY_TIMEOUT, reader.map_err(Error::internal)?.run(find)).await;
    let found = found.map_err(|_| overloaded("the search took over a second. Use rarer words"))?;
    match found.map_err(Error::internal)? {
        // The file has the later revision if the indexer has committed meanwhile.
        Ok((revision, keys)) => Ok(Matches { revision: revision.max(reached), keys, readers }),
        Err(error) => {
            use ErrorCode::{DatabaseCorrupt, NotADatabase, SystemIoFailure};
            // A visitor might be able to cause any other error, and must not cause a build.
            if let Some(DatabaseCorrupt | NotADatabase | SystemIoFailure) =
                error.sqlite_error_code()
            {
                readers.report_damage(error.to_string());
            }
            Err(unavailable("cannot be read").with_cause(error))
        }
    }
}

/// Returns the readers, and a revision from `required` on that has the same rows as their latest commit.
async fn wait_for_revision(indexer: &Indexer, required: u64) -> Result<(Arc<Readers>, u64)> {
    let is_decided = |it: &Progress| it.revision >= required || it.state != SearchIndexState::Ready;
    let mut progress = indexer.progress.subscribe();
    if !is_decided(&progress.borrow()) {
        indexer.catch_up.notify_one();
    }
    let progress = progress.wait_for(is_decided).await.map_err(Error::internal)?;
    match (&progress.readers, progress.state) {
        (Some(readers), _) if progress.revision >= required => {
            Ok((Arc::clone(readers), progress.revision))
        }
        (_, SearchIndexState::Building) => Err(unavailable("is being built")),
        (_, SearchIndexState::Stopped) => Err(unavailable("has stopped")),
        _ => Err(unavailable("has failed")),
    }
}

/// The client is a visitor, so this names no table.
fn unavailable(reason: &str) -> Error {
    let detail = format!("this node's search index {reason}. Try again, or see `hearth status`");
    Error::new(Code::IndexUnavailable, detail)
}

fn read_error(problem: Problem) -> Error {
    match Error::from(problem) {
        error if error.code() == Code::Compacted => unavailable("is behind a compaction"),
        error => error,
    }
}

fn misuse(detail: String) -> Error {
    Error::new(Code::Internal, detail).misuse()
}

/// The result of a search: a slice of entries, best first. Its JSON is their array.
#[derive(Debug, Clone)]
pub struct Hits<T, K = String> {
    entries: Vec<Entry<T, K>>,
    query: Query,
}

/// A part of a text, from [`Hits::highlight`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Fragment {
    /// Plain text, which a page must escape.
    pub text: String,
    /// Whether it is a word or a phrase of the search.
    pub is_match: bool,
}

impl<T, K> Hits<T, K> {
    /// Splits `text`, such as the title of a hit, into the parts that match and those between them. For the
    /// search `cafe`, the text `Le Café` has `Le ` and the match `Café`.
    pub fn highlight(&self, text: &str) -> Vec<Fragment> {
        let mut fragments = Vec::new();
        let mut start = 0;
        let ends = self.query.matches(text).into_iter();
        let ends = ends.flat_map(|range| [(range.start, false), (range.end, true)]);
        for (end, is_match) in ends.chain([(text.len(), false)]) {
            if start < end {
                fragments.push(Fragment { text: text[start..end].to_owned(), is_match });
            }
            start = end;
        }
        fragments
    }
}

impl<T, K> Deref for Hits<T, K> {
    type Target = [Entry<T, K>];

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<T, K> IntoIterator for Hits<T, K> {
    type Item = Entry<T, K>;
    type IntoIter = vec::IntoIter<Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.into_iter()
    }
}

impl<'a, T, K> IntoIterator for &'a Hits<T, K> {
    type Item = &'a Entry<T, K>;
    type IntoIter = slice::Iter<'a, Entry<T, K>>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.iter()
    }
}

impl<T: Serialize, K: Serialize> Serialize for Hits<T, K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.entries.serialize(serializer)
    }
}
