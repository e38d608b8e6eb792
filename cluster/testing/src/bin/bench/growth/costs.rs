//! What a cluster of a certain size costs.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Error, Result, ensure};
use hearth_cli::batch;
use hearth_cli::client::Client;
use hearth_cli::kv::Consistency;
use hearth_cli::load::http1;
use hearth_cli::load::request::{KEY_PLACE, Prepared, Request};
use hearth_cli::options::Options;
use hearth_testing::checkpoints::Watch;
use hearth_testing::load::Load;
use hearth_testing::streams::Listeners;
use hearth_testing::{Cluster, wait};

use super::Costs;
use crate::requests::{self, BATCH_PUTS, Operation};
use crate::setup::{self, ServerArguments};

/// Connections that ask, and that fill.
const CONNECTIONS: usize = 16;
/// Values up to this length are put in batches, in bytes.
const BATCH_VALUE_BYTES_MAX: usize = 4 << 10;
/// Keys of a page.
const PAGE_KEYS: u32 = 100;
/// Batches that are overwritten for a checkpoint: about a thousand keys.
const CHANGED_BATCHES: u32 = 31;
/// Events that are waited for, one after the other.
const EVENTS: u32 = 100;
/// Ages that one request appends.
const AGES: u32 = 1000;
/// Time after which a checkpoint is written.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// How long nodes may be at what is left to do after many writes.
const SETTLE_BOUND: Duration = Duration::from_secs(600);
/// Of a processor: nodes that take less have nothing left to do.
const SETTLED: f64 = 0.05;
/// How long that is looked at.
const SETTLED_WINDOW: Duration = Duration::from_millis(500);

/// What a cluster is and has.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub nodes: usize,
    pub keys: u32,
    pub value_bytes: usize,
}

/// A cluster with its keys.
pub struct Filled {
    cluster: Cluster,
    size: Size,
    /// Numbers that keys are made of. Each stands in one key, or in those of a batch.
    numbers: u32,
    window: Duration,
}

impl Filled {
    /// Starts a cluster and writes its keys.
    pub async fn start(servers: &ServerArguments, size: Size, window: Duration) -> Result<Self> {
        let interval = format!("--storage-checkpoint-interval={}s", CHECKPOINT_INTERVAL.as_secs());
        let cluster = servers.start(size.nodes, &[&interval]).await?;
        let is_batched = size.value_bytes <= BATCH_VALUE_BYTES_MAX;
        let numbers = if is_batched { size.keys.div_ceil(u32::try_from(BATCH_PUTS)?) } else { size.keys };
        let filled = Self { cluster, size, numbers, window };
        let writers = if is_batched { filled.batches().await? } else { filled.open(&filled.put()).await? };
        requests::send_each(writers, 0..numbers).await?;
        filled.settle().await?;
        Ok(filled)
    }

    /// Any node.
    pub fn node(&self) -> SocketAddr {
        self.cluster.node(0).http
    }

    /// Processor time of all nodes for each request, in microseconds.
    pub async fn requests(&self) -> Result<Costs> {
        let get = http1::get(&format!("/v1/kv/{KEY_PLACE}/0"));
        let page = http1::get(&format!("/v1/kv?after={KEY_PLACE}&limit={PAGE_KEYS}"));
        Ok(vec![
            ("put µs".to_owned(), self.ask(&self.put()).await?),
            ("get µs".to_owned(), self.ask(&Request::new(get, Some(self.size.value_bytes))).await?),
            ("page of 100 µs".to_owned(), self.ask(&Request::new(page, None)).await?),
        ])
    }

    /// What goes on beside requests, in microseconds that go by, and memory.
    pub async fn upkeep(&mut self) -> Result<Costs> {
        let keys = f64::from(self.size.keys);
        let mut listener = Listeners::open(self.node(), 1).await?;
        let mut events = Vec::new();
        for event in 0..EVENTS {
            events.push(listener.reach(self.node(), event, self.size.value_bytes).await?);
        }
        drop(listener);
        events.sort_unstable();
        let event = events[events.len() / 2];

        let checkpoint = self.checkpoint().await?;
        let backup = self.backup().await? / keys;
        let resident_bytes = self.cluster.node(0).process()?.resident_bytes()?;
        let again = (self.cluster.leader().await? + 1) % self.size.nodes;
        self.cluster.kill(again)?;
        let begun = Instant::now();
        self.cluster.restart(again).await?;
        let start = micros(begun.elapsed()) / keys;
        Ok(vec![
            ("event µs".to_owned(), micros(event)),
            ("checkpoint µs/change".to_owned(), checkpoint),
            ("backup µs/key".to_owned(), backup),
            ("start µs/key".to_owned(), start),
            ("memory bytes/key".to_owned(), resident_bytes as f64 / keys),
        ])
    }

    /// Time that a checkpoint takes for each key that was changed.
    async fn checkpoint(&self) -> Result<f64> {
        let clients: Vec<_> = self.cluster.nodes().iter().map(|node| node.client.clone()).collect();
        let checkpoints = Watch::start(&clients);
        checkpoints.wait_written(SETTLE_BOUND).await?;
        let before = checkpoints.seen().len();
        let batches = self.numbers.min(CHANGED_BATCHES);
        requests::send_each(self.batches().await?, 0..batches).await?;
        checkpoints.wait_written(SETTLE_BOUND).await?;
        // So that the watch has seen the last one.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let seen = checkpoints.seen();
        let took: Duration = seen[before.min(seen.len())..].iter().map(|seen| seen.end - seen.begin).sum();
        Ok(micros(took) / (batches as usize * BATCH_PUTS * self.size.nodes) as f64)
    }

    /// Time in which a copy of everything arrives: what a follower that is far behind gets is the same stream.
    async fn backup(&self) -> Result<f64> {
        let client = Client::new(vec![self.node().into()], Options::default())?;
        let begun = Instant::now();
        let (mut download, mut bytes) = (client.backup(Consistency::Linearizable).await?, 0);
        while let Some(chunk) = download.next().await.map_err(Error::msg)? {
            bytes += chunk.len();
        }
        let bytes_min = self.size.keys as usize * self.size.value_bytes;
        ensure!(bytes > bytes_min, "the backup has {bytes} bytes, expected more than {bytes_min}");
        Ok(micros(begun.elapsed()))
    }

    fn put(&self) -> Request {
        Request::new(http1::put(&format!("/v1/kv/{KEY_PLACE}/0"), &"v".repeat(self.size.value_bytes)), None)
    }

    async fn batches(&self) -> Result<Vec<Prepared>> {
        requests::connect(
            &setup::addresses(&self.cluster),
            CONNECTIONS,
            Operation::Batch,
            self.size.value_bytes,
        )
        .await
    }

    /// Connections that ask `request`.
    async fn open(&self, request: &Request) -> Result<Vec<Prepared>> {
        requests::connect_with(&setup::addresses(&self.cluster), CONNECTIONS, request).await
    }

    /// Processor time of all nodes for one request, in microseconds.
    async fn ask(&self, request: &Request) -> Result<f64> {
        self.settle().await?;
        let mut load = Load::start(self.open(request).await?, self.numbers);
        let before = setup::cpu_time(&self.cluster)?;
        tokio::time::sleep(self.window).await;
        load.stop().await?;
        let window = load.take().ensure_no_errors()?;
        ensure!(window.results.answers() > 0, "no request completed in {:?}", self.window);
        Ok(window.per_success_us(setup::cpu_time(&self.cluster)? - before))
    }

    /// Waits until the nodes have done what many writes leave to do.
    async fn settle(&self) -> Result<()> {
        wait::until(SETTLE_BOUND, "the nodes at rest", async || {
            let cpu_time = || setup::cpu_time(&self.cluster).map_err(|error| format!("{error:#}"));
            let (begun, before) = (Instant::now(), cpu_time()?);
            tokio::time::sleep(SETTLED_WINDOW).await;
            let busy = (cpu_time()? - before).as_secs_f64() / begun.elapsed().as_secs_f64();
            if busy <= SETTLED * self.size.nodes as f64 {
                Ok(())
            } else {
                Err(format!("{busy:.2} processors"))
            }
        })
        .await
    }
}

/// What it costs to append an age to a name that has `ages`; with none each goes to a name of its own.
pub async fn age_appends(filled: &Filled, ages: u32) -> Result<Costs> {
    let name = if ages == 0 { KEY_PLACE } else { "long" };
    if ages > 0 {
        let appends: Vec<_> = (0..AGES).map(|_| batch::Operation::age(name, 40)).collect();
        let request = requests::with_body("POST /v1/batch", "application/cbor", &batch::to_cbor(&appends)?);
        let writers = filled.open(&Request::new(request, None).without(Some("dcode"))).await?;
        requests::send_each(writers, 0..ages / AGES).await?;
    }
    let body = format!(r#"{{"name": "{name}", "age": 40}}"#);
    let append = requests::with_body("PUT /age", "application/json", body.as_bytes());
    Ok(vec![("append µs".to_owned(), filled.ask(&Request::new(append, None)).await?)])
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
