//! Stops a single-node cluster that was bootstrapped by accident when a member of an existing
//! cluster lost its disk.
//!
//! If the other members are unreachable when the empty node starts, it cannot distinguish a lost
//! disk from a first start. It detects the mistake when one of those members connects. It then
//! stops, and refuses to start until an operator decides which cluster to keep.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_state::threads::blocking::blocking;
use hearth_storage::disk::data_dir::{Identity, SUPERSEDED_FILE};
use hearth_storage::disk::marker;
use tokio::sync::watch;

use crate::consensus::state_machine::StateHandle;
use crate::membership::bootstrap::policy::BootstrapPolicy;
use crate::store::errors::OpenError;
use crate::transport::handshake::registry::PeerRegistry;

/// Rejects a data directory that was marked as superseded.
pub(crate) fn check_marker(data_dir: &Path) -> Result<(), OpenError> {
    match std::fs::read_to_string(data_dir.join(SUPERSEDED_FILE)) {
        Ok(caller) => Err(superseded_error(data_dir, caller)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(OpenError::Storage(error)),
    }
}

/// Marks the data directory and fails the node if another cluster contacts it as one of its
/// members.
pub(crate) async fn run(
    identity: Identity,
    policy: BootstrapPolicy,
    registry: Arc<PeerRegistry>,
    state_handle: StateHandle,
    data_dir: PathBuf,
    failure_sender: watch::Sender<Option<String>>,
) {
    // A cluster that an operator created explicitly is meant to replace the old one.
    let is_unattended =
        if identity.is_restored() { policy.restores_backup } else { !policy.is_manual };
    if !is_unattended || identity.initial_members.len() > 1 {
        return;
    }
    // If this address was merely mistyped when adding a member to another cluster, the node ID
    // differs.
    let is_for_this_node = |id: u64| id == identity.node_id || identity.is_restored();
    let mut calls = registry.foreign_caller.subscribe();
    let call = calls.wait_for(|call| call.as_ref().is_some_and(|(_, id)| is_for_this_node(*id)));
    let Ok(Some((caller, _))) = call.await.map(|call| call.clone()) else {
        return;
    };
    // Other nodes have joined, so an operator chose this cluster.
    if state_handle.with_state(|state| state.membership.nodes().count() > 1) {
        return;
    }
    let (path, content) = (data_dir.join(SUPERSEDED_FILE), caller.clone());
    let written = blocking(move || marker::write_atomically(&path, content.as_bytes())).await;
    if let Err(error) = written.map_err(io::Error::other).flatten() {
        tracing::warn!(%error, "failed to mark the data directory as superseded");
    }
    failure_sender.send_replace(Some(superseded_error(&data_dir, caller).to_string()));
}

fn superseded_error(data_dir: &Path, caller: String) -> OpenError {
    OpenError::Superseded { marker: data_dir.join(SUPERSEDED_FILE).display().to_string(), caller }
}
