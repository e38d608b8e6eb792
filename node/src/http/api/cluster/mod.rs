//! `/v1/cluster`: the status of every member as seen from this node. The submodules implement the
//! membership changes, one resource per file.

mod change;
pub(crate) mod leader;
pub(crate) mod members;
pub(crate) mod upgrade;
pub(crate) mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use hearth_raft::{ClusterStatus, MemberStatus, Role, quorum};
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::app::App;
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::parameters::reject_query;

/// The status of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Cluster {
    /// The cluster ID, as 32 hexadecimal digits.
    cluster_id: String,
    /// Name of the responding node.
    node: String,
    /// The leader's name. Null if no leader is known, and always null on a removed node.
    leader: Option<String>,
    term: u64,
    /// Log index of the last entry that this node applied.
    revision: u64,
    /// The cluster's feature level, which every member supports. `POST /v1/cluster/upgrade` raises
    /// it.
    level: u16,
    /// Number of voters required to commit a write.
    quorum: usize,
    /// Number of additional voter failures that the cluster can tolerate before writes become
    /// unavailable. Voters that this node cannot reach count as failed.
    failures_left: usize,
    /// Whether a change to the set of voters is in progress.
    changing: bool,
    /// The reason why the responding node is no longer a member, or null if it still is. If set,
    /// the information about other members is stale.
    removed: Option<String>,
    members: Vec<Member>,
}

/// The status of one member. Fields that only the member itself can report are null if it did not
/// respond in time.
#[derive(Debug, Default, Serialize, ToSchema)]
pub(crate) struct Member {
    id: u64,
    name: String,
    /// `voter` or `learner`.
    role: &'static str,
    /// The target role. A new member becomes a voter only after it has caught up.
    wanted_role: &'static str,
    /// Whether the member ID is reserved for a node that has not joined yet.
    awaited: bool,
    /// The member that this one will replace once it has caught up.
    replaces: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner`, `shutdown` or `unreachable`.
    state: String,
    peer: String,
    http: Option<String>,
    version: Option<String>,
    /// The highest feature level that the member's binary supports, or null if unknown.
    level_max: Option<u16>,
    term: Option<u64>,
    last_log_index: Option<u64>,
    applied_index: Option<u64>,
    /// Number of entries by which this member's applied index trails the most advanced member's.
    lag: Option<u64>,
    /// Milliseconds since the member last responded to the leader. Only reported by the leader.
    last_contact_ms: Option<u64>,
    disk_free_bytes: Option<u64>,
    data_bytes: Option<u64>,
    keys: Option<u64>,
    /// Hash of the member's state, as 16 hexadecimal digits. Equal on members with the same
    /// `applied_index`.
    state_hash: Option<String>,
    error: Option<String>,
}

errors!(StatusErrors: InvalidParameter, NoLeader);

/// Get the cluster status
///
/// Returns the members as seen from this node. Queries all members concurrently and takes at most
/// half a second.
#[utoipa::path(
    get, path = "/v1/cluster", tag = "cluster", operation_id = "cluster_status",
    responses((status = 200, description = "The cluster status", body = Cluster), StatusErrors),
)]
pub(crate) async fn status(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<Cluster>, Problem> {
    reject_query(&uri)?;
    let store = app.store().await?;
    let ClusterStatus {
        node,
        feature_level: level,
        is_change_in_progress: is_changing,
        members: reports,
    } = store.cluster_status().await;
    let voters = reports.iter().filter(|member| member.is_voter);
    let reachable = voters
        .clone()
        .filter(|member| member.report.is_ok())
        .count();
    let quorum = quorum(voters.count());
    let names: BTreeMap<u64, String> = reports
        .iter()
        .map(|member| (member.id, member.member.name.clone()))
        .collect();
    let highest_applied = reports
        .iter()
        .filter_map(|member| member.report.as_ref().ok())
        .map(|report| report.applied_index)
        .max();
    Ok(Json(Cluster {
        cluster_id: format!("{:032x}", store.identity().cluster_id),
        node: app.name.clone(),
        leader: node.leader.map(|(_, name)| name),
        term: node.term,
        revision: store.revision(),
        level,
        quorum,
        failures_left: reachable.saturating_sub(quorum),
        changing: is_changing,
        removed: node.removal_reason,
        members: reports
            .into_iter()
            .map(|report| to_member_json(report, highest_applied, &names))
            .collect(),
    }))
}

fn to_member_json(
    status: MemberStatus,
    highest_applied: Option<u64>,
    names: &BTreeMap<u64, String>,
) -> Member {
    let name = |id: u64| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let base = Member {
        id: status.id,
        name: status.member.name,
        role: if status.is_voter { "voter" } else { "learner" },
        wanted_role: match status.member.role {
            Role::Voter => "voter",
            Role::Learner => "learner",
        },
        awaited: status.member.reserved,
        replaces: status.member.replaces.map(name),
        level_max: status.feature_level_max,
        peer: status.member.peer,
        last_contact_ms: status
            .last_contact
            .map(|contact| u64::try_from(contact.as_millis()).unwrap_or(u64::MAX)),
        ..Member::default()
    };
    match status.report {
        Err(error) => Member {
            state: "unreachable".to_owned(),
            error: Some(error),
            ..base
        },
        Ok(report) => Member {
            lag: highest_applied
                .map(|highest_applied| highest_applied.saturating_sub(report.applied_index)),
            state: report.state,
            http: Some(report.http),
            version: Some(report.version),
            term: Some(report.term),
            last_log_index: Some(report.last_log_index),
            applied_index: Some(report.applied_index),
            disk_free_bytes: Some(report.disk_free_bytes),
            data_bytes: Some(report.data_bytes),
            keys: Some(report.keys),
            state_hash: Some(format!("{:016x}", report.state_hash)),
            ..base
        },
    }
}
