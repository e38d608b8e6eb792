//! Composed faults under load. `chaos nemesis` runs the same test for longer.

use std::time::{Duration, Instant};

use hearth_testing::cluster::options::Links;
use hearth_testing::misbehaving::{HEARTBEAT_FLAG, LONG_PARTITION, Misbehaving};
use hearth_testing::storm::{CONTENDERS, Storm};
use hearth_testing::{Cluster, Options, seed};
use tokio::time::sleep;

/// The test continues up to this limit until enough kinds of faults have taken effect.
const DURATION_MAX: Duration = Duration::from_secs(20 * 60);
const ROUND: Duration = Duration::from_secs(30);
/// With most kinds of faults a round or two are enough for each to bite.
const KINDS_MISSED_MAX: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misbehaving_clients_break_no_guarantee() {
    let flags = vec![HEARTBEAT_FLAG.to_owned()];
    let options = Options { flags, links: Links::Cuttable, authentication: true, ..Options::default() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let clients = Misbehaving::start(&cluster, "test", &mut seed::random(0));
    clients.wait_for_checks().await.unwrap();

    let leader = cluster.leader().await.unwrap();
    cluster.starve(&[(leader + 1) % 3]).unwrap();
    sleep(Duration::from_secs(4)).await;
    cluster.starve(&[]).unwrap();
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
    run_for_at_least(ROUND).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak: takes five minutes, and needs root"]
async fn soak_composed_faults_break_no_guarantee() {
    run_for_at_least(Duration::from_secs(5 * 60)).await;
}

async fn run_for_at_least(duration: Duration) {
    let (mut storm, began) = (Storm::start(3, CONTENDERS, seed::random(9)).await.unwrap(), Instant::now());
    let is_enough = |storm: &Storm| storm.operations() > 0 && storm.never_bit().len() <= KINDS_MISSED_MAX;
    while began.elapsed() < duration || !is_enough(&storm) && began.elapsed() < DURATION_MAX {
        match storm.round(ROUND).await {
            Ok(proven) => println!("{proven}"),
            Err(error) => panic!("{error:#}\ndata and logs: {}", storm.keep().display()),
        }
    }
    println!("{} operations; {:?}", storm.operations(), storm.seen());
    // A round in which every stream broke for good judges none.
    assert!(storm.operations() > 0, "nothing was proven");
    let missed = storm.never_bit();
    assert!(missed.len() <= KINDS_MISSED_MAX, "nothing is proven of these: {missed:?}");
}
