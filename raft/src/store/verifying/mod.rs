//! Proof that the replicas are equal.
//!
//! **Protocol.** Any node can compare the members; the leader does it by itself every `cluster.verify_interval`.
//! 1. It has a mark written, an entry that changes nothing. Every member freezes its state right behind it, and hashes
//!    all of it in the background ([`crate::state`]'s `marks`).
//! 2. It asks every member for that hash.
//! 3. When a majority of the voters agree ([`verdict`]), it tells those that hold something else. They look at their own
//!    hash once more, and take themselves out of service ([`crate::state`]'s `quarantine`).
//!
//! **Whom to believe.** A majority of the voters, and two members at least. When no majority agrees, nobody leaves: who is
//! right cannot be told, and the cluster would lose its quorum. A member that does not answer, is behind, or has installed
//! a snapshot meanwhile is named with the reason, and never counts as different.
//!
//! **Two at a time.** Members hash only at the newest mark, so a comparison ends the one before it. That one lets the newer
//! one finish, and begins again.
//!
//! **Cost.** A million keys take each member 0.3 s of one processor in an unoptimised build, at low priority. Every ten
//! minutes that is a part in two thousand, and below one in a hundred with 4 GiB of small values.

pub(crate) mod metrics;
pub(crate) mod quarantine;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use crate::command::{Command, MARK};
use crate::consensus::member::Member;
use crate::consensus::outcome::WriteRefusal;
use crate::peer::hello::Lane;
use crate::peer::message::{DigestV1, RequestV1, ResponseV1, StateHashV1};
use crate::state::marks::Digest;
use crate::store::errors::WriteError;
use crate::store::leader::{Leadership, Routes};
use crate::store::verifying::metrics::VerifyMetrics;
use crate::store::verifying::verdict::{Finding, Verification};
use crate::threads::coalesce::Coalesced;

/// Pause between two questions to a member; it doubles up to the second one.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Timeout of one request to a member, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Attempts to reach a member. Each may take some seconds.
const ATTEMPTS_MAX: u32 = 3;
/// How long a member may take to get as far as the mark.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// How long it may take to hash its state: 4 GiB take half a minute beside other work.
const HASHING_MAX: Duration = Duration::from_secs(300);

/// Marks that one comparison has written at most.
const MARKS_MAX: u32 = 5;

/// Compares the members, once for all who ask at the same time.
pub(super) type Verifier = Coalesced<Result<Verification, WriteError>>;

/// How members are compared. `timeout` is for writing the mark.
pub(super) fn verifier(routes: Arc<Routes>, metrics: VerifyMetrics, timeout: Duration) -> Verifier {
    Coalesced::new(move || {
        let (routes, metrics) = (Arc::clone(&routes), metrics.clone());
        async move {
            let begun = Instant::now();
            let verification = compare(&routes, timeout).await?;
            metrics.observe(&verification, begun.elapsed());
            Ok(verification)
        }
    })
}

/// Compares the members every `interval` while this node leads; never when that is zero.
pub(super) async fn verify_regularly(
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
        if leadership.borrow().here
            && let Some(Err(error)) = verifier.ask().await
        {
            tracing::warn!(%error, "the members could not be compared");
        }
    }
}

/// What each member holds at a mark, by its id.
type Heard = BTreeMap<u64, Result<StateHashV1, String>>;

async fn compare(routes: &Routes, timeout: Duration) -> Result<Verification, WriteError> {
    let mut marks = 1;
    let (index, membership, heard) = loop {
        let index = mark(routes, timeout).await?;
        let membership = Arc::clone(&routes.local.raft.server_metrics().borrow_watched().membership_config);
        let asked = membership.nodes().map(|(id, member)| async {
            let heard = ask_until_known(routes, *id, member, index).await;
            (*id, heard)
        });
        let heard: Heard = join_all(asked).await.into_iter().collect();
        // Another comparison has begun meanwhile, or a member has: the next mark finds it there.
        let is_missed = heard.values().any(|answer| matches!(answer, Ok(StateHashV1::Missed)));
        if !is_missed || marks == MARKS_MAX {
            break (index, membership, heard);
        }
        marks += 1;
        let_finish(routes).await;
    };
    let (verification, agreed) = verdict::find(index, &membership, &heard);
    let differing = verification.members.iter().filter(|member| member.finding == Finding::Differs);
    for (id, member) in differing.filter_map(|found| Some((found.id, membership.get_node(&found.id)?))) {
        let Some(agreed) = agreed else { break };
        tracing::error!(%member, index, "a member holds other data than the majority");
        if let Err(reason) = tell(routes, id, member, index, agreed).await {
            tracing::error!(%member, reason, "it could not be told, and may go on to answer reads: stop it");
        }
    }
    if verification.members.iter().any(|member| member.finding == Finding::Disputed) {
        tracing::error!(index, "members hold different data, and no majority tells which is right");
    }
    Ok(verification)
}

/// Waits until the members have hashed what another comparison wants to know, and it had the time to ask for that.
async fn let_finish(routes: &Routes) {
    let begun = Instant::now();
    let mut pause = PAUSES.0;
    loop {
        let is_underway = routes.local.published.marks().are_underway();
        // It asks after pauses that grow like these.
        tokio::time::sleep(2 * pause).await;
        if !is_underway || begun.elapsed() >= HASHING_MAX {
            return;
        }
        pause = (pause * 2).min(PAUSES.1);
    }
}

/// Has a mark written, and gives its log index.
async fn mark(routes: &Routes, timeout: Duration) -> Result<u64, WriteError> {
    let command = Command::encode(&MARK).map_err(|error| WriteError::Invalid(error.to_string()))?;
    let begun = Instant::now();
    let deadline = begun + timeout;
    loop {
        let refusal = match routes.write_once(command.clone(), deadline).await {
            Ok(written) => return Ok(written.revision),
            Err(refusal) => refusal,
        };
        // Also when the outcome is unknown: two marks do no harm.
        if tokio::time::timeout_at(deadline, routes.pause()).await.is_err() {
            return Err(match refusal {
                WriteRefusal::Overloaded => WriteError::Overloaded,
                _ => WriteError::NoLeader { waited: begun.elapsed() },
            });
        }
    }
}

/// What a member holds at the mark, or why that is not known.
async fn ask_until_known(
    routes: &Routes,
    id: u64,
    member: &Member,
    index: u64,
) -> Result<StateHashV1, String> {
    let begun = Instant::now();
    let (mut pause, mut failed) = (PAUSES.0, 0);
    loop {
        let answer = ask(routes, id, member, index).await;
        let is_last = match &answer {
            Ok(StateHashV1::Hashing) => begun.elapsed() >= HASHING_MAX,
            Ok(StateHashV1::Behind { .. }) => begun.elapsed() >= CATCH_UP_MAX,
            Ok(_) => true,
            Err(_) => {
                failed += 1;
                failed == ATTEMPTS_MAX
            }
        };
        if is_last {
            return answer;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSES.1);
    }
}

async fn ask(routes: &Routes, id: u64, member: &Member, index: u64) -> Result<StateHashV1, String> {
    if id == *routes.local.raft.node_id() {
        return Ok(routes.local.state_hash(index));
    }
    match call(routes, id, member, &RequestV1::StateHash { index }).await? {
        ResponseV1::StateHash(hash) => Ok(hash),
        other => Err(format!("unexpected answer: {other:?}")),
    }
}

/// Tells a member that it holds something else than the majority.
async fn tell(routes: &Routes, id: u64, member: &Member, index: u64, agreed: Digest) -> Result<(), String> {
    if id == *routes.local.raft.node_id() {
        return routes.local.doubt_state(index, agreed);
    }
    let agreed = DigestV1::from(agreed);
    match call(routes, id, member, &RequestV1::StateDiffers { index, agreed }).await? {
        ResponseV1::StateDiffers => Ok(()),
        other => Err(format!("unexpected answer: {other:?}")),
    }
}

async fn call(
    routes: &Routes,
    id: u64,
    member: &Member,
    request: &RequestV1<'_>,
) -> Result<ResponseV1, String> {
    let link = routes.peers.link(Lane::Vital, id, &member.peer);
    link.call(request, REQUEST_TIMEOUT).await.map_err(|error| error.to_string())
}
