//! What every command prints, in `transcript.txt`, and the file that it leaves.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::file::Contexts;
use crate::commands::tests::{Transcript, ran, without_environment};
use crate::commands::usage::parse;

#[tokio::test]
async fn every_command_is_as_written() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("hearth/contexts.toml");
    let mut transcript = Transcript { contexts: Some(file.clone()), ..Transcript::default() };
    for line in [
        "context add -h",
        "context list",
        "context use prod",
        "context add prod",
        "context add prod --endpoints host1:8080 --token s3cret",
        "context add prod --endpoints https://host1:8080 --ca /missing.crt",
        "context add prod --endpoints host1:8080,[::1]:8080 --ca /missing.crt",
        "context add prod --endpoints host2:8080",
        "context add test --endpoints host2:8080 -o json",
        "context list",
        "context list -o json",
        "context use test",
        "context use other",
        "context remove test",
        "context remove test",
        "context remove prod -o json",
        "context add last --endpoints host2:8080",
    ] {
        transcript.add(line, Vec::new()).await;
    }
    transcript.compare("context/transcript.txt", include_str!("transcript.txt"));

    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(text, "current = \"last\"\n\n[context.last]\nendpoints = [\"host2:8080\"]\n");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(file.parent().unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn paths_are_kept_from_the_root_on() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("contexts.toml");
    let args = [
        "hearth",
        "context",
        "add",
        "a",
        "--endpoints",
        "a:1",
        "--ca",
        "./ca.crt",
        "--cert",
        "/c",
        "--key",
        "k",
    ];
    let mut cli = parse(without_environment(), args).unwrap();
    cli.connection.contexts = Some(file.clone());
    ran(cli).await.2.unwrap();
    let context = Contexts::read(&file).unwrap().take(None).unwrap().unwrap();
    let here = std::env::current_dir().unwrap();
    assert_eq!((context.ca, context.key), (Some(here.join("ca.crt")), Some(here.join("k"))));
    assert_eq!(context.cert, Some("/c".into()));
}
