//! The joining node's side of the [protocol](crate::membership::join).
//!
//! This module and `bootstrap` import each other. A node that finds an existing cluster while it bootstraps
//! joins it instead, and both then report their progress and errors in the same way.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::{DataDir, Identity};
use tokio::time::Instant;

use crate::membership::application::Application;
use crate::membership::bootstrap::policy::{BootstrapError, WAIT_LOG_INTERVAL, warn_periodically};
use crate::membership::join::discovery;
use crate::messages::join::{JoinRequest, JoinResponse, ReservationV1};
use crate::messages::member_change_error::ChangeError;
use crate::transport::handshake::client::is_same_cluster;
use crate::transport::handshake::message::{Channel, HandshakeV1, LocalIdentity};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::handshake::server::serve_handshakes;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::rpc::single_call;
use crate::transport::socket::tcp::TcpListener;

/// Delay before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The response to a node that knows its cluster ID, and has reached another cluster.
pub(crate) const OTHER_CLUSTER: &str = "another cluster responded. Correct join and \
    initial_cluster, or, if the cluster was restored or recovered, delete the contents of data_dir \
    and restart";

/// Formats a join rejection for the operator.
pub(super) fn describe_rejection(rejection: &ChangeError, request: &JoinRequest) -> String {
    match (rejection, request.reserved_id) {
        (ChangeError::UnknownMember { .. }, Some(id)) => format!(
            "member ID {id} was removed or superseded by another instance of {}. Delete the \
             contents of data_dir and restart to get a new ID",
            request.name
        ),
        _ => rejection.to_string(),
    }
}

/// A node that requests a member ID.
pub(crate) struct JoinClient {
    pub(crate) dir: Arc<DataDir>,
    /// The join request to send.
    pub(crate) request: JoinRequest,
    /// The nodes through which the cluster is contacted. A name is empty if it is unknown.
    pub(crate) seeds: Vec<Member>,
    /// The reservation persisted before the last restart, if any.
    pub(crate) reservation: Option<Identity>,
    pub(crate) registry: Arc<PeerRegistry>,
    pub(crate) application: Option<Application>,
}

impl JoinClient {
    /// Retries until this node is a member, then persists its identity. Until then, responds to
    /// peer handshakes as an empty node.
    ///
    /// # Errors
    /// Returns [`BootstrapError::JoinRejected`] if the cluster permanently rejects the node, or a
    /// disk error.
    pub(crate) async fn run(self, listener: &TcpListener) -> Result<Identity, BootstrapError> {
        let local = LocalIdentity { cluster_id: 0, node_id: 0, name: &self.request.name };
        tokio::select! {
            joined = self.request_until_joined() => joined,
            never = serve_handshakes(listener, &local, &self.registry) => match never {},
        }
    }

    async fn request_until_joined(&self) -> Result<Identity, BootstrapError> {
        let members = Vec::from_iter(self.seeds.iter().map(|seed| &*seed.peer)).join(",");
        tracing::info!(members, "data_dir is empty; requesting to join the cluster");
        let mut reservation = self.reservation.clone();
        loop {
            let request = JoinRequest {
                reserved_id: reservation.as_ref().map(|reservation| reservation.node_id),
                ..self.request.clone()
            };
            match self.request(&request, reservation.as_ref(), WAIT_LOG_INTERVAL).await {
                Ok(Ok(identity)) => {
                    self.dir.write_identity_async(&identity).await?;
                    if identity.has_joined() {
                        let cluster_id = format!("{:032x}", identity.cluster_id);
                        tracing::info!(cluster_id, id = identity.node_id, "joined the cluster");
                        return Ok(identity);
                    }
                    reservation = Some(identity);
                }
                Ok(Err(rejection)) => {
                    let reason = describe_rejection(&rejection, &request);
                    return Err(BootstrapError::JoinRejected(reason));
                }
                Err(blocked_by) => tracing::warn!(blocked_by, "waiting to join the cluster"),
            }
        }
    }

    /// Sends `request` to the leader, and returns its decision without writing it to disk. If the
    /// node has a `known` identity, only that cluster may decide.
    ///
    /// # Errors
    /// Returns the last failure if no leader with a quorum is found within `timeout`.
    pub(crate) async fn request(
        &self,
        request: &JoinRequest,
        known: Option<&Identity>,
        timeout: Duration,
    ) -> Result<Result<Identity, ChangeError>, String> {
        let deadline = Instant::now() + timeout;
        loop {
            let (addresses, mut reason) = match self.addresses(known).await {
                Ok(addresses) => (addresses, String::new()),
                Err(reason) => (Vec::new(), reason),
            };
            for address in addresses {
                match self.request_through(address, request, known).await {
                    Ok(decision) => return Ok(decision),
                    Err(failure) => reason = failure,
                }
            }
            if Instant::now() >= deadline {
                return Err(reason);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the addresses to send a request to.
    async fn addresses(&self, known: Option<&Identity>) -> Result<Vec<String>, String> {
        let Some(identity) = known else {
            return discovery::find_cluster(&self.request, &self.seeds, &self.registry).await;
        };
        let members = identity.initial_members.iter().map(|(_, member)| member);
        let mut addresses = Vec::new();
        for Member { name, peer, .. } in self.seeds.iter().chain(members) {
            if *name != self.request.name && !addresses.contains(peer) {
                addresses.push(peer.clone());
            }
        }
        Ok(addresses)
    }

    /// Follows one redirect from `address`, and waits for as long as that leader has a quorum.
    async fn request_through(
        &self,
        mut address: String,
        request: &JoinRequest,
        known: Option<&Identity>,
    ) -> Result<Result<Identity, ChangeError>, String> {
        let cluster_id = known.map_or(0, |identity| identity.cluster_id);
        let (mut is_redirected, mut last_warning) = (false, Instant::now());
        loop {
            let response = match self.check_compatibility(&address, cluster_id).await {
                Ok(None) => self.send_request(&address, cluster_id, request.clone()).await,
                Ok(Some(response)) => Ok(response),
                Err(error) => Err(error),
            };
            match response.map_err(|error| error.to_string())? {
                JoinResponse::Claimed(granted) if request.reserved_id == Some(granted.id) => {
                    return Ok(Ok(self.build_identity(granted, Vec::new())));
                }
                JoinResponse::Reserved(granted) | JoinResponse::Claimed(granted) => {
                    // An identity that lists its own node as not yet joined is a reservation.
                    let pending_members = vec![granted.id];
                    return Ok(Ok(self.build_identity(granted, pending_members)));
                }
                JoinResponse::Rejected(rejection) => return Ok(Err(rejection)),
                JoinResponse::Redirect(_) if is_redirected => {
                    return Err(format!("{address} is no longer the leader"));
                }
                JoinResponse::Redirect(leader) => (address, is_redirected) = (leader, true),
                JoinResponse::RetryLater(reason) => return Err(format!("{address}: {reason}")),
                JoinResponse::InProgress(reason) => {
                    let message = format!("waiting for the leader at {address}: {reason}");
                    warn_periodically(&mut last_warning, &message);
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Returns `None` if the request may be sent to `address`, and otherwise the response to it.
    async fn check_compatibility(
        &self,
        address: &str,
        cluster_id: u128,
    ) -> Result<Option<JoinResponse>, CallError> {
        let Some(own) = &self.application else { return Ok(None) };
        let handshake = HandshakeV1::new(Channel::Bootstrap, cluster_id, 0, &self.request.name, 0);
        match single_call::call(address, &handshake, &self.registry, &RequestV1::Application).await
        {
            Ok((ResponseV1::Application(other), _)) => match own.check(Some(other.required_name()))
            {
                Err(reason) => Ok(Some(JoinResponse::Rejected(ChangeError::Impossible(reason)))),
                Ok(()) => Ok(None),
            },
            Ok(_) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the leader confirms within `timeout` that the member `identity` has been
    /// removed.
    pub(crate) async fn is_removed(&self, identity: &Identity, timeout: Duration) -> bool {
        let request = JoinRequest { reserved_id: Some(identity.node_id), ..self.request.clone() };
        // Query all members concurrently, so that one that hangs cannot use up the timeout.
        let mut queries: FuturesUnordered<_> = self
            .seeds
            .iter()
            .map(|seed| self.query_removed(&seed.peer, identity, &request))
            .collect();
        let first_result = async {
            while let Some(response) = queries.next().await {
                if let Some(is_removed) = response {
                    return is_removed;
                }
            }
            false
        };
        tokio::time::timeout(timeout, first_result).await.unwrap_or(false)
    }

    /// Returns whether the leader, reached through the node at `address`, no longer knows the
    /// member ID in `request`. Returns `None` if that node does not respond or is not in the
    /// cluster of `identity`.
    async fn query_removed(
        &self,
        address: &str,
        identity: &Identity,
        request: &JoinRequest,
    ) -> Option<bool> {
        let (cluster_id, id) = (identity.cluster_id, identity.node_id);
        let handshake = HandshakeV1::new(Channel::Control, cluster_id, id, &identity.name, 0);
        if is_same_cluster(&self.registry.connect(address, &handshake).await) != Some(true) {
            return None;
        }
        let mut leader = None;
        loop {
            let redirect = leader.take();
            let target = redirect.as_deref().unwrap_or(address);
            match self.send_request(target, cluster_id, request.clone()).await {
                Ok(JoinResponse::Rejected(rejection)) => {
                    return Some(matches!(rejection, ChangeError::UnknownMember { .. }));
                }
                Ok(JoinResponse::Claimed(_)) => return Some(false),
                Ok(JoinResponse::Reserved(_)) => return None,
                Ok(JoinResponse::Redirect(address)) => leader = Some(address),
                Ok(JoinResponse::RetryLater(_) | JoinResponse::InProgress(_)) => {}
                Err(_) if redirect.is_none() => return None,
                // The presumed leader is unreachable, but a new one may be elected soon.
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn send_request(
        &self,
        address: &str,
        cluster_id: u128,
        request: JoinRequest,
    ) -> Result<JoinResponse, CallError> {
        let handshake = HandshakeV1::new(Channel::Bootstrap, cluster_id, 0, &self.request.name, 0);
        match single_call::call(address, &handshake, &self.registry, &RequestV1::Join(request))
            .await?
        {
            (ResponseV1::Join(response), _) => Ok(response),
            (ResponseV1::Failed(reason), _) => {
                Err(CallError::NoResponse(format!("{address}: {reason}")))
            }
            (other, _) => {
                Err(CallError::NoResponse(format!("{address}: unexpected response: {other:?}")))
            }
        }
    }

    /// Builds this node's identity from `reservation`.
    fn build_identity(&self, reservation: ReservationV1, pending_members: Vec<u64>) -> Identity {
        let members = reservation.members.into_iter();
        Identity {
            cluster_id: reservation.cluster_id,
            node_id: reservation.id,
            name: self.request.name.clone(),
            initial_members: members.map(|(id, member)| (id, member.into())).collect(),
            pending_members,
            // The previous release still opens such a directory. After a crash amid the entries of a
            // lower level, this one does not wait for the other members.
            feature_level: LEVEL_OLDEST,
        }
    }
}
