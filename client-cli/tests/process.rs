//! Tests of the binary as a process: exit codes, standard streams and closed pipes.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

/// Returns the command `hearth ARGS` without any of the environment variables that it reads.
fn hearth(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hearth"));
    command.args(args);
    for name in [
        "ENDPOINTS",
        "CONTEXT",
        "CA",
        "CERT",
        "KEY",
        "TOKEN",
        "TOKEN_FILE",
        "TIMEOUT",
        "OUTPUT",
    ] {
        command.env_remove(format!("HEARTH_{name}"));
    }
    command.env_remove("HEARTH_FENCE");
    // Also hide the contexts of the user who runs the tests.
    command.env("XDG_CONFIG_HOME", "/no/such/directory");
    command
}

fn run(args: &[&str]) -> (Option<i32>, String, String) {
    let output = hearth(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code(),
        text(output.stdout),
        text(output.stderr),
    )
}

/// Serves one response on a new port after receiving a request that ends with `end`. Returns the
/// endpoint.
fn serve_once(end: &'static [u8], body: Vec<u8>) -> String {
    let head = format!(
        "HTTP/1.1 200 OK\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    serve_bytes(end, [head.into_bytes(), body].concat())
}

/// Like `serve_once`, but sends a raw response. An empty response just closes the connection.
fn serve_bytes(end: &'static [u8], response: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        read_request(&mut stream, end);
        stream.write_all(&response).unwrap();
    });
    endpoint
}

/// Reads a request that ends with `end`. The client would reject a response that arrived earlier.
fn read_request(stream: &mut TcpStream, end: &[u8]) {
    let mut request = Vec::new();
    let mut byte = [0];
    while !request.ends_with(end) && stream.read(&mut byte).unwrap() == 1 {
        request.push(byte[0]);
    }
}

#[test]
fn exit_codes_distinguish_failure_from_usage_error() {
    // Outside the ephemeral range, so no concurrent test can bind it.
    let closed_endpoint = "127.0.0.1:1";
    let (code, stdout, stderr) = run(&["--endpoints", closed_endpoint, "status"]);
    assert_eq!((code, stdout.as_str()), (Some(1), ""));
    let expected = format!(
        "hearth: no endpoint is reachable: {closed_endpoint} (connection refused)\n  hint: "
    );
    assert!(stderr.starts_with(&expected), "{stderr}");

    let (code, _, stderr) = run(&["kv", "put", "k", "v", "--tll", "3s"]);
    assert!(code == Some(2) && stderr.contains("'--tll'"), "{stderr}");
    let (code, stdout, stderr) = run(&["kv", "delete", "--prefix", ""]);
    let expected = "hearth: the prefix must not be empty\n  hint: see --help\n";
    assert_eq!(
        (code, stdout.as_str(), stderr.as_str()),
        (Some(2), "", expected)
    );
    let (code, _, stderr) = run(&["kv", "get", ""]);
    assert_eq!(
        (code, stderr.as_str()),
        (
            Some(2),
            "hearth: the key must not be empty\n  hint: see --help\n"
        )
    );
    let (code, _, stderr) = run(&["--token", "s3cret\nx", "cpu"]);
    assert_eq!(code, Some(2));
    assert!(!stderr.contains("s3cret"), "{stderr}");
}

#[test]
fn flags_that_would_be_ignored_are_rejected() {
    for args in [
        &["kv", "export", "-o", "table"][..],
        &["--token", "t", "lock", "--token-file", "f"],
    ] {
        let (code, _, stderr) = run(args);
        assert!(
            code == Some(2) && stderr.contains("cannot be used with"),
            "{args:?}: {stderr}"
        );
    }
}

#[test]
fn missing_key_and_lost_response_have_distinct_exit_codes() {
    let problem = r#"{"status":404,"title":"No","code":"key_not_found","outcome":"not_applied"}"#;
    let head = "HTTP/1.1 404 Not Found\r\nContent-Type: application/problem+json\r\n";
    let missing = format!("{head}Content-Length: {}\r\n\r\n{problem}", problem.len());
    let endpoint = serve_bytes(b"\r\n\r\n", missing.into_bytes());
    let (code, stdout, stderr) = run(&["--endpoints", &endpoint, "kv", "get", "k", "-o", "json"]);
    assert_eq!((code, stdout.as_str()), (Some(3), ""));
    assert_eq!(
        stderr,
        "{\"code\":\"key_not_found\",\"message\":\"key \\\"k\\\" not found\"}\n"
    );

    // The listener closes together with the connection, so a retry cannot connect.
    let endpoint = serve_bytes(b"\r\n\r\nv", Vec::new());
    let args = [
        "--endpoints",
        &endpoint,
        "--timeout",
        "1s",
        "kv",
        "put",
        "k",
        "v",
        "--idempotency-key",
        "p-1",
    ];
    let (code, stdout, stderr) = run(&[&args[..], &["-o", "json"]].concat());
    assert_eq!((code, stdout.as_str()), (Some(4), ""), "{stderr}");
    for part in [
        "\"code\":\"outcome_unknown\"",
        "\"outcome\":\"unknown\"",
        "\"idempotency_key\":\"p-1\"",
    ] {
        assert!(stderr.contains(part), "{stderr}");
    }
}

#[test]
fn reads_and_validates_environment_variables() {
    let endpoint = serve_once(b"\r\n\r\n", b"v".to_vec());
    let output = hearth(&["kv", "get", "k"])
        .env("HEARTH_ENDPOINTS", &endpoint)
        .env("HEARTH_OUTPUT", "json")
        .env("HEARTH_TIMEOUT", "30")
        .env("HEARTH_TOKEN", "")
        .output()
        .unwrap();
    assert!(
        output.status.success() && output.stdout.starts_with(b"{\"key\":\"k\""),
        "{output:?}"
    );

    let output = hearth(&["status"])
        .env("HEARTH_TIMEOUT", "soon")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
}

/// Serves responses on a new port. Returns the endpoint and a channel that yields the bearer token
/// of each request.
fn serve_recording_tokens() -> (String, std::sync::mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let (sender, tokens) = std::sync::mpsc::channel();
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
            stream
                .get_mut()
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n1")
                .unwrap();
        }
    });
    (endpoint, tokens)
}

#[test]
fn flags_override_environment_which_overrides_context() {
    let dir = tempfile::tempdir().unwrap();
    let (endpoint, tokens) = serve_recording_tokens();
    let path = |name: &str| dir.path().join(name).display().to_string();
    for name in ["typed", "variable", "context"] {
        std::fs::write(path(name), name).unwrap();
        std::fs::set_permissions(
            path(name),
            std::os::unix::fs::PermissionsExt::from_mode(0o600),
        )
        .unwrap();
    }
    let (typed, variable, context) = (path("typed"), path("variable"), path("context"));
    let run_with = |args: &[&str], variables: &[(&str, &str)]| {
        let mut command = hearth(args);
        command
            .env("XDG_CONFIG_HOME", dir.path())
            .envs(variables.iter().copied());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        (
            tokens.try_recv().unwrap_or_default(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    run_with(
        &[
            "context",
            "add",
            "a",
            "--endpoints",
            &endpoint,
            "--token-file",
            &context,
        ],
        &[],
    );
    let from_file = [("HEARTH_TOKEN_FILE", variable.as_str())];
    for (args, variables, expected) in [
        (&["cpu"][..], &[][..], "context"),
        (&["cpu"], &from_file, "variable"),
        (
            &["cpu"],
            &[("HEARTH_TOKEN", "secret"), from_file[0]],
            "secret",
        ),
        (
            &["cpu", "--token-file", &typed],
            &[("HEARTH_TOKEN", "secret")],
            "typed",
        ),
        (&["cpu", "--token-file", &typed], &from_file, "typed"),
        // An explicit context overrides all connection settings from the environment.
        (
            &["cpu", "--context", "a"],
            &[
                ("HEARTH_TOKEN", "secret"),
                ("HEARTH_ENDPOINTS", "127.0.0.1:1"),
            ],
            "context",
        ),
    ] {
        assert_eq!(
            run_with(args, variables),
            (expected.to_owned(), String::new()),
            "{args:?} {variables:?}"
        );
    }
    let (token, stderr) = run_with(&["cpu", "--token", "argument"], &from_file);
    assert!(
        token == "argument" && stderr.contains("HEARTH_TOKEN") && !stderr.contains("argument"),
        "{stderr}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn stdout_write_failure_prints_error_and_fails() {
    let endpoint = serve_once(b"\r\n\r\n", b"v".to_vec());
    for args in [
        &["--help"][..],
        &["--version"],
        &["completions", "bash"],
        &["--endpoints", &endpoint, "kv", "get", "k"],
    ] {
        let full = std::fs::File::create("/dev/full").unwrap();
        let output = hearth(args)
            .stdout(full)
            .stderr(Stdio::piped())
            .output()
            .unwrap();
        let expected = "hearth: cannot write the output: No space left on device (os error 28)\n";
        assert_eq!(
            (
                output.status.code(),
                String::from_utf8(output.stderr).unwrap()
            ),
            (Some(1), expected.into()),
            "{args:?}"
        );
    }
}

#[test]
fn completions_and_man_pages_cover_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, _) = run(&["completions", shell]);
        assert!(
            code == Some(0) && script.contains("idempotency-key"),
            "{shell}"
        );
    }
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("man1");
    assert_eq!(
        run(&["man", pages.to_str().unwrap()]),
        (Some(0), String::new(), String::new())
    );
    let page = std::fs::read_to_string(pages.join("hearth-kv-put.1")).unwrap();
    assert!(page.contains("idempotency"), "{page}");
}

#[test]
fn help_never_shows_token() {
    let output = hearth(&["--help"])
        .env("HEARTH_TOKEN", "s3cret")
        .output()
        .unwrap();
    assert!(output.status.success());
    let help = String::from_utf8(output.stdout).unwrap();
    assert!(
        help.contains("HEARTH_TOKEN") && !help.contains("s3cret"),
        "{help}"
    );
}

#[test]
fn values_pass_through_byte_for_byte() {
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    let endpoint = serve_once(b"\r\n\r\n", bytes.clone());
    let output = hearth(&["--endpoints", &endpoint, "kv", "get", "k"])
        .output()
        .unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
    assert!(output.stdout == bytes);
}

#[test]
fn closed_pipe_is_not_an_error() {
    // Larger than the pipe buffer, so that the write is guaranteed to hit the closed pipe.
    let endpoint = serve_once(b"\r\n\r\n", vec![b'x'; 1 << 20]);
    let mut child = hearth(&["--endpoints", &endpoint, "kv", "get", "k"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!(
        (
            output.status.code(),
            String::from_utf8(output.stderr).unwrap()
        ),
        (Some(0), String::new())
    );
}

#[test]
fn reads_value_from_stdin() {
    let endpoint = serve_once(
        b"\r\n\r\nfrom stdin",
        br#"{"key":"k","revision":3,"created":true}"#.to_vec(),
    );
    let mut child = hearth(&["--endpoints", &endpoint, "kv", "put", "k", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(b"from stdin")
        .unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(output.stdout, b"created, revision 3\n");
}

/// Serves a watch on a new port that sends one event and then stays idle.
fn serve_watch() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        read_request(&mut stream, b"\r\n\r\n");
        let head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";
        let event = b"event: delete\nid: 7\ndata: {\"key\":\"k\",\"revision\":7}\n\n";
        stream.write_all(&[&head[..], event].concat()).unwrap();
        // Block until the client disconnects.
        let _ = stream.read_to_end(&mut Vec::new());
    });
    endpoint
}

#[test]
fn watch_prints_events_immediately_and_exits_cleanly_on_ctrl_c() {
    let mut child = hearth(&["--endpoints", &serve_watch(), "watch", "-o", "json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    // The event arrives while the stream is still open, so the output is not buffered.
    BufReader::new(child.stdout.as_mut().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert_eq!(
        line,
        "{\"event\":\"delete\",\"id\":\"7\",\"key\":\"k\",\"revision\":7}\n"
    );
    rustix::process::kill_process(
        rustix::process::Pid::from_child(&child),
        rustix::process::Signal::INT,
    )
    .unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(
        (
            output.status.code(),
            String::from_utf8(output.stderr).unwrap()
        ),
        (Some(0), String::new())
    );
}
