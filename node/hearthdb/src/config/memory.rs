//! Derives the defaults of the memory limits from the memory that the process may use.
//!
//! A node holds its state twice while it installs a snapshot, or if all keys are overwritten during
//! a checkpoint or backup. Two copies of the quota, of the tombstones (an eighth of the quota) and
//! of the idempotency table take under 7/8 of the memory. The rest is for caches and buffers.

use bytesize::ByteSize;

use crate::config::settings::Settings;

const MIB: u64 = 1 << 20;
/// Minimum of `storage.memory_bytes_max`.
pub(crate) const QUOTA_BYTES_MIN: u64 = MIB;
/// Memory for the process itself and for changes that are not on disk yet.
const RESERVED_BYTES: u64 = 128 * MIB;
/// The most that a connection to `app.listen` holds outside its handlers: hyper doubles its buffer of
/// 64 KiB at most once.
const CONNECTION_BYTES: u64 = 128 << 10;

/// Fits the settings that are not `is_explicit` to `limit_bytes` of memory. Returns a warning if an
/// explicit `storage.memory_bytes_max` is too large for it.
pub(crate) fn fit_defaults(
    settings: &mut Settings,
    is_explicit: impl Fn(&str) -> bool,
    limit_bytes: u64,
) -> Option<String> {
    let whole_mib = |bytes: u64| bytes / MIB * MIB;
    for (key, setting, divisor) in [
        ("http_buffer_bytes_max", &mut settings.http_buffer_bytes_max, 4),
        ("idempotency_bytes_max", &mut settings.idempotency_bytes_max, 16),
        ("storage_cache_bytes", &mut settings.storage_cache_bytes, 16),
    ] {
        if !is_explicit(key) {
            *setting = (*setting).min(ByteSize(whole_mib(limit_bytes / divisor).max(8 * MIB)));
        }
    }
    if !is_explicit("app_connections_max") {
        let fitting = usize::try_from(limit_bytes / 4 / CONNECTION_BYTES).unwrap_or(usize::MAX);
        settings.app_connections_max = settings.app_connections_max.min(fitting);
    }
    let fitting = whole_mib((limit_bytes.saturating_sub(RESERVED_BYTES) / 3).max(limit_bytes / 16));
    let default = fitting.min(settings.storage_data_bytes_max.as_u64());
    let default = ByteSize(default.max(QUOTA_BYTES_MIN));
    let quota = *settings.storage_memory_bytes_max.get_or_insert(default);
    (quota.as_u64() > limit_bytes / 2).then(|| {
        format!(
            "{quota} is over half of the {} of memory that this process may use, so a full store \
             can get the node killed. Lower it to {}, or add memory",
            ByteSize(limit_bytes),
            ByteSize(fitting)
        )
    })
}
