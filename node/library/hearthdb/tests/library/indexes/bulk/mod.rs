//! `List::for_each` and `List::delete`.

mod jobs;
mod retries;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use hearth::{
    App, Code, Error, Event, Index, Job, Key, Outcome, Queue, Result, Store, Table, Transaction,
};
use serde::{Deserialize, Serialize};

use super::{BY_BUYER, BY_CODE, TICKETS, app, bought, coded, fill, on_both};
use crate::backends::{assert_fails, remote, write};
use crate::{empty_app, start, wait_until};

const COPIES: Table<String, (u64, u64)> = Table::new("copies/");

#[tokio::test]
async fn the_options_of_the_list_select_the_rows() {
    on_both(async |store| {
        fill(store, 1200).await?;
        let newest = store.list(BY_CODE).reverse().offset(1).limit(60);
        let visited = newest.for_each(async |_tx, id, ticket| {
            ticket.seat = id.cast_signed();
            Ok(())
        });
        assert_eq!(visited.await?, 60);
        let mut tickets = store.list(TICKETS).await?;
        tickets.retain(|ticket| ticket.value.seat > 0);
        assert!(tickets.iter().map(|ticket| ticket.value.seat).eq(1139..1199));

        assert_eq!(store.list(BY_CODE).range("0100"..).delete().await?, 1100);
        // Neither the name nor the value has the table's type.
        store.put(Table::<u8>::new("tickets/").key("x"), &1).await?;
        assert_eq!(store.list(TICKETS).after(9).delete().await?, 91);
        assert_eq!(store.list(TICKETS).count().await?, 10);
        assert_eq!(store.list(TICKETS).after(9).delete().await?, 0);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn only_the_rows_that_were_and_stay_in_the_range_are_visited() {
    on_both(async |store| {
        write(store, |tx| (0..120).for_each(|id| _ = tx.put(TICKETS.key(id), &bought("ann", 0))))
            .await?;
        let visited = store.list(BY_BUYER.within("ann")).for_each(async |tx, id, ticket| {
            ticket.seat += 1;
            if id == 0 {
                for id in [1, 100] {
                    tx.put(TICKETS.key(id), &bought("bob", 0));
                    tx.delete(TICKETS.key(id + 1));
                    tx.put(TICKETS.key(id + 200), &bought("ann", 0));
                }
            }
            Ok(())
        });
        assert_eq!(visited.await?, 116);
        assert_eq!(store.list(BY_BUYER.equal(("ann", 1))).count().await?, 116);
        assert_eq!(store.list(BY_BUYER.equal(("ann", 0))).names().await?, [201, 300]);
        assert_eq!(store.list(BY_BUYER.equal(("bob", 0))).names().await?, [1, 100]);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn pages_shrink_to_fit_and_rewrite_no_unchanged_row() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    fill(&store, 60).await?;
    let before = store.list(TICKETS).await?;
    let text = &"x".repeat(100_000);
    let copied = store.list(TICKETS).for_each(async |tx, id, _ticket| {
        tx.insert(COPIES.key((id, 0)), text);
        Ok(())
    });
    assert_eq!(copied.await?, 60);
    assert_eq!(store.list(COPIES).count().await?, 60);
    assert_eq!(store.list(TICKETS).await?, before);

    let too_large = store.list(TICKETS).for_each(async |tx, id, _ticket| {
        let copies = if id == 55 { 100 } else { 0 };
        (0..copies).for_each(|copy| _ = tx.put(COPIES.key((id, copy)), text));
        Ok(())
    });
    let error = too_large.await.unwrap_err();
    assert_eq!((error.code(), error.rows_done()), (Code::BodyTooLarge, Some(55)));
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Article {
    is_read: bool,
    reads: u64,
    text: String,
}

const ARTICLES: Table<Article, u64> = Table::new("articles/");
const BY_READ: Index<Article, u64, bool> = ARTICLES.index(&["is_read"]);
const TOTAL: Key<i64> = Key::new("total");
const MAIL: Queue<u64> = Queue::new("mail");

/// Adds so many writes to those of a row that 93 rows fill a transaction. Long values would be slower.
fn pad(tx: &Transaction, id: u64) {
    (0..106).for_each(|write| tx.delete(Table::<(), u64>::new("padding/").key(1000 * id + write)));
}

/// Runs a test on 100 articles, in a node and through the remote client.
async fn on_articles(text_bytes: usize, test: impl AsyncFn(&Store) -> Result<()>) {
    let cluster = start(1, || empty_app().index(BY_READ), &[]).await;
    let article = Article { is_read: false, reads: 0, text: "a".repeat(text_bytes) };
    for store in [cluster.store(0), remote(&cluster, 0)] {
        for ids in [0..50, 50..100] {
            let put_all = |tx: &Transaction| {
                ids.clone().for_each(|id| _ = tx.put(ARTICLES.key(id), &article));
                tx.delete(TOTAL);
            };
            write(&store, put_all).await.unwrap();
        }
        test(&store).await.unwrap();
    }
}

#[tokio::test]
async fn a_change_that_fits_is_atomic() {
    on_both(async |store| {
        fill(store, 600).await?;
        // The application's own errors do not make a change large, whatever their codes.
        for code in [Code::NotFound, Code::Overloaded, Code::BodyTooLarge] {
            let visited = store.list(TICKETS).for_each(async |_tx, id, ticket| {
                *ticket = bought("ann", 0);
                if id == 590 { Err(Error::new(code, "no")) } else { Ok(()) }
            });
            let error = visited.await.unwrap_err();
            assert_eq!((error.code(), error.outcome()), (code, Outcome::NotApplied));
            assert_eq!(store.list(BY_BUYER).count().await?, 0);
        }
        let visited = store.list(TICKETS).for_each(async |_tx, _id, ticket| {
            ticket.seat += 1;
            Ok(())
        });
        assert_eq!(visited.await?, 600);
        let tickets = store.list(TICKETS).await?;
        assert!(tickets.iter().all(|it| (it.value.seat, it.revision) == (1, tickets[0].revision)));

        let mut deletes = store.watch(TICKETS).await?;
        assert_eq!(store.list(TICKETS).delete().await?, 600);
        let mut revisions = BTreeSet::new();
        for _ in 0..600 {
            let Some(Event::Delete { revision, .. }) = deletes.try_next().await? else { panic!() };
            revisions.insert(revision);
        }
        assert_eq!(revisions.len(), 1);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn inserts_and_a_busy_row_do_not_starve_an_atomic_change() -> Result<()> {
    let cluster = start(1, records_app, &[]).await;
    let store = cluster.store(0);
    fill_records(&store, 200).await?;
    let is_done = AtomicBool::new(false);
    let write_until_done = async {
        let mut updates = 0;
        while !is_done.load(Ordering::Relaxed) {
            updates += 1;
            let transaction = store.transact(async |tx| -> Result<()> {
                let record = tx.get(RECORDS.key(0)).await?.unwrap();
                tx.put(RECORDS.key(0), &Record { updates, ..record });
                tx.insert(RECORDS.key(1000 + updates), &Record { account: 1, value: 0, updates });
                Ok(())
            });
            transaction.await?;
        }
        Ok::<_, Error>(updates)
    };
    let change = async {
        let visited = tokio::spawn(add(store.clone(), 1)).await.unwrap();
        is_done.store(true, Ordering::Relaxed);
        visited
    };
    let (updates, visited) = tokio::join!(write_until_done, change);
    assert!(visited? >= 200);
    let records = store.list(RECORDS).limit(200).await?;
    assert!(records.iter().all(|record| record.value.value == record.name + 1));
    assert_eq!(records[0].value.updates, updates?);
    Ok(())
}

#[tokio::test]
async fn a_large_change_that_is_not_safe_to_repeat_changes_nothing() {
    on_articles(0, async |store| {
        let before = store.list(ARTICLES).await?;
        let clock = AtomicU64::new(0);
        for (case, effect) in [
            (0, r#"change "articles/00000000000000000000" again"#),
            (1, r#"change "total" again"#),
            (2, "enqueue or cancel a job again"),
            (3, r#"change "copies/"#),
            (4, r#"change "articles/00000000000000000000" again"#),
            (5, r#"change "archive/"#),
            (6, "delete more of"),
            (7, "fail at"),
        ] {
            let visited = store.list(ARTICLES).for_each(async |tx, id, article| {
                pad(tx, id);
                match case {
                    0 => article.reads += 1,
                    1 => tx.add(TOTAL, 1),
                    2 => _ = tx.enqueue(MAIL, &id),
                    3 => _ = tx.insert(COPIES.key((id, u64::from(article.is_read))), "new"),
                    4 => {
                        article.reads += 1;
                        tx.insert(COPIES.key((id, 0)), "receipt");
                    }
                    5 => {
                        let reads = clock.fetch_add(1, Ordering::Relaxed);
                        let copy = Article { is_read: true, reads, text: String::new() };
                        tx.put(Table::<Article, u64>::new("archive/").key(id), &copy);
                    }
                    6 if article.is_read => _ = tx.delete_range(ARTICLES, 99..).await?,
                    _ if article.is_read => return Err(Error::not_found()),
                    _ => {}
                }
                article.is_read = true;
                Ok(())
            });
            let error = visited.await.unwrap_err();
            assert!(error.to_string().contains("job.store().list("), "{error}");
            assert_fails(Err::<(), _>(error), Code::InvalidBody, effect);
        }
        let after = store.list(ARTICLES).await?;
        assert!(before.iter().map(|it| it.revision).eq(after.iter().map(|it| it.revision)));
        assert!(store.get(TOTAL).await?.is_none());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_large_change_may_have_any_effect_on_rows_that_leave_the_list() {
    on_articles(0, async |store| {
        let clock = AtomicU64::new(1);
        let visited = store.list(BY_READ.equal(false)).for_each(async |tx, id, article| {
            pad(tx, id);
            article.is_read = true;
            article.reads = clock.fetch_add(1, Ordering::Relaxed);
            tx.add(TOTAL, 1);
            Ok(())
        });
        assert_eq!(visited.await?, 100);
        assert_eq!(store.get(TOTAL).await?.unwrap().value, 100);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_large_change_commits_only_the_first_run_of_its_check() {
    on_articles(0, async |store| {
        store.put(COPIES.key((7, 9)), "outdated").await?;
        let visited = store.list(ARTICLES).for_each(async |tx, id, article| {
            pad(tx, id);
            if !std::mem::replace(&mut article.is_read, true) {
                tx.add(TOTAL, 1);
            }
            tx.delete_range(COPIES.within(id), ..).await?;
            tx.put(COPIES.key((id, 0)), "copy");
            Ok(())
        });
        assert_eq!(visited.await?, 100);
        assert_eq!(store.get(TOTAL).await?.unwrap().value, 100);
        assert_eq!(store.list(COPIES).delete().await?, 100);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn the_clock_does_not_decide_whether_a_change_is_safe_to_repeat() -> Result<()> {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let article = Article { is_read: false, reads: 0, text: String::new() };
    write(&store, |tx| (0..100).for_each(|id| _ = tx.put(ARTICLES.key(id), &article))).await?;
    let now = || UNIX_EPOCH.elapsed().unwrap();

    let refused = store.list(ARTICLES).for_each(async |tx, id, article| {
        pad(tx, id);
        article.reads = now().as_millis().try_into().unwrap();
        Ok(())
    });
    assert_fails(refused.await, Code::InvalidBody, "not safe to repeat");

    let has_waited = AtomicBool::new(false);
    let visited = store.list(ARTICLES).for_each(async |tx, id, article| {
        pad(tx, id);
        // A new second begins between the two runs of the last page.
        if id == 99 && article.reads > 0 && !has_waited.swap(true, Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        article.reads = now().as_secs();
        Ok(())
    });
    assert_eq!(visited.await?, 100);
    assert!(has_waited.into_inner());
    assert!(store.list(ARTICLES).await?.iter().all(|article| article.value.reads > 0));
    Ok(())
}

#[tokio::test]
async fn an_error_says_how_far_it_got() {
    on_articles(0, async |store| {
        let visited = store.list(ARTICLES).for_each(async |tx, id, article| {
            pad(tx, id);
            article.is_read = true;
            if id == 99 { Err(Error::not_found()) } else { Ok(()) }
        });
        let error = visited.await.unwrap_err();
        assert_eq!((error.code(), error.outcome()), (Code::NotFound, Outcome::Unknown));
        let rows = store.list(BY_READ.equal(true)).count().await?;
        assert_eq!(error.rows_done(), Some(rows));
        assert!(error.to_string().contains(&format!("after {rows} committed rows")), "{error}");
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: needs more text than a transaction holds"]
async fn a_page_of_long_articles_can_be_marked_as_read() {
    on_articles(45_000, async |store| {
        let visited = store.list(ARTICLES).among(0..100).for_each(async |_tx, _id, article| {
            article.is_read = true;
            Ok(())
        });
        assert_eq!(visited.await?, 100);
        assert_eq!(store.list(BY_READ.equal(true)).count().await?, 100);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn among_selects_the_rows_of_the_list_that_it_names() {
    on_articles(0, async |store| {
        let ids = Vec::from_iter((1..110).chain([5, 5]));
        let visited = store.list(ARTICLES).among(&ids).for_each(async |_tx, _id, article| {
            article.is_read = true;
            Ok(())
        });
        assert_eq!(visited.await?, 99);
        assert_eq!(store.list(BY_READ.equal(false)).names().await?, [0]);

        assert_eq!(store.list(BY_READ.equal(true)).among([0, 1, 2]).delete().await?, 2);
        assert_eq!(store.list(ARTICLES).range(4..).among([3, 4]).delete().await?, 1);
        assert_eq!(store.list(ARTICLES).among(0..0).delete().await?, 0);
        let limited = store.list(ARTICLES).limit(1).among([0]).delete().await;
        assert_fails(limited, Code::InvalidParameter, "cannot be combined");
        assert_eq!(store.list(ARTICLES).limit(3).names().await?, [0, 3, 5]);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn misuse_changes_nothing() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    fill(&store, 1).await?;
    let nested = store.transact(async |_tx| store.list(TICKETS).delete().await);
    assert!(nested.await.unwrap_err().to_string().contains("within the closure of a transaction"));
    let twice = store.list(TICKETS).for_each(async |tx, id, ticket| {
        ticket.seat = 1;
        tx.delete(TICKETS.key(id));
        Ok(())
    });
    assert!(twice.await.unwrap_err().to_string().contains("Do only one of these"));
    assert_eq!(store.get(TICKETS.key(0)).await?.unwrap().value, coded("0000"));
    Ok(())
}

#[derive(Serialize, Deserialize)]
struct Record {
    account: u64,
    value: u64,
    /// The number of updates beside `for_each`.
    updates: u64,
}

const ACCOUNTS: Table<(), u64> = Table::new("accounts/");
const RECORDS: Table<Record, u64> = Table::new("records/");
const BY_ACCOUNT: Index<Record, u64, (u64, u64)> = RECORDS.index(&["account", "value"]);
const PURGE: Queue<u64> = Queue::new("purge");
const ADD: Queue<u64> = Queue::new("add").timeout(Duration::from_secs(3600));

fn records_app() -> App {
    empty_app().index(BY_ACCOUNT).worker(PURGE, 1, purge).worker(ADD, 1, add_in_job)
}

async fn add_in_job(job: Job, by: u64) -> Result<()> {
    let records = job.store().list(BY_ACCOUNT.within(1)).once("add");
    let visited = records.for_each(async |_tx, _id, record| {
        record.value += by;
        Ok(())
    });
    visited.await.map(drop)
}

async fn purge(job: Job, account: u64) -> Result<()> {
    job.store().list(BY_ACCOUNT.within(account)).delete().await?;
    Ok(())
}

/// Creates records of the account 1, whose values are their names.
async fn fill_records(store: &Store, count: u64) -> Result<()> {
    for ids in Vec::from_iter(0..count).chunks(1000) {
        let record = |value| Record { account: 1, value, updates: 0 };
        write(store, |tx| ids.iter().for_each(|id| _ = tx.put(RECORDS.key(id), &record(*id))))
            .await?;
    }
    Ok(())
}

/// Also shows that the future can be spawned, although its closure borrows.
async fn add(store: Store, by: u64) -> Result<u64> {
    let by = &by;
    let records = store.list(BY_ACCOUNT.within(1));
    records
        .for_each(async |_tx, _id, record| {
            record.value += by;
            Ok(())
        })
        .await
}

#[tokio::test]
#[ignore = "slow: needs 36,000 rows"]
async fn changes_span_many_transactions() -> Result<()> {
    each_value_grows_once_beside_concurrent_updates::<11_000>().await?;
    a_job_deletes_a_large_account_through_a_leader_kill::<25_000>().await
}

#[tokio::test]
#[ignore = "soak: needs 250,000 rows"]
async fn soak_changes_span_many_transactions() -> Result<()> {
    each_value_grows_once_beside_concurrent_updates::<50_000>().await?;
    a_job_deletes_a_large_account_through_a_leader_kill::<200_000>().await
}

async fn each_value_grows_once_beside_concurrent_updates<const ROWS: u64>() -> Result<()> {
    let cluster = start(3, records_app, &[]).await;
    fill_records(&cluster.store(0), ROWS).await?;
    write(&cluster.store(0), |tx| _ = tx.enqueue(ADD, &1)).await?;
    let jobs = Table::<()>::new("hearth/queues/add/");
    // Each update moves its row ahead in the index. They are dense, so that some meet a page.
    let update_until_done = async |node: usize| -> Result<u64> {
        let mut updates = 0;
        while cluster.store(node).list(&jobs).count().await? > 0 {
            let key = RECORDS.key((updates * 37 + node as u64) % ROWS);
            cluster
                .store(node)
                .update(key, |record| {
                    let record = record.ok_or_else(Error::not_found)?;
                    Ok(Record { value: record.value + ROWS, updates: record.updates + 1, ..record })
                })
                .await?;
            updates += 1;
        }
        Ok(updates)
    };
    let updates: u64 =
        join_all((0..3).map(update_until_done)).await.into_iter().sum::<Result<_>>()?;
    let records = cluster.store(0).list(RECORDS).await?;
    for record in &records {
        assert_eq!(record.value.value, record.name + 1 + ROWS * record.value.updates);
    }
    assert_eq!(records.iter().map(|record| record.value.updates).sum::<u64>(), updates);
    Ok(())
}

async fn a_job_deletes_a_large_account_through_a_leader_kill<const ROWS: u64>() -> Result<()> {
    let mut cluster = start(3, records_app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let store = cluster.store((leader + 1) % 3);
    write(&store, |tx| (1..=2).for_each(|account| _ = tx.put(ACCOUNTS.key(account), &()))).await?;
    fill_records(&store, ROWS).await?;

    let is_done = AtomicBool::new(false);
    let insert_until_done = async |account: u64| -> Result<u64> {
        let mut inserted = 0;
        while !is_done.load(Ordering::Relaxed) {
            let insert = store.transact(async |tx| -> Result<_> {
                let exists = tx.get(ACCOUNTS.key(account)).await?.is_some();
                if exists {
                    let record = Record { account, value: inserted, updates: 0 };
                    tx.insert(RECORDS.key(ROWS + 2 * inserted + account), &record);
                }
                Ok(u64::from(exists))
            });
            inserted += insert.await?;
        }
        Ok(inserted)
    };
    let count = async || store.list(BY_ACCOUNT.within(1)).count().await.unwrap();
    let delete = async {
        wait_until("a new record", async || count().await > ROWS).await;
        let close = write(&store, |tx| {
            tx.delete(ACCOUNTS.key(1));
            _ = tx.enqueue(PURGE, &1);
        });
        close.await.unwrap();
        wait_until("the first pages", async || count().await < ROWS - ROWS / 20).await;
        cluster.kill(leader);
        // The job may have run there, and then waits for a spare voter.
        cluster.restart(leader).await.unwrap();
        loop {
            let left = count().await;
            if left == 0 {
                break;
            }
            wait_until("more pages", async || count().await < left).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (closed, open, ()) = tokio::join!(insert_until_done(1), insert_until_done(2), delete);
    assert!(closed? > 0);
    let open = open?;
    assert_eq!(store.list(BY_ACCOUNT.within(2)).count().await?, open);
    assert_eq!(store.list(RECORDS).count().await?, open);
    Ok(())
}

/// The attempts follow each other closely, so the cluster would never be idle if their own commits counted.
#[tokio::test]
async fn pages_grow_once_the_cluster_is_idle() {
    use hearthdb_store::schema::PageCursor;

    let cluster = start(2, empty_app, &[]).await;
    let store = cluster.store(1 - cluster.leader().await.unwrap()).current();
    let keys = &["a", "b", "c"].map(str::to_owned);
    wait_until("a page has several steps", async || {
        let page = store.transact_page(async |tx| -> Result<_> {
            let mut cursor = PageCursor::new(tx, keys, 1);
            while let Some(key) = cursor.next_key().await? {
                tx.add(Table::<i64>::new("").key(key), 1);
            }
            Ok(cursor.visited())
        });
        page.await.unwrap() == keys.len()
    })
    .await;
}
