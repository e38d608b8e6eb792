//! Sends injection payloads (SQL, shell, path, header, log and template) through every text field.
//! Each payload must either round-trip byte for byte or be rejected with an error that names the
//! field, and must never forge a log line.
//!
//! The fields come from `/openapi.json`. New parameters are covered automatically. A new request
//! body fails the test until it is added to [`samples`].

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearthdb_testkit::http::{Client, Outcome, Reply, Write, encode};
use hearthdb_testkit::{Cluster, Options};
use hyper::header::HeaderValue;
use serde_json::{Value, json};

/// Placeholder value for required parameters that are not under test.
const PLACEHOLDER: &str = "n1";
const INDEX: &str = "i/:by:a";

/// Returns harmless payloads that only reveal whether they were interpreted. A shell would create
/// the file `marker`.
fn corpus(marker: &Path) -> Vec<String> {
    let marker = marker.display();
    vec![
        "' OR '1'='1' --".to_owned(),
        "\"; SELECT 1; --".to_owned(),
        format!("; touch {marker} #"),
        format!("$(touch {marker})`touch {marker}`"),
        "../../../../etc/hostname".to_owned(),
        "%2e%2e%2f%00%0d%0a+".to_owned(),
        "x\r\nSet-Cookie: forged=1\r\n\r\nforged".to_owned(),
        "x\n1999-12-31T23:59:59.000000Z ERROR n1 forged".to_owned(),
        "x\"}\n{\"level\":\"ERROR\",\"message\":\"forged\"}".to_owned(),
        // This payload is a valid request ID, so it reaches the log.
        "\"}{\"level\":\"ERROR\",\"message\":\"forged\"}".to_owned(),
        "\u{1b}[1A\u{1b}[2Kforged".to_owned(),
        "{{7*7}}${7*7}#{7*7}<%=7*7%>".to_owned(),
        "${jndi:ldap://127.0.0.1:1/x}".to_owned(),
        "%s%n{}{0}".to_owned(),
        "<script>alert(1)</script>".to_owned(),
        "\u{0}\u{85}\u{2028}\u{202e}".to_owned(),
    ]
}

/// Returns a sample body for each operation that accepts JSON, covering all of its properties.
fn samples() -> Vec<(&'static str, Value)> {
    let operations = json!([
        {"op": "put", "key": "k", "text": "t", "content_type": "text/plain", "ttl": "1h"},
        {"op": "put", "key": "s", "text": "t", "session": null},
        {"op": "put", "key": "k", "value": "dA=="},
        {"op": "add", "key": "n", "by": 1, "ttl": "1h", "min": 0, "max": 1000000},
        {"op": "touch", "key": "k", "ttl": "1h"},
        {"op": "put", "key": "k", "text": "t", "keep_expiry": true},
        {"op": "delete_range", "prefix": "r/", "start": "r/a", "end": "r/b"},
    ]);
    let conditions = json!([
        {"key": "k", "text": "t"}, {"key": "k", "value": "dA=="}, {"key": "k", "exists": true},
        {"key": "k", "revision": 1}, {"key": "k", "version": 1}, {"key": "l", "token": 1},
        {"unchanged": {"prefix": "r/", "start": "r/a", "end": "r/b", "revision": 1, "count": 0}},
        {"unchanged": {"index": INDEX, "prefix": "s", "revision": 1, "count": 0}},
    ]);
    vec![
        ("put /age", json!({"name": "Ada", "age": 36})),
        (
            "post /v1/batch",
            json!({"operations": [
                {"op": "put", "key": "k", "text": "t", "content_type": "text/plain", "ttl": "1h",
                 "idempotency_key": "i1"},
                {"op": "put", "key": "s", "text": "t", "session": null},
                {"op": "put", "key": "k", "value": "dA==", "exists": true},
                {"op": "add", "key": "n", "by": 1, "revision": 0, "idempotency_key": "i2"},
                {"op": "delete", "key": "k", "idempotency_key": "i3"},
                {"op": "age", "name": "Ada", "age": 36, "idempotency_key": "i4"},
                {"op": "get", "key": "k"},
            ]}),
        ),
        ("post /v1/txn", json!({"if": conditions, "then": operations, "else": operations})),
        ("post /v1/indexes/{index}", json!({"if": conditions})),
        ("post /v1/tables/{table}", json!({"rows": [{"row": "{}", "set": {"a": "1"}}]})),
        ("post /v1/compact", json!({"revision": 1, "override_hold": false})),
        ("post /v1/cluster/leader", json!({"to": "n1"})),
        (
            "post /v1/cluster/members",
            json!({
                "name": "n2", "peer": "127.0.0.1:1", "http": "127.0.0.1:2", "replaces": "n1",
                "role": "voter",
            }),
        ),
        (
            "put /v1/cluster/members/{member}/address",
            json!({"peer": "127.0.0.1:1", "http": "127.0.0.1:2"}),
        ),
        (
            "post /v1/tokens",
            json!({"name": "ci", "role": "read", "prefixes": ["app/"], "ttl": "1h"}),
        ),
    ]
}

/// Checks that no log line was forged.
fn check_log(log: &Path, log_format: &str) -> Result<()> {
    let log = std::fs::read_to_string(log)?;
    for line in log.lines() {
        match log_format {
            "json" => {
                let line: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
                ensure!(line.is_object() && line["message"] != "forged", "{line}");
            }
            _ => ensure!(
                line.starts_with("20"),
                "the line does not start with a timestamp: {line:?}"
            ),
        }
        ensure!(
            !line.contains(char::is_control),
            "the line contains a control character: {line:?}"
        );
    }
    ensure!(log.contains("forged"), "no payload reached the log");
    Ok(())
}

/// An OpenAPI operation: one method on one path.
struct Operation<'a> {
    method: String,
    path: &'a str,
    parameters: Vec<&'a Value>,
    sample: Option<Value>,
}

/// A request field that accepts text.
enum Field<'a> {
    /// A parameter object from the OpenAPI document.
    Parameter(&'a Value),
    /// A JSON pointer into the sample body.
    Property(String),
}

impl Field<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Parameter(parameter) => parameter["name"].as_str().unwrap_or_default(),
            // An array element is named after its array.
            Self::Property(pointer) => {
                pointer.rsplit('/').find(|part| part.parse::<usize>().is_err()).unwrap_or_default()
            }
        }
    }
}

impl Operation<'_> {
    fn fields(&self) -> Vec<Field<'_>> {
        // Every request accepts this header, so `check_identifiers` tests it separately.
        let parameters =
            self.parameters.iter().filter(|parameter| parameter["name"] != "X-Request-Id");
        let mut fields: Vec<Field<'_>> =
            parameters.map(|parameter| Field::Parameter(parameter)).collect();
        let mut pointers = Vec::new();
        self.sample.iter().for_each(|sample| collect_leaves(sample, "", &mut pointers));
        fields.extend(pointers.into_iter().map(Field::Property));
        fields
    }

    /// Sends an otherwise valid request with `text` in `field`. Returns `None` if no HTTP client
    /// could send it.
    async fn send(&self, client: &Client, field: &Field<'_>, text: &str) -> Result<Option<Reply>> {
        let (mut path, mut query, mut headers) = (self.path.to_owned(), Vec::new(), Vec::new());
        for parameter in &self.parameters {
            let name = parameter["name"].as_str().context("name")?;
            let is_under_test = matches!(field, Field::Parameter(tried) if tried == parameter);
            let value = match name {
                _ if is_under_test => text,
                "session" | "id" => "1",
                "index" => INDEX,
                _ => PLACEHOLDER,
            };
            let encoded = encode(value);
            match parameter["in"].as_str() {
                Some("path") => path = path.replace(&format!("{{{name}}}"), &encoded),
                Some("query") if is_under_test || parameter["required"] == true => {
                    query.push(format!("{name}={encoded}"));
                }
                // Do not change the membership.
                Some("query") if name == "dry_run" => query.push("dry_run=true".to_owned()),
                Some("header") if is_under_test && HeaderValue::from_str(text).is_err() => {
                    return Ok(None);
                }
                Some("header") if is_under_test => headers.push((name, text)),
                _ => {}
            }
        }
        let mut body = self.sample.clone();
        if let (Field::Property(pointer), Some(body)) = (field, &mut body) {
            *body.pointer_mut(pointer).context("resolve the pointer in the sample")? = text.into();
        }
        let body = body.map_or_default(|body| body.to_string());
        let line = format!("{} {path}?{}", self.method, query.join("&"));
        client.request(&line, &headers, body).await.map(Some)
    }
}

/// Collects JSON pointers to all scalar values in `value`.
fn collect_leaves(value: &Value, pointer: &str, pointers: &mut Vec<String>) {
    match value {
        Value::Object(properties) => {
            properties.iter().for_each(|(name, value)| {
                collect_leaves(value, &format!("{pointer}/{name}"), pointers)
            });
        }
        Value::Array(items) => {
            items
                .iter()
                .enumerate()
                .for_each(|(i, value)| collect_leaves(value, &format!("{pointer}/{i}"), pointers));
        }
        _ => pointers.push(pointer.to_owned()),
    }
}

/// Collects the names of all properties that `schema` allows.
fn collect_properties(document: &Value, schema: &Value, names: &mut BTreeSet<String>) {
    if let Some(pointer) = schema["$ref"].as_str() {
        return collect_properties(
            document,
            document.pointer(&pointer[1..]).unwrap_or(&Value::Null),
            names,
        );
    }
    for option in schema["oneOf"].as_array().into_iter().flatten() {
        collect_properties(document, option, names);
    }
    for (name, schema) in schema["properties"].as_object().into_iter().flatten() {
        names.insert(name.clone());
        collect_properties(document, schema, names);
    }
    if schema["items"].is_object() {
        collect_properties(document, &schema["items"], names);
    }
}

/// Returns all operations in the OpenAPI document.
fn operations(document: &Value) -> Result<Vec<Operation<'_>>> {
    let samples = samples();
    let mut operations = Vec::new();
    for (path, item) in document["paths"].as_object().context("paths")? {
        for (method, operation) in item.as_object().context("methods")? {
            if ["head", "options"].contains(&method.as_str()) {
                continue;
            }
            let name = format!("{method} {path}");
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            let sample = samples
                .iter()
                .find(|(operation_name, _)| *operation_name == name)
                .map(|(_, sample)| sample.clone());
            let mut expected = BTreeSet::new();
            collect_properties(document, schema, &mut expected);
            let sample_text = sample.as_ref().map_or_default(ToString::to_string);
            let missing =
                expected.iter().find(|property| !sample_text.contains(&format!("\"{property}\":")));
            ensure!(missing.is_none(), "{name}: the sample is missing {missing:?}");
            // A stream never ends, so use HEAD, which returns the same headers.
            let is_stream =
                operation["responses"]["200"]["content"]["text/event-stream"].is_object();
            let method = if is_stream { "HEAD".to_owned() } else { method.to_uppercase() };
            operations.push(Operation {
                method,
                path,
                parameters: operation["parameters"].as_array().into_iter().flatten().collect(),
                sample,
            });
        }
    }
    Ok(operations)
}

/// Checks that the payload was either accepted unchanged or rejected with an error that names the
/// field, and that it injected no header.
fn check_reply(reply: &Reply, field: &str, text: &str) -> Result<()> {
    ensure!(reply.status < 500 && !reply.headers.contains_key("set-cookie"), "{reply:?}");
    // A response to HEAD has no body.
    if reply.body.is_empty() {
        return Ok(());
    }
    if reply.status < 400 {
        let response = reply.json().unwrap_or_default();
        let echoed = response[field].as_str().unwrap_or(text);
        ensure!(echoed == text, "the response contains {echoed:?}");
        return Ok(());
    }
    let problem = reply.json()?;
    let (code, detail) =
        (problem["code"].as_str().context("code")?, problem["detail"].as_str().context("detail")?);
    // JSON type errors report a position instead of a name. Errors other than `invalid_*` concern
    // stored data.
    let is_named =
        detail.to_lowercase().contains(&field.to_lowercase()) || detail.contains(" column ");
    ensure!(
        is_named || !code.starts_with("invalid_"),
        "the error does not name the field: {problem}"
    );
    Ok(())
}

/// Checks that `text` round-trips as a key and as a value through every read API.
async fn check_round_trip(client: &Client, text: &str) -> Result<()> {
    let path = format!("v1/kv/{}", encode(text));
    let media_type = if HeaderValue::from_str(text).is_ok() { text } else { "text/plain" };
    let put = client
        .request(&format!("PUT {path}"), &[("content-type", media_type)], text.to_owned())
        .await?;
    ensure!(put.status < 300, "{}", put.text());
    let read = client.get(&path).await?;
    ensure!(read.body == text.as_bytes() && read.header("content-type") == media_type, "{read:?}");

    let encoded = BASE64_STANDARD.encode(text);
    let prefix = encode(text);
    let page = client.get_json(&format!("v1/kv?values=true&prefix={prefix}")).await?;
    ensure!(page["items"][0]["key"] == text && page["items"][0]["value"] == *encoded, "{page}");

    let transaction = json!({
        "if": [{"key": text, "text": text}],
        "then": [{"op": "put", "key": text, "text": text}, {"op": "get", "key": text}],
    });
    let json_type = [("content-type", "application/json")];
    let reply = client.request("POST /v1/txn", &json_type, transaction.to_string()).await?;
    let found = &reply.json()?["results"][1];
    ensure!(found["key"] == text && found["value"] == *encoded, "{reply}");

    ensure!(
        client.write(Write::Age { name: text, age: 36 }, None).await == Outcome::Acknowledged,
        "the age was not accepted"
    );
    ensure!(client.get_ages(text).await? == [36], "the age was lost");
    Ok(())
}

/// Checks that `text` is either adopted or replaced as a request ID, and that it does not collide
/// with other idempotency keys.
async fn check_identifiers(client: &Client, text: &str) -> Result<()> {
    if HeaderValue::from_str(text).is_err() {
        return Ok(());
    }
    let is_valid_id = text.bytes().all(|byte| byte.is_ascii_graphic());
    let reply = client.request("GET /livez", &[("x-request-id", text)], "").await?;
    ensure!((reply.header("hearth-request-id") == text) == is_valid_id, "{reply:?}");
    for replayed in ["", "true"].into_iter().filter(|_| is_valid_id) {
        let reply = client.request("PUT /v1/kv/once", &[("idempotency-key", text)], "once").await?;
        ensure!(reply.header("hearth-idempotent-replay") == replayed, "{reply:?}");
    }
    Ok(())
}

/// Checks that a watch stream delivers an event for every payload.
async fn check_watch_events(client: &Client, payloads: &[String]) -> Result<()> {
    let mut missing: BTreeSet<&str> = payloads.iter().map(String::as_str).collect();
    let mut events = client.watch("", "0").await?;
    while !missing.is_empty() {
        let event = events
            .next_event()
            .await?
            .with_context(|| format!("the stream ended without {missing:?}"))?;
        let key = event.data["key"].as_str().context("key")?;
        if event.data["value"] == *BASE64_STANDARD.encode(key) {
            missing.remove(key);
        }
    }
    Ok(())
}

async fn check_all_fields(log_format: &str) -> Result<()> {
    let flags =
        ["--log-format", log_format, "--log-level", "debug", "--compute-local-program-post"];
    let cluster = Cluster::start(Options::new(1).flags(flags)).await?;
    let (node, marker) = (cluster.node(0), cluster.directory().join("mark"));
    let client = &node.client;
    let payloads = corpus(&marker);
    for text in &payloads {
        check_identifiers(client, text).await.with_context(|| format!("{text:?}"))?;
        check_round_trip(client, text).await.with_context(|| format!("{text:?}"))?;
    }
    check_watch_events(client, &payloads).await?;
    client.request_ok(&format!("PUT /v1/indexes/{INDEX}"), "").await?;
    let query = format!("POST /v1/indexes/{INDEX}");
    crate::fixture::wait_for("the index", async || client.request_ok(&query, "{}").await).await;
    let document = client.get_json("openapi.json").await?;
    for operation in operations(&document)? {
        for field in operation.fields() {
            for text in &payloads {
                let describe_request = || {
                    format!("{} {}, {}: {text:?}", operation.method, operation.path, field.name())
                };
                let Some(reply) =
                    operation.send(client, &field, text).await.with_context(describe_request)?
                else {
                    continue;
                };
                check_reply(&reply, field.name(), text).with_context(describe_request)?;
            }
        }
    }
    ensure!(!marker.exists(), "a payload was executed by a shell");
    check_log(&node.log, log_format)
}

#[tokio::test]
async fn payloads_are_inert_in_all_fields_and_both_log_formats() {
    tokio::try_join!(check_all_fields("json"), check_all_fields("text")).unwrap();
}
