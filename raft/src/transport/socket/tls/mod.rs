//! Peer authentication with TLS, which completes before any other data is exchanged.
//!
//! **Shared secret.** Every node derives the same Ed25519 key from the cluster's secret and
//! presents the public key as a raw public key (RFC 7250) in TLS 1.3. Signing the handshake with
//! that key proves knowledge of the secret. The secret is never sent, and each handshake signs
//! fresh nonces, so it cannot be replayed. Anyone who connects sees the public key and can test
//! guesses against it offline. Secrets must therefore be long, and each guess costs
//! [`PBKDF2_ITERATIONS`] iterations.
//!
//! **Generated secrets.** Each node of one machine can have its own instead: see [`generated`].
//!
//! **Certificates.** Certificates are issued by a CA that signs only for nodes. A member's name
//! must be a DNS name in its certificate, so that one member cannot impersonate another. See
//! [`PeerIdentity::allows_name`] and its callers.
//!
//! **Rotation without downtime.** [`PeerSecurity::replace`] applies to new connections and leaves
//! existing ones open. Several secrets or CAs can be accepted at once. Session resumption is
//! disabled, so a peer that authenticated with a revoked secret must authenticate again when it
//! reconnects.

mod generated;

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use arc_swap::ArcSwap;
use hearthdb_storage::disk::data_dir::peer_secret::{self, PeerSecretFile};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    AlwaysResolvesClientRawPublicKeys, Resumption, verify_server_cert_signed_by_trust_anchor,
    verify_server_name,
};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer,
    UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage, ParsedCertificate,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::transport::socket::endpoint::Endpoint;
use crate::transport::socket::stream::{PeerReader, PeerWriter};
use crate::transport::socket::tcp::TcpStream;
use crate::transport::socket::tls::generated::{GeneratedSecret, PATH_REQUEST};
use crate::transport::socket::{options, stream};

/// Minimum length of a secret, in characters.
pub const SECRET_CHARS_MIN: usize = 32;
/// Number of PBKDF2 iterations to derive a key from a secret. Takes about 30 ms, once at startup.
const PBKDF2_ITERATIONS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();
/// Salt for domain separation: the same secret yields a different key in any other use.
const KEY_SALT: &[u8] = b"hearth peers, version 1";
/// The PKCS #8 prefix that precedes the 32 bytes of an Ed25519 key (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// The first byte of a TLS connection. A plaintext peer frame starts with 0.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;
/// Placeholder server name. rustls requires one for every connection, but it is never resolved or
/// verified.
const PLACEHOLDER_SERVER_NAME: &str = "peer.invalid";

/// The credentials with which a node proves that it belongs to the cluster.
pub enum PeerCredentials {
    /// The cluster's secrets, each at least [`SECRET_CHARS_MIN`] characters long. This node uses
    /// the first and accepts all of them.
    Secrets(Vec<String>),
    /// A certificate issued for the node's name.
    Certificate {
        /// The certificate, followed by any intermediates.
        chain: Vec<CertificateDer<'static>>,
        /// The certificate's private key.
        key: PrivateKeyDer<'static>,
        /// The CAs that are trusted to issue node certificates.
        roots: Vec<CertificateDer<'static>>,
    },
}

/// Peer authentication settings. The credentials can be replaced at runtime.
pub struct PeerSecurity {
    tls: ArcSwap<TlsContexts>,
    /// Whether plaintext peer connections are also accepted and dialed, for use during a migration
    /// to TLS.
    allow_plaintext: bool,
    /// `None` if the operator has configured the credentials.
    generated: Option<Arc<GeneratedSecret>>,
}

impl fmt::Debug for PeerSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerSecurity")
            .field("allow_plaintext", &self.allow_plaintext)
            .finish_non_exhaustive()
    }
}

/// The server and client TLS configurations of a node.
struct TlsContexts {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    uses_certificates: bool,
}

/// The identity that the remote end of a connection has proved.
#[derive(Debug, Clone)]
pub(crate) enum PeerIdentity {
    /// The peer uses plaintext.
    Anonymous,
    /// The peer knows the secret that all members share.
    SharedSecret,
    /// The peer holds the private key of this certificate.
    Certificate(CertificateDer<'static>),
}

impl PeerIdentity {
    /// Returns whether the remote end may act as the node called `name`.
    pub(crate) fn allows_name(&self, name: &str) -> bool {
        let Self::Certificate(certificate) = self else {
            return true;
        };
        let (certificate, name) =
            (ParsedCertificate::try_from(certificate), ServerName::try_from(name));
        matches!((certificate, name), (Ok(certificate), Ok(name))
            if verify_server_name(&certificate, &name).is_ok())
    }
}

/// An established peer connection, after any TLS handshake.
pub(crate) struct PeerStream {
    pub(crate) reader: PeerReader,
    pub(crate) writer: PeerWriter,
    pub(crate) peer_identity: PeerIdentity,
}

/// The result of accepting a connection.
pub(crate) enum AcceptOutcome {
    /// The connection meets this node's security requirements.
    Allowed(PeerStream),
    /// The caller used plaintext although TLS is required. Nothing that it sends may be trusted.
    TlsRequired(PeerStream),
}

impl PeerSecurity {
    /// Creates the settings. If `allow_plaintext` is set, plaintext peer connections are also
    /// accepted and dialed.
    ///
    /// # Errors
    /// Returns a short description if a secret is too short, or if a certificate, key or root is
    /// unusable.
    pub fn new(credentials: PeerCredentials, allow_plaintext: bool) -> Result<Arc<Self>, String> {
        Ok(Arc::new(Self {
            tls: ArcSwap::from_pointee(TlsContexts::new(credentials)?),
            allow_plaintext,
            generated: None,
        }))
    }

    /// Creates the settings of a node whose peers are on its machine, and read each other's secrets.
    /// A node without a peer port has no `file`.
    ///
    /// # Errors
    /// Same as [`PeerSecurity::new`].
    pub fn with_generated_secret(
        file: Option<PeerSecretFile>,
        allow_plaintext: bool,
    ) -> Result<Arc<Self>, String> {
        let secret = file.as_ref().map_or_else(peer_secret::generate, |file| file.secret.clone());
        Ok(Arc::new(Self {
            tls: ArcSwap::from_pointee(TlsContexts::new(PeerCredentials::Secrets(vec![secret]))?),
            allow_plaintext,
            generated: Some(Arc::new(GeneratedSecret::new(file))),
        }))
    }

    pub(crate) fn generated_secret(&self) -> Option<&Arc<GeneratedSecret>> {
        self.generated.as_ref()
    }

    /// Returns whether the operator has allowed peers without credentials.
    pub(crate) fn admits_anyone(&self) -> bool {
        self.allow_plaintext
    }

    /// Returns whether every peer must authenticate.
    pub(crate) fn is_required(&self) -> bool {
        !self.allow_plaintext && !self.generated.as_ref().is_some_and(|it| it.has_plaintext_peers())
    }

    /// Uses `credentials` for new connections. Existing connections stay open.
    ///
    /// # Errors
    /// Same as [`PeerSecurity::new`]. On error, the previous credentials stay in use.
    pub fn replace(&self, credentials: PeerCredentials) -> Result<(), String> {
        self.tls.store(Arc::new(TlsContexts::new(credentials)?));
        Ok(())
    }

    async fn accept(&self, stream: TcpStream) -> io::Result<PeerStream> {
        let tls = self.tls.load_full();
        let stream = tls.acceptor.accept(stream).await.map_err(explain_tls_error)?;
        tls.wrap_stream(stream.into())
    }

    /// Authenticates on `stream`, or on another connection from `dial`.
    async fn connect(
        &self,
        mut stream: TcpStream,
        dial: impl Future<Output = io::Result<TcpStream>>,
    ) -> io::Result<PeerStream> {
        let own = self.tls.load_full();
        let Some(generated) = &self.generated else { return own.connect(stream).await };
        let reason = match generated::request_path(&mut stream).await {
            Ok(path) => match generated.contexts_of(path).await {
                Ok(contexts) => return contexts.connect(stream).await,
                Err(error) => format!("cannot use the peer's secret ({error})"),
            },
            Err(error) if !self.is_required() => return Err(error),
            Err(_) => {
                stream = dial.await?;
                "the peer has generated no secret".to_owned()
            }
        };
        // The peer may have a copy of this node's secret.
        own.connect(stream).await.map_err(|error| {
            let remedy = "Unless all nodes require credentials, and run as one user on one machine, \
                          each needs the same security.peer_secret";
            io::Error::new(error.kind(), format!("{reason}. {remedy}"))
        })
    }
}

/// Sets up an inbound peer connection, performing the TLS handshake if applicable.
///
/// # Errors
/// Returns connection errors, and fails if the caller cannot be authenticated.
pub(crate) async fn accept(
    mut stream: TcpStream,
    security: Option<&PeerSecurity>,
) -> io::Result<AcceptOutcome> {
    options::configure_socket(&stream, options::SEND_TIMEOUT)?;
    let Some(security) = security else {
        return plaintext_stream(stream).map(AcceptOutcome::Allowed);
    };
    let mut first_byte = [0];
    if stream.peek(&mut first_byte).await? == 0 {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    if let Some(generated) =
        security.generated.as_ref().filter(|_| first_byte[0] == PATH_REQUEST[0])
    {
        generated.send_path(&mut stream).await?;
        security.accept(stream).await.map(AcceptOutcome::Allowed)
    } else if first_byte == [TLS_HANDSHAKE_BYTE] {
        security.accept(stream).await.map(AcceptOutcome::Allowed)
    } else if !security.is_required() {
        plaintext_stream(stream).map(AcceptOutcome::Allowed)
    } else {
        plaintext_stream(stream).map(AcceptOutcome::TlsRequired)
    }
}

/// Connects to `endpoint`. The connection is closed if sent data stays unread for
/// `send_timeout`.
///
/// # Errors
/// Returns connection errors, and fails if TLS authentication fails.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    security: Option<&PeerSecurity>,
    send_timeout: Duration,
) -> io::Result<PeerStream> {
    let dial = async || {
        let stream = endpoint.dial().await?;
        options::configure_socket(&stream, send_timeout)?;
        io::Result::Ok(stream)
    };
    let Some(security) = security else {
        return plaintext_stream(dial().await?);
    };
    match security.connect(dial().await?, dial()).await {
        Err(_) if !security.is_required() => plaintext_stream(dial().await?),
        connected => connected,
    }
}

fn plaintext_stream(stream: TcpStream) -> io::Result<PeerStream> {
    let (reader, writer) = stream::split_plaintext(stream)?;
    Ok(PeerStream { reader, writer, peer_identity: PeerIdentity::Anonymous })
}

/// Adds an actionable explanation to a TLS error. Most such errors mean that two nodes have
/// mismatched credentials.
pub(crate) fn explain_tls_error(error: io::Error) -> io::Error {
    let cause = match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
        Some(Error::AlertReceived(_)) => {
            "the peer rejected this node's security.peer_secret or certificate"
        }
        Some(Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => "the peer's certificate has expired. Renew it",
        Some(Error::InvalidCertificate(_)) => {
            "the peer has a different security.peer_secret, or a certificate that was not issued \
             by security.peer_ca"
        }
        Some(Error::NoCertificatesPresented | Error::PeerIncompatible(_)) => {
            "one node uses security.peer_secret and the other uses a certificate. Configure the \
             same method on both"
        }
        Some(Error::InvalidMessage(_)) => {
            "the peer does not use TLS. Configure security.peer_secret or a certificate on every \
             node"
        }
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the peer closed the connection during the TLS handshake. Check that it has \
             security.peer_secret or a certificate"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{cause} ({error})"))
}

impl TlsContexts {
    fn new(credentials: PeerCredentials) -> Result<Self, String> {
        let to_message = |error: Error| error.to_string();
        match credentials {
            PeerCredentials::Secrets(secrets) => {
                let keys: Vec<_> =
                    secrets.iter().map(|secret| derive_key(secret)).collect::<Result<_, _>>()?;
                Self::from_secret_keys(&keys).map_err(to_message)
            }
            PeerCredentials::Certificate { chain, key, roots } => {
                let mut store = RootCertStore::empty();
                for root in roots {
                    store.add(root).map_err(|error| format!("security.peer_ca: {error}"))?;
                }
                Self::from_certificate(chain, key, Arc::new(store))
            }
        }
    }

    fn from_secret_keys(keys: &[Arc<CertifiedKey>]) -> Result<Self, Error> {
        let local_key = keys
            .first()
            .cloned()
            .ok_or_else(|| Error::General("no secret is configured".to_owned()))?;
        let provider = provider();
        let accepted_keys = keys.iter().flat_map(|key| &key.cert).map(|key| key.to_vec()).collect();
        let verifier = Arc::new(SharedSecretVerifier {
            accepted_keys,
            algorithms: provider.signature_verification_algorithms,
        });
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::clone(&verifier) as _)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(
                &local_key,
            ))));
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(local_key)));
        Ok(Self::from_configs(server, client, false))
    }

    fn from_certificate(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: Arc<RootCertStore>,
    ) -> Result<Self, String> {
        let provider = provider();
        // Do not disclose the node CA to connecting clients.
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .clear_root_hint_subjects()
                .build()
                .map_err(|error| format!("security.peer_ca: {error}"))?;
        let algorithms = provider.signature_verification_algorithms;
        let server_verifier = Arc::new(NodeCaVerifier { roots, algorithms });
        let invalid_certificate =
            |error: Error| format!("security.peer_cert and security.peer_key: {error}");
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .and_then(|builder| {
                builder
                    .with_client_cert_verifier(client_verifier)
                    .with_single_cert(chain.clone(), key.clone_key())
            })
            .map_err(invalid_certificate)?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .and_then(|builder| {
                let builder = builder.dangerous().with_custom_certificate_verifier(server_verifier);
                builder.with_client_auth_cert(chain, key)
            })
            .map_err(invalid_certificate)?;
        Ok(Self::from_configs(server, client, true))
    }

    fn from_configs(
        mut server: ServerConfig,
        mut client: ClientConfig,
        uses_certificates: bool,
    ) -> Self {
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        let (acceptor, connector) = (Arc::new(server).into(), Arc::new(client).into());
        Self { acceptor, connector, uses_certificates }
    }

    async fn connect(&self, stream: TcpStream) -> io::Result<PeerStream> {
        let name = ServerName::try_from(PLACEHOLDER_SERVER_NAME).map_err(io::Error::other)?;
        let stream = self.connector.connect(name, stream).await.map_err(explain_tls_error)?;
        self.wrap_stream(stream.into())
    }

    fn wrap_stream(&self, stream: TlsStream<TcpStream>) -> io::Result<PeerStream> {
        let certificates = stream.get_ref().1.peer_certificates();
        let certificate = certificates.and_then(<[_]>::first).filter(|_| self.uses_certificates);
        let peer_identity = certificate.map_or(PeerIdentity::SharedSecret, |presented| {
            PeerIdentity::Certificate(presented.clone().into_owned())
        });
        let (reader, writer) = stream::split_tls(stream)?;
        Ok(PeerStream { reader, writer, peer_identity })
    }
}

/// Returns the ring provider, which is small and builds quickly. Only aws-lc offers the
/// post-quantum ML-KEM key exchange, which would protect recorded traffic from future decryption.
#[allow(
    deprecated,
    reason = "rustls 0.23.49 deprecates the ring provider only because it has no ML-KEM"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Derives the signing key for a secret. The public key takes the place of a certificate.
fn derive_key(secret: &str) -> Result<Arc<CertifiedKey>, String> {
    let chars = secret.chars().count();
    if chars < SECRET_CHARS_MIN {
        return Err(format!(
            "the secret has {chars} characters, but at least {SECRET_CHARS_MIN} are required"
        ));
    }
    let mut pkcs8 = [0; ED25519_PKCS8_PREFIX.len() + 32];
    let (prefix, seed) = pkcs8.split_at_mut(ED25519_PKCS8_PREFIX.len());
    prefix.copy_from_slice(&ED25519_PKCS8_PREFIX);
    ring::pbkdf2::derive(
        ring::pbkdf2::PBKDF2_HMAC_SHA256,
        PBKDF2_ITERATIONS,
        KEY_SALT,
        secret.as_bytes(),
        seed,
    );
    let key =
        any_eddsa_type(&PrivatePkcs8KeyDer::from(&pkcs8[..])).map_err(|error| error.to_string())?;
    let public = key.public_key().ok_or("the derived key has no public key")?.to_vec();
    Ok(Arc::new(CertifiedKey::new(vec![CertificateDer::from(public)], key)))
}

/// Accepts any peer that holds the key derived from one of the secrets.
#[derive(Debug)]
struct SharedSecretVerifier {
    /// The accepted public keys.
    accepted_keys: Vec<Vec<u8>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl SharedSecretVerifier {
    fn check_key(&self, presented: &[u8]) -> Result<(), Error> {
        if self.accepted_keys.iter().any(|known| known == presented) {
            Ok(())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }
}

/// The methods that the verifier traits for servers and for clients have in common.
macro_rules! raw_key_signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            // Raw public keys are only used with TLS 1.3.
            Err(Error::General("TLS 1.2 is not supported between peers".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let key = SubjectPublicKeyInfoDer::from(key.as_ref());
            verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for SharedSecretVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_key(end_entity).map(|()| ServerCertVerified::assertion())
    }

    raw_key_signature_methods!();
}

impl ClientCertVerifier for SharedSecretVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_key(end_entity).map(|()| ClientCertVerified::assertion())
    }

    raw_key_signature_methods!();
}

/// Accepts any certificate issued by a node CA. The name is verified later, once the expected
/// member is known.
#[derive(Debug)]
struct NodeCaVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NodeCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests;
