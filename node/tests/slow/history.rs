//! Historical reads and watches survive restarts and crashes, until the history is compacted.

use std::time::{Duration, SystemTime};

use hearthdb_testkit::http::Client;
use hearthdb_testkit::overwrites::Overwrites;
use hearthdb_testkit::{Cluster, Options, address, binary};
use serde_json::{Value, json};

use crate::fixture::{
    assert_contains, assert_error, hearth, start_cluster, start_single_node, wait_until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_select_revisions_until_they_are_compacted() {
    let (_cluster, api) = start_single_node(&[]).await;
    let put = api.send_ok("PUT /v1/kv/k", "1").await["revision"].as_u64().unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    api.send_ok("DELETE /v1/kv/k", "").await;
    assert_eq!(api.send_ok(&format!("GET /v1/kv/k?at={time}"), "").await, 1);
    assert_eq!(api.send_ok(&format!("GET /v1/kv?at={time}"), "").await["revision"], put);

    let page = api.send_ok("GET /v1/history/k?limit=1", "").await;
    assert!(page["items"][0]["event"] == "delete" && page["next"] == put + 1, "{page}");
    let page = api.send_ok(&format!("GET /v1/history/k?before={}", put + 1), "").await;
    assert!(page["items"][0]["time"].as_str().unwrap() < time.as_str(), "{page}");
    assert!(page["items"][0]["bytes"] == 1 && page["next"].is_null(), "{page}");

    for query in ["14:02", "9999-01-01T00:00:00Z", "@&revision=1", "@&consistency=local"] {
        let reply = api.get(&format!("v1/kv?at={}", query.replace('@', &time))).await.unwrap();
        assert_error(&reply, 400, "invalid_parameter");
    }
    api.compact().await.unwrap();
    assert_error(&api.get(&format!("v1/kv/k?at={time}")).await.unwrap(), 410, "compacted");
    assert_eq!(api.send_ok("GET /v1/history", "").await["oldest_revision"], put + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_rolling_restart_and_crash() {
    // Part of the history is in value files, and part only in the log.
    let mut cluster =
        start_cluster(Options::default().flags(["--storage-checkpoint-commands=100"])).await;
    let clients = cluster.clients();
    let mut overwrites = Overwrites::new(&clients);
    let mut write = async || {
        overwrites.start();
        tokio::time::sleep(Duration::from_millis(150)).await;
        overwrites.stop().await.unwrap();
    };
    for i in 0..3 {
        write().await;
        assert!(cluster.terminate(i).await.unwrap().success());
        cluster.restart(i).await.unwrap();
    }
    write().await;
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    for client in &clients {
        let (oldest, events) = overwrites.verify(client).await.unwrap();
        assert!(oldest == 1 && events >= 4, "{events} events after {oldest}");
    }

    // A compaction is replicated and durable.
    let mut revision = 0;
    wait_until("the history is compacted", async || {
        clients[0].compact().await.map(|to| revision = to).is_ok()
    })
    .await;
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    for client in &clients {
        assert_eq!(overwrites.verify(client).await.unwrap(), (revision, 0));
        for (path, status, code) in [
            (format!("v1/kv/k?revision={}", revision - 1), 410, "compacted"),
            (format!("v1/watch?after={}", revision - 1), 410, "compacted"),
            (format!("v1/kv/k?revision={}", revision + 1), 400, "future_revision"),
        ] {
            let reply = client.get(&path).await.unwrap();
            assert_error(&reply, status, code);
            let problem = reply.json().unwrap();
            let range = ["oldest_revision", "newest_revision"].map(|name| problem[name].as_u64());
            assert_eq!(range, [Some(revision); 2], "{path}: {problem}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hold_suspends_both_limits_and_a_short_history_is_reported() {
    let (cluster, api) = start_single_node(&["--history-bytes-max=1MiB"]).await;
    let oldest = async || api.metric("hearth_history_compacted_revision").await.unwrap();
    let shortfall = async || api.metric("hearth_history_shortfall_seconds").await.unwrap();
    api.put_key("k", "1").await;
    api.compact().await.unwrap();
    let manual = oldest().await;
    assert_eq!(shortfall().await, 0);

    hearth(&cluster, "kv hold --for 2h").expect_code(0);
    api.put_megabytes("large", 4).await;
    // The leader checks the limits twice a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(oldest().await, manual);
    assert_contains(&hearth(&cluster, "status").expect_code(0), ["; held for "]);

    hearth(&cluster, "kv hold --release").expect_code(0);
    wait_until("the history is short", async || shortfall().await > 80_000).await;
    assert_contains(&hearth(&cluster, "status").expect_code(0), ["THE HISTORY IS SHORT"]);

    let (cluster, api) = start_single_node(&["--history-retention=1s"]).await;
    let held_until = std::time::Instant::now() + Duration::from_secs(3);
    hearth(&cluster, "kv hold --for 4s").expect_code(0);
    let oldest = api.metric("hearth_history_compacted_revision").await.unwrap();
    wait_until("the hold ends", async || {
        api.put_key("k", "1").await;
        api.metric("hearth_history_compacted_revision").await.unwrap() > oldest + 1
    })
    .await;
    assert!(std::time::Instant::now() >= held_until);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revert_cancels_or_names_each_job_of_a_working_queue() {
    const ORDERS: usize = 60;
    let mut cluster = Cluster::prepare(Options::new(1).flags(["--request-timeout=50s"])).unwrap();
    let address = address::free_address().unwrap();
    cluster.set_program(0, Some(&binary::ledger().unwrap()));
    cluster.add_flag(0, format!("--app-listen={address}"));
    cluster.restart_all().await.unwrap();
    let application = Client::new(address).patient();
    let api = cluster.client(0).patient();
    let count = async |prefix: &str| {
        let page = api.get_json(&format!("v1/kv?prefix={prefix}&count=true")).await.unwrap();
        usize::try_from(page["count"].as_u64().unwrap()).unwrap()
    };
    api.send_ok("PUT /v1/kv/hearth/queues/paused", "null").await;
    let to = api.send_ok("PUT /v1/kv/good", "").await["revision"].take();
    for id in 0..ORDERS {
        let order = json!({"series": "s", "id": id.to_string(), "numbering": "key", "pause_ms": 0});
        let key = id.to_string();
        let headers = [("content-type", "application/json"), ("idempotency-key", &key)];
        assert_eq!(application.send("POST /orders", &headers, order).await.status, 200);
    }

    // The worker and the revert now compete for each job.
    api.send_ok("DELETE /v1/kv/hearth/queues/paused", "").await;
    let line = format!("kv revert ledger/orders/ ledger/counters/ --to {to} --yes -o json");
    let printed = hearth(&cluster, &format!("{line} --timeout 60s"));
    let report: Value = printed.stdout.parse().expect(&printed.stderr);
    let jobs = report["jobs"].as_array().unwrap();
    let finished = jobs.iter().filter(|job| job["status"] == "finished").count();
    printed.expect_code(jobs.iter().any(|job| job["has_started"] == true).into());
    assert_eq!(jobs.len(), ORDERS);
    assert_eq!(count("ledger/shipments/").await, finished);
    assert_eq!((count("hearth/queues/ship/").await, count("ledger/orders/").await), (0, 0));
}
