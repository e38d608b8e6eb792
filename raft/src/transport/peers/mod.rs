//! Outbound links from this node to its peers, shared by all callers.

pub(crate) mod advertised_commit;
pub(crate) mod connectivity;
pub(crate) mod match_index;
pub(crate) mod reachability;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::TypeConfig;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use crate::transport::handshake::message::{Channel, HandshakeV1};
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::metrics::PeerMetrics;
use crate::transport::peers::advertised_commit::AdvertisedCommitIndex;
use crate::transport::peers::connectivity::Connectivity;
use crate::transport::peers::match_index::MatchPositions;
use crate::transport::peers::reachability::Reachability;
use crate::transport::rpc::link::{CallError, Link};
use crate::transport::rpc::message::{RequestV1, ResponseV1, StateHashV1};

/// Number of round trips of a request that first has to connect with TLS.
const ROUND_TRIPS_PER_REQUEST: u32 = 5;

/// A link and its target address.
type AddressedLink = (String, Arc<Link>);

/// This node's identity for outbound handshakes, and the shared links to its peers.
pub(crate) struct Peers {
    cluster_id: u128,
    pub(crate) node_id: u64,
    name: String,
    pub(crate) registry: Arc<PeerRegistry>,
    links: Mutex<HashMap<(u64, Channel), AddressedLink>>,
    /// The reachability of each member, as observed by Raft RPCs.
    reachability: Mutex<HashMap<u64, Arc<Reachability>>>,
    pub(crate) connectivity: Connectivity,
    pub(crate) match_positions: MatchPositions,
    pub(crate) advertised_commit: AdvertisedCommitIndex,
    /// The index up to which the log is to be purged. openraft postpones that for as long as a
    /// replication session needs the entries, so such a session must end. It must not exceed the
    /// index that openraft has accepted, or the same session would be retried and ended forever.
    pub(crate) purge_index: AtomicU64,
    pub(crate) metrics: PeerMetrics,
    /// The runtime of the links. A write may be forwarded from another one, which may block.
    runtime: tokio::runtime::Handle,
}

impl Peers {
    pub(crate) fn new(
        cluster_id: u128,
        node_id: u64,
        name: String,
        registry: Arc<PeerRegistry>,
        metrics: PeerMetrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster_id,
            node_id,
            name,
            registry,
            links: Mutex::default(),
            reachability: Mutex::default(),
            connectivity: Connectivity::default(),
            match_positions: MatchPositions::default(),
            advertised_commit: AdvertisedCommitIndex::default(),
            purge_index: AtomicU64::new(0),
            metrics,
            runtime: tokio::runtime::Handle::current(),
        })
    }

    pub(crate) fn handshake(&self, channel: Channel, to: u64) -> HandshakeV1 {
        HandshakeV1::new(channel, self.cluster_id, self.node_id, &self.name, to)
    }

    /// Extends `base`, a timeout that suits a fast network, by the current network's delay.
    pub(crate) fn timeout(&self, base: Duration) -> Duration {
        base + ROUND_TRIPS_PER_REQUEST * self.connectivity.round_trip()
    }

    /// Records the commit index in `request`. Must be called before `request` is sent.
    pub(crate) fn record_advertised_commit(&self, request: &AppendEntriesRequest<TypeConfig>) {
        if let Some(committed) = &request.leader_commit {
            self.advertised_commit.record(committed.index);
        }
    }

    /// Returns the shared link to a member. Creates a new link if its address has changed.
    pub(crate) fn link(&self, channel: Channel, to: u64, address: &str) -> Arc<Link> {
        let mut links = self.links.lock();
        match links.get(&(to, channel)) {
            Some((link_address, link)) if link_address == address => Arc::clone(link),
            _ => {
                let (handshake, _runtime) = (self.handshake(channel, to), self.runtime.enter());
                let link =
                    Arc::new(Link::new(address.to_owned(), handshake, Arc::clone(&self.registry)));
                links.insert((to, channel), (address.to_owned(), Arc::clone(&link)));
                link
            }
        }
    }

    /// Returns `true` unless the member is quarantined. A quarantined voter refuses to become
    /// leader.
    ///
    /// # Errors
    /// Fails if the member does not respond within `timeout`.
    pub(crate) async fn is_healthy(
        &self,
        id: u64,
        address: &str,
        timeout: Duration,
    ) -> Result<bool, CallError> {
        // A quarantined node reports that status for any requested index.
        let request = RequestV1::StateHash { index: 0 };
        let response = self.link(Channel::Control, id, address).call(&request, timeout).await?;
        Ok(!matches!(response, ResponseV1::StateHash(StateHashV1::Quarantined { .. })))
    }

    /// Returns the reachability tracker of a member. It is reset if the member's record has
    /// changed.
    pub(crate) fn reachability_of(&self, id: u64, member: &Member) -> Arc<Reachability> {
        let mut trackers = self.reachability.lock();
        let new = || Arc::new(Reachability::new(member.clone()));
        let tracker = trackers.entry(id).or_insert_with(new);
        if tracker.member != *member {
            *tracker = new();
        }
        Arc::clone(tracker)
    }
}
