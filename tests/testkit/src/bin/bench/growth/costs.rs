//! Measures the cost of operations on a cluster of a given size.

use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_client::batch;
use hearthdb_testkit::Cluster;
use hearthdb_testkit::events::EventStream;
use hearthdb_testkit::load::Load;
use hearthdb_workload::load::http1;
use hearthdb_workload::load::request::{KEY_PLACEHOLDER, PreparedRequester, Request};

use super::Costs;
use crate::requests::{self, BATCH_PUTS};
use crate::setup::{self, ServerArguments};

/// Number of connections used for loading data and for measuring.
const CONNECTIONS: usize = 16;
/// Maximum value size that is written in batches, in bytes.
const BATCH_VALUE_BYTES_MAX: usize = 4 << 10;
/// Number of keys per page.
const PAGE_KEYS: u32 = 100;
/// Number of ages appended per request.
const AGES_PER_REQUEST: u32 = 1000;
/// Interval between checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for the nodes to finish background work after a bulk load.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// CPU usage, as a fraction of one core, below which a node is considered idle.
const IDLE_CPU_MAX: f64 = 0.05;
/// Window over which the CPU usage is measured.
const IDLE_WINDOW: Duration = Duration::from_millis(500);

/// The size of a cluster and of its data set.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    pub nodes: usize,
    pub keys: u32,
    pub value_bytes: usize,
}

/// A cluster populated with keys.
pub struct PopulatedCluster {
    cluster: Cluster,
    size: ClusterSize,
    /// Number of distinct key numbers. Each identifies one key or one batch of keys.
    key_numbers: u32,
    window: Duration,
}

impl PopulatedCluster {
    /// Starts a cluster and writes its keys.
    pub async fn start(
        servers: &ServerArguments,
        size: ClusterSize,
        window: Duration,
    ) -> Result<Self> {
        let interval = format!("--storage-checkpoint-interval={}s", CHECKPOINT_INTERVAL.as_secs());
        let cluster = servers.start(size.nodes, &[&interval]).await?;
        let is_batched = size.value_bytes <= BATCH_VALUE_BYTES_MAX;
        let key_numbers =
            if is_batched { size.keys.div_ceil(u32::try_from(BATCH_PUTS)?) } else { size.keys };
        let populated = Self { cluster, size, key_numbers, window };
        let request = if is_batched {
            requests::put_batch(size.value_bytes)
        } else {
            requests::put(size.value_bytes)
        };
        requests::send_each(populated.connect(&request).await?, 0..key_numbers).await?;
        populated.wait_idle().await?;
        Ok(populated)
    }

    /// Opens `count` watch streams, each on a distinct prefix that is never written to.
    pub async fn open_idle_watches(&self, count: u32) -> Result<Vec<EventStream>> {
        let (client, mut streams) = (&self.cluster.node(0).client, Vec::new());
        for number in 0..count {
            streams.push(client.watch(&format!("idle/{number}/"), "").await?);
        }
        Ok(streams)
    }

    /// Measures the CPU time per request of each type, summed over all nodes, in microseconds.
    pub async fn request_costs(&self) -> Result<Costs> {
        let page = http1::get(&format!("/v1/kv?after={KEY_PLACEHOLDER}&limit={PAGE_KEYS}"));
        Ok(vec![
            ("put µs", self.cpu_per_request(&requests::put(self.size.value_bytes)).await?),
            ("get µs", self.cpu_per_request(&requests::get(self.size.value_bytes)).await?),
            ("page of 100 µs", self.cpu_per_request(&Request::new(page, None)).await?),
        ])
    }

    /// Opens connections that send `request`.
    async fn connect(&self, request: &Request) -> Result<Vec<PreparedRequester>> {
        let addresses = Vec::from_iter(self.cluster.nodes().iter().map(|node| node.http));
        requests::connect(&addresses, CONNECTIONS, request).await
    }

    /// Measures the CPU time per request, summed over all nodes, in microseconds.
    async fn cpu_per_request(&self, request: &Request) -> Result<f64> {
        self.wait_idle().await?;
        let mut load = Load::start(self.connect(request).await?, self.key_numbers);
        let before = setup::cpu_time(&self.cluster)?;
        tokio::time::sleep(self.window).await;
        load.stop().await?;
        let window = load.take_window().ensure_no_errors()?;
        ensure!(window.results.successes() > 0, "no request completed in {:?}", self.window);
        Ok(window.cpu_per_success_us(setup::cpu_time(&self.cluster)? - before))
    }

    /// Waits until the nodes have finished the background work caused by earlier writes.
    async fn wait_idle(&self) -> Result<()> {
        let cores_max = IDLE_CPU_MAX * self.size.nodes as f64;
        let cpu_time = || setup::cpu_time(&self.cluster);
        setup::wait_idle(cpu_time, cores_max, IDLE_WINDOW, SETTLE_TIMEOUT).await
    }
}

/// Measures the cost of appending to an age list that already has `ages` entries. If `ages` is 0,
/// each append goes to a different name.
pub async fn age_append_costs(populated: &PopulatedCluster, ages: u32) -> Result<Costs> {
    let name = if ages == 0 { KEY_PLACEHOLDER } else { "long" };
    if ages > 0 {
        let appends: Vec<_> =
            (0..AGES_PER_REQUEST).map(|_| batch::Operation::append_age(name, 40)).collect();
        let writers = populated.connect(&requests::batch(&appends)).await?;
        requests::send_each(writers, 0..ages / AGES_PER_REQUEST).await?;
    }
    let body = format!(r#"{{"name": "{name}", "age": 40}}"#);
    let append = http1::put("/age", body);
    Ok(vec![("append µs", populated.cpu_per_request(&Request::new(append, None)).await?)])
}
