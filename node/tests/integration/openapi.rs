//! Checks that the node accepts what the OpenAPI document allows and rejects what it forbids. The
//! test cases for every parameter and JSON body field are generated from the document.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::Write;

use hearthdb_testkit::http::raw;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;
use serde_json::{Value, json};

use crate::test_node::TestNode;

/// Typical valid and mistyped inputs.
const SAMPLE_INPUTS: [&str; 51] = [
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
    "\"5-gzip\"",
    "\"5-x\"",
    "\"a,b\"",
    "5, 6",
    "\"5",
    "local",
    "disk",
    "disk,leader",
    "cluster",
    "warn",
    // Base64 inputs: canonical, with a nonzero trailing bit, and without padding.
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

/// Returns whether the input is subject to a constraint that a schema cannot express, such as
/// mutually exclusive parameters or a name that must identify a member.
fn has_non_schema_constraint(name: &str, input: &str) -> bool {
    match name {
        // The schema has the plain form of a duration, and a node also reads those that people type.
        "ttl" | "max_staleness" | "wait" if ["1h 30m", "1.5h", "2hours"].contains(&input) => true,
        "max_staleness" => input == "0",
        // `node` must be a member name. `since` must be an absolute or relative time.
        "node" | "since" => true,
        // An empty value also means `true`, which a boolean schema cannot express.
        "verbose" => input.is_empty(),
        // The components must add up to at most 100 years.
        "ttl" => input == "101y",
        // At most an hour.
        "wait" => ["101y", "1h30m"].contains(&input),
        // The revision must exist.
        "revision" => input.parse::<u64>().is_ok_and(|revision| revision > 1),
        // A leading zero marks a hexadecimal ID from etcdctl.
        "session" => input == "01",
        // Requires `wait`.
        "keep" => input == "true",
        // Requires an idempotency key.
        "Idempotency-Key-Age" => input.parse::<u32>().is_ok(),
        // The name of a new member must not equal the ID of an existing one.
        "name" => input == "1" || input == "01",
        _ => false,
    }
}

/// A condition or a put requires exactly one of these fields.
const ONE_OF_FIELDS: [&str; 5] = ["exists", "revision", "version", "value", "text"];

struct OpenApiDocument {
    json: Value,
    /// Cache of compiled patterns, because compiling one takes longer than a request.
    patterns: RefCell<HashMap<String, Regex>>,
}

impl OpenApiDocument {
    fn matches(&self, pattern: &str, text: &str) -> bool {
        let mut patterns = self.patterns.borrow_mut();
        patterns
            .entry(pattern.to_owned())
            .or_insert_with(|| Regex::new(pattern).unwrap())
            .is_match(text)
    }

    fn resolve<'a>(&'a self, schema: &'a Value) -> &'a Value {
        let reference = schema["$ref"].as_str().and_then(|reference| reference.strip_prefix('#'));
        reference.map_or(schema, |pointer| self.json.pointer(pointer).unwrap())
    }

    /// Validates a value against a schema. Supports only the keywords that this document uses.
    fn allows(&self, schema: &Value, value: &Value) -> bool {
        let schema = self.resolve(schema);
        if let Some(variants) = schema["oneOf"].as_array() {
            return variants.iter().filter(|variant| self.allows(variant, value)).count() == 1;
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
        let limit = |name: &str| schema[name].as_f64();
        let within = |size: f64, min: &str, max: &str| {
            limit(min).is_none_or(|min| size >= min) && limit(max).is_none_or(|max| size <= max)
        };
        schema["enum"].as_array().is_none_or(|all| all.contains(value))
            && match value {
                Value::Number(number) => within(number.as_f64().unwrap(), "minimum", "maximum"),
                Value::String(text) => {
                    let pattern = schema["pattern"].as_str();
                    let length = text.chars().count() as f64;
                    within(length, "minLength", "maxLength")
                        && pattern.is_none_or(|pattern| self.matches(pattern, text))
                }
                Value::Array(items) => {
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

    /// Parses the text of a parameter into a JSON value. Returns `None` if it does not have the
    /// schema's type.
    fn parse_parameter(&self, schema: &Value, text: &str) -> Option<Value> {
        let has_type = |kind: &str| schema["type"] == kind || schema["type"][0] == kind;
        if has_type("integer") {
            let plain = text
                .parse::<i128>()
                .ok()
                .filter(|number| number.to_string() == text || text.starts_with('0'));
            return plain.map(|number| json!(number.to_string().parse::<f64>().unwrap()));
        }
        if has_type("array") {
            Some(json!([self.parse_parameter(&schema["items"], text)?]))
        } else if has_type("boolean") {
            text.parse::<bool>().ok().map(Value::from)
        } else {
            Some(text.into())
        }
    }
}

/// Returns the response status without reading the body, which may be an endless stream.
fn status(node: &TestNode, request: &str) -> u16 {
    raw::parse_status(&raw::read_until(&mut node.send(request), "\r\n").unwrap()).unwrap()
}

/// Returns whether the status indicates an invalid request.
fn is_rejected(status: u16) -> bool {
    matches!(status, 400 | 413 | 414 | 415)
}

fn fetch_document(node: &TestNode) -> OpenApiDocument {
    OpenApiDocument {
        json: raw::parse_json_body(&node.get("/openapi.json")).unwrap(),
        patterns: RefCell::default(),
    }
}

#[test]
#[ignore = "slow: sends many generated requests"]
fn parameter_validation_matches_schema() {
    let flags = [
        "--compute-local-program-path=/bin/sh",
        "--compute-local-program-post",
        "--request-timeout=20ms",
    ];
    let node = TestNode::start_ready(&flags);
    let document = fetch_document(&node);
    let (mut failures, mut cases) = (String::new(), 0);
    for (path, item) in document.json["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            // These methods have the same parameters as the others.
            if method == "head" || method == "options" {
                continue;
            }
            let path = path
                .replace("{key}", "probe")
                .replace("{name}", "probe")
                .replace("{index}", "probe:by:a")
                .replace("{table}", "probe")
                .replace("{member}", "nobody")
                .replace("{id}", "9999999");
            let parameters = operation["parameters"].as_array().unwrap();
            let parameters = parameters.iter().filter(|candidate| {
                candidate["name"] != "X-Request-Id" && candidate["in"] != "path"
            });
            for parameter in parameters.clone() {
                let (name, schema) = (parameter["name"].as_str().unwrap(), &parameter["schema"]);
                let bounds =
                    [&schema["minimum"], &schema["maximum"]].into_iter().filter_map(Value::as_u64);
                let boundary_values = bounds
                    .flat_map(|bound| [bound.saturating_sub(1), bound, bound + 1])
                    .map(|bound| bound.to_string());
                let length_max =
                    schema["maxLength"].as_u64().map(|max| usize::try_from(max).unwrap());
                let lengths =
                    length_max.into_iter().flat_map(|max| ["x".repeat(max), "x".repeat(max + 1)]);
                for text in SAMPLE_INPUTS
                    .map(str::to_owned)
                    .into_iter()
                    .chain(boundary_values)
                    .chain(lengths)
                {
                    let is_header = parameter["in"] == "header";
                    let is_ttl_too_short =
                        matches!(&*path, "/v1/sessions" | "/v1/compact/hold") && text == "500ms";
                    let is_future_revision = path.starts_with("/v1/changes")
                        && matches!(name, "after" | "until")
                        && has_non_schema_constraint("revision", &text);
                    // Header values are ASCII, and an empty header may be treated as absent.
                    if is_ttl_too_short
                        || is_future_revision
                        || has_non_schema_constraint(name, &text)
                        || is_header && (text.is_empty() || !text.is_ascii())
                    {
                        continue;
                    }
                    let (query, header) = match is_header {
                        true => (String::new(), Some(format!("{name}: {text}"))),
                        false => (
                            format!("?{name}={}", utf8_percent_encode(&text, NON_ALPHANUMERIC)),
                            None,
                        ),
                    };
                    // Add the other required parameters.
                    let others = parameters.clone().filter(|other| other["name"] != name);
                    let required =
                        others.filter(|other| other["in"] == "query" && other["required"] == true);
                    let query = required.fold(query, |query, required| {
                        let value = if required["name"] == "prefix" { "none" } else { "9999999" };
                        let separator = if query.is_empty() { '?' } else { '&' };
                        format!("{query}{separator}{}={value}", required["name"].as_str().unwrap())
                    });
                    let body = match operation["operationId"].as_str().unwrap() {
                        "age_append" => r#"{"name":"probe","age":1}"#,
                        "txn_apply" | "index_query" => "{}",
                        "kv_compact" => r#"{"revision":1}"#,
                        "batch_apply" => r#"{"operations":[{"op":"get","key":"k"}]}"#,
                        // These changes fail regardless of the parameters.
                        "cluster_member_add" => r#"{"name":"n1"}"#,
                        "cluster_transfer" => r#"{"to":"n1"}"#,
                        _ => "",
                    };
                    let line = format!("{} {path}{query}", method.to_uppercase());
                    let request = raw::format_request(&line, header.as_deref().as_slice(), body);
                    let allowed = document
                        .parse_parameter(schema, &text)
                        .is_some_and(|value| document.allows(schema, &value));
                    let status = status(&node, &request);
                    // Other errors, such as a missing key or a revision that is not yet applied, do
                    // not count as rejections.
                    if is_rejected(status) == allowed {
                        let _ = writeln!(
                            failures,
                            "{method} {path} {name}={text:.40?}: allowed {allowed}, status {status}"
                        );
                    }
                    cases += 1;
                }
            }
        }
    }
    assert!(failures.is_empty(), "\n{failures}");
    assert!(cases > 1000, "{cases}");
}

/// Covers newly added readiness checks automatically.
#[test]
fn every_readiness_check_can_be_excluded() {
    let node = TestNode::start_ready(&[]);
    let response = node.get("/readyz?verbose");
    let checks: Vec<&str> =
        response.lines().filter_map(|line| line.strip_circumfix("[+]", " ok")).collect();
    assert!(checks.len() > 6, "{response}");
    for check in checks {
        let response = node.get(&format!("/readyz?verbose&exclude={check}"));
        assert!(
            response.starts_with("HTTP/1.1 200") && !response.contains(&format!("]{check} ")),
            "{check}: {response}"
        );
    }
}

/// Returns valid requests with their schema names. Each field of a body is mutated in turn.
fn valid_bodies() -> Vec<(&'static str, &'static str, Value)> {
    let batches = [
        json!({"op": "put", "key": "k", "text": "t", "ttl": "1s", "content_type": "a/b",
               "exists": true}),
        json!({"op": "put", "key": "k", "value": "AP8="}),
        json!({"op": "delete", "key": "k", "revision": 1}),
        json!({"op": "add", "key": "n", "by": 1}),
        json!({"op": "age", "name": "n", "age": 1, "idempotency_key": "i"}),
        json!({"op": "get", "key": "k"}),
    ]
    .map(|op| ("POST /v1/batch", "BatchRequest", json!({"operations": [op]})));
    let transactions = [
        json!({"if": [], "then": [], "else": []}),
        json!({"if": [{"key": "k", "exists": true}]}),
        json!({"if": [{"key": "k", "revision": 1}]}),
        json!({"if": [{"key": "k", "version": 1}]}),
        json!({"if": [{"key": "k", "text": "t"}]}),
        json!({"if": [{"key": "k", "value": "AP8="}]}),
        json!({"then": [{"op": "put", "key": "k", "text": "t", "ttl": "1s",
                         "content_type": "a/b"}]}),
        json!({"then": [{"op": "put", "key": "k", "value": "AP8="}]}),
        json!({"else": [{"op": "add", "key": "n", "by": 1}]}),
        json!({"then": [{"op": "get", "key": "k"}]}),
        json!({"then": [{"op": "delete", "key": "k"}]}),
    ]
    .map(|txn| ("POST /v1/txn", "TxnRequest", txn));
    let others = [
        ("PUT /age", "AppendRequest", json!({"name": "n", "age": 1})),
        (
            "POST /v1/tokens",
            "NewToken",
            json!({"name": "t", "role": "read", "prefixes": ["app/"], "ttl": "30d"}),
        ),
        // Use a dry run, because a real change would wait for the other nodes.
        (
            "POST /v1/cluster/members?dry_run=true",
            "NewMember",
            json!({"name": "n9", "peer": "n9:7080", "http": "n9:8080", "role": "voter",
                   "replaces": "n1"}),
        ),
        (
            "PUT /v1/cluster/members/n1/address?dry_run=true",
            "NewAddress",
            json!({"peer": "n9:7080", "http": "n9:8080"}),
        ),
        ("POST /v1/cluster/leader?dry_run=true", "NewLeader", json!({"to": "n1"})),
    ];
    [&batches[..], &transactions, &others].concat()
}

#[test]
#[ignore = "slow: sends many generated requests"]
fn body_validation_matches_schema() {
    let tokens = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tokens.toml");
    let node = TestNode::start_ready(&["--security-tokens", tokens]);
    let admin = format!("Authorization: Bearer {}", crate::test_node::token('3'));
    let document = fetch_document(&node);
    let long = |length: usize| Value::from("x".repeat(length));
    let mut values: Vec<Value> = SAMPLE_INPUTS.map(Value::from).to_vec();
    let others = json!([null, true, [], {}, 0, -1, 1.0, 1.5, 150, 151]);
    values.extend_from_slice(others.as_array().unwrap());
    values.extend([256, 257, 16384, 16385].map(long));
    let (mut failures, mut cases) = (String::new(), 0);
    for (line, schema, base) in valid_bodies() {
        let schema = json!({"$ref": format!("#/components/schemas/{schema}")});
        let mut bodies = Vec::new();
        for pointer in json_pointers(&base, String::new()) {
            let name = pointer.rsplit('/').next().unwrap().to_owned();
            // Exactly one of these fields must be present. A condition has `key` or `unchanged`.
            let is_one_of = ONE_OF_FIELDS.contains(&name.as_str()) || pointer == "/if/0/key";
            for value in &values {
                let mut body = base.clone();
                *body.pointer_mut(&pointer).unwrap() = value.clone();
                let omits_one_of = is_one_of && value.is_null() || body == json!({"if": [{}]});
                if !omits_one_of
                    && !has_non_schema_constraint(&name, value.as_str().unwrap_or_default())
                {
                    bodies.push(body);
                }
            }
            let (parent, _) = pointer.rsplit_once('/').unwrap();
            for (name, value) in [(name.as_str(), None), ("unknown", Some(json!(1)))] {
                let mut body = base.clone();
                let Some(Value::Object(fields)) = body.pointer_mut(parent) else {
                    continue;
                };
                match value {
                    Some(value) => _ = fields.insert(name.to_owned(), value),
                    None if is_one_of => continue,
                    None => _ = fields.remove(name),
                }
                bodies.push(body);
            }
        }
        for body in bodies {
            let text = body.to_string();
            let allowed = document.allows(&schema, &body);
            let status = status(&node, &raw::format_request(line, &[&admin], &text));
            if is_rejected(status) == allowed {
                let _ =
                    writeln!(failures, "{line} {text:.200}: allowed {allowed}, status {status}");
            }
            cases += 1;
        }
    }
    assert!(failures.is_empty(), "\n{failures}");
    assert!(cases > 500, "{cases}");
}

/// Returns the JSON pointers to all fields nested in `value`.
fn json_pointers(value: &Value, prefix: String) -> Vec<String> {
    let inner: Vec<(String, &Value)> = match value {
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| (format!("{prefix}/{name}"), value)).collect()
        }
        Value::Array(items) => items
            .iter()
            .enumerate()
            .map(|(index, value)| (format!("{prefix}/{index}"), value))
            .collect(),
        _ => Vec::new(),
    };
    inner
        .into_iter()
        .flat_map(|(pointer, value)| {
            [vec![pointer.clone()], json_pointers(value, pointer)].concat()
        })
        .collect()
}
