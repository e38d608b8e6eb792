//! A release that two newer versions have followed runs no backfill.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use hearth::testing::Cluster;
use hearth::{App, Key, Result, Table, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{JSON, stored, table_scans};
use crate::{api, client, logs, start, wait_until};

const RELEASES: Key<Vec<Value>> = Key::new("hearth/releases");
const CATALOG_ENTRY: Key<Value> = Key::new("hearth/tables/users/");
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

/// Has the version of [`first`], and declares its backfill in the setup.
fn first_rebuilt() -> App {
    App::new("bank", "stale-9")
        .setup(async |app, (), _| Ok(app.backfill("rebuilt", OLD_USERS, is_unconverted, convert)))
}

fn later(version: &'static str) -> impl Fn() -> App + Send + Sync {
    move || App::new("bank", version).table(Table::<User, u64>::new("users/"))
}

/// Stores a row as the third release does, which has abandoned `balance`.
async fn deposit(cluster: &Cluster) {
    cluster.store(0).put(JSON.key(1), &json!({"cents": 700})).await.unwrap();
}

async fn stale_release_nodes(cluster: &Cluster, node: usize) -> Value {
    api(cluster, node).get_json("/v1/cluster").await.unwrap()["stale_release_nodes"].take()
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
async fn a_stale_release_serves_but_changes_no_row() -> Result<()> {
    logs::collect();
    let mut cluster = start(1, first, &[]).await;
    cluster.upgrade(later("2")).await.unwrap();
    cluster.upgrade(later("1")).await.unwrap();
    deposit(&cluster).await;
    cluster.store(0).delete(JOB_VERSION).await?;
    let catalog_entry = cluster.store(0).get(CATALOG_ENTRY).await?;

    // No start makes the old version the newest, not even that of another build.
    for release in [first_rebuilt, first_rebuilt, first] {
        cluster.upgrade(release).await.unwrap();
        assert_stale(&cluster).await;
        assert_eq!(cluster.store(0).get(CATALOG_ENTRY).await?, catalog_entry);
    }
    assert!(logs::lines_with("stale-9").iter().any(|line| line.contains("--force-backfills")));
    assert_eq!(client(&cluster, 0).get("/").await.unwrap().text(), "first");
    let store = cluster.store(0);
    wait_until("the job runs", async || store.get(JOB_VERSION).await.unwrap().is_some()).await;

    // Nor have they made the previous version stale.
    let second = || App::new("bank", "2").backfill("cents", OLD_USERS, is_unconverted, convert);
    cluster.upgrade(second).await.unwrap();
    assert_backfill_has_run(&cluster).await;
    Ok(())
}

#[tokio::test]
async fn a_rollback_by_one_version_runs_its_backfills() {
    let mut cluster = start(1, first, &[]).await;
    cluster.upgrade(later("2")).await.unwrap();
    cluster.upgrade(|| later("2")().table(JSON)).await.unwrap();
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
    deposit(&cluster).await;
    cluster.upgrade(first).await.unwrap();
    assert_stale(&cluster).await;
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
    cluster.upgrade(first).await.unwrap();
    assert_stale(&cluster).await;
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
async fn a_full_list_drops_rebuilds_before_versions() -> Result<()> {
    let mut cluster = start(1, first, &[]).await;
    let mut releases = cluster.store(0).get(RELEASES).await?.unwrap().value;
    releases.extend((1..1000).map(|build| json!({"version": "2", "hash": build.to_string()})));
    cluster.store(0).put(RELEASES, &releases).await?;
    cluster.upgrade(later("3")).await.unwrap();
    assert_eq!(cluster.store(0).get(RELEASES).await?.unwrap().value.len(), 1000);
    deposit(&cluster).await;
    cluster.upgrade(first).await.unwrap();
    assert_stale(&cluster).await;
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
    let has_stopped = async || table_scans(&cluster, 1).await[0]["state"] == "stopped";
    wait_until("the backfill stops", has_stopped).await;
    assert_stale(&cluster).await;

    // A release without backfills is reported too.
    cluster.upgrade_node(2, later("4")).await.unwrap();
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
    let has_stopped = async || table_scans(&cluster, 0).await[0]["state"] == "stopped";
    wait_until("the backfill stops", has_stopped).await;
    assert_stale(&cluster).await;
    Ok(())
}
