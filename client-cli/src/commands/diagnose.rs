//! `hearth diagnose`

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use hearth_client::client::Client;
use hearth_client::diagnosis::Diagnosis;
use hearth_client::error::Error;
use hearth_client::tokens::redact;
use hearthdb_api::diagnosis::OMISSIONS_FILE;
use hearthdb_model::terminal::escape_line;
use serde::Serialize;

use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::progress::with_spinner;
use crate::support::text::format_size;

/// The files that have no key or value even if a member does not omit those.
const DATA_FREE_FILES: [&str; 3] = ["node.json", "machine.txt", "disk.txt"];

/// Collects diagnostics from every member, through one node, into an archive: status, configuration
/// without secrets, metrics, recent log lines, versions, and machine and disk details.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The archive has one directory per node. summary.txt lists the nodes that could \
        not be reached, and why.\n\
        It has no keys, values or secrets. It does name machines, tables, indexes and queues.\n\
        If the cluster is unavailable, each endpoint is queried directly. Fails if no node \
        responds.\n\
        With -o json: {\"file\",\"bytes\",\"nodes\":[{\"node\",\"files\",\"error\"}]}"
)]
pub struct Diagnose {
    /// Write the archive to this file, which must not exist [default: hearth-diagnosis-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    pub out_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct DiagnoseOutput<'a> {
    file: String,
    bytes: u64,
    nodes: Vec<NodeOutput<'a>>,
}

#[derive(Serialize)]
struct NodeOutput<'a> {
    node: &'a str,
    files: usize,
    error: Option<&'a str>,
}

impl<'a> NodeOutput<'a> {
    fn new(diagnosis: &'a Diagnosis) -> Self {
        Self {
            node: &diagnosis.node,
            files: diagnosis.files.len(),
            error: diagnosis.error.as_deref(),
        }
    }
}

impl Diagnose {
    /// Collects the diagnostics and writes the archive.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let now = SystemTime::now();
        let time = humantime::format_rfc3339_seconds(now).to_string().replace(':', "");
        let directory = format!("hearth-diagnosis-{time}");
        let path = self.out_file.unwrap_or_else(|| format!("{directory}.tar.gz").into());
        let write_error = |error: io::Error| Failure::file("write", &path, error);
        // Create the file first, so that an invalid path fails before any request is sent.
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(write_error)?;

        let diagnoses = with_spinner("collecting diagnostics", collect_diagnostics(client)).await;
        let written = if diagnoses.iter().any(|diagnosis| diagnosis.error.is_none()) {
            write_archive(file, &directory, now, &diagnoses).map_err(write_error)
        } else {
            let reasons: Vec<String> = diagnoses.iter().map(summary_line).collect();
            Err(Failure::Failed(format!("no node returned diagnostics: {}", reasons.join("; "))))
        };
        if let Err(error) = written {
            // Remove the incomplete archive. The original error matters more than a failure to
            // remove it.
            drop(fs::remove_file(&path));
            return Err(error);
        }
        let bytes = path.metadata().map_err(write_error)?.len();
        let file = path.display().to_string();
        match output.format {
            Format::Json => output.json(&DiagnoseOutput {
                file,
                bytes,
                nodes: diagnoses.iter().map(NodeOutput::new).collect(),
            }),
            Format::Table => {
                diagnoses.iter().try_for_each(|diagnosis| {
                    output.line(&escape_line(&summary_line(diagnosis)))
                })?;
                output.line(&format!("wrote {file}, {}", format_size(bytes)))
            }
        }
    }
}

/// Collects every member's diagnostics through one node. If the cluster is unavailable, queries
/// each endpoint directly.
async fn collect_diagnostics(client: &Client) -> Vec<Diagnosis> {
    let unreachable = |node: String, error: Error| Diagnosis {
        node,
        files: Default::default(),
        error: Some(error.to_string()),
    };
    let mut diagnoses = Vec::new();
    match client.cluster().await {
        Ok(cluster) => {
            for member in cluster.members {
                let diagnosis = client.diagnose(&member.name).await;
                diagnoses.push(diagnosis.unwrap_or_else(|error| unreachable(member.name, error)));
            }
        }
        Err(_) => {
            for endpoint in client.endpoints() {
                let diagnosis = client.diagnose_at(endpoint).await;
                diagnoses.push(
                    diagnosis.unwrap_or_else(|error| unreachable(endpoint.to_string(), error)),
                );
            }
        }
    }
    diagnoses.iter_mut().for_each(omit_unfiltered_files);
    diagnoses
}

/// Removes the files in which a member of an earlier release may have quoted keys and values.
fn omit_unfiltered_files(diagnosis: &mut Diagnosis) {
    if diagnosis.error.is_none() && !diagnosis.files.contains_key(OMISSIONS_FILE) {
        diagnosis.files.retain(|name, _| DATA_FREE_FILES.contains(&name.as_str()));
        let note = "The other files are omitted, because this member's release leaves keys and \
            values in them. Upgrade it.\n";
        diagnosis.files.insert(OMISSIONS_FILE.to_owned(), note.to_owned());
    }
}

/// Formats a line such as `n1: 8 files, 1.2 MiB` or `n1: unreachable: <reason>`.
fn summary_line(diagnosis: &Diagnosis) -> String {
    match &diagnosis.error {
        Some(error) => format!("{}: unreachable: {error}", diagnosis.node),
        None => {
            let bytes = diagnosis.files.values().map(|text| text.len() as u64).sum();
            format!("{}: {} files, {}", diagnosis.node, diagnosis.files.len(), format_size(bytes))
        }
    }
}

fn write_archive(
    file: File,
    directory: &str,
    now: SystemTime,
    diagnoses: &[Diagnosis],
) -> io::Result<()> {
    let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut append_file = |name: &str, text: &str| {
        // The archive is meant to be shared, so it does not rely on the nodes to omit tokens.
        let text = redact(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        // Accessible only to the owner.
        header.set_mode(0o600);
        header.set_mtime(seconds);
        archive.append_data(&mut header, Path::new(directory).join(name), text.as_bytes())
    };
    let summary: String =
        diagnoses.iter().map(|diagnosis| summary_line(diagnosis) + "\n").collect();
    let version = env!("CARGO_PKG_VERSION");
    let time = humantime::format_rfc3339_seconds(now);
    append_file("summary.txt", &format!("collected at {time} by hearth {version}\n{summary}"))?;
    for diagnosis in diagnoses {
        for (name, text) in &diagnosis.files {
            append_file(
                &format!("{}/{}", sanitize_component(&diagnosis.node), sanitize_component(name)),
                text,
            )?;
        }
    }
    archive.into_inner()?.finish()?.flush()
}

/// Turns an untrusted name into a safe path component.
fn sanitize_component(name: &str) -> String {
    let part = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "_");
    if part.starts_with('.') { format!("_{part}") } else { part }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use hearth_client::mock_server::{MockServer, closed_endpoint, cluster_reply, json, rejection};

    use crate::commands::tests::{hearth, run};

    const N1_DIAGNOSIS: &str =
        r#"{"node":"n1","files":{"omissions.txt":"No secrets.\n","../evil":"x"},"error":null}"#;
    const N2_UNREACHABLE: &str =
        r#"{"node":"n2","files":{},"error":"not sent: b:1: connection refused"}"#;

    /// Returns the name and contents of each file in an archive, without the top-level directory.
    fn unpack(path: &str) -> Vec<(String, String)> {
        let mut archive = tar::Archive::new(GzDecoder::new(std::fs::File::open(path).unwrap()));
        let read = |entry: std::io::Result<tar::Entry<'_, _>>| {
            let mut entry = entry.unwrap();
            let path = entry.path().unwrap().into_owned();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            let (directory, name) = path.to_str().unwrap().split_once('/').unwrap();
            assert!(directory.starts_with("hearth-diagnosis-20"), "{directory}");
            (name.to_owned(), text)
        };
        archive.entries().unwrap().map(read).collect()
    }

    #[tokio::test]
    async fn archive_has_all_diagnostics_and_lists_unreachable_members() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.tar.gz");
        let file = path.to_str().unwrap();
        let cluster = cluster_reply(serde_json::json!({"members": [{}, {"state": "unreachable"}]}));
        let line = format!("diagnose --out-file {file}");
        let output = run(&line, vec![cluster, json(N1_DIAGNOSIS), json(N2_UNREACHABLE)]).await;
        output.result.unwrap();
        let nodes = "n1: 2 files, 13 B\nn2: unreachable: not sent: b:1: connection refused\n";
        let bytes = path.metadata().unwrap().len();
        assert_eq!(output.stdout, format!("{nodes}wrote {file}, {bytes} B\n"));
        assert_eq!(
            output.server.request_lines(),
            ["GET /v1/cluster", "GET /v1/diagnose?node=n1", "GET /v1/diagnose?node=n2"]
        );
        let mut files = unpack(file);
        let (name, summary) = files.remove(0);
        let (_, summary) = summary.split_once('\n').unwrap();
        assert_eq!((name.as_str(), summary), ("summary.txt", nodes));
        let expected = [("n1/_.._evil", "x"), ("n1/omissions.txt", "No secrets.\n")];
        assert_eq!(files, expected.map(|(name, text)| (name.to_owned(), text.to_owned())));

        let output = run(&line, vec![]).await;
        let expected = format!("cannot write {file}: File exists (os error 17)");
        assert_eq!((output.stdout.as_str(), output.error()), ("", expected));
    }

    #[tokio::test]
    async fn omits_the_log_and_status_of_an_earlier_release() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.tar.gz");
        let file = path.to_str().unwrap();
        let cluster = cluster_reply(serde_json::json!({"members": [{}]}));
        let files = r#"{"node":"n1","files":{"cluster.json":"","logs.ndjson":"","node.json":""}}"#;
        run(&format!("diagnose --out-file {file}"), vec![cluster, json(files)])
            .await
            .result
            .unwrap();
        let names = Vec::from_iter(unpack(file).into_iter().map(|(name, _)| name));
        assert_eq!(names, ["summary.txt", "n1/node.json", "n1/omissions.txt"]);
    }

    #[tokio::test]
    async fn queries_endpoints_directly_without_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("d.tar.gz");
        let file = path.to_str().unwrap();
        let starting = rejection(503, "no_leader");
        let (server, closed) =
            (MockServer::start(vec![starting, json(N1_DIAGNOSIS)]).await, closed_endpoint().await);
        let line = format!("diagnose --out-file {file} -o json --endpoints");
        let (text, result) = hearth(&format!("{line} {},{closed}", server.endpoint)).await;
        result.unwrap();
        let output: serde_json::Value = serde_json::from_str(&text).unwrap();
        let expected = serde_json::json!([
            {"node": "n1", "files": 2, "error": null},
            {"node": closed.to_string(), "files": 0,
                "error": format!("no endpoint is reachable: {closed} (connection refused)")},
        ]);
        assert_eq!(output["nodes"], expected);
        std::fs::remove_file(&path).unwrap();

        let (text, result) = hearth(&format!("{line} {closed}")).await;
        let expected = format!(
            "no node returned diagnostics: {closed}: unreachable: no endpoint is reachable: \
             {closed} (connection refused)"
        );
        assert_eq!((text.as_str(), result.unwrap_err().to_string()), ("", expected));
        assert!(!path.exists(), "an empty archive was left behind");
    }
}
