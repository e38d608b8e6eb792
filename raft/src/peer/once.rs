//! One question on a connection of its own.

use std::io;

use crate::codec;
use crate::peer::connect::Connection;
use crate::peer::frame;
use crate::peer::hello::{HELLO_TIMEOUT, HelloV1};
use crate::peer::link::CallError;
use crate::peer::members::Processes;
use crate::peer::message::{RequestV1, ResponseV1};

/// Connects to `address`, says `hello`, asks, and gives the answer, and the version that the other node speaks.
///
/// # Errors
/// [`CallError`] when there is no connection, or no answer, within [`HELLO_TIMEOUT`] each.
pub(crate) async fn ask(
    address: &str,
    hello: &HelloV1,
    processes: &Processes,
    request: &RequestV1<'_>,
) -> Result<(ResponseV1, u16), CallError> {
    let Connection { mut reader, mut writer, version, .. } = processes.connect(address, hello).await?;
    let exchange = async {
        writer.write_all(&frame::encode("request", 0, request)?).await?;
        let answer = reader.next().await?.ok_or(io::ErrorKind::ConnectionAborted)?;
        io::Result::Ok((codec::decode::<ResponseV1>("response", &answer.body)?, version))
    };
    tokio::time::timeout(HELLO_TIMEOUT, exchange)
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))
        .flatten()
        .map_err(|error| CallError::Unanswered(error.to_string()))
}
