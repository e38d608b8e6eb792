//! Helpers shared by responses: store headers and page limits.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use hearthdb_api::headers::{HEARTH_LEADER, HEARTH_REVISION};
use hearthdb_raft::RaftStore;
use hearthdb_state::state::record::Record;
use serde::Serialize;

/// Set to `no` on streaming responses, which nginx and similar proxies would otherwise buffer.
pub(crate) const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// The media type of server-sent events. Without the charset, Python's requests assumes Latin-1.
pub(crate) const EVENT_STREAM: HeaderValue =
    HeaderValue::from_static("text/event-stream; charset=utf-8");

/// Expected number of headers in a data response. Preallocating them avoids rebuilding the map as
/// it grows.
const HEADER_CAPACITY: usize = 16;

/// A page ends with the item that makes it reach this size.
pub(crate) const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A response extension that names what a request acted on, if its URL does not.
#[derive(Clone)]
pub(crate) struct AuditObject(pub(crate) String);

/// Returns the headers of a data response: the store revision it reflects and the current leader.
pub(crate) fn data_headers(store: &RaftStore, revision: u64) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(HEADER_CAPACITY);
    headers.insert(HEARTH_REVISION, HeaderValue::from(revision));
    if let Some(leader) = store.leader()
        && let Ok(leader) = HeaderValue::from_str(&leader.name)
    {
        headers.insert(HEARTH_LEADER, leader);
    }
    headers
}

/// Returns the media type that `record` was written with, if any.
pub(crate) fn content_type(record: &Record) -> Option<&str> {
    Some(record.content_type()).filter(|stored| !stored.is_empty())
}

/// Serializes `data` as JSON on one line, for a stream.
pub(crate) fn json_line(data: &impl Serialize) -> String {
    // Serializing strings and numbers cannot fail.
    escape_line_separators(serde_json::to_string(data).unwrap_or_default())
}

/// Escapes the characters that JSON allows in strings, but at which the `iter_lines` of Python's
/// requests and httpx split lines.
pub(crate) fn escape_line_separators(mut json: String) -> String {
    if !json.is_ascii() {
        for separator in ['\u{85}', '\u{2028}', '\u{2029}'] {
            json = json.replace(separator, &format!("\\u{:04x}", u32::from(separator)));
        }
    }
    json
}

/// Returns an upper bound of the length of `text` as a JSON string.
pub(crate) fn json_string_bytes(text: impl AsRef<[u8]>) -> usize {
    let text = text.as_ref();
    // The longest escape is `\u0000`.
    let escaped = text.iter().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count();
    text.len() + 5 * escaped + 2
}

/// Collects one page of at most `limit` items, stopping once their size reaches 4 MiB. Returns the
/// items and their total size.
pub(crate) fn take_page<T>(
    items: impl Iterator<Item = T>,
    limit: usize,
    size_bytes: impl Fn(&T) -> usize,
) -> (Vec<T>, usize) {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for item in items.take(limit) {
        bytes += size_bytes(&item);
        page.push(item);
        if bytes >= PAGE_BYTES_MAX {
            break;
        }
    }
    (page, bytes)
}
