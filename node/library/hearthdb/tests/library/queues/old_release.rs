//! An application starts on the directory and the jobs of each release that had queues.
//!
//! The fixtures have no jobs, so a node without workers first adds the rows that the release wrote. They
//! are spelled out here, because the current code must not decide what they look like.

use std::process::Command;

use super::*;
use crate::PATIENT;
use crate::roles::TOKENS;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../raft/tests/fixtures");
const ANY_PORTS: [&str; 2] = ["--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];
const RAW_ROWS: Table<Box<serde_json::value::RawValue>> = Table::new("hearth/queues/q/");

/// The key and the value of a row, and the payload and the attempt with which it must start.
type Row = (&'static str, &'static str, Option<(u64, u32)>);

/// The rows of 0.5.0, whose claims name no worker, and whose retries wait like new jobs.
const SINCE_0_5_0: &[Row] = &[
    (
        "waiting/00000000000000000001/019b0000-0000-7000-8000-000000000001",
        r#"{"payload":1}"#,
        Some((1, 1)),
    ),
    (
        "waiting/00000000000000000020/019b0000-0000-7000-8000-000000000002",
        r#"{"attempts":1,"error":"timeout","payload":2}"#,
        Some((2, 2)),
    ),
    ("running/019b0000-0000-7000-8000-000000000003", r#"{"attempts":1,"payload":3}"#, Some((3, 2))),
    (
        "failed/019b0000-0000-7000-8000-000000000004",
        r#"{"attempts":5,"error":"refused","failed_at_ms":1700000000000,"payload":4}"#,
        None,
    ),
];

/// The ID of a job with a key has version 8, and ends with the CRC-32 of the key.
const SINCE_0_6_0: &[Row] = &[
    (
        "scheduled/00000001700000000000/019b0000-0000-7000-8000-000000000005",
        r#"{"scheduled_at_ms":1700000000000,"payload":5}"#,
        Some((5, 1)),
    ),
    (
        "retrying/00000000000000000020/019b0000-0000-7000-8000-000000000006",
        r#"{"attempts":2,"crashes":1,"error":"its node crashed","payload":6}"#,
        Some((6, 3)),
    ),
    (
        "running/019b0000-0000-7000-8000-000000000007",
        r#"{"attempts":1,"worker":4711,"payload":7}"#,
        Some((7, 2)),
    ),
    (
        "waiting/00000000000000000001/019b0000-0000-8000-8000-000007f4401c",
        r#"{"key":"a/b","payload":8}"#,
        Some((8, 1)),
    ),
    ("keys/a%2Fb", r#""waiting/00000000000000000001/019b0000-0000-8000-8000-000007f4401c""#, None),
];

const SINCE_0_7_0: &[Row] = &[(
    "retrying/00000000000000000002/019b0000-0000-7000-8000-000000000009",
    r#"{"attempts":2,"crashes":2,"error":"interruption 2","payload":9}"#,
    Some((9, 3)),
)];

/// A job records the progress of its `for_each` and `delete`.
const SINCE_0_8_0: &[Row] = &[(
    "retrying/00000000000000000002/019b0000-0000-7000-8000-00000000000a",
    r#"{"attempts":1,"changes":{"build":7,"calls":[[{"list":1,"call":2,"site":3},{"done":40}],
        [{"list":4,"call":null,"site":null},{"at":{"rows":5,"after":"a","last":"z","window":["a","z"]}}]
        ]},"payload":10}"#,
    Some((10, 2)),
)];

async fn run_jobs_of(release: &str, rows: &[Row]) {
    let directory = tempfile::tempdir().unwrap();
    let archive = format!("{FIXTURES}/{release}/data.tar.gz");
    let unpacked = Command::new("tar").args(["-xzof", &archive]).current_dir(&directory).status();
    assert!(unpacked.unwrap().success());
    let config = || {
        let config = config([&PATIENT[..], &ANY_PORTS, &[TOKENS]].concat());
        config.name("n1").data_dir(&directory)
    };
    let node = App::new("hearthd", "0").start(config()).await.unwrap();
    let put_rows = |tx: &hearth::Transaction| {
        for (key, json, _) in rows {
            let value = serde_json::value::RawValue::from_string((*json).to_owned()).unwrap();
            tx.put(RAW_ROWS.key(*key), &value);
        }
    };
    write(&node.store(), put_rows).await.unwrap();
    node.shutdown().await.unwrap();

    let (app, mut attempts) = controlled_all("hearthd", &[JOBS.attempts(5)], 1);
    let node = app().start(config()).await.unwrap();
    let store = node.store();
    let mut expected = BTreeSet::from_iter(rows.iter().filter_map(|row| row.2));
    while !expected.is_empty() {
        let attempt = attempts.next().await;
        let started = (attempt.payload, attempt.job.attempt());
        assert!(expected.remove(&started), "{started:?} is not among {expected:?}");
    }
    wait_for_rows(&store, "", 1).await;
    assert_eq!(errors(&store, 1).await, ["refused"]);
    let failed = JobLocation::failed("019b0000-0000-7000-8000-000000000004".parse().unwrap());
    assert!(store.retry_job("q", failed).await.unwrap());
    attempts.expect(4, 1).await;
    wait_for_rows(&store, "", 0).await;
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn jobs_of_0_5_0_run() {
    run_jobs_of("0.5.0", SINCE_0_5_0).await;
}

#[tokio::test]
async fn jobs_of_0_6_0_run() {
    run_jobs_of("0.6.0", &[SINCE_0_5_0, SINCE_0_6_0].concat()).await;
}

#[tokio::test]
async fn jobs_of_0_7_0_run() {
    run_jobs_of("0.7.0", &[SINCE_0_5_0, SINCE_0_6_0, SINCE_0_7_0].concat()).await;
}

#[tokio::test]
async fn jobs_of_0_8_0_run() {
    run_jobs_of("0.8.0", &[SINCE_0_5_0, SINCE_0_6_0, SINCE_0_7_0, SINCE_0_8_0].concat()).await;
}
