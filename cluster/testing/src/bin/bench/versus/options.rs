//! Command-line options.

use std::fmt;
use std::path::PathBuf;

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
        default_value_if("etcd_api", "true", "put,cas,get,watch")
    )]
    pub only: Vec<Operation>,
    /// Connection counts to measure. Each connection has one request in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,64,256",
          default_value_if("etcd_api", "true", "64"),
          value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub connections: Vec<u32>,
    /// Measurement time per round, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: u64,
    /// Warm-up time before each round, in seconds.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=3600))]
    pub warmup: u64,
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
    /// Measure Hearth through its etcd API, with the same gRPC client as etcd. The defaults become
    /// `--only put,cas,get,watch --connections 64`.
    #[arg(long, conflicts_with_all = ["before", "tls"])]
    pub etcd_api: bool,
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
    let is_grpc = matches!(system, System::Grpc | System::Etcd);
    match operation {
        Operation::Empty => !is_grpc,
        Operation::Cas | Operation::Watch => is_grpc,
        _ => true,
    }
}
