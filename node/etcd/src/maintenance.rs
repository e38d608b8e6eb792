//! The Maintenance service: status, alarms, hashes and defragmentation.

use axum::Json;
use axum::response::{IntoResponse, Response};
use hearthdb_etcd_api::proto::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, EmptyRequest, EmptyResponse,
    HashKvRequest, HashResponse, StatusRequest, StatusResponse,
};
use hearthdb_raft::RaftStore;
use hearthdb_server::request::admission::Work;
use serde_json::json;
use tonic::Code;

use crate::call::Call;
use crate::error::{Error, EtcdError};
use crate::leader::LeaderContact;

/// The release of etcd whose behaviour this API follows. Clients select features by it.
const SERVER_VERSION: &str = "3.5.30";
const CLUSTER_VERSION: &str = "3.5.0";

/// Reports the status of this node, even if there is no leader.
pub(super) async fn status(call: &Call, _: StatusRequest) -> Result<StatusResponse, Error> {
    let store = call.store().await?;
    let (status, report) = (store.status(), store.local_report());
    let mut errors: Vec<String> = active_alarms(store).map(|(_, text)| text).collect();
    let leader = status.leader.filter(|_| call.listener.leader.contact() < LeaderContact::Lost);
    if leader.is_none() {
        errors.push(EtcdError::NoLeader.message().to_owned());
    }
    Ok(StatusResponse {
        header: call.header(report.revision),
        version: SERVER_VERSION.to_owned(),
        db_size: report.data_bytes.cast_signed(),
        db_size_in_use: report.data_bytes.cast_signed(),
        leader: leader.map_or(0, |(id, _)| id),
        raft_index: report.applied_index + status.apply_lag,
        raft_term: status.term,
        raft_applied_index: report.applied_index,
        errors,
        is_learner: status.is_learner,
    })
}

/// Returns the conditions of this node that etcd reports as alarms, each with a description.
fn active_alarms(store: &RaftStore) -> impl Iterator<Item = (AlarmType, String)> {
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
            if let Some((_, text)) =
                active.next().filter(|_| [0, node_id].contains(&request.member_id))
            {
                let message = format!("the alarm ends when its cause does: {text}");
                return Err(Error::new(Code::FailedPrecondition, message));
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

/// Returns the hash of this node's whole state. As in etcd, that of an empty store is not 0.
pub(super) async fn hash(call: &Call, _: EmptyRequest) -> Result<HashResponse, Error> {
    let view = call.read_view(true, None).await?;
    let (header, hash) = (call.header(view.revision()), (!view.hash >> 32) as u32);
    Ok(HashResponse { header, hash, compact_revision: 0 })
}

/// Returns the hash of the keys at a revision. It is equal between members, but not to etcd's.
pub(super) async fn hash_kv(call: &Call, request: HashKvRequest) -> Result<HashResponse, Error> {
    let revision = u64::try_from(request.revision).map_err(|_| EtcdError::Compacted)?;
    let revision = (revision > 0).then_some(revision);
    let _permit = call.admit(Work::Scan).await?;
    let view = call.read_view(true, revision).await?;
    let (header, oldest) = (call.header(view.revision()), view.oldest_complete_revision());
    let hash = (call.store().await?.hash_keys(view, revision).await? >> 32) as u32;
    let compact_revision = if oldest == 0 { -1 } else { oldest.cast_signed() };
    Ok(HashResponse { header, hash, compact_revision })
}

/// Collects this node's garbage now. Unlike in etcd, the node keeps serving meanwhile.
pub(super) async fn defragment(call: &Call, _: EmptyRequest) -> Result<EmptyResponse, Error> {
    call.check_with_leader().await?;
    if !call.store().await?.collect_garbage().await {
        let message =
            "some value files could not be rewritten. See the node's log, and free disk space";
        return Err(Error::new(Code::Unavailable, message));
    }
    // etcd sends no header.
    Ok(EmptyResponse::default())
}

/// `GET /version`.
pub(super) fn version() -> Response {
    Json(json!({ "etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION })).into_response()
}
