//! `App::backfill`. `hearthd`'s slow test `backfill` runs one on real processes, under faults.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearth::testing::Cluster;
use hearth::{App, Error, Index, Result, Store, Table, Transaction};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::json;

use super::{JSON, stored, table_scans};
use crate::backends::write;
use crate::{api, empty_app, start, wait_until};

#[derive(Serialize, Deserialize)]
struct User {
    #[serde(deserialize_with = "read_email")]
    email: String,
    handle: Option<String>,
    #[serde(skip)]
    is_seen: bool,
}

const USERS: Table<User, u64> = Table::new("users/");
const BY_HANDLE: Index<User, u64, String> = USERS.unique(&["handle"]);
/// The number of times that each user was converted.
const FILLS: Table<i64, u64> = Table::new("fills/");
const BLOCKED: Table<bool> = Table::new("blocked/");

/// Until this is set, an address at `unreadable` cannot be decoded. Its row fails without a transaction.
static IS_READABLE: AtomicBool = AtomicBool::new(false);

fn read_email<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<String, D::Error> {
    let email = String::deserialize(deserializer)?;
    if email.ends_with("@unreadable") && !IS_READABLE.load(Ordering::Relaxed) {
        return Err(de::Error::custom("the address is unreadable"));
    }
    Ok(email)
}

/// Some addresses select a mistake.
async fn fill(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
    let (handle, domain) = user.email.split_once('@').unwrap();
    let handle = Some(handle.to_owned());
    if tx.get(BLOCKED.key(domain)).await?.is_some() {
        return Err(Error::internal("the domain is blocked"));
    }
    match domain {
        "alone" => {}
        "delete" => tx.delete(USERS.key(id)),
        "other-row" => tx.add(FILLS.key(id), 1),
        "still-matches" => user.email.push('!'),
        "skipped-field" => user.is_seen = true,
        "twice" => {
            tx.delete(USERS.key(id));
            user.handle = handle;
        }
        _ => {
            tx.add(FILLS.key(id), 1);
            user.handle = handle;
        }
    }
    Ok(())
}

fn app() -> App {
    let is_unfilled = |user: &User| user.handle.is_none() && !user.is_seen;
    empty_app().backfill("handles", USERS, is_unfilled, fill).index(BY_HANDLE)
}

async fn insert(store: &Store, ids: Range<u64>, domain: &str) {
    for ids in Vec::from_iter(ids).chunks(500) {
        let row = |id| json!({"email": format!("u{id}@{domain}")});
        let put_all =
            |tx: &Transaction| ids.iter().for_each(|id| _ = tx.put(JSON.key(id), &row(id)));
        write(store, put_all).await.unwrap();
    }
}

async fn wait_for_handles(store: &Store, count: u64) {
    let is_filled = async || store.list(BY_HANDLE).count().await.unwrap() == count;
    wait_until("the rows are filled", is_filled).await;
}

async fn wait_for_failed_rows(cluster: &Cluster, count: u64) {
    api(cluster, 0).wait_metric("hearth_backfill_failed_rows", |rows| rows == count).await;
}

#[tokio::test]
async fn every_row_is_converted_once_whoever_writes_it() -> Result<()> {
    let mut cluster = start(3, empty_app, &[]).await;
    insert(&cluster.store(0), 0..1200, "example.com").await;
    let with_more = json!({"email": "ann@example.com", "plan": "gold"});
    cluster.store(0).put(JSON.key(0), &with_more).ttl(Duration::from_secs(3600)).await?;

    cluster.upgrade_node(0, app).await.unwrap();
    assert_eq!(cluster.store(0).list(BY_HANDLE).count().await?, 1200);
    let ann = cluster.store(0).get(JSON.key(0)).await?.unwrap();
    assert_eq!(ann.value, json!({"email": "ann@example.com", "plan": "gold", "handle": "ann"}));
    assert!(ann.expires_in.is_some());
    let status = json!([{"backfill": "handles", "table": "users/", "node": "n1", "state": "watching",
        "rows_done": 1200, "rows_remaining": 0, "rows_changed": 1200, "rows_unchanged": 0,
        "rows_failed": 0}]);
    assert_eq!(table_scans(&cluster, 2).await, status);

    // The old release writes beside the new one, and then after a rollback.
    insert(&cluster.store(1), 1200..1300, "example.com").await;
    wait_for_handles(&cluster.store(1), 1300).await;
    cluster.upgrade_node(0, empty_app).await.unwrap();
    insert(&cluster.store(1), 1300..1400, "example.com").await;
    cluster.upgrade(app).await.unwrap();
    assert_eq!(cluster.store(0).list(BY_HANDLE).count().await?, 1400);

    // All nodes compete for these.
    insert(&cluster.store(1), 1400..2000, "example.com").await;
    wait_for_handles(&cluster.store(1), 2000).await;
    let fills = cluster.store(0).list(FILLS).await?;
    assert!(fills.len() == 2000 && fills.iter().all(|fills| fills.value == 1));
    Ok(())
}

#[tokio::test]
async fn a_failed_row_changes_nothing_and_holds_up_only_a_new_release() -> Result<()> {
    let mut cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    store.put(BLOCKED.key("blocked"), &true).await?;
    store.put(JSON.key(100), &json!({"email": "x@example.com", "handle": "taken"})).await?;
    let failures = [
        (json!({"email": "a@blocked"}), "the domain is blocked"),
        (json!({"email": "no at sign"}), "the application panicked: called `Option::unwrap()`"),
        (json!({"email": "a@other-row"}), "still matches"),
        (json!({"email": "a@still-matches"}), "still matches"),
        (json!({"email": "a@skipped-field"}), "fields that are not stored"),
        (json!({"email": "a@twice"}), "also wrote or deleted it"),
        (json!({"email": "taken@example.com"}), "users/:unique:handle"),
        (json!({"email": 7}), "expected a string"),
    ];
    let write_all = |tx: &Transaction| {
        for (id, (row, _)) in (0_u64..).zip(&failures) {
            tx.put(JSON.key(id), row);
        }
        for (id, email) in [(10_u64, "good@example.com"), (11, "a@alone"), (12, "a@delete")] {
            tx.put(JSON.key(id), &json!({"email": email}));
        }
    };
    write(&store, write_all).await?;

    wait_for_failed_rows(&cluster, failures.len() as u64).await;
    let scans = table_scans(&cluster, 0).await;
    for (id, (row, reason)) in failures.iter().enumerate() {
        let failure = &scans[0]["failures"][id];
        assert!(failure["error"].as_str().unwrap().contains(reason), "{row}: {failure}");
        assert_eq!(stored(&cluster, id as u64).await, *row);
    }
    assert_eq!(store.list(FILLS).names().await?, [10]);
    assert_eq!(store.list(JSON).range(10..).names().await?, [10, 11, 100]);
    assert_eq!(stored(&cluster, 11).await, json!({"email": "a@alone"}));

    cluster.restart(0).await.unwrap();
    cluster.store(0).delete(JSON.key(7)).await?;
    let error = cluster.upgrade(|| app().table(BLOCKED)).await.unwrap_err().to_string();
    assert!(error.contains("the backfill handles fails for 7 rows"), "{error}");
    assert!(error.contains(JSON.key(6).as_str()), "{error}");
    let scan = table_scans(&cluster, 0).await[0].take();
    assert!(scan["state"] == "failed" && scan["rows_unchanged"] == 1, "{scan}");
    cluster.store(0).transact(async |tx| tx.delete_range(JSON, ..10).await).await?;
    wait_until("it is ready", async || api(&cluster, 0).status("GET /readyz").await == 200).await;
    Ok(())
}

#[tokio::test]
#[ignore = "slow: waits for the retries"]
async fn failed_rows_are_retried_even_if_there_are_too_many_to_remember() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    store.put(BLOCKED.key("blocked"), &true).await?;
    // Both the remembered rows and the others have both kinds of failure.
    for (ids, domain) in [(0..5, "blocked"), (5..1095, "unreadable"), (1095..1100, "blocked")] {
        insert(&store, ids, domain).await;
    }
    wait_for_failed_rows(&cluster, 1100).await;
    IS_READABLE.store(true, Ordering::Relaxed);
    store.delete(BLOCKED.key("blocked")).await?;
    wait_for_handles(&store, 1100).await;
    wait_for_failed_rows(&cluster, 0).await;
    Ok(())
}

#[tokio::test]
async fn rows_that_exceed_the_limits_of_one_transaction_are_filled() -> Result<()> {
    let mut cluster = start(1, empty_app, &[]).await;
    for id in 0..5_u64 {
        let row = json!({"email": format!("u{id}@example.com"), "photo": "x".repeat(500_000)});
        cluster.store(0).put(JSON.key(id), &row).await?;
    }
    cluster.upgrade(app).await.unwrap();
    assert_eq!(cluster.store(0).list(BY_HANDLE).count().await?, 5);
    Ok(())
}

#[tokio::test]
async fn declarations_start_in_their_order() -> Result<()> {
    const RANKS: Table<Option<u64>> = Table::new("ranks/");
    fn with_ranks(app: App) -> App {
        app.backfill("ranks", RANKS, Option::is_none, async |tx, handle, rank| {
            *rank = Some(tx.list(BY_HANDLE).range(..handle).count().await?);
            Ok(())
        })
    }
    let mut cluster = start(1, empty_app, &[]).await;
    insert(&cluster.store(0), 0..3, "example.com").await;
    cluster.store(0).put(RANKS.key("u2"), &None).await?;
    cluster.upgrade(|| app().setup(async |app, (), _| Ok(with_ranks(app)))).await.unwrap();
    assert_eq!(cluster.store(0).get(RANKS.key("u2")).await?.unwrap().value, Some(2));
    Ok(())
}

#[tokio::test]
async fn duplicates_that_keep_a_later_index_from_being_created_are_reported() -> Result<()> {
    let mut cluster = start(1, empty_app, &[]).await;
    for id in 0..2_u64 {
        cluster.store(0).put(JSON.key(id), &json!({"email": "ann@example.com"})).await?;
    }
    cluster.upgrade(app).await.unwrap_err();
    api(&cluster, 0).wait_metric("hearth_row_check_failed_rows", |rows| rows == 1).await;
    let scan = table_scans(&cluster, 0).await[1].take();
    assert_eq!(scan["index"], BY_HANDLE.to_string());
    assert_eq!(scan["failures"][0]["key"], JSON.key(1).as_str());

    cluster.store(0).put(JSON.key(1), &json!({"email": "bob@example.com"})).await?;
    wait_until("it is ready", async || api(&cluster, 0).status("GET /readyz").await == 200).await;
    assert_eq!(api(&cluster, 0).metric("hearth_row_check_failed_rows").await.unwrap(), 0);
    Ok(())
}
