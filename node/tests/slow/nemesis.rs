//! Each set of faults under load. `chaos nemesis` runs the same tests for longer.

use std::time::{Duration, Instant};

use hearthdb_testkit::misbehaving::{HEARTBEAT_FLAG, LONG_PARTITION, MisbehavingClients};
use hearthdb_testkit::nemesis::{CONTENDERS, FaultKind, FaultSet, Nemesis};
use hearthdb_testkit::{Options, seed};
use tokio::time::sleep;

use crate::fixture::start_authenticated;

/// Maximum test duration. The test continues until enough kinds of faults have taken effect.
const DURATION_MAX: Duration = Duration::from_secs(20 * 60);
const ROUND_DURATION: Duration = Duration::from_secs(30);
/// Maximum number of fault kinds that may never take effect. Most kinds take effect within a round
/// or two.
const INEFFECTIVE_KINDS_MAX: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misbehaving_clients_break_no_guarantee() {
    let mut cluster = start_authenticated(Options::default().flags([HEARTBEAT_FLAG])).await;
    let clients = MisbehavingClients::start(&cluster, "test", &mut seed::rng(0));
    clients.wait_for_checks().await.unwrap();

    let leader = cluster.leader().await.unwrap();
    cluster.block_replication(&[(leader + 1) % 3]).unwrap();
    sleep(Duration::from_secs(4)).await;
    cluster.block_replication(&[]).unwrap();
    clients.wait_for_checks().await.unwrap();

    cluster.partition(&[leader]).unwrap();
    sleep(LONG_PARTITION).await;
    cluster.partition(&[]).unwrap();
    cluster.wait_ready().await.unwrap();
    println!("checked {:?}", clients.finish().await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn composed_faults_break_no_guarantee() {
    run_for_at_least(ROUND_DURATION).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak: takes five minutes, and needs root"]
async fn soak_composed_faults_break_no_guarantee() {
    run_for_at_least(Duration::from_secs(5 * 60)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_cause_no_data_loss_or_divergence() {
    run_until(FaultSet::Crashes, |nemesis| {
        nemesis.ineffective_kinds().is_empty() && count_effective(nemesis, |_| true) >= 12
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_changes_survive_kills_pauses_and_partitions() {
    let is_change =
        |kind: FaultKind| kind.is_reconfiguration() || kind == FaultKind::LeadershipTransfer;
    run_until(FaultSet::Churn, |nemesis| count_effective(nemesis, is_change) >= 15).await;
}

fn count_effective(nemesis: &Nemesis, is_counted: fn(FaultKind) -> bool) -> usize {
    let counted = nemesis.fault_counts().iter().filter(|(kind, _)| is_counted(**kind));
    counted.map(|(_, counts)| counts.effective).sum()
}

async fn run_for_at_least(duration: Duration) {
    let started = Instant::now();
    run_until(FaultSet::Composed, |nemesis| {
        started.elapsed() >= duration && nemesis.ineffective_kinds().len() <= INEFFECTIVE_KINDS_MAX
    })
    .await;
}

async fn run_until(faults: FaultSet, is_enough: impl Fn(&Nemesis) -> bool) {
    let options = Options { ledger: true, ..Options::new(3) };
    let mut nemesis = Nemesis::start(faults, options, CONTENDERS, seed::rng(9)).await.unwrap();
    let started = Instant::now();
    while !is_enough(&nemesis) {
        let counts = nemesis.fault_counts();
        assert!(started.elapsed() < DURATION_MAX, "too few faults took effect: {counts:?}");
        match nemesis.run_round(ROUND_DURATION).await {
            Ok(report) => println!("{report}"),
            Err(error) => {
                panic!("{error:#}\ndata and logs: {}", nemesis.preserve_data_dir().display())
            }
        }
    }
    println!("{} operations; {:?}", nemesis.operations(), nemesis.fault_counts());
}
