//! Member discovery: a background task that keeps the client's endpoints in sync with the
//! membership in `GET /v1/cluster`.
//!
//! The task starts with the first response that names a cluster, waits before its first request,
//! and is aborted with the client. Calls never wait for it, and its failures never fail a call.
//!
//! An advertised address may mean something else where the client runs, or be reused later. A
//! member is therefore used only once it has been reached, and each connection to it must report
//! the cluster's ID before it carries a token or a request. Once the membership has been read, the
//! same applies to the configured endpoints, unless the client has only one endpoint in all.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hearthdb_api::cluster::ClusterStatus;
use hearthdb_api::headers::HEARTH_CLUSTER_ID;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::connection::{ConnectionPool, HttpResponse};
use crate::endpoint::{Endpoint, is_loopback};
use crate::endpoint_set::{EndpointSet, position};
use crate::options::Options;

/// Maximum delay before the first refresh. A short-lived client exits before it.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(2);
/// Timeout of each request, in addition to the connect timeout. A node collects the cluster status
/// within half a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of members that are considered in addition to the configured endpoints.
const DISCOVERED_MAX: usize = 32;

/// Owns the discovery task of a client.
#[derive(Default)]
pub(crate) struct Discovery(Mutex<Option<Task>>);

struct Task {
    /// The ID of the cluster that served the client's latest call. It is ignored while the
    /// configured endpoints are verified.
    cluster_id: watch::Sender<HeaderValue>,
    handle: JoinHandle<()>,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

impl Discovery {
    /// Records the cluster that sent a response, and starts the task if it is not running.
    pub(crate) fn observe(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        endpoints: &Arc<EndpointSet>,
        options: &Options,
    ) {
        let (Some(interval), Some(id)) =
            (options.discovery_interval, headers.get(HEARTH_CLUSTER_ID))
        else {
            return;
        };
        if status == StatusCode::UNAUTHORIZED || status.is_server_error() {
            return;
        }
        let mut task = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &*task {
            Some(task) if !task.handle.is_finished() => {
                if *task.cluster_id.borrow() != id {
                    task.cluster_id.send_replace(id.clone());
                }
            }
            _ => {
                let (cluster_id, receiver) = watch::channel(id.clone());
                let refresher = Refresher::new(Arc::clone(endpoints), options.clone());
                let handle = tokio::spawn(refresher.run(receiver, interval));
                *task = Some(Task { cluster_id, handle });
            }
        }
    }
}

/// The state of the discovery task.
struct Refresher {
    endpoints: Arc<EndpointSet>,
    options: Options,
    /// The discovered endpoints in use, by member ID.
    discovered: Vec<(u64, Arc<ConnectionPool>)>,
}

/// The status with which the cluster refused to list its members: 401 or 403.
struct Refused(StatusCode);

impl Refresher {
    fn new(endpoints: Arc<EndpointSet>, options: Options) -> Self {
        Self { endpoints, options, discovered: Vec::new() }
    }

    async fn run(mut self, cluster_id: watch::Receiver<HeaderValue>, interval: Duration) {
        sleep(interval.min(FIRST_DELAY_MAX)).await;
        loop {
            let id = self.endpoints.cluster_id();
            let id = id.unwrap_or_else(|| cluster_id.borrow().clone());
            let result = self.refresh(&id).await;
            if result.is_err() {
                // Without this task, the client could never follow a restore.
                self.endpoints.require_cluster(None);
            }
            match result {
                // The jitter keeps clients that started together from refreshing together.
                Ok(()) => sleep(interval - interval.mul_f64(rand::random::<f64>() / 4.0)).await,
                // Repeated authentication failures would get this host throttled. The task starts
                // again once a call is accepted.
                Err(Refused(StatusCode::UNAUTHORIZED)) => return,
                // The permissions of a token never change.
                Err(Refused(_)) => return std::future::pending().await,
            }
        }
    }

    /// Updates the endpoints from the first node of the cluster that knows a leader. The member
    /// list of any other node may be stale. Changes nothing if there is no such node, unless the
    /// cluster has been replaced.
    async fn refresh(&mut self, cluster_id: &HeaderValue) -> Result<(), Refused> {
        let mut configured = self.endpoints.configured().to_vec();
        let mut sources = self.endpoints.rotation();
        let preferred = sources.first().map(|pool| pool.endpoint.clone());
        // Configured endpoints come first, including those that are not in use.
        sources.sort_by_key(|pool| position(&configured, &pool.endpoint).is_none());
        let unused = configured.iter().cloned();
        let unused = unused.filter(|pool| position(&sources, &pool.endpoint).is_none());
        let sources: Vec<_> = unused.chain(sources.iter().cloned()).collect();

        let mut has_responded = false;
        for source in sources {
            let Some(response) = self.get(&source, "/v1/cluster").await else {
                continue;
            };
            match response.headers.get(HEARTH_CLUSTER_ID) {
                None => continue,
                Some(id) if id == cluster_id => has_responded = true,
                Some(_) => {
                    // Another cluster has taken over the address.
                    configured.retain(|pool| pool.endpoint != source.endpoint);
                    continue;
                }
            }
            if let StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN = response.status {
                return Err(Refused(response.status));
            }
            let status = serde_json::from_slice::<ClusterStatus>(&response.body);
            let Ok(status @ ClusterStatus { leader: Some(_), .. }) = status else {
                continue;
            };
            self.update_members(&status, cluster_id).await;
            let has_alternative = self.endpoints.configured().len() + self.discovered.len() > 1;
            self.endpoints.require_cluster(has_alternative.then_some(cluster_id));
            configured.extend(self.discovered.iter().map(|(_, pool)| Arc::clone(pool)));
            self.endpoints.replace(configured);
            // Moves off a failed or removed node, and back to a configured endpoint.
            if preferred.as_ref() != Some(&source.endpoint) && self.is_ready(&source).await {
                self.endpoints.prefer(&source.endpoint);
            }
            break;
        }
        if !has_responded && self.endpoints.cluster_id().is_some() {
            self.follow_restore(cluster_id).await;
        }
        Ok(())
    }

    /// Adopts the cluster at the first configured endpoint that responds, because a restore from a
    /// backup changes the cluster ID. Call it only if no known member reports `old_id`.
    async fn follow_restore(&mut self, old_id: &HeaderValue) {
        for pool in self.endpoints.configured() {
            let probe = ConnectionPool::new(pool.endpoint.clone(), pool.connector.clone());
            let Ok(request) = probe.anonymous_get("/livez") else {
                continue;
            };
            let response = probe.exchange(request, self.deadline(), &self.options);
            let headers = response.await.map(|response| response.headers);
            let Some(id) = headers.unwrap_or_default().remove(HEARTH_CLUSTER_ID) else {
                continue;
            };
            if id != old_id {
                self.discovered.clear();
                self.endpoints.require_cluster(Some(&id));
                self.endpoints.replace(self.endpoints.configured().to_vec());
            }
            return;
        }
    }

    /// Forgets the members that have been removed or moved, and adds the reachable new ones.
    async fn update_members(&mut self, status: &ClusterStatus, cluster_id: &HeaderValue) {
        let configured = self.endpoints.configured();
        let connector = configured.iter().find_map(|pool| pool.connector.clone());
        let given: Vec<_> = configured.iter().map(|pool| &pool.endpoint).collect();
        let mut known = std::mem::take(&mut self.discovered);
        known.retain(|(_, pool)| pool.cluster_id().as_ref() == Some(cluster_id));
        let mut candidates = JoinSet::new();
        for member in &status.members {
            if self.discovered.len() + candidates.len() == DISCOVERED_MAX {
                break;
            }
            let pool = known.iter().find(|(id, _)| *id == member.id);
            let pool = pool.map(|(_, pool)| Arc::clone(pool));
            let endpoint = match &member.http {
                Some(address) => usable_endpoint(address, &given, self.options.has_secret()),
                // The member is down, and may come back at the same address.
                None => pool.as_ref().map(|pool| pool.endpoint.clone()),
            };
            match (pool, endpoint) {
                (_, None) => {}
                (Some(pool), Some(endpoint)) if pool.endpoint == endpoint => {
                    self.discovered.push((member.id, pool));
                }
                (_, Some(endpoint)) => {
                    let pool = ConnectionPool::new(endpoint, connector.clone());
                    pool.require_cluster(Some(cluster_id));
                    let (id, options, deadline) =
                        (member.id, self.options.clone(), self.deadline());
                    candidates.spawn(async move {
                        let is_reachable = pool.connect(deadline, &options).await.is_ok();
                        is_reachable.then(|| (id, Arc::new(pool)))
                    });
                }
            }
        }
        let reachable = candidates.join_all().await.into_iter().flatten();
        self.discovered.extend(reachable);
        self.discovered.sort_by_key(|(id, _)| *id);
    }

    async fn is_ready(&self, pool: &ConnectionPool) -> bool {
        let response = self.get(pool, "/readyz").await;
        response.is_some_and(|response| response.status.is_success())
    }

    /// Returns the response, whatever its status, or `None` if there is none.
    async fn get(&self, pool: &ConnectionPool, path: &'static str) -> Option<HttpResponse> {
        let mut request = pool.anonymous_get(path).ok()?;
        if let Some(authorization) = self.options.authorization().ok()? {
            request.headers_mut().insert(AUTHORIZATION, authorization);
        }
        let exchange = pool.exchange(request, self.deadline(), &self.options);
        exchange.await.ok()
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.options.connect_timeout + RESPONSE_TIMEOUT
    }
}

/// Returns the endpoint for an advertised `host:port`, or `None` if the address is `configured`
/// already, cannot identify a member from here, or would expose the token.
fn usable_endpoint(address: &str, configured: &[&Endpoint], has_token: bool) -> Option<Endpoint> {
    let is_tls = configured.iter().any(|endpoint| endpoint.is_tls());
    let scheme = if is_tls { "https" } else { "http" };
    let endpoint: Endpoint = format!("{scheme}://{address}").parse().ok()?;
    let is_local = |endpoint: &&Endpoint| is_loopback(endpoint.host());
    let is_usable = if is_local(&&endpoint) {
        configured.iter().any(is_local)
    } else {
        // Plaintext to loopback may be a tunnel, which the token must not bypass.
        let exposes_token = has_token && !is_tls && configured.iter().all(is_local);
        let address = endpoint.host().parse::<IpAddr>();
        !exposes_token && !address.is_ok_and(|ip| ip.is_unspecified())
    };
    (is_usable && !configured.contains(&&endpoint)).then_some(endpoint)
}

#[cfg(test)]
mod tests;
