//! The process of a simulated node: its store and its clients.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::command::op::Op;
use hearthdb_state::types::member::Member;
use prometheus::Registry;
use tokio::time::sleep;

use crate::simulation::clients::{self, now};
use crate::simulation::cluster::{Cluster, Name, Workload};
use crate::simulation::operator;
use crate::simulation::rng::random_ms;
use crate::simulation::world::{NODES, run_script_tasks};
use crate::store::RaftStore;
use crate::store::errors::OpenError;
use crate::store::options::StoreOptions;
use crate::store::test_options::test_options;
use crate::transport::socket::tcp::TcpListener;

pub(super) const PORT: u16 = 7000;
/// The key that is written to a second cluster.
pub(super) const SECOND_CLUSTER_KEY: &str = "second-cluster";
/// Delay before a node that has exited starts again.
const RESTART_DELAY: Duration = Duration::from_millis(300);
/// The request timeout of the random clients, which allows for slow disks.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a node looks for the operator's commands.
const COMMAND_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between readiness probes. It is short, so that a brief success is not missed.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);

/// Runs one process of the node. The previous one has ended, with all its tasks.
pub(super) async fn run(name: Name, cluster: Rc<Cluster>) -> turmoil::Result {
    cluster.node(name).has_process = false;
    cluster.check_foreign_files(name);
    if cluster.node(name).exit_reason.is_some() {
        sleep(RESTART_DELAY).await;
    }
    wait_until(|| !cluster.node(name).is_disabled).await;
    cluster.node(name).has_process = true;
    if let Err(Failure { reason, was_open }) = open_and_serve(name, &cluster).await {
        // The path and the cluster IDs differ between two runs of a seed.
        let reason = reason.replace(cluster.data_dir(name).to_str().unwrap(), name);
        let is_id = |word: &str| word.chars().take_while(char::is_ascii_hexdigit).count() == 32;
        let reason = Vec::from_iter(reason.split(' ').filter(|word| !is_id(word))).join(" ");
        cluster.world.record_event(now(), format_args!("{name} exits: {reason}"));
        // On its own disk, only damage to an entry that is not applied yet may stop a member.
        let is_justified =
            cluster.node(name).has_wrong_disk || was_open && reason.contains(".wal at offset");
        if cluster.is_member(name) && !is_justified {
            return Err(format!("{name} failed: {reason}").into());
        }
        cluster.node(name).exit_reason = Some(reason);
    }
    cluster.exited.borrow_mut().insert(name);
    std::future::pending().await
}

/// An exit that the operator did not request.
struct Failure {
    reason: String,
    was_open: bool,
}

async fn open_and_serve(name: Name, cluster: &Cluster) -> Result<(), Failure> {
    let shutdown = || wait_until(|| cluster.node(name).is_disabled);
    let (address, registry) = (format!("0.0.0.0:{}", cluster.node(name).port), Registry::new());
    let listener = TcpListener::bind(&address).await.unwrap();
    let opened = tokio::select! {
        opened = RaftStore::open(configure(name, cluster), listener, &registry) => opened,
        () = shutdown() => return Ok(()),
    };
    cluster.node(name).is_superseded = matches!(opened, Err(OpenError::Superseded { .. }));
    let store =
        Arc::new(opened.map_err(|error| Failure { reason: error.to_string(), was_open: false })?);
    let lost = store.status().lost_entries;
    cluster.world.record_event(now(), format_args!("{name} opened its store; lost: {lost:?}"));
    let result = tokio::select! {
        reason = store.wait_for_failure() => Err(Failure { reason, was_open: true }),
        () = shutdown() => Ok(()),
        never = probe_readiness(name, &store, cluster) => match never {},
        never = run_workload(name, &store, cluster) => match never {},
    };
    store.transfer_leadership().await;
    let closed = store.close(CLOSE_TIMEOUT).await;
    result.and(closed.map_err(|error| Failure { reason: error.to_string(), was_open: true }))
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(COMMAND_INTERVAL).await;
    }
}

/// Runs the checks of `/readyz` while the operator waits for the node.
async fn probe_readiness(name: Name, store: &RaftStore, cluster: &Cluster) -> ! {
    loop {
        wait_until(|| cluster.node(name).is_awaited).await;
        match store.ready_checks().await.into_iter().find_map(|(_, result)| result.err()) {
            Some(reason) => cluster.node(name).last_error = reason,
            None => cluster.node(name).is_awaited = false,
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn run_workload(name: Name, store: &Arc<RaftStore>, cluster: &Cluster) -> ! {
    let is_foreign = store.identity().cluster_id != cluster.node(name).internals.cluster_id;
    if is_foreign && cluster.node(name).has_wrong_disk {
        // A second cluster shares no history with the first. It only needs data to checkpoint.
        loop {
            if let Err(error) = store.write(&Op::put(SECOND_CLUSTER_KEY, "z".repeat(600))).await {
                cluster.node(name).last_error = error.to_string();
            }
            sleep(random_ms(1, 400)).await;
        }
    }
    cluster.world.stores.borrow_mut().insert(name, Arc::downgrade(store));
    cluster.node(name).starts += 1;
    match cluster.workload {
        Workload::Script => run_script_tasks(name, store, &cluster.world).await,
        Workload::Clients { pause_ms_max } => tokio::select! {
            never = clients::run(name, pause_ms_max, store, cluster) => never,
            never = operator::reconfigure(name, store, cluster) => never,
        },
    }
}

/// Returns the options of a node, with the current addresses of the initial members.
fn configure(name: Name, cluster: &Cluster) -> StoreOptions {
    let address = |name| format!("{name}:{}", cluster.node(name).port);
    let mut options = options(name, &cluster.data_dir(name));
    options.peer_advertise = address(name);
    options.initial_cluster =
        cluster.initial_members().into_iter().map(|it| Member::new(it, address(it))).collect();
    if let Workload::Clients { .. } = cluster.workload {
        options.members.auto_promote = false;
        options.data_bytes_max = 1 << 30;
        options.request_timeout = REQUEST_TIMEOUT;
        // One node unloads its state before it loads a snapshot, as a large one does.
        if name == NODES[1] {
            options.second_state_bytes_max = 0;
        }
    }
    options
}

pub(crate) fn options(name: &str, disk: &Path) -> StoreOptions {
    let member = |name: &&str| Member::new(*name, format!("{name}:{PORT}"));
    StoreOptions {
        initial_cluster: NODES.iter().map(member).collect(),
        peer_advertise: format!("{name}:{PORT}"),
        ..test_options(name, disk)
    }
}
