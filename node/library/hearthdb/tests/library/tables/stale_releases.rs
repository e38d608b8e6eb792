//! A release that two later ones have followed changes nothing.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use hearth::testing::Cluster;
use hearth::{App, Key, NodeErrorKind, Result, Table, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{JSON, stored, table_scans};
use crate::{api, client, logs, start, wait_until};

const RELEASES: Key<Vec<Value>> = Key::new("hearth/releases");
const BUILDS: Key<Vec<Value>> = Key::new("hearth/releases/builds");
const STARTS: Key<i64> = Key::new("starts");
const JOB_VERSION: Key<String> = Key::new("job-version");

#[derive(Serialize, Deserialize)]
struct OldUser {
    #[serde(default)]
    balance: i64,
    cents: Option<i64>,
}

#[derive(Serialize, Deserialize)]
struct User {
    cents: Option<i64>,
}

const OLD_USERS: Table<OldUser, u64> = Table::new("users/");

fn is_unconverted(user: &OldUser) -> bool {
    user.cents != Some(100 * user.balance)
}

async fn convert(_tx: &Transaction, _id: u64, user: &mut OldUser) -> Result<()> {
    user.cents = Some(100 * user.balance);
    Ok(())
}

/// Derives `cents` from `balance`. Its version sorts after those of the later releases.
fn first() -> App {
    App::new("bank", "stale-9")
        .backfill("cents", OLD_USERS, is_unconverted, convert)
        .serve(Router::new().route("/", get("first")))
        .singleton("job", async |store| {
            store.put(JOB_VERSION, "first").await?;
            std::future::pending::<Result<()>>().await
        })
}

/// Has the version of [`first`], and writes in its setup.
fn first_with_setup() -> App {
    let app = App::new("bank", "stale-9").on_shutdown(async |store| {
        store.add(STARTS, 1).await?;
        Ok(())
    });
    app.setup(async |app, (), node| {
        node.store().add(STARTS, 1).await?;
        let app = app.index(OLD_USERS.unique::<i64>(&["cents"]));
        Ok(app.backfill("rebuilt", OLD_USERS, is_unconverted, convert))
    })
}

/// Has the version of [`first`], and neither a table nor a setup.
fn first_without_tables() -> App {
    App::new("bank", "stale-9").serve(Router::new().route("/", get("first")))
}

fn later(version: &'static str) -> impl Fn() -> App + Send + Sync {
    move || App::new("bank", version).table(Table::<User, u64>::new("users/"))
}

async fn assert_refused(cluster: &mut Cluster, node: usize, release: fn() -> App) {
    let error = cluster.upgrade_node(node, release).await.unwrap_err();
    assert_eq!(error.kind(), NodeErrorKind::Application);
    assert!(error.to_string().contains("--force-backfills"), "{error}");
    let readiness = api(cluster, node).get("/readyz").await.unwrap();
    assert!(readiness.status == 503 && readiness.text().contains("is stale"));
}

async fn revision(cluster: &Cluster, node: usize) -> Value {
    cluster.store(node).get(STARTS).await.unwrap();
    api(cluster, node).get_json("/v1/cluster").await.unwrap()["revision"].take()
}

/// Stores a row as the third release does, which has abandoned `balance`.
async fn deposit(cluster: &Cluster) {
    cluster.store(0).put(JSON.key(1), &json!({"cents": 700})).await.unwrap();
}

async fn stale_release_nodes(cluster: &Cluster, node: usize) -> Value {
    api(cluster, node).get_json("/v1/cluster").await.unwrap()["stale_release_nodes"].take()
}

async fn has_stopped(cluster: &Cluster) -> bool {
    table_scans(cluster, 0).await[0]["state"] == "stopped"
}

async fn assert_stale(cluster: &Cluster) {
    assert_eq!(stored(cluster, 1).await["cents"], 700);
    assert_eq!(stale_release_nodes(cluster, 0).await, json!(["n1"]));
    assert_eq!(table_scans(cluster, 0).await[0]["state"], "stopped");
}

async fn assert_backfill_has_run(cluster: &Cluster) {
    assert_eq!(stored(cluster, 1).await["cents"], 0);
    assert_eq!(stale_release_nodes(cluster, 0).await, Value::Null);
}

#[tokio::test]
async fn a_stale_release_runs_only_the_store() -> Result<()> {
    logs::collect();
    let mut cluster = start(1, first, &[]).await;
    cluster.upgrade(later("2")).await.unwrap();
    cluster.upgrade(later("1")).await.unwrap();
    deposit(&cluster).await;
    let before = revision(&cluster, 0).await;

    // No start makes the old version the newest, not even that of another build.
    for release in [first_with_setup, first_without_tables, first_with_setup, first] {
        assert_refused(&mut cluster, 0, release).await;
        let response = client(&cluster, 0).get("/").await;
        assert!(!response.is_ok_and(|response| response.status == 200));
        cluster.store(0).add(STARTS, 1).await.unwrap_err();
        assert_eq!(revision(&cluster, 0).await, before);
    }
    wait_until("the backfill stops", async || has_stopped(&cluster).await).await;
    assert_stale(&cluster).await;
    assert!(logs::lines_with("stale-9").iter().any(|line| line.contains("--force-backfills")));
    assert_eq!(api(&cluster, 0).get_json("/v1/indexes").await.unwrap()["items"], json!([]));
    api(&cluster, 0).send_ok("PUT /v1/kv/repaired", json!(1)).await;

    // Nor have they made the previous version stale.
    let second = || App::new("bank", "2").backfill("cents", OLD_USERS, is_unconverted, convert);
    cluster.upgrade(second).await.unwrap();
    assert_backfill_has_run(&cluster).await;
    Ok(())
}

#[tokio::test]
async fn an_unedited_version_is_stale_by_the_declarations_of_its_setup() {
    let mut cluster = start(1, first_with_setup, &[]).await;
    cluster.upgrade(later("stale-9")).await.unwrap();
    cluster.upgrade(|| later("stale-9")().table(Table::<u8>::new("flags/"))).await.unwrap();
    deposit(&cluster).await;
    let before = revision(&cluster, 0).await;
    assert_refused(&mut cluster, 0, first_with_setup).await;
    assert_eq!(revision(&cluster, 0).await, before);
}

#[tokio::test]
async fn two_later_builds_of_one_release_stop_only_the_backfills() -> Result<()> {
    let mut cluster = start(1, first, &[]).await;
    cluster.upgrade(later("stale-9")).await.unwrap();
    let mut builds = cluster.store(0).get(BUILDS).await?.unwrap().value;
    builds.push(builds[1].clone());
    builds[1]["identity"]["executable"] = json!("another");
    cluster.store(0).put(BUILDS, &builds).await?;
    deposit(&cluster).await;
    for _ in 0..2 {
        cluster.upgrade(first).await.unwrap();
        assert_stale(&cluster).await;
        assert_eq!(client(&cluster, 0).get("/").await.unwrap().text(), "first");
    }
    Ok(())
}

#[tokio::test]
async fn a_release_that_was_rolled_back_no_longer_counts() {
    for nodes in [1, 3] {
        let mut cluster = start(nodes, first, &[]).await;
        let writer = api(&cluster, nodes - 1);
        let load = tokio::spawn(async move {
            let request = format!("PUT /v1/kv/{}", JSON.key(2));
            loop {
                // A write fails while its node restarts.
                drop(writer.request_ok(&request, r#"{"balance": 1}"#).await);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        for version in ["2", "3", "4"] {
            cluster.upgrade(later(version)).await.unwrap();
            deposit(&cluster).await;
            cluster.upgrade(first).await.unwrap();
            assert_backfill_has_run(&cluster).await;
        }
        load.abort();
    }
}

#[tokio::test]
async fn a_member_that_is_down_or_removed_does_not_hold_up_a_rollback() {
    for is_removed in [false, true] {
        let mut cluster = start(3, first, &[]).await;
        cluster.upgrade(later("2")).await.unwrap();
        cluster.upgrade_node(0, first).await.unwrap();
        cluster.upgrade_node(1, first).await.unwrap();
        cluster.stop(2).await.unwrap();
        if is_removed {
            api(&cluster, 0).request_ok("DELETE /v1/cluster/members/n3", "").await.unwrap();
        }
        cluster.upgrade_node(0, later("3")).await.unwrap();
        cluster.upgrade_node(0, first).await.unwrap();
    }
}

#[tokio::test]
async fn a_node_that_has_missed_two_releases_writes_nothing() -> Result<()> {
    let app = || {
        later("1")()
            .index(OLD_USERS.unique::<i64>(&["cents"]))
            .serve(Router::new().route("/", get("first")))
    };
    let mut cluster = start(3, app, &[]).await;
    cluster.stop(0).await.unwrap();
    for version in ["2", "3"] {
        cluster.upgrade_node(1, later(version)).await.unwrap();
        cluster.upgrade_node(2, later(version)).await.unwrap();
    }

    // For all that it knows, this is an ordinary restart, which needs no quorum.
    cluster.partition(&[0]);
    cluster.restart(0).await.unwrap();
    let is_serving = async || client(&cluster, 0).get("/").await.is_ok_and(|it| it.status == 200);
    wait_until("the route is served", is_serving).await;
    let store = cluster.store(0);
    let (write, ()) = tokio::join!(store.add(STARTS, 1).into_future(), async { cluster.heal() });
    assert!(write.unwrap_err().to_string().contains("stale"));
    assert!(!is_serving().await);
    assert_eq!(cluster.store(1).get(STARTS).await?, None);
    Ok(())
}

#[tokio::test]
async fn the_versions_of_hearth_0_7_keep_their_order() -> Result<()> {
    let mut cluster = start(1, || App::new("bank", "0"), &[]).await;
    let releases = ["stale-9", "2", "3"].map(|version| json!({"version": version, "hash": "1"}));
    cluster.store(0).put(RELEASES, &releases.to_vec()).await?;
    assert_refused(&mut cluster, 0, first).await;
    cluster.upgrade(later("3")).await.unwrap();
    cluster.upgrade(later("2")).await.unwrap();
    Ok(())
}

#[tokio::test]
async fn a_rollback_by_one_version_runs_its_backfills() {
    let mut cluster = start(1, first, &[]).await;
    cluster.upgrade(later("2")).await.unwrap();
    deposit(&cluster).await;
    cluster.upgrade(first).await.unwrap();
    assert_backfill_has_run(&cluster).await;
}

#[tokio::test]
async fn a_flag_insists() {
    let mut cluster = start(1, first, &["--force-backfills"]).await;
    cluster.upgrade(later("2")).await.unwrap();
    cluster.upgrade(later("3")).await.unwrap();
    deposit(&cluster).await;
    cluster.upgrade(first).await.unwrap();
    assert_backfill_has_run(&cluster).await;
}

#[tokio::test]
async fn releases_count_without_a_row_check_or_a_table() {
    let mut cluster = start(1, first, &["--skip-row-check"]).await;
    cluster.upgrade(later("2")).await.unwrap();
    cluster.upgrade(|| App::new("bank", "3").serve(Router::new())).await.unwrap();
    let store = cluster.store(0);
    let count = async || store.get(RELEASES).await.unwrap().unwrap().value.len();
    wait_until("the release is recorded", async || count().await == 3).await;
    assert_refused(&mut cluster, 0, first).await;
}

#[tokio::test]
async fn a_release_counts_once_it_has_changed_a_row() -> Result<()> {
    async fn add_bonus(_tx: &Transaction, _id: u64, user: &mut User) -> Result<()> {
        user.cents = Some(700);
        Ok(())
    }
    let third = || {
        let users = Table::<User, u64>::new("users/");
        App::new("bank", "3").backfill("bonus", users, |user| user.cents.is_none(), add_bonus)
    };
    let mut cluster = start(1, first, &[]).await;
    cluster.upgrade(later("2")).await.unwrap();
    cluster.store(0).put(JSON.key(1), &json!({})).await?;
    cluster.store(0).put(JSON.key(2), &json!({"cents": "unreadable"})).await?;
    cluster.upgrade(third).await.unwrap_err();
    assert_refused(&mut cluster, 0, first).await;
    Ok(())
}

#[tokio::test]
async fn an_invalid_list_is_kept_and_holds_the_backfills() -> Result<()> {
    let cluster = start(1, first, &[]).await;
    let store = cluster.store(0);
    store.put(Key::<u8>::new("hearth/releases"), &0).await?;
    deposit(&cluster).await;
    let is_reported = async || {
        table_scans(&cluster, 0).await.to_string().contains("hearth kv history hearth/releases")
    };
    wait_until("the remedy is reported", is_reported).await;
    assert_eq!(stored(&cluster, 1).await["cents"], 700);

    store.delete(RELEASES).await?;
    deposit(&cluster).await;
    wait_until("the row is filled", async || stored(&cluster, 1).await["cents"] == 0).await;
    Ok(())
}

#[tokio::test]
async fn a_running_node_stops_when_the_second_newer_version_starts() {
    let mut cluster = start(3, first, &[]).await;
    cluster.upgrade_node(1, later("2")).await.unwrap();
    cluster.upgrade_node(2, later("2")).await.unwrap();
    deposit(&cluster).await;
    wait_until("the row is filled", async || stored(&cluster, 1).await["cents"] == 0).await;

    cluster.upgrade_node(2, later("3")).await.unwrap();
    deposit(&cluster).await;
    wait_until("the backfill stops", async || has_stopped(&cluster).await).await;
    assert_stale(&cluster).await;
    assert_eq!(client(&cluster, 0).get("/").await.unwrap().text(), "first");

    // A release without backfills is reported too.
    cluster.upgrade_node(2, || App::new("bank", "4").table(JSON)).await.unwrap();
    cluster.upgrade_node(2, || later("5")().table(Table::<u8>::new("flags/"))).await.unwrap();
    let is_reported = async || stale_release_nodes(&cluster, 2).await == json!(["n1", "n2"]);
    wait_until("both nodes are reported", is_reported).await;
}

#[tokio::test]
async fn a_batch_in_progress_does_not_commit() -> Result<()> {
    static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
    static MAY_END: AtomicBool = AtomicBool::new(false);
    async fn convert_slowly(tx: &Transaction, id: u64, user: &mut OldUser) -> Result<()> {
        HAS_BEGUN.store(true, Ordering::SeqCst);
        while !MAY_END.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        convert(tx, id, user).await
    }
    let app = || App::new("bank", "1").backfill("cents", OLD_USERS, is_unconverted, convert_slowly);
    let cluster = start(1, app, &[]).await;
    deposit(&cluster).await;
    wait_until("the batch begins", async || HAS_BEGUN.load(Ordering::SeqCst)).await;

    let releases = ["1", "2", "3"].map(|version| json!({"version": version, "hash": ""}));
    cluster.store(0).put(RELEASES, &releases.to_vec()).await?;
    MAY_END.store(true, Ordering::SeqCst);
    wait_until("the backfill stops", async || has_stopped(&cluster).await).await;
    assert_stale(&cluster).await;
    Ok(())
}
