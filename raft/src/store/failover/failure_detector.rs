//! Fast failover when the leader's process dies or goes silent.
//!
//! Raft waits until the leader has been silent for longer than a plausible pause. A process that
//! dies is easier to detect: the kernel closes its connections and nothing listens on its port.
//! Each voter therefore keeps a connection to the leader. If the leader closes it and accepts no
//! new one, or if a different process responds at its address, the voter asks the other voters
//! whether they see the same. If a majority does, the voter with the newest log campaigns and tells
//! the others to ignore leader stickiness.
//!
//! A voter that has just started may never have reached the leader, and an earlier attempt to reach
//! agreement may have timed out. The leader is therefore also considered dead if nothing responds
//! on its port, it has no connection to this node, and it sends no heartbeats.
//!
//! **Silence.** A paused process, a failed host and a partition close no connections. Each follower
//! therefore pings the leader once per heartbeat interval. If neither the response nor a Raft
//! message arrives for much longer than recent responses took ([`LeaderDelays`]), it seeks the same
//! agreement. Raft's own timeouts keep running, and are the upper bound.
//!
//! **Cases that are not detected.** The leader responds to pings without involving its Raft core or
//! its disk, so slow fsyncs and slow commands are not silence. If a middlebox resets a connection,
//! either a new one succeeds or the other voters still have theirs.
//!
//! [`LeaderProcess`] detects an exit, this file detects silence, and [`Failover`] seeks agreement.
//!
//! **Safety** is provided by Raft. This module only decides when a node campaigns.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::types::member::Member;
use openraft::Instant as _;
use tokio::sync::watch;
use tokio::sync::watch::error::RecvError;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::consensus::election_gate::ElectionGate;
use crate::consensus::state_machine::Raft;
use crate::store::failover::agreement::{self, Failover, Leader};
use crate::store::failover::leader_delays::LeaderDelays;
use crate::store::failover::leader_process::{LeaderProcess, RECONNECT_DELAY};
use crate::store::leader_router::{LeaderRouter, Leadership};
use crate::transport::handshake::message::Channel;
use crate::transport::rpc::admin::AdminDispatcher;
use crate::transport::rpc::message::RequestV1;

/// Delay between attempts to elect a new leader.
const CAMPAIGN_RETRY_DELAY: Duration = Duration::from_millis(60);
/// Time after which fast failover gives up, because Raft's own timeouts have fired by then.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks while a ping is unanswered.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// Monitors the leader and responds to other voters' requests about it.
pub(crate) struct FailureDetector {
    raft: Raft,
    router: Arc<LeaderRouter>,
    failover: Failover,
}

impl FailureDetector {
    pub(crate) fn new(
        raft: Raft,
        router: Arc<LeaderRouter>,
        elections: Arc<ElectionGate>,
    ) -> Arc<Self> {
        let failover = Failover::new(raft.clone(), Arc::clone(&router), elections);
        Arc::new(Self { raft, router, failover })
    }

    /// Lets the other voters ask whether this node has detected a failure.
    pub(crate) fn serve(self: Arc<Self>, dispatcher: &AdminDispatcher) {
        dispatcher.register(agreement::TOPIC, move |leader| {
            let detector = Arc::clone(&self);
            async move { detector.failover.handle_request(leader).await }
        });
    }

    /// Monitors the current leader for as long as the store is open.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut leadership = self.router.leadership.clone();
        loop {
            let current = leadership.borrow_and_update().clone();
            let result = match current.leader {
                Some((id, member)) if !current.is_leader => {
                    let leader = Leader { id, term: current.term };
                    let changed = self.monitor(leader, &member, &mut leadership).await;
                    let was_silent = self.failover.set_detected(None).is_some();
                    if leadership.borrow().leader.as_ref().is_none_or(|(next, _)| *next != id) {
                        self.abort_requests_if_silent(id, &member, was_silent);
                    }
                    changed
                }
                _ => leadership.changed().await,
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// Monitors one leader until `leadership` changes, or until a failover after its exit has ended.
    /// Fails if the store has closed.
    async fn monitor(
        &self,
        leader: Leader,
        member: &Member,
        leadership: &mut watch::Receiver<Leadership>,
    ) -> Result<(), RecvError> {
        let mut process = LeaderProcess::new(&self.raft, &self.router.peers, leader.id, member);
        tokio::select! {
            changed = leadership.changed() => return changed,
            never = self.ping_leader(leader, member) => match never {},
            () = process.wait_for_exit() => {}
        }
        self.failover.set_detected(Some(leader));
        let changed = tokio::select! {
            changed = timeout(FAILOVER_TIMEOUT, leadership.changed()) => changed.unwrap_or(Ok(())),
            () = self.fail_over_while_dead(leader, member, &process) => Ok(()),
        };
        self.failover.set_detected(None);
        changed
    }

    /// Repeatedly campaigns, or defers to a better candidate. Returns if the leader turns out to be
    /// alive.
    async fn fail_over_while_dead(
        &self,
        leader: Leader,
        member: &Member,
        process: &LeaderProcess<'_>,
    ) {
        let attempts = async {
            loop {
                self.failover.attempt(leader, member).await;
                sleep(CAMPAIGN_RETRY_DELAY).await;
            }
        };
        // A probe of a silent address can outlast the failover, so it must not delay the attempts.
        let probes = async {
            while process.probe().await.is_none() {
                sleep(CAMPAIGN_RETRY_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            () = probes => {}
            () = attempts => {}
        }
    }

    /// Measures the leader's response times, and tries to replace it while a response is overdue.
    async fn ping_leader(&self, leader: Leader, member: &Member) -> ! {
        let config = self.raft.config();
        // Raft's own timeouts have fired by then.
        let ping_timeout = 3 * Duration::from_millis(config.election_timeout_max);
        let mut delays = LeaderDelays::new(config);
        loop {
            sleep(Duration::from_millis(config.heartbeat_interval)).await;
            let link = self.router.peers.link(Channel::Control, leader.id, &member.peer);
            let (ping, sent_at) = (RequestV1::CurrentVote, Instant::now());
            let is_answered = tokio::select! {
                biased;
                response = link.call(&ping, ping_timeout) => response.is_ok(),
                never = self.fail_over_while_silent(leader, member, &delays) => match never {},
            };
            self.failover.set_detected(None);
            if is_answered {
                delays.record(sent_at.elapsed());
            } else {
                // The next ping may have to connect first, which the known delays do not cover.
                delays = LeaderDelays::new(config);
                sleep(RECONNECT_DELAY).await;
            }
        }
    }

    /// Runs while a ping is unanswered, and attempts a failover once the leader counts as silent.
    async fn fail_over_while_silent(
        &self,
        leader: Leader,
        member: &Member,
        delays: &LeaderDelays,
    ) -> ! {
        let (mut waited, mut own_stall) = (Duration::ZERO, Duration::ZERO);
        loop {
            let due = Instant::now() + SILENCE_CHECK_INTERVAL;
            sleep_until(due).await;
            waited += SILENCE_CHECK_INTERVAL;
            own_stall += due.elapsed();
            let is_silent = match delays.timeout(own_stall) {
                Some(limit) if waited >= limit => !self.has_heard_from(leader, limit).await,
                _ => false,
            };
            self.failover.set_detected(is_silent.then_some(leader));
            if is_silent {
                self.failover.attempt(leader, member).await;
            }
        }
    }

    /// Returns whether Raft has received a message from `leader` within `period`. Those messages use
    /// other connections than the pings.
    async fn has_heard_from(&self, leader: Leader, period: Duration) -> bool {
        let heard = self.raft.with_raft_state(move |state| {
            state.vote_ref().leader_id.term == leader.term
                && state.vote_last_modified().is_some_and(|heard| heard.elapsed() < period)
        });
        heard.await.unwrap_or(true)
    }

    /// Fails the requests that wait for a deposed leader, so that they can go to its successor. A
    /// leader that still responds, as after a leadership transfer, is left to report their outcomes.
    fn abort_requests_if_silent(&self, id: u64, member: &Member, was_silent: bool) {
        let [forward, control] = [Channel::Forward, Channel::Control]
            .map(|channel| self.router.peers.link(channel, id, &member.peer));
        let limit = Duration::from_millis(self.raft.config().election_timeout_max);
        tokio::spawn(async move {
            // A ping that fails early is not silence. The last responses of a node that has shut
            // down may still be unread.
            let ping = RequestV1::CurrentVote;
            if was_silent || timeout(limit, control.call(&ping, 2 * limit)).await.is_err() {
                tokio::join!(forward.abort_calls(), control.abort_calls());
            }
        });
    }
}
