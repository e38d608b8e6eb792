//! An application starts on the directory and the jobs of release 0.5.0, the first with queues.

use std::process::Command;

use super::*;
use crate::PATIENT;
use crate::roles::TOKENS;

const ARCHIVE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../raft/tests/fixtures/0.5.0/data.tar.gz");
const ANY_PORTS: [&str; 2] = ["--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];

#[tokio::test]
async fn waiting_and_running_jobs_of_0_5_0_run() {
    const RAW_ROWS: Table<serde_json::Value> = Table::new("hearth/queues/q/");
    let directory = tempfile::tempdir().unwrap();
    let unpacked = Command::new("tar").args(["-xzof", ARCHIVE]).current_dir(&directory).status();
    assert!(unpacked.unwrap().success());
    let (app, mut attempts) = controlled_all("hearthd", &[JOBS], 1);
    let config = config([&PATIENT[..], &ANY_PORTS, &[TOKENS]].concat());
    let node = app().start(config.name("n1").data_dir(&directory)).await.unwrap();
    let store = node.store();

    // The fixture has no jobs. These are the rows of that release, whose claims name no worker.
    let running = serde_json::json!({ "attempts": 1, "payload": 1 });
    let waiting = serde_json::json!({ "payload": 2 });
    let rows = write(&store, |tx| {
        tx.put(RAW_ROWS.key(format!("running/{}", Id::new())), &running);
        tx.put(RAW_ROWS.key(format!("waiting/{:020}/{}", 1, Id::new())), &waiting);
    });
    rows.await.unwrap();
    let mut started = BTreeSet::new();
    for _ in 0..2 {
        let attempt = attempts.next().await;
        started.insert((attempt.payload, attempt.job.attempt()));
    }
    assert_eq!(started, [(1, 2), (2, 1)].into());
    wait_for_rows(&store, "", 0).await;
    node.shutdown().await.unwrap();
}
