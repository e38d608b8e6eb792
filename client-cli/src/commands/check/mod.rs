//! `hearth check`: verifies a cluster's consistency guarantees under load.
//!
//! [`hearthdb_workload::check`] provides the workload and the checkers. This module adds the
//! command itself, an optional local cluster with fault injection (`faults`), and the report
//! (`verdict`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearthdb_etcd_api::Status;
use hearthdb_workload::check::record::History;
use hearthdb_workload::check::{clients, lists};
use tokio::signal::unix::SignalKind;
use tokio::time::sleep;

use crate::support::arguments::ConsistencyArgs;
use crate::support::connection::ConnectionArgs;
use crate::support::credentials::log_in;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::custom_bar;
use crate::support::scratch::{reachable_endpoints, unique_prefix};
use crate::support::{duration, scratch};

mod faults;
mod verdict;

use faults::Cluster;
use verdict::{CheckRun, Verdict};

const DURATION_MAX: Duration = Duration::from_secs(3600);

/// Runs concurrent clients against all nodes. They write, read, delete and compare-and-swap keys,
/// update counters in transactions, append ages, let keys expire, and retry writes with idempotency
/// keys. A watch stream from each node records the actual changes. Every response must match that
/// history: reads return the latest value, reads at past revisions return the value of that time,
/// each write is applied once, and no event is missing.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exits with code 0 only if the check is conclusive and finds no violations. It \
        is inconclusive if there are too few responses, a member does not respond at the end, or \
        the injected faults have no effect.\n\
        The check writes under its own prefix and removes its data afterwards. It needs write \
        access to this prefix.\n\
        With -o json: \
        {\"linearizable\",\"answers\",\"violations\":[{\"what\",\"operations\"}],…}."
)]
pub struct Check {
    /// Number of concurrent clients. Each sends one request at a time
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(2..=4096))]
    pub clients: u32,
    /// Duration of the workload
    #[arg(long, default_value = "20s", value_parser = duration::parse)]
    pub duration: Duration,
    /// Start a local three-node cluster, and kill and pause its nodes during the check
    #[arg(long)]
    pub faults: bool,
    /// Endpoints of the cluster's etcd API. Half of the requests on registers use them.
    /// With --faults, both APIs are always used
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,…", conflicts_with = "faults")]
    pub etcd_endpoints: Vec<Endpoint>,
    /// Also send requests to the compute endpoints, /cpu and /local_program
    #[arg(long)]
    pub compute: bool,
    /// Read consistency options. Any level other than linearizable is expected to fail the check.
    #[command(flatten)]
    pub read_args: ConsistencyArgs,
    /// Random seed. The same seed generates the same requests [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Prefix for the keys and age lists that the check creates
    #[arg(long, default_value = "check/")]
    pub prefix: String,
    /// Write an HTML report with the verdict and a timeline of each violation to this file
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

impl Check {
    /// Runs the check and prints the verdict.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        if self.duration > DURATION_MAX {
            let message = "--duration must be at most 1h, because the entire history is kept in \
                memory until it is checked";
            return Err(Failure::Usage(message.to_owned()));
        }
        if let Some(path) = &self.html {
            write_page(path, "")?;
        }
        let cluster = if self.faults { Some(Cluster::start().await?) } else { None };
        let client = match &cluster {
            Some(cluster) => cluster.client()?,
            None => connection.client(output)?,
        };
        let result = self.check_and_clean_up(&client, cluster.as_ref(), output).await;
        if let Some(cluster) = cluster {
            cluster.stop().await;
        }
        let verdict = result?;
        verdict.write(output)?;
        if let Some(path) = &self.html {
            write_page(path, &verdict.to_html())?;
        }
        verdict.ensure_success()
    }

    /// Runs the check and removes the data that it wrote.
    async fn check_and_clean_up(
        &self,
        client: &Client,
        cluster: Option<&Cluster>,
        output: &mut Output<'_>,
    ) -> Result<Verdict, Failure> {
        let (endpoints, _) = reachable_endpoints(client, output).await?;
        let seed = self.seed.unwrap_or_else(rand::random);
        let prefix = unique_prefix(&self.prefix);
        let checked = self.record_history(client, &endpoints, cluster, seed, &prefix).await;
        let removed = scratch::delete_prefix(client, &prefix).await;
        let lists_removed = lists::remove(client, &prefix).await;
        // An error from the check is more useful than an error from the cleanup.
        let history = checked?;
        removed?;
        lists_removed?;
        Ok(Verdict::new(history, seed))
    }

    async fn record_history(
        &self,
        client: &Client,
        endpoints: &[Endpoint],
        cluster: Option<&Cluster>,
        seed: u64,
        prefix: &str,
    ) -> Result<CheckRun, Failure> {
        let etcd_endpoints = cluster.map_or(&self.etcd_endpoints, |local| &local.etcd_endpoints);
        let mut etcd_clients = Vec::new();
        for endpoint in etcd_endpoints {
            etcd_clients.push(connect_to_etcd_api(client, endpoint).await?);
        }
        let started = Instant::now();
        let options = clients::Options {
            clients: self.clients,
            etcd_clients,
            duration: self.duration,
            consistency: self.read_args.consistency(),
            compute: self.compute,
            seed,
            prefix: prefix.to_owned(),
        };
        let completed = Arc::new(AtomicU32::new(0));
        let injecting = async {
            match cluster {
                Some(cluster) => {
                    cluster.inject_faults(client, started, options.duration, seed).await.map(Some)
                }
                None => Ok(None),
            }
        };
        let recorded = History::record(
            client,
            endpoints,
            &options,
            started,
            Arc::clone(&completed),
            injecting,
        );
        let (history, faults) = tokio::select! {
            recorded = recorded => recorded?,
            () = show_progress(&completed, started, options.duration) => return Err(interrupted()),
            () = shutdown_signal() => return Err(interrupted()),
        };
        Ok(CheckRun { history, faults: faults? })
    }
}

/// Connects to `endpoint` with the credentials of `client`.
async fn connect_to_etcd_api(
    client: &Client,
    endpoint: &Endpoint,
) -> Result<hearthdb_etcd_api::Client, Failure> {
    let options = client.options();
    let endpoint = options.secure(endpoint.clone())?;
    let connector = endpoint.is_tls().then(|| options.tls.connector());
    let tls = connector.transpose()?.map(|tls| Arc::clone(tls.config()));
    let address = endpoint.to_string();
    let connect =
        async { log_in(hearthdb_etcd_api::Client::connect(&address, tls).await?, options).await };
    let connected = tokio::time::timeout(options.request_timeout, connect).await;
    connected.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))).map_err(|status| {
        Failure::Failed(format!(
            "cannot connect to the etcd API: {}. Check --etcd-endpoints",
            status.message()
        ))
    })
}

/// Waits for SIGINT, SIGTERM or SIGHUP, so that the local cluster is not left running.
async fn shutdown_signal() {
    let signal = |kind| async move {
        match tokio::signal::unix::signal(kind) {
            Ok(mut signal) => drop(signal.recv().await),
            // Without a handler, the signal terminates the process.
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = signal(SignalKind::interrupt()) => {}
        () = signal(SignalKind::terminate()) => {}
        () = signal(SignalKind::hangup()) => {}
    }
}

fn interrupted() -> Failure {
    Failure::Failed("the check was interrupted and is inconclusive".to_owned())
}

/// Displays a progress bar. Never completes.
async fn show_progress(completed: &AtomicU32, started: Instant, until: Duration) {
    let bar = custom_bar(Some(until.as_secs()), "{bar:30} {msg}");
    loop {
        bar.set_position(started.elapsed().as_secs());
        bar.set_message(format!("{} operations", completed.load(Ordering::Relaxed)));
        sleep(Duration::from_millis(500)).await;
    }
}

/// Writes a page. Also used with an empty page to check that `path` is writable.
fn write_page(path: &Path, page: &str) -> Result<(), Failure> {
    std::fs::write(path, page).map_err(|error| Failure::file("write", path, error))
}

#[cfg(test)]
mod tests;
