//! Clients that send the commands of the library's indexes, exactly-once routes and queues.

use std::num::NonZeroU64;

use hearthdb_model::limits::TTL_MS_MAX;
use hearthdb_state::command::context::{Fence, WriteContext};
use hearthdb_state::command::key::Key;
use hearthdb_state::command::once_key::once_key;
use hearthdb_state::command::op::{Condition, Op, Precondition, Predicate, TxnOp};
use hearthdb_state::command::principal::{APPLICATION_PRINCIPAL, Grant, Principal, Submitter};
use hearthdb_state::command::reply::Reply;
use tokio::time::sleep;

use crate::simulation::clients::now;
use crate::simulation::faulty_clients::repeat;
use crate::simulation::history::{
    ClientOp, HistoryEntry, JOB_EFFECTS, QUEUE, REQUEST_EFFECTS, label_of,
};
use crate::simulation::rng::{choose, random_below, random_ms, with_probability};
use crate::simulation::world::World;
use crate::store::RaftStore;
use crate::testing::fixtures::{acquire, txn, txn_add, txn_of, txn_put, value_of};

const INDEXES: [&str; 3] = ["rows/:unique:a", "rows/:by:b,a", "rows/:by:c::lower"];

/// Runs one client of each kind until the workload ends.
pub(super) async fn run(node: &str, pause_ms_max: u64, store: &RaftStore, world: &World) {
    let report = |op| {
        let entry = HistoryEntry { started: now(), ended: now(), known_revision: 0, op };
        world.record_operation(node, &entry);
    };
    tokio::join!(
        repeat(world, pause_ms_max, async || {
            let view = store.unchecked_view().ok()?;
            world.check_invariants(move |invariant| invariant.check_view(&view));
            store.write(&random_table_op()).await.ok().map(drop)
        }),
        repeat(world, 3000, async || send_request(node, store).await.map(report)),
        repeat(world, 6000, async || run_worker(store).await),
    );
}

fn random_table_op() -> Op {
    match random_below(20) {
        0 => Op::DropIndex { name: choose(&INDEXES).into() },
        1..7 => Op::CreateIndex { name: choose(&INDEXES).into() },
        _ => txn_of([random_row_op(), random_row_op()]),
    }
}

/// The media type repeats the value, so that the invariant needs no file, which may be damaged.
fn random_row_op() -> TxnOp {
    let key = format!("rows/{}", random_below(12)).into();
    if with_probability(15) {
        return TxnOp::Delete { key };
    }
    let (a, b, c) = (random_below(40), random_below(3), choose(&["é", "É", "z"]));
    let content_type = format!(r#"{{"a":{a},"b":{b},"c":"{c}"}}"#);
    let value = format!("{content_type:0$}", choose(&[0, 0, 600])).into();
    let ttl_ms = NonZeroU64::new(choose(&[0, 0, 2000]));
    TxnOp::Put { key, value, content_type, ttl_ms, session: None }
}

/// Performs a request that enqueues a job, or replays its response. All nodes choose among the same
/// recent requests.
async fn send_request(node: &str, store: &RaftStore) -> Option<ClientOp> {
    let request = now().as_secs() / 2 + random_below(2);
    let key = once_key(*u128::from(request).to_le_bytes().first_chunk().unwrap());
    let view = store.linearizable_view().await.ok()?;
    if view.get(&key).is_some() {
        return Some(ClientOp::Responded { request, response: label_of(&value_of(&view, key)) });
    }
    drop(view);
    sleep(random_ms(0, 500)).await;
    let response = format!("{node}@{}", now().as_nanos());
    let (value, ttl_ms) = (response.clone().into(), NonZeroU64::new(TTL_MS_MAX));
    let ops = vec![
        txn_add(&format!("{REQUEST_EFFECTS}{request}"), 1),
        txn_put(format!("{QUEUE}/waiting/{:020}/{request}", now().as_millis()), "{}"),
        TxnOp::Put { key: key.clone(), value, content_type: String::new(), ttl_ms, session: None },
    ];
    commit(store, &WriteContext::default(), (key, Precondition::Absent), ops).await?;
    Some(ClientOp::Responded { request, response })
}

/// Claims and completes jobs under the queue's lock. The session is not renewed, so a worker often
/// continues after another has taken over.
async fn run_worker(store: &RaftStore) -> Option<()> {
    let grant =
        Grant { name: APPLICATION_PRINCIPAL.into(), role: "write".into(), prefixes: vec![] };
    let submitter = Submitter::Principal(Principal::Configured(grant));
    let mut context = WriteContext { submitter, ..WriteContext::default() };
    let write = async |op| store.write_with_context(&context, &op).await.ok();
    let session = write(Op::open_session(None, 1000)).await?.revision;
    let Reply::Lock { token, granted: true } = write(acquire(QUEUE, session, 1)).await?.reply
    else {
        return None;
    };
    context.fences.push(Fence { lock: QUEUE.into(), token });
    let take = async |key: Key, revision, op| {
        let ops = vec![TxnOp::Delete { key: key.clone() }, op];
        commit(store, &context, (key, Precondition::Revisions(vec![revision])), ops).await
    };
    loop {
        // The claims of earlier workers sort first.
        let view = store.linearizable_view().await.ok()?;
        let (key, revision) =
            view.scan_prefix(QUEUE).next().map(|it| (Key::from(it.key()), it.revision))?;
        drop(view);
        let id = key.to_string().rsplit('/').next()?.to_owned();
        let running = Key::from(format!("{QUEUE}/running/{id}"));
        let claim = take(key, revision, txn_put(running.clone(), "{}")).await?;
        sleep(random_ms(0, choose(&[50, 50, 4000]))).await;
        take(running, claim, txn_add(&format!("{JOB_EFFECTS}{id}"), 1)).await?;
    }
}

/// Returns the revision of a transaction with one condition, if it is known to have succeeded.
async fn commit(
    store: &RaftStore,
    context: &WriteContext,
    (key, expected): (Key, Precondition),
    ops: Vec<TxnOp>,
) -> Option<u64> {
    let condition = Condition { key, predicate: Predicate::Precondition(expected) };
    let op = txn(vec![condition], ops, vec![]);
    let written = store.write_with_context(context, &op).await.ok()?;
    matches!(written.reply, Reply::Txn(reply) if reply.succeeded).then_some(written.revision)
}
