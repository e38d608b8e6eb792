//! `/cpu` and `/local_program`. They do not use the store, so they work without a leader and on
//! compute-only nodes. The work itself is in [`hearthdb_compute`].

use std::sync::Arc;

use axum::Json;
use axum::http::{HeaderName, HeaderValue, Method, Uri};
use axum::response::{IntoResponse, Response};
use hearth::{BoxError, Context};
use hearthdb_compute::cpu::{Cpu, CpuError, CpuPriority};
use hearthdb_compute::local_program::LocalProgram;
use hearthdb_compute::local_program::error::LocalProgramError;
use hearthdb_compute::pool::{ComputeMetrics, ComputeResult};
use hearthdb_http::endpoint::{Endpoint, erase};
use hearthdb_http::extract::RequestHead;
use hearthdb_http::permissions::Permission;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::request::rejections::Limit;
use hearthdb_state::state::policy::Action;
use serde::Serialize;

use crate::settings::ComputeSettings;

/// The source of the result: `pool` or `live`.
const HEARTH_SOURCE: HeaderName = HeaderName::from_static("hearth-source");
/// Maximum number of sums per request, which is about 7 ms of work.
const COUNT_MAX: usize = 1000;

type Result<T, E = Problem> = std::result::Result<T, E>;

/// Starts the workers of both endpoints, and returns their routes.
pub(crate) fn endpoints(
    settings: &ComputeSettings,
    context: Context,
) -> Result<[Endpoint; 2], BoxError> {
    let metrics = ComputeMetrics::register(context.registry())?;
    let program = LocalProgram::new(settings.local_program()?, context.registry(), &metrics)?;
    let sums = Arc::new((Cpu::new(&settings.cpu(), &metrics)?, context));
    let routes = [
        ("/cpu", Action::Compute, erase(move |head| cpu(sums, head))),
        ("/local_program", Action::RunProgram, erase(move || local_program(program))),
    ];
    Ok(routes.map(|(path, action, handler)| Endpoint {
        method: Method::GET,
        path,
        handler,
        permission: Permission::Only(action),
        inputs: &[],
    }))
}

/// Returns the sum of 100,000 random integers, or an array of `count` such sums.
async fn cpu(state: Arc<(Cpu, Context)>, head: RequestHead) -> Result<Response> {
    let count = parse_count(&head.uri)?;
    let (cpu, node) = &*state;
    let priority = if hearth::unstable::is_writing(node) {
        CpuPriority::Background
    } else {
        CpuPriority::Immediate
    };
    let response = match count {
        None => cpu.sum(priority).await.map(json_response),
        Some(count) => cpu.sums(count, priority).await.map(json_response),
    };
    response.map_err(|error| match error {
        CpuError::Overloaded { .. } => {
            Problem::new(Code::Overloaded, error.to_string()).with_limit(Limit::CpuWaiting)
        }
        CpuError::WorkerExited => Problem::new(Code::Internal, error.to_string()),
    })
}

/// Runs the configured program, and returns its exit status.
async fn local_program(program: LocalProgram) -> Result<Response> {
    program.run().await.map(json_response).map_err(|error| {
        let code = match error {
            LocalProgramError::Overloaded { retry_after } => {
                return Problem::new(Code::Overloaded, error.to_string())
                    .with_limit(Limit::ProgramsWaiting)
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
        Problem::new(code, error.to_string())
    })
}

fn json_response<T: Serialize>(result: ComputeResult<T>) -> Response {
    let source = HeaderValue::from_static(result.source.as_str());
    ([(HEARTH_SOURCE, source)], Json(result.value)).into_response()
}

/// Parses the optional `count` parameter. Others are ignored, as by the service that Hearth replaces.
fn parse_count(uri: &Uri) -> Result<Option<usize>> {
    let reject = |detail: String| Err(Problem::new(Code::InvalidParameter, detail));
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
