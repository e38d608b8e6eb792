//! The properties for which a certificate is refused, and the command that reissues it.

use anyhow::Context;
use hearthdb_api::crypto::HAS_EXTRA_ECDSA;
use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519};
use x509_parser::public_key::PublicKey;
use x509_parser::time::ASN1Time;

use crate::security::certificates::{SERVER_AUTH, parse, verify_path};

/// Follows a message about an unsupported key or signature algorithm.
pub(super) const FEATURE_HINT: &str = if HAS_EXTRA_ECDSA {
    ""
} else {
    " (for P-521 or ECDSA with SHA-512, build with the feature `etcd` of hearthdb)"
};
/// The supported keys other than RSA.
pub(super) const CURVES: &str =
    if HAS_EXTRA_ECDSA { "P-256, P-384, P-521 or Ed25519" } else { "P-256, P-384 or Ed25519" };

/// What a certificate is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Client,
    /// Accepting client connections.
    Server,
    /// Accepting and opening peer connections.
    Peer,
}

/// A property for which Hearth, or some of its clients, refuse a certificate.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Defect {
    #[error("it is valid only from {0} to {1}, by this machine's clock")]
    Validity(ASN1Time, ASN1Time),
    #[error("it is X.509 version 1, and Hearth can verify only version 3")]
    Version,
    #[error("it is a CA certificate (CA:TRUE), which works only if it is itself in the CA file")]
    Authority,
    #[error("its key is not RSA with 2048 to 8192 bits, {CURVES}{FEATURE_HINT}")]
    Key,
    #[error("its extended key usage does not allow {0}")]
    Usage(&'static str),
    #[error("its key usage does not allow digitalSignature")]
    Signing,
    #[error("its subject alternative names are not valid for {0}")]
    Names(String),
    #[error("it or an intermediate has an unsupported critical extension")]
    CriticalExtension,
    #[error(
        "it or an intermediate has an unsupported signature algorithm, such as SHA-1{FEATURE_HINT}"
    )]
    Algorithm,
    #[error(
        "no valid CA certificate issued it: a CA or intermediate is missing, has expired, or has a \
         key usage or path length that forbids it"
    )]
    Issuer,
    #[error("its issuer's signature is wrong, or made with an RSA key of under 2048 bits")]
    Signature,
    #[error("it or an intermediate is invalid ({0})")]
    Other(webpki::Error),
}

impl From<webpki::Error> for Defect {
    fn from(error: webpki::Error) -> Self {
        use webpki::Error;
        match error {
            Error::UnsupportedCertVersion => Self::Version,
            Error::UnsupportedCriticalExtension => Self::CriticalExtension,
            Error::UnsupportedSignatureAlgorithmContext(_)
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Self::Algorithm,
            Error::UnknownIssuer => Self::Issuer,
            Error::InvalidSignatureForPublicKey => Self::Signature,
            other => Self::Other(other),
        }
    }
}

impl Purpose {
    fn usages(self) -> &'static str {
        match self {
            Self::Client => "clientAuth",
            Self::Server => "serverAuth",
            Self::Peer => "serverAuth,clientAuth",
        }
    }

    /// The command has placeholders, because text from a certificate must not reach a shell.
    pub(super) fn remedy(self) -> String {
        let names = match self {
            Self::Client => "",
            Self::Server => " -addext subjectAltName=DNS:HOST,IP:ADDRESS",
            Self::Peer => " -addext subjectAltName=DNS:NAME",
        };
        format!(
            "To reissue it, run `openssl req -x509 -CA ca.crt -CAkey ca.key -newkey rsa:2048 \
             -nodes -days 365 -subj /CN=NAME -addext basicConstraints=CA:FALSE -addext \
             extendedKeyUsage={}{names} -keyout new.key -out new.crt`",
            self.usages()
        )
    }

    pub(super) fn explain(self, defects: &[Defect]) -> String {
        let defects: Vec<_> = defects.iter().map(Defect::to_string).collect();
        format!("{}. {}", defects.join("; "), self.remedy())
    }
}

/// Returns the defects of a certificate that do not depend on its issuer.
pub(super) fn defects(der: &CertificateDer<'_>, purpose: Purpose) -> anyhow::Result<Vec<Defect>> {
    let certificate = parse(der)?;
    let mut found = Vec::from_iter(EndEntityCert::try_from(der).err().map(Defect::from));
    let validity = certificate.validity();
    if !validity.is_valid() {
        found.push(Defect::Validity(validity.not_before, validity.not_after));
    }
    if certificate.is_ca() {
        found.push(Defect::Authority);
    }
    if !has_supported_key(&certificate) {
        found.push(Defect::Key);
    }
    let allows_purpose = certificate.extended_key_usage()?.is_none_or(|usage| match purpose {
        Purpose::Client => usage.value.client_auth || usage.value.any,
        Purpose::Server => usage.value.server_auth || usage.value.any,
        Purpose::Peer => usage.value.server_auth && usage.value.client_auth,
    });
    if !allows_purpose {
        found.push(Defect::Usage(purpose.usages()));
    }
    Ok(found)
}

/// Returns the defects of a node's own chain, which must cover one of `names`, if there are any.
pub(super) fn node_defects(
    chain: &[CertificateDer<'_>],
    purpose: Purpose,
    names: &[String],
) -> anyhow::Result<Vec<Defect>> {
    let (leaf, others) = chain.split_first().context("the file has no certificate")?;
    let mut found = defects(leaf, purpose)?;
    // The node does not know which CAs its clients trust, but a chain should include the issuer.
    if others.iter().any(|it| it != leaf)
        && let Err(defect @ (Defect::Issuer | Defect::Signature)) =
            verify_path(leaf, &[], others, SERVER_AUTH).map_err(Defect::from)
    {
        found.push(defect);
    }
    if parse(leaf)?.key_usage()?.is_some_and(|usage| !usage.value.digital_signature()) {
        found.push(Defect::Signing);
    }
    if let Ok(leaf) = EndEntityCert::try_from(leaf) {
        let covers = |name: &String| {
            ServerName::try_from(name.as_str())
                .is_ok_and(|name| leaf.verify_is_valid_for_subject_name(&name).is_ok())
        };
        if !names.is_empty() && !names.iter().any(covers) {
            found.push(Defect::Names(names.join(" or ")));
        }
    }
    Ok(found)
}

/// Predicts whether signatures by the certificate's key can be verified.
pub(super) fn has_supported_key(certificate: &X509Certificate<'_>) -> bool {
    let key = certificate.public_key();
    match key.parsed() {
        Ok(PublicKey::RSA(rsa)) => {
            let bytes = rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
            (2048..=8192).contains(&(bytes * 8))
        }
        Ok(PublicKey::EC(_)) => key.algorithm.parameters().is_some_and(|curve| {
            curve.as_oid().is_ok_and(|curve| {
                [OID_EC_P256, OID_NIST_EC_P384].contains(&curve)
                    || (HAS_EXTRA_ECDSA && curve == OID_NIST_EC_P521)
            })
        }),
        _ => key.algorithm.algorithm == OID_SIG_ED25519,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::Purpose::{Peer, Server};
    use super::*;
    use crate::security::certificates::validate_roots;

    #[test]
    fn defects_are_named() {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        use rcgen::{BasicConstraints, CertifiedIssuer, IsCa, KeyUsagePurpose, date_time_ymd};

        let authority = |end_year| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, "CA");
            (params.is_ca, params.not_after) =
                (IsCa::Ca(BasicConstraints::Unconstrained), date_time_ymd(end_year, 1, 1));
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let (ca, other, expired) = (authority(3000), authority(3000), authority(2001));
        let leaf = |change: fn(&mut CertificateParams)| {
            let mut params = CertificateParams::new(["n1".to_owned()]).unwrap();
            params.extended_key_usages = vec![ServerAuth];
            change(&mut params);
            params.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap().der().clone()
        };
        let [ca, other, expired] = [&ca, &other, &expired].map(|issuer| issuer.der());
        let good = &leaf(|_| {});
        let check = |chain: &[&CertificateDer<'static>], purpose, name: &str| {
            let chain: Vec<_> = chain.iter().copied().cloned().collect();
            node_defects(&chain, purpose, &[name.to_owned()]).unwrap()
        };
        assert_eq!(check(&[good, good, expired, ca], Server, "n1"), []);
        let check_leaf = |change| check(&[&leaf(change)], Server, "n1");
        for (result, expected) in [
            (check_leaf(|params| params.not_after = date_time_ymd(2001, 1, 1)), "valid only from"),
            (check_leaf(|params| params.not_before = date_time_ymd(3000, 1, 1)), "valid only from"),
            (check_leaf(|params| params.extended_key_usages = vec![ClientAuth]), "key usage"),
            (check_leaf(|params| params.key_usages = vec![KeyUsagePurpose::CrlSign]), "key usage"),
            (check(&[good], Peer, "n1"), "serverAuth,clientAuth"),
            (check(&[good], Server, "n2"), "not valid for n2"),
            (check(&[good, other], Server, "n1"), "signature is wrong"),
            (check(&[good, expired], Server, "n1"), "no valid CA certificate"),
            (check(&[ca], Server, "n1"), "is a CA certificate"),
        ] {
            let error = Server.explain(&result);
            assert!(error.contains(expected), "{expected}: {error}");
        }
        validate_roots(&[expired.clone(), ca.clone()]).unwrap();
        for root in [expired, good] {
            assert!(validate_roots(std::slice::from_ref(root)).is_err());
        }
    }
}
