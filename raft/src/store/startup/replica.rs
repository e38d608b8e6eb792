//! Loads and repairs a member's data, and starts Raft on it.

use std::path::Path;
use std::sync::Arc;

use hearthdb_io::storage_error::is_corruption;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::disk::data_dir::{
    BOOT_CLOCK_FILE, CLOCK_FILE, IDENTITY_FILE, QUARANTINE_FILE,
};
use hearthdb_storage::log::LogStore;
use hearthdb_storage::quarantine;
use hearthdb_storage::quarantine::Divergence;
use prometheus::Registry;

use crate::clock::anchor::ClockAnchor;
use crate::clock::cluster_clock::Clock;
use crate::consensus::election_gate::{ElectionBlocker, ElectionGate};
use crate::consensus::network::NetworkFactory;
use crate::consensus::state_machine::{Raft, StateHandle, StateMachine};
use crate::membership::bootstrap::admission::rewrite_first_entry;
use crate::store::errors::{OpenError, to_open_error};
use crate::store::options::StoreOptions;
use crate::store::startup::checkpoint_repair::CheckpointLoader;
use crate::store::startup::identity::LocalNode;
use crate::store::startup::metrics::Metrics;
use crate::store::startup::storage;
use crate::transport::peers::Peers;
use crate::transport::socket::tcp::TcpListener;

/// The contents of a member's data directory.
pub(super) struct StoredData {
    log: LogStore,
    checkpoints: Arc<Checkpoints>,
    /// The state at the checkpoint.
    view: Option<View>,
    clock: Clock,
    /// The cause of a quarantine from before the restart.
    divergence: Option<Divergence>,
}

impl StoredData {
    /// Loads the data. With a corrupt checkpoint, waits until another member has supplied its own.
    pub(super) async fn load(
        options: &StoreOptions,
        node: &LocalNode,
        listener: &TcpListener,
        metrics: &Metrics,
        registry: &Registry,
    ) -> Result<Self, OpenError> {
        let (mut log, is_salvaged) = storage::load_log(node.data_dir.path(), registry).await?;
        let (checkpoints, view) = load_checkpoint(options, node, &log, listener, metrics).await?;
        if is_salvaged && log.lost_entries().is_none() {
            checkpoints.record_repair("log");
        }
        let checkpoint = checkpoints.last_position().meta();
        if checkpoint.last_log_id.is_none() {
            rewrite_first_entry(&node.identity, &mut log).await.map_err(OpenError::Storage)?;
        }
        let clock =
            load_clock(node.data_dir.path(), &checkpoints)?.with_shift(options.clock_shift.clone());
        let marker = node.data_dir.path().join(QUARANTINE_FILE);
        let divergence = quarantine::read_marker(&marker).map_err(to_open_error)?;
        let checkpoints = Arc::new(checkpoints);
        // A start that is refused must delete nothing; see `check_log_can_be_refilled`.
        if log.lost_entries().is_none() || checkpoint.last_membership.nodes().count() > 1 {
            storage::remove_leftovers(node.data_dir.path(), Arc::clone(&checkpoints)).await?;
        }
        Ok(Self { log, checkpoints, view, clock, divergence })
    }
}

/// A running Raft node and its storage.
pub(super) struct Replica {
    pub(super) raft: Raft,
    pub(super) state: StateHandle,
    pub(super) log: LogStore,
    pub(super) peers: Arc<Peers>,
    pub(super) watches: Arc<Watches>,
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) clock: Arc<Clock>,
    pub(super) elections: Arc<ElectionGate>,
    /// The term of the stored vote before Raft started.
    pub(super) last_term: u64,
}

impl Replica {
    /// Starts Raft, which replays the committed entries of the log onto the checkpoint.
    pub(super) async fn start(
        options: &StoreOptions,
        config: openraft::Config,
        node: &LocalNode,
        data: StoredData,
        metrics: &Metrics,
    ) -> Result<Self, OpenError> {
        let StoredData { log, checkpoints, view, clock, divergence } = data;
        // The election gate, which takes over this setting, exists only once Raft is running.
        let config =
            Arc::new(openraft::Config { enable_elect: log.lost_entries().is_none(), ..config });
        let watches = Watches::new(view.as_deref().unwrap_or(&State::default()));
        let state = match view {
            Some(view) => StateHandle::new(view),
            None => StateHandle::without_state(checkpoints.last_position().meta()),
        };
        let peers = Peers::new(
            node.identity.cluster_id,
            node.identity.node_id,
            node.identity.name.clone(),
            Arc::clone(&node.peer_registry),
            metrics.peers.clone(),
        );
        let last_term = log.current_vote().get().term;
        let start = || {
            let machine = StateMachine::new(
                state.clone(),
                log.clone(),
                Arc::clone(&checkpoints),
                Arc::clone(&watches),
                metrics.state.clone(),
            );
            let (config, network) = (Arc::clone(&config), NetworkFactory(Arc::clone(&peers)));
            Raft::new(node.identity.node_id, config, network, log.clone(), machine)
        };
        let has_suspect_file = || {
            let log = state.with_state(|state| state.history.log.clone());
            log.is_some_and(|log| log.files().iter().any(|file| file.is_suspect()))
        };
        let raft = match start().await {
            // Replaying the log needs a value from another member, which may be starting too and need
            // one from this node. The rest is therefore replayed once requests are served.
            Err(error) if has_suspect_file() => {
                tracing::warn!(%error, "postponing the replay of the log");
                log.forget_committed();
                start().await
            }
            started => started,
        };
        let raft = raft.map_err(|error| OpenError::Raft(error.to_string()))?;
        check_application(options, &raft, &state).await?;
        let elections = create_election_gate(&raft, &state, divergence);
        Ok(Self {
            raft,
            state,
            log,
            peers,
            watches,
            checkpoints,
            clock: Arc::new(clock),
            elections,
            last_term,
        })
    }
}

/// Loads the checkpoint, and repairs it and the identity files if necessary.
async fn load_checkpoint(
    options: &StoreOptions,
    node: &LocalNode,
    log: &LogStore,
    listener: &TcpListener,
    metrics: &Metrics,
) -> Result<(Checkpoints, Option<View>), OpenError> {
    let loader = CheckpointLoader {
        options,
        identity: &node.identity,
        log,
        registry: &node.peer_registry,
        listener,
    };
    let (checkpoints, view) = loader.load(&metrics.state, &metrics.repair.checkpoints).await?;
    checkpoints.set_repair_counter(&metrics.repair.checkpoints);
    match node.data_dir.repair_identity(&node.identity).await {
        Ok(true) => checkpoints.record_repair(IDENTITY_FILE),
        Ok(false) => {}
        // One of the two files is intact, and the next start tries again.
        Err(error) => tracing::warn!(%error, "failed to rewrite identity.json or its copy"),
    }
    Ok((checkpoints, view))
}

/// Stops Raft if the data belongs to another application. The checkpoint alone may predate the name.
async fn check_application(
    options: &StoreOptions,
    raft: &Raft,
    state: &StateHandle,
) -> Result<(), OpenError> {
    if let Some(own) = &options.application
        && let Some(Err(reason)) = state.with_state(|state| own.check(state.application()))
    {
        raft.shutdown().await.map_err(|error| OpenError::Raft(error.to_string()))?;
        let path = options.data_dir.display().to_string();
        return Err(OpenError::ApplicationMismatch { path, reason });
    }
    Ok(())
}

/// Creates the election gate, and quarantines the node if it was quarantined before the restart.
fn create_election_gate(
    raft: &Raft,
    state: &StateHandle,
    divergence: Option<Divergence>,
) -> Arc<ElectionGate> {
    let elections = Arc::new(ElectionGate::for_raft(raft.clone()));
    // Raft starts without elections only if the log has lost entries.
    if !raft.config().enable_elect {
        elections.block(ElectionBlocker::LostEntries);
    }
    if let Some(cause) = divergence {
        // This must happen before the first election, which starts a few hundred milliseconds
        // after startup.
        elections.block(ElectionBlocker::Quarantine);
        state.quarantine().enter(cause);
    }
    elections
}

fn load_clock(data_dir: &Path, checkpoints: &Checkpoints) -> Result<Clock, OpenError> {
    let clock_anchor_path = data_dir.join(CLOCK_FILE);
    let clock_anchor = match ClockAnchor::read(&clock_anchor_path) {
        // The clock is then estimated as after a restore, and the file is written again.
        Err(error) if is_corruption(&error) => {
            tracing::warn!(%error, "ignoring the clock file");
            checkpoints.record_repair(CLOCK_FILE);
            None
        }
        read => read.map_err(OpenError::Storage)?,
    };
    let boot_anchor = ClockAnchor::read_for_boot(&data_dir.join(BOOT_CLOCK_FILE));
    Ok(Clock::new(clock_anchor).with_boot_anchor(boot_anchor))
}
