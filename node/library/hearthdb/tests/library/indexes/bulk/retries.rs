//! The calls of a job that start again in each attempt, and those that are refused.

use std::sync::OnceLock;

use hearth::testing::Cluster;
use hearth::{Job, Result, Store};

use super::jobs::{
    ACCOUNTS, BY_RANK, NEVER, RESULTS, WORK, app, assert_cents, fail_first_attempt, failure,
    fill_and_enqueue, pay, results,
};
use crate::backends::{remote, write};
use crate::start;

/// Runs a job on four accounts, until it has succeeded.
async fn run<F>(handler: impl Fn(Job) -> F + Clone + Send + Sync + 'static) -> Cluster
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let cluster = start(1, app("1", WORK, handler), &[]).await;
    assert_eq!(failure(&fill_and_enqueue(&cluster, 4).await).await, None);
    cluster
}

async fn set_cents(store: &Store, cents: u64) -> Result<()> {
    let visited = store.list(ACCOUNTS).for_each(async |_tx, _id, account| {
        account.cents = cents;
        Ok(())
    });
    visited.await.map(drop)
}

#[tokio::test]
async fn a_retry_stamps_the_current_rows_again_before_it_deletes_the_others() {
    async fn handler(job: Job) -> Result<()> {
        let stamp = 1000 * u64::from(job.attempt());
        let stamped = job.store().list(ACCOUNTS).for_each(async |_tx, id, account| {
            if id < 3 {
                account.rank = stamp;
            }
            Ok(())
        });
        stamped.await?;
        fail_first_attempt(&job)?;
        job.store().list(BY_RANK).range(..stamp).delete().await.map(drop)
    }
    let cluster = run(handler).await;
    assert_cents(&cluster.store(0), &[(0..3, 0)]).await;
}

#[tokio::test]
async fn a_retry_clears_a_table_again_before_it_refills_it() {
    async fn handler(job: Job) -> Result<()> {
        job.store().list(RESULTS).delete().await?;
        job.store().insert(RESULTS.key(0), &u64::from(job.attempt())).await?;
        fail_first_attempt(&job)
    }
    let cluster = run(handler).await;
    assert_eq!(results(&cluster.store(0)).await, [2]);
}

#[tokio::test]
async fn a_loop_over_pending_work_skips_nothing() {
    async fn handler(job: Job) -> Result<()> {
        for cents in [90, 80].into_iter().skip(job.attempt() as usize - 1) {
            set_cents(&job.store(), cents).await?;
            fail_first_attempt(&job)?;
        }
        Ok(())
    }
    let cluster = run(handler).await;
    assert_cents(&cluster.store(0), &[(0..4, 80)]).await;
}

#[tokio::test]
async fn each_attempt_admits_any_call_also_beside_a_named_one() {
    async fn handler(job: Job) -> Result<()> {
        let accounts = || job.store().list(ACCOUNTS);
        pay(accounts().limit(2).each_attempt(), 1, NEVER).await?;
        pay(accounts().once("bonus"), 10, NEVER).await?;
        pay(accounts().among([3]).each_attempt(), 100, NEVER).await?;
        fail_first_attempt(&job)
    }
    let cluster = run(handler).await;
    assert_cents(&cluster.store(0), &[(0..2, 12), (2..3, 10), (3..4, 210)]).await;
}

static CLIENT: OnceLock<Store> = OnceLock::new();

async fn add(store: &Store) -> Result<u64> {
    let visited = store.list(ACCOUNTS).for_each(async |_tx, _id, account| {
        account.cents += 10;
        Ok(())
    });
    visited.await
}

/// Makes the mistake whose number is in `RESULTS`. Whatever it pays before that is 1 cent.
async fn make_mistake(job: Job) -> Result<()> {
    let store = job.store();
    let mistake = store.get(RESULTS.key(0)).await?.unwrap().value;
    let client = CLIENT.get().unwrap();
    let accounts = || store.list(ACCOUNTS);
    match mistake {
        0 => add(&store).await?,
        1 => add(client).await?,
        2 => accounts().limit(1).delete().await?,
        3 => accounts().offset(9).for_each(async |_tx, _id, _account| Ok(())).await?,
        4 => {
            pay(accounts().once("a"), 1, NEVER).await?;
            accounts().delete().await?
        }
        5 => {
            set_cents(&store, 1).await?;
            pay(accounts().once("a"), 10, NEVER).await?
        }
        6 => {
            pay(accounts().once("a"), 1, NEVER).await?;
            pay(accounts().once("a"), 10, NEVER).await?
        }
        7 => {
            pay(accounts().once("a"), 10, 1).await.unwrap_err();
            pay(accounts().once("a"), 10, NEVER).await?
        }
        8 => pay(accounts().range(..u64::from(job.attempt()) + 5).once("a"), 1, NEVER).await?,
        9 if job.attempt() == 1 => pay(accounts().once("a"), 1, NEVER).await?,
        9 => accounts().once("a").delete().await?,
        10 => {
            for name in 0..20 {
                accounts().range(100..).once(name).delete().await?;
            }
            pay(accounts().limit(job.attempt() as usize + 5).once("a"), 1, NEVER).await?
        }
        11 => pay(client.list(ACCOUNTS).once("a"), 10, NEVER).await?,
        _ => pay(accounts().once(""), 10, NEVER).await?,
    };
    fail_first_attempt(&job)
}

#[tokio::test]
async fn a_call_whose_retry_is_unclear_is_refused_however_small() {
    let cluster = start(1, app("1", WORK, make_mistake), &[]).await;
    CLIENT.set(remote(&cluster, 0)).unwrap();
    let store = cluster.store(0);
    for (mistake, reason, has_choices, cents) in [
        (0, "not safe to repeat", true, 0),
        (1, "not safe to repeat", true, 0),
        (2, "has a `limit` or an `offset`", true, 0),
        (3, "has a `limit` or an `offset`", true, 0),
        (4, "follows one with a name", true, 1),
        (5, "Change that earlier call", true, 1),
        (6, "has used that name already", false, 1),
        (7, "has used that name already", false, 0),
        (8, "another list", false, 1),
        (9, "another list or method", false, 1),
        (10, "another list", false, 1),
        (11, "Use `job.store()`", false, 0),
        (12, "the name has 0 bytes", false, 0),
    ] {
        write(&store, |tx| _ = tx.put(RESULTS.key(0), &mistake)).await.unwrap();
        fill_and_enqueue(&cluster, 2).await;
        let (job, error) = failure(&store).await.unwrap();
        assert!(error.contains(reason), "{mistake}: {error}");
        let choices = [r#"`.once("name")`"#, "`.each_attempt()` to start again in each"];
        assert_eq!(choices.iter().all(|it| error.contains(it)), has_choices, "{error}");
        assert_cents(&store, &[(0..2, cents)]).await;
        store.delete_job("pay", job).await.unwrap();
    }
}
