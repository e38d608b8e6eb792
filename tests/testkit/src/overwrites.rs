//! Writers that overwrite and delete a few large values, and verification of the resulting history.
//!
//! Each write is retried with an idempotency key until it is acknowledged, so the revision of every
//! change is known. That determines the result of any historical read and the events of any watch.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;

use crate::http::Client;
use crate::load::clients::{Clients, Step};
use crate::seed;
use crate::workload::ensure_no_violations;

const PREFIX: &str = "overwrites/";
const KEYS_PER_WRITER: usize = 8;
/// Range of value sizes, in bytes. Nearly all are too large to be stored inline.
const VALUE_BYTES: std::ops::Range<usize> = 256..32 << 10;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum time for a write to be acknowledged, including a restart of the cluster.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for an expected event to arrive.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of times that a verification starts over because of a compaction.
const ATTEMPTS_MAX: usize = 20;

/// One writer per node, and all changes that they have made. A cluster supports only one instance.
#[derive(Debug)]
pub struct Overwrites {
    /// Empty while the writers are running.
    writers: Vec<Writer>,
    running: Option<Clients<Writer>>,
}

/// An acknowledged write.
#[derive(Clone, Debug)]
struct Change {
    revision: u64,
    key: String,
    /// The number of the write and the size of its value, or `None` for a delete.
    put: Option<(usize, usize)>,
}

/// The last put of each existing key.
type Keys<'a> = BTreeMap<&'a str, &'a Change>;

impl Overwrites {
    /// Prepares writers that use all of `clients`, without starting them.
    pub fn new(clients: &[Client]) -> Self {
        let writers = (0..clients.len()).map(|id| Writer {
            clients: clients.to_vec(),
            id,
            random: seed::rng(500 + id as u64),
            exists: [false; KEYS_PER_WRITER],
            changes: Vec::new(),
        });
        Self { writers: writers.collect(), running: None }
    }

    /// Starts the writers, unless they are running.
    pub fn start(&mut self) {
        self.running.get_or_insert_with(|| Clients::start(self.writers.drain(..)));
    }

    /// Stops each writer once its current write is acknowledged, which needs a quorum.
    ///
    /// # Errors
    /// A write was rejected or never acknowledged.
    pub async fn stop(&mut self) -> Result<()> {
        if let Some(running) = self.running.take() {
            self.writers = running.stop().await.context("consistency violations")?;
        }
        Ok(())
    }

    /// Verifies the current values, historical reads and a watch of the entire retained history on
    /// the node of `client`. The writers must be stopped. Returns the oldest revision that was read
    /// and the number of events after it.
    ///
    /// # Errors
    /// A request fails, or a response differs from the acknowledged writes.
    pub async fn verify(&self, client: &Client) -> Result<(u64, usize)> {
        ensure!(self.running.is_none(), "the writers are still running");
        let mut changes: Vec<_> = self.writers.iter().flat_map(|w| &w.changes).collect();
        changes.sort_by_key(|change| change.revision);
        let newest = client.revision().await?;
        if let Some(lost) = changes.last().filter(|last| last.revision > newest) {
            ensure_no_violations(&[format!("{lost:?} is newer than revision {newest}")])?;
        }
        for _ in 0..ATTEMPTS_MAX {
            let oldest = oldest_revision(client).await?;
            let mut is_complete = true;
            for revision in [newest, oldest.midpoint(newest), oldest] {
                is_complete &= verify_list(client, &changes, revision).await?;
            }
            if is_complete && verify_watch(client, &changes, oldest).await? {
                let events = changes.iter().filter(|change| change.revision > oldest);
                return Ok((oldest, events.count()));
            }
        }
        bail!("the history was compacted during each of {ATTEMPTS_MAX} verifications")
    }
}

async fn oldest_revision(client: &Client) -> Result<u64> {
    let reply = client.get("v1/kv?limit=1&revision=1").await?;
    if reply.status == 200 {
        return Ok(1);
    }
    let oldest = reply.json()?["oldest_revision"].as_u64();
    oldest.with_context(|| format!("read revision 1: {reply}"))
}

/// Lists the keys at `revision`. Returns `false` if it has been compacted.
async fn verify_list(client: &Client, changes: &[&Change], revision: u64) -> Result<bool> {
    let path = format!("v1/kv?prefix={PREFIX}&values=true&revision={revision}");
    let reply = client.get(&path).await?;
    if reply.has_code("compacted") {
        return Ok(false);
    }
    ensure!(reply.status == 200, "GET {path}: {reply}");
    let page = reply.json()?;
    let items = page["items"].as_array().context("no items in the page")?;
    let mut expected = keys_at(changes, revision);
    let mut violations = Vec::new();
    for item in items {
        let put = expected.remove(item["key"].as_str().unwrap_or_default());
        if !put.is_some_and(|put| put.matches(item)) {
            let item = item.to_string();
            violations.push(format!("at {revision}: expected {put:?}, found {item:.200}"));
        }
    }
    violations.extend(expected.values().map(|put| format!("at {revision}: {put:?} is missing")));
    ensure_no_violations(&violations).map(|()| true)
}

/// Watches the changes after `revision`. Returns `false` if some have been compacted.
async fn verify_watch(client: &Client, changes: &[&Change], revision: u64) -> Result<bool> {
    let path = format!("v1/watch?prefix={PREFIX}&previous=true&after={revision}");
    let mut events = match client.open_event_stream(&path, &[]).await {
        Err(_) if oldest_revision(client).await? > revision => return Ok(false),
        events => events?,
    };
    let mut keys = keys_at(changes, revision);
    for change in changes.iter().filter(|change| change.revision > revision) {
        let event = tokio::time::timeout(EVENT_TIMEOUT, events.next_event()).await;
        let event = event.with_context(|| format!("no event for {change:?}"))??;
        let event = event.with_context(|| format!("the stream ended before {change:?}"))?;
        if event.kind == "overflow" {
            return Ok(false);
        }
        let previous = change.apply(&mut keys);
        let found_previous = &event.data["previous"];
        let is_expected = event.kind == change.put.map_or("delete", |_| "put")
            && event.data["key"] == change.key
            && change.matches(&event.data)
            && previous.map_or(found_previous.is_null(), |put| put.matches(found_previous));
        if !is_expected {
            let found = format!("{} {} {}", event.kind, event.id, event.data);
            ensure_no_violations(&[format!(
                "expected {change:?} after {previous:?}, received {found:.200}"
            )])?;
        }
    }
    Ok(true)
}

fn keys_at<'a>(changes: &[&'a Change], revision: u64) -> Keys<'a> {
    let mut keys = Keys::new();
    for change in changes.iter().filter(|change| change.revision <= revision) {
        change.apply(&mut keys);
    }
    keys
}

impl Change {
    /// Returns the put that this change replaces in `keys`.
    fn apply<'a>(&'a self, keys: &mut Keys<'a>) -> Option<&'a Self> {
        match self.put {
            Some(_) => keys.insert(&self.key, self),
            None => keys.remove(self.key.as_str()),
        }
    }

    fn value(&self) -> Option<String> {
        let (number, bytes) = self.put?;
        let pattern = format!("{}={number};", self.key);
        let mut value = pattern.repeat(bytes.div_ceil(pattern.len()));
        value.truncate(bytes);
        Some(value)
    }

    /// Returns whether a list item or an event has the revision and value of this change.
    fn matches(&self, found: &Value) -> bool {
        let value = self.value().map(|value| BASE64_STANDARD.encode(value));
        found["revision"] == self.revision && found["value"].as_str() == value.as_deref()
    }
}

#[derive(Debug)]
struct Writer {
    clients: Vec<Client>,
    id: usize,
    random: StdRng,
    /// Whether each of the writer's keys exists.
    exists: [bool; KEYS_PER_WRITER],
    changes: Vec<Change>,
}

impl Step for Writer {
    async fn step(&mut self) -> Result<Option<usize>> {
        let (index, number) = (self.random.random_range(0..KEYS_PER_WRITER), self.changes.len());
        let is_put = !self.exists[index] || self.random.random_ratio(4, 5);
        let mut change = Change {
            revision: 0,
            key: format!("{PREFIX}{}/{index}", self.id),
            put: is_put.then(|| (number, self.random.random_range(VALUE_BYTES))),
        };
        let line = format!("{} /v1/kv/{}", if is_put { "PUT" } else { "DELETE" }, change.key);
        let body = change.value().unwrap_or_default();
        let idempotency_key = format!("overwrite-{}-{number}", self.id);
        let headers = [("idempotency-key", idempotency_key.as_str())];
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let (node, reply) = loop {
            let node = self.random.random_range(0..self.clients.len());
            match self.clients[node].request(&line, &headers, body.clone()).await {
                Ok(reply) if reply.status < 500 && reply.status != 429 => break (node, reply),
                other => ensure!(Instant::now() < deadline, "{line}: {other:?}"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        let expected = match (is_put, self.exists[index]) {
            (true, true) => 200,
            (true, false) => 201,
            (false, _) => 204,
        };
        ensure!(reply.status == expected, "{line}: expected {expected}, got {reply}");
        change.revision = reply.header("hearth-revision").parse()?;
        self.exists[index] = is_put;
        self.changes.push(change);
        Ok(Some(node))
    }
}
