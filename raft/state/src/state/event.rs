//! Watch events. There is one event per key change, in revision order.

use std::fmt;
use std::str::FromStr;

use crate::command::key::Key;
use crate::state::record::PinnedRecord;

/// The prefix of the internal keys that hold lock entries. No other internal keys can be watched.
pub(crate) const LOCK_PREFIX: &str = "\u{0}hearth/lock/";

/// A change to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The key was written by a put or an add, and now has this record.
    Put(PinnedRecord),
    /// The key was deleted, individually or by prefix.
    Deleted,
    /// The key's TTL expired.
    Expired,
}

/// A single change to a single key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The resume position for a watcher that has received this event and all earlier ones.
    pub id: EventId,
    /// The key.
    pub key: Key,
    /// The change to the key.
    pub change: Change,
    /// The record before the change, or `None` if the change created the key.
    pub previous: Option<PinnedRecord>,
}

/// A position between two events, identical on every node. It is either after all events of a
/// revision, written `17`, or after some of them, written `17.3`. IDs sort in revision order.
///
/// A revision has several events if it comes from a transaction, a prefix deletion, or the expiry
/// of several keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventId {
    revision: u64,
    /// Number of the revision's events before this position, across all keys, or
    /// [`END_OF_REVISION`] for all of them.
    position: u32,
}

/// Sentinel position meaning all events of a revision. No command changes this many keys.
const END_OF_REVISION: u32 = u32::MAX;

impl EventId {
    /// Returns the position after all events of `revision`.
    pub fn end_of(revision: u64) -> Self {
        Self { revision, position: END_OF_REVISION }
    }

    /// Returns the position after the first `position` events of `revision`.
    pub(crate) fn within_revision(revision: u64, position: u32) -> Self {
        Self { revision, position }
    }

    /// Returns the arguments of [`EventId::within_revision`].
    pub(crate) fn parts(self) -> (u64, u32) {
        (self.revision, self.position)
    }

    /// Returns the position before the event that this position follows.
    pub(crate) fn before_event(self) -> Self {
        match self.position {
            ..=1 => Self::end_of(self.revision.saturating_sub(1)),
            position => Self::within_revision(self.revision, position - 1),
        }
    }

    /// Returns the revision and the position of the first event that could follow.
    pub(crate) fn next_event(self) -> (u64, u32) {
        match self.position {
            END_OF_REVISION => (self.revision.saturating_add(1), 1),
            position => (self.revision, position + 1),
        }
    }

    /// Returns the revision that this position belongs to.
    pub fn revision(self) -> u64 {
        self.revision
    }

    /// Returns the last revision whose events are all before this position.
    pub fn last_complete_revision(self) -> u64 {
        if self.position == END_OF_REVISION {
            self.revision
        } else {
            self.revision.saturating_sub(1)
        }
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            END_OF_REVISION => write!(f, "{}", self.revision),
            position => write!(f, "{}.{position}", self.revision),
        }
    }
}

impl FromStr for EventId {
    type Err = String;

    /// # Errors
    /// Returns a message that describes the expected format.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!("invalid event ID {text:?}: use a revision like 17 or an event ID like 17.3")
        };
        // `parse` alone would accept a leading sign.
        let is_digits = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
        let (revision, position) = match text.split_once('.') {
            Some((revision, position)) => (revision, Some(position)),
            None => (text, None),
        };
        if !is_digits(revision) || !position.is_none_or(is_digits) {
            return Err(invalid());
        }
        let revision = revision.parse().map_err(|_| invalid())?;
        let Some(position) = position else {
            return Ok(Self::end_of(revision));
        };
        match position.parse() {
            Ok(position) if (1..END_OF_REVISION).contains(&position) => {
                Ok(Self { revision, position })
            }
            _ => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_ids_round_trip() {
        for text in
            ["0", "17", "17.1", "17.4294967294", "18446744073709551615", "18446744073709551615.9"]
        {
            assert_eq!(text.parse::<EventId>().unwrap().to_string(), text);
        }
        for text in [
            "",
            ".",
            "17.",
            ".3",
            "17.0",
            "17.4294967295",
            "+17",
            "17.+3",
            "-1",
            "17.3.1",
            " 17",
            "17.3 ",
            "x",
            "18446744073709551616",
            "1e3",
            "١٧",
        ] {
            let error = text.parse::<EventId>().unwrap_err();
            assert!(error.contains("like 17"), "{text:?}: {error}");
        }
    }

    #[test]
    fn event_ids_sort_in_log_order() {
        let sorted = ["16", "17.1", "17.2", "17.10", "17", "18.1", "18"];
        let ids: Vec<EventId> = sorted.iter().map(|text| text.parse().unwrap()).collect();
        assert!(ids.is_sorted_by(|a, b| a < b), "{ids:?}");
        let revisions = |text: &str| {
            let id: EventId = text.parse().unwrap();
            (id.revision(), id.last_complete_revision())
        };
        assert_eq!(revisions("17"), (17, 17));
        assert_eq!(revisions("17.2"), (17, 16));
    }
}
