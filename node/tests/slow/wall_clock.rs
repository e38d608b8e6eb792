//! The history and the backups keep true times when wall clocks are wrong, jump or are corrected.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Options};
use serde_json::Value;

use crate::fixture::{assert_contains, hearth, hearth_on_data_dir, put_eventually, wait_until};

const HOUR: i64 = 3600;
/// Allows for a slow machine, and is far below every shift.
const TOLERANCE_SECONDS: u64 = 200;

/// The wall clock of a node.
struct Clock(File);

impl Clock {
    fn shift(&self, seconds: i64) {
        self.0.write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
    }
}

/// Starts a node for each shift.
async fn start<const N: usize>(shifts: [i64; N]) -> (Cluster, [Clock; N]) {
    let mut cluster = Cluster::prepare(Options::new(N)).unwrap();
    let directory = cluster.directory().to_owned();
    let [source, library] = ["clock.c", "clock.so"].map(|name| directory.join(name));
    std::fs::write(&source, include_str!("wall_clock.c")).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.unwrap().success());
    let clocks = std::array::from_fn(|node| {
        let path = directory.join(format!("clock-{node}"));
        let clock = Clock(File::create(&path).unwrap());
        clock.shift(shifts[node]);
        let variables = [("LD_PRELOAD", &library), ("CLOCK_FILE", &path)];
        cluster.spawn_with(node, |command| _ = command.envs(variables)).unwrap();
        clock
    });
    cluster.wait_ready().await.unwrap();
    (cluster, clocks)
}

/// Returns whether the RFC 3339 `time` is about `seconds` from now.
fn is_about(time: &Value, seconds: i64) -> bool {
    let unix = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap().as_secs();
    let time = unix(humantime::parse_rfc3339(time.as_str().unwrap()).unwrap());
    time.abs_diff(unix(SystemTime::now()).saturating_add_signed(seconds)) <= TOLERANCE_SECONDS
}

async fn wait_for_time(client: &Client, seconds: i64) {
    wait_until("the cluster has the time", async || {
        client.get_json("v1/history").await.is_ok_and(|it| is_about(&it["time"], seconds))
    })
    .await;
}

async fn time_of(client: &Client, key: &str) -> Value {
    client.get_json(&format!("v1/history/{key}")).await.unwrap()["items"][0]["time"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_keeps_the_earlier_times_and_expires_nothing_in_a_backup() {
    let (mut cluster, [clock]) = start([-5 * HOUR]).await;
    let client = cluster.client(0);
    put_eventually(&client, "before", "1").await;
    hearth(&cluster, "kv revert before --to now --yes").expect_error(["clock is", "behind"]);
    tokio::time::sleep(Duration::from_secs(2)).await;
    clock.shift(0);
    wait_for_time(&client, 0).await;
    client.send_ok("PUT v1/kv/after?ttl=1h", "1").await;
    assert!(is_about(&time_of(&client, "before").await, -5 * HOUR));
    assert!(is_about(&time_of(&client, "after").await, 0));
    for shift in [-9 * HOUR, 0] {
        clock.shift(shift);
        wait_for_time(&client, shift).await;
    }
    assert!(is_about(&time_of(&client, "after").await, 0));
    let during = humantime::format_rfc3339(SystemTime::now() - Duration::from_secs(7200));
    let listed = client.get_json(&format!("v1/kv?at={during}")).await.unwrap();
    assert_eq!(listed["items"].as_array().unwrap().len(), 1, "{listed}");

    hearth(&cluster, "backup save b.backup").expect_code(0);
    let exported = hearth(&cluster, "backup export b.backup --prefix after");
    let line: Value = exported.stdout.lines().nth(1).unwrap().parse().unwrap();
    assert!(is_about(&line["expires_at"], HOUR), "{line}");

    cluster.terminate(0).await.unwrap();
    std::fs::remove_dir_all(&cluster.node(0).data_dir).unwrap();
    hearth_on_data_dir(&cluster, 0, "backup restore b.backup --name n1").expect_code(0);
    cluster.restart(0).await.unwrap();
    let ttl_ms =
        client.get_json("v1/kv?prefix=after").await.unwrap()["items"][0]["expires_in_ms"].take();
    assert!((3_400_000..=3_601_000).contains(&ttl_ms.as_u64().unwrap()), "{ttl_ms}");
    wait_for_time(&client, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrected_clocks_move_the_times_and_a_wrong_one_is_reported() {
    let (cluster, clocks) = start([HOUR; 3]).await;
    put_eventually(&cluster.client(0), "k", "1").await;
    clocks.iter().for_each(|clock| clock.shift(0));
    for client in &cluster.clients() {
        wait_for_time(client, 0).await;
        assert!(is_about(&time_of(client, "k").await, 0));
    }

    // One of the three is the leader.
    for (node, clock) in clocks.iter().enumerate() {
        clock.shift(HOUR);
        let expected = format!("THE CLOCK OF n{} IS WRONG: it is 1h ahead", node + 1);
        wait_until("the status shows it", async || {
            hearth(&cluster, "status").stdout.contains(&expected)
        })
        .await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let client = cluster.client(node);
        put_eventually(&client, "k", "2").await;
        assert!(is_about(&time_of(&client, "k").await, 0));
        wait_until("a revert by time is refused", async || {
            hearth(&cluster, "kv revert k --to now --dry-run").stderr.contains("clocks differ")
        })
        .await;
        assert_contains(
            &hearth(&cluster, "kv revert k --to 1 --dry-run").expect_code(0),
            ["to undo"],
        );
        clock.shift(0);
    }
}
