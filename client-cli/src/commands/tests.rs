//! End-to-end tests of argument parsing and command output, and shared test helpers.

use std::assert_matches;
use std::fmt::Write;
use std::fs;
use std::path::PathBuf;

use clap::{CommandFactory, Parser};
use hearth_client::mock_server::{
    MockServer, Reply, closed_endpoint, cluster_reply, cluster_status, json, response, text_reply,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::Cli;
use crate::exit_report::ExitReport;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::usage::parse;

/// Parses `hearth LINE`, split at spaces.
pub(crate) fn parse_line(line: &str) -> Result<Cli, clap::Error> {
    // The `HEARTH_*` variables may point to the user's own cluster.
    let parser = Cli::command().mut_args(|arg| arg.env(None));
    parse(parser, format!("hearth {line}").split(' '))
}

/// Runs a parsed command line. Returns stdout, stderr and the result.
pub(crate) async fn run_parsed(cli: Cli) -> (String, String, Result<(), Failure>) {
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let mut output = Output::to_writers(cli.output, &mut stdout, &mut stderr);
    let result = super::run(cli, &mut output).await;
    drop(output);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(stdout), text(stderr), result)
}

/// Runs `hearth LINE`. Returns stdout and the result.
pub(crate) async fn hearth(line: &str) -> (String, Result<(), Failure>) {
    let (stdout, _, result) = run_parsed(parse_line(line).unwrap()).await;
    (stdout, result)
}

/// The output and the requests of one command.
pub(crate) struct Run {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) server: MockServer,
    pub(crate) result: Result<(), Failure>,
}

impl Run {
    /// Returns the message of a command that must have failed.
    pub(crate) fn error(&self) -> String {
        self.result.as_ref().unwrap_err().to_string()
    }
}

/// Runs `hearth LINE`, split at spaces, against a server that sends `replies`.
pub(crate) async fn run(line: &str, replies: Vec<Reply>) -> Run {
    let server = MockServer::start(replies).await;
    let cli = parse_line(&format!("--endpoints {} {line}", server.endpoint));
    let (stdout, stderr, result) = run_parsed(cli.unwrap()).await;
    Run { stdout, stderr, server, result }
}

/// Asserts that `hearth LINE` prints the JSON that the server sent.
pub(crate) async fn assert_prints_response(line: &str, body: &str) {
    let run = run(line, vec![json(body)]).await;
    run.result.unwrap();
    let value = |text| serde_json::from_str::<Value>(text).unwrap();
    assert_eq!(value(&run.stdout), value(body));
}

/// A record of the requests and output of a sequence of commands, for golden-file tests.
///
/// `HEARTH_TRANSCRIPTS=write cargo test -p hearthdb-cli` regenerates the files.
#[derive(Default)]
pub(crate) struct Transcript {
    pub(crate) text: String,
    /// Path of the contexts file.
    pub(crate) contexts_path: Option<PathBuf>,
    /// The directory that `DIR` stands for in commands and their output.
    pub(crate) directory: Option<String>,
    /// Names of the request headers to record for the next command.
    pub(crate) headers: Vec<String>,
}

impl Transcript {
    /// Records each command line with its replies, and compares the result with the file `path`.
    pub(crate) async fn check(path: &str, cases: impl IntoIterator<Item = (&str, Vec<Reply>)>) {
        let mut transcript = Self::default();
        for (line, replies) in cases {
            transcript.add(line, replies).await;
        }
        transcript.assert_matches_golden(path);
    }

    /// Returns a transcript in which `DIR` is a temporary directory.
    pub(crate) fn with_directory() -> (Self, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let directory = Some(dir.path().display().to_string());
        (Self { directory, ..Self::default() }, dir)
    }

    /// Runs the script in the file `path`, and compares the result with the same file.
    ///
    /// These lines are input, and all others are expected output. In a body or a file, `%XX` is
    /// a byte in hexadecimal.
    ///
    /// - `$ hearth LINE` runs a command.
    /// - `< STATUS | HEADER | … | BODY` adds a reply for the next command. The body is JSON unless
    ///   a header gives another type.
    /// - `? NAME` records a request header of the next command.
    /// - `+ NAME CONTENTS` writes the file `DIR/NAME`.
    /// - `# TEXT` is a comment.
    pub(crate) async fn replay(mut self, path: &str) {
        let mut replies = Vec::new();
        for line in fs::read_to_string(golden_path(path)).unwrap().lines() {
            if let Some(command) = line.strip_prefix("$ hearth ") {
                self.add(command, std::mem::take(&mut replies)).await;
                continue;
            }
            match line.split_once(' ') {
                Some(("<", reply)) => replies.push(parse_reply(reply)),
                Some(("?", name)) => self.headers.push(name.to_owned()),
                Some(("+", file)) => {
                    let (name, contents) = file.split_once(' ').unwrap_or((file, ""));
                    let directory = self.directory.as_ref().unwrap();
                    fs::write(format!("{directory}/{name}"), unescape(contents)).unwrap();
                }
                Some(("#", _)) => {}
                _ => continue,
            }
            writeln!(self.text, "{line}").unwrap();
        }
        self.assert_matches_golden(path);
    }

    /// Runs `hearth LINE` against a server that sends `replies`, and records the result.
    pub(crate) async fn add(&mut self, line: &str, replies: Vec<Reply>) {
        let server = MockServer::start(replies).await;
        let headers = std::mem::take(&mut self.headers);
        let directory = self.directory.as_deref().unwrap_or("DIR");
        let mut entry = format!("$ hearth {line}\n");
        match parse_line(&line.replace("DIR", directory)) {
            Err(usage) if usage.use_stderr() => {
                entry += &strip_connection_options(&usage.to_string());
            }
            // The help lists the variables, so it needs the complete parser. A fixed width and
            // hidden values make it the same everywhere.
            Err(_) => {
                let command =
                    Cli::command().term_width(100).mut_args(|arg| arg.hide_env_values(true));
                let help = parse(command, format!("hearth {line}").split(' ')).unwrap_err();
                entry += &strip_connection_options(&help.to_string());
            }
            Ok(mut cli) => {
                if cli.connection.endpoints.is_empty() && self.contexts_path.is_none() {
                    cli.connection.endpoints = vec![server.endpoint.clone()];
                }
                cli.connection.contexts = self.contexts_path.clone();
                let report = ExitReport::new(&cli);
                let (stdout, notes, result) = run_parsed(cli).await;
                for request in server.requests() {
                    let body = String::from_utf8(request.body)
                        .unwrap_or_else(|binary| binary.as_bytes().escape_ascii().to_string());
                    writeln!(entry, "> {} {body}", request.line).unwrap();
                }
                for name in headers {
                    writeln!(entry, "> {name}: {}", server.header_values(&name).join(", "))
                        .unwrap();
                }
                entry += &(stdout + &notes);
                if let Err(failure) = result {
                    entry += &report.format_failure(&failure);
                    writeln!(entry, "exit code {}", report.exit_code_for(&failure)).unwrap();
                }
            }
        }
        let entry = entry.replace(&server.endpoint.to_string(), "HOST");
        writeln!(self.text, "{}", entry.replace(directory, "DIR")).unwrap();
    }

    /// Compares the transcript with the file `path`.
    pub(crate) fn assert_matches_golden(self, path: &str) {
        let path = golden_path(path);
        let lines: Vec<_> = self.text.lines().map(str::trim_end).collect();
        let actual = lines.join("\n") + "\n";
        if std::env::var("HEARTH_TRANSCRIPTS").is_ok_and(|value| value == "write") {
            fs::write(path, &actual).unwrap();
        } else {
            assert!(actual == fs::read_to_string(path).unwrap(), "{actual}");
        }
    }
}

/// Resolves a path that is relative to this directory.
fn golden_path(path: &str) -> String {
    format!("{}/src/commands/{path}", env!("CARGO_MANIFEST_DIR"))
}

/// Parses a reply in the syntax of [`Transcript::replay`].
fn parse_reply(text: &str) -> Reply {
    let mut parts: Vec<_> = text.split(" | ").map(str::to_owned).collect();
    let status = parts.remove(0).parse().unwrap();
    let body = unescape(&parts.pop().unwrap());
    if !text.contains("Content-Type:") {
        let subtype = if status < 400 { "json" } else { "problem+json" };
        parts.push(format!("Content-Type: application/{subtype}"));
    }
    Reply::Response(status, parts, body)
}

/// Replaces each `%XX` with its byte.
fn unescape(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap());
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).unwrap());
        bytes.extend(part[2..].bytes());
    }
    bytes
}

/// Removes the global connection options from a help text.
fn strip_connection_options(help: &str) -> String {
    let Some((before, rest)) = help.split_once("\nConnection:\n") else {
        return help.to_owned();
    };
    format!("{before}\n{}", rest.split_once("\n\n").map_or_default(|(_, after)| after))
}

#[tokio::test]
async fn scripts_match_their_transcripts() {
    for file in fs::read_dir(golden_path("transcripts/scripts")).unwrap() {
        let path = format!("transcripts/scripts/{}", file.unwrap().file_name().to_str().unwrap());
        let (transcript, _dir) = Transcript::with_directory();
        transcript.replay(&path).await;
    }
}

const REFERENCE_HEADER: &str = "\
# CLI reference

<!-- Generated by a test. Do not edit; see docs/internals/testing.md#golden-files. -->

This page shows the `--help` of every `hearth` command. Global options are listed only once. See
[Use the command-line client](../getting-started.md#use-the-cli-with-your-own-cluster) for examples, retries and exit codes.
";

#[test]
fn cli_reference_is_current() {
    fn render(command: &clap::Command, path: &str, page: &mut String) {
        let is_root = path == "hearth";
        let mut command = command.clone().mut_args(|arg| {
            let is_repeated = !is_root && (arg.is_global_set() || arg.get_id() == "help");
            let is_hidden = arg.is_hide_set() || is_repeated;
            arg.hide(is_hidden).hide_env_values(true)
        });
        let level = if path.split(' ').count() > 2 { "###" } else { "##" };
        let help = command.render_long_help().to_string();
        writeln!(page, "\n{level} {path}\n\n```text\n{}\n```", help.trim_end()).unwrap();
        for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            render(subcommand, &format!("{path} {}", subcommand.get_name()), page);
        }
    }
    let mut hearth = Cli::command().term_width(100).disable_help_subcommand(true);
    hearth.build();
    let mut page = Transcript::default();
    page.text.push_str(REFERENCE_HEADER);
    render(&hearth, "hearth", &mut page.text);
    page.assert_matches_golden("../../../docs/reference/cli.md");
}

/// clap would confuse the two arguments, and would detect this only at run time.
#[test]
fn no_argument_id_collides_with_a_global_option() {
    fn check(command: &clap::Command, taken: &[&str]) {
        for subcommand in command.get_subcommands() {
            let mut arguments =
                subcommand.get_arguments().map(|argument| argument.get_id().as_str());
            assert_eq!(
                arguments.find(|id| taken.contains(id)),
                None,
                "hearth … {}",
                subcommand.get_name()
            );
            check(subcommand, taken);
        }
    }
    let hearth = Cli::command();
    let global = hearth.get_arguments().filter(|argument| argument.is_global_set());
    check(&hearth, &global.map(|argument| argument.get_id().as_str()).collect::<Vec<_>>());
}

#[test]
fn rejects_invalid_arguments() {
    for line in [
        "kv put k",
        "kv put k v --file f",
        "age put n 151",
        "age put n x",
        "status --timeout soon",
        "status -o xml",
        "status --endpoints localhost",
        "kv get k --consistency eventual",
        "kv get k --consistency local --max-staleness 1s",
        "kv put k v --if-absent --if-match 7",
        "kv put k v --if-match x",
        "kv put k v --ttl 0s",
        "kv put k v --idempotency-key a\tb",
        "kv delete",
        "kv delete k --prefix p",
        "kv delete --prefix p --if-match 7",
        "kv list --limit 0",
        "kv list --delimiter=",
        "kv list --delimiter / --start a",
        "kv watch --initial --after 5",
        "kv list --limit 5 --all",
        "kv watch --limit 0",
        "cpu --count 1001",
        "",
    ] {
        let error =
            Cli::try_parse_from(format!("hearth {line}").split_terminator(' ')).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn global_options_may_follow_command_and_token_is_redacted() {
    let line = "hearth kv get k --endpoints a:1,[::1]:2 -o json --timeout 500ms --token s3cret";
    assert!(!format!("{:?}", parse_line("cpu --user u:s3cret").unwrap()).contains("s3cret"));
    let cli = Cli::try_parse_from(line.split(' ')).unwrap();
    assert_eq!(cli.connection.endpoints.len(), 2);
    assert_eq!(cli.connection.timeout, Some(std::time::Duration::from_millis(500)));
    assert_eq!(cli.output, Format::Json);
    assert!(!format!("{cli:?}").contains("s3cret"));
}

#[tokio::test]
async fn status_matches_transcript() {
    let member = |id: u64, role, state, index: u64, lag: Option<u64>| {
        json!({"role": role, "wanted_role": role, "replaces": null, "state": state, "level_max": 4,
            "peer": format!("127.0.0.1:{}", 7079 + id), "http": format!("127.0.0.1:{}", 8079 + id),
            "version": "0.1.0", "term": 3, "last_log_index": index, "applied_index": index,
            "lag": lag, "last_contact_ms": lag, "disk_free_bytes": 43_056_000_000_u64,
            "data_bytes": 1536, "keys": 3, "state_hash": "00aa", "error": null})
    };
    let unreachable = json!({"replaces": null, "state": "unreachable", "level_max": 4,
        "peer": "127.0.0.1:7082", "http": null, "version": null, "term": null,
        "last_log_index": null, "applied_index": null, "lag": null, "last_contact_ms": 5200,
        "disk_free_bytes": null, "data_bytes": null, "keys": null, "state_hash": null,
        "error": "not sent: 127.0.0.1:7082: Connection refused (os error 111)"});
    let members = [
        member(1, "voter", "follower", 9, Some(0)),
        member(2, "voter", "leader", 9, None),
        unreachable,
        member(4, "learner", "learner", 8, Some(1)),
    ];
    let degraded = json!({"leader": "n2", "term": 3, "removed": null, "members": members});
    let alone = json!({"leader": null, "members": [
        {"state": "candidate"}, {"state": "unreachable"}, {"state": "unreachable"}]});
    // A reserved member is expected to be unreachable, so its error is not shown.
    let joining = json!({"quorum": 1, "members": [
        {"state": "leader"},
        {"role": "learner", "awaited": true, "state": "unreachable", "error": "refused"},
        {"role": "learner", "replaces": "n1", "state": "learner"}]});
    let removed = json!({"leader": null, "removed": "removed at log index 7", "members": []});
    let runs = |name, version| json!({"application": name, "application_version": version});
    let renaming = json!({"application": "notes",
        "members": [runs("notes", "1.0"), runs("memos", "2.0"), runs("notes", "1.0")]});
    let cases = [
        ("status", degraded.clone()),
        ("status --wide", degraded.clone()),
        ("status", alone),
        ("cluster status", joining),
        ("status", removed),
        ("status", renaming),
    ];
    let cases = cases.map(|(line, status)| (line, vec![cluster_reply(status)]));
    Transcript::check("transcripts/status.txt", cases).await;
    assert_prints_response("status -o json", &cluster_status(degraded).to_string()).await;
}

#[tokio::test]
async fn health_prints_each_endpoint_and_fails_if_any_is_unhealthy() {
    let ready = || text_reply(200, "text/plain", "[+]storage ok\n[+]leader ok\n");
    let failing = || text_reply(503, "text/plain", "[-]leader failed: none for 2 s\n");
    // Each run also requests the status of the cluster.
    let good = MockServer::start(vec![ready(); 6]).await.endpoint;
    let bad = MockServer::start(vec![failing(); 2]).await.endpoint;
    let down = closed_endpoint().await;
    let line = format!("health --endpoints {good},{bad},{down}");

    let (text, result) = hearth(&line).await;
    assert_matches!(result, Err(Failure::Reported));
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[0].starts_with(&format!("{good} is healthy (")), "{text}");
    assert!(lines[1].starts_with(&format!("{bad} is unhealthy: leader: none for 2 s (")), "{text}");
    assert_eq!(lines[2], format!("{down} is unreachable: connection refused"));
    assert!(lines[0].ends_with(" ms)"), "{text}");

    let (text, result) = hearth(&format!("{line} -o json")).await;
    assert_matches!(result, Err(Failure::Reported));
    let mut list: Value = serde_json::from_str(&text).unwrap();
    assert!(list[0].as_object_mut().unwrap().remove("took_ms").unwrap().is_f64());
    assert_eq!(list[0], json!({"endpoint": good.to_string(), "healthy": true, "failing": []}));
    assert_eq!(
        list[2],
        json!({"endpoint": down.to_string(), "healthy": false,
            "failing": [{"name": "reachable", "reason": "connection refused"}]})
    );

    hearth(&format!("health --endpoints {good}")).await.1.unwrap();
}

#[tokio::test]
async fn ages_and_compute_match_transcript() {
    let added = r#"{"name":"O'Brien","age":41,"revision":9}"#;
    let list = r#"[["O'Brien",41],["O'Brien",42]]"#;
    let cases = [
        ("age put O'Brien 41", json(added)),
        ("age put O'Brien 41 -o json", json(added)),
        ("age get O'Brien", json(list)),
        ("age get O'Brien -o json", json(list)),
        ("age get Ann --max-staleness 2s", json("[]")),
        ("age delete O'Brien", response(204, "")),
        ("age delete Ann -o json", response(204, "")),
        ("cpu", json("5000123")),
        ("cpu --count 2", json("[1,2]")),
        ("cpu --count 2 -o json", json("[1,2]")),
        ("local-program -o json", json("42")),
        ("local-program", json("256")),
    ];
    let cases = cases.map(|(line, reply)| (line, vec![reply]));
    Transcript::check("transcripts/ages_and_compute.txt", cases).await;
}
