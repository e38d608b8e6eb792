//! `bench versus --etcd-api`: runs the [`workloads`] of etcd's users with one gRPC client.
//!
//! ```text
//! bench versus --etcd-api --rounds 5 --no-op --svg docs/images/benchmark.svg
//! bench versus --etcd-api --skip-etcd --workloads 'get-64,pods-list*' --rounds 1 --seconds 20
//! bench versus --etcd-api --skip-etcd --before old/hearthd --seconds 0.5
//! ```
//!
//! Each round starts new clusters, so that rounds are independent and disk use is bounded. Within a
//! round, the systems take turns at each workload. Work that a server defers until after the
//! measurement is not counted.

mod client;
pub mod no_op;
mod report;
mod store;
mod workloads;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use hearth_testing::binary;

use self::report::{Report, describe};
use self::store::{Servers, Store};
use super::options::{Arguments, System};
use super::round::wait_idle;
use super::target::TargetCluster;
use crate::setup::ServerArguments;

pub async fn run(arguments: &Arguments) -> Result<()> {
    let workloads = workloads::select(&arguments.workloads)?;
    let mut report = Report { workloads: workloads.clone(), ..Report::default() };
    let mut failures = 0;
    for round in 1..=arguments.rounds {
        let directory = tempfile::TempDir::with_prefix("hearth-versus-")?;
        let mut stores = start(arguments, directory.path()).await?;
        for store in &stores {
            if let Servers::Cluster(cluster) = &store.servers {
                report.versions.insert(store.name, cluster.version.replace(" Version:", ""));
            }
        }
        if round % 2 == 0 {
            stores.reverse();
        }
        for &workload in &workloads {
            try_join_all(stores.iter_mut().map(|store| store.prepare(workload.action))).await?;
            for store in stores.iter().filter(|store| store.supports(workload.action)) {
                wait_idle(|| stores.iter().map(Store::cpu_time).sum()).await?;
                eprint!("round {round}, {:<24} {:<6}  ", workload.name, store.name);
                match store.measure(workload, arguments).await {
                    Ok(metrics) => {
                        eprintln!("{}", describe(metrics));
                        report.rounds.entry((workload.name, store.name)).or_default().push(metrics);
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

async fn start(arguments: &Arguments, directory: &Path) -> Result<Vec<Store>> {
    let mut programs = vec![("hearth", System::Grpc, binary::hearthd()?)];
    programs.extend(arguments.before.as_deref().map(|path| ("before", System::Grpc, path)));
    if !arguments.skip_etcd {
        programs.push(("etcd", System::Etcd, arguments.etcd.as_path()));
    }
    // A new node fills this pool in the background, which would count as the cost of requests.
    let mut flags = vec!["--compute-cpu-pool=2".to_owned()];
    flags.extend_from_slice(&arguments.servers.flags);
    let servers = &ServerArguments { flags };
    let clusters = programs.into_iter().map(|(name, system, program)| async move {
        let cluster = TargetCluster::start(system, program, directory, servers).await?;
        anyhow::Ok(Store::new(name, Servers::Cluster(Box::new(cluster))))
    });
    let mut stores = try_join_all(clusters).await?;
    if arguments.no_op {
        let (process, address) = no_op::start(directory).await?;
        stores.push(Store::new("no-op", Servers::NoOp(process, address)));
    }
    Ok(stores)
}
