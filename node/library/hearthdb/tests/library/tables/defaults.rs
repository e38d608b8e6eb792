//! An index finds the rows that rely on a `#[serde(default)]`.

use std::time::Duration;

use hearth::testing::Cluster;
use hearth::{App, Code, Id, Index, Result, Table, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{JSON, stored, table_scans};
use crate::backends::assert_fails;
use crate::{api, empty_app, start, wait_until};

#[derive(Serialize, Deserialize)]
struct User {
    #[serde(default)]
    is_banned: bool,
    #[serde(default)]
    rank: u64,
    #[serde(default = "Id::new")]
    token: Id,
}

const USERS: Table<User, u64> = Table::new("users/");
const BY_BAN: Index<User, u64, bool> = USERS.index(&["is_banned"]);
const BY_RANK: Index<User, u64, u64> = USERS.index(&["rank"]);

fn app() -> App {
    App::new("test", "2").index(BY_BAN).index(BY_RANK)
}

async fn found(cluster: &Cluster) -> [Vec<u64>; 2] {
    let store = cluster.store(0);
    let by_ban = store.list(BY_BAN.equal(false)).names().await.unwrap();
    [by_ban, store.list(BY_RANK.equal(0)).names().await.unwrap()]
}

#[tokio::test]
async fn the_rows_of_every_writer_get_the_default() -> Result<()> {
    let mut cluster = start(1, empty_app, &[]).await;
    let row = json!({"name": "Ann"});
    cluster.store(0).put(JSON.key(1), &row).ttl(Duration::from_secs(3600)).await?;
    cluster.upgrade(app).await.unwrap();
    assert_eq!(found(&cluster).await, [[1], [1]]);
    assert_eq!(stored(&cluster, 1).await, json!({"name": "Ann", "is_banned": false, "rank": 0}));
    assert!(cluster.store(0).get(JSON.key(1)).await?.unwrap().expires_in.is_some());

    api(&cluster, 0).send_ok(&format!("PUT /v1/kv/{}", JSON.key(2)), row.clone()).await;
    wait_until("the row is found", async || found(&cluster).await == [[1, 2], [1, 2]]).await;

    // A rollback.
    cluster.upgrade(empty_app).await.unwrap();
    cluster.store(0).put(JSON.key(3), &row).await?;
    cluster.upgrade(app).await.unwrap();
    assert_eq!(found(&cluster).await, [[1, 2, 3], [1, 2, 3]]);
    Ok(())
}

#[tokio::test]
async fn a_restart_reads_only_the_rows_that_are_new() -> Result<()> {
    let app = || empty_app().index(BY_BAN);
    let mut cluster = start(1, empty_app, &[]).await;
    cluster.store(0).put(JSON.key(1), &json!({})).await?;
    cluster.upgrade(app).await.unwrap();
    assert_eq!(table_scans(&cluster, 0).await[0]["rows_done"], 1);
    cluster.restart(0).await.unwrap();
    assert_eq!(table_scans(&cluster, 0).await[0]["rows_done"], 0);

    cluster.upgrade(empty_app).await.unwrap();
    cluster.store(0).put(JSON.key(2), &json!({})).await?;
    cluster.upgrade(app).await.unwrap();
    assert_eq!(table_scans(&cluster, 0).await[0]["rows_done"], 1);
    assert_eq!(cluster.store(0).list(BY_BAN.equal(false)).count().await?, 2);
    Ok(())
}

#[tokio::test]
async fn an_earlier_backfill_comes_before_the_default() -> Result<()> {
    async fn set_rank(_tx: &Transaction, id: u64, user: &mut Value) -> Result<()> {
        user["rank"] = json!(id);
        Ok(())
    }
    let lacks_rank = |user: &Value| user.get("rank").is_none();
    let app = move || empty_app().backfill("ranks", JSON, lacks_rank, set_rank).index(BY_RANK);
    let cluster = start(1, app, &[]).await;
    for id in 1..=20 {
        api(&cluster, 0).send_ok(&format!("PUT /v1/kv/{}", JSON.key(id)), json!({})).await;
    }
    let store = cluster.store(0);
    let count = async || store.list(BY_RANK).count().await.unwrap();
    wait_until("the rows are filled", async || count().await == 20).await;
    assert_eq!(store.list(BY_RANK.equal(0)).count().await?, 0);
    Ok(())
}

#[tokio::test]
async fn queries_fail_while_a_default_cannot_be_stored() -> Result<()> {
    const BY_TOKEN: Index<User, u64, Id> = USERS.index(&["token"]);
    const UNIQUE_RANK: Index<User, u64, u64> = USERS.unique(&["rank"]);
    let cluster = start(1, || empty_app().index(BY_TOKEN).index(UNIQUE_RANK), &[]).await;
    let store = cluster.store(0);
    store.put(USERS.key(1), &User { is_banned: false, rank: 0, token: Id::new() }).await?;
    api(&cluster, 0).send_ok(&format!("PUT /v1/kv/{}", JSON.key(2)), json!({})).await;

    let counts =
        async || [store.list(BY_TOKEN).count().await, store.list(UNIQUE_RANK).count().await];
    wait_until("both queries fail", async || counts().await.iter().all(Result::is_err)).await;
    for result in counts().await {
        assert_fails(result, Code::IndexUnavailable, "hearth status");
    }
    assert!(table_scans(&cluster, 0).await.to_string().contains("not constant"));
    assert_eq!(stored(&cluster, 2).await, json!({}));

    store.put(USERS.key(2), &User { is_banned: false, rank: 1, token: Id::new() }).await?;
    wait_until("both succeed", async || matches!(counts().await, [Ok(2), Ok(2)])).await;
    Ok(())
}
