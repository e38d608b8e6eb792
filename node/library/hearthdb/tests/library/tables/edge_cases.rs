//! Backfills beside each other, other tables, tenants and a full store.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hearth::testing::Cluster;
use hearth::{App, Code, Error, Index, Result, Store, Table, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{JSON, stored, table_scans};
use crate::backends::write;
use crate::roles::{TOKENS, token};
use crate::{api, empty_app, start, unready_reason, wait_until};

#[derive(Serialize, Deserialize)]
struct User {
    email: String,
    handle: Option<String>,
}

const USERS: Table<User, u64> = Table::new("users/");
const BALLAST: Table<String, u64> = Table::new("ballast/");
const SMALL_STORE: [&str; 2] =
    ["--storage-data-bytes-max=1MiB", "--storage-memory-bytes-max=64MiB"];

fn is_unfilled(user: &User) -> bool {
    user.handle.is_none()
}

/// Fails for the domain `bad`.
async fn fill(_tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
    if user.email.ends_with("@bad") {
        return Err(Error::internal("the domain is bad"));
    }
    user.handle = Some(format!("u{id}"));
    Ok(())
}

fn app() -> App {
    empty_app().backfill("handles", USERS, is_unfilled, fill)
}

async fn put_rows(store: &Store, ids: Range<u64>, row: &Value) -> Result<()> {
    for ids in Vec::from_iter(ids).chunks(500) {
        let put_all = |tx: &Transaction| ids.iter().for_each(|id| _ = tx.put(JSON.key(id), row));
        write(store, put_all).await?;
    }
    Ok(())
}

async fn insert(store: &Store, ids: Range<u64>, email: &str) {
    put_rows(store, ids, &json!({"email": email})).await.unwrap();
}

async fn has_column(cluster: &Cluster, id: u64, column: &str) -> bool {
    !stored(cluster, id).await[column].is_null()
}

#[tokio::test]
async fn a_later_backfill_sees_the_column_of_an_earlier_one() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    struct Profile {
        handle: Option<String>,
        url: Option<String>,
    }
    const PROFILES: Table<Profile, u64> = Table::new("users/");
    async fn fill_handle(_tx: &Transaction, id: u64, row: &mut Profile) -> Result<()> {
        // Only decides the race.
        sleep(Duration::from_millis(300)).await;
        row.handle = Some(format!("u{id}"));
        Ok(())
    }
    async fn fill_url(_tx: &Transaction, _id: u64, row: &mut Profile) -> Result<()> {
        row.url = Some(format!("/@{}", row.handle.clone().unwrap_or_default()));
        Ok(())
    }
    fn new() -> App {
        empty_app()
            .backfill("handles", PROFILES, |row: &Profile| row.handle.is_none(), fill_handle)
            .backfill("urls", PROFILES, |row: &Profile| row.url.is_none(), fill_url)
    }
    let mut cluster = start(1, empty_app, &[]).await;
    insert(&cluster.store(0), 1..2, "a@good").await;
    cluster.upgrade(new).await.unwrap();
    assert_eq!(stored(&cluster, 1).await["url"], "/@u1");

    insert(&cluster.store(0), 2..3, "a@good").await;
    wait_until("it is filled", async || has_column(&cluster, 2, "url").await).await;
    assert_eq!(stored(&cluster, 2).await["url"], "/@u2");
    Ok(())
}

#[tokio::test]
async fn a_backfill_cannot_write_a_row_that_a_ready_index_misses() -> Result<()> {
    const NOTES: Table<Value, u64> = Table::new("notes/");
    const BY_TOPIC: Index<Value, u64, String> = NOTES.index(&["topic"]);
    async fn with_note(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
        tx.put(NOTES.key(id), &json!({}));
        fill(tx, id, user).await
    }
    fn new() -> App {
        empty_app().index(BY_TOPIC).backfill("handles", USERS, is_unfilled, with_note)
    }
    let cluster = start(1, new, &[]).await;
    let store = cluster.store(0);
    let refusal = store.put(NOTES.key(0), &json!({})).await.unwrap_err();
    assert_eq!(refusal.code(), Code::InvalidBody);
    insert(&store, 1..2, "a@good").await;
    api(&cluster, 0).wait_metric("hearth_backfill_failed_rows", |rows| rows == 1).await;
    assert_eq!(store.list(NOTES).count().await?, 0);
    Ok(())
}

#[tokio::test]
async fn the_status_does_not_quote_another_table_to_a_tenant() -> Result<()> {
    const SECRETS: Table<u64, u64> = Table::new("secrets/");
    const SECRET_JSON: Table<Value, u64> = Table::new("secrets/");
    async fn with_secret(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
        tx.get(SECRETS.key(id)).await?;
        fill(tx, id, user).await
    }
    fn new() -> App {
        empty_app().backfill("handles", USERS, is_unfilled, with_secret)
    }
    let mut cluster = start(1, empty_app, &[TOKENS]).await;
    cluster.store(0).put(SECRET_JSON.key(1), &json!("hunter2")).await?;
    insert(&cluster.store(0), 1..2, "a@good").await;
    cluster.upgrade(new).await.unwrap_err();
    let admin = api(&cluster, 0).with_token(Some(&token("3")));
    let tenant = admin.create_tenant("users").await;
    let status = tenant.get("/v1/cluster").await.unwrap().text();
    assert!(status.contains(USERS.key(1).as_str()), "{status}");
    assert!(status.contains(r#""unready_reason":"this release cannot read or fill"#), "{status}");
    assert!(!status.contains("hunter2") && !status.contains("secrets/"), "{status}");
    Ok(())
}

#[tokio::test]
async fn a_full_store_is_not_offered_every_row_singly() -> Result<()> {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    async fn pad(_tx: &Transaction, _id: u64, user: &mut User) -> Result<()> {
        CALLS.fetch_add(1, Ordering::Relaxed);
        user.handle = Some("x".repeat(4000));
        Ok(())
    }
    fn new() -> App {
        empty_app().backfill("handles", USERS, is_unfilled, pad)
    }
    let mut cluster = start(1, empty_app, &SMALL_STORE).await;
    insert(&cluster.store(0), 0..2000, "a@good").await;
    cluster.upgrade(new).await.unwrap_err();
    let calls = CALLS.load(Ordering::Relaxed);
    assert!(calls <= 2 * 2000, "{calls} calls for 2000 rows");
    Ok(())
}

#[tokio::test]
#[ignore = "slow: waits for the second pass"]
async fn a_growing_backfill_leaves_a_tenth_free_and_continues_once_it_fits() -> Result<()> {
    async fn pad(_tx: &Transaction, _id: u64, user: &mut User) -> Result<()> {
        user.handle = Some("x".repeat(4000));
        Ok(())
    }
    let mut cluster = start(1, empty_app, &SMALL_STORE).await;
    // With the filled rows, this takes 94 % of the quota.
    cluster.store(0).put(BALLAST.key(0), &"x".repeat(170_000)).await?;
    insert(&cluster.store(0), 0..200, "a@good").await;
    let new = || empty_app().backfill("handles", USERS, is_unfilled, pad);
    let error = cluster.upgrade(new).await.unwrap_err().to_string();
    assert!(error.contains("too little of storage.data_bytes_max"), "{error}");
    assert!(!error.contains("correct them"), "{error}");
    let reason = unready_reason(&cluster, 0).await;
    assert!(reason.starts_with("a backfill has paused until the store has capacity"), "{reason}");
    assert_eq!(table_scans(&cluster, 0).await[0]["rows_failed"], 1);

    let store = cluster.store(0);
    store.put(BALLAST.key(1), &"x".repeat(90_000)).await?;
    store.transact(async |tx| tx.delete_range(BALLAST, ..).await).await?;
    wait_until("it is ready", async || api(&cluster, 0).status("GET /readyz").await == 200).await;
    assert!(store.list(USERS).await?.iter().all(|user| user.value.handle.is_some()));
    Ok(())
}

#[tokio::test]
async fn a_nearly_full_store_admits_only_a_backfill_that_adds_nothing() -> Result<()> {
    async fn shorten(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
        user.email.truncate(39_900);
        fill(tx, id, user).await
    }
    let shrinking: fn() -> App = || empty_app().backfill("handles", USERS, is_unfilled, shorten);
    for (new, is_admitted) in [(shrinking, true), (app, false)] {
        let mut cluster = start(1, empty_app, &SMALL_STORE).await;
        insert(&cluster.store(0), 0..20, &"x".repeat(40_000)).await;
        cluster.store(0).put(BALLAST.key(0), &"x".repeat(230_000)).await?;
        // A node that restarts during a paused pass finds the store in this state.
        assert_eq!(cluster.upgrade(new).await.is_ok(), is_admitted);
        assert_eq!(has_column(&cluster, 0, "handle").await, is_admitted);
    }
    Ok(())
}

#[tokio::test]
async fn a_few_bad_rows_do_not_cost_a_transaction_for_every_row() -> Result<()> {
    let mut cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    insert(&store, 0..500, "a@good").await;
    for id in [50, 150, 250, 350, 450] {
        insert(&store, id..id + 1, "a@bad").await;
    }
    cluster.upgrade(app).await.unwrap_err();
    let rows = cluster.store(0).list(JSON).await?;
    let commits = BTreeSet::from_iter(rows.iter().map(|row| row.revision)).len();
    assert!(commits <= 100, "{commits} commits for 500 rows");
    Ok(())
}

#[tokio::test]
async fn an_outage_code_from_the_closure_fails_only_its_row() -> Result<()> {
    async fn unavailable(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
        if id == 0 {
            return Err(Error::new(Code::NoQuorum, "another service is down"));
        }
        fill(tx, id, user).await
    }
    let new = || empty_app().backfill("handles", USERS, is_unfilled, unavailable);
    let cluster = start(1, new, &[]).await;
    insert(&cluster.store(0), 0..2, "a@good").await;
    wait_until("it is filled", async || has_column(&cluster, 1, "handle").await).await;
    Ok(())
}

#[tokio::test]
async fn a_test_cluster_checks_a_release_whose_closure_has_changed() -> Result<()> {
    async fn broken(_tx: &Transaction, _id: u64, _user: &mut User) -> Result<()> {
        Err(Error::internal("a regression"))
    }
    fn new() -> App {
        empty_app().backfill("handles", USERS, |_: &User| true, broken)
    }
    let mut cluster = start(1, app, &[]).await;
    insert(&cluster.store(0), 1..2, "a@good").await;
    assert!(cluster.upgrade(new).await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_test_cluster_rolls_back_a_node_other_than_the_first() -> Result<()> {
    let mut cluster = start(3, empty_app, &[]).await;
    insert(&cluster.store(0), 1..2, "a@bad").await;
    cluster.upgrade_node(2, app).await.unwrap_err();
    cluster.upgrade(empty_app).await.unwrap();
    Ok(())
}

#[tokio::test]
async fn a_pass_ends_although_rows_are_appended_faster_than_it_fills_them() {
    async fn append(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
        tx.put(JSON.key(id + 1100), &json!({"email": "a@good"}));
        fill(tx, id, user).await
    }
    let mut cluster = start(1, empty_app, &[]).await;
    insert(&cluster.store(0), 0..1100, "a@good").await;
    cluster.upgrade(|| empty_app().backfill("handles", USERS, is_unfilled, append)).await.unwrap();
    assert_eq!(table_scans(&cluster, 0).await[0]["rows_done"], 1100);
}

#[tokio::test]
#[ignore = "slow: waits for the second pass"]
async fn failed_rows_that_were_not_remembered_count_during_the_next_pass() -> Result<()> {
    static IS_STUCK: AtomicBool = AtomicBool::new(false);
    async fn fill_unless_stuck(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
        while IS_STUCK.load(Ordering::Relaxed) && id >= 1000 {
            sleep(Duration::from_millis(100)).await;
        }
        fill(tx, id, user).await
    }
    let new = || empty_app().backfill("handles", USERS, is_unfilled, fill_unless_stuck);
    let mut cluster = start(1, empty_app, &[]).await;
    // These are remembered. They cannot be decoded, so they fail without a transaction for each.
    put_rows(&cluster.store(0), 0..1000, &json!({"email": 7})).await?;
    insert(&cluster.store(0), 1000..1010, "a@bad").await;
    cluster.upgrade(new).await.unwrap_err();
    api(&cluster, 0).wait_metric("hearth_backfill_failed_rows", |rows| rows == 1010).await;
    IS_STUCK.store(true, Ordering::Relaxed);
    put_rows(&cluster.store(0), 0..1000, &json!({"email": "a@good", "handle": "a"})).await?;

    wait_until("the next pass has seen the corrected rows", async || {
        let scan = table_scans(&cluster, 0).await[0].take();
        assert_ne!(scan["rows_failed"], 0, "{scan}");
        scan["state"] == "scanning" && scan["rows_done"] == 1000
    })
    .await;
    Ok(())
}
