//! A byte-level implementation of the peer protocol, for sending messages that no real node would
//! send. See `raft/src/transport`.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::http::Client;

/// The golden encoding of every message, one per line as `kind name: hexadecimal`.
const GOLDEN_RECORDS: &str = include_str!("../../../raft/testing/golden/peer.txt");
/// The peer protocol version that this module speaks.
pub const VERSION: u8 = 18;
/// The feature level that this module claims to support.
const FEATURE_LEVEL: u8 = 9;
/// Timeout for the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The purpose of a connection. Discriminants match the wire protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Channel {
    /// Votes, heartbeats and queries.
    Control,
    /// Log entries.
    Append,
    /// Writes forwarded to the leader.
    Forward,
    /// Snapshot transfer.
    Snapshot,
    /// Cluster bootstrap.
    Bootstrap,
    /// Administrative requests that are not part of Raft.
    Admin,
}

/// All channels.
pub const CHANNELS: [Channel; 6] = [
    Channel::Control,
    Channel::Append,
    Channel::Forward,
    Channel::Snapshot,
    Channel::Bootstrap,
    Channel::Admin,
];

/// Returns the golden records whose names start with `kind`, such as `request ` or `response `. An
/// empty `kind` matches all records.
pub fn golden_records(kind: &str) -> Vec<Vec<u8>> {
    let lines = GOLDEN_RECORDS.lines().filter(|line| line.starts_with(kind));
    lines.filter_map(|line| line.split_once(": ")).map(|(_, digits)| decode_hex(digits)).collect()
}

/// Returns the request that forwards `operation`, given in hexadecimal, to a leader.
pub fn encode_write_request(operation: &str) -> Vec<u8> {
    // The format byte, followed by the clock, the quota and the length of an empty envelope.
    let command = [&[4][..], &[0; 18], &decode_hex(operation)].concat();
    [&[1, 6, 0, 0, 0][..], &(command.len() as u64).to_le_bytes(), &command].concat()
}

/// Decodes a hexadecimal string.
pub fn decode_hex(digits: &str) -> Vec<u8> {
    let digit = |offset: usize| {
        digits.get(offset..offset + 2).and_then(|pair| u8::from_str_radix(pair, 16).ok())
    };
    (0..digits.len()).step_by(2).filter_map(digit).collect()
}

/// Encodes `record` as a frame.
pub fn encode_frame(id: u64, record: &[u8]) -> Vec<u8> {
    let frame_len = u32::try_from(record.len() + 8).unwrap_or(u32::MAX);
    [&frame_len.to_be_bytes()[..], &id.to_le_bytes(), record].concat()
}

/// Reads the next frame and returns its ID and record.
///
/// # Errors
/// Reading from the connection fails.
pub async fn read_frame(input: &mut (impl AsyncRead + Unpin)) -> std::io::Result<(u64, Vec<u8>)> {
    let frame_len = input.read_u32().await?;
    let id = input.read_u64_le().await?;
    let mut record = vec![0; (frame_len as usize).saturating_sub(8)];
    input.read_exact(&mut record).await?;
    Ok((id, record))
}

/// Returns whether the peer port at `address` rejects a caller for having no credentials.
pub async fn requires_authentication(address: std::net::SocketAddr) -> bool {
    const TLS_REQUIRED: [u8; 9] = [1, 1, 0, 0, 0, 7, 0, 0, 0];
    let exchange = async {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        write_frame(&mut stream, 0, &[1]).await?;
        read_frame(&mut stream).await
    };
    exchange.await.is_ok_and(|(_, record)| record == TLS_REQUIRED)
}

async fn write_frame(
    output: &mut (impl AsyncWrite + Unpin),
    id: u64,
    record: &[u8],
) -> std::io::Result<()> {
    output.write_all(&encode_frame(id, record)).await?;
    // TLS may buffer part of the frame.
    output.flush().await
}

/// Returns the cluster ID reported by the node that `client` connects to.
///
/// # Errors
/// The node does not report a valid cluster ID.
pub async fn cluster_id(client: &Client) -> Result<u128> {
    u128::from_str_radix(&client.cluster_status().await?.cluster_id, 16).context("cluster_id")
}

/// The first message of a connection. A member's ID is the 1-based rank of its name in sorted
/// order.
#[derive(Debug, Clone, Copy)]
pub struct Handshake {
    /// The purpose of the connection.
    pub channel: Channel,
    /// The cluster ID.
    pub cluster_id: u128,
    /// Member ID of the caller.
    pub from: u64,
    /// Member ID of the intended recipient.
    pub to: u64,
}

impl Handshake {
    /// Encodes the handshake as the first record of a connection.
    pub fn encode(&self) -> Vec<u8> {
        let mut record = b"\x01HEARTHPR".to_vec();
        record.extend([VERSION, 0, VERSION, 0]);
        record.extend([self.channel as u8, 0, 0, 0]);
        record.extend(self.cluster_id.to_le_bytes());
        record.extend(self.from.to_le_bytes());
        let name = format!("n{}", self.from);
        record.extend((name.len() as u64).to_le_bytes());
        record.extend(name.as_bytes());
        record.extend(self.to.to_le_bytes());
        record
    }
}

/// Parses the channel from a handshake record.
pub fn caller_channel(handshake: &[u8]) -> Option<Channel> {
    // Skip the magic bytes and the versions.
    let number = *handshake.get(13)?;
    CHANNELS.into_iter().find(|channel| *channel as u8 == number)
}

/// Parses the caller's name from a handshake record.
pub fn caller_name(handshake: &[u8]) -> Option<String> {
    // Skip the magic bytes, versions, channel, cluster ID and member ID.
    let (length, rest) = handshake.get(41..)?.split_first_chunk::<8>()?;
    let name = rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    String::from_utf8(name.to_vec()).ok()
}

/// Encodes the node info record, which identifies a process by its incarnation, the log index of
/// its latest membership configuration and its peer address.
pub fn encode_node_info(incarnation: u64, membership_index: u64, peer_address: &str) -> Vec<u8> {
    let (membership_index, address_len) =
        (membership_index.to_le_bytes(), (peer_address.len() as u64).to_le_bytes());
    let no_http = [0; 8];
    [
        &[1][..],
        &incarnation.to_le_bytes(),
        &[FEATURE_LEVEL, 0],
        &membership_index,
        &address_len,
        peer_address.as_bytes(),
        &no_http,
    ]
    .concat()
}

/// A peer connection that has completed the handshake.
#[derive(Debug)]
pub struct PeerConnection<S = TcpStream>(S);

impl PeerConnection {
    /// Connects to the node at `address` and performs the handshake.
    ///
    /// # Errors
    /// See [`PeerConnection::handshake`].
    pub async fn connect(address: SocketAddr, handshake: Handshake) -> Result<Self> {
        Self::handshake(
            TcpStream::connect(address).await?,
            &handshake.encode(),
            &encode_node_info(1, 0, ""),
        )
        .await
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> PeerConnection<S> {
    /// Performs the handshake. Sends the `handshake` record, followed by `node_info` on channels
    /// that identify the calling process.
    ///
    /// # Errors
    /// The node rejects the handshake. The error contains its raw response as lossy UTF-8.
    pub async fn handshake(mut stream: S, handshake: &[u8], node_info: &[u8]) -> Result<Self> {
        let exchange = async move {
            write_frame(&mut stream, 0, handshake).await?;
            let (_, response) = read_frame(&mut stream).await?;
            ensure!(response.get(1) == Some(&0), "refused: {}", String::from_utf8_lossy(&response));
            if caller_channel(handshake) != Some(Channel::Bootstrap) {
                read_frame(&mut stream).await?;
                write_frame(&mut stream, 0, node_info).await?;
                let (_, admission) = read_frame(&mut stream).await?;
                ensure!(
                    admission.get(1) == Some(&0),
                    "refused: {}",
                    String::from_utf8_lossy(&admission)
                );
            }
            Ok(Self(stream))
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, exchange)
            .await
            .context("the handshake timed out")?
    }

    /// Sends a record.
    ///
    /// # Errors
    /// Writing to the connection fails.
    pub async fn send(&mut self, record: &[u8]) -> Result<()> {
        write_frame(&mut self.0, 1, record).await.context("send")
    }

    /// Returns the next non-empty record.
    ///
    /// # Errors
    /// No record arrives within `timeout`.
    pub async fn receive(&mut self, timeout: Duration) -> Result<Vec<u8>> {
        let next = async {
            loop {
                match read_frame(&mut self.0).await {
                    // An empty record is a keepalive.
                    Ok((_, record)) if record.is_empty() => {}
                    Ok((_, record)) => return Ok(record),
                    Err(error) => bail!("no response: {error}"),
                }
            }
        };
        tokio::time::timeout(timeout, next)
            .await
            .with_context(|| format!("no response within {timeout:?}"))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_caller_from_handshake() {
        let handshake = Handshake { channel: Channel::Append, cluster_id: 7, from: 12, to: 1 };
        assert_eq!(caller_name(&handshake.encode()).as_deref(), Some("n12"));
        assert_eq!(caller_name(&handshake.encode()[..50]), None);
        assert_eq!(caller_name(b"HTTP"), None);
        assert_eq!(caller_channel(&handshake.encode()), Some(Channel::Append));
    }

    #[test]
    fn node_info_matches_golden_record() {
        let golden = &golden_records("node-info of a member")[0];
        let encoded = encode_node_info(258, 258, "h:1");
        // Only the feature level and the trailing HTTP address differ.
        assert_eq!(encoded[..9], golden[..9]);
        assert_eq!(encoded[10..30], golden[10..30]);
        assert_eq!(encoded.len() + "h:2".len(), golden.len());
    }
}
