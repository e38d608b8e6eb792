//! `/local_program`. It does not use the store, so it works without a leader and on compute-only nodes.
//! The runs themselves are in [`hearthdb_compute::local_program`].

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Extension, Request};
use axum::http::header::{ALLOW, CONTENT_TYPE, EXPECT, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, Method};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use hearthdb_api::headers::HEARTH_EXIT_STATUS;
use hearthdb_compute::local_program::buffers::Buffer;
use hearthdb_compute::local_program::error::LocalProgramError;
use hearthdb_compute::local_program::{LocalProgram, RunResult};
use hearthdb_compute::pool::ComputeResult;
use hearthdb_http::endpoint::{Endpoint, erase};
use hearthdb_http::extract::body::LimitedBody;
use hearthdb_http::extract::{Input, RequestHead, RequestOrigin, header_flag};
use hearthdb_http::permissions::Permission;
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_server::request::rejections::Limit;
use hearthdb_state::state::policy::Action;

use crate::endpoints::json_response;

/// Interval at which a queued request checks whether the node is stopping.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

type Result<T, E = Problem> = std::result::Result<T, E>;

/// Returns the routes. `body_bytes_max` is `None` if POST is turned off.
pub(crate) fn endpoints(program: &LocalProgram, body_bytes_max: Option<usize>) -> [Endpoint; 2] {
    let endpoint = |method, handler, inputs| Endpoint {
        method,
        path: "/local_program",
        handler,
        permission: Permission::Only(Action::RunProgram),
        inputs,
    };
    let (for_get, for_post) = (program.clone(), program.clone());
    let get = move |Extension(origin): Extension<RequestOrigin>, request: Request| {
        get(for_get, origin, request)
    };
    let post = move |Extension(origin): Extension<RequestOrigin>, head: RequestHead, body: Body| {
        post(for_post, body_bytes_max, origin, head, body)
    };
    [endpoint(Method::GET, erase(get), &[]), endpoint(Method::POST, erase(post), &[Input::RawBody])]
}

/// Returns the exit status of a run. HEAD runs nothing.
async fn get(program: LocalProgram, origin: RequestOrigin, request: Request) -> Result<Response> {
    let (head, _) = request.into_parts();
    let may_queue = may_queue(&head.headers)?;
    if head.method == Method::HEAD {
        // A stream has no length, which only a run could tell.
        let body = Body::from_stream(stream::empty::<Result<Bytes, std::io::Error>>());
        return Ok(([(CONTENT_TYPE, "application/json")], body).into_response());
    }
    Ok(json_response(match program.take_precomputed() {
        Some(result) => result,
        None => ComputeResult::live(run(&program, origin, may_queue, None).await?.status),
    }))
}

/// Passes the body to a run, and returns its output.
async fn post(
    program: LocalProgram,
    body_bytes_max: Option<usize>,
    origin: RequestOrigin,
    head: RequestHead,
    body: Body,
) -> Result<Response> {
    let Some(bytes_max) = body_bytes_max else {
        let detail =
            "POST /local_program is turned off. Set compute.local_program_post on every node";
        let allow = HeaderMap::from_iter([(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS"))]);
        return Err(Problem::new(Code::MethodNotAllowed, detail).with_headers(allow));
    };
    reject_query(&head.uri)?;
    let may_queue = may_queue(&head.headers)?;
    let mut body = LimitedBody::new("body", &head.headers, body, bytes_max)?;
    // Only a check, so that a slow upload holds no more memory than it has sent.
    let mut input =
        check_memory(&program, body.length().unwrap_or_default()).map(|()| program.input_buffer());
    if !may_queue && program.try_turn().is_none() {
        input = Err(busy());
    }
    // Many clients read no response until they have sent the body, so a refused one is read too. With
    // `Expect`, the client has not begun.
    let is_withheld = input.is_err() && head.headers.contains_key(EXPECT);
    while !is_withheld && let Some(chunk) = body.next_chunk().await? {
        if let Ok(buffer) = &mut input
            && let Err(exhausted) = buffer.push(&chunk)
        {
            input = Err(to_problem(exhausted.into()));
        }
    }
    let input = input?;
    let RunResult { status, output, .. } = run(&program, origin, may_queue, Some(input)).await?;
    let headers = [
        (HEARTH_EXIT_STATUS, HeaderValue::from(u16::from(status))),
        // The output may repeat the input, which a browser must not take for a page.
        (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    Ok((headers, output.map_or_default(Bytes::from_owner)).into_response())
}

fn may_queue(headers: &HeaderMap) -> Result<bool> {
    Ok(header_flag(headers, "Hearth-Queue")?.unwrap_or(true))
}

/// Runs the program, after a wait in the queue if that is necessary and allowed.
async fn run(
    program: &LocalProgram,
    origin: RequestOrigin,
    may_queue: bool,
    input: Option<Buffer>,
) -> Result<RunResult> {
    let RequestOrigin { request_id, connection } = origin;
    let turn = match program.try_turn() {
        Some(turn) => turn,
        None if !may_queue => return Err(busy()),
        None => {
            let stopping = async {
                while !connection.server.node.is_stopping() {
                    tokio::time::sleep(STOP_POLL_INTERVAL).await;
                }
            };
            // Only in the queue, because a client that has merely closed its sending side looks the same.
            connection.cancel_on_disconnect();
            let turn = tokio::select! {
                turn = program.wait_for_turn() => turn,
                // The shutdown might interrupt a run that starts later, and another node can serve it.
                () = stopping => Err(LocalProgramError::Stopping),
            };
            connection.continue_on_disconnect();
            turn.map_err(to_problem)?
        }
    };
    if input.is_some() {
        // Responses may have taken the memory for the output during the wait.
        check_memory(program, 0)?;
    }
    turn.run(request_id, input).await.map_err(to_problem)
}

/// Fails with 429 unless an input of `bytes` fits into the memory now.
fn check_memory(program: &LocalProgram, bytes: usize) -> Result<()> {
    program.input_buffer().check(bytes).map_err(|exhausted| to_problem(exhausted.into()))
}

fn busy() -> Problem {
    Problem::new(Code::ProgramBusy, "every run of the local program is in use. Use another node")
}

fn to_problem(error: LocalProgramError) -> Problem {
    let problem = |code| Problem::new(code, error.to_string());
    match error {
        LocalProgramError::Overloaded { retry_after, .. } => problem(Code::Overloaded)
            .with_limit(Limit::ProgramsWaiting)
            .with_retry_after(retry_after),
        LocalProgramError::InputMemory { .. } => problem(Code::Overloaded),
        LocalProgramError::Stopping => problem(Code::NoLeader),
        LocalProgramError::ExecutableNotFound { .. }
        | LocalProgramError::NotExecutable { .. }
        | LocalProgramError::WorkingDirInaccessible { .. }
        | LocalProgramError::Spawn(_) => problem(Code::ProgramNotStarted),
        LocalProgramError::Timeout { .. } => problem(Code::ProgramTimeout),
        LocalProgramError::Signal { .. }
        | LocalProgramError::Interrupted
        | LocalProgramError::OutputLimit { .. }
        | LocalProgramError::OutputMemory { .. }
        | LocalProgramError::ErrorOutputLimit { .. }
        | LocalProgramError::ExitStatusLost(_) => problem(Code::ProgramFailed),
    }
}
