//! Tests of `/v1/logs` on a real node: following, slow and stalled readers, and shutdown.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use hearthdb_testkit::http::raw;

use crate::test_node::{
    TIMEOUT, TOKENS_FLAG, TestNode, assert_response, assert_status, bearer, token,
};

/// Flag that logs one line per request.
const LOG_ALL_REQUESTS_FLAG: &str = "--log-level=info,hearthdb_server::http=debug";

/// Opens a streaming log request on a dedicated connection and reads up to `text`.
fn follow_logs(node: &TestNode, query: &str, text: &str) -> (TcpStream, String) {
    let mut stream =
        node.send(raw::format_request(&format!("GET /v1/logs?follow=true&{query}"), &[], ""));
    let received = raw::read_until(&mut stream, text).unwrap();
    (stream, received)
}

/// Sends a request that is logged with `id`.
fn send_request(node: &TestNode, id: &str) {
    let response = node.request("GET /livez", &[&format!("x-request-id: {id}")], "");
    assert_status(&response, 200);
}

#[test]
fn followed_log_streams_until_shutdown() {
    let mut node = TestNode::start_ready(&[
        LOG_ALL_REQUESTS_FLAG,
        "--watch-heartbeat-interval=700ms",
        "--shutdown-timeout=30s",
    ]);
    send_request(&node, "before");
    let (mut stream, initial) =
        follow_logs(&node, "request_id=before", "\"request_id\":\"before\"");
    assert!(initial.contains("content-type: application/x-ndjson; charset=utf-8\r\n"), "{initial}");
    // A heartbeat: a chunk containing a single newline.
    raw::read_until(&mut stream, "\r\n1\r\n\n\r\n").unwrap();
    send_request(&node, "other");
    send_request(&node, "before");
    let line = raw::read_until(&mut stream, "}\n").unwrap();
    assert!(line.contains("\"request_id\":\"before\"") && !line.contains("other"), "{line}");
    let started = Instant::now();
    assert!(node.terminate().success());
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
    assert!(raw::read_to_end(&mut stream).unwrap().ends_with("0\r\n\r\n"));
}

#[test]
fn slow_reader_is_notified_of_dropped_lines() {
    let node = TestNode::start_ready(&[LOG_ALL_REQUESTS_FLAG, "--log-recent-lines-max=10"]);
    let (mut stream, _) = follow_logs(&node, "level=debug", "\r\n\r\n");
    let reader = std::thread::spawn(move || raw::read_until(&mut stream, "\"missed\":").unwrap());
    let started = Instant::now();
    while !reader.is_finished() {
        assert!(started.elapsed() < TIMEOUT, "no lines were dropped");
        send_request(&node, "many");
    }
    assert!(reader.join().unwrap().contains("lines were dropped because they were logged faster"));
}

#[test]
fn stalled_reader_is_disconnected_and_releases_its_permit() {
    let node = TestNode::start_ready(&[
        LOG_ALL_REQUESTS_FLAG,
        "--http-write-timeout=300ms",
        "--log-readers-max=1",
    ]);
    let (_blocked, _) = follow_logs(&node, "", "\r\n\r\n");
    let rejected = node.get("/v1/logs");
    assert_response(&rejected, 429, "log.readers_max");
    // The method is logged in full, so few requests fill the socket buffers.
    let long_request_line = format!("{} /livez", "X".repeat(8000));
    node.wait_until("the blocked reader is disconnected", || {
        for _ in 0..10 {
            assert_eq!(raw::parse_status(&node.request(&long_request_line, &[], "")).unwrap(), 405);
        }
        node.get("/v1/logs?limit=1").starts_with("HTTP/1.1 200")
    });
}

#[test]
fn serves_logs_and_diagnostics_before_bootstrap() {
    // The other bootstrap node never starts.
    let flags = ["--initial-cluster=n1={peer},n2=127.0.0.1:1", TOKENS_FLAG];
    let (node, admin) = (TestNode::start_until_ok(&flags, "/livez"), bearer(&token('3')));
    let response = node.request("GET /v1/logs?limit=1", &[&admin], "");
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(body.contains("\"node\":\"n1\""), "{response}");
    let response = node.request("GET /v1/diagnose", &[&admin], "");
    let diagnosis = raw::parse_json_body(&response).unwrap();
    let files = &diagnosis["files"];
    assert!(
        files["ready.txt"].as_str().unwrap().contains("waiting for cluster bootstrap"),
        "{files}"
    );
    assert!(files["cluster.json"].as_str().unwrap().contains("no_leader"), "{files}");
}
