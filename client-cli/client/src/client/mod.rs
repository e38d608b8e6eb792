//! The HTTP client: endpoint selection, timeouts, retries and failover.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use hearthdb_api::headers::{
    HEARTH_BUSY, HEARTH_IDEMPOTENT_REPLAY, HEARTH_QUEUE, IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_AGE,
    IF_FENCE,
};
use http_body_util::Full;
use hyper::header::{
    AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderName, HeaderValue, USER_AGENT,
};
use hyper::{HeaderMap, Method, Request, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};
use tokio_rustls::TlsConnector;

use crate::attempts::FailedAttempts;
use crate::connection::{AGENT, ConnectionPool, HttpResponse, StreamResponse, TransportError};
use crate::discovery::Discovery;
use crate::endpoint::Endpoint;
use crate::endpoint_set::EndpointSet;
use crate::error::{EndpointFailure, Error, Outcome, Problem};
use crate::fence::Fence;
use crate::idempotency::{IdempotencyKey, WriteResult};
use crate::indexes::UnicodeIndexes;
use crate::liveness::{ProbedBody, SILENT};
use crate::options::Options;
use crate::retry::queues::RetryQueues;
use crate::retry::{EndpointBackoff, FailureKind, RequestKind, RetryDecision};
use crate::store::catalog::CatalogCache;

/// Maximum time for which a write is retried after an attempt with an unknown outcome. This is half
/// of the cluster's default retention time for idempotency keys.
pub(crate) const RETRY_WINDOW: Duration = Duration::from_secs(5 * 60);
/// A request that cannot be repeated is sent only to a node that has responded this recently.
const RESPONSE_AGE_MAX: Duration = Duration::from_millis(100);

/// An HTTP client for a cluster. Cheap to clone; clones share their connections.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use hearth_client::{Client, Options};
///
/// let endpoints = vec!["127.0.0.1:8080".parse()?, "127.0.0.1:8081".parse()?];
/// let options = Options { request_timeout: Duration::from_secs(3), ..Options::default() };
/// let client = Client::new(endpoints, options)?;
/// for member in client.cluster().await?.members {
///     println!("{}", member.name);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// Sent with every write of keys or ages.
    pub(crate) fences: Vec<Fence>,
    pub(crate) retry_queues: Arc<RetryQueues>,
    pub(crate) catalog: Arc<CatalogCache>,
    pub(crate) unicode_indexes: Arc<UnicodeIndexes>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &Vec::from_iter(self.endpoints()))
            .field("options", &self.shared.options)
            .field("fences", &self.fences)
            .finish_non_exhaustive()
    }
}

struct Shared {
    endpoints: Arc<EndpointSet>,
    discovery: Discovery,
    /// The `Authorization` header value, marked sensitive.
    authorization: Option<HeaderValue>,
    /// TLS connector shared by all `https://` endpoints. Created for the first one.
    connector: OnceLock<TlsConnector>,
    options: Options,
}

/// A request that is not yet bound to an endpoint.
#[doc(hidden)]
pub struct Call {
    /// Determines the retry policy.
    pub kind: RequestKind,
    /// The HTTP method.
    pub method: Method,
    /// Percent-encoded path and query, sent verbatim.
    pub path: String,
    /// Headers sent in addition to the default ones.
    pub headers: HeaderMap,
    /// Idempotency key. Sent with the request and included in errors.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The request body.
    pub body: Bytes,
}

/// Omits the path, the headers and the body, which may contain secrets.
impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call")
            .field("kind", &self.kind)
            .field("method", &self.method)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client for the cluster at `endpoints`. Connects on first use.
    ///
    /// Returns [`Error::Usage`] if `endpoints` is empty, if the credentials are malformed or would be
    /// [exposed](Endpoint), or if the discovery interval is zero. Returns [`Error::Tls`] if an
    /// endpoint uses TLS and a file in [`Options::tls`] cannot be loaded.
    pub fn new(endpoints: Vec<Endpoint>, options: Options) -> Result<Self, Error> {
        if endpoints.is_empty() {
            return Err(Error::Usage("at least one endpoint is required".to_owned()));
        }
        if options.discovery_interval == Some(Duration::ZERO) {
            let message = "the discovery interval must not be zero: use None to disable discovery";
            return Err(Error::Usage(message.to_owned()));
        }
        let mut shared = Shared {
            endpoints: Arc::new(EndpointSet::new(Arc::new([]))),
            discovery: Discovery::default(),
            authorization: options.authorization()?,
            connector: OnceLock::new(),
            options,
        };
        let connections = endpoints.into_iter().map(|endpoint| shared.new_pool(endpoint));
        shared.endpoints = Arc::new(EndpointSet::new(connections.collect::<Result<_, _>>()?));
        Ok(Self {
            shared: Arc::new(shared),
            fences: Vec::new(),
            retry_queues: Arc::default(),
            catalog: Arc::default(),
            unicode_indexes: Arc::default(),
        })
    }

    /// Returns a client whose writes of keys and ages, including transactions and batches, fail
    /// with `lock_lost` unless the lock in `fence` is still held. It shares this client's
    /// connections and keeps its fences.
    #[must_use]
    pub fn fenced(&self, fence: Fence) -> Self {
        let mut client = self.clone();
        client.fences.push(fence);
        client
    }

    /// Adds this client's fences to a write of keys or ages.
    pub(crate) fn with_fences(&self, call: Call) -> Result<Call, Error> {
        self.fences.iter().try_fold(call, |call, fence| call.header(IF_FENCE, fence.as_str()))
    }

    /// Returns the configured endpoints in the order given.
    pub fn endpoints(&self) -> impl ExactSizeIterator<Item = &Endpoint> + Clone {
        let pools = self.endpoint_set().configured().iter();
        pools.map(|connections| &connections.endpoint)
    }

    /// Returns the endpoints that a call may use now: the configured ones, then the discovered
    /// ones. See [`Options::discovery_interval`].
    pub fn known_endpoints(&self) -> Vec<Endpoint> {
        let (pools, _) = self.endpoint_set().current();
        pools.iter().map(|pool| pool.endpoint.clone()).collect()
    }

    /// Returns the options that the client was created with.
    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(crate) fn endpoint_set(&self) -> &Arc<EndpointSet> {
        &self.shared.endpoints
    }

    /// Sends the call to each endpoint in turn, retrying until it succeeds, a retry would be
    /// unsafe, or the request timeout expires.
    #[doc(hidden)]
    pub async fn call(&self, call: Call) -> Result<HttpResponse, Error> {
        self.call_until(call, Instant::now() + self.options().request_timeout).await
    }

    /// Like `call`, but with an explicit deadline.
    pub(crate) async fn call_until(
        &self,
        mut call: Call,
        deadline: Instant,
    ) -> Result<HttpResponse, Error> {
        let (shared, key) = (&*self.shared, call.idempotency_key.clone());
        let key = key.as_ref();
        let started = Instant::now();
        let mut retry_until = deadline - call.kind.reserved_time(deadline - started);
        let (pools, preferred_index) = shared.endpoints.current();
        let mut backoff = EndpointBackoff::new(pools.len(), preferred_index, started);
        let mut attempts = FailedAttempts::default();
        while let Some((index, attempt_at)) = backoff.next_endpoint() {
            let Some(connections) = pools.get(index) else {
                break;
            };
            let all_unreachable = backoff.all_tried() && !attempts.is_retry_worthwhile();
            if attempt_at >= retry_until
                || all_unreachable && attempt_at >= started + shared.options.unreachable_timeout
            {
                break;
            }
            sleep_until(attempt_at).await;
            if key.is_some() && attempts.is_outcome_unknown() {
                // Rounded up.
                call.headers.insert(
                    IDEMPOTENCY_KEY_AGE,
                    HeaderValue::from(started.elapsed().as_secs() + 1),
                );
            }
            if call.kind == RequestKind::Program && pools.len() > 1 {
                let may_queue = if backoff.all_tried() { "true" } else { "false" };
                call.headers.insert(HEARTH_QUEUE, HeaderValue::from_static(may_queue));
            }
            let sent_at = Instant::now();
            let attempt_deadline = call.kind.deadline_for_attempt(sent_at, deadline, pools.len());
            let failure = match self.attempt(connections, &call, attempt_deadline).await {
                Ok(response) => {
                    shared.endpoints.prefer(&connections.endpoint);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            if !matches!(&failure, AttemptError::Rejected(it) if it.outcome == Outcome::NotApplied)
            {
                shared.endpoints.avoid(&connections.endpoint);
            }
            let decision = failure.retry_decision(call.kind);
            failure.record(&mut attempts, &connections.endpoint, &call)?;
            let now = Instant::now();
            retry_until = retry_until.min(call.kind.latest_retry_time(deadline, now - sent_at));
            match decision {
                RetryDecision::Stop => break,
                RetryDecision::Failover => backoff.exclude(index),
                RetryDecision::Retry(after) => {
                    backoff.schedule_retry(index, now, after, rand::random())
                }
            }
            if attempts.is_outcome_unknown() {
                // Measured from the first unknown outcome, because idempotency keys expire on the
                // cluster.
                retry_until = retry_until.min(now + RETRY_WINDOW);
            }
        }
        Err(attempts.into_error(key))
    }

    /// Reads `path` and decodes the response.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        path: impl Into<String>,
    ) -> Result<T, Error> {
        self.call(Call::get(RequestKind::Read, path)).await?.json()
    }

    /// Sends a write of keys or ages with this client's fences, and decodes the response.
    pub(crate) async fn write<T: DeserializeOwned>(
        &self,
        call: Call,
    ) -> Result<WriteResult<T>, Error> {
        let response = self.call(self.with_fences(call)?).await?;
        Ok(WriteResult {
            body: response.json()?,
            replayed: response.header(&HEARTH_IDEMPOTENT_REPLAY) == "true",
            is_cluster_busy: response.header(&HEARTH_BUSY) == "true",
        })
    }

    /// Sends a write without a body, using a random idempotency key that is not exposed in errors.
    pub(crate) async fn write_idempotent(
        &self,
        method: Method,
        path: String,
    ) -> Result<HttpResponse, Error> {
        let call = Call::write(method, path, Some(&IdempotencyKey::random()));
        self.call(call).await.map_err(|error| match error {
            Error::OutcomeUnknown { endpoint, reason, .. } => {
                Error::OutcomeUnknown { endpoint, reason, idempotency_key: None }
            }
            other => other,
        })
    }

    /// Sends the call to `endpoint` only, which need not be one of the client's endpoints. Returns
    /// the response whatever its status.
    #[doc(hidden)]
    pub async fn send_to(&self, endpoint: &Endpoint, call: &Call) -> Result<HttpResponse, Error> {
        let shared = &*self.shared;
        let deadline = Instant::now() + shared.options.request_timeout;
        let connections = self.pool_for(endpoint)?;
        let request = self.build_request(endpoint, call)?;
        connections.exchange(request, deadline, &shared.options).await.map_err(|failed| {
            let reason = failed.into_reason();
            Error::Unreachable {
                tried: vec![EndpointFailure { endpoint: endpoint.clone(), reason }],
            }
        })
    }

    /// Sends the call to one endpoint once and returns a streaming response. `deadline` applies
    /// only to the response headers.
    pub(crate) async fn open_stream(
        &self,
        connections: &Arc<ConnectionPool>,
        call: &Call,
        deadline: Instant,
    ) -> Result<(HeaderMap, ProbedBody), AttemptError> {
        let request =
            self.build_request(&connections.endpoint, call).map_err(AttemptError::Fatal)?;
        let opening = connections.open_stream(request, deadline, &self.shared.options);
        match self.with_liveness_probe(connections, call.kind, opening).await? {
            StreamResponse::Stream(headers, body) => {
                self.shared.observe(StatusCode::OK, &headers);
                Ok((headers, ProbedBody::new(body, self.clone(), Arc::clone(connections))))
            }
            StreamResponse::Complete(response) => {
                Err(AttemptError::from_response(response, call.kind))
            }
        }
    }

    /// Returns the connection pool for `endpoint`, or a new pool if it is not one of the client's
    /// endpoints.
    fn pool_for(&self, endpoint: &Endpoint) -> Result<Arc<ConnectionPool>, Error> {
        let existing = self
            .endpoint_set()
            .configured()
            .iter()
            .find(|connections| connections.endpoint == *endpoint);
        existing.map_or_else(
            || self.shared.new_pool(endpoint.clone()),
            |existing| Ok(Arc::clone(existing)),
        )
    }

    /// Serializes the request for `endpoint`, for callers that write to the connection themselves.
    #[doc(hidden)]
    pub fn encode_request(&self, endpoint: &Endpoint, call: &Call) -> Result<Vec<u8>, Error> {
        let request = self.build_request(endpoint, call)?;
        let mut bytes = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri()).into_bytes();
        for (name, value) in request.headers() {
            bytes.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
        bytes.extend_from_slice(b"\r\n");
        bytes.extend_from_slice(&call.body);
        Ok(bytes)
    }

    /// Returns the TLS connector for `endpoint`, or `None` if the endpoint does not use TLS.
    #[doc(hidden)]
    pub fn connector(&self, endpoint: &Endpoint) -> Result<Option<TlsConnector>, Error> {
        endpoint.is_tls().then(|| self.shared.connector().cloned()).transpose()
    }

    /// Sends the call to one endpoint, without retrying.
    async fn attempt(
        &self,
        connections: &Arc<ConnectionPool>,
        call: &Call,
        deadline: Instant,
    ) -> Result<HttpResponse, AttemptError> {
        let request =
            self.build_request(&connections.endpoint, call).map_err(AttemptError::Fatal)?;
        let endpoints = self.endpoint_set().current().0.len();
        if !call.kind.may_abandon_attempt()
            && endpoints > 1
            && !connections.liveness.has_responded_within(RESPONSE_AGE_MAX)
        {
            // The kernel of a frozen node would accept the request, and its outcome would be unknown.
            let kind = RequestKind::Read;
            let deadline = kind.deadline_for_attempt(Instant::now(), deadline, endpoints);
            let probe =
                self.with_liveness_probe(connections, kind, self.probe(connections, deadline));
            probe.await.map_err(|error| AttemptError::NotSent(error.into_reason()))?;
        }
        let exchange = connections.exchange(request, deadline, &self.shared.options);
        let response = self.with_liveness_probe(connections, call.kind, exchange).await?;
        self.shared.observe(response.status, &response.headers);
        if response.status.is_success() {
            Ok(response)
        } else {
            Err(AttemptError::from_response(response, call.kind))
        }
    }

    /// Awaits a request, and gives up early if the node is silent and the request can be repeated.
    async fn with_liveness_probe<T>(
        &self,
        connections: &Arc<ConnectionPool>,
        kind: RequestKind,
        request: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        // Boxed to keep the enclosing futures small.
        let mut request = Box::pin(request);
        tokio::select! {
            biased;
            result = &mut request => return result,
            () = Box::pin(self.wait_until_silent(connections, 1)) => {}
        }
        if kind.may_abandon_attempt() {
            return Err(TransportError::MaybeSent(SILENT.to_owned()));
        }
        request.await
    }

    /// Builds the HTTP request for `endpoint`.
    fn build_request(
        &self,
        endpoint: &Endpoint,
        call: &Call,
    ) -> Result<Request<Full<Bytes>>, Error> {
        let mut builder = Request::builder()
            .method(call.method.clone())
            .uri(&call.path)
            .header(HOST, endpoint.authority())
            .header(USER_AGENT, AGENT);
        if let Some(authorization) = &self.shared.authorization {
            builder = builder.header(AUTHORIZATION, authorization);
        }
        if let Some(traceparent) = &self.shared.options.traceparent {
            builder = builder.header("traceparent", traceparent);
        }
        if let Some(key) = &call.idempotency_key {
            builder = builder.header(IDEMPOTENCY_KEY, key.as_str());
        }
        // hyper omits `Content-Length` for an empty body, and some proxies then wait for a body.
        if call.method == Method::PUT || call.method == Method::POST {
            builder = builder.header(CONTENT_LENGTH, call.body.len());
        }
        for (name, value) in &call.headers {
            builder = builder.header(name, value);
        }
        builder
            .body(Full::new(call.body.clone()))
            .map_err(|error| Error::Usage(format!("cannot build the request: {error}")))
    }
}

impl Shared {
    /// Passes a response on to member discovery.
    fn observe(&self, status: StatusCode, headers: &HeaderMap) {
        self.discovery.observe(status, headers, &self.endpoints, &self.options);
    }

    /// Creates a connection pool for `endpoint` without connecting. Returns [`Error::Tls`] if a
    /// TLS file cannot be loaded.
    fn new_pool(&self, endpoint: Endpoint) -> Result<Arc<ConnectionPool>, Error> {
        let endpoint = self.options.secure(endpoint)?;
        let connector = if endpoint.is_tls() { Some(self.connector()?.clone()) } else { None };
        Ok(Arc::new(ConnectionPool::new(endpoint, connector)))
    }

    fn connector(&self) -> Result<&TlsConnector, Error> {
        if let Some(connector) = self.connector.get() {
            return Ok(connector);
        }
        let created = self.options.tls.connector()?;
        Ok(self.connector.get_or_init(|| created))
    }
}

/// The failure of one attempt on one endpoint.
pub(crate) enum AttemptError {
    /// No part of the request was sent. Contains the reason.
    NotSent(String),
    /// The request was sent, but its outcome is unknown.
    ResponseLost(String),
    /// The node rejected the request.
    Rejected(Box<Problem>),
    /// A non-retryable error: the response did not come from a Hearth node, or the request is
    /// invalid.
    Fatal(Error),
}

impl AttemptError {
    /// Adds this failure of `call` to `attempts`. Returns the call's error if the failure is final.
    pub(crate) fn record(
        self,
        attempts: &mut FailedAttempts,
        endpoint: &Endpoint,
        call: &Call,
    ) -> Result<(), Error> {
        let is_final = self.retry_decision(call.kind) == RetryDecision::Stop;
        match self {
            Self::Fatal(error) => return Err(error),
            Self::Rejected(problem) if is_final => {
                return Err(attempts.rejection_error(problem, call.idempotency_key.as_ref()));
            }
            Self::Rejected(problem) => attempts.record_rejection(endpoint, problem),
            Self::NotSent(reason) => attempts.record_unresponsive(endpoint, reason),
            Self::ResponseLost(reason) => {
                attempts.record_lost_response(endpoint, reason, call.kind.is_write())
            }
        }
        Ok(())
    }

    /// Classifies an unsuccessful response.
    fn from_response(response: HttpResponse, kind: RequestKind) -> Self {
        let status = response.status.as_u16();
        match Problem::parse(status, &response.headers, &response.body) {
            Some(mut problem) => {
                if !kind.is_write() {
                    // A read has nothing to apply, whatever the server reports.
                    problem.outcome = Outcome::NotApplied;
                }
                Self::Rejected(Box::new(problem))
            }
            None if response.is_from_etcd_port() => {
                Self::Rejected(Box::new(response.etcd_port_problem()))
            }
            // The response came from a proxy, which may have forwarded the request before failing.
            None if status >= 500 => {
                Self::ResponseLost(format!("received status {status} without error details"))
            }
            None => {
                let detail = response.short_text().map_or_default(|line| format!(": {line}"));
                Self::Fatal(response.protocol_error(format!("status {status}{detail}")))
            }
        }
    }

    /// Returns the retry decision for this failure.
    pub(crate) fn retry_decision(&self, kind: RequestKind) -> RetryDecision {
        match self {
            Self::NotSent(_) => kind.retry_decision(&FailureKind::NotSent),
            Self::ResponseLost(_) => kind.retry_decision(&FailureKind::ResponseLost),
            Self::Rejected(problem) => kind.retry_decision(&FailureKind::Rejected(problem)),
            Self::Fatal(_) => RetryDecision::Stop,
        }
    }
}

impl From<TransportError> for AttemptError {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::NotSent(reason) => Self::NotSent(reason),
            TransportError::MaybeSent(reason) => Self::ResponseLost(reason),
            TransportError::ResponseTooLarge(endpoint, reason) => {
                Self::Fatal(Error::protocol(endpoint, reason))
            }
        }
    }
}

impl Call {
    /// Creates a read-only request.
    pub fn get(kind: RequestKind, path: impl Into<String>) -> Self {
        Self {
            kind,
            method: Method::GET,
            path: path.into(),
            headers: HeaderMap::new(),
            idempotency_key: None,
            body: Bytes::new(),
        }
    }

    /// Creates a write request with an empty body.
    pub fn write(
        method: Method,
        path: impl Into<String>,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Self {
        let kind = if idempotency_key.is_some() {
            RequestKind::IdempotentWrite
        } else {
            RequestKind::Write
        };
        Self { method, idempotency_key: idempotency_key.cloned(), ..Self::get(kind, path) }
    }

    /// Adds a header. Returns [`Error::Usage`] if `value` is not a valid header value.
    pub fn header(mut self, name: HeaderName, value: &str) -> Result<Self, Error> {
        let header_value = HeaderValue::from_str(value)
            .map_err(|_| Error::Usage(format!("{name}: {value:?} is not a valid header value")))?;
        self.headers.append(name, header_value);
        Ok(self)
    }

    /// Sets the body to `body`, encoded as JSON.
    pub fn json(mut self, body: &impl Serialize) -> Result<Self, Error> {
        let bytes = serde_json::to_vec(body)
            .map_err(|error| Error::Usage(format!("cannot encode the request as JSON: {error}")))?;
        self.body = bytes.into();
        self.header(CONTENT_TYPE, "application/json")
    }
}

impl HttpResponse {
    /// Decodes the body as JSON. Returns [`Error::Protocol`] if decoding fails.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| Error::Protocol {
            endpoint: self.endpoint.clone(),
            reason: format!("invalid response body: {error}"),
            source: Some(error.into()),
        })
    }

    /// Returns the body if it is one short line of plain text. A server on the wrong port, such as
    /// the peer port, may respond with such a hint.
    fn short_text(&self) -> Option<&str> {
        const BYTES_MAX: usize = 200;
        let text = std::str::from_utf8(&self.body).ok()?.trim_end();
        let is_text = self.content_type().starts_with("text/plain");
        (is_text && !text.is_empty() && text.len() <= BYTES_MAX && !text.contains(char::is_control))
            .then_some(text)
    }

    /// Returns whether this is the 404 of a node's etcd listener, or of etcd on its default port.
    fn is_from_etcd_port(&self) -> bool {
        const ETCD_PORT: u16 = 2379;
        self.status == 404
            && (self.endpoint.port() == ETCD_PORT
                || String::from_utf8_lossy(&self.body).contains("serves the etcd v3 API"))
    }

    /// Builds the rejection for a request that was sent to an etcd port.
    pub(crate) fn etcd_port_problem(&self) -> Problem {
        let detail = format!(
            "{} serves the etcd API. Use the HTTP port of a Hearth node (8080 by default), or use \
             etcdctl",
            self.endpoint
        );
        Problem { title: "Wrong port".to_owned(), detail, ..Problem::new(404, "") }
    }

    /// Builds an [`Error::Protocol`] for this response.
    pub fn protocol_error(&self, reason: String) -> Error {
        Error::protocol(self.endpoint.clone(), reason)
    }
}

#[cfg(test)]
mod tests;
