//! Verification that all replicas have the same state.
//!
//! **Protocol.** Any node can run a verification. The leader runs one automatically every
//! `cluster.verify_interval`.
//! 1. The node writes a hash-check command, which changes nothing. Every member takes a view at the
//!    end of the log entry that contains it, the *hash-check entry*, and hashes the view in the
//!    background ([`hearthdb_storage::hash_check`]).
//! 2. The node requests that hash from every member.
//! 3. If a majority of the voters agree ([`verdict`]), the node notifies the members that differ.
//!    They check their own hash again and take themselves out of service
//!    ([`hearthdb_storage::quarantine`]).
//!
//! **Deciding which state is correct.** A state is considered correct if a majority of the voters,
//! and at least two members, agree on it. Without such a majority, no member is quarantined: the
//! correct state is unknown, and the cluster would lose its quorum. A member that does not respond,
//! is lagging, or has installed a snapshot in the meantime is reported with that reason and never
//! counts as different.
//!
//! **Concurrent verifications.** Members hash only at the latest hash-check entry, so a new
//! verification cancels the previous one. The cancelled one waits for the newer one to finish and
//! then starts over.
//!
//! **Cost.** Hashing a million keys takes each member 0.3 s of low-priority CPU time in an
//! unoptimised build. At one run every ten minutes, that is 0.05% of one CPU, and less than 1% with
//! 4 GiB of small values.

pub(super) mod local;
pub(crate) mod metrics;
pub(crate) mod quarantine;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_io::threads::coalesce::Coalescer;
use hearthdb_state::command::Command;
use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::write_outcome::ProposeError;
use hearthdb_storage::hash_check::StateDigest;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use crate::consensus::state_machine::StateHandle;
use crate::store::errors::WriteError;
use crate::store::leader_router::{LeaderRouter, Leadership};
use crate::store::verification::metrics::VerifyMetrics;
use crate::store::verification::verdict::{Finding, Verification};
use crate::transport::handshake::message::Channel;
use crate::transport::rpc::message::{DigestV1, RequestV1, ResponseV1, StateHashV1};

/// Initial and maximum delay between two requests to a member. The delay doubles after each
/// request.
const POLL_DELAYS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Timeout of one request to a member, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts to reach a member. Each may take several seconds.
const ATTEMPTS_MAX: u32 = 3;
/// Maximum time for a member to apply the log up to the hash-check entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a member to hash its state. Under load, 4 GiB takes half a minute.
const HASHING_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum number of hash-check entries that one verification writes.
const HASH_CHECKS_MAX: u32 = 5;

/// Runs verifications, sharing one run among concurrent callers.
pub(super) type Verifier = Coalescer<Result<Verification, WriteError>>;

/// Creates the verifier. `timeout` applies to writing the hash-check entry.
pub(super) fn new_verifier(
    router: Arc<LeaderRouter>,
    state: StateHandle,
    metrics: VerifyMetrics,
    timeout: Duration,
) -> Verifier {
    Coalescer::new(move || {
        let (router, state, metrics) = (Arc::clone(&router), state.clone(), metrics.clone());
        async move {
            let started = Instant::now();
            let verification = compare_members(&router, &state, timeout).await?;
            metrics.observe(&verification, started.elapsed());
            Ok(verification)
        }
    })
}

/// Runs a verification every `interval` while this node is the leader. A zero interval disables
/// this.
pub(super) async fn verify_periodically(
    verifier: Arc<Verifier>,
    leadership: watch::Receiver<Leadership>,
    interval: Duration,
) {
    if interval.is_zero() {
        return;
    }
    let mut tick = tokio::time::interval_at(Instant::now() + interval, interval);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if leadership.borrow().is_leader
            && let Some(Err(error)) = verifier.request().await
        {
            tracing::warn!(%error, "failed to verify the members' states");
        }
    }
}

/// Each member's hash at a hash-check entry, by member ID.
type MemberHashes = BTreeMap<u64, Result<StateHashV1, String>>;

async fn compare_members(
    router: &LeaderRouter,
    state: &StateHandle,
    timeout: Duration,
) -> Result<Verification, WriteError> {
    let mut attempts = 1;
    let (index, membership, hashes) = loop {
        let index = write_hash_check(router, timeout).await?;
        let membership =
            Arc::clone(&router.raft.server_metrics().borrow_watched().membership_config);
        let requests = membership.nodes().map(|(id, member)| async {
            let hashes = poll_hash(router, state, *id, member, index).await;
            (*id, hashes)
        });
        let hashes: MemberHashes = join_all(requests).await.into_iter().collect();
        // Another verification has started in the meantime, or a member has restarted. A new
        // hash-check entry covers both cases.
        let is_missed = hashes.values().any(|response| matches!(response, Ok(StateHashV1::Missed)));
        if !is_missed || attempts == HASH_CHECKS_MAX {
            break (index, membership, hashes);
        }
        attempts += 1;
        wait_for_other_verification(state).await;
    };
    let (verification, majority_digest) = verdict::evaluate(index, &membership, &hashes);
    let differing = verification.members.iter().filter(|member| member.finding == Finding::Differs);
    for (id, member) in
        differing.filter_map(|found| Some((found.id, membership.get_node(&found.id)?)))
    {
        let Some(majority_digest) = majority_digest else {
            break;
        };
        tracing::error!(%member, index, "a member's data differs from the majority's");
        if let Err(reason) =
            notify_divergence(router, state, id, member, index, majority_digest).await
        {
            tracing::error!(
                %member,
                reason,
                "failed to notify the member, which may keep serving wrong data. Stop it manually"
            );
        }
    }
    if verification.members.iter().any(|member| member.finding == Finding::Disputed) {
        tracing::error!(index, "the members' data differs, and no majority agrees on one state");
    }
    Ok(verification)
}

/// Waits until the hash check of a concurrent verification has finished and that verification has
/// had time to collect the results.
async fn wait_for_other_verification(state: &StateHandle) {
    let started = Instant::now();
    let mut delay = POLL_DELAYS.0;
    loop {
        let is_in_progress = state.hash_checks().is_in_progress();
        // The other verification polls with the same backoff.
        tokio::time::sleep(2 * delay).await;
        if !is_in_progress || started.elapsed() >= HASHING_TIMEOUT {
            return;
        }
        delay = (delay * 2).min(POLL_DELAYS.1);
    }
}

/// Writes a hash-check command and returns the log index of its entry.
async fn write_hash_check(router: &LeaderRouter, timeout: Duration) -> Result<u64, WriteError> {
    let command =
        Command::encode(&Op::HashCheck).map_err(|error| WriteError::Invalid(error.to_string()))?;
    let started = Instant::now();
    let deadline = started + timeout;
    loop {
        let rejection = match router.try_write(command.clone(), deadline).await {
            Ok(written) => {
                return match written.reply {
                    Reply::HashCheck { log_index } => Ok(log_index),
                    other => Err(WriteError::OutcomeUnknown {
                        reason: format!("unexpected reply to a hash check: {other:?}"),
                    }),
                };
            }
            Err(rejection) => rejection,
        };
        // Retry even if the outcome is unknown, because a duplicate hash-check entry is harmless.
        if tokio::time::timeout_at(deadline, router.wait_before_retry()).await.is_err() {
            return Err(match rejection {
                ProposeError::Overloaded => WriteError::Overloaded,
                _ => WriteError::NoLeader { waited: started.elapsed() },
            });
        }
    }
}

/// Polls a member for its hash at the hash-check entry until there is a final result or a timeout.
async fn poll_hash(
    router: &LeaderRouter,
    state: &StateHandle,
    id: u64,
    member: &Member,
    index: u64,
) -> Result<StateHashV1, String> {
    let started = Instant::now();
    let (mut delay, mut failures) = (POLL_DELAYS.0, 0);
    loop {
        let response = request_hash(router, state, id, member, index).await;
        let is_final = match &response {
            Ok(StateHashV1::Hashing) => started.elapsed() >= HASHING_TIMEOUT,
            Ok(StateHashV1::Behind { .. }) => started.elapsed() >= CATCH_UP_TIMEOUT,
            Ok(_) => true,
            Err(_) => {
                failures += 1;
                failures == ATTEMPTS_MAX
            }
        };
        if is_final {
            return response;
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(POLL_DELAYS.1);
    }
}

async fn request_hash(
    router: &LeaderRouter,
    state: &StateHandle,
    id: u64,
    member: &Member,
    index: u64,
) -> Result<StateHashV1, String> {
    if id == *router.raft.node_id() {
        return Ok(local::state_hash(state, index));
    }
    match call(router, id, member, &RequestV1::StateHash { index }).await? {
        ResponseV1::StateHash(hash) => Ok(hash),
        other => Err(format!("unexpected response: {other:?}")),
    }
}

/// Notifies a member that its state differs from the majority's.
async fn notify_divergence(
    router: &LeaderRouter,
    state: &StateHandle,
    id: u64,
    member: &Member,
    index: u64,
    agreed: StateDigest,
) -> Result<(), String> {
    if id == *router.raft.node_id() {
        return local::quarantine_if_diverged(state, index, agreed);
    }
    let agreed = DigestV1::from(agreed);
    match call(router, id, member, &RequestV1::StateDiffers { index, agreed }).await? {
        ResponseV1::StateDiffers => Ok(()),
        other => Err(format!("unexpected response: {other:?}")),
    }
}

async fn call(
    router: &LeaderRouter,
    id: u64,
    member: &Member,
    request: &RequestV1<'_>,
) -> Result<ResponseV1, String> {
    let link = router.peers.link(Channel::Control, id, &member.peer);
    link.call(request, REQUEST_TIMEOUT).await.map_err(|error| error.to_string())
}
