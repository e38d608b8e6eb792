//! The command line as it is typed, and what it prints.

use std::fmt::Write;
use std::path::PathBuf;

use clap::{CommandFactory, Parser};

use super::ending::Ending;
use super::output::{Format, Output};
use super::usage::parse;
use super::{Cli, failure::Failure, run};
use crate::responder::{Reply, Responder, answer, closed_endpoint, json};

/// Runs `hearth ARGS` against `endpoints`; what it printed, what it remarked, and how it ended.
pub(super) async fn noted(endpoints: &str, args: &[&str]) -> (String, String, Result<(), Failure>) {
    let args = ["hearth", "--endpoints", endpoints].into_iter().chain(args.iter().copied());
    ran(parse(without_environment(), args).unwrap()).await
}

/// Returns the parser without its `HEARTH_*` variables, which may point to the user's own cluster.
pub(super) fn without_environment() -> clap::Command {
    Cli::command().mut_args(|arg| arg.env(None))
}

/// The same for a command line that was read.
pub(super) async fn ran(cli: Cli) -> (String, String, Result<(), Failure>) {
    let (mut written, mut notes) = (Vec::new(), Vec::new());
    let mut output = Output::to_writers(cli.output, &mut written, &mut notes);
    let result = run(cli, &mut output).await;
    drop(output);
    (String::from_utf8(written).unwrap(), String::from_utf8(notes).unwrap(), result)
}

/// The same without remarks.
pub(super) async fn hearth(endpoints: &str, args: &[&str]) -> (String, Result<(), Failure>) {
    let (written, _, result) = noted(endpoints, args).await;
    (written, result)
}

/// The output of a command that succeeds, when the server gives this one reply.
pub(super) async fn printed(reply: Reply, args: &[&str]) -> String {
    let server = Responder::start(vec![reply]).await;
    let (text, result) = hearth(&server.endpoint.to_string(), args).await;
    result.unwrap();
    text
}

/// What command lines ask the cluster for, and what they print, one after the other.
///
/// `HEARTH_TRANSCRIPTS=write cargo test -p hearth-cli` writes the files anew.
#[derive(Default)]
pub(super) struct Transcript {
    pub(super) seen: String,
    /// The file of contexts.
    pub(super) contexts: Option<PathBuf>,
    /// What differs from run to run, and what is written in its place.
    pub(super) hidden: Vec<(String, &'static str)>,
}

impl Transcript {
    /// Runs `hearth LINE` against a server that gives these replies.
    pub(super) async fn add(&mut self, line: &str, replies: Vec<Reply>) {
        let server = Responder::start(replies).await;
        let endpoint = server.endpoint.to_string();
        let args = ["hearth"].into_iter().chain(line.split(' '));
        let mut seen = format!("$ hearth {line}\n");
        // As wide everywhere, and without the variables of whoever runs this.
        let command = Cli::command().term_width(100).mut_args(|arg| arg.hide_env_values(true));
        match parse(without_environment(), args.clone()) {
            Err(usage) if usage.use_stderr() => seen.push_str(&without_connection(&usage.to_string())),
            // The help lists the variables, so it needs the complete parser.
            Err(_) => seen.push_str(&without_connection(&parse(command, args).unwrap_err().to_string())),
            Ok(mut cli) => {
                if cli.connection.endpoints.is_empty() && self.contexts.is_none() {
                    cli.connection.endpoints = vec![server.endpoint.clone()];
                }
                cli.connection.contexts = self.contexts.clone();
                let ending = Ending::of(&cli);
                let (stdout, notes, result) = ran(cli).await;
                for asked in server.asked() {
                    writeln!(seen, "> {} {}", asked.line, String::from_utf8_lossy(&asked.body)).unwrap();
                }
                seen.push_str(&stdout);
                seen.push_str(&notes);
                if let Err(failure) = result {
                    seen.push_str(&ending.text(&failure));
                    writeln!(seen, "exit code {}", ending.code(&failure)).unwrap();
                }
            }
        }
        let hidden = self.hidden.iter().map(|(text, shown)| (text, *shown)).chain([(&endpoint, "HOST")]);
        self.seen.push_str(&hidden.fold(seen, |seen, (text, shown)| seen.replace(text, shown)));
        self.seen.push('\n');
    }

    /// Compares all of it with `expected`, which is the file `path` below this folder.
    pub(super) fn compare(self, path: &str, expected: &str) {
        let seen = self.seen.lines().map(str::trim_end).collect::<Vec<_>>().join("\n") + "\n";
        if std::env::var("HEARTH_TRANSCRIPTS").is_ok_and(|value| value == "write") {
            let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/commands/");
            std::fs::write(folder.to_owned() + path, &seen).unwrap();
        } else {
            assert!(seen == expected, "{seen}");
        }
    }
}

/// A help without the options that every command has.
fn without_connection(help: &str) -> String {
    let Some((own, rest)) = help.split_once("\nConnection:\n") else { return help.to_owned() };
    format!("{own}\n{}", rest.split_once("\n\n").map_or("", |(_, after)| after))
}

#[test]
fn the_definition_is_consistent() {
    Cli::command().debug_assert();
}

/// The parser would take the one for the other, and find out only when it runs.
#[test]
fn no_command_has_an_argument_called_like_one_that_all_have() {
    fn check(command: &clap::Command, taken: &[&str]) {
        for own in command.get_subcommands() {
            let mut arguments = own.get_arguments().map(|argument| argument.get_id().as_str());
            assert_eq!(arguments.find(|id| taken.contains(id)), None, "hearth … {}", own.get_name());
            check(own, taken);
        }
    }
    let hearth = Cli::command();
    let global = hearth.get_arguments().filter(|argument| argument.is_global_set());
    check(&hearth, &global.map(|argument| argument.get_id().as_str()).collect::<Vec<_>>());
}

#[test]
fn wrong_usage_is_refused_before_anything_is_sent() {
    for args in [
        &["kv", "put", "k"][..],
        &["kv", "put", "k", "v", "--file", "f"],
        &["age", "put", "n", "151"],
        &["age", "put", "n", "x"],
        &["status", "--timeout", "soon"],
        &["status", "-o", "xml"],
        &["status", "--endpoints", "localhost"],
        &["kv", "get", "k", "--consistency", "eventual"],
        &["kv", "get", "k", "--consistency", "local", "--max-staleness", "1s"],
        &["kv", "put", "k", "v", "--if-absent", "--if-match", "7"],
        &["kv", "put", "k", "v", "--if-match", "x"],
        &["kv", "put", "k", "v", "--ttl", "0s"],
        &["kv", "put", "k", "v", "--idempotency-key", "a b"],
        &["kv", "delete"],
        &["kv", "delete", "k", "--prefix", "p"],
        &["kv", "delete", "--prefix", "p", "--if-match", "7"],
        &["kv", "list", "--limit", "0"],
        &["kv", "list", "--limit", "5", "--all"],
        &["kv", "watch", "--limit", "0"],
        &["cpu", "--count", "1001"],
        &[],
    ] {
        let error = Cli::try_parse_from(["hearth"].iter().chain(args)).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{args:?}");
    }
}

#[test]
fn global_options_may_follow_the_command_and_the_token_is_hidden() {
    let line = "hearth kv get k --endpoints a:1,[::1]:2 -o json --timeout 500ms --token s3cret";
    let cli = Cli::try_parse_from(line.split(' ')).unwrap();
    assert_eq!(cli.connection.endpoints.len(), 2);
    assert_eq!(cli.connection.timeout, Some(std::time::Duration::from_millis(500)));
    assert_eq!(cli.output, Format::Json);
    assert!(!format!("{cli:?}").contains("s3cret"));
}

#[tokio::test]
async fn status_is_a_table_and_a_summary() {
    let below = "\
n3 does not answer at 127.0.0.1:7082: Connection refused

quorum 2 of 3, 2 voters reachable; leader n2; term 3; revision 9; level 4 (as n1 sees it)
";
    let table = "\
NODE  ROLE     STATE        HTTP            LAG
n1    voter    follower     127.0.0.1:8080  0
n2    voter    leader       127.0.0.1:8081  -
n3    voter    unreachable  -               -
n4    learner  learner      127.0.0.1:8083  1
";
    assert_eq!(printed(json(CLUSTER), &["status"]).await, format!("{table}{below}"));
    let wide = "\
NODE  ID  ROLE     STATE        HTTP            PEER            VERSION  TERM  LOG  APPLIED  LAG  KEYS  DATA     DISK FREE
n1    1   voter    follower     127.0.0.1:8080  127.0.0.1:7080  0.1.0    3     9    9        0    3     1.5 KiB  40.0 GiB
n2    2   voter    leader       127.0.0.1:8081  127.0.0.1:7081  0.1.0    3     9    9        -    3     1.5 KiB  40.0 GiB
n3    3   voter    unreachable  -               127.0.0.1:7082  -        -     -    -        -    -     -        -
n4    4   learner  learner      127.0.0.1:8083  127.0.0.1:7083  0.1.0    3     8    8        1    3     1.5 KiB  40.0 GiB
";
    assert_eq!(printed(json(CLUSTER), &["status", "--wide"]).await, format!("{wide}{below}"));
}

/// Returns the output of `hearth status` for this response, for which the command must fail.
async fn failed_status(response: &str) -> String {
    let server = Responder::start(vec![json(response)]).await;
    let (text, result) = hearth(&server.endpoint.to_string(), &["status"]).await;
    assert!(matches!(result, Err(Failure::Reported)), "{result:?}");
    text
}

#[tokio::test]
async fn status_says_when_the_quorum_is_lost() {
    let alone = r#"{"cluster_id":"ab","node":"n1","leader":null,"term":4,"revision":9,"level":4,"changing":false,"members":[
        {"id":1,"name":"n1","role":"voter","awaited":false,"state":"candidate","peer":"a:1"},
        {"id":2,"name":"n2","role":"voter","awaited":false,"state":"unreachable","peer":"b:1"},
        {"id":3,"name":"n3","role":"voter","awaited":false,"state":"unreachable","peer":"c:1"}]}"#;
    let text = failed_status(alone).await;
    assert_eq!(
        text.lines().last().unwrap(),
        "QUORUM LOST: quorum 2 of 3, 1 voter reachable; no leader; term 4; revision 9; level 4 (as n1 sees it)"
    );
}

#[tokio::test]
async fn status_tells_who_is_to_come_and_who_is_gone() {
    let joining = r#"{"cluster_id":"ab","node":"n1","leader":"n1","term":4,"revision":9,"level":4,"changing":false,"members":[
        {"id":1,"name":"n1","role":"voter","wanted_role":"voter","awaited":false,"state":"leader","peer":"a:1"},
        {"id":109,"name":"n2","role":"learner","wanted_role":"voter","awaited":true,"state":"unreachable","peer":"b:1",
         "error":"connection refused"},
        {"id":112,"name":"n3","role":"learner","wanted_role":"voter","replaces":"n1","awaited":false,"state":"learner","peer":"c:1"}]}"#;
    let text = printed(json(joining), &["cluster", "status"]).await;
    let cells = |line: &str| {
        line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).take(3).collect::<Vec<_>>().join("|")
    };
    let rows: Vec<String> = text.lines().take(4).map(cells).collect();
    let expected = ["NODE|ROLE|STATE", "n1|voter|leader", "n2|spare|awaited", "n3|spare, for n1|learner"];
    assert_eq!(rows, expected, "{text}");
    // That nobody answers there is as it should be.
    assert!(!text.contains("refused"), "{text}");

    let removed = r#"{"cluster_id":"ab","node":"n3","leader":null,"term":4,"revision":9,"level":4,"changing":false,
        "removed":"it was removed at log index 7","members":[]}"#;
    let text = failed_status(removed).await;
    assert_eq!(text.lines().last(), Some("n3 IS NO MEMBER ANY MORE: it was removed at log index 7"));
}

#[tokio::test]
async fn status_as_json_is_what_the_server_said() {
    let text = printed(json(CLUSTER), &["status", "-o", "json"]).await;
    let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    assert_eq!(value(&text), value(CLUSTER));
}

#[tokio::test]
async fn status_without_any_node_lists_what_was_tried() {
    let (first, second) = (closed_endpoint().await, closed_endpoint().await);
    let (text, result) = hearth(&format!("{first},{second}"), &["status"]).await;
    let expected =
        format!("no endpoint answered: {first} (connection refused), {second} (connection refused)");
    assert_eq!((text.as_str(), result.unwrap_err().to_string()), ("", expected));
}

#[tokio::test]
async fn health_has_a_line_per_endpoint_and_fails_when_one_does() {
    let ready = || answer("200 OK", "text/plain", "[+]storage ok\n[+]leader ok\n");
    let failing = || answer("503 Service Unavailable", "text/plain", "[-]leader failed: none for 2 s\n");
    let good = Responder::start(vec![ready(), ready(), ready()]).await.endpoint;
    let bad = Responder::start(vec![failing(), failing()]).await.endpoint;
    let down = closed_endpoint().await;
    let all = format!("{good},{bad},{down}");

    let (text, result) = hearth(&all, &["health"]).await;
    assert!(matches!(result, Err(Failure::Reported)));
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[0].starts_with(&format!("{good} is healthy (")), "{text}");
    assert!(lines[1].starts_with(&format!("{bad} is unhealthy: leader: none for 2 s (")), "{text}");
    assert_eq!(lines[2], format!("{down} does not answer: connection refused"));
    assert!(lines[0].ends_with(" ms)"), "{text}");

    let (text, result) = hearth(&all, &["health", "-o", "json"]).await;
    assert!(matches!(result, Err(Failure::Reported)));
    let mut list: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(list[0].as_object_mut().unwrap().remove("took_ms").unwrap().is_f64());
    assert_eq!(list[0], serde_json::json!({"endpoint": good.to_string(), "healthy": true, "failing": []}));
    assert_eq!(
        list[2],
        serde_json::json!({"endpoint": down.to_string(), "healthy": false,
            "failing": [{"name": "answer", "reason": "connection refused"}]})
    );

    hearth(&good.to_string(), &["health"]).await.1.unwrap();
}

#[tokio::test]
async fn ages_and_numbers_are_printed() {
    let gone = || Reply::Answer("204 No Content", vec![], vec![]);
    let list = r#"[["Ann",41],["Ann",42]]"#;
    for (reply, line, expected) in [
        (json(r#"{"name":"Ann","age":41,"revision":9}"#), "age put Ann 41", "added, revision 9\n"),
        (
            json(r#"{"name":"Ann","age":41,"revision":9}"#),
            "age put Ann 41 -o json",
            "{\"name\":\"Ann\",\"age\":41,\"revision\":9}\n",
        ),
        (json(list), "age get Ann", "NAME  AGE\nAnn   41\nAnn   42\n"),
        (json(list), "age get Ann -o json", "[[\"Ann\",41],[\"Ann\",42]]\n"),
        (json("[]"), "age get Ann", "no ages for \"Ann\"\n"),
        (gone(), "age delete Ann", "deleted\n"),
        (gone(), "age delete Ann -o json", "{\"name\":\"Ann\",\"deleted\":true}\n"),
        (gone(), "kv delete k", "deleted\n"),
        (gone(), "kv delete k -o json", "{\"key\":\"k\",\"deleted\":true}\n"),
        (json("5000123"), "cpu", "5000123\n"),
        (json("[1,2]"), "cpu --count 2", "1\n2\n"),
        (json("[1,2]"), "cpu --count 2 -o json", "[1,2]\n"),
        (json("42"), "local-program -o json", "42\n"),
    ] {
        let args: Vec<&str> = line.split(' ').collect();
        assert_eq!(printed(reply, &args).await, expected, "{line}");
    }
}

const CLUSTER: &str = r#"{"cluster_id":"ab12","node":"n1","leader":"n2","term":3,"revision":9,"level":4,"changing":false,"removed":null,"quorum":2,"members":[
{"id":1,"name":"n1","role":"voter","wanted_role":"voter","awaited":false,"replaces":null,"state":"follower",
 "level_max":4,"peer":"127.0.0.1:7080","http":"127.0.0.1:8080",
 "version":"0.1.0","term":3,"last_log_index":9,"applied_index":9,"lag":0,"last_contact_ms":12,
 "disk_free_bytes":43056000000,"data_bytes":1536,"keys":3,"error":null},
{"id":2,"name":"n2","role":"voter","wanted_role":"voter","awaited":false,"replaces":null,"state":"leader",
 "level_max":4,"peer":"127.0.0.1:7081","http":"127.0.0.1:8081",
 "version":"0.1.0","term":3,"last_log_index":9,"applied_index":9,"lag":null,"last_contact_ms":null,
 "disk_free_bytes":43056000000,"data_bytes":1536,"keys":3,"error":null},
{"id":3,"name":"n3","role":"voter","wanted_role":"voter","awaited":false,"replaces":null,"state":"unreachable",
 "level_max":4,"peer":"127.0.0.1:7082","http":null,
 "version":null,"term":null,"last_log_index":null,"applied_index":null,"lag":null,"last_contact_ms":5200,
 "disk_free_bytes":null,"data_bytes":null,"keys":null,"error":"not sent: 127.0.0.1:7082: Connection refused (os error 111)"},
{"id":4,"name":"n4","role":"learner","wanted_role":"learner","awaited":false,"replaces":null,"state":"learner",
 "level_max":4,"peer":"127.0.0.1:7083","http":"127.0.0.1:8083",
 "version":"0.1.0","term":3,"last_log_index":8,"applied_index":8,"lag":1,"last_contact_ms":7,
 "disk_free_bytes":43056000000,"data_bytes":1536,"keys":3,"state_hash":"00ab","error":null}]}"#;
