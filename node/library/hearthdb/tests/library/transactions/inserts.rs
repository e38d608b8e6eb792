//! `Store::insert` and `Transaction::insert`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use futures_util::future::{join_all, try_join_all};
use hearth::{Code, Index, Key, Once, Result, Store, Table, Transaction};
use serde::{Deserialize, Serialize};

use super::{ROWS, fill};
use crate::backends::{assert_fails, on_both, remote, write};
use crate::{client, empty_app, on_stale_follower, read_indexes, serving, start};

const HOUR: Duration = Duration::from_secs(3600);
const LAST_ID: Key<u64> = Key::new("last-id");

on_both!(plain_insert, earlier_writes_and_reads, ttls, one_of_many_wins, sequence);

async fn value(store: &Store, row: u64) -> Option<i64> {
    store.get(ROWS.key(row)).await.unwrap().map(|entry| entry.value)
}

async fn plain_insert(store: Store) -> Result<()> {
    let key = &ROWS.key(1);
    let revision = store.insert(key, &1).await?;
    let error = store.insert(key, &2).await.unwrap_err();
    assert_eq!(error.key(), Some(key.as_str()));
    assert_fails(Err::<(), _>(error), Code::Duplicate, key.as_str());
    let entry = store.get(key).await?.unwrap();
    assert_eq!((entry.value, entry.revision), (1, revision));

    // The value that exists need not be one of this table.
    let text = Table::<String, u64>::new("rows/").key(1);
    assert_fails(store.insert(&text, "").await, Code::Duplicate, "already exists");
    let inserted = write(&store, |tx| _ = tx.insert(&text, "")).await;
    assert_fails(inserted, Code::Duplicate, "already exists");
    Ok(())
}

async fn run_step(tx: &Transaction, step: &str, row: u64) -> Result<()> {
    let key = ROWS.key(row);
    match step {
        "insert" => _ = tx.insert(key, &1),
        "put" => _ = tx.put(key, &2),
        "add" => tx.add(key, 10),
        "delete" => tx.delete(key),
        "delete_range" => _ = tx.delete_range(ROWS, row..=row).await?,
        "get" => _ = tx.get(key).await?,
        "count" => _ = tx.list(ROWS).count().await?,
        _ => unreachable!("{step}"),
    }
    Ok(())
}

async fn earlier_writes_and_reads(store: Store) -> Result<()> {
    const DUPLICATE: Result<Option<i64>, Code> = Err(Code::Duplicate);
    // The steps, and the final value if the row is absent before them, and if it exists.
    let cases = [
        ("insert", Ok(Some(1)), DUPLICATE),
        ("insert insert", DUPLICATE, DUPLICATE),
        ("put insert", DUPLICATE, DUPLICATE),
        ("add insert", DUPLICATE, DUPLICATE),
        ("delete insert", Ok(Some(1)), Ok(Some(1))),
        ("delete_range insert", Ok(Some(1)), Ok(Some(1))),
        ("get insert", Ok(Some(1)), DUPLICATE),
        ("count insert", Ok(Some(1)), DUPLICATE),
        ("insert count", Ok(Some(1)), DUPLICATE),
        ("insert get put", Ok(Some(2)), DUPLICATE),
        ("insert add", Ok(Some(11)), DUPLICATE),
        ("insert delete", Ok(None), DUPLICATE),
        ("insert delete_range", Ok(None), DUPLICATE),
        ("insert delete insert", Ok(Some(1)), DUPLICATE),
    ];
    let mut row = 0;
    for (steps, if_absent, if_present) in cases {
        for (before, expected) in [(None, if_absent), (Some(0), if_present)] {
            row += 1;
            fill(&store, &ROWS, before.map(|_| row)).await?;
            let result = store.transact(async |tx| -> Result<_> {
                tx.put(LAST_ID, &row);
                for step in steps.split(' ') {
                    run_step(tx, step, row).await?;
                }
                Ok(())
            });
            let result = result.await.map_err(|error| error.code());
            let after = value(&store, row).await;
            assert_eq!(result.map(|()| after), expected, "{steps} on {before:?}");
            let has_committed = store.get(LAST_ID).await?.unwrap().value == row;
            assert!(result.is_ok() || (after == before && !has_committed), "{steps}");
        }
    }
    Ok(())
}

async fn ttls(store: Store) -> Result<()> {
    store.insert(ROWS.key(0), &0).ttl(HOUR).await?;
    store.insert(ROWS.key(1), &0).ttl(HOUR).await?;
    assert_fails(store.insert(ROWS.key(0), &1).await, Code::Duplicate, "already exists");
    let inserted = store.transact(async |tx| -> Result<_> {
        tx.get(ROWS.key(1)).await?;
        tx.delete(ROWS.key(1));
        tx.insert(ROWS.key(1), &1);
        tx.insert(ROWS.key(2), &1).ttl(HOUR);
        Ok(())
    });
    inserted.await?;
    let rows = store.list(ROWS).await?;
    assert!(rows.iter().map(|row| row.expires_in.is_some()).eq([true, false, true]));
    Ok(())
}

async fn one_of_many_wins(store: Store) -> Result<()> {
    let insert = async |writer: i64| match writer % 3 {
        0 => store.insert(ROWS.key(0), &writer).await.map(drop),
        _ => write(&store, |tx| _ = tx.insert(ROWS.key(0), &writer)).await,
    };
    let results = join_all((0..12).map(insert)).await;
    let winner = value(&store, 0).await.unwrap();
    for (writer, result) in (0..).zip(results) {
        let expected = if writer == winner { Ok(()) } else { Err(Code::Duplicate) };
        assert_eq!(result.map_err(|error| error.code()), expected);
    }
    Ok(())
}

/// The recipe of `docs/applications/import-and-export.md`. The counter becomes a busy key.
async fn sequence(store: Store) -> Result<()> {
    let sign_up = async || {
        let id = store.transact(async |tx| -> Result<_> {
            let id = tx.get(LAST_ID).await?.unwrap_or(0) + 1;
            tx.put(LAST_ID, &id);
            tx.insert(ROWS.key(id), &1);
            Ok(id)
        });
        id.await
    };
    fill(&store, &ROWS, [1, 22]).await?;
    assert_fails(sign_up().await, Code::Duplicate, ROWS.key(1).as_str());

    store.put(LAST_ID, &1).await?;
    let results = join_all((0..24).map(|_| sign_up())).await;
    let mut ids = Vec::new();
    for result in results {
        match result {
            Ok(id) => ids.push(id),
            failed => assert_fails(failed, Code::Duplicate, ROWS.key(22).as_str()),
        }
    }
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter(2..22));
    assert_eq!((value(&store, 1).await, value(&store, 22).await), (Some(0), Some(0)));
    Ok(())
}

#[tokio::test]
async fn a_stale_view_neither_hides_nor_invents_a_duplicate() {
    let cluster = start(3, empty_app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let (current, stale) = (cluster.store(leader), cluster.store(follower));
    let insert = || write(&stale, |tx| _ = tx.insert(ROWS.key(0), &1));

    let put = async { current.put(ROWS.key(0), &0).await.unwrap() };
    let result = on_stale_follower(&cluster, follower, put, insert()).await;
    assert_fails(result, Code::Duplicate, "already exists");

    let delete = async { current.delete(ROWS.key(0)).await.unwrap() };
    on_stale_follower(&cluster, follower, delete, insert()).await.unwrap();
}

#[tokio::test]
async fn an_insert_takes_no_more_round_trips_than_a_put() {
    let cluster = start(1, empty_app, &[]).await;
    for (first, store) in [(0, cluster.store(0)), (100, remote(&cluster, 0))] {
        let runs = AtomicU32::new(0);
        let inserts = async {
            for row in first..first + 50_u64 {
                let insert = |tx: &Transaction| {
                    runs.fetch_add(1, Ordering::Relaxed);
                    tx.insert(ROWS.key(row), &0);
                };
                write(&store, insert).await.unwrap();
            }
        };
        let (reads, background_reads) = read_indexes(&cluster, 0, inserts).await;
        assert!(reads <= background_reads, "{reads} reads");
        assert_eq!(runs.into_inner(), 50);
    }
}

#[tokio::test]
async fn the_error_tells_a_key_from_a_unique_index() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    struct User {
        email: String,
    }
    const USERS: Table<User, u64> = Table::new("users/");
    const BY_EMAIL: Index<User, u64, String> = USERS.unique(&["email"]);
    let cluster = start(1, || empty_app().index(BY_EMAIL), &[]).await;
    let ann = User { email: "ann@example.com".to_owned() };
    cluster.store(0).insert(USERS.key(1), &ann).await?;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        for (id, is_key) in [(1, true), (2, false)] {
            let plain = store.insert(USERS.key(id), &ann).await.unwrap_err();
            let in_tx = write(&store, |tx| _ = tx.insert(USERS.key(id), &ann)).await.unwrap_err();
            for error in [plain, in_tx] {
                assert_eq!(error.code(), Code::Duplicate);
                assert_eq!(
                    (error.key().is_some(), error.is_duplicate(BY_EMAIL)),
                    (is_key, !is_key)
                );
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_repeated_request_is_replayed_and_another_gets_409() {
    async fn sign_up(Once(once, ()): Once) -> Result<()> {
        let inserted = once.transact("", async |tx| {
            tx.insert(Key::<u8>::new("secret@example.com"), &1);
            Ok(())
        });
        inserted.await
    }
    let cluster = start(1, serving(Router::new().route("/", post(sign_up))), &[]).await;
    let visitor = client(&cluster, 0);
    let send = async |key| visitor.request("POST /", &[("Idempotency-Key", key)], "").await;
    let responses = try_join_all((0..8).map(|_| send("first"))).await.unwrap();
    assert!(responses.iter().all(|response| response.status == 200));

    let refused = send("second").await.unwrap();
    let text = refused.text();
    assert_eq!(refused.status, 409);
    assert!(text.contains(r#""duplicate""#) && text.contains("not_applied"), "{text}");
    assert!(text.contains("already exists") && !text.contains("secret"), "{text}");
}
