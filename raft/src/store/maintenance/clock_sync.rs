//! Learns the cluster clock at startup, keeps it in sync with the leader, and persists the clock
//! anchor. See [`crate::clock::cluster_clock`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::{BOOT_CLOCK_FILE, CLOCK_FILE};
use openraft::async_runtime::WatchReceiver;

use crate::clock::anchor::ClockAnchor;
use crate::clock::cluster_clock::{BootTime, Clock, ClockSample, wall_clock_ms};
use crate::consensus::state_machine::StateHandle;
use crate::store::leader_router::{LeaderRouter, wait_for_change};
use crate::store::maintenance::wall_time;
use crate::transport::handshake::message::Channel;
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::rpc::single_call;

/// Timeout for a clock request, which takes three round trips including connection setup. If a node
/// is unresponsive, the cluster's first writes are delayed by this long.
const CLOCK_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial delay before querying the other voters again, unless the leader changes. It doubles
/// after each attempt.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a follower syncs with an unchanged leader and checks the clock anchor.
/// Hardware clocks drift apart by less than a millisecond in ten seconds.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// Maintains this node's copy of the cluster clock and persists its anchors in `data_dir`.
pub(crate) async fn run(
    router: Arc<LeaderRouter>,
    state: StateHandle,
    clock: Arc<Clock>,
    data_dir: PathBuf,
) {
    let mut leadership = router.leadership.clone();
    let mut delay = INITIAL_RETRY_DELAY;
    while !initialize_clock(&router, &state, &clock).await {
        wait_for_change(&mut leadership, delay).await;
        delay = (delay * 2).min(SYNC_INTERVAL);
    }
    // This must note the clock before a command can be stamped with it.
    let recorder = wall_time::record(&router, &state, &clock);
    tokio::select! {
        biased;
        () = recorder => {}
        () = synchronize(&router, &clock, data_dir) => {}
    }
}

async fn synchronize(router: &LeaderRouter, clock: &Clock, data_dir: PathBuf) {
    let mut leadership = router.leadership.clone();
    // Write the anchors after every start, because the machine may have rebooted.
    let (mut saved, mut is_failing) = (None, false);
    loop {
        let current = leadership.borrow_and_update().clone();
        let mut next_sync = SYNC_INTERVAL;
        if let (false, Some((id, leader))) = (current.is_leader, &current.leader) {
            match query_clock(router, *id, leader).await {
                // Ignore the sample if this node has become the leader in the meantime.
                Some(sample) if !router.leadership.borrow().is_leader => {
                    clock.sync_with_leader(sample)
                }
                Some(_) => {}
                None => next_sync = CLOCK_REQUEST_TIMEOUT,
            }
        }
        if let Some(anchor) = current_anchor(clock).filter(|anchor| anchor.should_replace(saved)) {
            match write_anchors(anchor, data_dir.clone()).await {
                Ok(()) => (saved, is_failing) = (Some(anchor), false),
                // The old anchor remains on disk and is still usable, only less accurate.
                Err(error) if !is_failing => {
                    is_failing = true;
                    tracing::warn!(
                        %error,
                        data_dir = %data_dir.display(),
                        "failed to write the clock anchor"
                    );
                }
                Err(_) => {}
            }
        }
        // Sync immediately after a leader change, because the new leader's clock may lag the
        // previous one's.
        if let Ok(Err(_)) = tokio::time::timeout(next_sync, leadership.changed()).await {
            return;
        }
    }
}

fn current_anchor(clock: &Clock) -> Option<ClockAnchor> {
    // Read the cluster clock first. Any delay between the two reads then makes the clock late after
    // a restart, never early.
    Some(ClockAnchor { clock_ms: clock.unshifted_ms()?, wall_ms: wall_clock_ms() })
}

async fn write_anchors(anchor: ClockAnchor, data_dir: PathBuf) -> std::io::Result<()> {
    let boot_anchor = BootTime::now().anchor(anchor.clock_ms);
    blocking(move || {
        boot_anchor.write_for_boot(&data_dir.join(BOOT_CLOCK_FILE))?;
        anchor.write(&data_dir.join(CLOCK_FILE))
    })
    .await
    .map_err(std::io::Error::other)?
}

/// Queries the other voters for the cluster clock. Returns `false` if it is still unknown.
async fn initialize_clock(router: &LeaderRouter, state: &StateHandle, clock: &Clock) -> bool {
    let membership = Arc::clone(&router.raft.server_metrics().borrow_watched().membership_config);
    let others = membership.membership().voter_ids().filter(|id| id != router.raft.node_id());
    let voters =
        others.filter_map(|id| membership.membership().get_node(&id).map(|member| (id, member)));
    let samples = join_all(voters.map(|(id, member)| query_clock(router, id, member))).await;
    let samples: Vec<ClockSample> = samples.into_iter().flatten().collect();
    if clock.adopt_highest(&samples) {
        return true;
    }
    if !router.leadership.borrow().is_leader {
        return false;
    }
    let last_write_ms = state.clock_ms();
    clock.set_from_estimates(clock.estimate_ms(last_write_ms), BootTime::now(), &samples);
    clock.advance_to(last_write_ms);
    // A new cluster has no timestamp yet.
    if last_write_ms > 0 {
        let since_write = clock.now_ms().unwrap_or(0).saturating_sub(last_write_ms);
        tracing::info!(
            members = samples.len() + 1,
            since_write = ?Duration::from_millis(since_write),
            "the entire cluster was down; resuming the cluster clock from the members' estimates"
        );
    }
    true
}

async fn query_clock(router: &LeaderRouter, id: u64, member: &Member) -> Option<ClockSample> {
    let handshake = router.peers.handshake(Channel::Control, id);
    let response =
        single_call::call(&member.peer, &handshake, &router.peers.registry, &RequestV1::Clock);
    let response =
        tokio::time::timeout(router.peers.timeout(CLOCK_REQUEST_TIMEOUT), response).await;
    match response {
        Ok(Ok((ResponseV1::Clock(clock), _))) => {
            Some(ClockSample { clock, received_at: BootTime::now() })
        }
        other => {
            tracing::debug!(
                %member,
                response = ?other,
                "failed to get the cluster clock from a member"
            );
            None
        }
    }
}
