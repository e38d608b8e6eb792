//! Command-line options.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::requests::Operation;
use crate::setup::ServerArguments;

/// Compare throughput, latency and CPU cost with etcd or another Hearth build, on three nodes each.
#[derive(clap::Args)]
pub struct Arguments {
    /// Operations to measure, in order.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "put,get,get-local,empty",
        conflicts_with = "etcd_api"
    )]
    pub only: Vec<Operation>,
    /// Connection counts to measure. Each connection has one request in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,64,256", conflicts_with = "etcd_api",
          value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub connections: Vec<u32>,
    /// Measurement time per round, in seconds.
    #[arg(long, default_value = "5", default_value_if("etcd_api", "true", "3"),
          value_parser = parse_seconds)]
    pub seconds: Duration,
    /// Warm-up time before each round, in seconds.
    #[arg(long, default_value = "1", default_value_if("etcd_api", "true", "0.1"),
          value_parser = parse_seconds)]
    pub warmup: Duration,
    /// Number of rounds per operation and connection count. The table shows medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Number of keys, all written before the first round.
    #[arg(
        long,
        default_value_t = 100_000,
        value_parser = clap::value_parser!(u32).range(1..=99_999_999)
    )]
    pub keys: u32,
    /// Run the workloads of etcd's users, with the same gRPC client for both systems. The defaults
    /// become `--seconds 3 --warmup 0.1`.
    #[arg(long, conflicts_with_all = ["keys", "tls"])]
    pub etcd_api: bool,
    /// Run only these workloads. A name that ends in `*` is a prefix.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "etcd_api")]
    pub workloads: Vec<String>,
    /// Also send the small puts and gets to a server that does nothing, to show the client's limit.
    #[arg(long, requires = "etcd_api")]
    pub no_op: bool,
    /// Write a chart of the rates relative to etcd's.
    #[arg(long, value_name = "PATH", requires = "etcd_api", conflicts_with = "skip_etcd")]
    pub svg: Option<PathBuf>,
    /// Do not measure etcd.
    #[arg(long)]
    pub skip_etcd: bool,
    /// Baseline hearthd executable, measured in alternation with the current one.
    #[arg(long, value_name = "PATH")]
    pub before: Option<PathBuf>,
    /// Also measure Hearth with peer TLS and with client TLS.
    #[arg(long)]
    pub tls: bool,
    /// etcd executable, as a path or a name on PATH.
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    pub etcd: PathBuf,
    #[command(flatten)]
    pub servers: ServerArguments,
}

fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    let seconds = text.parse()?;
    anyhow::ensure!((0.0..=3600.0).contains(&seconds), "must be between 0 and 3600");
    Ok(Duration::from_secs_f64(seconds))
}

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    /// This workspace's server.
    Hearth,
    /// This workspace's server, through its etcd API.
    Grpc,
    /// An earlier build of Hearth.
    Baseline,
    /// This workspace's server with peer TLS.
    PeerTls,
    /// This workspace's server with client TLS.
    Https,
    /// etcd, the reference system.
    Etcd,
}

impl fmt::Display for System {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Hearth | Self::Grpc => "hearth",
            Self::Baseline => "before",
            Self::PeerTls => "peer-tls",
            Self::Https => "https",
            Self::Etcd => "etcd",
        })
    }
}

/// Returns whether `system` supports `operation`.
pub fn is_supported_by(operation: Operation, system: System) -> bool {
    operation != Operation::Empty || system != System::Etcd
}
