//! A single request on a dedicated connection.

use crate::transport::frame;
use crate::transport::handshake::client::{Connection, read_record, with_handshake_timeout};
use crate::transport::handshake::message::HandshakeV1;
use crate::transport::handshake::registry::PeerRegistry;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{RequestV1, ResponseV1};

/// Connects to `address` with `handshake` and sends `request`. Returns the response
/// and the peer's protocol version.
///
/// # Errors
/// Returns a [`CallError`] if connecting or the request fails. Each step is limited to
/// the handshake timeout.
pub(crate) async fn call(
    address: &str,
    handshake: &HandshakeV1,
    registry: &PeerRegistry,
    request: &RequestV1<'_>,
) -> Result<(ResponseV1, u16), CallError> {
    let Connection { mut reader, mut writer, version, .. } =
        registry.connect(address, handshake).await?;
    if version < request.min_protocol_version() {
        return Err(CallError::UnsupportedByPeer(address.to_owned()));
    }
    let exchange = async {
        writer.write_all(&frame::encode("request", 0, request)?).await?;
        Ok((read_record(&mut reader, "response").await?, version))
    };
    with_handshake_timeout(exchange).await.map_err(|error| CallError::NoResponse(error.to_string()))
}
