//! The ways from this node to the others, for whoever has something to ask.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;

use crate::consensus::member::Member;
use crate::consensus::types::TypeConfig;
use crate::peer::announced::Announced;
use crate::peer::hello::{HelloV1, Lane};
use crate::peer::link::{CallError, Link};
use crate::peer::matched::MatchedIndexes;
use crate::peer::members::Processes;
use crate::peer::message::{RequestV1, ResponseV1, StateHashV1};
use crate::peer::metrics::PeerMetrics;
use crate::peer::reach::Reach;

/// A link and the address that it goes to.
type LinkTo = (String, Arc<Link>);

/// What every connection of this node says of it, and the links that are shared.
pub(crate) struct Peers {
    cluster_id: u128,
    pub(super) node_id: u64,
    name: String,
    pub(crate) processes: Arc<Processes>,
    links: Mutex<HashMap<(u64, Lane), LinkTo>>,
    /// How the attempts of Raft to reach each member go.
    reaches: Mutex<HashMap<u64, Arc<Reach>>>,
    pub(super) matched: MatchedIndexes,
    pub(crate) announced: Announced,
    pub(super) metrics: PeerMetrics,
}

impl Peers {
    pub(crate) fn new(
        cluster_id: u128,
        node_id: u64,
        name: String,
        processes: Arc<Processes>,
        metrics: PeerMetrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster_id,
            node_id,
            name,
            processes,
            links: Mutex::default(),
            reaches: Mutex::default(),
            matched: MatchedIndexes::default(),
            announced: Announced::default(),
            metrics,
        })
    }

    pub(crate) fn hello(&self, lane: Lane, to: u64) -> HelloV1 {
        HelloV1::new(lane, self.cluster_id, self.node_id, &self.name, to)
    }

    /// To be called before `request` is sent.
    pub(super) fn tell(&self, request: &AppendEntriesRequest<TypeConfig>) {
        if let Some(committed) = &request.leader_commit {
            self.announced.note(committed.index);
        }
    }

    /// The shared link to a member. A changed address gets a new one.
    pub(crate) fn link(&self, lane: Lane, to: u64, address: &str) -> Arc<Link> {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        match links.get(&(to, lane)) {
            Some((at, link)) if at == address => Arc::clone(link),
            _ => {
                let hello = self.hello(lane, to);
                let link = Arc::new(Link::new(address.to_owned(), hello, Arc::clone(&self.processes)));
                links.insert((to, lane), (address.to_owned(), Arc::clone(&link)));
                link
            }
        }
    }

    /// Whether a member trusts its own data: a voter in quarantine refuses to lead.
    ///
    /// # Errors
    /// When it does not answer within `timeout`.
    pub(crate) async fn is_sound(
        &self,
        id: u64,
        address: &str,
        timeout: Duration,
    ) -> Result<bool, CallError> {
        // Who is in quarantine says so, whatever mark it is asked for.
        let question = RequestV1::StateHash { index: 0 };
        let response = self.link(Lane::Vital, id, address).call(&question, timeout).await?;
        Ok(!matches!(response, ResponseV1::StateHash(StateHashV1::Quarantined { .. })))
    }

    /// A member that has changed begins anew.
    pub(super) fn reach(&self, id: u64, member: &Member) -> Arc<Reach> {
        let mut reaches = self.reaches.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Arc::new(Reach::new(member.clone()));
        let reach = reaches.entry(id).or_insert_with(new);
        if reach.member != *member {
            *reach = new();
        }
        Arc::clone(reach)
    }
}
