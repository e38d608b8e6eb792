//! `/v1/diagnose`: collects the diagnostics of one member for remote troubleshooting.

mod machine;
mod shareable;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use axum::response::Response;
use hearthdb_api::diagnosis::{Diagnosis, OMISSIONS_FILE};
use hearthdb_raft::{Encoding, Topic};
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::health;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;
use serde::Serialize;

use crate::api::cluster;
use crate::openapi::errors;

/// The topic of the peer RPC that requests a diagnosis.
pub(crate) const TOPIC: Topic<(), BTreeMap<String, String>> =
    Topic::report("diagnosis", Encoding::JSON);
/// Maximum time for a member to collect its diagnostics.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// An upper bound of the size of the log lines. The whole diagnosis stays well below the size limit of
/// a peer response.
const LOGS_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The contents of [`OMISSIONS_FILE`].
const OMISSIONS: &str = "These files have no key, value or secret. \"…\" stands for text that could \
    quote one. The application's metrics and log messages are omitted too.\n`hearth logs`, \
    `hearth status` and /metrics show everything.\n";

errors!(DiagnoseErrors: InvalidParameter, Overloaded);

/// Diagnose a member
///
/// Returns the member's status, configuration without secrets, metrics, recent log lines, and
/// machine and disk information, all without keys and values. Any node can serve this for any
/// member. If the member is unreachable, `error` is set and `files` is empty.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/diagnose", tag = "cluster", operation_id = "diagnose",
    params(
        (
            "node" = Option<String>, Query,
            description = "The name of the member. Defaults to the node that receives the request"
        )
    ),
    responses(
        (status = 200, description = "The member's diagnostics", body = Diagnosis),
        DiagnoseErrors
    ),
))]
pub(crate) async fn diagnose(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let node = &caller.node;
    let params = Parameters::parse(&uri, &["node"])?;
    let member = node.selected_member(&params)?.unwrap_or_else(|| node.name.clone());
    let _permit = node.diagnostics.try_acquire()?;
    let reservation =
        node.diagnostic_buffers.reserve(caller.principal_name(), 2 * LOGS_BYTES_MAX).await?;
    let files = match member == node.name {
        true => collect_local(node).await,
        false => node.call_member(&member, &TOPIC, &(), RESPONSE_TIMEOUT).await,
    };
    let error = files.as_ref().err().cloned();
    let diagnosis = Diagnosis { node: member, files: files.unwrap_or_default(), error };
    reservation.into_response(&diagnosis)
}

/// Collects this node's diagnostics, by file name.
pub(crate) async fn collect_local(
    node: &Arc<NodeState>,
) -> Result<BTreeMap<String, String>, String> {
    let cluster = match cluster::collect_status(node).await {
        Ok(cluster) => serde_json::to_value(&cluster),
        Err(problem) => serde_json::from_str(&problem.to_json("")),
    };
    let cluster = shareable::status(cluster.map_err(|error| error.to_string())?);
    let data_dir = node.diagnostics.data_dir.clone();
    let reports = tokio::task::spawn_blocking(move || {
        (machine::system_report(), machine::disk_report(&data_dir))
    });
    let (machine, disk) = reports.await.map_err(|error| error.to_string())?;
    let checks = health::ready_checks(node).await;
    let checks = checks.into_iter().chain(health::application_check(node));
    let metrics = node.encode_metrics().map(|text| shareable::metrics(&text));
    let files = [
        (OMISSIONS_FILE, OMISSIONS.to_owned()),
        ("node.json", node_json(node)),
        ("cluster.json", to_pretty_json(&cluster)),
        ("ready.txt", shareable::readiness(checks)),
        ("config.toml", node.diagnostics.config.clone()),
        ("metrics.txt", metrics.unwrap_or_else(|_| "cannot encode the metrics\n".to_owned())),
        ("logs.ndjson", node.diagnostics.recent_logs.shareable()),
        ("machine.txt", machine),
        ("disk.txt", disk),
    ];
    Ok(files.into_iter().map(|(name, text)| (name.to_owned(), text)).collect())
}

/// The identity and status of this node.
#[derive(Serialize)]
struct NodeSummary<'a> {
    name: &'a str,
    version: &'a str,
    running_seconds: u64,
    data_dir: &'a Path,
    cluster_id: Option<String>,
    node_id: Option<u64>,
    term: Option<u64>,
    leader: Option<String>,
    revision: Option<u64>,
}

fn node_json(node: &NodeState) -> String {
    let store = node.store.get();
    let status = store.map(|store| store.status());
    to_pretty_json(&NodeSummary {
        name: &node.name,
        version: env!("CARGO_PKG_VERSION"),
        running_seconds: node.diagnostics.started.elapsed().as_secs(),
        data_dir: &node.diagnostics.data_dir,
        cluster_id: store.map(|store| format!("{:032x}", store.identity().cluster_id)),
        node_id: store.map(|store| store.identity().node_id),
        term: status.as_ref().map(|status| status.term),
        leader: status.and_then(|status| status.leader).map(|(_, name)| name),
        revision: store.map(|store| store.revision()),
    })
}

/// Formats `value` as indented JSON, or returns the serialization error as text.
fn to_pretty_json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).unwrap_or_else(|error| error.to_string()) + "\n"
}
