//! `GET /ages`: all age lists at one revision, for `hearth sql`. The lists have no history, so pages
//! could not be read at one revision.

use std::iter;
use std::ops::Bound;

use axum::body::Body;
use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use hearthdb_http::extract::consistency::read_view;
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::caller::{Caller, Consistency};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::state::ages::AgeList;
use hearthdb_state::state::contents::State;
use serde_json::Value;
use tokio::sync::Semaphore;

/// A response keeps the lists of its revision in memory while they change.
const RESPONSES_MAX: usize = 4;
/// A chunk ends with the part at which it reaches this size.
const CHUNK_BYTES: usize = 16 * 1024;
/// Maximum number of ages in a part. Each takes up to four bytes.
const PART_AGES: usize = 4096;

static RESPONSES: Semaphore = Semaphore::const_new(RESPONSES_MAX);

pub(super) async fn get(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let known = [&["prefix"][..], &Consistency::PARAMETERS].concat();
    let parameters = Parameters::parse(&uri, &known)?;
    let consistency = Consistency::from_parameters(&parameters)?;
    let permit = RESPONSES.try_acquire().map_err(|_| {
        let detail = format!("{RESPONSES_MAX} snapshots of the ages are being sent. Retry later");
        Problem::new(Code::Overloaded, detail)
    })?;
    let (view, headers) = read_view(&caller, consistency, None).await?;
    let mut parts = json_parts(&view, parameters.get("prefix").unwrap_or_default().to_owned());
    let chunks = iter::from_fn(move || {
        let _permit = &permit;
        let mut chunk = parts.next()?;
        while chunk.len() < CHUNK_BYTES
            && let Some(part) = parts.next()
        {
            chunk.push_str(&part);
        }
        Some(caller.check().map(|_| chunk).map_err(|problem| problem.into_parts().1))
    });
    let chunks = stream::iter(chunks).then(|chunk| async {
        // A fast reader must not monopolize the worker thread.
        tokio::task::yield_now().await;
        chunk
    });
    Ok((headers, [(CONTENT_TYPE, "application/json")], Body::from_stream(chunks)).into_response())
}

/// Returns `{"revision":7,"items":[["Ada",[36,37]]]}` in parts of a bounded size.
fn json_parts(state: &State, prefix: String) -> impl Iterator<Item = String> + use<> {
    // This copy shares its contents with the state.
    let lists = state.ages.clone();
    let mut start = Bound::Included(prefix.clone());
    let selected = iter::from_fn(move || {
        let range = (start.as_ref().map(String::as_str), Bound::Unbounded);
        let (name, list) = lists.range::<_, str>(range).next()?;
        start = Bound::Excluded(name.to_string());
        name.starts_with(&prefix).then(|| (Value::from(name.as_str()), list.clone()))
    });
    let items = selected.enumerate().flat_map(|(position, (name, list))| {
        let comma = if position > 0 { "," } else { "" };
        let ages = (0..list.len()).step_by(PART_AGES).map(move |start| format_ages(&list, start));
        iter::once(format!("{comma}[{name},[")).chain(ages).chain(["]]".to_owned()])
    });
    let head = format!(r#"{{"revision":{},"items":["#, state.revision());
    iter::once(head).chain(items).chain(["]}".to_owned()])
}

fn format_ages(list: &AgeList, start: usize) -> String {
    let ages = list.iter_from(start).take(PART_AGES).map(|age| age.to_string());
    let comma = if start > 0 { "," } else { "" };
    format!("{comma}{}", Vec::from_iter(ages).join(","))
}
