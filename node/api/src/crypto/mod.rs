//! The cryptography for TLS between clients and nodes.

#[cfg(feature = "extra-ecdsa")]
mod extra_ecdsa;

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

/// Whether [`PROVIDER`] supports P-521 keys and ECDSA with SHA-512.
pub const HAS_EXTRA_ECDSA: bool = cfg!(feature = "extra-ecdsa");

/// The ring provider of rustls, with the algorithms of the feature `extra-ecdsa`.
pub static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    #[allow(deprecated, reason = "deprecated only for lacking post-quantum key exchange")]
    let provider = rustls::crypto::ring::default_provider();
    #[cfg(feature = "extra-ecdsa")]
    let provider = extra_ecdsa::extend(provider);
    Arc::new(provider)
});

/// Implements the signature methods of a rustls verifier, for servers or clients, with `PROVIDER`.
#[macro_export]
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = &$crate::crypto::PROVIDER.signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = &$crate::crypto::PROVIDER.signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::crypto::PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}
