//! Tests for saving and inspecting valid and invalid backups.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use hearth_client::mock_server::{
    MockServer, Reply, StreamEnd, rejection, response, sample_backup,
};
use hearthdb_model::backup::FORMAT_LATEST;

use crate::commands;
use crate::commands::tests::{Run, Transcript, hearth, parse_line, run};
use crate::data::backup::items::{Item, ItemDecoder};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

const SUMMARY: &str = "\
cluster: ab
node: n2
version: 0.1.0
feature level: -
taken: 2023-11-14T22:13:20Z
revision: 9
term: 3
keys: 2
age lists: 1
data: 2.0 KiB
state hash: cd
";

#[tokio::test]
async fn inspect_matches_transcript() {
    let (transcript, dir) = Transcript::with_directory();
    let good = sample_backup(1);
    let mut flipped = good.clone();
    flipped[100] ^= 1;
    for (name, bytes) in [
        ("good", &good[..]),
        ("flipped", &flipped),
        ("truncated", &good[..90]),
        ("newer", &sample_backup(FORMAT_LATEST + 1)),
    ] {
        fs::write(dir.path().join(name), bytes).unwrap();
    }
    transcript.replay("backup/transcript.txt").await;
}

/// Runs `hearth backup save` against a server that responds with `body`.
async fn save(body: &[u8], file: &Path, flags: &str) -> Run {
    let line = format!("backup save {}{flags}", file.display());
    run(&line, vec![response(200, body)]).await
}

#[tokio::test]
async fn save_overwrites_only_with_force_and_complete_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (file, good) = (dir.path().join("b"), sample_backup(1));
    let error = save(&good[..90], &file, "").await.error();
    assert!(error.starts_with("the received data is truncated"));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "a partial file was left behind");

    let saved = save(&good, &file, "").await;
    saved.result.unwrap();
    let expected = format!("wrote {}, {} B\n{SUMMARY}", file.display(), good.len());
    assert_eq!((saved.stdout, fs::read(&file).unwrap()), (expected, good.clone()));
    let error = save(&good, &file, "").await.error();
    assert!(error.ends_with("b exists: pass --force to replace it"));
    let result = save(&good[..90], &file, " --force").await.result;
    assert!(
        result.is_err() && fs::read(&file).unwrap() == good,
        "the file was replaced by an incomplete backup"
    );
    save(&good, &file, " --force").await.result.unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn save_confirms_only_if_the_node_asks_and_survives_a_refusal() {
    let dir = tempfile::tempdir().unwrap();
    let line = format!("backup save {} --force", dir.path().join("b").display());
    let older = response(200, sample_backup(1));
    let newer = older.clone().with_header("hearth-confirm: true");
    for (replies, has_warning) in [
        (vec![older], false),
        (vec![newer.clone(), response(204, "")], false),
        (vec![newer, rejection(403, "forbidden")], true),
    ] {
        let expected = &["GET /v1/backup", "POST /v1/backup/confirm"][..replies.len()];
        let saved = run(&line, replies).await;
        saved.result.unwrap();
        assert_eq!(saved.server.request_lines(), expected);
        assert_eq!(saved.stderr.contains("confirmation failed"), has_warning, "{}", saved.stderr);
    }
}

#[tokio::test]
async fn save_keeps_an_intact_backup_of_a_newer_release() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("b");
    let newer = sample_backup(FORMAT_LATEST + 1);
    let mut flipped = newer.clone();
    flipped[100] ^= 1;
    assert!(save(&flipped, &file, "").await.error().contains("is damaged"));
    save(&newer, &file, "").await.result.unwrap();
    assert_eq!(fs::read(&file).unwrap(), newer);
}

#[tokio::test]
async fn interrupted_save_starts_again_at_the_next_endpoint() {
    let dir = tempfile::tempdir().unwrap();
    let (file, good) = (dir.path().join("b"), sample_backup(1));
    let start = "Content-Length: 999\r\n\r\nhearth-backup".to_owned();
    let broken = MockServer::start(vec![Reply::Stream(vec![start], StreamEnd::Close)]).await;
    let other = MockServer::start(vec![response(200, &good)]).await;
    let endpoints = format!("{},{}", broken.endpoint, other.endpoint);
    hearth(&format!("backup save {} --endpoints {endpoints}", file.display())).await.1.unwrap();
    assert_eq!(fs::read(&file).unwrap(), good);
}

/// A pipe whose reader exits after `bytes_max` bytes. Like stdout, it buffers writes and fails only
/// on flush.
struct Pipe {
    bytes_written: usize,
    bytes_max: usize,
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes_written += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.bytes_written > self.bytes_max {
            Err(io::ErrorKind::BrokenPipe.into())
        } else {
            Ok(())
        }
    }
}

/// Other commands tolerate a closed pipe: `hearth kv list | head` succeeds.
#[tokio::test]
async fn save_to_closed_pipe_fails() {
    let good = sample_backup(1);
    for (bytes_max, is_complete) in [(good.len(), true), (good.len() - 1, false)] {
        let server = MockServer::start(vec![response(200, &good)]).await;
        let cli = parse_line(&format!("backup save - --endpoints {}", server.endpoint)).unwrap();
        let mut output =
            Output::to_writers(Format::Table, Pipe { bytes_written: 0, bytes_max }, io::sink());
        match commands::run(cli, &mut output).await {
            Ok(()) => assert!(is_complete),
            Err(Failure::Failed(reason)) => assert!(
                !is_complete && reason.contains("cannot write the complete backup"),
                "{reason}"
            ),
            Err(other) => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn save_does_not_inherit_mode_of_leftover_partial_file() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let (file, leftover) = (dir.path().join("b"), dir.path().join("b.part"));
    fs::write(&leftover, "").unwrap();
    fs::set_permissions(&leftover, fs::Permissions::from_mode(0o644)).unwrap();
    save(&sample_backup(1), &file, "").await.result.unwrap();
    assert!(!leftover.exists());
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../raft/tests/fixtures");

/// The decoder repeats the server's layout, so it is compared with each release's own responses.
#[test]
fn decodes_the_backup_of_every_release_in_any_chunks() {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use serde_json::{Value, json};

    let paths = fs::read_dir(FIXTURES).unwrap().map(|entry| entry.unwrap().path());
    for release in paths.filter(|path| path.is_dir()) {
        let responses = fs::read_to_string(release.join("backup.jsonl")).unwrap();
        let list = responses.lines().find(|line| line.contains("GET /v1/kv?values=true"));
        let list: Value = serde_json::from_str(list.unwrap()).unwrap();
        let expected = list["response"]["items"].as_array().unwrap().iter();
        let expected = expected.map(|it| json!([it["key"], it["value"]]));
        for chunk_bytes in [1, 100, 1 << 18] {
            let (mut decoder, mut keys, mut base) = (ItemDecoder::default(), vec![], vec![]);
            for chunk in fs::read(release.join("backup")).unwrap().chunks(chunk_bytes) {
                decoder.push(chunk);
                while let Some(item) = decoder.next_item() {
                    match item {
                        Item::Key {
                            expiry: Some(crate::data::backup::items::SESSION_EXPIRY_MIN..),
                            ..
                        } => {}
                        Item::Key { key, value, .. } => {
                            let key = String::from_utf8_lossy(key);
                            keys.push(json!([key, BASE64_STANDARD.encode(value)]));
                        }
                        Item::Ages { name: "base", ages } => base.extend_from_slice(ages),
                        _ => {}
                    }
                }
            }
            assert!(decoder.is_complete(), "{release:?}");
            assert_eq!(keys, Vec::from_iter(expected.clone()), "{release:?}");
            assert_eq!(base, [150, 0], "{release:?}");
        }
    }
}

#[tokio::test]
async fn export_matches_transcript() {
    let (transcript, dir) = Transcript::with_directory();
    let good = fs::read(format!("{FIXTURES}/0.4.0/backup")).unwrap();
    fs::write(dir.path().join("good"), &good).unwrap();
    fs::write(dir.path().join("truncated"), &good[..good.len() - 1]).unwrap();
    fs::write(dir.path().join("retired"), sample_backup(1)).unwrap();
    transcript.replay("backup/export.txt").await;
}

#[tokio::test]
async fn export_of_a_damaged_backup_is_incomplete() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let good = fs::read(format!("{FIXTURES}/0.4.0/backup")).unwrap();
    for offset in (0..good.len()).rev().step_by(199) {
        let mut damaged = good.clone();
        damaged[offset] ^= 1;
        fs::write(&file, damaged).unwrap();
        for (flag, forbidden) in [("--prefix base/t", "end_export"), ("--age base", "base")] {
            let line = format!("backup export {} {flag}", file.path().display());
            let (stdout, result) = hearth(&line).await;
            assert!(result.is_err() && !stdout.contains(forbidden), "{offset}: {stdout}");
        }
    }
}
