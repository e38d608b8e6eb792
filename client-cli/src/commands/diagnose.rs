//! `hearth diagnose`

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;

use super::failure::Failure;
use super::output::{Format, Output};
use super::text::{printable, size};
use crate::client::Client;
use crate::diagnosis::Diagnosis;
use crate::error::Error;

/// Asks one node for what every member says of itself, and writes it to one archive: status, configuration without
/// secrets, metrics, the newest log lines, versions, and what machine and disk are like.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The archive has a folder for each node, and in summary.txt whoever was not reached, with the reason.
It holds no secrets of the configuration; log lines name clients' addresses.
Without a cluster that answers, every endpoint is asked for itself. Fails when no node said anything.
With -o json: {\"file\",\"bytes\",\"nodes\":[{\"node\",\"files\",\"error\"}]}")]
pub struct Diagnose {
    /// Write the archive to this file, which must not exist [default: hearth-diagnosis-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    pub out_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct Shown<'a> {
    file: String,
    bytes: u64,
    nodes: Vec<ShownNode<'a>>,
}

#[derive(Serialize)]
struct ShownNode<'a> {
    node: &'a str,
    files: usize,
    error: Option<&'a str>,
}

impl<'a> ShownNode<'a> {
    fn of(one: &'a Diagnosis) -> Self {
        Self { node: &one.node, files: one.files.len(), error: one.error.as_deref() }
    }
}

impl Diagnose {
    /// Collects, and writes the archive.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let now = SystemTime::now();
        let time = humantime::format_rfc3339_seconds(now).to_string().replace(':', "");
        let folder = format!("hearth-diagnosis-{time}");
        let path = self.out_file.unwrap_or_else(|| format!("{folder}.tar.gz").into());
        let failed = |error: io::Error| Failure::Failed(format!("cannot write {}: {error}", path.display()));
        // Before anybody is asked.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(failed)?;

        let all = collect(client).await;
        let written = if all.iter().any(|one| one.error.is_none()) {
            archive(file, &folder, now, &all).map_err(failed)
        } else {
            let reasons: Vec<String> = all.iter().map(summary).collect();
            Err(Failure::Failed(format!("no node said anything: {}", reasons.join("; "))))
        };
        if let Err(error) = written {
            // What is half there helps nobody; that it cannot be removed is less than what is told.
            drop(fs::remove_file(&path));
            return Err(error);
        }
        let bytes = path.metadata().map_err(failed)?.len();
        let file = path.display().to_string();
        match output.format {
            Format::Json => {
                output.json(&Shown { file, bytes, nodes: all.iter().map(ShownNode::of).collect() })
            }
            Format::Table => {
                all.iter().try_for_each(|one| output.line(&printable(&summary(one))))?;
                output.line(&format!("wrote {file}, {}", size(bytes)))
            }
        }
    }
}

/// What every member says, asked for through one node; without a cluster, what each endpoint says.
async fn collect(client: &Client) -> Vec<Diagnosis> {
    let silent = |node: String, error: Error| Diagnosis {
        node,
        files: Default::default(),
        error: Some(error.to_string()),
    };
    let mut all = Vec::new();
    match client.cluster().await {
        Ok(cluster) => {
            for member in cluster.members {
                let diagnosis = client.diagnose(&member.name).await;
                all.push(diagnosis.unwrap_or_else(|error| silent(member.name, error)));
            }
        }
        Err(_) => {
            for endpoint in client.endpoints() {
                let diagnosis = client.diagnose_at(endpoint).await;
                all.push(diagnosis.unwrap_or_else(|error| silent(endpoint.to_string(), error)));
            }
        }
    }
    all
}

/// `n1: 8 files, 1.2 MiB`, or `n1: not reached: why`.
fn summary(one: &Diagnosis) -> String {
    match &one.error {
        Some(error) => format!("{}: not reached: {error}", one.node),
        None => {
            let bytes = one.files.values().map(|text| text.len() as u64).sum();
            format!("{}: {} files, {}", one.node, one.files.len(), size(bytes))
        }
    }
}

fn archive(file: File, folder: &str, now: SystemTime, all: &[Diagnosis]) -> io::Result<()> {
    let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut add = |name: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        // For whoever collected it alone.
        header.set_mode(0o600);
        header.set_mtime(seconds);
        archive.append_data(&mut header, Path::new(folder).join(name), text.as_bytes())
    };
    let summary: String = all.iter().map(|one| summary(one) + "\n").collect();
    let version = env!("CARGO_PKG_VERSION");
    let time = humantime::format_rfc3339_seconds(now);
    add("summary.txt", &format!("collected at {time} by hearth {version}\n{summary}"))?;
    for one in all {
        for (name, text) in &one.files {
            add(&format!("{}/{}", plain(&one.node), plain(name)), text)?;
        }
    }
    archive.into_inner()?.finish()?.flush()
}

/// `name` as one part of a path, whoever gave it.
fn plain(name: &str) -> String {
    let part = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_");
    if part.starts_with('.') { format!("_{part}") } else { part }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use crate::commands::tests::hearth;
    use crate::responder::{Responder, closed_endpoint, json, problem};

    const CLUSTER: &str = r#"{"cluster_id":"ab","node":"n1","leader":"n1","term":1,"revision":9,"level":4,"changing":false,"members":[
        {"id":1,"name":"n1","role":"voter","awaited":false,"state":"leader","peer":"a:1"},
        {"id":2,"name":"n2","role":"voter","awaited":false,"state":"unreachable","peer":"b:1"}]}"#;
    const SAID: &str =
        r#"{"node":"n1","files":{"config.toml":"name = \"n1\"\n","../evil":"x"},"error":null}"#;
    const SILENT: &str = r#"{"node":"n2","files":{},"error":"not sent: b:1: connection refused"}"#;

    /// The files of an archive, but for the folder that they are in, and their texts.
    fn unpacked(path: &str) -> Vec<(String, String)> {
        let mut archive = tar::Archive::new(GzDecoder::new(std::fs::File::open(path).unwrap()));
        let read = |entry: std::io::Result<tar::Entry<'_, _>>| {
            let mut entry = entry.unwrap();
            let path = entry.path().unwrap().into_owned();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            let (folder, name) = path.to_str().unwrap().split_once('/').unwrap();
            assert!(folder.starts_with("hearth-diagnosis-20"), "{folder}");
            (name.to_owned(), text)
        };
        archive.entries().unwrap().map(read).collect()
    }

    #[tokio::test]
    async fn an_archive_has_what_every_member_says_and_names_who_is_silent() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("d.tar.gz");
        let file = path.to_str().unwrap();
        let server = Responder::start(vec![json(CLUSTER), json(SAID), json(SILENT)]).await;
        let (text, result) = hearth(&server.endpoint.to_string(), &["diagnose", "--out-file", file]).await;
        result.unwrap();
        let bytes = path.metadata().unwrap().len();
        let expected = format!(
            "n1: 2 files, 13 B\nn2: not reached: not sent: b:1: connection refused\nwrote {file}, {bytes} B\n"
        );
        assert_eq!(text, expected);
        assert_eq!(
            server.lines(),
            ["GET /v1/cluster", "GET /v1/diagnose?node=n1", "GET /v1/diagnose?node=n2"]
        );
        let mut files = unpacked(file);
        let (name, summary) = files.remove(0);
        let (_, summary) = summary.split_once('\n').unwrap();
        assert_eq!(name, "summary.txt");
        assert_eq!(summary, "n1: 2 files, 13 B\nn2: not reached: not sent: b:1: connection refused\n");
        let expected = [("n1/_.._evil", "x"), ("n1/config.toml", "name = \"n1\"\n")];
        assert_eq!(files, expected.map(|(name, text)| (name.to_owned(), text.to_owned())));

        let (text, result) = hearth(&server.endpoint.to_string(), &["diagnose", "--out-file", file]).await;
        let expected = format!("cannot write {file}: File exists (os error 17)");
        assert_eq!((text.as_str(), result.unwrap_err().to_string()), ("", expected));
    }

    #[tokio::test]
    async fn without_a_cluster_each_endpoint_is_asked_for_itself() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("d.tar.gz");
        let file = path.to_str().unwrap();
        let starting = problem("503 Service Unavailable", "no_leader", false, "not_applied");
        let (server, closed) = (Responder::start(vec![starting, json(SAID)]).await, closed_endpoint().await);
        let endpoints = format!("{},{closed}", server.endpoint);
        let args = ["diagnose", "--out-file", file, "-o", "json"];
        let (text, result) = hearth(&endpoints, &args).await;
        result.unwrap();
        let shown: serde_json::Value = serde_json::from_str(&text).unwrap();
        let expected = serde_json::json!([
            {"node": "n1", "files": 2, "error": null},
            {"node": closed.to_string(), "files": 0,
                "error": format!("no endpoint answered: {closed} (connection refused)")},
        ]);
        assert_eq!(shown["nodes"], expected);
        std::fs::remove_file(&path).unwrap();

        let (text, result) = hearth(&closed.to_string(), &args).await;
        let expected = format!(
            "no node said anything: {closed}: not reached: no endpoint answered: {closed} (connection refused)"
        );
        assert_eq!((text.as_str(), result.unwrap_err().to_string()), ("", expected));
        assert!(!path.exists(), "an archive of nothing is not left behind");
    }
}
