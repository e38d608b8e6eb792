//! A sample of the fault sweep. `chaos fault-sweep` runs all cases.

use clap::ValueEnum;
use futures_util::StreamExt;
use hearthdb_testkit::fault_sweep::{Outcome, Stage, Sweep};
use hearthdb_testkit::seed;
use rand::seq::IteratorRandom;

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
