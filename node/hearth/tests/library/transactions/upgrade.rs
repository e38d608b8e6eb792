//! Transactions before and after the upgrade from feature level 9.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::process::Command;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use hearth::{App, Code, Key, Node, Queue, Result, Store, Table};
use hearth_client::options::{Options, Token};
use hearth_testing::http::Client;
use tempfile::TempDir;
use tokio::sync::Notify;

use super::{ROWS, fill};
use crate::backends::{assert_fails, write};
use crate::roles::{TOKENS, token};
use crate::{PATIENT, TIMEOUT, config, empty_app, wait_until};

const DATA: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../raft/tests/fixtures/0.4.0/data.tar.gz");
const JOBS: Queue<()> = Queue::new("q");
const COUNTER: Key<i64> = Key::new("upgrade/counter");
const HOUR: Duration = Duration::from_secs(3600);

async fn use_single_keys(store: &Store) -> Result<()> {
    store.put(ROWS.key(0), &0).ttl(HOUR).await?;
    store.put(ROWS.key(1), &0).ttl(HOUR).await?;
    let increments = (0..8).map(|_| {
        store.transact(async |tx| -> Result<_> {
            let next = tx.get(ROWS.key(0)).await?.unwrap() + 1;
            (0..3_u64).for_each(|row| tx.put(ROWS.key(row), &next).keep_ttl());
            Ok(())
        })
    });
    try_join_all(increments).await?;
    let entries = store.transact(async |tx| tx.list(ROWS).await).await?;
    let rows = entries.iter().map(|it| (it.value, it.expires_in.map(|ttl| ttl > HOUR / 2)));
    assert_eq!(Vec::from_iter(rows), [(8, Some(true)), (8, Some(true)), (8, None)]);
    Ok(())
}

async fn use_ranges(store: &Store) -> [Result<u64>; 2] {
    let counted = store.transact(async |tx| {
        tx.put(ROWS.key(3), &0);
        tx.list(ROWS).count().await
    });
    [counted.await, store.transact(async |tx| tx.delete_range(ROWS, 2..).await).await]
}

/// Starts a node on data of 0.4.0. Returns a client of its API, and a local and a remote store.
async fn start_at_level_9(app: App) -> (TempDir, Node, Client, [Store; 2]) {
    let (directory, any_port) = (tempfile::tempdir().unwrap(), ([127, 0, 0, 1], 0));
    let unpacked = Command::new("tar").args(["-xzof", DATA]).current_dir(&directory).status();
    assert!(unpacked.unwrap().success());
    let config = config(PATIENT.into_iter().chain([TOKENS])).name("n1").data_dir(&directory);
    let node = app.start(config.http_listen(any_port).peer_listen(any_port)).await.unwrap();
    let admin = Client::new(node.http_address()).patient().with_token(Some(&token("3")));
    let token = admin.token().map(Token::new);
    let options = Options { request_timeout: TIMEOUT, token, ..Options::default() };
    let remote = hearth_client::client::Client::new(vec![node.http_address().into()], options);
    let stores = [node.store(), remote.unwrap().store()];
    (directory, node, admin, stores)
}

async fn upgrade(admin: &Client) {
    // The node may still be committing its new address.
    let upgrade =
        async || admin.status("POST /v1/cluster/upgrade?accept=no-downgrade").await == 200;
    wait_until("the level is raised", upgrade).await;
}

#[tokio::test]
async fn only_ranges_and_workers_need_the_upgrade() {
    let app = empty_app().worker(JOBS, 1, async |_, ()| Result::<()>::Ok(()));
    let (_directory, node, admin, stores) = start_at_level_9(app).await;
    node.ready().await.unwrap();
    // The client needs a condition for each of these keys.
    let too_large = stores[1].transact(async |tx| {
        (0..1000_u64).for_each(|row| tx.put(ROWS.key(row), &0).keep_ttl());
        tx.get(COUNTER).await
    });
    assert_fails(too_large.await, Code::InvalidBody, "hearth cluster upgrade --commit");
    let jobs = async || stores[0].list(Table::<()>::new("hearth/queues/")).count().await.unwrap();
    write(&stores[0], |tx| _ = tx.enqueue(JOBS, &())).await.unwrap();

    for store in &stores {
        use_single_keys(store).await.unwrap();
        for result in use_ranges(store).await {
            assert_fails(result, Code::InvalidBody, "hearth cluster upgrade --commit");
        }
        assert_eq!(store.list(ROWS).names().await.unwrap(), [0, 1, 2]);
    }
    assert_eq!(jobs().await, 1);
    let (is_upgraded, sum) = (Cell::new(false), Cell::new(0));
    let count = async |store: &Store| {
        while !is_upgraded.get() {
            store.update(COUNTER, |it| Ok(it.unwrap() + 1)).await.unwrap();
            sum.update(|sum| sum + 1);
        }
    };
    stores[0].put(COUNTER, &0).ttl(HOUR).await.unwrap();
    tokio::join!(join_all(stores.iter().cycle().take(8).map(count)), async {
        wait_until("the writers make progress", async || sum.get() >= 16).await;
        upgrade(&admin).await;
        is_upgraded.set(true);
    });
    assert_eq!(stores[0].get(COUNTER).await.unwrap().unwrap().value, sum.get());
    for store in &stores {
        use_single_keys(store).await.unwrap();
        assert_eq!(use_ranges(store).await.map(Result::unwrap), [4, 2]);
    }
    wait_until("the job has run", async || jobs().await == 0).await;
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn ranges_in_a_setup_work_or_wait() {
    const COUNTED: Key<u64> = Key::new("counted");

    let app = empty_app().setup(async |_, (), _| pending().await);
    let (_directory, node, admin, [store, _]) = start_at_level_9(app).await;
    fill(&store, &ROWS, 0..3).await.unwrap();
    let counts = RefCell::new(Vec::new());
    let count = store.transact(async |tx| -> Result<_> {
        let count = tx.list(ROWS).count().await?;
        counts.borrow_mut().push(count);
        let (run, other) = (counts.borrow().len(), store.clone());
        let interfere = async move {
            match run {
                1 => other.put(ROWS.key(9), &0).await.map(drop),
                2 => other.delete(ROWS.key(0)).await.map(drop),
                _ => Ok(()),
            }
        };
        tokio::spawn(interfere).await.unwrap()?;
        tx.put(COUNTED, &count);
        Ok(())
    });
    count.await.unwrap();
    assert_eq!(counts.take(), [3, 4, 3]);

    fill(&store, &ROWS, 0..1001).await.unwrap();
    let has_run = Notify::new();
    let delete = store
        .transact(async |tx| tx.delete_range(ROWS, ..).await.inspect(|_| has_run.notify_one()));
    let (deleted, ()) = tokio::join!(delete, async {
        has_run.notified().await;
        upgrade(&admin).await;
    });
    assert_eq!(deleted.unwrap(), 1001);
    node.shutdown().await.unwrap();
}
