//! Bootstrap policy, bootstrap errors, and helpers for the initial member list.

use std::collections::BTreeMap;
use std::time::Duration;

use hearthdb_state::command::level::{LEVEL_13, LEVEL_14};
use hearthdb_state::types::member::Member;
use hearthdb_state::types::membership_codec::MemberAddressV1;
use hearthdb_storage::disk::data_dir::DataDirError;
use tokio::sync::watch;
use tokio::time::Instant;

/// Interval between log messages while a node is waiting.
pub(crate) const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Conditions for bootstrapping, in addition to the agreement of the other initial members.
#[derive(Debug, Clone, Default)]
pub struct BootstrapPolicy {
    /// Whether to wait for
    /// [`request_bootstrap`](hearthdb_storage::disk::data_dir::request_bootstrap).
    pub is_manual: bool,
    /// Time to listen for members of an existing cluster before bootstrapping.
    pub discovery_period: Duration,
    /// This node's backup location, if it has backups. Only an operator then creates a cluster.
    pub backups: Option<String>,
    /// Whether this node has a backup to bootstrap from. Only the bootstrap node restores one, so
    /// another member must keep it from creating an empty cluster instead.
    pub expects_restore: bool,
    /// Receives the reason while the backups of any initial member prevent a new cluster. It has no
    /// path or URL, so a public probe may show it.
    pub wait_reason: watch::Sender<Option<String>>,
}

/// An error that prevents a node from bootstrapping or joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The member list omits this node or contains a duplicate name.
    #[error("initial_cluster: {0}")]
    InvalidMemberList(String),
    /// Neither `join` nor `initial_cluster` is configured.
    #[error(
        "data_dir is empty, and neither join nor initial_cluster is set. If this node is already \
         a member, its disk is lost or not mounted: mount the disk, or start it with \
         --join. To bootstrap a new cluster, set initial_cluster"
    )]
    NotConfigured,
    /// The named node belongs to an existing cluster that expects a member at this node's address.
    #[error(
        "data_dir is empty, but {0} belongs to a cluster that has a member at this address: this \
         node lost its disk. Mount its disk, or start it with --join HOST:PORT, the \
         peer address of a running member. If that cluster was discarded, stop its nodes"
    )]
    ContactedByExistingCluster(String),
    /// An existing cluster rejected this node's join request.
    #[error("cannot join the cluster: {0}")]
    JoinRejected(String),
    /// The identity could not be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Assigns IDs to the configured members in name order, starting at 1.
pub(crate) fn assign_ids(
    name: &str,
    list: &[Member],
) -> Result<Vec<(u64, Member)>, BootstrapError> {
    if list.is_empty() {
        return Err(BootstrapError::NotConfigured);
    }
    let by_name: BTreeMap<&str, &Member> =
        list.iter().map(|member| (member.name.as_str(), member)).collect();
    if by_name.len() != list.len() {
        return Err(BootstrapError::InvalidMemberList("a member name is listed twice".to_owned()));
    }
    if !by_name.contains_key(name) {
        let names = by_name.keys().copied().collect::<Vec<_>>().join(",");
        return Err(BootstrapError::InvalidMemberList(format!(
            "this node ({name}) is not in the list ({names})"
        )));
    }
    Ok((1..).zip(by_name.into_values().cloned()).collect())
}

/// Returns the highest feature level of a node that uses peer protocol `version`, or 0 for an
/// unsupported version. Each new level needs a new protocol version and a match arm here.
pub(crate) fn feature_level_for_version(version: u16) -> u16 {
    match version {
        18.. => LEVEL_14,
        17 => LEVEL_13,
        _ => 0,
    }
}

pub(crate) fn members_to_wire(members: &[(u64, Member)]) -> Vec<(u64, MemberAddressV1)> {
    members.iter().map(|(id, member)| (*id, member.clone().into())).collect()
}

pub(crate) fn format_members(members: &[(u64, Member)]) -> String {
    members
        .iter()
        .map(|(_, member)| format!("{}={}", member.name, member.peer))
        .collect::<Vec<_>>()
        .join(",")
}

pub(crate) fn warn_periodically(last_warning: &mut Instant, message: &str) {
    if last_warning.elapsed() >= WAIT_LOG_INTERVAL {
        *last_warning = Instant::now();
        tracing::warn!("{message}");
    }
}
