//! etcd accepts P-521 keys and ECDSA with SHA-512, which ring lacks. This module only registers
//! RustCrypto's implementations of them with rustls.

use std::sync::Arc;

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::crypto::{CryptoProvider, KeyProvider};
use rustls::pki_types::alg_id::{
    ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512,
};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer,
};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

const P521_SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, a scheme allows any curve.
static ADDED: [(SignatureScheme, Ecdsa); 5] = [
    (P521_SCHEME, Ecdsa(Curve::P521, ECDSA_SHA512, &SHA512)),
    (P521_SCHEME, Ecdsa(Curve::P384, ECDSA_SHA512, &SHA512)),
    (P521_SCHEME, Ecdsa(Curve::P256, ECDSA_SHA512, &SHA512)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Ecdsa(Curve::P521, ECDSA_SHA384, &SHA384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, Ecdsa(Curve::P521, ECDSA_SHA256, &SHA256)),
];

/// Adds the algorithms to `provider`.
pub(super) fn extend(mut provider: CryptoProvider) -> CryptoProvider {
    let supported = &mut provider.signature_verification_algorithms;
    let (mut all, mut mapping) = (supported.all.to_vec(), supported.mapping.to_vec());
    mapping.push((P521_SCHEME, &[]));
    for (scheme, algorithms) in &mut mapping {
        let mut extended = algorithms.to_vec();
        for (_, algorithm) in ADDED.iter().filter(|(added, _)| added == scheme) {
            extended.push(algorithm);
            all.push(algorithm);
        }
        *algorithms = extended.leak();
    }
    // rustls requires static references, and this runs once.
    supported.all = all.leak();
    supported.mapping = mapping.leak();
    provider.key_provider = Box::leak(Box::new(Keys { ring: provider.key_provider }));
    provider
}

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

/// A curve, and the identifier and hash function of a signature algorithm.
#[derive(Debug)]
struct Ecdsa(Curve, AlgorithmIdentifier, &'static digest::Algorithm);

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = digest::digest(self.2, message);
        let verify = || match self.0 {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash.as_ref(), &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash.as_ref(), &p384::ecdsa::Signature::from_der(signature)?),
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash.as_ref(), &p521::ecdsa::Signature::from_der(signature)?),
        };
        verify().map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => ECDSA_P256,
            Curve::P384 => ECDSA_P384,
            Curve::P521 => ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

#[derive(Debug)]
struct Keys {
    ring: &'static dyn KeyProvider,
}

impl KeyProvider for Keys {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        self.ring.load_private_key(der.clone_key()).or_else(|error| {
            let key = p521::SecretKey::from_der(der.secret_der()).map_err(|_| error)?;
            Ok(Arc::new(P521Key(key.into())) as Arc<dyn SigningKey>)
        })
    }
}

#[derive(Debug, Clone)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&P521_SCHEME).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&ECDSA_P521, self.0.verifying_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: p521::ecdsa::Signature =
            self.0.try_sign(message).map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        P521_SCHEME
    }
}
