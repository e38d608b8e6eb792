//! TLS handshake for HTTPS clients.

use std::io;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::security::certificates::ClientCertificate;

/// First byte of a TLS connection. No HTTP request starts with it.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// TLS configuration for client connections. Replacing it does not affect open connections.
///
/// TLS sessions can be resumed only under the same configuration, so a client whose CA has been
/// removed is verified again.
pub(crate) struct HttpsAcceptor(ArcSwap<ServerConfig>);

impl HttpsAcceptor {
    pub(crate) fn new(config: Arc<ServerConfig>) -> Self {
        Self(ArcSwap::new(config))
    }

    pub(crate) fn replace(&self, config: Arc<ServerConfig>) {
        self.0.store(config);
    }

    /// Waits for the client's first byte and returns whether it starts a TLS handshake.
    ///
    /// # Errors
    /// Returns any I/O error of the connection.
    pub(crate) async fn is_tls(stream: &TcpStream) -> io::Result<bool> {
        let mut first = [0];
        let read = stream.peek(&mut first).await?;
        // Treat a client that disconnects immediately as a TLS client.
        Ok(read == 0 || first == [TLS_HANDSHAKE_BYTE])
    }

    /// Performs the TLS handshake.
    ///
    /// # Errors
    /// Fails on an I/O error or if the handshake is unsuccessful.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, Option<ClientCertificate>)> {
        let stream = TlsAcceptor::from(self.0.load_full()).accept(stream).await?;
        let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = presented.map(ClientCertificate::new).transpose();
        Ok((stream, certificate.map_err(io::Error::other)?))
    }
}
