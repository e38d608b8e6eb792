//! A mock HTTP server for unit tests that sends scripted replies and records requests. Liveness
//! probes are neither scripted nor recorded.

#![allow(clippy::unwrap_used, reason = "tests report failure by panicking")]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use hyper::StatusCode;
use rustls::ServerConfig;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use xxhash_rust::xxh3::xxh3_128;

use crate::client::Client;
use crate::endpoint::Endpoint;
use crate::options::Options;

/// A scripted reply to one request.
#[derive(Clone)]
pub enum Reply {
    /// A complete response: status, extra header lines and body.
    Response(u16, Vec<String>, Vec<u8>),
    /// Status 200 with a body of unknown length, sent in chunks. The connection then closes or
    /// stays open and idle.
    Stream(Vec<String>, StreamEnd),
    /// Closes the connection after reading the request.
    Close,
    /// Never responds.
    Hang,
}

impl Reply {
    /// Adds a header line to a complete response.
    #[must_use]
    pub fn with_header(mut self, line: &str) -> Self {
        if let Self::Response(_, headers, _) = &mut self {
            headers.push(line.to_owned());
        }
        self
    }
}

/// Behaviour of a stream after its last chunk.
#[derive(Clone, Copy)]
pub enum StreamEnd {
    /// Closes the connection.
    Close,
    /// Keeps the connection open and idle.
    Hang,
}

/// A request received by the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedRequest {
    /// Zero-based index of the connection on which the request arrived.
    pub connection: usize,
    /// Method and path, such as `GET /path`.
    pub line: String,
    /// Header lines, with lowercase names.
    pub headers: Vec<String>,
    /// The request body.
    pub body: Vec<u8>,
}

impl RecordedRequest {
    /// Asserts that the request has this header line.
    #[track_caller]
    pub fn assert_header(&self, line: &str) {
        assert!(self.headers.iter().any(|sent| sent == line), "{self:?}");
    }
}

/// A running mock server. It stops when the test's runtime shuts down.
pub struct MockServer {
    /// The address on which the server listens.
    pub endpoint: Endpoint,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
    is_frozen: Arc<AtomicBool>,
}

impl MockServer {
    /// Starts a server that sends `replies` in order and then responds with status 500.
    pub async fn start(replies: Vec<Reply>) -> Self {
        Self::start_on("127.0.0.1:0", replies).await
    }

    /// Like [`MockServer::start`], but listens on `address`.
    pub async fn start_on(address: &str, replies: Vec<Reply>) -> Self {
        Self::listen(address, None, replies).await
    }

    /// Starts a server that accepts TLS connections.
    pub async fn start_tls(config: ServerConfig, replies: Vec<Reply>) -> Self {
        Self::listen("127.0.0.1:0", Some(Arc::new(config).into()), replies).await
    }

    async fn listen(address: &str, acceptor: Option<TlsAcceptor>, replies: Vec<Reply>) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let scheme = if acceptor.is_some() { "https://" } else { "" };
        let endpoint = format!("{scheme}{}", listener.local_addr().unwrap()).parse().unwrap();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let replies = Arc::new(Mutex::new(VecDeque::from(replies)));
        let is_frozen = Arc::new(AtomicBool::new(false));
        let (log, frozen) = (requests.clone(), is_frozen.clone());
        tokio::spawn(async move {
            for connection in 0..usize::MAX {
                let (stream, _) = listener.accept().await.unwrap();
                let (acceptor, replies, log) = (acceptor.clone(), replies.clone(), log.clone());
                let frozen = frozen.clone();
                tokio::spawn(async move {
                    match acceptor {
                        None => serve(stream, connection, replies, log, &frozen).await,
                        // If the handshake fails, the client has already been notified.
                        Some(acceptor) => {
                            if let Ok(stream) = acceptor.accept(stream).await {
                                serve(stream, connection, replies, log, &frozen).await;
                            }
                        }
                    }
                });
            }
        });
        Self { endpoint, requests, is_frozen }
    }

    /// Stops responding, even to liveness probes, but still accepts connections and requests.
    pub fn freeze(&self) {
        self.is_frozen.store(true, Ordering::Relaxed);
    }

    /// Returns the requests received so far.
    pub fn requests(&self) -> Vec<RecordedRequest> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns the request lines received so far.
    pub fn request_lines(&self) -> Vec<String> {
        self.requests().into_iter().map(|request| request.line).collect()
    }

    /// Returns the value of the header `name` in each request, or an empty string if it is absent.
    pub fn header_values(&self, name: &str) -> Vec<String> {
        let prefix = format!("{name}: ");
        let value = |request: RecordedRequest| {
            let mut lines = request.headers.iter();
            let value = lines.find_map(|line| line.strip_prefix(&prefix));
            value.unwrap_or_default().to_owned()
        };
        self.requests().into_iter().map(value).collect()
    }

    /// Returns a client whose only endpoint is this server.
    pub fn client(&self) -> Client {
        client_with(&[&self.endpoint], Options::default())
    }
}

/// Returns a client for `endpoints`.
pub fn client_with(endpoints: &[&Endpoint], options: Options) -> Client {
    Client::new(endpoints.iter().copied().cloned().collect(), options).unwrap()
}

/// Returns an endpoint on which nothing is listening.
pub async fn closed_endpoint() -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    // Closing the server side first leaves the port in TIME_WAIT. The kernel then does not assign
    // it to a concurrent test, but it can still be bound explicitly.
    let mut client = tokio::net::TcpStream::connect(address).await.unwrap();
    drop(listener.accept().await.unwrap());
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    address.into()
}

/// Returns a `200 OK` reply with a JSON body.
pub fn json(body: &str) -> Reply {
    text_reply(200, "application/json", body)
}

/// Returns a reply containing a problem document.
pub fn problem(status: u16, code: &str, retryable: bool, outcome: &str) -> Reply {
    let body = format!(r#"{{"title":"Title","code":"{code}","detail":"why","#)
        + &format!(r#""retryable":{retryable},"outcome":"{outcome}","request_id":"r1"}}"#);
    text_reply(status, "application/problem+json", &body)
}

/// Returns a retryable problem reply with a `Retry-After` of `seconds`.
pub fn problem_with_retry_after(status: u16, code: &str, seconds: u64) -> Reply {
    problem(status, code, true, "not_applied").with_header(&format!("Retry-After: {seconds}"))
}

/// Returns a problem reply that is neither retryable nor applied.
pub fn rejection(status: u16, code: &str) -> Reply {
    problem(status, code, false, "not_applied")
}

/// Returns a reply without headers.
pub fn response(status: u16, body: impl AsRef<[u8]>) -> Reply {
    Reply::Response(status, Vec::new(), body.as_ref().to_vec())
}

/// Returns a reply with the given status, media type and body.
pub fn text_reply(status: u16, content_type: &str, body: &str) -> Reply {
    response(status, body).with_header(&format!("Content-Type: {content_type}"))
}

/// Completes the `fields` of a cluster status. By default, n1 is the leader, and the members are
/// reachable voters named n1, n2 and so on.
pub fn cluster_status(fields: Value) -> Value {
    let merge = |mut defaults: Value, fields: &Value| {
        for (name, value) in fields.as_object().unwrap() {
            defaults[name] = value.clone();
        }
        defaults
    };
    let defaults = json!({"cluster_id": "ab", "node": "n1", "leader": "n1", "term": 1,
        "revision": 9, "level": 4, "changing": false, "quorum": 2, "failures_left": 0});
    let mut status = merge(defaults, &fields);
    for (member, id) in status["members"].as_array_mut().unwrap().iter_mut().zip(1..) {
        let defaults = json!({"id": id, "name": format!("n{id}"), "role": "voter",
            "wanted_role": "voter", "awaited": false, "state": "follower",
            "peer": format!("host{id}:7080")});
        *member = merge(defaults, member);
    }
    status
}

/// Returns a reply with the [`cluster_status`] that has these `fields`.
pub fn cluster_reply(fields: Value) -> Reply {
    json(&cluster_status(fields).to_string())
}

/// Returns a small backup with the given format version.
pub fn sample_backup(format: u32) -> Vec<u8> {
    let header = concat!(
        r#"{"hearth":"0.1.0","cluster_id":"ab","node":"n2","revision":9,"term":3,"#,
        r#""clock_ms":1700000000000,"keys":2,"names":1,"answers":0,"data_bytes":2048,"#,
        r#""state_hash":"cd","later":1}"#
    );
    let mut bytes = format!("hearth-backup {format}\n{header}\nitems\n\0\n").into_bytes();
    bytes.extend(format!("\nxxh3 {:032x}\n", xxh3_128(&bytes)).into_bytes());
    bytes
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    connection: usize,
    replies: Arc<Mutex<VecDeque<Reply>>>,
    log: Arc<Mutex<Vec<RecordedRequest>>>,
    is_frozen: &AtomicBool,
) {
    let mut stream = BufReader::new(stream);
    while let Some(request) = read_request(&mut stream, connection).await {
        let reply = if request.line == "HEAD /livez" {
            Some(response(200, ""))
        } else {
            log.lock().unwrap().push(request);
            replies.lock().unwrap().pop_front()
        };
        if is_frozen.load(Ordering::Relaxed) {
            return std::future::pending().await;
        }
        match reply.unwrap_or_else(|| text_reply(500, "text/plain", "")) {
            Reply::Close => return,
            Reply::Hang => std::future::pending().await,
            Reply::Stream(parts, stream_end) => {
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n")
                    .await
                    .unwrap();
                for part in parts {
                    // The client may have disconnected.
                    let _ = stream.write_all(part.as_bytes()).await;
                }
                match stream_end {
                    StreamEnd::Close => return,
                    StreamEnd::Hang => std::future::pending().await,
                }
            }
            Reply::Response(status, headers, body) => {
                let status = StatusCode::from_u16(status).unwrap();
                let mut head = format!("HTTP/1.1 {status}\r\n");
                if status != 204 {
                    head.push_str(&format!("Content-Length: {}\r\n", body.len()));
                }
                let should_close = headers.iter().any(|header| header == "Connection: close");
                for header in headers {
                    head.push_str(&format!("{header}\r\n"));
                }
                head.push_str("\r\n");
                stream.write_all(&[head.into_bytes(), body].concat()).await.unwrap();
                stream.flush().await.unwrap();
                if should_close {
                    return;
                }
            }
        }
    }
}

async fn read_request(
    stream: &mut BufReader<impl AsyncRead + Unpin>,
    connection: usize,
) -> Option<RecordedRequest> {
    let line = read_line(stream).await?;
    let line = line.strip_suffix(" HTTP/1.1").unwrap().to_owned();
    let mut headers = Vec::new();
    while let Some((name, value)) = read_line(stream).await?.split_once(": ") {
        headers.push(format!("{}: {value}", name.to_ascii_lowercase()));
    }
    let length = headers.iter().find_map(|header| header.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await.ok()?;
    Some(RecordedRequest { connection, line, headers, body })
}

async fn read_line(stream: &mut BufReader<impl AsyncRead + Unpin>) -> Option<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok().filter(|read| *read > 0)?;
    Some(line.trim_end().to_owned())
}
