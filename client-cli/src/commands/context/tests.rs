//! Compares the output of every `hearth context` command with `transcript.txt`, and checks the
//! resulting file.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::commands::tests::{Transcript, parse_line, run_parsed};
use crate::support::context_file::Contexts;

#[tokio::test]
async fn output_matches_transcript() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("hearth/contexts.toml");
    let transcript = Transcript { contexts_path: Some(file.clone()), ..Transcript::default() };
    transcript.replay("context/transcript.txt").await;

    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(text, "current = \"last\"\n\n[context.last]\nendpoints = [\"host2:8080\"]\n");
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
}

#[tokio::test]
async fn stores_absolute_paths() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("contexts.toml");
    let line = "context add a --endpoints http://a:1 --ca ./ca.crt --cert /c --key k";
    let mut cli = parse_line(line).unwrap();
    cli.connection.contexts = Some(file.clone());
    run_parsed(cli).await.2.unwrap();
    let context = Contexts::read(&file).unwrap().into_context(None).unwrap().unwrap();
    let cwd = std::env::current_dir().unwrap();
    assert_eq!((context.ca, context.key), (Some(cwd.join("ca.crt")), Some(cwd.join("k"))));
    assert_eq!(String::from(context.endpoints[0].clone()), "http://a:1");
    assert_eq!(context.cert, Some("/c".into()));
}
