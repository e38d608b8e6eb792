//! Verifies a server as rustls does, and also, as Go and OpenSSL do, accepts one that presents a
//! certificate from the CA file itself.

use hearthdb_api::crypto::PROVIDER;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};

#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// The trusted CAs.
    pub(super) roots: RootCertStore,
    /// The certificates in the CA file.
    pub(super) pinned: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Self { roots, pinned } = self;
        let parsed = ParsedCertificate::try_from(leaf)?;
        let all = PROVIDER.signature_verification_algorithms.all;
        match verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, all) {
            // rustls refuses a CA as a server, after it has checked the validity period.
            Err(Error::InvalidCertificate(CertificateError::Other(_))) if pinned.contains(leaf) => {
            }
            result => result?,
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    hearthdb_api::signature_methods!();
}
