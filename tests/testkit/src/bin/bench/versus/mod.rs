//! `bench versus`: compares three-node clusters of Hearth, of an earlier build and of etcd, on this
//! machine's loopback interface and disk.
//!
//! ```text
//! bench versus --rounds 5 --svg docs/images/benchmark.svg
//! bench versus --skip-etcd --workloads 'get-64,pods-list*' --rounds 1 --seconds 20
//! bench versus --skip-etcd --before old/hearthd --seconds 0.5
//! tests/testkit/limits --round-trip-ms 40 bench versus --workloads put-256B-64 --rate 200
//! bench versus --http --workloads put-64,get-64 -- --log-level warn
//! ```
//!
//! All systems run the same [`workloads`] with the same client, and sync every write on a majority.
//! Each round starts new clusters, so that rounds are independent and disk use is bounded. Within a
//! round, the systems take turns at each workload, so that background activity on the machine
//! affects them equally. The tables show medians over the rounds.
//!
//! The client shares the CPUs with the servers, so it is kept cheap: it uses one thread, and no HTTP
//! or gRPC library above the connection. It decodes every response in full, as any real client
//! must. The tables show its cost next to that of the servers.
//!
//! Known limitations:
//! - The single client thread can be the bottleneck.
//! - Work that a server defers until after the measurement is not counted.
//! - Work that happens once in many thousands of writes, such as a checkpoint, occurs in only some
//!   rounds at low throughput, so the median hides it, but in every round at high throughput.

mod channel;
pub mod client;
mod report;
mod store;
pub mod target;
pub mod workloads;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use hearthdb_testkit::binary;

use self::client::Api;
use self::report::{Report, describe};
use self::store::Store;
use self::target::{System, TargetCluster};
use crate::setup::{self, ServerArguments, parse_seconds};

/// Maximum total CPU usage of idle servers: enough for heartbeats, but not for a checkpoint.
const IDLE_CORES_MAX: f64 = 0.15;
const IDLE_WINDOW: Duration = Duration::from_millis(500);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Compare throughput, latency and CPU cost with etcd or another Hearth build, on three nodes each.
#[derive(clap::Args)]
pub struct Arguments {
    /// Run puts and gets on 100,000 keys through Hearth's HTTP API, instead of the workloads of the
    /// etcd API. etcd still gets them through gRPC.
    #[arg(long)]
    http: bool,
    /// Run only these workloads. A name that ends in `*` is a prefix.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    workloads: Vec<String>,
    /// Measurement time per workload and round, in seconds.
    #[arg(long, default_value = "5", value_parser = parse_seconds)]
    seconds: Duration,
    /// Warm-up time before each measurement, in seconds.
    #[arg(long, default_value = "1", value_parser = parse_seconds)]
    warmup: Duration,
    /// Start this many operations per second in total, instead of as many as possible. Latency is
    /// measured from the scheduled start, to avoid coordinated omission.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Number of clients, instead of each workload's own.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    clients: Option<u16>,
    /// Send the measured operations to one member only.
    #[arg(long, value_enum)]
    through: Option<Role>,
    /// Number of rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Write a chart of the rates relative to etcd's.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["http", "skip_etcd"])]
    svg: Option<PathBuf>,
    /// Do not measure etcd.
    #[arg(long)]
    skip_etcd: bool,
    /// Baseline hearthd executable, measured in alternation with the current one.
    #[arg(long, value_name = "PATH")]
    before: Option<PathBuf>,
    /// etcd executable, as a path or a name on PATH.
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    etcd: PathBuf,
    #[command(flatten)]
    servers: ServerArguments,
}

/// The discriminant is an index into [`TargetCluster::addresses`].
#[derive(Clone, Copy, clap::ValueEnum)]
enum Role {
    Leader,
    Follower,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    setup::print_machine()?;
    let api = if arguments.http { Api::Http } else { Api::Grpc };
    let workloads = workloads::select(api, &arguments.workloads)?;
    let mut report = Report { workloads: workloads.clone(), ..Report::default() };
    let mut failures = 0;
    for round in 1..=arguments.rounds {
        let directory = tempfile::TempDir::with_prefix("hearth-versus-")?;
        let mut stores = start(&arguments, api, directory.path()).await?;
        for Store { cluster, .. } in &stores {
            report.versions.insert(cluster.system, cluster.version.replace(" Version:", ""));
        }
        if round % 2 == 0 {
            stores.reverse();
        }
        for &workload in &workloads {
            try_join_all(stores.iter_mut().map(|store| store.prepare(workload.action))).await?;
            for store in &stores {
                wait_idle(&stores).await;
                let system = store.cluster.system;
                eprint!("round {round}, {:<24} {system:<6}  ", workload.name);
                match store.measure(workload, &arguments).await {
                    Ok(metrics) => {
                        eprintln!("{}", describe(metrics));
                        report.rounds.entry((workload.name, system)).or_default().push(metrics);
                    }
                    // One failure should not discard the other results of a long run.
                    Err(error) => {
                        eprintln!("FAILED: {error:#}");
                        failures += 1;
                    }
                }
            }
        }
    }
    print!("{report}");
    ensure!(failures == 0, "{failures} measurements failed and are missing from the medians");
    if let Some(path) = &arguments.svg {
        std::fs::write(path, report.chart()?)
            .with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

async fn start(arguments: &Arguments, api: Api, directory: &Path) -> Result<Vec<Store>> {
    let mut programs = vec![(System::Hearth, binary::hearthd()?)];
    programs.extend(arguments.before.as_deref().map(|path| (System::Baseline, path)));
    if !arguments.skip_etcd {
        programs.push((System::Etcd, arguments.etcd.as_path()));
    }
    // A new node fills this pool in the background, which would count as the cost of requests.
    let options = arguments.servers.options(3, &["--compute-cpu-pool=2"]);
    let clusters = programs.into_iter().map(|(system, program)| {
        TargetCluster::start(system, api, program, directory, options.clone())
    });
    Ok(try_join_all(clusters).await?.into_iter().map(Store::new).collect())
}

/// Waits for the background work of the previous measurement to finish. On timeout, prints a warning
/// and continues.
async fn wait_idle(stores: &[Store]) {
    let cpu_time = || stores.iter().map(|store| store.cluster.cpu_time()).sum();
    if let Err(error) = setup::wait_idle(cpu_time, IDLE_CORES_MAX, IDLE_WINDOW, IDLE_TIMEOUT).await
    {
        eprintln!("warning: {error:#}");
    }
}
