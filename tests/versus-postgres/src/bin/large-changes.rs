//! Measures changes of a million rows, and the delay that large transactions cause, on three nodes in
//! this process. It has no counterpart on PostgreSQL.

use std::time::{Duration, Instant};

use hearth::testing::Cluster;
use hearth::{App, BoxError, Index, Key, Result, Store, Table};
use serde::{Deserialize, Serialize};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Serialize, Deserialize)]
struct Record {
    account: u64,
    text: String,
}

const RECORDS: Table<Record, u64> = Table::new("records/");
const BY_ACCOUNT: Index<Record, u64, u64> = RECORDS.index(&["account"]);
const SMALL: Key<u64> = Key::new("small");

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let cluster = Cluster::start(3, || App::new("bench", "0").index(BY_ACCOUNT)).await?;
    let store = cluster.store(cluster.leader().await?);

    let started = Instant::now();
    for first in (0..1_000_000).step_by(1000) {
        insert(&store, first, 1000, 50).await?;
    }
    println!("inserted a million rows in {:.1?}", started.elapsed());
    let started = Instant::now();
    let rows = store.list(BY_ACCOUNT.equal(1)).delete().await?;
    println!("deleted {rows} rows through the index in {:.1?}", started.elapsed());

    for (rows, text_bytes) in [(1, 20), (1000, 20), (10_000, 20), (10_000, 330)] {
        let mut delays = Vec::new();
        for _ in 0..9 {
            delays.push(longest_put(&store, insert(&store, 0, rows, text_bytes)).await?);
            store.list(RECORDS).delete().await?;
        }
        delays.sort();
        let (median, max) = (delays[4], delays[8]);
        println!(
            "{rows} inserts of {text_bytes} bytes: a put waits {median:.0?}, at most {max:.0?}"
        );
    }

    // The last has one row too many for a transaction, and so runs in pages.
    for (rows, text_bytes) in [(1000, 20), (10_000, 20), (10_000, 300), (10_001, 20)] {
        let mut update_delays = Vec::new();
        let mut delete_delays = Vec::new();
        for _ in 0..9 {
            insert(&store, 0, rows - 1, text_bytes).await?;
            insert(&store, rows - 1, 1, text_bytes).await?;
            update_delays.push(longest_put(&store, move_to_other_account(&store)).await?);
            let delete = async { store.list(RECORDS).delete().await.map(drop) };
            delete_delays.push(longest_put(&store, delete).await?);
        }
        for (call, mut delays) in [("for_each", update_delays), ("delete", delete_delays)] {
            delays.sort();
            let (median, max) = (delays[4], delays[8]);
            println!(
                "{call} of {rows} rows of {text_bytes} bytes: a put waits {median:.0?}, at most {max:.0?}"
            );
        }
    }
    Ok(())
}

/// Changes the indexed field of every row.
async fn move_to_other_account(store: &Store) -> Result<()> {
    let visited = store.list(RECORDS).for_each(async |_tx, _id, record| {
        record.account = 2;
        Ok(())
    });
    visited.await.map(drop)
}

/// Inserts rows in one transaction.
async fn insert(store: &Store, first: u64, rows: u64, text_bytes: usize) -> Result<()> {
    let record = Record { account: 1, text: "x".repeat(text_bytes) };
    let transaction = store.transact(async |tx| {
        (first..first + rows).for_each(|id| _ = tx.insert(RECORDS.key(id), &record));
        Ok(())
    });
    transaction.await
}

/// Returns the duration of the slowest of the consecutive puts that run beside `work`.
async fn longest_put(store: &Store, work: impl Future<Output = Result<()>>) -> Result<Duration> {
    let (running, mut finished) = tokio::sync::oneshot::channel::<()>();
    let store = store.clone();
    let puts = tokio::spawn(async move {
        let mut longest = Duration::ZERO;
        loop {
            let started = Instant::now();
            store.put(SMALL, &0).await?;
            longest = longest.max(started.elapsed());
            if finished.try_recv().is_ok() {
                return Ok(longest);
            }
        }
    });
    work.await?;
    // The task has ended only if a put has failed, which it reports.
    _ = running.send(());
    puts.await.map_err(hearth::Error::internal)?
}
