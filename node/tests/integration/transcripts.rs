//! Golden transcripts: what is sent to a real node and what it answers, in `src/http/transcripts/`.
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
//! A file is one node's life. Lines with `>` are a request: `Host`, `Connection: close`, `Content-Length` and
//! `X-Request-Id: t1, t2, …` are added; `${x*1025}` stands for that many x. `>>` is sent as it stands, with
//! `\r`, `\n` and `\xFF`. Before a request may stand:
//! - `@until TEXT`: the answer does not end by itself; it is read until TEXT has come;
//! - `@head`: the body does not matter; `@shape`: of a JSON body only the types do;
//! - `@background TEXT`: its answer is not waited for; the next request is sent once `/metrics` has TEXT.
//!
//! - `@peers stop`, `@peers go`: the other nodes are stopped (SIGSTOP), or go on;
//! - `@fill 300 a/`: so many keys are put that begin so;
//! - `@exit 1`: the node has to end by itself with that exit code;
//! - `@disk fails`: from here on the node can write no file beyond 64 KiB.
//!
//! At the top, `@nodes 3` starts as many nodes as one cluster; the leader is the one that is asked. `@flags` are the node's
//! flags (`{peer}` is its peer address, `{tests}` the folder of this file), `@flag` is one of them, spaces and all, and
//! `@await` is the path that a single node must answer with 200 before the first request. Without it, the test waits
//! until the node is ready and has logged its last startup write.
//!
//! Revisions are named in the order they appear in answers: R1, R2, …, and a request's `${R1}` stands for
//! the number. `Date`, `Hearth-Revision` (which counts more than writes), times, free bytes of the disk, made
//! request ids and, of several nodes, the leader's name are left out or shown as `*`.
//!
//! `HEARTH_TRANSCRIPTS=write cargo test --workspace --test integration transcripts` writes the files anew; without
//! it, a difference is an error that shows it.

use std::fmt::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Mutex;

use hearth_testing::http::raw;
use hearth_testing::sys;
use rustix::process::Signal;
use serde_json::Value;

use crate::served::{Served, block_on};

/// Bytes of a file behind which nothing can be written any more: there is room for the node's own log.
const FAILING_DISK_BYTES: u64 = 64 * 1024;
/// Number of transcripts replayed concurrently. Most of their time is spent waiting.
const REPLAY_THREADS: usize = 3;

#[test]
fn answers_are_as_written() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/http/transcripts");
    let mut files: Vec<_> =
        std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    // `@disk fails` needs prlimit.
    files.retain(|file| cfg!(target_os = "linux") || !file.ends_with("disk_error.txt"));
    assert!(!files.is_empty());
    let files = Mutex::new(files);
    let replay = || {
        std::iter::from_fn(|| files.lock().unwrap().pop()).map(|file| difference(&file)).collect::<String>()
    };
    let differences = std::thread::scope(|scope| {
        [(); REPLAY_THREADS].map(|()| scope.spawn(replay)).map(|thread| thread.join().unwrap()).concat()
    });
    assert!(differences.is_empty(), "HEARTH_TRANSCRIPTS=write accepts this:\n{differences}");
}

/// Replays `file` and returns a unified diff, which is empty if the responses match or the file was rewritten.
fn difference(file: &Path) -> String {
    let written = std::fs::read_to_string(file).unwrap();
    let seen = Transcript::default().replay(&written);
    if std::env::var("HEARTH_TRANSCRIPTS").is_ok_and(|value| value == "write") && seen != written {
        std::fs::write(file, &seen).unwrap();
        return String::new();
    }
    let name = file.file_name().unwrap().to_string_lossy();
    let diff = similar::TextDiff::from_lines(&written, &seen);
    diff.unified_diff().context_radius(6).header(&name, "actual responses").to_string()
}

/// Errors that no request to nodes that stand still can bring about: a mistake of the node; a cluster that the release
/// before founded; a member on its way; two changes at once; a state with a wrong byte. `src/http/problem.rs` has their
/// bodies. And three that need very many requests. The cluster tests cover interrupted waits.
const WITHOUT_TRANSCRIPT: [&str; 9] = [
    "wait_interrupted",
    "internal",
    "level_too_low",
    "not_caught_up",
    "change_underway",
    "state_damaged",
    "too_many_attempts",
    "tokens_full",
    "session_full",
];

#[test]
fn every_error_has_a_transcript() {
    let node = Served::ready(&[]);
    let answer = node.get("/openapi.json");
    let document = raw::json(&answer).unwrap();
    let codes = document["components"]["schemas"]["Code"]["enum"].as_array().unwrap();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/http/transcripts");
    let files = std::fs::read_dir(directory).unwrap();
    let all: String = files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let shown = |code: &str| all.contains(&format!("\"code\":\"{code}\""));
    let missing: Vec<&str> = codes
        .iter()
        .map(|code| code.as_str().unwrap())
        .filter(|code| shown(code) == WITHOUT_TRANSCRIPT.contains(code))
        .collect();
    assert_eq!(missing, [""; 0], "without a transcript, or with one that it cannot have");
    assert!(codes.len() > 25, "{codes:?}");
}

#[derive(Default)]
struct Transcript {
    node: Option<Served>,
    /// Connections of `@background` requests, kept open until the transcript ends.
    background: Vec<TcpStream>,
    nodes_wanted: usize,
    flags: Vec<String>,
    awaited: Option<String>,
    requests: usize,
    /// The revision named R1 is the first one.
    revisions: Vec<u64>,
    directives: Directives,
}

#[derive(Default)]
struct Directives {
    until: Option<String>,
    head: bool,
    shape: bool,
    background: Option<String>,
}

impl Transcript {
    /// The file as it should be: everything but the answers as it was.
    fn replay(mut self, written: &str) -> String {
        let mut out = String::new();
        let mut request: Vec<&str> = Vec::new();
        for line in written.lines().chain([""]) {
            let is_request = line.starts_with('>');
            if !is_request && !request.is_empty() {
                out.push_str(&self.answer(&std::mem::take(&mut request)));
            }
            if is_request {
                request.push(line);
            }
            if let Some(directive) = line.strip_prefix('@') {
                self.direct(directive);
            }
            if line != "<" && !line.starts_with("< ") {
                out.push_str(line);
                out.push('\n');
            }
        }
        // The empty line that ended the last request.
        out.pop();
        out
    }

    fn direct(&mut self, directive: &str) {
        let (word, rest) = directive.split_once(' ').unwrap_or((directive, ""));
        match word {
            "nodes" => self.nodes_wanted = rest.parse().unwrap(),
            "peers" if rest == "stop" => self.node().peers().for_each(|peer| peer.pause().unwrap()),
            "peers" if rest == "go" => {
                self.node().peers().for_each(|peer| peer.signal(Signal::CONT).unwrap())
            }
            "disk" if rest == "fails" => {
                sys::limit_file_size(self.node().process().pid(), FAILING_DISK_BYTES).unwrap();
            }
            "fill" => {
                let (keys, prefix) = rest.split_once(' ').unwrap();
                self.fill(keys.parse().unwrap(), prefix);
            }
            "exit" => assert_eq!(self.node().exit_code(), Some(rest.parse().unwrap())),
            "flag" => self.flags.push(rest.to_owned()),
            "flags" => {
                let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");
                let flags = rest.split_whitespace().map(|flag| flag.replace("{tests}", tests));
                self.flags.extend(flags);
            }
            "await" => self.awaited = Some(rest.to_owned()),
            "until" => self.directives.until = Some(rest.to_owned()),
            "head" => self.directives.head = true,
            "shape" => self.directives.shape = true,
            "background" => self.directives.background = Some(rest.to_owned()),
            _ => panic!("@{directive} is not known"),
        }
    }

    fn answer(&mut self, lines: &[&str]) -> String {
        let directives = std::mem::take(&mut self.directives);
        let request = self.request(lines);
        let mut stream = self.node().send(request);
        if let Some(line) = directives.background {
            self.background.push(stream);
            self.node().await_metric(&line);
            return String::new();
        }
        let answer = match &directives.until {
            Some(marker) => raw::read_until(&mut stream, marker),
            None => raw::read_to_end(&mut stream),
        };
        self.show(&answer.unwrap(), &directives)
    }

    /// Returns the node that receives the requests, starting it on first use.
    fn node(&mut self) -> &mut Served {
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        self.node.get_or_insert_with(|| match (self.nodes_wanted, &self.awaited) {
            (0, Some(path)) => Served::start(&flags, path),
            (0, None) => {
                let mut node = Served::ready(&flags);
                block_on(node.cluster.wait_addresses()).unwrap();
                node
            }
            (nodes, _) => Served::leader_of(nodes, &flags),
        })
    }

    fn fill(&mut self, keys: usize, prefix: &str) {
        let puts: Vec<String> =
            (0..keys).map(|number| format!(r#"{{"op":"put","key":"{prefix}{number}","text":""}}"#)).collect();
        for puts in puts.chunks(128) {
            let body = format!(r#"{{"then":[{}]}}"#, puts.join(","));
            let answer = self.node().request("POST /v1/txn", &[], &body);
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        }
    }

    /// The bytes of a request.
    fn request(&mut self, lines: &[&str]) -> Vec<u8> {
        if lines.iter().all(|line| line.starts_with(">>")) {
            let raw: Vec<&str> = lines.iter().map(|line| line[2..].trim_start()).collect();
            return unescape(&self.expand(&raw.concat()));
        }
        self.requests += 1;
        let lines: Vec<String> =
            lines.iter().map(|line| self.expand(line[1..].strip_prefix(' ').unwrap_or(&line[1..]))).collect();
        let blank = lines.iter().position(String::is_empty);
        let (head, body) = match blank {
            Some(at) => (&lines[..at], Some(lines[at + 1..].join("\n"))),
            None => (&lines[..], None),
        };
        let mut text = format!(
            "{} HTTP/1.1\r\nHost: test\r\nConnection: close\r\nX-Request-Id: t{}\r\n",
            head[0], self.requests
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

    /// With `${x*3}` and `${R1}` replaced.
    fn expand(&self, text: &str) -> String {
        let (mut out, mut rest) = (String::new(), text);
        while let Some((before, more)) = rest.split_once("${") {
            out.push_str(before);
            let inside = more.split_once('}');
            let repeated = inside.and_then(|(inside, after)| {
                let (what, times) = inside.split_once('*')?;
                Some((what.repeat(times.parse().ok()?), after))
            });
            let revision = inside.and_then(|(inside, after)| {
                let number: usize = inside.strip_prefix('R')?.parse().ok()?;
                Some((self.revisions.get(number.checked_sub(1)?)?.to_string(), after))
            });
            match repeated.or(revision) {
                Some((text, after)) => {
                    out.push_str(&text);
                    rest = after;
                }
                None => {
                    out.push_str("${");
                    rest = more;
                }
            }
        }
        out + rest
    }

    fn show(&mut self, answer: &str, directives: &Directives) -> String {
        let Some((head, body)) = answer.split_once("\r\n\r\n") else {
            return format!("< (no answer: {answer:?})\n");
        };
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
        let mut out = format!("< {status}\n");
        for header in lines {
            let (name, value) = header.split_once(": ").unwrap_or((header, ""));
            let value = match name {
                "date" | "connection" | "hearth-node" | "hearth-cluster-id" => continue,
                "content-length" if !directives.head && !body.is_empty() => continue,
                "content-length" if directives.head => "*".to_owned(),
                "hearth-revision"
                | "hearth-oldest-revision"
                | "hearth-staleness-ms"
                | "hearth-expires-in" => "*".to_owned(),
                "hearth-leader" if self.nodes_wanted > 1 => "*".to_owned(),
                "retry-after" if value != "1" => "*".to_owned(),
                "hearth-request-id" if !value.starts_with('t') => "*".to_owned(),
                "etag" => self.name_revisions(value, "\""),
                "location" => self.name_revisions(value, "/v1/sessions/"),
                "hearth-session" => self.name_revisions(value, ""),
                _ => value.to_owned(),
            };
            let _ = writeln!(out, "< {name}: {value}");
        }
        if directives.head || body.is_empty() {
            return out;
        }
        let chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
        let body = if chunked { unchunk(body) } else { body.to_owned() };
        let mut body = match directives.shape {
            true => shape(&serde_json::from_str(&body).unwrap()).to_string(),
            false => body,
        };
        for before in [
            "\"revision\":",
            "\"created_revision\":",
            "\"next_revision\":",
            "id: ",
            "has revision ",
            "\"session\":",
            "\"token\":",
            "session: ",
            "to resume after is ",
        ] {
            body = self.name_revisions(&body, before);
        }
        for before in [
            "\"expires_in_ms\":",
            "the leader's disk has ",
            "no leader within ",
            "is at revision ",
            "Retry in ",
        ] {
            body = without_numbers(&body, before);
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

    /// Names each number that directly follows `before`, or the whole text without that.
    fn name_revisions(&mut self, text: &str, before: &str) -> String {
        if before.is_empty() {
            return self.name_revisions(&format!(" {text}"), " ").trim_start().to_owned();
        }
        let mut parts = text.split(before);
        let mut out = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let digits = part.len() - part.trim_start_matches(|c: char| c.is_ascii_digit()).len();
            out.push_str(before);
            if let Ok(revision) = part[..digits].parse() {
                let known = self.revisions.iter().position(|known| *known == revision);
                let place = known.unwrap_or_else(|| {
                    self.revisions.push(revision);
                    self.revisions.len() - 1
                });
                let _ = write!(out, "R{}", place + 1);
            }
            out.push_str(&part[digits..]);
        }
        out
    }
}

/// With `*` for each number, fractions too, that directly follows `before`.
fn without_numbers(text: &str, before: &str) -> String {
    let mut parts = text.split(before);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        out.push_str(before);
        out.push_str(if rest.len() < part.len() { "*" } else { "" });
        out.push_str(rest);
    }
    out
}

/// A JSON value with names of types in place of what may differ.
fn shape(value: &Value) -> Value {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::Array(items) => items.iter().map(shape).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (name.clone(), shape(value)))
            .collect::<serde_json::Map<_, _>>()
            .into(),
    }
}

/// The chunks that have come whole, joined.
fn unchunk(mut body: &str) -> String {
    let mut out = String::new();
    while let Some((length, rest)) = body.split_once("\r\n") {
        let length = usize::from_str_radix(length, 16).unwrap();
        let Some(chunk) = rest.get(..length).filter(|chunk| !chunk.is_empty()) else { break };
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
                let byte =
                    std::str::from_utf8(&digits).ok().and_then(|text| u8::from_str_radix(text, 16).ok());
                (after, out.push(byte.unwrap()))
            }
            _ => (after, out.push(*first)),
        };
    }
    out
}
