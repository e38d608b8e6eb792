//! The last defence of a node's memory, which needs no estimate: it refuses new streams and large lists while
//! the process is in its [reserve](hearthdb_io::headroom).
//!
//! The application's own cache may be the cause, so this never affects writes, small reads or readiness.

use hearthdb_io::headroom::Headroom;

use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;

/// The reserve below the memory that the process may use.
#[derive(Debug, Clone, Copy, Default)]
pub struct MemoryReserve {
    /// `None` if it is not known, in which case nothing is refused.
    pub limit_bytes: Option<u64>,
}

impl MemoryReserve {
    pub(crate) fn is_in_use(self) -> bool {
        Headroom::measure(self.limit_bytes, 0) < Headroom::Enough
    }

    /// Fails with 429 if the process, with `more_bytes`, would have less than the headroom `least`. `what`
    /// names the work that is refused.
    pub(crate) fn check(
        self,
        least: Headroom,
        more_bytes: usize,
        what: &str,
    ) -> Result<(), Problem> {
        (Headroom::measure(self.limit_bytes, more_bytes as u64) >= least).ok_or_else(|| {
            let detail = format!(
                "{what} is refused, because this node would use the reserve of its {} MiB of memory. \
                 Retry later, use another node, or add memory",
                self.limit_bytes.unwrap_or_default() >> 20
            );
            Problem::new(Code::Overloaded, detail).with_limit(Limit::MemoryReserve)
        })
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::limits::{StreamLimits, StreamResources};
    use crate::request::list_memory::ListBudget;
    use crate::request::streams::Streams;

    #[test]
    fn streams_and_lists_are_refused_only_in_the_reserve() {
        for (limit_bytes, refusal) in [(1, Some(Limit::MemoryReserve)), (1 << 50, None)] {
            let reserve = MemoryReserve { limit_bytes: Some(limit_bytes) };
            let limits = StreamLimits { streams_max: 1, heartbeat_interval: Duration::ZERO };
            let resources = StreamResources {
                connections_max: 8,
                app_connections_max: None,
                buffer_bytes_max: 1,
                reserve,
            };
            let streams = Streams::register(limits, resources, &Default::default()).unwrap();
            assert_eq!(streams.acquire(None).err().and_then(|it| it.limit()), refusal);
            let check = |bytes| ListBudget::new(0, reserve).open(0).check_reserve(bytes).err();
            assert_eq!(check(0).and_then(|it| it.limit()), refusal);
            assert!(check(1 << 50).is_some());
        }
    }
}
