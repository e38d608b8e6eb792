//! The audit log: one line for each administrative request, backup, denied request, and delete of a
//! prefix, a range or an age list.
//!
//! Lines go to the ordinary log under the target [`TARGET`], regardless of `log.level`. They never
//! contain headers, bodies or values, and a denied request is identified only by its route.

use hearthdb_api::tokens::redact;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::TxnOp;

/// The log target of audit lines.
pub const TARGET: &str = "audit";

/// Describes the ranges that `ops` delete, if there are any.
pub fn deleted_ranges<'a>(ops: impl IntoIterator<Item = &'a TxnOp>) -> Option<String> {
    let mut ranges = ops.into_iter().filter_map(|op| match op {
        TxnOp::DeleteRange { range, .. } => Some(range),
        _ => None,
    });
    let KeyRange { start, end } = ranges.next()?;
    let (start, end) = (start.escape_ascii(), end.as_deref().unwrap_or_default().escape_ascii());
    Some(match ranges.count() {
        0 => format!("[{start}, {end})"),
        more => format!("[{start}, {end}) and {more} more ranges"),
    })
}

/// Logs that the application has deleted `ranges` at `revision`, or that the outcome is unknown.
pub(crate) fn record_range_delete(principal: Option<&str>, ranges: &str, revision: Option<u64>) {
    tracing::info!(
        target: TARGET,
        principal = principal.unwrap_or("(anonymous)"),
        address = "local",
        action = "delete_range",
        object = redact(ranges),
        result = if revision.is_some() { "success" } else { "unknown" },
        revision,
        "audit"
    );
}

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
