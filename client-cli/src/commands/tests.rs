//! End-to-end tests of argument parsing and command output, and shared test helpers.

use std::fmt::Write;
use std::path::PathBuf;

use clap::{CommandFactory, Parser};
use hearth_client::mock_server::{MockServer, Reply, closed_endpoint, json, response, text_reply};

use super::Cli;
use crate::exit_report::ExitReport;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::usage::parse;

/// Runs `hearth ARGS` against `endpoints`. Returns stdout, stderr and the result.
pub(crate) async fn hearth_with_stderr(
    endpoints: &str,
    args: &[&str],
) -> (String, String, Result<(), Failure>) {
    let args = ["hearth", "--endpoints", endpoints]
        .into_iter()
        .chain(args.iter().copied());
    run_parsed(parse(parser_without_env(), args).unwrap()).await
}

/// Returns the parser without its `HEARTH_*` variables, which may point to the user's own cluster.
pub(crate) fn parser_without_env() -> clap::Command {
    Cli::command().mut_args(|arg| arg.env(None))
}

/// Runs a parsed command line. Returns stdout, stderr and the result.
pub(crate) async fn run_parsed(cli: Cli) -> (String, String, Result<(), Failure>) {
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let mut output = Output::to_writers(cli.output, &mut stdout, &mut stderr);
    let result = super::run(cli, &mut output).await;
    drop(output);
    (
        String::from_utf8(stdout).unwrap(),
        String::from_utf8(stderr).unwrap(),
        result,
    )
}

/// Runs `hearth ARGS` against `endpoints`. Returns stdout and the result.
pub(crate) async fn hearth(endpoints: &str, args: &[&str]) -> (String, Result<(), Failure>) {
    let (stdout, _, result) = hearth_with_stderr(endpoints, args).await;
    (stdout, result)
}

/// The output and the requests of one command.
pub(crate) struct Run {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    /// The method and target of each request.
    pub(crate) requests: Vec<String>,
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
    let args: Vec<&str> = line.split(' ').collect();
    let (stdout, stderr, result) = hearth_with_stderr(&server.endpoint.to_string(), &args).await;
    Run {
        stdout,
        stderr,
        requests: server.request_lines(),
        server,
        result,
    }
}

/// Runs a command that must succeed against a server that sends `reply`, and returns stdout.
pub(crate) async fn stdout_of(reply: Reply, line: &str) -> String {
    let run = run(line, vec![reply]).await;
    run.result.unwrap();
    run.stdout
}

/// A record of the requests and output of a sequence of commands, for golden-file tests.
///
/// `HEARTH_TRANSCRIPTS=write cargo test -p hearth-cli` regenerates the files.
#[derive(Default)]
pub(crate) struct Transcript {
    pub(crate) text: String,
    /// Path of the contexts file.
    pub(crate) contexts_path: Option<PathBuf>,
    /// Strings that differ between runs, and their placeholders.
    pub(crate) redactions: Vec<(String, &'static str)>,
}

impl Transcript {
    /// Runs `hearth LINE` against a server that sends `replies`, and records the result.
    pub(crate) async fn add(&mut self, line: &str, replies: Vec<Reply>) {
        let server = MockServer::start(replies).await;
        let endpoint = server.endpoint.to_string();
        let args = ["hearth"].into_iter().chain(line.split(' '));
        let mut entry = format!("$ hearth {line}\n");
        // Use a fixed width and hide environment values, so that the output is the same everywhere.
        let command = Cli::command()
            .term_width(100)
            .mut_args(|arg| arg.hide_env_values(true));
        match parse(parser_without_env(), args.clone()) {
            Err(usage) if usage.use_stderr() => {
                entry.push_str(&strip_connection_options(&usage.to_string()))
            }
            // The help lists the variables, so it needs the complete parser.
            Err(_) => entry.push_str(&strip_connection_options(
                &parse(command, args).unwrap_err().to_string(),
            )),
            Ok(mut cli) => {
                if cli.connection.endpoints.is_empty() && self.contexts_path.is_none() {
                    cli.connection.endpoints = vec![server.endpoint.clone()];
                }
                cli.connection.contexts = self.contexts_path.clone();
                let report = ExitReport::new(&cli);
                let (stdout, notes, result) = run_parsed(cli).await;
                for request in server.requests() {
                    writeln!(
                        entry,
                        "> {} {}",
                        request.line,
                        String::from_utf8_lossy(&request.body)
                    )
                    .unwrap();
                }
                entry.push_str(&stdout);
                entry.push_str(&notes);
                if let Err(failure) = result {
                    entry.push_str(&report.format_failure(&failure));
                    writeln!(entry, "exit code {}", report.exit_code_for(&failure)).unwrap();
                }
            }
        }
        let redactions = self
            .redactions
            .iter()
            .map(|(text, placeholder)| (text, *placeholder))
            .chain([(&endpoint, "HOST")]);
        self.text
            .push_str(&redactions.fold(entry, |entry, (text, placeholder)| {
                entry.replace(text, placeholder)
            }));
        self.text.push('\n');
    }

    /// Compares the transcript with `expected`, the contents of the file `path` in this directory.
    pub(crate) fn assert_matches_golden(self, path: &str, expected: &str) {
        let actual = self
            .text
            .lines()
            .map(str::trim_end)
            .collect::<Vec<_>>()
            .join("\n")
            + "\n";
        if std::env::var("HEARTH_TRANSCRIPTS").is_ok_and(|value| value == "write") {
            let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/src/commands/");
            std::fs::write(dir.to_owned() + path, &actual).unwrap();
        } else {
            assert!(actual == expected, "{actual}");
        }
    }
}

/// Removes the global connection options from a help text.
fn strip_connection_options(help: &str) -> String {
    let Some((before, rest)) = help.split_once("\nConnection:\n") else {
        return help.to_owned();
    };
    format!(
        "{before}\n{}",
        rest.split_once("\n\n").map_or("", |(_, after)| after)
    )
}

const REFERENCE_HEADER: &str = "\
# CLI reference

<!-- Generated by a test. Do not edit; see docs/internals/testing.md#golden-files. -->

This page shows the `--help` of every `hearth` command. Global options are listed only once. See
[Use the command-line client](../how-to/use-the-cli.md) for examples, retries and exit codes.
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
        let level = if path.split(' ').count() > 2 {
            "###"
        } else {
            "##"
        };
        let help = command.render_long_help().to_string();
        writeln!(
            page,
            "\n{level} {path}\n\n```text\n{}\n```",
            help.trim_end()
        )
        .unwrap();
        for subcommand in command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set())
        {
            render(
                subcommand,
                &format!("{path} {}", subcommand.get_name()),
                page,
            );
        }
    }
    let mut hearth = Cli::command().term_width(100).disable_help_subcommand(true);
    hearth.build();
    let mut page = Transcript::default();
    page.text.push_str(REFERENCE_HEADER);
    render(&hearth, "hearth", &mut page.text);
    page.assert_matches_golden(
        "../../../docs/reference/cli.md",
        include_str!("../../../docs/reference/cli.md"),
    );
}

/// clap would confuse the two arguments, and would detect this only at run time.
#[test]
fn no_argument_id_collides_with_a_global_option() {
    fn check(command: &clap::Command, taken: &[&str]) {
        for subcommand in command.get_subcommands() {
            let mut arguments = subcommand
                .get_arguments()
                .map(|argument| argument.get_id().as_str());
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
    let global = hearth
        .get_arguments()
        .filter(|argument| argument.is_global_set());
    check(
        &hearth,
        &global
            .map(|argument| argument.get_id().as_str())
            .collect::<Vec<_>>(),
    );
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
    let cli = Cli::try_parse_from(line.split(' ')).unwrap();
    assert_eq!(cli.connection.endpoints.len(), 2);
    assert_eq!(
        cli.connection.timeout,
        Some(std::time::Duration::from_millis(500))
    );
    assert_eq!(cli.output, Format::Json);
    assert!(!format!("{cli:?}").contains("s3cret"));
}

#[tokio::test]
async fn status_prints_table_and_summary() {
    let footer = "\
n3 is unreachable at 127.0.0.1:7082: Connection refused

quorum 2 of 3, 2 voters reachable; leader n2; term 3; revision 9; level 4 (as seen by n1)
";
    let table = "\
NODE  ROLE     STATE        HTTP            LAG
n1    voter    follower     127.0.0.1:8080  0
n2    voter    leader       127.0.0.1:8081  -
n3    voter    unreachable  -               -
n4    learner  learner      127.0.0.1:8083  1
";
    assert_eq!(
        stdout_of(json(CLUSTER), "status").await,
        format!("{table}{footer}")
    );
    let wide = "\
NODE  ID  ROLE     STATE        HTTP            PEER            VERSION  TERM  LOG  APPLIED  LAG  KEYS  DATA     DISK FREE
n1    1   voter    follower     127.0.0.1:8080  127.0.0.1:7080  0.1.0    3     9    9        0    3     1.5 KiB  40.0 GiB
n2    2   voter    leader       127.0.0.1:8081  127.0.0.1:7081  0.1.0    3     9    9        -    3     1.5 KiB  40.0 GiB
n3    3   voter    unreachable  -               127.0.0.1:7082  -        -     -    -        -    -     -        -
n4    4   learner  learner      127.0.0.1:8083  127.0.0.1:7083  0.1.0    3     8    8        1    3     1.5 KiB  40.0 GiB
";
    assert_eq!(
        stdout_of(json(CLUSTER), "status --wide").await,
        format!("{wide}{footer}")
    );
}

/// Runs `hearth status` with this response, asserts that it fails, and returns the output.
async fn failed_status(response: &str) -> String {
    let Run { stdout, result, .. } = run("status", vec![json(response)]).await;
    assert!(matches!(result, Err(Failure::Reported)), "{result:?}");
    stdout
}

#[tokio::test]
async fn status_reports_lost_quorum() {
    let alone = r#"{"cluster_id":"ab","node":"n1","leader":null,"term":4,"revision":9,"level":4,"changing":false,
        "quorum":2,"failures_left":0,"members":[
        {"id":1,"name":"n1","role":"voter","wanted_role":"voter","awaited":false,"state":"candidate","peer":"a:1"},
        {"id":2,"name":"n2","role":"voter","wanted_role":"voter","awaited":false,"state":"unreachable","peer":"b:1"},
        {"id":3,"name":"n3","role":"voter","wanted_role":"voter","awaited":false,"state":"unreachable","peer":"c:1"}]}"#;
    let text = failed_status(alone).await;
    assert_eq!(
        text.lines().last().unwrap(),
        "QUORUM LOST: quorum 2 of 3, 1 voter reachable; no leader; term 4; revision 9; level 4 \
         (as seen by n1)"
    );
}

#[tokio::test]
async fn status_shows_joining_and_removed_members() {
    let joining = r#"{"cluster_id":"ab","node":"n1","leader":"n1","term":4,"revision":9,"level":4,"changing":false,
        "quorum":1,"failures_left":0,"members":[
        {"id":1,"name":"n1","role":"voter","wanted_role":"voter","awaited":false,"state":"leader","peer":"a:1"},
        {"id":109,"name":"n2","role":"learner","wanted_role":"voter","awaited":true,"state":"unreachable","peer":"b:1",
         "error":"connection refused"},
        {"id":112,"name":"n3","role":"learner","wanted_role":"voter","replaces":"n1","awaited":false,"state":"learner","peer":"c:1"}]}"#;
    let text = stdout_of(json(joining), "cluster status").await;
    let cells = |line: &str| {
        line.split("  ")
            .map(str::trim)
            .filter(|cell| !cell.is_empty())
            .take(3)
            .collect::<Vec<_>>()
            .join("|")
    };
    let rows: Vec<String> = text.lines().take(4).map(cells).collect();
    let expected = [
        "NODE|ROLE|STATE",
        "n1|voter|leader",
        "n2|standby|reserved",
        "n3|standby, replacing n1|learner",
    ];
    assert_eq!(rows, expected, "{text}");
    // A reserved member is expected to be unreachable, so no error is shown.
    assert!(!text.contains("refused"), "{text}");

    let removed = r#"{"cluster_id":"ab","node":"n3","leader":null,"term":4,"revision":9,"level":4,"changing":false,
        "removed":"removed at log index 7","quorum":2,"failures_left":0,"members":[]}"#;
    let text = failed_status(removed).await;
    assert_eq!(
        text.lines().last(),
        Some("n3 IS NO LONGER A MEMBER: removed at log index 7")
    );
}

#[tokio::test]
async fn status_json_matches_server_response() {
    let text = stdout_of(json(CLUSTER), "status -o json").await;
    let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    assert_eq!(value(&text), value(CLUSTER));
}

#[tokio::test]
async fn health_prints_each_endpoint_and_fails_if_any_is_unhealthy() {
    let ready = || text_reply(200, "text/plain", "[+]storage ok\n[+]leader ok\n");
    let failing = || text_reply(503, "text/plain", "[-]leader failed: none for 2 s\n");
    let good = MockServer::start(vec![ready(), ready(), ready()])
        .await
        .endpoint;
    let bad = MockServer::start(vec![failing(), failing()]).await.endpoint;
    let down = closed_endpoint().await;
    let all = format!("{good},{bad},{down}");

    let (text, result) = hearth(&all, &["health"]).await;
    assert!(matches!(result, Err(Failure::Reported)));
    let lines: Vec<&str> = text.lines().collect();
    assert!(
        lines[0].starts_with(&format!("{good} is healthy (")),
        "{text}"
    );
    assert!(
        lines[1].starts_with(&format!("{bad} is unhealthy: leader: none for 2 s (")),
        "{text}"
    );
    assert_eq!(
        lines[2],
        format!("{down} is unreachable: connection refused")
    );
    assert!(lines[0].ends_with(" ms)"), "{text}");

    let (text, result) = hearth(&all, &["health", "-o", "json"]).await;
    assert!(matches!(result, Err(Failure::Reported)));
    let mut list: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(
        list[0]
            .as_object_mut()
            .unwrap()
            .remove("took_ms")
            .unwrap()
            .is_f64()
    );
    assert_eq!(
        list[0],
        serde_json::json!({"endpoint": good.to_string(), "healthy": true, "failing": []})
    );
    assert_eq!(
        list[2],
        serde_json::json!({"endpoint": down.to_string(), "healthy": false,
            "failing": [{"name": "reachable", "reason": "connection refused"}]})
    );

    hearth(&good.to_string(), &["health"]).await.1.unwrap();
}

#[tokio::test]
async fn prints_ages_and_numbers() {
    let no_content = || response(204, "");
    let deleted = || response(204, "").with_header("Hearth-Revision: 9");
    let list = r#"[["Ann",41],["Ann",42]]"#;
    for (reply, line, expected) in [
        (
            json(r#"{"name":"Ann","age":41,"revision":9}"#),
            "age put Ann 41",
            "added, revision 9\n",
        ),
        (
            json(r#"{"name":"Ann","age":41,"revision":9}"#),
            "age put Ann 41 -o json",
            "{\"name\":\"Ann\",\"age\":41,\"revision\":9}\n",
        ),
        (json(list), "age get Ann", "NAME  AGE\nAnn   41\nAnn   42\n"),
        (
            json(list),
            "age get Ann -o json",
            "[[\"Ann\",41],[\"Ann\",42]]\n",
        ),
        (json("[]"), "age get Ann", "no ages for \"Ann\"\n"),
        (no_content(), "age delete Ann", "deleted\n"),
        (
            no_content(),
            "age delete Ann -o json",
            "{\"name\":\"Ann\",\"deleted\":true}\n",
        ),
        (deleted(), "kv delete k", "deleted, revision 9\n"),
        (
            deleted(),
            "kv delete k -o json",
            "{\"key\":\"k\",\"deleted\":true,\"revision\":9}\n",
        ),
        (json("5000123"), "cpu", "5000123\n"),
        (json("[1,2]"), "cpu --count 2", "1\n2\n"),
        (json("[1,2]"), "cpu --count 2 -o json", "[1,2]\n"),
        (json("42"), "local-program -o json", "42\n"),
    ] {
        assert_eq!(stdout_of(reply, line).await, expected, "{line}");
    }
}

const CLUSTER: &str = r#"{"cluster_id":"ab12","node":"n1","leader":"n2","term":3,"revision":9,"level":4,"changing":false,"removed":null,"quorum":2,"failures_left":0,"members":[
{"id":1,"name":"n1","role":"voter","wanted_role":"voter","awaited":false,"replaces":null,"state":"follower",
 "level_max":4,"peer":"127.0.0.1:7080","http":"127.0.0.1:8080",
 "version":"0.1.0","term":3,"last_log_index":9,"applied_index":9,"lag":0,"last_contact_ms":12,
 "disk_free_bytes":43056000000,"data_bytes":1536,"keys":3,"state_hash":"00aa","error":null},
{"id":2,"name":"n2","role":"voter","wanted_role":"voter","awaited":false,"replaces":null,"state":"leader",
 "level_max":4,"peer":"127.0.0.1:7081","http":"127.0.0.1:8081",
 "version":"0.1.0","term":3,"last_log_index":9,"applied_index":9,"lag":null,"last_contact_ms":null,
 "disk_free_bytes":43056000000,"data_bytes":1536,"keys":3,"state_hash":"00aa","error":null},
{"id":3,"name":"n3","role":"voter","wanted_role":"voter","awaited":false,"replaces":null,"state":"unreachable",
 "level_max":4,"peer":"127.0.0.1:7082","http":null,
 "version":null,"term":null,"last_log_index":null,"applied_index":null,"lag":null,"last_contact_ms":5200,
 "disk_free_bytes":null,"data_bytes":null,"keys":null,"state_hash":null,"error":"not sent: 127.0.0.1:7082: Connection refused (os error 111)"},
{"id":4,"name":"n4","role":"learner","wanted_role":"learner","awaited":false,"replaces":null,"state":"learner",
 "level_max":4,"peer":"127.0.0.1:7083","http":"127.0.0.1:8083",
 "version":"0.1.0","term":3,"last_log_index":8,"applied_index":8,"lag":1,"last_contact_ms":7,
 "disk_free_bytes":43056000000,"data_bytes":1536,"keys":3,"state_hash":"00ab","error":null}]}"#;
