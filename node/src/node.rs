//! The life of a node: bind, serve, open the store, run, stop.

use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context;
use axum::http::HeaderValue;
use hearth_monitoring::logs::{self, LogError};
use hearth_monitoring::registry;
use hearth_monitoring::traces::Tracer;
use hearth_raft::{Store, StoreOptions, stored_name};
use prometheus::{IntGauge, Opts};
use sd_notify::NotifyState;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::backups::location::{BackupDirectory, BackupLocation};
use crate::backups::{self, BackupMetrics, Schedule};
use crate::compute::endpoints::Compute;
use crate::config::options::NodeOptions;
use crate::http::app::access::Access;
use crate::http::app::admission::Gate;
use crate::http::app::insight::Insight;
use crate::http::app::streams::Streams;
use crate::http::app::{App, Measures, Times};
use crate::http::edge::{Edge, Surface, listener};
use crate::http::endpoints;
use crate::limits::ADMIN_CONNECTIONS_MAX;
use crate::security::{Security, SecurityMetrics};
use crate::{allocator, config, descriptors, recovery};

/// How long another process may still have the data directory. One that was killed gives everything back only after
/// its memory, of which it may have had many gibibytes.
const RELEASED_MAX: Duration = Duration::from_secs(10);
/// How long an address may still be in use. A node that is killed while it starts a local program leaves a child
/// behind that holds all that the node had open, until its own program begins; and a supervisor is quick.
const IN_USE_MAX: Duration = Duration::from_millis(500);
const IN_USE_PAUSE: Duration = Duration::from_millis(5);
/// Connections that may wait to be accepted. Who comes when as many do tries again only after a second. The kernel has a
/// bound of its own (`net.core.somaxconn`, 4,096).
const BACKLOG: u32 = 4096;
/// The exit code after a SIGINT that does not wait: as shells show a process that the signal has ended.
const EXIT_INTERRUPTED: libc::c_int = 128 + libc::SIGINT;

/// Refuses what [`run`] would refuse at once, in the same words, and changes nothing. Addresses and a data directory
/// that are in use are fine: the node itself may be running.
///
/// # Errors
/// As [`run`].
pub fn check(options: &NodeOptions) -> anyhow::Result<()> {
    descriptors::check(options)?;
    let admin = options.admin_listen.iter().map(|address| ("http.admin_listen", address));
    let addresses = [("http_listen", &options.http_listen), ("peer_listen", &options.peer_listen)];
    for (key, address) in addresses.into_iter().chain(admin) {
        match std::net::TcpListener::bind(address) {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                return Err(error).with_context(|| format!("{key} {address}"));
            }
            _ => {}
        }
    }
    if let Some(path) = &options.log.dir {
        hearth_raft::writable(path).map_err(|source| LogError::Dir { path: path.clone(), source })?;
    }
    backup_directory(options)?;
    Security::load(&options.security)?;
    Ok(Store::check(&options.store)?)
}

/// Runs a node until it is told to stop, or cannot go on.
///
/// Success after SIGTERM or SIGINT; failure when the store fails while the node runs. A SIGINT while it stops ends
/// the process at once.
///
/// # Errors
/// What keeps the node from starting, as one line that names the key to change. Nothing is changed
/// on disk then.
pub async fn run(mut options: NodeOptions) -> anyhow::Result<ExitCode> {
    // First: a node that starts is not ended by them either, and the first process of a container is never told again.
    survive_signals()?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let log_guard = logs::init(&options.log)?;
    descriptors::share_out(&mut options)?;
    let registry = registry::registry(env!("CARGO_PKG_VERSION"), &options.name)?;
    log_guard.register(&registry)?;
    for doubt in options.doubts() {
        tracing::warn!("{doubt}");
    }
    if let Some(missing) = options.lock_file.as_ref().filter(|file| !file.exists()) {
        tracing::info!("/local_program takes three seconds until there is a file {}", missing.display());
    }
    config::metrics::register(&options, &registry)?;
    allocator::register(&registry)?;
    let backup_metrics = BackupMetrics::register(&registry)?;
    let security = Arc::new(Security::load(&options.security)?);
    let security_metrics = SecurityMetrics::register(&registry)?;

    if let Some(dir) = &options.log.dir {
        keep_logs_private(dir)?;
    }
    let backup_directory = backup_directory(&options)?;
    tokio::select! {
        () = hearth_raft::data_dir_released(&options.store.data_dir, RELEASED_MAX) => {}
        () = told_to_stop(&mut interrupt, &mut terminate) => return Ok(ExitCode::SUCCESS),
    }
    let http_listener = bind("http_listen", &options.http_listen).await?;
    let peer_listener = bind("peer_listen", &options.peer_listen).await?;
    let admin_listener = match &options.admin_listen {
        Some(address) => Some(bind("http.admin_listen", address).await?),
        None => None,
    };
    let http_address = http_listener.local_addr()?;
    let (stop_max, data_dir) = (options.stop_max(), options.store.data_dir.clone());
    let compute = Compute::new(&options.cpu, options.local_program, &registry)?;
    let streams = Streams::register(options.streams, &registry)?;
    let insight = Insight::new(log_guard.recent(), options.shown, data_dir, options.log_readers_max);
    let access = match security.asks_clients() {
        true => Some(Access::new(security.tokens.clone(), &registry)?),
        false => None,
    };
    let times = Times { request_timeout: options.store.request_timeout, slow_request: options.slow_request };
    let tracer = options.traces.map(|traces| Tracer::new(&traces, &registry)).transpose()?;
    let measures = Measures { registry: registry.clone(), tracer: tracer.clone() };
    let app = App::new(options.name, access, compute, streams, insight, measures, times)?;

    let (stop, stopped) = watch::channel(false);
    let serve = |listener: TcpListener, surface: Surface, connections_max: usize| {
        let (trust, https, ip) = (options.trust.clone(), security.https.clone(), listener.local_addr()?.ip());
        let edge = Edge::new(Arc::clone(&app), options.requests, trust, https, ip, surface)?;
        anyhow::Ok(tokio::spawn(listener::serve(listener, edge, connections_max, stopped.clone())))
    };
    let surface = if admin_listener.is_some() { Surface::Clients } else { Surface::Whole };
    let serving = serve(http_listener, surface, options.connections_max)?;
    let serve_admin = |listener| serve(listener, Surface::Whole, ADMIN_CONNECTIONS_MAX);
    let serving_admin = admin_listener.map(serve_admin).transpose()?;
    tokio::spawn(Arc::clone(&security).keep(security_metrics, signal(SignalKind::hangup())?));
    tracing::info!(version = env!("CARGO_PKG_VERSION"), http = %http_address, "hearthd is starting");

    let http_advertise = options.http_advertise.unwrap_or_else(|| http_address.to_string());
    let store_options = StoreOptions {
        http_advertise,
        peer_security: security.peers.clone(),
        tracer: tracer.clone(),
        ..options.store
    };
    // A node without a cluster may wait indefinitely for other nodes, or for the operator's next command.
    if !options.rejoin && matches!(stored_name(&store_options.data_dir), Ok(None)) {
        notify(&[NotifyState::Ready, NotifyState::Status("waiting to bootstrap or join a cluster")]);
    }
    let opening = async {
        if let Some(backup) = &options.bootstrap_backup
            && Store::await_bootstrap(&store_options, &peer_listener).await?
        {
            recovery::restore_at_startup(backup, &store_options).await?;
        }
        if options.rejoin {
            hearth_raft::rejoin(&store_options).await?;
        }
        anyhow::Ok(Store::open(store_options, peer_listener, &registry).await?)
    };
    let store = tokio::select! {
        opened = opening => Arc::new(opened?),
        () = told_to_stop(&mut interrupt, &mut terminate) => {
            end_at_interrupt();
            return Ok(ExitCode::SUCCESS);
        }
    };
    let cluster_id = format!("{:032x}", store.identity().cluster_id);
    let info = Opts::new("hearth_cluster_info", "Always 1. The label is the ID of this node's cluster.");
    let info = IntGauge::with_opts(info.const_label("cluster_id", &cluster_id))?;
    info.set(1);
    registry.register(Box::new(info))?;
    // Every response clones it, which is free only for a static value. It lives as long as the process.
    app.cluster_id.get_or_init(|| HeaderValue::from_static(cluster_id.clone().leak()));
    app.store.set(Gate::new(Arc::clone(&store), options.admission))?;
    // The store must not keep itself open.
    let answering = Arc::downgrade(&app);
    store.answer_members(move |topic, question| {
        let app = answering.upgrade();
        async move { endpoints::answer_member(&app.ok_or("it stops")?, &topic, &question).await }
    });
    tracing::info!(cluster_id, node_id = store.identity().node_id, "the store is open");
    notify(&[NotifyState::Ready, NotifyState::Status(&format!("member of cluster {cluster_id}"))]);
    allocator::started();
    let backups = options.backups.zip(backup_directory).map(|(schedule, directory)| {
        tokio::spawn(backups::keep(schedule, directory, Arc::clone(&store), backup_metrics))
    });

    let (code, delay) = tokio::select! {
        () = told_to_stop(&mut interrupt, &mut terminate) => (ExitCode::SUCCESS, options.stop_delay),
        reason = store.failed() => {
            tracing::error!(reason, "the store failed; this node stops");
            (ExitCode::FAILURE, Duration::ZERO)
        }
    };
    end_at_interrupt();
    notify(&[NotifyState::Stopping]);
    app.stopping.store(true, Ordering::Relaxed);
    tracing::info!(?stop_max, "stopping");
    backups.inspect(JoinHandle::abort);
    // `/readyz` fails already, and each connection is closed behind its next answer.
    tokio::time::sleep(delay).await;
    stop.send_replace(true);
    // They would not end by themselves, and resume elsewhere.
    store.end_watchers();
    store.hand_over().await;
    let serving = async {
        drop(serving.await);
        if let Some(serving) = serving_admin {
            drop(serving.await);
        }
    };
    if tokio::time::timeout(options.stop_timeout, serving).await.is_err() {
        tracing::warn!("requests are still in progress after stop_timeout; they are cut off");
    }
    if let Err(error) = store.close(options.stop_timeout).await {
        tracing::error!(%error, "this process ends without closing the store; the next start takes what is in the log");
        // What is written so far, then the end: to drop the store, or the runtime, waits for the disk too.
        drop(log_guard);
        std::process::exit(1);
    }
    if let Some(tracer) = tracer {
        // What it cannot send by then is lost: nobody should wait for a collector.
        drop(tokio::task::spawn_blocking(move || tracer.close()).await);
    }
    tracing::info!("stopped");
    Ok(code)
}

/// Reports the node's state to systemd, if it runs under systemd.
fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}

/// Returns the directory for scheduled backups, if any. An unreachable S3 server does not prevent startup.
fn backup_directory(options: &NodeOptions) -> anyhow::Result<Option<BackupDirectory>> {
    let Some(Schedule { directory, .. }) = &options.backups else { return Ok(None) };
    if let BackupLocation::Path(path) = directory {
        hearth_raft::writable(path).with_context(|| format!("backup.directory {directory}"))?;
    }
    directory.directory().map(Some).context("backup.directory")
}

/// Closes the directory of the logs to other users, unless there is something else in it, as in `/var/log`.
fn keep_logs_private(dir: &Path) -> io::Result<()> {
    let is_own = |name: &OsStr| name.as_encoded_bytes().starts_with(b"hearthd.");
    for entry in std::fs::read_dir(dir)? {
        if !is_own(&entry?.file_name()) {
            return Ok(());
        }
    }
    hearth_raft::keep_private(dir)
}

/// Has signals that ask for nothing here change nothing; by default they end a process.
fn survive_signals() -> io::Result<()> {
    let harmless = [
        // The terminal has gone, or somebody expects that files are read anew.
        SignalKind::hangup(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
        // A limit on the size of files (`ulimit -f`) is an error of the write that meets it, as a full disk is.
        SignalKind::from_raw(libc::SIGXFSZ),
    ];
    // What is heard of once never has its default effect again.
    harmless.into_iter().try_for_each(|kind| signal(kind).map(drop))
}

/// Waits for SIGINT or SIGTERM.
async fn told_to_stop(interrupt: &mut Signal, terminate: &mut Signal) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// From here on SIGINT ends the process, whatever it waits for: whoever presses Ctrl-C twice means it.
fn end_at_interrupt() {
    extern "C" fn end(_: libc::c_int) {
        #[allow(unsafe_code, reason = "nothing safe may be called by a signal handler")]
        // SAFETY: it is async-signal-safe. Nothing has to be put in order: what is acknowledged is on disk.
        unsafe {
            libc::_exit(EXIT_INTERRUPTED)
        }
    }
    #[allow(unsafe_code, reason = "tokio does not give a signal back")]
    // SAFETY: `end` may run at any moment. It is not the default action, which the kernel keeps from the first
    // process of a container.
    unsafe {
        libc::signal(libc::SIGINT, end as extern "C" fn(libc::c_int) as libc::sighandler_t);
    }
}

/// Listens on `address`, the value of `key`. Waits a moment while it is in use, see [`IN_USE_MAX`].
async fn bind(key: &str, address: &str) -> anyhow::Result<TcpListener> {
    let deadline = Instant::now() + IN_USE_MAX;
    loop {
        match listen(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                tokio::time::sleep(IN_USE_PAUSE).await;
            }
            bound => return bound.with_context(|| format!("{key} {address}")),
        }
    }
}

/// Listens on the first address that `address` stands for and that can be had.
async fn listen(address: &str) -> io::Result<TcpListener> {
    let mut result = Err(io::Error::new(io::ErrorKind::InvalidInput, "the name has no address"));
    for address in tokio::net::lookup_host(address).await? {
        result = listen_on(address);
        if result.is_ok() {
            break;
        }
    }
    result
}

fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // As the standard library does: a node that is back at once gets the address of its former life.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
