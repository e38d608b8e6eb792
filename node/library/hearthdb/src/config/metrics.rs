//! `hearth_limit{key}`: exports the configured limits, so that alerts and dashboards need not know
//! a node's configuration.

use hearthdb_monitoring::metrics::gauge_vec;
use prometheus::Registry;

use crate::config::options::NodeOptions;

/// Registers the limits in `options`, labelled with their setting names.
pub(crate) fn register_limit_metrics(
    options: &NodeOptions,
    registry: &Registry,
) -> Result<(), prometheus::Error> {
    let limits = gauge_vec(
        registry,
        "hearth_limit",
        "Configured value of a limit, by configuration key.",
        "key",
    )?;
    let store = &options.store;
    let backup_interval =
        options.backups.as_ref().map_or(0, |schedule| schedule.interval.as_secs());
    let app = options.app.listen.iter();
    for (key, limit) in
        app.map(|_| ("app.connections_max", options.app.connections_max as u64)).chain([
            // In seconds; 0 without backups.
            ("backup.interval", backup_interval),
            ("http.buffer_bytes_max", options.admission.buffer_bytes_max as u64),
            // 0 if it follows the disk.
            ("history.bytes_max", store.history_bytes_max.unwrap_or(0)),
            ("http.connections_max", options.connections_max as u64),
            ("http.queue_max", options.admission.queue_max as u64),
            ("idempotency.bytes_max", store.idempotency_bytes_max),
            ("idempotency.keys_max", store.idempotency_keys_max),
            ("storage.cache_bytes", store.cache_bytes),
            ("storage.data_bytes_max", store.data_bytes_max),
            ("storage.disk_free_min", store.disk_free_min),
            ("storage.memory_bytes_max", store.memory_bytes_max),
            ("watch.streams_max", options.stream_limits.streams_max as u64),
        ])
    {
        limits.with_label_values(&[key]).set(i64::try_from(limit).unwrap_or(i64::MAX));
    }
    Ok(())
}
