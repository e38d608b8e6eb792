//! What the OpenAPI document allows is taken, and what it forbids is refused: for every parameter and every field of a
//! JSON body, with cases made from the document itself.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::Write;

use hearth_testing::http::raw;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;
use serde_json::{Value, json};

use crate::served::Served;

/// What people type, and what they mistype.
const TEXTS: [&str; 49] = [
    "",
    "0",
    "1",
    "-1",
    "+1",
    "01",
    "1.0",
    "1.5",
    "150",
    "151",
    "true",
    "false",
    "True",
    "yes",
    "null",
    "x",
    "a b",
    "é",
    "500ms",
    "0ms",
    "0s",
    "5s",
    "101y",
    "30",
    "1h30m",
    "1h 30m",
    "1.5h",
    "2hours",
    "\"5\"",
    "*",
    "W/\"5\"",
    "\"5\", W/\"6\"",
    "\"a,b\"",
    "5, 6",
    "\"5",
    "local",
    "disk",
    "disk,leader",
    "cluster",
    "warn",
    // Base64 as it is to be, with a bit too many, and without its padding.
    "AP8=",
    "AP9=",
    "AP8",
    "n9:7080",
    "n9:0",
    "n9:+80",
    "n9:65536",
    "[::1]:80",
    "::1:80",
];

/// What a schema cannot say: two parameters exclude each other, a name has to be that of a member, …
fn is_beyond_schemas(name: &str, given: &str) -> bool {
    match name {
        // A member's name; a time, or how long ago it was.
        "node" | "since" => true,
        // Of the two ways to write `true`, the schema of a boolean has one.
        "verbose" => given.is_empty(),
        // At most 100 years, all its numbers together.
        "ttl" => given == "101y",
        // At most an hour.
        "wait" => ["101y", "1h30m"].contains(&given),
        // It requires `wait`.
        "keep" => given == "true",
        // It requires an idempotency key.
        "Idempotency-Key-Age" => given.parse::<u32>().is_ok(),
        // A new member may not be called like the id of another one.
        "name" => given == "1" || given == "01",
        _ => false,
    }
}

/// Of these a condition, and a value that is put, need one.
const ONE_OF: [&str; 4] = ["exists", "revision", "value", "text"];

struct Document {
    json: Value,
    /// Compiling a pattern takes longer than a request.
    patterns: RefCell<HashMap<String, Regex>>,
}

impl Document {
    fn matches(&self, pattern: &str, text: &str) -> bool {
        let mut patterns = self.patterns.borrow_mut();
        patterns.entry(pattern.to_owned()).or_insert_with(|| Regex::new(pattern).unwrap()).is_match(text)
    }

    fn resolved<'a>(&'a self, schema: &'a Value) -> &'a Value {
        let reference = schema["$ref"].as_str().and_then(|reference| reference.strip_prefix('#'));
        reference.map_or(schema, |pointer| self.json.pointer(pointer).unwrap())
    }

    /// Whether a value keeps to a schema, as far as this document uses schemas.
    fn allows(&self, schema: &Value, value: &Value) -> bool {
        let schema = self.resolved(schema);
        if let Some(several) = schema["oneOf"].as_array() {
            return several.iter().filter(|one| self.allows(one, value)).count() == 1;
        }
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.as_f64().unwrap().fract() == 0.0 => "integer",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let kinds = &schema["type"];
        if !kinds.is_null()
            && kinds != kind
            && !kinds.as_array().is_some_and(|kinds| kinds.contains(&kind.into()))
        {
            return false;
        }
        let bound = |name: &str| schema[name].as_f64();
        let within = |size: f64, least: &str, most: &str| {
            bound(least).is_none_or(|least| size >= least) && bound(most).is_none_or(|most| size <= most)
        };
        schema["enum"].as_array().is_none_or(|all| all.contains(value))
            && match value {
                Value::Number(number) => within(number.as_f64().unwrap(), "minimum", "maximum"),
                Value::String(text) => {
                    let pattern = schema["pattern"].as_str();
                    #[allow(clippy::cast_precision_loss, reason = "lengths are short")]
                    let length = text.chars().count() as f64;
                    within(length, "minLength", "maxLength")
                        && pattern.is_none_or(|pattern| self.matches(pattern, text))
                }
                Value::Array(items) => {
                    #[allow(clippy::cast_precision_loss, reason = "lengths are short")]
                    let length = items.len() as f64;
                    within(length, "minItems", "maxItems")
                        && items.iter().all(|item| self.allows(&schema["items"], item))
                }
                Value::Object(fields) => {
                    let required = schema["required"].as_array().into_iter().flatten();
                    let is_closed = schema["additionalProperties"] == false;
                    required.into_iter().all(|name| fields.contains_key(name.as_str().unwrap()))
                        && fields.iter().all(|(name, value)| match schema["properties"].get(name) {
                            Some(schema) => self.allows(schema, value),
                            None => !is_closed,
                        })
                }
                _ => true,
            }
    }

    /// The value that a parameter's text stands for; `None` when it cannot be one of this schema.
    fn read(&self, schema: &Value, text: &str) -> Option<Value> {
        let is = |kind: &str| schema["type"] == kind || schema["type"][0] == kind;
        if is("integer") {
            let plain = text
                .parse::<i128>()
                .ok()
                .filter(|number| number.to_string() == text || text.starts_with('0'));
            return plain.map(|number| json!(number.to_string().parse::<f64>().unwrap()));
        }
        if is("boolean") { text.parse::<bool>().ok().map(Value::from) } else { Some(text.into()) }
    }
}

/// The status of the answer; the rest of it may have no end.
fn status(node: &Served, request: &str) -> u16 {
    raw::status(&raw::read_until(&mut node.send(request), "\r\n").unwrap()).unwrap()
}

/// Whether the request itself was at fault.
fn is_refused(status: u16) -> bool {
    matches!(status, 400 | 413 | 414 | 415)
}

fn document(node: &Served) -> Document {
    Document { json: raw::json(&node.get("/openapi.json")).unwrap(), patterns: RefCell::default() }
}

#[test]
fn parameters_are_as_documented() {
    let flags = ["--compute-local-program-path", "/bin/sh", "--request-timeout", "20ms"];
    let node = Served::ready(&flags);
    let document = document(&node);
    let (mut wrong, mut cases) = (String::new(), 0);
    for (path, item) in document.json["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            // They say the same as the others.
            if method == "head" || method == "options" {
                continue;
            }
            let path = path
                .replace("{key}", "probe")
                .replace("{name}", "probe")
                .replace("{member}", "nobody")
                .replace("{id}", "9999999");
            let parameters = operation["parameters"].as_array().unwrap();
            let parameters =
                parameters.iter().filter(|one| one["name"] != "X-Request-Id" && one["in"] != "path");
            for parameter in parameters.clone() {
                let (name, schema) = (parameter["name"].as_str().unwrap(), &parameter["schema"]);
                let bounds = [&schema["minimum"], &schema["maximum"]].into_iter().filter_map(Value::as_u64);
                let around = bounds
                    .flat_map(|bound| [bound.saturating_sub(1), bound, bound + 1])
                    .map(|bound| bound.to_string());
                let longest = schema["maxLength"].as_u64().map(|most| usize::try_from(most).unwrap());
                let lengths = longest.into_iter().flat_map(|most| ["x".repeat(most), "x".repeat(most + 1)]);
                for text in TEXTS.map(str::to_owned).into_iter().chain(around).chain(lengths) {
                    let is_header = parameter["in"] == "header";
                    // A header is ASCII, and one without a value may be none.
                    let is_short = path == "/v1/sessions" && text == "500ms";
                    if is_short
                        || is_beyond_schemas(name, &text)
                        || is_header && (text.is_empty() || !text.is_ascii())
                    {
                        continue;
                    }
                    let (query, header) = match is_header {
                        true => (String::new(), format!("{name}: {text}\r\n")),
                        false => (
                            format!("?{name}={}", utf8_percent_encode(&text, NON_ALPHANUMERIC)),
                            String::new(),
                        ),
                    };
                    // What else it needs.
                    let others = parameters.clone().filter(|other| other["name"] != name);
                    let needed = others.filter(|other| other["in"] == "query" && other["required"] == true);
                    let query = needed.fold(query, |query, needed| {
                        let value = if needed["name"] == "prefix" { "none" } else { "9999999" };
                        let join = if query.is_empty() { '?' } else { '&' };
                        format!("{query}{join}{}={value}", needed["name"].as_str().unwrap())
                    });
                    let body = match operation["operationId"].as_str().unwrap() {
                        "age_append" => r#"{"name":"probe","age":1}"#,
                        "txn_apply" => "{}",
                        "batch_apply" => r#"{"operations":[{"op":"get","key":"k"}]}"#,
                        // Whatever the parameters are, these changes cannot be made.
                        "cluster_member_add" => r#"{"name":"n1"}"#,
                        "cluster_transfer" => r#"{"to":"n1"}"#,
                        _ => "",
                    };
                    let request = format!(
                        "{} {path}{query} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{header}Content-Length: {}\r\n\r\n{body}",
                        method.to_uppercase(),
                        body.len()
                    );
                    let allowed =
                        document.read(schema, &text).is_some_and(|value| document.allows(schema, &value));
                    let status = status(&node, &request);
                    // A key that is not there, or a revision that is not reached, is another matter.
                    if is_refused(status) == allowed {
                        let _ = writeln!(
                            wrong,
                            "{method} {path} {name}={text:.40?}: allowed {allowed}, answered {status}"
                        );
                    }
                    cases += 1;
                }
            }
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
    assert!(cases > 1000, "{cases}");
}

/// A check that is new can be excluded as the others can.
#[test]
fn every_check_can_be_left_out() {
    let node = Served::ready(&[]);
    let answer = node.get("/readyz?verbose");
    let checks: Vec<&str> =
        answer.lines().filter_map(|line| line.strip_prefix("[+]")?.strip_suffix(" ok")).collect();
    assert!(checks.len() > 6, "{answer}");
    for check in checks {
        let answer = node.get(&format!("/readyz?verbose&exclude={check}"));
        assert!(
            answer.starts_with("HTTP/1.1 200") && !answer.contains(&format!("]{check} ")),
            "{check}: {answer}"
        );
    }
}

#[test]
fn bodies_are_as_documented() {
    let tokens = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tokens.toml");
    let node = Served::ready(&["--security-tokens", tokens]);
    let admin = format!("Authorization: Bearer {}\r\n", crate::served::token('3'));
    let document = document(&node);
    let of_txn = |field: &str, item: Value| json!({ field: [item] });
    let of_batch = |operation: Value| ("POST", "/v1/batch", "Batch", json!({ "operations": [operation] }));
    let bases = [
        of_batch(
            json!({"op": "put", "key": "k", "text": "t", "ttl": "1s", "content_type": "a/b", "exists": true}),
        ),
        of_batch(json!({"op": "put", "key": "k", "value": "AP8="})),
        of_batch(json!({"op": "delete", "key": "k", "revision": 1})),
        of_batch(json!({"op": "add", "key": "n", "by": 1})),
        of_batch(json!({"op": "age", "name": "n", "age": 1, "idempotency_key": "i"})),
        of_batch(json!({"op": "get", "key": "k"})),
        ("PUT", "/age", "Append", json!({"name": "n", "age": 1})),
        ("POST", "/v1/txn", "Transaction", json!({"if": [], "then": [], "else": []})),
        ("POST", "/v1/txn", "Transaction", of_txn("if", json!({"key": "k", "exists": true}))),
        ("POST", "/v1/txn", "Transaction", of_txn("if", json!({"key": "k", "revision": 1}))),
        ("POST", "/v1/txn", "Transaction", of_txn("if", json!({"key": "k", "text": "t"}))),
        ("POST", "/v1/txn", "Transaction", of_txn("if", json!({"key": "k", "value": "AP8="}))),
        (
            "POST",
            "/v1/txn",
            "Transaction",
            of_txn("then", json!({"op": "put", "key": "k", "text": "t", "ttl": "1s", "content_type": "a/b"})),
        ),
        ("POST", "/v1/txn", "Transaction", of_txn("then", json!({"op": "put", "key": "k", "value": "AP8="}))),
        ("POST", "/v1/txn", "Transaction", of_txn("else", json!({"op": "add", "key": "n", "by": 1}))),
        ("POST", "/v1/txn", "Transaction", of_txn("then", json!({"op": "get", "key": "k"}))),
        ("POST", "/v1/txn", "Transaction", of_txn("then", json!({"op": "delete", "key": "k"}))),
        (
            "POST",
            "/v1/tokens",
            "NewToken",
            json!({"name": "t", "role": "read", "prefixes": ["app/"], "ttl": "30d"}),
        ),
        // Only planned: the node would wait for the others.
        (
            "POST",
            "/v1/cluster/members?dry_run=true",
            "NewMember",
            json!({"name": "n9", "peer": "n9:7080", "http": "n9:8080", "role": "voter", "replaces": "n1"}),
        ),
        (
            "PUT",
            "/v1/cluster/members/n1/address?dry_run=true",
            "NewAddress",
            json!({"peer": "n9:7080", "http": "n9:8080"}),
        ),
        ("POST", "/v1/cluster/leader?dry_run=true", "NewLeader", json!({"to": "n1"})),
    ];
    let long = |length: usize| Value::from("x".repeat(length));
    let mut values: Vec<Value> = TEXTS.map(Value::from).to_vec();
    values.extend([
        json!(null),
        json!(true),
        json!([]),
        json!({}),
        json!(0),
        json!(-1),
        json!(1.0),
        json!(1.5),
        json!(150),
        json!(151),
    ]);
    values.extend([256, 257, 1024, 1025].map(long));
    let (mut wrong, mut cases) = (String::new(), 0);
    for (method, path, schema, base) in bases {
        let schema = json!({"$ref": format!("#/components/schemas/{schema}")});
        let mut bodies = Vec::new();
        for place in places(&base, String::new()) {
            let name = place.rsplit('/').next().unwrap().to_owned();
            for value in &values {
                let mut body = base.clone();
                *body.pointer_mut(&place).unwrap() = value.clone();
                // Exactly one of them has to be there.
                let is_one_of = ONE_OF.contains(&name.as_str()) && value.is_null();
                if !is_one_of && !is_beyond_schemas(&name, value.as_str().unwrap_or_default()) {
                    bodies.push(body);
                }
            }
            let (parent, _) = place.rsplit_once('/').unwrap();
            for (name, value) in [(name.as_str(), None), ("unknown", Some(json!(1)))] {
                let mut body = base.clone();
                let Some(Value::Object(fields)) = body.pointer_mut(parent) else { continue };
                match value {
                    Some(value) => _ = fields.insert(name.to_owned(), value),
                    None if ONE_OF.contains(&name) => continue,
                    None => _ = fields.remove(name),
                }
                bodies.push(body);
            }
        }
        for body in bodies {
            let text = body.to_string();
            let head = format!(
                "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{admin}Content-Length: {}",
                text.len()
            );
            let (allowed, status) =
                (document.allows(&schema, &body), status(&node, &format!("{head}\r\n\r\n{text}")));
            if is_refused(status) == allowed {
                let _ = writeln!(wrong, "{method} {path} {text:.200}: allowed {allowed}, answered {status}");
            }
            cases += 1;
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
    assert!(cases > 500, "{cases}");
}

/// Pointers to every field within a value.
fn places(value: &Value, here: String) -> Vec<String> {
    let inner: Vec<(String, &Value)> = match value {
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| (format!("{here}/{name}"), value)).collect()
        }
        Value::Array(items) => {
            items.iter().enumerate().map(|(at, value)| (format!("{here}/{at}"), value)).collect()
        }
        _ => Vec::new(),
    };
    inner
        .into_iter()
        .flat_map(|(place, value)| [vec![place.clone()], places(value, place)].concat())
        .collect()
}
