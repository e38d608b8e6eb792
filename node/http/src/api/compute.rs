//! `/cpu` and `/local_program`. These endpoints do not use the store, and work without a leader.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use hearth_compute::pool::ComputeResult;
use hearth_node::request::app::App;
use hearth_node::request::problem::Problem;
use hearth_node::server::parameters::{invalid_parameter, parse_digits, reject_query};
use serde::Serialize;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, OneOfBuilder, Schema, Type};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::openapi::errors;

/// The source of the result: `pool` or `live`.
const HEARTH_SOURCE: HeaderName = HeaderName::from_static("hearth-source");

/// Maximum number of sums per request, which is about 7 ms of work.
const COUNT_MAX: usize = 1000;

errors!(CpuErrors: InvalidParameter, Overloaded, Internal);
errors!(LocalProgramErrors: InvalidParameter, Overloaded, ProgramNotStarted, ProgramFailed,
    ProgramTimeout);

/// The query parameters of `/cpu`, parsed by [`parse_count`].
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "only documents the parameters, which are parsed separately")]
pub(crate) struct CpuQuery {
    /// Number of sums to return. If set, the response is an array, even for a count of 1.
    #[param(minimum = 1, maximum = 1000)]
    count: Option<u16>,
}

/// The OpenAPI schema of the `/cpu` response: one sum or an array of sums.
#[allow(dead_code, reason = "only the test that generates the document uses it")]
struct Sums;

impl PartialSchema for Sums {
    fn schema() -> RefOr<Schema> {
        let sum = || {
            ObjectBuilder::new()
                .schema_type(Type::Integer)
                .minimum(Some(0))
                .maximum(Some(10_000_000))
        };
        let sums = ArrayBuilder::new().items(sum()).min_items(Some(1)).max_items(Some(COUNT_MAX));
        OneOfBuilder::new().item(sum()).item(sums).into()
    }
}

impl ToSchema for Sums {}

/// Compute a sum of random integers
///
/// Returns the sum of 100,000 integers, each sampled uniformly from 0 to 100. Every sum is sampled
/// independently and returned only once.
#[utoipa::path(
    get, path = "/cpu", tag = "compute", operation_id = "cpu",
    params(CpuQuery),
    responses(
        (
            status = 200,
            description = "The sum, or an array of sums if `count` is set",
            body = Sums,
            content_type = "application/json",
            headers((
                "hearth-source" = String,
                description = "`pool` if the result was precomputed, otherwise `live`"
            ))
        ),
        CpuErrors,
    ),
)]
pub async fn cpu(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    let (count, cpu) = (parse_count(&uri)?, &app.compute.cpu);
    Ok(match count {
        None => json_response(cpu.sum(app.cpu_priority()).await?),
        Some(count) => json_response(cpu.sums(count, app.cpu_priority()).await?),
    })
}

/// Run the configured program
///
/// Returns the program's exit status. If the program started but returned no exit status, it may
/// have had side effects, and the error's outcome is `unknown`.
#[utoipa::path(
    get, path = "/local_program", tag = "compute", operation_id = "local_program",
    responses(
        (
            status = 200,
            description = "The exit status",
            body = u8,
            content_type = "application/json",
            headers((
                "hearth-source" = String,
                description = "`pool` if the result was precomputed, otherwise `live`"
            ))
        ),
        LocalProgramErrors,
    ),
)]
pub async fn local_program(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    Ok(json_response(app.compute.local_program.run().await?))
}

fn json_response<T: Serialize>(result: ComputeResult<T>) -> Response {
    let source = HeaderValue::from_static(result.source.as_str());
    ([(HEARTH_SOURCE, source)], Json(result.value)).into_response()
}

/// Parses the optional `count` parameter, and rejects duplicate and unknown parameters.
fn parse_count(uri: &Uri) -> Result<Option<usize>, Problem> {
    let reject = |detail: String| Err(invalid_parameter(detail));
    let mut count = None;
    for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let ("count", text) = pair.split_once('=').unwrap_or((pair, "")) else {
            return reject(format!("{pair}: unknown parameter; only count is supported"));
        };
        let number = parse_digits(text).filter(|number| (1..=COUNT_MAX).contains(number));
        let Some(number) = number else {
            return reject(format!("count: {text:?} is not a number from 1 to {COUNT_MAX}"));
        };
        if count.replace(number).is_some() {
            return reject("count: specified more than once".to_owned());
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem_details::assert_fails;

    #[test]
    fn parses_count_parameter() {
        let parse = |uri| parse_count(&Uri::from_static(uri));
        assert_eq!(parse("/cpu?").unwrap(), None);
        assert_eq!(parse("/cpu?count=1000").unwrap(), Some(1000));
        assert_fails(parse("/cpu?count"), "count: ");
        assert_fails(parse("/cpu?count=1&count=1"), "count: specified more than once");
    }
}
