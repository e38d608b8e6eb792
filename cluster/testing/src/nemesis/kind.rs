//! The kinds of faults that the nemesis injects.

use std::fmt;

use rand::RngExt;
use rand::rngs::StdRng;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultKind {
    /// The process is killed and restarted later.
    Kill,
    /// The process is suspended.
    Pause,
    /// The machine loses power. Synced data survives, and unsynced data may be lost.
    PowerLoss,
    /// All machines lose power at the same time.
    ClusterPowerLoss,
    /// The node is partitioned from all its peers.
    Partition,
    /// The node's outbound peer traffic is blocked, but it still receives traffic.
    OneWayPartition,
    /// The node receives heartbeats and votes, but no log entries.
    BlockedReplication,
    /// All traffic between the node and its peers is delayed.
    SlowLink,
    /// The node's peer connections are reset repeatedly.
    ConnectionResets,
    /// Every fsync is delayed.
    SlowSync,
    /// The disk stops responding for a while.
    HungDisk,
    /// An fsync fails. The affected data stays readable but is never written to disk.
    FailedSync,
    /// The node restarts with its wall clock skewed by up to a day.
    ClockSkew,
    /// One bit flips in one of the node's files, either while it runs or before it restarts.
    BitRot,
    /// The node loses all its data.
    Wipe,
    /// The leader transfers leadership.
    LeadershipTransfer,
}

impl FaultKind {
    /// All fault kinds.
    pub const ALL: [Self; 16] = [
        Self::Kill,
        Self::Pause,
        Self::PowerLoss,
        Self::ClusterPowerLoss,
        Self::Partition,
        Self::OneWayPartition,
        Self::BlockedReplication,
        Self::SlowLink,
        Self::ConnectionResets,
        Self::SlowSync,
        Self::HungDisk,
        Self::FailedSync,
        Self::ClockSkew,
        Self::BitRot,
        Self::Wipe,
        Self::LeadershipTransfer,
    ];

    pub(super) fn sample(random: &mut StdRng) -> Self {
        Self::ALL[random.random_range(0..Self::ALL.len())]
    }

    /// Returns whether the fault stops the process or its disk. A node can have only one such fault
    /// at a time, in addition to any number of other faults.
    pub(super) fn is_exclusive(self) -> bool {
        !matches!(
            self,
            Self::Partition
                | Self::OneWayPartition
                | Self::BlockedReplication
                | Self::SlowLink
                | Self::ConnectionResets
                | Self::SlowSync
                | Self::LeadershipTransfer
        )
    }

    /// Returns whether the node loses data. The cluster must then be able to recover from the other
    /// nodes alone.
    pub(super) fn loses_data(self) -> bool {
        matches!(self, Self::BitRot | Self::Wipe)
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Kill => "killed",
            Self::Pause => "paused",
            Self::PowerLoss => "power loss",
            Self::ClusterPowerLoss => "cluster power loss",
            Self::Partition => "partition",
            Self::OneWayPartition => "one-way partition",
            Self::BlockedReplication => "blocked replication",
            Self::SlowLink => "slow link",
            Self::ConnectionResets => "connections reset",
            Self::SlowSync => "slow fsync",
            Self::HungDisk => "hung disk",
            Self::FailedSync => "failed fsync",
            Self::ClockSkew => "clock skew",
            Self::BitRot => "bit rot",
            Self::Wipe => "lost disk",
            Self::LeadershipTransfer => "leadership transfer",
        })
    }
}
