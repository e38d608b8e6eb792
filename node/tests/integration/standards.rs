//! What RFC 9110 and 9112 ask of a server, each over a plain socket. `docs/http.md` has the same list for people; a test
//! holds both together.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::net::Shutdown;
use std::path::Path;

use hearth_testing::http::raw;

use crate::served::Served;

/// The section, the rule, what is sent, the statuses of all answers until the connection closes, what is in the answers, and what
/// is not.
type Case = (
    &'static str,
    &'static str,
    &'static str,
    &'static [u16],
    &'static [&'static str],
    &'static [&'static str],
);

/// Behind a request that ends its connection: it must not be answered.
macro_rules! then_another {
    ($request:literal) => {
        concat!($request, "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
    };
}

const CASES: &[Case] = &[
    (
        "9112, 2.2",
        "An empty line before a request is skipped",
        "\r\nGET /livez HTTP/1.1\r\nHost: x\r\n\r\n",
        &[200],
        &[],
        &[],
    ),
    (
        "9112, 2.2",
        "Space before the first header is refused",
        then_another!("GET /livez HTTP/1.1\r\n X: a\r\nHost: x\r\n\r\n"),
        &[400],
        &[],
        &[],
    ),
    (
        "9112, 2.2",
        "A carriage return by itself is refused",
        then_another!("GET /livez HTTP/1.1\r\nHost: x\r\nX: a\rb\r\n\r\n"),
        &[400],
        &[],
        &[],
    ),
    (
        "9112, 3.2",
        "HTTP/1.1 without `Host` is 400",
        "GET /livez HTTP/1.1\r\n\r\n",
        &[400],
        &["Host: missing"],
        &[],
    ),
    (
        "9112, 3.2",
        "`Host` given twice is 400",
        "GET /livez HTTP/1.1\r\nHost: x\r\nHost: x\r\n\r\n",
        &[400],
        &["Host: given twice"],
        &[],
    ),
    (
        "9112, 3.2",
        "A `Host` that cannot be one is 400",
        "GET /livez HTTP/1.1\r\nHost: a b\r\n\r\n",
        &[400],
        &["Host: not a host name"],
        &[],
    ),
    (
        "9112, 3.2.2",
        "A whole URI as target is taken, and goes over `Host`",
        "GET http://127.0.0.1/livez HTTP/1.1\r\nHost: other.example\r\n\r\n",
        &[200],
        &[],
        &[],
    ),
    (
        "9112, 3.2.4",
        "`OPTIONS *` asks for the server itself",
        "OPTIONS * HTTP/1.1\r\nHost: x\r\n\r\n",
        &[204],
        &["allow: "],
        &[],
    ),
    (
        "9112, 5.1",
        "Space between a header's name and the colon is 400",
        then_another!("GET /livez HTTP/1.1\r\nHost : x\r\n\r\n"),
        &[400],
        &[],
        &[],
    ),
    (
        "9112, 5.2",
        "A header that goes on in the next line is refused",
        then_another!("GET /livez HTTP/1.1\r\nHost: x\r\nX: a\r\n b\r\n\r\n"),
        &[400],
        &[],
        &[],
    ),
    (
        "9112, 6.1",
        "A chunked body is understood",
        "PUT /v1/kv/c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n\
         GET /v1/kv/c HTTP/1.1\r\nHost: x\r\n\r\n",
        &[201, 200],
        &["\r\n\r\nabcde"],
        &[],
    ),
    (
        "9112, 6.1",
        "A request with two lengths ends its connection",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
        ),
        &[201],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 6.1",
        "HTTP/1.0 has no transfer codings: the connection ends",
        then_another!(
            "PUT /v1/kv/t HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
        ),
        &[400],
        &[],
        &[],
    ),
    (
        "9112, 6.1",
        "An unknown transfer coding is refused",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"
        ),
        &[501, 200],
        &[],
        &[],
    ),
    (
        "9112, 6.1",
        "HTTP/1.0 gets no transfer coding: the end of the connection ends the answer",
        "GET /v1/logs HTTP/1.0\r\n\r\n",
        &[200],
        &["x-accel-buffering: no"],
        &["transfer-encoding", "content-length"],
    ),
    (
        "9112, 6.3",
        "A body whose end cannot be known is 400, and ends the connection",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked, gzip\r\n\r\n0\r\n\r\n"
        ),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 6.3",
        "A length that is no number is 400, and ends the connection",
        then_another!("PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nContent-Length: +1\r\n\r\nx"),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 6.3",
        "Two different lengths are 400, and end the connection",
        then_another!("PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxy"),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 7.1.1",
        "Unknown chunk extensions are skipped",
        "PUT /v1/kv/e HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1;a=\"b\"\r\nx\r\n0\r\n\r\n",
        &[201],
        &[],
        &[],
    ),
    (
        "9112, 7.1",
        "The length of a chunk does not overflow",
        then_another!(
            "PUT /v1/kv/t HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n10000000000000001\r\nx\r\n0\r\n\r\n"
        ),
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9112, 7.1.2",
        "Headers behind a chunked body change nothing",
        "PUT /v1/kv/l HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\nIf-Match: \"1\"\r\n\r\n",
        &[201],
        &[],
        &[],
    ),
    (
        "9112, 9.3",
        "HTTP/1.0 closes behind the answer unless it asks for more",
        then_another!("GET /livez HTTP/1.0\r\n\r\n"),
        &[200],
        &[],
        &[],
    ),
    (
        "9112, 9.6",
        "Nothing is answered behind a request that closes",
        then_another!("GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"),
        &[200],
        &["connection: close"],
        &[],
    ),
    (
        "9110, 5.5",
        "A header with a zero byte is refused",
        then_another!("GET /livez HTTP/1.1\r\nHost: x\r\nX: a\0b\r\n\r\n"),
        &[400],
        &[],
        &[],
    ),
    (
        "9110, 6.6.1",
        "Answers have a `Date`",
        "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n",
        &[200],
        &["\r\ndate: "],
        &[],
    ),
    (
        "9110, 6.6.1",
        "Answers to what is no request have one too",
        "hello\r\n\r\n",
        &[400],
        &["\r\ndate: "],
        &[],
    ),
    (
        "9110, 7.8",
        "An upgrade that is not offered is ignored",
        "GET /livez HTTP/1.1\r\nHost: x\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n\r\n",
        &[200],
        &[],
        &[],
    ),
    (
        "9110, 8.6",
        "204 has no length",
        "DELETE /age/nobody HTTP/1.1\r\nHost: x\r\n\r\n",
        &[204],
        &[],
        &["content-length", "transfer-encoding"],
    ),
    (
        "9110, 9.3.2",
        "HEAD is answered as GET is, without the content",
        "PUT /v1/kv/h HTTP/1.1\r\nHost: x\r\nContent-Length: 7\r\n\r\ncontent\
         HEAD /v1/kv/h HTTP/1.1\r\nHost: x\r\n\r\n",
        &[201, 200],
        &["content-length: 7\r\n"],
        &["\r\n\r\ncontent"],
    ),
    (
        "9110, 9.3.4",
        "PUT says 201 when it created, else 200",
        "PUT /v1/kv/p HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx\
         PUT /v1/kv/p HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\ny",
        &[201, 200],
        &["etag: "],
        &[],
    ),
    (
        "9110, 10.1.1",
        "Who asks whether to send the body is told at once",
        "PUT /v1/kv/x HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx",
        &[100, 201],
        &[],
        &[],
    ),
    (
        "9110, 10.1.1",
        "… with the final answer when the body is not wanted",
        "PUT /v1/kv/x?ttl=0s HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n",
        &[400],
        &["connection: close"],
        &[],
    ),
    (
        "9110, 15.2",
        "HTTP/1.0 gets no interim answer",
        "PUT /v1/kv/y HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\nx",
        &[201],
        &[],
        &[],
    ),
    (
        "9110, 13.1.1",
        "What `If-Match` forbids is not done",
        "PUT /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-Match: \"1\"\r\nContent-Length: 1\r\n\r\nz",
        &[412],
        &[],
        &[],
    ),
    (
        "9110, 13.1.1",
        "`If-Match` compares strongly",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-Match: W/\"$REVISION\"\r\n\r\n",
        &[412],
        &[],
        &[],
    ),
    (
        "9110, 13.1.2",
        "`If-None-Match` compares weakly, and is 304 for a read",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-None-Match: \"a,b\", W/\"$REVISION\"\r\n\r\n",
        &[304],
        &[],
        &[],
    ),
    (
        "9110, 13.1.2",
        "… and 412 for anything else",
        "DELETE /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-None-Match: \"$REVISION\"\r\n\r\n",
        &[412],
        &[],
        &[],
    ),
    (
        "9110, 13.1.3",
        "`If-Modified-Since` is ignored where no date is known",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-Modified-Since: Fri, 18 Dec 2099 18:00:00 GMT\r\n\r\n",
        &[200],
        &[],
        &[],
    ),
    (
        "9110, 13.1.3",
        "… and beside `If-None-Match` anyway",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-None-Match: \"1\"\r\nIf-Modified-Since: Fri, 18 Dec 2099 18:00:00 GMT\r\n\r\n",
        &[200],
        &[],
        &[],
    ),
    (
        "9110, 13.1.4",
        "`If-Unmodified-Since` is ignored beside `If-Match`",
        "DELETE /v1/kv/h HTTP/1.1\r\nHost: x\r\nIf-Match: *\r\nIf-Unmodified-Since: Fri, 18 Dec 1998 18:00:00 GMT\r\n\r\n",
        &[204],
        &[],
        &[],
    ),
    (
        "9110, 13.2.1",
        "OPTIONS has no conditions",
        "OPTIONS /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-Match: \"1\"\r\n\r\n",
        &[204],
        &[],
        &[],
    ),
    (
        "9110, 13.2.1",
        "A condition does not hide another error",
        "GET /v1/kv/nothing HTTP/1.1\r\nHost: x\r\nIf-Match: \"1\"\r\n\r\n",
        &[404],
        &[],
        &[],
    ),
    (
        "9110, 13.2.2",
        "`If-Match` goes before `If-None-Match`",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-Match: \"1\"\r\nIf-None-Match: \"$REVISION\"\r\n\r\n",
        &[412],
        &[],
        &[],
    ),
    (
        "9110, 14.2",
        "A range that is not served is ignored",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nRange: lines=1-2\r\n\r\n",
        &[200],
        &[],
        &[],
    ),
    (
        "9110, 15.4.5",
        "304 has the headers for caches that 200 has",
        "GET /v1/kv/p HTTP/1.1\r\nHost: x\r\nIf-None-Match: *\r\n\r\n",
        &[304],
        &["\r\ndate: ", "\r\netag: ", "\r\ncache-control: no-cache", "\r\nvary: origin"],
        &[],
    ),
    (
        "9110, 15.5.6",
        "405 says what is allowed",
        "TRACE /livez HTTP/1.1\r\nHost: x\r\n\r\n",
        &[405],
        &["\r\nallow: GET, HEAD, OPTIONS\r\n"],
        &[],
    ),
    (
        "9110, 9.3.6",
        "CONNECT is refused by who is no proxy",
        "CONNECT other.example:443 HTTP/1.1\r\nHost: x\r\n\r\n",
        &[421],
        &[],
        &[],
    ),
];

/// The statuses of all answers, interim ones too.
fn statuses(answers: &str) -> Vec<u16> {
    let of = |rest: &str| rest.get(2..5).and_then(|digits| digits.parse().ok());
    answers.split("HTTP/1.").skip(1).filter_map(of).collect()
}

#[test]
fn requests_are_answered_as_the_standards_say() {
    let node = Served::ready(&["--http-cors-origins", "https://app.example"]);
    let mut wrong = String::new();
    for (section, rule, sent, expected, has, lacks) in CASES {
        let revision = node.get("/v1/kv/p");
        let revision = revision.split("etag: \"").nth(1).and_then(|rest| rest.split('"').next());
        let sent = sent.replace("$REVISION", revision.unwrap_or("0"));
        let mut stream = node.send(&sent);
        let is_incomplete =
            |received: &[u8]| statuses(&String::from_utf8_lossy(received)).len() < expected.len();
        let mut answers = raw::read_while(&mut stream, is_incomplete).unwrap();
        // The node still responds to pipelined requests after a half-close, so surplus responses are detected.
        if let Err(error) = stream.shutdown(Shutdown::Write) {
            assert_eq!(error.kind(), ErrorKind::NotConnected);
        }
        answers += &raw::read_to_end(&mut stream).unwrap();
        let is_right = statuses(&answers) == *expected
            && has.iter().all(|text| answers.contains(text))
            && !lacks.iter().any(|text| answers.contains(text));
        if !is_right {
            wrong.push_str(&format!(
                "RFC {section}: {rule}: expected {expected:?} {has:?}\n> {sent:?}\n< {answers:?}\n"
            ));
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
}

/// RFC 9112, section 3: a target that is longer than any that is read.
#[test]
fn a_target_that_is_too_long_is_414() {
    let node = Served::ready(&[]);
    let long = "x".repeat(9000);
    assert!(node.get(&format!("/v1/kv/{long}")).starts_with("HTTP/1.1 414"));
}

/// RFC 9112, section 6.3: a body without its last bytes, or its last chunk, is none.
#[test]
fn a_body_that_its_client_cuts_off_is_not_stored() {
    let node = Served::ready(&[]);
    for (key, body) in [
        ("counted", "Content-Length: 5\r\n\r\nabc"),
        ("chunked", "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n"),
    ] {
        let mut stream = node.connect();
        write!(stream, "PUT /v1/kv/{key} HTTP/1.1\r\nHost: x\r\n{body}").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let answer = raw::read_to_end(&mut stream).unwrap();
        assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
        assert!(node.get(&format!("/v1/kv/{key}")).starts_with("HTTP/1.1 404"), "{key} was stored");
    }
}

/// RFC 9110, section 10.1.1: the client may wait for the word before it sends anything.
#[test]
fn the_body_is_asked_for_before_it_comes() {
    let node = Served::ready(&[]);
    let mut stream = node.connect();
    let head = "PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nConnection: close\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    assert_eq!(raw::read_until(&mut stream, "\r\n\r\n").unwrap(), "HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"x").unwrap();
    assert!(raw::read_to_end(&mut stream).unwrap().starts_with("HTTP/1.1 201"));
}

/// The table for people has these cases and no others.
#[test]
fn the_documentation_lists_each_case() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/http.md");
    let text = std::fs::read_to_string(path).unwrap();
    let told: BTreeSet<(&str, &str)> = text
        .lines()
        .filter_map(|line| line.strip_suffix(" | `standards.rs` |")?.strip_prefix("| ")?.split_once(" | "))
        .collect();
    let shown: BTreeSet<(&str, &str)> = CASES.iter().map(|(section, rule, ..)| (*section, *rule)).collect();
    let differing: Vec<_> = told.symmetric_difference(&shown).collect();
    assert!(differing.is_empty(), "in one of both only: {differing:#?}");
}
