//! Connection-level behaviour that is independent of the route.

use std::io::Write;
use std::net::Shutdown;

use hearthdb_testkit::http::raw;

use crate::test_node::TestNode;

/// Connections that arrive faster than they are accepted wait in the listen backlog. If it is full,
/// the client gets no response and retries after a second. Here that retry would fail too, because
/// the node is paused.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: a listen backlog above 128")]
fn backlog_holds_a_thousand_connections() {
    const CLIENTS: usize = 1000;
    let node = TestNode::start_ready(&[]);
    node.process().pause().unwrap();
    for address in [node.http, node.cluster.node(0).peer] {
        for queued in 0..CLIENTS {
            // A connection stays in the accept queue after the client closes it, so no descriptor
            // is held.
            if let Err(error) = raw::connect(address) {
                panic!("the accept queue holds only {queued} connections: {error:#}");
            }
        }
    }
}

/// Sends a request that is rejected before its body has been read in full. Returns whether the
/// connection is reusable, and checks that the `Connection` header agrees.
fn is_reusable_after_rejection(node: &TestNode, path: &str, bytes: usize) -> bool {
    let mut stream = node.connect();
    let head = format!("PUT {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {bytes}\r\n\r\n");
    // The entire write must succeed, because a connection reset would lose the response.
    stream.write_all(&[head.as_bytes(), &vec![b'x'; bytes]].concat()).unwrap();
    let response = raw::read_until(&mut stream, "\"request_id\"").unwrap();
    assert!(response.starts_with("HTTP/1.1 4"), "{response}");
    if response.contains("connection: close\r\n") {
        raw::read_to_end(&mut stream).unwrap();
        return false;
    }
    stream.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    let next_response = raw::read_to_end(&mut stream).unwrap();
    assert!(next_response.contains("HTTP/1.1 200 OK\r\n"), "{next_response}");
    true
}

/// The client can read an early rejection, and the response states whether the connection will
/// close.
#[test]
fn early_rejection_is_readable_and_announces_close() {
    let node = TestNode::start_ready(&[]);
    for (path, bytes) in
        [("/v1/kv/k?ttl=30", 1_000_000), ("/v1/kv/k", 1_572_865), ("/nowhere", 1_000_000)]
    {
        for _ in 0..5 {
            assert!(!is_reusable_after_rejection(&node, path, bytes), "{path}");
        }
    }
    for (path, bytes) in [("/v1/kv/k?ttl=30", 10), ("/nowhere", 60_000)] {
        // The connection is kept only if the rest of the body arrives promptly, which a busy
        // machine may prevent.
        let kept = (0..20).filter(|_| is_reusable_after_rejection(&node, path, bytes)).take(5);
        assert_eq!(kept.count(), 5, "{path}");
    }
}

#[test]
fn responds_after_client_half_close() {
    let flags =
        ["--compute-local-program-path", "/bin/sleep", "--compute-local-program-args", "0.2"];
    let node = TestNode::start_ready(&flags);
    for request in [
        "GET /local_program HTTP/1.1\r\nhost: x\r\n\r\n",
        "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nv",
    ] {
        let mut stream = node.send(request);
        stream.shutdown(Shutdown::Write).unwrap();
        let response = raw::read_to_end(&mut stream).unwrap();
        assert!(response.starts_with("HTTP/1.1 20"), "{response:?}");
    }
}

/// Any client can set `X-Forwarded-For`, so it is trusted only from a configured proxy.
#[test]
fn logs_forwarded_client_only_from_trusted_proxy() {
    let logged_line = |node: &TestNode, id: &str| {
        node.request(
            "GET /livez",
            &[&format!("x-request-id: {id}"), "x-forwarded-for: 198.51.100.7"],
            "",
        );
        node.await_log(id);
        node.log().lines().find(|line| line.contains(id)).unwrap().to_owned()
    };
    let debug = ["--log-level", "debug", "--log-format", "json"];
    let node = TestNode::start_ready(&[&debug[..], &["--http-proxies", "127.0.0.0/8"]].concat());
    let line = logged_line(&node, "by-a-proxy");
    assert!(line.contains(r#""client":"198.51.100.7""#), "{line}");
    let node = TestNode::start_ready(&debug);
    let line = logged_line(&node, "by-anybody");
    assert!(line.contains(r#""client":"127."#) && !line.contains("198.51"), "{line}");
}
