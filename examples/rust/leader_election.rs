//! Elects one of several processes to do periodic work. Start it in two terminals.
//!
//! Usage: `cargo run --example leader_election [ELECTION [CANDIDATE]]`

mod connection;

use std::time::Duration;
use std::{env, process};

use anyhow::{Context, Result};
use hearth_client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::PutOptions;
use hearth_client::locks::LockRequest;
use hearth_client::sessions::{NewSession, Session};

/// Time after which a crashed leader is replaced.
const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = env::args().skip(1);
    let election = arguments.next().unwrap_or("scheduler".to_owned());
    let candidate = arguments.next().unwrap_or(format!("pid-{}", process::id()));
    let client = connection::client()?;

    let mut session = None;
    let keep_campaigning = async {
        loop {
            if let Err(error) = campaign(&client, &election, &candidate, &mut session).await {
                connection::recover(error).await?;
            }
        }
    };
    let result: Result<()> = tokio::select! {
        result = keep_campaigning => result,
        result = tokio::signal::ctrl_c() => Ok(result?),
    };
    // Closing the session lets the next candidate lead now instead of after the TTL.
    if let Some(session) = session {
        session.close().await?;
    }
    result
}

/// Campaigns under a new session, which it stores in `current`. Returns when the session is lost.
async fn campaign(
    client: &Client,
    election: &str,
    candidate: &str,
    current: &mut Option<Session>,
) -> Result<()> {
    let new_session = NewSession { ttl: TTL, name: candidate.to_owned() };
    let session = &*current.insert(client.open_session_with_keepalive(&new_session).await?);
    println!("{candidate} is a candidate");
    // The client reports the loss before the session can expire, so this cancels the work before
    // a successor starts.
    tokio::select! {
        biased;
        (reason, _) = session.wait_lost() => eprintln!("starting over: {reason}"),
        result = lead(session, election, candidate) => result?,
    }
    Ok(())
}

/// Waits to be elected, and then works until an error occurs.
async fn lead(session: &Session, election: &str, candidate: &str) -> Result<()> {
    let request = LockRequest { value: Some(candidate.to_owned()), ..LockRequest::default() };
    let lock = session.lock(election, &request, None).await?;
    let lock = lock.context("the wait has no deadline")?;
    println!("{candidate} leads with token {}", lock.token);

    // A paused process cannot notice that it was replaced. The fence rejects its writes.
    let client = session.client().fenced(lock.if_fence_value().parse()?);
    let key = format!("{election}/last-run-by");
    loop {
        let options =
            PutOptions { idempotency_key: Some(IdempotencyKey::random()), ..PutOptions::default() };
        client.kv_put(&key, candidate.to_owned(), &options).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
