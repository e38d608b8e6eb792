//! Reads between writes, and pages, on a snapshot that counts the rows that it serves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_api::cluster::ClusterClock;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::Transaction;
use super::positions::{PARSED_ROWS, index_position};
use crate::backend::{
    self, Attempt, Catalog, Commit, CommitOutcome, Page, PageRequest, Projection, UnnamedEntry,
};
use crate::bulk::pages::PageCursor;
use crate::{Entry, Error, Index, Result, Table};

#[derive(Serialize, Deserialize)]
struct Row {
    rank: u64,
}

const ROWS: Table<Row, u64> = Table::new("rows/");
const BY_RANK: Index<Row, u64, u64> = ROWS.index(&["rank"]);

struct CountingAttempt {
    rows: BTreeMap<String, Bytes>,
    by_rank: BTreeMap<String, Bytes>,
    /// The number of requests, and of the rows in their results.
    work: Arc<AtomicUsize>,
    is_idle: bool,
}

impl Attempt for CountingAttempt {
    fn lowers_every_letter<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(std::future::ready(Ok(true)))
    }

    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<UnnamedEntry>>> {
        self.work.fetch_add(1, Ordering::Relaxed);
        let entry = self.rows.get(key).map(|json| backend::entry((), json.clone(), 1, None));
        Box::pin(async { Ok(entry) })
    }

    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>> {
        let rows = if request.range.index.is_some() { &self.by_rank } else { &self.rows };
        let mut rows = Vec::from_iter(rows.range(request.remaining_range().bounds()));
        if request.is_reverse {
            rows.reverse();
        }
        let count = rows.len() as u64;
        let limit = if request.projection == Projection::Count { 0 } else { request.limit };
        let rows = rows.into_iter().skip(request.offset.try_into().unwrap()).take(limit.into());
        let entries = rows.map(|(name, json)| backend::entry(name.clone(), json.clone(), 1, None));
        let entries = Vec::from_iter(entries);
        self.work.fetch_add(1 + entries.len(), Ordering::Relaxed);
        let has_more = request.offset + u64::from(limit) < count;
        Box::pin(async move { Ok(Page { revision: 1, entries, has_more, count }) })
    }

    fn catalog(&self) -> BoxFuture<'_, Result<Option<Arc<Catalog>>>> {
        Box::pin(async { Ok(None) })
    }

    fn cached_catalog(&self) -> Option<Arc<Catalog>> {
        None
    }

    fn is_cluster_idle(&self) -> bool {
        self.is_idle
    }

    fn is_speculative(&self) -> bool {
        false
    }

    fn cluster_clock(&self) -> BoxFuture<'_, Result<ClusterClock>> {
        Box::pin(async { Err(Error::internal("these tests have no clock")) })
    }

    fn commit(self: Box<Self>, _: Commit) -> BoxFuture<'static, Result<CommitOutcome>> {
        Box::pin(async { Err(Error::internal("these tests do not commit")) })
    }
}

/// Returns a transaction on `rows` rows whose ranks are their names, and the count of its work.
fn begin(rows: u64) -> (Transaction, Arc<AtomicUsize>) {
    begin_on(rows, false)
}

fn begin_on(rows: u64, is_idle: bool) -> (Transaction, Arc<AtomicUsize>) {
    let index = BY_RANK.declaration().unwrap().definition;
    let row = |id| (ROWS.key(id).as_str().to_owned(), Bytes::from(format!(r#"{{"rank":{id}}}"#)));
    let rows = BTreeMap::from_iter((0..rows).map(row));
    let by_rank = rows
        .iter()
        .map(|(key, json)| (index_position(&index, key, json).unwrap().unwrap(), json.clone()))
        .collect();
    let work = Arc::<AtomicUsize>::default();
    let attempt = CountingAttempt { rows, by_rank, work: Arc::clone(&work), is_idle };
    (Transaction::new(Box::new(attempt)), work)
}

/// Runs `step` for each of 500 rows, and checks that the work of each is bounded.
async fn assert_linear(name: &str, step: impl AsyncFn(&Transaction, u64) -> Result<()>) {
    let (tx, work) = begin(500);
    PARSED_ROWS.set(0);
    for number in 0..500 {
        step(&tx, number).await.unwrap();
    }
    let work = work.load(Ordering::Relaxed) + PARSED_ROWS.get();
    assert!(work <= 500 * 10, "{name}: {work}");
}

#[tokio::test]
async fn reads_between_writes_take_linear_work() {
    assert_linear("take the first", async |tx, number| {
        assert_eq!(tx.list(ROWS).limit(1).names().await?, [number]);
        tx.delete(ROWS.key(number));
        Ok(())
    })
    .await;
    assert_linear("take the last by a range", async |tx, number| {
        assert_eq!(tx.list(ROWS).reverse().limit(1).names().await?, [499 - number]);
        let last = 499 - number;
        tx.delete_range(ROWS, last..=last).await.map(drop)
    })
    .await;
    assert_linear("take the second", async |tx, number| {
        let names = tx.list(ROWS).limit(2).names().await?;
        assert_eq!(names.get(1), (number < 499).then_some(&(number + 1)));
        tx.delete(ROWS.key(number + 1));
        Ok(())
    })
    .await;
    assert_linear("move the first of an index to its end", async |tx, number| {
        assert_eq!(tx.list(BY_RANK).first().await?.map(|entry| entry.name), Some(number));
        tx.put(ROWS.key(number), &Row { rank: 1000 + number });
        Ok(())
    })
    .await;
    assert_linear("add what an index lacks", async |tx, number| {
        assert!(tx.list(BY_RANK.equal(1000 + number)).first().await?.is_none());
        tx.put(ROWS.key(1000 + number), &Row { rank: 1000 + number });
        Ok(())
    })
    .await;
    assert_linear("count", async |tx, number| {
        assert_eq!(tx.list(ROWS).count().await?, 500 + number);
        assert_eq!(tx.list(BY_RANK).count().await?, 500 + number);
        tx.insert(ROWS.key(1000 + number), &Row { rank: number });
        Ok(())
    })
    .await;
}

/// Compares random reads with a map from names to ranks. The writes come in runs, so that lists skip some.
async fn check_random_steps(seed: u64) -> Result<()> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let (tx, _) = begin(150);
    let mut model = BTreeMap::from_iter((0..150_u64).map(|id| (id, id)));
    for _ in 0..25 {
        let first = rng.random_range(0..160_u64);
        let written = first..first + rng.random_range(1..30_u64);
        let mut stream = tx.list(BY_RANK).stream();
        let mut earlier = Vec::from_iter(model.iter().map(|(id, rank)| (*rank, *id)));
        earlier.sort_unstable();
        match rng.random_range(0..8) {
            0 => {
                let deleted = model.extract_if(written.clone(), |_, _| true).count();
                assert_eq!(tx.delete_range(ROWS, written).await?, deleted as u64);
            }
            1..5 => written.for_each(|id| {
                tx.delete(ROWS.key(id));
                model.remove(&id);
            }),
            _ => written.for_each(|id| {
                let rank = rng.random_range(0..200);
                tx.put(ROWS.key(id), &Row { rank });
                model.insert(id, rank);
            }),
        }
        let streamed: Vec<_> = stream.by_ref().take(40).try_collect().await?;
        earlier.truncate(40);
        assert_eq!(ranks_and_names(streamed), earlier);
        for _ in 0..3 {
            check_random_read(rng, &tx, &model).await?;
        }
    }
    Ok(())
}

async fn check_random_read(
    rng: &mut StdRng,
    tx: &Transaction,
    model: &BTreeMap<u64, u64>,
) -> Result<()> {
    let range = match rng.random_bool(0.5) {
        true => 0..1000_u64,
        false => rng.random_range(0..100)..rng.random_range(50..200),
    };
    let is_index = rng.random_bool(0.5);
    let is_reverse = rng.random_bool(0.5);
    let offset = rng.random_range(0..3_usize);
    let limit = [1, 5, 500][rng.random_range(0..3_usize)];
    let order = |(rank, id): &(u64, u64)| (if is_index { *rank } else { *id }, *id);
    let mut expected = Vec::from_iter(model.iter().map(|(id, rank)| (*rank, *id)));
    expected.retain(|row| range.contains(&order(row).0));
    expected.sort_unstable_by_key(order);
    if is_reverse {
        expected.reverse();
    }
    let (count, listed) = if is_index {
        let list = || tx.list(BY_RANK).range(range.clone());
        let page = list().offset(offset).limit(limit);
        (list().count().await?, if is_reverse { page.reverse() } else { page }.await?)
    } else {
        let list = || tx.list(ROWS).range(range.clone());
        let page = list().offset(offset).limit(limit);
        (list().count().await?, if is_reverse { page.reverse() } else { page }.await?)
    };
    assert_eq!(count, expected.len() as u64);
    let expected = Vec::from_iter(expected.into_iter().skip(offset).take(limit));
    assert_eq!(ranks_and_names(listed), expected);
    Ok(())
}

fn ranks_and_names(entries: Vec<Entry<Row, u64>>) -> Vec<(u64, u64)> {
    entries.into_iter().map(|entry| (entry.value.rank, entry.name)).collect()
}

#[tokio::test]
async fn reads_between_runs_of_writes_match_a_model() {
    for seed in 0..20 {
        println!("seed: {seed}");
        check_random_steps(seed).await.unwrap();
    }
}

#[tokio::test]
async fn a_page_has_one_step_unless_the_cluster_is_idle_and_the_steps_are_small_and_quick() {
    let keys = Vec::from_iter((0..100_u64).map(|id| ROWS.key(id).as_str().to_owned()));
    for (is_idle, writes_per_row, value_bytes, time_left_s, expected) in [
        (false, 1, 1, 3600, 10),
        (true, 1, 1, 3600, 100),
        (true, 25, 1, 3600, 40),
        (true, 1, 40_000, 3600, 30),
        (true, 1, 1, 0, 10),
    ] {
        let (tx, work) = begin_on(100, is_idle);
        let mut cursor = PageCursor::new(&tx, &keys, 10);
        cursor.deadline = Some(Instant::now() + Duration::from_secs(time_left_s));
        while let Some(key) = cursor.next_key().await.unwrap() {
            assert!(tx.get_json(key).await.unwrap().is_some());
            for _ in 0..writes_per_row {
                tx.replace(Table::<String>::new("copy/").key(key), &"x".repeat(value_bytes));
            }
        }
        assert_eq!((cursor.visited(), work.load(Ordering::Relaxed)), (expected, expected));
    }
}
