//! Runs every `hearth` command against real nodes, including while they have no quorum.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hearth_client::endpoint::Endpoint;
use hearthdb_testkit::{Options, cli};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::{Printed, WAIT_TIMEOUT, assert_contains, start_cluster};

/// Runs `hearth` commands against a fixed set of endpoints.
struct CliRunner(Vec<Endpoint>);

impl CliRunner {
    /// Runs `hearth ARGS`, splitting `ARGS` at spaces.
    async fn run(&self, args: &str) -> Printed {
        let mut command = Command::from(cli::command(&self.0, &[]).unwrap());
        command.args(args.split(' ')).env_remove("HEARTH_NO_DISCOVERY");
        Printed::new(command.kill_on_drop(true).output().await)
    }

    /// Runs a command that must succeed, and returns its stdout.
    async fn expect_success(&self, args: &str) -> String {
        let printed = self.run(args).await;
        let is_revision = |line: &str| line.starts_with("hearth: revision ");
        assert!(
            printed.code == Some(0) && printed.stderr.lines().all(is_revision),
            "{args}: {printed:?}"
        );
        printed.stdout
    }

    /// Runs a command that must succeed with `-o json`, and parses its output.
    async fn run_json(&self, args: &str) -> Value {
        let text = self.expect_success(&format!("{args} -o json")).await;
        serde_json::from_str(&text).expect(&text)
    }

    /// Runs a command that must fail without writing to stdout, and returns its error message.
    async fn expect_failure(&self, args: &str) -> String {
        let printed = self.run(args).await;
        assert!(printed.code != Some(0) && printed.stdout.is_empty(), "{args}: {printed:?}");
        printed.stderr.lines().next().unwrap().trim_start_matches("hearth: ").to_owned()
    }
}

#[tokio::test]
async fn data_and_compute_commands_work() {
    let cluster = start_cluster(Options::stable_leader()).await;
    let endpoints = cluster.endpoints();
    let hearth = CliRunner(endpoints.clone());
    check_lists(&hearth).await;
    check_transactions(&hearth).await;
    check_ages_compute_and_status(&hearth).await;
    check_preconditions_and_idempotency_keys(
        [0, 1, 2].map(|i| CliRunner(endpoints[i..=i].to_vec())),
    )
    .await;
    check_initial_watch_under_concurrent_writes(&hearth).await;
}

/// Each runner uses a different node.
async fn check_preconditions_and_idempotency_keys([a, b, c]: [CliRunner; 3]) {
    let created = a.run_json("kv put k one --if-absent").await;
    assert_eq!(created["created"], true);
    assert_eq!(b.expect_success("kv get k").await, "one");
    let already_exists = b.expect_failure("kv put k two --if-absent").await;
    assert_eq!(
        already_exists,
        format!("key \"k\" already exists (revision {})", created["revision"])
    );
    let mismatch = c.expect_failure("kv put k two --if-match 999999").await;
    assert_contains(&mismatch, ["precondition_failed"]);
    let matching_put = format!("kv put k two --if-match {}", created["revision"]);
    assert!(c.expect_success(&matching_put).await.starts_with("updated, revision "));
    assert!(a.expect_failure("kv delete none --if-match *").await.contains("precondition_failed"));

    a.expect_success("kv put t old --ttl 1h").await;
    a.expect_success("kv put t x --keep-expiry --content-type x/y").await;
    let found = b.run_json("kv get t").await;
    assert_eq!((&found["content_type"], &found["value"]), (&"x/y".into(), &"x".into()));
    let remaining_ms = found["expires_in_ms"].as_u64().unwrap();
    // Allow one extra millisecond: clocks are truncated to milliseconds, and a key must never
    // expire early because of that.
    assert!((3_500_000..=3_600_001).contains(&remaining_ms), "{found}");
    for freshness in ["--consistency local", "--max-staleness 10s", "--consistency linearizable"] {
        assert_eq!(a.expect_success(&format!("kv get t {freshness}")).await, "x");
    }

    // A retry with the same idempotency key returns the same result through any node.
    let first = a.expect_success("kv put once v --idempotency-key p-1").await;
    for hearth in [&a, &b, &c] {
        assert_eq!(hearth.expect_success("kv put once v --idempotency-key p-1").await, first);
    }
    let reused = b.expect_failure("kv put once w --idempotency-key p-1").await;
    assert_contains(&reused, ["idempotency_key_reused"]);

    let last_put = a.run_json("kv put k last").await;
    assert_eq!(
        a.expect_success("kv delete k").await,
        format!("deleted, revision {}\n", last_put["revision"].as_u64().unwrap() + 1)
    );
    assert_eq!(b.expect_failure("kv delete k").await, "key \"k\" not found");
    assert_eq!(c.expect_failure("kv get k").await, "key \"k\" not found");
}

async fn check_lists(hearth: &CliRunner) {
    for n in 0..5 {
        hearth.expect_success(&format!("kv put list/{n} v{n}")).await;
    }
    let keys = |text: &str| -> Vec<String> {
        let key =
            |line| serde_json::from_str::<Value>(line).unwrap()["key"].as_str().unwrap().to_owned();
        text.lines().map(key).collect()
    };
    let listed = keys(&hearth.expect_success("kv list list/ --all -o json").await);
    assert_eq!(listed, ["list/0", "list/1", "list/2", "list/3", "list/4"]);
    let backwards =
        hearth.expect_success("kv list list/ --reverse --after list/3 --values -o json").await;
    assert_eq!(keys(&backwards), ["list/2", "list/1", "list/0"]);
    assert_contains(&backwards, [r#""value":"v2""#]);
    let page = hearth.run("kv list list/ --limit 2").await;
    page.expect_code(0);
    assert_eq!(page.stdout.lines().count(), 3, "{}", page.stdout);
    let counted = hearth.run_json("kv list list/ --count").await;
    let revision = counted["revision"].as_u64().unwrap();
    assert_eq!(
        page.stderr,
        format!(
            "hearth: revision {revision}\n\
             hearth: more keys are available: continue with --after list/1, or use --all\n"
        )
    );
    assert_eq!(
        hearth.run_json("kv list --delimiter / --count").await,
        json!({"prefix": "list/", "count": 5})
    );
    assert_eq!(
        hearth.run("kv delete --prefix list/ --yes").await.stdout,
        format!("deleted 5 keys, revision {}\n", revision + 1)
    );
    assert_eq!(hearth.expect_success("kv list list/ -o json").await, "");
}

async fn check_transactions(hearth: &CliRunner) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("txn.json");
    let txn = r#"{"if":[{"key":"lock","exists":false}],
        "then":[{"op":"put","key":"lock","text":"me","ttl":"1h"},{"op":"add","key":"taken"}],
        "else":[{"op":"get","key":"lock"}]}"#;
    std::fs::write(&file, txn).unwrap();
    let command = format!("kv txn {}", file.display());
    let taken = hearth.run_json(&command).await;
    assert_eq!((&taken["succeeded"], &taken["results"][1]["result"]), (&true.into(), &1.into()));
    let text = hearth.expect_success(&command).await;
    assert!(text.starts_with("conditions not met: applied `else`, revision "), "{text}");
    assert_contains(&text, ["get  lock  revision "]);
    std::fs::write(&file, r#"{"then":[{"op":"add","key":"lock"}]}"#).unwrap();
    let error = hearth.expect_failure(&command).await;
    assert_contains(&error, ["then[0]: add: the value is not a decimal 64-bit integer"]);
}

async fn check_ages_compute_and_status(hearth: &CliRunner) {
    for _ in 0..2 {
        let added = hearth.run_json("age put Ann 41 --idempotency-key a-1").await;
        assert_eq!(added["age"], 41);
    }
    hearth.expect_success("age put Ann 42").await;
    assert_eq!(hearth.expect_success("age get Ann").await, "NAME  AGE\nAnn   41\nAnn   42\n");
    assert_eq!(hearth.expect_success("age delete Ann").await, "deleted\n");
    assert_eq!(hearth.expect_success("age get Ann -o json").await, "[]\n");

    let sums = hearth.expect_success("cpu --count 3").await;
    let is_plausible_sum =
        |line: &str| (4_900_000..5_100_000).contains(&line.parse::<u32>().unwrap());
    assert!(sums.lines().count() == 3 && sums.lines().all(is_plausible_sum), "{sums}");
    assert!(is_plausible_sum(hearth.expect_success("cpu").await.trim()));
    let status: u8 = hearth.expect_success("local-program").await.trim().parse().unwrap();
    assert!(status <= 99);
    assert_eq!(hearth.expect_success("health").await.lines().count(), 3);
    assert_eq!(hearth.run_json("status").await["members"].as_array().unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_time_out_and_local_reads_succeed_without_quorum() {
    let mut cluster = start_cluster(Options::default()).await;
    let hearth = CliRunner(cluster.endpoints());
    hearth.expect_success("kv put k v").await;
    cluster.wait_converged().await.unwrap();
    cluster.kill(0).unwrap();
    cluster.kill(1).unwrap();
    let started = Instant::now();
    hearth.expect_failure("kv put k w --timeout 3s").await;
    // Without the flag it would take 10 s.
    assert!(started.elapsed() < Duration::from_secs(9), "{:?}", started.elapsed());
    assert_eq!(hearth.expect_success("kv get k --consistency local").await, "v");
    assert_contains(&hearth.run("status").await.expect_code(1), ["QUORUM LOST"]);
    let health = hearth.run("health").await;
    assert!(health.code == Some(1) && health.stderr.is_empty(), "{health:?}");
    hearth.expect_success("cpu").await;

    cluster.restart_all().await.unwrap();
    let found = hearth.expect_success("kv get k").await;
    assert!(found == "v" || found == "w", "{found}");
}

/// `watch --initial` leaves no gap between the listing and the events.
async fn check_initial_watch_under_concurrent_writes(hearth: &CliRunner) {
    const CHANGES: usize = 20;
    // The keys fill more than one page, and the concurrent writes change the last page.
    let (mut expected, file) = (BTreeMap::new(), tempfile::NamedTempFile::new().unwrap());
    for batch in 0..21 {
        let keys: Vec<String> = (0..50).map(|n| format!("w/{batch}/{n}")).collect();
        let ops: Value = keys.iter().map(|key| json!({"op": "add", "key": key})).collect();
        std::fs::write(&file, json!({"then": ops}).to_string()).unwrap();
        let args = format!("kv txn {} --timeout 30s", file.path().display());
        let written = hearth.run_json(&args).await;
        let revision = written["revision"].as_u64().unwrap();
        expected.extend(keys.into_iter().map(|key| (key, revision)));
    }
    let is_done = Cell::new(false);
    let watch = async {
        let args = format!("watch w/ --initial --limit {CHANGES} --timeout 30s -o json");
        let watched = tokio::time::timeout(WAIT_TIMEOUT, hearth.run(&args)).await;
        is_done.set(true);
        watched
    };
    let write = async {
        let mut writes = Vec::new();
        while !is_done.get() {
            let key = format!("w/z{}", writes.len() % 3);
            let args = format!("kv put {key} x --timeout 30s");
            let put = hearth.run_json(&args).await;
            writes.push((key, put["revision"].as_u64().unwrap()));
        }
        writes
    };
    let (watched, mut writes) = tokio::join!(watch, write);
    let printed = watched.unwrap();
    printed.expect_code(0);
    let lines = printed.stdout.lines();
    let lines: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    let marker = lines.iter().position(|line| line["event"] == "synced").unwrap();
    let synced = lines[marker]["revision"].as_u64().unwrap();
    let versions = |lines: &[Value]| -> Vec<(String, u64)> {
        let version = |line: &Value| {
            let key = line["key"].as_str().unwrap().to_owned();
            (key, line["revision"].as_u64().unwrap())
        };
        lines.iter().map(version).collect()
    };
    let later = writes.split_off(writes.partition_point(|(_, revision)| *revision <= synced));
    expected.extend(writes);
    assert_eq!(versions(&lines[..marker]), Vec::from_iter(expected));
    assert_eq!(versions(&lines[marker + 1..]), later[..CHANGES]);
}
