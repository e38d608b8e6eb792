//! The simulated clients.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use hearth_state::command::key::KeyRange;
use hearth_state::command::op::Op;
use hearth_state::command::reply::{Reply, TxnResult};
use hearth_state::types::write_outcome::CommittedWrite;

use crate::RangeRequest;
use crate::simulation::history::{
    ClientOp, CounterProgress, HistoryEntry, LINKED_COUNTERS, Lease, WriteFailure, label_of,
    labelled_value, read_label,
};
use crate::simulation::rng::{random_below, with_probability};
use crate::simulation::world::World;
use crate::store::Store;
use crate::store::errors::WriteError;
use crate::testing::fixtures::{txn_add, txn_of};

/// Number of clients per node.
const CLIENTS: usize = 3;
/// Number of keys shared by all clients.
const KEYS: u64 = 5;
/// Time to wait after the last operation. Longer than the TTL of any key.
const SETTLE_TIME: Duration = Duration::from_secs(9);
/// Maximum pause between two operations, in milliseconds.
const PAUSE_MS_MAX: u64 = 40;

/// Runs clients against `store` until the workload ends, then records the node's final state.
pub(super) async fn run(node: &'static str, store: &Store, world: &World) -> Infallible {
    join_all((0..CLIENTS).map(|number| client(format!("{node}.{number}"), store, world))).await;
    tokio::time::sleep(SETTLE_TIME).await;
    while !world.final_views.borrow().contains_key(node) {
        if let Ok(view) = store.linearizable_view().await {
            world.final_views.borrow_mut().insert(node, view);
        }
    }
    std::future::pending().await
}

async fn client(name: String, store: &Store, world: &World) {
    while !world.faults_ended.get() {
        tokio::time::sleep(Duration::from_millis(random_below(PAUSE_MS_MAX))).await;
        let (started, known_revision) = (now(), world.acknowledged_revision.get());
        let op = match random_below(14) {
            0..3 => Some(put(&name, started, store).await),
            3 => Some(put_with_ttl(&name, started, store, world).await),
            4..6 => increment(&name, started, store, world).await,
            12 => read_past(store).await,
            13 => compact(store).await,
            8 => renew(&name, started, store, world).await,
            7 => {
                world.record_operation(
                    &name,
                    &HistoryEntry {
                        started,
                        ended: started,
                        known_revision,
                        op: ClientOp::LinkedAddSent,
                    },
                );
                Some(add_atomically(store).await)
            }
            6 => {
                let short_lived = world.expiring_keys.borrow().clone();
                let key = short_lived
                    .get(usize::try_from(random_below(short_lived.len() as u64 + 1)).unwrap());
                match key {
                    Some(key) => read(key.clone(), store).await,
                    None => None,
                }
            }
            _ => read(format!("k{}", random_below(KEYS)), store).await,
        };
        if let Some(op) = op {
            world.record_operation(
                &name,
                &HistoryEntry { started, ended: now(), known_revision, op },
            );
        }
    }
}

/// Returns the time since the start of the simulation.
pub(super) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap()
}

fn classify(written: Result<CommittedWrite, WriteError>) -> Result<CommittedWrite, WriteFailure> {
    written.map_err(|error| match error {
        WriteError::OutcomeUnknown { .. } => WriteFailure::Unknown,
        _ => WriteFailure::NotApplied,
    })
}

async fn put(name: &str, started: Duration, store: &Store) -> ClientOp {
    let (key, value) =
        (format!("k{}", random_below(KEYS)), format!("{name}@{}", started.as_nanos()));
    // Half of the values are too large to be stored inline.
    let copies = if with_probability(50) { 100 } else { 1 };
    let op = Op::put(key.as_str(), labelled_value(&value, copies));
    ClientOp::Put {
        key,
        value,
        result: classify(store.write(&op).await).map(|written| written.revision),
    }
}

async fn put_with_ttl(name: &str, started: Duration, store: &Store, world: &World) -> ClientOp {
    let (key, ttl) = (
        format!("short/{name}@{}", started.as_nanos()),
        Duration::from_millis(50 + random_below(5000)),
    );
    let op = crate::testing::fixtures::put_with_ttl(&key, u64::try_from(ttl.as_millis()).unwrap());
    let result = classify(store.write(&op).await).map(|written| written.revision);
    world.expiring_keys.borrow_mut().push(key.clone());
    ClientOp::PutWithTtl { key, ttl, result }
}

/// Renews this client's session, or opens one.
async fn renew(name: &str, started: Duration, store: &Store, world: &World) -> Option<ClientOp> {
    let lease = world.leases.borrow().get(name).copied();
    let Some(lease) = lease else {
        let ttl_ms = 1000 + random_below(2000);
        let op = Op::open_session(None, ttl_ms);
        let session = store.write(&op).await.ok()?.revision;
        let lease = Lease { session, ttl: Duration::from_millis(ttl_ms), renewed_at: started };
        world.leases.borrow_mut().insert(name.to_owned(), lease);
        return None;
    };
    let is_alive = store.renew_session(lease.session).await.ok()?;
    if is_alive {
        world.leases.borrow_mut().insert(name.to_owned(), Lease { renewed_at: started, ..lease })
    } else {
        world.leases.borrow_mut().remove(name)
    };
    Some(ClientOp::Renewed {
        session: lease.session,
        earliest_expiry: lease.renewed_at + lease.ttl,
        is_alive,
    })
}

async fn add_atomically(store: &Store) -> ClientOp {
    let op = txn_of(LINKED_COUNTERS.map(|key| txn_add(key, 1)));
    let result = classify(store.write(&op).await).map(|written| {
        let Reply::Txn(reply) = written.reply else { panic!("{:?}", written.reply) };
        let [TxnResult::Added(a), TxnResult::Added(b), TxnResult::Added(c)] = reply.results[..]
        else {
            panic!("{:?}", reply.results)
        };
        ([a, b, c], written.revision)
    });
    ClientOp::LinkedAdd { result }
}

async fn read(key: String, store: &Store) -> Option<ClientOp> {
    let view = store.linearizable_view().await.ok()?;
    Some(ClientOp::Read { found: read_label(&view, &key), key, revision: view.revision() })
}

/// Reads a key at a random revision that has not been compacted.
async fn read_past(store: &Store) -> Option<ClientOp> {
    let key = format!("k{}", random_below(KEYS));
    let view = store.linearizable_view().await.ok()?;
    let oldest = view.compacted_revision();
    let revision = oldest + random_below(view.revision() - oldest + 1);
    let request =
        RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::single(&key)) };
    let found = match store.range(view, request).await.unwrap().records.first() {
        Some((_, record)) => {
            let value = store.read_value(record).await.unwrap();
            Some((record.revision, label_of(&value)))
        }
        None => None,
    };
    Some(ClientOp::HistoricalRead { key, revision, found })
}

/// Occasionally compacts all but the most recent history.
async fn compact(store: &Store) -> Option<ClientOp> {
    if with_probability(3) {
        let revision = store.revision().saturating_sub(random_below(300));
        store.write(&Op::compact(revision)).await.ok()?;
    }
    None
}

/// Increments the client's counter with an idempotency key. Later calls retry the same write until
/// its outcome is known, even across node restarts.
async fn increment(
    name: &str,
    started: Duration,
    store: &Store,
    world: &World,
) -> Option<ClientOp> {
    let counter = format!("count/{name}");
    let mut progress = world.counters.borrow().get(&counter).copied().unwrap_or_default();
    let since = *progress.pending_since.get_or_insert(started);
    world.counters.borrow_mut().insert(counter.clone(), progress);
    let op = txn_of([txn_add(&counter, 1)]);
    let key = format!("{name}#{}", progress.increment_count + 1).parse().unwrap();
    let written =
        classify(store.write_idempotent(&Default::default(), &op, &key, started - since).await)
            .ok()?;
    let Reply::Txn(reply) = written.reply else { panic!("{:?}", written.reply) };
    let [TxnResult::Added(sum)] = reply.results[..] else { panic!("{:?}", reply.results) };
    progress =
        CounterProgress { increment_count: progress.increment_count + 1, pending_since: None };
    world.counters.borrow_mut().insert(counter.clone(), progress);
    Some(ClientOp::Incremented {
        counter,
        increment_count: progress.increment_count,
        sum,
        revision: written.revision,
    })
}
