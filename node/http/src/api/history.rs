//! `/v1/history`: the changes of a key, and how far back the history reaches.

use axum::Json;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use hearthdb_api::history::{HistoryStatus, KeyChange, KeyEvent, KeyHistory, RangeHistory};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_raft::{HistoryClock, RaftStore};
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::admission::Work;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::key::Key;
use hearthdb_state::mvcc::key_history::KeyOutcome;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::Removal;

#[cfg(test)]
use crate::api::kv::KeyPath;
use crate::extract::consistency::read_view;
use crate::extract::path;
#[cfg(test)]
use crate::extract::range::RangeQuery;
use crate::extract::range::Selection;
use crate::extract::time::format_time;
use crate::openapi::errors;

const LIMIT_DEFAULT: u64 = 100;
/// Upper bound on the JSON size of a change, and of a page without its changes.
const CHANGE_JSON_BYTES: usize = 160;

errors!(KeyErrors: InvalidKey, InvalidParameter, KeyTooLong, Overloaded, NoLeader, ReadFailed);
errors!(RangeErrors: InvalidParameter, KeyTooLong, Overloaded, NoLeader);

/// The query parameters of a key's history.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct HistoryQuery {
    /// Maximum number of changes to return.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// List only the changes before this revision. Pass the previous page's `next`.
    #[param(minimum = 1)]
    before: Option<u64>,
}

/// List the changes of a key
///
/// Returns the retained changes with their times, newest first, including those from before the key
/// was deleted. The list is empty if the history does not have the key.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/history/{key}", tag = "keys", operation_id = "kv_history",
    params(KeyPath, HistoryQuery),
    responses((status = 200, description = "A page of changes", body = KeyHistory), KeyErrors),
))]
pub(crate) async fn of_key(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let key = Key::from(&*path::key(&uri)?);
    let params = Parameters::parse(&uri, &["limit", "before"])?;
    let limit = params.limit(LIMIT_DEFAULT, PAGE_KEYS_MAX.into())?;
    let before = params.number("before", 1, u64::MAX)?.unwrap_or(u64::MAX);
    let store = caller.store().await?;
    let reservation = caller.reserve((limit + 1) * CHANGE_JSON_BYTES).await?;
    caller.pace(Cost(limit)).await?;
    let _permit = caller.admit(Work::Scan).await?;
    let (view, headers) = read_view(&caller, Consistency::Linearizable, None).await?;
    let (revision, oldest_revision) = (view.revision(), view.compacted_revision().max(1));
    let clock = store.history_clock(&view);
    let changes = store.key_history(view, key, before, limit + 1).await?;
    let clock = clock.as_ref();
    let items = Vec::from_iter(changes.iter().take(limit).map(|change| to_item(change, clock)));
    let next = items.last().filter(|_| changes.len() > limit).map(|item| item.revision);
    let page = KeyHistory { revision, oldest_revision, items, next };
    Ok((headers, reservation.into_response(&page)?).into_response())
}

fn to_item(
    change: &hearthdb_state::mvcc::key_history::KeyChange,
    clock: Option<&HistoryClock>,
) -> KeyChange {
    let (event, version, bytes) = match change.outcome {
        KeyOutcome::Put { version, bytes } => (KeyEvent::Put, Some(version), Some(bytes as u64)),
        KeyOutcome::Removed(Removal::Deleted) => (KeyEvent::Delete, None, None),
        KeyOutcome::Removed(Removal::Expired) => (KeyEvent::Expire, None, None),
    };
    let time = clock.zip(change.clock_ms).map(|(clock, ms)| format_time(clock.time_of(ms)));
    KeyChange { revision: change.revision, time, event, version, bytes }
}

/// Get the extent of the history
///
/// Returns how far back the history reaches, and whether the selected keys could be restored from it
/// if they were deleted now.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/history", tag = "keys", operation_id = "kv_range_history",
    params(RangeQuery),
    responses(
        (status = 200, description = "The extent of the history", body = RangeHistory),
        RangeErrors
    ),
))]
pub(crate) async fn of_range(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    Parameters::parse(&uri, &["prefix", "start", "end"])?;
    let range = Selection::from_query(&uri)?.range;
    let store = caller.store().await?;
    let _permit = caller.admit(Work::Scan).await?;
    let members = store.members().await;
    let (view, headers) = read_view(&caller, Consistency::Linearizable, None).await?;
    let HistoryStatus { oldest_revision, oldest_time, retention_ms, .. } = status(store, &view);
    let skews = members.iter().filter_map(|member| member.clock_skew_ms);
    let keys = view.count_client_keys(&range);
    let binary_keys = store.count_binary_keys(view.clone(), range.clone()).await?;
    let body = RangeHistory {
        revision: view.revision(),
        oldest_revision,
        oldest_time,
        retention_ms,
        time: store.history_clock(&view).map(|clock| format_time(clock.now())),
        clock_skew_ms: skews.map(i64::unsigned_abs).max(),
        keys,
        binary_keys,
        is_delete_undoable: keys == 0
            || binary_keys == 0 && store.is_delete_undoable(view, range, &members).await?,
    };
    Ok((headers, Json(body)).into_response())
}

/// Returns how far back the history of `state` reaches.
pub(super) fn status(store: &RaftStore, state: &State) -> HistoryStatus {
    let clock = store.history_clock(state);
    HistoryStatus {
        oldest_revision: state.compacted_revision().max(1),
        oldest_time: clock.and_then(|clock| clock.oldest_time(state)).map(format_time),
        shortfall_ms: Some(store.history_shortfall_ms(state)).filter(|ms| *ms > 0),
        hold_ms: state.history_hold_ms(store.now_ms()),
        retention_ms: u64::try_from(store.history_retention().as_millis()).unwrap_or(u64::MAX),
    }
}
