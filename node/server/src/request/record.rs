//! The end of every request, in either API: its audit line, the count of rejections, throttling, the
//! access log and the log of failures.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::http::{HeaderValue, StatusCode};
use hearthdb_api::tokens::redact;
use parking_lot::Mutex;

use crate::audit;
use crate::connections::request_id::new_request_id;
use crate::request::access::Identity;
use crate::request::failures::{FailedRequest, Origin};
use crate::request::log_readers;
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, RequestedWait};
use crate::request::rejections::Limit;
use crate::request::throttle::Throttle;

/// The log target of the access log. Operators name it in `log.level`, so it must not follow the
/// module's path.
pub const ACCESS_LOG_TARGET: &str = "hearthdb_server::http";
/// The `request_id` of a call of the etcd API, which gets an ID only if it fails.
pub const NO_REQUEST_ID: &str = "-";
/// The routes whose 503 is an answer. Load balancers get it from `/leader` all the time.
const PROBE_ROUTES: [&str; 2] = ["/readyz", "/leader"];

/// Returns a duration in milliseconds, with at most three decimals.
pub fn to_logged_ms(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

/// The fields of a request for the audit log and the access log.
pub struct RequestRecord<'a> {
    pub request_id: &'a str,
    /// The ID of a request with [`NO_REQUEST_ID`], if its client has sent one or it has failed.
    pub late_id: OnceLock<HeaderValue>,
    has_failed: AtomicBool,
    pub address: IpAddr,
    /// The HTTP method, or `etcd`.
    method: &'a str,
    /// The route template, such as `/v1/tokens/{token}`, or the name of the etcd method.
    pub route: &'a str,
    /// `None` until the client is authenticated.
    pub(super) identity: Mutex<Option<Arc<Identity>>>,
    /// The user or token that the credentials refer to, if it exists.
    pub(super) claimed_name: OnceLock<String>,
    pub started: Instant,
    /// The object of the audit line, until that line is logged. Only an audited request has the
    /// lock.
    audit_object: OnceLock<Mutex<Option<String>>>,
    /// The revision of the store after an audited write.
    audit_revision: OnceLock<Option<u64>>,
}

/// How a request ended.
#[derive(Clone, Copy, Default)]
pub struct Completion<'a> {
    /// The HTTP status, or its equivalent for a gRPC call.
    pub status: StatusCode,
    /// The error code, if the request failed with one.
    pub code: Option<Code>,
    /// The cause of the failure. It is logged only for a denial or a server error.
    pub reason: &'a str,
    /// The limit that the request exceeded, if any.
    pub limit: Option<Limit>,
    pub requested_wait: RequestedWait,
}

impl<'a> RequestRecord<'a> {
    /// Starts the record of a request whose headers have just been read.
    pub fn new(request_id: &'a str, address: IpAddr, method: &'a str, route: &'a str) -> Self {
        Self {
            request_id,
            late_id: OnceLock::new(),
            has_failed: AtomicBool::new(false),
            address,
            method,
            route,
            identity: Mutex::default(),
            claimed_name: OnceLock::new(),
            started: Instant::now(),
            audit_object: OnceLock::new(),
            audit_revision: OnceLock::new(),
        }
    }

    /// Adds the request to the audit log. `object` describes what it acts on, and replaces any
    /// earlier description.
    pub fn audit(&self, object: String) {
        let slot = self.audit_object.get_or_init(Mutex::default);
        *slot.lock() = Some(redact(&object));
    }

    /// Adds the revision of the request's write to its audit line, if it has one.
    pub fn audit_revision(&self, revision: impl FnOnce() -> Option<u64>) {
        if self.audit_object.get().is_some() {
            self.audit_revision.get_or_init(revision);
        }
    }

    /// Logs and counts the outcome, and delays an overload rejection that closely follows another.
    /// Returns the latency that the client sees, without any wait that it asked for.
    pub async fn finish(
        &self,
        node: &NodeState,
        throttle: &Throttle,
        completion: Completion<'_>,
    ) -> Duration {
        self.audit_outcome(node, completion);
        node.http_metrics.rejections.record(completion.limit);
        let is_throttled = completion.status == StatusCode::TOO_MANY_REQUESTS;
        if is_throttled {
            // Boxed, so that the rare wait does not enlarge the future of every request.
            Box::pin(throttle.delay_rejection()).await;
        }
        let elapsed = self.started.elapsed().saturating_sub(completion.requested_wait.0);
        let Self { request_id, address: client, method, route, .. } = *self;
        let (status, duration_ms) = (completion.status.as_u16(), to_logged_ms(elapsed));
        let has_failed = self.record_failure(node, completion, None);
        // A throttled response is slow on purpose, and the line of a failure has its duration.
        if elapsed > node.timeouts.slow_request_threshold && !is_throttled && !has_failed {
            tracing::warn!(
                target: ACCESS_LOG_TARGET,
                request_id, %client, method, route, status, duration_ms,
                "slow request"
            );
        } else {
            tracing::debug!(
                target: ACCESS_LOG_TARGET,
                request_id, %client, method, route, status, duration_ms,
                "request"
            );
        }
        elapsed
    }

    /// Records a server error or a refusal for overload, once, and returns whether `completion` is one. A
    /// stream may fail after its request has finished. `grpc_error` is the name and the HTTP status of a
    /// gRPC code that blames the server.
    pub fn record_failure(
        &self,
        node: &NodeState,
        completion: Completion<'_>,
        grpc_error: Option<(&'static str, StatusCode)>,
    ) -> bool {
        let Completion { status, code, reason, .. } = completion;
        let (status, origin) = match grpc_error {
            _ if status.is_server_error() || code == Some(Code::Overloaded) => {
                (status, Origin::Node)
            }
            Some((_, status)) => (status, Origin::Client),
            None => return false,
        };
        if PROBE_ROUTES.contains(&self.route) {
            return false;
        }
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            let request_id = match self.request_id {
                NO_REQUEST_ID => self.late_id.get_or_init(new_request_id).to_str().ok(),
                id => Some(id),
            };
            node.failures.record(&FailedRequest {
                request_id: request_id.unwrap_or_default(),
                client: self.address,
                method: self.method,
                route: self.route,
                status,
                code: code.map(Code::as_str).or(grpc_error.map(|(name, _)| name)),
                error: reason,
                elapsed: self.started.elapsed(),
                origin,
            });
        }
        true
    }

    /// Writes the audit line if the request is audited or, subject to a rate limit, was denied. A
    /// stream may be denied after its request has finished.
    pub fn audit_outcome(&self, node: &NodeState, completion: Completion<'_>) {
        let Completion { status, code, reason, .. } = completion;
        node.audit.denial_counter.record(code, reason);
        let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        if let Some(object) = self.take_audit_object() {
            if status.is_success() && self.is_repeated_log_read(node) {
                return;
            }
            let result = match status {
                _ if status.as_u16() < 400 => "success",
                _ if is_denied => "denied",
                StatusCode::GATEWAY_TIMEOUT => "unknown",
                _ => "failure",
            };
            self.log_audit(Some(&object), result, Some(status), is_denied.then_some(reason), None);
        } else if (is_denied || code == Some(Code::TooManyAttempts))
            && let Some(suppressed) = node.audit.denial_limiter.admit(Instant::now())
        {
            let suppressed = Some(suppressed).filter(|count| *count > 0);
            self.log_audit(None, "denied", Some(status), Some(reason), suppressed);
        }
    }

    fn is_repeated_log_read(&self, node: &NodeState) -> bool {
        let identity = self.identity.lock().clone();
        let name = identity.as_ref().and_then(|identity| identity.principal.name());
        (self.method, self.route) == ("GET", log_readers::ROUTE)
            && node.audit.log_readers.is_repeat(
                name.unwrap_or_default(),
                self.address,
                Instant::now(),
            )
    }

    fn take_audit_object(&self) -> Option<String> {
        let slot = self.audit_object.get()?;
        slot.lock().take()
    }

    fn log_audit(
        &self,
        object: Option<&str>,
        result: &str,
        status: Option<StatusCode>,
        reason: Option<&str>,
        suppressed: Option<u64>,
    ) {
        let identity = self.identity.lock().clone();
        let name = identity.as_ref().and_then(|identity| identity.principal.name());
        tracing::info!(
            target: audit::TARGET,
            principal = name.unwrap_or("(anonymous)"),
            claimed = self.claimed_name.get().filter(|_| name.is_none()),
            address = %self.address,
            action = format!("{} {}", self.method, self.route),
            object,
            result,
            revision = self.audit_revision.get().copied().flatten(),
            status = status.map(|status| status.as_u16()),
            reason,
            request_id = self.request_id,
            suppressed,
            "audit"
        );
    }
}

impl Drop for RequestRecord<'_> {
    /// A client that disconnects cancels the handler, but its action may still be applied.
    fn drop(&mut self) {
        if let Some(object) = self.take_audit_object() {
            self.log_audit(Some(&object), "unknown", None, None, None);
        }
    }
}
