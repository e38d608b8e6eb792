//! The jobs in a `hearth kv revert`. There is no worker, so the tests move the rows as one would.

use std::time::Duration;

use hearth::{Queue, Store, Table, Transaction};
use hearth_client::options::Options as ClientOptions;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Options};
use serde_json::{Value, json};

use crate::fixture::{
    Printed, WAIT_TIMEOUT, assert_contains, hearth, hearth_command, start_cluster,
    start_single_node, wait_until,
};

const USERS: Table<u64, u64> = Table::new("users/");
const PURGE: Queue<u64> = Queue::new("purge");
const QUEUE: &str = "hearth/queues/purge/";
const DAY: Duration = Duration::from_hours(24);
const ID: &str = "01a2cebc-5f80-7c31-9d4e-6b0f8a27e513";

struct Application {
    cluster: Cluster,
    api: Client,
    store: Store,
}

impl Application {
    async fn start() -> Self {
        let cluster = start_cluster(Options::new(1).flags(["--request-timeout=50s"])).await;
        let options = ClientOptions { request_timeout: WAIT_TIMEOUT, ..ClientOptions::default() };
        let store = cluster.typed_client(options).unwrap().store();
        Self { api: cluster.client(0).patient(), cluster, store }
    }

    /// Runs a transaction, and returns its revision.
    async fn write(&self, body: impl Fn(&Transaction)) -> u64 {
        let transaction = self.store.transact(async |tx| -> hearth::Result<()> {
            body(tx);
            Ok(())
        });
        transaction.await.unwrap();
        self.api.get_json("v1/kv?limit=1").await.unwrap()["revision"].as_u64().unwrap()
    }

    /// Writes `user`, and enqueues a job with that payload.
    async fn enqueue(&self, user: u64) -> u64 {
        self.write(|tx| {
            tx.put(USERS.key(user), &0);
            tx.enqueue(PURGE, &user);
        })
        .await
    }

    /// Writes `user`, and enqueues a job with the key `k`.
    async fn enqueue_keyed(&self, user: u64, delay: Duration) -> u64 {
        self.write(|tx| {
            tx.put(USERS.key(user), &0);
            tx.enqueue(PURGE, &user).key("k").delay(delay);
        })
        .await
    }

    /// Returns the keys under `prefix`, with their values.
    async fn rows(&self, prefix: &str) -> Vec<(String, Value)> {
        let page = self.api.get_json(&format!("v1/kv?prefix={prefix}&text=true")).await.unwrap();
        let row = |item: &Value| {
            let value = item["text"].as_str().unwrap().parse().unwrap();
            (item["key"].as_str().unwrap().to_owned(), value)
        };
        page["items"].as_array().unwrap().iter().map(row).collect()
    }

    /// Returns the sorted payloads of all jobs.
    async fn payloads(&self) -> Vec<u64> {
        let rows = self.rows(QUEUE).await;
        let mut payloads = Vec::from_iter(rows.iter().filter_map(|row| row.1["payload"].as_u64()));
        payloads.sort_unstable();
        payloads
    }

    async fn job(&self, payload: u64) -> (String, Value) {
        self.rows(QUEUE).await.into_iter().find(|row| row.1["payload"] == payload).unwrap()
    }

    /// Moves the job with `payload` through `states`, and returns its ID.
    async fn advance(&self, payload: u64, states: &[&str]) -> String {
        let (mut key, mut row) = self.job(payload).await;
        let id = key.rsplit('/').next().unwrap().to_owned();
        row["attempts"] = 1.into();
        for state in states {
            let mut operations = vec![json!({"op": "delete", "key": key})];
            key = format!("{QUEUE}{state}/{id}");
            if *state != "finished" {
                operations.push(json!({"op": "put", "key": key, "text": row.to_string()}));
            }
            self.api.send_ok("POST v1/txn", json!({"then": operations})).await;
        }
        id
    }

    /// Runs a revert, and returns the status of each job, with a `!` if it has started.
    #[track_caller]
    fn revert(&self, arguments: &str, code: i32) -> String {
        let line = format!("kv revert {arguments} --yes -o json --timeout 60s");
        let report = hearth(&self.cluster, &line).expect_json(code);
        let status = |job: &Value| {
            job["status"].as_str().unwrap().to_owned()
                + if job["has_started"] == true { "!" } else { "" }
        };
        Vec::from_iter(report["jobs"].as_array().unwrap().iter().map(status)).join(" ")
    }

    /// Saves the plan of a revert in `file`, without a write.
    fn save_plan(&self, arguments: &str, file: &str) {
        let line = format!("kv revert {arguments} --yes --save {file} --fence gone/1");
        hearth(&self.cluster, &line).expect_error(["--resume"]);
    }
}

#[tokio::test]
async fn waiting_jobs_are_listed_and_cancelled_and_return_with_an_undo() {
    let app = Application::start().await;
    let to = app.enqueue(1).await;
    let bad = app
        .write(|tx| {
            tx.put(USERS.key(2), &0);
            tx.enqueue(PURGE, &2);
            tx.enqueue(PURGE, &3).delay(DAY);
            tx.enqueue(PURGE, &4).key("k").at(std::time::SystemTime::now() + DAY);
        })
        .await;
    let before = app.rows(QUEUE).await;
    let plan = hearth(&app.cluster, &format!("kv revert users/ --to {to}")).expect_code(2);
    let line = format!("purge {} (waiting, revision {bad}): 2\n", app.advance(2, &[]).await);
    assert_contains(&plan, ["3 jobs to cancel\n", &line]);
    assert_eq!(app.revert(&format!("users/ --to {to} --dry-run"), 0), "cancel cancel cancel");
    assert_eq!(app.rows(QUEUE).await, before);

    let cancelled = "cancelled cancelled cancelled";
    assert_eq!(app.revert(&format!("users/ --to {to} --save first"), 0), cancelled);
    assert_eq!(app.rows(QUEUE).await, [app.job(1).await]);
    assert_eq!(app.revert("--undo first", 0), "restored restored restored");
    assert_eq!(app.rows(QUEUE).await, before);
    assert_eq!(app.revert(&format!("--revision {bad}"), 0), cancelled);
    assert_eq!(app.payloads().await, [1]);
}

#[tokio::test]
async fn jobs_that_have_started_are_named_and_do_not_run_again() {
    let app = Application::start().await;
    let to = app.enqueue(0).await;
    let mut ids = Vec::new();
    let last_states = ["retrying/00000000000000009000", "failed", "finished"];
    for (user, state) in (1..).zip(last_states) {
        app.enqueue(user).await;
        ids.push(app.advance(user, &["running", state]).await);
    }
    app.enqueue_keyed(4, Duration::ZERO).await;
    ids.push(app.advance(4, &["running"]).await);

    let printed = hearth(&app.cluster, &format!("kv revert users/ --to {to} --yes --save saved"));
    let printed = printed.expect_code(1);
    let headings = ["3 jobs cancelled, but already started\n", "1 job already run\n"];
    assert_contains(&printed, [headings[0], headings[1], "4 jobs had already started"]);
    assert!(ids.iter().all(|id| printed.contains(id)), "{printed}");
    assert_eq!(app.rows(QUEUE).await, [app.job(0).await]);
    assert_eq!(app.rows("users/").await.len(), 1);

    app.revert("--undo saved", 0);
    assert_eq!(app.payloads().await, [0, 1, 2, 4]);
    assert!(app.job(4).await.0.contains("/waiting/"));
}

#[tokio::test]
async fn replaced_and_cancelled_jobs_return_unless_a_kept_transaction_has_used_their_key() {
    // Without a delay, a job takes over the ID of the one that it replaces.
    for delay in [Duration::ZERO, DAY] {
        let app = Application::start().await;
        app.enqueue_keyed(1, delay).await;
        let original = app.rows(QUEUE).await;
        let second = app.enqueue_keyed(2, delay).await;
        let third = app.enqueue_keyed(3, delay).await;
        let last = app.rows(QUEUE).await;

        assert_eq!(app.revert(&format!("--revision {second} --dry-run"), 0), "");
        let both = format!("--revision {second},{third} --save both");
        assert_eq!(app.revert(&both, 0), "cancelled restored");
        assert_eq!(app.rows(QUEUE).await, original);
        assert_eq!(app.revert("--undo both", 0), "cancelled restored");
        assert_eq!(app.rows(QUEUE).await, last);
        for (revision, payload) in [(third, 2), (second, 1)] {
            assert_eq!(app.revert(&format!("--revision {revision}"), 0), "cancelled restored");
            assert_eq!(app.payloads().await, [payload]);
        }

        let cancel = async |user: u64| {
            let body = |tx: &Transaction| {
                tx.put(USERS.key(user), &0);
                tx.cancel_job(PURGE, "k");
            };
            app.write(body).await
        };
        assert_eq!(app.revert(&format!("--revision {}", cancel(4).await), 0), "restored");
        assert_eq!(app.rows(QUEUE).await, original);
        let bad = app.enqueue_keyed(5, delay).await;
        cancel(6).await;
        assert_eq!(app.revert(&format!("--revision {bad}"), 0), "");
        assert_eq!(app.rows(QUEUE).await, []);
    }
}

#[tokio::test]
async fn jobs_of_an_unwanted_job_are_cancelled_even_if_its_writes_are_kept() {
    let app = Application::start().await;
    let bad = app.enqueue(1).await;
    app.save_plan(&format!("--revision {bad}"), "saved");
    let id = app.advance(1, &["running"]).await;
    app.write(|tx| {
        tx.delete(Table::<Value>::new(QUEUE).key(format!("running/{id}")));
        tx.put(USERS.key(2), &0);
        tx.enqueue(PURGE, &2);
    })
    .await;
    app.enqueue(3).await;

    assert_eq!(app.revert(&format!("--revision {bad} --dry-run"), 0), "cancel finished!");
    assert_eq!(app.revert("--resume saved", 1), "cancelled finished!");
    assert_eq!(app.payloads().await, [3]);
}

#[tokio::test]
async fn saved_plan_finds_its_jobs_without_the_history() {
    let app = Application::start().await;
    let to = app.enqueue(0).await;
    for user in 1..=3 {
        app.enqueue(user).await;
    }
    app.save_plan(&format!("users/ --to {to}"), "saved");
    app.advance(2, &["running"]).await;
    app.advance(3, &["running", "finished"]).await;
    app.api.compact().await.unwrap();

    assert_eq!(app.revert("--resume saved", 1), "cancelled cancelled! finished!");
    assert_eq!(app.payloads().await, [0]);
    app.api.compact().await.unwrap();
    app.revert("--undo saved", 0);
    assert_eq!(app.payloads().await, [0, 1, 2]);
}

#[tokio::test]
async fn only_the_jobs_of_undone_transactions_are_cancelled() {
    let app = Application::start().await;
    let to = app.enqueue(0).await;
    let two_tables = |tx: &Transaction| {
        tx.put(USERS.key(1), &0);
        tx.put(Table::<u64>::new("logs/").key("1"), &0);
        tx.enqueue(PURGE, &1);
    };
    app.write(two_tables).await;
    let without_rows = app.write(|tx| _ = tx.enqueue(PURGE, &2)).await;
    app.write(|tx| _ = tx.enqueue(PURGE, &3)).await;
    let slot = json!({"key": "hearth/schedules/daily/1", "payload": 4});
    app.api.send_ok(&format!("PUT v1/kv/{QUEUE}waiting/00000000000000000001/{ID}"), slot).await;

    assert_eq!(app.revert(&format!("users/ --to {to}"), 1), "");
    assert_eq!(app.revert(&format!("users/ --to {to} --by-key"), 0), "cancelled");
    assert_eq!(app.payloads().await, [0, 2, 3, 4]);
    assert_eq!(app.revert(&format!("--revision {without_rows}"), 0), "cancelled");
    // The leading space makes an empty prefix.
    assert_eq!(app.revert(&format!(" --to {to}"), 0), "cancelled");
    assert_eq!(app.payloads().await, [0, 4]);
}

#[tokio::test]
async fn jobs_are_put_back_if_an_index_keeps_their_transaction() {
    let app = Application::start().await;
    app.api.request_ok("PUT v1/indexes/t/:unique:n", "").await.unwrap();
    wait_until("the index is ready", async || {
        app.api.get_json("v1/indexes").await.unwrap()["items"][0]["state"] == "ready"
    })
    .await;
    let table = Table::<Value>::new("t/");
    app.write(|tx| _ = tx.put(table.key("a"), &json!({"n": 1}))).await;
    let delete = |tx: &Transaction| {
        tx.delete(table.key("a"));
        tx.enqueue(PURGE, &1).key("k");
    };
    let bad = app.write(delete).await;
    app.write(|tx| _ = tx.put(table.key("b"), &json!({"n": 1}))).await;
    let before = app.rows(QUEUE).await;

    assert_eq!(app.revert(&format!("--revision {bad}"), 1), "");
    assert_eq!(app.rows(QUEUE).await, before);
}

#[tokio::test]
async fn token_that_cannot_see_the_jobs_changes_nothing() {
    let (cluster, admin) = start_single_node(&[]).await;
    let job = format!("{QUEUE}waiting/00000000000000000001/{ID}");
    let puts = json!({"then": [
        {"op": "put", "key": "app/a", "text": "bad"},
        {"op": "put", "key": job, "text": r#"{"payload":1}"#},
    ]});
    let bad = admin.send_ok("POST v1/txn", puts).await["revision"].take();
    let tenant = admin.create_tenant("app").await;
    let mut command = hearth_command(&cluster, &format!("kv revert app/ --revision {bad} --yes"));
    Printed::new(command.env("HEARTH_TOKEN", tenant.token().unwrap()).output())
        .expect_error(["no key was changed", "hearth/queues/"]);
    admin.assert_value("app/a", "bad").await;
}
