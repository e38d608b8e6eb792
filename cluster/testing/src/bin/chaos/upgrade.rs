//! `chaos upgrade`: a rolling upgrade from the previous release, a rollback and the irreversible
//! feature level upgrade, all under load.
//!
//! ```text
//! .ci/checks/upgrade
//! ```
//!
//! Clients write and read through any node whose `/readyz` succeeds, as they would behind a load
//! balancer. The nodes are restarted one at a time with the other release, and no request may fail.
//! After the rollback, all nodes are upgraded again. If this build has a newer feature level, the
//! cluster is raised to it, and the previous release must then refuse to start.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_testing::load::balanced::BalancedLoad;
use hearth_testing::{Cluster, Options};
use hyper::Method;

/// Time for which a stopping node still accepts requests. It spans several readiness checks by the
/// clients.
const SHUTDOWN_DELAY: &str = "2s";
/// Minimum number of requests between two restarts.
const REQUESTS_BETWEEN_RESTARTS: u64 = 200;

/// Perform a rolling upgrade and a rollback under load, and check that no request fails.
#[derive(clap::Args)]
pub struct Arguments {
    /// Server executable to upgrade from.
    #[arg(long)]
    before: PathBuf,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 8)]
    clients: usize,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let previous_release = arguments.before.canonicalize().context("--before")?;
    let flags = ["--shutdown-delay", SHUTDOWN_DELAY];
    let mut cluster = Cluster::prepare(Options::default().flags(flags))?;
    for i in 0..3 {
        cluster.set_program(i, Some(&previous_release));
    }
    cluster.restart_all().await?;
    let (level_before, _) = feature_levels(&cluster).await?;
    let load = BalancedLoad::start(&cluster, arguments.clients);

    for (release, program) in [
        ("this release", None),
        ("the previous release", Some(previous_release.as_path())),
        ("this release", None),
    ] {
        for i in 0..3 {
            load.wait_for_successes(REQUESTS_BETWEEN_RESTARTS).await?;
            let status = cluster.terminate(i).await?;
            ensure!(status.success(), "n{} exited with {status}", i + 1);
            cluster.set_program(i, program);
            cluster.restart(i).await?;
            println!("n{} runs {release}; {} requests so far", i + 1, load.successes());
            verify_replicas(&cluster).await?;
        }
    }
    let (level, level_max) = feature_levels(&cluster).await?;
    ensure!(
        level == level_before,
        "the feature level changed from {level_before} to {level} before the upgrade was finalized"
    );
    let client = &cluster.node(0).client;
    let response =
        client.request(Method::POST, "v1/cluster/upgrade?accept=no-downgrade", &[], "").await?;
    let has_new_level = level_max > level;
    let is_expected = if has_new_level {
        response.status == 200
    } else {
        response.text().contains("pointless_change")
    };
    ensure!(
        is_expected,
        "upgrade from level {level} to {level_max}: {} {}",
        response.status,
        response.text()
    );
    // Also waits until every member has applied the change.
    verify_replicas(&cluster).await?;
    ensure!(
        feature_levels(&cluster).await?.0 == level_max,
        "the cluster is not at level {level_max}"
    );
    load.wait_for_successes(REQUESTS_BETWEEN_RESTARTS).await?;
    let completed = load.stop().await?;

    if has_new_level {
        println!(
            "the previous release refuses to start: {}",
            expect_refused_start(&mut cluster, &previous_release).await?
        );
    } else {
        println!(
            "both builds are at feature level {level}, and the upgrade request was rejected as \
             expected"
        );
    }
    println!("{completed} requests, none failed");
    Ok(())
}

/// Returns the cluster's feature level and the newest level that the first node supports.
async fn feature_levels(cluster: &Cluster) -> Result<(u64, u64)> {
    let status = cluster.node(0).client.get_json("v1/cluster").await?;
    let levels = status["level"].as_u64().zip(status["members"][0]["level_max"].as_u64());
    levels.with_context(|| format!("no levels in {status}"))
}

/// Checks that all members compute the same state hash, whichever build they run.
async fn verify_replicas(cluster: &Cluster) -> Result<()> {
    let response =
        cluster.node(0).client.request(Method::POST, "v1/cluster/verify", &[], "").await?;
    let report: serde_json::Value = serde_json::from_str(&response.text())?;
    ensure!(
        report["equal"] == true && report["complete"] == true,
        "replica verification failed: {report}"
    );
    Ok(())
}

/// Starts the previous release on data of a newer level, and returns its error message.
async fn expect_refused_start(cluster: &mut Cluster, previous_release: &Path) -> Result<String> {
    cluster.terminate(2).await?;
    cluster.set_program(2, Some(previous_release));
    cluster.spawn(2)?;
    let status = cluster.wait_stopped(2).await?;
    ensure!(
        !status.success(),
        "the previous release should have failed to start, but exited with {status}"
    );
    let log = std::fs::read_to_string(&cluster.node(2).log)?;
    let line = log.lines().rfind(|line| line.contains("a newer Hearth wrote it"));
    line.map(ToOwned::to_owned)
        .context("the previous release did not report that a newer Hearth wrote the data")
}
