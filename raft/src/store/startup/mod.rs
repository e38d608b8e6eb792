//! Store startup, in this order:
//!
//! 1. Check and lock the data directory.
//! 2. `identity`: verify the node's identity, or join or bootstrap a cluster. With the files of an
//!    old release, wait for the other members (`upgrade_wait`).
//! 3. `replica`: load and repair the log and the checkpoint, and start Raft.
//! 4. `components`: create the components that handle requests.
//! 5. `tasks`: serve peers, and spawn the background tasks.
//!
//! Steps 2 and 3 can wait indefinitely for other nodes, so the start is abandoned if the directory is
//! displaced meanwhile.

mod checkpoint_repair;
mod cluster_id_check;
mod components;
mod identity;
mod metrics;
mod replica;
pub(crate) mod storage;
mod tasks;
mod upgrade_wait;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use hearthdb_storage::disk::data_dir::{DataDir, DataDirError};
use hearthdb_storage::disk::staging_dir;
use prometheus::Registry;

use crate::consensus::state_machine::latest_membership;
use crate::membership::bootstrap::{self, Discovery};
use crate::store::RaftStore;
use crate::store::errors::{OpenError, run_blocking};
use crate::store::options::{self, StoreOptions};
use crate::store::startup::identity::{LocalNode, StoredIdentity};
use crate::store::startup::metrics::Metrics;
use crate::store::startup::replica::{Replica, StoredData};
use crate::store::startup::tasks::TaskContext;
use crate::transport::socket::tcp::TcpListener;

impl RaftStore {
    /// Opens the data directory, bootstraps or joins a cluster if the directory is empty, loads the
    /// state and starts Raft. Peers connect to `listener`. Metrics are registered in `registry`.
    ///
    /// Returns once Raft is running, which may be before there is a leader. With an empty
    /// directory, the cluster must be formed first, which can take as long as the other nodes need
    /// to start. With a corrupt checkpoint, waits until another member has supplied its own. With
    /// the files of an old release, waits until every member runs a supported one.
    ///
    /// # Errors
    /// Returns an [`OpenError`]. Nothing on disk is changed until the directory is confirmed to
    /// belong to this node, and not to be from a newer release.
    pub fn open(
        options: StoreOptions,
        listener: TcpListener,
        registry: &Registry,
    ) -> BoxFuture<'_, Result<Self, OpenError>> {
        Box::pin(async move {
            let config = options::raft_config(&options)?;
            staging_dir::recover_interrupted_replacement_async(&options.data_dir).await?;
            let (dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
            let dir = Arc::new(dir);
            storage::check_single_cluster(dir.path()).await?;
            let stored = StoredIdentity::from(identity);
            let cluster_id = stored.joined_cluster();
            let start = Box::pin(async {
                let node =
                    LocalNode::establish(&options, Arc::clone(&dir), stored, &listener).await?;
                Self::start(options, config, node, listener, registry).await
            });
            storage::while_in_place(&dir, cluster_id, start).await
        })
    }

    /// Waits until this node could bootstrap a cluster, so that the caller can restore a backup
    /// instead.
    ///
    /// Returns `false` if the node already belongs to a cluster, is configured to join one, has
    /// found one, or is not the bootstrap node. A manual policy and backups are ignored.
    ///
    /// # Errors
    /// See [`RaftStore::open`].
    pub fn wait_until_ready_to_bootstrap<'a>(
        options: &'a StoreOptions,
        listener: &'a TcpListener,
    ) -> BoxFuture<'a, Result<bool, OpenError>> {
        Box::pin(async move {
            match staging_dir::recover_interrupted_replacement_async(&options.data_dir).await {
                // The caller repeats the interrupted restore.
                Err(DataDirError::IncompleteRestore { .. }) => {}
                result => result?,
            }
            let (dir, identity) = DataDir::open(&options.data_dir, &options.name)?;
            let first_name = options.initial_cluster.iter().map(|member| &member.name).min();
            if identity.is_some() || !options.join.is_empty() || first_name != Some(&options.name) {
                return Ok(false);
            }
            let dir = Arc::new(dir);
            let client = options.join_client(Arc::clone(&dir), &options.new_peer_registry());
            let node = identity::empty_node(options, client, None)?;
            let discover = Box::pin(async { Ok(bootstrap::discover(node, listener).await?) });
            Ok(matches!(
                storage::while_in_place(&dir, None, discover).await?,
                Discovery::NoCluster { .. }
            ))
        })
    }

    async fn start(
        options: StoreOptions,
        config: openraft::Config,
        node: LocalNode,
        listener: TcpListener,
        registry: &Registry,
    ) -> Result<Self, OpenError> {
        let metrics = Metrics::register(registry)?;
        let data = StoredData::load(&options, &node, &listener, &metrics, registry).await?;
        let replica = Replica::start(&options, config, &node, data, &metrics).await?;
        let replica_calls = replica.checkpoints.value_directory().replicas.connect();
        replica.state.mark_started();
        let context = TaskContext::new(&options, &node, &replica, &metrics);
        let mut store = Self::assemble(options, node, replica, metrics, &context);
        store.spawn_tasks(&context, listener, replica_calls);
        store.check_log_can_be_refilled().await?;
        store.detect_crash().await;
        Ok(store)
    }

    async fn detect_crash(&mut self) {
        let data_dir = Arc::clone(&self.data_dir);
        match run_blocking(move || data_dir.replace_running(true)).await {
            Ok(was_running) => self.started_after_crash = was_running,
            Err(error) => tracing::warn!(%error, "failed to record that the store is running"),
        }
        if self.started_after_crash {
            tracing::warn!(
                "the previous process crashed, was killed or lost power. No acknowledged write is \
                 lost. For the cause, see its standard error and the kernel's log"
            );
        }
    }

    /// Fails if the log of the only member has lost entries. Those may have added members, so a
    /// leader first gets the time to be elected and to connect.
    async fn check_log_can_be_refilled(&self) -> Result<(), OpenError> {
        if self.log.lost_entries().is_none()
            || self.identity.initial_members.len() > 1
            || latest_membership(&self.raft).nodes().count() > 1
        {
            return Ok(());
        }
        let vote = self.log.current_vote().get();
        tokio::time::sleep(8 * self.options.election_timeout_max).await;
        match self.log.lost_entries() {
            Some(lost) if self.log.current_vote().get() == vote => {
                self.raft.shutdown().await.map_err(|error| OpenError::Raft(error.to_string()))?;
                let path = self.options.data_dir.display().to_string();
                Err(OpenError::LostEntries { path, lost })
            }
            _ => Ok(()),
        }
    }
}
