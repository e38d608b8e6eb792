//! Runs one search: waits for the indexer, asks the file for names, and reads their rows at its revision.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_api::search::SearchIndexState;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::policy::Action;
use hearthdb_store::backend::UNRESERVED_BYTES_MAX;
use hearthdb_store::{Code, Error, Name, Result, Store};
use rusqlite::ErrorCode;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::file::select::{Request, Selected, select};
use crate::hits::Hits;
use crate::indexer::{Indexer, Progress};
use crate::readers::Readers;

/// Maximum number of rows that a search reads: those of its page, and those that a closure sees.
const READ_ROWS_MAX: usize = 100_000;
/// The number of rows beyond the page that a filter first sees.
const FILTER_FIRST_ROWS: usize = 1000;
/// The factor by which the number of rows grows with each attempt.
const FILTER_GROWTH: usize = 10;
/// Maximum size of the values that a search returns, as for the reads of a transaction.
const RESULT_BYTES_MAX: usize = 64 << 20;
/// The memory of a name or a term besides its bytes.
const ITEM_BYTES: usize = 64;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type Filter<'a, T> = Box<dyn Fn(&T) -> bool + Send + Sync + 'a>;

/// Returns a page, and the number of rows on all pages if there are no `filters`.
pub(crate) async fn run<T: DeserializeOwned, K: Name>(
    store: &Store,
    request: Request,
    filters: &[Filter<'_, T>],
) -> Result<(Hits<T, K>, u64)> {
    let mut rows = request.limit;
    if !filters.is_empty() {
        rows = rows.saturating_add(request.offset).saturating_add(FILTER_FIRST_ROWS);
    }
    // Putting all rows in order takes long, and most filters fill their page early. Each attempt starts
    // over, so that the page comes from one revision.
    loop {
        rows = rows.min(READ_ROWS_MAX);
        match try_page(store, request.clone(), filters, rows).await? {
            Some(page) => return Ok(page),
            None if rows == READ_ROWS_MAX => return Err(too_many_rows(!filters.is_empty())),
            None => rows *= FILTER_GROWTH,
        }
    }
}

/// Returns `None` if the page needs more than `rows_max` rows to be read.
async fn try_page<T: DeserializeOwned, K: Name>(
    store: &Store,
    mut request: Request,
    filters: &[Filter<'_, T>],
    rows_max: usize,
) -> Result<Option<(Hits<T, K>, u64)>> {
    let backend: &dyn Any = &**store.backend()?;
    let local = backend.downcast_ref::<LocalStore>().ok_or_else(|| {
        misuse("a search needs the store of a node, but this is a remote one. Call a route".into())
    })?;
    let substitute = local.substitute()?;
    let local = substitute.as_deref().unwrap_or(local);
    let caller = local.caller().await?;
    let table = KeyRange::prefix(&request.definition.table);
    let required = local.authorized_view(&caller, &table, false, None).await?.revision();

    let Request { offset, limit, .. } = request;
    // Only a filter needs the rows that are skipped.
    let mut to_skip = if filters.is_empty() { 0 } else { offset };
    request.offset -= to_skip;
    // One more name tells whether another page follows.
    request.limit = if limit == 0 { 0 } else { rows_max + 1 };
    let request = Arc::new(request);
    let mut memory = store.backend()?.list_memory();
    let mut hold = async |bytes| match memory.as_mut().filter(|_| bytes > UNRESERVED_BYTES_MAX) {
        Some(memory) => {
            // The rows have yet to be copied into a response. A wait keeps what the search has, and changes
            // what the node has.
            memory.check_reserve(bytes)?;
            memory.hold(bytes, "Lower its limit, or use fewer values").await?;
            memory.check_reserve(bytes)
        }
        None => Ok(()),
    };
    // Before the names are selected, because many searches may wait here.
    let ranges = request.conditions.iter().flat_map(|condition| &condition.ranges);
    let term_bytes: usize = ranges.map(|range| 2 * (ITEM_BYTES + range.start.len())).sum();
    hold(term_bytes + request.limit * ITEM_BYTES).await?;
    let (Selected { revision, names, total, .. }, readers) =
        select_names(&caller, &request, required).await?;
    let held_bytes = term_bytes + names.iter().map(|name| ITEM_BYTES + name.len()).sum::<usize>();
    hold(held_bytes).await?;
    let view = caller.view_at_least(revision).await?;
    caller.authorize(Action::Read, "key", &table)?;
    local.record_read(revision);

    let Request { definition, scope, sorting, query, .. } = &*request;
    let mut hits = Hits { entries: Vec::new(), query: query.clone(), next: None };
    let mut result_bytes = 0;
    let name_count = names.len();
    for (position, name) in names.into_iter().enumerate() {
        if position == rows_max {
            return Ok(None);
        }
        let stored = match str::from_utf8(&name) {
            Ok(name) => {
                let key = [definition.table.as_str(), name].concat();
                LocalStore::get_at(&caller, &view, key, revision).await.map_err(read_error)?
            }
            Err(_) => None,
        };
        // A flipped bit in the file must not show the row of another scope.
        let Some(stored) = stored.filter(|it| definition.scope(&it.value).as_ref() == Some(scope))
        else {
            readers.report_damage("it has a row that the table or the scope lacks".to_owned());
            return Err(unavailable("is damaged"));
        };
        let entry = stored.decode::<T, K>(definition.table.len())?;
        if filters.iter().all(|keep| keep(&entry.value)) {
            if to_skip > 0 {
                to_skip -= 1;
            } else {
                result_bytes += stored.value.len();
                hits.entries.push(entry);
            }
        }
        if result_bytes > RESULT_BYTES_MAX {
            let detail = format!("the page has over {RESULT_BYTES_MAX} bytes. Lower its limit");
            return Err(Error::new(Code::ResultTooLarge, detail).misuse());
        }
        hold(held_bytes + result_bytes).await?;
        if hits.entries.len() == limit {
            let name = &stored.name[definition.table.len()..];
            let cursor = || sorting.cursor(definition, name, &stored.value, offset + limit);
            hits.next = (position + 1 < name_count).then(cursor);
            break;
        }
        tokio::task::consume_budget().await;
    }
    Ok(Some((hits, total)))
}

fn too_many_rows(has_filter: bool) -> Error {
    let detail = match has_filter {
        true => format!(
            "the page is beyond the first {READ_ROWS_MAX} rows, which are all that `filter` sees. \
             Narrow the search, or declare a column for that condition"
        ),
        false => format!("the page has over {READ_ROWS_MAX} rows. Lower its limit"),
    };
    Error::new(Code::InvalidParameter, detail)
}

/// Searches the index at the revision `required`, or a later one. Also returns the source of the names.
async fn select_names(
    caller: &Caller,
    request: &Arc<Request>,
    required: u64,
) -> Result<(Selected, Arc<Readers>)> {
    let name = request.definition.to_string();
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
    let shared = Arc::clone(request);
    let work = move |connection: &mut _| select(connection, &shared);
    let selected = timeout(QUERY_TIMEOUT, reader.map_err(Error::internal)?.run(work)).await;
    let selected = selected.map_err(|_| overloaded("the search took over a second. Narrow it"))?;
    let selected = selected.map_err(Error::internal)?.map_err(|error| {
        if is_damage(&error) {
            readers.report_damage(error.to_string());
        }
        unavailable("cannot be read").with_cause(error)
    })?;
    if let Some((position, mismatch)) = selected.mismatch
        && let Some(column) = request.definition.column(position)
    {
        return Err(mismatch.to_error(column));
    }
    // The file has the later revision if the indexer has committed meanwhile.
    Ok((Selected { revision: selected.revision.max(reached), ..selected }, readers))
}

/// A visitor might be able to cause any other error, and must not cause a build.
fn is_damage(error: &rusqlite::Error) -> bool {
    use ErrorCode::{DatabaseCorrupt, NotADatabase, SystemIoFailure};
    use rusqlite::Error::{
        FromSqlConversionFailure, IntegralValueOutOfRange, InvalidColumnType, QueryReturnedNoRows,
    };
    matches!(
        error,
        QueryReturnedNoRows
            | InvalidColumnType(..)
            | IntegralValueOutOfRange(..)
            | FromSqlConversionFailure(..)
    ) || matches!(error.sqlite_error_code(), Some(DatabaseCorrupt | NotADatabase | SystemIoFailure))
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

pub(crate) fn misuse(detail: String) -> Error {
    Error::new(Code::Internal, detail).misuse()
}
