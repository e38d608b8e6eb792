//! Accepts client connections and drains them on shutdown.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use hearthdb_monitoring::log_throttle::LogThrottle;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::graceful::GracefulShutdown;
use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::connections::connection::Connection;
use crate::connections::pause_detector::{PauseDetector, ReadDelay};
use crate::connections::stream::HttpStream;
use crate::connections::stream::transport::ClientStream;
use crate::connections::{STREAM_STOP_GRACE, Server, application, http1, http2};
use crate::limits::BUFFER_BYTES;
use crate::limits::RequestLimits;
use crate::security::https::HttpsAcceptor;

/// Delay before accepting again after an error such as too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time between attempts to evict a connection of a full `app.listen`.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);
/// Number of headers that hyper parses without allocating.
const HYPER_INLINE_HEADERS_MAX: usize = 100;
/// Idle time before the first TCP keepalive probe, and between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Limit on the number of open connections. Clones share it.
#[derive(Clone)]
pub struct ConnectionLimit {
    permits: Arc<Semaphore>,
    connections_max: usize,
}

impl ConnectionLimit {
    pub fn new(connections_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(connections_max)), connections_max }
    }
}

/// Serves clients until `stop` becomes true, then stops accepting and returns once all in-flight
/// requests have completed. The caller applies a timeout to that wait. Connections beyond
/// `limit` wait in the kernel's accept queue.
///
/// An HTTP/1 connection handles one request at a time. Pipelined requests wait in a bounded buffer,
/// and beyond that in the kernel.
pub fn spawn(
    listener: TcpListener,
    server: Server,
    limit: ConnectionLimit,
    stop: watch::Receiver<bool>,
) -> tokio::task::JoinHandle<()> {
    // An async function is compiled by the crate that awaits it, and `hearth` is not optimised.
    tokio::spawn(serve(listener, Arc::new(server), limit, stop))
}

async fn serve(
    listener: TcpListener,
    server: Arc<Server>,
    limit: ConnectionLimit,
    mut stop: watch::Receiver<bool>,
) {
    let supervisor = &server.node.supervisor;
    let pause_detector = PauseDetector::spawn(supervisor);
    let mut queue = AcceptQueue { listener, pause_detector, earliest_arrival: Instant::now() };
    let graceful = GracefulShutdown::new();
    loop {
        let task = accept_connections(&mut queue, &server, &limit, &graceful, &mut stop);
        if !supervisor.must_restart("client listener", task).await {
            break;
        }
    }
    drop(queue);
    graceful.shutdown().await;
}

async fn accept_connections(
    queue: &mut AcceptQueue,
    server: &Arc<Server>,
    limit: &ConnectionLimit,
    graceful: &GracefulShutdown,
    stop: &mut watch::Receiver<bool>,
) {
    let permits = Arc::clone(&limit.permits);
    let connections_max = limit.connections_max;
    let pause_detector = Arc::clone(&queue.pause_detector);
    let builder = http1_builder(&server.limits);
    let warnings = LogThrottle::default();
    loop {
        let accepted = async {
            if permits.available_permits() == 0 && warnings.should_log("limit") {
                tracing::warn!(
                    connections_max,
                    application = server.is_for_application().then_some(true),
                    "client connection limit reached; new connections are queued"
                );
            }
            let mut permit = pin!(Arc::clone(&permits).acquire_owned());
            if !server.is_for_application() {
                let permit = permit.await;
                return (queue.accept().await, permit);
            }
            // Nothing is evicted unless a client is waiting.
            let accepted = queue.accept().await;
            loop {
                if permits.available_permits() == 0 {
                    server.open_connections.evict_one();
                }
                if let Ok(permit) = tokio::time::timeout(EVICTION_INTERVAL, &mut permit).await {
                    return (accepted, permit);
                }
            }
        };
        let (accepted, permit) = tokio::select! {
            accepted = accepted => accepted,
            // Also completes if the sender is dropped.
            _ = stop.wait_for(|stop| *stop) => break,
        };
        // The semaphore is never closed.
        let Ok(permit) = permit else { break };
        let (stream, client, read_delay) = match accepted {
            Ok((stream, client)) => {
                let now = Instant::now();
                (
                    stream,
                    client,
                    ReadDelay::new(Arc::clone(&pause_detector), now, now - queue.earliest_arrival),
                )
            }
            Err(error) => {
                if warnings.should_log("accept") {
                    tracing::warn!(%error, "cannot accept connections; retrying");
                }
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if let Err(error) = configure_socket(&stream, server) {
            tracing::debug!(%error, "client disconnected immediately after connecting");
            continue;
        }
        let connection =
            Connection::new(Arc::clone(server), permit, connections_max, client, read_delay);
        let connection_future =
            handshake_and_serve(stream, connection, builder.clone(), stop.clone());
        // Shutdown waits until this watcher is dropped.
        let watcher = graceful.watcher();
        tokio::spawn(async move {
            if let Err(error) = connection_future.await {
                tracing::debug!(%error, "client connection closed with an error");
            }
            drop(watcher);
        });
    }
}

fn configure_socket(stream: &TcpStream, server: &Server) -> io::Result<()> {
    if server.service.serves_grpc || server.is_for_application() {
        // Its streams have no heartbeats, so nothing else would detect a client that vanished.
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    }
    stream.set_nodelay(true)
}

/// Performs the TLS handshake, if TLS is enabled, and serves the connection.
async fn handshake_and_serve(
    mut stream: TcpStream,
    connection: Arc<Connection>,
    builder: Builder,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let Some(https) = connection.server.https.clone() else {
        return serve_client(stream, connection, builder, stop).await;
    };
    let handshake_timeout = connection.server.limits.header_timeout.min(connection.idle_timeout());
    let handshake = async {
        if HttpsAcceptor::is_tls(&stream).await? {
            return https
                .accept(stream)
                .await
                .map(Some)
                .inspect_err(|it| connection.audit_handshake(it));
        }
        stream.write_all(connection.server.tls_required_response().as_bytes()).await?;
        stream.shutdown().await?;
        // Closing with unread input would reset the connection and discard the response.
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? > 0 {}
        Ok(None)
    };
    let accepted = tokio::select! {
        accepted = tokio::time::timeout(handshake_timeout, handshake) => accepted??,
        // No request has been received yet.
        _ = stop.wait_for(|stop| *stop) => return Ok(()),
    };
    let Some((stream, certificate)) = accepted else {
        return Ok(());
    };
    if let Some(certificate) = certificate {
        connection.certificate.get_or_init(|| Arc::new(certificate));
    }
    // Boxed because most nodes serve plaintext, and every connection's future would otherwise be
    // sized for both paths.
    Box::pin(serve_client(stream, connection, builder, stop)).await
}

/// Detects the client's HTTP version and serves the connection.
async fn serve_client<S>(
    stream: S,
    connection: Arc<Connection>,
    builder: Builder,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<()>
where
    S: ClientStream + Send + 'static,
{
    if connection.server.is_for_application() {
        let served = Box::pin(application::serve(stream, connection, stop)).await;
        return served.map_err(anyhow::Error::from_boxed);
    }
    let mut stream = HttpStream::new(stream, Arc::clone(&connection));
    let is_http2 = tokio::select! {
        biased;
        is_http2 = stream.detect_http2() => is_http2?,
        // No request has been received yet.
        _ = stop.wait_for(|stop| *stop) => return Ok(()),
    };
    if is_http2 {
        // Boxed because this future is larger than that of HTTP/1, which most connections use.
        return Ok(Box::pin(http2::serve(stream, connection, stop)).await?);
    }
    let service = service_fn(|request| http1::handle(Arc::clone(&connection), request));
    let served = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
    let is_stalled = || connection.has_stalled_stream();
    let result = serve_until(pin!(served), |it| it.graceful_shutdown(), stop, is_stalled).await;
    Ok(result.context("the client did not read its stream")??)
}

/// Serves a connection until it closes, or until `stop` becomes true and the current request has
/// completed. Returns `None` if it then `is_stalled`.
async fn serve_until<C: Future>(
    mut connection: Pin<&mut C>,
    shut_down: fn(Pin<&mut C>),
    mut stop: watch::Receiver<bool>,
    is_stalled: impl Fn() -> bool,
) -> Option<C::Output> {
    tokio::select! {
        // Poll the connection first. hyper closes immediately if it is shut down before it has read
        // anything, but protocol detection may already have buffered the first request.
        biased;
        result = connection.as_mut() => return Some(result),
        _ = stop.wait_for(|stop| *stop) => shut_down(connection.as_mut()),
    }
    loop {
        let result = tokio::time::timeout(STREAM_STOP_GRACE, connection.as_mut()).await.ok();
        if result.is_some() || is_stalled() {
            return result;
        }
    }
}

/// The kernel's queue of established connections that have not been accepted yet.
struct AcceptQueue {
    listener: TcpListener,
    pause_detector: Arc<PauseDetector>,
    /// Earliest possible arrival time of any queued connection.
    earliest_arrival: Instant,
}

impl AcceptQueue {
    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        let mut paused_when_empty = None;
        let accepted = poll_fn(|cx| {
            let accepted = self.listener.poll_accept(cx);
            if accepted.is_pending() {
                paused_when_empty = Some(self.pause_detector.total_paused(Instant::now()));
            }
            accepted
        });
        let accepted = accepted.await;
        if let Some(paused) = paused_when_empty {
            // The task wakes as soon as a connection arrives, unless the process was paused.
            let now = Instant::now();
            self.earliest_arrival =
                now - self.pause_detector.total_paused(now).saturating_sub(paused);
        }
        accepted
    }
}

fn http1_builder(limits: &RequestLimits) -> Builder {
    let mut builder = Builder::new();
    // `TimeoutStream` enforces the timeouts.
    builder.header_read_timeout(None).keep_alive(true);
    // A client may shut down its write side after the request and still expect the response.
    builder.half_close(true);
    builder
        .max_header_size(limits.header_bytes_max)
        // A connection keeps its buffer while it is idle.
        .max_buf_size(limits.header_bytes_max.max(BUFFER_BYTES / 2));
    if limits.headers_max > HYPER_INLINE_HEADERS_MAX {
        builder.max_headers(limits.headers_max);
    }
    builder
}

#[cfg(test)]
mod tests {

    use axum::body::Body;
    use axum::http::Response;

    use super::*;

    #[tokio::test]
    async fn completes_request_received_before_shutdown() {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let service = service_fn(|_| async { Ok::<_, !>(Response::new(Body::from("yes"))) });
        let connection = pin!(Builder::new().serve_connection(TokioIo::new(server), service));
        let (_stop, stopped) = watch::channel(true);
        let served = serve_until(connection, |it| it.graceful_shutdown(), stopped, || false);
        served.await.unwrap().unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("yes"), "{response:?}");
    }
}
