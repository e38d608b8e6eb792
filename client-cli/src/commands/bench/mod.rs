//! `hearth bench`: measures the throughput and latency of a cluster.
//!
//! `workload` defines the requests, `measure` sends them, and `report` presents the results. Each
//! run writes under its own key prefix, which is removed afterwards.

use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use hearth_client::client::Client;
use hearth_client::limits::VALUE_BYTES_MAX;
use hearthdb_workload::load::request::KEYS_MAX;

use crate::support::arguments::ConsistencyArgs;
use crate::support::duration;
use crate::support::failure::Failure;
use crate::support::output::Output;

mod measure;
mod report;
mod workload;

/// Subcommands of `hearth bench`.
#[derive(Debug, clap::Subcommand)]
#[command(
    after_help = "Unexpected responses count as errors and are excluded from the results. Exits \
        with code 1 if there were errors.\n\
        Example: hearth bench mixed --reads 95 --rate 5000 --duration 1m"
)]
pub enum Bench {
    /// Write keys
    Put {
        #[command(flatten)]
        load: LoadArgs,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Write multiple keys per request. Results count requests, not keys
    Batch {
        /// Number of keys per request
        #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1000))]
        operations: u16,
        #[command(flatten)]
        load: LoadArgs,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Read keys
    Get {
        #[command(flatten)]
        read_args: ConsistencyArgs,
        #[command(flatten)]
        load: LoadArgs,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Read and write keys
    Mixed {
        /// Percentage of requests that are reads
        #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(1..=99))]
        reads: u32,
        #[command(flatten)]
        read_args: ConsistencyArgs,
        #[command(flatten)]
        load: LoadArgs,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Run transactions that decrement one counter and increment another
    Txn {
        #[command(flatten)]
        load: LoadArgs,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Append to age lists
    Age {
        #[command(flatten)]
        load: LoadArgs,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Call the /cpu endpoint, which sums random numbers
    Cpu {
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Run the nodes' local program
    LocalProgram {
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Send no-op requests to measure the HTTP overhead
    Ping {
        #[command(flatten)]
        load: LoadArgs,
    },
}

/// Options for the intensity and duration of the load.
#[derive(Debug, Clone, clap::Args)]
pub struct LoadArgs {
    /// Number of concurrent connections. Each sends one request at a time
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub connections: u32,
    /// Duration of the measurement
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    pub duration: Duration,
    /// Duration of the warm-up before the measurement starts
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration::parse)]
    pub warm_up: Duration,
    /// Total requests per second across all connections. Latency is measured from each request's
    /// scheduled time, so a stall counts against every request it delays [default: unlimited]
    #[arg(
        long,
        value_name = "PER_SECOND",
        value_parser = clap::value_parser!(u32).range(1..=10_000_000)
    )]
    pub rate: Option<u32>,
    /// Number of load generator threads. One thread can keep up with several nodes
    #[arg(
        long,
        default_value_t = 1,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..=256)
    )]
    pub threads: usize,
    /// Random seed for key selection. The same seed selects the same keys [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
}

/// Options for the data set.
#[derive(Debug, Clone, clap::Args)]
pub struct DataArgs {
    /// Number of keys
    #[arg(
        long,
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(KEYS_MAX))
    )]
    pub keys: u32,
    /// Select keys from a Zipf distribution with this exponent, e.g. 0.99 [default: uniform
    /// distribution]
    #[arg(long, value_name = "EXPONENT")]
    pub zipf: Option<f64>,
    /// Size of each value, in bytes
    #[arg(
        long,
        default_value_t = 256,
        value_parser = RangedU64ValueParser::<usize>::new().range(..=VALUE_BYTES_MAX as u64)
    )]
    pub value_bytes: usize,
    /// Key prefix. The benchmark's keys are removed after the run
    #[arg(long, default_value = "bench/")]
    pub prefix: String,
}

impl Bench {
    /// Runs the benchmark and prints the report.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let (workload, load) = match self {
            Self::Put { load, data } => (workload::put(data), load),
            Self::Batch { operations, load, data } => (workload::batch(data, operations), load),
            Self::Get { read_args, load, data } => {
                (workload::get(data, read_args.consistency()), load)
            }
            Self::Mixed { reads, read_args, load, data } => {
                (workload::mixed(data, read_args.consistency(), reads), load)
            }
            Self::Txn { load, data } => (workload::txn(data), load),
            Self::Age { load, data } => (workload::age(data), load),
            Self::Cpu { load } => (workload::simple("cpu", "/cpu"), load),
            Self::LocalProgram { load } => {
                (workload::simple("local-program", "/local_program"), load)
            }
            Self::Ping { load } => (workload::simple("ping", "/livez"), load),
        };
        measure::run(workload?, load, client, output).await
    }
}

#[cfg(test)]
mod tests;
