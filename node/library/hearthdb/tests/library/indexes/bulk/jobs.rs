//! `List::for_each` and `List::delete` in jobs whose attempts are interrupted.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::TryStreamExt;
use hearth::request::List;
use hearth::testing::Cluster;
use hearth::{App, Code, Error, Index, Job, Queue, Result, Store, Table};
use hearthdb_store::queue::layout::{JobLocation, JobState};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use super::pad;
use crate::backends::{assert_fails, remote, write};
use crate::{start, wait_until, within_timeout};

#[derive(Serialize, Deserialize)]
struct Account {
    rank: u64,
    cents: u64,
}

const ACCOUNTS: Table<Account, u64> = Table::new("accounts/");
const BY_RANK: Index<Account, u64, u64> = ACCOUNTS.index(&["rank"]);
const RESULTS: Table<u64, u64> = Table::new("results/");
const WORK: Queue<()> = Queue::new("pay").attempts(2).backoff(Duration::ZERO);
const JOB_ROWS: Table<()> = Table::new("hearth/queues/pay/");

/// An ID that no account has.
const NEVER: u64 = u64::MAX;

fn app<F>(
    version: &'static str,
    queue: Queue<()>,
    handler: impl Fn(Job) -> F + Clone + Send + Sync + 'static,
) -> impl Fn() -> App + Send + Sync + 'static
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    move || {
        let handler = handler.clone();
        App::new("test", version).index(BY_RANK).worker(queue, 1, move |job, ()| handler(job))
    }
}

/// Creates accounts, whose ranks are in the opposite order of their IDs, and enqueues the job.
async fn fill_and_enqueue(cluster: &Cluster, accounts: u64) -> Store {
    let store = cluster.store(0);
    let account = |id| Account { rank: accounts - id, cents: 0 };
    for ids in Vec::from_iter(0..accounts).chunks(50) {
        let put_all = write(&store, |tx| {
            ids.iter().for_each(|id| _ = tx.put(ACCOUNTS.key(id), &account(*id)));
        });
        put_all.await.unwrap();
    }
    write(&store, |tx| _ = tx.enqueue(WORK, &())).await.unwrap();
    store
}

/// Adds `cents` to each account, and moves it to the end of the index. With over 93, the call is large.
async fn pay<O>(accounts: List<Account, u64, Store, O>, cents: u64, failing: u64) -> Result<u64> {
    let visited = accounts.for_each(async |tx, id, account| {
        pad(tx, id);
        account.cents += cents;
        account.rank += 1000;
        if id == failing { Err(Error::not_found()) } else { Ok(()) }
    });
    visited.await
}

fn in_first_attempt(job: &Job, id: u64) -> u64 {
    if job.attempt() == 1 { id } else { NEVER }
}

fn fail_first_attempt(job: &Job) -> Result<()> {
    (job.attempt() > 1).ok_or_else(Error::not_found)
}

/// Waits until the job has ended, and returns it with its error if it has failed.
async fn failure(store: &Store) -> Option<(JobLocation, String)> {
    let has_ended = async || {
        let names = store.list(JOB_ROWS).names().await.unwrap();
        names.iter().all(|name| name.starts_with("failed/"))
    };
    wait_until("the job has ended", has_ended).await;
    let failed = store.jobs("pay", JobState::Failed).try_next().await.unwrap();
    failed.map(|(location, row)| (location, row.unwrap().error.unwrap()))
}

/// Asserts the balances, as ranges of IDs with their cents.
async fn assert_cents(store: &Store, expected: &[(Range<u64>, u64)]) {
    let accounts = store.list(ACCOUNTS).await.unwrap();
    let expected = expected.iter().flat_map(|(ids, cents)| ids.clone().map(|id| (id, *cents)));
    let actual = accounts.iter().map(|account| (account.name, account.value.cents));
    assert_eq!(Vec::from_iter(actual), Vec::from_iter(expected));
}

async fn results(store: &Store) -> Vec<u64> {
    store.list(RESULTS).await.unwrap().iter().map(|result| result.value).collect()
}

#[tokio::test]
async fn each_call_continues_where_it_has_stopped() {
    async fn handler(job: Job) -> Result<()> {
        let store = job.store();
        let empty = pay(store.list(BY_RANK).range(1000..), 5000, NEVER).await?;
        let deleted = store.list(ACCOUNTS).reverse().limit(10).delete().await?;
        let small = store.list(ACCOUNTS).among([0, 1]).for_each(async |_tx, _id, account| {
            account.cents += 1000;
            Ok(())
        });
        let small = small.await?;
        let first = pay(store.list(ACCOUNTS), 1, NEVER).await?;
        let second = pay(store.list(ACCOUNTS), 10, in_first_attempt(&job, 110)).await;
        if let Err(error) = &second {
            assert!(error.rows_done() > Some(0));
            store.put(ACCOUNTS.key(120), &Account { rank: 0, cents: 0 }).await?;
        }
        for (index, rows) in (0..).zip([empty, deleted, small, first, second?]) {
            store.put(RESULTS.key(index), &rows).await?;
        }
        Ok(())
    }
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 130).await;
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..2, 1011), (2..120, 11), (120..121, 0)]).await;
    assert_eq!(results(&store).await, [0, 10, 2, 120, 120]);
}

#[tokio::test]
async fn rows_that_move_within_the_index_are_visited_once() {
    async fn handler(job: Job) -> Result<()> {
        let store = job.store();
        let visited = pay(store.list(BY_RANK), 1, in_first_attempt(&job, 125)).await;
        if let Err(error) = &visited {
            assert!(error.rows_done() > Some(0));
            let move_row =
                |account: Option<Account>| Ok(Account { rank: 5000, ..account.unwrap() });
            store.update(ACCOUNTS.key(200), move_row).await?;
        }
        store.put(RESULTS.key(0), &visited?).await.map(drop)
    }
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 250).await;
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..250, 1)]).await;
    assert_eq!(results(&store).await, [250]);
}

#[tokio::test]
async fn an_offset_and_a_limit_select_the_same_rows_in_the_next_attempt() {
    async fn handler(job: Job) -> Result<()> {
        let accounts = job.store().list(BY_RANK).reverse().offset(5).limit(240);
        let failing = in_first_attempt(&job, 125);
        pay(accounts, 1, failing).await.map(drop)
    }
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 250).await;
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..5, 0), (5..245, 1), (245..250, 0)]).await;
}

#[tokio::test]
async fn the_position_survives_a_failure_a_new_release_and_a_retry() {
    let broken = async |job: Job| pay(job.store().list(ACCOUNTS), 1, 110).await.map(drop);
    let mut cluster = start(1, app("1", WORK, broken), &[]).await;
    let store = fill_and_enqueue(&cluster, 120).await;
    let (job, _) = failure(&store).await.unwrap();
    assert_eq!(store.get(ACCOUNTS.key(0)).await.unwrap().unwrap().value.cents, 1);

    async fn corrected(job: Job) -> Result<()> {
        let visited = job.store().list(ACCOUNTS).for_each(async |_tx, _id, account| {
            account.cents += 1;
            Ok(())
        });
        visited.await.map(drop)
    }
    cluster.upgrade(app("2", WORK, corrected)).await.unwrap();
    let store = remote(&cluster, 0);
    assert!(store.retry_job("pay", job).await.unwrap());
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..120, 1)]).await;

    write(&store, |tx| _ = tx.enqueue(WORK, &())).await.unwrap();
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..120, 2)]).await;
}

#[tokio::test]
async fn a_shutdown_between_two_pages_pays_no_account_twice() {
    let is_slow = Arc::new(AtomicBool::new(true));
    let handler = {
        let is_slow = Arc::clone(&is_slow);
        move |job: Job| {
            let is_slow = is_slow.load(Ordering::Relaxed);
            let visited = job.store().list(ACCOUNTS).for_each(async move |tx, id, account| {
                pad(tx, id);
                if is_slow && id == 110 {
                    std::future::pending::<()>().await;
                }
                account.cents += 1;
                Ok(())
            });
            async { visited.await.map(drop) }
        }
    };
    let mut cluster = start(1, app("1", WORK, handler), &["--shutdown-timeout=2s"]).await;
    let store = fill_and_enqueue(&cluster, 120).await;
    let is_paid = async || store.get(ACCOUNTS.key(99)).await.unwrap().unwrap().value.cents == 1;
    wait_until("two pages are committed", is_paid).await;
    is_slow.store(false, Ordering::Relaxed);
    cluster.restart(0).await.unwrap();
    assert_eq!(failure(&cluster.store(0)).await, None);
    assert_cents(&cluster.store(0), &[(0..120, 1)]).await;
}

#[tokio::test]
async fn a_change_that_outlasts_the_timeout_progresses_in_each_attempt() {
    async fn handler(job: Job) -> Result<()> {
        let visited = job.store().list(ACCOUNTS).for_each(async |_tx, _id, account| {
            tokio::time::sleep(Duration::from_millis(5)).await;
            account.cents += 1;
            Ok(())
        });
        visited.await.map(drop)
    }
    let queue = WORK.attempts(100).timeout(Duration::from_secs(2));
    let cluster = start(1, app("1", queue, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 450).await;
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..450, 1)]).await;
}

#[tokio::test]
async fn captured_stores_spawned_tasks_and_concurrent_calls_are_recorded() {
    async fn handler(job: Job, captured: Store) -> Result<()> {
        let failing = in_first_attempt(&job, 110);
        let spawned = tokio::spawn(pay(job.store().current().list(BY_RANK), 1, NEVER));
        let clone = captured.clone();
        let with_clone = async move { pay(clone.list(ACCOUNTS).range(2..4), 1000, NEVER).await };
        tokio::spawn(with_clone).await.unwrap()?;
        let (large, small) = tokio::join!(
            pay(captured.list(ACCOUNTS), 10, failing),
            pay(captured.list(ACCOUNTS).range(..2), 100, NEVER),
        );
        spawned.await.unwrap().and(large).and(small).map(drop)
    }
    let app = || {
        App::new("test", "1").index(BY_RANK).setup(async |app, (), node| {
            let store = node.store();
            Ok(app.worker(WORK, 1, move |job, ()| handler(job, store.clone())))
        })
    };
    let cluster = start(1, app, &[]).await;
    let store = fill_and_enqueue(&cluster, 120).await;
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..2, 111), (2..4, 1011), (4..120, 11)]).await;
}

#[tokio::test]
async fn a_loop_may_omit_the_lists_that_it_has_finished() {
    async fn handler(job: Job) -> Result<()> {
        for rank in u64::from(job.attempt())..=4 {
            let visited = job.store().list(BY_RANK.equal(rank)).for_each(async |_tx, _id, row| {
                row.cents += 1;
                Ok(())
            });
            visited.await?;
            if rank == 2 {
                fail_first_attempt(&job)?;
            }
        }
        Ok(())
    }
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 4).await;
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..4, 1)]).await;
}

/// Asserts that the job is refused for `reason`, after each of two accounts has received `cents`.
async fn assert_refused<F>(
    handler: impl Fn(Job) -> F + Clone + Send + Sync + 'static,
    reason: &str,
    cents: u64,
) where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 2).await;
    let (_, error) = failure(&store).await.unwrap();
    assert!(error.contains(reason), "{error}");
    assert_cents(&store, &[(0..2, cents)]).await;
}

#[tokio::test]
async fn a_call_with_other_bounds_must_be_safe_to_repeat() {
    async fn handler(job: Job) -> Result<()> {
        let accounts = || job.store().list(ACCOUNTS).range(..u64::from(job.attempt()) + 5);
        let reset = accounts().for_each(async |_tx, _id, account| {
            account.rank = 0;
            Ok(())
        });
        assert_eq!(reset.await?, 2);
        pay(accounts(), 1, NEVER).await?;
        fail_first_attempt(&job)
    }
    assert_refused(handler, "with other bounds", 1).await;
}

#[tokio::test]
async fn a_call_does_not_take_the_record_of_one_that_is_omitted() {
    async fn handler(job: Job) -> Result<()> {
        if job.attempt() == 1 {
            pay(job.store().list(ACCOUNTS), 1, NEVER).await?;
            return fail_first_attempt(&job);
        }
        let doubled = job.store().list(ACCOUNTS).for_each(async |_tx, _id, account| {
            account.cents *= 2;
            Ok(())
        });
        doubled.await.map(drop)
    }
    assert_refused(handler, "from another place", 1).await;
}

#[tokio::test]
async fn equal_concurrent_calls_are_not_continued() {
    async fn handler(job: Job) -> Result<()> {
        let accounts = || job.store().list(ACCOUNTS);
        tokio::try_join!(pay(accounts(), 1, NEVER), pay(accounts(), 10, NEVER))?;
        fail_first_attempt(&job)
    }
    assert_refused(handler, "concurrently", 11).await;
}

#[tokio::test]
async fn a_handler_cannot_start_a_failed_call_over() {
    async fn handler(job: Job) -> Result<()> {
        pay(job.store().list(ACCOUNTS), 1, 1).await.unwrap_err();
        pay(job.store().list(ACCOUNTS), 1, NEVER).await.map(drop)
    }
    assert_refused(handler, "Return that error", 0).await;
}

#[tokio::test]
async fn a_call_on_a_remote_store_must_be_safe_to_repeat() {
    static CLIENT: OnceLock<Store> = OnceLock::new();
    let handler = async |_| pay(CLIENT.get().unwrap().list(ACCOUNTS), 1, NEVER).await.map(drop);
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    CLIENT.set(remote(&cluster, 0)).unwrap();
    let store = fill_and_enqueue(&cluster, 2).await;
    assert!(failure(&store).await.unwrap().1.contains("Use `job.store()`"));
    assert_cents(&store, &[(0..2, 0)]).await;
}

#[tokio::test]
async fn only_the_current_attempt_can_commit() {
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let handler = move |job: Job| {
        let (end, ended) = oneshot::channel::<()>();
        drop(sender.send((job, end)));
        async { ended.await.map_err(Error::internal) }
    };
    let cluster = start(1, app("1", WORK.attempts(1), handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 2).await;
    let (stale, end) = within_timeout(attempts.recv()).await.unwrap();
    drop(end);
    let (location, _) = failure(&store).await.unwrap();
    // This attempt has the same number and the same worker.
    store.retry_job("pay", location).await.unwrap();
    let (current, _end) = within_timeout(attempts.recv()).await.unwrap();
    let refused = pay(stale.store().list(ACCOUNTS), 1, NEVER).await;
    assert_fails(refused, Code::LockLost, "this attempt has ended");

    let store = current.store();
    pay(store.list(ACCOUNTS), 10, NEVER).await.unwrap();
    current.transact(async |_tx| -> Result<()> { Ok(()) }).await.unwrap();
    pay(store.list(ACCOUNTS), 100, NEVER).await.unwrap();
    assert_cents(&store, &[(0..2, 110)]).await;
    assert_eq!(store.list(JOB_ROWS).count().await.unwrap(), 0);
}
