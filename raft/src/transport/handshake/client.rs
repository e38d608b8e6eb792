//! Outbound peer connections: the client side of the
//! [handshake](crate::transport::handshake::message).

use std::future::Future;
use std::io;
use std::time::Duration;

use hearthdb_io::codec;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use crate::transport::frame;
use crate::transport::frame::{FRAME_BYTES_MAX, FrameReader, READ_TIMEOUT};
use crate::transport::handshake::message::{
    AdmissionV1, Channel, HANDSHAKE_TIMEOUT, HandshakeRejection, HandshakeResponseV1, HandshakeV1,
    NodeInfoV1,
};
use crate::transport::socket::endpoint::Endpoint;
use crate::transport::socket::stream::{PeerReader, PeerWriter};
use crate::transport::socket::tls::{PeerIdentity, PeerSecurity, PeerStream};
use crate::transport::socket::{options, tls};

/// An outbound connection whose handshake was accepted.
pub(crate) struct Connection {
    pub(crate) reader: FrameReader<PeerReader>,
    pub(crate) writer: PeerWriter,
    /// The identity that the peer proved.
    pub(crate) peer_identity: PeerIdentity,
    /// The negotiated protocol version.
    pub(crate) version: u16,
    /// The information that the remote process sent about itself. That process expects keepalives.
    /// `None` on the bootstrap channel.
    pub(crate) node_info: Option<NodeInfoV1>,
}

/// An error connecting to a peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("{address}: {source}")]
    Io { address: String, source: io::Error },
    #[error("{address}: {rejection}")]
    Rejected { address: String, rejection: HandshakeRejection },
    #[error("{address}: the peer's certificate is not valid for {name}")]
    CertificateMismatch { address: String, name: String },
    /// The handshake was accepted but admission did not complete. The peer is starting, or is still
    /// verifying the caller.
    #[error("{address}: not admitted yet: {source}")]
    NotAdmitted { address: String, source: io::Error },
}

impl ConnectError {
    /// Returns the address that was dialed.
    pub(crate) fn address(&self) -> &str {
        match self {
            Self::Io { address, .. }
            | Self::Rejected { address, .. }
            | Self::CertificateMismatch { address, .. }
            | Self::NotAdmitted { address, .. } => address,
        }
    }

    /// Returns whether the attempt timed out without any response.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut)
    }

    /// Returns whether a node of another cluster responded.
    pub(crate) fn is_cluster_mismatch(&self) -> bool {
        matches!(self, Self::Rejected { rejection: HandshakeRejection::ClusterMismatch, .. })
    }

    fn io(address: &str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { address: address.to_owned(), source }
    }
}

/// Returns whether the peer belongs to the cluster named in the handshake, or `None` if `result` is
/// inconclusive.
pub(crate) fn is_same_cluster(result: &Result<Connection, ConnectError>) -> Option<bool> {
    match result {
        Err(error) if error.is_cluster_mismatch() => Some(false),
        // A peer that is also starting accepts the handshake and then closes the connection.
        Ok(_)
        | Err(
            ConnectError::NotAdmitted { .. }
            | ConnectError::Rejected {
                rejection:
                    HandshakeRejection::NodeMismatch { .. } | HandshakeRejection::NotMember { .. },
                ..
            },
        ) => Some(true),
        Err(_) => None,
    }
}

/// Returns the timeout for each step of a handshake, which grows if the previous one was slow.
pub(crate) fn handshake_timeout(endpoint: &Endpoint) -> Duration {
    READ_TIMEOUT.min(HANDSHAKE_TIMEOUT + 2 * *endpoint.handshake_time.lock())
}

/// Connects to `endpoint` and sends `handshake`. On every channel except the bootstrap
/// channel, call [`request_admission`] next.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    handshake: &HandshakeV1,
    security: Option<&PeerSecurity>,
) -> Result<Connection, ConnectError> {
    let (address, started) = (endpoint.address.as_str(), Instant::now());
    let attempt = async {
        let send_timeout = match handshake.channel {
            Channel::Snapshot => options::SNAPSHOT_SEND_TIMEOUT,
            _ => options::SEND_TIMEOUT,
        };
        let PeerStream { reader: input, mut writer, peer_identity: proof } =
            tls::connect(endpoint, security, send_timeout).await?;
        writer.write_all(&frame::encode("handshake", 0, handshake)?).await?;
        let mut reader = FrameReader::new(input);
        let response: HandshakeResponseV1 = read_record(&mut reader, "handshake response").await?;
        let (version, node_info) = match response {
            HandshakeResponseV1::Accepted { version }
                if handshake.channel == Channel::Bootstrap =>
            {
                (version, None)
            }
            HandshakeResponseV1::Accepted { version } => {
                (version, Some(read_record(&mut reader, "node info").await?))
            }
            HandshakeResponseV1::Rejected(_) => (0, None),
        };
        Ok((Connection { reader, writer, peer_identity: proof, version, node_info }, response))
    };
    let attempt = with_timeout(handshake_timeout(endpoint), attempt).await;
    *endpoint.handshake_time.lock() = started.elapsed();
    // A TLS rejection of this node may only surface when reading the response.
    let attempt = attempt.map_err(tls::explain_tls_error);
    let (mut connection, response) = attempt.map_err(ConnectError::io(address))?;
    match response {
        HandshakeResponseV1::Accepted { .. } => {
            connection.reader.set_frame_limit(FRAME_BYTES_MAX);
            Ok(connection)
        }
        HandshakeResponseV1::Rejected(rejection) => {
            Err(ConnectError::Rejected { address: address.to_owned(), rejection })
        }
    }
}

/// Sends this process's node info and waits to be admitted.
pub(crate) async fn request_admission(
    endpoint: &Endpoint,
    connection: &mut Connection,
    node_info: &NodeInfoV1,
) -> Result<(), ConnectError> {
    if connection.node_info.is_none() {
        return Ok(());
    }
    let attempt = async {
        connection.writer.write_all(&frame::encode("node info", 0, node_info)?).await?;
        read_record(&mut connection.reader, "admission").await
    };
    let address = &endpoint.address;
    let not_admitted = |source| ConnectError::NotAdmitted { address: address.to_owned(), source };
    match with_timeout(handshake_timeout(endpoint), attempt).await.map_err(not_admitted)? {
        AdmissionV1::Admitted => Ok(()),
        AdmissionV1::Rejected(rejection) => {
            Err(ConnectError::Rejected { address: address.to_owned(), rejection })
        }
    }
}

pub(crate) async fn with_handshake_timeout<T>(
    attempt: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    with_timeout(HANDSHAKE_TIMEOUT, attempt).await
}

async fn with_timeout<T>(
    limit: Duration,
    attempt: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, attempt).await.map_err(|_| io::ErrorKind::TimedOut)?
}

pub(crate) async fn read_record<T: DeserializeOwned>(
    reader: &mut FrameReader<PeerReader>,
    record_name: &'static str,
) -> io::Result<T> {
    let frame = reader.next_frame().await?.ok_or(io::ErrorKind::ConnectionAborted)?;
    Ok(codec::decode(record_name, &frame.body)?)
}
