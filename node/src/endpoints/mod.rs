//! The endpoints of the Python service.
//!
//! | Endpoint | In the Python service | Here |
//! |---|---|---|
//! | `GET /cpu` | sums 100,000 random integers | `cpu` |
//! | `GET /local_program` | runs a program, and returns its exit status | `local_program` |
//! | `PUT /age` | inserts a row into PostgreSQL | [`age`] |
//! | `GET /age/{name}` | selects the rows, through a cache in each process | [`age`] |
//!
//! `openapi.json` describes them, and is edited by hand. The tests check it against the responses.

pub mod age;
mod age_snapshot;
pub(crate) mod cpu;
pub(crate) mod local_program;

use axum::Json;
use axum::http::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use hearthdb_compute::pool::ComputeResult;
use serde::Serialize;

/// The source of a computed result: `pool` or `live`.
const HEARTH_SOURCE: HeaderName = HeaderName::from_static("hearth-source");

fn json_response<T: Serialize>(result: ComputeResult<T>) -> Response {
    let source = HeaderValue::from_static(result.source.as_str());
    ([(HEARTH_SOURCE, source)], Json(result.value)).into_response()
}
