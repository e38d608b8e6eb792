//! Removes users' data from the status and the metrics of a diagnosis. Text is omitted unless a list
//! here permits it, so a new field or check cannot leak. The log has
//! [its own rules](hearthdb_monitoring::logs::recent::RecentLogs::shareable).

use hearthdb_server::request::health::{Check, format_check};
use serde_json::Value;

/// Stands for omitted text.
const OMITTED: &str = "…";

/// The texts of the cluster's status, by the field that contains their object. They name members,
/// states, times and an application's declarations.
const STATUS_TEXTS: [(&str, &str); 10] = [
    (
        "",
        "application cluster_id code etcd_url leader node removed stale_release_nodes state_since",
    ),
    ("backup", "failing last_time node state"),
    ("history", "oldest_time"),
    (
        "members",
        "application application_version aside_directories error http name peer replaces role state \
         state_hash tables version wanted_role",
    ),
    ("queues", "interrupted_reason name node"),
    ("schedules", "definition name"),
    ("search_indexes", "name node state table"),
    ("singletons", "name node"),
    ("table_scans", "backfill index node state table"),
    ("unready_indexes", "name state"),
];

/// The readiness checks whose reasons concern only the node and its peers.
const DATA_FREE_CHECKS: [&str; 7] =
    ["running", "store", "member", "leader", "caught_up", "fsync", "disk"];

/// The beginnings of the names of Hearth's metrics. An application's labels may have any text.
const METRIC_PREFIXES: [&str; 8] = [
    "hearth_",
    "process_cpu_seconds_total",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "process_threads",
    "process_virtual_memory_bytes",
];

/// Returns the JSON of a cluster's status, or of the problem that replaces it, without other texts
/// than the [`STATUS_TEXTS`].
pub(super) fn status(mut status: Value) -> Value {
    omit_texts(&mut status, "", "");
    status
}

/// `value` is that of `field`, in an object that is the value of `parent`.
fn omit_texts(value: &mut Value, parent: &str, field: &str) {
    match value {
        Value::Object(object) => {
            object.iter_mut().for_each(|(name, value)| omit_texts(value, field, name));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| omit_texts(item, parent, field)),
        Value::String(text) => {
            let permitted = STATUS_TEXTS.iter().find(|(object, _)| *object == parent);
            if !permitted.is_some_and(|(_, names)| names.split(' ').any(|name| name == field)) {
                OMITTED.clone_into(text);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Formats the checks as `/readyz?verbose` does, with the reasons of the [`DATA_FREE_CHECKS`].
pub(super) fn readiness(checks: impl Iterator<Item = Check>) -> String {
    let format = |(name, result): Check| match result {
        Err(_) if !DATA_FREE_CHECKS.contains(&name) => format_check(&(name, Err(OMITTED.into()))),
        result => format_check(&(name, result)),
    };
    checks.map(format).collect()
}

/// Returns Hearth's own metrics among those in Prometheus's text format.
pub(super) fn metrics(text: &str) -> String {
    let is_own = |line: &&str| {
        let series = line.trim_prefix("# HELP ").trim_prefix("# TYPE ");
        METRIC_PREFIXES.iter().any(|prefix| series.starts_with(prefix))
    };
    text.split_inclusive('\n').filter(is_own).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_keeps_only_numbers_and_listed_texts() {
        let with = |text: &str| {
            json!({
                "leader": "n1",
                "term": 3,
                "new_field": [text],
                "members": [{"name": "n1", "error": "connection refused", "unready_reason": text}],
                "unready_indexes": [{"name": "users/:unique:email", "failure": text}],
                "table_scans": [{"table": "users/", "failures": [{"key": text, "error": text}]}],
                "search_indexes": [{"rows": 1, "error": text}],
            })
        };
        assert_eq!(status(with("users/ann")), with(OMITTED));
    }

    #[test]
    fn readiness_keeps_only_the_reasons_of_listed_checks() {
        let failed = |name, reason: &str| (name, Err(reason.to_owned()));
        let checks = [("store", Ok(())), failed("leader", "none"), failed("setup", "users/ann")];
        let expected = "[+]store ok\n[-]leader failed: none\n[-]setup failed: …\n";
        assert_eq!(readiness(checks.into_iter()), expected);
    }

    #[test]
    fn metrics_omit_those_of_the_application() {
        let own = "# HELP hearth_up Up.\n# TYPE hearth_up gauge\nhearth_up 1\n";
        let other = "# HELP logins Logins.\n# TYPE logins counter\nlogins{user=\"ann\"} 1\n";
        assert_eq!(metrics(&format!("{other}{own}")), own);
    }
}
