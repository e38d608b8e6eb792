//! Disk usage of one node while the same keys are overwritten as fast as possible.
//!
//! The history is limited to the size of the live data, so that a short run reaches a steady state.
//! Each row shows the sample with the highest ratio since the previous row.

use std::time::Duration;

use anyhow::Result;
use hearth_testing::data_files::disk_bytes;
use hearth_testing::load::Load;

use super::{Arguments, FILL_CONNECTIONS};
use crate::output::{self, median, mib};
use crate::requests;

const VALUE_BYTES: usize = 4096;
const KEYS_PER_MIB: u32 = 256;
const ROWS: u64 = 10;
const SAMPLES_PER_SECOND: u32 = 4;

pub(super) async fn run(arguments: &Arguments) -> Result<()> {
    let data_mib = arguments.data_mib / 4;
    println!("\n{data_mib} MiB of 4 KiB values on one node, overwritten continuously");
    let history_flag = format!("--history-bytes-max={data_mib}MiB");
    let cluster = arguments.servers.start(1, &[&history_flag]).await?;
    let (node, keys) = (cluster.node(0), data_mib * KEYS_PER_MIB);
    let (nodes, put) = ([node.http], requests::put(VALUE_BYTES));
    let connect = || requests::connect(&nodes, FILL_CONNECTIONS, &put);
    requests::send_each(connect().await?, 0..keys).await?;
    let mut writes = Load::start(connect().await?, keys);

    let header = ["puts/s", "live MiB", "history MiB", "state MiB", "log MiB", "ratio"];
    let (mut table, mut ratios) = (output::table(0, header), Vec::new());
    for _ in 0..ROWS {
        let (mut peak_ratio, mut peak_mib) = (0.0, [0.0; 4]);
        for _ in 0..arguments.seconds * u64::from(SAMPLES_PER_SECOND) / ROWS {
            tokio::time::sleep(Duration::from_secs(1) / SAMPLES_PER_SECOND).await;
            let live = mib(node.client.metric("hearth_store_bytes").await?);
            let history = mib(node.client.metric("hearth_history_bytes").await?);
            let state = mib(disk_bytes(&node.data_dir.join("state"))?);
            let log = mib(disk_bytes(&node.data_dir.join("log"))?);
            let ratio = state / (live + history);
            ratios.push(ratio);
            if ratio > peak_ratio {
                (peak_ratio, peak_mib) = (ratio, [live, history, state, log]);
            }
        }
        let rate = writes.take_window().ensure_no_errors()?.rate();
        let columns = [rate].into_iter().chain(peak_mib).map(|value| format!("{value:.0}"));
        table.add_row(columns.chain([format!("{peak_ratio:.2}")]));
    }
    let peak_ratio = ratios.iter().copied().fold(0.0, f64::max);
    println!(
        "{table}\nstate/ relative to live data plus history: median {:.2}, peak {peak_ratio:.2}",
        median(ratios)
    );
    Ok(())
}
