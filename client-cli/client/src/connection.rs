//! A pool of keep-alive connections to one endpoint. Each connection carries one request at a time,
//! and errors report whether the request may have been sent.

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hearthdb_api::headers::HEARTH_CLUSTER_ID;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use crate::endpoint::Endpoint;
use crate::liveness::Liveness;
use crate::options::Options;
use crate::plaintext::{detect_tls, is_tls_expected};
use crate::tls;

/// The `User-Agent` of every request.
pub(crate) const AGENT: &str = concat!("hearth/", env!("CARGO_PKG_VERSION"));
/// Maximum size of the response to the request that verifies the cluster ID.
const PROBE_BYTES_MAX: usize = 4096;

/// Request bodies are held in memory, because writes are small and bounded.
type Body = Full<Bytes>;

/// The idle connections to one endpoint.
///
/// Invariant: a connection is in `idle` only after the response to its last request has been read
/// completely.
pub(crate) struct ConnectionPool {
    pub(crate) endpoint: Endpoint,
    /// TLS connector, or `None` for a plaintext endpoint.
    pub(crate) connector: Option<TlsConnector>,
    pub(crate) liveness: Liveness,
    /// The cluster ID that each new connection must report. Set by member discovery.
    cluster_id: Mutex<Option<HeaderValue>>,
    /// Idle connections, most recently used last. The mutex is never held across an await.
    idle: Mutex<Vec<SendRequest<Body>>>,
}

/// A complete HTTP response.
pub struct HttpResponse {
    /// The endpoint that sent the response.
    pub endpoint: Endpoint,
    /// The HTTP status, which may be an error.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    /// The complete body.
    pub body: Bytes,
}

/// Omits the headers and the body, which may contain secrets.
impl fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpResponse")
            .field("endpoint", &self.endpoint)
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

/// The response to a streaming request.
pub(crate) enum StreamResponse {
    /// Status 200: the headers and the streaming body.
    Stream(HeaderMap, StreamingBody),
    /// Any other status, with the complete body.
    Complete(HttpResponse),
}

/// A response body of unbounded length. Dropping it closes the connection.
pub(crate) struct StreamingBody {
    body: Incoming,
    /// Keeps the connection open for as long as the body exists.
    _connection: SendRequest<Body>,
}

/// A failure to get a response, with a description of the cause.
pub(crate) enum TransportError {
    /// No part of the request was sent, so it is safe to send elsewhere.
    NotSent(String),
    /// At least part of the request may have reached the server.
    MaybeSent(String),
    /// The endpoint's response exceeds the size limit.
    ResponseTooLarge(Endpoint, String),
}

impl TransportError {
    pub(crate) fn into_reason(self) -> String {
        let (Self::NotSent(reason) | Self::MaybeSent(reason) | Self::ResponseTooLarge(_, reason)) =
            self;
        reason
    }
}

impl ConnectionPool {
    pub(crate) fn new(endpoint: Endpoint, connector: Option<TlsConnector>) -> Self {
        Self {
            endpoint,
            connector,
            liveness: Liveness::default(),
            cluster_id: Mutex::new(None),
            idle: Mutex::new(Vec::new()),
        }
    }

    /// Returns the cluster ID that each new connection must report, if any.
    pub(crate) fn cluster_id(&self) -> Option<HeaderValue> {
        let cluster_id = self.cluster_id.lock();
        cluster_id.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Requires each new connection to report this cluster ID. `None` ends the verification.
    pub(crate) fn require_cluster(&self, id: Option<&HeaderValue>) {
        let cluster_id = self.cluster_id.lock();
        *cluster_id.unwrap_or_else(PoisonError::into_inner) = id.cloned();
    }

    /// Sends `request` on an idle or new connection and reads the complete response before
    /// `deadline`.
    pub(crate) async fn exchange(
        &self,
        request: Request<Body>,
        deadline: Instant,
        options: &Options,
    ) -> Result<HttpResponse, TransportError> {
        let (connection, response) = self.send(request, deadline, options).await?;
        self.read_response(connection, response, deadline, options).await
    }

    /// Sends `request` and streams the body if the status is 200. Any other response is read
    /// completely. `deadline` applies to the headers, and to the body of a non-200 response.
    pub(crate) async fn open_stream(
        &self,
        request: Request<Body>,
        deadline: Instant,
        options: &Options,
    ) -> Result<StreamResponse, TransportError> {
        let (connection, response) = self.send(request, deadline, options).await?;
        if response.status() != StatusCode::OK {
            return self
                .read_response(connection, response, deadline, options)
                .await
                .map(StreamResponse::Complete);
        }
        let (parts, body) = response.into_parts();
        Ok(StreamResponse::Stream(parts.headers, StreamingBody { body, _connection: connection }))
    }

    /// Sends `request` and waits for the response headers.
    async fn send(
        &self,
        mut request: Request<Body>,
        deadline: Instant,
        options: &Options,
    ) -> Result<(SendRequest<Body>, Response<Incoming>), TransportError> {
        loop {
            let reused = self.take_idle(deadline).await;
            let is_new_connection = reused.is_none();
            let mut connection = match reused {
                Some(connection) => connection,
                None => self.connect(deadline, options).await.map_err(TransportError::NotSent)?,
            };
            match timeout_at(deadline, connection.try_send_request(request)).await {
                Err(_) => {
                    return Err(TransportError::MaybeSent("the request timed out".to_owned()));
                }
                Ok(Ok(response)) => {
                    self.liveness.record_response();
                    return Ok((connection, response));
                }
                Ok(Err(mut send_error)) => match send_error.take_message() {
                    // hyper returns the request only if none of it was written. The server may have
                    // closed an idle connection, so retry on the next one. The loop terminates
                    // because each iteration consumes one idle connection.
                    Some(unsent) if !is_new_connection => {
                        request = unsent;
                        continue;
                    }
                    unsent => {
                        let (error, endpoint) = (send_error.error(), &self.endpoint);
                        return Err(
                            match tls_rejection(error, endpoint).filter(|_| is_new_connection) {
                                Some(reason) => TransportError::NotSent(reason),
                                None if unsent.is_some() => {
                                    TransportError::NotSent(describe_error(error))
                                }
                                None => TransportError::MaybeSent(describe_error(error)),
                            },
                        );
                    }
                },
            }
        }
    }

    /// Reads the response body and returns the connection to the pool.
    async fn read_response(
        &self,
        connection: SendRequest<Body>,
        response: Response<Incoming>,
        deadline: Instant,
        options: &Options,
    ) -> Result<HttpResponse, TransportError> {
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, options.response_bytes_max);
        let body = match timeout_at(deadline, body.collect()).await {
            Err(_) => {
                return Err(TransportError::MaybeSent(
                    "reading the response body timed out".to_owned(),
                ));
            }
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                let reason = format!(
                    "the response exceeds the limit of {} bytes",
                    options.response_bytes_max
                );
                return Err(TransportError::ResponseTooLarge(self.endpoint.clone(), reason));
            }
            Ok(Err(error)) => {
                return Err(TransportError::MaybeSent(format!(
                    "reading the response failed: {error}"
                )));
            }
            Ok(Ok(body)) => body.to_bytes(),
        };
        self.release(connection, options.idle_connections_max);
        Ok(HttpResponse {
            endpoint: self.endpoint.clone(),
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }

    /// Takes an idle connection that is still open from the pool.
    async fn take_idle(&self, deadline: Instant) -> Option<SendRequest<Body>> {
        loop {
            let mut connection = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop()?;
            if let Ok(Ok(())) = timeout_at(deadline, connection.ready()).await {
                return Some(connection);
            }
        }
    }

    /// Opens a new connection. Name resolution, the TLS handshake and the verification of the
    /// cluster ID count towards the connect timeout.
    pub(crate) async fn connect(
        &self,
        deadline: Instant,
        options: &Options,
    ) -> Result<SendRequest<Body>, String> {
        let connect_timeout =
            options.connect_timeout.min(deadline.saturating_duration_since(Instant::now()));
        let connecting = async {
            let stream = TcpStream::connect((self.endpoint.host(), self.endpoint.port()))
                .await
                .map_err(|error| describe_io_error(&error))?;
            stream.set_nodelay(true).map_err(|error| describe_io_error(&error))?;
            let mut connection = match &self.connector {
                Some(connector) => {
                    start_http(tls::connect_tls(connector, &self.endpoint, stream).await?).await?
                }
                None => start_http(detect_tls(stream)).await?,
            };
            if let Some(cluster_id) = self.cluster_id() {
                self.verify_cluster(&mut connection, &cluster_id).await?;
            }
            Ok(connection)
        };
        match timeout(connect_timeout, connecting).await {
            Ok(connected) => connected,
            Err(_) => Err(format!("connect timed out after {}", format_duration(connect_timeout))),
        }
    }

    /// Fails unless `connection` leads to a node of the cluster with this ID.
    async fn verify_cluster(
        &self,
        connection: &mut SendRequest<Body>,
        cluster_id: &HeaderValue,
    ) -> Result<(), String> {
        let describe = |error| describe_error(&error);
        let request = self.anonymous_get("/livez")?;
        let response = connection.send_request(request).await.map_err(describe)?;
        let is_member = response.headers().get(HEARTH_CLUSTER_ID) == Some(cluster_id);
        if !is_member || !response.status().is_success() {
            return Err("the server is not a running node of this cluster".to_owned());
        }
        let body = Limited::new(response.into_body(), PROBE_BYTES_MAX);
        body.collect().await.map_err(|error| error.to_string())?;
        connection.ready().await.map_err(describe)
    }

    /// Builds a `GET` request without a token.
    pub(crate) fn anonymous_get(&self, path: &'static str) -> Result<Request<Body>, String> {
        Request::get(path)
            .header(HOST, self.endpoint.authority())
            .header(USER_AGENT, AGENT)
            .body(Body::default())
            .map_err(|error| error.to_string())
    }

    /// Returns a connection to the pool, unless the pool is full.
    fn release(&self, connection: SendRequest<Body>, idle_max: usize) {
        if connection.is_closed() {
            return;
        }
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < idle_max {
            idle.push(connection);
        }
    }
}

/// Starts HTTP/1.1 on a new connection.
async fn start_http<S>(stream: S) -> Result<SendRequest<Body>, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (sender, connection) =
        handshake(TokioIo::new(stream)).await.map_err(|error| describe_error(&error))?;
    // The task ends when the server closes the connection or the sender is dropped.
    tokio::spawn(connection);
    Ok(sender)
}

impl StreamingBody {
    /// Returns the next chunk, or `None` at the end of the body. Fails if the connection breaks or
    /// no data arrives within `idle_timeout`. Cancel safe.
    pub(crate) async fn next_chunk(
        &mut self,
        idle_timeout: Duration,
    ) -> Result<Option<Bytes>, String> {
        loop {
            let frame = match timeout(idle_timeout, self.body.frame()).await {
                Err(_) => {
                    return Err(format!("no data received for {}", format_duration(idle_timeout)));
                }
                Ok(None) => return Ok(None),
                Ok(Some(Err(error))) => return Err(describe_error(&error)),
                Ok(Some(Ok(frame))) => frame,
            };
            // Anything else is a trailer.
            if let Ok(bytes) = frame.into_data() {
                return Ok(Some(bytes));
            }
        }
    }
}

impl HttpResponse {
    /// Returns a header value, or an empty string if it is missing or not ASCII.
    pub fn header(&self, name: &HeaderName) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns the media type of the body, or an empty string.
    pub(crate) fn content_type(&self) -> &str {
        self.header(&CONTENT_TYPE)
    }
}

/// Describes a connection error, preferring the underlying I/O error to hyper's message.
fn describe_error(error: &hyper::Error) -> String {
    if error.is_incomplete_message() {
        return "the connection closed before a response arrived".to_owned();
    }
    find_io_error(error).map_or_else(|| error.to_string(), describe_io_error)
}

/// Describes a TLS-related rejection of a new connection, which means that no request was
/// processed. Returns `None` for other errors.
fn tls_rejection(error: &hyper::Error, endpoint: &Endpoint) -> Option<String> {
    let error = find_io_error(error)?;
    if is_tls_expected(error) {
        return Some(format!("the endpoint requires TLS: use https://{}", endpoint.authority()));
    }
    tls::client_auth_failure(error)
}

/// Returns the first I/O error in the source chain.
fn find_io_error(error: &hyper::Error) -> Option<&std::io::Error> {
    let mut source = std::error::Error::source(error);
    while let Some(inner) = source {
        if let Some(error) = inner.downcast_ref() {
            return Some(error);
        }
        source = inner.source();
    }
    None
}

/// Describes an I/O error briefly: `connection refused` rather than
/// `Connection refused (os error 111)`.
pub fn describe_io_error(error: &std::io::Error) -> String {
    match error.raw_os_error() {
        Some(_) => error.kind().to_string(),
        None if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            "the connection closed".to_owned()
        }
        None => error.to_string(),
    }
}

/// Formats a duration in whole units: `1 s`, `250 ms`.
fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    if ms >= 1000 && ms.is_multiple_of(1000) {
        format!("{} s", ms / 1000)
    } else {
        format!("{ms} ms")
    }
}
