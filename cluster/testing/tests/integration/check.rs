//! `hearth check` and `hearth bench` as they are run: they prove what holds, convict what does not, and leave nothing.

use anyhow::{Context, Result, ensure};
use hearth_cli::endpoint::Endpoint;
use hearth_testing::{Cluster, Options, cli, seed, wait};
use serde_json::Value;

/// Runs `hearth ARGS -o json`: its exit code, and what it answers.
fn hearth(endpoints: &[Endpoint], args: &str) -> Result<(Option<i32>, Value)> {
    let output = cli::command(endpoints, &["-o", "json"])?.args(args.split(' ')).output()?;
    let (text, notes) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let answer = serde_json::from_str(&text).with_context(|| format!("hearth {args}: {text}{notes}"))?;
    Ok((output.status.code(), answer))
}

#[test]
fn a_cluster_keeps_its_promises_while_nodes_are_killed_and_paused() {
    // Never asked: the check has a cluster of its own.
    let (code, verdict) = hearth(
        &["127.0.0.1:1".parse().unwrap()],
        &format!("check --faults --duration 30s --seed {}", seed::seed()),
    )
    .unwrap();
    assert_eq!((code, &verdict["linearizable"]), (Some(0), &Value::Bool(true)), "{verdict:#}");
    assert_eq!(verdict["faults"].as_array().unwrap().len(), 4, "{verdict:#}");
}

/// Nothing is done to a node in so short a time.
#[test]
fn without_a_fault_nothing_is_proven_of_faults() {
    let (code, verdict) = hearth(&["127.0.0.1:1".parse().unwrap()], "check --faults --duration 2s").unwrap();
    assert_eq!((code, &verdict["linearizable"]), (Some(1), &Value::Bool(false)), "{verdict:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_may_be_stale_are_convicted_and_nothing_is_left_behind() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let endpoints = cluster.endpoints();

    let (code, verdict) = hearth(&endpoints, "check --consistency local --duration 10s").unwrap();
    assert_eq!((code, &verdict["linearizable"]), (Some(1), &Value::Bool(false)), "{verdict:#}");
    let first = verdict["violations"][0]["what"].as_str().unwrap();
    assert!(first.starts_with("stale: "), "{verdict:#}");

    for workload in ["put", "mixed --reads 50", "txn", "age", "watch", "ping --rate 100"] {
        // An election, or a disk that stalls, can take most of a second.
        let measured = wait::retry(wait::ROUNDS, async |_| {
            let (code, report) = hearth(&endpoints, &format!("bench {workload} --duration 1s"))?;
            let requests = report["requests"].as_array().context("requests")?;
            let answers: u64 = requests.iter().filter_map(|it| it["answers"].as_u64()).sum();
            ensure!(code == Some(0) && answers >= 50, "{report:#}");
            Ok(())
        });
        measured.await.unwrap();
    }
    let left = cluster.node(0).client.get("v1/kv").await.unwrap();
    let left: Value = serde_json::from_slice(&left.body).unwrap();
    assert_eq!(left["items"].as_array().map(Vec::len), Some(0), "{left:#}");
}
