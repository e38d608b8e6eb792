//! Keeps a node from serving the bundled program in place of its cluster's own.
//!
//! The nodes exchange their `compute.local_program_path`, and a record of the cluster's. Each member
//! stores that record, so it outlasts restarts and the members that set it. A node without a path
//! refuses `/local_program` while the record has one, and until it has learned the record. Its
//! readiness is not affected, so the store stays available while the program is changed.
//!
//! **Invariant.** A path from another node is only ever shown. Arguments and variables are not sent.

mod knowledge;

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::response::IntoResponse;
use futures_util::future::join_all;
use hearth::Context;
use hearth::unstable::{Encoding, RaftStore, Topic};
use hearthdb_api::service::BUNDLED_PROGRAM;
use hearthdb_http::endpoint::Endpoint;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::{Code, Problem};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::knowledge::{Knowledge, Report, Role, Stored};

const TOPIC: Topic<Report, Report> =
    Topic::new("nonmember/program", Encoding::JSON, Encoding::JSON);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time between exchanges doubles from the first of these to the second. It begins again after
/// a change, which thus reaches the other members at once.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The maximum while this node has not learned the record.
const UNINFORMED_INTERVAL_MAX: Duration = Duration::from_millis(500);

const UNINFORMED: &str = "no member has told this node yet whether the cluster runs the bundled \
    program. Retry later, or use another node";

/// Its receivers are notified when the record changes, or becomes known.
type Shared = watch::Sender<Knowledge>;

/// Starts the exchange for a node whose program is at `path`, or is the bundled one, and guards the
/// routes of `/local_program` among `endpoints`.
pub(crate) fn start(path: Option<&Path>, context: &Context, endpoints: &mut [Endpoint]) {
    let Some(node) = hearth::unstable::node_state(context) else { return };
    let path = path.map(|path| path.display().to_string());
    let role = if node.store.is_compute_only { Role::ComputeOnly } else { Role::Starting };
    let shared = Shared::new(Knowledge::new(role, path.clone()));
    if path.is_none() {
        let routes = endpoints.iter_mut().filter(|it| it.path == "/local_program");
        routes.for_each(|endpoint| guard(endpoint, shared.clone()));
    }
    let known = shared.subscribe();
    node.hosted.program.get_or_init(|| {
        Box::new(move || match &path {
            Some(path) => (path.clone(), None),
            None => (BUNDLED_PROGRAM.to_owned(), known.borrow().cluster_path().map(refusal)),
        })
    });
    tokio::spawn(run(Arc::downgrade(&node), shared));
}

fn guard(endpoint: &mut Endpoint, shared: Shared) {
    let handler = Arc::clone(&endpoint.handler);
    endpoint.handler = Arc::new(move |request, node| {
        if shared.borrow().permits_bundled() {
            return handler(request, node);
        }
        let (handler, mut known) = (Arc::clone(&handler), shared.subscribe());
        Box::pin(async move {
            let is_decided = |it: &Knowledge| it.is_informed || it.cluster_path().is_some();
            let decided = known.wait_for(is_decided);
            let reason = match timeout(node.timeouts.request_timeout, decided).await {
                Ok(Ok(known)) => known.cluster_path().map(refusal),
                _ => Some(UNINFORMED.to_owned()),
            };
            match reason {
                // As for a stopping node, this code sends clients and load balancers to another one.
                Some(reason) => Problem::new(Code::NoLeader, reason).into_response(),
                None => handler(request, node).await,
            }
        })
    });
}

fn refusal(path: &str) -> String {
    format!(
        "the cluster's local program is {path}, but this node has no compute.local_program_path, so \
         it does not run the bundled one. Copy the compute.local_program_* settings of the other \
         nodes to it, and restart it"
    )
}

fn update(shared: &Shared, change: impl FnOnce(&mut Knowledge)) {
    shared.send_if_modified(|known| {
        let before = (known.stored.clone(), known.is_informed);
        change(known);
        before != (known.stored.clone(), known.is_informed)
    });
}

async fn run(weak: Weak<NodeState>, shared: Shared) {
    let mut changes = shared.subscribe();
    let mut interval = INTERVAL_MIN;
    let mut file = None;
    let mut last_path = None;
    while let Some(node) = weak.upgrade().filter(|node| !node.is_stopping()) {
        changes.mark_unchanged();
        match node.store.get() {
            Some(store) => {
                let file = match &mut file {
                    Some(file) => file,
                    None => file.insert(open(store, &shared).await),
                };
                // The record may have come from a member that is gone already.
                file.save(store, &shared).await;
                let remembered = shared.borrow().cluster_path().map(str::to_owned);
                exchange_as_member(&node, store, &shared, file.is_intact).await;
                // The first exchange may end a program that this process has not logged.
                if shared.borrow().cluster_path().is_none() {
                    last_path = last_path.or(remembered);
                }
            }
            None => ask_members(&node, &shared).await,
        }
        log_change(&shared.borrow(), &mut last_path);
        let max = if shared.borrow().is_informed { INTERVAL_MAX } else { UNINFORMED_INTERVAL_MAX };
        let is_opening = file.is_none() && !node.store.is_compute_only;
        let opening = is_opening.then_some(node);
        let opened = async move { opening?.store().await.ok().map(drop) };
        interval = tokio::select! {
            _ = changes.changed() => INTERVAL_MIN,
            Some(()) = opened => INTERVAL_MIN,
            () = sleep(interval) => max.min(2 * interval),
        };
    }
}

fn log_change(known: &Knowledge, last_path: &mut Option<String>) {
    if known.cluster_path() == last_path.as_deref() {
        return;
    }
    let previous = std::mem::replace(last_path, known.cluster_path().map(str::to_owned));
    match last_path {
        Some(path) if known.is_bundled() => tracing::warn!("{}", refusal(path)),
        Some(path) => tracing::info!(path, "the cluster has its own local program"),
        None => tracing::warn!(
            previous,
            "no node has compute.local_program_path any more, so /local_program runs the bundled program"
        ),
    }
}

/// The state of a member's file.
struct RecordFile {
    contents: Stored,
    /// Whether it was readable, or did not exist.
    is_intact: bool,
    has_warned: bool,
}

/// Reads the file, and begins to respond to the other nodes.
async fn open(store: &RaftStore, shared: &Shared) -> RecordFile {
    let parse = |bytes: Option<Vec<u8>>| -> io::Result<Stored> {
        Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?.unwrap_or_default())
    };
    let read = store.program_record().await.and_then(parse);
    let is_intact = read.is_ok();
    let contents = read.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the record of the cluster's local program");
        Stored::default()
    });
    update(shared, |known| known.open(contents.clone()));
    let shared = shared.clone();
    store.serve_topic(TOPIC, move |report| {
        update(&shared, |known| known.learn(&report));
        std::future::ready(Ok(shared.borrow().report()))
    });
    RecordFile { contents, is_intact, has_warned: false }
}

impl RecordFile {
    /// Writes the file if it is out of date. After a failure, the next exchange tries again.
    async fn save(&mut self, store: &RaftStore, shared: &Shared) {
        let stored = shared.borrow().stored.clone();
        if stored == self.contents {
            return;
        }
        let write = async { store.save_program_record(serde_json::to_vec(&stored)?).await };
        match write.await {
            Ok(()) => (self.contents, self.has_warned) = (stored, false),
            Err(_) if self.has_warned => {}
            Err(error) => {
                self.has_warned = true;
                tracing::warn!(%error, "cannot store the record of the cluster's local program");
            }
        }
    }
}

async fn exchange_as_member(node: &NodeState, store: &RaftStore, shared: &Shared, has_file: bool) {
    let mut others = store.local_members();
    let own = others.extract_if(.., |(id, ..)| *id == store.identity().node_id).count();
    others.retain(|(_, member, _)| !member.reserved);
    let request = shared.borrow().report();
    let queries =
        others.iter().map(|(id, ..)| store.query_member(*id, &TOPIC, &request, RESPONSE_TIMEOUT));
    let responses = join_all(Vec::from_iter(queries)).await;
    let reports = Vec::from_iter(responses.into_iter().flatten());
    update(shared, |known| {
        reports.iter().for_each(|report| known.learn(report));
        // A node that has just joined does not know the members yet.
        if own == 1 && reports.len() == others.len() {
            known.conclude(&reports);
        }
        // Only a node that started without data has an uplink. Any other goes by its file.
        known.is_informed |= has_file && node.uplink.get().is_none();
    });
    // Unlike a query between members, this tells a member of release 0.8.0 from one that is down.
    if !shared.borrow().is_informed {
        let addresses = Vec::from_iter(others.into_iter().map(|(_, member, _)| member.peer));
        ask(node, shared, &addresses).await;
    }
}

/// A joining node asks before it is a member, because the only member may be the one that it replaces.
async fn ask_members(node: &NodeState, shared: &Shared) {
    let Some(uplink) = node.uplink.get() else { return };
    let mut addresses = node.access.follower.as_ref().map_or_default(|it| it.member_addresses());
    addresses.extend(uplink.seeds.iter().cloned());
    addresses.sort_unstable();
    addresses.dedup();
    if node.store.is_compute_only && addresses.is_empty() {
        // It has no cluster.
        update(shared, |known| known.is_informed = true);
    }
    ask(node, shared, &addresses).await;
}

async fn ask(node: &NodeState, shared: &Shared, addresses: &[String]) {
    let Some(uplink) = node.uplink.get() else { return };
    let request = shared.borrow().report();
    let responses = uplink.query(addresses, &TOPIC, &request).await;
    update(shared, |known| {
        // A cluster of release 0.8.0 cannot tell, and must keep working.
        known.is_informed |= !responses.is_empty();
        responses.iter().flatten().for_each(|report| known.learn(report));
    });
}
