//! `/v1/cluster`: the status of every member as seen from this node. The submodules implement the
//! membership changes, one resource per file.

mod change;
pub(crate) mod clock;
pub mod leader;
pub(crate) mod members;
pub(crate) mod upgrade;
pub(crate) mod verify;

use std::collections::BTreeMap;

use axum::Json;
use axum::http::Uri;
use hearthdb_api::cluster::{ClusterStatus, Member, MemberState, QuotaUsage};
use hearthdb_api::membership::MemberRole;
use hearthdb_model::keys::QUEUES_PAUSED_KEY;
use hearthdb_raft::{MemberStatus, quorum};
use hearthdb_server::connections::parameters::reject_query;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;
use hearthdb_server::status::cluster_state::Observation;
use hearthdb_server::status::unready::Unready;
use hearthdb_server::status::{search_indexes, service, table_scans};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::policy::Action;

use crate::api::{history, indexes};
use crate::openapi::errors;

errors!(StatusErrors: InvalidParameter, NoLeader);

/// Get the cluster status
///
/// Returns the members as seen from this node. Queries all members concurrently and takes at most
/// half a second.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/cluster", tag = "cluster", operation_id = "cluster_status",
    responses(
        (status = 200, description = "The cluster status", body = ClusterStatus),
        StatusErrors
    ),
))]
pub async fn status(caller: Caller, uri: Uri) -> Result<Json<ClusterStatus>, Problem> {
    reject_query(&uri)?;
    let store = caller.store().await?;
    // The error of a setup may name any key, or quote a setting, as the log does.
    let may_read_log = [Action::Administer, Action::Read]
        .into_iter()
        .all(|action| caller.authorize(action, "key", &KeyRange::prefix("")).is_ok());
    let describe =
        |unready: Unready| if may_read_log { unready.into_detail() } else { unready.reason };
    let (status, mut table_scans, stale_release_nodes, mut tables, search_indexes, services) = tokio::join!(
        observe(&caller.node, describe),
        table_scans::query_members(store),
        table_scans::query_stale_members(store),
        table_scans::query_declared_tables(store),
        table_scans::query_lists(store, &search_indexes::TOPIC),
        service::query_nodes(&caller.node, store),
    );
    let mut status = status?;
    let may_read =
        |prefix| caller.authorize(Action::Read, "table", &KeyRange::prefix(prefix)).is_ok();
    // A scan counts rows and may name them, so it requires access to the whole table.
    table_scans.retain(|scan| may_read(scan.table.clone()));
    status.search_indexes = search_indexes;
    status.search_indexes.retain(|index| may_read(index.table.clone()));
    status.search_indexes.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
    // The error of a closure may quote any table that it has read.
    if !may_read(String::new()) {
        let backfills = table_scans.iter_mut().filter(|scan| scan.backfill.is_some());
        for failure in backfills.flat_map(|scan| &mut scan.failures) {
            "see the node's log".clone_into(&mut failure.error);
        }
    }
    let (mut services, compute_nodes) = services;
    status.compute_nodes = compute_nodes;
    if !may_read_log {
        let of_compute_nodes = status.compute_nodes.iter_mut().flat_map(|node| &mut node.service);
        let all = services.values_mut().chain(of_compute_nodes);
        for failure in all.flat_map(|service| &mut service.failures) {
            (failure.request_id, failure.error) = (None, None);
        }
    }
    for member in &mut status.members {
        member.service = services.remove(&member.id);
        member.tables = tables.remove(&member.id);
        member.tables.iter_mut().for_each(|tables| tables.retain(|table| may_read(table.clone())));
    }
    let unready_indexes =
        store.unchecked_view().map_or_default(|view| indexes::unready(&caller, &view));
    Ok(Json(ClusterStatus { unready_indexes, table_scans, stale_release_nodes, ..status }))
}

/// Returns the status without the indexes, the table scans and the services, whose failures name keys.
pub(crate) async fn collect_status(node: &NodeState) -> Result<ClusterStatus, Problem> {
    observe(node, |unready| unready.reason).await
}

/// Like [`collect_status`]. `describe` chooses the text for a member that is not ready.
async fn observe(
    node: &NodeState,
    describe: impl Fn(Unready) -> String,
) -> Result<ClusterStatus, Problem> {
    let store = node.store().await?;
    let (Observation { status: observed, mut unready, since }, backup) =
        tokio::join!(node.cluster_state.observe(store), node.backups.cluster_status(store));
    let hearthdb_raft::ClusterStatus {
        node: local,
        feature_level: level,
        is_change_in_progress: is_changing,
        members: reports,
    } = observed;
    let voters = reports.iter().filter(|member| member.is_voter);
    let reachable = voters.clone().filter(|member| member.report.is_ok()).count();
    let quorum = quorum(voters.count());
    let names: BTreeMap<u64, String> =
        reports.iter().map(|member| (member.id, member.member.name.clone())).collect();
    let highest_applied = reports
        .iter()
        .filter_map(|member| member.report.as_ref().ok())
        .map(|report| report.applied_index)
        .max();
    let quota = store.quota_usage();
    let view = store.unchecked_view().ok();
    Ok(ClusterStatus {
        cluster_id: format!("{:032x}", store.identity().cluster_id),
        application: view.as_ref().and_then(|view| view.application().map(str::to_owned)),
        node: node.name.clone(),
        leader: local.leader.map(|(_, name)| name),
        term: local.term,
        revision: store.revision(),
        level,
        quorum,
        failures_left: reachable.saturating_sub(quorum),
        state_since: Some(humantime::format_rfc3339_seconds(since).to_string()),
        changing: is_changing,
        removed: local.removal_reason,
        etcd_url: node.etcd_url.get().cloned(),
        quota: Some(QuotaUsage {
            data_bytes: quota.data_bytes,
            data_bytes_max: quota.data_bytes_max,
            memory_bytes: quota.memory_bytes,
            memory_bytes_max: quota.memory_bytes_max,
            idempotency_bytes: view.as_ref().map_or(0, |view| view.idempotency_bytes()),
            idempotency_bytes_max: store.idempotency_bytes_max(),
        }),
        backup: Some(backup),
        queues_paused: view.as_ref().is_some_and(|view| view.get(QUEUES_PAUSED_KEY).is_some()),
        history: view.map(|view| history::status(store, &view)),
        singletons: node.hosted.jobs.singletons(store),
        queues: node.hosted.jobs.queues(store),
        schedules: node.hosted.jobs.schedules.lock().clone(),
        unready_indexes: Vec::new(),
        table_scans: Vec::new(),
        search_indexes: Vec::new(),
        stale_release_nodes: Vec::new(),
        compute_nodes: Vec::new(),
        members: reports
            .into_iter()
            .map(|report| to_member_json(report, highest_applied, quota.disk_free_min, &names))
            .map(|member| {
                let unready_reason = unready.remove(&member.id).map(&describe);
                Member { unready_reason, ..member }
            })
            .collect(),
    })
}

fn to_member_json(
    status: MemberStatus,
    highest_applied: Option<u64>,
    disk_free_min: u64,
    names: &BTreeMap<u64, String>,
) -> Member {
    let name = |id: u64| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let role = |is_voter| if is_voter { MemberRole::Voter } else { MemberRole::Learner };
    let report = status.report.as_ref().ok();
    let (application, application_version) = status.application.unzip();
    Member {
        id: status.id,
        name: status.member.name,
        role: role(status.is_voter),
        wanted_role: role(status.member.role == hearthdb_state::types::member::MemberRole::Voter),
        awaited: status.member.reserved,
        replaces: status.member.replaces.map(name),
        state: match report.map(|report| report.state.as_str()) {
            None => MemberState::Unreachable,
            Some("leader") => MemberState::Leader,
            Some("follower") => MemberState::Follower,
            Some("candidate") => MemberState::Candidate,
            Some("learner") => MemberState::Learner,
            Some("quarantined") => MemberState::Quarantined,
            Some(_) => MemberState::Shutdown,
        },
        clock_skew_ms: status.clock_skew_ms,
        peer: status.member.peer,
        http: report.map(|report| report.http.clone()),
        version: report.map(|report| report.version.clone()),
        application,
        application_version,
        unready_reason: None,
        tables: None,
        service: None,
        level_max: status.feature_level_max,
        term: report.map(|report| report.term),
        last_log_index: report.map(|report| report.last_log_index),
        applied_index: report.map(|report| report.applied_index),
        lag: highest_applied
            .zip(report)
            .map(|(highest, report)| highest.saturating_sub(report.applied_index)),
        last_contact_ms: status
            .last_contact
            .map(|contact| u64::try_from(contact.as_millis()).unwrap_or(u64::MAX)),
        disk_free_bytes: report.map(|report| report.disk_free_bytes),
        disk_low: report.is_some_and(|report| report.disk_free_bytes < disk_free_min),
        data_bytes: report.map(|report| report.data_bytes),
        keys: report.map(|report| report.keys),
        repairs: status.repairs.map(|it| it.repairs).filter(|n| *n > 0),
        lost_values: status.repairs.map(|it| it.lost_values).filter(|n| *n > 0),
        damaged_history_revision: status.damaged_history_revision,
        aside_directories: status.aside_directories,
        state_hash: report.map(|report| format!("{:016x}", report.state_hash)),
        error: status.report.err(),
    }
}
