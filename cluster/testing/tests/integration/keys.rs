//! The key-value HTTP API on three nodes: preconditions, lists, transactions and idempotency keys,
//! with writes and reads on different nodes.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearth_testing::cluster::options::STABLE_LEADER_FLAGS;
use hearth_testing::http::{Client, Reply};
use hearth_testing::{Cluster, Options, seed};
use hyper::Method;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};

/// Number of random operations in [`nodes_match_reference_model`].
const STEPS: usize = 400;

/// Starts a cluster with a stable leader, because these tests send each write once and inspect its
/// response.
async fn start() -> Result<Cluster> {
    let flags = STABLE_LEADER_FLAGS.map(str::to_owned).to_vec();
    Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
}

async fn send(
    client: &Client,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> anyhow::Result<Reply> {
    client.request(method, path, headers, body.to_owned()).await
}

#[tokio::test]
async fn supports_preconditions_lists_transactions_and_idempotency_keys() {
    let cluster = start().await.unwrap();
    let clients = cluster.clients();
    let [a, b, c] = &clients[..] else { panic!() };

    // If-None-Match: *, then If-Match with the returned ETag.
    let create_only = [("if-none-match", "*"), ("content-type", "text/plain")];
    let created = send(a, Method::PUT, "v1/kv/k", &create_only, "one")
        .await
        .unwrap();
    assert_eq!(created.status, 201, "{}", created.text());
    let etag = created.header("etag").to_owned();
    let rejected = send(b, Method::PUT, "v1/kv/k", &create_only, "two")
        .await
        .unwrap();
    assert_eq!((rejected.status, rejected.header("etag")), (412, &*etag));
    let problem = rejected.json().unwrap();
    assert_eq!(
        (&problem["code"], &problem["outcome"]),
        (&json!("precondition_failed"), &json!("not_applied"))
    );
    let swapped = send(c, Method::PUT, "v1/kv/k", &[("if-match", &etag)], "two")
        .await
        .unwrap();
    assert_eq!(swapped.status, 200);
    assert_eq!(
        send(a, Method::DELETE, "v1/kv/k", &[("if-match", &etag)], "")
            .await
            .unwrap()
            .status,
        412
    );
    assert_eq!(
        send(a, Method::PUT, "v1/kv/none", &[("if-match", "*")], "x")
            .await
            .unwrap()
            .status,
        412
    );

    // A conditional GET with the current ETag, and a HEAD request.
    let etag = swapped.header("etag").to_owned();
    let not_modified = send(b, Method::GET, "v1/kv/k", &[("if-none-match", &etag)], "")
        .await
        .unwrap();
    assert_eq!(
        (
            not_modified.status,
            not_modified.header("etag"),
            not_modified.body.len()
        ),
        (304, &*etag, 0)
    );
    let head = send(b, Method::HEAD, "v1/kv/k", &[], "").await.unwrap();
    assert_eq!(
        (
            head.status,
            head.header("content-length"),
            head.header("etag")
        ),
        (200, "3", &*etag)
    );
    assert_eq!(head.body.len(), 0);
    assert_eq!(
        send(b, Method::DELETE, "v1/kv/k", &[("if-match", &etag)], "")
            .await
            .unwrap()
            .status,
        204
    );

    // Paginate forwards and backwards. All pages are read at one revision.
    let mut last_revision: u64 = 0;
    for n in 0..7 {
        let path = format!("v1/kv/list/{n}");
        let put = send(
            a,
            Method::PUT,
            &path,
            &[("content-type", "x/y")],
            &n.to_string(),
        )
        .await
        .unwrap();
        last_revision = put.header("hearth-revision").parse().unwrap();
    }
    // This key is newer than the revision of the pages.
    send(a, Method::PUT, "v1/kv/list/7", &[], "7")
        .await
        .unwrap();
    for reverse in [false, true] {
        // The node that serves a page may be lagging.
        let (mut keys, mut after) = (Vec::new(), String::new());
        for client in clients.iter().cycle() {
            let path = format!(
                "v1/kv?prefix=list/&limit=3&values=true&count=true&reverse={reverse}\
                 &revision={last_revision}&consistency=local{after}"
            );
            let page = client.get_json(&path).await.unwrap();
            assert_eq!(
                (&page["revision"], &page["count"]),
                (&json!(last_revision), &json!(7))
            );
            keys.extend(
                page["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|item| item["key"].as_str().unwrap().to_owned()),
            );
            assert_eq!(page["items"][0]["content_type"], "x/y");
            assert!(page["items"][0]["value"].is_string());
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => break,
            }
        }
        let mut expected: Vec<String> = (0..7).map(|n| format!("list/{n}")).collect();
        if reverse {
            expected.reverse();
        }
        assert_eq!(keys, expected);
    }
    let deleted = send(c, Method::DELETE, "v1/kv?prefix=list/", &[], "")
        .await
        .unwrap();
    assert_eq!(
        (deleted.status, &deleted.json().unwrap()["deleted"]),
        (200, &json!(8))
    );
    assert_eq!(
        send(c, Method::DELETE, "v1/kv", &[], "")
            .await
            .unwrap()
            .status,
        400
    );

    // An add creates a missing counter. A failed operation rolls back the whole transaction.
    let json_type = ("content-type", "application/json");
    let body = json!({
        "if": [{"key": "counter", "exists": false}],
        "then": [
            {"op": "add", "key": "counter", "by": 5},
            {"op": "put", "key": "note", "text": "héllo"},
        ],
        "else": [{"op": "add", "key": "note"}],
    })
    .to_string();
    let first = send(a, Method::POST, "v1/txn", &[json_type], &body)
        .await
        .unwrap();
    assert_eq!(first.status, 200, "{}", first.text());
    let response = first.json().unwrap();
    assert_eq!(
        (&response["succeeded"], &response["results"][0]["result"]),
        (&json!(true), &json!(5))
    );
    let second = send(b, Method::POST, "v1/txn", &[json_type], &body)
        .await
        .unwrap();
    assert_eq!(
        (second.status, &second.json().unwrap()["code"]),
        (409, &json!("not_an_integer"))
    );
    assert!(second.text().contains("else[0]"), "{}", second.text());
    assert_eq!(c.get_key("counter").await.unwrap().as_deref(), Some("5"));

    // A request with the same idempotency key is applied once, and returns the same response on
    // every node.
    let idempotent_headers = [json_type, ("idempotency-key", "order-1")];
    let add = json!({"then": [{"op": "add", "key": "counter", "by": 1}]}).to_string();
    let first = send(a, Method::POST, "v1/txn", &idempotent_headers, &add)
        .await
        .unwrap();
    assert_eq!(
        (first.status, first.header("hearth-idempotent-replay")),
        (200, "")
    );
    for client in &clients {
        let retry = send(client, Method::POST, "v1/txn", &idempotent_headers, &add)
            .await
            .unwrap();
        assert_eq!(
            (retry.status, retry.header("hearth-idempotent-replay")),
            (200, "true")
        );
        assert_eq!(
            (retry.text(), retry.header("hearth-revision")),
            (first.text(), first.header("hearth-revision"))
        );
    }
    assert_eq!(c.get_key("counter").await.unwrap().as_deref(), Some("6"));
    let other = send(
        b,
        Method::PUT,
        "v1/kv/x",
        &[("idempotency-key", "order-1")],
        "x",
    )
    .await
    .unwrap();
    assert_eq!(
        (other.status, &other.json().unwrap()["code"]),
        (422, &json!("idempotency_key_reused"))
    );
    assert_eq!(c.get_key("x").await.unwrap(), None);
}

/// The expected state of a key.
#[derive(Clone, Debug, PartialEq)]
struct ModelEntry {
    value: String,
    revision: u64,
    created_revision: u64,
}

#[tokio::test]
async fn nodes_match_reference_model() {
    let cluster = start().await.unwrap();
    let clients = cluster.clients();
    let mut random = seed::rng(77);
    let mut model = BTreeMap::new();
    for number in 0..STEPS {
        let client = &clients[random.random_range(0..3)];
        let result = apply_random_write(&mut model, client, &mut random).await;
        result.unwrap_or_else(|error| panic!("step {number}: {error:#}"));
        let reader = &clients[random.random_range(0..3)];
        check_against_model(&model, reader, random.random_bool(0.5))
            .await
            .unwrap_or_else(|error| panic!("step {number}: {error:#}"));
    }
}

/// Sends one random write through `client`, checks the response against the model, and updates the
/// model.
async fn apply_random_write(
    model: &mut BTreeMap<String, ModelEntry>,
    client: &Client,
    random: &mut StdRng,
) -> Result<()> {
    let key = ["a", "a/1", "a/2", "b", "n"][random.random_range(0..5)];
    let path = format!("v1/kv/{key}");
    let current = model.get(key).cloned();
    let revision = |reply: &Reply| reply.header("hearth-revision").parse::<u64>();
    let tag = current.as_ref().map_or("\"1\"".to_owned(), |entry| {
        format!("\"{}\"", entry.revision)
    });
    match random.random_range(0..8) {
        choice @ 0..=3 => {
            let (headers, precondition_holds): (Vec<(&str, &str)>, bool) = match choice {
                0 => (vec![("if-none-match", "*")], current.is_none()),
                1 => (vec![("if-match", &tag)], current.is_some()),
                2 => (vec![("if-match", "\"1\"")], false),
                _ => (vec![], true),
            };
            let value = random.random_range(-5..99i64).to_string();
            let reply = client
                .request(Method::PUT, &path, &headers, value.clone())
                .await?;
            if !precondition_holds {
                ensure!(
                    reply.status == 412,
                    "PUT {key} {headers:?}: {} {}",
                    reply.status,
                    reply.text()
                );
                let etag = if current.is_some() { tag.as_str() } else { "" };
                ensure!(
                    reply.header("etag") == etag,
                    "412 with ETag {:?}, expected {etag:?}",
                    reply.header("etag")
                );
                return Ok(());
            }
            let status = if current.is_some() { 200 } else { 201 };
            ensure!(
                reply.status == status,
                "PUT {key} {headers:?}: {} {}",
                reply.status,
                reply.text()
            );
            let revision = revision(&reply)?;
            let created = current.map_or(revision, |entry| entry.created_revision);
            model.insert(
                key.to_owned(),
                ModelEntry {
                    value,
                    revision,
                    created_revision: created,
                },
            );
        }
        4 => {
            let reply = client
                .request(Method::DELETE, &path, &[("if-match", &tag)], "")
                .await?;
            let status = if model.remove(key).is_some() {
                204
            } else {
                412
            };
            ensure!(
                reply.status == status,
                "DELETE {key}: {} {}",
                reply.status,
                reply.text()
            );
        }
        5 => {
            let reply = client.request(Method::DELETE, &path, &[], "").await?;
            let status = if model.remove(key).is_some() {
                204
            } else {
                404
            };
            ensure!(
                reply.status == status,
                "DELETE {key}: {} {}",
                reply.status,
                reply.text()
            );
        }
        6 if random.random_bool(0.3) => {
            let reply = client
                .request(Method::DELETE, "v1/kv?prefix=a%2F", &[], "")
                .await?;
            let before = model.len();
            model.retain(|key, _| !key.starts_with("a/"));
            ensure!(
                reply.json()?["deleted"] == json!(before - model.len()),
                "{}",
                reply.text()
            );
        }
        _ => {
            let must_exist = random.random_bool(0.5);
            let body = json!({
                "if": [{"key": "b", "exists": must_exist}],
                "then": [{"op": "add", "key": key, "by": 3}, {"op": "get", "key": key}],
                "else": [{"op": "delete", "key": key}, {"op": "put", "key": "n", "text": "7"}],
            });
            let reply = client
                .request(Method::POST, "v1/txn", &[], body.to_string())
                .await?;
            ensure!(reply.status == 200, "{}", reply.text());
            let (response, revision) = (reply.json()?, revision(&reply)?);
            let succeeded = model.contains_key("b") == must_exist;
            ensure!(response["succeeded"] == json!(succeeded), "{response}");
            let created =
                |old: Option<&ModelEntry>| old.map_or(revision, |entry| entry.created_revision);
            if succeeded {
                let sum = current
                    .as_ref()
                    .map_or(0, |entry| entry.value.parse().unwrap_or(0))
                    + 3i64;
                ensure!(response["results"][0]["result"] == json!(sum), "{response}");
                ensure!(
                    response["results"][1]["revision"] == json!(revision),
                    "{response}"
                );
                let new = ModelEntry {
                    value: sum.to_string(),
                    revision,
                    created_revision: created(current.as_ref()),
                };
                model.insert(key.to_owned(), new);
            } else {
                ensure!(
                    response["results"][0]["deleted"] == json!(model.remove(key).is_some()),
                    "{response}"
                );
                let created = created(model.get("n"));
                model.insert(
                    "n".to_owned(),
                    ModelEntry {
                        value: "7".to_owned(),
                        revision,
                        created_revision: created,
                    },
                );
            }
        }
    }
    Ok(())
}

/// Checks that the keys listed by `client` match the model.
async fn check_against_model(
    model: &BTreeMap<String, ModelEntry>,
    client: &Client,
    reverse: bool,
) -> Result<()> {
    let listed = client
        .get_json(&format!("v1/kv?values=true&reverse={reverse}"))
        .await?;
    let items = listed["items"].as_array().cloned().unwrap_or_default();
    let base64 = |text: &str| json!(BASE64_STANDARD.encode(text));
    let mut expected: Vec<(Value, Value, Value, Value)> = model
        .iter()
        .map(|(key, found)| {
            (
                json!(key),
                json!(found.revision),
                json!(found.created_revision),
                base64(&found.value),
            )
        })
        .collect();
    if reverse {
        expected.reverse();
    }
    let found: Vec<(Value, Value, Value, Value)> = items
        .iter()
        .map(|item| {
            let field = |name: &str| item[name].clone();
            (
                field("key"),
                field("revision"),
                field("created_revision"),
                field("value"),
            )
        })
        .collect();
    ensure!(found == expected, "listed {found:?}, expected {expected:?}");
    Ok(())
}
