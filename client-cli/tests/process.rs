//! Tests of the binary as a process: exit codes, standard streams and closed pipes.
//!
//! The tests block while the process runs, so a mock server needs a multi-threaded runtime.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Output, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use hearth_client::mock_server::{MockServer, Reply, StreamEnd, json, rejection, response};
use rustix::process::{Pid, Signal, kill_process};

/// Returns the command `hearth LINE`, split at spaces, with piped output and without any of the
/// environment variables that it reads.
fn hearth(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hearth"));
    command.args(line.split(' '));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("HEARTH_") || name == "ETCDCTL_ENDPOINTS" {
            command.env_remove(name);
        }
    }
    // Also hide the contexts of the user who runs the tests.
    command.env("XDG_CONFIG_HOME", "/no/such/directory");
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Like [`hearth`], with the endpoint of a server that sends `reply`.
async fn hearth_with(line: &str, reply: Reply) -> Command {
    let server = MockServer::start(vec![reply]).await;
    hearth(&format!("--endpoints {} {line}", server.endpoint))
}

fn value(bytes: impl AsRef<[u8]>) -> Reply {
    response(200, bytes).with_header("ETag: \"1\"")
}

/// Returns the exit code, stdout and stderr.
fn decode(output: Output) -> (i32, String, String) {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn run(command: &mut Command) -> (i32, String, String) {
    decode(command.output().unwrap())
}

/// Waits for `child`, asserts that it succeeds without a message, and returns stdout.
fn finish(child: Child) -> String {
    let (code, stdout, stderr) = decode(child.wait_with_output().unwrap());
    assert_eq!((code, stderr.as_str()), (0, ""));
    stdout
}

#[test]
fn exit_codes_distinguish_failure_from_usage_error() {
    for (line, expected_code, expected) in [
        // The port is outside the ephemeral range, so no concurrent test can bind it.
        (
            "--endpoints 127.0.0.1:1 status",
            1,
            "hearth: no endpoint is reachable: 127.0.0.1:1 (connection refused)\n  hint: ",
        ),
        ("kv put k v --tll 3s", 2, "'--tll'"),
        ("kv delete --prefix ", 2, "hearth: the prefix must not be empty\n  hint: see --help\n"),
        ("kv get ", 2, "hearth: the key must not be empty\n  hint: see --help\n"),
        ("--token s3cret\nx cpu", 2, "invalid character"),
        // Flags that would be ignored.
        ("kv export -o table", 2, "cannot be used with"),
        ("--token t lock --token-file f", 2, "cannot be used with"),
        ("--user u cpu --token-file f", 2, "cannot be used with"),
        ("--user u:s3cret cpu --password-file f", 2, "cannot be used with"),
        ("cpu --password-file f", 2, "requires --user"),
        ("cpu --user u", 2, "there is no terminal. Pass --password-file"),
        (
            "cpu --user u:s3cret --endpoints 0.0.0.0:1",
            2,
            "password would be sent to 0.0.0.0:1 unencrypted",
        ),
    ] {
        let (code, stdout, stderr) = run(&mut hearth(line));
        assert_eq!((code, stdout.as_str()), (expected_code, ""), "{line}");
        assert!(stderr.contains(expected) && !stderr.contains("s3cret"), "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_key_and_lost_response_have_distinct_exit_codes() {
    let missing = rejection(404, "key_not_found");
    let expected = "{\"code\":\"key_not_found\",\"message\":\"key \\\"k\\\" not found\"}\n";
    assert_eq!(
        run(&mut hearth_with("kv get k -o json", missing).await),
        (3, String::new(), expected.to_owned())
    );

    let line = "--timeout 1s kv put k v --idempotency-key p-1 -o json";
    let (code, stdout, stderr) = run(&mut hearth_with(line, Reply::Close).await);
    assert_eq!((code, stdout.as_str()), (4, ""), "{stderr}");
    assert!(stderr.starts_with(r#"{"code":"outcome_unknown""#), "{stderr}");
    assert!(stderr.contains(r#""outcome":"unknown","idempotency_key":"p-1""#), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_validates_environment_variables() {
    let server = MockServer::start(vec![value("v")]).await;
    let (code, stdout, stderr) = run(hearth("kv get k")
        .env("HEARTH_ENDPOINTS", server.endpoint.to_string())
        .env("HEARTH_OUTPUT", "json")
        .env("HEARTH_TIMEOUT", "30")
        .env("HEARTH_TOKEN", ""));
    assert!(code == 0 && stdout.starts_with(r#"{"key":"k""#), "{stderr}");
    assert_eq!(run(hearth("status").env("HEARTH_TIMEOUT", "soon")).0, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_printed_command_names_the_same_cluster_but_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let server = MockServer::start(vec![rejection(409, "history_held"); 10]).await;
    let endpoint = server.endpoint.to_string();
    let endpoints = format!("--endpoints {endpoint}");
    let added =
        run(hearth(&format!("context add a {endpoints}")).env("XDG_CONFIG_HOME", dir.path()));
    assert_eq!(added.0, 0, "{added:?}");
    for (flags, variable, expected) in [
        (format!("{endpoints} --token s3cret"), "", endpoints.clone()),
        (format!("{endpoints} --user u:s3cret"), "", format!("{endpoints} --user u")),
        ("--no-discovery".to_owned(), &endpoint, format!("{endpoints} --no-discovery")),
        ("--context a".to_owned(), "127.0.0.1:1", "--context a".to_owned()),
    ] {
        let (_, _, stderr) = run(hearth(&format!("kv compact 5 --yes --override-hold {flags}"))
            .env("XDG_CONFIG_HOME", dir.path())
            .env("HEARTH_ENDPOINTS", variable));
        assert!(stderr.contains(&format!("`hearth kv hold --release {expected}`")), "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_printed_command_names_the_current_context() {
    let dir = tempfile::tempdir().unwrap();
    let server = MockServer::start(vec![rejection(409, "history_held"); 10]).await;
    let in_directory = |line: &str| {
        let mut command = hearth(line);
        command.env("XDG_CONFIG_HOME", dir.path());
        command
    };
    for name in ["a", "b"] {
        let add = format!("context add {name} --endpoints {}", server.endpoint);
        assert_eq!(run(&mut in_directory(&add)).0, 0);
    }
    assert_eq!(run(&mut in_directory("context use b")).0, 0);
    for (name, value, expected) in [
        ("HEARTH_TOKEN", "", "`hearth kv hold --release --context b`"),
        ("HEARTH_CONTEXT", "a", "`hearth kv hold --release --context a`"),
        // The flag would drop the token.
        ("HEARTH_TOKEN", "s3cret", "`HEARTH_CONTEXT=b hearth kv hold --release`"),
    ] {
        let (_, _, stderr) = run(in_directory("kv compact 5 --override-hold").env(name, value));
        assert!(stderr.contains(expected), "{stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_override_environment_which_overrides_context() {
    let dir = tempfile::tempdir().unwrap();
    let server = MockServer::start(vec![json("1"); 20]).await;
    for name in ["typed", "variable", "context"] {
        let file = dir.path().join(name);
        fs::write(&file, name).unwrap();
        fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
    }
    let stderr_of = |line: &str, variables: &[(&str, &str)]| {
        let (code, _, stderr) = run(hearth(line)
            .current_dir(&dir)
            .env("XDG_CONFIG_HOME", dir.path())
            .envs(variables.iter().copied()));
        assert_eq!(code, 0, "{line}: {stderr}");
        stderr
    };
    let last_token = || server.header_values("authorization").pop().unwrap();
    let endpoint = &server.endpoint;
    stderr_of(&format!("context add a --endpoints {endpoint} --token-file context"), &[]);
    let (token, file) = (("HEARTH_TOKEN", "secret"), ("HEARTH_TOKEN_FILE", "variable"));
    for (line, variables, expected) in [
        ("cpu", &[][..], "context"),
        ("cpu", &[file], "variable"),
        ("cpu", &[token, file], "secret"),
        ("cpu --token-file typed", &[token], "typed"),
        ("cpu --token-file typed", &[file], "typed"),
        // An explicit context overrides all connection settings from the environment.
        ("cpu --context a", &[token, ("HEARTH_ENDPOINTS", "127.0.0.1:1")], "context"),
    ] {
        assert_eq!(stderr_of(line, variables), "");
        assert_eq!(last_token(), format!("Bearer {expected}"), "{line} {variables:?}");
    }
    let stderr = stderr_of("cpu --token argument", &[file]);
    assert_eq!(last_token(), "Bearer argument");
    assert!(stderr.contains("HEARTH_TOKEN") && !stderr.contains("argument"), "{stderr}");

    let add = format!("context add --endpoints {endpoint} --user saved");
    stderr_of(&format!("{add} b --password-file context"), &[]);
    stderr_of(&format!("{add} prompting"), &[]);
    let (user, password) = (("HEARTH_USER", "ann"), ("HEARTH_PASSWORD", " pä:ss "));
    let file = ("HEARTH_PASSWORD_FILE", "variable");
    for (line, variables, expected) in [
        ("cpu", &[user, file][..], "ann:variable"),
        ("cpu", &[user, password, file], "ann: pä:ss "),
        ("cpu", &[("HEARTH_USER", "ann:a:b")], "ann:a:b"),
        ("cpu --password-file typed", &[user, password], "ann:typed"),
        ("cpu --user bob", &[token, file], "bob:variable"),
        ("cpu --context b", &[user, password, token], "saved:context"),
        ("cpu --context b --user bob", &[file], "bob:variable"),
        ("cpu", &[("HEARTH_CONTEXT", "prompting"), file], "saved:variable"),
    ] {
        assert_eq!(stderr_of(line, variables), "");
        assert_eq!(last_token(), format!("Basic {}", BASE64_STANDARD.encode(expected)), "{line}");
    }
    assert!(stderr_of("cpu --user bob:argument", &[file]).contains("visible to other users"));
    stderr_of("cpu --token-file typed", &[user, password]);
    assert_eq!(last_token(), "Bearer typed");
    assert!(run(hearth("cpu").envs([user, token])).2.contains("both a user and a token"));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
async fn stdout_write_failure_prints_error_and_fails() {
    for line in ["--help", "--version", "completions bash", "kv get k"] {
        let mut command = hearth_with(line, value("v")).await;
        let (code, _, stderr) = run(command.stdout(File::create("/dev/full").unwrap()));
        let expected = "hearth: cannot write the output: No space left on device (os error 28)\n";
        assert_eq!((code, stderr.as_str()), (1, expected), "{line}");
    }
}

#[test]
fn completions_and_man_pages_cover_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, _) = run(&mut hearth(&format!("completions {shell}")));
        assert!(code == 0 && script.contains("idempotency-key"), "{shell}");
    }
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(finish(hearth("man man1").current_dir(&dir).spawn().unwrap()), "");
    let page = fs::read_to_string(dir.path().join("man1/hearth-kv-put.1")).unwrap();
    assert!(page.contains("idempotency"), "{page}");
}

/// Each line runs with a token, a mistyped token and a login token as `TOKEN` or `SECRET`, and also
/// with a password as `SECRET`. Words that start with `HEARTH_` are variables.
const MISPLACED_SECRETS: &[&str] = &[
    "HEARTH_TOKEN=SECRET HEARTH_PASSWORD=SECRET HEARTH_USER=u:SECRET --help",
    "HEARTH_TOKEN_FILE=SECRET HEARTH_PASSWORD_FILE=SECRET HEARTH_ENDPOINTS=u:SECRET@h:1 cpu -h",
    "HEARTH_ENDPOINTS=https://u:SECRET@h:1 cpu",
    "HEARTH_CERT=-----BEGIN+PRIVATE+KEY-----\nSECRET HEARTH_KEY=k cpu --endpoints https://h:1",
    "cpu --key -----BEGIN+PRIVATE+KEY-----\nSECRET",
    "cpu --endpoints u:SECRET,x@h:1",
    "health --endpoints TOKEN:1",
    "cpu --token-file SECRET -o json",
    "cpu --user u --password-file SECRET",
    "cpu --user SECRET",
    "cpu --user u:SECRET",
    "cpu --user u SECRET",
    "--user u SECRET cpu",
    "cpu --password=SECRET",
    "cpu --token Bearer TOKEN",
    "cpu --timeout TOKEN",
    "cpu --context TOKEN -o json",
    "cpu --ca TOKEN --endpoints https://h:1",
    "--user=u SECRET status",
    "token revoke SECRET",
    "backup inspect s3://u:SECRET@bucket/file",
    "context add new --user u:SECRET",
    "context list",
    "context list -o json",
    "diagnose --out-file archive",
];

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_never_printed() {
    let (password, digits) = ("5ec7e75e", "5ec7e75e".repeat(8));
    let token = format!("hearth_0123456789abcdef_{digits}");
    for secret in [&token, &token[1..80], &format!("login.cm9vdA.X{digits}"), password] {
        let token = if secret == password { &token } else { secret };
        for line in MISPLACED_SECRETS {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("hearth")).unwrap();
            let contexts = format!("[context.a]\nendpoints = []\ntoken_file = '{token}'");
            fs::write(dir.path().join("hearth/contexts.toml"), contexts).unwrap();
            let detail = if line.starts_with("token") { secret } else { token };
            let problem =
                format!(r#"{{"status":404,"code":"token_not_found","detail":"{detail}"}}"#);
            let diagnosis = format!(r#"{{"node":"n1","files":{{"node.json":"{token}"}}}}"#);
            let problem =
                response(404, problem).with_header("Content-Type: application/problem+json");
            let server = MockServer::start(vec![problem, json(&diagnosis)]).await;

            let mut command = hearth("--no-discovery");
            command.current_dir(&dir).env("XDG_CONFIG_HOME", dir.path());
            command.env("HEARTH_ENDPOINTS", server.endpoint.to_string());
            for word in line.replace(" TOKEN", &format!(" {token}")).split(' ') {
                let word = word.replace("SECRET", secret).replace('+', " ");
                match word.split_once('=').filter(|_| word.starts_with("HEARTH_")) {
                    Some((name, value)) => command.env(name, value),
                    None => command.arg(word),
                };
            }
            let (_, stdout, stderr) = run(&mut command);
            let mut printed = stdout + &stderr;
            if line.starts_with("diagnose") {
                let archive = File::open(dir.path().join("archive")).unwrap();
                printed += &std::io::read_to_string(flate2::read::GzDecoder::new(archive)).unwrap();
            }
            assert!(!printed.is_empty() && !printed.contains(password), "{line}: {printed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_pass_through_byte_for_byte() {
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    let output = hearth_with("kv get k", value(&bytes)).await.output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
    assert!(output.stdout == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_pipe_is_not_an_error() {
    // Larger than the pipe buffer, so that the write is guaranteed to hit the closed pipe.
    let reply = value(vec![b'x'; 1 << 20]);
    let mut child = hearth_with("kv get k", reply).await.spawn().unwrap();
    drop(child.stdout.take());
    finish(child);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_value_from_stdin() {
    let server = MockServer::start(vec![json(r#"{"key":"k","revision":3,"created":true}"#)]).await;
    let mut command = hearth(&format!("--endpoints {} kv put k -", server.endpoint));
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"stdin").unwrap();
    assert_eq!(finish(child), "created, revision 3\n");
    assert_eq!(server.requests()[0].body, b"stdin");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_prints_events_immediately_and_exits_cleanly_on_ctrl_c() {
    let event = "\r\nevent: delete\nid: 7\ndata: {\"key\":\"k\",\"revision\":7}\n\n";
    let stream = Reply::Stream(vec![event.to_owned()], StreamEnd::Hang);
    let mut child = hearth_with("watch -o json", stream).await.spawn().unwrap();
    // The event arrives while the stream is still open, so the output is not buffered.
    let line = BufReader::new(child.stdout.as_mut().unwrap()).lines().next();
    let expected = r#"{"event":"delete","id":"7","key":"k","revision":7}"#;
    assert_eq!(line.unwrap().unwrap(), expected);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    finish(child);
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_never_select_another_cluster_silently() {
    for (line, variables, expected_code, expected) in [
        ("cpu", "HEARTH_CONTEX=b", 2, "HEARTH_CONTEX: rename it to HEARTH_CONTEXT"),
        ("cpu", "HEARTH_ENDPOINT=b:1", 2, "rename it to HEARTH_ENDPOINTS"),
        ("cpu", "hearth_context=b", 2, "rename it to HEARTH_CONTEXT"),
        ("cpu", "HEART_CONTEXT=b", 2, "rename it to HEARTH_CONTEXT"),
        ("cpu", "HEARTH_FENSE=a/1", 2, "rename it to HEARTH_FENCE"),
        ("cpu", "HEARTH_TOKNE=s3cret", 2, "rename it to HEARTH_TOKEN"),
        ("cpu", "HEARTH_CONTEXT=", 2, "HEARTH_CONTEXT is empty"),
        ("cpu", "HEARTH_ENDPOINTS=", 2, "HEARTH_ENDPOINTS is empty"),
        ("cpu", "HEARTH_ENDPOINTS=b:1 HEARTH_CONTEXT=a", 2, "both set"),
        ("cpu", "HEARTH_CLUSTER_ENDPOINTS=b:1", 0, "HEARTH_CLUSTER_ENDPOINTS is ignored"),
        ("cpu", "HEARTH_URL=b:1", 0, "HEARTH_URL is ignored"),
        ("cpu", "ETCDCTL_ENDPOINTS=b:1", 0, "ETCDCTL_ENDPOINTS is ignored"),
        ("context use a", "HEARTH_ENDPOINTS=b:1", 0, "overrides the current context"),
        ("cpu", "HEARTH_ENDPOINTS= HEARTH_CONTEXT=a ETCDCTL_ENDPOINTS=b:1", 0, ""),
        ("cpu --context a", "HEARTH_ENDPOINTS=b:1 HEARTH_CONTEXT=b", 0, ""),
        ("cpu", "HEARTH_DATA_DIR=d HEARTH_LOCK_TOKEN=1 HEARTH_PORT=1 HEALTH_ENDPOINTS=1", 0, ""),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let server = MockServer::start(vec![json("1")]).await;
        let add = format!("context add a --endpoints {}", server.endpoint);
        assert_eq!(run(hearth(&add).env("XDG_CONFIG_HOME", dir.path())).0, 0);
        let pairs = variables.split(' ').map(|pair| pair.split_once('=').unwrap());
        let (code, _, stderr) = run(hearth(line).env("XDG_CONFIG_HOME", dir.path()).envs(pairs));
        assert_eq!(code, expected_code, "{variables}: {stderr}");
        assert_eq!(stderr.is_empty(), expected.is_empty(), "{variables}: {stderr}");
        assert!(stderr.contains(expected) && !stderr.contains("s3cret"), "{variables}: {stderr}");
        assert!(code == 0 || server.requests().is_empty(), "{variables}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recognises_the_etcd_port() {
    let not_found = r#"{"code":5,"message":"This port serves the etcd v3 API under /v3/"}"#;
    for (line, reply) in [
        ("status", response(404, not_found)),
        ("kv get k", response(404, not_found)),
        ("kv put k v", response(404, not_found)),
        ("health", response(200, "[+]serializable_read ok\nok\n")),
    ] {
        let (code, stdout, stderr) = run(&mut hearth_with(line, reply).await);
        let text = format!("{stdout}{stderr}");
        assert!(code == 1 && text.contains("serves the etcd API"), "{line}: {code}: {text}");
    }
}

#[test]
fn offline_commands_run_the_named_program() {
    for (line, arguments) in [
        ("backup restore b --data-dir d --name n1", "restore --data-dir d --name n1 -- b\n"),
        (
            "backup restore b --data-dir d --name n1 --pause-queues=false",
            "restore --data-dir d --name n1 --pause-queues=false -- b\n",
        ),
        ("cluster recover --data-dir d", "recover --data-dir d\n"),
        ("cluster bootstrap --data-dir d", "bootstrap --data-dir d\n"),
    ] {
        assert_eq!(run(hearth(line).args(["--program", "echo"])).1, arguments);
        let (code, _, stderr) = run(hearth(line).env("HEARTH_PROGRAM", "./missing"));
        assert_eq!(code, 1);
        assert!(
            stderr.contains("cannot run ./missing") && stderr.contains("--program"),
            "{stderr}"
        );
    }
}

#[test]
fn security_commands_print_the_named_program() {
    let dir = tempfile::tempdir().unwrap();
    let print = |line| run(hearth(line).current_dir(&dir).env("HEARTH_PROGRAM", "notes")).1;
    let init = print("security init n1=host1");
    assert!(init.contains("  notes --config ") && init.contains(" --program notes\n"), "{init}");
    assert!(print("security issue n2=host2").contains("  notes --config "));
    let unset = run(hearth("security issue n3=host3").current_dir(&dir).env("HEARTH_PROGRAM", ""));
    assert!(unset.1.contains("  hearthd --config "), "{unset:?}");
}
