//! Clients of the example `ledger`, which runs the library's transactions, indexes, exactly-once
//! routes and queues while a test injects faults.
//!
//! An order is one exactly-once transaction. It takes the next position in its series, and enqueues
//! a job that ships it. Each series reads its position in another way, and has fast or slow
//! closures. Clients repeat each request until it succeeds, and sometimes afterwards.
//!
//! **Invariants.**
//! - *Serializable:* the positions of a series are 1, 2, 3 and so on.
//! - *Strict:* an order that was acknowledged before another began has a lower position.
//! - *Exactly once:* each order has one row, and every response to it has that row's position.
//! - *Indexed:* the index returns exactly the rows, in the order of their positions.
//! - *Shipped once:* the job of each order commits once, or is listed as failed after crashes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::http::Client;
use crate::{Cluster, seed, wait};

/// The read that gives each series its positions, and the extra time of its closures, in ms.
pub const SERIES: [(&str, u64); 4] = [("key", 0), ("key", 8), ("range", 0), ("index", 0)];
const CLIENTS_PER_SERIES: usize = 3;
/// The pause before each request, so that other clients get their share of a small machine.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum time for the last requests, and then for their jobs, once the faults have ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(90);

/// A request.
#[derive(Clone, Debug)]
pub struct Order {
    series: String,
    id: String,
    body: String,
    started: Instant,
}

/// A successful response.
#[derive(Clone, Debug)]
pub struct Receipt {
    order: Order,
    position: u64,
    received: Instant,
}

impl Order {
    /// Returns an order for one of the [`SERIES`] of `round`. Its `id` must be unique there.
    pub fn new(round: &str, (numbering, pause_ms): (&str, u64), id: String) -> Self {
        let series = format!("{round}-{numbering}-{pause_ms}");
        let body =
            json!({"series": series, "id": id, "numbering": numbering, "pause_ms": pause_ms});
        Self { series, id, body: body.to_string(), started: Instant::now() }
    }

    /// Sends the order once.
    ///
    /// # Errors
    /// The request fails. It may have been applied.
    pub async fn send(&self, application: &Client) -> Result<Receipt> {
        let key = format!("{}-{}", self.series, self.id);
        let headers = [("idempotency-key", key.as_str()), ("content-type", "application/json")];
        let reply = application.request("POST /orders", &headers, self.body.clone()).await?;
        let body = String::from_utf8_lossy(&reply.body);
        ensure!(reply.status == 200, "{key}: {} {body}", reply.status);
        Ok(Receipt { order: self.clone(), position: body.parse()?, received: Instant::now() })
    }
}

/// Clients that place orders in the background.
#[derive(Debug)]
pub struct Customers {
    tasks: JoinSet<Vec<Receipt>>,
    is_stopped: Arc<AtomicBool>,
    receipts: Arc<AtomicUsize>,
}

impl Customers {
    /// Starts clients of all nodes. `round` must be unique within the cluster. Returns `None` unless
    /// the cluster has the option [`ledger`](crate::Options::ledger).
    pub fn start(cluster: &Cluster, round: &str) -> Option<Self> {
        let nodes = applications(cluster);
        let mut customers =
            Self { tasks: JoinSet::new(), is_stopped: Arc::default(), receipts: Arc::default() };
        nodes.first()?;
        for number in 0..SERIES.len() * CLIENTS_PER_SERIES {
            let customer = Customer {
                nodes: nodes.clone(),
                random: seed::rng(number as u64),
                is_stopped: Arc::clone(&customers.is_stopped),
                receipts: Arc::clone(&customers.receipts),
            };
            customers.tasks.spawn(customer.run(round.to_owned(), number));
        }
        Some(customers)
    }

    /// Waits until `count` more requests have succeeded.
    ///
    /// # Errors
    /// They take too long.
    pub async fn wait_acknowledged(&self, count: usize) -> Result<()> {
        let current = || self.receipts.load(Ordering::Relaxed);
        let target = current() + count;
        let is_reached = async || (current() >= target).ok_or("too few orders");
        wait::until(FINISH_TIMEOUT, "orders are acknowledged", is_reached).await
    }

    /// Lets each client complete its request, and checks the invariants on every running node.
    /// Returns the number of successful requests.
    ///
    /// # Errors
    /// An invariant is violated, or a request or job does not finish.
    pub async fn finish(self, cluster: &Cluster) -> Result<usize> {
        self.is_stopped.store(true, Ordering::Relaxed);
        let receipts = timeout(FINISH_TIMEOUT, self.tasks.join_all()).await;
        let receipts = receipts.context("an order keeps failing")?.concat();
        for application in applications(cluster) {
            let audit = async || audit(&application, &receipts).await;
            wait::until(FINISH_TIMEOUT, "the orders are shipped", audit).await??;
        }
        Ok(receipts.len())
    }
}

fn applications(cluster: &Cluster) -> Vec<Client> {
    let nodes = cluster.active_indexes().into_iter();
    nodes.filter_map(|node| cluster.node(node).application.clone()).collect()
}

struct Customer {
    nodes: Vec<Client>,
    random: StdRng,
    is_stopped: Arc<AtomicBool>,
    receipts: Arc<AtomicUsize>,
}

impl Customer {
    async fn run(mut self, round: String, number: usize) -> Vec<Receipt> {
        let mut receipts = Vec::<Receipt>::new();
        while !self.is_stopped.load(Ordering::Relaxed) {
            let order = match receipts.choose(&mut self.random) {
                Some(earlier) if self.random.random_ratio(1, 10) => earlier.order.clone(),
                _ => {
                    let id = format!("{number}-{}", receipts.len());
                    Order::new(&round, SERIES[number % SERIES.len()], id)
                }
            };
            receipts.push(self.place(&order).await);
            self.receipts.fetch_add(1, Ordering::Relaxed);
        }
        receipts
    }

    async fn place(&mut self, order: &Order) -> Receipt {
        loop {
            let node = self.random.random_range(0..self.nodes.len());
            let result = order.send(&self.nodes[node]).await;
            sleep(PAUSE).await;
            if let Ok(receipt) = result {
                return receipt;
            }
        }
    }
}

/// Checks the invariants through one node. `receipts` must cover every order of their series.
///
/// # Errors
/// The outer error is temporary: the request has failed, or a job has not run yet. The inner one is
/// a violation.
pub async fn audit(application: &Client, receipts: &[Receipt]) -> Result<Result<()>> {
    let mut by_series = BTreeMap::<_, Vec<_>>::new();
    for receipt in receipts {
        by_series.entry(&receipt.order.series).or_default().push(receipt);
    }
    for (series, receipts) in by_series {
        let snapshot = Snapshot::parse(application.get_json(&format!("series/{series}")).await?)?;
        if let Err(violation) = snapshot.check(&receipts) {
            return Ok(Err(violation.context(format!("the ledger's series {series} is wrong"))));
        }
        let finished = snapshot.shipments.len() + snapshot.failed.len();
        ensure!(finished == snapshot.rows.len(), "{series}: {finished} jobs have finished");
    }
    Ok(Ok(()))
}

/// A series, as pairs of an order's ID and a number.
struct Snapshot {
    /// With their positions.
    rows: Vec<(String, u64)>,
    /// The same, as the index returns them.
    indexed: Vec<(String, u64)>,
    /// With the number of commits of their jobs.
    shipments: Vec<(String, u64)>,
    failed: Vec<(String, u64)>,
}

impl Snapshot {
    fn parse(mut json: Value) -> Result<Self> {
        let mut pairs = |name: &str| serde_json::from_value(json[name].take());
        Ok(Self {
            rows: pairs("rows")?,
            indexed: pairs("indexed")?,
            shipments: pairs("shipments")?,
            failed: pairs("failed")?,
        })
    }

    fn check(&self, receipts: &[&Receipt]) -> Result<()> {
        let positions = BTreeMap::from_iter(self.rows.iter().cloned());
        let mut first_receipts = BTreeMap::new();
        for receipt in receipts {
            let Receipt { order: Order { id, .. }, position, .. } = receipt;
            let stored = positions.get(id);
            ensure!(stored == Some(position), "exactly once: {id} got {position}, has {stored:?}");
            first_receipts.entry(id).or_insert(receipt);
        }

        let mut rows = self.rows.clone();
        rows.sort_by_key(|(_, position)| *position);
        let mut latest_start = None;
        for ((id, position), expected) in rows.iter().zip(1..) {
            ensure!(*position == expected, "serializable: {id} has {position}, not {expected}");
            let receipt = first_receipts.get(id).with_context(|| format!("{id} was never sent"))?;
            ensure!(Some(receipt.received) > latest_start, "strict: {id} follows a later order");
            latest_start = latest_start.max(Some(receipt.order.started));
        }
        ensure!(self.indexed == rows, "indexed: {:?} differs from {rows:?}", self.indexed);

        let mut outcomes = BTreeMap::<_, u64>::new();
        for (id, count) in self.shipments.iter().chain(&self.failed) {
            *outcomes.entry(id).or_default() += count;
        }
        let wrong =
            outcomes.iter().find(|(id, count)| **count != 1 || !positions.contains_key(**id));
        ensure!(wrong.is_none(), "shipped once: {wrong:?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_invariant_can_fail() {
        let start = Instant::now();
        let receipt = |id: &str, position, second| {
            let started = start + Duration::from_secs(second);
            let order = Order { started, ..Order::new("round", SERIES[0], id.into()) };
            Receipt { order, position, received: started + Duration::from_millis(1) }
        };
        // The stored positions of `a` and `b`, those of the responses, and the other lists.
        for (stored, responded, indexed, commits, expected) in [
            ([1, 2], [1, 2], 2, 1, ""),
            ([1, 3], [1, 2], 2, 1, "exactly once"),
            ([1, 1], [1, 1], 2, 1, "serializable"),
            ([2, 1], [2, 1], 2, 1, "strict"),
            ([1, 2], [1, 2], 1, 1, "indexed"),
            ([1, 2], [1, 2], 2, 2, "shipped once"),
        ] {
            let rows = vec![("a".to_owned(), stored[0]), ("b".to_owned(), stored[1])];
            let snapshot = Snapshot {
                indexed: rows[..indexed].to_vec(),
                rows,
                shipments: vec![("a".into(), commits)],
                failed: Vec::new(),
            };
            let result =
                snapshot.check(&[&receipt("a", responded[0], 0), &receipt("b", responded[1], 1)]);
            let message = result.err().map_or_default(|error| error.to_string());
            assert_eq!(message.split(':').next(), Some(expected));
        }
    }
}
