//! `/livez`, `/readyz` and `/leader`: for supervisors and load balancers.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use hearth_raft::{ReadError, Store};
use utoipa::IntoParams;

use crate::http::app::App;
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::parameters::{Parameters, invalid, no_query};

errors!(HealthErrors: InvalidParameter);

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown parameters")]
struct ReportQuery {
    /// A line for every check, not only for those that fail. The name alone means `true`.
    verbose: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown parameters")]
struct ExcludeQuery {
    /// A check to leave out; a load balancer leaves out `disk`, because reads and deletes go on. May be given for several.
    #[param(pattern = "^(running|store|member|leader|caught_up|fsync|state|disk)$")]
    exclude: Option<String>,
}

/// What `/readyz` checks, in the order of [`checks`]. `node/tests/integration/openapi.rs` sees that none is missing.
const CHECKS: [&str; 8] = ["running", "store", "member", "leader", "caught_up", "fsync", "state", "disk"];

/// Committed entries that a node may lack and still count as caught up.
const APPLY_LAG_MAX: u64 = 10_000;

/// How long ago a leader must have answered this node for it to count as ready.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(1);
/// How long one may take to answer when none did lately; shorter than a load balancer waits.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether the process answers
#[utoipa::path(
    get, path = "/livez", tag = "health", operation_id = "livez",
    params(ReportQuery),
    responses((status = 200, description = "It does", body = String, content_type = "text/plain"), HealthErrors),
)]
pub(crate) async fn live(uri: Uri) -> Result<Response, Problem> {
    let is_verbose = is_verbose(&Parameters::of(&uri, &["verbose"])?)?;
    Ok(report(is_verbose, &[("process", Ok(()))]))
}

/// Whether this node can serve the store
///
/// Names the checks that fail; with `verbose` every check has a line, `[+]name ok` or
/// `[-]name failed: why`.
#[utoipa::path(
    get, path = "/readyz", tag = "health", operation_id = "readyz",
    params(ReportQuery, ExcludeQuery),
    responses(
        (status = 200, description = "It can", body = String, content_type = "text/plain"),
        (status = 503, description = "It cannot; the failing checks", body = String, content_type = "text/plain"),
        HealthErrors,
    ),
)]
pub(crate) async fn ready(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    let given = Parameters::with_repeated(&uri, &["verbose", "exclude"], &["exclude"])?;
    let is_verbose = is_verbose(&given)?;
    let excluded: Vec<&str> = given.all("exclude").collect();
    if let Some(unknown) = excluded.iter().find(|name| !CHECKS.contains(name)) {
        return Err(invalid(format!("exclude: {unknown:?} is none of {}", CHECKS.join(", "))));
    }
    let mut checks = ready_checks(&app).await;
    checks.retain(|(name, _)| !excluded.contains(name));
    Ok(report(is_verbose, &checks))
}

fn is_verbose(given: &Parameters) -> Result<bool, Problem> {
    match given.get("verbose") {
        Some("") => Ok(true),
        _ => given.flag("verbose"),
    }
}

/// All checks of `/readyz`.
async fn ready_checks(app: &App) -> Vec<Check> {
    let mut checks = checks(app);
    let is_member = checks.iter().all(|(name, result)| *name != "member" || result.is_ok());
    if is_member && let Some(why) = no_answer(app).await {
        for (_, result) in checks.iter_mut().filter(|(name, result)| *name == "leader" && result.is_ok()) {
            *result = Err(why.clone());
        }
    }
    checks
}

/// What `/readyz?verbose` would say.
pub(crate) async fn readiness(app: &App) -> String {
    ready_checks(app).await.iter().map(line).collect()
}

/// Whether this node leads
///
/// One whose majority no longer answers it does not. The body names the leader, or is `none`.
#[utoipa::path(
    get, path = "/leader", tag = "health", operation_id = "leader",
    responses(
        (status = 200, description = "It leads", body = String, content_type = "text/plain"),
        (status = 503, description = "It does not", body = String, content_type = "text/plain"),
        HealthErrors,
    ),
)]
pub(crate) async fn leader(State(app): State<Arc<App>>, uri: Uri) -> Result<Response, Problem> {
    no_query(&uri)?;
    let node = app.store.get().map(|store| store.status());
    let is_leader = node.as_ref().is_some_and(|node| node.is_leader);
    let is_cut_off = is_leader && no_answer(&app).await.is_some();
    let status = match is_leader && !is_cut_off && !app.is_stopping() {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    let known = node.and_then(|node| node.leader).filter(|_| !is_cut_off);
    let name = known.map_or("none".to_owned(), |(_, name)| name);
    Ok((status, format!("{name}\n")).into_response())
}

/// Why no leader answers this node, when none does. Who leads is remembered from the last election, and
/// without a majority there is no next one: only asking tells.
async fn no_answer(app: &App) -> Option<String> {
    let store: &Store = app.store.get()?;
    match tokio::time::timeout(LEADER_TIMEOUT, store.view_within(LEADER_SILENCE_MAX)).await {
        // A check of its own says that.
        Ok(Ok(_) | Err(ReadError::Quarantined(_))) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some(format!("no leader with a majority answers within {LEADER_TIMEOUT:?}")),
    }
}

type Check = (&'static str, Result<(), String>);

fn checks(app: &App) -> Vec<Check> {
    let verdict = |ok: bool, why: &str| if ok { Ok(()) } else { Err(why.to_owned()) };
    let mut checks = vec![("running", verdict(!app.is_stopping(), "the node is stopping"))];
    let Some(store) = app.store.get() else {
        checks.push((
            "store",
            Err(
                "waiting for the cluster to be formed (see `hearth cluster bootstrap`), or loading the state"
                    .to_owned(),
            ),
        ));
        return checks;
    };
    let status = store.status();
    checks.push(("store", verdict(status.is_running, "Raft has stopped")));
    if let Some(why) = status.removed {
        // Whatever it remembers of a leader is over.
        checks.push(("member", Err(why)));
        checks.push(("leader", Err("this node is no member any more".to_owned())));
        return checks;
    }
    checks.push(("member", Ok(())));
    checks.push(("leader", verdict(status.leader.is_some(), "no leader is known")));
    let caught_up = match (status.is_caught_up, status.apply_lag) {
        (false, _) => Err("what was committed before the start is not applied yet".to_owned()),
        (true, lag) if lag > APPLY_LAG_MAX => Err(format!("{lag} committed entries are not applied yet")),
        (true, _) => Ok(()),
    };
    checks.push(("caught_up", caught_up));
    let stall = status.fsync_stall.map_or(Ok(()), |lasting| {
        Err(format!("an fsync of the log has not returned for {:.1} s", lasting.as_secs_f64()))
    });
    checks.push(("fsync", stall));
    let state = status.quarantine.map_or(Ok(()), |difference| Err(difference.to_string()));
    checks.push(("state", state));
    checks.push(("disk", verdict(!status.is_disk_low, "less than storage.disk_free_min is free")));
    checks
}

fn line((name, result): &Check) -> String {
    match result {
        Ok(()) => format!("[+]{name} ok\n"),
        Err(why) => format!("[-]{name} failed: {why}\n"),
    }
}

fn report(is_verbose: bool, checks: &[Check]) -> Response {
    let failing = checks.iter().any(|(_, result)| result.is_err());
    let told = checks.iter().filter(|(_, result)| is_verbose || result.is_err());
    let mut text: String = told.map(line).collect();
    if failing {
        return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
    }
    text.push_str("ok\n");
    text.into_response()
}
