//! Inbound peer connections: the server side of the
//! [handshake](crate::transport::handshake::message).

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;
use hearthdb_io::codec;
use hearthdb_monitoring::log_throttle::LogThrottle;

use crate::transport::frame;
use crate::transport::frame::{ForeignProtocol, FrameReader, READ_TIMEOUT};
use crate::transport::handshake::client::{read_record, with_handshake_timeout};
use crate::transport::handshake::message::{
    AdmissionV1, Channel, HandshakeRejection, HandshakeResponseV1, HandshakeV1, LocalIdentity,
    NodeInfoV1,
};
use crate::transport::handshake::registry::{ForeignCall, PeerRegistry};
use crate::transport::socket::stream::{PeerReader, PeerWriter};
use crate::transport::socket::tcp::{TcpListener, TcpStream};
use crate::transport::socket::tls;
use crate::transport::socket::tls::{AcceptOutcome, PeerIdentity, PeerStream};

/// Maximum number of concurrent connections from unidentified peers. The oldest is closed to make
/// way for a new one.
pub(crate) const UNIDENTIFIED_CONNECTIONS_MAX: usize = 128;
/// Delay before accepting again after an error such as too many open files.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The only HTTP response sent on the peer port. It tells someone using curl that they have the
/// wrong port.
pub(crate) const WRONG_PORT_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 95\r\n\
    Connection: close\r\n\r\n\
    This is the Hearth peer port (peer_listen). \
    Send HTTP requests to the HTTP port (http_listen).\n";

/// An inbound connection whose handshake was accepted.
pub(crate) struct InboundConnection {
    pub(crate) handshake: HandshakeV1,
    pub(crate) reader: FrameReader<PeerReader>,
    pub(crate) writer: PeerWriter,
    /// The identity that the caller proved.
    pub(crate) peer_identity: PeerIdentity,
}

/// Reads and responds to the handshake of a new connection. Returns `None` if the caller is
/// rejected. Repeated rejections are logged only once.
///
/// # Errors
/// Returns connection errors, and fails if the caller times out or sends anything other than a
/// handshake.
pub(crate) async fn accept_handshake(
    stream: TcpStream,
    local: &LocalIdentity<'_>,
    registry: &PeerRegistry,
) -> io::Result<Option<InboundConnection>> {
    let address = stream.peer_addr()?;
    with_handshake_timeout(async {
        let accepted = tls::accept(stream, registry.security()).await;
        // Log only invalid TLS data. A node that reaches a peer at two addresses uses the first
        // connection and just closes the other.
        if let Err(error) = &accepted
            && error.kind() == io::ErrorKind::InvalidData
            && registry.log_throttle.should_log("TLS")
        {
            tracing::warn!(%address, %error, "rejected a connection on the peer port");
        }
        let (PeerStream { reader: input, mut writer, peer_identity: proof }, is_plaintext) =
            match accepted? {
                AcceptOutcome::Allowed(stream) => (stream, false),
                AcceptOutcome::TlsRequired(stream) => (stream, true),
            };
        let mut reader = FrameReader::new(input);
        let frame = reader.next_frame().await;
        match frame.as_ref().err().and_then(|error| error.get_ref()?.downcast_ref()) {
            Some(foreign @ ForeignProtocol::HttpRequest) => {
                if registry.log_throttle.should_log("HTTP") {
                    tracing::warn!(%address, "rejected a connection: {foreign}");
                }
                return writer.write_all(WRONG_PORT_RESPONSE).await.map(|()| None);
            }
            Some(foreign @ ForeignProtocol::Tls) if registry.log_throttle.should_log("TLS") => {
                tracing::warn!(%address, "rejected a connection on the peer port: {foreign}");
            }
            _ => {}
        }
        let Some(frame) = frame? else { return Ok(None) };
        if is_plaintext {
            // Do not decode anything from a plaintext caller.
            if registry.log_throttle.should_log("plaintext") {
                tracing::warn!(
                    %address,
                    "rejected a peer that does not use TLS. Configure the cluster's \
                     security.peer_secret or a certificate on that node"
                );
            }
            let response = frame::encode(
                "handshake response",
                0,
                &HandshakeResponseV1::Rejected(HandshakeRejection::TlsRequired),
            )?;
            return writer.write_all(&response).await.map(|()| None);
        }
        let handshake: HandshakeV1 = codec::decode("handshake", &frame.body)?;
        let response = if proof.allows_name(&handshake.from_name) {
            handshake.validate(local)
        } else {
            HandshakeResponseV1::Rejected(HandshakeRejection::CertificateMismatch {
                name: handshake.from_name.clone(),
            })
        };
        let mut response_bytes = frame::encode("handshake response", 0, &response)?.to_vec();
        if let HandshakeResponseV1::Rejected(rejection) = response {
            let is_foreign = match rejection {
                HandshakeRejection::EmptyNode { .. } | HandshakeRejection::ClusterMismatch => true,
                // Every version has the same handshake, so it still proves that a cluster exists.
                HandshakeRejection::Version { .. } => {
                    handshake.channel != Channel::Bootstrap
                        && handshake.cluster_id != local.cluster_id
                }
                _ => false,
            };
            if is_foreign && handshake.to != 0 {
                registry.foreign_call.send_replace(Some(ForeignCall {
                    caller: format!("{} ({})", handshake.from_name, address.ip()),
                    is_authenticated: registry.is_authenticated(&proof),
                }));
            }
            writer.write_all(&response_bytes).await?;
            // A starting node names no member when it only asks which cluster is at an address.
            if handshake.to != 0 || !matches!(rejection, HandshakeRejection::NodeMismatch { .. }) {
                log_rejection(&registry.log_throttle, &address, &handshake, &rejection);
            }
            return Ok(None);
        }
        if handshake.channel != Channel::Bootstrap {
            response_bytes.extend_from_slice(&frame::encode(
                "node info",
                0,
                &registry.node_info(),
            )?);
        }
        writer.write_all(&response_bytes).await?;
        Ok(Some(InboundConnection { handshake, reader, writer, peer_identity: proof }))
    })
    .await
}

/// Responds to handshakes and then closes each connection. Used while the node cannot serve
/// requests yet.
pub(crate) async fn serve_handshakes(
    listener: &TcpListener,
    local: &LocalIdentity<'_>,
    registry: &PeerRegistry,
) -> ! {
    serve_handshakes_with(listener, local, registry, |_| std::future::ready(Ok(()))).await
}

/// Like [`serve_handshakes`], but passes each accepted connection to `inspect` before closing it.
pub(crate) async fn serve_handshakes_with<F: Future<Output = io::Result<()>>>(
    listener: &TcpListener,
    local: &LocalIdentity<'_>,
    registry: &PeerRegistry,
    inspect: impl Fn(InboundConnection) -> F,
) -> ! {
    let inspect = &inspect;
    let mut handshakes = BoundedConnections::new(UNIDENTIFIED_CONNECTIONS_MAX);
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => handshakes.push(async move {
                    match accept_handshake(stream, local, registry).await? {
                        Some(caller) => inspect(caller).await,
                        None => Ok(()),
                    }
                }),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a peer connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            // Ignore the outcome. The peer has its response and reconnects when it needs more.
            Some(result) = handshakes.next_finished() => drop(result),
        }
    }
}

/// A bounded set of connections that are served concurrently. When it is full, the oldest is
/// aborted. A connection flood therefore cannot lock out real peers, which complete their handshake
/// long before they become the oldest.
pub(crate) struct BoundedConnections<F> {
    capacity: usize,
    running: FuturesUnordered<Abortable<F>>,
    /// Abort handles in arrival order. Some connections may already have finished.
    abort_handles: VecDeque<AbortHandle>,
}

impl<F: Future> BoundedConnections<F> {
    /// Creates a set that holds at most `capacity` connections.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            running: FuturesUnordered::new(),
            abort_handles: VecDeque::with_capacity(capacity),
        }
    }

    /// Adds a connection, aborting the oldest if the set is full.
    pub(crate) fn push(&mut self, connection: F) {
        if self.abort_handles.len() >= self.capacity
            && let Some(oldest) = self.abort_handles.pop_front()
        {
            oldest.abort();
        }
        let (handle, registration) = AbortHandle::new_pair();
        self.abort_handles.push_back(handle);
        self.running.push(Abortable::new(connection, registration));
    }

    /// Returns the output of the next connection to finish, or `None` if the set is empty.
    pub(crate) async fn next_finished(&mut self) -> Option<F::Output> {
        loop {
            if let Ok(output) = self.running.next().await? {
                return Some(output);
            }
        }
    }
}

impl InboundConnection {
    /// Reads the caller's node info, which is sent on every channel except the bootstrap
    /// channel.
    ///
    /// # Errors
    /// Same as [`accept_handshake`].
    pub(crate) async fn read_node_info(&mut self) -> io::Result<NodeInfoV1> {
        let node_info = with_handshake_timeout(read_record(&mut self.reader, "node info")).await?;
        self.reader.set_read_timeout(READ_TIMEOUT);
        Ok(node_info)
    }

    /// Sends the admission decision. Frames above the handshake limit are accepted only from an
    /// admitted caller.
    ///
    /// # Errors
    /// Returns any connection error.
    pub(crate) async fn send_admission(&mut self, admission: &AdmissionV1) -> io::Result<()> {
        if *admission == AdmissionV1::Admitted {
            self.reader.set_frame_limit(self.handshake.channel.frame_bytes_max());
        }
        self.writer.write_all(&frame::encode("admission", 0, admission)?).await
    }
}

/// Logs a rejected peer, suppressing repeats for the same node and reason.
///
/// Members connect to a node as soon as they know about it, so rejections are expected until it has
/// joined and are logged at debug level. If that takes long, the node itself logs why it is
/// waiting.
pub(crate) fn log_rejection(
    throttle: &LogThrottle,
    address: &SocketAddr,
    handshake: &HandshakeV1,
    rejection: &HandshakeRejection,
) {
    let node = &handshake.from_name;
    if !throttle.should_log(format!("{node}: {rejection}")) {
        return;
    }
    let cause = rejection.describe_for_callee(handshake);
    match rejection {
        HandshakeRejection::EmptyNode { .. } => {
            tracing::debug!(%address, node, channel = %handshake.channel, cause, "rejected a peer");
        }
        _ => tracing::warn!(%address, node, channel = %handshake.channel, cause, "rejected a peer"),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::Either;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::oneshot::{self, error::TryRecvError};

    use super::*;

    #[tokio::test]
    async fn aborts_oldest_connection_when_full() {
        let mut connections = BoundedConnections::new(2);
        let (first, mut ended) = oneshot::channel::<()>();
        let idle_connection = |drop_signal: Option<oneshot::Sender<()>>| async move {
            std::future::pending::<()>().await;
            drop(drop_signal);
            0
        };
        connections.push(Either::Left(idle_connection(Some(first))));
        connections.push(Either::Left(idle_connection(None)));
        assert!(ended.try_recv() == Err(TryRecvError::Empty));
        connections.push(Either::Right(std::future::ready(3)));
        assert_eq!(connections.next_finished().await, Some(3));
        assert!(ended.try_recv() == Err(TryRecvError::Closed));
    }

    /// Sends `bytes` to a node of `cluster_id`, which must reject the connection.
    async fn send_rejected(bytes: &[u8], cluster_id: u128) -> (TcpStream, PeerRegistry) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(bytes).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let local = LocalIdentity { cluster_id, node_id: 1, name: "n1" };
        let registry = PeerRegistry::default();
        let accepted = accept_handshake(stream, &local, &registry).await;
        assert!(accepted.unwrap().is_none());
        (client, registry)
    }

    #[tokio::test]
    async fn member_of_another_cluster_is_recorded_despite_incompatible_version() {
        // The local cluster ID is 0 on an empty node.
        for (channel, caller_cluster_id, cluster_id, is_foreign) in [
            (Channel::Control, 7, 0, true),
            (Channel::Append, 7, 8, true),
            (Channel::Append, 7, 7, false),
            (Channel::Bootstrap, 0, 8, false),
        ] {
            let handshake = HandshakeV1::new(channel, caller_cluster_id, 2, "n2", 1);
            let mut record = codec::encode("handshake", &handshake).unwrap();
            // The range of versions follows the format byte and the magic.
            record[9..13].fill(0xff);
            let handshake: HandshakeV1 = codec::decode("handshake", &record).unwrap();
            let frame = frame::encode("handshake", 0, &handshake).unwrap();
            let (_, registry) = send_rejected(&frame, cluster_id).await;
            let is_recorded = registry.foreign_call.borrow().is_some();
            assert_eq!(is_recorded, is_foreign, "{handshake:?} to {cluster_id}");
        }
    }

    #[tokio::test]
    async fn http_client_is_pointed_to_http_port() {
        let (mut client, _) = send_rejected(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", 1).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        let (headers, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(headers.starts_with("HTTP/1.1 400 ") && body.contains("http_listen"), "{response}");
        assert!(headers.contains(&format!("Content-Length: {}\r\n", body.len())), "{response}");
    }
}
