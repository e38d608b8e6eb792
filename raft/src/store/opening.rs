//! How a store is opened: which node this is, what it has, and all that runs from then on.

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use prometheus::Registry;
use tokio::sync::watch;

use crate::command::level::LEVEL_LATEST;
use crate::consensus::answer_room::AnswerLimits;
use crate::consensus::elections::{Elections, Obstacle};
use crate::consensus::local::{Limits, Local};
use crate::consensus::metrics::StoreMetrics;
use crate::consensus::read_index::ReadIndex;
use crate::disk::data_dir::{BOOTSTRAP, CLOCK, DataDir, DataDirError, Identity, LOG, QUARANTINE};
use crate::disk::room::Disk;
use crate::log::underway::Stall;
use crate::membership::bootstrap::{self, Blank};
use crate::membership::founding::Founding;
use crate::membership::initial::{BootstrapError, BootstrapPolicy, ranked};
use crate::membership::join::Join;
use crate::membership::joining::Joining;
use crate::membership::leading::Leading;
use crate::peer::members::{Places, Processes};
use crate::peer::metrics::PeerMetrics;
use crate::peer::net::TcpListener;
use crate::peer::network::Factory;
use crate::peer::peers::Peers;
use crate::peer::questions::Questions;
use crate::peer::server::{self, Service};
use crate::peer::snapshot_turn::Receiving;
use crate::recovery::renewal;
use crate::stages::Stages;
use crate::state::history::HistoryLimits;
use crate::state::machine::{Published, Raft, StateMachine};
use crate::state::metrics::StateMetrics;
use crate::state::quarantine;
use crate::state::watch::Watches;
use crate::store::at_rest::{self, AtRest};
use crate::store::errors::{OpenError, unreadable};
use crate::store::gauges::RaftGauges;
use crate::store::handover::HandOver;
use crate::store::leader::{self, Routes};
use crate::store::leader_death::Deaths;
use crate::store::options::{self, StoreOptions};
use crate::store::reads::Reads;
use crate::store::sessions::Renewals;
use crate::store::verifying::metrics::VerifyMetrics;
use crate::store::verifying::quarantine::{Keeper, keep};
use crate::store::{
    Store, expiry, same_cluster, sessions, shortened, staleness, stall, superseded, tasks, timekeeping,
    verifying,
};
use crate::time::clock::Clock;
use crate::time::note::Note;

impl Store {
    /// Opens the data directory, forms or finds the cluster if the directory is empty, loads the
    /// state and starts Raft. `listener` is where peers connect. Metric families go into `registry`.
    ///
    /// Returns when Raft runs; there need not be a leader yet. On an empty directory that is when
    /// the cluster was formed, which can take as long as the other nodes need to start.
    ///
    /// # Errors
    /// [`OpenError`]; nothing is changed on disk before the directory was found to be this node's.
    pub fn open(
        options: StoreOptions,
        listener: TcpListener,
        registry: &Registry,
    ) -> BoxFuture<'_, Result<Self, OpenError>> {
        // The body of an `async fn` is compiled in every crate that awaits it, and this one instantiates
        // all of openraft. Boxing it compiles it once, here.
        Box::pin(Self::load_and_start(options, listener, registry))
    }

    /// Waits until this node could bootstrap a cluster, so that the caller can restore a backup instead.
    ///
    /// Returns `false` if the node already has a cluster, is to join one, or is not the initial member
    /// that bootstraps. A manual bootstrap policy does not apply.
    ///
    /// # Errors
    /// As [`Store::open`], in particular if a cluster exists that this node was a member of.
    pub async fn await_bootstrap(options: &StoreOptions, listener: &TcpListener) -> Result<bool, OpenError> {
        match renewal::settle(&options.data_dir) {
            // The caller repeats the interrupted restore.
            Err(DataDirError::Unfinished { .. }) => {}
            settled => settled?,
        }
        let (dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
        if identity.is_some() || !options.join.is_empty() {
            return Ok(false);
        }
        let places = Places { peer: options.peer_advertise.clone(), http: options.http_advertise.clone() };
        let blank =
            blank(options, Arc::new(dir), None, &Processes::new(places, options.peer_security.clone()))?;
        if blank.members.first().is_none_or(|(_, founder)| founder.name != options.name) {
            return Ok(false);
        }
        let policy = BootstrapPolicy { is_manual: false, ..options.bootstrap };
        match bootstrap::await_clearance(Blank { policy, ..blank }, listener).await {
            Ok(()) => Ok(true),
            Err(BootstrapError::Restored(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn load_and_start(
        options: StoreOptions,
        listener: TcpListener,
        registry: &Registry,
    ) -> Result<Self, OpenError> {
        let config = Arc::new(options::raft_config(&options)?);
        renewal::settle(&options.data_dir)?;
        let (data_dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
        let data_dir = Arc::new(data_dir);
        let (identity, invited) = match identity {
            Some(invited) if !invited.has_joined() => (None, Some(invited)),
            identity => (identity, None),
        };
        let places = Places { peer: options.peer_advertise.clone(), http: options.http_advertise.clone() };
        let processes = Processes::new(places, options.peer_security.clone());
        if let Some(identity) = &identity {
            shortened::check(data_dir.path())?;
            superseded::check(data_dir.path())?;
            let own = identity.own();
            // The others may be starting as well, and ask the same at this moment.
            tokio::select! {
                checked = same_cluster::check(&options, identity, &data_dir, &processes) => checked?,
                never = server::answer_hellos(&listener, &own, &processes) => match never {},
            }
        }
        // Before anything is opened: that may need the ballast.
        let disk = Disk::new(&options.data_dir, options.disk_free_min).map_err(OpenError::Storage)?;
        let identity = match identity {
            Some(identity) => identity,
            None => {
                // Nothing is made for a node that is refused.
                if options.join.is_empty() && invited.is_none() && !data_dir.path().join(LOG).exists() {
                    ranked(&options.name, &options.initial_cluster)?;
                }
                at_rest::create(Arc::clone(&data_dir)).await?;
                let dir = Arc::clone(&data_dir);
                begin(&options, dir, invited, &processes, &listener).await?
            }
        };
        match std::fs::remove_file(data_dir.path().join(BOOTSTRAP)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.map_err(OpenError::Storage)?,
        }

        let state_metrics = StateMetrics::register(registry)?;
        let metrics = StoreMetrics::register(registry)?;
        let gauges = RaftGauges::register(registry)?;
        let peer_metrics = PeerMetrics::register(registry)?;
        let AtRest { log, checkpoints, view } =
            at_rest::open(Arc::clone(&data_dir), registry, &state_metrics).await?;
        let checkpoints = Arc::new(checkpoints);
        let published = Published::new(view);
        let history = HistoryLimits {
            events_max: options.history_events,
            bytes_max: options.history_bytes,
            backlog_bytes_max: options.backlog_bytes,
        };
        let watches = Watches::new(history, published.applied_index());
        let stages = options.tracer.clone().map(Stages::new);
        if let Some(stages) = &stages {
            log.trace(Arc::clone(stages));
        }
        let machine = StateMachine::new(
            published.clone(),
            Arc::clone(&checkpoints),
            Arc::clone(&watches),
            state_metrics,
            stages.clone(),
        );

        let name = identity.name.clone();
        let peers = Peers::new(
            identity.cluster_id,
            identity.node_id,
            name,
            Arc::clone(&processes),
            peer_metrics.clone(),
        );
        let last_term = log.held_vote().get().term;
        let raft = Raft::new(identity.node_id, config, Factory(Arc::clone(&peers)), log.clone(), machine)
            .await
            .map_err(|error| OpenError::Raft(error.to_string()))?;
        let elections = Arc::new(Elections::of(raft.clone()));
        let quarantine_note = data_dir.path().join(QUARANTINE);
        if let Some(difference) = quarantine::noted(&quarantine_note).map_err(unreadable)? {
            // Before the first election: that begins some hundred milliseconds after a start.
            elections.hold_off(Obstacle::Quarantine);
            published.quarantine().enter(difference);
        }
        published.started();
        let limits = Limits {
            data_bytes_max: options.data_bytes_max,
            proposals_max: options.proposals_max,
            request_timeout: options.request_timeout,
            answers: AnswerLimits {
                bytes_max: options.idempotency_bytes_max,
                keys_max: options.idempotency_keys_max,
            },
        };
        let stall = Stall::new(log.underway(), options.stall_timeout);
        let read_index = ReadIndex::new(raft.clone(), log.held_vote(), Arc::clone(&peers), published.clone());
        let clock_note = data_dir.path().join(CLOCK);
        let noted = Note::read(&clock_note).map_err(unreadable)?;
        let local = Local::new(
            raft.clone(),
            published.clone(),
            limits,
            metrics,
            read_index,
            Arc::clone(&disk),
            stall.clone(),
            Arc::clone(&elections),
            options.http_advertise.clone(),
            Arc::new(Clock::new(noted)),
            stages,
        );

        let mut tasks = Vec::new();
        let (leadership, leadership_task) = leader::watch_leadership(&raft, &gauges, last_term);
        tasks.push(leadership_task);
        let hand_over = || HandOver::new(raft.clone(), Arc::clone(&peers), leadership.clone());
        tasks.push(tokio::spawn(stall::watch(
            stall,
            raft.clone(),
            Arc::clone(&elections),
            hand_over(),
            gauges.clone(),
        )));
        let verify_metrics = VerifyMetrics::register(registry)?;
        tasks.push(tokio::spawn(keep(Keeper {
            published: published.clone(),
            watches: Arc::clone(&watches),
            raft: raft.clone(),
            elections: Arc::clone(&elections),
            hand_over: hand_over(),
            metrics: verify_metrics.clone(),
            note: quarantine_note,
            // The others are loyal to a silent leader for one of these, stand within the next, and have one to win.
            leaderless_max: 3 * options.election_timeout_max,
        })));
        tasks.push(tokio::spawn(Arc::clone(&disk).watch()));
        let founding = Arc::new(Founding::new(Arc::clone(&data_dir), identity.clone()));
        let leading = Leading::new(
            raft.clone(),
            Arc::clone(&peers),
            Arc::clone(&local),
            options.members.clone(),
            (options.election_timeout_min, options.election_timeout_max),
        );
        tasks.push(tokio::spawn(Arc::clone(&leading).tend()));
        let questions = Arc::new(Questions::default());
        let stopping = watch::Sender::new(false);
        let service = Arc::new(Service {
            leading: Arc::clone(&leading),
            identity: identity.clone(),
            founding: Arc::clone(&founding),
            local: Arc::clone(&local),
            processes,
            checkpoints: Arc::clone(&checkpoints),
            receiving: Receiving::new(),
            questions: Arc::clone(&questions),
            stopping: stopping.clone(),
            metrics: peer_metrics,
        });
        tasks.push(tokio::spawn(server::serve(listener, service)));
        tasks.push(tokio::spawn(founding.finish(raft.clone(), published.clone())));
        tasks.push(tokio::spawn(tasks::trigger_checkpoints(
            raft.clone(),
            published.clone(),
            Arc::clone(&checkpoints),
            Arc::clone(&disk),
            options.clone(),
        )));
        tasks.push(tokio::spawn(tasks::purge_log(
            raft.clone(),
            log.clone(),
            Arc::clone(&checkpoints),
            disk,
            options.clone(),
        )));

        let routes = Arc::new(Routes { leadership, local, peers, tracer: options.tracer.clone() });
        let deaths = Deaths::new(raft.clone(), Arc::clone(&routes), elections);
        tasks.push(tokio::spawn(Arc::clone(&deaths).watch()));
        questions.register_store(Box::new(move |_, question| {
            let deaths = Arc::clone(&deaths);
            Box::pin(async move { deaths.answer(&question).await })
        }));
        let reads = Arc::new(Reads::new(Arc::clone(&routes), published.clone()));
        let (failing, failure) = watch::channel(None);
        tasks.push(tokio::spawn(shortened::watch(
            Arc::clone(&routes.peers.processes),
            options.data_dir.clone(),
            failing.clone(),
        )));
        tasks.push(tokio::spawn(superseded::watch(
            identity.clone(),
            options.bootstrap,
            Arc::clone(&routes.peers.processes),
            published.clone(),
            options.data_dir.clone(),
            failing.clone(),
        )));
        let written = log.clone();
        let log_failure = move || written.failure();
        tasks.push(tokio::spawn(tasks::watch_failure(raft.metrics(), log_failure, failing)));
        let (catching_up, caught_up) = watch::channel(false);
        let (raft_running, reached) = (raft.clone(), published.clone());
        tasks.push(tokio::spawn(async move { tasks::catch_up(&raft_running, &reached, &catching_up).await }));
        tasks.push(tokio::spawn(expiry::expire(Arc::clone(&routes.local), routes.leadership.clone())));
        tasks.push(tokio::spawn(sessions::keep(Arc::clone(&routes))));
        tasks.push(tokio::spawn(staleness::monitor(
            Arc::clone(&watches),
            Arc::clone(&reads),
            Arc::clone(&routes),
            Arc::clone(&leading),
            options.election_timeout_max,
        )));
        tasks.push(tokio::spawn(timekeeping::keep(Arc::clone(&routes), clock_note, noted)));
        let verifier =
            Arc::new(verifying::verifier(Arc::clone(&routes), verify_metrics, options.request_timeout));
        tasks.push(tokio::spawn(verifying::verify_regularly(
            Arc::clone(&verifier),
            routes.leadership.clone(),
            options.verify_interval,
        )));

        let renewals = Renewals::new(Arc::clone(&routes));
        Ok(Self {
            identity,
            options,
            raft,
            published,
            watches,
            checkpoints,
            routes,
            leading,
            reads,
            renewals,
            questions,
            stopping,
            verifier,
            log,
            gauges,
            caught_up,
            failure,
            tasks,
            _data_dir: data_dir,
        })
    }
}

/// Finds a cluster for a node with an empty disk, or forms one.
async fn begin(
    options: &StoreOptions,
    dir: Arc<DataDir>,
    invited: Option<Identity>,
    processes: &Arc<Processes>,
    listener: &TcpListener,
) -> Result<Identity, OpenError> {
    let (place, invited_to) = match invited {
        Some(invited) if invited.is_of_a_later_member() => (Some(invited), None),
        invited => (None, invited.map(|invited| invited.cluster_id)),
    };
    let mut addresses = options.join.clone();
    if addresses.is_empty() && place.is_none() {
        match bootstrap::found(blank(options, Arc::clone(&dir), invited_to, processes)?, listener).await {
            Err(BootstrapError::Restored(address)) => addresses.push(address),
            result => return Ok(result?),
        }
    }
    let join = Join {
        name: options.name.clone(),
        peer: options.peer_advertise.clone(),
        http: options.http_advertise.clone(),
        role: options.members.role,
        replaces: options.replace.clone(),
        place: None,
        level: LEVEL_LATEST,
    };
    Ok(Joining { dir, join, addresses, place, processes: Arc::clone(processes) }.finish(listener).await?)
}

fn blank(
    options: &StoreOptions,
    dir: Arc<DataDir>,
    invited_to: Option<u128>,
    processes: &Arc<Processes>,
) -> Result<Blank, BootstrapError> {
    Ok(Blank {
        dir,
        name: options.name.clone(),
        members: ranked(&options.name, &options.initial_cluster)?,
        invited_to,
        word: Mutex::default(),
        processes: Arc::clone(processes),
        policy: options.bootstrap,
    })
}
