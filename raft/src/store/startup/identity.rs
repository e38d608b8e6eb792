//! Establishes a node's identity: verifies the stored one, or joins or bootstraps a cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearthdb_io::fs;
use hearthdb_model::terminal::quote_path;
use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::{BOOTSTRAP_FILE, DataDir, Identity, LOG_DIR};
use hearthdb_storage::disk::space::DiskMonitor;
use hearthdb_storage::disk::staging_dir;
use parking_lot::Mutex;

use crate::membership::bootstrap::policy::{BootstrapError, assign_ids};
use crate::membership::bootstrap::{self, EmptyNode};
use crate::membership::join::client::JoinClient;
use crate::messages::join::JoinRequest;
use crate::store::errors::OpenError;
use crate::store::options::StoreOptions;
use crate::store::repair::refusal;
use crate::store::startup::{cluster_id_check, storage, upgrade_wait};
use crate::transport::handshake::registry::{NodeAddresses, PeerRegistry};
use crate::transport::socket::tcp::TcpListener;

/// The progress of a node toward membership, as its data directory records it.
pub(super) enum StoredIdentity {
    /// The node has no identity.
    Absent,
    /// The bootstrap node has invited this node, but has not admitted it yet.
    Invited { cluster_id: u128 },
    /// A leader has reserved a member ID, which this node has not claimed yet.
    Reserved(Identity),
    /// The node may take part in Raft.
    Joined(Identity),
}

impl From<Option<Identity>> for StoredIdentity {
    fn from(identity: Option<Identity>) -> Self {
        match identity {
            None => Self::Absent,
            Some(identity) if identity.has_joined() => Self::Joined(identity),
            Some(identity) if identity.joined_after_bootstrap() => Self::Reserved(identity),
            Some(Identity { cluster_id, .. }) => Self::Invited { cluster_id },
        }
    }
}

impl StoredIdentity {
    /// Returns the ID of the cluster that the node has joined.
    pub(super) fn joined_cluster(&self) -> Option<u128> {
        match self {
            Self::Joined(identity) => Some(identity.cluster_id),
            Self::Absent | Self::Invited { .. } | Self::Reserved(_) => None,
        }
    }
}

/// A node that belongs to a cluster, and its locked data directory.
pub(super) struct LocalNode {
    pub(super) identity: Identity,
    pub(super) peer_registry: Arc<PeerRegistry>,
    pub(super) disk: Arc<DiskMonitor>,
    pub(super) data_dir: Arc<DataDir>,
    pub(super) aside_directories: Vec<PathBuf>,
}

impl LocalNode {
    /// Verifies the identity of a member. Any other node first joins or bootstraps a cluster.
    pub(super) async fn establish(
        options: &StoreOptions,
        data_dir: Arc<DataDir>,
        stored: StoredIdentity,
        listener: &TcpListener,
    ) -> Result<Self, OpenError> {
        let peer_registry = options.new_peer_registry();
        if let StoredIdentity::Joined(identity) = &stored {
            refusal::check_marker(data_dir.path())?;
            cluster_id_check::check(options, identity, &data_dir, &peer_registry, listener).await?;
            upgrade_wait::wait_for_members(options, identity, &data_dir, &peer_registry, listener)
                .await?;
        }
        // Before any storage is opened, which may need the space of the ballast file.
        let disk = DiskMonitor::new(&options.data_dir, options.disk_free_min)
            .map_err(OpenError::Storage)?;
        let client = options.join_client(Arc::clone(&data_dir), &peer_registry);
        let identity = match stored {
            StoredIdentity::Joined(identity) => identity,
            StoredIdentity::Reserved(reservation) => {
                storage::create(Arc::clone(&data_dir)).await?;
                claim(client, reservation, listener).await?
            }
            StoredIdentity::Invited { cluster_id } => {
                join_or_bootstrap(options, client, Some(cluster_id), listener).await?
            }
            StoredIdentity::Absent => {
                // Nothing may be created for a node whose configuration is refused.
                if options.may_bootstrap() && !data_dir.path().join(LOG_DIR).exists() {
                    assign_ids(&options.name, &options.initial_cluster)?;
                }
                join_or_bootstrap(options, client, None, listener).await?
            }
        };
        match fs::remove_file(data_dir.path().join(BOOTSTRAP_FILE)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.map_err(OpenError::Storage)?,
        }
        let aside_directories = report_aside_directories(data_dir.path())?;
        Ok(Self { identity, peer_registry, disk, data_dir, aside_directories })
    }
}

/// Creates the empty storage, and returns once the node is a member.
async fn join_or_bootstrap(
    options: &StoreOptions,
    client: JoinClient,
    invited_to: Option<u128>,
    listener: &TcpListener,
) -> Result<Identity, OpenError> {
    storage::create(Arc::clone(&client.dir)).await?;
    if !options.may_bootstrap() {
        return Ok(client.run(listener).await?);
    }
    let node = empty_node(options, client, invited_to)?;
    let identity = bootstrap::form_or_join(&node, listener).await?;
    if identity.has_joined() { Ok(identity) } else { claim(node.client, identity, listener).await }
}

/// Claims the member ID in `reservation`.
async fn claim(
    client: JoinClient,
    reservation: Identity,
    listener: &TcpListener,
) -> Result<Identity, OpenError> {
    Ok(JoinClient { reservation: Some(reservation), ..client }.run(listener).await?)
}

/// Returns the `aside-*` directories, and logs how to remove each.
fn report_aside_directories(data_dir: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let paths = staging_dir::aside_directories(data_dir).map_err(OpenError::Storage)?;
    for path in &paths {
        tracing::warn!(
            "data from before a rejoin or recovery takes disk space. When you no longer need it, \
             run `rm -r {}`",
            quote_path(path)
        );
    }
    Ok(paths)
}

pub(super) fn empty_node(
    options: &StoreOptions,
    client: JoinClient,
    invited_to: Option<u128>,
) -> Result<EmptyNode, BootstrapError> {
    let members = assign_ids(&options.name, &options.initial_cluster)?;
    let policy = options.bootstrap.clone();
    Ok(EmptyNode { client, members, invited_to, fence: Mutex::default(), policy })
}

impl StoreOptions {
    /// Returns whether an empty node takes part in a bootstrap, as opposed to only joining.
    pub fn may_bootstrap(&self) -> bool {
        let list = &self.initial_cluster;
        self.join.is_empty() && (list.is_empty() || list.iter().any(|it| it.name == self.name))
    }

    /// Returns the nodes through which an empty node joins. Those from `join` have no name.
    fn seeds(&self) -> Vec<Member> {
        if self.join.is_empty() {
            return self
                .initial_cluster
                .iter()
                .filter(|it| it.name != self.name)
                .cloned()
                .collect();
        }
        self.join.iter().map(|address| Member::new("", address)).collect()
    }

    pub(crate) fn new_peer_registry(&self) -> Arc<PeerRegistry> {
        let (peer, http) = (self.peer_advertise.clone(), self.http_advertise.clone());
        PeerRegistry::new(NodeAddresses { peer, http }, self.peer_security.clone())
    }

    pub(crate) fn join_client(
        &self,
        dir: Arc<DataDir>,
        registry: &Arc<PeerRegistry>,
    ) -> JoinClient {
        let request = JoinRequest {
            name: self.name.clone(),
            peer: self.peer_advertise.clone(),
            http: self.http_advertise.clone(),
            role: self.members.role,
            replaces: self.replace.clone(),
            reserved_id: None,
            level: LEVEL_LATEST,
        };
        let (seeds, registry) = (self.seeds(), Arc::clone(registry));
        JoinClient {
            dir,
            request,
            seeds,
            reservation: None,
            registry,
            application: self.application.clone(),
        }
    }
}
