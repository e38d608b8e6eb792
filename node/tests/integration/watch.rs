//! Watch streams on a real node: idle, slow and stalled clients, and shutdown.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use hearth_testing::http::raw;

use crate::test_node::{TIMEOUT, TestNode};

/// Opens a watch on a connection that closes with it, and reads until the stream has started.
fn open_watch(node: &TestNode, query: &str) -> (TcpStream, String) {
    let mut stream = node.send(raw::format_request(
        &format!("GET /v1/watch?{query}"),
        &[],
        "",
    ));
    let head = raw::read_until(&mut stream, ": watching\n").unwrap();
    (stream, head)
}

fn put(node: &TestNode, key: &str, value_bytes: usize) {
    let response = node.put_key(key, &"v".repeat(value_bytes));
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
}

/// Returns the remainder of each line that starts with `name`.
fn field_values<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    text.lines()
        .filter_map(|line| line.strip_prefix(name))
        .collect()
}

/// An idle watch outlives the idle timeout, and its event ID advances with the log even though none
/// of its keys change.
#[test]
fn idle_watch_stays_open_and_advances_its_id() {
    let node = TestNode::start_ready(&[
        "--watch-heartbeat-interval",
        "50ms",
        "--http-idle-timeout",
        "1s",
    ]);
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
        let ids: Vec<u64> = field_values(&frame, "id: ")
            .iter()
            .map(|id| id.parse().unwrap())
            .collect();
        assert!(
            ids.iter().all(|id| *id >= latest_id),
            "{ids:?} after {latest_id}"
        );
        latest_id = ids.last().copied().unwrap_or(latest_id);
    }
    put(&node, "quiet/a", 1);
    let event = raw::read_until(&mut stream, "\"value\":\"dg==\"}").unwrap();
    assert!(
        event.contains("event: put") && event.contains("\"key\":\"quiet/a\""),
        "{event}"
    );
}

/// A client that falls behind the retained history gets the ID to resume after, and has received
/// every event up to that ID.
#[test]
fn slow_reader_receives_overflow_event() {
    const VALUE_BYTES: usize = 64 * 1024;
    let node = TestNode::start_ready(&[
        "--watch-history-bytes=2MiB",
        "--watch-backlog-bytes=2MiB",
        "--http-write-timeout",
        "10m",
    ]);
    let (mut stream, _) = open_watch(&node, "prefix=");
    // Write more than the history and all intermediate buffers can hold.
    for number in 0..400 {
        put(&node, &format!("k{number}"), VALUE_BYTES);
    }
    let rest = raw::read_to_end(&mut stream).unwrap();
    assert!(rest.ends_with("\n\n\r\n0\r\n\r\n"), "{}", rest.len());
    let keys: Vec<usize> = rest
        .match_indices("{\"key\":\"k")
        .map(|(offset, found)| {
            let digits = &rest[offset + found.len()..];
            digits[..digits.find('"').unwrap()].parse().unwrap()
        })
        .collect();
    assert!(
        !keys.is_empty() && keys.len() < 400,
        "{} events",
        keys.len()
    );
    assert!(keys.iter().copied().eq(0..keys.len()), "{keys:?}");
    let last_id = *field_values(&rest, "id: ").last().unwrap();
    let data = field_values(&rest, "data: {\"code\":\"overflow\"")
        .pop()
        .unwrap();
    assert!(
        data.ends_with(&format!("\"resume_after\":\"{last_id}\"}}")),
        "{data} after {last_id}"
    );
    node.await_metric("hearth_watch_dropped_total{reason=\"overflow\"} 1");
    node.await_metric("hearth_watch_dropped_total{reason=\"write_timeout\"} 0");
    node.await_metric("hearth_watch_streams 0");
    // That ID has been compacted on this node, but the oldest revision named in the error is still
    // available.
    let compacted = node.get(&format!("/v1/watch?after={last_id}"));
    assert!(
        compacted.starts_with("HTTP/1.1 410 ") && compacted.contains("\"code\":\"compacted\""),
        "{compacted}"
    );
    let oldest = field_values(&compacted, "hearth-oldest-revision: ")[0].to_owned();
    assert!(
        compacted.contains(&format!("the oldest revision to resume after is {oldest}")),
        "{compacted}"
    );
    let (_, head) = open_watch(&node, &format!("after={oldest}"));
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
}

#[test]
fn overflow_within_large_value_leaves_event_incomplete() {
    let node = TestNode::start_ready(&[
        "--watch-history-bytes=1MiB",
        "--watch-backlog-bytes=8MiB",
        "--http-write-timeout=10m",
    ]);
    let (mut stream, _) = open_watch(&node, "prefix=");
    for number in 0..32 {
        put(&node, &format!("k{number}"), 1024 * 1024);
    }
    let rest = raw::read_to_end(&mut stream).unwrap();
    node.await_metric("hearth_watch_dropped_total{reason=\"overflow\"} 1");
    let (started, complete) = (
        rest.matches("event: put").count(),
        rest.matches("==\"}\n\n").count(),
    );
    // The client receives the overflow event only if it happened to stall between two events.
    assert_eq!(
        started,
        complete + usize::from(!rest.contains("event: overflow"))
    );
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
    assert!(
        raw::read_until(&mut healthy, "\n\n")
            .unwrap()
            .contains("\"key\":\"last\"")
    );
}

/// Shutdown does not wait for watches. It terminates their streams cleanly so that clients can
/// resume on another node.
#[test]
fn shutdown_closes_watch_streams() {
    let mut node = TestNode::start_ready(&["--shutdown-timeout", "30s"]);
    let mut streams: Vec<TcpStream> = ["", "a", "b"]
        .map(|prefix| open_watch(&node, &format!("prefix={prefix}")).0)
        .into();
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
            end.contains("event: error") && end.ends_with("0\r\n\r\n"),
            "{end:?}"
        );
    }
}
