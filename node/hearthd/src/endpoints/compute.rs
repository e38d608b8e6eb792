//! `/cpu` and `/local_program`. They do not use the store, so they work without a leader and on
//! compute-only nodes. The work itself is in [`hearth_compute`].

use std::sync::Arc;

use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, IF_MATCH};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use axum::{Json, Router};
use hearth::{App, BoxError, Code, Context, Error, Result, Role};
use hearth_compute::cpu::{Cpu, CpuError, CpuPriority};
use hearth_compute::local_program::LocalProgram;
use hearth_compute::local_program::error::LocalProgramError;
use hearth_compute::pool::{ComputeMetrics, ComputeResult};
use serde::Serialize;

use crate::settings::ComputeSettings;

/// The source of the result: `pool` or `live`.
const HEARTH_SOURCE: HeaderName = HeaderName::from_static("hearth-source");
/// Maximum number of sums per request, which is about 7 ms of work.
const COUNT_MAX: usize = 1000;

/// Starts the workers of both endpoints, and adds their routes.
pub(crate) fn add_routes(
    app: App,
    settings: &ComputeSettings,
    context: Context,
) -> Result<App, BoxError> {
    let metrics = ComputeMetrics::register(context.registry())?;
    let program = LocalProgram::new(settings.local_program()?, context.registry(), &metrics)?;
    let sums = Arc::new((Cpu::new(&settings.cpu(), &metrics)?, context));
    let others = Router::new().route("/cpu", any(allow)).route("/local_program", any(allow));
    Ok(app
        .compute(Role::Read, Router::new().route("/cpu", get(cpu)).with_state(sums))
        .compute(
            Role::Write,
            Router::new().route("/local_program", get(local_program)).with_state(program),
        )
        .compute(Role::Public, others))
}

/// Returns the sum of 100,000 random integers, or an array of `count` such sums.
async fn cpu(State(state): State<Arc<(Cpu, Context)>>, request: Request) -> Result<Response> {
    let count = parse_count(&check_input(request).await?)?;
    let (cpu, node) = &*state;
    let priority = if node.is_writing() { CpuPriority::Background } else { CpuPriority::Immediate };
    let response = match count {
        None => cpu.sum(priority).await.map(json_response),
        Some(count) => cpu.sums(count, priority).await.map(json_response),
    };
    response.map_err(|error| match error {
        CpuError::Overloaded { .. } => {
            Error::new(Code::Overloaded, error.to_string()).with_limit("compute.cpu.queue_max")
        }
        CpuError::WorkerExited => Error::new(Code::Internal, error.to_string()),
    })
}

/// Runs the configured program, and returns its exit status.
async fn local_program(State(program): State<LocalProgram>, request: Request) -> Result<Response> {
    check_input(request).await?;
    program.run().await.map(json_response).map_err(|error| {
        let code = match error {
            LocalProgramError::Overloaded { retry_after } => {
                return Error::new(Code::Overloaded, error.to_string())
                    .with_limit("compute.local_program.queue_max")
                    .with_retry_after(retry_after);
            }
            LocalProgramError::ExecutableNotFound { .. }
            | LocalProgramError::NotExecutable { .. }
            | LocalProgramError::WorkingDirInaccessible { .. }
            | LocalProgramError::Spawn(_) => Code::ProgramNotStarted,
            LocalProgramError::Timeout { .. } => Code::ProgramTimeout,
            LocalProgramError::Signal { .. }
            | LocalProgramError::OutputLimit { .. }
            | LocalProgramError::ExitStatusLost(_) => Code::ProgramFailed,
        };
        Error::new(code, error.to_string())
    })
}

/// Responds to the other methods as Hearth's own routes do.
async fn allow(method: Method, uri: Uri) -> impl IntoResponse {
    let detail = format!("{} does not support {method}", uri.path());
    let result = match method {
        Method::OPTIONS => Ok(StatusCode::NO_CONTENT),
        _ => Err(Error::new(Code::MethodNotAllowed, detail)),
    };
    ([(ALLOW, "GET, HEAD, OPTIONS")], result)
}

fn json_response<T: Serialize>(result: ComputeResult<T>) -> Response {
    let source = HeaderValue::from_static(result.source.as_str());
    ([(HEARTH_SOURCE, source)], Json(result.value)).into_response()
}

/// Rejects a body or a condition, which would otherwise be ignored. Returns the URI.
async fn check_input(request: Request) -> Result<Uri> {
    let (head, body) = request.into_parts();
    // Some clients always send `{}`.
    let is_empty = |bytes: axum::body::Bytes| matches!(bytes.trim_ascii(), b"" | b"{}");
    if !body.is_end_stream() && !axum::body::to_bytes(body, 16).await.is_ok_and(is_empty) {
        let detail = "body: this route takes no body. Pass its options as query parameters";
        return Err(Error::new(Code::InvalidBody, detail));
    }
    for (header, name) in
        [(IF_MATCH, "If-Match"), (HeaderName::from_static("if-fence"), "If-Fence")]
    {
        if head.headers.contains_key(header) {
            let detail =
                format!("{name}: not supported by this route. The request was not applied");
            return Err(Error::new(Code::InvalidHeader, detail));
        }
    }
    Ok(head.uri)
}

/// Parses the optional `count` parameter. Others are ignored, as by the service that Hearth replaces.
fn parse_count(uri: &Uri) -> Result<Option<usize>> {
    let reject = |detail: String| Err(Error::new(Code::InvalidParameter, detail));
    let mut count = None;
    let pairs = uri.query().unwrap_or_default().split('&');
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    for (_, text) in pairs.filter(|(name, _)| *name == "count") {
        let number = text.parse().ok().filter(|it| (1..=COUNT_MAX).contains(it));
        let Some(number) = number.filter(|_| !text.starts_with('+')) else {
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

    #[test]
    fn parses_count_parameter() {
        let parse = |uri| parse_count(&Uri::from_static(uri)).map_err(|it| it.detail().to_owned());
        assert_eq!(parse("/cpu?"), Ok(None));
        assert_eq!(parse("/cpu?_=%&count=1000"), Ok(Some(1000)));
        assert!(parse("/cpu?count").unwrap_err().starts_with("count: "));
        assert_eq!(parse("/cpu?count=1&count=1").unwrap_err(), "count: specified more than once");
    }
}
