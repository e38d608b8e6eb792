//! Indexes, as the writers and readers outside of an application see them.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::TryStreamExt;
use hearth_client::client::Client;
use hearth_client::indexes::IndexState;
use hearth_client::store::{Index, Result, Table};
use hearthdb_etcd_api::Code;
use hearthdb_testkit::etcd_requests::put_request;
use hearthdb_testkit::http::encode;
use hearthdb_testkit::{Cluster, Options};
use serde_json::{Value, json};

use super::formats::start_release;
use crate::fixture::{
    Printed, assert_contains, assert_error, hearth, hearth_command, start_cluster, start_etcd_with,
    wait_until,
};
use crate::test_node::strip_node_label;

const USERS: Table<Value> = Table::new("users/");
const BY_EMAIL: Index<Value, String, String> = USERS.unique(&["email"]);
const NAME: &str = "users/:unique:email";
const TAKEN: &str = r#"{"email":"taken"}"#;

fn row(email: &str) -> String {
    json!({ "email": email }).to_string()
}

async fn build_index(cluster: &Cluster, expected: IndexState) -> Client {
    let client = cluster.typed_client(Default::default()).unwrap();
    client.create_index(BY_EMAIL).await.unwrap();
    wait_until("the build ends", async || client.indexes().await.unwrap()[0].state == expected)
        .await;
    client
}

async fn indexed_names(client: &Client) -> Vec<String> {
    client.store().list(BY_EMAIL).names().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_writer_bypasses_an_index_and_a_backup_keeps_it() {
    let (mut cluster, etcd) = start_etcd_with(Options::stable_leader()).await;
    let http = cluster.client(1);
    let send =
        async |line: &str, body: &str| http.request(line, &[], body.to_owned()).await.unwrap();
    http.assert_put("users/a", TAKEN).await;
    http.assert_put("users/b", TAKEN).await;
    build_index(&cluster, IndexState::Failed).await;
    cluster.wait_converged().await.unwrap();
    assert_contains(&hearth(&cluster, "status").stdout, [NAME, "users/a", "users/b"]);
    let metrics = strip_node_label(&http.metrics().await.unwrap());
    assert_contains(&metrics, [r#"hearth_indexes{state="failed"} 1"#]);
    http.assert_put("users/b", &row("b")).await;
    let client = build_index(&cluster, IndexState::Ready).await;

    let put = |key: &str, text: &str| json!({"op": "put", "key": key, "text": text});
    for (value, status, code, grpc_code) in [
        (TAKEN, 409, "duplicate", Code::FailedPrecondition),
        (r#"{"email":1.5}"#, 400, "invalid_body", Code::InvalidArgument),
    ] {
        let txn = json!({"then": [put("users/y", &row("y")), put("users/x", value)]}).to_string();
        for reply in [send("PUT /v1/kv/users/x", value).await, send("POST /v1/txn", &txn).await] {
            assert_error(&reply, status, code);
            assert_eq!(reply.json().unwrap()["index"], NAME);
        }
        let batch = json!({"operations": [put("users/x", value), put("users/c", &row("c"))]});
        let results = &send("POST /v1/batch", &batch.to_string()).await.json().unwrap()["results"];
        assert_eq!([&results[0]["code"], &results[0]["index"]], [code, NAME]);
        assert!(results[1]["revision"].is_u64(), "{results}");

        let error = etcd[2].put(put_request("users/x", value, 0)).await.unwrap_err();
        assert!(error.code() == grpc_code && error.message().contains(NAME), "{error}");
    }
    assert_contains(&hearth(&cluster, &format!("kv put users/x {TAKEN}")).expect_code(1), [NAME]);
    let lines =
        [json!({"key": "users/d", "text": row("d")}), json!({"key": "users/x", "text": TAKEN})];
    std::fs::write(cluster.directory().join("rows"), format!("{}\n\n{}\n", lines[0], lines[1]))
        .unwrap();
    hearth(&cluster, "kv import rows").expect_error(["line 3", "users/x", NAME]);

    let session = &send("POST /v1/sessions?ttl=1h", "").await.json().unwrap()["session"];
    send(&format!("PUT /v1/kv/users/s?session={session}"), &row("e")).await;
    assert_error(&send("PUT /v1/kv/users/t", &row("e")).await, 409, "duplicate");
    send(&format!("DELETE /v1/sessions/{session}"), "").await;
    assert_eq!(send("PUT /v1/kv/users/t?ttl=1ms", &row("e")).await.status, 201);
    wait_until("the row expires", async || send("GET /v1/kv/users/t", "").await.status == 404)
        .await;
    etcd[0].put(put_request("users/e", row("e"), 0)).await.unwrap();
    let expected = ["b", "c", "d", "e", "a"];
    assert_eq!(indexed_names(&client).await, expected);

    hearth(&cluster, "cluster verify").expect_code(0);
    hearth(&cluster, "backup save b").expect_code(0);
    let mut restored = Cluster::prepare(Options::new(1)).unwrap();
    let mut restore = hearth_command(&cluster, "backup restore b --name n1 --data-dir");
    Printed::new(restore.arg(&restored.node(0).data_dir).output()).expect_code(0);
    restored.restart_all().await.unwrap();
    assert_eq!(indexed_names(&restored.typed_client(Default::default()).unwrap()).await, expected);
    hearth(&restored, &format!("index drop {NAME}")).expect_error(["--yes"]);
    hearth(&restored, &format!("kv put users/x {TAKEN}")).expect_error([NAME]);
    hearth(&restored, &format!("index drop {NAME} --yes")).expect_code(0);
    restored.node(0).client.assert_put("users/x", TAKEN).await;
}

const BY_NAME: Index<Value, String, String> = USERS.unique(&["name::lower"]);

/// Returns the rows that have `name`, once every kind of client has found the same.
async fn find_by_name(cluster: &Cluster, client: &Client, name: &str) -> Vec<String> {
    let store = client.store();
    let found = store.list(BY_NAME.equal(name)).names().await.unwrap();
    let streamed: Vec<_> =
        store.list(BY_NAME).range(name..=name).stream().try_collect().await.unwrap();
    assert!(streamed.iter().map(|entry| &entry.name).eq(&found), "{name}");
    // A client of 0.7.0 lowers only A to Z.
    let term = format!("s{}\0", name.to_ascii_lowercase());
    let http = cluster.client(0);
    let by_term =
        http.send_ok(&format!("POST /v1/indexes/{BY_NAME}?prefix={}", encode(&term)), "{}").await;
    let by_value = http
        .send_ok(&format!("GET /v1/tables/users/?index=name::lower&equal={}", encode(name)), "")
        .await;
    for page in [&by_term, &by_value] {
        assert_eq!(page["items"].as_array().unwrap().len(), found.len(), "{name}: {page}");
    }
    let unchanged = json!({"index": BY_NAME.to_string(), "prefix": term, "revision": by_term["revision"], "count": found.len()});
    let txn = json!({"if": [{"unchanged": unchanged}], "then": [{"op": "put", "key": "seen", "text": "1"}]});
    assert_eq!(http.send_ok("POST /v1/txn", &txn.to_string()).await["succeeded"], true, "{name}");
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_index_of_0_7_0_keeps_its_rule_until_it_is_replaced() {
    let cluster = start_release("0.7.0").await;
    let client = cluster.typed_client(Default::default()).unwrap();
    let store = client.store();
    let put =
        async |key: &str, name: &str| store.put(USERS.key(key), &json!({ "name": name })).await;
    let info = async || {
        client
            .indexes()
            .await
            .unwrap()
            .into_iter()
            .find(|it| it.name == BY_NAME.to_string())
            .unwrap()
    };
    client.create_index(BY_NAME).await.unwrap();
    for (key, name) in [("a", "émile"), ("b", "ÉMILE"), ("c", "Ärne"), ("d", "öl")] {
        put(key, name).await.unwrap();
    }
    assert!(put("x", &"x".repeat(600)).await.unwrap_err().to_string().contains("the limit is 512"));
    let assert_old_rule = async || {
        assert_eq!(find_by_name(&cluster, &client, "Émile").await, ["b"]);
        assert_eq!(store.list(BY_NAME).names().await.unwrap(), ["c", "b", "a", "d"]);
        assert!(put("e", "ÄRNE").await.unwrap_err().is_duplicate(BY_NAME));
    };
    assert_old_rule().await;

    hearth(&cluster, "cluster upgrade --commit --yes").expect_code(0);
    wait_until("the replacement fails", async || {
        info().await.replacement.is_some_and(|it| it.failure.is_some())
    })
    .await;
    assert_contains(
        &hearth(&cluster, "status").stdout,
        ["users/:unique:name::lower", "users/a", "users/b"],
    );
    assert_eq!(cluster.client(0).get("readyz").await.unwrap().status, 200);
    assert_old_rule().await;
    put("x", &"x".repeat(2000)).await.unwrap();

    for key in ["b", "x"] {
        store.delete(USERS.key(key)).await.unwrap();
    }
    wait_until("the index is replaced", async || info().await.internal_name.is_some()).await;
    assert_eq!(find_by_name(&cluster, &client, "ÉMILE").await, ["a"]);
    assert_eq!(store.list(BY_NAME).range("ä".."Ö").names().await.unwrap(), ["c", "a"]);
    assert!(put("b", "Émile").await.unwrap_err().is_duplicate(BY_NAME));
    hearth(&cluster, "cluster verify").expect_code(0);
}

#[tokio::test]
#[ignore = "slow: reads thousands of keys"]
async fn a_remote_query_restarts_a_closure_only_if_its_snapshot_would_be_inconsistent() {
    let cluster = start_cluster(Options::new(1)).await;
    let (store, http) = (build_index(&cluster, IndexState::Ready).await.store(), cluster.client(0));
    // Thirty such keys are too many to validate in one request.
    let long_name = |number: usize| format!("{number:016000}");
    for number in 0..30 {
        http.assert_put(&format!("users/{}", long_name(number)), "{}").await;
    }
    for (reads, written, expected_runs) in [
        (30..31, "users/unread".to_owned(), 1),
        (30..31, format!("users/{}", long_name(30)), 2),
        (0..30, "users/unread".to_owned(), 1),
        (0..30, format!("users/{}", long_name(29)), 2),
        (40..70, "another/table".to_owned(), 1),
        (40..70, format!("users/{}", long_name(69)), 2),
    ] {
        let runs = AtomicUsize::new(0);
        let transaction = store.transact(async |tx| -> Result<_> {
            for number in reads.clone() {
                tx.get(USERS.key(long_name(number))).await?;
            }
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                http.assert_put(&written, "{}").await;
            }
            tx.list(BY_EMAIL).count().await
        });
        transaction.await.unwrap();
        assert_eq!(runs.into_inner(), expected_runs, "{reads:?}, {written:.20}");
    }
}
