//! `/v1/logs` of a real node: streams that are followed, read slowly or not at all, and what a stop does to them.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use hearth_testing::http::raw;

use crate::served::{BOUND, Served};

/// Every request is a line.
const ALL_REQUESTS: &str = "--log-level=info,hearth_node::http=debug";

/// Opens a stream, on a connection that ends with it, and reads until `text` has come.
fn follow(node: &Served, query: &str, text: &str) -> (TcpStream, String) {
    let mut stream = node.send(raw::request(&format!("GET /v1/logs?follow=true&{query}"), &[], ""));
    let begun = raw::read_until(&mut stream, text).unwrap();
    (stream, begun)
}

/// Sends a request that is logged with `id`.
fn ask(node: &Served, id: &str) {
    let answer = node.request("GET /livez", &[&format!("x-request-id: {id}")], "");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[test]
fn a_followed_log_goes_on_and_ends_with_the_node() {
    let mut node = Served::ready(&[ALL_REQUESTS, "--watch-heartbeat-interval=700ms", "--stop-timeout=30s"]);
    ask(&node, "before");
    let (mut stream, begun) = follow(&node, "request_id=before", "\"request_id\":\"before\"");
    assert!(begun.contains("content-type: application/x-ndjson\r\n"), "{begun}");
    // A chunk of one line end.
    raw::read_until(&mut stream, "\r\n1\r\n\n\r\n").unwrap();
    ask(&node, "other");
    ask(&node, "before");
    let line = raw::read_until(&mut stream, "}\n").unwrap();
    assert!(line.contains("\"request_id\":\"before\"") && !line.contains("other"), "{line}");
    let begun = Instant::now();
    assert!(node.terminate().success());
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    assert!(raw::read_to_end(&mut stream).unwrap().ends_with("0\r\n\r\n"));
}

#[test]
fn who_reads_too_slowly_is_told_how_much_is_gone() {
    let node = Served::ready(&[ALL_REQUESTS, "--log-recent-lines-max=10"]);
    let (mut stream, _) = follow(&node, "level=debug", "\r\n\r\n");
    let reader = std::thread::spawn(move || raw::read_until(&mut stream, "\"missed\":").unwrap());
    let begun = Instant::now();
    while !reader.is_finished() {
        assert!(begun.elapsed() < BOUND, "nothing is missed");
        ask(&node, "many");
    }
    assert!(reader.join().unwrap().contains("lines came faster than they were read, and are gone"));
}

#[test]
fn who_takes_nothing_is_cut_off_and_gives_its_place_back() {
    let node = Served::ready(&[ALL_REQUESTS, "--http-write-timeout=300ms", "--log-readers-max=1"]);
    let (_blocked, _) = follow(&node, "", "\r\n\r\n");
    let refused = node.get("/v1/logs");
    assert!(refused.starts_with("HTTP/1.1 429") && refused.contains("log.readers_max"), "{refused}");
    // The method is logged in full, so few requests fill the socket buffers.
    let long = format!("{} /livez", "X".repeat(8000));
    node.until("the blocked reader is disconnected", || {
        for _ in 0..10 {
            assert_eq!(raw::status(&node.request(&long, &[], "")).unwrap(), 405);
        }
        node.get("/v1/logs?limit=1").starts_with("HTTP/1.1 200")
    });
}

#[test]
fn a_node_that_waits_for_its_cluster_tells_why() {
    // The other founder never comes.
    let flags = ["--initial-cluster=n1={peer},n2=127.0.0.1:1"];
    let node = Served::start(&flags, "/livez");
    let answer = node.get("/v1/logs?limit=1");
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(body.contains("\"node\":\"n1\""), "{answer}");
    let answer = node.get("/v1/diagnose");
    let diagnosis = raw::json(&answer).unwrap();
    let files = &diagnosis["files"];
    assert!(files["ready.txt"].as_str().unwrap().contains("waiting for the cluster to be formed"), "{files}");
    assert!(files["cluster.json"].as_str().unwrap().contains("no_leader"), "{files}");
}
