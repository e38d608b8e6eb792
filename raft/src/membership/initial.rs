//! The members that a cluster is formed with.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::command::level::LEVEL_OLDEST;
use crate::consensus::member::Member;
use crate::consensus::memberships::MemberAddressV1;
use crate::disk::data_dir::DataDirError;
use crate::peer::hello;

/// How often a node that waits says so.
pub(crate) const REMIND_EVERY: Duration = Duration::from_secs(10);

/// Conditions for bootstrapping, in addition to the agreement of the other initial members.
#[derive(Debug, Clone, Copy, Default)]
pub struct BootstrapPolicy {
    /// Whether to wait for [`request_bootstrap`](crate::disk::data_dir::request_bootstrap).
    pub is_manual: bool,
    /// Whether the caller restores a backup into an empty node without an operator's command.
    pub restores_backup: bool,
    /// How long to listen for members of an existing cluster first.
    pub listen_for: Duration,
}

/// Why a cluster was not formed.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The list lacks this node, or names one twice.
    #[error("initial_cluster: {0}")]
    List(String),
    /// Nobody said that this node is to form a cluster.
    #[error(
        "data_dir is empty, and neither join nor initial_cluster is given: if this node is a member, its disk is lost or not mounted: mount it, or start it once with --rejoin and --join; if it is to found a new cluster, say so with initial_cluster"
    )]
    Unnamed,
    /// The cluster exists already, without this node's disk.
    #[error(
        "data_dir is empty, but {name} at {peer} already belongs to a cluster: this node lost its disk, has a new one, or was removed. Mount its disk, or start it once with --rejoin to replace member {own}"
    )]
    AlreadyFormed {
        /// This node's name.
        own: String,
        /// The node that said so.
        name: String,
        /// Its peer address.
        peer: String,
    },
    /// This node of an existing cluster expects a member at this address.
    #[error(
        "data_dir is empty, but {0} belongs to a cluster that has a member at this address: this node lost its disk. Mount its disk, or start it once with --rejoin --join HOST:PORT, the peer address of a running member. If that cluster was discarded, stop its nodes"
    )]
    KnownElsewhere(String),
    /// The initial member at this peer address was restored or recovered, so the caller should join it.
    #[error("the member at {0} was restored. Start this node with --join {0}")]
    Restored(String),
    /// A cluster that is there has no place for it.
    #[error("the cluster refuses this node: {0}")]
    NoPlace(String),
    /// The identity could not be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// The configured members with their ids: the ranks of their names, from 1.
pub(crate) fn ranked(name: &str, list: &[Member]) -> Result<Vec<(u64, Member)>, BootstrapError> {
    if list.is_empty() {
        return Err(BootstrapError::Unnamed);
    }
    let by_name: BTreeMap<&str, &Member> = list.iter().map(|member| (member.name.as_str(), member)).collect();
    if by_name.len() != list.len() {
        return Err(BootstrapError::List("a name is listed twice".to_owned()));
    }
    if !by_name.contains_key(name) {
        let names = by_name.keys().copied().collect::<Vec<_>>().join(",");
        return Err(BootstrapError::List(format!("it lists {names}, but not this node, {name}")));
    }
    Ok((1..).zip(by_name.into_values().cloned()).collect())
}

/// The newest feature level of a node that speaks `version` of the peer protocol; 0 for an unsupported version.
/// Each new level needs a new protocol version and an arm here.
pub(crate) fn level_of(version: u16) -> u16 {
    match version {
        hello::VERSION_OLDEST.. => LEVEL_OLDEST,
        _ => 0,
    }
}

/// Members that elect a leader, of `members`.
pub(crate) fn majority(members: usize) -> usize {
    members / 2 + 1
}

/// Others that must belong to no cluster, for there to be none: one of them would have to be in it.
pub(crate) fn outside_min(members: usize) -> usize {
    members.div_ceil(2).min(members.saturating_sub(1))
}

pub(crate) fn wire(members: &[(u64, Member)]) -> Vec<(u64, MemberAddressV1)> {
    members.iter().map(|(id, member)| (*id, member.clone().into())).collect()
}

pub(crate) fn describe(members: &[(u64, Member)]) -> String {
    members.iter().map(|(_, member)| format!("{}={}", member.name, member.peer)).collect::<Vec<_>>().join(",")
}
