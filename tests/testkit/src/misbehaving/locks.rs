//! Lock waits whose cancellation races with the grant.
//!
//! In each episode one session holds a new lock and releases it while another session waits. The
//! waiter never releases a lock, and its session outlives the run, so every granted lock must still
//! be held at the end.

use anyhow::{Context, Result, anyhow};
use tokio::time::sleep;

use super::actor::{Actor, Invariant};
use crate::http::Reply;

#[derive(Clone, Copy)]
pub(super) enum Behavior {
    /// Waits until the lock is granted or the wait times out.
    Wait,
    /// Closes the connection during the wait.
    Abandon,
    /// Sends the same request to another node during the wait.
    Duplicate,
}

/// The waiter's knowledge of one lock.
#[derive(Debug)]
struct Episode {
    path: String,
    /// Fencing tokens that a response or a linearizable read showed to be granted.
    granted: Vec<u64>,
    /// Whether every request was reported as cancelled. A request with an unknown outcome may still
    /// be granted.
    is_cancelled: bool,
}

pub(super) async fn run(mut actor: Actor, behavior: Behavior) -> Result<()> {
    let (holder, waiter) = (open_session(&actor).await?, open_session(&actor).await?);
    let mut episodes = Vec::new();
    while let Some(name) = actor.next_episode() {
        let path = format!("v1/locks/{name}");
        let holder_path = format!("{path}?session={holder}");
        let acquire =
            format!("PUT {path}?session={waiter}&wait={}ms", actor.random_delay().as_millis());
        let (misbehave_after, held_for) = (actor.random_delay() / 2, actor.random_delay());
        actor.request_with_retries(&format!("PUT {holder_path}"), "", &[200]).await?;

        let first = actor.home_node().request(&acquire, &[], "");
        let waits = async {
            match behavior {
                Behavior::Wait => vec![first.await],
                Behavior::Abandon => {
                    let sent = actor
                        .home_node()
                        .send_and_disconnect(&acquire, sleep(misbehave_after))
                        .await;
                    vec![sent.and(Err(anyhow!("abandoned")))]
                }
                Behavior::Duplicate => {
                    let second = async {
                        sleep(misbehave_after).await;
                        actor.node(1).request(&acquire, &[], "").await
                    };
                    let (first, second) = tokio::join!(first, second);
                    vec![first, second]
                }
            }
        };
        let release = async {
            sleep(held_for).await;
            actor.request_with_retries(&format!("DELETE {holder_path}"), "", &[204, 412]).await?;
            observe(&actor, &path, waiter).await
        };
        let (replies, observed) = tokio::join!(waits, release);

        let mut granted = Vec::from_iter(observed?.held);
        for reply in replies.iter().flatten().filter(|reply| reply.status == 200) {
            granted
                .push(reply.json()?["token"].as_u64().context("no fencing token in the response")?);
        }
        let reports_cancellation =
            |reply: &Reply| reply.has_code("lock_taken") || reply.has_code("lock_lost");
        let is_cancelled =
            replies.iter().all(|reply| reply.as_ref().is_ok_and(reports_cancellation));
        let episode = Episode { path, granted, is_cancelled };
        verify(&actor, &episode, waiter).await?;
        episodes.push(episode);
    }
    // Commands that a fault delayed may have been applied since the first verification.
    for episode in &episodes {
        verify(&actor, episode, waiter).await?;
    }
    for session in [holder, waiter] {
        actor
            .request_with_retries(&format!("DELETE /v1/sessions/{session}"), "", &[204, 404])
            .await?;
    }
    Ok(())
}

async fn open_session(actor: &Actor) -> Result<u64> {
    let reply = actor.request_with_retries("POST /v1/sessions?ttl=24h", "", &[201]).await?;
    reply.json()?["session"].as_u64().context("no session ID in the response")
}

/// The fencing token with which a session holds a lock, or is queued for it.
#[derive(Debug)]
struct Observation {
    held: Option<u64>,
    queued: Option<u64>,
}

async fn observe(actor: &Actor, path: &str, session: u64) -> Result<Observation> {
    let lock = actor.request_with_retries(&format!("GET {path}"), "", &[200]).await?.json()?;
    let token = |list: &str| {
        lock[list].as_array()?.iter().find(|entry| entry["session"] == session)?["token"].as_u64()
    };
    Ok(Observation { held: token("holders"), queued: token("waiting") })
}

async fn verify(actor: &Actor, episode: &Episode, waiter: u64) -> Result<()> {
    let observation = observe(actor, &episode.path, waiter).await?;
    let evidence = || format!("session {waiter}: {episode:?}, then {observation:?}");
    if !episode.granted.is_empty() {
        let holds = episode.granted.iter().all(|token| observation.held == Some(*token));
        actor.record_check(Invariant::LockStaysHeld, holds, evidence());
    }
    if episode.is_cancelled {
        let holds = episode.granted.is_empty() && observation.held.or(observation.queued).is_none();
        actor.record_check(Invariant::CancelledWaitIsNeverGranted, holds, evidence());
    }
    Ok(())
}
