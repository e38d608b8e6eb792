//! The nodes, their supervisor, and what the simulation has observed of them.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hearthdb_state::types::raft::StoredMembership;
use tempfile::TempDir;
use turmoil::Sim;

use crate::simulation::STEPS;
use crate::simulation::damage::read_files;
use crate::simulation::history::{Files, Observation};
use crate::simulation::node::{self, PORT};
use crate::simulation::world::World;
use crate::store::RaftStore;
use crate::store::api::introspection::NodeInternals;

pub(super) type Name = &'static str;

const NAMES: [Name; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];
/// Interval between inspections of the nodes' internal state.
const INSPECT_INTERVAL_MS: u128 = 10;

/// The source of the requests to the nodes.
#[derive(Debug, Clone, Copy)]
pub(super) enum Workload {
    Script,
    /// Random clients, which pause for up to this long between two operations.
    Clients {
        pause_ms_max: u64,
    },
}

/// The settings and the last observed state of a node, which may have stopped since.
#[derive(Default)]
pub(super) struct Node {
    pub(super) internals: NodeInternals,
    membership: StoredMembership,
    /// The start of the last write and read that succeeded.
    pub(super) served_at: Duration,
    pub(super) last_error: String,
    /// Number of times that the store was opened.
    pub(super) starts: u64,
    pub(super) is_damaged: bool,
    pub(super) is_reconfiguring: bool,
    pub(super) port: u16,
    /// Whether the operator has told the node to shut down, and not to start.
    pub(super) is_disabled: bool,
    /// Whether a process is opening, running or closing the store.
    pub(super) has_process: bool,
    /// Whether the operator is polling the node's readiness. The first success resets it.
    pub(super) is_awaited: bool,
    /// Whether the data directory is not the node's current one, which is a reason to exit.
    pub(super) has_wrong_disk: bool,
    /// The reason for the last exit since the operator started the node.
    pub(super) exit_reason: Option<String>,
    /// Whether the last start was refused in favour of an older cluster.
    pub(super) is_superseded: bool,
    /// The files at the node's path, while its process must not change them.
    pub(super) foreign_files: Option<Files>,
    pub(super) is_final_state_checked: bool,
}

pub(super) struct Cluster {
    pub(super) world: World,
    pub(super) workload: Workload,
    pub(super) nodes: RefCell<BTreeMap<Name, Node>>,
    /// The acknowledged keys, each with a log index that includes it.
    pub(super) acknowledged: RefCell<BTreeMap<u64, u64>>,
    /// The keys whose last durable value the simulation has destroyed.
    pub(super) destroyed: RefCell<BTreeSet<u64>>,
    /// The nodes whose processes have exited, and which a supervisor must restart.
    pub(super) exited: RefCell<BTreeSet<Name>>,
    pub(super) may_reconfigure: Cell<bool>,
    /// Whether all faults have ended, so that every member must return every value.
    pub(super) is_healed: Cell<bool>,
    /// Whether the workload has ended long enough ago for all keys to have expired.
    pub(super) is_state_final: Cell<bool>,
    committed_membership: RefCell<StoredMembership>,
    initial_count: usize,
    pub(super) next_key: Cell<u64>,
    disks: TempDir,
}

/// Returns the only value that is ever written to `key`. Half of them are stored in value files.
pub(super) fn value_of(key: u64) -> String {
    format!("<{key:06}{}>", "x".repeat(if key.is_multiple_of(2) { 600 } else { 1 }))
}

impl Cluster {
    /// Starts `initial_count` voters.
    pub(super) fn start(sim: &mut Sim<'_>, initial_count: usize, workload: Workload) -> Rc<Self> {
        let cluster = Rc::new(Self {
            world: World::new(),
            workload,
            nodes: RefCell::default(),
            acknowledged: RefCell::default(),
            destroyed: RefCell::default(),
            exited: RefCell::default(),
            may_reconfigure: Cell::new(false),
            is_healed: Cell::new(false),
            is_state_final: Cell::new(false),
            committed_membership: RefCell::default(),
            initial_count,
            next_key: Cell::new(0),
            disks: TempDir::new().unwrap(),
        });
        for _ in 0..initial_count {
            cluster.add_node(sim);
        }
        cluster
    }

    /// Starts the next node, which joins unless it is an initial member.
    pub(super) fn add_node(self: &Rc<Self>, sim: &mut Sim<'_>) -> Name {
        let name = NAMES[self.nodes.borrow().len()];
        self.nodes.borrow_mut().insert(name, Node { port: PORT, ..Node::default() });
        let cluster = Rc::clone(self);
        sim.host(name, move || node::run(name, Rc::clone(&cluster)));
        name
    }

    /// Advances the simulation by one tick, and restarts the nodes that have exited. Returns the
    /// first violation.
    pub(super) fn step(&self, sim: &mut Sim<'_>) -> Result<(), String> {
        sim.step().map_err(|error| error.to_string())?;
        STEPS.fetch_add(1, Ordering::Relaxed);
        if sim.elapsed().as_millis().is_multiple_of(INSPECT_INTERVAL_MS) {
            self.inspect();
        }
        for name in self.exited.take() {
            sim.bounce(name);
        }
        self.world.violation.take().map_or(Ok(()), Err)
    }

    pub(super) fn advance(&self, sim: &mut Sim<'_>, time: Duration) -> Result<(), String> {
        let until = sim.elapsed() + time;
        while sim.elapsed() < until {
            self.step(sim)?;
        }
        Ok(())
    }

    pub(super) fn names(&self) -> Vec<Name> {
        self.nodes.borrow().keys().copied().collect()
    }

    /// Returns the running leader with the highest term.
    pub(super) fn leader(&self) -> Option<Name> {
        let running = self.names().into_iter().filter(|name| self.store(name).is_some());
        let leaders = running.filter(|name| self.node(name).internals.is_leader);
        leaders.max_by_key(|name| self.node(name).internals.term)
    }

    pub(super) fn initial_members(&self) -> BTreeSet<Name> {
        NAMES[..self.initial_count].iter().copied().collect()
    }

    pub(super) fn data_dir(&self, name: Name) -> PathBuf {
        self.disks.path().join(name)
    }

    pub(super) fn node(&self, name: Name) -> RefMut<'_, Node> {
        RefMut::map(self.nodes.borrow_mut(), |nodes| nodes.get_mut(name).unwrap())
    }

    pub(super) fn store(&self, name: Name) -> Option<Arc<RaftStore>> {
        self.world.stores.borrow().get(name)?.upgrade()
    }

    /// Observes the running nodes, and checks Raft's invariants.
    fn inspect(&self) {
        for (name, node) in self.nodes.borrow_mut().iter_mut() {
            let Some(store) = self.store(name) else {
                node.is_reconfiguring = false;
                continue;
            };
            let (committed, latest) = store.memberships();
            (node.internals, node.membership) = (store.internals(), latest);
            self.world.check_invariants(|invariant| invariant.inspect_node(name, &node.internals));
            if committed.log_id() > self.committed_membership.borrow().log_id() {
                self.committed_membership.replace(committed);
            }
        }
        self.world.check_invariants(|invariant| invariant.after_step());
    }

    /// Checks the files that the node's last process was not allowed to change, if any.
    pub(super) fn check_foreign_files(&self, name: Name) {
        if let Some(before) = self.node(name).foreign_files.take() {
            let files =
                Observation::ForeignFiles { before, after: read_files(&self.data_dir(name)) };
            self.world.check_invariants(|invariant| invariant.check_observation(name, &files));
        }
    }

    pub(super) fn is_change_in_flight(&self) -> bool {
        self.nodes.borrow().values().any(|node| node.is_reconfiguring)
    }

    /// Returns the lowest ID of this name in the newest membership that is known to be committed.
    pub(super) fn member_id(&self, name: Name) -> Option<u64> {
        self.inspect();
        let membership = self.committed_membership.borrow();
        membership.nodes().find(|(_, member)| member.name == name).map(|(id, _)| *id)
    }

    /// Returns whether the node has started as a member, and has not been removed.
    pub(super) fn is_member(&self, name: Name) -> bool {
        if self.nodes.borrow()[name].starts == 0 {
            return self.initial_members().contains(name);
        }
        let membership = self.committed_membership.borrow();
        membership.log_id().is_none() || membership.nodes().any(|(_, it)| it.name == name)
    }

    /// Returns whether the node must serve if it is connected. Until the faults end, learners need
    /// not.
    pub(super) fn must_serve(&self, name: Name) -> bool {
        let stored = self.committed_membership.borrow();
        let mut learners =
            stored.membership().non_write_voter_ids().filter_map(|id| stored.get_node(&id));
        self.is_member(name) && (self.is_healed.get() || !learners.any(|it| it.name == name))
    }

    /// Returns whether `names` are a majority of every membership that is or may become committed.
    pub(super) fn is_quorum(&self, names: &BTreeSet<Name>) -> bool {
        let (committed, nodes) = (self.committed_membership.borrow(), self.nodes.borrow());
        let latest = nodes.values().map(|node| &node.membership);
        let pending = latest.filter(|it| it.log_id() > committed.log_id());
        pending.chain([&*committed]).all(|stored| {
            let is_included = |id: &&u64| names.contains(&*stored.get_node(id).unwrap().name);
            let mut configs = stored.membership().get_joint_config().iter();
            configs.all(|voters| voters.iter().filter(is_included).count() > voters.len() / 2)
        })
    }

    pub(super) fn describe(&self) -> String {
        let describe = |(name, node): (&Name, &Node)| {
            let NodeInternals {
                term,
                is_leader,
                last_log_index,
                applied_index,
                checkpoint_index,
                ..
            } = node.internals;
            let voters = node.membership.membership().get_joint_config();
            let lost = self.store(name).map(|store| store.status().lost_entries);
            format!(
                "{name}: term {term}, leader {is_leader}, log {last_log_index}, applied \
                 {applied_index}, checkpoint {checkpoint_index}, voters {voters:?}, lost {lost:?}: {}\n",
                node.last_error
            )
        };
        self.nodes.borrow().iter().map(describe).collect()
    }
}
