//! The leader dies at each step at which a full node repairs its history. A step is an fsync, a rename or
//! an unlink.

use std::time::Duration;

use hearthdb_testkit::fault_injection::ONE_STATE_FLAG;
use hearthdb_testkit::power_loss::rules::{DirectorySemantics, Loss};
use hearthdb_testkit::power_loss::trigger::Trigger;
use hearthdb_testkit::workload::put_until_acknowledged;
use hearthdb_testkit::{Options, seed, wait};
use rand::RngExt;

use crate::fixture::{WAIT_TIMEOUT, leader_and_followers, read_log, start_cluster, wait_until};
use crate::value_files::{damage, find};

/// A repair has at least this many steps.
const STEPS_MIN: u32 = 16;
const OLD_VALUE: &str = "the old value";

/// The fate of the repairing node.
#[derive(Clone, Copy, Debug)]
enum Fate {
    /// It continues, and each fsync takes this long from then on.
    Continues(Duration),
    LosesPower(Loss),
}

const SLOW_DISK: Fate = Fate::Continues(Duration::from_millis(300));

/// Kills the leader after this number of `steps`. The other two must then accept a write, and every node
/// must keep its history. Returns false if the repair has fewer steps.
async fn interrupt_repair(steps: u32, fate: Fate) -> bool {
    let flags =
        [ONE_STATE_FLAG, "--storage-checkpoint-interval=200ms", "--storage-scrub-interval=1s"];
    let power_loss = Some(DirectorySemantics::Strict);
    let mut cluster =
        start_cluster(Options { power_loss, ..Options::default().flags(flags) }).await;
    let clients = cluster.clients();
    let put = async |node: usize, key, value| {
        put_until_acknowledged(&clients[node], key, value, WAIT_TIMEOUT).await.unwrap();
    };
    put(0, "key", OLD_VALUE).await;
    let revision = wait::until(WAIT_TIMEOUT, "a read", async || clients[0].revision().await).await;
    let past_path = format!("v1/kv/key?revision={}", revision.unwrap());
    put(0, "key", "").await;
    cluster.wait_converged().await.unwrap();
    cluster.wait_checkpointed(WAIT_TIMEOUT).await.unwrap();
    let [leader, target, third] = leader_and_followers(&mut cluster).await;

    damage(cluster.node(target), OLD_VALUE);
    let disk = cluster.node(target).simulated_disk().unwrap();
    disk.set_trigger(Some(Trigger { thread: "", first_file: "", steps }));
    let mut step = None;
    wait_until("the step, or the end of the repair", async || {
        step = disk.take_interrupted_step();
        step.is_some() || read_log(cluster.node(target)).contains("replaced the damaged history")
    })
    .await;
    disk.set_trigger(None);
    let Some(step) = step else {
        disk.resume();
        return false;
    };
    println!("step {steps}, {step}: {fate:?}");
    cluster.kill(leader).unwrap();
    match fate {
        Fate::Continues(sync_delay) => {
            let disk = cluster.node(target).simulated_disk().unwrap();
            disk.set_sync_delay(sync_delay);
            disk.resume();
        }
        Fate::LosesPower(loss) => {
            cluster.lose_power(&[target], loss, &mut seed::rng(steps.into())).unwrap();
            cluster.spawn(target).unwrap();
        }
    }
    put(third, "after", "1").await;
    wait_until("the history is repaired", async || {
        let damage = clients[target].metric("hearth_history_damaged_revision").await;
        damage.is_ok_and(|it| it == 0) && find(cluster.node(target), OLD_VALUE).is_some()
    })
    .await;

    cluster.node(target).simulated_disk().unwrap().set_sync_delay(Duration::ZERO);
    cluster.restart_all().await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    for client in &clients {
        let has_history =
            async || client.get(&past_path).await.is_ok_and(|it| it.text() == OLD_VALUE);
        wait_until("the old value is read", has_history).await;
    }
    true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a FUSE file system"]
async fn leader_dies_during_a_repair() {
    let mut random = seed::rng(0);
    for fate in [SLOW_DISK, Fate::LosesPower(Loss::Dirents)] {
        // On a busy machine, the repair can begin before its steps are counted.
        let mut steps = random.random_range(0..STEPS_MIN);
        while !interrupt_repair(steps, fate).await {
            steps /= 2;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak: needs root, and starts a cluster for each step"]
async fn soak_leader_dies_at_every_step_of_a_repair() {
    for fate in [Fate::LosesPower(Loss::Dirents), Fate::LosesPower(Loss::All), SLOW_DISK] {
        let mut steps = 0;
        while interrupt_repair(steps, fate).await {
            steps += 1;
        }
        assert!(steps >= STEPS_MIN, "the repair had only {steps} steps");
    }
}
