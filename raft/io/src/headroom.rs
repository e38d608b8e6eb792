//! The memory that this process has left, compared with its *reserve*: the last eighth of its limit, or below
//! 1 GiB the lesser of 128 MiB and a quarter.

use crate::sys::anonymous_memory_bytes;

/// Greater is more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Headroom {
    /// Less than half of the reserve.
    Critical,
    /// At least half of the reserve.
    Low,
    /// At least the whole reserve.
    Enough,
}

impl Headroom {
    /// Returns the headroom of a process that takes `bytes`.
    pub fn of(bytes: u64, limit_bytes: u64) -> Self {
        let reserve_bytes = (limit_bytes / 4).min(128 << 20).max(limit_bytes / 8);
        match limit_bytes.checked_sub(bytes) {
            Some(free_bytes) if free_bytes >= reserve_bytes => Self::Enough,
            Some(free_bytes) if free_bytes >= reserve_bytes / 2 => Self::Low,
            _ => Self::Critical,
        }
    }

    /// Asks the kernel for the headroom that this process would have with `more_bytes`. It is enough if the
    /// limit or the usage is not known.
    pub fn measure(limit_bytes: Option<u64>, more_bytes: u64) -> Self {
        let headroom = |limit_bytes| {
            Some(Self::of(anonymous_memory_bytes()?.saturating_add(more_bytes), limit_bytes))
        };
        limit_bytes.and_then(headroom).unwrap_or(Self::Enough)
    }
}
