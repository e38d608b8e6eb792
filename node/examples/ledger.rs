//! `hearthd` with an application that uses transactions, an index, `Once` and a queue, for the
//! tests that inject faults. The test kit's module `ledger` has its clients and its invariants.

use std::process::ExitCode;
use std::time::Duration;

use axum::extract::Path;
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth::{Index, Job, Once, Queue, Result, Store, Table, Transaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

/// By series and ID.
const ORDERS: Table<Order, (String, String)> = Table::new("ledger/orders/");
const BY_POSITION: Index<Order, (String, String), (String, u64)> =
    ORDERS.index(&["series", "position"]);
const COUNTERS: Table<u64> = Table::new("ledger/counters/");
/// The number of times that the job of each order has committed.
const SHIPMENTS: Table<i64, (String, String)> = Table::new("ledger/shipments/");
const SHIP: Queue<(String, String)> =
    Queue::new("ship").attempts(1000).backoff(Duration::from_millis(10));
const FAILED_JOBS: Table<Value> = Table::new("hearth/queues/ship/failed/");

#[derive(Serialize, Deserialize)]
struct Order {
    series: String,
    position: u64,
}

#[derive(Deserialize)]
struct NewOrder {
    series: String,
    id: String,
    numbering: Numbering,
    /// Extra time that the closure takes.
    pause_ms: u64,
}

/// The read from which an order gets its position. Nothing else keeps two from getting the same.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Numbering {
    Key,
    Range,
    Index,
}

fn main() -> ExitCode {
    let router = Router::new().route("/orders", post(place)).route("/series/{name}", get(audit));
    hearthd::app().index(BY_POSITION).worker(SHIP, 16, ship).serve(router).main()
}

async fn place(Once(once, Json(new)): Once<Json<NewOrder>>) -> Result<Json<u64>> {
    let position = once.transact("tester", async |tx| -> Result<_> {
        let position = next_position(tx, &new.series, new.numbering).await?;
        if new.pause_ms > 0 {
            sleep(Duration::from_millis(new.pause_ms)).await;
        }
        let name = (new.series.clone(), new.id.clone());
        tx.put(ORDERS.key(name.clone()), &Order { series: new.series.clone(), position });
        tx.enqueue(SHIP, &name);
        Ok(position)
    });
    position.await.map(Json)
}

async fn next_position(tx: &Transaction, series: &str, numbering: Numbering) -> Result<u64> {
    match numbering {
        Numbering::Key => {
            let next = tx.get(COUNTERS.key(series)).await?.unwrap_or(0) + 1;
            tx.put(COUNTERS.key(series), &next);
            Ok(next)
        }
        Numbering::Range => Ok(tx.list(ORDERS.within(series)).count().await? + 1),
        Numbering::Index => Ok(tx.list(BY_POSITION.within(series)).count().await? + 1),
    }
}

async fn ship(job: Job, order: (String, String)) -> Result<()> {
    let shipment = job.transact(async |tx| -> Result<_> {
        tx.add(SHIPMENTS.key(order.clone()), 1);
        Ok(())
    });
    shipment.await?;
    // A fault can then hit a job that has committed, but has not returned.
    sleep(Duration::from_millis(50)).await;
    Ok(())
}

/// Returns one snapshot of a series. Its orders and shipments are pairs of an ID and a number.
async fn audit(store: Store, Path(series): Path<String>) -> Result<Json<Value>> {
    let series = series.as_str();
    let snapshot = store.transact(async |tx| -> Result<_> {
        let rows = tx.list(ORDERS.within(series)).await?.into_iter();
        let indexed = tx.list(BY_POSITION.within(series)).await?.into_iter();
        let shipments = tx.list(SHIPMENTS.within(series)).await?.into_iter();
        let failed = tx.list(FAILED_JOBS).await?.into_iter();
        let failed = failed.filter(|job| job.value["payload"][0] == series);
        Ok(json!({
            "rows": Vec::from_iter(rows.map(|row| (row.name, row.value.position))),
            "indexed": Vec::from_iter(indexed.map(|row| (row.name.1, row.value.position))),
            "shipments": Vec::from_iter(shipments.map(|row| (row.name, row.value))),
            "failed": Vec::from_iter(failed.map(|job| (job.value["payload"][1].clone(), 1))),
        }))
    });
    snapshot.await.map(Json)
}
