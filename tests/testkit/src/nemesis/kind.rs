//! The kinds of faults that the nemesis injects.

use std::fmt;
use std::ops::Range;

use crate::fault_injection::ONE_STATE_FLAG;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultKind {
    /// The process is killed and restarted later.
    Kill,
    /// All processes are killed at the same time. Followers may then have entries that the leader
    /// lacks.
    ClusterKill,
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
    /// A new node joins.
    Join,
    /// A new node joins in place of this one.
    Replacement,
    /// The node is removed from the cluster.
    Removal,
    /// The node becomes a learner.
    Demotion,
    /// A learner becomes a voter.
    Promotion,
    /// The node restarts at new addresses.
    AddressChange,
}

/// The faults that one run combines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum FaultSet {
    /// Faults of processes, the network, disks and clocks. Needs root and /dev/fuse.
    Composed,
    /// Kills and pauses in quick succession.
    Crashes,
    /// Membership changes while nodes are killed, paused and partitioned.
    Churn,
}

impl FaultSet {
    /// Returns the kinds of faults in this set.
    pub fn kinds(self) -> &'static [FaultKind] {
        match self {
            Self::Composed => &[
                FaultKind::Kill,
                FaultKind::Pause,
                FaultKind::PowerLoss,
                FaultKind::ClusterPowerLoss,
                FaultKind::Partition,
                FaultKind::OneWayPartition,
                FaultKind::BlockedReplication,
                FaultKind::SlowLink,
                FaultKind::ConnectionResets,
                FaultKind::SlowSync,
                FaultKind::HungDisk,
                FaultKind::FailedSync,
                FaultKind::ClockSkew,
                FaultKind::BitRot,
                FaultKind::Wipe,
                FaultKind::LeadershipTransfer,
            ],
            Self::Crashes => &[FaultKind::Kill, FaultKind::ClusterKill, FaultKind::Pause],
            Self::Churn => &[
                FaultKind::Kill,
                FaultKind::Pause,
                FaultKind::Partition,
                FaultKind::LeadershipTransfer,
                FaultKind::Join,
                FaultKind::Replacement,
                FaultKind::Removal,
                FaultKind::Demotion,
                FaultKind::Promotion,
                FaultKind::AddressChange,
            ],
        }
    }

    /// Returns the range of the interval between the starts of consecutive faults.
    pub(super) fn interval_ms(self) -> Range<u64> {
        match self {
            Self::Composed => 200..3000,
            Self::Crashes => 200..2500,
            Self::Churn => 0..500,
        }
    }

    /// Returns the range of fault durations. A fault can outlast the leader stickiness period.
    pub(super) const fn duration_ms(self) -> Range<u64> {
        match self {
            Self::Composed => 100..5000,
            Self::Crashes | Self::Churn => 100..1500,
        }
    }

    /// Returns the server flags that make checkpoints and snapshots occur between two faults.
    pub(super) fn flags(self) -> Vec<&'static str> {
        match self {
            Self::Composed | Self::Churn => {
                vec!["--storage-checkpoint-commands=2000", "--raft-log-keep-bytes=256KiB"]
            }
            Self::Crashes => {
                vec![
                    "--storage-checkpoint-commands=200",
                    "--raft-log-keep-bytes=16KiB",
                    ONE_STATE_FLAG,
                ]
            }
        }
    }
}

impl FaultKind {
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
                | Self::Join
                | Self::Replacement
                | Self::Removal
                | Self::Demotion
                | Self::Promotion
        )
    }

    pub(super) fn stops_all_nodes(self) -> bool {
        matches!(self, Self::ClusterKill | Self::ClusterPowerLoss)
    }

    /// Returns whether the fault changes the membership. Only one such fault is active at a time.
    pub fn is_reconfiguration(self) -> bool {
        matches!(
            self,
            Self::Join
                | Self::Replacement
                | Self::Removal
                | Self::Demotion
                | Self::Promotion
                | Self::AddressChange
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
            Self::ClusterKill => "all killed",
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
            Self::Join => "join",
            Self::Replacement => "replacement",
            Self::Removal => "removal",
            Self::Demotion => "demotion",
            Self::Promotion => "promotion",
            Self::AddressChange => "address change",
        })
    }
}
