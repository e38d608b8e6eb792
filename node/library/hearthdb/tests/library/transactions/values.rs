//! The parts of an entry that a transaction keeps, and values that cannot be decoded.

use std::time::Duration;

use futures_util::StreamExt;
use hearth::{Code, Key, Result, Store, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ROWS, fill};
use crate::backends::{assert_fails, on_both, remote, write};
use crate::{empty_app, logs, on_stale_follower, start};

const HOUR: Duration = Duration::from_secs(3600);

on_both!(ttls, unknown_fields, put_with_a_revision, undecodable_value);

async fn ttls(store: Store) -> Result<()> {
    write(&store, |tx| (0..12_u64).for_each(|row| tx.put(ROWS.key(row), &0).ttl(HOUR))).await?;
    let changed = store.transact(async |tx| -> Result<_> {
        // Updates.
        tx.put(ROWS.key(0), &(tx.get(ROWS.key(0)).await?.unwrap() + 1));
        tx.list(ROWS).range(1..7).await?;
        tx.put(ROWS.key(1), &1);
        tx.replace(ROWS.key(2), &1);
        tx.put(ROWS.key(3), &0).ttl(2 * HOUR);
        tx.put(ROWS.key(3), &0);
        tx.add(ROWS.key(3), 1);
        tx.put(ROWS.key(4), &1).no_ttl();
        tx.delete(ROWS.key(5));
        tx.delete_range(ROWS, 6..7).await?;
        (5..7_u64).for_each(|row| _ = tx.put(ROWS.key(row), &1));

        // Writes without a read of the value.
        tx.list(ROWS).names().await?;
        tx.put(ROWS.key(7), &1);
        tx.replace(ROWS.key(8), &1);
        tx.add(ROWS.key(9), 1);
        tx.put(ROWS.key(10), &1).keep_ttl();
        tx.put(ROWS.key(11), &0).ttl(2 * HOUR);
        tx.put(ROWS.key(11), &1).keep_ttl();
        Ok(())
    });
    changed.await?;
    let entries = store.list(ROWS).await?;
    assert!(entries.iter().all(|it| it.value == 1), "{entries:?}");
    let hours = entries.iter().map(|it| it.expires_in.map_or(0, |it| (it.as_secs() + 1800) / 3600));
    assert_eq!(Vec::from_iter(hours), [1, 1, 1, 2, 0, 0, 0, 0, 0, 1, 1, 2]);
    Ok(())
}

async fn unknown_fields(store: Store) -> Result<()> {
    #[derive(Serialize, Deserialize)]
    struct User {
        visits: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        bio: Option<String>,
    }
    const OLD: Table<User> = Table::new("users/");
    const NEW: Key<Value> = Key::new("users/ann");
    let stored = async || store.get(NEW).await.unwrap().unwrap().value;

    store.put(NEW, &json!({"visits": 0, "bio": "known", "email": "unknown"})).await?;
    store.update(OLD.key("ann"), |_| Ok(User { visits: 1, bio: None })).await?;
    assert_eq!(stored().await, json!({"visits": 1, "email": "unknown"}));

    let listed = store.transact(async |tx| -> Result<_> {
        for entry in tx.list(OLD).await? {
            tx.put(OLD.key(&entry.name), &entry.value);
            tx.put(OLD.key(&entry.name), &User { visits: 2, ..entry.value });
        }
        Ok(())
    });
    listed.await?;
    assert_eq!(stored().await, json!({"visits": 2, "email": "unknown"}));

    let replaced = store.transact(async |tx| -> Result<_> {
        tx.replace(OLD.key("ann"), &tx.get(OLD.key("ann")).await?.unwrap());
        Ok(())
    });
    replaced.await?;
    assert_eq!(stored().await, json!({"visits": 2}));

    store.put(NEW, &json!({"visits": 0, "email": "unknown"})).await?;
    write(&store, |tx| _ = tx.put(OLD.key("ann"), &User { visits: 3, bio: None })).await?;
    assert_eq!(stored().await, json!({"visits": 3, "email": "unknown"}));
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct OldAccount {
    balance: u32,
    #[serde(skip_deserializing)]
    is_rich: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    bio: Option<String>,
}

const OLD_ACCOUNT: Key<OldAccount> = Key::new("account");
const ACCOUNT: Key<Value> = Key::new("account");
const PAID: OldAccount = OldAccount { balance: 9, is_rich: true, bio: None };

async fn put_with_a_revision(store: Store) -> Result<()> {
    let stored = async || store.get(ACCOUNT).await.unwrap().unwrap();
    let banned = json!({"balance": 0, "is_rich": false, "bio": "known", "is_banned": true});
    let updated = json!({"balance": 9, "is_rich": true, "is_banned": true});
    let first = store.put(ACCOUNT, &banned).ttl(HOUR).await?;
    let second = store.put(OLD_ACCOUNT, &PAID).if_revision(first).await?;
    assert!(stored().await.value == updated && stored().await.expires_in.is_some());
    let third = store.put(OLD_ACCOUNT, &PAID).if_revision(second).no_ttl().await?;
    assert!(stored().await.value == updated && stored().await.expires_in.is_none());

    for other in [first, third + 1] {
        let put = store.put(OLD_ACCOUNT, &PAID).if_revision(other).await;
        assert_fails(put, Code::PreconditionFailed, "does not have revision");
    }
    // A type that knows every column can remove one.
    store.put(ACCOUNT, &json!({"balance": 1})).if_revision(third).await?;
    assert_eq!(stored().await.value, json!({"balance": 1}));

    store.put(ACCOUNT, &banned).await?;
    store.put(OLD_ACCOUNT, &PAID).if_exists().await?;
    assert_eq!(stored().await.value, updated);
    Ok(())
}

#[tokio::test]
async fn a_put_keeps_the_columns_of_a_revision_that_its_node_lacks() -> Result<()> {
    let cluster = start(3, empty_app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let current = cluster.store(leader);
    for stale in [cluster.store(follower), remote(&cluster, follower)] {
        current.put(ACCOUNT, &json!({"balance": 0})).await?;
        let revision = std::cell::Cell::new(0);
        let banned = json!({"balance": 0, "is_banned": true});
        let ban = async { revision.set(current.put(ACCOUNT, &banned).await.unwrap()) };
        let pay = async { stale.put(OLD_ACCOUNT, &PAID).if_revision(revision.get()).await };
        on_stale_follower(&cluster, follower, ban, pay).await?;
        assert_eq!(current.get(ACCOUNT).await?.unwrap().value["is_banned"], true);
    }
    Ok(())
}

#[tokio::test]
async fn a_put_with_a_revision_warns_of_nested_fields_that_it_drops() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    struct Address {
        city: String,
    }
    #[derive(Serialize, Deserialize)]
    struct Tenant {
        address: Address,
    }
    const KEY: &str = "tenant-with-a-floor";
    logs::collect();
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let stored = json!({"address": {"city": "Oslo", "floor": 3}});
    let revision = store.put(Key::<Value>::new(KEY), &stored).await?;
    let moved = Tenant { address: Address { city: "Bergen".to_owned() } };
    store.put(Key::<Tenant>::new(KEY), &moved).if_revision(revision).await?;
    assert_eq!(logs::lines_with(KEY).len(), 1);
    Ok(())
}

async fn undecodable_value(store: Store) -> Result<()> {
    fill(&store, &ROWS, 0..3).await?;
    let key = &ROWS.key(1);
    store.put(Table::<String>::new("").key(key.as_str()), "text").await?;
    let listed = store.transact(async |tx| tx.list(ROWS).await).await;
    assert_fails(listed, Code::UnexpectedValue, key.as_str());
    let entries: Vec<_> = store.list(ROWS).stream().collect().await;
    let found = entries.iter().map(|entry| entry.as_ref().err().and_then(|it| it.key()));
    assert_eq!(Vec::from_iter(found), [None, Some(key.as_str()), None]);

    let repaired = store.transact(async |tx| -> Result<_> {
        for name in tx.list(ROWS).names().await? {
            if tx.get(ROWS.key(name)).await.is_err_and(|it| it.code() == Code::UnexpectedValue) {
                tx.put(ROWS.key(name), &7);
            }
        }
        Ok(())
    });
    repaired.await?;
    assert!(store.list(ROWS).await?.iter().map(|it| it.value).eq([0, 7, 0]));
    Ok(())
}
