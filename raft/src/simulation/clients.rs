//! The simulated clients.

use std::error::Error;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::{Reply, TxnResult};
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::contents::View;
use hearthdb_state::types::write_outcome::CommittedWrite;

use crate::simulation::cluster::{Cluster, Name, value_of};
use crate::simulation::history::{
    ClientOp, CounterProgress, HistoryEntry, LINKED_COUNTERS, Lease, WriteFailure, label_of,
    labelled_value,
};
use crate::simulation::rng::{random_below, random_ms, with_probability};
use crate::simulation::world::World;
use crate::simulation::{application, faulty_clients, transactions};
use crate::store::RaftStore;
use crate::store::errors::{ReadError, WriteError};
use crate::testing::fixtures::{txn_add, txn_of};

/// Number of clients per node.
const CLIENTS: usize = 2;
/// Number of keys shared by all clients.
const KEYS: u64 = 5;

/// Runs all kinds of clients against `store` until the workload ends, then checks its final state.
pub(super) async fn run(node: Name, pause_ms_max: u64, store: &RaftStore, cluster: &Cluster) -> ! {
    let clients =
        (0..CLIENTS).map(|number| client(format!("{node}.{number}"), pause_ms_max, store, cluster));
    tokio::join!(
        probe_service(node, store, cluster),
        join_all(clients),
        application::run(node, 5 * pause_ms_max, store, &cluster.world),
        faulty_clients::run(node, 4 * pause_ms_max, store, &cluster.world)
    )
    .0
}

/// Records whether the node serves.
async fn probe_service(name: Name, store: &RaftStore, cluster: &Cluster) -> ! {
    loop {
        tokio::time::sleep(random_ms(1, 800)).await;
        let started = now();
        let result = if cluster.is_state_final.get() {
            check_final_state(name, store, cluster).await
        } else {
            write_and_read(name, store, cluster).await
        };
        match result {
            Ok(()) => cluster.node(name).served_at = started,
            Err(error) => cluster.node(name).last_error = error.to_string(),
        }
    }
}

/// Writes a new key and finds all earlier ones. After the faults, also reads their values.
async fn write_and_read(
    name: Name,
    store: &RaftStore,
    cluster: &Cluster,
) -> Result<(), Box<dyn Error>> {
    let key = cluster.next_key.replace(cluster.next_key.get() + 1);
    store.write(&Op::put(key.to_string(), value_of(key))).await?;
    let stores = cluster.names().into_iter().filter_map(|name| cluster.store(name));
    let index = stores.map(|store| store.applied_index()).max().unwrap();
    cluster.acknowledged.borrow_mut().insert(key, index);
    if with_probability(30) {
        // Creates garbage, so that value files are rewritten.
        store.write(&Op::put("overwritten", "y".repeat(2000))).await?;
    }

    let keys: Vec<u64> = cluster.acknowledged.borrow().keys().copied().collect();
    let view = store.linearizable_view().await?;
    for key in keys {
        let Some(record) = view.pin(key.to_string()) else {
            cluster.world.report_violation(format!("{name} lacks the acknowledged key {key}"));
            break;
        };
        if cluster.is_healed.get() && !cluster.destroyed.borrow().contains(&key) {
            assert_eq!(store.read_value(&record).await?, value_of(key));
        }
    }
    Ok(())
}

async fn check_final_state(
    name: Name,
    store: &RaftStore,
    cluster: &Cluster,
) -> Result<(), Box<dyn Error>> {
    let world = &cluster.world;
    let (started, known_revision) = (now(), world.acknowledged_revision.get());
    let view = store.linearizable_view().await?;
    transactions::read_all(name, started, &view, world);
    world.check_invariants(|invariant| invariant.check_final_state(&view));
    for key in 0..KEYS {
        if let Some(op) = read_from(&view, format!("k{key}"), store, cluster).await {
            world.record_operation(
                name,
                &HistoryEntry { started, ended: now(), known_revision, op },
            );
        }
    }
    cluster.node(name).is_final_state_checked = true;
    Ok(())
}

async fn client(name: String, pause_ms_max: u64, store: &RaftStore, cluster: &Cluster) {
    let (world, id) = (&cluster.world, random_below(u64::MAX));
    while !world.has_workload_ended.get() {
        tokio::time::sleep(random_ms(0, pause_ms_max)).await;
        let (started, known_revision) = (now(), world.acknowledged_revision.get());
        let op = match random_below(17) {
            0..3 => Some(put(&name, started, store).await),
            3 => Some(put_with_ttl(&name, started, store, world).await),
            4..6 => increment(&name, started, store, world).await,
            12 => read_past(store, cluster).await,
            13 => compact(store).await,
            14.. => {
                transactions::run_chain(&name, id, store, world).await;
                None
            }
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
                let age = usize::try_from(random_below(10)).unwrap();
                let key = world.expiring_keys.borrow().iter().nth_back(age).cloned();
                match key {
                    Some(key) => read(key, store, cluster).await,
                    None => None,
                }
            }
            _ => read(format!("k{}", random_below(KEYS)), store, cluster).await,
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

async fn put(name: &str, started: Duration, store: &RaftStore) -> ClientOp {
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

async fn put_with_ttl(name: &str, started: Duration, store: &RaftStore, world: &World) -> ClientOp {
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
async fn renew(
    name: &str,
    started: Duration,
    store: &RaftStore,
    world: &World,
) -> Option<ClientOp> {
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

async fn add_atomically(store: &RaftStore) -> ClientOp {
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

async fn read(key: String, store: &RaftStore, cluster: &Cluster) -> Option<ClientOp> {
    read_from(&store.linearizable_view().await.ok()?, key, store, cluster).await
}

async fn read_from(
    view: &View,
    key: String,
    store: &RaftStore,
    cluster: &Cluster,
) -> Option<ClientOp> {
    let found = match view.pin(&key) {
        Some(record) => {
            let value = unless_damaged(store.read_value(&record).await, cluster)?;
            Some((record.revision, label_of(&value)))
        }
        None => None,
    };
    Some(ClientOp::Read { found, key, revision: view.revision() })
}

/// Returns the result of a read from disk, which may fail only after a fault of some disk.
fn unless_damaged<T>(read: Result<T, ReadError>, cluster: &Cluster) -> Option<T> {
    if let Err(error) = &read
        && !cluster.nodes.borrow().values().any(|node| node.is_damaged || node.has_wrong_disk)
    {
        cluster.world.report_violation(format!("a read of intact files failed: {error}"));
    }
    read.ok()
}

/// Reads a key at a random revision that has not been compacted.
async fn read_past(store: &RaftStore, cluster: &Cluster) -> Option<ClientOp> {
    let key = format!("k{}", random_below(KEYS));
    let view = store.linearizable_view().await.ok()?;
    let oldest = view.compacted_revision();
    let revision = oldest + random_below(view.revision() - oldest + 1);
    let request =
        RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::single(&key)) };
    let found = match unless_damaged(store.range(view, request).await, cluster)?.records.first() {
        Some((_, record)) => {
            let value = unless_damaged(store.read_value(record).await, cluster)?;
            Some((record.revision, label_of(&value)))
        }
        None => None,
    };
    Some(ClientOp::HistoricalRead { key, revision, found })
}

/// Occasionally compacts all but the most recent history.
async fn compact(store: &RaftStore) -> Option<ClientOp> {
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
    store: &RaftStore,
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
