//! Requests for the copies that other members have of values and changes.
//!
//! Addresses are local to a node, so a request names the data by key and revision. The store
//! delivers the requests, and [`crate::mvcc::replica`] responds to them.

use std::io;
use std::sync::OnceLock;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::command::key::{Key, KeyRange};

/// Maximum number of requests that wait for delivery. Further callers wait.
const QUEUE_MAX: usize = 64;

/// A request for data that this node cannot read. Frozen since peer protocol version 11.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaRequestV1 {
    /// The stored value that `revision` wrote to `key`, with its length and digest.
    Value { key: Key, revision: u64, bytes: u32, digest: u64 },
    /// The record that `key` had at `revision`.
    Record { key: Key, revision: u64 },
    /// Up to `events_max` changes in `range`, from the revision and position `after` to the end of
    /// `revision`.
    Changes { range: KeyRange, after: (u64, u32), revision: u64, events_max: u32 },
    /// Which of `records`, each a key and the revision that wrote it, are still current but have an
    /// unreadable value. The member must have applied `revision`.
    Unreadable { records: Vec<(Key, u64)>, revision: u64 },
    /// The small stored values of `records`, which are as above, up to the first unreadable one.
    Values { records: Vec<(Key, u64)>, revision: u64 },
}

/// A request, and the destination of its result.
pub type ReplicaCall = (ReplicaRequestV1, oneshot::Sender<io::Result<Bytes>>);

/// Access to the other members.
#[derive(Default)]
pub struct Replicas(OnceLock<mpsc::Sender<ReplicaCall>>);

impl Replicas {
    /// Returns the requests, which the caller must deliver. Only the first call has an effect.
    pub fn connect(&self) -> mpsc::Receiver<ReplicaCall> {
        let (sender, calls) = mpsc::channel(QUEUE_MAX);
        self.0.get_or_init(|| sender);
        calls
    }

    /// Returns the first member's response to `request`. A value is already verified.
    ///
    /// # Errors
    /// Returns `NotFound` if every member has responded that it has no copy, and `NotConnected` if
    /// the store is not running. After any other error, a later request may succeed.
    pub async fn fetch(&self, request: ReplicaRequestV1) -> io::Result<Bytes> {
        let (sender, response) = oneshot::channel();
        let calls = self.0.get().ok_or_else(not_connected)?;
        let sent = calls.send((request, sender)).await;
        sent.map_err(|_| not_connected())?;
        response.await.map_err(|_| not_connected())?
    }

    /// Like [`Replicas::fetch`], for a thread that may block.
    pub(crate) fn fetch_blocking(&self, request: ReplicaRequestV1) -> io::Result<Bytes> {
        if hearthdb_io::simulation::is_active() {
            return Err(io::Error::other("a simulation has no thread that may block"));
        }
        let (sender, response) = oneshot::channel();
        let calls = self.0.get().ok_or_else(not_connected)?;
        let sent = calls.blocking_send((request, sender));
        sent.map_err(|_| not_connected())?;
        response.blocking_recv().map_err(|_| not_connected())?
    }
}

fn not_connected() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "no other member can be asked")
}

/// Combines the error of a read with that of the request that followed it, whose kind it keeps.
/// Clients see the result, so it has no path.
pub fn both_failed(local: &io::Error, remote: &io::Error) -> io::Error {
    let cause = match local.kind() {
        io::ErrorKind::InvalidData => "this node's copy is corrupt",
        _ => "this node's disk failed",
    };
    io::Error::new(remote.kind(), format!("{cause}, and {remote}"))
}
