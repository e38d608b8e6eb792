//! What the nodes, their clients and the invariants share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::simulation::history::{Done, Lease, Tally};
use crate::simulation::invariants::{self, Invariant};
use crate::state::contents::View;
use crate::store::Store;

pub(super) const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// What a script wants of a node's store.
pub(super) type Ask = Box<dyn FnOnce(Arc<Store>) -> LocalBoxFuture<'static, ()>>;

/// What the nodes, their clients and the invariants share.
pub(super) struct World {
    pub(super) stores: RefCell<BTreeMap<&'static str, Weak<Store>>>,
    pub(super) invariants: RefCell<Vec<Box<dyn Invariant>>>,
    /// The highest revision that a client was told of.
    pub(super) acknowledged: Cell<u64>,
    /// Counters of clients, by name: they outlive the node that a client speaks to.
    pub(super) tallies: RefCell<BTreeMap<String, Tally>>,
    /// Sessions of clients, by name.
    pub(super) leases: RefCell<BTreeMap<String, Lease>>,
    /// Keys that go away by themselves.
    pub(super) short_lived: RefCell<Vec<String>>,
    /// The ID of the newest token.
    pub(super) token: RefCell<String>,
    pub(super) is_over: Cell<bool>,
    /// Whether a script says what clients do, and what it wants of each node.
    pub(super) is_scripted: bool,
    pub(super) asks: RefCell<BTreeMap<&'static str, Vec<Ask>>>,
    /// What each node had in the end.
    pub(super) rested: RefCell<BTreeMap<&'static str, View>>,
    pub(super) trace: RefCell<Vec<String>>,
    pub(super) violation: RefCell<Option<String>>,
}

impl World {
    pub(super) fn new() -> Self {
        Self {
            stores: RefCell::default(),
            invariants: RefCell::new(invariants::all()),
            acknowledged: Cell::new(0),
            tallies: RefCell::default(),
            leases: RefCell::default(),
            short_lived: RefCell::default(),
            token: RefCell::default(),
            is_over: Cell::new(false),
            is_scripted: false,
            asks: RefCell::default(),
            rested: RefCell::default(),
            trace: RefCell::default(),
            violation: RefCell::default(),
        }
    }

    pub(super) fn note(&self, at: Duration, what: impl std::fmt::Display) {
        self.trace.borrow_mut().push(format!("{:>6} {what}", at.as_millis()));
    }

    pub(super) fn violated(&self, what: String) {
        self.violation.borrow_mut().get_or_insert(what);
    }

    pub(super) fn check(&self, mut holds: impl FnMut(&mut dyn Invariant) -> Result<(), String>) {
        for invariant in self.invariants.borrow_mut().iter_mut() {
            if let Err(violation) = holds(&mut **invariant) {
                self.violated(violation);
            }
        }
    }

    /// An operation of a client has ended.
    pub(super) fn done(&self, client: &str, done: &Done) {
        self.note(done.ended, format_args!("{client} {:?}", done.what));
        self.check(|invariant| invariant.done(done));
        self.acknowledged.set(self.acknowledged.get().max(done.what.revision()));
    }

    /// Looks into all nodes that run.
    pub(super) fn look(&self, now: Duration) {
        for (name, store) in self.stores.borrow().iter() {
            if let Some(store) = store.upgrade() {
                let inside = store.inside();
                self.check(|invariant| invariant.look(name, &inside, now));
            }
        }
        self.check(|invariant| invariant.looked(self.acknowledged.get()));
    }
}

/// Does what a script wants of this node.
pub(super) async fn serve(name: &'static str, store: &Arc<Store>, world: &World) -> Infallible {
    loop {
        let ask = world.asks.borrow_mut().get_mut(name).and_then(Vec::pop);
        match ask {
            Some(ask) => ask(Arc::clone(store)).await,
            None => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
}
