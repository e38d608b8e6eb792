//! A transaction that is invalid or exceeds a limit changes nothing.

use std::future::pending;
use std::time::Duration;

use futures_util::StreamExt;
use hearth::{Code, Key, Result, Store, Table, Transaction};
use hearthdb_model::limits::{TRANSACTION_DELETED_KEYS_MAX, TRANSACTION_READ_BYTES_MAX};
use serde::de::IgnoredAny;

use super::{ROWS, fill};
use crate::backends::{assert_fails, on_both, write};
use crate::{api, empty_app, start};

const MARKER: Key<i64> = Key::new("marker");
const TEXTS: Table<String> = Table::new("");

on_both!(writes, largest);

/// Runs `rest` after a valid write, which must not be applied.
async fn refused<T>(store: &Store, rest: impl AsyncFn(&Transaction) -> Result<T>) -> Result<()> {
    let transaction = store.transact(async |tx| {
        tx.put(MARKER, &1);
        rest(tx).await.map(drop)
    });
    let result = transaction.await;
    assert_eq!(store.get(MARKER).await?, None);
    result
}

async fn writes(store: Store) -> Result<()> {
    type Writes = fn(&Transaction);
    fn put_texts(tx: &Transaction, names: &[&str], bytes: usize) {
        names.iter().for_each(|name| _ = tx.put(TEXTS.key(*name), &"x".repeat(bytes)));
    }
    store.put(TEXTS.key("text"), "a").await?;
    let cases: [(Writes, _, _); 7] = [
        (
            |tx| (0..10_000_u64).for_each(|row| tx.add(ROWS.key(row), 1)),
            Code::BodyTooLarge,
            "10000",
        ),
        (|tx| put_texts(tx, &["a", "b", "c", "d"], 1 << 20), Code::BodyTooLarge, "4194304"),
        (|tx| put_texts(tx, &["a"], 1536 << 10), Code::BodyTooLarge, "1572864"),
        (|tx| put_texts(tx, &[""], 1), Code::InvalidKey, "empty"),
        (|tx| tx.put(ROWS.key(0), &0).ttl(Duration::ZERO), Code::InvalidParameter, "ttl"),
        (|tx| _ = tx.put(Key::<f64>::new("a"), &f64::NAN), Code::InvalidBody, ""),
        (|tx| tx.add(Key::new("text"), 1), Code::NotAnInteger, "integer"),
    ];
    for (writes, code, text) in cases {
        let result = write(&store, |tx| {
            tx.put(MARKER, &1);
            writes(tx);
        });
        assert_fails(result.await, code, text);
        assert_eq!(store.list(TEXTS).names().await?, ["text"]);
    }
    write(&store, |tx| put_texts(tx, &["a", "b", "c", "d"], (1 << 20) - 100)).await
}

/// Has 10,000 reads, 10,000 writes, and nearly 4 MiB.
async fn largest(store: Store) -> Result<()> {
    let text = "x".repeat(400);
    let insert = |tx: &Transaction| {
        (0..10_000).for_each(|it| {
            tx.insert(TEXTS.key(format!("{it:08}")), &text).ttl(Duration::from_secs(3600))
        });
    };
    write(&store, insert).await?;
    assert_eq!(store.list(TEXTS).count().await?, 10_000);
    Ok(())
}

/// On a busy machine, this many remote reads could exceed the time limit.
#[tokio::test]
async fn reads() -> Result<()> {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let read = async |tx: &Transaction, count: u64| -> Result<_> {
        for row in 0..count {
            tx.get(ROWS.key(row)).await?;
        }
        Ok(())
    };
    assert_fails(
        refused(&store, async |tx| read(tx, 10_001).await).await,
        Code::BodyTooLarge,
        "10000",
    );
    store.transact(async |tx| read(tx, 10_001).await).await?;
    let largest = store.transact(async |tx| {
        read(tx, 10_000).await.map(|()| (0..10_000_u64).for_each(|it| _ = tx.put(ROWS.key(it), &0)))
    });
    largest.await
}

#[tokio::test]
#[ignore = "slow: needs over 100,000 keys"]
async fn deleted_keys_and_read_bytes() -> Result<()> {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    fill(&store, &ROWS, 0..=TRANSACTION_DELETED_KEYS_MAX).await?;
    let deleted = refused(&store, async |tx| {
        tx.delete_range(ROWS, ..9).await?;
        tx.delete_range(ROWS, 9..).await
    });
    assert_fails(deleted.await, Code::BodyTooLarge, &TRANSACTION_DELETED_KEYS_MAX.to_string());
    let deleted = store.transact(async |tx| tx.delete_range(ROWS, 1..).await).await?;
    assert_eq!(deleted, TRANSACTION_DELETED_KEYS_MAX);

    // Names need no decoding, which is slow in a debug build.
    let long = &TEXTS.within("k".repeat(16_000) + "/");
    write(&store, |tx| (0..100).for_each(|it| _ = tx.put(long.key(it.to_string()), ""))).await?;
    let read = refused::<()>(&store, async |tx| {
        loop {
            tx.list(long).names().await?;
        }
    });
    assert_fails(read.await, Code::BodyTooLarge, &TRANSACTION_READ_BYTES_MAX.to_string());
    Ok(())
}

#[tokio::test]
async fn lists_follow_the_memory_of_the_node() -> Result<()> {
    // With this quota, a list may take 16.5 MiB.
    let cluster = start(1, empty_app, &["--storage-memory-bytes-max=1MiB"]).await;
    let store = cluster.store(0);
    const LARGE: Table<IgnoredAny, u64> = Table::new("large/");
    let value = format!("\"{}\"", "x".repeat(1 << 20));
    for row in 0..18 {
        let request = format!("PUT /v1/kv/{}", LARGE.key(row).as_str());
        api(&cluster, 0).send_ok(&request, &value).await;
    }
    assert_fails(store.list(LARGE).await, Code::ResultTooLarge, "stream()");
    assert_fails(
        store.list(LARGE).reverse().limit(17).local().await,
        Code::ResultTooLarge,
        "limit is",
    );
    let listed = store.transact(async |tx| tx.list(LARGE).await.map(drop));
    assert_fails(listed.await, Code::ResultTooLarge, "stream()");
    let unreadable: Table<u8, u64> = Table::new("large/");
    let fetched = store.transact(async |tx| {
        for row in 0..18 {
            match tx.get(unreadable.key(row)).await {
                Err(error) if error.code() == Code::UnexpectedValue => {}
                result => drop(result?),
            }
        }
        Ok(())
    });
    assert_fails(fetched.await, Code::ResultTooLarge, "stream()");

    // Together, these need three times the limit.
    let listed = async || Result::<_>::Ok(store.list(LARGE).offset(2).await?.len());
    let in_transaction =
        async || store.transact(async |tx| Ok(tx.list(LARGE).limit(16).await?.len())).await;
    assert_eq!(tokio::try_join!(in_transaction(), listed(), in_transaction())?, (16, 16, 16));
    assert_eq!(store.list(LARGE).names().await?.len(), 18);
    assert_eq!(store.list(LARGE).stream().count().await, 18);
    assert_eq!(store.list(LARGE).delete().await?, 18);
    Ok(())
}

#[tokio::test]
async fn run_time() {
    let cluster = start(1, empty_app, &[]).await;
    let error = refused::<()>(&cluster.store(0), async |_| pending().await).await.unwrap_err();
    assert!(error.code() == Code::Overloaded && error.to_string().contains("5s"), "{error}");
}

#[tokio::test]
async fn run_time_of_a_closure_that_never_waits() {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let endless = refused::<()>(&store, async |tx| {
        loop {
            tx.get(MARKER).await?;
        }
    });
    let error = endless.await.unwrap_err();
    assert!(error.code() == Code::Overloaded && error.to_string().contains("5s"), "{error}");
}
