//! Health checks: gRPC's health service, `/health`, `/livez`, `/readyz` and the metrics.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_etcd_api::proto::{HealthCheckRequest, HealthCheckResponse, ServingStatus};
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::access::UNAUTHENTICATED;
use hearthdb_server::request::health::{Check, format_check, ready_checks, unready_reason};
use hearthdb_server::request::node_state::NodeState;
use serde_json::json;
use tonic::Code;

use crate::call::{Call, HEALTH_WATCHES_MAX};
use crate::error::Error;
use crate::maintenance;

/// Interval at which a health watch repeats its checks.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

/// etcd's checks: the probe, the name, and the readiness checks that it consists of. A node that
/// responds is alive, because it exits if its store fails.
const CHECKS: [(&str, &str, &[&str]); 4] = [
    ("livez", "serializable_read", &[]),
    ("readyz", "data_corruption", &["state"]),
    ("readyz", "serializable_read", &["running", "store"]),
    ("readyz", "linearizable_read", &["store", "member", "leader", "caught_up", "fsync"]),
];

/// Returns the health of `service`. The empty name stands for the whole node, and is the only one.
async fn serving_status(node: &NodeState, service: &str) -> ServingStatus {
    if !service.is_empty() {
        return ServingStatus::ServiceUnknown;
    }
    // Reads and deletes still work on a full disk.
    match unready_reason(node, &["disk"]).await {
        None => ServingStatus::Serving,
        Some(_) => ServingStatus::NotServing,
    }
}

/// `Check` of the standard gRPC health service.
pub(super) async fn health_check(
    call: &Call,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Error> {
    match serving_status(&call.node, &request.service).await {
        ServingStatus::ServiceUnknown => Err(Error::new(Code::NotFound, "unknown service")),
        status => Ok(HealthCheckResponse { status: status as i32 }),
    }
}

/// `Watch` of the standard gRPC health service: the current status, and then every change.
pub(super) async fn health_watch(
    call: Arc<Call>,
    mut requests: BoxStream<'static, Result<HealthCheckRequest, Error>>,
) -> Result<BoxStream<'static, Result<HealthCheckResponse, Error>>, Error> {
    let permits = Arc::clone(&call.listener.permits.health_watches);
    let permit = permits.try_acquire_owned().map_err(|_| {
        let message = format!("{HEALTH_WATCHES_MAX} health watches are open. Use Check instead");
        Error::new(Code::ResourceExhausted, message)
    })?;
    // The request is read as part of the response stream, so that shutdown interrupts the wait.
    let changes = stream::once(async move {
        let service = requests.try_next().await?.unwrap_or_default().service;
        let start = (call, service, permit, None);
        Ok::<_, Error>(stream::unfold(start, |(call, service, permit, reported)| async move {
            loop {
                let status = serving_status(&call.node, &service).await as i32;
                if reported != Some(status) {
                    let response = Ok(HealthCheckResponse { status });
                    return Some((response, (call, service, permit, Some(status))));
                }
                tokio::time::sleep(HEALTH_INTERVAL).await;
            }
        }))
    });
    Ok(changes.try_flatten().boxed())
}

/// Returns whether [`respond`] serves `path`.
pub(super) fn is_probe(path: &str) -> bool {
    matches!(path.split('/').nth(1), Some("version" | "health" | "metrics" | "livez" | "readyz"))
}

/// Responds to the `GET` of a probe.
pub(super) async fn respond(node: &NodeState, uri: &Uri) -> Result<Response, Error> {
    match uri.path() {
        "/version" => Ok(maintenance::version()),
        "/health" => health(node, uri).await,
        "/metrics" => Ok(node.scrape(UNAUTHENTICATED.principal, None).await?),
        _ => check(node, uri).await,
    }
}

/// `GET /health`: the checks of `/readyz`. As in etcd, `serializable=true` skips those that need a
/// leader, and `exclude` skips an alarm.
async fn health(node: &NodeState, uri: &Uri) -> Result<Response, Error> {
    let query = Parameters::parse_with_repeated(uri, &["serializable", "exclude"], &["exclude"])?;
    let mut excluded = Vec::new();
    if query.flag("serializable")? {
        excluded.extend(["leader", "caught_up"]);
    }
    for alarm in query.get_all("exclude") {
        excluded.push(match alarm {
            "NOSPACE" => "disk",
            "CORRUPT" => "state",
            _ => {
                let message = format!("exclude: {alarm:?} must be NOSPACE or CORRUPT");
                return Err(Error::new(Code::InvalidArgument, message));
            }
        });
    }
    let (status, health, reason) = match unready_reason(node, &excluded).await {
        None => (StatusCode::OK, "true", String::new()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
    };
    Ok((status, Json(json!({ "health": health, "reason": reason }))).into_response())
}

/// `GET /livez` and `/readyz`, or one of their checks, such as `/readyz/linearizable_read`.
async fn check(node: &NodeState, uri: &Uri) -> Result<Response, Error> {
    let query = Parameters::parse_with_repeated(uri, &["verbose", "exclude"], &["exclude"])?;
    let path = uri.path().trim_matches('/');
    let mut selected = CHECKS.to_vec();
    selected
        .retain(|(probe, name, _)| path == *probe || path.split_once('/') == Some((probe, name)));
    if selected.is_empty() {
        return Err(Error::new(Code::NotFound, "no such check. /readyz?verbose lists them"));
    }
    selected.retain(|(_, name, _)| query.get_all("exclude").all(|excluded| excluded != *name));
    let results = if path.starts_with("readyz") { ready_checks(node).await } else { Vec::new() };
    let combine = |(_, name, parts): (_, _, &[&str])| -> Check {
        (name, results.iter().filter(|it| parts.contains(&it.0)).try_for_each(|it| it.1.clone()))
    };
    let checks: Vec<Check> = selected.into_iter().map(combine).collect();
    let report: String = checks.iter().map(format_check).collect();
    Ok(match (checks.iter().all(|it| it.1.is_ok()), query.get("verbose")) {
        (false, _) => (StatusCode::SERVICE_UNAVAILABLE, report).into_response(),
        (true, Some(_)) => (report + "ok\n").into_response(),
        (true, None) => "ok\n".into_response(),
    })
}
