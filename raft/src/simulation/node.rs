//! A simulated node: its store and its clients.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hearth_state::types::member::{Member, Role};
use prometheus::Registry;

use crate::membership::reconfiguration::MembershipOptions;
use crate::simulation::world::{NODES, World, run_script_tasks};
use crate::simulation::{clients, faulty_clients};
use crate::store::Store;
use crate::store::errors::OpenError;
use crate::store::options::StoreOptions;
use crate::transport::socket::tcp::TcpListener;

pub(super) const PORT: u16 = 7000;
/// Delay before a node retries a failed start.
const RESTART_DELAY: Duration = Duration::from_millis(300);

/// Runs a node until it loses power.
pub(super) async fn run(name: &'static str, disk: PathBuf, world: Rc<World>) -> turmoil::Result {
    loop {
        let listener = TcpListener::bind(&format!("0.0.0.0:{PORT}")).await?;
        match Store::open(options(name, &disk), listener, &Registry::new()).await {
            Ok(store) => {
                let store = Arc::new(store);
                world.record_event(clients::now(), format_args!("{name} opened its store"));
                world.stores.borrow_mut().insert(name, Arc::downgrade(&store));
                tokio::select! {
                    reason = store.wait_for_failure() => {
                        world.report_violation(format!("{name} failed: {reason}"))
                    },
                    never = run_workload(name, &store, &world) => match never {},
                }
            }
            Err(error @ (OpenError::Corrupt(_) | OpenError::LostEntries { .. })) => {
                world.report_violation(format!("{name} failed to start: {error}"))
            }
            Err(error) => {
                world.record_event(clients::now(), format_args!("{name} failed to start: {error}"))
            }
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

async fn run_workload(name: &'static str, store: &Arc<Store>, world: &World) -> Infallible {
    if world.is_scripted {
        run_script_tasks(name, store, world).await
    } else {
        futures_util::future::join(
            clients::run(name, store, world),
            faulty_clients::run(name, store, world),
        )
        .await
        .0
    }
}

pub(crate) fn options(name: &str, disk: &Path) -> StoreOptions {
    StoreOptions {
        name: name.to_owned(),
        data_dir: disk.to_owned(),
        initial_cluster: NODES
            .iter()
            .map(|name| Member::new(*name, format!("{name}:{PORT}")))
            .collect(),
        peer_advertise: format!("{name}:{PORT}"),
        bootstrap: Default::default(),
        peer_security: None,
        join: Vec::new(),
        replace: None,
        members: MembershipOptions {
            role: Role::Voter,
            auto_promote: true,
            promote_lag_entries: 100,
            remove_dead_after: None,
        },
        http_advertise: format!("{name}:80"),
        heartbeat_interval: Duration::from_millis(100),
        election_timeout_min: Duration::from_millis(300),
        election_timeout_max: Duration::from_millis(600),
        request_timeout: Duration::from_secs(2),
        data_bytes_max: 1 << 20,
        memory_bytes_max: 1 << 30,
        disk_free_min: 0,
        stall_timeout: Duration::from_secs(2),
        proposals_max: 1000,
        // Checkpoint often enough that restarted nodes find the leader's log purged.
        checkpoint_commands: 100,
        checkpoint_bytes: 8 << 20,
        checkpoint_interval: Duration::from_secs(5),
        log_keep_bytes: 8 << 10,
        log_catch_up_bytes: 1 << 20,
        idempotency_window: Duration::from_secs(600),
        idempotency_bytes_max: 1 << 20,
        idempotency_keys_max: 100_000,
        verify_interval: Duration::ZERO,
        // Small enough that values are read from their files.
        cache_bytes: 4 << 10,
        scrub_interval: Duration::from_secs(5),
        // Compact several times during a simulation, so that value files are collected.
        history_retention: Duration::from_secs(5),
        history_bytes_max: 1 << 20,
        tracer: None,
    }
}
