//! Golden transcripts of requests to a real node and its responses, stored in
//! `node/http/transcripts/`.
//!
//! ```text
//! # A comment.
//! @flags --storage-data-bytes-max 1KiB
//! @await /livez
//!
//! > PUT /v1/kv/a
//! > content-type: text/plain
//! >
//! > hello
//! < 201
//! < content-type: application/json
//! < etag: "R1"
//! <
//! < {"key":"a","revision":R1,"created":true}
//! ```
//!
//! Each file runs against a new node. Lines starting with `>` form a request, to which `Host`,
//! `Connection: close`, `Content-Length` and `X-Request-Id: t1, t2, …` are added. `${x*1025}`
//! expands to 1025 copies of `x`. Lines starting with `>>` are sent verbatim, with the escapes
//! `\r`, `\n` and `\xFF`.
//!
//! Directives that apply to the next request:
//! - `@until TEXT`: the response is a stream, so read it only up to TEXT.
//! - `@head`: ignore the body.
//! - `@shape`: compare only the types in a JSON body.
//! - `@background TEXT`: do not wait for the response. Send the next request once `/metrics`
//!   contains TEXT.
//!
//! Directives that act immediately:
//! - `@peers stop`, `@peers go`: pause (SIGSTOP) or resume the other nodes.
//! - `@fill 300 a/`: put 300 keys with the prefix `a/`.
//! - `@put a`: put the key `a`, and repeat that until it is acknowledged.
//! - `@attempt a`: put the key `a` once, and ignore the response.
//! - `@exit 1`: expect the node to exit on its own with this code.
//! - `@disk fails`: from now on, the node cannot write beyond 64 KiB in any file.
//!
//! Directives at the top of the file:
//! - `@nodes 3`: start a cluster of this size. Requests go to the leader.
//! - `@flags`: flags for the node. `{peer}` expands to its peer address and `{tests}` to the
//!   crate's `tests` directory.
//! - `@flag`: a single flag, which may contain spaces.
//! - `@await`: the path for which a single node must return 200 before the first request. By
//!   default, the test waits until the node is ready and has logged its last startup write.
//!
//! Revisions are named R1, R2, … in the order in which they appear in responses, and `${R1}` in a
//! request expands to the number. The following are omitted or shown as `*`: `Date`,
//! `Hearth-Revision`, durations, free disk space, generated request IDs and, in a multi-node
//! cluster, the leader's name.
//!
//! `HEARTH_TRANSCRIPTS=write cargo test --workspace --test integration transcripts` regenerates the
//! files. Without that variable, any difference fails the test and is printed as a diff.

use std::fmt::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::sync::{LazyLock, Mutex};

use hearthdb_testkit::http::raw;
use hearthdb_testkit::sys;
use regex::{Captures, Regex};
use rustix::process::Signal;
use serde_json::Value;

use crate::test_node::{TestNode, assert_status, block_on};

/// File size limit that simulates a failing disk. It is large enough for the node's own log output.
const FAILING_DISK_BYTES: u64 = 64 * 1024;
/// Number of transcripts replayed concurrently. Most of their time is spent waiting.
const REPLAY_THREADS: usize = 3;

#[test]
fn responses_match_transcripts() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("http/transcripts");
    let mut files: Vec<_> =
        std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    // `@disk fails` needs prlimit.
    files.retain(|file| cfg!(target_os = "linux") || !file.ends_with("disk_error.txt"));
    assert!(!files.is_empty());
    let files = Mutex::new(files);
    let replay = || {
        std::iter::from_fn(|| files.lock().unwrap().pop())
            .map(|file| replay_and_diff(&file))
            .collect::<String>()
    };
    let differences = std::thread::scope(|scope| {
        [(); REPLAY_THREADS]
            .map(|()| scope.spawn(replay))
            .map(|thread| thread.join().unwrap())
            .concat()
    });
    assert!(
        differences.is_empty(),
        "transcripts differ (set HEARTH_TRANSCRIPTS=write to accept):\n{differences}"
    );
}

/// Replays `file` and returns a unified diff, which is empty if the responses match or the file was
/// rewritten.
fn replay_and_diff(file: &Path) -> String {
    let expected = std::fs::read_to_string(file).unwrap();
    let actual = Transcript::default().replay(&expected);
    if std::env::var("HEARTH_TRANSCRIPTS").is_ok_and(|value| value == "write") && actual != expected
    {
        std::fs::write(file, &actual).unwrap();
        return String::new();
    }
    let name = file.file_name().unwrap().to_string_lossy();
    let diff = similar::TextDiff::from_lines(&expected, &actual);
    diff.unified_diff().context_radius(6).header(&name, "actual responses").to_string()
}

/// Error codes that a transcript cannot trigger. The cluster tests cover `wait_interrupted`. The
/// next six need an internal error, a cluster bootstrapped by the previous release, a member that
/// is still catching up, concurrent membership changes, corrupted state or a failing disk read, so
/// `src/request/problem.rs` tests their bodies. The next three need too many requests, the next
/// two need TLS and HTTP/2, and only an application's endpoint can return the last.
const WITHOUT_TRANSCRIPT: [&str; 13] = [
    "wait_interrupted",
    "internal",
    "level_too_low",
    "not_caught_up",
    "change_underway",
    "state_damaged",
    "read_failed",
    "too_many_attempts",
    "tokens_full",
    "session_full",
    "invalid_request",
    "headers_too_large",
    "unexpected_value",
];

#[test]
fn every_error_has_a_transcript() {
    let node = TestNode::start_ready(&[]);
    let response = node.get("/openapi.json");
    let document = raw::parse_json_body(&response).unwrap();
    let codes = document["components"]["schemas"]["Code"]["enum"].as_array().unwrap();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("http/transcripts");
    let files = std::fs::read_dir(directory).unwrap();
    let transcripts: String =
        files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let has_transcript = |code: &str| transcripts.contains(&format!("\"code\":\"{code}\""));
    let missing: Vec<&str> = codes
        .iter()
        .map(|code| code.as_str().unwrap())
        .filter(|code| has_transcript(code) == WITHOUT_TRANSCRIPT.contains(code))
        .collect();
    assert_eq!(
        missing, [""; 0],
        "these codes either lack a transcript or are wrongly listed in WITHOUT_TRANSCRIPT"
    );
    assert!(codes.len() > 25, "{codes:?}");
}

#[derive(Default)]
struct Transcript {
    node: Option<TestNode>,
    /// Connections of `@background` requests, kept open until the transcript ends.
    background: Vec<TcpStream>,
    node_count: usize,
    flags: Vec<String>,
    await_path: Option<String>,
    request_count: usize,
    /// Revisions in order of first appearance. The first one is R1.
    revisions: Vec<u64>,
    directives: Directives,
}

#[derive(Default)]
struct Directives {
    until: Option<String>,
    headers_only: bool,
    types_only: bool,
    background: Option<String>,
}

impl Transcript {
    /// Replays a transcript and returns it with the recorded responses replaced by the actual ones.
    fn replay(mut self, recorded: &str) -> String {
        let mut out = String::new();
        let mut request: Vec<&str> = Vec::new();
        for line in recorded.lines().chain([""]) {
            let is_request = line.starts_with('>');
            if !is_request && !request.is_empty() {
                out.push_str(&self.exchange(&std::mem::take(&mut request)));
            }
            if is_request {
                request.push(line);
            }
            if let Some(directive) = line.strip_prefix('@') {
                self.apply_directive(directive);
            }
            if line != "<" && !line.starts_with("< ") {
                out.push_str(line);
                out.push('\n');
            }
        }
        // Remove the empty line that was appended to terminate the last request.
        out.pop();
        out
    }

    fn apply_directive(&mut self, directive: &str) {
        let (word, rest) = directive.split_once(' ').unwrap_or((directive, ""));
        match word {
            "nodes" => self.node_count = rest.parse().unwrap(),
            "peers" if rest == "stop" => self.node().peers().for_each(|peer| peer.pause().unwrap()),
            "peers" if rest == "go" => {
                self.node().peers().for_each(|peer| peer.signal(Signal::CONT).unwrap())
            }
            "disk" if rest == "fails" => {
                sys::limit_file_size(self.node().process().pid(), FAILING_DISK_BYTES).unwrap();
            }
            "fill" => {
                let (keys, prefix) = rest.split_once(' ').unwrap();
                self.put_keys(keys.parse().unwrap(), prefix);
            }
            "put" => {
                let node = self.node();
                node.wait_until("an acknowledged write", || {
                    node.put_key(rest, "").starts_with("HTTP/1.1 20")
                });
            }
            "attempt" => drop(self.node().put_key(rest, "")),
            "exit" => assert_eq!(self.node().wait_exit_code(), Some(rest.parse().unwrap())),
            "flag" => self.flags.push(rest.to_owned()),
            "flags" => {
                let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");
                let flags = rest.split_whitespace().map(|flag| flag.replace("{tests}", tests));
                self.flags.extend(flags);
            }
            "await" => self.await_path = Some(rest.to_owned()),
            "until" => self.directives.until = Some(rest.to_owned()),
            "head" => self.directives.headers_only = true,
            "shape" => self.directives.types_only = true,
            "background" => self.directives.background = Some(rest.to_owned()),
            _ => panic!("unknown directive @{directive}"),
        }
    }

    fn exchange(&mut self, lines: &[&str]) -> String {
        let directives = std::mem::take(&mut self.directives);
        let request = self.build_request(lines);
        let mut stream = self.node().send(request);
        if let Some(line) = directives.background {
            self.background.push(stream);
            self.node().await_metric(&line);
            return String::new();
        }
        let response = match &directives.until {
            Some(marker) => raw::read_until(&mut stream, marker),
            None => raw::read_to_end(&mut stream),
        };
        self.format_response(&response.unwrap(), &directives)
    }

    /// Returns the node that receives the requests, starting it on first use.
    fn node(&mut self) -> &mut TestNode {
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        self.node.get_or_insert_with(|| match (self.node_count, &self.await_path) {
            (0, Some(path)) => TestNode::start_until_ok(&flags, path),
            (0, None) => {
                let mut node = TestNode::start_ready(&flags);
                block_on(node.cluster.wait_addresses_committed()).unwrap();
                node
            }
            (nodes, _) => TestNode::start_cluster(nodes, &flags),
        })
    }

    fn put_keys(&mut self, keys: usize, prefix: &str) {
        let puts: Vec<String> = (0..keys)
            .map(|number| format!(r#"{{"op":"put","key":"{prefix}{number}","text":""}}"#))
            .collect();
        for puts in puts.chunks(128) {
            let body = format!(r#"{{"then":[{}]}}"#, puts.join(","));
            let response = self.node().request("POST /v1/txn", &[], &body);
            assert_status(&response, 200);
        }
    }

    /// Builds the bytes of a request from its transcript lines.
    fn build_request(&mut self, lines: &[&str]) -> Vec<u8> {
        if lines.iter().all(|line| line.starts_with(">>")) {
            let raw: Vec<&str> = lines.iter().map(|line| line[2..].trim_start()).collect();
            return unescape(&self.expand(&raw.concat()));
        }
        self.request_count += 1;
        let lines: Vec<String> = lines
            .iter()
            .map(|line| self.expand(line[1..].strip_prefix(' ').unwrap_or(&line[1..])))
            .collect();
        let separator = lines.iter().position(String::is_empty);
        let (head, body) = match separator {
            Some(index) => (&lines[..index], Some(lines[index + 1..].join("\n"))),
            None => (&lines[..], None),
        };
        let mut text = format!(
            "{} HTTP/1.1\r\nHost: test\r\nConnection: close\r\nX-Request-Id: t{}\r\n",
            head[0], self.request_count
        );
        for header in &head[1..] {
            let _ = write!(text, "{header}\r\n");
        }
        if let Some(body) = &body {
            let _ = write!(text, "Content-Length: {}\r\n", body.len());
        }
        text.push_str("\r\n");
        text.push_str(body.as_deref().unwrap_or_default());
        text.into_bytes()
    }

    /// Expands placeholders such as `${x*3}` and `${R1}`.
    fn expand(&self, text: &str) -> String {
        static PLACEHOLDER: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(r"\$\{(R|[^}*]*\*)([0-9]+)}").unwrap());
        let expanded = PLACEHOLDER.replace_all(text, |found: &Captures<'_>| {
            let number: usize = found[2].parse().unwrap();
            match found[1].strip_suffix('*') {
                Some(unit) => unit.repeat(number),
                None => self
                    .revisions
                    .get(number - 1)
                    .map_or_else(|| found[0].to_owned(), u64::to_string),
            }
        });
        expanded.into_owned()
    }

    fn format_response(&mut self, response: &str, directives: &Directives) -> String {
        let Some((head, body)) = response.split_once("\r\n\r\n") else {
            return format!("< (no response: {response:?})\n");
        };
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
        let mut out = format!("< {status}\n");
        for header in lines {
            let (name, value) = header.split_once(": ").unwrap_or((header, ""));
            let value = match name {
                "date" | "connection" | "hearth-node" | "hearth-cluster-id" => continue,
                "hearth-build" => continue,
                "content-length" if !directives.headers_only && !body.is_empty() => continue,
                "content-length" if directives.headers_only => "*".to_owned(),
                "hearth-revision"
                | "hearth-oldest-revision"
                | "hearth-staleness-ms"
                | "hearth-expires-in" => "*".to_owned(),
                "hearth-leader" if self.node_count > 1 => "*".to_owned(),
                "retry-after" if value != "1" => "*".to_owned(),
                "hearth-request-id" if !value.starts_with('t') => "*".to_owned(),
                "etag" => self.name_revisions(value, "\""),
                "location" => self.name_revisions(value, "/v1/sessions/"),
                "hearth-session" => self.name_revisions(value, ""),
                _ => value.to_owned(),
            };
            let _ = writeln!(out, "< {name}: {value}");
        }
        if directives.headers_only || body.is_empty() {
            return out;
        }
        let chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
        let body = if chunked { decode_chunked(body) } else { body.to_owned() };
        let mut body = match directives.types_only {
            true => json_types(&serde_json::from_str(&body).unwrap()).to_string(),
            false => body,
        };
        for prefix in [
            "\"revision\":",
            "\"created_revision\":",
            "\"next_revision\":",
            "\"oldest_revision\":",
            "\"newest_revision\":",
            "id: ",
            "has revision ",
            "\"session\":",
            "\"token\":",
            "session: ",
            "to resume after is ",
        ] {
            body = self.name_revisions(&body, prefix);
        }
        for prefix in [
            "\"expires_in_ms\":",
            "a node that the quorum needs has ",
            "no leader within ",
            "is at revision ",
            "Retry in ",
        ] {
            body = mask_numbers(&body, prefix);
        }
        if !body.contains("\"request_id\":\"t")
            && let Some((start, rest)) = body.split_once("\"request_id\":\"")
            && let Some((_, end)) = rest.split_once('"')
        {
            body = format!("{start}\"request_id\":\"*\"{end}");
        }
        out.push_str("<\n");
        for line in body.split('\n') {
            out.push_str(format!("< {line}").trim_end());
            out.push('\n');
        }
        out
    }

    /// Replaces each number that directly follows `prefix` with its revision name. If `prefix` is
    /// empty, the whole text is the number.
    fn name_revisions(&mut self, text: &str, prefix: &str) -> String {
        if prefix.is_empty() {
            return self.name_revisions(&format!(" {text}"), " ").trim_start().to_owned();
        }
        let mut parts = text.split(prefix);
        let mut out = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let digits = part.len() - part.trim_start_matches(|c: char| c.is_ascii_digit()).len();
            out.push_str(prefix);
            if let Ok(revision) = part[..digits].parse() {
                let known = self.revisions.iter().position(|known| *known == revision);
                let index = known.unwrap_or_else(|| {
                    self.revisions.push(revision);
                    self.revisions.len() - 1
                });
                let _ = write!(out, "R{}", index + 1);
            }
            out.push_str(&part[digits..]);
        }
        out
    }
}

/// Replaces each integer or decimal number that directly follows `prefix` with `*`.
fn mask_numbers(text: &str, prefix: &str) -> String {
    let mut parts = text.split(prefix);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        out.push_str(prefix);
        out.push_str(if rest.len() < part.len() { "*" } else { "" });
        out.push_str(rest);
    }
    out
}

/// Replaces each scalar in a JSON value with the name of its type.
fn json_types(value: &Value) -> Value {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::Array(items) => items.iter().map(json_types).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (name.clone(), json_types(value)))
            .collect::<serde_json::Map<_, _>>()
            .into(),
    }
}

/// Decodes a chunked body, ignoring an incomplete last chunk.
fn decode_chunked(mut body: &str) -> String {
    let mut out = String::new();
    while let Some((length, rest)) = body.split_once("\r\n") {
        let length = usize::from_str_radix(length, 16).unwrap();
        let Some(chunk) = rest.get(..length).filter(|chunk| !chunk.is_empty()) else {
            break;
        };
        out.push_str(chunk);
        body = rest[length..].strip_prefix("\r\n").unwrap_or_default();
    }
    out
}

fn unescape(text: &str) -> Vec<u8> {
    let (mut out, mut rest) = (Vec::new(), text.as_bytes());
    while let [first, after @ ..] = rest {
        (rest, _) = match (first, after) {
            (b'\\', [b'r', after @ ..]) => (after, out.push(b'\r')),
            (b'\\', [b'n', after @ ..]) => (after, out.push(b'\n')),
            (b'\\', [b'x', high, low, after @ ..]) => {
                let digits = [*high, *low];
                let byte = std::str::from_utf8(&digits)
                    .ok()
                    .and_then(|text| u8::from_str_radix(text, 16).ok());
                (after, out.push(byte.unwrap()))
            }
            _ => (after, out.push(*first)),
        };
    }
    out
}
