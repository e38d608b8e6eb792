//! The endpoints that a client sends requests to, and the one that it tries first.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hyper::header::HeaderValue;

use crate::connection::ConnectionPool;
use crate::endpoint::Endpoint;

/// One connection pool per endpoint: the configured ones in the order given, then the discovered
/// ones. Never empty. A call keeps using the list that it started with.
pub(crate) type Pools = Arc<[Arc<ConnectionPool>]>;

/// The configured and discovered endpoints of a client.
pub(crate) struct EndpointSet {
    configured: Pools,
    /// The mutex is never held across an await.
    current: Mutex<Current>,
}

struct Current {
    pools: Pools,
    /// Index in `pools` of the endpoint that responded last.
    preferred_index: usize,
}

impl EndpointSet {
    pub(crate) fn new(configured: Pools) -> Self {
        let current = Mutex::new(Current { pools: Arc::clone(&configured), preferred_index: 0 });
        Self { configured, current }
    }

    /// Returns the endpoints that the client was created with.
    pub(crate) fn configured(&self) -> &[Arc<ConnectionPool>] {
        &self.configured
    }

    /// Returns the cluster ID that new connections to the configured endpoints must report.
    pub(crate) fn cluster_id(&self) -> Option<HeaderValue> {
        self.configured.first()?.cluster_id()
    }

    /// Sets the cluster ID that new connections to the configured endpoints must report.
    pub(crate) fn require_cluster(&self, id: Option<&HeaderValue>) {
        for pool in self.configured() {
            pool.require_cluster(id);
        }
    }

    /// Returns the endpoints in use, and the index of the one to try first.
    pub(crate) fn current(&self) -> (Pools, usize) {
        let current = self.lock();
        (Arc::clone(&current.pools), current.preferred_index)
    }

    /// Returns the endpoints in use, starting with the one to try first.
    pub(crate) fn rotation(&self) -> Vec<Arc<ConnectionPool>> {
        let (pools, preferred_index) = self.current();
        let mut rotation = pools.to_vec();
        rotation.rotate_left(preferred_index);
        rotation
    }

    /// Makes `endpoint` the first to be tried, unless it is no longer in use.
    pub(crate) fn prefer(&self, endpoint: &Endpoint) {
        let mut current = self.lock();
        if let Some(index) = position(&current.pools, endpoint) {
            current.preferred_index = index;
        }
    }

    /// Prefers the next endpoint if `endpoint` is the preferred one.
    pub(crate) fn avoid(&self, endpoint: &Endpoint) {
        let mut current = self.lock();
        if position(&current.pools, endpoint) == Some(current.preferred_index) {
            current.preferred_index = (current.preferred_index + 1) % current.pools.len();
        }
    }

    /// Replaces the endpoints in use, unless `pools` is empty. The preferred endpoint stays
    /// preferred if it remains.
    pub(crate) fn replace(&self, pools: Vec<Arc<ConnectionPool>>) {
        let mut current = self.lock();
        let addresses = current.pools.iter().map(Arc::as_ptr);
        if pools.is_empty() || addresses.eq(pools.iter().map(Arc::as_ptr)) {
            return;
        }
        let preferred = current.pools.get(current.preferred_index);
        let preferred_index = preferred.and_then(|pool| position(&pools, &pool.endpoint));
        *current = Current { pools: pools.into(), preferred_index: preferred_index.unwrap_or(0) };
    }

    fn lock(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the index of `endpoint` in `pools`.
pub(crate) fn position(pools: &[Arc<ConnectionPool>], endpoint: &Endpoint) -> Option<usize> {
    pools.iter().position(|pool| pool.endpoint == *endpoint)
}
