//! Input is honoured or rejected, never ignored.

use hearth_client::error::Problem;
use hearthdb_testkit::http::raw;
use serde_json::{Value, json};

use crate::test_node::{TOKENS_FLAG, TestNode, bearer, token};

fn call(node: &TestNode, line: &str, headers: &[&str], body: &str) -> (u16, Value) {
    let response = node.request(line, headers, body);
    (raw::parse_status(&response).unwrap(), raw::parse_json_body(&response).unwrap_or_default())
}

/// Returns the body of the response to a request without headers or a body.
fn json_of(node: &TestNode, line: &str) -> Value {
    call(node, line, &[], "").1
}

fn open_session(node: &TestNode) -> Value {
    call(node, "POST /v1/sessions?ttl=1h", &[], "{}").1["session"].take()
}

/// The `hearth` of a later release relies on these responses to report that a node is too old.
#[test]
fn client_recognizes_a_request_that_the_node_does_not_know() {
    let node = TestNode::start_ready(&[]);
    for (line, body, is_unknown) in [
        ("GET /v1/future", "", true),
        ("PUT /v1/cluster", "", true),
        ("GET /v1/kv/a?future=1", "", true),
        ("POST /v1/compact", r#"{"revision":1,"future":true}"#, true),
        // Only some applications have other paths.
        ("GET /other", "", false),
        ("GET /v1/tables/missing", "", false),
        ("GET /v1/kv/a?revision=x", "", false),
        ("POST /v1/compact", r#"{"revision":"x"}"#, false),
        // The user writes the body of a transaction.
        ("POST /v1/txn", r#"{"els":[]}"#, false),
    ] {
        let (status, response) = call(&node, line, &[], body);
        let text = |field: &str| response[field].as_str().unwrap();
        let problem =
            Problem { detail: text("detail").into(), ..Problem::new(status, text("code")) };
        assert_eq!(problem.is_unknown_request(), is_unknown, "{line}: {response}");
    }
}

/// The routes come from the OpenAPI document, so a new route is covered automatically.
#[test]
fn every_route_rejects_input_that_it_does_not_declare() {
    let node = TestNode::start_ready(&[TOKENS_FLAG, "--compute-local-program-post"]);
    let document = json_of(&node, "GET /openapi.json");
    let parameter = regex::Regex::new(r"\{\w+}").unwrap();
    let (admin, mut routes) = (bearer(&token('3')), 0);
    for (template, item) in document["paths"].as_object().unwrap() {
        let path = parameter.replace(&template.replace("{index}", "a:by:b"), "1").into_owned();
        for method in ["get", "put", "post", "delete"] {
            let Some(operation) = item.get(method) else {
                continue;
            };
            routes += 1;
            let line = format!("{} {path}", method.to_uppercase());
            let rejects = |line: &str, headers: &[&str], body, field: &str| {
                let (status, problem) = call(&node, line, &[headers, &[&admin]].concat(), body);
                assert!(
                    status == 400 && problem["detail"].as_str().unwrap().contains(field),
                    "{line} {headers:?} {body}: {problem}"
                );
            };
            // The service that Hearth replaces ignored unknown parameters.
            if !["GET /cpu", "GET /local_program", "PUT /age", "GET /age/1"].contains(&&*line) {
                rejects(&format!("{line}?unknown=1"), &[], "", "");
            }
            if operation.get("requestBody").is_none() {
                rejects(&line, &[], r#"{"ttl":"60s"}"#, "takes no body");
            }
            for (name, value) in [("If-Fence", "a/1"), ("If-Match", "*"), ("Idempotency-Key", "k")]
            {
                let is_declared = operation["parameters"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|known| known["name"] == name);
                // A read is idempotent anyway.
                if !is_declared && (method, name) != ("get", "Idempotency-Key") {
                    rejects(&line, &[&format!("{name}: {value}")], "", name);
                }
            }
        }
    }
    assert!(routes > 40, "{routes}");
    assert_eq!(call(&node, "PUT /v1/locks/a?session=1&keep=true", &[&admin], "").0, 400);
    assert_eq!(call(&node, "PUT /v1/kv/a", &[&admin, "Idempotency-Key-Age: 1"], "").0, 400);
}

#[test]
fn every_write_honours_its_fence() {
    let node = TestNode::start_ready(&[]);
    let (session, other) = (open_session(&node), open_session(&node));
    let token = json_of(&node, &format!("PUT /v1/locks/job?session={session}"))["token"].take();
    let batch = json!({"operations": [
        {"op": "put", "key": "b", "text": ""}, {"op": "put", "key": "c", "text": ""},
        {"op": "add", "key": "n"}, {"op": "age", "name": "Ada", "age": 1},
    ]});
    let state = || {
        ["/v1/kv", "/age/Ada", "/v1/sessions"].map(|path| {
            let body = json_of(&node, &format!("GET {path}"));
            body.get("items").unwrap_or(&body).clone()
        })
    };
    for (line, body) in [
        ("PUT /v1/kv/a", "v"),
        ("DELETE /v1/kv/a", ""),
        ("POST /v1/txn", r#"{"then":[{"op":"add","key":"n"}]}"#),
        ("POST /v1/batch", &batch.to_string()),
        ("DELETE /v1/kv?prefix=b", ""),
        ("PUT /age", r#"{"name":"Ada","age":36}"#),
        ("DELETE /age/Ada", ""),
        ("POST /v1/sessions?ttl=1h", ""),
        (&format!("PUT /v1/elections/e?session={other}"), "v"),
        (&format!("DELETE /v1/locks/e?session={other}"), ""),
        (&format!("DELETE /v1/sessions/{other}"), ""),
    ] {
        let before = state();
        let (_, stale) = call(&node, line, &["If-Fence: job/1"], body);
        let results = stale["results"].as_array().cloned().unwrap_or(vec![stale]);
        assert!(results.iter().all(|result| result["code"] == "lock_lost"), "{line}: {results:?}");
        assert_eq!(state(), before, "{line}");
        assert!(call(&node, line, &[&format!("If-Fence: job/{token}")], body).0 < 300, "{line}");
        assert_ne!(state(), before, "{line}");
    }
}

/// Also checks an assumption about hyper; see `node/server/src/connections/stream/disconnect.rs`.
#[test]
fn closing_the_connection_cancels_a_wait() {
    let node = TestNode::start_ready(&[]);
    let (holder, waiter) = (open_session(&node), open_session(&node));
    json_of(&node, &format!("PUT /v1/locks/job?session={holder}"));
    let is_queued = || json_of(&node, "GET /v1/locks/job")["waiting"] != json!([]);
    let connection = node.send(raw::format_request(
        &format!("PUT /v1/elections/job?session={waiter}&wait=1h"),
        &[],
        "value",
    ));
    node.wait_until("the session is queued for the lock", is_queued);
    drop(connection);
    node.wait_until("the wait is cancelled", || !is_queued());
}

#[test]
fn reads_succeed_on_an_idle_node_with_a_small_buffer_budget() {
    let node = TestNode::start_ready(&["--http-buffer-bytes-max=2MiB"]);
    let (put, get) = (
        json!({"op": "put", "key": "k", "text": "v".repeat(20_000)}),
        json!({"op": "get", "key": "k"}),
    );
    // The transaction reads a value that it has just written, so the node cannot estimate the
    // response size in advance.
    let (_, txn) = call(&node, "POST /v1/txn", &[], &json!({"then": [put, get]}).to_string());
    assert_eq!(txn["results"][1]["found"], true);
    let (_, batch) =
        call(&node, "POST /v1/batch", &[], &json!({"operations": vec![get; 50]}).to_string());
    assert!(batch["results"].as_array().unwrap().iter().all(|result| result["status"] == 200));
}
