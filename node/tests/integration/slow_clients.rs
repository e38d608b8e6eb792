//! Slow, idle or greedy clients must not prevent a node from serving other clients.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use hearthdb_testkit::http::raw;

use crate::test_node::{TIMEOUT, TestNode, assert_response, assert_status};

#[test]
fn slow_headers_time_out_without_blocking_other_clients() {
    let node =
        TestNode::start_ready(&["--http-header-timeout", "500ms", "--http-connections-max", "40"]);
    let started = Instant::now();
    let mut slow: Vec<TcpStream> = (0..30).map(|_| node.connect()).collect();
    let mut open_count = slow.len();
    // Send one byte at a time, often enough that no individual read times out.
    while open_count > 0 {
        assert!(started.elapsed() < TIMEOUT, "{open_count} connections are still open");
        assert_status(&node.get("/livez"), 200);
        for stream in &mut slow {
            let _ = stream.write_all(b"G");
        }
        std::thread::sleep(Duration::from_millis(20));
        slow.retain_mut(|stream| {
            stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
            let has_response = matches!(stream.read(&mut [0; 512]), Ok(length) if length > 0);
            if has_response {
                open_count -= 1;
            }
            !has_response
        });
    }
    assert!(
        started.elapsed() >= Duration::from_millis(500),
        "the connections were closed too early"
    );
}

#[test]
fn closes_idle_connections_and_keeps_busy_ones() {
    let node = TestNode::start_ready(&["--http-idle-timeout", "2s"]);
    let started = Instant::now();
    let (mut silent, mut busy) = (node.connect(), node.connect());
    let idle_reader = std::thread::spawn(move || raw::read_to_end(&mut silent).unwrap());
    let mut last_request = Instant::now();
    while !idle_reader.is_finished() {
        if last_request.elapsed() > Duration::from_secs(1) {
            // The test itself was delayed, so this connection may also have become idle.
            busy = node.connect();
        }
        last_request = Instant::now();
        busy.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        raw::read_until(&mut busy, "ok\n").unwrap();
        assert!(started.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(30));
    }
    assert_eq!(idle_reader.join().unwrap(), "");
    assert!(started.elapsed() >= Duration::from_secs(2));
    assert_eq!(
        raw::read_to_end(&mut busy).unwrap(),
        "",
        "an idle connection is closed without a response"
    );
}

#[test]
fn evicts_idle_connections_at_connection_limit() {
    // The default idle timeout is longer than this test may take.
    let node = TestNode::start_ready(&["--http-connections-max", "32"]);
    let idle: Vec<TcpStream> = (0..32).map(|_| node.connect()).collect();
    let started = Instant::now();
    assert_status(&node.get("/livez"), 200);
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    drop(idle);
}

#[test]
fn disconnects_client_that_does_not_read() {
    let node = TestNode::start_ready(&["--http-write-timeout", "300ms"]);
    let value = "v".repeat(1024 * 1024);
    assert_status(&node.put_key("big", &value), 201);
    let mut greedy = node.connect();
    // Request far more data than the socket buffers hold. Use a single write, because the
    // connection may be closed before a second one.
    greedy.write_all(&b"GET /v1/kv/big HTTP/1.1\r\nhost: x\r\n\r\n".repeat(64)).unwrap();
    // Reading here would consume the response. The remaining connection is the scrape itself.
    node.await_metric("hearth_http_connections 1");
}

#[test]
fn oversized_body_is_rejected_without_connection_reset() {
    let node = TestNode::start_ready(&[]);
    let head = "PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ncontent-length: 4000000\r\n\r\n";
    let mut stream = node.send(head);
    for _ in 0..400 {
        // Every write must succeed, because a connection reset would lose the response.
        stream.write_all(&[b'v'; 10_000]).unwrap();
    }
    stream.shutdown(Shutdown::Write).unwrap();
    let response = raw::read_to_end(&mut stream).unwrap();
    assert_response(&response, 413, "\"code\":\"body_too_large\"");
}

#[test]
fn pipelined_requests_and_trailing_garbage_get_ordered_responses() {
    let node = TestNode::start_ready(&[]);
    let mut stream = node.connect();
    let request =
        |id: u32| format!("GET /livez HTTP/1.1\r\nhost: x\r\nx-request-id: ahead-{id}\r\n\r\n");
    let requests: String = (0..200).map(request).collect();
    stream.write_all(requests.as_bytes()).unwrap();
    stream.write_all(b"\x00garbage\r\n\r\n").unwrap();
    let responses = raw::read_to_end(&mut stream).unwrap();
    let ids: Vec<&str> = responses
        .lines()
        .filter_map(|line| line.strip_prefix("hearth-request-id: ahead-"))
        .collect();
    assert_eq!(ids, (0..200).map(|id| id.to_string()).collect::<Vec<_>>());
    let (_, rejection) = responses.rsplit_once("HTTP/1.1 ").unwrap();
    assert!(rejection.starts_with("400"), "{rejection}");
}

#[test]
fn overloaded_node_rejects_write_before_reading_body() {
    // The first write must stay in flight for the rest of the test.
    let flags = ["--http-writes-max", "1", "--http-queue-max", "0", "--request-timeout", "1m"];
    let leader = TestNode::start_cluster(3, &flags);
    leader.peers().for_each(|peer| peer.pause().unwrap());
    // This write is proposed but cannot commit, so it holds the only write permit.
    let _stuck = leader.send("PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nx");
    leader.await_metric("hearth_http_in_flight 2");
    let mut stream =
        leader.send("PUT /v1/kv/b HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n");
    let response = raw::read_until(&mut stream, "\"request_id\"").unwrap();
    assert_response(&response, 429, "http.writes_max");

    // A client that retries on the same connection before `Retry-After` (1 s) has elapsed is
    // throttled until then.
    let send_rejected = |stream: &mut TcpStream| {
        let started = Instant::now();
        stream
            .write_all(b"PUT /v1/kv/b HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nx")
            .unwrap();
        let response = raw::read_until(stream, "\"request_id\"").unwrap();
        assert_status(&response, 429);
        started.elapsed()
    };
    let mut stream = leader.connect();
    let started = Instant::now();
    send_rejected(&mut stream);
    send_rejected(&mut stream);
    assert!(started.elapsed() >= Duration::from_secs(1), "{:?}", started.elapsed());
    // Other clients are rejected immediately. A busy machine delays some responses, but throttling
    // would delay all of them.
    let unthrottled_latency_max = Duration::from_millis(900);
    let is_prompt = (0..10).any(|_| send_rejected(&mut leader.connect()) < unthrottled_latency_max);
    assert!(is_prompt, "the first rejection on a connection was throttled");
    let is_unthrottled = (0..10).any(|_| {
        std::thread::sleep(Duration::from_millis(1001));
        send_rejected(&mut stream) < unthrottled_latency_max
    });
    assert!(is_unthrottled, "a client that honoured Retry-After was throttled");
}

/// Clients that stall after sending most of a large body hold only the memory for that body.
/// Meanwhile, large writes are rejected and reads still succeed. The memory is released when the
/// clients disconnect.
#[test]
fn memory_for_bodies_is_bounded() {
    let node = TestNode::start_ready(&[
        "--http-buffer-bytes-max",
        "4MiB",
        "--http-queue-timeout",
        "100ms",
    ]);
    let value = "v".repeat(1_000_000);
    assert_status(&node.put_key("a", &value), 201);
    let mut stalled_uploads: VecDeque<TcpStream> = VecDeque::new();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut stream = node.connect();
        // The connection may already be closed if an earlier write still held the memory. The next
        // iteration opens another.
        let _ = stream
            .write_all(b"PUT /v1/kv/a HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n");
        let _ = stream.write_all(&value.as_bytes()[..999_000]);
        stalled_uploads.push_back(stream);
        if stalled_uploads.len() > 8 {
            stalled_uploads.pop_front();
        }
        let response = node.put_key("b", &value);
        if response.starts_with("HTTP/1.1 429") {
            assert!(response.contains("http.buffer_bytes_max"), "{response}");
            break;
        }
        assert!(Instant::now() < deadline, "{response:.200}");
    }
    // Stalled uploads leave memory for small writes and for reads.
    assert_status(&node.put_key("small", &value[..10_000]), 201);
    assert_status(&node.get("/v1/kv/small"), 200);
    drop(stalled_uploads);
    while !node.put_key("b", &value).starts_with("HTTP/1.1 20") {
        assert!(Instant::now() < deadline, "the buffer memory was not released");
    }
    // A list page with values also needs buffer memory, which is now available.
    let page = node.get("/v1/kv?values=true");
    assert!(page.starts_with("HTTP/1.1 200") && page.len() > 2_600_000, "{page:.300}");
}

#[test]
fn backups_have_concurrency_limit_and_write_timeout() {
    let node = TestNode::start_ready(&["--http-write-timeout", "2s"]);
    let value = "v".repeat(1024 * 1024);
    // More data than the socket buffers hold.
    for key in 0..24 {
        assert_status(&node.put_key(&key.to_string(), &value), 201);
    }
    let mut slow: Vec<TcpStream> = Vec::new();
    let rejection = loop {
        // The third request is normally rejected. If the test runs slowly, the first ones time out
        // and a later one is rejected.
        assert!(slow.len() < 20, "no backup request was rejected");
        let mut stream = node.send("GET /v1/backup HTTP/1.1\r\nhost: x\r\n\r\n");
        let mut status_prefix = [0; 12];
        stream.read_exact(&mut status_prefix).unwrap();
        if &status_prefix == b"HTTP/1.1 429" {
            break raw::read_until(&mut stream, "\"request_id\"").unwrap();
        }
        assert_eq!(&status_prefix, b"HTTP/1.1 200");
        slow.push(stream);
    };
    assert!(
        slow.len() >= 2 && rejection.contains("maximum of 2 concurrent backups"),
        "{rejection}"
    );
    // Other requests still succeed, and the permits are released when the stalled clients are
    // disconnected.
    let deadline = Instant::now() + TIMEOUT;
    while !node.get("/v1/backup").starts_with("HTTP/1.1 200") {
        assert!(Instant::now() < deadline, "the backup permits were not released");
        assert_status(&node.get("/livez"), 200);
        std::thread::sleep(Duration::from_millis(50));
    }
    drop(slow);
}
