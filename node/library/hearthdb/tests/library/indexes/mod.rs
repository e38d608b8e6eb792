//! Typed indexes, in a node and through the remote client.

mod access;
mod bounds;
mod bulk;
mod casts;
mod concurrency;
pub mod deployment;
mod interleaving;
mod missing_rows;
mod model;
mod streams;
mod usage;

use hearth::{App, Index, Result, Store, Table};
use serde::{Deserialize, Serialize};

use crate::backends::{remote, write};
use crate::{empty_app, start};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Ticket {
    buyer: Option<String>,
    seat: i64,
    code: Option<String>,
}

const TICKETS: Table<Ticket, u64> = Table::new("tickets/");
const BY_BUYER: Index<Ticket, u64, (String, i64)> = TICKETS.index(&["buyer", "seat"]);
const BY_CODE: Index<Ticket, u64, String> = TICKETS.unique(&["code"]);

fn bought(buyer: &str, seat: i64) -> Ticket {
    Ticket { buyer: Some(buyer.to_owned()), seat, code: None }
}

fn coded(code: impl ToString) -> Ticket {
    Ticket { buyer: None, seat: 0, code: Some(code.to_string()) }
}

fn app() -> App {
    empty_app().index(BY_BUYER).index(BY_CODE)
}

/// Runs a test on an empty table, with the store of a node and then with the remote client.
async fn on_both(test: impl AsyncFn(&Store) -> Result<()>) {
    let cluster = start(1, app, &[]).await;
    for (backend, store) in [("local", cluster.store(0)), ("remote", remote(&cluster, 0))] {
        println!("backend: {backend}");
        test(&store).await.unwrap();
        clear(&store).await.unwrap();
    }
}

async fn clear(store: &Store) -> Result<u64> {
    store.transact(async |tx| tx.delete_range(TICKETS, ..).await).await
}

/// Creates tickets whose codes are their names, with four digits.
async fn fill(store: &Store, count: u64) -> Result<()> {
    for names in Vec::from_iter(0..count).chunks(1000) {
        let ticket = |name| coded(format!("{name:04}"));
        write(store, |tx| names.iter().for_each(|it| _ = tx.put(TICKETS.key(it), &ticket(*it))))
            .await?;
    }
    Ok(())
}
