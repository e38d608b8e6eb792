//! Derives the defaults of the memory limits from the memory that the process may use.
//!
//! The state takes up to 1.35 times the quota: an eighth each for tombstones and for the views of
//! backups, and a tenth for the allocator. The rest is for the process, caches and buffers, and for
//! overwrites that exceed the quota. A node that still comes near its limit is short of memory, and
//! protects itself (`raft/src/store/maintenance/defragmenter.rs`).

use bytesize::ByteSize;

use crate::config::settings::Settings;

const MIB: u64 = 1 << 20;
/// Minimum of `storage.memory_bytes_max`.
pub(crate) const QUOTA_BYTES_MIN: u64 = MIB;
/// Memory for the process itself, for changes that are not on disk yet, and for part of the caches.
const RESERVED_BYTES: u64 = 256 * MIB;
/// The part of the remaining memory that is the quota.
const QUOTA_PERCENT: u64 = 60;
/// The most that a connection holds outside its handlers: hyper doubles its buffer of
/// 64 KiB at most once.
const CONNECTION_BYTES: u64 = 128 << 10;

/// Fits the settings that are not `is_explicit` to `limit_bytes` of memory. Returns a warning if an
/// explicit `storage.memory_bytes_max` is too large for it.
pub(crate) fn fit_defaults(
    settings: &mut Settings,
    is_explicit: impl Fn(&str) -> bool,
    limit_bytes: u64,
    has_wasteful_allocator: bool,
) -> Option<String> {
    // A small node has room for more than an eighth, because its quota is a smaller part.
    let buffer_bytes = (limit_bytes / 4).min(64 * MIB).max(limit_bytes / 8);
    for (key, setting, fitting) in [
        ("http_buffer_bytes_max", &mut settings.http_buffer_bytes_max, buffer_bytes),
        ("idempotency_bytes_max", &mut settings.idempotency_bytes_max, limit_bytes / 16),
        ("storage_cache_bytes", &mut settings.storage_cache_bytes, limit_bytes / 16),
    ] {
        if !is_explicit(key) {
            *setting = (*setting).min(ByteSize(whole_mib(fitting).max(8 * MIB)));
        }
    }
    // Most connections to the API hold 20 KiB.
    for (key, setting, bytes) in [
        ("app_connections_max", &mut settings.app_connections_max, limit_bytes / 4),
        ("http_connections_max", &mut settings.http_connections_max, limit_bytes / 2),
    ] {
        if !is_explicit(key) {
            *setting =
                (*setting).min(usize::try_from(bytes / CONNECTION_BYTES).unwrap_or(usize::MAX));
        }
    }
    let fitting =
        whole_mib(limit_bytes.saturating_sub(RESERVED_BYTES).saturating_mul(QUOTA_PERCENT) / 100);
    let third = cautious_quota_bytes(limit_bytes);
    let fitting = if has_wasteful_allocator { third } else { fitting.max(third) };
    let default = fitting.min(settings.storage_data_bytes_max.as_u64());
    let default = ByteSize(default.max(QUOTA_BYTES_MIN));
    let quota = *settings.storage_memory_bytes_max.get_or_insert(default);
    (quota.as_u64() > fitting.max(limit_bytes / 2)).then(|| {
        format!(
            "{quota} leaves too little of the {} of memory that this process may use, so a full store \
             can get the node killed. Lower it to {}, or add memory",
            ByteSize(limit_bytes),
            ByteSize(fitting)
        )
    })
}

/// Returns whether the process can come to take twice the memory that its quota counts. A debug build
/// does not run for that long.
pub(crate) fn has_wasteful_allocator() -> bool {
    !cfg!(debug_assertions) && hearthdb_sys::uses_glibc_allocator()
}

/// Returns a quota that fits in `limit_bytes` of memory twice.
fn cautious_quota_bytes(limit_bytes: u64) -> u64 {
    let fitting = (limit_bytes.saturating_sub(128 * MIB) / 3).max(limit_bytes / 16);
    whole_mib(fitting).max(QUOTA_BYTES_MIN)
}

fn whole_mib(bytes: u64) -> u64 {
    bytes / MIB * MIB
}
