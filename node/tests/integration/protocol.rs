//! What clients may expect of a connection, whatever is asked on it.

use std::io::Write;
use std::net::Shutdown;

use hearth_testing::http::raw;

use crate::served::{Served, with_blocked_program};

/// Clients that come faster than they are accepted wait in the kernel's queue. Who finds no place there gets no answer
/// and tries again after a second: here in vain, as the node accepts nobody.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: a listen backlog above 128")]
fn a_thousand_clients_may_connect_at_once() {
    const CLIENTS: usize = 1000;
    let node = Served::ready(&[]);
    node.process().pause().unwrap();
    for address in [node.http, node.cluster.node(0).peer] {
        for queued in 0..CLIENTS {
            // A connection stays in the accept queue after the client closes it, so no descriptor is held.
            if let Err(error) = raw::connect(address) {
                panic!("the accept queue holds only {queued} connections: {error:#}");
            }
        }
    }
}

/// Has a request with a body refused before all of it was read. Whether the connection can be used again, as its answer
/// says.
fn is_kept_after_refusal(node: &Served, path: &str, bytes: usize) -> bool {
    let mut stream = node.connect();
    let head = format!("PUT {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {bytes}\r\n\r\n");
    // All of it: a reset here would mean that the answer is lost.
    stream.write_all(&[head.as_bytes(), &vec![b'x'; bytes]].concat()).unwrap();
    let answer = raw::read_until(&mut stream, "\"request_id\"").unwrap();
    assert!(answer.starts_with("HTTP/1.1 4"), "{answer}");
    if answer.contains("connection: close\r\n") {
        raw::read_to_end(&mut stream).unwrap();
        return false;
    }
    stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    let next = raw::read_to_end(&mut stream).unwrap();
    assert!(next.contains("HTTP/1.1 200 OK\r\n"), "{next}");
    true
}

/// The client can read the refusal, and the connection says whether it closes.
#[test]
fn an_early_refusal_is_read_and_a_connection_that_closes_says_so() {
    let node = Served::ready(&[]);
    for (path, bytes) in [("/v1/kv/k?ttl=30", 1_000_000), ("/v1/kv/k", 1_048_577), ("/nowhere", 1_000_000)] {
        for _ in 0..5 {
            assert!(!is_kept_after_refusal(&node, path, bytes), "{path}");
        }
    }
    for (path, bytes) in [("/v1/kv/k?ttl=30", 10), ("/nowhere", 60_000)] {
        // Only if the rest of the body arrives soon, which a busy machine may prevent.
        let kept = (0..20).filter(|_| is_kept_after_refusal(&node, path, bytes)).take(5);
        assert_eq!(kept.count(), 5, "{path}");
    }
}

#[test]
fn a_client_that_has_said_all_gets_its_answer() {
    let flags = ["--compute-local-program-path", "/bin/sleep", "--compute-local-program-args", "0.2"];
    let node = Served::ready(&flags);
    for request in [
        "GET /local_program HTTP/1.1\r\nhost: x\r\n\r\n",
        "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nv",
    ] {
        let mut stream = node.connect();
        stream.write_all(request.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let answer = raw::read_to_end(&mut stream).unwrap();
        assert!(answer.starts_with("HTTP/1.1 20"), "{answer:?}");
    }
}

/// Whoever connects can write `X-Forwarded-For`: it counts when a configured proxy sends it.
#[test]
fn the_log_has_the_client_that_a_proxy_names() {
    let ask = |node: &Served, id: &str| {
        node.request("GET /livez", &[&format!("x-request-id: {id}"), "x-forwarded-for: 198.51.100.7"], "");
        node.await_log(id);
        node.log().lines().find(|line| line.contains(id)).unwrap().to_owned()
    };
    let debug = ["--log-level", "debug", "--log-format", "json"];
    let node = Served::ready(&[&debug[..], &["--http-proxies", "127.0.0.0/8"]].concat());
    let line = ask(&node, "by-a-proxy");
    assert!(line.contains(r#""client":"198.51.100.7""#), "{line}");
    let node = Served::ready(&debug);
    let line = ask(&node, "by-anybody");
    assert!(line.contains(r#""client":"127."#) && !line.contains("198.51"), "{line}");
}

/// Time for which a refusal is held back is part of what the metrics tell.
#[test]
fn a_refusal_that_is_held_back_counts_as_long_as_it_lasts() {
    let bounds = ["--compute-local-program-running-max", "1", "--compute-local-program-waiting-max", "0"];
    let (node, _blocker) = with_blocked_program(&bounds);
    let mut busy = node.connect();
    let ask = b"GET /local_program HTTP/1.1\r\nhost: x\r\n\r\n";
    busy.write_all(ask).unwrap();
    node.await_metric("hearth_local_program_running 1");
    let mut stream = node.connect();
    for _ in 0..3 {
        stream.write_all(ask).unwrap();
        let answer = raw::read_until(&mut stream, "\"request_id\"").unwrap();
        assert!(answer.starts_with("HTTP/1.1 429"), "{answer}");
    }
    let metrics = node.metrics();
    let line = r#"hearth_http_request_duration_seconds_sum{method="GET",route="/local_program"} "#;
    let sum = metrics.lines().find_map(|found| found.strip_prefix(line)).unwrap();
    // A second each, less what this test takes to come back.
    assert!(
        sum.parse::<f64>().unwrap() > 0.3,
        "{sum} s for three refusals of which two are held for a second"
    );
}
