//! Tells a silent node from a slow request or an idle stream. A running node responds to a probe
//! immediately, even if a request is blocked.
//!
//! A node counts as silent only if another one responds. Otherwise the client itself, its network
//! or the whole cluster may be slow, and leaving would only repeat the work.
//!
//! Known limitation: probes use other connections, so only a timeout detects the loss of one
//! connection, or of a node behind a load balancer.
//!
//! This module, `client` and `connection` import each other. A probe is a request of the client, and
//! each request and connection is in turn watched by probes.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::Method;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::client::Client;
use crate::connection::{ConnectionPool, StreamingBody, TransportError};

/// Minimum time between two background probes of a node, however many calls and streams wait for it.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a late response to a probe still counts.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The reason that is reported for a silent node.
pub(crate) const SILENT: &str = "the node stopped responding to liveness probes";

/// The signs of life of one endpoint. The mutexes are never held across an await.
#[derive(Default)]
pub(crate) struct Liveness {
    probed_at: Mutex<Option<Instant>>,
    responded_at: Mutex<Option<Instant>>,
    response: Notify,
}

impl Liveness {
    /// Records a response to any request, whatever its status.
    pub(crate) fn record_response(&self) {
        *self.responded_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        self.response.notify_waiters();
    }

    pub(crate) fn has_responded_within(&self, period: Duration) -> bool {
        let responded_at = self.responded_at.lock().unwrap_or_else(PoisonError::into_inner);
        responded_at.is_some_and(|at| at.elapsed() < period)
    }
}

impl Client {
    /// Completes once the node has missed `probes` probes in a row, and another node responds.
    /// Later calls then start elsewhere.
    pub(crate) async fn wait_until_silent(&self, pool: &Arc<ConnectionPool>, probes: u32) {
        loop {
            // Wait at least the connect timeout, so that a request that cannot connect fails first
            // and is reported as not sent.
            sleep(PROBE_INTERVAL.max(self.options().connect_timeout)).await;
            if pool.liveness.has_responded_within(PROBE_INTERVAL) || self.others(pool).is_empty() {
                continue;
            }
            tokio::select! {
                biased;
                () = pool.liveness.response.notified() => {}
                () = self.probe_until_another_responds(pool, probes) => break,
            }
        }
        self.endpoint_set().avoid(&pool.endpoint);
    }

    /// Probes only `pool` for `head_start` intervals, and then the other endpoints too.
    async fn probe_until_another_responds(&self, pool: &Arc<ConnectionPool>, head_start: u32) {
        for round in 0.. {
            let others = if round < head_start { Vec::new() } else { self.others(pool) };
            if others.iter().any(|other| other.liveness.has_responded_within(PROBE_INTERVAL)) {
                return;
            }
            let mut responses = FuturesUnordered::new();
            self.start_probe(pool);
            for other in &others {
                responses.push(other.liveness.response.notified());
                self.start_probe(other);
            }
            match timeout(PROBE_INTERVAL, responses.next()).await {
                Ok(None) => sleep(PROBE_INTERVAL).await,
                Ok(Some(())) => return,
                Err(_) => {}
            }
        }
    }

    fn others(&self, pool: &ConnectionPool) -> Vec<Arc<ConnectionPool>> {
        let mut pools = self.endpoint_set().rotation();
        pools.retain(|other| other.endpoint != pool.endpoint);
        pools
    }

    /// Probes in a task, because others depend on the response even if the caller is not polled.
    fn start_probe(&self, pool: &Arc<ConnectionPool>) {
        let mut probed_at = pool.liveness.probed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL) {
            *probed_at = Some(Instant::now());
            let (client, pool) = (self.clone(), Arc::clone(pool));
            tokio::spawn(async move { client.probe(&pool, Instant::now() + PROBE_TIMEOUT).await });
        }
    }

    /// Succeeds if the node responds, whatever the status.
    pub(crate) async fn probe(
        &self,
        pool: &ConnectionPool,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let mut request = pool.anonymous_get("/livez").map_err(TransportError::NotSent)?;
        *request.method_mut() = Method::HEAD;
        pool.exchange(request, deadline, self.options()).await.map(drop)
    }
}

/// A streaming body that fails if its node becomes silent.
pub(crate) struct ProbedBody {
    body: StreamingBody,
    client: Client,
    pool: Arc<ConnectionPool>,
    /// The number of missed probes after which the stream fails.
    pub(crate) missed_probes_max: u32,
    /// Kept until data arrives, so that a caller that often cancels its read also detects silence.
    silence: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl ProbedBody {
    pub(crate) fn new(body: StreamingBody, client: Client, pool: Arc<ConnectionPool>) -> Self {
        Self { body, client, pool, missed_probes_max: 1, silence: None }
    }

    /// Like [`StreamingBody::next_chunk`]. Cancel safe.
    pub(crate) async fn next_chunk(
        &mut self,
        idle_timeout: Duration,
    ) -> Result<Option<Bytes>, String> {
        let silence = self.silence.get_or_insert_with(|| {
            let (client, pool) = (self.client.clone(), Arc::clone(&self.pool));
            let probes = self.missed_probes_max;
            Box::pin(async move { client.wait_until_silent(&pool, probes).await })
        });
        let chunk = tokio::select! {
            biased;
            chunk = self.body.next_chunk(idle_timeout) => chunk,
            () = silence => Err(SILENT.to_owned()),
        };
        self.silence = None;
        chunk.inspect_err(|_| self.client.endpoint_set().avoid(&self.pool.endpoint))
    }
}
