//! Reads the files that the `security` settings refer to. Every error names the setting and the
//! file, and never quotes its content.
//!
//! Startup, reload and `--check-config` all use this module to read and validate the files.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, anyhow, ensure};
use hearthdb_api::crypto::PROVIDER;
use hearthdb_api::text::file::read_bundle;
use hearthdb_api::tokens::redact;
use hearthdb_raft::PeerCredentials;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;

use crate::security::certificates::{self, validate_roots};
use crate::security::defects::{CURVES, FEATURE_HINT, Purpose, node_defects};
use crate::security::revocation::Revocations;
use crate::security::tokens::TokenList;

/// The length of the shortest peer secret. Tokens and keys are longer.
const SECRET_BYTES_MIN: usize = 32;

/// Paths of a node's certificate, token and secret files.
#[derive(Debug, Clone, Default)]
pub struct SecurityFiles {
    pub https: Option<HttpsFiles>,
    /// For `app.listen`.
    pub application_https: Option<HttpsFiles>,
    pub tokens: Option<PathBuf>,
    /// Whether client certificates are treated as etcd treats them.
    pub client_cert_auth: bool,
    pub peers: Option<PeerFiles>,
    /// Whether plaintext peer connections are also allowed, both incoming and outgoing.
    pub peer_allow_plaintext: bool,
}

/// Files for serving HTTPS.
#[derive(Debug, Clone)]
pub struct HttpsFiles {
    /// The names of the settings `cert` and `key`.
    pub cert_setting: &'static str,
    pub key_setting: &'static str,
    pub cert: PathBuf,
    pub key: PathBuf,
    /// CAs that are trusted to issue client certificates.
    pub client_ca: Option<PathBuf>,
    /// Revocation lists for client certificates.
    pub client_crl: Option<PathBuf>,
    /// The names by which clients reach the node. The certificate should cover one.
    pub hosts: Vec<String>,
}

/// Credentials with which a node authenticates to its peers.
#[derive(Debug, Clone)]
pub enum PeerFiles {
    Secret(PathBuf),
    Certificate { cert: PathBuf, key: PathBuf, ca: PathBuf, node_name: String },
}

/// Earliest expiry time among the certificates in a file.
pub(crate) struct CertificateExpiry {
    pub setting: &'static str,
    pub expires_at: SystemTime,
}

/// Modification time, size and inode of a file, used to detect that it was changed or replaced.
type FileFingerprint = Option<(SystemTime, u64, u64)>;

impl SecurityFiles {
    /// Returns whether clients can authenticate with certificates.
    pub(crate) fn has_client_ca(&self) -> bool {
        self.https.as_ref().is_some_and(|files| files.client_ca.is_some())
    }

    /// Returns the name of the setting that configures peer authentication.
    pub(crate) fn peer_auth_setting(&self) -> &'static str {
        match self.peers {
            Some(PeerFiles::Certificate { .. }) => "security.peer_cert",
            _ => "security.peer_secret",
        }
    }

    /// Returns each file's setting name and path, and whether it contains certificates.
    fn configured_files(&self) -> Vec<(&'static str, &PathBuf, bool)> {
        let mut files = Vec::new();
        for https in self.https.iter().chain(&self.application_https) {
            files.push((https.cert_setting, &https.cert, true));
            files.push((https.key_setting, &https.key, false));
        }
        if let Some(https) = &self.https {
            if let Some(path) = &https.client_ca {
                files.push(("security.client_ca", path, true));
            }
            if let Some(path) = &https.client_crl {
                files.push(("security.client_crl", path, false));
            }
        }
        if let Some(path) = &self.tokens {
            files.push(("security.tokens", path, false));
        }
        match &self.peers {
            Some(PeerFiles::Secret(path)) => files.push(("security.peer_secret", path, false)),
            Some(PeerFiles::Certificate { cert, key, ca, .. }) => files.extend([
                ("security.peer_cert", cert, true),
                ("security.peer_key", key, false),
                ("security.peer_ca", ca, true),
            ]),
            None => {}
        }
        files
    }

    /// Returns the current fingerprint of each file.
    pub(super) fn fingerprints(&self) -> Vec<FileFingerprint> {
        let fingerprint = |path: &Path| {
            let metadata = std::fs::metadata(path).ok()?;
            Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
        };
        self.configured_files().into_iter().map(|(_, path, _)| fingerprint(path)).collect()
    }

    /// Returns the certificate expiry times. Unreadable files are skipped, because loading them
    /// reports the error.
    pub(super) fn expiries(&self) -> Vec<CertificateExpiry> {
        let files = self.configured_files().into_iter();
        files
            .filter(|(.., has_certificates)| *has_certificates)
            .filter_map(|(setting, path, _)| {
                let found = read_certificates(setting, path).ok()?;
                let expires_at = found.iter().flat_map(certificates::expires_at).min()?;
                Some(CertificateExpiry { setting, expires_at })
            })
            .collect()
    }

    pub(super) fn read_tokens(&self) -> anyhow::Result<Option<TokenList>> {
        let Some(path) = &self.tokens else {
            return Ok(None);
        };
        let list = TokenList::parse(&read_text("security.tokens", path)?);
        list.map(Some).with_context(|| format!("security.tokens {}", path.display()))
    }

    pub(super) fn read_peer_credentials(&self) -> anyhow::Result<Option<PeerCredentials>> {
        Ok(Some(match &self.peers {
            None => return Ok(None),
            Some(PeerFiles::Secret(path)) => {
                let text = read_text("security.peer_secret", path)?;
                // In UTF-16 without a byte order mark, a comment would count as a secret.
                ensure!(
                    !text.contains('\0'),
                    "security.peer_secret {}: the file has NUL characters. Save it as UTF-8",
                    path.display()
                );
                // One secret per line. There are two during a rotation.
                let lines = text
                    .lines()
                    .map(str::trim)
                    .filter(|line| !line.is_empty() && !line.starts_with('#'));
                let secrets: Vec<String> = lines.map(str::to_owned).collect();
                ensure!(
                    !secrets.is_empty(),
                    "security.peer_secret {}: the file is empty",
                    path.display()
                );
                PeerCredentials::Secrets(secrets)
            }
            Some(PeerFiles::Certificate { cert, key, ca, node_name }) => {
                let chain = read_certificates("security.peer_cert", cert)?;
                let (roots, store) = read_roots("security.peer_ca", ca)?;
                let cert_context = || format!("security.peer_cert {}", cert.display());
                let defects = node_defects(&chain, Purpose::Peer, std::slice::from_ref(node_name))
                    .with_context(cert_context)?;
                ensure!(
                    defects.is_empty(),
                    "{}: {}",
                    cert_context(),
                    Purpose::Peer.explain(&defects)
                );
                #[allow(deprecated, reason = "the provider of the peer transport")]
                let provider = Arc::new(rustls::crypto::ring::default_provider());
                // Run the same check as the other nodes will. `read_certificates` returns at least
                // one certificate.
                WebPkiClientVerifier::builder_with_provider(store, provider)
                    .build()?
                    .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
                    .with_context(|| {
                        format!(
                            "{}: not issued by a CA in {}. Add the CA first",
                            cert_context(),
                            ca.display()
                        )
                    })?;
                PeerCredentials::Certificate {
                    chain,
                    key: read_private_key("security.peer_key", key)?,
                    roots,
                }
            }
        }))
    }
}

impl HttpsFiles {
    /// Reads the node's certificates and the key that matches them.
    pub(super) fn read_identity(&self) -> anyhow::Result<CertifiedKey> {
        let cert_file = describe(self.cert_setting, &self.cert);
        let key_file = describe(self.key_setting, &self.key);
        let chain = read_certificates(self.cert_setting, &self.cert)?;
        let key = read_private_key(self.key_setting, &self.key)?;
        let key = PROVIDER.key_provider.load_private_key(key).map_err(|_| {
            anyhow!(
                "{key_file}: the key is not RSA with 2048, 3072 or 4096 bits, \
                 {CURVES}{FEATURE_HINT}. {}",
                Purpose::Server.remedy()
            )
        })?;
        // rustls compares the keys only for certificates that it could also verify.
        let leaf = certificates::parse(&chain[0]).context(cert_file.clone())?;
        ensure!(
            key.public_key().is_some_and(|it| it.as_ref() == leaf.public_key().raw),
            "{cert_file} and {key_file}: the first certificate does not match the key. List the \
             node's own certificate first"
        );
        Ok(CertifiedKey::new(chain, key))
    }

    pub(super) fn read_revocations(&self) -> anyhow::Result<Revocations> {
        let Some(path) = &self.client_crl else { return Ok(Revocations::default()) };
        let context = || describe("security.client_crl", path);
        Revocations::parse(&std::fs::read(path).with_context(context)?).with_context(context)
    }
}

/// Names a setting and its file, unless the value may be a secret in place of a path.
pub(super) fn describe(setting: &str, path: &Path) -> String {
    let text = path.to_string_lossy();
    // Base64 has slashes too, so a short last component is not enough.
    let is_path = path.file_name().is_some_and(|name| name.len() < SECRET_BYTES_MIN)
        && (text.starts_with(['/', '.']) && path.extension().is_some()
            || path.parent().is_some_and(Path::is_dir));
    if is_path || text.len() < SECRET_BYTES_MIN || path.exists() {
        format!("{setting} {}", redact(&text))
    } else {
        format!("{setting} (must be a path; not shown, because it may be a secret)")
    }
}

fn read_text(setting: &str, path: &Path) -> anyhow::Result<String> {
    File::open(path).and_then(read_bundle).with_context(|| describe(setting, path))
}

/// Returns at least one certificate.
pub(super) fn read_certificates(
    setting: &str,
    path: &Path,
) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let context = || describe(setting, path);
    // The errors of the PEM parser quote a line, which may hold a whole key.
    let found: Vec<_> = CertificateDer::pem_slice_iter(read_text(setting, path)?.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| anyhow!("{}: the file is incomplete, or not valid PEM", context()))?;
    ensure!(
        !found.is_empty(),
        "{}: the file has no certificate (-----BEGIN CERTIFICATE-----)",
        context()
    );
    Ok(found)
}

pub(super) fn read_roots(
    setting: &str,
    path: &Path,
) -> anyhow::Result<(Vec<CertificateDer<'static>>, Arc<RootCertStore>)> {
    let (roots, mut store) = (read_certificates(setting, path)?, RootCertStore::empty());
    validate_roots(&roots)
        .and_then(|()| roots.iter().try_for_each(|root| Ok(store.add(root.clone())?)))
        .with_context(|| format!("{setting} {}", path.display()))?;
    Ok((roots, Arc::new(store)))
}

fn read_private_key(setting: &str, path: &Path) -> anyhow::Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(read_text(setting, path)?.as_bytes()).map_err(|_| {
        anyhow!(
            "{setting} {}: the file has no private key (-----BEGIN PRIVATE KEY-----)",
            path.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_is_never_a_peer_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let peers = Some(PeerFiles::Secret(file.path().to_owned()));
        let files = SecurityFiles { peers, ..SecurityFiles::default() };
        let read = |bytes: Vec<u8>| {
            std::fs::write(file.path(), bytes).unwrap();
            match files.read_peer_credentials() {
                Ok(Some(PeerCredentials::Secrets(secrets))) => Some(secrets.join(",")),
                _ => None,
            }
        };
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let text = "\u{feff}# old\r\none\r\n\u{feff}# new\r\ntwo\r\n";
        assert_eq!(read(text.into()).unwrap(), "one,two");
        assert_eq!(read(utf16(text)).unwrap(), "one,two");
        assert_eq!(read(utf16("# old\none\n")), None);
    }
}
