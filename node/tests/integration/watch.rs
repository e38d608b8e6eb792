//! Watch streams on a real node: idle, slow and stalled clients, and shutdown.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearthdb_testkit::http::raw;
use serde_json::{Value, json};

use crate::test_node::{TIMEOUT, TestNode, assert_response, assert_status};

/// Opens a watch on a connection that closes with it, and reads until the stream has started.
fn open_watch(node: &TestNode, query: &str) -> (TcpStream, String) {
    let mut stream = node.send(raw::format_request(&format!("GET /v1/watch?{query}"), &[], ""));
    let head = raw::read_until(&mut stream, ": watching\n").unwrap();
    (stream, head)
}

fn put(node: &TestNode, key: &str, value_bytes: usize) {
    let response = node.put_key(key, &"v".repeat(value_bytes));
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
}

/// Returns the remainder of each line that starts with `name`.
fn field_values<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.strip_prefix(name)).collect()
}

/// An idle watch outlives the idle timeout, and its event ID advances with the store even though
/// none of its keys change.
#[test]
fn idle_watch_stays_open_and_advances_its_id() {
    let node =
        TestNode::start_ready(&["--watch-heartbeat-interval", "50ms", "--http-idle-timeout", "1s"]);
    let (mut stream, head) = open_watch(&node, "prefix=quiet/");
    let start_revision: u64 = field_values(&head, "hearth-revision: ")[0].parse().unwrap();
    assert!(
        head.contains(&format!("id: {start_revision}")) && head.contains("cache-control: no-store"),
        "{head}"
    );
    let started = Instant::now();
    let (mut heartbeats, mut latest_id) = (0, start_revision);
    while started.elapsed() < Duration::from_millis(1500)
        || heartbeats < 3
        || latest_id == start_revision
    {
        assert!(
            started.elapsed() < TIMEOUT,
            "{heartbeats} heartbeats, {start_revision} to {latest_id}"
        );
        put(&node, "busy", 1);
        let frame = raw::read_until(&mut stream, "\n\n").unwrap();
        heartbeats += field_values(&frame, ": heartbeat").len();
        let ids: Vec<u64> =
            field_values(&frame, "id: ").iter().map(|id| id.parse().unwrap()).collect();
        assert!(ids.iter().all(|id| *id >= latest_id), "{ids:?} after {latest_id}");
        latest_id = ids.last().copied().unwrap_or(latest_id);
    }
    put(&node, "quiet/a", 1);
    let event = raw::read_until(&mut stream, "\"value\":\"dg==\"}").unwrap();
    assert!(event.contains("event: put") && event.contains("\"key\":\"quiet/a\""), "{event}");
}

/// A client that falls behind the retained history gets the ID to resume after, and has received
/// every event up to that ID.
#[test]
fn slow_reader_receives_overflow_event() {
    const VALUE_BYTES: usize = 64 * 1024;
    let node = TestNode::start_ready(&["--http-write-timeout", "10m"]);
    let (mut stream, _) = open_watch(&node, "prefix=");
    // Write more than all intermediate buffers can hold.
    for number in 0..400 {
        put(&node, &format!("k{number}"), VALUE_BYTES);
    }
    // Displace those events from memory, where compaction does not affect them.
    let puts = (0..128).map(|n| json!({"op": "put", "key": format!("z{n}"), "value": ""}));
    let txn = json!({"then": puts.collect::<Vec<_>>()}).to_string();
    for _ in 0..65 {
        let response = node.request("POST /v1/txn", &[], &txn);
        assert_status(&response, 200);
    }
    let page: Value = raw::parse_json_body(&node.get("/v1/kv?limit=1")).unwrap();
    let body = json!({"revision": page["revision"]}).to_string();
    let response = node.request("POST /v1/compact", &[], &body);
    assert_status(&response, 200);
    let rest = raw::read_to_end(&mut stream).unwrap();
    assert!(rest.ends_with("\n\n\r\n0\r\n\r\n"), "{}", rest.len());
    let keys: Vec<usize> = rest
        .match_indices("{\"key\":\"k")
        .map(|(offset, found)| {
            let digits = &rest[offset + found.len()..];
            digits[..digits.find('"').unwrap()].parse().unwrap()
        })
        .collect();
    assert!(!keys.is_empty() && keys.len() < 400, "{} events", keys.len());
    assert!(keys.iter().copied().eq(0..keys.len()), "{keys:?}");
    let last_id = *field_values(&rest, "id: ").last().unwrap();
    let data = field_values(&rest, "data: {\"code\":\"overflow\"").pop().unwrap();
    assert!(data.ends_with(&format!("\"resume_after\":\"{last_id}\"}}")), "{data} after {last_id}");
    node.await_metric("hearth_watch_dropped_total{reason=\"overflow\"} 1");
    node.await_metric("hearth_watch_dropped_total{reason=\"write_timeout\"} 0");
    node.await_metric("hearth_watch_streams 0");
    // That ID has been compacted on this node, but the oldest revision named in the error is still
    // available.
    let compacted = node.get(&format!("/v1/watch?after={last_id}"));
    assert_response(&compacted, 410, "\"code\":\"compacted\"");
    let oldest = field_values(&compacted, "hearth-oldest-revision: ")[0].to_owned();
    assert!(compacted.contains(&format!("\"oldest_revision\":{oldest},")), "{compacted}");
    let (_, head) = open_watch(&node, &format!("after={oldest}"));
    assert_status(&head, 200);
}

/// The values exceed the cache, so a stream that stalled must fetch them from the value files.
#[test]
fn stalled_reader_receives_large_values_intact() {
    const VALUE_BYTES: usize = 1536 * 1024;
    let node = TestNode::start_ready(&["--storage-cache-bytes=8MiB", "--http-write-timeout=10m"]);
    let mut stream = node.send("GET /v1/watch?key=k&previous=true HTTP/1.0\r\nhost: x\r\n\r\n");
    raw::read_until(&mut stream, "\nid: ").unwrap();
    let values = ('a'..='l').map(|letter| letter.to_string().repeat(VALUE_BYTES));
    for value in values.clone() {
        assert!(node.put_key("k", &value).starts_with("HTTP/1.1 20"));
    }
    let mut events = BufReader::new(stream).lines().filter_map(|line| {
        let data = line.unwrap().strip_prefix("data: ")?.to_owned();
        Some(serde_json::from_str::<Value>(&data).unwrap())
    });
    let mut previous = Value::Null;
    for (version, value) in (1..).zip(values) {
        let (event, value) = (events.next().unwrap(), json!(BASE64_STANDARD.encode(value)));
        assert_eq!(event["version"], version);
        assert!(event["value"] == value, "value {version}");
        assert!(event["previous"]["value"] == previous, "previous of {version}");
        previous = value;
    }
}

/// A long value is sent in parts, which must not split a character.
#[test]
fn streams_long_text() {
    let (node, value) = (TestNode::start_ready(&[]), "a€\"\n😀\u{2028}".repeat(20_000));
    let mut stream = node.send("GET /v1/watch?key=k&text=true HTTP/1.0\r\nhost: x\r\n\r\n");
    raw::read_until(&mut stream, "\nid: ").unwrap();
    assert!(node.put_key("k", &value).starts_with("HTTP/1.1 20"));
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    let data = lines.find_map(|line| Some(line.strip_prefix("data: ")?.to_owned())).unwrap();
    assert!(serde_json::from_str::<Value>(&data).unwrap()["text"] == value);
}

/// The write timeout applies to a watch just as to any other response.
#[test]
fn disconnects_stalled_watcher() {
    let node = TestNode::start_ready(&["--http-write-timeout", "300ms"]);
    let (_blocked, _) = open_watch(&node, "prefix=");
    let (mut healthy, _) = open_watch(&node, "prefix=last");
    node.await_metric("hearth_watch_streams 2");
    for number in 0..64 {
        put(&node, &format!("k{number}"), 512 * 1024);
    }
    node.await_metric("hearth_watch_streams 1");
    node.await_metric("hearth_watch_dropped_total{reason=\"write_timeout\"} 1");
    node.await_metric("hearth_watch_dropped_total{reason=\"overflow\"} 0");
    put(&node, "last", 1);
    assert!(raw::read_until(&mut healthy, "\n\n").unwrap().contains("\"key\":\"last\""));
}

/// Shutdown does not wait for watches. It terminates their streams cleanly so that clients can
/// resume on another node.
#[test]
fn shutdown_closes_watch_streams() {
    let mut node = TestNode::start_ready(&["--shutdown-timeout", "30s"]);
    let mut streams: Vec<TcpStream> =
        ["", "a", "b"].map(|prefix| open_watch(&node, &format!("prefix={prefix}")).0).into();
    let started = Instant::now();
    let status = node.terminate();
    assert!(
        status.success() && started.elapsed() < Duration::from_secs(15),
        "{status} {:?}",
        started.elapsed()
    );
    for stream in &mut streams {
        let end = raw::read_to_end(stream).unwrap();
        assert!(
            end.contains(": closing\nid: ")
                && end.contains("event: error")
                && end.ends_with("0\r\n\r\n"),
            "{end:?}"
        );
    }
}
