//! Counts each event exactly once, even if a response is lost or the event is delivered again.
//! Reads one event ID per line from standard input, as a consumer would from a message queue.
//!
//! Usage: `printf 'a\nb\na\n' | cargo run --example counter [KEY]`

mod connection;

use std::{env, io};

use anyhow::{Context, Result};
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::txn::{Op, Txn};

#[tokio::main]
async fn main() -> Result<()> {
    let key = env::args().nth(1).unwrap_or("visits".to_owned());
    let client = connection::client()?;
    let increment = Txn::unconditional([Op::add(key.clone(), 1)]);
    for event in io::stdin().lines() {
        let event = event?;
        // The idempotency key comes from the event, so it is the same after a restart. The cluster
        // remembers it for `idempotency.window`, 10 minutes by default.
        let id = format!("{key}/{event}").parse::<IdempotencyKey>();
        let id = id.with_context(|| format!("invalid event ID {event:?}"))?;
        let result = client.txn(&increment, Some(&id)).await?;
        if result.replayed {
            println!("{event} was already counted");
        } else {
            println!("counted {event}");
        }
    }
    Ok(())
}
