//! Jobs with a key.

use futures_util::TryStreamExt;
use hearth::{Code, Queue, Store, Table};
use hearthdb_store::queue::layout::JobState;
use serde_json::{Value, json};

use super::{HOUR, JOBS, commit, controlled, enqueue, errors, wait_for_rows};
use crate::backends::{assert_fails, remote, write};
use crate::{empty_app, start};

async fn edit(store: &Store, payload: u64) {
    write(store, |tx| _ = tx.enqueue(JOBS, &payload).key("a/b é")).await.unwrap();
}

async fn cancel(store: &Store) {
    write(store, |tx| tx.cancel_job(JOBS, "a/b é")).await.unwrap();
}

async fn waiting_payloads(store: &Store, queue: &str) -> Vec<String> {
    let jobs = store.jobs(queue, JobState::Waiting);
    jobs.map_ok(|(_, row)| row.unwrap().payload.get().to_owned()).try_collect().await.unwrap()
}

#[tokio::test]
async fn an_enqueue_replaces_the_waiting_job_of_its_key_and_keeps_its_place() {
    let cluster = start(1, empty_app, &[]).await;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        edit(&store, 1).await;
        write(&store, |tx| _ = tx.enqueue(JOBS, &2).key("other")).await.unwrap();
        write(&store, |tx| _ = tx.enqueue(Queue::<u64>::new("r"), &9).key("other")).await.unwrap();
        edit(&store, 3).await;
        assert_eq!(waiting_payloads(&store, "q").await, ["3", "2"]);

        let changes = write(&store, |tx| {
            tx.enqueue(JOBS, &4).key("a/b é");
            tx.enqueue(JOBS, &5).key("a/b é").delay(HOUR);
            tx.cancel_job(JOBS, "unknown");
        });
        changes.await.unwrap();
        assert_eq!(waiting_payloads(&store, "q").await, ["2", "5"]);
        cancel(&store).await;
        write(&store, |tx| tx.cancel_job(JOBS, "other")).await.unwrap();
        wait_for_rows(&store, "", 0).await;
        assert_eq!(waiting_payloads(&store, "r").await, ["9"]);

        for key in [String::new(), "é".repeat(65)] {
            let refused = write(&store, |tx| _ = tx.enqueue(JOBS, &0).key(&key)).await;
            assert_fails(refused, Code::InvalidKey, "1 to 128 bytes");
        }
    }
}

#[tokio::test]
async fn an_edit_during_a_run_adds_a_job_that_waits_for_it() {
    let (app, mut attempts) = controlled(JOBS, 4);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    edit(&store, 1).await;
    let first = attempts.expect(1, 1).await;
    let first_id = first.job.id();
    edit(&store, 2).await;
    edit(&store, 3).await;
    // A later job overtakes it.
    enqueue(&store, 9..10).await;
    attempts.expect(9, 1).await;
    commit(first.job, 1).await.unwrap();
    drop(first.result);
    assert_ne!(attempts.expect(3, 1).await.job.id(), first_id);
    wait_for_rows(&store, "", 0).await;
}

#[tokio::test]
async fn no_failure_strands_a_key() {
    let (app, mut attempts) = controlled(JOBS.backoff(HOUR), 4);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);

    // An edit replaces a job in its backoff.
    edit(&store, 1).await;
    attempts.expect(1, 1).await.result.send(Err("1")).unwrap();
    wait_for_rows(&store, "retrying/", 1).await;
    edit(&store, 2).await;

    // An edit during an attempt takes the place of its retry.
    let second = attempts.expect(2, 1).await;
    edit(&store, 3).await;
    second.result.send(Err("2")).unwrap();

    // So does a cancellation.
    let third = attempts.expect(3, 1).await;
    cancel(&store).await;
    third.result.send(Err("3")).unwrap();
    wait_for_rows(&store, "", 0).await;

    // A job without attempts left releases its key.
    edit(&store, 4).await;
    attempts.expect(4, 1).await.result.send(Err("4")).unwrap();
    wait_for_rows(&store, "retrying/", 1).await;
    let (job, _) = store.jobs("q", JobState::Retrying).try_next().await.unwrap().unwrap();
    store.retry_job("q", job).await.unwrap();
    attempts.expect(4, 2).await.result.send(Err("last")).unwrap();
    assert_eq!(errors(&store, 1).await, ["last"]);
    edit(&store, 5).await;
    attempts.expect(5, 1).await;
    wait_for_rows(&store, "", 1).await;
}

/// Release 0.5.0 retries a job by resetting three members. It keeps `key`, which it does not know.
#[tokio::test]
async fn a_keyed_job_that_an_old_client_retries_is_not_dropped() {
    const VALUES: Table<Value> = Table::new("hearth/queues/q/");
    let (app, mut attempts) = controlled(JOBS, 1);
    let cluster = start(1, app, &[]).await;
    let store = cluster.store(0);
    write(&store, |tx| _ = tx.enqueue(JOBS, &0).key("k")).await.unwrap();
    let first = attempts.expect(0, 1).await;
    let id = first.job.id();
    first.result.send(Err("1")).unwrap();
    attempts.expect(0, 2).await.result.send(Err("2")).unwrap();
    errors(&store, 1).await;

    let failed = format!("failed/{id}");
    let waiting = format!("waiting/{:020}/{id}", 0);
    let mut row: Value = store.get(VALUES.key(&failed)).await.unwrap().unwrap().value;
    row["attempts"] = json!(0);
    row.as_object_mut().unwrap().remove("error");
    row.as_object_mut().unwrap().remove("failed_at_ms");
    let retried = write(&store, |tx| {
        tx.delete(VALUES.key(&failed));
        tx.put(VALUES.key(&waiting), &row);
    });
    retried.await.unwrap();

    attempts.expect(0, 1).await.result.send(Err("3")).unwrap();
    attempts.expect(0, 2).await;
}

#[tokio::test]
async fn the_limit_of_writes_does_not_depend_on_the_waiting_jobs() {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    let postpone = |jobs: u64| {
        write(&store, move |tx| (0..jobs).for_each(|id| tx.enqueue(JOBS, &id).key(id).delay(HOUR)))
    };
    assert_fails(postpone(3334).await, Code::BodyTooLarge, "10002 writes");
    for _ in 0..2 {
        postpone(3333).await.unwrap();
    }
}
