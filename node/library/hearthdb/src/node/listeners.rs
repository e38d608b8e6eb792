//! The sockets of Hearth's own APIs and of the peers.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hearthdb_http::endpoint::Endpoint;
use hearthdb_http::router;
use hearthdb_server::connections::bind::bind;
use hearthdb_server::connections::listener::ConnectionLimit;
use hearthdb_server::connections::{ApiSurface, Server, Service, listener};
use hearthdb_server::limits::ADMIN_CONNECTIONS_MAX;
use hearthdb_server::security::Security;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::config::options::NodeOptions;
use crate::context::Context;
use crate::node::hosting::Application;

/// Maximum time to wait for another process to release the data directory. A killed process
/// releases it only after freeing its memory, which may be many GiB.
const DATA_DIR_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The sockets on which a node serves clients.
pub(super) struct ClientListeners {
    pub(super) http: TcpListener,
    admin: Option<TcpListener>,
    #[cfg_attr(not(feature = "etcd"), allow(dead_code, reason = "the settings are ignored"))]
    etcd: [Option<TcpListener>; 2],
}

/// Waits for the data directory to be released, and binds the client sockets and the peer socket.
pub(super) async fn bind_listeners(
    options: &NodeOptions,
) -> anyhow::Result<(ClientListeners, Option<TcpListener>)> {
    if !options.is_compute_only {
        hearthdb_storage::disk::data_dir::wait_for_data_dir(
            &options.store.data_dir,
            DATA_DIR_RELEASE_TIMEOUT,
        )
        .await;
    }
    let http = bind("http_listen", &options.http_listen).await?;
    let bind_if_set = async |key, address: Option<&String>| match address {
        Some(address) => bind(key, address).await.map(Some),
        None => Ok(None),
    };
    let peer = (!options.is_compute_only).then_some(&options.peer_listen);
    let peer = bind_if_set("peer_listen", peer).await?;
    let admin = bind_if_set("http.admin_listen", options.admin_listen.as_ref()).await?;
    let etcd = bind_if_set("etcd.listen", options.etcd.as_ref().map(|it| &it.listen)).await?;
    let metrics = bind_if_set("etcd.metrics_listen", options.metrics_listen.as_ref()).await?;
    Ok((ClientListeners { http, admin, etcd: [etcd, metrics] }, peer))
}

/// Serves each API on its listener until `stopped` becomes true, and returns the listeners' tasks.
pub(super) fn serve_clients(
    listeners: ClientListeners,
    context: &Context,
    endpoints: &[Endpoint],
    application: &Application,
    options: &NodeOptions,
    security: &Security,
    stopped: &watch::Receiver<bool>,
) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let node = &context.state().context("the node has stopped")?;
    let scheduler = &context.scheduler;
    let serve_with = |https, listener: TcpListener, service: Service, limit: ConnectionLimit| {
        let server = Server::new(
            Arc::clone(node),
            Arc::clone(scheduler),
            options.request_limits,
            options.trust.clone(),
            https,
            listener.local_addr()?.ip(),
            service,
        );
        anyhow::Ok(listener::spawn(listener, server, limit, stopped.clone()))
    };
    let serve =
        |listener, service, limit| serve_with(security.https.clone(), listener, service, limit);
    // Both client APIs share one limit, and therefore one budget of file descriptors.
    let client_limit = ConnectionLimit::new(options.connections_max);
    let surface = match listeners.admin {
        Some(_) => ApiSurface::ClientOnly,
        None => ApiSurface::Full,
    };
    let service = |shared, surface| {
        router::service(node, endpoints, shared, surface, &options.trust.cors_origins)
    };
    let mut tasks = {
        // The application's code must not run on the threads of consensus.
        let shared = application.shared_router.clone();
        let _runtime = shared.is_some().then(|| node.hosted.runtime.enter());
        vec![serve(listeners.http, service(shared, surface)?, client_limit.clone())?]
    };
    let admin_service =
        listeners.admin.as_ref().map(|_| service(None, ApiSurface::Full)).transpose()?;
    #[cfg(feature = "etcd")]
    let admin_service = {
        let ([listener, metrics], mut admin_service) = (listeners.etcd, admin_service);
        if let Some(listener) = listener {
            let etcd = start_etcd(node, scheduler, &listener, options, security, stopped)?;
            tasks.push(serve(listener, etcd.service(surface), client_limit.clone())?);
            admin_service = admin_service.map(|service| etcd.extend(service));
        }
        if let Some(listener) = metrics {
            tasks.push(serve_with(
                None,
                listener,
                hearthdb_etcd::server::probe_service(),
                client_limit,
            )?);
        }
        admin_service
    };
    if let Some((listener, service)) = listeners.admin.zip(admin_service) {
        tasks.push(serve(listener, service, ConnectionLimit::new(ADMIN_CONNECTIONS_MAX))?);
    }
    Ok(tasks)
}

#[cfg(feature = "etcd")]
fn start_etcd(
    node: &Arc<hearthdb_server::request::node_state::NodeState>,
    scheduler: &Arc<hearthdb_server::transactions::scheduler::Scheduler>,
    listener: &TcpListener,
    options: &NodeOptions,
    security: &Security,
    stopped: &watch::Receiver<bool>,
) -> anyhow::Result<Arc<hearthdb_etcd::server::Server>> {
    use hearthdb_etcd::call::{ListenerState, Permits};
    use hearthdb_etcd::leader::LeaderMonitor;

    let etcd = options.etcd.as_ref().context("etcd.listen is not set")?;
    let address = listener.local_addr()?.to_string();
    let scheme = security.https.as_ref().map_or("http", |_| "https");
    let url = format!("{scheme}://{}", etcd.advertise.as_ref().unwrap_or(&address));
    tracing::info!(address, url, "the etcd API is enabled");
    node.etcd_url.get_or_init(|| url);
    let state = ListenerState {
        progress_notify_interval: etcd.progress_notify_interval,
        allows_lossy_snapshots: etcd.allows_lossy_snapshots,
        body_timeout: options.request_limits.body_timeout,
        write_timeout: options.request_limits.write_timeout,
        peer_scheme: security.files.peers.as_ref().map_or("http", |_| "https"),
        leader: LeaderMonitor::new(options.etcd_limits, options.store.election_timeout_max),
        scheduler: Arc::clone(scheduler),
        stopped: stopped.clone(),
        member_urls: parking_lot::Mutex::default(),
        permits: Permits::default(),
    };
    Ok(hearthdb_etcd::server::start(node, state))
}
