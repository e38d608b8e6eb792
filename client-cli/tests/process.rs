//! The binary as a process: exit codes, streams, and a reader that goes away.

#![allow(clippy::unwrap_used, reason = "a test may panic: that is how it fails")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};

/// `hearth ARGS` with nothing of the environment that it reads.
fn hearth(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hearth"));
    command.args(args);
    for name in ["ENDPOINTS", "CONTEXT", "CA", "CERT", "KEY", "TOKEN", "TOKEN_FILE", "TIMEOUT", "OUTPUT"] {
        command.env_remove(format!("HEARTH_{name}"));
    }
    command.env_remove("HEARTH_FENCE");
    // Nor the contexts of whoever runs this.
    command.env("XDG_CONFIG_HOME", "/no/such/directory");
    command
}

fn run(args: &[&str]) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = hearth(args).output().unwrap();
    (status.code(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

/// Serves one answer on a port of its own, once a request came that ends with `end`: the endpoint.
fn serve_once(end: &'static [u8], body: Vec<u8>) -> String {
    let head = format!("HTTP/1.1 200 OK\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n", body.len());
    serve_bytes(end, [head.into_bytes(), body].concat())
}

/// The same with an answer as it is on the wire; an empty one closes the connection.
fn serve_bytes(end: &'static [u8], answer: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        read_request(&mut stream, end);
        stream.write_all(&answer).unwrap();
    });
    endpoint
}

/// Reads a request that ends with `end`: an answer that comes before it is none.
fn read_request(stream: &mut TcpStream, end: &[u8]) {
    let mut request = Vec::new();
    let mut byte = [0];
    while !request.ends_with(end) && stream.read(&mut byte).unwrap() == 1 {
        request.push(byte[0]);
    }
}

#[test]
fn exit_codes_tell_failure_from_wrong_usage() {
    // Outside the ephemeral range, so no concurrent test can bind it.
    let closed = "127.0.0.1:1";
    let (code, stdout, stderr) = run(&["--endpoints", closed, "status"]);
    assert_eq!((code, stdout.as_str()), (Some(1), ""));
    let expected = format!("hearth: no endpoint answered: {closed} (connection refused)\n  hint: ");
    assert!(stderr.starts_with(&expected), "{stderr}");

    let (code, _, stderr) = run(&["kv", "put", "k", "v", "--tll", "3s"]);
    let expected = "hearth: unexpected argument '--tll' found\n  hint: a similar argument exists: '--ttl'\n";
    assert_eq!((code, stderr.as_str()), (Some(2), expected));
    let (code, stdout, stderr) = run(&["kv", "delete", "--prefix", ""]);
    let expected = "hearth: the prefix must not be empty\n  hint: see --help\n";
    assert_eq!((code, stdout.as_str(), stderr.as_str()), (Some(2), "", expected));
    let (code, _, stderr) = run(&["kv", "get", ""]);
    assert_eq!((code, stderr.as_str()), (Some(2), "hearth: the key must not be empty\n  hint: see --help\n"));
    let (code, _, stderr) = run(&["--token", "s3cret\nx", "cpu"]);
    assert_eq!(code, Some(2));
    assert!(!stderr.contains("s3cret"), "{stderr}");
}

#[test]
fn flags_that_would_be_ignored_are_rejected() {
    for args in [&["kv", "export", "-o", "table"][..], &["--token", "t", "lock", "--token-file", "f"]] {
        let (code, _, stderr) = run(args);
        assert!(code == Some(2) && stderr.contains("cannot be used with"), "{args:?}: {stderr}");
    }
}

#[test]
fn a_missing_key_and_a_lost_answer_have_codes_of_their_own() {
    let problem = r#"{"status":404,"title":"No","code":"key_not_found","outcome":"not_applied"}"#;
    let head = "HTTP/1.1 404 Not Found\r\nContent-Type: application/problem+json\r\n";
    let missing = format!("{head}Content-Length: {}\r\n\r\n{problem}", problem.len());
    let endpoint = serve_bytes(b"\r\n\r\n", missing.into_bytes());
    let (code, stdout, stderr) = run(&["--endpoints", &endpoint, "kv", "get", "k", "-o", "json"]);
    assert_eq!((code, stdout.as_str()), (Some(3), ""));
    assert_eq!(stderr, "{\"code\":\"key_not_found\",\"message\":\"there is no key \\\"k\\\"\"}\n");

    // The listener goes with the connection: nobody can be asked again.
    let endpoint = serve_bytes(b"\r\n\r\nv", Vec::new());
    let args =
        ["--endpoints", &endpoint, "--timeout", "1s", "kv", "put", "k", "v", "--idempotency-key", "p-1"];
    let (code, stdout, stderr) = run(&[&args[..], &["-o", "json"]].concat());
    assert_eq!((code, stdout.as_str()), (Some(4), ""), "{stderr}");
    for part in ["\"code\":\"outcome_unknown\"", "\"outcome\":\"unknown\"", "\"idempotency_key\":\"p-1\""] {
        assert!(stderr.contains(part), "{stderr}");
    }
}

#[test]
fn variables_are_read_and_named() {
    let endpoint = serve_once(b"\r\n\r\n", b"v".to_vec());
    let output = hearth(&["kv", "get", "k"])
        .env("HEARTH_ENDPOINTS", &endpoint)
        .env("HEARTH_OUTPUT", "json")
        .env("HEARTH_TIMEOUT", "30")
        .env("HEARTH_TOKEN", "")
        .output()
        .unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"{\"key\":\"k\""), "{output:?}");

    let output = hearth(&["status"]).env("HEARTH_TIMEOUT", "soon").output().unwrap();
    let expected =
        "hearth: invalid value 'soon' for HEARTH_TIMEOUT: expected a duration such as 500ms, 10s or 1h30m\n";
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8(output.stderr).unwrap().starts_with(expected));

    let (code, _, stderr) = run(&["kv", "get", "-o", "json"]);
    assert_eq!(code, Some(2));
    assert!(stderr.starts_with("{\"code\":\"usage\",") && stderr.lines().count() == 1, "{stderr}");
}

/// Serves answers on a port of its own, and gives the `Authorization` of the request that came.
fn serve_asking() -> (String, std::sync::mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let (sender, seen) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let mut authorization = "none".to_owned();
            let mut line = String::new();
            while stream.read_line(&mut line).unwrap() > 2 {
                if let Some(value) = line.trim_end().strip_prefix("authorization: Bearer ") {
                    authorization = value.to_owned();
                }
                line.clear();
            }
            sender.send(authorization).unwrap();
            stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n1").unwrap();
        }
    });
    (endpoint, seen)
}

#[test]
fn what_is_typed_goes_over_variables_and_these_over_the_context() {
    let folder = tempfile::tempdir().unwrap();
    let (endpoint, seen) = serve_asking();
    let path = |name: &str| folder.path().join(name).display().to_string();
    for name in ["typed", "variable", "context"] {
        std::fs::write(path(name), name).unwrap();
        std::fs::set_permissions(path(name), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    }
    let (typed, variable, context) = (path("typed"), path("variable"), path("context"));
    let asked = |args: &[&str], variables: &[(&str, &str)]| {
        let mut command = hearth(args);
        command.env("XDG_CONFIG_HOME", folder.path()).envs(variables.iter().copied());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        (seen.try_recv().unwrap_or_default(), String::from_utf8(output.stderr).unwrap())
    };
    asked(&["context", "add", "a", "--endpoints", &endpoint, "--token-file", &context], &[]);
    let from_file = [("HEARTH_TOKEN_FILE", variable.as_str())];
    for (args, variables, expected) in [
        (&["cpu"][..], &[][..], "context"),
        (&["cpu"], &from_file, "variable"),
        (&["cpu"], &[("HEARTH_TOKEN", "secret"), from_file[0]], "secret"),
        (&["cpu", "--token-file", &typed], &[("HEARTH_TOKEN", "secret")], "typed"),
        (&["cpu", "--token-file", &typed], &from_file, "typed"),
        // Who names a cluster means all of it.
        (
            &["cpu", "--context", "a"],
            &[("HEARTH_TOKEN", "secret"), ("HEARTH_ENDPOINTS", "127.0.0.1:1")],
            "context",
        ),
    ] {
        assert_eq!(asked(args, variables), (expected.to_owned(), String::new()), "{args:?} {variables:?}");
    }
    let (token, notes) = asked(&["cpu", "--token", "argument"], &from_file);
    assert!(token == "argument" && notes.contains("HEARTH_TOKEN") && !notes.contains("argument"), "{notes}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn output_that_cannot_be_written_is_a_message_and_a_status() {
    let endpoint = serve_once(b"\r\n\r\n", b"v".to_vec());
    for args in [
        &["--help"][..],
        &["--version"],
        &["completions", "bash"],
        &["--endpoints", &endpoint, "kv", "get", "k"],
    ] {
        let full = std::fs::File::create("/dev/full").unwrap();
        let output = hearth(args).stdout(full).stderr(Stdio::piped()).output().unwrap();
        let expected = "hearth: the result could not be written: No space left on device (os error 28)\n";
        assert_eq!(
            (output.status.code(), String::from_utf8(output.stderr).unwrap()),
            (Some(1), expected.into()),
            "{args:?}"
        );
    }
}

#[test]
fn completions_and_manual_know_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, _) = run(&["completions", shell]);
        assert!(code == Some(0) && script.contains("idempotency-key"), "{shell}");
    }
    let folder = tempfile::tempdir().unwrap();
    let pages = folder.path().join("man1");
    assert_eq!(run(&["man", pages.to_str().unwrap()]), (Some(0), String::new(), String::new()));
    let page = std::fs::read_to_string(pages.join("hearth-kv-put.1")).unwrap();
    assert!(page.contains("idempotency"), "{page}");
}

#[test]
fn the_help_never_shows_the_token() {
    let output = hearth(&["--help"]).env("HEARTH_TOKEN", "s3cret").output().unwrap();
    assert!(output.status.success());
    let help = String::from_utf8(output.stdout).unwrap();
    assert!(help.contains("HEARTH_TOKEN") && !help.contains("s3cret"), "{help}");
}

#[test]
fn values_pass_through_byte_for_byte() {
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    let endpoint = serve_once(b"\r\n\r\n", bytes.clone());
    let output = hearth(&["--endpoints", &endpoint, "kv", "get", "k"]).output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
    assert!(output.stdout == bytes);
}

#[test]
fn a_reader_that_goes_away_is_no_error() {
    // More than a pipe holds, so that the write certainly meets the closed end.
    let endpoint = serve_once(b"\r\n\r\n", vec![b'x'; 1 << 20]);
    let mut child = hearth(&["--endpoints", &endpoint, "kv", "get", "k"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), String::from_utf8(output.stderr).unwrap()), (Some(0), String::new()));
}

#[test]
fn a_value_can_come_from_stdin() {
    let endpoint = serve_once(b"\r\n\r\nfrom stdin", br#"{"key":"k","revision":3,"created":true}"#.to_vec());
    let mut child = hearth(&["--endpoints", &endpoint, "kv", "put", "k", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b"from stdin").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(output.stdout, b"created, revision 3\n");
}

/// Serves a watch on a port of its own: one event, and then silence.
fn serve_watch() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        read_request(&mut stream, b"\r\n\r\n");
        let head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";
        let event = b"event: delete\nid: 7\ndata: {\"key\":\"k\",\"revision\":7}\n\n";
        stream.write_all(&[&head[..], event].concat()).unwrap();
        // Until the client goes.
        let _ = stream.read_to_end(&mut Vec::new());
    });
    endpoint
}

#[test]
fn a_watch_shows_events_at_once_and_ends_well_with_ctrl_c() {
    let mut child = hearth(&["--endpoints", &serve_watch(), "watch", "-o", "json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    // It comes while the stream is open: nothing waits in a buffer.
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "{\"event\":\"delete\",\"id\":\"7\",\"key\":\"k\",\"revision\":7}\n");
    rustix::process::kill_process(rustix::process::Pid::from_child(&child), rustix::process::Signal::INT)
        .unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), String::from_utf8(output.stderr).unwrap()), (Some(0), String::new()));
}
