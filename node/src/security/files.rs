//! Reading what the keys under `security` name. Every error names the key and the file.
//!
//! Startup, reload and `--check-config` all read and validate the files here.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use hearth_raft::PeerCredentials;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};

use crate::security::certificates::{self, Purpose, validate_chain, validate_roots};
use crate::security::tokens::TokenList;

/// What clients may speak, the first one that they speak as well.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The files of a node.
#[derive(Debug, Clone, Default)]
pub(crate) struct SecurityFiles {
    pub(crate) https: Option<HttpsFiles>,
    pub(crate) tokens: Option<PathBuf>,
    pub(crate) peers: Option<PeerFiles>,
    /// Peers without TLS are taken and called as well.
    pub(crate) peer_plain: bool,
}

/// What HTTP over TLS needs.
#[derive(Debug, Clone)]
pub(crate) struct HttpsFiles {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    /// The CAs whose certificates say who a client is.
    pub(crate) client_ca: Option<PathBuf>,
    /// The names by which clients reach the node. The certificate must cover one, if any are known.
    pub(crate) hosts: Vec<String>,
}

/// What a node proves with that it is one.
#[derive(Debug, Clone)]
pub(crate) enum PeerFiles {
    Secret(PathBuf),
    Certificate { cert: PathBuf, key: PathBuf, ca: PathBuf, node_name: String },
}

/// When the first certificate of a file ends.
pub(crate) struct Ending {
    pub(crate) key: &'static str,
    pub(crate) at: SystemTime,
}

/// By what it is seen that a file has changed; also when another one is put in its place.
type FileState = Option<(SystemTime, u64, u64)>;

impl SecurityFiles {
    /// Whether certificates say who clients are.
    pub(crate) fn knows_clients(&self) -> bool {
        self.https.as_ref().is_some_and(|files| files.client_ca.is_some())
    }

    /// The key that says how peers prove who they are.
    pub(crate) fn peers_key(&self) -> &'static str {
        match self.peers {
            Some(PeerFiles::Certificate { .. }) => "security.peer_cert",
            _ => "security.peer_secret",
        }
    }

    /// All files, each with its key, and whether it holds certificates.
    fn all(&self) -> Vec<(&'static str, &Path, bool)> {
        let mut all = Vec::new();
        if let Some(HttpsFiles { cert, key, client_ca, .. }) = &self.https {
            all.extend([("security.tls_cert", cert.as_path(), true), ("security.tls_key", key, false)]);
            all.extend(client_ca.iter().map(|path| ("security.client_ca", path.as_path(), true)));
        }
        all.extend(self.tokens.iter().map(|path| ("security.tokens", path.as_path(), false)));
        match &self.peers {
            Some(PeerFiles::Secret(path)) => all.push(("security.peer_secret", path, false)),
            Some(PeerFiles::Certificate { cert, key, ca, .. }) => all.extend([
                ("security.peer_cert", cert.as_path(), true),
                ("security.peer_key", key, false),
                ("security.peer_ca", ca, true),
            ]),
            None => {}
        }
        all
    }

    /// How the files stand.
    pub(super) fn states(&self) -> Vec<FileState> {
        let state = |path: &Path| {
            let found = std::fs::metadata(path).ok()?;
            Some((found.modified().ok()?, found.len(), found.ino()))
        };
        self.all().into_iter().map(|(_, path, _)| state(path)).collect()
    }

    /// When the certificates end. What cannot be read is not among them: that is said when it is used.
    pub(super) fn endings(&self) -> Vec<Ending> {
        let holding = self.all().into_iter().filter(|(_, _, has_certificates)| *has_certificates);
        let ending = |(key, path, _): (&'static str, &Path, bool)| {
            let ends = certificates(key, path)
                .ok()?
                .iter()
                .filter_map(|found| certificates::ends_at(found).ok())
                .min();
            ends.map(|at| Ending { key, at })
        };
        holding.filter_map(ending).collect()
    }

    pub(super) fn read_https(&self) -> anyhow::Result<Option<Arc<ServerConfig>>> {
        let Some(HttpsFiles { cert, key, client_ca, hosts }) = &self.https else { return Ok(None) };
        let chain = certificates("security.tls_cert", cert)?;
        validate_chain(&chain, Purpose::Server, hosts)
            .with_context(|| format!("security.tls_cert {}", cert.display()))?;
        let private = private_key("security.tls_key", key)?;
        #[allow(deprecated, reason = "for the lack of ML-KEM alone: see raft/src/peer/secure.rs")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        // TLS 1.2 and 1.3.
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let builder = match client_ca {
            None => builder.with_no_client_auth(),
            Some(path) => {
                let (_, roots) = roots("security.client_ca", path)?;
                let clients = WebPkiClientVerifier::builder_with_provider(roots, provider);
                // Who has none may have a token.
                builder.with_client_cert_verifier(clients.allow_unauthenticated().build()?)
            }
        };
        let mut config = builder.with_single_cert(chain, private).with_context(|| {
            format!("security.tls_cert {} and security.tls_key {}", cert.display(), key.display())
        })?;
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        Ok(Some(Arc::new(config)))
    }

    pub(super) fn read_tokens(&self) -> anyhow::Result<Option<TokenList>> {
        let Some(path) = &self.tokens else { return Ok(None) };
        let list = TokenList::parse(&text("security.tokens", path)?);
        list.map(Some).with_context(|| format!("security.tokens {}", path.display()))
    }

    pub(super) fn read_peers(&self) -> anyhow::Result<Option<PeerCredentials>> {
        Ok(Some(match &self.peers {
            None => return Ok(None),
            Some(PeerFiles::Secret(path)) => {
                let text = text("security.peer_secret", path)?;
                // One a line; while it is changed there are two.
                let lines =
                    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
                let secrets: Vec<String> = lines.map(str::to_owned).collect();
                ensure!(!secrets.is_empty(), "security.peer_secret {}: it is empty", path.display());
                PeerCredentials::Secrets(secrets)
            }
            Some(PeerFiles::Certificate { cert, key, ca, node_name }) => {
                let (chain, (roots, store)) =
                    (certificates("security.peer_cert", cert)?, roots("security.peer_ca", ca)?);
                let in_file = || format!("security.peer_cert {}", cert.display());
                validate_chain(&chain, Purpose::Peer, std::slice::from_ref(node_name))
                    .with_context(in_file)?;
                #[allow(deprecated, reason = "as in read_https")]
                let provider = Arc::new(rustls::crypto::ring::default_provider());
                // The check that the other nodes will make. `certificates` returns at least one.
                WebPkiClientVerifier::builder_with_provider(store, provider)
                    .build()?
                    .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
                    .with_context(|| {
                        format!("{}: not issued by a CA in {}. Add the CA first", in_file(), ca.display())
                    })?;
                PeerCredentials::Certificate { chain, key: private_key("security.peer_key", key)?, roots }
            }
        }))
    }
}

fn text(key: &str, path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("{key} {}", path.display()))
}

fn certificates(key: &str, path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let of_file = || format!("{key} {}", path.display());
    let found: Vec<_> = CertificateDer::pem_slice_iter(text(key, path)?.as_bytes())
        .collect::<Result<_, _>>()
        .with_context(of_file)?;
    ensure!(!found.is_empty(), "{}: it has no certificate (-----BEGIN CERTIFICATE-----)", of_file());
    Ok(found)
}

fn roots(key: &str, path: &Path) -> anyhow::Result<(Vec<CertificateDer<'static>>, Arc<RootCertStore>)> {
    let (roots, mut store) = (certificates(key, path)?, RootCertStore::empty());
    validate_roots(&roots)
        .and_then(|()| roots.iter().try_for_each(|root| Ok(store.add(root.clone())?)))
        .with_context(|| format!("{key} {}", path.display()))?;
    Ok((roots, Arc::new(store)))
}

fn private_key(key: &str, path: &Path) -> anyhow::Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(text(key, path)?.as_bytes()).with_context(|| {
        format!("{key} {}: it has no private key (-----BEGIN PRIVATE KEY-----)", path.display())
    })
}
