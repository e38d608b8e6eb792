//! Authenticated requests to one node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use hearth_testing::http::{Client, Reply};
use hyper::body::Incoming;
use hyper::{Method, Response};
use serde_json::json;

/// Maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 1000;
/// Appears in a batch response only if an operation failed.
pub const FAILED_OPERATION_MARKER: &str = r#""code":"#;
/// Maximum wait for a response, including retries.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before a request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A request with a prebuilt body.
#[derive(Clone)]
pub struct Request {
    method: Method,
    path: String,
    body: Bytes,
}

impl Request {
    pub fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), body: Bytes::new() }
    }

    pub fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::get(path) }
    }

    pub fn put(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self { method: Method::PUT, path: path.into(), body: body.into() }
    }

    pub fn post(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self { method: Method::POST, ..Self::put(path, body) }
    }

    /// A transaction of comma-separated JSON `operations`.
    pub fn txn(operations: &str) -> Self {
        Self::post("v1/txn", format!(r#"{{"then":[{operations}]}}"#))
    }

    /// A batch of comma-separated JSON `operations`.
    pub fn batch(operations: &str) -> Self {
        Self::post("v1/batch", format!(r#"{{"operations":[{operations}]}}"#))
    }

    pub fn is_batch(&self) -> bool {
        self.path == "v1/batch"
    }
}

/// Comma-separated puts to `data/NUMBER`.
pub fn put_operations(numbers: impl Iterator<Item = usize>, value_bytes: usize) -> String {
    let value = "v".repeat(value_bytes);
    let put = |number| format!(r#"{{"op":"put","key":"data/{number}","text":"{value}"}}"#);
    numbers.map(put).collect::<Vec<_>>().join(",")
}

/// A client with a token.
#[derive(Clone)]
pub struct ApiClient(pub Client);

impl ApiClient {
    /// Creates a token and returns a client that uses it.
    pub async fn with_new_token(&self, name: &str, role: &str) -> Result<Self> {
        let request = Request::post("v1/tokens", json!({ "name": name, "role": role }).to_string());
        let created = self.send(&request, &[200, 201]).await?.json()?;
        let token = created["token"].as_str().context("the response has no token")?;
        Ok(Self(self.0.with_token(Some(token))))
    }

    /// Sends `request` once and waits for the response headers.
    pub async fn open(
        &self,
        Request { method, path, body }: &Request,
    ) -> Result<Response<Incoming>> {
        self.0.send_streaming(method.clone(), path, &[], body.clone()).await
    }

    /// Sends `request`, retrying while the node is overloaded or unavailable. Fails on a status not
    /// in `statuses`.
    pub async fn send(&self, request: &Request, statuses: &[u16]) -> Result<Reply> {
        let (Request { method, path, body }, start) = (request, Instant::now());
        loop {
            let reply = self.0.request(method.clone(), path, &[], body.clone()).await?;
            let (status, text) = (reply.status, reply.text());
            if statuses.contains(&status)
                && !(request.is_batch() && text.contains(FAILED_OPERATION_MARKER))
            {
                return Ok(reply);
            }
            let retryable = status == 504 || text.contains(r#""retryable":true"#);
            ensure!(
                retryable && start.elapsed() < TIMEOUT,
                "{method} {path} failed: {status} {text:.300}"
            );
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Writes `count` keys in batches over one connection.
    pub async fn put_keys(&self, count: usize, value_bytes: usize) -> Result<()> {
        let step = BATCH_OPERATIONS_MAX.min((2 << 20) / value_bytes);
        for first in (0..count).step_by(step) {
            let batch = Request::batch(&put_operations((first..count).take(step), value_bytes));
            self.send(&batch, &[200]).await?;
        }
        Ok(())
    }
}
