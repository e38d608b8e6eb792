//! Tests of list pages and text search, on nodes within this process.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod columns;
mod defaults;
mod files;
mod list_matcher;
mod matcher;
mod replication;
mod requests;
mod text;

use std::time::Duration;

use hearth::testing::Cluster;
use hearth::{App, Code, Config, Store, Table};
use hearthdb_search::Search;
use hearthdb_testkit::http::Client;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Note {
    user: u64,
    title: String,
    #[serde(default)]
    tags: Vec<String>,
    status: Status,
    priority: Option<i64>,
    price: f64,
    due: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Status {
    #[default]
    Open,
    Done,
    Late,
}

const NOTES: Table<Note, u64> = Table::new("notes/");
const COLUMNS: &[&str] =
    &["title::lower", "tags[]", "status", "priority", "price::number", "due::time"];
const TEXT: Search<Note, u64> = Search::new(NOTES, &["title", "tags"]).columns(COLUMNS);
const USER_TEXT: Search<Note, u64, u64> =
    Search::new(NOTES, &["title", "tags"]).scoped_by("user").language("english").columns(COLUMNS);

fn note(user: u64, title: &str) -> Note {
    Note { user, title: title.to_owned(), ..Note::default() }
}

async fn put_all(store: &Store, notes: Vec<(u64, Note)>) {
    for notes in notes.chunks(1000) {
        let transaction = store.transact(async |tx| -> hearth::Result<()> {
            notes.iter().for_each(|(id, note)| _ = tx.put(NOTES.key(id), note));
            Ok(())
        });
        transaction.await.unwrap();
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: hearth::Result<T>, code: Code, text: &str) {
    let error = result.unwrap_err();
    assert!(error.code() == code && error.to_string().contains(text), "{error}");
}

/// Stands for `App::search`.
fn declare<T: Serialize + DeserializeOwned, S: DeserializeOwned + 'static>(
    app: App,
    search: Search<T, u64, S>,
) -> App {
    hearth::unstable::with_search(app.table(search.table()), search.declaration())
}

fn app() -> App {
    declare(declare(App::new("test", "0"), TEXT), USER_TEXT)
}

/// Keeps a busy machine from failing requests or changing the leader.
fn config() -> Config {
    Config::new()
        .set("request_timeout", "50s")
        .set("raft_election_timeout_min", "3s")
        .set("raft_election_timeout_max", "4s")
        .set("storage_stall_timeout", "50s")
}

async fn start(nodes: usize) -> Cluster {
    Cluster::start_with(nodes, app, config()).await.unwrap()
}

fn api(cluster: &Cluster, node: usize) -> Client {
    Client::new(cluster.api_url(node).strip_prefix("http://").unwrap().parse().unwrap()).patient()
}

async fn names(store: &Store, text: &str) -> hearth::Result<Vec<u64>> {
    Ok(TEXT.find(store, text).await?.iter().map(|hit| hit.name).collect())
}

/// Runs the CLI, and returns its output.
async fn run_cli(cluster: &Cluster, arguments: &str) -> String {
    let program = hearthdb_testkit::binary::hearth_in_target(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut command = tokio::process::Command::new(program);
    command.args(["--endpoints", &cluster.api_url(0)]).args(arguments.split(' '));
    // A revert leaves a file.
    let directory = tempfile::tempdir().unwrap();
    command.current_dir(&directory);
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn wait_until(description: &str, mut check: impl AsyncFnMut() -> bool) {
    let check = async || check().await.ok_or("not yet");
    hearthdb_testkit::wait::until(TIMEOUT, description, check).await.unwrap();
}
