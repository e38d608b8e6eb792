//! A sample of the sweep over failing system calls, whose cases `chaos fault-sweep` runs in full, and
//! the sweep over the parts of a value file.

use std::fs;

use clap::ValueEnum;
use futures_util::StreamExt;
use hearthdb_testkit::fault_sweep::{Outcome, Stage, Sweep};
use hearthdb_testkit::seed;
use rand::seq::IteratorRandom;

use crate::damaged_history::EvictedHistory;

/// In the first two, 0.2.0 lost data. In the second, sled opened the base itself. The third leaves
/// a vote without the first entry.
const KNOWN_CASES: [&str; 3] = [
    "Collection: ENOSPC once at write ./#/state/manifest.new by collection, call 1",
    "Restart: EIO once at read ./#/state/base-#.new/db by background, call 4",
    "Bootstrap: EIO once at write ./#/log/#.wal by raft-log, call 2",
];
const CASES_PER_STAGE: usize = 1;
const JOBS: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_file_system_calls_lose_no_write() {
    let stages = Stage::value_variants();
    let sweep = Sweep::record(stages, JOBS).await.unwrap();
    let mut random = seed::rng(0);
    let find = |known| {
        let mut cases = sweep.cases().iter();
        cases.find(|case| case.to_string() == known).expect(known)
    };
    let mut cases = Vec::from(KNOWN_CASES.map(find));
    for stage in stages {
        let of_stage = sweep.cases().iter().filter(|case| case.stage == *stage);
        cases.extend(of_stage.sample(&mut random, CASES_PER_STAGE));
    }
    let results: Vec<_> = sweep.run(cases, JOBS).collect().await;
    let mut injected = 0;
    for (case, result) in &results {
        match result {
            Ok(outcome) => injected += usize::from(*outcome != Outcome::NotReached),
            Err(error) => panic!("{case}\n{error:#}"),
        }
    }
    assert!(injected >= results.len() / 4, "{results:?}");
}

/// Flips a bit of the first occurrence of `text`.
fn flip(mut bytes: Vec<u8>, text: &str) -> Vec<u8> {
    let offset = bytes.windows(text.len()).position(|window| window == text.as_bytes()).unwrap();
    bytes[offset] ^= 1;
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_to_any_part_of_an_evicted_file_loses_no_revision() {
    /// Returns the damaged contents of a file, or `None` to remove it.
    type Damage = fn(Vec<u8>) -> Option<Vec<u8>>;
    let parts: [(&str, Damage); 9] = [
        ("header", |bytes| Some(flip(bytes, "HEARTHV"))),
        ("first change", |bytes| Some(flip(bytes, "users/ann"))),
        ("value", |bytes| Some(flip(bytes, "<ann>"))),
        ("deletion", |bytes| Some(flip(bytes, "users/gone"))),
        ("last change", |bytes| Some(flip(bytes, "users/last"))),
        // The second occurrence of the deleted key is in the index.
        ("index", |bytes| Some(flip(flip(flip(bytes, "users/gone"), "users/gone"), "tsers/gone"))),
        ("changes and index", |bytes| Some(vec![0; bytes.len()])),
        ("second half", |bytes| Some(bytes[..bytes.len() / 2].to_vec())),
        ("whole file", |_| None),
    ];
    let mut history = EvictedHistory::start().await;
    for (part, damage) in parts {
        let follower = (history.cluster.leader().await.unwrap() + 1) % 3;
        let file = history.file(follower);
        println!("damaging the {part} of {}", file.display());
        let client = history.cluster.client(follower);
        let repairs = client.metric("hearth_storage_repairs_total").await.unwrap();
        match damage(fs::read(&file).unwrap()) {
            Some(bytes) => fs::write(&file, bytes).unwrap(),
            None => fs::remove_file(&file).unwrap(),
        }
        history.make_leader(follower).await;
        history.count_failed_reads(follower).await;
        history.wait_repaired(follower, repairs, &file).await;
        for node in 0..3 {
            history.assert_intact(node).await;
        }
    }
}
