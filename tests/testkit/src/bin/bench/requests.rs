//! Pre-encoded requests for Hearth's HTTP API.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Error, Result};
use hearth_client::batch::Operation;
use hearthdb_testkit::seed;
use hearthdb_workload::load::request::{KEY_PLACEHOLDER, PreparedRequester, Request};
use hearthdb_workload::load::{Requester, http1, send_per_key};
use rand::RngExt;
use serde_json::json;

/// Number of keys that [`put_batch`] overwrites.
pub const BATCH_PUTS: usize = 32;

/// Returns an incompressible value.
pub fn random_value(bytes: usize) -> Vec<u8> {
    seed::rng(0).random_iter().take(bytes).collect()
}

/// Overwrites the first key of a key number.
pub fn put(value_bytes: usize) -> Request {
    let path = format!("/v1/kv/{KEY_PLACEHOLDER}/0");
    Request::new(http1::put(&path, random_value(value_bytes)), None)
}

/// Overwrites all keys of a key number.
pub fn put_batch(value_bytes: usize) -> Request {
    let value = random_value(value_bytes);
    let put = |number| Operation::put(format!("{KEY_PLACEHOLDER}/{number}"), value.clone());
    batch(&Vec::from_iter((0..BATCH_PUTS).map(put)))
}

/// Reads the first key of a key number, and expects a value of this size.
pub fn get(value_bytes: usize) -> Request {
    Request::new(http1::get(&format!("/v1/kv/{KEY_PLACEHOLDER}/0")), Some(value_bytes))
}

/// Runs `operations`, and expects all of them to succeed.
pub fn batch(operations: &[Operation]) -> Request {
    let body = json!({ "operations": operations }).to_string();
    let length = body.len();
    let request =
        format!("POST /v1/batch HTTP/1.1\r\nHost: node\r\nContent-Length: {length}\r\n\r\n{body}");
    // The result of a failed operation has this field.
    Request::new(request.into_bytes(), None).with_forbidden_text(Some("\"code\":"))
}

/// Opens `count` connections, round-robin over `nodes`, that all send `request`.
pub async fn connect(
    nodes: &[SocketAddr],
    count: usize,
    request: &Request,
) -> Result<Vec<PreparedRequester>> {
    let mut clients = Vec::new();
    for &address in nodes.iter().cycle().take(count) {
        clients.push(PreparedRequester {
            connection: http1::Connection::open(address).await?,
            requests: vec![request.clone()],
        });
    }
    Ok(clients)
}

/// Sends one successful request for each of `keys`, in roughly ascending order.
pub async fn send_each(
    clients: Vec<impl Requester + Send + 'static>,
    keys: Range<u32>,
) -> Result<()> {
    send_per_key(clients, keys, &Arc::default()).await.map_err(Error::msg)
}
