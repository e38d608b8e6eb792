//! The peer protocol in bytes, for what no node would send: see `peer` in `hearth-raft`.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::http::Client;

/// Every message in its frozen bytes, as `kind name: hexadecimal`.
const FROZEN: &str = include_str!("../../../raft/src/golden/peer.txt");
/// The peer protocol version that this module speaks.
pub const VERSION: u8 = 8;
/// The feature level that it claims to support.
const LEVEL: u8 = 5;
/// How long a node may take to answer a hello.
const HELLO_BOUND: Duration = Duration::from_secs(30);

/// What a connection is for, in the numbers of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Lane {
    /// Votes, heartbeats, questions.
    Vital,
    /// Log entries.
    Append,
    /// Writes that arrived elsewhere.
    Forward,
    /// A snapshot.
    Snapshot,
    /// Forming a cluster.
    Found,
    /// What is not Raft's business.
    Ask,
}

/// All of them.
pub const LANES: [Lane; 6] =
    [Lane::Vital, Lane::Append, Lane::Forward, Lane::Snapshot, Lane::Found, Lane::Ask];

/// The records whose names begin with `kind`: `request `, `response `, or nothing for all.
#[must_use]
pub fn frozen(kind: &str) -> Vec<Vec<u8>> {
    let lines = FROZEN.lines().filter(|line| line.starts_with(kind));
    lines.filter_map(|line| line.split_once(": ")).map(|(_, digits)| bytes(digits)).collect()
}

/// Returns the request that forwards `operation`, given in hexadecimal, to a leader.
#[must_use]
pub fn write_request(operation: &str) -> Vec<u8> {
    // The format, then the clock, the quota and the length of an empty envelope.
    let command = [&[4][..], &[0; 18], &bytes(operation)].concat();
    [&[1, 6, 0, 0, 0][..], &(command.len() as u64).to_le_bytes(), &command].concat()
}

/// Hexadecimal digits as bytes.
#[must_use]
pub fn bytes(digits: &str) -> Vec<u8> {
    let digit = |at: usize| digits.get(at..at + 2).and_then(|pair| u8::from_str_radix(pair, 16).ok());
    (0..digits.len()).step_by(2).filter_map(digit).collect()
}

/// The frame of `record`.
#[must_use]
pub fn frame(id: u64, record: &[u8]) -> Vec<u8> {
    let bytes = u32::try_from(record.len() + 8).unwrap_or(u32::MAX);
    [&bytes.to_be_bytes()[..], &id.to_le_bytes(), record].concat()
}

/// The next frame: its id and its record.
///
/// # Errors
/// What the connection says.
pub async fn read_frame(input: &mut (impl AsyncRead + Unpin)) -> std::io::Result<(u64, Vec<u8>)> {
    let bytes = input.read_u32().await?;
    let id = input.read_u64_le().await?;
    let mut record = vec![0; (bytes as usize).saturating_sub(8)];
    input.read_exact(&mut record).await?;
    Ok((id, record))
}

async fn write_frame(output: &mut (impl AsyncWrite + Unpin), id: u64, record: &[u8]) -> std::io::Result<()> {
    output.write_all(&frame(id, record)).await?;
    // TLS may keep some of it back.
    output.flush().await
}

/// The id of the cluster that the node behind `client` belongs to.
///
/// # Errors
/// When it does not say so.
pub async fn cluster_id(client: &Client) -> Result<u128> {
    let status = client.get_json("v1/cluster").await?;
    let id = status["cluster_id"].as_str().context("no cluster_id")?;
    u128::from_str_radix(id, 16).context("cluster_id")
}

/// Who calls whom, by the ids of members: the ranks of their names, from 1.
#[derive(Debug, Clone, Copy)]
pub struct Hello {
    /// What for.
    pub lane: Lane,
    /// The cluster's id.
    pub cluster_id: u128,
    /// Who calls.
    pub from: u64,
    /// Who is meant.
    pub to: u64,
}

impl Hello {
    /// The first record of a connection.
    #[must_use]
    pub fn record(&self) -> Vec<u8> {
        let mut record = b"\x01HEARTHPR".to_vec();
        record.extend([VERSION, 0, VERSION, 0]);
        record.extend([self.lane as u8, 0, 0, 0]);
        record.extend(self.cluster_id.to_le_bytes());
        record.extend(self.from.to_le_bytes());
        let name = format!("n{}", self.from);
        record.extend((name.len() as u64).to_le_bytes());
        record.extend(name.as_bytes());
        record.extend(self.to.to_le_bytes());
        record
    }
}

/// What a connection is for, from its first record.
#[must_use]
pub fn caller_lane(hello: &[u8]) -> Option<Lane> {
    // Behind magic and versions.
    let number = *hello.get(13)?;
    LANES.into_iter().find(|lane| *lane as u8 == number)
}

/// The name of who calls, from the first record of a connection.
#[must_use]
pub fn caller_name(hello: &[u8]) -> Option<String> {
    // Behind magic, versions, lane, cluster and id.
    let (length, rest) = hello.get(41..)?.split_first_chunk::<8>()?;
    let name = rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    String::from_utf8(name.to_vec()).ok()
}

/// The record that identifies a process: its incarnation, the log index of its newest membership and its peer address.
#[must_use]
pub fn introduction(incarnation: u64, membership: u64, place: &str) -> Vec<u8> {
    let (membership, place_bytes) = (membership.to_le_bytes(), (place.len() as u64).to_le_bytes());
    let no_http = [0; 8];
    [&[1][..], &incarnation.to_le_bytes(), &[LEVEL, 0], &membership, &place_bytes, place.as_bytes(), &no_http]
        .concat()
}

/// A connection on which a node has let us in.
#[derive(Debug)]
pub struct Caller<S = TcpStream>(S);

impl Caller {
    /// Calls the node at `address`.
    ///
    /// # Errors
    /// As [`Caller::greet`].
    pub async fn connect(address: SocketAddr, hello: Hello, incarnation: u64) -> Result<Self> {
        Self::greet(TcpStream::connect(address).await?, &hello.record(), &introduction(incarnation, 0, ""))
            .await
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Caller<S> {
    /// Says `hello`, and `introduction` when the node wants to know which process calls.
    ///
    /// # Errors
    /// When it refuses, and what it says then, as text with other bytes in between.
    pub async fn greet(mut stream: S, hello: &[u8], introduction: &[u8]) -> Result<Self> {
        let greeting = async move {
            write_frame(&mut stream, 0, hello).await?;
            let (_, answer) = read_frame(&mut stream).await?;
            ensure!(answer.get(1) == Some(&0), "refused: {}", String::from_utf8_lossy(&answer));
            if caller_lane(hello) != Some(Lane::Found) {
                read_frame(&mut stream).await?;
                write_frame(&mut stream, 0, introduction).await?;
                let (_, admission) = read_frame(&mut stream).await?;
                ensure!(admission.get(1) == Some(&0), "refused: {}", String::from_utf8_lossy(&admission));
            }
            Ok(Self(stream))
        };
        tokio::time::timeout(HELLO_BOUND, greeting).await.context("no answer to a hello")?
    }

    /// Sends a record.
    ///
    /// # Errors
    /// What the connection says.
    pub async fn send(&mut self, record: &[u8]) -> Result<()> {
        write_frame(&mut self.0, 1, record).await.context("send")
    }

    /// The next record that is not empty.
    ///
    /// # Errors
    /// When none comes within `bound`.
    pub async fn receive(&mut self, bound: Duration) -> Result<Vec<u8>> {
        let next = async {
            loop {
                match read_frame(&mut self.0).await {
                    // It only says that it is alive.
                    Ok((_, record)) if record.is_empty() => {}
                    Ok((_, record)) => return Ok(record),
                    Err(error) => bail!("no answer: {error}"),
                }
            }
        };
        tokio::time::timeout(bound, next).await.with_context(|| format!("nothing in {bound:?}"))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caller_is_read_from_its_hello() {
        let hello = Hello { lane: Lane::Append, cluster_id: 7, from: 12, to: 1 };
        assert_eq!(caller_name(&hello.record()).as_deref(), Some("n12"));
        assert_eq!(caller_name(&hello.record()[..50]), None);
        assert_eq!(caller_name(b"HTTP"), None);
        assert_eq!(caller_lane(&hello.record()), Some(Lane::Append));
    }

    #[test]
    fn a_node_introduces_itself_as_frozen() {
        let frozen = &frozen("introduction of a member")[0];
        let own = introduction(258, 258, "h:1");
        // The HTTP address, at the end, is another.
        assert_eq!(own[..30], frozen[..30]);
        assert_eq!(own.len() + "h:2".len(), frozen.len());
    }
}
