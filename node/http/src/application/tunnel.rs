//! Makes an upgraded connection, such as a WebSocket, revocable.
//!
//! hyper hands such a connection directly to the handler. The handler therefore gets an in-memory
//! connection instead, and a task relays the data for as long as the request is allowed. That works
//! alike for HTTP/1 and for one stream of an HTTP/2 connection.

use std::future::{pending, ready};
use std::io;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use axum::body::Body;
use axum::http::{Extensions, Response, StatusCode};
use hearthdb_server::request::access::authorization::Authorization;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::Error;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, split};

/// Size of each buffer of a tunnel.
const BUFFER_BYTES: usize = 8 * 1024;

/// Replaces the upgrade in the `extensions` of a request, if it asks for one.
pub(super) async fn intercept(
    extensions: &mut Extensions,
    node: &Arc<NodeState>,
    authorization: &Authorization,
) -> Result<(), Error> {
    let Some(client) = extensions.remove::<OnUpgrade>() else { return Ok(()) };
    let (upgrade, handler) = Box::pin(upgrade_in_memory()).await.map_err(Error::internal)?;
    extensions.insert(upgrade);
    let (node, authorization) = (Arc::clone(node), authorization.clone());
    tokio::spawn(async move {
        // This fails if the handler declines the upgrade.
        let Ok(client) = client.await else { return };
        let ((from_client, to_client), (from_handler, to_handler)) =
            (split(TokioIo::new(client)), split(handler));
        let is_allowed = || authorization.check(&node, None).is_ok();
        // After any error, each side sees a closed connection.
        tokio::select! {
            _ = relay(from_handler, to_client, is_allowed) => {}
            () = async {
                drop(relay(from_client, to_handler, is_allowed).await);
                // The handler's last data may still be on its way.
                pending().await
            } => {}
            _ = authorization.revoked(&node) => {}
        }
    });
    Ok(())
}

/// Copies data until it ends, fails or is no longer allowed, and then shuts `to` down.
async fn relay(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_allowed: impl Fn() -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(length @ 1..) = from.read(&mut buffer).await
        && is_allowed()
    {
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
    }
    to.shutdown().await
}

/// Returns an upgrade and the other end of its connection. Only a handshake can create one.
async fn upgrade_in_memory() -> anyhow::Result<(OnUpgrade, DuplexStream)> {
    let (mut near, far) = tokio::io::duplex(BUFFER_BYTES);
    near.write_all(b"GET / HTTP/1.1\r\nconnection: upgrade\r\nupgrade: tunnel\r\n\r\n").await?;
    let upgrade = OnceLock::new();
    let accept = service_fn(|request| {
        upgrade.get_or_init(|| hyper::upgrade::on(request));
        ready(Response::builder().status(StatusCode::SWITCHING_PROTOCOLS).body(Body::empty()))
    });
    Builder::new().serve_connection(TokioIo::new(far), accept).with_upgrades().await?;
    // The whole response is in the buffer by now.
    near.read_buf(&mut Vec::with_capacity(BUFFER_BYTES)).await?;
    Ok((upgrade.into_inner().context("the upgrade was not requested")?, near))
}
