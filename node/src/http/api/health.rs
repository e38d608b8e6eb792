//! `/livez`, `/readyz` and `/leader`: health checks for supervisors and load balancers.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearth_raft::{ReadError, Store};
use utoipa::IntoParams;

use crate::http::openapi::errors;
use crate::request::app::App;
use crate::request::problem::Problem;
use crate::server::parameters::{Parameters, invalid_parameter, reject_query};

errors!(HealthErrors: InvalidParameter);

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(
    dead_code,
    reason = "only documents the parameters, which are parsed separately"
)]
struct ReportQuery {
    /// Print a line for every check, not only for failing checks. `?verbose` without a value means
    /// `true`.
    verbose: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(
    dead_code,
    reason = "only documents the parameters, which are parsed separately"
)]
struct ExcludeQuery {
    /// A check to skip. May be repeated. Load balancers should exclude `disk`, because reads and
    /// deletes still work when the disk is full.
    #[param(pattern = "^(running|store|member|leader|caught_up|fsync|state|disk)$")]
    exclude: Option<String>,
}

/// The names of the `/readyz` checks, in the order of [`local_checks`].
/// `node/tests/integration/openapi.rs` verifies that the list is complete.
const CHECK_NAMES: [&str; 8] = [
    "running",
    "store",
    "member",
    "leader",
    "caught_up",
    "fsync",
    "state",
    "disk",
];

/// Maximum number of committed but unapplied entries for a node to count as caught up.
const APPLY_LAG_MAX: u64 = 1000;

/// Maximum time since the last response from a leader for this node to count as ready.
const LEADER_CONTACT_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout for contacting the leader if it has not responded recently. Shorter than a load
/// balancer's health check timeout.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Check liveness
#[utoipa::path(
    get, path = "/livez", tag = "health", operation_id = "livez",
    params(ReportQuery),
    responses(
        (
            status = 200,
            description = "The process is responding",
            body = String,
            content_type = "text/plain"
        ),
        HealthErrors,
    ),
)]
pub(crate) async fn live(uri: Uri) -> Result<Response, Problem> {
    let is_verbose = is_verbose(&Parameters::parse(&uri, &["verbose"])?)?;
    Ok(health_response(is_verbose, &[("process", Ok(()))]))
}

/// Check readiness
///
/// Checks whether this node can serve store requests, and lists the failing checks. With `verbose`,
/// every check has a line: `[+]name ok` or `[-]name failed: reason`.
#[utoipa::path(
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
)]
pub(crate) async fn ready(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    let params = Parameters::parse_with_repeated(&uri, &["verbose", "exclude"], &["exclude"])?;
    let is_verbose = is_verbose(&params)?;
    let excluded: Vec<&str> = params.get_all("exclude").collect();
    if let Some(unknown) = excluded.iter().find(|name| !CHECK_NAMES.contains(name)) {
        return Err(invalid_parameter(format!(
            "exclude: {unknown:?} is not one of {}",
            CHECK_NAMES.join(", ")
        )));
    }
    let mut checks = ready_checks(&app).await;
    checks.retain(|(name, _)| !excluded.contains(name));
    Ok(health_response(is_verbose, &checks))
}

fn is_verbose(params: &Parameters) -> Result<bool, Problem> {
    match params.get("verbose") {
        Some("") => Ok(true),
        _ => params.flag("verbose"),
    }
}

/// Runs all `/readyz` checks.
async fn ready_checks(app: &App) -> Vec<Check> {
    let mut checks = local_checks(app);
    let is_member = checks
        .iter()
        .all(|(name, result)| *name != "member" || result.is_ok());
    if is_member && let Some(reason) = leader_contact_error(app).await {
        for (_, result) in checks
            .iter_mut()
            .filter(|(name, result)| *name == "leader" && result.is_ok())
        {
            *result = Err(reason.clone());
        }
    }
    checks
}

/// Returns the reason of the first failing readiness check that is not in `excluded`.
pub(crate) async fn unready_reason(app: &App, excluded: &[&str]) -> Option<String> {
    let checks = ready_checks(app).await.into_iter();
    checks
        .filter(|(name, _)| !excluded.contains(name))
        .find_map(|(_, result)| result.err())
}

/// Returns the result of every readiness check, as in `/readyz?verbose`.
pub(crate) async fn readiness_report(app: &App) -> String {
    ready_checks(app).await.iter().map(format_check).collect()
}

/// Check whether this node is the leader
///
/// A leader that has lost contact with a quorum does not count. The body is the name of the leader,
/// or `none`.
#[utoipa::path(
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
)]
pub(crate) async fn leader(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    reject_query(&uri)?;
    let node = app.store.get().map(|store| store.status());
    let is_leader = node.as_ref().is_some_and(|node| node.is_leader);
    let is_isolated = is_leader && leader_contact_error(&app).await.is_some();
    let status = match is_leader && !is_isolated && !app.is_stopping() {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    let known_leader = node.and_then(|node| node.leader).filter(|_| !is_isolated);
    let name = known_leader.map_or("none".to_owned(), |(_, name)| name);
    Ok((status, format!("{name}\n")).into_response())
}

/// Returns the reason why this node cannot reach a leader, or `None` if it can. The known leader
/// changes only with an election, which needs a quorum, so only a request can detect that the
/// quorum is lost.
pub(crate) async fn leader_contact_error(app: &App) -> Option<String> {
    let store: &Store = app.store.get()?;
    match tokio::time::timeout(
        LEADER_TIMEOUT,
        store.bounded_staleness_view(LEADER_CONTACT_AGE_MAX),
    )
    .await
    {
        // The `state` check reports quarantine.
        Ok(Ok(_) | Err(ReadError::Quarantined(_))) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some(format!(
            "no leader with a quorum responded within {LEADER_TIMEOUT:?}"
        )),
    }
}

type Check = (&'static str, Result<(), String>);

fn local_checks(app: &App) -> Vec<Check> {
    let check_result = |ok: bool, reason: &str| if ok { Ok(()) } else { Err(reason.to_owned()) };
    let mut checks = vec![(
        "running",
        check_result(!app.is_stopping(), "the node is stopping"),
    )];
    let Some(store) = app.store.get() else {
        checks.push((
            "store",
            Err(
                "waiting for cluster bootstrap (see `hearth cluster bootstrap`), or loading the \
                 state"
                    .to_owned(),
            ),
        ));
        return checks;
    };
    let status = store.status();
    checks.push(("store", check_result(status.is_running, "Raft has stopped")));
    if let Some(reason) = status.removal_reason {
        // The last known leader is no longer relevant to a removed node.
        checks.push(("member", Err(reason)));
        checks.push(("leader", Err("this node is no longer a member".to_owned())));
        return checks;
    }
    checks.push(("member", Ok(())));
    checks.push((
        "leader",
        check_result(status.leader.is_some(), "no leader is known"),
    ));
    let caught_up = match (status.is_caught_up, status.apply_lag) {
        (false, _) => Err("entries committed before startup are not applied yet".to_owned()),
        (true, lag) if lag > APPLY_LAG_MAX => {
            Err(format!("{lag} committed entries are not applied yet"))
        }
        (true, _) => Ok(()),
    };
    let caught_up = status.apply_stall.map_or(caught_up, |duration| {
        let seconds = duration.as_secs_f64();
        Err(format!(
            "the apply loop has been blocked for {seconds:.1} s"
        ))
    });
    checks.push(("caught_up", caught_up));
    let stall = status.fsync_stall.map_or(Ok(()), |duration| {
        Err(format!(
            "an fsync of the log has been blocked for {:.1} s",
            duration.as_secs_f64()
        ))
    });
    checks.push(("fsync", stall));
    let state = status
        .quarantine
        .map_or(Ok(()), |cause| Err(cause.to_string()));
    checks.push(("state", state));
    checks.push((
        "disk",
        check_result(
            !status.is_disk_low,
            "free space is below storage.disk_free_min",
        ),
    ));
    checks
}

fn format_check((name, result): &Check) -> String {
    match result {
        Ok(()) => format!("[+]{name} ok\n"),
        Err(reason) => format!("[-]{name} failed: {reason}\n"),
    }
}

fn health_response(is_verbose: bool, checks: &[Check]) -> Response {
    let failing = checks.iter().any(|(_, result)| result.is_err());
    let reported = checks
        .iter()
        .filter(|(_, result)| is_verbose || result.is_err());
    let mut text: String = reported.map(format_check).collect();
    if failing {
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    }
    text.push_str("ok\n");
    text.into_response()
}
