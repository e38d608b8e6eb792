//! Conformance to the server requirements of RFC 9110 and RFC 9112, tested over raw sockets.
//! These cases depend on `Date`, `Connection` or the framing of responses, which transcripts omit.
//! The others are in `node/http/transcripts/standards.txt`. `docs/reference/http.md` lists both
//! sets, and a test keeps it in sync.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::net::Shutdown;
use std::path::Path;

use hearthdb_testkit::http::raw;

use crate::test_node::{TestNode, assert_status};

/// A test case: RFC section, rule, request, statuses of all responses until the connection closes,
/// text that the responses must contain, and text that they must not contain.
type Case = (
    &'static str,
    &'static str,
    &'static str,
    &'static [u16],
    &'static [&'static str],
    &'static [&'static str],
);

/// Appends a second request, which gets no response if the first one closes the connection.
macro_rules! then_another {
    ($request:literal) => {
        concat!($request, "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
    };
}

const CASES: &[Case] = &[
    (
        "9112, 6.1",
        "A request with both `Content-Length` and `Transfer-Encoding` closes the connection",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\n\
             Host: x\r\n\
             Content-Length: 3\r\n\
             Transfer-Encoding: chunked\r\n\
             \r\n\
             0\r\n\
             \r\n"
        ),
        &[201],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 6.1",
        "An unknown transfer coding is rejected",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"
        ),
        &[501, 200],
        &[],
        &[],
    ),
    (
        "9112, 6.1",
        "An HTTP/1.0 response has no transfer coding and ends when the connection closes",
        "GET /v1/logs HTTP/1.0\r\n\r\n",
        &[200],
        &["x-accel-buffering: no"],
        &["transfer-encoding", "content-length"],
    ),
    (
        "9112, 6.3",
        "A body of indeterminate length returns 400 and closes the connection",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked, gzip\r\n\r\n0\r\n\r\n"
        ),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 6.3",
        "An invalid `Content-Length` returns 400 and closes the connection",
        then_another!("PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nContent-Length: +1\r\n\r\nx"),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 6.3",
        "Conflicting `Content-Length` values return 400 and close the connection",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxy"
        ),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 7.1",
        "A chunk size that overflows is rejected",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\n\
             Host: x\r\n\
             Transfer-Encoding: chunked\r\n\
             \r\n\
             10000000000000001\r\n\
             x\r\n\
             0\r\n\
             \r\n"
        ),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 9.6",
        "Requests after `Connection: close` are not processed",
        then_another!("GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"),
        &[200],
        &["connection: close"],
        &[],
    ),
    (
        "9110, 6.6.1",
        "Responses include `Date`",
        "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n",
        &[200],
        &["\r\ndate: "],
        &[],
    ),
    (
        "9110, 6.6.1",
        "Responses to malformed requests include `Date`",
        "hello\r\n\r\n",
        &[400],
        &["\r\ndate: "],
        &[],
    ),
    (
        "9110, 10.1.1",
        "`Expect: 100-continue` gets an immediate interim response",
        "PUT /v1/kv/x HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx",
        &[100, 201],
        &[],
        &[],
    ),
    (
        "9110, 10.1.1",
        "`Expect: 100-continue` gets the final response if the request is rejected",
        "PUT /v1/kv/x?ttl=0s HTTP/1.1\r\n\
         Host: x\r\n\
         Expect: 100-continue\r\n\
         Content-Length: 1\r\n\
         \r\n",
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9110, 15.4.5",
        "A 304 response has the same caching headers as a 200",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-None-Match: *\r\n\r\n",
        &[304],
        &["\r\ndate: ", "\r\netag: ", "\r\ncache-control: no-cache"],
        &[],
    ),
    (
        "9110, 9.3.6",
        "CONNECT is rejected because the server is not a proxy",
        "CONNECT other.example:443 HTTP/1.1\r\nHost: x\r\n\r\n",
        &[421],
        &[],
        &[],
    ),
];

/// Returns the statuses of all responses, including interim ones.
fn statuses(responses: &str) -> Vec<u16> {
    let parse_status = |rest: &str| rest.get(2..5).and_then(|digits| digits.parse().ok());
    responses.split("HTTP/1.").skip(1).filter_map(parse_status).collect()
}

#[test]
fn responses_conform_to_rfcs() {
    let node = TestNode::start_ready(&[]);
    assert_status(&node.put_key("p", "x"), 201);
    let mut failures = String::new();
    for (section, rule, request, expected, required, forbidden) in CASES {
        let mut stream = node.send(request);
        let is_incomplete =
            |received: &[u8]| statuses(&String::from_utf8_lossy(received)).len() < expected.len();
        let mut responses = raw::read_while(&mut stream, is_incomplete).unwrap();
        // The node still responds to pipelined requests after a half-close, so surplus responses
        // are detected.
        if let Err(error) = stream.shutdown(Shutdown::Write) {
            assert_eq!(error.kind(), ErrorKind::NotConnected);
        }
        responses += &raw::read_to_end(&mut stream).unwrap();
        let is_correct = statuses(&responses) == *expected
            && required.iter().all(|text| responses.contains(text))
            && !forbidden.iter().any(|text| responses.contains(text));
        if !is_correct {
            failures.push_str(&format!(
                "RFC {section}: {rule}: expected {expected:?} {required:?}\n> {request:?}\n< \
                 {responses:?}\n"
            ));
        }
    }
    assert!(failures.is_empty(), "\n{failures}");
}

/// RFC 9112, section 3: a request target that is longer than the server will parse.
#[test]
fn overlong_target_returns_414() {
    let node = TestNode::start_ready(&[]);
    let long = "x".repeat(25_000);
    assert_status(&node.get(&format!("/v1/kv/{long}")), 414);
}

/// RFC 9112, section 6.3: a body that lacks its final bytes or its last chunk is incomplete.
#[test]
fn truncated_body_is_not_stored() {
    let node = TestNode::start_ready(&[]);
    for (key, body) in [
        ("counted", "Content-Length: 5\r\n\r\nabc"),
        ("chunked", "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n"),
    ] {
        let mut stream = node.connect();
        write!(stream, "PUT /v1/kv/{key} HTTP/1.1\r\nHost: x\r\n{body}").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let response = raw::read_to_end(&mut stream).unwrap();
        assert_status(&response, 400);
        assert_status(&node.get(&format!("/v1/kv/{key}")), 404);
    }
}

/// RFC 9110, section 10.1.1: the client may wait for `100 Continue` before sending the body.
#[test]
fn sends_100_continue_before_reading_body() {
    let node = TestNode::start_ready(&[]);
    let request = raw::format_request("PUT /v1/kv/a", &["Expect: 100-continue"], "x");
    let mut stream = node.send(request.strip_suffix('x').unwrap());
    assert_eq!(raw::read_until(&mut stream, "\r\n\r\n").unwrap(), "HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"x").unwrap();
    assert_status(&raw::read_to_end(&mut stream).unwrap(), 201);
}

/// The table in `docs/reference/http.md` lists exactly these cases and those of the transcript.
#[test]
fn the_documentation_lists_each_case() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/http.md");
    let text = std::fs::read_to_string(path).unwrap();
    let documented: BTreeSet<(&str, &str)> = text
        .lines()
        .filter_map(|line| {
            line.strip_suffix(" | `standards.rs` |")
                .or_else(|| line.strip_suffix(" | transcript `standards.txt` |"))?
                .strip_prefix("| ")?
                .split_once(" | ")
        })
        .collect();
    let transcribed = include_str!("../../http/transcripts/standards.txt")
        .lines()
        .filter_map(|line| line.strip_prefix("# RFC ")?.split_once(": "));
    let tested: BTreeSet<(&str, &str)> =
        CASES.iter().map(|(section, rule, ..)| (*section, *rule)).chain(transcribed).collect();
    let differing: Vec<_> = documented.symmetric_difference(&tested).collect();
    assert!(differing.is_empty(), "cases that are only documented or only tested: {differing:#?}");
}
