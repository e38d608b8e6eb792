//! The clock anchor: a persisted pair of wall clock and cluster clock readings, from which the
//! cluster clock is recovered after all nodes have stopped.
//!
//! The *boot anchor* is the same pair with the time since boot in place of the wall clock. Nothing
//! can set that clock, so it is preferred, but it is valid only until the machine restarts.

use std::io;
use std::path::Path;
use std::time::Duration;

use hearthdb_io::sys;
use hearthdb_storage::disk::marker;

/// Maximum plausible downtime of the entire cluster, long enough to cover a holiday. If the wall
/// clock indicates more, it is assumed to be wrong, since a mistaken date is usually off by at
/// least a month, and the downtime counts as zero. TTLs then last longer instead of all expiring at
/// once.
pub const DOWNTIME_MAX: Duration = Duration::from_secs(28 * 24 * 60 * 60);

/// Maximum drift between the two clocks before the anchor is rewritten.
const DRIFT_MAX_MS: u64 = 100;
/// Maximum age of an anchor, because the time since it was written must stay below
/// [`DOWNTIME_MAX`].
const AGE_MAX_MS: u64 = 24 * 60 * 60 * 1000;

const MAGIC: &[u8; 8] = b"HEARTHC\x01";
const BOOT_MAGIC: &[u8; 8] = b"HEARTHU\x01";

/// Simultaneous readings of the cluster clock and the wall clock, in milliseconds since the Unix
/// epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockAnchor {
    pub(crate) clock_ms: u64,
    pub(crate) wall_ms: u64,
}

/// One node's estimate of the cluster clock after a full cluster restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockEstimate {
    /// Milliseconds since the Unix epoch.
    pub(crate) clock_ms: u64,
    /// The downtime according to the wall clock, if it was ignored as implausible.
    pub(crate) ignored_downtime: Option<Duration>,
}

impl ClockAnchor {
    /// Reads the anchor at `path`, if there is one.
    ///
    /// # Errors
    /// See [`marker::read`].
    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        let numbers = marker::read(path, MAGIC)?;
        Ok(numbers.map(|[clock_ms, wall_ms]| Self { clock_ms, wall_ms }))
    }

    /// Durably writes the anchor to `path`. Blocks on disk I/O.
    pub(crate) fn write(self, path: &Path) -> io::Result<()> {
        marker::write(path, MAGIC, [self.clock_ms, self.wall_ms])
    }

    /// Reads the boot anchor at `path`, if it was written since the machine started. The wall clock
    /// can stand in for it, so a failure is only logged.
    pub(crate) fn read_for_boot(path: &Path) -> Option<Self> {
        let numbers = marker::read(path, BOOT_MAGIC).unwrap_or_else(|error| {
            tracing::warn!(%error, "ignoring the boot anchor of the cluster clock");
            None
        });
        let [boot_id, clock_ms, wall_ms] = numbers?;
        (Some(boot_id) == sys::boot_id()).then_some(Self { clock_ms, wall_ms })
    }

    /// Durably writes this as the boot anchor at `path`, if the system identifies its boots. Blocks
    /// on disk I/O.
    pub(crate) fn write_for_boot(self, path: &Path) -> io::Result<()> {
        sys::boot_id().map_or(Ok(()), |boot_id| {
            marker::write(path, BOOT_MAGIC, [boot_id, self.clock_ms, self.wall_ms])
        })
    }

    /// Returns whether this anchor should replace `previous` on disk.
    pub(crate) fn should_replace(self, previous: Option<Self>) -> bool {
        let offset = |anchor: Self| i128::from(anchor.clock_ms) - i128::from(anchor.wall_ms);
        previous.is_none_or(|previous| {
            (offset(self) - offset(previous)).unsigned_abs() >= u128::from(DRIFT_MAX_MS)
                || self.clock_ms.saturating_sub(previous.clock_ms) >= AGE_MAX_MS
        })
    }
}

/// Estimates the cluster clock at wall clock time `wall_ms` from the last `anchor` and the latest
/// timestamp in the state, which is 0 if there is none.
pub(crate) fn estimate(
    anchor: Option<ClockAnchor>,
    latest_timestamp_ms: u64,
    wall_ms: u64,
) -> ClockEstimate {
    let anchor = match anchor {
        Some(anchor) => anchor,
        // A new cluster's clock starts at the wall clock.
        None if latest_timestamp_ms == 0 => {
            return ClockEstimate { clock_ms: wall_ms, ignored_downtime: None };
        }
        // A restored data directory has no anchor yet.
        None => ClockAnchor { clock_ms: latest_timestamp_ms, wall_ms: latest_timestamp_ms },
    };
    let floor_ms = anchor.clock_ms.max(latest_timestamp_ms);
    let elapsed_ms = wall_ms.saturating_sub(anchor.wall_ms).saturating_sub(DRIFT_MAX_MS);
    let clock_ms = anchor.clock_ms.saturating_add(elapsed_ms).max(floor_ms);
    let downtime = Duration::from_millis(clock_ms - floor_ms);
    if downtime < DOWNTIME_MAX {
        ClockEstimate { clock_ms, ignored_downtime: None }
    } else {
        ClockEstimate { clock_ms: floor_ms, ignored_downtime: Some(downtime) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 60 * 60 * 1000;
    /// Some time in 2026.
    const BASE_MS: u64 = 20_500 * DAY;

    fn anchor(clock_ms: u64, wall_ms: u64) -> ClockAnchor {
        ClockAnchor { clock_ms, wall_ms }
    }

    #[test]
    fn estimate_moves_only_forward_and_within_limit() {
        let anchored = |clock_ms| Some(anchor(clock_ms, BASE_MS));
        for (case, anchor, stamp_ms, wall_ms, clock_ms, ignored_days) in [
            ("a new cluster", None, 0, BASE_MS, BASE_MS, None),
            ("a minute", anchored(BASE_MS), BASE_MS, BASE_MS + 60_100, BASE_MS + 60_000, None),
            (
                "a wall clock that is always an hour ahead",
                anchored(BASE_MS - DAY / 24),
                1,
                BASE_MS + 1100,
                BASE_MS - DAY / 24 + 1000,
                None,
            ),
            ("a day", anchored(BASE_MS), BASE_MS, BASE_MS + DAY + 100, BASE_MS + DAY, None),
            (
                "a wall clock an hour behind",
                anchored(BASE_MS),
                BASE_MS + 5,
                BASE_MS - DAY / 24,
                BASE_MS + 5,
                None,
            ),
            ("a dead clock battery", anchored(BASE_MS), BASE_MS + 5, 0, BASE_MS + 5, None),
            (
                "a wall clock a year ahead",
                anchored(BASE_MS),
                BASE_MS + 100,
                BASE_MS + 365 * DAY,
                BASE_MS + 100,
                Some(365),
            ),
            (
                "a month ahead",
                anchored(BASE_MS),
                BASE_MS,
                BASE_MS + 28 * DAY + 100,
                BASE_MS,
                Some(28),
            ),
            (
                "writes after the anchor",
                anchored(BASE_MS),
                BASE_MS + DAY,
                BASE_MS + DAY + 5100,
                BASE_MS + DAY + 5000,
                None,
            ),
            ("restored, down for a day", None, BASE_MS, BASE_MS + DAY + 100, BASE_MS + DAY, None),
            ("restored, an hour behind", None, BASE_MS, BASE_MS - DAY, BASE_MS, None),
        ] {
            let estimate = estimate(anchor, stamp_ms, wall_ms);
            let days = estimate.ignored_downtime.map(|downtime| (downtime.as_secs() + 60) / 86_400);
            assert_eq!((estimate.clock_ms, days), (clock_ms, ignored_days), "{case}");
        }
    }

    #[test]
    fn anchor_is_rewritten_on_drift_and_daily() {
        let earlier = Some(anchor(BASE_MS, BASE_MS + 7));
        assert!(anchor(BASE_MS, BASE_MS).should_replace(None));
        for (later, expected) in [
            (anchor(BASE_MS + 5000, BASE_MS + 5007), false),
            (anchor(BASE_MS + 5000, BASE_MS + 5106), false),
            (anchor(BASE_MS + 5000, BASE_MS + 5107), true),
            (anchor(BASE_MS + 5000, BASE_MS + 4907), true),
            (anchor(BASE_MS + DAY - 1, BASE_MS + DAY + 6), false),
            (anchor(BASE_MS + DAY, BASE_MS + DAY + 7), true),
        ] {
            assert_eq!(later.should_replace(earlier), expected, "{later:?}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn boot_anchor_is_valid_for_one_boot() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("clock-boot");
        let anchor = anchor(258, 3);
        anchor.write_for_boot(&path).unwrap();
        assert_eq!(ClockAnchor::read_for_boot(&path), Some(anchor));
        marker::write(&path, BOOT_MAGIC, [!sys::boot_id().unwrap(), 258, 3]).unwrap();
        assert_eq!(ClockAnchor::read_for_boot(&path), None);
        std::fs::write(&path, "damaged").unwrap();
        assert_eq!(ClockAnchor::read_for_boot(&path), None);
    }

    #[test]
    fn golden_bytes() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("clock");
        assert_eq!(ClockAnchor::read(&path).unwrap(), None);
        let anchor = anchor(258, 3);
        anchor.write(&path).unwrap();
        assert_eq!(
            std::fs::read(&path).unwrap()[..24],
            *b"HEARTHC\x01\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0"
        );
        assert_eq!(ClockAnchor::read(&path).unwrap(), Some(anchor));
    }
}
