//! What the wall clock showed at a time of the cluster's clock: all that is left of it when every node has stopped.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::disk::marker;

/// A time that the whole cluster was down for counts when it is shorter than this. Holidays are. A wall clock that
/// says more is taken for wrong, and the time for none: by a month at least is what a mistaken date is off by.
/// Then times to live last longer, instead of all ending at once.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(28 * 24 * 60 * 60);

/// The difference between both clocks may be off by as much before it is noted anew.
const DRIFT_MAX_MS: u64 = 100;
/// A note is at most so old, because what passed since it was made must be less than [`STOP_MAX`].
const AGE_MAX_MS: u64 = 24 * 60 * 60 * 1000;

const MAGIC: &[u8; 8] = b"HEARTHC\x01";

/// What the clocks showed at one moment, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    pub(crate) clock_ms: u64,
    pub(crate) wall_ms: u64,
}

/// The cluster's clock after every node has stopped, as one node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Estimate {
    /// In milliseconds since the Unix epoch.
    pub(crate) clock_ms: u64,
    /// How long the cluster was down by the wall clock, when that is not believed.
    pub(crate) disbelieved: Option<Duration>,
}

impl Note {
    /// The note at `path`, if there is one.
    ///
    /// # Errors
    /// As [`marker::read`].
    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        let numbers = marker::read(path, MAGIC)?;
        Ok(numbers.map(|[clock_ms, wall_ms]| Self { clock_ms, wall_ms }))
    }

    /// Writes it, durably. Blocks for the disk.
    pub(crate) fn write(self, path: &Path) -> io::Result<()> {
        marker::write(path, MAGIC, [self.clock_ms, self.wall_ms])
    }

    /// Whether this one has to take the place of `earlier`.
    pub(crate) fn is_news(self, earlier: Option<Self>) -> bool {
        let ahead = |note: Self| i128::from(note.clock_ms) - i128::from(note.wall_ms);
        earlier.is_none_or(|earlier| {
            (ahead(self) - ahead(earlier)).unsigned_abs() >= u128::from(DRIFT_MAX_MS)
                || self.clock_ms.saturating_sub(earlier.clock_ms) >= AGE_MAX_MS
        })
    }
}

/// The cluster's clock when the wall clock shows `wall_ms`, by the last `note`, and by the newest stamp in the state,
/// which is 0 before there is one.
pub(crate) fn estimate(note: Option<Note>, stamp_ms: u64, wall_ms: u64) -> Estimate {
    let note = match note {
        Some(note) => note,
        // A new cluster, whose clock begins as the wall clock.
        None if stamp_ms == 0 => return Estimate { clock_ms: wall_ms, disbelieved: None },
        // A restored data directory has no note yet.
        None => Note { clock_ms: stamp_ms, wall_ms: stamp_ms },
    };
    let least = note.clock_ms.max(stamp_ms);
    let passed_ms = wall_ms.saturating_sub(note.wall_ms).saturating_sub(DRIFT_MAX_MS);
    let clock_ms = note.clock_ms.saturating_add(passed_ms).max(least);
    let stopped = Duration::from_millis(clock_ms - least);
    match stopped < STOP_MAX {
        true => Estimate { clock_ms, disbelieved: None },
        false => Estimate { clock_ms: least, disbelieved: Some(stopped) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 60 * 60 * 1000;
    /// Some time in 2026.
    const THEN: u64 = 20_500 * DAY;

    #[test]
    fn wall_clocks_count_forward_and_within_a_bound() {
        let noted = |clock_ms| Some(Note { clock_ms, wall_ms: THEN });
        for (what, note, stamp_ms, wall_ms, clock_ms, disbelieved) in [
            ("a new cluster", None, 0, THEN, THEN, None),
            ("a minute", noted(THEN), THEN, THEN + 60_100, THEN + 60_000, None),
            (
                "a wall clock that is always an hour ahead",
                noted(THEN - DAY / 24),
                1,
                THEN + 1100,
                THEN - DAY / 24 + 1000,
                None,
            ),
            ("a day", noted(THEN), THEN, THEN + DAY + 100, THEN + DAY, None),
            ("a wall clock an hour behind", noted(THEN), THEN + 5, THEN - DAY / 24, THEN + 5, None),
            ("a battery that is empty", noted(THEN), THEN + 5, 0, THEN + 5, None),
            ("a wall clock a year ahead", noted(THEN), THEN + 100, THEN + 365 * DAY, THEN + 100, Some(365)),
            ("a month ahead", noted(THEN), THEN, THEN + 28 * DAY + 100, THEN, Some(28)),
            ("writes behind the note", noted(THEN), THEN + DAY, THEN + DAY + 5100, THEN + DAY + 5000, None),
            ("restored, down for a day", None, THEN, THEN + DAY + 100, THEN + DAY, None),
            ("restored, an hour behind", None, THEN, THEN - DAY, THEN, None),
        ] {
            let estimate = estimate(note, stamp_ms, wall_ms);
            let days = estimate.disbelieved.map(|stopped| (stopped.as_secs() + 60) / 86_400);
            assert_eq!((estimate.clock_ms, days), (clock_ms, disbelieved), "{what}");
        }
    }

    #[test]
    fn a_note_is_written_when_the_clocks_part_and_once_a_day() {
        let note = |clock_ms, wall_ms| Note { clock_ms, wall_ms };
        let earlier = Some(note(THEN, THEN + 7));
        assert!(note(THEN, THEN).is_news(None));
        for (later, is_news) in [
            (note(THEN + 5000, THEN + 5007), false),
            (note(THEN + 5000, THEN + 5106), false),
            (note(THEN + 5000, THEN + 5107), true),
            (note(THEN + 5000, THEN + 4907), true),
            (note(THEN + DAY - 1, THEN + DAY + 6), false),
            (note(THEN + DAY, THEN + DAY + 7), true),
        ] {
            assert_eq!(later.is_news(earlier), is_news, "{later:?}");
        }
    }

    #[test]
    fn golden_bytes() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("clock");
        assert_eq!(Note::read(&path).unwrap(), None);
        let note = Note { clock_ms: 258, wall_ms: 3 };
        note.write(&path).unwrap();
        assert_eq!(
            std::fs::read(&path).unwrap()[..24],
            *b"HEARTHC\x01\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0"
        );
        assert_eq!(Note::read(&path).unwrap(), Some(note));
    }
}
