//! The nodes and their clients, and what the simulation has observed of them.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::error::Error;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hearth_state::command::op::Op;
use hearth_state::types::member::Member;
use hearth_state::types::member_change::{Change, ChangeMode, ChangeRequest};
use hearth_state::types::member_change_error::Risk;
use hearth_state::types::raft::StoredMembership;
use prometheus::Registry;
use tempfile::TempDir;
use tokio::time::sleep;
use turmoil::Sim;

use crate::simulation::clients::now;
use crate::simulation::node::{self, PORT};
use crate::simulation::rng::{choose, random_ms, with_probability};
use crate::simulation::world::World;
use crate::store::Store;
use crate::store::api::introspection::NodeInternals;
use crate::transport::socket::tcp::TcpListener;

pub(super) type Name = &'static str;

const NAMES: [Name; 6] = ["n1", "n2", "n3", "n4", "n5", "n6"];

/// The last observed state of a node, which may have stopped since.
#[derive(Default)]
pub(super) struct Node {
    pub(super) internals: NodeInternals,
    membership: StoredMembership,
    /// The start of the last write and read that succeeded.
    pub(super) served_at: Duration,
    last_error: String,
    /// Number of times that the store was opened.
    pub(super) starts: u64,
    pub(super) is_damaged: bool,
    is_reconfiguring: bool,
}

pub(super) struct Cluster {
    pub(super) world: World,
    pub(super) nodes: RefCell<BTreeMap<Name, Node>>,
    /// The acknowledged keys, each with a log index that includes it.
    pub(super) acknowledged: RefCell<BTreeMap<u64, u64>>,
    /// The keys whose last durable value the simulation has destroyed.
    pub(super) destroyed: RefCell<BTreeSet<u64>>,
    /// The nodes whose processes have exited, and which a supervisor must restart.
    pub(super) exited: RefCell<BTreeSet<Name>>,
    pub(super) may_reconfigure: Cell<bool>,
    committed_membership: RefCell<StoredMembership>,
    initial_count: usize,
    next_key: Cell<u64>,
    disks: TempDir,
}

/// Returns the only value that is ever written to `key`. Half of them are stored in value files.
pub(super) fn value_of(key: u64) -> String {
    format!("<{key:06}{}>", "x".repeat(if key.is_multiple_of(2) { 600 } else { 1 }))
}

impl Cluster {
    /// Starts `initial_count` voters, and one more node that joins later.
    pub(super) fn start(sim: &mut Sim<'_>, initial_count: usize) -> Rc<Self> {
        let cluster = Rc::new(Self {
            world: World::new(),
            nodes: RefCell::default(),
            acknowledged: RefCell::default(),
            destroyed: RefCell::default(),
            exited: RefCell::default(),
            may_reconfigure: Cell::new(false),
            committed_membership: RefCell::default(),
            initial_count,
            next_key: Cell::new(0),
            disks: TempDir::new().unwrap(),
        });
        for name in &NAMES[..=initial_count] {
            cluster.nodes.borrow_mut().insert(name, Node::default());
            let cluster = Rc::clone(&cluster);
            sim.host(*name, move || Rc::clone(&cluster).run_node(name));
        }
        cluster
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

    pub(super) fn store(&self, name: Name) -> Option<Arc<Store>> {
        self.world.stores.borrow().get(name)?.upgrade()
    }

    /// Observes the running nodes, and checks Raft's invariants.
    pub(super) fn inspect(&self) {
        self.world.inspect_nodes();
        for (name, node) in self.nodes.borrow_mut().iter_mut() {
            let Some(store) = self.store(name) else {
                node.is_reconfiguring = false;
                continue;
            };
            let (committed, latest) = store.memberships();
            (node.internals, node.membership) = (store.internals(), latest);
            if committed.log_id() > self.committed_membership.borrow().log_id() {
                self.committed_membership.replace(committed);
            }
        }
    }

    pub(super) fn is_change_in_flight(&self) -> bool {
        self.nodes.borrow().values().any(|node| node.is_reconfiguring)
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
        self.is_member(name)
            && (self.world.faults_ended.get() || !learners.any(|it| it.name == name))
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

    async fn run_node(self: Rc<Self>, name: Name) -> turmoil::Result {
        let mut options = node::options(name, &self.data_dir(name));
        let member = |name| Member::new(name, format!("{name}:{PORT}"));
        options.initial_cluster = self.initial_members().into_iter().map(member).collect();
        options.members.auto_promote = false;
        options.data_bytes_max = 1 << 30;
        options.request_timeout = Duration::from_secs(5);
        if !self.initial_members().contains(name) {
            options.join = options.initial_cluster.drain(..).map(|member| member.peer).collect();
            sleep(random_ms(0, 10_000)).await;
        }
        let listener = TcpListener::bind(&format!("0.0.0.0:{PORT}")).await?;
        let opened = Store::open(options, listener, &Registry::new()).await;
        let was_open = opened.is_ok();
        let error = match opened {
            Ok(store) => self.serve(name, Arc::new(store)).await,
            Err(error) => error.to_string(),
        };
        self.world.record_event(now(), format_args!("{name} exits: {error}"));
        // Only damage to an entry that is not applied yet may stop a member.
        if self.is_member(name) && !(was_open && error.contains(".wal at offset")) {
            return Err(format!("{name} failed: {error}").into());
        }
        self.exited.borrow_mut().insert(name);
        std::future::pending().await
    }

    /// Runs the node's clients, and returns the reason for which the node failed.
    async fn serve(&self, name: Name, store: Arc<Store>) -> String {
        let lost = store.status().lost_entries;
        self.world.record_event(now(), format_args!("{name} opened its store; lost: {lost:?}"));
        self.world.stores.borrow_mut().insert(name, Arc::downgrade(&store));
        self.node(name).starts += 1;
        tokio::select! {
            reason = store.wait_for_failure() => reason,
            never = self.run_client(name, &store) => match never {},
            never = self.run_operator(name, &store) => match never {},
        }
    }

    async fn run_client(&self, name: Name, store: &Store) -> Infallible {
        loop {
            sleep(random_ms(1, 400)).await;
            let started = now();
            match self.write_and_read(name, store).await {
                Ok(()) => self.node(name).served_at = started,
                Err(error) => self.node(name).last_error = error.to_string(),
            }
        }
    }

    /// Writes a new key and finds all earlier ones. After the faults, also reads their values.
    async fn write_and_read(&self, name: Name, store: &Store) -> Result<(), Box<dyn Error>> {
        let key = self.next_key.replace(self.next_key.get() + 1);
        store.write(&Op::put(key.to_string(), value_of(key))).await?;
        let stores = NAMES.iter().filter_map(|name| self.store(name));
        let index = stores.map(|store| store.applied_index()).max().unwrap();
        self.acknowledged.borrow_mut().insert(key, index);
        if with_probability(30) {
            // Creates garbage, so that value files are rewritten.
            store.write(&Op::put("overwritten", "y".repeat(2000))).await?;
        }

        let keys: Vec<u64> = self.acknowledged.borrow().keys().copied().collect();
        let view = store.linearizable_view().await?;
        for key in keys {
            let Some(record) = view.pin(key.to_string()) else {
                self.world.report_violation(format!("{name} lacks the acknowledged key {key}"));
                break;
            };
            if self.world.faults_ended.get() && !self.destroyed.borrow().contains(&key) {
                assert_eq!(store.read_value(&record).await?, value_of(key));
            }
        }
        Ok(())
    }

    /// Requests random membership changes, and keeps at least three voters.
    async fn run_operator(&self, name: Name, store: &Store) -> Infallible {
        loop {
            sleep(random_ms(1, 5000)).await;
            if !self.may_reconfigure.get() || self.is_change_in_flight() {
                continue;
            }
            let members = store.local_members();
            let member = choose(&NAMES[..=self.initial_count]).to_owned();
            let change = match members.iter().filter(|(_, _, is_voter)| *is_voter).count() {
                _ if with_probability(20) => Change::Transfer { to: Some(member) },
                4.. if with_probability(15) => Change::Remove { member },
                4.. if with_probability(50) => Change::Demote { member },
                _ => Change::Promote { member },
            };
            let accepted = Some(choose(&[Risk::EvenVoters, Risk::Quorum]));
            let request = ChangeRequest { change, accepted, mode: ChangeMode::Apply };
            self.node(name).is_reconfiguring = true;
            if store.change_membership(&request).await.is_ok() {
                self.world.record_event(now(), format_args!("{:?}", request.change));
            }
            self.node(name).is_reconfiguring = false;
        }
    }
}
