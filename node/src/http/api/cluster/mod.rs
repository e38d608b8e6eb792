//! `/v1/cluster`: every member as this node sees it, and what is below: the changes of the members, one resource a file.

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
use crate::http::request::parameters::no_query;

/// The cluster, as JSON.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Cluster {
    /// 32 hexadecimal digits.
    cluster_id: String,
    /// The node that answers.
    node: String,
    /// Null while none is known, and always on a node that was removed.
    leader: Option<String>,
    term: u64,
    /// Log index of the last entry that this node applied.
    revision: u64,
    /// The cluster's feature level, which every member supports. `POST /v1/cluster/upgrade` raises it.
    level: u16,
    /// Voters that must agree to a write.
    quorum: usize,
    /// Voters that may fail, beside those that this node does not reach, before writes stop.
    failures_left: usize,
    /// Whether a change of the voters has begun and is not done.
    changing: bool,
    /// Why the node that answers is no member any more; null while it is one. What it says of the others is old then.
    removed: Option<String>,
    members: Vec<Member>,
}

/// One member. What only the member itself can say is null when it did not answer in time.
#[derive(Debug, Default, Serialize, ToSchema)]
pub(crate) struct Member {
    id: u64,
    name: String,
    /// `voter` or `learner`.
    role: &'static str,
    /// What it is to be: a new member gets its vote once it has caught up.
    wanted_role: &'static str,
    /// Whether its place is made and it has never been there.
    awaited: bool,
    /// The member whose place it takes once it has caught up.
    replaces: Option<String>,
    /// `leader`, `follower`, `candidate`, `learner`, `shutdown` or `unreachable`.
    state: String,
    peer: String,
    http: Option<String>,
    version: Option<String>,
    /// The newest level that its program can do; null while that is not known.
    level_max: Option<u16>,
    term: Option<u64>,
    last_log_index: Option<u64>,
    applied_index: Option<u64>,
    /// Entries that the furthest member has and this one has not applied.
    lag: Option<u64>,
    /// Milliseconds since it last answered the leader; only the leader knows.
    last_contact_ms: Option<u64>,
    disk_free_bytes: Option<u64>,
    data_bytes: Option<u64>,
    keys: Option<u64>,
    /// 16 hexadecimal digits; equal on members with the same `applied_index`.
    state_hash: Option<String>,
    error: Option<String>,
}

errors!(StatusErrors: InvalidParameter, NoLeader);

/// The members as this node sees them
///
/// Asks every member at once; takes at most half a second.
#[utoipa::path(
    get, path = "/v1/cluster", tag = "cluster", operation_id = "cluster_status",
    responses((status = 200, description = "The cluster", body = Cluster), StatusErrors),
)]
pub(crate) async fn status(State(app): State<Arc<App>>, uri: Uri) -> Result<Json<Cluster>, Problem> {
    no_query(&uri)?;
    let store = app.store().await?;
    let ClusterStatus { node, level, is_changing, members: reports } = store.cluster().await;
    let voters = reports.iter().filter(|member| member.voter);
    let reachable = voters.clone().filter(|member| member.report.is_ok()).count();
    let quorum = quorum(voters.count());
    let names: BTreeMap<u64, String> =
        reports.iter().map(|member| (member.id, member.member.name.clone())).collect();
    let furthest = reports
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
        removed: node.removed,
        members: reports.into_iter().map(|report| member(report, furthest, &names)).collect(),
    }))
}

fn member(status: MemberStatus, furthest: Option<u64>, names: &BTreeMap<u64, String>) -> Member {
    let name = |id: u64| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let base = Member {
        id: status.id,
        name: status.member.name,
        role: if status.voter { "voter" } else { "learner" },
        wanted_role: match status.member.role {
            Role::Voter => "voter",
            Role::Learner => "learner",
        },
        awaited: status.member.awaited,
        replaces: status.member.replaces.map(name),
        level_max: status.level_max,
        peer: status.member.peer,
        last_contact_ms: status
            .last_contact
            .map(|contact| u64::try_from(contact.as_millis()).unwrap_or(u64::MAX)),
        ..Member::default()
    };
    match status.report {
        Err(error) => Member { state: "unreachable".to_owned(), error: Some(error), ..base },
        Ok(report) => Member {
            lag: furthest.map(|furthest| furthest.saturating_sub(report.applied_index)),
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
