//! The workloads and their keys.

use anyhow::{Result, ensure};
use bytes::Bytes;

use super::client::Api;

/// Numbered keys under one prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Keys {
    prefix: &'static str,
    pub count: usize,
    pub value_bytes: usize,
}

impl Keys {
    pub const fn new(prefix: &'static str, count: usize, value_bytes: usize) -> Self {
        Self { prefix, count, value_bytes }
    }

    /// Returns a key. Indexes wrap around.
    pub fn key(self, index: usize) -> Bytes {
        format!("{}/{:08}", self.prefix, index % self.count).into()
    }

    /// Returns the path of a key in the HTTP API, where it has no leading slash.
    pub fn path(self, index: usize) -> String {
        format!("/v1/kv{}/{:08}", self.prefix, index % self.count)
    }

    /// Returns the exclusive end of the range.
    pub fn end(self) -> Bytes {
        format!("{}0", self.prefix).into()
    }
}

pub const SMALL: Keys = Keys::new("/small", 4000, 256);
/// With this many keys, Hearth no longer keeps values of this size in memory.
pub const MANY: Keys = Keys::new("/many", 100_000, 256);
pub const PODS: Keys = Keys::new("/registry/pods/default", 30_000, 4 << 10);
pub const LEASED: Keys = Keys::new("/leased", 4000, 256);
pub const WATCHED: Keys = Keys::new("/watched", 1, 256);
/// Resumed watches must pass many changes of the busy keys to find the one of their quiet key.
pub const BUSY: Keys = Keys::new("/busy", 100, 100);
pub const QUIET: Keys = Keys::new("/quiet", 200, 100);
pub const TXN_PUTS: usize = 100;

/// The operation that a workload repeats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Put(Keys),
    /// A put, while another client sends a small one every 10 ms. Only the large puts are counted.
    LargePut(Keys),
    /// A linearizable get.
    Get(Keys),
    /// A transaction of [`TXN_PUTS`] puts.
    Txn(Keys),
    /// Grant a lease, put a key with it, and revoke it.
    Lease,
    /// Create a watch on a new stream, and cancel it.
    OpenWatch,
    /// List all pods at one revision, in pages of this size.
    List(usize),
    /// The same, at a revision after which every pod was overwritten.
    ListPast(usize),
    Count,
    ListKeys,
    /// Get a pod and compare-and-swap it, while each node has a watcher with `prev_kv`.
    Update,
    /// Watch from the past with `prev_kv`, until one change of every pod has arrived.
    Replay,
    /// Put a key, and wait until this many streams have the event.
    FanOut(usize),
    /// Resume this many watches at one old revision, and wait for the event of each.
    Resume(usize),
}

/// Clients that repeat an action in a closed loop.
#[derive(Clone, Copy)]
pub struct Workload {
    pub name: &'static str,
    pub action: Action,
    pub clients: usize,
    /// Number of connections, round-robin over the nodes. The first goes to the leader.
    pub connections: usize,
}

/// Name, action, clients and connections, in execution order. The replay needs the pods unchanged
/// since they were overwritten. The large puts are last because they leave the most work behind.
const GRPC_WORKLOADS: [(&str, Action, usize, usize); 23] = [
    ("put-256B-1", Action::Put(SMALL), 1, 1),
    ("put-256B-64", Action::Put(SMALL), 64, 64),
    ("put-256B-512-over-3", Action::Put(SMALL), 512, 3),
    ("put-4KiB-64", Action::Put(Keys::new("/4KiB", 4000, 4 << 10)), 64, 64),
    ("get-1", Action::Get(SMALL), 1, 1),
    ("get-64", Action::Get(SMALL), 64, 64),
    ("get-512-over-3", Action::Get(SMALL), 512, 3),
    ("lease-grant-put-revoke", Action::Lease, 32, 32),
    ("txn-100-puts", Action::Txn(SMALL), 8, 8),
    ("watch-open-cancel", Action::OpenWatch, 16, 3),
    ("pods-get", Action::Get(PODS), 64, 3),
    ("pods-list-by-500", Action::List(500), 2, 2),
    ("pods-list-by-10000", Action::List(10_000), 2, 2),
    ("pods-count", Action::Count, 4, 4),
    ("pods-keys", Action::ListKeys, 2, 2),
    ("pods-update-3-watchers", Action::Update, 64, 3),
    ("pods-list-past-by-500", Action::ListPast(500), 2, 2),
    ("pods-replay-30000-events", Action::Replay, 1, 1),
    ("fan-out-1000", Action::FanOut(1000), 1, 1),
    ("resume-1", Action::Resume(1), 1, 1),
    ("resume-200", Action::Resume(QUIET.count), 1, 1),
    ("put-100KiB-8", Action::LargePut(Keys::new("/100KiB", 64, 100 << 10)), 8, 8),
    ("put-1MiB-8", Action::LargePut(Keys::new("/1MiB", 64, 1 << 20)), 8, 8),
];

/// An HTTP/1.1 connection serves one client.
const HTTP_WORKLOADS: [(&str, Action, usize, usize); 6] = [
    ("put-1", Action::Put(MANY), 1, 1),
    ("put-64", Action::Put(MANY), 64, 64),
    ("put-256", Action::Put(MANY), 256, 256),
    ("get-1", Action::Get(MANY), 1, 1),
    ("get-64", Action::Get(MANY), 64, 64),
    ("get-256", Action::Get(MANY), 256, 256),
];

/// Returns the workloads of `api` that match any of `patterns`, or all if there are no patterns.
pub fn select(api: Api, patterns: &[String]) -> Result<Vec<Workload>> {
    let is_match = |pattern: &str, name: &str| {
        pattern.strip_suffix('*').map_or(name == pattern, |prefix| name.starts_with(prefix))
    };
    let workloads = match api {
        Api::Grpc => GRPC_WORKLOADS.as_slice(),
        Api::Http => HTTP_WORKLOADS.as_slice(),
    };
    let names: Vec<&str> = workloads.iter().map(|(name, ..)| *name).collect();
    for pattern in patterns {
        let is_known = names.iter().any(|name| is_match(pattern, name));
        ensure!(is_known, "{pattern} matches none of the workloads: {}", names.join(", "));
    }
    Ok(workloads
        .iter()
        .filter(|(name, ..)| {
            patterns.is_empty() || patterns.iter().any(|pattern| is_match(pattern, name))
        })
        .map(|&(name, action, clients, connections)| Workload {
            name,
            action,
            clients,
            connections,
        })
        .collect())
}
