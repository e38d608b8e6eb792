//! Puts without a read, by a type that lacks columns of its table.

use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use hearth::{App, Code, Index, Result, Store, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backends::{assert_fails, remote, write};
use crate::{empty_app, start};

#[derive(Serialize, Deserialize)]
struct Profile {
    email: String,
}

#[derive(Serialize, Deserialize)]
struct Visits {
    #[serde(default)]
    visits: u32,
}

#[derive(Serialize, Deserialize)]
struct User {
    email: String,
    #[serde(default)]
    is_banned: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    visits: Option<u32>,
}

const PROFILES: Table<Profile, u64> = Table::new("users/");
const VISITS: Table<Visits, u64> = Table::new("users/");
const USERS: Table<User, u64> = Table::new("users/");
const JSON: Table<Value, u64> = Table::new("users/");
const BY_VISITS: Index<User, u64, u32> = USERS.index(&["visits"]);
const HOUR: Duration = Duration::from_secs(3600);

fn app() -> App {
    empty_app().index(BY_VISITS)
}

fn profile() -> Profile {
    Profile { email: "new".to_owned() }
}

async fn ban(store: &Store, id: u64) {
    let row = json!({"email": "old", "is_banned": true, "visits": 7});
    store.put(JSON.key(id), &row).ttl(HOUR).await.unwrap();
}

/// Returns a row, and whether it has a TTL.
async fn stored(store: &Store, id: u64) -> (Value, bool) {
    let entry = store.get(JSON.key(id)).await.unwrap().unwrap();
    (entry.value, entry.expires_in.is_some())
}

fn still_banned() -> Value {
    json!({"email": "new", "is_banned": true, "visits": 7})
}

#[tokio::test]
async fn every_put_keeps_the_columns_of_the_catalog_and_replace_drops_them() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        for id in 0..7 {
            ban(&store, id).await;
        }
        write(&store, |tx| _ = tx.put(PROFILES.key(0), &profile())).await?;
        let revision = store.put(PROFILES.key(1), &profile()).await?;
        assert_eq!(store.get(JSON.key(1)).await?.unwrap().revision, revision);
        store.put(PROFILES.key(2), &profile()).if_exists().await?;
        store.put(PROFILES.key(3), &profile()).keep_ttl().await?;
        write(&store, |tx| tx.put(PROFILES.key(4), &profile()).keep_ttl()).await?;
        for id in 0..5 {
            assert_eq!(stored(&store, id).await, (still_banned(), id >= 3), "{id}");
        }

        store.replace(PROFILES.key(5), &profile()).await?;
        assert_eq!(stored(&store, 5).await, (json!({"email": "new"}), false));
        let revision = store.get(JSON.key(6)).await?.unwrap().revision;
        store.replace(PROFILES.key(6), &profile()).if_revision(revision).await?;
        assert_eq!(stored(&store, 6).await, (json!({"email": "new"}), true));

        store.put(JSON.key(7), &json!({"email": 1, "is_banned": true})).await?;
        store.put(PROFILES.key(7), &profile()).await?;
        assert_eq!(stored(&store, 7).await.0, json!({"email": "new"}), "it cannot be decoded");

        let user = User { email: "new".to_owned(), is_banned: false, visits: None };
        let missing = store.put(PROFILES.key(8), &profile()).if_exists().await;
        assert_fails(missing, Code::PreconditionFailed, "does not exist");
        let missing = store.put(USERS.key(8), &user).if_exists().await;
        assert_fails(missing, Code::PreconditionFailed, "does not exist");
    }
    Ok(())
}

#[tokio::test]
async fn a_put_keeps_the_columns_of_an_undeclared_table() -> Result<()> {
    let cluster = start(1, empty_app, &[]).await;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        ban(&store, 0).await;
        ban(&store, 1).await;
        store.put(PROFILES.key(0), &profile()).await?;
        write(&store, |tx| _ = tx.put(PROFILES.key(1), &profile())).await?;
        for id in 0..2 {
            assert_eq!(stored(&store, id).await, (still_banned(), false));
        }

        // The read must not fail a put over no row, over an invalid one, or over one that others write.
        store.put(JSON.key(3), &json!([1])).await?;
        let puts = [2, 3, 4, 4, 4, 4, 4, 4].map(|id| store.put(PROFILES.key(id), &profile()));
        try_join_all(puts.map(IntoFuture::into_future)).await?;
        for id in 2..5 {
            assert_eq!(stored(&store, id).await.0, json!({"email": "new"}));
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_transaction_of_the_largest_size_fills_an_undeclared_table() -> Result<()> {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    write(&store, |tx| (0..10_000).for_each(|id| _ = tx.put(PROFILES.key(id), &profile()))).await?;
    assert_eq!(store.list(PROFILES).count().await?, 10_000);
    Ok(())
}

#[tokio::test]
async fn a_transaction_reads_the_columns_that_its_puts_keep() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        for id in 0..3 {
            ban(&store, id).await;
        }
        let transaction = store.transact(async |tx| -> Result<_> {
            (0..3_u64).for_each(|id| _ = tx.put(PROFILES.key(id), &profile()));
            tx.put(VISITS.key(0), &Visits { visits: 8 });
            assert_eq!(tx.get(JSON.key(1)).await?, Some(still_banned()));
            assert_eq!(tx.list(BY_VISITS.equal(7)).names().await?, [1, 2]);
            assert_eq!(tx.list(BY_VISITS.equal(8)).count().await?, 1);
            let users: Vec<_> = tx.list(USERS).stream().try_collect().await?;
            assert!(users.iter().all(|user| user.value.is_banned && user.value.email == "new"));
            tx.put(VISITS.key(2), &Visits { visits: 8 });
            Ok(())
        });
        transaction.await?;
        for (id, visits) in [(0, 8), (1, 7), (2, 8)] {
            let row = json!({"email": "new", "is_banned": true, "visits": visits});
            assert_eq!(stored(&store, id).await, (row, false));
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_type_with_every_column_does_not_read_its_row() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let user = User { email: "new".to_owned(), is_banned: false, visits: None };
    for store in [cluster.store(0), remote(&cluster, 0)] {
        // A read of the row would conflict with this write, and would keep its column.
        let runs = std::cell::Cell::new(0);
        let other = cluster.store(0);
        let transaction = store.transact(async |tx| -> Result<_> {
            runs.update(|runs| runs + 1);
            tx.get(JSON.key(1)).await?;
            let other = other.clone();
            let unlisted = json!({"email": "old", "unlisted": 1});
            tokio::spawn(other.put(JSON.key(0), &unlisted).into_future()).await.unwrap()?;
            tx.put(USERS.key(0), &user);
            Ok(())
        });
        transaction.await?;
        assert_eq!(runs.get(), 1);
        assert_eq!(stored(&store, 0).await.0, json!({"email": "new", "is_banned": false}));
    }
    Ok(())
}

#[tokio::test]
async fn a_client_notices_a_column_that_was_added_after_it_read_the_catalog() -> Result<()> {
    let mut cluster = start(3, || empty_app().table(PROFILES), &[]).await;
    let clients = [remote(&cluster, 0), remote(&cluster, 0)];
    for client in &clients {
        client.put(PROFILES.key(0), &profile()).await?;
    }
    cluster.upgrade_node(2, || App::new("test", "1").table(USERS)).await.unwrap();
    ban(&cluster.store(2), 0).await;
    ban(&cluster.store(2), 1).await;
    clients[0].put(PROFILES.key(0), &profile()).await?;
    write(&clients[1], |tx| _ = tx.put(PROFILES.key(1), &profile())).await?;
    for id in 0..2 {
        assert_eq!(stored(&cluster.store(2), id).await.0, still_banned());
    }
    Ok(())
}

#[tokio::test]
async fn concurrent_puts_that_must_read_one_row_all_succeed() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    ban(&store, 0).await;
    let puts = (0..50).map(|_| store.put(PROFILES.key(0), &profile()).into_future());
    let revisions = try_join_all(puts).await?;
    let entry = store.get(JSON.key(0)).await?.unwrap();
    assert_eq!((entry.value, Some(entry.revision)), (still_banned(), revisions.into_iter().max()));
    Ok(())
}
