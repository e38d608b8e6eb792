//! Publishes the address of a service instance for as long as the process lives.
//!
//! Usage: `cargo run --example service_registration [KEY [ADDRESS]]`

mod connection;

use std::env;
use std::time::Duration;

use anyhow::Result;
use hearth_client::Client;
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::sessions::{NewSession, Session};
use hearth_client::txn::{Op, Txn};

/// Time after which the key of a crashed instance disappears.
const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = env::args().skip(1);
    let key = arguments.next().unwrap_or("services/web/1".to_owned());
    let address = arguments.next().unwrap_or("10.0.0.7:80".to_owned());
    let client = connection::client()?;

    let mut session = None;
    let stay_registered = async {
        loop {
            if let Err(error) = register(&client, &key, &address, &mut session).await {
                connection::recover(error).await?;
            }
        }
    };
    let result: Result<()> = tokio::select! {
        result = stay_registered => result,
        result = tokio::signal::ctrl_c() => Ok(result?),
    };
    // Closing the session deletes the key now instead of after the TTL.
    if let Some(session) = session {
        session.close().await?;
    }
    result
}

/// Registers under a new session, which it stores in `current`. Returns when the session is lost.
async fn register(
    client: &Client,
    key: &str,
    address: &str,
    current: &mut Option<Session>,
) -> Result<()> {
    let new_session = NewSession { ttl: TTL, name: address.to_owned() };
    let session = current.insert(client.open_session_with_keepalive(&new_session).await?);
    let put = Op::put(key.to_owned(), address.to_owned().into(), None, None, Some(session.id()));
    client.txn(&Txn::unconditional([put]), Some(&IdempotencyKey::random())).await?;
    println!("registered {key} in session {}", session.id());

    let (reason, _) = session.wait_lost().await;
    eprintln!("starting over: {reason}");
    Ok(())
}
