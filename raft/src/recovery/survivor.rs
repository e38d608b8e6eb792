//! A stopped node of a cluster that has lost its majority becomes a cluster of one.
//!
//! **What it keeps.** All entries of its log, also those of which it does not know whether they were committed: they may
//! have been acknowledged, and an entry that was not is one whose outcome nobody was told. What the lost nodes
//! acknowledged behind the end of its log is gone.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use openraft::storage::{RaftLogReader, RaftLogStorage};
use prometheus::Registry;

use crate::command::op::OWN_KEYS;
use crate::consensus::ids::LogIdV1;
use crate::consensus::member::Member;
use crate::consensus::types::LogId;
use crate::disk::data_dir::{DataDir, Identity, read_identity};
use crate::recovery::error::RecoveryError;
use crate::recovery::new_cluster::{self, NewCluster, TokenPolicy};
use crate::recovery::renewal;
use crate::state::contents::State;
use crate::state::event::Changes;
use crate::state::metrics::StateMetrics;
use crate::store::at_rest::{self, AtRest};
use crate::store::errors::OpenError;

/// What a stopped node has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remains {
    /// Its name.
    pub name: String,
    /// Its cluster.
    pub cluster_id: u128,
    /// The names of the voters that it knows, itself among them.
    pub voters: Vec<String>,
    /// Whether it is the only voter: then no majority is lost, and it leads as soon as it is started.
    pub leads_alone: bool,
    /// Log index of its last entry.
    pub last_log_index: u64,
    /// The term of that entry: the higher it is, the newer is what the node has, whatever the index.
    pub last_log_term: u64,
    /// Log index up to which it knows that entries are committed.
    pub committed_index: u64,
    /// The cluster's clock at its last write, in milliseconds since the Unix epoch; 0 when there is none.
    pub clock_ms: u64,
    /// Keys that it has with all its entries.
    pub keys: u64,
    /// Bytes of data.
    pub data_bytes: u64,
}

/// A stopped node whose data was read. Its directory is locked as long as this lives.
pub struct Survivor {
    /// What it has.
    pub remains: Remains,
    dir: Arc<DataDir>,
    identity: Identity,
    state: State,
}

impl Survivor {
    /// Reads all that the node with the data directory `data_dir` has. Nothing is changed that a start would not change.
    ///
    /// # Errors
    /// [`RecoveryError`], among others when the node runs, or its data is damaged.
    pub async fn examine(data_dir: &Path) -> Result<Self, RecoveryError> {
        renewal::settle(data_dir)?;
        let no_node = || RecoveryError::NoNode { path: data_dir.display().to_string() };
        let identity = read_identity(data_dir)?.ok_or_else(no_node)?;
        let (dir, identity) = DataDir::open(data_dir, &identity.name)?;
        let (dir, identity) = (Arc::new(dir), identity.ok_or_else(no_node)?);
        let registry = Registry::new();
        let metrics = StateMetrics::register(&registry).map_err(OpenError::from)?;
        let AtRest { mut log, checkpoints, view } =
            at_rest::open(Arc::clone(&dir), &registry, &metrics).await?;
        checkpoints.close();

        let ends = log.get_log_state().await.map_err(OpenError::Storage)?;
        let committed = log.read_committed().await.map_err(OpenError::Storage)?;
        let mut state = State::thawed(&view);
        let end = ends.last_log_id.map_or(0, |id| id.index + 1);
        let mut changes = Changes::default();
        while state.revision() + 1 < end {
            let entries = log.limited_get_log_entries(state.revision() + 1, end).await;
            for entry in entries.map_err(OpenError::Storage)? {
                state.apply(entry, &mut changes).map_err(|error| OpenError::Damaged(error.into()))?;
            }
            // Nobody watches.
            changes = Changes::default();
        }
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let membership = state.membership.membership();
        let names = membership.voter_ids().filter_map(|id| membership.get_node(&id));
        let remains = Remains {
            name: identity.name.clone(),
            cluster_id: identity.cluster_id,
            voters: names.map(|member| member.name.clone()).collect(),
            leads_alone: *membership.get_joint_config() == [BTreeSet::from([identity.node_id])],
            last_log_index: state.revision(),
            last_log_term: state.last_applied.map_or(0, |id| LogIdV1::from(id).term),
            committed_index: index(committed.max(view.last_applied)),
            clock_ms: state.clock_ms,
            keys: (state.keys.len() - state.with_prefix(OWN_KEYS).count()) as u64,
            data_bytes: state.data_bytes,
        };
        Ok(Self { remains, dir, identity, state })
    }

    /// Makes the node the only member of a new cluster. Its previous data is kept in
    /// [`NewCluster::aside`]. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`RecoveryError`], among others when there is no room.
    pub async fn recover(self, tokens: TokenPolicy) -> Result<NewCluster, RecoveryError> {
        let Self { dir, identity, state, .. } = self;
        let own = state.membership.membership().get_node(&identity.node_id).cloned().unwrap_or_default();
        new_cluster::create(dir, Member::new(identity.name, own.peer), state, tokens).await
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// A script that is run again must not make yet another cluster, without the nodes that have joined meanwhile.
    #[tokio::test]
    async fn who_was_recovered_needs_no_recovery() {
        let dir = TempDir::new().unwrap();
        let own = Arc::new(DataDir::open(dir.path(), "n1").unwrap().0);
        let member = Member::new("n1", "h:1");
        let founded = new_cluster::create(own, member, State::default(), TokenPolicy::Drop).await.unwrap();
        let survivor = Survivor::examine(dir.path()).await.unwrap();
        let Remains { cluster_id, voters, leads_alone, .. } = &survivor.remains;
        assert_eq!((*cluster_id, voters.as_slice()), (founded.cluster_id, &["n1".to_owned()][..]));
        assert!(leads_alone);
    }
}
