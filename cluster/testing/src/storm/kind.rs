//! What can happen to a node.

use std::fmt;

use rand::RngExt;
use rand::rngs::StdRng;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// The process is killed, and starts again later.
    Kill,
    /// The process stands still.
    Pause,
    /// The machine loses its power: the disk has what was synced, and more or less of the rest.
    PowerLoss,
    /// All machines lose it at once.
    PowerLossOfAll,
    /// No peer reaches the node, and it reaches none.
    Cut,
    /// What the node sends to its peers does not arrive; it hears them.
    OneWay,
    /// The node gets heartbeats and votes, but no entries.
    Starved,
    /// All that the node and its peers send each other takes long.
    SlowLine,
    /// Connections of the node are reset, again and again.
    Resets,
    /// Every fsync takes long.
    SlowSync,
    /// The disk answers nothing for a while.
    HungDisk,
    /// An fsync fails; what it was for is readable, and never written.
    FailedSync,
    /// The node starts again with a wall clock that is wrong by up to a day.
    WrongClock,
    /// A bit of its data has changed when the node starts again.
    Rot,
    /// The node has lost its data.
    Wipe,
    /// The leader hands over.
    Handover,
}

impl Kind {
    /// All of them.
    pub const ALL: [Self; 16] = [
        Self::Kill,
        Self::Pause,
        Self::PowerLoss,
        Self::PowerLossOfAll,
        Self::Cut,
        Self::OneWay,
        Self::Starved,
        Self::SlowLine,
        Self::Resets,
        Self::SlowSync,
        Self::HungDisk,
        Self::FailedSync,
        Self::WrongClock,
        Self::Rot,
        Self::Wipe,
        Self::Handover,
    ];

    pub(super) fn any(random: &mut StdRng) -> Self {
        Self::ALL[random.random_range(0..Self::ALL.len())]
    }

    /// Whether the process or its disk stops for it: a node has one such fault at a time, and any number of others.
    pub(super) fn is_of_process(self) -> bool {
        !matches!(
            self,
            Self::Cut
                | Self::OneWay
                | Self::Starved
                | Self::SlowLine
                | Self::Resets
                | Self::SlowSync
                | Self::Handover
        )
    }

    /// Whether the node loses what it had: then the others must be the only ones that are needed.
    pub(super) fn loses_data(self) -> bool {
        matches!(self, Self::Rot | Self::Wipe)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Kill => "killed",
            Self::Pause => "paused",
            Self::PowerLoss => "power loss",
            Self::PowerLossOfAll => "power loss of all",
            Self::Cut => "cut off",
            Self::OneWay => "cut off one way",
            Self::Starved => "no entries arrive",
            Self::SlowLine => "slow line",
            Self::Resets => "connections reset",
            Self::SlowSync => "slow fsync",
            Self::HungDisk => "hung disk",
            Self::FailedSync => "failed fsync",
            Self::WrongClock => "wrong wall clock",
            Self::Rot => "changed bit on disk",
            Self::Wipe => "lost disk",
            Self::Handover => "leader hands over",
        })
    }
}
