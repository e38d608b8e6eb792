//! Opens the store of a starting node.

use std::collections::BTreeSet;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::HeaderValue;
use hearthdb_http::routes;
use hearthdb_raft::{RaftStore, RestorePolicy, StoreOptions};
use hearthdb_server::request::admission::AdmissionGate;
use hearthdb_server::request::health;
use hearthdb_server::request::node_state::{ETCD_LIMITS_TOPIC, NodeState};
use hearthdb_server::security::Security;
use hearthdb_server::status::backups::{DOWNLOAD_TOPIC, REPORT_TOPIC};
use hearthdb_server::status::jobs::wall_clock_ms;
use hearthdb_server::status::{search_indexes, table_scans, unready};
use hearthdb_server::transactions::scheduler::Scheduler;
use hearthdb_storage::disk::data_dir::stored_name;
use prometheus::{IntGauge, Opts};
use tokio::net::TcpListener;

use crate::backups;
use crate::config::options::NodeOptions;
use crate::jobs::{leader_clock, members};
use crate::node::recovery::bootstrap::has_backups;
use crate::node::recovery::restore::restore_at_startup;

const STARTING: &str = "the node is starting";

/// Restores a backup or rejoins the cluster if the options say so, and opens the store.
pub(super) async fn open_store(
    options: &NodeOptions,
    http_address: SocketAddr,
    security: &Security,
    state: &NodeState,
    notify: fn(&str),
    peer_listener: TcpListener,
) -> anyhow::Result<RaftStore> {
    let http_advertise = options.http_advertise.clone();
    let mut store_options = StoreOptions {
        http_advertise: http_advertise.unwrap_or_else(|| http_address.to_string()),
        peer_security: security.peers.clone(),
        tracer: state.tracer.clone(),
        ..options.store.clone()
    };
    store_options.bootstrap.wait_reason = state.store.wait_reason.clone();
    // A node without a cluster may wait indefinitely for other nodes, or for the operator's next
    // command.
    let is_empty = matches!(stored_name(&store_options.data_dir), Ok(None));
    if !options.rejoin && is_empty {
        notify("READY=1\nSTATUS=waiting to bootstrap or join a cluster");
    }
    if let Some(location) = &options.earlier_backups
        && is_empty
        && store_options.may_bootstrap()
        && has_backups(location).await
    {
        store_options.bootstrap.backups = Some(location.to_string());
    }
    if let Some(backup) = &options.bootstrap_backup
        && RaftStore::wait_until_ready_to_bootstrap(&store_options, &peer_listener).await?
    {
        let pauses_queues = options.bootstrap_pauses_queues;
        let policy = RestorePolicy { pauses_queues, ..RestorePolicy::default() };
        restore_at_startup(backup, policy, &store_options).await?;
    }
    if options.rejoin {
        hearthdb_raft::rejoin(&store_options).await?;
    } else if options.rejoin_if_removed {
        hearthdb_raft::rejoin_if_removed(&store_options).await?;
    }
    Ok(RaftStore::open(store_options, peer_listener, &state.registry).await?)
}

/// Makes the open store available to requests and to the other members, and reports readiness.
pub(super) fn publish_store(
    node: &Arc<NodeState>,
    scheduler: Arc<Scheduler>,
    store: &Arc<RaftStore>,
    options: &NodeOptions,
    notify: fn(&str),
) -> anyhow::Result<()> {
    let cluster_id = format!("{:032x}", store.identity().cluster_id);
    let info =
        Opts::new("hearth_cluster_info", "Always 1. The label is the ID of this node's cluster.");
    let info = IntGauge::with_opts(info.const_label("cluster_id", &cluster_id))?;
    info.set(1);
    node.registry.register(Box::new(info))?;
    // Leak the ID: every response clones the header value, which is free only if it is static.
    node.cluster_id.get_or_init(|| HeaderValue::from_static(cluster_id.clone().leak()));
    node.backups.load(store);
    node.store.set(AdmissionGate::new(Arc::clone(store), options.admission))?;
    let etcd_limits = options.etcd_limits;
    store.serve_topic(ETCD_LIMITS_TOPIC, move |()| ready(Ok(etcd_limits)));
    scheduler.serve_members(store);
    routes::serve_members(node, store.topics());
    serve_reports(node, store);
    serve_backup_topics(node, store);
    tracing::info!(cluster_id, node_id = store.identity().node_id, "the store is open");
    notify(&format!("READY=1\nSTATUS=member of cluster {cluster_id}"));
    Ok(())
}

/// Responds to the members' queries about this node and its application.
fn serve_reports(node: &Arc<NodeState>, store: &RaftStore) {
    store.serve_topic(leader_clock::TOPIC, |()| ready(Ok(wall_clock_ms())));
    node.serve(store, health::READINESS_TOPIC, async |node, ()| {
        Ok(health::readiness(&node).await.into())
    });
    node.serve(store, unready::TOPIC, async |node, ()| {
        Ok(members::local_report(&node, node.store.get().ok_or(STARTING)?))
    });
    node.serve(store, search_indexes::TOPIC, async |node, ()| {
        Ok(node.hosted.search_indexes.list())
    });
    node.serve(store, table_scans::TOPIC, async |node, ()| Ok(node.hosted.table_scans.list()));
    node.serve(store, table_scans::STALE_TOPIC, async |node, ()| {
        Ok(node.hosted.table_scans.is_stale())
    });
    node.serve(store, table_scans::DECLARED_TOPIC, async |node, ()| {
        // The setup may declare more.
        if health::setup_check(&node).is_some() {
            return Err("the application has not started".into());
        }
        let tables = node.hosted.tables.read();
        let prefixes = BTreeSet::from_iter(tables.iter().map(|table| table.prefix.clone()));
        Ok(Vec::from_iter(prefixes))
    });
}

fn serve_backup_topics(node: &Arc<NodeState>, store: &RaftStore) {
    node.serve(store, REPORT_TOPIC, async |node, ()| Ok(*node.backups.report.lock()));
    node.serve(store, backups::TOPIC, async |node, ()| match node.backups.interval {
        Some(_) => Ok(backups::unavailable_reason(node.store.get().ok_or(STARTING)?).into()),
        None => Ok("it has no backup schedule".into()),
    });
    node.serve(store, DOWNLOAD_TOPIC, async |node, ()| {
        node.backups.record_download(node.store.get().ok_or(STARTING)?).await;
        Ok(())
    });
}
