//! Pre-encoded Hearth requests, and the standard workloads built from them.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Error, Result};
use clap::ValueEnum;
use hearth_client::batch;
use hearth_testing::seed;
use hearth_workload::load::http1::Connection;
use hearth_workload::load::request::{KEY_PLACEHOLDER, PreparedRequester, Request};
use hearth_workload::load::{Requester, send_per_key};
use rand::RngExt;
use serde_json::Value;

/// TTL of the sessions in the keepalive workload, long enough that none expires.
const SESSION_TTL: Duration = Duration::from_secs(3600);
/// Number of keys that one batch overwrites.
pub const BATCH_PUTS: usize = 32;

/// Returns the keys of a batch, each containing the key placeholder.
pub fn batch_keys() -> impl Iterator<Item = String> {
    (0..BATCH_PUTS).map(|number| format!("{KEY_PLACEHOLDER}/{number}"))
}

/// One kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// Overwrite a key.
    Put,
    /// Linearizable read.
    Get,
    /// Read from the node's local state (serializable in etcd).
    GetLocal,
    /// No-op request that measures HTTP overhead (Hearth only).
    Empty,
    /// Overwrite 32 keys in one request (a transaction in etcd).
    Batch,
    /// Renew a session (a lease in etcd). Each connection has its own.
    KeepAlive,
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Opens `count` connections, round-robin over `nodes`, that send `operation` with random values.
pub async fn connect(
    nodes: &[SocketAddr],
    count: usize,
    operation: Operation,
    value_bytes: usize,
) -> Result<Vec<PreparedRequester>> {
    let mut clients = Vec::new();
    for (&address, number) in nodes.iter().cycle().take(count).zip(0..) {
        let value = random_value(number, value_bytes);
        clients.push(prepare(Connection::open(address).await?, address, operation, &value).await?);
    }
    Ok(clients)
}

/// Opens `count` connections, round-robin over `nodes`, that all send `request`.
pub async fn connect_with(
    nodes: &[SocketAddr],
    count: usize,
    request: &Request,
) -> Result<Vec<PreparedRequester>> {
    let mut clients = Vec::new();
    for &address in nodes.iter().cycle().take(count) {
        clients.push(PreparedRequester {
            connection: Connection::open(address).await?,
            requests: vec![request.clone()],
        });
    }
    Ok(clients)
}

/// Returns an incompressible value, determined by the seed and `stream`.
pub fn random_value(stream: u64, bytes: usize) -> Vec<u8> {
    seed::rng(stream).random_iter().take(bytes).collect()
}

/// Sends one successful request for each of `keys`, in roughly ascending order.
pub async fn send_each(
    clients: Vec<impl Requester + Send + 'static>,
    keys: Range<u32>,
) -> Result<()> {
    send_per_key(clients, keys, &Arc::default()).await.map_err(Error::msg)
}

/// Writes each of `keys` once.
pub async fn put_keys(
    nodes: &[SocketAddr],
    connections: usize,
    keys: Range<u32>,
    value_bytes: usize,
) -> Result<()> {
    send_each(connect(nodes, connections, Operation::Put, value_bytes).await?, keys).await
}

/// Prepares `connection`, which is connected to `address`, to send one kind of request. A read
/// succeeds only if it returns as many bytes as `value` has.
///
/// # Errors
/// Fails if the operation needs a session and the node does not open one.
pub async fn prepare(
    mut connection: Connection,
    address: SocketAddr,
    operation: Operation,
    value: &[u8],
) -> io::Result<PreparedRequester> {
    let session = match operation {
        Operation::KeepAlive => open_session(&mut connection, SESSION_TTL).await?,
        _ => 0,
    };
    let is_read = matches!(operation, Operation::Get | Operation::GetLocal);
    let request = Request::new(
        encode_request(address, operation, value, session)?,
        is_read.then_some(value.len()),
    );
    // The response reports the result of each put. A failed put has a "code" field, whose name is
    // prefixed with 0x64 (`d`) in CBOR.
    let request = request.with_forbidden_text((operation == Operation::Batch).then_some("dcode"));
    Ok(PreparedRequester { connection, requests: vec![request] })
}

/// Opens a session and returns its ID.
///
/// # Errors
/// Fails if the request fails or the response contains no session ID.
async fn open_session(connection: &mut Connection, ttl: Duration) -> io::Result<u64> {
    let request =
        format!("POST /v1/sessions?ttl={}s HTTP/1.1\r\nHost: node\r\n\r\n", ttl.as_secs());
    connection.send(request.as_bytes()).await?;
    let response: Value = serde_json::from_slice(connection.body())?;
    response["session"]
        .as_u64()
        .ok_or_else(|| io::Error::other(format!("the response has no session ID: {response}")))
}

fn encode_request(
    address: SocketAddr,
    operation: Operation,
    value: &[u8],
    session: u64,
) -> io::Result<Vec<u8>> {
    let line = match operation {
        Operation::Put => format!("PUT /v1/kv/{KEY_PLACEHOLDER}"),
        Operation::Get => format!("GET /v1/kv/{KEY_PLACEHOLDER}"),
        Operation::GetLocal => format!("GET /v1/kv/{KEY_PLACEHOLDER}?consistency=local"),
        Operation::Empty => "GET /livez".to_owned(),
        Operation::Batch => return encode_batch(value),
        Operation::KeepAlive => {
            let head =
                format!("POST /v1/sessions/{session}/keepalive HTTP/1.1\r\nHost: node\r\n\r\n");
            return Ok(head.into_bytes());
        }
    };
    let mut bytes = format!("{line} HTTP/1.1\r\nHost: {address}\r\n").into_bytes();
    if operation == Operation::Put {
        bytes.extend_from_slice(format!("Content-Length: {}\r\n\r\n", value.len()).as_bytes());
        bytes.extend_from_slice(value);
    } else {
        bytes.extend_from_slice(b"\r\n");
    }
    Ok(bytes)
}

fn encode_batch(value: &[u8]) -> io::Result<Vec<u8>> {
    let puts: Vec<_> = batch_keys().map(|key| batch::Operation::put(key, value.to_vec())).collect();
    let body = batch::to_cbor(&puts).map_err(io::Error::other)?;
    Ok(encode_with_body("POST /v1/batch", "application/cbor", &body))
}

/// Encodes a request from its method and path (`line`) and its `body`, using `media_type` for both
/// the body and the response.
#[must_use]
pub fn encode_with_body(line: &str, media_type: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "{line} HTTP/1.1\r\n\
         Host: node\r\n\
         Content-Type: {media_type}\r\n\
         Accept: {media_type}\r\n\
         Content-Length: {length}\r\n\
         \r\n"
    );
    [head.as_bytes(), body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_complete_requests() {
        let address = "127.0.0.1:8080".parse().unwrap();
        let expected =
            "PUT /v1/kv/k-------- HTTP/1.1\r\nHost: 127.0.0.1:8080\r\nContent-Length: 3\r\n\r\nabc";
        assert_eq!(
            encode_request(address, Operation::Put, b"abc", 0).unwrap(),
            expected.as_bytes()
        );
        let expected =
            "GET /v1/kv/k--------?consistency=local HTTP/1.1\r\nHost: 127.0.0.1:8080\r\n\r\n";
        assert_eq!(
            encode_request(address, Operation::GetLocal, b"abc", 0).unwrap(),
            expected.as_bytes()
        );
    }
}
