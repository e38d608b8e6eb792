//! TLS for `https://` endpoints: trust configuration and actionable handshake errors.
//!
//! P-521 keys and ECDSA with SHA-512 need the feature `extra-ecdsa`.
//!
//! Known limitation: the files are read only once, when the client is created. A long-running
//! application must create a new client after its certificate is renewed.

mod verifier;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use hearthdb_api::text::file::read_bundle;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, CertificateError, ClientConfig, InconsistentKeys, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::tls::verifier::ServerVerifier;

/// Follows a message about a failure that an unsupported key or signature algorithm can cause.
const FEATURE_HINT: &str = if hearthdb_api::crypto::HAS_EXTRA_ECDSA {
    ""
} else {
    " (for P-521 or ECDSA with SHA-512, build with the feature `extra-ecdsa` of hearthdb-client)"
};

/// PEM files for the endpoints that do not say `http://`. They are read when a client with such an
/// endpoint is created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    /// File with the only CA certificates to trust. Defaults to the system trust store.
    pub ca: Option<PathBuf>,
    /// Client certificate to present if a node requests one. Defaults to none.
    pub identity: Option<Identity>,
}

/// A client certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// File with the certificate chain, leaf certificate first.
    pub cert: PathBuf,
    /// File with the unencrypted private key.
    pub key: PathBuf,
}

impl Tls {
    /// Reads the files and builds a connector. Fails with an [`Error::Tls`] that names the
    /// invalid file.
    pub fn connector(&self) -> Result<TlsConnector, Error> {
        let pinned = self.ca.as_deref().map(read_certificates).transpose()?.unwrap_or_default();
        let verifier = ServerVerifier { roots: self.load_roots()?, pinned };
        let provider = Arc::clone(&hearthdb_api::crypto::PROVIDER);
        let setup_error =
            |error: rustls::Error| Error::tls(format!("cannot set up TLS: {error}"), error);
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(setup_error)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match &self.identity {
            None => config.with_no_client_auth(),
            Some(Identity { cert, key }) => {
                let chain = read_certificates(cert)?;
                let private_key =
                    PrivateKeyDer::from_pem_slice(&read_file(key)?).map_err(|_| Error::Tls {
                        reason: format!("{} contains no unencrypted private key", key.display()),
                        // The parser's error may quote the key.
                        source: None,
                    })?;
                let certified = certified_key(&provider, chain, private_key).map_err(|error| {
                    let (cert, key) = (cert.display(), key.display());
                    Error::tls(
                        format!("certificate {cert} does not match private key {key}: {error}"),
                        error,
                    )
                })?;
                config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
            }
        };
        Ok(TlsConnector::from(Arc::new(config)))
    }

    /// Loads the trusted CA certificates.
    fn load_roots(&self) -> Result<RootCertStore, Error> {
        let mut roots = RootCertStore::empty();
        if let Some(file) = &self.ca {
            for certificate in read_certificates(file)? {
                let invalid_ca = |error: rustls::Error| {
                    Error::tls(
                        format!("{}: invalid CA certificate: {error}", file.display()),
                        error,
                    )
                };
                roots.add(certificate).map_err(invalid_ca)?;
            }
            return Ok(roots);
        }
        let native = rustls_native_certs::load_native_certs();
        // The system store may contain old certificates that cannot be parsed. Skip them.
        roots.add_parsable_certificates(native.certs);
        if roots.is_empty() {
            let cause = native.errors.first().map_or_default(|error| format!(" ({error})"));
            let message = format!(
                "no system CA certificates found{cause}: specify the cluster's CA with --ca FILE \
                 or HEARTH_CA"
            );
            return Err(Error::Tls {
                reason: message,
                source: native.errors.into_iter().next().map(Into::into),
            });
        }
        Ok(roots)
    }
}

/// Unlike rustls, accepts a certificate that it cannot parse, such as one of X.509 version 1. Only
/// the server has to.
fn certified_key(
    provider: &CryptoProvider,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, rustls::Error> {
    let key = provider.key_provider.load_private_key(key).map_err(|error| match error {
        rustls::Error::General(reason) => rustls::Error::General(reason + FEATURE_HINT),
        other => other,
    })?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        Err(error @ rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => Err(error),
        _ => Ok(certified),
    }
}

/// Reads all certificates from a PEM file. Fails if there are none.
fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let bytes = read_file(file)?;
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    match parsed {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(Error::Tls {
            reason: format!("{} contains no certificate", file.display()),
            source: None,
        }),
        Err(error) => {
            Err(Error::tls(format!("{} is not a valid PEM file: {error}", file.display()), error))
        }
    }
}

fn read_file(file: &Path) -> Result<Vec<u8>, Error> {
    std::fs::File::open(file)
        .and_then(read_bundle)
        .map(String::into_bytes)
        .map_err(|error| Error::tls(format!("cannot read {}: {error}", file.display()), error))
}

/// Performs the TLS handshake on a new connection. On failure, returns a description of the error.
/// No request data has been sent at that point.
#[doc(hidden)]
pub async fn connect_tls(
    connector: &TlsConnector,
    endpoint: &Endpoint,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>, String> {
    // An IPv6 zone ID is local to this machine and never appears in a certificate.
    let host = endpoint.host().split('%').next().unwrap_or_default().to_owned();
    let name = ServerName::try_from(host)
        .map_err(|_| "the host is not a valid TLS server name".to_owned())?;
    connector
        .connect(name, stream)
        .await
        .map_err(|error| describe_handshake_error(&error, endpoint))
}

/// Describes a handshake failure and its remedy.
fn describe_handshake_error(error: &io::Error, endpoint: &Endpoint) -> String {
    let http_url = format!("http://{}", endpoint.authority());
    match as_rustls_error(error) {
        Some(rustls::Error::InvalidCertificate(error)) => describe_certificate_error(error),
        Some(rustls::Error::InvalidMessage(_)) => {
            format!("the server does not use TLS: use {http_url}")
        }
        Some(rustls::Error::AlertReceived(alert)) => describe_client_auth_alert(*alert)
            .unwrap_or_else(|| {
                format!("the server rejected the TLS handshake: {alert:?}{FEATURE_HINT}")
            }),
        Some(error) => format!("TLS handshake failed: {error}"),
        None => format!(
            "connection lost during the TLS handshake: if the server does not use TLS, use \
             {http_url}"
        ),
    }
}

/// Describes why the server's certificate was rejected.
fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        // `BadSignature` indicates a CA with the same name but a different key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the server certificate was issued by an untrusted CA: specify the cluster's CA with \
             --ca FILE or HEARTH_CA"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!("the server certificate has an unsupported signature algorithm{FEATURE_HINT}")
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            let expired_at = format_timestamp(not_after.as_secs());
            format!(
                "the server certificate expired at {expired_at}: issue a new one with `hearth \
                 security issue`"
            )
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!(
                "the server certificate is not valid before {}: check the local clock",
                format_timestamp(not_before.as_secs())
            )
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<&str> = presented.iter().map(|name| bare_name(name)).collect();
            let (expected, names) = (expected.to_str(), names.join(", "));
            format!(
                "the server certificate is not valid for {expected}: connect with https:// to one \
                 of {names}"
            )
        }
        other => format!("invalid server certificate: {other}"),
    }
}

/// Extracts `n1` from `DnsName("n1")`, the format in which rustls lists names.
fn bare_name(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')')).unwrap_or(name);
    inner.trim_matches('"')
}

/// Returns a description if `error` means that the server rejected the client certificate without
/// reading the request. Part of the request may have been sent, because a TLS 1.3 client can send
/// data before its certificate is verified.
pub(crate) fn client_auth_failure(error: &io::Error) -> Option<String> {
    match as_rustls_error(error)? {
        rustls::Error::AlertReceived(alert) => describe_client_auth_alert(*alert),
        _ => None,
    }
}

/// Describes an alert that concerns the client certificate. None of these alerts occurs after the
/// handshake has completed.
fn describe_client_auth_alert(alert: AlertDescription) -> Option<String> {
    match alert {
        AlertDescription::CertificateRequired => Some(
            "the server requires a client certificate: specify --cert FILE --key FILE".to_owned(),
        ),
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateExpired
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnknownCA
        | AlertDescription::AccessDenied
        | AlertDescription::DecryptError => Some(format!(
            "the server rejected the client certificate ({alert:?}): specify one issued by its \
             client CA with --cert and --key"
        )),
        _ => None,
    }
}

fn as_rustls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Formats a Unix timestamp in seconds, for example as `2027-12-21T00:00:00Z`.
#[doc(hidden)]
pub fn format_timestamp(seconds: u64) -> String {
    /// The end of the year 9999, which means "no expiry" in certificates. Later times cannot be
    /// formatted.
    const MAX_SECONDS: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(MAX_SECONDS)))
        .to_string()
}

#[cfg(test)]
mod tests;
