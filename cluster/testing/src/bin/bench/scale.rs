//! `bench scale`: measures memory usage and the impact of checkpoints on reads in a cluster with a
//! million keys.
//!
//! Three nodes are loaded over HTTP. Each round overwrites a quarter of the keys, reads from all
//! nodes until the resulting checkpoint has been written, and compares the reads during the
//! checkpoint with those before it.
//!
//! Known limitation: the three nodes and the load generator share this machine's CPUs, so three
//! concurrent checkpoints slow reads down more than they would on separate machines.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_testing::Cluster;
use hearth_testing::checkpoints::CheckpointMonitor;
use hearth_testing::load::{Load, Window};
use hearth_workload::load::request::PreparedRequester;
use hearth_workload::load::{Recorder, Requester};

use crate::output::{self, mib};
use crate::requests::{self, KEY_BYTES, Operation};
use crate::setup::{self, ServerArguments};

/// Number of connections used to load data.
const FILL_CONNECTIONS: usize = 192;
/// Number of reader connections per kind of read.
const READ_CONNECTIONS: usize = 8;
/// Interval between checkpoints. Waiting for the previous checkpoint takes half of it, and the
/// other half is left for the overwrites and the baseline reads.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(40);
/// Maximum time for a checkpoint to start and complete.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(90);

/// Measure memory and read latency during checkpoints with many keys.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of keys.
    #[arg(
        long,
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u32).range(1000..=99_999_999)
    )]
    keys: u32,
    /// Value size in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Number of checkpoints during which to measure reads.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Pause between reads on each connection, in milliseconds. 0 reads as fast as possible.
    #[arg(long, default_value_t = 2)]
    pause_ms: u64,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let interval = format!(
        "--storage-checkpoint-interval={}s",
        CHECKPOINT_INTERVAL.as_secs()
    );
    let cluster = arguments.servers.start(3, &[&interval]).await?;
    setup::print_machine()?;

    let nodes = setup::client_addresses(&cluster);
    let clients = cluster.clients();
    let checkpoints = CheckpointMonitor::start(&clients);
    let started = Instant::now();
    requests::put_keys(
        &nodes,
        FILL_CONNECTIONS,
        0..arguments.keys,
        arguments.value_bytes,
    )
    .await?;
    let seconds = started.elapsed().as_secs_f64();
    let data_bytes = u64::from(arguments.keys) * (KEY_BYTES + arguments.value_bytes as u64);
    let keys_per_second = f64::from(arguments.keys) / seconds;
    println!(
        "\n{} keys, {:.0} MiB, written in {seconds:.1} s, {keys_per_second:.0} /s",
        arguments.keys,
        mib(data_bytes)
    );

    print_memory(&cluster, "after loading", data_bytes)?;
    checkpoints.wait_checkpointed(CHECKPOINT_TIMEOUT).await?;
    print_memory(&cluster, "after the checkpoint", data_bytes)?;

    measure_reads(&arguments, &nodes, &checkpoints).await
}

/// Measures reads before and during checkpoints.
async fn measure_reads(
    arguments: &Arguments,
    nodes: &[SocketAddr],
    checkpoints: &CheckpointMonitor,
) -> Result<()> {
    let kinds = [Operation::Get, Operation::GetLocal];
    // For each kind of read, one window without and one with a checkpoint.
    let mut windows = [(); 2].map(|()| [Window::default(), Window::default()]);
    let mut checkpoint_seconds = Vec::new();
    for _ in 0..arguments.rounds {
        checkpoints.wait_checkpointed(CHECKPOINT_TIMEOUT).await?;
        requests::put_keys(
            nodes,
            FILL_CONNECTIONS,
            0..arguments.keys / 4,
            arguments.value_bytes,
        )
        .await?;
        let started = Instant::now();
        let mut read_loads = Vec::new();
        for operation in kinds {
            let clients =
                requests::connect(nodes, READ_CONNECTIONS, operation, arguments.value_bytes)
                    .await?;
            let pause = Duration::from_millis(arguments.pause_ms);
            let readers = clients.into_iter().map(|client| SamplingReader {
                client,
                pause,
                samples: Vec::new(),
            });
            read_loads.push(Load::start(readers.collect(), arguments.keys));
        }
        checkpoints.wait_checkpointed(CHECKPOINT_TIMEOUT).await?;
        // Give the monitor time to observe the last checkpoint.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let completed_spans: Vec<_> = checkpoints
            .completed()
            .into_iter()
            .filter(|span| span.end > started)
            .collect();
        let begin = completed_spans
            .iter()
            .map(|span| span.start)
            .min()
            .context("no checkpoint was observed")?;
        let end = completed_spans
            .iter()
            .map(|span| span.end)
            .max()
            .context("no checkpoint was observed")?;
        checkpoint_seconds.extend(
            completed_spans
                .iter()
                .map(|span| (span.end - span.start).as_secs_f64()),
        );
        for (reads, pair) in read_loads.iter_mut().zip(&mut windows) {
            let samples: Vec<_> = reads
                .stop()
                .await?
                .into_iter()
                .flat_map(|reader| reader.samples)
                .collect();
            // Skip the first second, which is still affected by the overwrites.
            let baseline_start = started + Duration::from_secs(1);
            ensure!(
                begin > baseline_start,
                "the checkpoint started before baseline reads could be measured"
            );
            pair[0].add(&window_from_samples(&samples, baseline_start..begin));
            pair[1].add(&window_from_samples(&samples, begin..end));
        }
    }
    let mut table = output::table(
        2,
        [
            "", "", "reads/s", "p50 ms", "p99 ms", "p99.9 ms", "seconds", "errors",
        ],
    );
    for (operation, [without, with]) in kinds.iter().zip(&windows) {
        for (label, window) in [("no checkpoint", without), ("checkpoint", with)] {
            let mut row = vec![
                operation.to_string(),
                label.to_owned(),
                format!("{:.0}", window.rate()),
            ];
            row.extend(
                [0.5, 0.99, 0.999].map(|quantile| format!("{:.3}", window.quantile_ms(quantile))),
            );
            row.extend([
                format!("{:.1}", window.elapsed.as_secs_f64()),
                window.results.failures().to_string(),
            ]);
            table.add_row(row);
        }
        let ratio = format!("{:.2}", with.quantile_ms(0.99) / without.quantile_ms(0.99));
        table.add_row([
            operation.to_string(),
            "ratio".to_owned(),
            String::new(),
            String::new(),
            ratio,
        ]);
    }
    println!(
        "\n\
         reads, {READ_CONNECTIONS} connections of each kind; target: p99 ratio at most 2.00\n\
         {table}"
    );
    checkpoint_seconds.sort_by(f64::total_cmp);
    let longest = checkpoint_seconds.last().copied().unwrap_or(f64::NAN);
    println!(
        "{} checkpoints, the longest {longest:.1} s",
        checkpoint_seconds.len()
    );
    Ok(())
}

fn print_memory(cluster: &Cluster, when: &str, data_bytes: u64) -> Result<()> {
    let mut table = output::table(1, ["node", "MiB", "x data", "peak MiB", "x data"]);
    for node in cluster.nodes() {
        let process = node.process()?;
        let (current, peak) = (process.resident_bytes()?, process.resident_peak_bytes()?);
        let mut row = vec![node.name.clone()];
        for bytes in [current, peak] {
            row.extend([
                format!("{:.0}", mib(bytes)),
                format!("{:.2}", bytes as f64 / data_bytes as f64),
            ]);
        }
        table.add_row(row);
    }
    println!("\nresident memory {when}; target: at most 2.50 times the data size\n{table}");
    Ok(())
}

/// Completion time of a read, and its latency or error.
type Sample = (Instant, Result<Duration, String>);

/// Keeps every sample, because the start of a checkpoint is only known after it has ended.
struct SamplingReader {
    client: PreparedRequester,
    pause: Duration,
    samples: Vec<Sample>,
}

impl Requester for SamplingReader {
    async fn ready(&mut self, _: Instant) -> Option<Instant> {
        if !self.pause.is_zero() {
            tokio::time::sleep(self.pause).await;
        }
        Some(Instant::now())
    }

    async fn send_request(&mut self, operation: usize, key: u32) -> Result<(), String> {
        let start = Instant::now();
        let result = self.client.send_request(operation, key).await;
        self.samples
            .push((Instant::now(), result.clone().map(|()| start.elapsed())));
        result
    }
}

fn window_from_samples(samples: &[Sample], interval: Range<Instant>) -> Window {
    let recorder = Recorder::new(1);
    for (_, result) in samples
        .iter()
        .filter(|(completed, _)| interval.contains(completed))
    {
        match result {
            Ok(latency) => recorder.record_success(0, *latency, false),
            Err(reason) => recorder.record_failure(reason),
        }
    }
    Window {
        elapsed: interval.end - interval.start,
        results: recorder.take(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_contains_reads_completed_within_it() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut samples: Vec<Sample> = (0..10).map(|n| (start + ms(n), Ok(ms(n)))).collect();
        samples.extend([3, 7].map(|n| (start + ms(n), Err("rejected".to_owned()))));
        let window = window_from_samples(&samples, start + ms(2)..start + ms(5));
        assert_eq!(
            (
                window.results.successes(),
                window.results.failures(),
                window.elapsed
            ),
            (3, 1, ms(3))
        );
        assert_eq!(
            [0.0, 0.5, 1.0].map(|q| window.quantile_ms(q).round()),
            [2.0, 3.0, 4.0]
        );
    }
}
