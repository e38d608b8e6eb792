//! A minimal HTTP client for a single node, without retries, failover or redirects. A fault test
//! must know which node sent each response, and a duplicated write would look like a server bug.

pub mod raw;

use std::fmt;
use std::net::SocketAddr;
use std::ops::Add;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Method, Request, Response};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self};
use hyper_util::rt::TokioExecutor;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::events::EventStream;

/// Longer than the server's request timeout (5 s by default), so that the server times out first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const IDEMPOTENCY_KEY: &str = "idempotency-key";
const JSON: (&str, &str) = ("content-type", "application/json");
const TEXT: (&str, &str) = ("content-type", "text/plain");
/// Maximum wait for the headers of a watch stream, which may be opened on a paused node.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);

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
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns whether this is an error response with the given `code`.
    #[must_use]
    pub fn has_code(&self, code: &str) -> bool {
        self.json().is_ok_and(|problem| problem["code"] == code)
    }

    /// Returns the value of a header, or `""` if it is missing.
    #[must_use]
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
    authority: Authority,
    timeout: Duration,
    token: Option<String>,
}

impl Client {
    /// Creates a client for the node that listens on `address`.
    ///
    /// # Errors
    /// `address` is not valid in a URL.
    pub fn new(address: SocketAddr) -> Result<Self> {
        Self::with_timeout(address, REQUEST_TIMEOUT)
    }

    /// Creates a client with a custom response timeout, for a node with a non-default request
    /// timeout.
    ///
    /// # Errors
    /// See [`Client::new`].
    pub fn with_timeout(address: SocketAddr, timeout: Duration) -> Result<Self> {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        // The pool retries a request only if an idle connection closed before any bytes were
        // written.
        let pool = legacy::Client::builder(TokioExecutor::new()).build(connector);
        let authority =
            address.to_string().parse().with_context(|| format!("use {address} in a URL"))?;
        Ok(Self { pool, authority, timeout, token: None })
    }

    /// Returns a client of the same node that sends `token` as its bearer token.
    #[must_use]
    pub fn with_token(&self, token: Option<&str>) -> Self {
        Self { token: token.map(str::to_owned), ..self.clone() }
    }

    /// Returns the bearer token that this client sends.
    #[must_use]
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Returns a URL relative to this node. Each of `segments` is percent-encoded into one path
    /// segment.
    #[must_use]
    pub fn url(&self, segments: &[&str]) -> String {
        segments
            .iter()
            .map(|segment| format!("/{}", utf8_percent_encode(segment, NON_ALPHANUMERIC)))
            .collect()
    }

    /// Sends a request without a body.
    ///
    /// # Errors
    /// No complete response was received.
    pub async fn send(&self, method: Method, url: String) -> Result<Reply> {
        self.request(method, &url, &[], "").await
    }

    /// Sends `{method} /{path}`. The path, headers and body are sent verbatim.
    ///
    /// # Errors
    /// No complete response was received.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<Reply> {
        let body = body.into();
        let exchange = async {
            let (parts, body) =
                self.send_streaming(method.clone(), path, headers, body).await?.into_parts();
            let body = body.collect().await?.to_bytes().into();
            Ok(Reply { status: parts.status.as_u16(), headers: parts.headers, body })
        };
        let reply = timeout(self.timeout, exchange)
            .await
            .with_context(|| format!("no response within {:?}", self.timeout));
        reply.flatten().with_context(|| format!("{method} {path} on {}", self.authority))
    }

    fn request_builder(&self, method: Method, path: &str) -> http::request::Builder {
        let url = format!("http://{}/{}", self.authority, path.strip_prefix('/').unwrap_or(path));
        let mut request = Request::builder().method(method).uri(url);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        request
    }

    /// Sends a request and waits for the response headers.
    ///
    /// # Errors
    /// The connection fails. There is no timeout.
    pub async fn send_streaming(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>> {
        let request = self.request_builder(method, path);
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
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
        method: Method,
        path: &str,
        until: impl Future<Output = ()>,
    ) -> Result<()> {
        let socket = tokio::net::TcpStream::connect(self.authority.as_str()).await?;
        let (mut sender, connection) = h2::client::handshake(socket).await?;
        let _stream = sender.send_request(self.request_builder(method, path).body(())?, true)?;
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
        self.request(Method::GET, path, &[], "").await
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
        let path = format!("v1/watch?prefix={}", utf8_percent_encode(prefix, NON_ALPHANUMERIC));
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
        let response =
            timeout(STREAM_TIMEOUT, self.send_streaming(Method::GET, path, headers, Bytes::new()));
        EventStream::new(response.await?.with_context(|| format!("GET {path}"))?)
    }

    /// Appends an age to the age list of `name`.
    pub async fn put_age(&self, name: &str, age: u8) -> Outcome {
        let body = json!({ "name": name, "age": age }).to_string();
        classify_write(self.request(Method::PUT, "age", &[JSON], body).await)
    }

    /// Appends an age to the age list of `name`. Retries with the same idempotency key are applied
    /// only once.
    pub async fn put_age_idempotent(&self, name: &str, age: u8, idempotency_key: &str) -> Outcome {
        let body = json!({ "name": name, "age": age }).to_string();
        classify_write(
            self.request(Method::PUT, "age", &[JSON, (IDEMPOTENCY_KEY, idempotency_key)], body)
                .await,
        )
    }

    /// Returns the age list of `name` in insertion order, using a linearizable read.
    ///
    /// # Errors
    /// The response is not a 200 with a list of `[name, age]` pairs for this name.
    pub async fn get_ages(&self, name: &str) -> Result<Vec<u8>> {
        let reply = self.send(Method::GET, self.url(&["age", name])).await?;
        ensure!(reply.status == 200, "GET /age/{name}: {reply}");
        let pairs: Vec<(String, u8)> =
            serde_json::from_slice(&reply.body).context("parse the list of pairs")?;
        ensure!(
            pairs.iter().all(|(pair_name, _)| pair_name == name),
            "response contains ages for a different name: {pairs:?}"
        );
        Ok(pairs.into_iter().map(|(_, age)| age).collect())
    }

    /// Sets the value of a key. Slashes in the key are not percent-encoded.
    pub async fn put_key(&self, key: &str, value: &str) -> Outcome {
        classify_write(
            self.request(Method::PUT, &self.key_url(key), &[TEXT], value.to_owned()).await,
        )
    }

    /// Sets the value of a key, and panics unless the write is acknowledged.
    pub async fn assert_put(&self, key: &str, value: &str) {
        assert_eq!(self.put_key(key, value).await, Outcome::Acknowledged, "{key}");
    }

    /// Panics unless a linearizable read of `key` returns `value`.
    pub async fn assert_value(&self, key: &str, value: &str) {
        let found = self.get_key(key).await;
        assert!(matches!(&found, Ok(Some(found)) if found == value), "{key}: {found:?}");
    }

    /// Sets the value of a key. Retries with the same idempotency key are applied only once.
    pub async fn put_key_idempotent(
        &self,
        key: &str,
        value: &str,
        idempotency_key: &str,
    ) -> Outcome {
        let headers = [TEXT, (IDEMPOTENCY_KEY, idempotency_key)];
        classify_write(
            self.request(Method::PUT, &self.key_url(key), &headers, value.to_owned()).await,
        )
    }

    /// Deletes a key and returns the outcome.
    pub async fn delete_key(&self, key: &str) -> Outcome {
        classify_write(self.send(Method::DELETE, self.key_url(key)).await)
    }

    /// Sets the value of a key and returns the full response.
    ///
    /// # Errors
    /// No complete response was received.
    pub async fn put_key_reply(&self, key: &str, value: &str) -> Result<Reply> {
        self.request(Method::PUT, &self.key_url(key), &[], value.to_owned()).await
    }

    /// Deletes a key and returns the response status.
    ///
    /// # Errors
    /// No complete response was received.
    pub async fn delete_key_status(&self, key: &str) -> Result<u16> {
        Ok(self.send(Method::DELETE, self.key_url(key)).await?.status)
    }

    /// Returns the value of a key using a linearizable read, or `None` if the key does not exist.
    ///
    /// # Errors
    /// The status is neither 200 nor 404.
    pub async fn get_key(&self, key: &str) -> Result<Option<String>> {
        self.get_value(self.key_url(key)).await
    }

    /// Returns the value of a key from this node's local state (`consistency=local`), or `None` if
    /// the key does not exist.
    ///
    /// # Errors
    /// The status is neither 200 nor 404.
    pub async fn get_key_local(&self, key: &str) -> Result<Option<String>> {
        self.get_value(self.key_url(key) + "?consistency=local").await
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
        let reply = self.request(Method::POST, "v1/compact", &[JSON], body).await?;
        ensure!(reply.status == 200, "POST /v1/compact: {reply}");
        Ok(revision)
    }

    /// Returns the node's applied index and its state hash at that index.
    ///
    /// # Errors
    /// The node does not respond, or does not know the membership yet.
    pub async fn applied_index_and_hash(&self) -> Result<(u64, String)> {
        let status = self.get_json("v1/cluster").await?;
        let name = status["node"].as_str().context("node")?;
        let members = status["members"].as_array().context("members")?;
        let local_member = members
            .iter()
            .find(|member| member["name"] == name)
            .context("the node is not in the member list")?;
        let index = local_member["applied_index"].as_u64().context("applied_index")?;
        Ok((index, local_member["state_hash"].as_str().context("state_hash")?.to_owned()))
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
        let reply = self.get("metrics").await?;
        ensure!(reply.status == 200, "GET /metrics: {}", reply.status);
        Ok(reply.text())
    }

    fn key_url(&self, key: &str) -> String {
        let segments: Vec<&str> = ["v1", "kv"].into_iter().chain(key.split('/')).collect();
        self.url(&segments)
    }
}

/// Classifies the response to a write. Any ambiguous result is `Unknown`.
fn classify_write(response: Result<Reply>) -> Outcome {
    match response {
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

/// Sums a metric over its label sets in the output of [`Client::metrics`]. Returns `None` if no
/// sample parses as a `T`.
#[must_use]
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
        let refused = Client::new(SocketAddr::from(([127, 0, 0, 1], 1))).unwrap();
        assert_eq!(refused.put_key("k", "v").await, Outcome::NotApplied);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let close = async { listener.accept().await.unwrap().0.readable().await.unwrap() };
        let closed = Client::new(address).unwrap();
        assert_eq!(tokio::join!(closed.put_key("k", "v"), close).0, Outcome::Unknown);

        let silent = Client::with_timeout(address, Duration::from_millis(20)).unwrap();
        assert_eq!(silent.put_key("k", "v").await, Outcome::Unknown);
    }

    #[test]
    fn url_encodes_each_segment_once() {
        let client = Client::new(SocketAddr::from(([127, 0, 0, 1], 80))).unwrap();
        assert_eq!(client.url(&["age", "a/b %'\t"]), "/age/a%2Fb%20%25%27%09");
        assert_eq!(client.key_url("a/b c"), "/v1/kv/a/b%20c");
    }
}
