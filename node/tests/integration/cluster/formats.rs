//! This build must read the data directory and the backup of every release, and respond as that
//! release did. `.ci/write-fixtures` writes the fixtures and describes them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Node, Options, binary};
use serde_json::{Value, json};

use crate::fixture::next_event;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../raft/tests/fixtures");

/// Returns the fixture directory of each release.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(FIXTURES).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let releases: Vec<_> = paths.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty(), "{FIXTURES} has no releases");
    releases
}

fn prepare_node() -> Cluster {
    // The history in the fixtures is older than the default retention.
    let flags = ["--history-retention=30000d", "--request-timeout=50s"];
    let flags = flags.into_iter().chain(STABLE_LEADER_FLAGS);
    let options = Options { authentication: true, ..Options::new(1).flags(flags) };
    Cluster::prepare(options).unwrap()
}

/// Starts a node on the data directory of `release`, and so at its feature level.
pub(super) async fn start_release(release: &str) -> Cluster {
    let mut cluster = prepare_node();
    unpack(&Path::new(FIXTURES).join(release), &cluster.node(0).data_dir);
    cluster.restart(0).await.unwrap();
    cluster
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn unpack(release: &Path, data_dir: &Path) {
    fs::create_dir_all(data_dir).unwrap();
    let archive = release.join("data.tar.gz");
    run(Command::new("tar").arg("-xzof").arg(archive).current_dir(data_dir));
}

/// Returns whether `actual` has the contents of `recorded`. An object may have gained fields.
fn contains(actual: &Value, recorded: &Value) -> bool {
    match (actual, recorded) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(name, field)| match name.as_str() {
                // The remaining time depends on today's date.
                "expires_in_ms" => actual[name].is_null() == field.is_null(),
                _ => contains(&actual[name], field),
            })
        }
        (Value::Array(actual), Value::Array(recorded)) => {
            let mut pairs = actual.iter().zip(recorded);
            actual.len() == recorded.len() && pairs.all(|(actual, item)| contains(actual, item))
        }
        _ => actual == recorded,
    }
}

/// Repeats the requests that are recorded in the file at `path`, and compares the responses.
async fn assert_recorded_responses(node: &Node, path: &Path) {
    let client = Client::new(node.http).patient();
    for (number, line) in (1..).zip(fs::read_to_string(path).unwrap().lines()) {
        let record: Value = serde_json::from_str(line).unwrap();
        let compare = |actual: Value, recorded: &Value| {
            let (path, name) = (path.display(), &node.name);
            assert!(
                contains(&actual, recorded),
                "{path}:{number} on {name}\nrecorded {recorded}\nactual   {actual}"
            );
        };
        if let Some(watch) = record["watch"].as_str() {
            let mut stream = node.client.open_event_stream(watch, &[]).await.unwrap();
            for recorded in record["events"].as_array().unwrap() {
                let event = next_event(&mut stream).await;
                compare(json!({ "kind": event.kind, "data": event.data }), recorded);
            }
            continue;
        }
        let text = |field: &str| record[field].as_str().unwrap();

        let headers: Vec<_> = (record["headers"].as_object().unwrap().iter())
            .map(|(name, value)| (name.as_str(), value.as_str().unwrap()))
            .collect();
        let client = client.with_token(Some(text("token")));
        let reply = client.send(text("request"), &headers, text("body")).await;
        compare(
            json!([reply.status, reply.json().unwrap()]),
            &json!([record["status"], record["response"]]),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opens_the_data_directory_of_every_release() {
    for release in releases() {
        let mut cluster = prepare_node();
        let responses = release.join("data.jsonl");
        unpack(&release, &cluster.node(0).data_dir);
        cluster.restart(0).await.unwrap();
        assert_recorded_responses(cluster.node(0), &responses).await;
        let status = cluster.node(0).client.get("v1/cluster").await.unwrap().json().unwrap();
        let stored_level = identity_level(&cluster.node(0).data_dir).as_u64().unwrap();
        assert_eq!(status["level"], stored_level.max(11), "{release:?}");

        // The log does not start at the beginning, so a new member needs a snapshot, which consists
        // of the release's files.
        let joined = cluster.add_node("n2", &["--cluster-role=learner"]).unwrap();
        cluster.restart(joined).await.unwrap();
        assert_recorded_responses(cluster.node(joined), &responses).await;
        cluster.retire(joined).unwrap();

        // The shutdown adds a checkpoint of this build to those files.
        assert!(cluster.terminate(0).await.unwrap().success());
        cluster.restart(0).await.unwrap();
        assert_recorded_responses(cluster.node(0), &responses).await;
    }
}

/// Checks and removes what the recorded responses to a restored backup do not show.
async fn end_sessions_and_pause(node: &Node) {
    let client = node.client.patient();
    client.assert_value("base/session", "attached").await;
    client.assert_value("hearth/queues/paused", r#""restore""#).await;
    client.send_ok("DELETE /v1/kv/hearth/queues/paused", "").await;
    // The key's session and an empty lease. The session that only waited for a lock has ended.
    let sessions = client.send_ok("GET /v1/sessions", "").await;
    let sessions = sessions["items"].as_array().unwrap();
    assert!((1..=2).contains(&sessions.len()), "{sessions:?}");
    for session in sessions {
        client.send_ok(&format!("DELETE /v1/sessions/{}", session["session"]), "").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_the_backup_of_every_release() {
    for release in releases() {
        let mut cluster = prepare_node();
        run(Command::new(binary::hearthd().unwrap())
            .args(["restore", "--keep-tokens", "--trust-clock", "--name=n1", "--data-dir"])
            .args([&cluster.node(0).data_dir, &release.join("backup")]));
        cluster.restart(0).await.unwrap();
        end_sessions_and_pause(cluster.node(0)).await;
        assert_recorded_responses(cluster.node(0), &release.join("backup.jsonl")).await;
        let status = cluster.node(0).client.get("v1/cluster").await.unwrap().json().unwrap();
        assert_eq!(status["level"], status["members"][0]["level_max"], "{release:?}");
    }
}

/// Returns the format lines of a backup and of a data directory, which has the feature level.
fn format_numbers(backup: &[u8], data_dir: &Path) -> (String, Value) {
    let line = backup.split(|byte| *byte == b'\n').next().unwrap();
    (line.escape_ascii().to_string(), identity_level(data_dir))
}

fn identity_level(data_dir: &Path) -> Value {
    let identity = fs::read(data_dir.join("identity.json")).unwrap();
    serde_json::from_slice::<Value>(&identity).unwrap()["format"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn current_version_and_formats_have_fixtures() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(
        version.contains('-') || Path::new(FIXTURES).join(version).is_dir(),
        "release {version} has no fixtures. Run .ci/write-fixtures {version}"
    );
    let mut cluster = prepare_node();
    cluster.restart(0).await.unwrap();
    let node = cluster.node(0);
    let backup = node.client.get("v1/backup").await.unwrap();
    let current = format_numbers(&backup.body, &node.data_dir);
    let fixtures = releases().into_iter().map(|release| {
        let data_dir = cluster.directory().join(release.file_name().unwrap());
        unpack(&release, &data_dir);
        format_numbers(&fs::read(release.join("backup")).unwrap(), &data_dir)
    });
    let (backups, data_dirs): (Vec<_>, Vec<_>) = fixtures.unzip();
    let is_covered = backups.contains(&current.0) && data_dirs.contains(&current.1);
    assert!(is_covered, "no fixture has the formats {current:?}. Run .ci/write-fixtures next");
}
