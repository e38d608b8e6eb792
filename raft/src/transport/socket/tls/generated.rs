//! Authentication between the nodes of one machine, which needs no configuration.
//!
//! Each node generates its own secret, and keeps it in its data directory. A caller asks for the path
//! of that file, reads it, and then performs the usual TLS handshake with the callee's secret. A peer
//! is therefore whoever could read the node's data anyway, and no secret is ever sent.
//!
//! ```text
//! caller: PATH_REQUEST    callee: length (u16, big-endian), path    both: TLS
//! ```
//!
//! A node without a generated secret, including one of release 0.8.0, takes the request for an
//! invalid frame, and closes the connection.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearthdb_io::threads::blocking::blocking;
use hearthdb_storage::disk::data_dir::peer_secret::{self, PeerSecretFile};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{PeerCredentials, TlsContexts};
use crate::transport::socket::tcp::TcpStream;

/// Its first byte differs from those of TLS and of a frame.
pub(super) const PATH_REQUEST: [u8; 4] = *b"\x01KEY";
const PATH_BYTES_MAX: usize = 4096;
/// Maximum number of secrets whose derived keys are kept.
const PEERS_MAX: usize = 64;

/// The state of a node that has no configured peer credentials.
pub(crate) struct GeneratedSecret {
    /// `None` on a node that has no peer port.
    file: Option<PeerSecretFile>,
    /// See [`PeerSecretFile::has_plaintext_peers`].
    has_plaintext_peers: AtomicBool,
    /// By the secret of the peer. Deriving a key is slow.
    peers: Mutex<HashMap<String, Arc<TlsContexts>>>,
}

impl GeneratedSecret {
    pub(super) fn new(file: Option<PeerSecretFile>) -> Self {
        let has_plaintext_peers = file.as_ref().is_some_and(|file| file.has_plaintext_peers);
        Self { file, has_plaintext_peers: has_plaintext_peers.into(), peers: Mutex::default() }
    }

    /// Returns whether members from before this node had a secret may still connect without one.
    pub(crate) fn has_plaintext_peers(&self) -> bool {
        self.has_plaintext_peers.load(Ordering::Relaxed)
    }

    /// Requires authentication of new connections, also after a restart. Blocks on disk I/O.
    pub(crate) fn require_authentication(&self) -> io::Result<()> {
        self.has_plaintext_peers.store(false, Ordering::Relaxed);
        self.file.iter().try_for_each(PeerSecretFile::record_no_plaintext_peers)
    }

    /// Reads a [`PATH_REQUEST`], and responds to it.
    pub(super) async fn send_path(&self, stream: &mut TcpStream) -> io::Result<()> {
        let mut request = [0; PATH_REQUEST.len()];
        stream.read_exact(&mut request).await?;
        let file = self.file.as_ref().filter(|_| request == PATH_REQUEST);
        let path = file.ok_or(io::ErrorKind::Unsupported)?.path.as_os_str().as_bytes();
        let length = u16::try_from(path.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes(), path].concat()).await
    }

    /// Returns the TLS settings for the node that keeps its secret at `path`.
    pub(super) async fn contexts_of(
        self: &Arc<Self>,
        path: PathBuf,
    ) -> io::Result<Arc<TlsContexts>> {
        let this = Arc::clone(self);
        let load = move || {
            let secret = peer_secret::read_of_running_node(&path)?;
            // Held while the key is derived, because a node opens several connections at once.
            let mut peers = this.peers.lock();
            if let Some(contexts) = peers.get(&secret) {
                return Ok(Arc::clone(contexts));
            }
            let credentials = PeerCredentials::Secrets(vec![secret.clone()]);
            let contexts = Arc::new(TlsContexts::new(credentials).map_err(io::Error::other)?);
            if peers.len() >= PEERS_MAX {
                peers.clear();
            }
            peers.insert(secret, Arc::clone(&contexts));
            Ok(contexts)
        };
        blocking(load).await.map_err(io::Error::other)?
    }
}

/// Asks the callee for the path of its secret.
///
/// # Errors
/// Fails if it has generated none.
pub(super) async fn request_path(stream: &mut TcpStream) -> io::Result<PathBuf> {
    stream.write_all(&PATH_REQUEST).await?;
    let length = usize::from(stream.read_u16().await?);
    if length > PATH_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut path = vec![0; length];
    stream.read_exact(&mut path).await?;
    Ok(OsString::from_vec(path).into())
}
