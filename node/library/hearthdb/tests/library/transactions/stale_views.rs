//! The first attempt runs on its node's own view, which may be out of date.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::Router;
use axum::routing::{get, post};
use futures_util::FutureExt;
use hearth::{Code, Error, Index, Key, Once, Result, Role, Store, Table, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;

use super::{ROWS, fill};
use crate::roles::{TOKENS, token};
use crate::{api, client, empty_app, on_stale_follower, read_indexes, serving, start, wait_until};

#[derive(Serialize, Deserialize)]
struct Seat {
    number: u64,
}

const SEATS: Table<Seat, u64> = Table::new("seats/");
const BY_NUMBER: Index<Seat, u64, u64> = SEATS.unique(&["number"]);
const STOCK: Key<i64> = Key::new("app/stock");

async fn buy(Once(once, ()): Once) -> Result<String> {
    let left = once.transact("", async |tx| {
        let left =
            tx.get(STOCK).await?.filter(|stock| *stock > 0).ok_or_else(Error::not_found)? - 1;
        tx.put(STOCK, &left);
        Ok(left.to_string())
    });
    left.await
}

/// Returns whether the transaction sees `seat`. Each case ends in another way if it does not.
async fn sees_seat(tx: &Transaction, case: &str, seat: u64) -> Result<bool> {
    let get = async || Ok::<_, Error>(tx.get(SEATS.key(seat)).await?.is_some());
    match case {
        "get" => return get().await,
        "list" => return Ok(tx.list(SEATS).range(seat..).first().await?.is_some()),
        "count" => return Ok(tx.list(SEATS).range(seat..).count().await? == 1),
        "index" => return Ok(tx.list(BY_NUMBER.equal(seat)).first().await?.is_some()),
        "range delete" => return Ok(tx.delete_range(SEATS, seat..).await? == 1),
        _ if get().await? => return Ok(true),
        "write" => _ = tx.put(ROWS.key(0), &1),
        "error" => return Err(Error::not_found()),
        "panic" => panic!("the seat is missing"),
        "invalid write" => tx.delete(Key::<u8>::new("")),
        "refused write" => _ = tx.put(Table::<u8>::new("seats/").key("row"), &1),
        "too many reads" => {
            for row in 0..1000 {
                tx.get(ROWS.key(row)).await?;
            }
            tx.put(ROWS.key(0), &1);
        }
        _ => unreachable!("{case}"),
    }
    Ok(false)
}

#[tokio::test]
async fn no_result_depends_on_a_stale_view() {
    let cluster = start(3, || empty_app().index(BY_NUMBER), &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let reads = ["get", "list", "count", "index", "range delete"];
    let endings = ["write", "error", "panic", "invalid write", "refused write", "too many reads"];
    for (seat, case) in (0..).zip(reads.into_iter().chain(endings)) {
        let runs = &AtomicU32::new(0);
        let store = cluster.store(follower);
        let write =
            async { cluster.store(leader).put(SEATS.key(seat), &Seat { number: seat }).await };
        let read = store.transact(async |tx| {
            runs.fetch_add(1, Ordering::Relaxed);
            sees_seat(tx, case, seat).await
        });
        let result = on_stale_follower(&cluster, follower, write, read).await;
        assert!(result.unwrap_or_else(|error| panic!("{case}: {error}")), "{case}");
        assert!(runs.load(Ordering::Relaxed) <= 2, "{case}");
    }
    assert_eq!(cluster.store(leader).list(ROWS).count().await.unwrap(), 0);

    let store = cluster.store(follower);
    let panicked = store.transact(async |tx| sees_seat(tx, "panic", 99).await);
    AssertUnwindSafe(panicked).catch_unwind().await.unwrap_err();
}

#[tokio::test]
async fn constant_writes_do_not_starve_a_reader() {
    let cluster = start(1, empty_app, &[]).await;
    let store = &cluster.store(0);
    for (reader, runs_max) in [(store.clone(), 2), (store.current(), 1)] {
        let runs = &AtomicU32::new(0);
        let before = store.add(STOCK, 1).await.unwrap();
        let read = reader.transact(async |tx| {
            runs.fetch_add(1, Ordering::Relaxed);
            let writer = store.clone();
            tokio::spawn(async move { writer.add(STOCK, 1).await }).await.unwrap()?;
            tx.get(STOCK).await
        });
        assert!(read.await.unwrap() >= Some(before));
        assert!(runs.load(Ordering::Relaxed) <= runs_max);
    }
}

#[tokio::test]
async fn a_stale_node_replays_a_request() {
    let cluster = start(3, serving(Router::new().route("/", post(buy))), &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    // On the stale view, the closure fails in the first round, and succeeds in the second.
    for (key, stale_stock) in [("a", 0), ("b", 5)] {
        let store = cluster.store(leader);
        store.put(STOCK, &stale_stock).await.unwrap();
        let send = async |node| {
            client(&cluster, node).send("POST /", &[("idempotency-key", key)], "").await
        };
        let first = async {
            store.put(STOCK, &1).await.unwrap();
            assert_eq!(send(leader).await.text(), "0");
        };
        let second = on_stale_follower(&cluster, follower, first, send(follower)).await;
        assert_eq!((&*second.text(), second.header("hearth-idempotent-replay")), ("0", "true"));
    }
}

#[tokio::test]
async fn a_stale_node_refuses_a_revoked_token() {
    let (sender, mut stores) = mpsc::unbounded_channel();
    let export = move |store: Store| async move { sender.send(store).unwrap() };
    let router = Router::new().route("/", get(export).route_layer(Role::Write));
    let cluster = start(3, serving(router), &[TOKENS]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let admin = api(&cluster, leader).with_token(Some(&token("3")));
    for name in ["reads", "writes"] {
        let user = admin.create_token(json!({"name": name, "role": "write"})).await;
        client(&cluster, follower).with_token(user.token()).request_ok("GET /", "").await.unwrap();
        let store = stores.recv().await.unwrap();
        let revoke = async { admin.send_ok(&format!("DELETE /v1/tokens/{name}"), "").await };
        let transaction = store.transact(async |tx| {
            if name == "writes" {
                tx.put(STOCK, &1);
            }
            tx.get(STOCK).await
        });
        let error = on_stale_follower(&cluster, follower, revoke, transaction).await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthenticated, "{name}: {error}");
    }
}

#[tokio::test]
async fn a_transaction_that_writes_needs_no_read_index() {
    const ROUNDS: u64 = 50;
    let cluster = start(2, serving(Router::new().route("/", post(buy))), &[]).await;
    let follower = 1 - cluster.leader().await.unwrap();
    let store = cluster.store(follower);
    let client = client(&cluster, follower);
    let transactions = async {
        for round in 0..ROUNDS {
            store.update(STOCK, |stock| Ok(stock.unwrap_or(0) + 1)).await.unwrap();
            let reply = client.send("POST /", &[("idempotency-key", &round.to_string())], "").await;
            assert_eq!(reply.text(), "0");
        }
    };
    let (asked, background) = read_indexes(&cluster, follower, transactions).await;
    // The node also asks whenever it lags.
    assert!(asked < ROUNDS + background, "{asked} read indexes for {} transactions", 2 * ROUNDS);
}

#[tokio::test]
async fn a_get_request_asks_the_leader_before_its_closure_has_ended() {
    const ROUNDS: u64 = 50;
    let read = async |store: Store| -> Result<String> {
        Ok(store.transact(async |tx| tx.get(STOCK).await).await?.unwrap_or(0).to_string())
    };
    // A commit needs no read index, so only one that was requested in advance shows.
    let write = async |store: Store| -> Result<()> {
        let transaction = store.transact(async |tx| {
            tx.put(ROWS.key(0), &0);
            Ok(())
        });
        transaction.await
    };
    let router = Router::new().route("/stock", get(read)).route("/row", get(write).post(write));
    let cluster = start(3, serving(router), &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let reader = client(&cluster, follower);
    for stock in 1..=3 {
        let write = async { cluster.store(leader).put(STOCK, &stock).await.unwrap() };
        let read = reader.send("GET /stock", &[], "");
        assert_eq!(
            on_stale_follower(&cluster, follower, write, read).await.text(),
            stock.to_string()
        );
    }

    let writer = client(&cluster, leader);
    let send = async |request| {
        for _ in 0..ROUNDS {
            writer.send_ok(request, "").await;
        }
    };
    let (asked, _) = read_indexes(&cluster, leader, send("GET /row")).await;
    assert!(asked >= ROUNDS / 2, "{asked} read indexes");
    let (asked, background) = read_indexes(&cluster, leader, send("POST /row")).await;
    assert!(asked < ROUNDS / 2 + background, "{asked} read indexes");
}

/// Decodes only zero.
#[derive(Serialize, Deserialize)]
#[serde(from = "i64")]
struct Zero(i64);

impl From<i64> for Zero {
    fn from(number: i64) -> Self {
        assert_eq!(number, 0);
        Self(number)
    }
}

#[tokio::test]
async fn a_read_that_fails_on_a_stale_view_is_repeated() {
    let cluster = start(3, empty_app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let writer = cluster.store(leader);
    let reader = cluster.store(follower);

    writer.put(STOCK, &1).await.unwrap();
    let read = reader.transact(async |tx| tx.get(Key::<Zero>::new("app/stock")).await);
    on_stale_follower(&cluster, follower, writer.put(STOCK, &0).into_future(), read).await.unwrap();

    // The closure acts on an error, which no read set records.
    let create = async {
        let admin = api(&cluster, leader);
        admin.send_ok("PUT /v1/indexes/seats%2F:unique:number", "").await;
        wait_until("the index is ready", async || writer.list(BY_NUMBER).await.is_ok()).await;
    };
    let write = reader.transact(async |tx| -> Result<_> {
        let has_index = tx.list(BY_NUMBER).await.is_ok();
        tx.put(ROWS.key(0), &i64::from(has_index));
        Ok(has_index)
    });
    assert!(on_stale_follower(&cluster, follower, create, write).await.unwrap());
}

#[tokio::test]
async fn a_full_store_does_not_refuse_a_write_that_is_no_longer_needed() {
    let cluster = start(3, empty_app, &["--storage-memory-bytes-max=1MiB"]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let writer = cluster.store(leader);
    let reader = cluster.store(follower);
    // It is filled beforehand, so that the follower is not stale for long.
    writer.put(STOCK, &0).await.unwrap();
    let mut rows = 0..0;
    loop {
        rows = rows.end..rows.end + 100;
        if let Err(error) = fill(&writer, &ROWS, rows.clone()).await {
            assert_eq!(error.code(), Code::StorageFull, "{error}");
            break;
        }
    }
    let create_once = reader.transact(async |tx| -> Result<_> {
        let stock = tx.get(STOCK).await?;
        if stock == Some(0) {
            rows.clone().for_each(|row| _ = tx.put(ROWS.key(row), &0));
        }
        Ok(stock)
    });
    let write = writer.put(STOCK, &1).into_future();
    assert_eq!(on_stale_follower(&cluster, follower, write, create_once).await.unwrap(), Some(1));
}
