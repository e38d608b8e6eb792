//! Gives an election the time that the disks and the network need.
//!
//! An election takes four fsyncs in sequence and two round trips, and openraft's election timeout
//! is fixed. After each change of its vote, a node therefore suspends that timeout for a multiple of
//! its own fsync and round-trip times. The other nodes may be slower, so the suspension also doubles
//! with each term that commits nothing. The first commit of a term ends both.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_state::types::raft::TypeConfig;
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::AsyncRuntimeOf;
use rand::RngExt;
use tokio::time::Instant;

use crate::consensus::election_gate::ElectionGate;
use crate::store::leader_router::LeaderRouter;

/// Maximum number of times that the backoff doubles.
const DOUBLINGS_MAX: u32 = 4;
/// Maximum time that counts as one fsync and round trip. Anything longer was an outage.
const STEP_TIME_MAX: Duration = Duration::from_secs(5);

/// Runs until Raft stops.
pub(crate) async fn run(router: Arc<LeaderRouter>, elections: Arc<ElectionGate>) {
    let (raft, config) = (&router.raft, router.raft.config());
    let mut last_vote = router.read_index.current_vote();
    let (mut terms_without_commit, mut resume_at) = (0_u32, Instant::now());
    loop {
        // A new vote restarts the timeout, so this notices it in time.
        tokio::time::sleep(Duration::from_millis(config.election_timeout_min) / 3).await;
        let vote = router.read_index.current_vote();
        if vote != last_vote {
            elections.suspend_timeout(true);
            terms_without_commit += u32::from(vote.term != last_vote.term);
            last_vote = vote;
            // The core responds once the vote is durable.
            let started = Instant::now();
            if raft.with_raft_state(|_| ()).await.is_err() {
                return;
            }
            let step_time = started.elapsed() + router.peers.connectivity.round_trip();
            let doublings = terms_without_commit.saturating_sub(1).min(DOUBLINGS_MAX);
            let backoff =
                Duration::from_millis(config.election_timeout_min) * ((1 << doublings) - 1);
            // The spread must grow too, or the votes would keep splitting.
            let spread = AsyncRuntimeOf::<TypeConfig>::thread_rng().random_range(1.0..2.0);
            resume_at =
                Instant::now() + (2 * step_time.min(STEP_TIME_MAX) + backoff).mul_f64(spread);
        }
        let committed = raft.metrics().borrow_watched().local_committed;
        if committed.is_some_and(|id| LogIdV1::from(id).term == vote.term) {
            (terms_without_commit, resume_at) = (0, Instant::now());
        }
        elections.suspend_timeout(Instant::now() < resume_at);
    }
}
