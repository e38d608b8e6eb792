//! Files that are taken, and files that are refused.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use clap::Parser;

use crate::backup::tests::sample;
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::commands::tests::hearth;
use crate::commands::{Cli, run};
use crate::responder::{Reply, Responder};

const SHOWN: &str = "\
cluster: ab
node: n2
version: 0.1.0
taken: 2023-11-14T22:13:20Z
revision: 9
term: 3
keys: 2
names with ages: 1
data: 2.0 KiB
state hash: cd
";

#[tokio::test]
async fn inspect_shows_a_whole_backup_and_says_what_else_it_may_be() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("b");
    let file = file.to_str().unwrap();
    let inspect = ["backup", "inspect", file];
    fs::write(file, sample(1)).unwrap();
    assert_eq!(hearth("a:1", &inspect).await.0, SHOWN);
    let (json, _) = hearth("a:1", &[&inspect[..], &["-o", "json"]].concat()).await;
    assert!(json.starts_with(r#"{"hearth":"0.1.0","cluster_id":"ab","node":"n2","revision":9,"#), "{json}");

    let good = sample(1);
    let mut flipped = good.clone();
    flipped[100] ^= 1;
    for (bytes, expected) in [
        (&flipped, " is damaged: its checksum does not match"),
        (&good[..90].to_vec(), " is truncated: it ends after 90 bytes without its last line"),
        (&sample(3), " has the backup format 3, and this version knows up to 1: use a newer Hearth"),
        (&b"text\n".to_vec(), " is not a Hearth backup"),
    ] {
        fs::write(file, bytes).unwrap();
        let (text, result) = hearth("a:1", &inspect).await;
        assert_eq!((text.as_str(), result.unwrap_err().to_string()), ("", format!("{file}{expected}")));
    }
}

/// Runs `hearth backup save` when the server answers `body`: what it printed, and how it ended.
async fn save(body: &[u8], file: &Path, flags: &[&str]) -> (String, Result<(), Failure>) {
    let server = Responder::start(vec![Reply::Answer("200 OK", Vec::new(), body.to_vec())]).await;
    let args = [&["backup", "save", file.to_str().unwrap()], flags].concat();
    hearth(&server.endpoint.to_string(), &args).await
}

#[tokio::test]
async fn save_replaces_a_file_only_when_told_and_only_by_a_whole_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (file, good) = (dir.path().join("b"), sample(1));
    let (_, result) = save(&good[..90], &file, &[]).await;
    assert!(result.unwrap_err().to_string().starts_with("what came is truncated"));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "something is left");

    let (text, result) = save(&good, &file, &[]).await;
    result.unwrap();
    let told = format!("wrote {}, {} B\n{SHOWN}", file.display(), good.len());
    assert_eq!((text, fs::read(&file).unwrap()), (told, good.clone()));
    let (_, result) = save(&good, &file, &[]).await;
    assert!(result.unwrap_err().to_string().ends_with("b exists: pass --force to replace it"));
    let (_, result) = save(&good[..90], &file, &["--force"]).await;
    assert!(result.is_err() && fs::read(&file).unwrap() == good, "replaced by half a backup");
    save(&good, &file, &["--force"]).await.1.unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// A pipe whose reader goes after so many bytes. Like stdout, it takes what comes until it is flushed.
struct Pipe {
    taken: usize,
    bytes_max: usize,
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.taken += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.taken > self.bytes_max { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    }
}

/// Of any other output nobody misses the end: `hearth kv list | head` succeeds.
#[tokio::test]
async fn a_backup_that_nobody_reads_to_its_end_is_a_failure() {
    let good = sample(1);
    for (bytes_max, is_whole) in [(good.len(), true), (good.len() - 1, false)] {
        let server = Responder::start(vec![Reply::Answer("200 OK", Vec::new(), good.clone())]).await;
        let endpoint = server.endpoint.to_string();
        let cli = Cli::try_parse_from(["hearth", "--endpoints", &endpoint, "backup", "save", "-"]).unwrap();
        let mut output = Output::to_writers(Format::Table, Pipe { taken: 0, bytes_max }, io::sink());
        match run(cli, &mut output).await {
            Ok(()) => assert!(is_whole),
            Err(Failure::Failed(why)) => assert!(!is_whole && why.contains("cut off"), "{why}"),
            Err(other) => panic!("{other:?}"),
        }
    }
}
