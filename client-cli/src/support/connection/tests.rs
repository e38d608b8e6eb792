//! Tests the precedence of flags, contexts and defaults. Environment variables are tested in
//! `tests/process.rs`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use hearth_client::mock_server::{MockServer, json};

use crate::commands::tests::{parse_line, run_parsed};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Runs `hearth LINE` with the contexts in `file`.
async fn hearth(file: &Path, line: &str) -> (String, Result<(), Failure>) {
    let mut cli = parse_line(line).unwrap();
    cli.connection.contexts = Some(file.to_owned());
    let (_, notes, result) = run_parsed(cli).await;
    (notes, result)
}

fn write(file: &Path, text: &str, mode: u32) {
    fs::write(file, text).unwrap();
    fs::set_permissions(file, Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn flags_override_context_per_option() {
    let dir = tempfile::tempdir().unwrap();
    let (file, token) = (dir.path().join("contexts.toml"), dir.path().join("a.token"));
    let replies = || (0..5).map(|_| json("1")).collect();
    let (a, b) = (MockServer::start(replies()).await, MockServer::start(replies()).await);
    write(&token, "of-a\n", 0o600);
    let text = format!(
        "current = \"a\"\n\
         [context.a]\n\
         endpoints = [\"{}\"]\n\
         token_file = {token:?}\n\
         [context.b]\n\
         endpoints = [\"{}\"]\n",
        a.endpoint, b.endpoint
    );
    write(&file, &text, 0o600);

    // Endpoints outside the context do not receive its token.
    for line in ["cpu", "--context b cpu", &format!("cpu --endpoints {}", b.endpoint)] {
        let (notes, result) = hearth(&file, line).await;
        result.unwrap();
        assert_eq!(notes, "", "{line}");
    }
    let (notes, result) = hearth(&file, "cpu --token typed").await;
    result.unwrap();
    let expected = "hearth: --token is visible to other users on this machine: use HEARTH_TOKEN or \
        --token-file instead\n";
    assert_eq!(notes, expected);
    assert_eq!(a.header_values("authorization"), ["Bearer of-a", "Bearer typed"]);
    assert_eq!(b.header_values("authorization"), ["", ""]);

    let (_, result) = hearth(&file, "--context c cpu").await;
    assert_eq!(result.unwrap_err().to_string(), "context \"c\" not found (available: a, b)");
    write(&file, "current = \"a\"\n[context.a]\nendpoint = \"x:1\"\n", 0o600);
    let (_, result) = hearth(&file, "cpu").await;
    let expected = format!("{}, line 3: unknown field `endpoint`", file.display());
    let error = result.unwrap_err().to_string();
    assert!(error.starts_with(&expected), "{error}");
    // A command that needs no cluster ignores the invalid file.
    hearth(&file, "completions bash").await.1.unwrap();
}

#[tokio::test]
async fn flag_or_context_disables_discovery() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("contexts.toml");
    for line in [
        "context add direct --endpoints a:1",
        "context add balanced --endpoints b:1 --no-discovery",
    ] {
        hearth(&file, line).await.1.unwrap();
    }
    for (line, is_enabled) in
        [("watch", true), ("watch --no-discovery", false), ("watch --context balanced", false)]
    {
        let mut cli = parse_line(line).unwrap();
        cli.connection.contexts = Some(file.clone());
        let mut output = Output::to_writers(cli.output, io::sink(), io::sink());
        let client = cli.connection.client(&mut output).unwrap();
        let interval = client.options().discovery_interval;
        assert_eq!(interval.is_some(), is_enabled, "{line}");
    }
}

#[tokio::test]
async fn reports_invalid_or_insecure_token_file() {
    let dir = tempfile::tempdir().unwrap();
    let (file, token) = (dir.path().join("none"), dir.path().join("t"));
    let path = token.display();
    let line = format!("cpu --endpoints 127.0.0.1:1 --token-file {path}");
    let missing = "cannot open the token file: No such file or directory (os error 2). Check its \
        path, which is not shown because it may be the token itself";
    for (text, expected) in [
        (None, missing.to_owned()),
        (Some(" \n".to_owned()), format!("token file {path} is empty")),
        (
            Some("x".repeat(4097)),
            format!("cannot read token file {path}: it is larger than the limit of 4096 bytes"),
        ),
        (Some("two\nlines".to_owned()), "the token contains an invalid character".to_owned()),
    ] {
        if let Some(text) = text {
            write(&token, &text, 0o600);
        }
        let (notes, result) = hearth(&file, &line).await;
        assert_eq!((notes.as_str(), result.unwrap_err().to_string()), ("", expected));
    }

    let server = MockServer::start(vec![json("1")]).await;
    write(&token, "good", 0o640);
    let (notes, result) =
        hearth(&file, &format!("cpu --endpoints {} --token-file {path}", server.endpoint)).await;
    result.unwrap();
    assert_eq!(
        notes,
        format!("hearth: token file {path} is accessible to other users: run chmod 600 {path}\n")
    );
    assert_eq!(server.header_values("authorization"), ["Bearer good"]);
}
