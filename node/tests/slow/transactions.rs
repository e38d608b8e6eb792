//! `Store::transact` is strictly serializable while processes are killed, paused and partitioned.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Options, address, binary, seed};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::fixture::{WAIT_TIMEOUT, wait_until};
use crate::list_append::{self, Operation, Outcome, Transaction};
use crate::lists::{self, Failure, Reads, Step};

/// The number of lists in use. They are replaced over time, so that ranges also see inserts.
const LISTS: u64 = 5;
const APPENDS_PER_LIST: u64 = 20;

fn random_steps(rng: &mut StdRng, appends: &Cell<u64>) -> Vec<Step> {
    let first = appends.get() / APPENDS_PER_LIST;
    let name = |offset: u64| format!("{:06}", first + offset);
    let is_refusal = rng.random_ratio(1, 8);
    let steps = (0..rng.random_range(1..=4)).map(|_| {
        let list = rng.random_range(0..LISTS);
        match rng.random_range(0..8) {
            0 => Step::ReadRange(name(list)..name(list + 3)),
            1..5 if !is_refusal => Step::Append(name(list), appends.replace(appends.get() + 1)),
            _ => Step::Read(name(list)),
        }
    });
    steps.chain(is_refusal.then(|| Step::Refuse(name(0)))).collect()
}

/// Runs a transaction in a handler, which is cancelled if it takes longer than `patience`.
async fn post(client: &Client, steps: &[Step], patience: Duration) -> Result<Reads, Failure> {
    let body = serde_json::to_vec(steps).unwrap();
    let request = client.request("POST /lists", &[("content-type", "application/json")], body);
    let Ok(Ok(reply)) = timeout(patience, request).await else {
        sleep(Duration::from_millis(100)).await;
        return Err(Failure::Unknown("no response".to_owned()));
    };
    serde_json::from_slice(&reply.body).unwrap_or_else(|_| panic!("{reply}"))
}

fn interpret(steps: Vec<Step>, result: Result<Reads, Failure>) -> (Outcome, Vec<Operation>) {
    let (outcome, reads) = match result {
        // A refusal counts as a transaction that only reads.
        Ok(reads) | Err(Failure::Refused(reads)) => (Outcome::Committed, reads),
        Err(Failure::NotApplied(_)) => (Outcome::Aborted, Reads::new()),
        Err(Failure::Unknown(_)) => (Outcome::Unknown, Reads::new()),
    };
    let (mut reads, mut operations) = (reads.into_iter(), Vec::new());
    for step in steps {
        if let Step::ReadRange(range) = step {
            operations.extend(reads.next().map(|lists| Operation::ReadRange { range, lists }));
            continue;
        }
        let lists = reads.next().into_iter().flatten();
        operations.extend(lists.map(|(key, list)| Operation::Read { key, list }));
        if let Step::Append(key, element) = step {
            operations.push(Operation::Append { key, element });
        }
    }
    (outcome, operations)
}

/// Applies each fault to the leader and to a follower.
async fn inject_faults(cluster: &mut Cluster, commits: &Cell<u64>) -> anyhow::Result<()> {
    let progress = async || {
        let target = commits.get() + 60;
        wait_until("appends commit", async || commits.get() >= target).await;
    };
    for offset in [0, 1] {
        let victim = async |cluster: &mut Cluster| {
            progress().await;
            cluster.leader().await.map(|leader| (leader + offset) % 3)
        };
        let node = victim(cluster).await?;
        cluster.kill(node)?;
        progress().await;
        cluster.restart(node).await?;

        let node = victim(cluster).await?;
        cluster.pause(node)?;
        progress().await;
        cluster.resume(node)?;

        let node = victim(cluster).await?;
        cluster.partition(&[node])?;
        progress().await;
        cluster.partition(&[])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_append_is_strictly_serializable() {
    let mut cluster = Cluster::prepare(Options::default().simulated_network()).unwrap();
    let handlers = [0, 1, 2].map(|node| {
        let address = address::free_address().unwrap();
        cluster.set_program(node, Some(&binary::hosted().unwrap()));
        cluster.add_flag(node, format!("--app-listen={address}"));
        Client::new(address)
    });
    cluster.restart_all().await.unwrap();
    let remote = cluster.typed_client(Default::default()).unwrap().store();

    let (clock, history) = (Instant::now(), RefCell::new(Vec::new()));
    let (appends, commits, is_done) = (Cell::new(0), Cell::new(0), Cell::new(false));
    let record = |started, steps, result| {
        let (outcome, operations) = interpret(steps, result);
        let is_write = operations.iter().any(|it| matches!(it, Operation::Append { .. }));
        commits.set(commits.get() + u64::from(is_write && outcome == Outcome::Committed));
        let ended = clock.elapsed();
        history.borrow_mut().push(Transaction { started, ended, outcome, operations });
    };
    // Every fourth client uses the remote store.
    let client = async |number: usize| {
        let mut rng = seed::rng(number as u64);
        while !is_done.get() {
            let (steps, started) = (random_steps(&mut rng, &appends), clock.elapsed());
            let brief = Duration::from_millis(rng.random_range(1..50));
            let patience = if rng.random_ratio(1, 10) { brief } else { WAIT_TIMEOUT };
            let result = match handlers.get(number % 4) {
                Some(handler) => post(handler, &steps, patience).await,
                None => lists::run(&remote, &steps).await,
            };
            record(started, steps, result);
        }
    };
    let faults = async {
        inject_faults(&mut cluster, &commits).await.unwrap();
        is_done.set(true);
    };
    join(join_all((0..16).map(client)), faults).await;

    let (all, started) = (vec![Step::ReadRange("0".to_owned().."a".to_owned())], clock.elapsed());
    let reads = lists::run(&remote, &all).await.unwrap();
    record(started, all, Ok(reads));
    let history = history.take();
    println!("{} of {} transactions committed an append", commits.get(), history.len());
    list_append::check(&history).unwrap_or_else(|anomaly| panic!("{anomaly}"));
}
