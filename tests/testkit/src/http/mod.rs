//! A minimal HTTP client for a single node, without retries, failover or redirects. A fault test
//! must know which node sent each response, and a duplicated write would look like a server bug.
//!
//! A `line` argument is an HTTP method and a target, such as `GET /v1/kv/a`. The target is sent
//! verbatim. The methods in this file report failures, and those in `checked` panic.

mod checked;
pub mod raw;

use std::fmt;
use std::net::SocketAddr;
use std::ops::Add;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use hearth_client::cluster::ClusterStatus;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self};
use hyper_util::rt::TokioExecutor;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::READY_TIMEOUT;
use crate::events::EventStream;

/// Longer than the server's request timeout (5 s by default), so that the server times out first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const JSON: (&str, &str) = ("content-type", "application/json");
const TEXT: (&str, &str) = ("content-type", "text/plain");
/// Maximum wait for the headers of a watch stream, which may be opened on a paused node.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);

/// A write of a key or an age.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names of the fields say it all")]
pub enum Write<'a> {
    Put { key: &'a str, value: &'a str },
    Delete { key: &'a str },
    Age { name: &'a str, age: u8 },
}

/// The outcome of a write as observed by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The response was 2xx, so the write is durable on a majority of nodes.
    Acknowledged,
    /// The write was never sent, or was rejected before being proposed. It must not take effect.
    NotApplied,
    /// The write may have been applied, at most once. The request timed out, the connection broke,
    /// or the node reported an unknown outcome.
    Unknown,
}

/// A fully buffered HTTP response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The HTTP status.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The complete body.
    pub body: Vec<u8>,
}

impl Reply {
    /// Parses the body as JSON.
    ///
    /// # Errors
    /// The body is not valid JSON. The message includes the status and the body.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("response is not valid JSON: {} {}", self.status, self.text()))
    }

    /// Returns the body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns whether this is an error response with the given `code`.
    pub fn has_code(&self, code: &str) -> bool {
        self.json().is_ok_and(|problem| problem["code"] == code)
    }

    /// Returns the value of a header, or `""` if it is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.status, self.text())
    }
}

/// An HTTP client for a single node.
#[derive(Clone, Debug)]
pub struct Client {
    pool: legacy::Client<HttpConnector, Full<Bytes>>,
    address: SocketAddr,
    timeout: Duration,
    token: Option<String>,
}

impl Client {
    /// Creates a client for the node that listens on `address`.
    pub fn new(address: SocketAddr) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        // The pool retries a request only if an idle connection closed before any bytes were
        // written.
        let pool = legacy::Client::builder(TokioExecutor::new()).build(connector);
        Self { pool, address, timeout: REQUEST_TIMEOUT, token: None }
    }

    /// Returns a client with its own connections that waits a minute for each response, for a node
    /// with a long request timeout.
    #[must_use]
    pub fn patient(&self) -> Self {
        Self { timeout: READY_TIMEOUT, token: self.token.clone(), ..Self::new(self.address) }
    }

    /// Returns a client of the same node that sends `token` as its bearer token.
    #[must_use]
    pub fn with_token(&self, token: Option<&str>) -> Self {
        Self { token: token.map(str::to_owned), ..self.clone() }
    }

    /// Returns the bearer token that this client sends.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// No complete response was received.
    pub async fn request(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<Reply> {
        let body = body.into();
        let exchange = async {
            let (parts, body) = self.send_streaming(line, headers, body).await?.into_parts();
            let body = body.collect().await?.to_bytes().into();
            Ok(Reply { status: parts.status.as_u16(), headers: parts.headers, body })
        };
        let reply = timeout(self.timeout, exchange)
            .await
            .with_context(|| format!("no response within {:?}", self.timeout));
        reply.flatten().with_context(|| format!("{line} on {}", self.address))
    }

    /// Sends a request that is expected to succeed.
    ///
    /// # Errors
    /// The response is not a 2xx.
    pub async fn request_ok(&self, line: &str, body: impl Into<Bytes>) -> Result<Reply> {
        let reply = self.request(line, &[], body).await?;
        ensure!(reply.status < 300, "{line}: {reply}");
        Ok(reply)
    }

    fn request_builder(&self, line: &str) -> http::request::Builder {
        let (method, target) = line.split_once(' ').unwrap_or_default();
        let url = format!("http://{}/{}", self.address, target.trim_prefix('/'));
        let mut request = Request::builder().method(method).uri(url);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        request
    }

    /// Sends a request and waits for the response headers, without a timeout.
    async fn send_streaming(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>> {
        let request = self.request_builder(line);
        let request = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, value.as_bytes()));
        Ok(self.pool.request(request.body(Full::new(body))?).await?)
    }

    /// Sends a request without a body, and disconnects when `until` completes, ignoring any
    /// response.
    ///
    /// Uses HTTP/2. With HTTP/1, a disconnect cancels only lock waits.
    ///
    /// # Errors
    /// The connection fails first.
    pub async fn send_and_disconnect(
        &self,
        line: &str,
        until: impl Future<Output = ()>,
    ) -> Result<()> {
        let socket = tokio::net::TcpStream::connect(self.address).await?;
        let (mut sender, connection) = h2::client::handshake(socket).await?;
        let _stream = sender.send_request(self.request_builder(line).body(())?, true)?;
        tokio::select! {
            closed = connection => Ok(closed?),
            () = until => Ok(()),
        }
    }

    /// Sends `GET /{path}`. The path is sent verbatim and may include a query string.
    ///
    /// # Errors
    /// No complete response was received.
    pub async fn get(&self, path: &str) -> Result<Reply> {
        self.request(&format!("GET {path}"), &[], "").await
    }

    /// Sends `GET /{path}` and parses the response as JSON.
    ///
    /// # Errors
    /// The response is not a 200 with a JSON body.
    pub async fn get_json(&self, path: &str) -> Result<Value> {
        let reply = self.get(path).await?;
        ensure!(reply.status == 200, "GET {path}: {reply}");
        reply.json()
    }

    /// Watches the keys with `prefix`, resuming after `last_id`. If `last_id` is empty, only new
    /// events are delivered.
    ///
    /// # Errors
    /// The node is unreachable, or the status is not 200.
    pub async fn watch(&self, prefix: &str, last_id: &str) -> Result<EventStream> {
        let path = format!("v1/watch?prefix={}", encode(prefix));
        let resume = (!last_id.is_empty()).then_some(("last-event-id", last_id));
        self.open_event_stream(&path, resume.as_slice()).await
    }

    /// Opens the event stream at `path`.
    ///
    /// # Errors
    /// The node is unreachable, or the status is not 200.
    pub async fn open_event_stream(
        &self,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Result<EventStream> {
        let line = format!("GET {path}");
        let response =
            timeout(STREAM_TIMEOUT, self.send_streaming(&line, headers, Bytes::new())).await?;
        EventStream::new(response.context(line)?)
    }

    /// Sends a write once, and classifies the result. Any ambiguous result is `Unknown`. Retries with
    /// the same `idempotency_key` are applied only once.
    pub async fn write(&self, write: Write<'_>, idempotency_key: Option<&str>) -> Outcome {
        let (line, content_type, body) = match write {
            Write::Put { key, value } => {
                (format!("PUT {}", key_path(key)), Some(TEXT), value.to_owned())
            }
            Write::Delete { key } => (format!("DELETE {}", key_path(key)), None, String::new()),
            Write::Age { name, age } => {
                ("PUT /age".to_owned(), Some(JSON), json!({ "name": name, "age": age }).to_string())
            }
        };
        let idempotency_key = idempotency_key.map(|key| ("idempotency-key", key));
        let headers = Vec::from_iter(content_type.into_iter().chain(idempotency_key));
        match self.request(&line, &headers, body).await {
            Ok(reply) if (200..300).contains(&reply.status) => Outcome::Acknowledged,
            Ok(reply) => match reply.json() {
                Ok(problem) if problem["outcome"] == "not_applied" => Outcome::NotApplied,
                _ => Outcome::Unknown,
            },
            Err(error) if error.downcast_ref().is_some_and(legacy::Error::is_connect) => {
                Outcome::NotApplied
            }
            Err(_) => Outcome::Unknown,
        }
    }

    /// Sets the value of a key.
    pub async fn put_key(&self, key: &str, value: &str) -> Outcome {
        self.write(Write::Put { key, value }, None).await
    }

    /// Returns the age list of `name` in insertion order, using a linearizable read.
    ///
    /// # Errors
    /// The response is not a 200 with a list of `[name, age]` pairs for this name.
    pub async fn get_ages(&self, name: &str) -> Result<Vec<u8>> {
        let pairs = self.get_json(&format!("age/{}", encode(name))).await?;
        let pairs: Vec<(String, u8)> =
            serde_json::from_value(pairs).context("parse the list of pairs")?;
        ensure!(
            pairs.iter().all(|(pair_name, _)| pair_name == name),
            "response contains ages for a different name: {pairs:?}"
        );
        Ok(pairs.into_iter().map(|(_, age)| age).collect())
    }

    /// Returns the value of a key using a linearizable read, or `None` if the key does not exist.
    ///
    /// # Errors
    /// The status is neither 200 nor 404.
    pub async fn get_key(&self, key: &str) -> Result<Option<String>> {
        self.get_value(key_path(key)).await
    }

    /// Returns the value of a key from this node's local state (`consistency=local`), or `None` if
    /// the key does not exist.
    ///
    /// # Errors
    /// The status is neither 200 nor 404.
    pub async fn get_key_local(&self, key: &str) -> Result<Option<String>> {
        self.get_value(key_path(key) + "?consistency=local").await
    }

    async fn get_value(&self, url: String) -> Result<Option<String>> {
        let reply = self.get(&url).await?;
        match reply.status {
            200 => Ok(Some(reply.text())),
            404 => Ok(None),
            _ => anyhow::bail!("GET {url}: {reply}"),
        }
    }

    /// Returns the cluster's current revision, using a linearizable read.
    ///
    /// # Errors
    /// The read fails.
    pub async fn revision(&self) -> Result<u64> {
        let page = self.get_json("v1/kv?limit=1").await?;
        page["revision"].as_u64().context("no revision in the page")
    }

    /// Discards the history before the current revision, and returns that revision.
    ///
    /// # Errors
    /// The request fails.
    pub async fn compact(&self) -> Result<u64> {
        let revision = self.revision().await?;
        let body = json!({ "revision": revision }).to_string();
        self.request_ok("POST /v1/compact", body).await?;
        Ok(revision)
    }

    /// Returns the cluster status as this node reports it.
    ///
    /// # Errors
    /// The node does not respond with a status.
    pub async fn cluster_status(&self) -> Result<ClusterStatus> {
        Ok(serde_json::from_value(self.get_json("v1/cluster").await?)?)
    }

    /// Returns the node's applied index and its state hash at that index.
    ///
    /// # Errors
    /// The node does not respond, or does not know the membership yet.
    pub async fn applied_index_and_hash(&self) -> Result<(u64, String)> {
        let status = self.cluster_status().await?;
        let member = status.members.into_iter().find(|member| member.name == status.node);
        let member = member.context("the node is not in the member list")?;
        member.applied_index.zip(member.state_hash).context("no applied index or state hash")
    }

    /// Returns the value of an integer metric, summed over its label sets.
    ///
    /// # Errors
    /// `/metrics` does not return 200, or does not contain the metric.
    pub async fn metric(&self, name: &str) -> Result<u64> {
        metric_sum(&self.metrics().await?, name).with_context(|| format!("no metric {name}"))
    }

    /// Returns all metrics in the Prometheus text format.
    ///
    /// # Errors
    /// `/metrics` does not return 200.
    pub async fn metrics(&self) -> Result<String> {
        Ok(self.request_ok("GET /metrics", "").await?.text())
    }
}

/// Percent-encodes `text` as one path segment or query value.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Slashes in the key are not percent-encoded.
fn key_path(key: &str) -> String {
    format!("/v1/kv/{}", encode(key).replace("%2F", "/"))
}

/// Sums a metric over its label sets in the output of [`Client::metrics`]. Returns `None` if no
/// sample parses as a `T`.
pub fn metric_sum<T: FromStr + Add<Output = T>>(text: &str, name: &str) -> Option<T> {
    let values = text.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let value = match rest.strip_prefix('{') {
            Some(labels) => labels.rsplit_once('}')?.1,
            None => rest.strip_prefix(' ')?,
        };
        value.split_whitespace().next()?.parse::<T>().ok()
    });
    values.reduce(T::add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_sum_over_labels() {
        let text =
            "# HELP a_total x\na_total{x=\"1\"} 2\na_total{x=\"}\"} 3\na_total_more 7\nb 15\n";
        assert_eq!(metric_sum(text, "a_total"), Some(5));
        assert_eq!(metric_sum(text, "b"), Some(15.0));
        assert_eq!(metric_sum::<u64>(text, "a"), None);
    }

    #[tokio::test]
    async fn write_without_response_is_unknown_unless_connection_refused() {
        let refused = Client::new(SocketAddr::from(([127, 0, 0, 1], 1)));
        assert_eq!(refused.put_key("k", "v").await, Outcome::NotApplied);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let close = async { listener.accept().await.unwrap().0.readable().await.unwrap() };
        let closed = Client::new(address);
        assert_eq!(tokio::join!(closed.put_key("k", "v"), close).0, Outcome::Unknown);

        let silent = Client { timeout: Duration::from_millis(20), ..closed };
        assert_eq!(silent.put_key("k", "v").await, Outcome::Unknown);
    }

    #[test]
    fn encodes_each_segment_once() {
        assert_eq!(encode("a/b %'\t"), "a%2Fb%20%25%27%09");
        assert_eq!(key_path("a/b c%2F"), "/v1/kv/a/b%20c%252F");
    }
}
