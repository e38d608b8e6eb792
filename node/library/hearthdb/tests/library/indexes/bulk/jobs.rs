//! Named calls of `for_each` and `delete` in jobs whose attempts are interrupted.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use hearth::request::JobStep;
use hearth::testing::Cluster;
use hearth::{App, Code, Error, Event, Id, Index, Job, Queue, Result, Store, Table};
use hearthdb_store::queue::layout::{JobLocation, JobState};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use super::pad;
use crate::backends::{assert_fails, remote, write};
use crate::{start, wait_until, within_timeout};

#[derive(Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) rank: u64,
    pub(super) cents: u64,
}

pub(super) const ACCOUNTS: Table<Account, u64> = Table::new("accounts/");
pub(super) const BY_RANK: Index<Account, u64, u64> = ACCOUNTS.index(&["rank"]);
pub(super) const RESULTS: Table<u64, u64> = Table::new("results/");
pub(super) const WORK: Queue<()> = Queue::new("pay").attempts(2).backoff(Duration::ZERO);
pub(super) const JOB_ROWS: Table<()> = Table::new("hearth/queues/pay/");
const RAW_ROWS: Table<Value> = Table::new("hearth/queues/pay/");

/// An ID that no account has.
pub(super) const NEVER: u64 = u64::MAX;

pub(super) fn app<F>(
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
pub(super) async fn fill_and_enqueue(cluster: &Cluster, accounts: u64) -> Store {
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
pub(super) async fn pay(accounts: JobStep<Account, u64>, cents: u64, failing: u64) -> Result<u64> {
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

pub(super) fn fail_first_attempt(job: &Job) -> Result<()> {
    (job.attempt() > 1).ok_or_else(Error::not_found)
}

/// Waits until the job has ended, and returns it with its error if it has failed.
pub(super) async fn failure(store: &Store) -> Option<(JobLocation, String)> {
    let has_ended = async || {
        let names = store.list(JOB_ROWS).names().await.unwrap();
        names.iter().all(|name| name.starts_with("failed/") || name.starts_with("steps/"))
    };
    wait_until("the job has ended", has_ended).await;
    let failed = store.jobs("pay", JobState::Failed).try_next().await.unwrap();
    failed.map(|(location, row)| (location, row.unwrap().error.unwrap()))
}

/// Asserts the balances, as ranges of IDs with their cents.
pub(super) async fn assert_cents(store: &Store, expected: &[(Range<u64>, u64)]) {
    let accounts = store.list(ACCOUNTS).await.unwrap();
    let expected = expected.iter().flat_map(|(ids, cents)| ids.clone().map(|id| (id, *cents)));
    let actual = accounts.iter().map(|account| (account.name, account.value.cents));
    assert_eq!(Vec::from_iter(actual), Vec::from_iter(expected));
}

pub(super) async fn results(store: &Store) -> Vec<u64> {
    store.list(RESULTS).await.unwrap().iter().map(|result| result.value).collect()
}

#[tokio::test]
async fn each_call_continues_where_it_has_stopped() {
    async fn handler(job: Job) -> Result<()> {
        let store = job.store();
        let empty = pay(store.list(BY_RANK).range(1000..).once("empty"), 5000, NEVER).await?;
        let deleted = store.list(ACCOUNTS).reverse().limit(10).once("deleted").delete().await?;
        let small =
            store.list(ACCOUNTS).among([0, 1]).once("small").for_each(async |_tx, _id, account| {
                account.cents += 1000;
                Ok(())
            });
        let small = small.await?;
        let first = pay(store.list(ACCOUNTS).once("first"), 1, NEVER).await?;
        let second =
            pay(store.list(ACCOUNTS).once("second"), 10, in_first_attempt(&job, 110)).await;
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
async fn a_call_that_inserts_needs_a_name() {
    async fn handler(job: Job) -> Result<()> {
        let accounts = job.store().list(ACCOUNTS);
        let visited = accounts.for_each(async |tx, id, account| {
            tx.insert(RESULTS.key(id), &account.cents);
            Ok(())
        });
        visited.await.map(drop)
    }
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 3).await;
    let (_, error) = failure(&store).await.unwrap();
    assert!(error.contains("once("), "{error}");
    assert_eq!(results(&store).await, [0; 0]);
}

#[tokio::test]
async fn rows_that_move_within_the_index_are_visited_once() {
    async fn handler(job: Job) -> Result<()> {
        let store = job.store();
        let visited = pay(store.list(BY_RANK).once("pay"), 1, in_first_attempt(&job, 125)).await;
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
        let accounts = job.store().list(BY_RANK).reverse().offset(5).limit(240).once("pay");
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
    let broken =
        async |job: Job| pay(job.store().list(ACCOUNTS).once("pay"), 1, 110).await.map(drop);
    let mut cluster = start(1, app("1", WORK, broken), &[]).await;
    let store = fill_and_enqueue(&cluster, 120).await;
    let (job, _) = failure(&store).await.unwrap();
    assert_eq!(store.get(ACCOUNTS.key(0)).await.unwrap().unwrap().value.cents, 1);

    async fn corrected(job: Job) -> Result<()> {
        let visited = job.store().list(ACCOUNTS).once("pay").for_each(async |_tx, _id, account| {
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
            let visited =
                job.store().list(ACCOUNTS).once("pay").for_each(async move |tx, id, account| {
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
        let visited = job.store().list(ACCOUNTS).once("pay").for_each(async |_tx, _id, account| {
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
        let spawned = tokio::spawn(pay(job.store().current().list(BY_RANK).once(1), 1, NEVER));
        let clone = captured.clone();
        let with_clone =
            async move { pay(clone.list(ACCOUNTS).range(2..4).once(2), 1000, NEVER).await };
        tokio::spawn(with_clone).await.unwrap()?;
        let (large, small) = tokio::join!(
            pay(captured.list(ACCOUNTS).once(3), 10, failing),
            pay(captured.list(ACCOUNTS).range(..2).once(4), 100, NEVER),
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
async fn names_tell_calls_on_one_list_apart_in_any_order() {
    async fn handler(job: Job) -> Result<()> {
        let named = |cents: u64| pay(job.store().list(ACCOUNTS).once(cents), cents, NEVER);
        if job.attempt() == 1 {
            named(1).await?;
            tokio::try_join!(named(10), named(100))?;
            return fail_first_attempt(&job);
        }
        for cents in [1000, 100, 10] {
            assert_eq!(named(cents).await?, 2);
        }
        Ok(())
    }
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 2).await;
    assert_eq!(failure(&store).await, None);
    assert_cents(&store, &[(0..2, 1111)]).await;
}

/// Pays each account with a call of its own, and fails at the end.
async fn pay_each_and_fail(job: Job, accounts: u64) -> Result<()> {
    for id in 0..accounts {
        let account = job.store().list(ACCOUNTS).among([id]).once(format!("user/{id}"));
        let paid = account.for_each(async |_tx, _id, account| {
            account.cents += 1;
            Ok(())
        });
        assert_eq!(paid.await?, 1);
    }
    Err(Error::not_found())
}

#[tokio::test]
async fn many_names_are_written_once_each_and_end_with_their_job() {
    run_named_calls::<80>().await;
}

#[tokio::test]
#[ignore = "slow: needs over 1,000 commits"]
async fn a_job_may_have_more_names_than_its_row_holds() {
    run_named_calls::<1050>().await;
}

async fn run_named_calls<const CALLS: u64>() {
    let handler = |job| pay_each_and_fail(job, CALLS);
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let mut changes = cluster.store(0).watch(RAW_ROWS).await.unwrap();
    let store = fill_and_enqueue(&cluster, CALLS).await;
    let mut bytes = 0;
    loop {
        if let Some(Event::Put(entry)) = within_timeout(changes.try_next()).await.unwrap() {
            bytes += (entry.name.len() + entry.value.to_string().len()) as u64;
            if entry.name.starts_with("failed/") {
                break;
            }
        }
    }
    // The first names are in the job's row, which each of them writes again.
    assert!(bytes < 30_000 + 200 * CALLS, "{bytes}");
    let (job, error) = failure(&store).await.unwrap();
    assert!(error.contains("does not exist"), "{error}");
    assert_cents(&store, &[(0..CALLS, 1)]).await;

    assert!(store.delete_job("pay", job).await.unwrap());
    wait_until("no key is left", async || store.list(JOB_ROWS).count().await.unwrap() == 0).await;
}

#[tokio::test]
async fn steps_stay_while_their_job_exists_and_a_job_without_them_is_refused() {
    let queue = WORK.backoff(Duration::from_secs(3600));
    let cluster = start(1, app("1", queue, |job| pay_each_and_fail(job, 20)), &[]).await;
    let store = fill_and_enqueue(&cluster, 20).await;
    let first = async |state| Some(store.jobs("pay", state).try_next().await.unwrap()?.0);
    let wait_for_sweep = async || {
        let orphan = JOB_ROWS.key(format!("steps/{}/{}/", Id::new(), Id::new()));
        store.put(&orphan, &()).await.unwrap();
        wait_until("a sweep", async || store.get(&orphan).await.unwrap().is_none()).await;
    };
    wait_until("a retry waits", async || first(JobState::Retrying).await.is_some()).await;
    wait_for_sweep().await;
    store.retry_job("pay", first(JobState::Retrying).await.unwrap()).await.unwrap();
    let (job, error) = failure(&store).await.unwrap();
    assert!(error.contains("does not exist"), "{error}");
    wait_for_sweep().await;

    assert_eq!(store.list(JOB_ROWS.within("steps/")).delete().await.unwrap(), 5);
    store.retry_job("pay", job).await.unwrap();
    wait_until("a retry waits", async || first(JobState::Retrying).await.is_some()).await;
    let (_, row) = store.jobs("pay", JobState::Retrying).try_next().await.unwrap().unwrap();
    assert!(row.unwrap().error.unwrap().contains("progress of this job was deleted"));
    assert_cents(&store, &[(0..20, 1)]).await;
}

/// The hashes are those that release 0.8.0 has stored for a `for_each` on all accounts.
#[tokio::test]
async fn a_call_that_0_8_0_left_half_done_continues_under_its_name() {
    let handler = async |job: Job| {
        pay(job.store().list(ACCOUNTS).once("pay"), 1, NEVER).await?;
        fail_first_attempt(&job)
    };
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    let store = fill_and_enqueue(&cluster, 4).await;
    assert_eq!(failure(&store).await, None);
    let key = |id: u64| ACCOUNTS.key(id).to_string();
    let half = json!({"at": {"rows": 2, "after": key(1), "last": key(3), "window": null}});
    for (progress, is_refused) in [(half, false), (json!({"done": 4}), true)] {
        let call = json!([{"list": 189_831_285_104_502_u64, "call": 109_543_461_581_423_u64, "site": 1}, progress]);
        let row = json!({"attempts": 0, "changes": {"build": 1, "calls": [call]}, "payload": null});
        store
            .put(RAW_ROWS.key(JobLocation::waiting(1, Id::new()).to_string()), &row)
            .await
            .unwrap();
        let error = failure(&store).await.map(|(_, error)| error);
        assert_eq!(error.is_some_and(|it| it.contains("without names")), is_refused);
        assert_cents(&store, &[(0..2, 1), (2..4, 2)]).await;
    }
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
    let accounts = || stale.store().list(ACCOUNTS);
    for accounts in [accounts().once("stale"), accounts().each_attempt()] {
        assert_fails(pay(accounts, 1, NEVER).await, Code::LockLost, "this attempt has ended");
    }

    let store = current.store();
    pay(store.list(ACCOUNTS).once("pay"), 10, NEVER).await.unwrap();
    current.transact(async |_tx| -> Result<()> { Ok(()) }).await.unwrap();
    pay(store.list(ACCOUNTS).each_attempt(), 100, NEVER).await.unwrap();
    let late = pay(store.list(ACCOUNTS).once("late"), 1000, NEVER).await;
    assert_fails(late, Code::InvalidBody, "before the job completes");
    assert_cents(&store, &[(0..2, 110)]).await;
    assert_eq!(store.list(JOB_ROWS).count().await.unwrap(), 0);
}
