//! Those who use the stores.

use std::convert::Infallible;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use crate::command::op::{Op, Txn, TxnOp};
use crate::command::reply::{Reply, TxnResult};
use crate::consensus::outcome::Written;
use crate::simulation::chance::below;
use crate::simulation::history::{Done, Lease, Refusal, TOGETHER, Tally, What};
use crate::simulation::world::World;
use crate::store::Store;
use crate::store::errors::WriteError;

/// Clients of each node.
const CLIENTS: usize = 3;
/// Keys that all of them write.
const KEYS: u64 = 5;
/// Behind the last operation: longer than any key that is put for a time has to live.
const REST: Duration = Duration::from_secs(9);
/// The longest pause between two operations, in milliseconds.
const PAUSE_MS_MAX: u64 = 40;

/// Uses `store` as long as things happen, and then says what there is.
pub(super) async fn run(node: &'static str, store: &Store, world: &World) -> Infallible {
    join_all((0..CLIENTS).map(|number| client(format!("{node}.{number}"), store, world))).await;
    tokio::time::sleep(REST).await;
    while !world.rested.borrow().contains_key(node) {
        if let Ok(view) = store.linearizable_view().await {
            world.rested.borrow_mut().insert(node, view);
        }
    }
    std::future::pending().await
}

async fn client(name: String, store: &Store, world: &World) {
    while !world.is_over.get() {
        tokio::time::sleep(Duration::from_millis(below(PAUSE_MS_MAX))).await;
        let (begun, known) = (now(), world.acknowledged.get());
        let what = match below(12) {
            0..3 => Some(put(&name, begun, store).await),
            3 => Some(put_for(&name, begun, store, world).await),
            4..6 => count(&name, begun, store, world).await,
            8 => renew(&name, begun, store, world).await,
            7 => {
                world.done(&name, &Done { begun, ended: begun, known, what: What::SentTogether });
                Some(add_together(store).await)
            }
            6 => {
                let short_lived = world.short_lived.borrow().clone();
                let key = short_lived.get(usize::try_from(below(short_lived.len() as u64 + 1)).unwrap());
                match key {
                    Some(key) => read(key.clone(), store).await,
                    None => None,
                }
            }
            _ => read(format!("k{}", below(KEYS)), store).await,
        };
        if let Some(what) = what {
            world.done(&name, &Done { begun, ended: now(), known, what });
        }
    }
}

/// Since the simulation began.
pub(super) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap()
}

fn result(written: Result<Written, WriteError>) -> Result<Written, Refusal> {
    written.map_err(|error| match error {
        WriteError::OutcomeUnknown { .. } => Refusal::Unknown,
        _ => Refusal::NotApplied,
    })
}

async fn put(name: &str, begun: Duration, store: &Store) -> What {
    let (key, value) = (format!("k{}", below(KEYS)), format!("{name}@{}", begun.as_nanos()));
    let op = Op::Put { key: key.as_str().into(), value: value.clone().into(), content_type: String::new() };
    What::Put { key, value, result: result(store.write(&op).await).map(|written| written.revision) }
}

async fn put_for(name: &str, begun: Duration, store: &Store, world: &World) -> What {
    let (key, time) = (format!("short/{name}@{}", begun.as_nanos()), Duration::from_millis(50 + below(5000)));
    let op = Op::PutWith {
        key: key.as_str().into(),
        value: Bytes::new(),
        content_type: String::new(),
        ttl_ms: NonZeroU64::new(u64::try_from(time.as_millis()).unwrap()),
        only_if: Vec::new(),
    };
    let result = result(store.write(&op).await).map(|written| written.revision);
    world.short_lived.borrow_mut().push(key.clone());
    What::PutFor { key, time, result }
}

/// Renews the session of this client, or opens one.
async fn renew(name: &str, begun: Duration, store: &Store, world: &World) -> Option<What> {
    let lease = world.leases.borrow().get(name).copied();
    let Some(lease) = lease else {
        let ttl_ms = 1000 + below(2000);
        let op = Op::OpenSession { ttl_ms, about: Bytes::new() };
        let session = store.write(&op).await.ok()?.revision;
        let lease = Lease { session, time: Duration::from_millis(ttl_ms), renewed: begun };
        world.leases.borrow_mut().insert(name.to_owned(), lease);
        return None;
    };
    let lives = store.renew_session(lease.session).await.ok()?;
    match lives {
        true => world.leases.borrow_mut().insert(name.to_owned(), Lease { renewed: begun, ..lease }),
        false => world.leases.borrow_mut().remove(name),
    };
    Some(What::Renewed { session: lease.session, until: lease.renewed + lease.time, lives })
}

async fn add_together(store: &Store) -> What {
    let then = TOGETHER.map(|key| TxnOp::Add { key: key.to_owned(), by: 1 }).to_vec();
    let op = Op::Txn(Txn { conditions: Vec::new(), then, or_else: Vec::new() });
    let result = result(store.write(&op).await).map(|written| {
        let Reply::Txn(reply) = written.reply else { panic!("{:?}", written.reply) };
        let [TxnResult::Added(a), TxnResult::Added(b), TxnResult::Added(c)] = reply.results[..] else {
            panic!("{:?}", reply.results)
        };
        ([a, b, c], written.revision)
    });
    What::AddedTogether { result }
}

async fn read(key: String, store: &Store) -> Option<What> {
    let view = store.linearizable_view().await.ok()?;
    let found = view
        .keys
        .get(key.as_str())
        .map(|record| (record.revision, String::from_utf8(record.value().to_vec()).unwrap()));
    Some(What::Read { key, revision: view.revision(), found })
}

/// Sends it again until it is known, also through another life of the node.
async fn count(name: &str, begun: Duration, store: &Store, world: &World) -> Option<What> {
    let counter = format!("count/{name}");
    let mut tally = world.tallies.borrow().get(&counter).copied().unwrap_or_default();
    let since = *tally.open_since.get_or_insert(begun);
    world.tallies.borrow_mut().insert(counter.clone(), tally);
    let add = TxnOp::Add { key: counter.clone(), by: 1 };
    let op = Op::Txn(Txn { conditions: Vec::new(), then: vec![add], or_else: Vec::new() });
    let key = format!("{name}#{}", tally.done + 1).parse().unwrap();
    let written = result(store.write_once(&Default::default(), &op, &key, begun - since).await).ok()?;
    let Reply::Txn(reply) = written.reply else { panic!("{:?}", written.reply) };
    let [TxnResult::Added(sum)] = reply.results[..] else { panic!("{:?}", reply.results) };
    tally = Tally { done: tally.done + 1, open_since: None };
    world.tallies.borrow_mut().insert(counter.clone(), tally);
    Some(What::Counted { counter, done: tally.done, sum, revision: written.revision })
}
