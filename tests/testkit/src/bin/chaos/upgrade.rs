//! `chaos upgrade`: a rolling upgrade from the previous release, a rollback and the irreversible
//! feature level upgrade, all under load and with users enabled.
//!
//! ```text
//! .ci/checks/upgrade
//! ```
//!
//! Clients write and read through both APIs of any node whose `/readyz` succeeds, as they would
//! behind a load balancer. The nodes are restarted one at a time with the other release, and no
//! request may fail. After the rollback, all nodes are upgraded again, the upgrade is committed,
//! which closes the peer ports, and they are restarted once more. Every node must then have exactly
//! the acknowledged data. If the feature level has changed, the previous release must refuse to
//! start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearthdb_etcd_api::path;
use hearthdb_etcd_api::proto::{
    EmptyRequest, EmptyResponse, GrantRoleRequest, RangeRequest, TxnRequestOp, UserAddRequest,
};
use hearthdb_testkit::etcd_requests::{put_request, range, txn};
use hearthdb_testkit::load::balanced::{BalancedLoad, ROOT};
use hearthdb_testkit::peer::requires_authentication;
use hearthdb_testkit::{Cluster, Options, wait};

/// Time for which a stopping node still accepts requests. It spans several readiness checks by the
/// clients.
const SHUTDOWN_DELAY: &str = "2s";
/// Minimum number of requests per node between two restarts.
const REQUESTS_BETWEEN_RESTARTS: u64 = 70;
/// From 40,000 keys on, values of 65 to 512 bytes are stored in value files.
const INITIAL_KEYS: usize = 45_000;
/// Sizes at both ends of that range, within it and above it.
const VALUE_BYTES: [usize; 4] = [65, 200, 512, 513];
/// Number of keys per transaction and per page.
const BATCH_KEYS: u8 = 100;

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
    let mut cluster = Cluster::prepare(Options {
        etcd_api: true,
        authentication: true,
        ..Options::default().flags(flags)
    })?;
    let result = check(&mut cluster, &previous_release, arguments.clients).await;
    result.with_context(|| format!("data and logs: {}", cluster.preserve_data_dir().display()))
}

async fn check(cluster: &mut Cluster, previous_release: &Path, clients: usize) -> Result<()> {
    for i in 0..3 {
        cluster.set_program(i, Some(previous_release));
    }
    cluster.restart_all().await?;
    enable_users(cluster).await?;
    let (level_before, _) = feature_levels(cluster).await?;
    let mut expected = write_keys(cluster, INITIAL_KEYS, "initial").await?;

    let load = BalancedLoad::start(cluster, clients);
    let result = async {
        for program in [None, Some(previous_release), None] {
            rolling_restart(cluster, &load, program).await?;
        }
        let level = commit(cluster, level_before).await?;
        wait_for_closed_peer_ports(cluster).await?;
        // The last restart then recovers values that were written at either level.
        expected.extend(write_keys(cluster, INITIAL_KEYS / 4, "overwritten").await?);
        rolling_restart(cluster, &load, None).await?;
        anyhow::Ok(level)
    }
    .await;
    let requests = load.successes();
    // Either failure can cause the other, so both are reported.
    expected.extend(load.stop().await.with_context(|| match &result {
        Ok(_) => "a request failed".to_owned(),
        Err(error) => format!("{error:#}; a request failed too"),
    })?);
    let level = result?;

    for i in 0..3 {
        verify_data(cluster, i, &expected).await.with_context(|| format!("verify n{}", i + 1))?;
    }
    if level > level_before {
        let message = expect_refused_start(cluster, previous_release).await?;
        println!("the previous release refuses to start: {message}");
    }
    println!(
        "level {level_before} to {level}: {requests} requests, none failed; {} keys verified",
        expected.len()
    );
    Ok(())
}

async fn admin_client(cluster: &Cluster, i: usize) -> Result<hearthdb_etcd_api::Client> {
    let token = cluster.node(i).client.token().context("the cluster has no admin token")?;
    Ok(cluster.node(i).etcd_client().await?.with_token(token)?)
}

async fn enable_users(cluster: &Cluster) -> Result<()> {
    let client = admin_client(cluster, 0).await?;
    let user = UserAddRequest { name: ROOT.into(), password: ROOT.into(), ..Default::default() };
    let grant = GrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    let _: EmptyResponse = client.unary(path::USER_ADD, user).await?;
    let _: EmptyResponse = client.unary(path::USER_GRANT_ROLE, grant).await?;
    let _: EmptyResponse = client.unary(path::AUTH_ENABLE, EmptyRequest {}).await?;
    Ok(())
}

/// Restarts each node with `program`, or with the server under test.
async fn rolling_restart(
    cluster: &mut Cluster,
    load: &BalancedLoad,
    program: Option<&Path>,
) -> Result<()> {
    let release = if program.is_some() { "the previous release" } else { "this release" };
    for i in 0..3 {
        load.wait_for_successes(REQUESTS_BETWEEN_RESTARTS).await?;
        let status = cluster.terminate(i).await?;
        ensure!(status.success(), "n{} exited with {status}", i + 1);
        cluster.set_program(i, program);
        cluster.restart(i).await?;
        println!("n{} runs {release}; {} requests so far", i + 1, load.successes());
        verify_replicas(cluster).await?;
    }
    Ok(())
}

/// Commits the upgrade, and returns the new feature level.
async fn commit(cluster: &Cluster, level_before: u16) -> Result<u16> {
    let (level, level_max) = feature_levels(cluster).await?;
    ensure!(
        level == level_before,
        "the feature level changed from {level_before} to {level} before the upgrade was finalized"
    );
    let client = &cluster.node(0).client;
    let response = client.request("POST /v1/cluster/upgrade?accept=no-downgrade", &[], "").await?;
    let has_new_level = level_max > level;
    let is_expected = if has_new_level {
        response.status == 200
    } else {
        response.text().contains("pointless_change")
    };
    ensure!(is_expected, "upgrade from level {level} to {level_max}: {response}");
    // Also waits until every member has applied the change.
    verify_replicas(cluster).await?;
    ensure!(
        feature_levels(cluster).await?.0 == level_max,
        "the cluster is not at level {level_max}"
    );
    Ok(level_max)
}

/// The nodes have tokens but no peer secret, so they generate their own.
async fn wait_for_closed_peer_ports(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let check = async || requires_authentication(node.peer).await.ok_or(&node.name);
        wait::until(Duration::from_secs(60), "a closed peer port", check).await?;
    }
    Ok(())
}

/// Sets the first `count` keys to values that contain `label`, and returns them.
async fn write_keys(
    cluster: &Cluster,
    count: usize,
    label: &str,
) -> Result<BTreeMap<String, String>> {
    let client = admin_client(cluster, 0).await?;
    let entries = Vec::from_iter((0..count).map(|number| {
        let width = VALUE_BYTES[number % VALUE_BYTES.len()] - label.len();
        (format!("loaded/{number}"), format!("{label}{number:->width$}"))
    }));
    for batch in entries.chunks(BATCH_KEYS.into()) {
        let puts = batch.iter().cloned().map(|(key, value)| put_request(key, value, 0));
        client
            .txn(txn(puts.map(TxnRequestOp::Put)))
            .await
            .with_context(|| format!("write the {label} values"))?;
    }
    Ok(entries.into_iter().collect())
}

/// Checks that node `i` returns exactly the `expected` keys and values.
async fn verify_data(
    cluster: &Cluster,
    i: usize,
    expected: &BTreeMap<String, String>,
) -> Result<()> {
    let client = admin_client(cluster, i).await?;
    let (mut remaining, mut last_key) = (expected.iter(), "");
    loop {
        let rest = range(format!("{last_key}\0"), "\0");
        let page = client.range(RangeRequest { limit: BATCH_KEYS.into(), ..rest }).await?;
        for found in &page.kvs {
            let (key, value) = remaining.next().with_context(|| format!("unexpected {found:?}"))?;
            let is_equal = found.key == *key && found.value == *value;
            ensure!(is_equal, "expected {key}={value}, found {found:?}");
            last_key = key.as_str();
        }
        if !page.more {
            let missing = remaining.len();
            ensure!(missing == 0, "{missing} keys after {last_key:?} are missing");
            return Ok(());
        }
    }
}

/// Returns the cluster's feature level and the newest level that the first node supports.
async fn feature_levels(cluster: &Cluster) -> Result<(u16, u16)> {
    let status = cluster.node(0).client.cluster_status().await?;
    let level_max = status.members.first().and_then(|member| member.level_max);
    Ok((status.level, level_max.with_context(|| format!("no levels in {status:?}"))?))
}

/// Checks that all members compute the same state hash, whichever build they run.
async fn verify_replicas(cluster: &Cluster) -> Result<()> {
    let report = cluster.node(0).client.request_ok("POST /v1/cluster/verify", "").await?.json()?;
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
