//! Restart time and memory with many small keys, next to an earlier build.
//!
//! The killed follower has a checkpoint of all keys, so both builds have no log to replay.

use std::time::Duration;

use anyhow::{Context, Result};
use hearthdb_testkit::binary;

use super::{Arguments, FILL_CONNECTIONS, compare, measure_restarts};
use crate::requests::{self, BATCH_PUTS};
use crate::versus::client::Api;
use crate::versus::target::{System, TargetCluster};

const VALUE_BYTES: usize = 256;
const CHECKPOINT_FLAG: &str = "--storage-checkpoint-interval=10s";
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(arguments: &Arguments) -> Result<()> {
    println!("\n{} keys with 256-byte values", arguments.keys);
    let mut systems = vec![(System::Hearth, binary::hearthd()?)];
    systems.extend(arguments.before.as_deref().map(|before| (System::Baseline, before)));
    let options = arguments.servers.options(3, &[CHECKPOINT_FLAG]);
    let quantities = ["restart after kill -9, s", "anonymous memory after restart, MiB"];
    compare(&systems, Api::Http, options, arguments.rounds, quantities, async |target, _| {
        measure(arguments.keys, target).await
    })
    .await
}

async fn measure(keys: u32, target: &mut TargetCluster) -> Result<[f64; 2]> {
    let batch = requests::put_batch(VALUE_BYTES);
    let writers = requests::connect(&target.addresses().await?, FILL_CONNECTIONS, &batch).await?;
    requests::send_each(writers, 0..keys / u32::try_from(BATCH_PUTS)?).await?;
    let cluster = target.hearth().context("the system is not Hearth")?;
    cluster.wait_checkpointed(CHECKPOINT_TIMEOUT).await?;
    let follower = (target.leader().await? + 1) % 3;
    Ok(measure_restarts(target, follower).await?.into())
}
