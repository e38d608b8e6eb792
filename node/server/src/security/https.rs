//! TLS handshake for HTTPS clients.

use std::io;
use std::mem::discriminant;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use hearthdb_api::crypto::PROVIDER;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::sign::SingleCertAndKey;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::security::certificates::{ClientCertificate, parse};
use crate::security::defects::{Defect, Purpose, has_supported_key, node_defects};
use crate::security::files::{HttpsFiles, describe, read_certificates, read_roots};
use crate::security::revocation::Revocations;
use crate::security::verifier::ClientVerifier;

/// ALPN protocols, in order of preference.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// First byte of a TLS connection. No HTTP request starts with it.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// TLS configuration for client connections. Replacing it does not affect open connections.
///
/// TLS sessions can be resumed only under the same configuration, so a client whose CA has been
/// removed is verified again.
pub struct HttpsAcceptor {
    files: HttpsFiles,
    tls: ArcSwap<Tls>,
    /// Shared with the certificates of open connections.
    revocations: Arc<ArcSwap<Revocations>>,
}

/// One version of the node's certificate, its key and the client CAs.
struct Tls {
    config: Arc<ServerConfig>,
    chain: Vec<CertificateDer<'static>>,
    /// The defects of `chain` when it was read.
    defects: Vec<Defect>,
    clients: Option<Arc<ClientVerifier>>,
    warnings: Vec<String>,
}

impl Tls {
    fn read(files: &HttpsFiles, revocations: &Arc<ArcSwap<Revocations>>) -> anyhow::Result<Self> {
        let identity = files.read_identity()?;
        let (chain, file) = (identity.cert.clone(), describe(files.cert_setting, &files.cert));
        let defects = node_defects(&chain, Purpose::Server, &files.hosts).context(file.clone())?;
        let mut warnings = Vec::new();
        if !defects.is_empty() {
            let reasons = Purpose::Server.explain(&defects);
            warnings.push(format!("{file}: clients may refuse the certificate: {reasons}"));
        }
        let mut clients = None;
        if let Some(path) = &files.client_ca {
            let (trusted, _) = read_roots("security.client_ca", path)?;
            for der in &trusted {
                let ca = parse(der)?;
                if !has_supported_key(&ca) {
                    warnings.push(format!(
                        "security.client_ca: the clients of {} are refused: {}. Create a new CA \
                         with `hearth security init`",
                        ca.subject(),
                        Defect::Key
                    ));
                }
            }
            clients = Some(Arc::new(ClientVerifier::new(trusted, Arc::clone(revocations))?));
        }
        // TLS 1.2 and 1.3.
        let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_safe_default_protocol_versions()?;
        let builder = match clients.clone() {
            None => builder.with_no_client_auth(),
            Some(clients) => builder.with_client_cert_verifier(clients),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        Ok(Self { config: Arc::new(config), chain, defects, clients, warnings })
    }
}

impl HttpsAcceptor {
    /// Reads the files. Like etcd, accepts any certificate that matches the key, because only the
    /// clients know what they require.
    pub(super) fn load(files: &HttpsFiles) -> anyhow::Result<Self> {
        let revocations = Arc::new(ArcSwap::from_pointee(files.read_revocations()?));
        let tls = ArcSwap::from_pointee(Tls::read(files, &revocations)?);
        Ok(Self { files: files.clone(), tls, revocations })
    }

    pub(super) fn reload_revocations(&self) -> anyhow::Result<()> {
        let mut revocations = self.files.read_revocations()?;
        revocations.keep_missing(&self.revocations.load());
        self.revocations.store(Arc::new(revocations));
        Ok(())
    }

    /// Refuses a certificate with a kind of defect that the clients do not already tolerate.
    pub(super) fn reload_certificates(&self) -> anyhow::Result<()> {
        let new = Tls::read(&self.files, &self.revocations)?;
        // The certificate in use may have expired, or become valid, since it was read.
        let known = node_defects(&self.tls.load().chain, Purpose::Server, &self.files.hosts)?;
        self.refuse_defects(&new, |defect| {
            known.iter().all(|it| discriminant(it) != discriminant(defect))
        })?;
        self.tls.store(Arc::new(new));
        Ok(())
    }

    fn refuse_defects(
        &self,
        tls: &Tls,
        is_refused: impl Fn(&Defect) -> bool,
    ) -> anyhow::Result<()> {
        ensure!(
            !tls.defects.iter().any(is_refused),
            "{}: {}",
            describe(self.files.cert_setting, &self.files.cert),
            Purpose::Server.explain(&tls.defects)
        );
        Ok(())
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.tls.load().warnings.clone();
        warnings.extend(self.revocations.load().warning());
        warnings
    }

    /// Fails if no client that verifies the node would accept it, or if the node would refuse the
    /// certificate in one of `client_files`.
    pub(super) fn check(&self, client_files: &[PathBuf]) -> anyhow::Result<()> {
        const FLAG: &str = "--check-client-cert";
        let tls = self.tls.load();
        self.refuse_defects(&tls, |it| matches!(it, Defect::Validity(..) | Defect::Usage(_)))?;
        let Some(clients) = &tls.clients else { return Ok(()) };
        let mut refusals = Vec::new();
        for path in client_files {
            let chain = read_certificates(FLAG, path)?;
            let is_leaf =
                |der| parse(der).is_ok_and(|it| !it.is_ca() && it.subject() != it.issuer());
            if let Err(error) = clients.verify(&chain) {
                refusals.push(format!("{}: {error}", describe(FLAG, path)));
            } else if chain.iter().skip(1).any(is_leaf) {
                let file = describe(FLAG, path);
                refusals.push(format!("{file}: has several clients. Pass one file for each"));
            }
        }
        ensure!(refusals.is_empty(), refusals.join("\n"));
        Ok(())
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
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, Option<ClientCertificate>)> {
        let config = Arc::clone(&self.tls.load().config);
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let presented = stream.get_ref().1.peer_certificates().filter(|it| !it.is_empty());
        let certificate =
            presented.map(|it| ClientCertificate::new(it, &self.revocations)).transpose();
        Ok((stream, certificate.map_err(io::Error::other)?))
    }
}
