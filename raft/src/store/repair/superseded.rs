//! Stops a cluster that formed by accident, beside members that still have the data.
//!
//! Nodes with empty disks cannot tell a loss from a first start while the other members are
//! unreachable. The mistake shows when one of those returns:
//!
//! 1. A member that finds another cluster in place of a current member *claims* the node there.
//! 2. That node is *superseded* if the caller is authenticated and its cluster is older, the claim
//!    has the names of the node and its application, the node is an initial member, and its own cluster is
//!    [on probation](cluster_id::is_on_probation). Any other call at most raises an alert, so a retired
//!    disk never stops an established cluster.
//! 3. A superseded node writes a marker, tells the other members, which do the same, and stops. It
//!    tells them again at every start, and refuses to run.
//! 4. An operator may *confirm* the cluster on one member. The others learn of that from its
//!    response, and run again.
//!
//! No step uses the Raft log, because the cluster may have no quorum.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use hearthdb_io::fs;
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::{CONFIRMED_FILE, Identity, SUPERSEDED_FILE};
use hearthdb_storage::disk::marker;
use prometheus::IntCounter;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock::cluster_clock::wall_clock_ms;
use crate::consensus::state_machine::{Raft, latest_membership};
use crate::membership::application::Application;
use crate::membership::cluster_id;
use crate::store::errors::{OpenError, run_blocking};
use crate::store::options::StoreOptions;
use crate::transport::handshake::message::{Channel, HandshakeV1};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{PrecedenceV1, RequestV1, ResponseV1};
use crate::transport::rpc::single_call;

/// Interval between claims, and between attempts to reach a node that may be starting.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a starting node waits for others that were started together with it.
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_secs(4);

/// This node's part in the protocol of the module documentation.
pub(crate) struct ClusterPrecedence {
    identity: Identity,
    application: Option<Application>,
    is_initial_member: bool,
    data_dir: PathBuf,
    registry: Arc<PeerRegistry>,
    /// The node of the older cluster, once this node is superseded.
    superseded_by: watch::Sender<Option<String>>,
}

/// Returns the node of the older cluster, if `data_dir` is marked as superseded and not confirmed.
pub(crate) fn read_marker(data_dir: &Path) -> Result<Option<String>, OpenError> {
    match fs::read_to_string(data_dir.join(SUPERSEDED_FILE)) {
        Ok(caller) => Ok((!is_confirmed(data_dir)).then_some(caller)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(OpenError::Storage(error)),
    }
}

fn is_confirmed(data_dir: &Path) -> bool {
    data_dir.join(CONFIRMED_FILE).exists()
}

impl ClusterPrecedence {
    pub(crate) fn new(
        options: &StoreOptions,
        identity: &Identity,
        registry: &Arc<PeerRegistry>,
    ) -> Self {
        Self {
            identity: identity.clone(),
            application: options.application.clone(),
            // The listed nodes join the one that restores `bootstrap_backup`.
            is_initial_member: !identity.joined_after_bootstrap() || options.may_bootstrap(),
            data_dir: options.data_dir.clone(),
            registry: Arc::clone(registry),
            superseded_by: watch::Sender::new(None),
        }
    }

    /// Runs for as long as the store is open, and sends the reason to stop to `failure`.
    pub(crate) async fn run(
        self: Arc<Self>,
        raft: Raft,
        foreign_calls: IntCounter,
        failure: watch::Sender<Option<String>>,
    ) {
        let members = || self.identity.current_members(&latest_membership(&raft));
        let claim = async {
            loop {
                tokio::time::sleep(RETRY_INTERVAL).await;
                let addresses = self.registry.take_foreign_addresses();
                self.claim_members(&members(), &addresses, Duration::ZERO).await;
            }
        };
        let stop = async {
            let mut superseded_by = self.superseded_by.subscribe();
            let caller = superseded_by.wait_for(Option::is_some).await.map(|it| it.clone());
            // The sender lives in `self`.
            let Ok(Some(caller)) = caller else { return };
            if let Err(error) = self.write_marker(SUPERSEDED_FILE, caller.clone()).await {
                tracing::warn!(%error, "failed to mark the data directory as superseded");
            }
            if let Err(error) = self.notify_members(caller, &members(), Duration::ZERO).await {
                failure.send_replace(Some(error.to_string()));
            }
        };
        tokio::join!(claim, stop, self.count_foreign_calls(foreign_calls));
    }

    async fn count_foreign_calls(&self, counter: IntCounter) {
        let mut calls = self.registry.foreign_call.subscribe();
        while calls.changed().await.is_ok() {
            if calls.borrow_and_update().as_ref().is_some_and(|call| call.is_authenticated) {
                counter.inc();
            }
        }
    }

    /// Claims the nodes of other clusters at the `addresses` of `members`, by ID. Returns the members
    /// whose address stays taken.
    pub(crate) async fn claim_members<'a>(
        &self,
        members: &'a [(u64, Member)],
        addresses: &BTreeMap<u64, String>,
        timeout: Duration,
    ) -> Vec<&'a Member> {
        let is_member = members.iter().any(|(id, _)| *id == self.identity.node_id);
        let claims = members.iter().map(|(id, member)| async move {
            // No node has used the address of a reserved member yet, so it may be mistyped.
            let address = addresses.get(id).filter(|_| is_member && !member.reserved)?;
            match self.claim(address, &member.name, timeout).await {
                Ok(PrecedenceV1::Yields) => None,
                Ok(_) => Some(member),
                // Another claim may have stopped the node.
                Err(_) => None,
            }
        });
        join_all(Vec::from_iter(claims)).await.into_iter().flatten().collect()
    }

    async fn claim(
        &self,
        address: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<PrecedenceV1, CallError> {
        let claim = match &self.application {
            Some(own) => RequestV1::ClaimApplicationMember { name, application: &own.name },
            None => RequestV1::ClaimMember { name },
        };
        self.call(address, &claim, timeout).await
    }

    /// Returns whether this node could be a member of a cluster of `application`.
    pub(crate) fn accepts(&self, application: &str) -> bool {
        self.application.as_ref().is_none_or(|own| own.check(Some(application)).is_ok())
    }

    /// Handles the claim of an authenticated `caller` that this node is a member of `cluster_id`.
    pub(crate) fn handle_claim(&self, caller: &str, cluster_id: u128, name: &str) -> PrecedenceV1 {
        let own = &self.identity;
        if self.is_initial_member
            && name == own.name
            && cluster_id::is_older(cluster_id, own.cluster_id)
        {
            return self.supersede(caller);
        }
        PrecedenceV1::Continues
    }

    /// Stops this node because of `caller`, unless its cluster is confirmed or established.
    pub(crate) fn supersede(&self, caller: &str) -> PrecedenceV1 {
        if is_confirmed(&self.data_dir) {
            return PrecedenceV1::Confirmed;
        }
        if !cluster_id::is_on_probation(self.identity.cluster_id, wall_clock_ms()) {
            return PrecedenceV1::Continues;
        }
        self.superseded_by.send_replace(Some(caller.to_owned()));
        PrecedenceV1::Yields
    }

    /// Tells the other `members` that `caller` has superseded the cluster.
    ///
    /// # Errors
    /// Returns [`OpenError::Superseded`], unless one of them knows that the cluster is confirmed.
    pub(crate) async fn notify_members(
        &self,
        caller: String,
        members: &[(u64, Member)],
        timeout: Duration,
    ) -> Result<(), OpenError> {
        let request = RequestV1::Superseded { caller: &caller };
        let others = members.iter().filter(|(id, _)| *id != self.identity.node_id);
        let mut calls: FuturesUnordered<_> =
            others.map(|(_, member)| self.call(&member.peer, &request, timeout)).collect();
        while let Some(response) = calls.next().await {
            if matches!(response, Ok(PrecedenceV1::Confirmed)) {
                tracing::info!(caller, "an operator has confirmed this cluster; continuing");
                return self.write_marker(CONFIRMED_FILE, String::new()).await;
            }
        }
        let path = self.data_dir.display().to_string();
        Err(OpenError::Superseded { path, caller: caller.clone() })
    }

    /// Sends `request`, and repeats it after a failure until `timeout` has passed.
    async fn call(
        &self,
        address: &str,
        request: &RequestV1<'_>,
        timeout: Duration,
    ) -> Result<PrecedenceV1, CallError> {
        let Identity { cluster_id, node_id, name, .. } = &self.identity;
        let handshake = HandshakeV1::new(Channel::Bootstrap, *cluster_id, *node_id, name, 0);
        let deadline = Instant::now() + timeout;
        loop {
            match single_call::call(address, &handshake, &self.registry, request).await {
                Ok((ResponseV1::Precedence(response), _)) => return Ok(response),
                Ok((other, _)) => {
                    return Err(CallError::NoResponse(format!("unexpected response: {other:?}")));
                }
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn write_marker(&self, name: &str, content: String) -> Result<(), OpenError> {
        let path = self.data_dir.join(name);
        run_blocking(move || marker::write_atomically(&path, content.as_bytes())).await
    }
}
