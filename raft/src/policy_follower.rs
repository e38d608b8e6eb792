//! A copy of the cluster's access policy, on a node that is not a member.
//!
//! **Protocol.** The node polls a member's peer port. The member performs a linearizable read, and
//! sends the tokens, users and logins if they have changed. If it fails or is slow, the next member
//! is asked too.
//!
//! **Invariant.** The policy never goes back. Polls do not overlap, each is linearizable, and only the
//! cluster that responded first is believed. A restored or recovered cluster has another ID, and
//! cannot be told from one that formed by accident, so following it takes a restart.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hearthdb_io::threads::coalesce::Coalescer;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::policy::Policy;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::membership::application::Application;
use crate::transport::handshake::message::{Channel, HandshakeV1};
use crate::transport::handshake::registry::{NodeAddresses, PeerRegistry};
use crate::transport::rpc::link::Link;
use crate::transport::rpc::message::{PolicyV1, RequestV1, ResponseV1};
use crate::transport::socket::tls::PeerSecurity;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two polls, however many clients send invalid credentials.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Time after which the next member is asked too, or a failed poll is repeated for a client.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum time that a member waits for its linearizable read.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = LEADER_TIMEOUT.saturating_add(Duration::from_secs(1));

const UNKNOWN: &str = "waiting for the access policy from the members in join";
const OTHER_CLUSTER: &str = "another cluster responded. If the cluster was restored, recovered or \
    replaced, restart this node";

/// Follows the access policy of a cluster.
pub struct PolicyFollower {
    shared: Arc<Shared>,
    /// Yields whether a poll has succeeded.
    polls: Coalescer<bool>,
}

/// The results of the polls.
#[derive(Default)]
struct Shared {
    /// The policy of `latest`. It is stored first, so an empty one never counts as known.
    policy: ArcSwap<Policy>,
    latest: ArcSwapOption<Snapshot>,
    changes: watch::Sender<()>,
    unready_reason: Mutex<Option<&'static str>>,
    failure: SetOnce<String>,
}

/// The result of a successful poll. See [`PolicyV1`].
struct Snapshot {
    cluster_id: u128,
    digest: u64,
    view: View,
    clock_ms: u64,
    received_at: Instant,
    peers: Vec<String>,
}

impl PolicyFollower {
    /// Starts to poll the cluster with the peer addresses `seeds`, as the node `name`.
    pub fn start(
        name: &str,
        application: Option<Application>,
        seeds: Vec<String>,
        security: Option<Arc<PeerSecurity>>,
    ) -> Arc<Self> {
        let shared = Arc::new(Shared { unready_reason: Some(UNKNOWN).into(), ..Shared::default() });
        let mut poller = Poller {
            shared: Arc::clone(&shared),
            application,
            handshake: HandshakeV1::new(Channel::Bootstrap, 0, 0, name, 0),
            registry: PeerRegistry::new(NodeAddresses::default(), security),
            seeds,
            links: Vec::new(),
            next_poll_at: Instant::now(),
            is_following: false,
        };
        poller.update_links(&[]);
        let poller = Arc::new(tokio::sync::Mutex::new(poller));
        let polls = Coalescer::new(move || {
            let poller = Arc::clone(&poller);
            async move { poller.lock().await.poll().await }
        });
        let follower = Arc::new(Self { shared, polls });
        let weak = Arc::downgrade(&follower);
        tokio::spawn(async move {
            while let Some(follower) = weak.upgrade() {
                follower.polls.request().await;
                sleep(POLL_INTERVAL).await;
            }
        });
        follower
    }

    /// Waits, without a timeout, until the policy includes every change from before this call.
    pub async fn refresh(&self) {
        while self.polls.request().await != Some(true) {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether a policy has been received.
    pub fn is_policy_known(&self) -> bool {
        self.shared.latest.load().is_some()
    }

    /// Returns the last policy, which is empty until one is known.
    pub fn policy(&self) -> Guard<Arc<Policy>> {
        self.shared.policy.load()
    }

    /// Returns a receiver that is notified when the policy changes.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.shared.changes.subscribe()
    }

    /// Returns a view that has only the tokens, users and logins.
    pub fn view(&self) -> Option<View> {
        self.shared.latest.load().as_ref().map(|it| Arc::clone(&it.view))
    }

    /// Returns an estimate of the cluster clock, which keeps running during an outage.
    pub fn now_ms(&self) -> u64 {
        self.shared.latest.load().as_ref().map_or(0, |it| {
            let elapsed_ms = u64::try_from(it.received_at.elapsed().as_millis());
            it.clock_ms.saturating_add(elapsed_ms.unwrap_or(u64::MAX))
        })
    }

    /// Returns the last known peer addresses of the members.
    pub fn member_addresses(&self) -> Vec<String> {
        let mut peers = self.shared.latest.load().as_ref().map_or_default(|it| it.peers.clone());
        peers.retain(|address| !address.is_empty());
        peers
    }

    /// Returns the reason why this node should receive no requests. An outage is not one.
    pub fn unready_reason(&self) -> Option<&'static str> {
        *self.shared.unready_reason.lock()
    }

    /// Waits until the cluster turns out to belong to another application, and returns the error.
    pub async fn wait_for_failure(&self) -> &str {
        self.shared.failure.wait().await
    }
}

struct Poller {
    shared: Arc<Shared>,
    application: Option<Application>,
    handshake: HandshakeV1,
    registry: Arc<PeerRegistry>,
    seeds: Vec<String>,
    /// The seeds and the members by address, beginning with the last one that responded.
    links: Vec<(String, Link)>,
    next_poll_at: Instant,
    /// Whether the last poll succeeded.
    is_following: bool,
}

impl Poller {
    async fn poll(&mut self) -> bool {
        sleep_until(self.next_poll_at).await;
        self.next_poll_at = Instant::now() + POLL_INTERVAL_MIN;
        self.is_following = match self.request_from_any().await {
            Ok((index, policy)) => {
                self.links.rotate_left(index);
                self.accept(*policy)
            }
            Err(failures) => {
                self.report(failures);
                false
            }
        };
        self.is_following
    }

    /// Returns the first policy that arrives and the index of its link, or every link's failure.
    async fn request_from_any(&self) -> Result<(usize, Box<PolicyV1>), Vec<String>> {
        let (mut pending, mut failures) = (FuturesUnordered::new(), Vec::new());
        let mut unasked = 0..self.links.len();
        loop {
            pending.extend(unasked.next().map(|it| async move { (it, self.request(it).await) }));
            match timeout(RETRY_DELAY, pending.next()).await {
                Ok(Some((index, Ok(policy)))) => return Ok((index, policy)),
                Ok(Some((_, Err(failure)))) => failures.push(failure),
                Ok(None) => return Err(failures),
                Err(_) => {}
            }
        }
    }

    async fn request(&self, index: usize) -> Result<Box<PolicyV1>, String> {
        let ((address, link), latest) = (&self.links[index], self.shared.latest.load_full());
        let request = RequestV1::Policy { known_digest: latest.as_ref().map_or(0, |it| it.digest) };
        match link.call(&request, CALL_TIMEOUT).await {
            Ok(ResponseV1::Policy(new))
                if latest.is_none_or(|it| it.cluster_id == new.cluster_id) =>
            {
                Ok(new)
            }
            Ok(ResponseV1::Policy(_)) => Err(format!("{address}: {OTHER_CLUSTER}")),
            Ok(ResponseV1::Failed(reason)) => Err(format!("{address}: {reason}")),
            Ok(_) => Err(format!("{address}: unexpected response")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Publishes `policy`, unless it is that of another application.
    fn accept(&mut self, policy: PolicyV1) -> bool {
        let PolicyV1 { cluster_id, application, clock_ms, peers, digest, records } = policy;
        self.update_links(&peers);
        let shared = &self.shared;
        if let Some(own) = &self.application
            && let Err(mismatch) = own.check(application.as_deref())
        {
            // The first error is kept.
            drop(shared.failure.set(mismatch));
            return false;
        }
        let has_changed = records.is_some();
        let view = match records {
            Some(records) => Arc::new(State::from_policy_records(records)),
            None => shared.latest.load_full().map_or_default(|it| Arc::clone(&it.view)),
        };
        shared.policy.store(Arc::clone(&view.policy));
        let received_at = Instant::now();
        let snapshot = Snapshot { cluster_id, digest, view, clock_ms, received_at, peers };
        shared.latest.store(Some(Arc::new(snapshot)));
        shared.changes.send_if_modified(|()| has_changed);
        *shared.unready_reason.lock() = None;
        if !self.is_following {
            let cluster_id = format!("{cluster_id:032x}");
            tracing::info!(cluster_id, "following the cluster's access policy");
        }
        true
    }

    fn report(&self, mut failures: Vec<String>) {
        failures.sort_unstable();
        let cause = failures.join("; ");
        if cause.contains(OTHER_CLUSTER) {
            // Unlike an outage, this may never end, and no revocation would arrive.
            *self.shared.unready_reason.lock() = Some(OTHER_CLUSTER);
        }
        if self.registry.log_throttle.should_log(&cause) || self.is_following {
            match *self.shared.latest.load() {
                Some(_) => {
                    tracing::warn!(cause, "cannot refresh the access policy; keeping the last")
                }
                None => tracing::warn!(cause, "{UNKNOWN}"),
            }
        }
    }

    /// Keeps a link to each seed and each of `members`, which may outlive all seeds.
    fn update_links(&mut self, members: &[String]) {
        self.links.retain(|(address, _)| self.seeds.contains(address) || members.contains(address));
        for address in self.seeds.iter().chain(members) {
            if !address.is_empty() && self.links.iter().all(|(known, _)| known != address) {
                let (handshake, registry) = (self.handshake.clone(), Arc::clone(&self.registry));
                self.links.push((address.clone(), Link::new(address.clone(), handshake, registry)));
            }
        }
    }
}
