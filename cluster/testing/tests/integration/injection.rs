//! Text that means something elsewhere (to SQL, a shell, a path, a header, a log, a template) goes through every field that
//! takes text. It comes back byte for byte, or is refused by the field's name, and writes no line into a log.
//!
//! The fields are those of `/openapi.json`. A new parameter is tried by itself; a new body fails until [`samples`] has it.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearth_testing::http::{Client, Outcome, Reply};
use hearth_testing::{Cluster, Options};
use hyper::Method;
use hyper::header::HeaderValue;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

/// Where a parameter must be given and is not the one that is tried.
const ANY: &str = "n1";

/// Harmless: each only shows whether something is interpreted. A shell would make the file `mark`.
fn corpus(mark: &Path) -> Vec<String> {
    let mark = mark.display();
    vec![
        "' OR '1'='1' --".to_owned(),
        "\"; SELECT 1; --".to_owned(),
        format!("; touch {mark} #"),
        format!("$(touch {mark})`touch {mark}`"),
        "../../../../etc/hostname".to_owned(),
        "%2e%2e%2f%00%0d%0a+".to_owned(),
        "x\r\nSet-Cookie: forged=1\r\n\r\nforged".to_owned(),
        "x\n1999-12-31T23:59:59.000000Z ERROR n1 forged".to_owned(),
        "x\"}\n{\"level\":\"ERROR\",\"message\":\"forged\"}".to_owned(),
        // A request id can be this one, and is in the log.
        "\"}{\"level\":\"ERROR\",\"message\":\"forged\"}".to_owned(),
        "\u{1b}[1A\u{1b}[2Kforged".to_owned(),
        "{{7*7}}${7*7}#{7*7}<%=7*7%>".to_owned(),
        "${jndi:ldap://127.0.0.1:1/x}".to_owned(),
        "%s%n{}{0}".to_owned(),
        "<script>alert(1)</script>".to_owned(),
        "\u{0}\u{85}\u{2028}\u{202e}".to_owned(),
    ]
}

/// A body for each operation that takes JSON, with every property that it may have.
fn samples() -> Vec<(&'static str, Value)> {
    let operations = json!([
        {"op": "put", "key": "k", "text": "t", "content_type": "text/plain", "ttl": "1h"},
        {"op": "put", "key": "s", "text": "t", "session": null},
        {"op": "put", "key": "k", "value": "dA=="},
        {"op": "add", "key": "n", "by": 1},
    ]);
    let conditions = json!([
        {"key": "k", "text": "t"}, {"key": "k", "value": "dA=="}, {"key": "k", "exists": true}, {"key": "k", "revision": 1},
        {"key": "l", "token": 1},
    ]);
    vec![
        ("put /age", json!({"name": "Ada", "age": 36})),
        (
            "post /v1/batch",
            json!({"operations": [
                {"op": "put", "key": "k", "text": "t", "content_type": "text/plain", "ttl": "1h", "idempotency_key": "i1"},
                {"op": "put", "key": "s", "text": "t", "session": null},
                {"op": "put", "key": "k", "value": "dA==", "exists": true},
                {"op": "add", "key": "n", "by": 1, "revision": 0, "idempotency_key": "i2"},
                {"op": "delete", "key": "k", "idempotency_key": "i3"},
                {"op": "age", "name": "Ada", "age": 36, "idempotency_key": "i4"},
                {"op": "get", "key": "k"},
            ]}),
        ),
        ("post /v1/txn", json!({"if": conditions, "then": operations, "else": operations})),
        ("post /v1/cluster/leader", json!({"to": "n1"})),
        (
            "post /v1/cluster/members",
            json!({"name": "n2", "peer": "127.0.0.1:1", "http": "127.0.0.1:2", "replaces": "n1", "role": "voter"}),
        ),
        ("put /v1/cluster/members/{member}/address", json!({"peer": "127.0.0.1:1", "http": "127.0.0.1:2"})),
        ("post /v1/tokens", json!({"name": "ci", "role": "read", "prefixes": ["app/"], "ttl": "1h"})),
    ]
}

/// Every line is the node's own.
fn check_log(log: &Path, log_format: &str) -> Result<()> {
    let log = std::fs::read_to_string(log)?;
    for line in log.lines() {
        match log_format {
            "json" => {
                let line: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
                ensure!(line.is_object() && line["message"] != "forged", "{line}");
            }
            _ => ensure!(line.starts_with("20"), "no time at its beginning: {line:?}"),
        }
        ensure!(!line.contains(char::is_control), "a terminal would obey it: {line:?}");
    }
    ensure!(log.contains("forged"), "nothing of what was sent is in the log");
    Ok(())
}

/// One method of one path.
struct Operation<'a> {
    method: Method,
    path: &'a str,
    parameters: Vec<&'a Value>,
    sample: Option<Value>,
}

/// Something in a request that takes text.
enum Field<'a> {
    /// As the document has it.
    Parameter(&'a Value),
    /// Where it is in the sample.
    Property(String),
}

impl Field<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Parameter(parameter) => parameter["name"].as_str().unwrap_or_default(),
            // In a list of texts it is the list that has a name.
            Self::Property(pointer) => {
                pointer.rsplit('/').find(|part| part.parse::<usize>().is_err()).unwrap_or_default()
            }
        }
    }
}

impl Operation<'_> {
    fn fields(&self) -> Vec<Field<'_>> {
        // Every request has this one, see [`identifies`].
        let parameters = self.parameters.iter().filter(|parameter| parameter["name"] != "X-Request-Id");
        let mut fields: Vec<Field<'_>> = parameters.map(|parameter| Field::Parameter(parameter)).collect();
        let mut pointers = Vec::new();
        self.sample.iter().for_each(|sample| leaves(sample, "", &mut pointers));
        fields.extend(pointers.into_iter().map(Field::Property));
        fields
    }

    /// Sends a request that is good but for `text` in `field`. None where no HTTP client can send it.
    async fn send(&self, client: &Client, field: &Field<'_>, text: &str) -> Result<Option<Reply>> {
        let (mut path, mut query, mut headers) = (self.path.to_owned(), Vec::new(), Vec::new());
        for parameter in &self.parameters {
            let name = parameter["name"].as_str().context("name")?;
            let is_tried = matches!(field, Field::Parameter(tried) if tried == parameter);
            let value = match name {
                _ if is_tried => text,
                "session" | "id" => "1",
                _ => ANY,
            };
            let encoded = utf8_percent_encode(value, NON_ALPHANUMERIC);
            match parameter["in"].as_str() {
                Some("path") => path = path.replace(&format!("{{{name}}}"), &encoded.to_string()),
                Some("query") if is_tried || parameter["required"] == true => {
                    query.push(format!("{name}={encoded}"));
                }
                // The members stay as they are.
                Some("query") if name == "dry_run" => query.push("dry_run=true".to_owned()),
                Some("header") if is_tried && HeaderValue::from_str(text).is_err() => return Ok(None),
                Some("header") if is_tried => headers.push((name, text)),
                _ => {}
            }
        }
        let mut body = self.sample.clone();
        if let (Field::Property(pointer), Some(body)) = (field, &mut body) {
            *body.pointer_mut(pointer).context("a pointer into the sample")? = text.into();
        }
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        client
            .request(self.method.clone(), &format!("{path}?{}", query.join("&")), &headers, body)
            .await
            .map(Some)
    }
}

/// Pointers to everything in `value` that has no parts.
fn leaves(value: &Value, at: &str, found: &mut Vec<String>) {
    match value {
        Value::Object(properties) => {
            properties.iter().for_each(|(name, value)| leaves(value, &format!("{at}/{name}"), found));
        }
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(i, value)| leaves(value, &format!("{at}/{i}"), found));
        }
        _ => found.push(at.to_owned()),
    }
}

/// The names of all properties that a body by this schema may have.
fn properties(document: &Value, schema: &Value, found: &mut BTreeSet<String>) {
    if let Some(pointer) = schema["$ref"].as_str() {
        return properties(document, document.pointer(&pointer[1..]).unwrap_or(&Value::Null), found);
    }
    for option in schema["oneOf"].as_array().into_iter().flatten() {
        properties(document, option, found);
    }
    for (name, schema) in schema["properties"].as_object().into_iter().flatten() {
        found.insert(name.clone());
        properties(document, schema, found);
    }
    if schema["items"].is_object() {
        properties(document, &schema["items"], found);
    }
}

/// Everything that the document says one can ask for.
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
            let sample = samples.iter().find(|(of, _)| *of == name).map(|(_, sample)| sample.clone());
            let mut wanted = BTreeSet::new();
            properties(document, schema, &mut wanted);
            let has = sample.as_ref().map(ToString::to_string).unwrap_or_default();
            let missing = wanted.iter().find(|property| !has.contains(&format!("\"{property}\":")));
            ensure!(missing.is_none(), "{name}: the sample lacks {missing:?}");
            // A stream has no end; its head is the same.
            let is_stream = operation["responses"]["200"]["content"]["text/event-stream"].is_object();
            let method = if is_stream { "HEAD".to_owned() } else { method.to_uppercase() };
            operations.push(Operation {
                method: method.parse()?,
                path,
                parameters: operation["parameters"].as_array().into_iter().flatten().collect(),
                sample,
            });
        }
    }
    Ok(operations)
}

/// It was taken, or refused by the field's name; and no header is the text's doing.
fn check(reply: &Reply, field: &str, text: &str) -> Result<()> {
    ensure!(reply.status < 500 && !reply.headers.contains_key("set-cookie"), "{reply:?}");
    // The answer to HEAD has none.
    if reply.body.is_empty() {
        return Ok(());
    }
    if reply.status < 400 {
        let answer = reply.json().unwrap_or_default();
        let told = answer[field].as_str().unwrap_or(text);
        ensure!(told == text, "it answers {told:?}");
        return Ok(());
    }
    let problem = reply.json()?;
    let (code, detail) =
        (problem["code"].as_str().context("code")?, problem["detail"].as_str().context("detail")?);
    // Of JSON of another type it says where it is. Other refusals are about what is stored.
    let is_named = detail.to_lowercase().contains(&field.to_lowercase()) || detail.contains(" column ");
    ensure!(is_named || !code.starts_with("invalid_"), "the refusal does not name it: {problem}");
    Ok(())
}

/// What is stored under and as `text` is found again, in every way that there is.
async fn comes_back(client: &Client, text: &str) -> Result<()> {
    let path = client.url(&["v1", "kv", text]);
    let media_type = if HeaderValue::from_str(text).is_ok() { text } else { "text/plain" };
    let put = client.request(Method::PUT, &path, &[("content-type", media_type)], text.to_owned()).await?;
    ensure!(put.status < 300, "{}", put.text());
    let got = client.get(&path).await?;
    ensure!(got.body == text.as_bytes() && got.header("content-type") == media_type, "{got:?}");

    let encoded = BASE64_STANDARD.encode(text);
    let prefix = utf8_percent_encode(text, NON_ALPHANUMERIC);
    let page = client.get_json(&format!("v1/kv?values=true&prefix={prefix}")).await?;
    ensure!(page["items"][0]["key"] == text && page["items"][0]["value"] == *encoded, "{page}");

    let transaction = json!({
        "if": [{"key": text, "text": text}],
        "then": [{"op": "put", "key": text, "text": text}, {"op": "get", "key": text}],
    });
    let json_type = [("content-type", "application/json")];
    let reply = client.request(Method::POST, "v1/txn", &json_type, transaction.to_string()).await?;
    let found = &reply.json()?["results"][1];
    ensure!(found["key"] == text && found["value"] == *encoded, "{}", reply.text());

    ensure!(client.put_age(text, 36).await == Outcome::Acknowledged, "the age was not taken");
    ensure!(client.ages(text).await? == [36], "the age is lost");
    Ok(())
}

/// A request id is taken over or replaced, and an idempotency key is another than all others.
async fn identifies(client: &Client, text: &str) -> Result<()> {
    if HeaderValue::from_str(text).is_err() {
        return Ok(());
    }
    let is_taken = text.bytes().all(|byte| byte.is_ascii_graphic());
    let reply = client.request(Method::GET, "livez", &[("x-request-id", text)], "").await?;
    ensure!((reply.header("hearth-request-id") == text) == is_taken, "{reply:?}");
    for replayed in ["", "true"].into_iter().filter(|_| is_taken) {
        let reply = client.request(Method::PUT, "v1/kv/once", &[("idempotency-key", text)], "once").await?;
        ensure!(reply.header("hearth-idempotent-replay") == replayed, "{reply:?}");
    }
    Ok(())
}

/// A stream tells of every one of them.
async fn watched(client: &Client, texts: &[String]) -> Result<()> {
    let mut missing: BTreeSet<&str> = texts.iter().map(String::as_str).collect();
    let mut events = client.watch("", "0").await?;
    while !missing.is_empty() {
        let event = events.next().await?.with_context(|| format!("the stream ended without {missing:?}"))?;
        let key = event.data["key"].as_str().context("key")?;
        if event.data["value"] == *BASE64_STANDARD.encode(key) {
            missing.remove(key);
        }
    }
    Ok(())
}

async fn everywhere(log_format: &str) -> Result<()> {
    let flags = ["--log-format", log_format, "--log-level", "debug"].map(str::to_owned).to_vec();
    let cluster = Cluster::start(Options { nodes: 1, flags, ..Options::default() }).await?;
    let (node, mark) = (cluster.node(0), cluster.directory().join("mark"));
    let client = &node.client;
    let texts = corpus(&mark);
    for text in &texts {
        identifies(client, text).await.with_context(|| format!("{text:?}"))?;
        comes_back(client, text).await.with_context(|| format!("{text:?}"))?;
    }
    watched(client, &texts).await?;
    let document = client.get_json("openapi.json").await?;
    let mut sent = 0;
    for operation in operations(&document)? {
        for field in operation.fields() {
            for text in &texts {
                let what = || format!("{} {}, {}: {text:?}", operation.method, operation.path, field.name());
                let Some(reply) = operation.send(client, &field, text).await.with_context(what)? else {
                    continue;
                };
                check(&reply, field.name(), text).with_context(what)?;
                sent += 1;
            }
        }
    }
    println!("{sent} requests");
    ensure!(!mark.exists(), "a shell has run");
    check_log(&node.log, log_format)
}

#[tokio::test]
async fn text_stays_text_in_every_field_and_in_the_json_log() {
    everywhere("json").await.unwrap();
}

#[tokio::test]
async fn text_stays_text_in_every_field_and_in_the_text_log() {
    everywhere("text").await.unwrap();
}
