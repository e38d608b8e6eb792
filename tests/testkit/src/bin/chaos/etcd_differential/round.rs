//! One round: an etcd and a Hearth cluster that start empty and receive the same requests.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use hearthdb_etcd_api::Client;
use hearthdb_etcd_api::proto::{PutRequest, RangeRequest};
use hearthdb_testkit::etcd::EtcdCluster;
use hearthdb_testkit::process::log_tail;
use hearthdb_testkit::{Cluster, Options};
use rand::RngExt;
use tempfile::TempDir;
use tokio::time::timeout;

use super::generate::{FILLER_KEY, Generator};
use super::normalise;
use super::request::{Request, Response, ensure_equal};
use super::watch::Watches;

/// Longer than the request timeouts of both servers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of watches on a stream.
const WATCHES_MAX: usize = 12;

/// Numbers that show what a run has covered.
#[derive(Default)]
pub struct Counts {
    /// Number of requests sent, including one that ended in a mismatch.
    pub operations: u64,
    /// Number of watch events compared.
    pub events: usize,
    /// Number of requests by kind and outcome.
    pub outcomes: BTreeMap<(&'static str, String), u64>,
}

impl Counts {
    pub fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.events += other.events;
        for (key, count) in other.outcomes {
            *self.outcomes.entry(key).or_default() += count;
        }
    }

    fn record(&mut self, kind: &'static str, outcome: &str) {
        *self.outcomes.entry((kind, outcome.to_owned())).or_default() += 1;
    }
}

/// Invariant: between requests, both stores are at the generator's revision.
pub struct Round {
    generator: Generator,
    pub counts: Counts,
    etcd: Client,
    /// A client for each Hearth node.
    nodes: Vec<Client>,
    /// A pair of streams for each Hearth node.
    watches: Vec<Watches>,
    cluster: Cluster,
    // Dropped before the directory that it writes to.
    _reference: EtcdCluster,
    _directory: TempDir,
}

impl Round {
    pub async fn start(program: &Path, nodes: usize, seed: u64) -> Result<Self> {
        let directory = TempDir::with_prefix("hearth-differential-")?;
        let options = Options { nodes, etcd_api: true, ..Options::stable_leader() };
        let (reference, cluster) = tokio::try_join!(
            EtcdCluster::start_without_durability(program, directory.path()),
            Cluster::start(options)
        )?;
        let etcd = Client::connect(&reference.members[0].address.to_string(), None).await?;
        let mut nodes = Vec::new();
        for node in cluster.nodes() {
            nodes.push(Client::connect(&node.etcd.to_string(), None).await?);
        }
        Ok(Self {
            generator: Generator::new(seed),
            counts: Counts::default(),
            watches: nodes.iter().map(|node| Watches::new(&etcd, node)).collect(),
            etcd,
            nodes,
            cluster,
            _reference: reference,
            _directory: directory,
        })
    }

    /// Compares at least `operations` requests.
    ///
    /// # Errors
    /// Describes the first mismatch, with the log of each Hearth node that has exited.
    pub async fn run(&mut self, operations: u64) -> Result<()> {
        let mut result = self.compare_all(operations).await;
        for i in 0..self.nodes.len() {
            if let Some(status) = self.cluster.exit_status(i) {
                let log = log_tail(&self.cluster.node(i).log);
                result = result.context(format!("a node exited with {status}: {log}"));
            }
        }
        result
    }

    async fn compare_all(&mut self, operations: u64) -> Result<()> {
        while self.counts.operations < operations {
            match self.generator.rng.random_range(0..1000) {
                0..16 => self.create_watch().await?,
                16..20 => {
                    self.compare_events().await?;
                    self.cancel_watches().await?;
                    // A compaction would race with the events that etcd has yet to send.
                    while self.generator.percent(50) {
                        let request = self.generator.compaction();
                        self.compare(request).await?;
                    }
                }
                _ => {
                    let request = self.generator.request();
                    self.compare(request).await?;
                }
            }
        }
        self.compare_events().await
    }

    async fn compare(&mut self, request: Request) -> Result<()> {
        self.counts.operations += 1;
        let node = self.generator.rng.random_range(0..self.nodes.len());
        let response = timeout(REQUEST_TIMEOUT, self.send_to_both(&request, node)).await;
        let response = (response.map_err(Into::into).flatten())
            .with_context(|| format!("node {}, {request:?}", node + 1))?;
        self.counts.record(request.kind(), response.outcome());
        self.generator.observe(request, response);
        Ok(())
    }

    async fn send_to_both(&self, request: &Request, node: usize) -> Result<Response> {
        if request.may_be_stale() {
            self.catch_up(node).await?;
        }
        let (mut etcd, mut hearth) = tokio::join!(
            normalise::etcd_request(request).send(&self.etcd),
            request.clone().send(&self.nodes[node])
        );
        // Granting or revoking a lease always takes a revision in Hearth. In etcd, only deleting
        // its keys does.
        if matches!(etcd, Response::Grant(_) | Response::Revoke(_))
            && let Some(header) = etcd.header()
            && header.revision == self.generator.revision
        {
            let filler = PutRequest { key: FILLER_KEY, ..PutRequest::default() };
            self.etcd.put(filler).await.context("write the filler")?;
            header.revision += 1;
        }
        normalise::response(request, &mut etcd);
        normalise::response(request, &mut hearth);
        ensure_equal(&etcd, &hearth)?;
        Ok(etcd)
    }

    /// Waits until `node` has applied every acknowledged write.
    async fn catch_up(&self, node: usize) -> Result<()> {
        if self.nodes.len() > 1 {
            let read =
                self.nodes[node].range(RangeRequest { key: FILLER_KEY, ..RangeRequest::default() });
            read.await.context("linearizable read")?;
        }
        Ok(())
    }

    async fn create_watch(&mut self) -> Result<()> {
        let node = self.generator.rng.random_range(0..self.nodes.len());
        if self.watches[node].open.len() >= WATCHES_MAX {
            return Ok(());
        }
        self.counts.operations += 1;
        self.catch_up(node).await?;
        let request = self.generator.watch();
        let compacted_revision = self.generator.compacted_revision;
        let outcome = self.watches[node].create(request.clone(), compacted_revision);
        let outcome = outcome.await.with_context(|| format!("{request:?}"))?;
        self.counts.record("Watch: create", &outcome);
        Ok(())
    }

    /// Cancels about half of the watches, and sometimes one that does not exist.
    async fn cancel_watches(&mut self) -> Result<()> {
        for watches in &mut self.watches {
            let mut ids: Vec<i64> = watches.open.keys().copied().collect();
            ids.push(self.generator.rng.random_range(0..12));
            for id in ids.into_iter().filter(|_| self.generator.percent(50)) {
                self.counts.operations += 1;
                let outcome = watches.cancel(id).await;
                let outcome = outcome.with_context(|| format!("cancel watch {id}"))?;
                self.counts.record("Watch: cancel", outcome);
            }
        }
        Ok(())
    }

    /// Compares the events of all watches since the previous call.
    async fn compare_events(&mut self) -> Result<()> {
        // etcd reports no progress until the store has reached the start of every watch. At least
        // one write tells this checkpoint's progress apart from that of the previous one.
        let open = self.watches.iter().flat_map(|pair| pair.open.values());
        let starts = open.map(|watch| watch.start_revision);
        let revision = starts.fold(self.generator.revision + 1, i64::max);
        while self.generator.revision < revision {
            let put = self.generator.plain_put();
            self.compare(Request::Put(put)).await?;
        }
        for node in 0..self.nodes.len() {
            // etcd reports no progress on a stream without watches.
            if !self.watches[node].open.is_empty() {
                self.counts.operations += 1;
                self.catch_up(node).await?;
                self.counts.events += self.watches[node].compare_events(revision).await?;
                self.counts.record("Watch: progress", "ok");
            }
        }
        Ok(())
    }
}
