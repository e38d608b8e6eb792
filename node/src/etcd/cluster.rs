//! Members, status, alarms, leadership transfer and health.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use hearth_etcd::proto::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, HealthCheckRequest,
    HealthCheckResponse, Member, MemberListRequest, MemberListResponse, MoveLeaderRequest,
    MoveLeaderResponse, ServingStatus, StatusRequest, StatusResponse,
};
use hearth_raft::{ChangeError, ChangeMode, ChangeRequest, MemberChange, Store};
use serde_json::json;
use tokio::sync::Semaphore;
use tonic::Code;

use crate::etcd::call::{Call, ListenerState, MemberUrl};
use crate::etcd::error::{Error, EtcdError};
use crate::request::app::{App, ETCD_URL_TOPIC};
use crate::request::health::unready_reason;
use crate::request::problem::Problem;
use crate::server::parameters::Parameters;

/// The release of etcd whose behaviour this API follows. Clients select features by it.
const SERVER_VERSION: &str = "3.5.30";
const CLUSTER_VERSION: &str = "3.5.0";

/// Time after which a member's URL is requested again.
const MEMBER_URL_AGE_MAX: Duration = Duration::from_secs(1);
/// Timeout for requesting a member's URL.
const MEMBER_URL_TIMEOUT: Duration = Duration::from_millis(250);
/// Interval at which a health watch repeats its checks.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of open health watches.
const HEALTH_WATCHES_MAX: usize = 256;

/// Lists the members. A member has no client URL if it does not serve the etcd API, or has not
/// been reachable since this node started.
pub(super) async fn member_list(
    call: &Call,
    request: MemberListRequest,
) -> Result<MemberListResponse, Error> {
    let store = call.store().await?;
    if request.linearizable {
        call.linearizable_view().await?;
    }
    let members = store.local_members();
    call.listener.member_urls.lock().retain(|id, _| members.iter().any(|member| member.0 == *id));
    let members = members.into_iter().map(|(id, member, is_voter)| async move {
        Member {
            id,
            name: member.name,
            peer_urls: vec![format!("hearth://{}", member.peer)],
            client_urls: member_url(call, id).await.into_iter().collect(),
            is_learner: !is_voter,
        }
    });
    Ok(MemberListResponse {
        members: join_all(members).await,
        header: call.header(store.revision()),
    })
}

/// Returns the URL of a member's etcd API. A known URL is refreshed in the background, so that a
/// dead member does not delay the call.
async fn member_url(call: &Call, id: u64) -> Option<String> {
    let refresh = request_member_url(Arc::clone(&call.app), call.listener, id);
    let known = {
        let mut urls = call.listener.member_urls.lock();
        urls.get_mut(&id).map(|known| {
            let is_due = known.requested_at.elapsed() >= MEMBER_URL_AGE_MAX;
            if is_due {
                known.requested_at = Instant::now();
            }
            (known.url.clone(), is_due)
        })
    };
    match known {
        Some((url, false)) => url,
        Some((Some(url), true)) => {
            tokio::spawn(refresh);
            Some(url)
        }
        Some((None, true)) | None => refresh.await,
    }
}

/// Requests a member's URL, and returns the latest one that is known.
async fn request_member_url(app: Arc<App>, listener: &ListenerState, id: u64) -> Option<String> {
    let store = app.store.get()?;
    let response = store.query_member(id, ETCD_URL_TOPIC, Bytes::new(), MEMBER_URL_TIMEOUT);
    let response = response.await;
    let mut urls = listener.member_urls.lock();
    let known =
        urls.entry(id).or_insert_with(|| MemberUrl { url: None, requested_at: Instant::now() });
    match response {
        Ok(url) => {
            known.url = (!url.is_empty()).then(|| String::from_utf8_lossy(&url).into_owned())
        }
        Err(error) => tracing::debug!(id, error, "cannot request a member's etcd URL"),
    }
    known.url.clone()
}

/// Reports the status of this node, even if there is no leader.
pub(super) async fn status(call: &Call, _: StatusRequest) -> Result<StatusResponse, Error> {
    let store = call.store().await?;
    let (status, report) = (store.status(), store.local_report());
    let mut errors: Vec<String> = active_alarms(store).map(|(_, text)| text).collect();
    if status.leader.is_none() {
        errors.push(EtcdError::NoLeader.message().to_owned());
    }
    Ok(StatusResponse {
        header: call.header(report.revision),
        version: SERVER_VERSION.to_owned(),
        db_size: report.data_bytes.cast_signed(),
        db_size_in_use: report.data_bytes.cast_signed(),
        leader: status.leader.map_or(0, |(id, _)| id),
        raft_index: report.applied_index + status.apply_lag,
        raft_term: status.term,
        raft_applied_index: report.applied_index,
        errors,
        is_learner: status.is_learner,
    })
}

/// Returns the conditions of this node that etcd reports as alarms, each with a description.
fn active_alarms(store: &Store) -> impl Iterator<Item = (AlarmType, String)> {
    let no_space = store.is_out_of_space().then(|| {
        let text = "alarm:NOSPACE. Free up disk space, delete keys or raise storage.data_bytes_max";
        (AlarmType::NoSpace, text.to_owned())
    });
    let quarantine = store.status().quarantine;
    let corrupt = quarantine.map(|cause| (AlarmType::Corrupt, format!("alarm:CORRUPT. {cause}")));
    no_space.into_iter().chain(corrupt)
}

/// Lists the alarms of this node. An alarm lasts exactly as long as its cause, so it can be neither
/// activated nor deactivated.
pub(super) async fn alarm(call: &Call, request: AlarmRequest) -> Result<AlarmResponse, Error> {
    let store = call.store().await?;
    let is_selected = |alarm| [AlarmType::None as i32, alarm as i32].contains(&request.alarm);
    let mut active = active_alarms(store).filter(|(alarm, _)| is_selected(*alarm));
    let node_id = store.identity().node_id;
    let alarms = match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => active
            .map(|(alarm, _)| AlarmMember { member_id: node_id, alarm: alarm as i32 })
            .collect(),
        Ok(AlarmAction::Deactivate) => {
            let refuse = |message| Err(Error::new(Code::FailedPrecondition, message));
            if ![0, node_id].contains(&request.member_id) {
                return refuse(format!(
                    "this is member {node_id:x}. Send the call to member {:x}",
                    request.member_id
                ));
            }
            if let Some((_, text)) = active.next() {
                return refuse(format!("the alarm ends when its cause does: {text}"));
            }
            Vec::new()
        }
        Ok(AlarmAction::Activate) | Err(_) => {
            let message = "Hearth raises alarms only by itself. Use `hearth health` to see them";
            return Err(Error::new(Code::Unimplemented, message));
        }
    };
    Ok(AlarmResponse { header: call.header(store.revision()), alarms })
}

/// Transfers leadership. Unlike in etcd, any member accepts the call.
pub(super) async fn move_leader(
    call: &Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Error> {
    if call.listener.has_admin_listener {
        let message = "leadership transfer is served only on http.admin_listen. Use `hearth \
            cluster transfer`";
        return Err(Error::new(Code::PermissionDenied, message));
    }
    call.revalidate_with_leader().await?;
    let store = call.store().await?;
    let mut members = store.local_members().into_iter();
    let target = members.find(|(id, _, is_voter)| *id == request.target_id && *is_voter);
    let (_, member, _) = target.ok_or(EtcdError::BadTransferee)?;
    let change = MemberChange::Transfer { to: Some(member.name) };
    call.record.audit(change.to_string());
    let request = ChangeRequest { change, accepted: None, mode: ChangeMode::Apply };
    match store.change_membership(&request).await {
        // The target already leads.
        Ok(_) | Err(ChangeError::NoEffect(_)) => {
            Ok(MoveLeaderResponse { header: call.header(store.revision()) })
        }
        Err(error) => Err(Problem::from(error).into()),
    }
}

/// Returns the health of `service`. The empty name stands for the whole node, and is the only one.
async fn serving_status(app: &App, service: &str) -> ServingStatus {
    if !service.is_empty() {
        return ServingStatus::ServiceUnknown;
    }
    // Reads and deletes still work on a full disk.
    match unready_reason(app, &["disk"]).await {
        None => ServingStatus::Serving,
        Some(_) => ServingStatus::NotServing,
    }
}

/// `Check` of the standard gRPC health service.
pub(super) async fn health_check(
    call: &Call,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Error> {
    match serving_status(&call.app, &request.service).await {
        ServingStatus::ServiceUnknown => Err(Error::new(Code::NotFound, "unknown service")),
        status => Ok(HealthCheckResponse { status: status as i32 }),
    }
}

/// `Watch` of the standard gRPC health service: the current status, and then every change.
pub(super) async fn health_watch(
    call: Arc<Call>,
    mut requests: BoxStream<'static, Result<HealthCheckRequest, Error>>,
) -> Result<BoxStream<'static, Result<HealthCheckResponse, Error>>, Error> {
    // Anyone can open such a stream, so it does not use the budget of the watches.
    static PERMITS: Semaphore = Semaphore::const_new(HEALTH_WATCHES_MAX);
    let permit = PERMITS.try_acquire().map_err(|_| {
        let message = format!("{HEALTH_WATCHES_MAX} health watches are open. Use Check instead");
        Error::new(Code::ResourceExhausted, message)
    })?;
    // The request is read as part of the response stream, so that shutdown interrupts the wait.
    let changes = stream::once(async move {
        let service = requests.try_next().await?.unwrap_or_default().service;
        let start = (call, service, permit, None);
        Ok::<_, Error>(stream::unfold(start, |(call, service, permit, reported)| async move {
            loop {
                let status = serving_status(&call.app, &service).await as i32;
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

/// `GET /version`.
pub(super) fn version() -> Response {
    Json(json!({ "etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION })).into_response()
}

/// `GET /health`: the checks of `/readyz`. As in etcd, `serializable=true` skips those that need a
/// leader, and `exclude` skips an alarm.
pub(super) async fn health(app: &App, uri: &Uri) -> Result<Response, Error> {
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
    let (status, health, reason) = match unready_reason(app, &excluded).await {
        None => (StatusCode::OK, "true", String::new()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
    };
    Ok((status, Json(json!({ "health": health, "reason": reason }))).into_response())
}
