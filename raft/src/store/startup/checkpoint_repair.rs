//! Replaces a checkpoint that is corrupt at startup with a copy of another member's.
//!
//! **Safety.** The node keeps its ID, its vote and its log, and Raft does not run until the repair
//! is complete. The copy must reach the start of the log, so that the node again has every entry
//! that it acknowledged. The old key index is deleted when the copy is durable and loads. The old
//! value files become [spare files](hearthdb_storage::spare), because the copy may lack values. They
//! are deleted here only if they cannot be rebuilt, and a leader that has read all of its values
//! offers a copy that would not fit beside them.
//!
//! **No intact member.** If only value files are damaged, the node accepts only a checkpoint that
//! is at least as new as its own, and whose values and history are intact. If the members that are up
//! supply none, or it does not fit, the node [rebuilds](load::rebuild) its own files and starts. The
//! members then repair each other value by value, and the history follows once a member is intact.
//!
//! **Crashes.** The copy is received into `state.part/`. Until that directory is renamed, every
//! start finds the corruption again and continues the repair.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearthdb_io::codec;
use hearthdb_io::fs::{self, remove_if_exists};
use hearthdb_io::storage_error::is_corruption;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::state::contents::View;
use hearthdb_storage::checkpoint::{Checkpoints, load, verify};
use hearthdb_storage::disk::data_dir::{Identity, STATE_COPY_DIR, STATE_DIR};
use hearthdb_storage::log::LogStore;
use hearthdb_storage::spare::SpareFiles;
use parking_lot::Mutex;
use prometheus::{IntCounter, Registry};
use tokio::time::Instant;

use crate::consensus::state_machine::metrics::StateMetrics;
use crate::store::errors::{OpenError, run_blocking};
use crate::store::options::StoreOptions;
use crate::store::snapshot_stream::{next_body, receive_checkpoint, request_checkpoint};
use crate::store::startup::storage::{self, INSPECTION_CACHE_BYTES};
use crate::transport::frame::{self, invalid_data};
use crate::transport::handshake::client::Connection;
use crate::transport::handshake::message::{Channel, HandshakeV1, LocalIdentity};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::handshake::server::{InboundConnection, serve_handshakes_with};
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::rpc::topic::{Encoding, Topic};
use crate::transport::socket::tcp::TcpListener;

/// Delay before asking the members again.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Interval between log messages, and between attempts to rebuild, while no member can supply a
/// checkpoint.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Number of election timeouts within which another member, if there is one, connects to this node.
const DISCOVERY_ELECTION_TIMEOUTS: u32 = 4;
/// Maximum number of members to ask.
const MEMBERS_MAX: usize = 256;
/// The admin topic that runs [`verify_values`](crate::store::repair::history::verify_values).
pub(super) const VERIFY_TOPIC: Topic<(), ()> = Topic::report("raft/verify-values", Encoding::EMPTY);
/// Time allowed for that: the default data quota at 40 MB/s.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The addresses and the reachability of the other members.
struct Members {
    /// The peer addresses, by ID.
    addresses: Mutex<BTreeMap<u64, String>>,
    /// When a member first accepted a connection or, if it is damaged too, made one.
    first_contact: OnceLock<Instant>,
}

/// The outcome of a repair.
enum Repair {
    /// There is no other member, and nothing has changed.
    Impossible,
    Replaced,
    /// The value files with these numbers are new, and may lack values.
    Rebuilt(BTreeSet<u64>),
}

/// Opens the checkpoint of a starting node, and repairs it if necessary.
pub(super) struct CheckpointLoader<'a> {
    pub(super) options: &'a StoreOptions,
    pub(super) identity: &'a Identity,
    pub(super) log: &'a LogStore,
    pub(super) registry: &'a PeerRegistry,
    pub(super) listener: &'a TcpListener,
}

impl CheckpointLoader<'_> {
    /// Loads the checkpoint. If it is corrupt, waits until a member has supplied another, and
    /// increments `repairs`.
    ///
    /// # Errors
    /// Returns [`OpenError::Corrupt`] if the checkpoint is corrupt and there is no other member.
    pub(super) async fn load(
        &self,
        metrics: &StateMetrics,
        repairs: &IntCounter,
    ) -> Result<(Checkpoints, Option<View>), OpenError> {
        let mut incomplete = BTreeSet::new();
        // The new files may be damaged too by the time that they are opened.
        let (mut checkpoints, view) = loop {
            match self.open(metrics).await {
                Err(OpenError::Corrupt(damage)) => incomplete.extend(self.recover(damage).await?),
                opened => break opened?,
            }
            repairs.inc();
        };
        checkpoints.set_cluster_id(self.identity.cluster_id);
        let mut files = view.as_ref().map_or_default(|view| view.history.log.files());
        files.retain(|file| incomplete.contains(&file.descriptor().number));
        files.iter().for_each(|file| file.mark_suspect());
        Ok((checkpoints, view))
    }

    async fn open(&self, metrics: &StateMetrics) -> Result<(Checkpoints, Option<View>), OpenError> {
        let StoreOptions { data_dir, cache_bytes, .. } = self.options;
        storage::open_checkpoint(data_dir, self.log, *cache_bytes, metrics).await
    }

    /// Repairs the checkpoint, and returns the numbers of the value files that may lack values.
    async fn recover(&self, damage: io::Error) -> Result<BTreeSet<u64>, OpenError> {
        let (state_dir, index_min) = (self.options.data_dir.join(STATE_DIR), self.index_min());
        let needs_copy = run_blocking(move || {
            Ok(verify::is_corrupt(&state_dir)? || verify::stored_index(&state_dir)? < index_min)
        });
        if !needs_copy.await? {
            return Err(OpenError::Corrupt(damage));
        }
        tracing::error!(
            error = %damage,
            "the data on disk is corrupt; looking for a member that can replace the checkpoint"
        );
        let others = Members {
            addresses: Mutex::new(self.known_addresses()),
            first_contact: OnceLock::new(),
        };
        let record_caller = |caller| record_caller(caller, &others);
        let own = LocalIdentity::from(self.identity);
        let repair = tokio::select! {
            repaired = self.repair(&others, &damage) => repaired.map_err(OpenError::Storage)?,
            never = serve_handshakes_with(self.listener, &own, self.registry, record_caller) => {
                match never {}
            }
        };
        Ok(match repair {
            Repair::Impossible => return Err(OpenError::Corrupt(damage)),
            Repair::Replaced => {
                tracing::warn!(
                    "replaced the corrupt checkpoint with another member's. Check the disk"
                );
                BTreeSet::new()
            }
            Repair::Rebuilt(numbers) => {
                tracing::warn!(
                    "no member has an intact checkpoint; starting without the history in the \
                     damaged value files, and fetching their values. Check the disk"
                );
                numbers
            }
        })
    }

    /// Returns the log index that a checkpoint must include for the log to continue it.
    fn index_min(&self) -> u64 {
        self.log.last_purged_log_id().map_or(0, |id| id.index)
    }

    fn known_addresses(&self) -> BTreeMap<u64, String> {
        let initial = self.identity.initial_members.iter();
        let addresses = match verify::stored_membership(&self.options.data_dir.join(STATE_DIR)) {
            Ok(stored) if stored.nodes().next().is_some() => {
                let members = stored.nodes();
                members.map(|(id, node)| (*id, node.peer.clone())).collect()
            }
            // The manifest may be the corrupt file.
            _ => initial.map(|(id, node)| (*id, node.peer.clone())).collect(),
        };
        let mut addresses: BTreeMap<u64, String> = addresses;
        addresses.remove(&self.identity.node_id);
        addresses
    }

    /// Replaces or rebuilds the checkpoint.
    async fn repair(&self, others: &Members, damage: &io::Error) -> io::Result<Repair> {
        let members = || {
            let addresses = others.addresses.lock();
            let mut members: Vec<_> = addresses.clone().into_iter().collect();
            // The last known leader probably has the newest checkpoint.
            let leader = self.log.current_vote().get().node_id;
            members.sort_by_key(|(id, _)| *id != leader);
            members
        };
        let discovery = DISCOVERY_ELECTION_TIMEOUTS * self.options.election_timeout_max;
        let started = Instant::now();
        while members().is_empty() {
            if started.elapsed() >= discovery {
                return Ok(Repair::Impossible);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let copy_dir = self.options.data_dir.join(STATE_COPY_DIR);
        let dir = copy_dir.clone();
        let copy = Arc::new(blocking(move || open_copy(&dir)).await??);
        let is_complete = |own_index: Option<u64>| {
            let index = copy.last_position().last_applied.map(|id| id.index);
            index >= Some(own_index.unwrap_or(self.index_min()))
        };
        let mut own_index = self.rebuildable_index().await?;
        let mut last_warning = Instant::now();
        while !is_complete(own_index) {
            let mut reasons = Vec::new();
            for (id, address) in members() {
                let fetch = async {
                    let connection = self.connect(Channel::Snapshot, id, &address).await?;
                    others.first_contact.get_or_init(Instant::now);
                    self.fetch(id, &address, connection, &copy, own_index).await
                };
                match fetch.await {
                    Ok(()) => break,
                    Err(error) => reasons.push(format!("member {id}: {error}")),
                }
            }
            if !is_complete(own_index) && last_warning.elapsed() >= WAIT_LOG_INTERVAL {
                last_warning = Instant::now();
                // A member that has just started may need a moment to write a suitable checkpoint.
                let first_contact = others.first_contact.get();
                if own_index.is_some() && first_contact.is_some_and(|at| at.elapsed() >= discovery)
                {
                    match self.rebuild(&copy).await {
                        Ok(numbers) => return Ok(Repair::Rebuilt(numbers)),
                        Err(error) => reasons.push(format!("failed to rebuild the files: {error}")),
                    }
                    own_index = self.rebuildable_index().await?;
                }
                tracing::error!(
                    error = %damage,
                    blocked_by = reasons.join("; "),
                    "waiting for a member that can replace the corrupt checkpoint. Start the other \
                     nodes. If this node was removed, start it once with --rejoin. If no node has \
                     intact data, restore a backup"
                );
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        if let Some(last_applied) = copy.last_position().last_applied {
            self.log.continue_from(last_applied).await?;
        }
        assert!(
            copy.last_position().last_applied >= self.log.last_purged_log_id(),
            "the log must continue the copy before the old checkpoint is deleted"
        );
        let data_dir = self.options.data_dir.clone();
        blocking(move || {
            copy.close();
            SpareFiles::new(&data_dir).adopt(&data_dir.join(STATE_DIR), &BTreeSet::new())?;
            remove_if_exists(&data_dir.join(STATE_DIR))?;
            fs::rename(copy_dir, data_dir.join(STATE_DIR))?;
            fs::open(data_dir)?.sync_all()
        })
        .await??;
        Ok(Repair::Replaced)
    }

    /// Returns the log index of this node's checkpoint, if only its value files are damaged.
    async fn rebuildable_index(&self) -> io::Result<Option<u64>> {
        let (dir, index_min) = (self.options.data_dir.join(STATE_DIR), self.index_min());
        let index = blocking(move || {
            let index = verify::stored_index(&dir).ok();
            index.filter(|index| *index >= index_min && verify::has_intact_index(&dir))
        });
        Ok(index.await?)
    }

    /// Rebuilds the damaged value files, and removes `copy`. See [`load::rebuild`].
    async fn rebuild(&self, copy: &Arc<Checkpoints>) -> io::Result<BTreeSet<u64>> {
        let (data_dir, copy) = (self.options.data_dir.clone(), Arc::clone(copy));
        blocking(move || {
            let (state_dir, spares) = (data_dir.join(STATE_DIR), SpareFiles::new(&data_dir));
            let numbers = load::rebuild(&state_dir, &spares, INSPECTION_CACHE_BYTES)?;
            copy.close();
            remove_if_exists(&data_dir.join(STATE_COPY_DIR))?;
            Ok(numbers)
        })
        .await?
    }

    async fn connect(&self, channel: Channel, id: u64, address: &str) -> io::Result<Connection> {
        let Identity { cluster_id, node_id, name, .. } = self.identity;
        let handshake = HandshakeV1::new(channel, *cluster_id, *node_id, name, id);
        let connected = self.registry.connect(address, &handshake).await;
        connected.map_err(io::Error::other)
    }

    /// Installs the checkpoint of member `id` in `copy`. If this node can rebuild its own at
    /// `own_index`, rejects one that is older or damaged, and keeps its files.
    async fn fetch(
        &self,
        id: u64,
        address: &str,
        mut connection: Connection,
        copy: &Arc<Checkpoints>,
        own_index: Option<u64>,
    ) -> io::Result<()> {
        let must_be_intact = own_index.is_some();
        let index_min = own_index.unwrap_or(self.index_min());
        let vote = request_checkpoint(&mut connection, index_min).await?;
        let (spares, log) = (SpareFiles::new(&self.options.data_dir), self.log.clone());
        let receiver = Arc::clone(copy);
        let install = move |staged| {
            if must_be_intact {
                receiver.verify_staged(&staged)?;
            }
            let received = receiver.load_received(staged)?;
            if !must_be_intact {
                spares.save_from_log(&log, received.view())?;
            }
            receiver.install(received)
        };
        let received = receive_checkpoint(&mut connection, vote, copy, install).await;
        let is_full = matches!(&received, Err(error) if error.kind() == io::ErrorKind::StorageFull);
        let state_dir = self.options.data_dir.join(STATE_DIR);
        let is_leader = vote.committed && vote.node_id == id;
        if is_full && is_leader && !must_be_intact && state_dir.exists() {
            self.check_member_is_intact(id, address).await?;
            tracing::warn!("deleting the corrupt checkpoint to make space for the leader's");
            let spares = SpareFiles::new(&self.options.data_dir);
            blocking(move || spares.clear().and_then(|()| remove_if_exists(&state_dir))).await??;
        }
        received
    }

    /// Has member `id` read all of its values, because this node's files may hold the last copy of
    /// one.
    async fn check_member_is_intact(&self, id: u64, address: &str) -> io::Result<()> {
        let mut connection = self.connect(Channel::Admin, id, address).await?;
        connection.reader.set_read_timeout(VERIFY_TIMEOUT);
        let request = RequestV1::Admin { topic: VERIFY_TOPIC.name, payload: &[] };
        connection.writer.write_all(&frame::encode("request", 0, &request)?).await?;
        match codec::decode("response", &next_body(&mut connection).await?)? {
            ResponseV1::Admin(_) => Ok(()),
            ResponseV1::Failed(reason) => Err(io::Error::other(format!(
                "{reason}. Overwrite or delete that key, or free disk space on this node"
            ))),
            other => Err(invalid_data(format!("unexpected response: {other:?}"))),
        }
    }
}

/// Records the address of a member that connects, which may have joined or moved since the last
/// readable membership.
async fn record_caller(mut caller: InboundConnection, others: &Members) -> io::Result<()> {
    // On the other channels, the handshake has proved that the caller knows the cluster ID.
    if caller.handshake.channel == Channel::Bootstrap {
        return Ok(());
    }
    let address = caller.read_node_info().await?.peer;
    others.first_contact.get_or_init(Instant::now);
    let mut addresses = others.addresses.lock();
    if !address.is_empty() && addresses.len() < MEMBERS_MAX {
        addresses.insert(caller.handshake.from, address);
    }
    Ok(())
}

/// Opens the directory that receives the copy, keeping what an earlier start received.
fn open_copy(dir: &Path) -> io::Result<Checkpoints> {
    let metrics = StateMetrics::register(&Registry::new()).map_err(io::Error::other)?;
    let open = || {
        Checkpoints::create(dir)?;
        storage::open_state(dir, INSPECTION_CACHE_BYTES, &metrics)
    };
    let opened = match open() {
        Err(error) if is_corruption(&error) => {
            remove_if_exists(dir)?;
            open()
        }
        opened => opened,
    };
    let (copy, _) = opened?;
    copy.remove_leftovers()?;
    Ok(copy)
}
