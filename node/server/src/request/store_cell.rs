//! A cell for the store, on which requests wait until the store is open.

use std::time::Duration;

use tokio::sync::{SetOnce, watch};
use tokio::time::timeout;

use crate::request::admission::AdmissionGate;
use crate::request::problem::{Code, Problem};

/// A cell that holds the store. It is empty until the cluster is formed and the state is loaded.
pub struct StoreCell {
    store: SetOnce<AdmissionGate>,
    /// Maximum time that a request waits for the store.
    request_timeout: Duration,
    /// Whether the cell stays empty.
    pub is_compute_only: bool,
    /// The reason why the store does not open without an operator, if that is known. It is public.
    pub wait_reason: watch::Sender<Option<String>>,
}

impl StoreCell {
    /// Creates an empty cell.
    pub fn new(request_timeout: Duration, is_compute_only: bool) -> Self {
        let wait_reason = watch::Sender::new(None);
        Self { store: SetOnce::new(), request_timeout, is_compute_only, wait_reason }
    }

    /// Fails with 503 if this node will never have a store.
    fn check_exists(&self) -> Result<(), Problem> {
        let detail = "this node has no store, because compute.only is set. Use a cluster member";
        if self.is_compute_only { Err(Problem::new(Code::NoLeader, detail)) } else { Ok(()) }
    }

    /// Sets the store and wakes all waiting requests.
    ///
    /// # Errors
    /// Fails if the store is already set.
    pub fn set(&self, store: AdmissionGate) -> anyhow::Result<()> {
        anyhow::ensure!(self.store.set(store).is_ok(), "the store was opened twice");
        Ok(())
    }

    /// Returns the store if it is open.
    pub fn get(&self) -> Option<&AdmissionGate> {
        self.store.get()
    }

    /// Waits for the store to open and returns it. Requests wait for this as they do for a leader,
    /// because a load balancer may send requests to a restarted container before its first health
    /// check.
    ///
    /// # Errors
    /// Returns 503 if the store does not open within the request timeout.
    pub(crate) async fn wait_until_open(&self) -> Result<&AdmissionGate, Problem> {
        if let Some(store) = self.store.get() {
            return Ok(store);
        }
        self.check_exists()?;
        timeout(self.request_timeout, self.store.wait()).await.map_err(|_| {
            let starting = "this node is starting: it is waiting for the cluster to form or loading \
                            its state. Retry later";
            let reason = self.wait_reason.borrow().clone();
            Problem::new(Code::NoLeader, reason.unwrap_or_else(|| starting.to_owned()))
        })
    }
}
