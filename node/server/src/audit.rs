//! The audit log: one line for each administrative request, backup, prefix delete and denied
//! request.
//!
//! Lines go to the ordinary log under the target [`TARGET`], regardless of `log.level`. They never
//! contain headers, bodies or values, and a denied request is identified only by its route.

/// The log target of audit lines.
pub const TARGET: &str = "audit";

/// Logs an action that the node initiated.
pub fn record_internal(action: &str, object: &str, succeeded: bool) {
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
