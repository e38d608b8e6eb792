//! End-to-end tests of `hearth check` and `hearth bench`: they accept correct behaviour, detect
//! violations and clean up their keys.

use std::time::Duration;

use anyhow::{Context, ensure};
use hearth_client::endpoint::Endpoint;
use hearthdb_testkit::{Options, cli, seed};
use serde_json::Value;

use crate::fixture::{Printed, retry, start_cluster};

/// Runs `hearth -o json ARGS`.
fn hearth(endpoints: &[Endpoint], args: &str) -> Printed {
    let mut command = cli::command(endpoints, &["-o", "json"]).unwrap();
    Printed::new(command.args(args.split(' ')).output())
}

#[test]
fn cluster_stays_linearizable_under_kills_and_pauses() {
    // The endpoint is unused, because the check starts its own cluster.
    let verdict = check(
        &["127.0.0.1:1".parse().unwrap()],
        &format!("check --faults --duration 30s --seed {}", seed::seed()),
        0,
    );

    assert_eq!(verdict["faults"].as_array().unwrap().len(), 4, "{verdict:#}");
    for category in ["keys", "keys (etcd API)"] {
        let mut subjects = verdict["subjects"].as_array().unwrap().iter();
        let subject = subjects.find(|subject| subject["about"] == category);
        let answered = subject.and_then(|subject| subject["answered"].as_u64());
        assert!(answered >= Some(100), "{category}: {verdict:#}");
    }
}

/// The run is too short for any fault to be injected.
#[test]
fn fault_check_fails_if_no_fault_was_injected() {
    check(&["127.0.0.1:1".parse().unwrap()], "check --faults --duration 2s", 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn detects_stale_reads_and_cleans_up_keys() {
    let mut cluster = start_cluster(Options::stable_leader().simulated_network()).await;
    let endpoints = cluster.endpoints();
    // Unless a follower lags, all local reads may happen to be current.
    let follower = (cluster.leader().await.unwrap() + 1) % 3;
    let network = cluster.network().unwrap();
    network.set_delays([(cluster.node(follower).name.clone(), Duration::from_millis(200))]);

    let verdict = check(&endpoints, "check --consistency local --duration 10s", 1);

    let first = verdict["violations"][0]["what"].as_str().unwrap();
    assert!(first.starts_with("stale: "), "{verdict:#}");

    network.set_delays([]);
    for workload in ["put", "mixed --reads 50", "txn", "age", "ping --rate 100"] {
        // An election, or a disk that stalls, can take most of a second.
        retry(async |_| {
            let bench = hearth(&endpoints, &format!("bench {workload} --duration 1s"));
            ensure!(bench.code == Some(0), "{bench:?}");
            let report = bench.expect_json(0);
            let requests = report["requests"].as_array().context("requests")?;
            let successes: u64 = requests.iter().filter_map(|it| it["answers"].as_u64()).sum();
            ensure!(successes >= 50, "{report:#}");
            Ok(())
        })
        .await;
    }
    let remaining = cluster.node(0).client.get_json("v1/kv").await.unwrap();
    assert_eq!(remaining["items"], serde_json::json!([]));
}

/// Runs a check that must exit with `expected_code`, and returns its verdict.
fn check(endpoints: &[Endpoint], args: &str, expected_code: i32) -> Value {
    let verdict = hearth(endpoints, args).expect_json(expected_code);
    assert_eq!(verdict["linearizable"], expected_code == 0, "{verdict:#}");
    verdict
}
