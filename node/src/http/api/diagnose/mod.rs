//! `/v1/diagnose`: all that one member can say of itself, for whoever looks for a fault from afar.

mod machine;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use bytes::Bytes;
use hearth_monitoring::logs::recent::Wanted;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::api::{cluster, health, metrics};
use crate::http::app::App;
use crate::http::format::Format;
use crate::http::openapi::errors;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::Parameters;

/// The topic under which members ask each other for a diagnosis.
pub(crate) const TOPIC: &str = "diagnosis";
/// How long a member may take to look at itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of log lines; with the rest it stays far below what one answer of a member may have.
const LOGS_BYTES_MAX: usize = 8 * 1024 * 1024;

errors!(DiagnoseErrors: InvalidParameter, Overloaded);

/// What a member says of itself.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Diagnosis {
    /// The member.
    node: String,
    /// Texts by file name: `node.json`, `cluster.json` (the cluster as this member sees it), `ready.txt`, `config.toml`
    /// (without secrets), `metrics.txt`, `logs.ndjson`, `machine.txt` and `disk.txt`. A later version may add to them.
    files: BTreeMap<String, String>,
    /// Why the member said nothing; null when it did.
    error: Option<String>,
}

/// Diagnose a member
///
/// Status, configuration without secrets, metrics, the newest log lines, and what its machine and disk are like. Any node
/// answers for any member: one that cannot be reached has an `error` in place of `files`.
#[utoipa::path(
    get, path = "/v1/diagnose", tag = "cluster", operation_id = "diagnose",
    params(("node" = Option<String>, Query, description = "The member, by name; without it, the node that answers")),
    responses((status = 200, description = "What it says", body = Diagnosis), DiagnoseErrors),
)]
pub(crate) async fn diagnose(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let app = &caller.app;
    let given = Parameters::of(&uri, &["node"])?;
    let node = app.chosen_member(&given)?.unwrap_or_else(|| app.name.clone());
    let _place = app.insight.enter()?;
    let reservation = app.diagnostic_buffers.reserve(caller.name(), 2 * LOGS_BYTES_MAX).await?;
    let answer = match node == app.name {
        true => answer(app).await,
        false => app.ask_member(&node, TOPIC, Bytes::new(), ANSWER_TIMEOUT).await,
    };
    let files = answer.and_then(|answer| {
        serde_json::from_slice(&answer).map_err(|error| format!("its answer makes no sense: {error}"))
    });
    let diagnosis = match files {
        Ok(files) => Diagnosis { node, files, error: None },
        Err(error) => Diagnosis { node, files: BTreeMap::new(), error: Some(error) },
    };
    reservation.into_response(&diagnosis, Format::Json)
}

/// This node's files, as members give them to each other: a JSON object of texts by name.
pub(crate) async fn answer(app: &Arc<App>) -> Result<Bytes, String> {
    let uri = Uri::from_static("/v1/cluster");
    let cluster = match cluster::status(State(Arc::clone(app)), uri).await {
        Ok(Json(cluster)) => pretty(&cluster),
        Err(problem) => problem.json(""),
    };
    let data_dir = app.insight.data_dir.clone();
    let looked = tokio::task::spawn_blocking(move || (machine::facts(), machine::disk(&data_dir)));
    let (machine, disk) = looked.await.map_err(|error| error.to_string())?;
    let newest = Wanted {
        after: None,
        level: tracing::Level::TRACE,
        since: None,
        request_id: None,
        lines_max: usize::MAX,
        bytes_max: LOGS_BYTES_MAX,
    };
    let files = BTreeMap::from([
        ("node.json", node(app)),
        ("cluster.json", cluster),
        ("ready.txt", health::readiness(app).await),
        ("config.toml", app.insight.config.clone()),
        ("metrics.txt", metrics::all(app).unwrap_or_else(|error| error.to_string())),
        ("logs.ndjson", app.insight.recent.select(&newest).lines),
        ("machine.txt", machine),
        ("disk.txt", disk),
    ]);
    serde_json::to_vec(&files).map(Into::into).map_err(|error| error.to_string())
}

/// Who this is and how it stands.
#[derive(Serialize)]
struct Node<'a> {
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

fn node(app: &App) -> String {
    let store = app.store.get();
    let status = store.map(|store| store.status());
    pretty(&Node {
        name: &app.name,
        version: env!("CARGO_PKG_VERSION"),
        running_seconds: app.insight.begun.elapsed().as_secs(),
        data_dir: &app.insight.data_dir,
        cluster_id: store.map(|store| format!("{:032x}", store.identity().cluster_id)),
        node_id: store.map(|store| store.identity().node_id),
        term: status.as_ref().map(|status| status.term),
        leader: status.and_then(|status| status.leader).map(|(_, name)| name),
        revision: store.map(|store| store.revision()),
    })
}

/// For people, or what is wrong with it.
fn pretty(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).unwrap_or_else(|error| error.to_string()) + "\n"
}
