//! Connecting to a peer: the caller's side of [`hello`](crate::peer::hello).

use std::future::Future;
use std::io;

use serde::de::DeserializeOwned;

use crate::codec;
use crate::peer::frame::{self, FRAME_BYTES_MAX, FrameReader};
use crate::peer::hello::{AdmissionV1, HELLO_TIMEOUT, HelloAnswerV1, HelloV1, IntroductionV1, Lane, Refusal};
use crate::peer::secure::{self, PeerSecurity, Proof, Secured};
use crate::peer::socket;
use crate::peer::stream::{Input, Output};

/// A connection that was accepted.
pub(crate) struct Connection {
    pub(crate) reader: FrameReader<Input>,
    pub(crate) writer: Output,
    /// What is known of who answers.
    pub(crate) proof: Proof,
    /// The version that both sides speak.
    pub(crate) version: u16,
    /// The process at the other end, which also wants to hear that this one is alive. `None` on the found lane.
    pub(crate) process: Option<IntroductionV1>,
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("{address}: {source}")]
    Io { address: String, source: io::Error },
    #[error("{address}: {refusal}")]
    Refused { address: String, refusal: Refusal },
    #[error("{address}: the certificate of who answers there is not for {name}")]
    OtherName { address: String, name: String },
    /// The hello was accepted, and no more than that: the other node is starting, or has to find out who calls.
    #[error("{address}: not let in yet: {source}")]
    NotAdmitted { address: String, source: io::Error },
}

impl ConnectError {
    /// The address that was tried.
    pub(crate) fn address(&self) -> &str {
        match self {
            Self::Io { address, .. }
            | Self::Refused { address, .. }
            | Self::OtherName { address, .. }
            | Self::NotAdmitted { address, .. } => address,
        }
    }

    /// Whether nobody answered at all.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut)
    }

    fn io(address: &str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { address: address.to_owned(), source }
    }
}

/// Whether who was asked belongs to the cluster that the hello named; `None` when it did not say.
pub(crate) fn is_same_cluster(answer: &Result<Connection, ConnectError>) -> Option<bool> {
    match answer {
        Err(ConnectError::Refused { refusal: Refusal::OtherCluster, .. }) => Some(false),
        // One that is starting as well accepts the hello, and ends the connection.
        Ok(_)
        | Err(
            ConnectError::NotAdmitted { .. }
            | ConnectError::Refused { refusal: Refusal::OtherNode { .. } | Refusal::NotMember { .. }, .. },
        ) => Some(true),
        Err(_) => None,
    }
}

/// Connects to `address`, and says `hello`. On all lanes but `found` it goes on with [`enter`].
pub(crate) async fn connect(
    address: &str,
    hello: &HelloV1,
    security: Option<&PeerSecurity>,
) -> Result<Connection, ConnectError> {
    let attempt = async {
        let unread_max = match hello.lane {
            Lane::Snapshot => socket::SNAPSHOT_UNREAD_MAX,
            _ => socket::UNREAD_MAX,
        };
        let Secured { input, output: mut writer, proof } =
            secure::connect(address, security, unread_max).await?;
        writer.write_all(&frame::encode("hello", 0, hello)?).await?;
        let mut reader = FrameReader::new(input);
        let answer: HelloAnswerV1 = read(&mut reader, "hello answer").await?;
        let (version, process) = match answer {
            HelloAnswerV1::Accepted { version } if hello.lane == Lane::Found => (version, None),
            HelloAnswerV1::Accepted { version } => (version, Some(read(&mut reader, "process").await?)),
            HelloAnswerV1::Refused(_) => (0, None),
        };
        Ok((Connection { reader, writer, proof, version, process }, answer))
    };
    // That this node is not let in may come only in place of an answer.
    let attempt = in_time(attempt).await.map_err(secure::explained);
    let (mut connection, answer) = attempt.map_err(ConnectError::io(address))?;
    match answer {
        HelloAnswerV1::Accepted { .. } => {
            connection.reader.accept(FRAME_BYTES_MAX);
            Ok(connection)
        }
        HelloAnswerV1::Refused(refusal) => {
            Err(ConnectError::Refused { address: address.to_owned(), refusal })
        }
    }
}

/// Says which process this is, and waits until it is let in.
pub(crate) async fn enter(
    address: &str,
    connection: &mut Connection,
    own: &IntroductionV1,
) -> Result<(), ConnectError> {
    if connection.process.is_none() {
        return Ok(());
    }
    let attempt = async {
        connection.writer.write_all(&frame::encode("process", 0, own)?).await?;
        read(&mut connection.reader, "admission").await
    };
    let not_admitted = |source| ConnectError::NotAdmitted { address: address.to_owned(), source };
    match in_time(attempt).await.map_err(not_admitted)? {
        AdmissionV1::Admitted => Ok(()),
        AdmissionV1::Refused(refusal) => Err(ConnectError::Refused { address: address.to_owned(), refusal }),
    }
}

pub(crate) async fn in_time<T>(attempt: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(HELLO_TIMEOUT, attempt).await.map_err(|_| io::ErrorKind::TimedOut)?
}

pub(crate) async fn read<T: DeserializeOwned>(
    reader: &mut FrameReader<Input>,
    what: &'static str,
) -> io::Result<T> {
    let frame = reader.next().await?.ok_or(io::ErrorKind::ConnectionAborted)?;
    Ok(codec::decode(what, &frame.body)?)
}
