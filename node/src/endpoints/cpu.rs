//! `/cpu`. It does not use the store, so it works without a leader and on compute-only nodes. The work
//! itself is in [`hearthdb_compute::cpu`].

use std::sync::Arc;

use axum::http::{Method, Uri};
use axum::response::Response;
use hearth::Context;
use hearthdb_compute::cpu::{Cpu, CpuError, CpuPriority};
use hearthdb_http::endpoint::{Endpoint, erase};
use hearthdb_http::extract::RequestHead;
use hearthdb_http::permissions::Permission;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::request::rejections::Limit;
use hearthdb_state::state::policy::Action;

use crate::endpoints::json_response;

/// Maximum number of sums per request, which is about 7 ms of work.
const COUNT_MAX: usize = 1000;

type Result<T, E = Problem> = std::result::Result<T, E>;

/// Returns the route.
pub(crate) fn endpoint(workers: Cpu, context: Context) -> Endpoint {
    let state = Arc::new((workers, context));
    Endpoint {
        method: Method::GET,
        path: "/cpu",
        handler: erase(move |head| cpu(state, head)),
        permission: Permission::Only(Action::Compute),
        inputs: &[],
    }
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
