//! A client that appends to lists in optimistic transactions, as the library's `transact` does.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Op, Precondition, Predicate, Txn};
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::contents::State;

use crate::simulation::clients::now;
use crate::simulation::history::{ClientOp, HistoryEntry};
use crate::simulation::list_append::{Operation, Outcome, Transaction};
use crate::simulation::phases::TICK_MAX;
use crate::simulation::rng::{random_below, random_ms};
use crate::simulation::world::World;
use crate::store::RaftStore;
use crate::store::errors::WriteError;
use crate::testing::fixtures::{
    condition, sequenced_key, txn_put_keeping_expiry, unchanged, value_of,
};

/// Number of transactions after which the clients move on to new keys. The values stay inline, so
/// no damage to a file can leave a comparison undecided.
const TRANSACTIONS_PER_GENERATION: u64 = 16;
const KEYS_PER_GENERATION: u64 = 5;
const OPERATIONS_MAX: u64 = 3;

type Lists = BTreeMap<String, Vec<u64>>;

/// Runs a few transactions on one view, each seeing the uncommitted writes of its predecessors, and
/// commits them concurrently. `client_id` must be unique.
pub(super) async fn run_chain(name: &str, client_id: u64, store: &RaftStore, world: &World) {
    let started = now();
    let Ok(view) = store.linearizable_view().await else { return };
    let (mut uncommitted, mut commits) = (Lists::new(), Vec::new());
    for position in 0..=random_below(3) {
        let id = next_id(world);
        let mut attempt = Attempt::new(&view, &uncommitted);
        attempt.run_random_operations(id);
        let Attempt { written, txn, operations, .. } = attempt;
        uncommitted.extend(written);
        let report = move |outcome| record(name, id, started, outcome, operations.clone(), world);
        if uncommitted.is_empty() {
            report(Outcome::Committed);
            continue;
        }
        // The client may crash with its node.
        report(Outcome::Unknown);
        let key = sequenced_key(u128::from(client_id) << 64 | u128::from(position), id);
        commits.push(async move { report(commit(txn, &key, store).await) });
    }
    drop(view);
    // Other clients write in the meantime.
    tokio::time::sleep(random_ms(0, 300)).await;
    join_all(commits).await;
}

/// Reads all lists from a linearizable `view` that was requested at `started`.
pub(super) fn read_all(name: &str, started: Duration, view: &State, world: &World) {
    let uncommitted = Lists::new();
    let mut attempt = Attempt::new(view, &uncommitted);
    attempt.read_range("list/".into(), "list0".into());
    record(name, next_id(world), started, Outcome::Committed, attempt.operations, world);
}

fn next_id(world: &World) -> u64 {
    world.transaction_count.replace(world.transaction_count.get() + 1)
}

fn record(
    name: &str,
    id: u64,
    started: Duration,
    outcome: Outcome,
    operations: Vec<Operation>,
    world: &World,
) {
    // The nodes run each tick one after another, so only times in different ticks are ordered.
    let transaction = Transaction { started, ended: now() + TICK_MAX, outcome, operations };
    let op = ClientOp::Transacted { id, transaction };
    world.record_operation(name, &HistoryEntry { started, ended: now(), known_revision: 0, op });
}

async fn commit(txn: Txn, key: &str, store: &RaftStore) -> Outcome {
    let (op, key) = (Op::Txn(txn), key.parse().unwrap());
    let written = store.write_idempotent(&Default::default(), &op, &key, Duration::ZERO).await;
    match written.map(|written| written.reply) {
        Ok(Reply::Txn(reply)) if reply.succeeded => Outcome::Committed,
        Ok(Reply::Txn(_)) => Outcome::Aborted,
        Err(WriteError::OutcomeUnknown { .. }) => Outcome::Unknown,
        unexpected @ (Ok(_) | Err(WriteError::Invalid(_))) => panic!("{unexpected:?}"),
        Err(_) => Outcome::Aborted,
    }
}

struct Attempt<'a> {
    view: &'a State,
    /// The writes of the predecessors.
    uncommitted: &'a Lists,
    written: Lists,
    txn: Txn,
    operations: Vec<Operation>,
}

impl<'a> Attempt<'a> {
    fn new(view: &'a State, uncommitted: &'a Lists) -> Self {
        Self { view, uncommitted, written: Lists::new(), txn: Txn::default(), operations: vec![] }
    }

    fn run_random_operations(&mut self, id: u64) {
        let key_of = |number| format!("list/{}/{number}", id / TRANSACTIONS_PER_GENERATION);
        for step in 0..=random_below(OPERATIONS_MAX) {
            let number = random_below(KEYS_PER_GENERATION);
            let key = key_of(number);
            match random_below(6) {
                0 => {
                    let list = self.read(&key);
                    self.operations.push(Operation::Read { key, list });
                }
                1..3 => self.read_range(key, key_of(number + 3)),
                _ => self.append(key, id * OPERATIONS_MAX + step),
            }
        }
    }

    fn append(&mut self, key: String, element: u64) {
        let mut list = self.read(&key);
        list.push(element);
        self.txn.then.push(txn_put_keeping_expiry(&key, encode(&list)));
        self.written.insert(key.clone(), list);
        self.operations.push(Operation::Append { key, element });
    }

    fn read(&mut self, key: &str) -> Vec<u64> {
        if let Some(list) = self.written.get(key) {
            return list.clone();
        }
        let (predicate, list) = match (self.uncommitted.get(key), self.view.get(key)) {
            (Some(list), _) => (Predicate::Value(encode(list).into()), list.clone()),
            (None, Some(record)) => {
                let is_current = Precondition::Revisions(vec![record.revision]);
                (Predicate::Precondition(is_current), decode(&value_of(self.view, key)))
            }
            (None, None) => (Predicate::Precondition(Precondition::Absent), Vec::new()),
        };
        self.txn.conditions.push(condition(key, predicate));
        list
    }

    fn read_range(&mut self, start: String, end: String) {
        let keys = KeyRange { start: (&start).into(), end: Some((&end).into()) };
        let stored = self.view.client_keys(&keys);
        let mut lists: Lists = stored
            .map(|record| Key::from(record.key()))
            .map(|key| (key.to_string(), decode(&value_of(self.view, &key))))
            .collect();
        self.txn.conditions.push(unchanged(keys, self.view.revision(), lists.len() as u64));
        let range = start..end;
        let changed = self.uncommitted.keys().chain(self.written.keys());
        for key in changed.filter(|key| range.contains(*key)).cloned().collect::<Vec<_>>() {
            lists.insert(key.clone(), self.read(&key));
        }
        self.operations.push(Operation::ReadRange { range, lists });
    }
}

fn encode(list: &[u64]) -> Vec<u8> {
    list.iter().flat_map(|element| element.to_le_bytes()).collect()
}

fn decode(value: &[u8]) -> Vec<u64> {
    value.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect()
}
