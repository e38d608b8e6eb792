//! The audit log: one line for each administrative request, backup, prefix delete and denied
//! request.
//!
//! Lines go to the ordinary log under the target [`TARGET`], regardless of `log.level`. They never
//! contain headers, bodies or values, and a denied request is identified only by its route.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use hearth_raft::Principal;

/// The log target of audit lines.
pub(crate) const TARGET: &str = "audit";
/// Maximum number of denied requests logged per [`DENIALS_PERIOD`], so that unauthenticated clients
/// cannot flood the log.
const DENIALS_MAX: u32 = 10;
const DENIALS_PERIOD: Duration = Duration::from_secs(1);

/// A response extension that names what a request acted on, if its URL does not.
#[derive(Clone)]
pub(crate) struct AuditObject(pub(crate) String);

/// Logs an action that the node initiated.
pub(crate) fn record_internal(action: &str, object: &str, succeeded: bool) {
    let result = if succeeded { "success" } else { "failure" };
    tracing::info!(
        target: TARGET,
        principal = "(node)",
        address = "local",
        action,
        object,
        result,
        "audit"
    );
}

/// The audit line of one request.
pub(crate) struct AuditRecord<'a> {
    pub(crate) request_id: &'a str,
    pub(crate) address: IpAddr,
    pub(crate) method: &'a str,
    /// The route template, such as `/v1/tokens/{token}`.
    pub(crate) route: &'a str,
    /// `None` until the client is authenticated.
    pub(crate) principal: Option<Arc<Principal>>,
    /// The path and query. Set if and only if the request is authorized and audited.
    pub(crate) object: Option<String>,
}

impl AuditRecord<'_> {
    /// Logs an audited request that ended with `status`.
    pub(crate) fn finish(&mut self, status: StatusCode, object: Option<&AuditObject>) {
        let Some(target) = self.object.take() else {
            return;
        };
        let result = match status {
            _ if status.is_success() => "success",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "denied",
            StatusCode::GATEWAY_TIMEOUT => "unknown",
            _ => "failure",
        };
        self.log(
            Some(object.map_or(&target, |object| &object.0)),
            result,
            Some(status),
            None,
        );
    }

    /// Logs a denied request, subject to the rate limit.
    pub(crate) fn log_denial(&self, status: StatusCode, limiter: &DenialLimiter) {
        if let Some(suppressed) = limiter.admit(Instant::now()) {
            self.log(
                None,
                "denied",
                Some(status),
                Some(suppressed).filter(|count| *count > 0),
            );
        }
    }

    fn log(
        &self,
        object: Option<&str>,
        result: &str,
        status: Option<StatusCode>,
        suppressed: Option<u64>,
    ) {
        tracing::info!(
            target: TARGET,
            principal = self.principal.as_ref().map_or("(anonymous)", |principal| &principal.name),
            address = %self.address,
            action = format!("{} {}", self.method, self.route),
            object,
            result,
            status = status.map(|status| status.as_u16()),
            request_id = self.request_id,
            suppressed,
            "audit"
        );
    }
}

impl Drop for AuditRecord<'_> {
    /// A client that disconnects cancels the handler, but its action may still be applied.
    fn drop(&mut self) {
        if let Some(object) = &self.object {
            self.log(Some(object), "unknown", None, None);
        }
    }
}

/// Limits the rate of audit lines for denied requests.
#[derive(Default)]
pub(crate) struct DenialLimiter(Mutex<DenialWindow>);

#[derive(Default)]
struct DenialWindow {
    start: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl DenialLimiter {
    /// Returns `None` to suppress a line, or else the number of lines suppressed since the last
    /// one.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if window
            .start
            .is_none_or(|start| now - start >= DENIALS_PERIOD)
        {
            (window.start, window.logged) = (Some(now), 0);
        }
        if window.logged == DENIALS_MAX {
            window.suppressed += 1;
            return None;
        }
        window.logged += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_denials_are_counted_in_the_next_line() {
        let (limiter, now) = (DenialLimiter::default(), Instant::now());
        assert_eq!(
            (0..25)
                .filter_map(|_| limiter.admit(now))
                .collect::<Vec<_>>(),
            [0; 10]
        );
        assert_eq!(limiter.admit(now + DENIALS_PERIOD), Some(15));
        assert_eq!(limiter.admit(now + DENIALS_PERIOD), Some(0));
    }
}
