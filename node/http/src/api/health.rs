//! `/livez`, `/readyz` and `/leader`: health checks for supervisors and load balancers.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearthdb_api::headers::{HEARTH_BUILD, HEARTH_TOKEN_FILE};
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter, reject_query};
use hearthdb_server::request::health::{
    CHECK_NAMES, Check, application_check, format_check, leader_contact_error, ready_checks,
};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;

use crate::openapi::errors;

errors!(HealthErrors: InvalidParameter);

const HISTORY_WARNING: &str =
    "[!]history failed: this node cannot read some past changes. See `hearth status`\n";
/// `cluster/haproxy.cfg` sends no call of the local program to a node that reports this.
const PROGRAM_WARNING: &str =
    "[!]program failed: this node lacks the cluster's local program. See `hearth status`\n";

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ReportQuery {
    /// Print a line for every check, not only for failing checks. `?verbose` without a value means
    /// `true`.
    verbose: Option<bool>,
}

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ExcludeQuery {
    /// A check to skip. May be repeated. Load balancers should exclude `disk`, because reads and
    /// deletes still work when the disk is full.
    #[param(
        pattern = "^(running|store|member|leader|caught_up|fsync|state|disk|setup|application)$"
    )]
    exclude: Option<String>,
}

/// Check liveness
#[cfg_attr(test, utoipa::path(
    get, path = "/livez", tag = "health", operation_id = "livez",
    params(ReportQuery),
    responses(
        (
            status = 200,
            description = "The process is responding",
            body = String,
            content_type = "text/plain",
            headers(
                ("hearth-build" = String, description = "`unoptimised` in a debug build, \
                    otherwise absent"),
                ("hearth-token-file" = String, description = "The path of the admin token that \
                    the node has generated, otherwise absent"),
            )
        ),
        HealthErrors,
    ),
))]
pub(crate) async fn live(
    State(node): State<Arc<NodeState>>,
    uri: Uri,
) -> Result<Response, Problem> {
    let is_verbose = is_verbose(&Parameters::parse(&uri, &["verbose"])?)?;
    let build = cfg!(debug_assertions).then_some([(HEARTH_BUILD, "unoptimised")]);
    // A path with a control character cannot be announced. The log names it too.
    let token_file = (node.access.admin_token_path.as_ref())
        .and_then(|path| HeaderValue::from_bytes(path.as_os_str().as_bytes()).ok())
        .map(|path| [(HEARTH_TOKEN_FILE, path)]);
    Ok((build, token_file, health_response(is_verbose, &[("process", Ok(()))], "")).into_response())
}

/// Check readiness
///
/// Checks whether this node can serve store requests, and lists the failing checks. With `verbose`,
/// every check has a line: `[+]name ok` or `[-]name failed: reason`. A line that begins with `[!]`
/// is a warning, which does not affect the status.
#[cfg_attr(test, utoipa::path(
    get, path = "/readyz", tag = "health", operation_id = "readyz",
    params(ReportQuery, ExcludeQuery),
    responses(
        (
            status = 200,
            description = "The node is ready",
            body = String,
            content_type = "text/plain"
        ),
        (
            status = 503,
            description = "The node is not ready. The body lists the failing checks",
            body = String,
            content_type = "text/plain"
        ),
        HealthErrors,
    ),
))]
pub async fn ready(State(node): State<Arc<NodeState>>, uri: Uri) -> Result<Response, Problem> {
    let params = Parameters::parse_with_repeated(&uri, &["verbose", "exclude"], &["exclude"])?;
    let is_verbose = is_verbose(&params)?;
    let excluded: Vec<&str> = params.get_all("exclude").collect();
    if let Some(unknown) = excluded.iter().find(|name| !CHECK_NAMES.contains(name)) {
        return Err(invalid_parameter(format!(
            "exclude: {unknown:?} is not one of {}",
            CHECK_NAMES.join(", ")
        )));
    }
    let mut checks = ready_checks(&node).await;
    checks.extend(application_check(&node));
    checks.retain(|(name, _)| !excluded.contains(name));
    // If no member has a change, all are damaged, and they must still serve the current data.
    let is_damaged = node.store.get().is_some_and(|store| store.is_history_damaged());
    let lacks_program = node.hosted.program.get().is_some_and(|report| report().1.is_some());
    let warnings = [(is_damaged, HISTORY_WARNING), (lacks_program, PROGRAM_WARNING)];
    let warnings = String::from_iter(warnings.iter().filter(|it| it.0).map(|it| it.1));
    Ok(health_response(is_verbose, &checks, &warnings))
}

fn is_verbose(params: &Parameters) -> Result<bool, Problem> {
    match params.get("verbose") {
        Some("") => Ok(true),
        _ => params.flag("verbose"),
    }
}

/// Check whether this node is the leader
///
/// A leader that has lost contact with a quorum does not count. The body is the name of the leader,
/// or `none`.
#[cfg_attr(test, utoipa::path(
    get, path = "/leader", tag = "health", operation_id = "leader",
    responses(
        (
            status = 200,
            description = "This node is the leader",
            body = String,
            content_type = "text/plain"
        ),
        (
            status = 503,
            description = "This node is not the leader",
            body = String,
            content_type = "text/plain"
        ),
        HealthErrors,
    ),
))]
pub async fn leader(State(node): State<Arc<NodeState>>, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let local = node.store.get().map(|store| store.status());
    let is_leader = local.as_ref().is_some_and(|local| local.is_leader);
    let is_isolated = is_leader && leader_contact_error(&node).await.is_some();
    let status = match is_leader && !is_isolated && !node.is_stopping() {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    let known_leader = local.and_then(|local| local.leader).filter(|_| !is_isolated);
    let name = known_leader.map_or("none".to_owned(), |(_, name)| name);
    Ok((status, format!("{name}\n")).into_response())
}

fn health_response(is_verbose: bool, checks: &[Check], warning: &str) -> Response {
    let failing = checks.iter().any(|(_, result)| result.is_err());
    let reported = checks.iter().filter(|(_, result)| is_verbose || result.is_err());
    let mut text: String = reported.map(format_check).collect();
    if is_verbose {
        text.push_str(warning);
    }
    if failing {
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    }
    text.push_str("ok\n");
    text.into_response()
}
