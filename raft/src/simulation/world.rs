//! State shared by the nodes, their clients and the invariants.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use futures_util::future::LocalBoxFuture;

use crate::simulation::history::{CounterProgress, HistoryEntry, Lease};
use crate::simulation::invariants;
use crate::simulation::invariants::{Invariant, Outcome, Verdict};
use crate::store::RaftStore;

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A task that a script runs against a node's store.
pub(super) type StoreTask = Box<dyn FnOnce(Arc<RaftStore>) -> LocalBoxFuture<'static, ()>>;

/// State shared by the nodes, their clients and the invariants.
#[derive(Default)]
pub(super) struct World {
    pub(super) stores: RefCell<BTreeMap<&'static str, Weak<RaftStore>>>,
    pub(super) invariants: RefCell<Vec<(&'static str, Box<dyn Invariant>)>>,
    /// Number of times that each invariant could have been violated.
    pub(super) check_counts: RefCell<BTreeMap<&'static str, u64>>,
    /// Highest revision acknowledged to any client.
    pub(super) acknowledged_revision: Cell<u64>,
    /// Counters of the clients, by name. They survive restarts of the client's node.
    pub(super) counters: RefCell<BTreeMap<String, CounterProgress>>,
    /// Sessions of the clients, by name.
    pub(super) leases: RefCell<BTreeMap<String, Lease>>,
    /// Keys that have a TTL.
    pub(super) expiring_keys: RefCell<Vec<String>>,
    /// Number of list-append transactions that have begun.
    pub(super) transaction_count: Cell<u64>,
    /// The ID of the newest token.
    pub(super) token_id: RefCell<String>,
    /// Whether the clients have been told to stop.
    pub(super) has_workload_ended: Cell<bool>,
    pub(super) script_tasks: RefCell<BTreeMap<&'static str, Vec<StoreTask>>>,
    pub(super) trace: RefCell<Vec<String>>,
    pub(super) violation: RefCell<Option<String>>,
}

impl World {
    pub(super) fn new() -> Self {
        Self { invariants: RefCell::new(invariants::all()), ..Self::default() }
    }

    pub(super) fn record_event(&self, at: Duration, event: impl std::fmt::Display) {
        self.trace.borrow_mut().push(format!("{:>6} {event}", at.as_millis()));
    }

    pub(super) fn report_violation(&self, violation: String) {
        self.violation.borrow_mut().get_or_insert(violation);
    }

    pub(super) fn check_invariants(&self, mut check: impl FnMut(&mut dyn Invariant) -> Verdict) {
        for (name, invariant) in self.invariants.borrow_mut().iter_mut() {
            match check(&mut **invariant) {
                Ok(Outcome::Held) => *self.check_counts.borrow_mut().entry(name).or_default() += 1,
                Ok(Outcome::Skipped) => {}
                Err(violation) => self.report_violation(violation),
            }
        }
    }

    /// Records a completed client operation and checks the invariants against it.
    pub(super) fn record_operation(&self, client: &str, entry: &HistoryEntry) {
        self.record_event(entry.ended, format_args!("{client} {:?}", entry.op));
        self.check_invariants(|invariant| invariant.check_operation(entry));
        self.acknowledged_revision.set(self.acknowledged_revision.get().max(entry.op.revision()));
    }
}

/// Seeds all randomness, and creates a simulation without nodes.
pub(super) fn empty_simulation<'a>(seed: u64, tick: Duration) -> turmoil::Sim<'a> {
    hearthdb_io::simulation::start(seed);
    turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(tick)
        .epoch(SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000))
        .simulation_duration(Duration::from_secs(3600))
        // The nodes run each tick one after another, so a message without latency can arrive
        // earlier in a long tick than it was sent.
        .min_message_latency(Duration::from_millis((tick.as_millis() > 1).into()))
        .max_message_latency(Duration::from_millis(5))
        .tcp_capacity(4096)
        // turmoil 0.7.2 never frees the port of a refused connection, and the default range lasts
        // for less than a minute of retries.
        .ephemeral_ports(super::net::EPHEMERAL_PORT_MIN..=u16::MAX)
        .build()
}

/// Runs the tasks that a script submits to this node.
pub(super) async fn run_script_tasks(
    name: &'static str,
    store: &Arc<RaftStore>,
    world: &World,
) -> ! {
    loop {
        let task = world.script_tasks.borrow_mut().get_mut(name).and_then(Vec::pop);
        match task {
            Some(task) => task(Arc::clone(store)).await,
            None => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
}
