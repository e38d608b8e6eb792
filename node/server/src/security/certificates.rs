//! The validity of X.509 certificates, and the identity in a client's.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use hearthdb_api::crypto::PROVIDER;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, VerifiedPath,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use crate::security::names::common_names;
use crate::security::revocation::{CertificateId, Revocations};

const CERTIFICATE_REVOKED: &str =
    "the client certificate was revoked by its CA. Request a new one from an administrator";
/// The detail of the 401 for a connection that has outlived its client certificate.
pub const CERTIFICATE_EXPIRED: &str = "the client certificate has expired. Renew it";

/// The DER encodings of the object identifiers of extended key usages.
pub(super) const SERVER_AUTH: KeyPurposeId<'_> = KeyPurposeId::new(&[43, 6, 1, 5, 5, 7, 3, 1]);
pub(super) const CLIENT_AUTH: KeyPurposeId<'_> = KeyPurposeId::new(&[43, 6, 1, 5, 5, 7, 3, 2]);
const ANY_USAGE: KeyPurposeId<'_> = KeyPurposeId::new(&[85, 29, 37, 0]);

/// Returns the expiry time of a certificate.
///
/// # Errors
/// Fails if the certificate cannot be parsed.
pub(crate) fn expires_at(certificate: &CertificateDer<'_>) -> anyhow::Result<SystemTime> {
    let seconds = u64::try_from(parse(certificate)?.validity().not_after.timestamp()).unwrap_or(0);
    SystemTime::UNIX_EPOCH
        .checked_add(Duration::from_secs(seconds))
        .context("the expiry time is out of range")
}

/// Has webpki find and verify a path from `leaf` to a valid CA in `trusted`.
pub(super) fn verify_path(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
    usage: KeyPurposeId<'static>,
) -> Result<(), webpki::Error> {
    let trusted = Vec::from_iter(trusted.iter().filter(|der| may_issue(der, 0, &usage)));
    let anchors = trusted.iter().map(|der| webpki::anchor_from_trusted_cert(der));
    let anchors: Vec<_> = anchors.collect::<Result<_, _>>()?;
    let restrict = |path: &VerifiedPath<'_>| {
        let depth = path.intermediate_certificates().count();
        let is_allowed = (trusted.iter().zip(&anchors))
            .any(|(der, anchor)| anchor == path.anchor() && may_issue(der, depth, &usage))
            && path.intermediate_certificates().all(|it| may_issue(&it.der(), 0, &usage));
        is_allowed.ok_or(webpki::Error::UnknownIssuer)
    };
    let (algorithms, now) = (PROVIDER.signature_verification_algorithms.all, UnixTime::now());
    let (leaf, usage) = (EndEntityCert::try_from(leaf)?, UsageOrAny(usage));
    leaf.verify_for_usage(algorithms, &anchors, intermediates, now, usage, None, Some(&restrict))
        .map(drop)
}

/// Returns whether a certificate may issue others for `usage`, through `depth` intermediates.
/// webpki reads only the name and key of a trust anchor, and never the key usage. Unlike in etcd, the
/// holder of a certificate that was not meant to issue others could then choose any name.
fn may_issue(der: &CertificateDer<'_>, depth: usize, usage: &KeyPurposeId<'_>) -> bool {
    let check = || {
        let it = parse(der)?;
        let depth_max = it.basic_constraints()?.and_then(|it| it.value.path_len_constraint);
        let allows_usage = it.extended_key_usage()?.is_none_or(|it| {
            it.value.any
                || if *usage == CLIENT_AUTH { it.value.client_auth } else { it.value.server_auth }
        });
        // Version 1 has no CA flag.
        anyhow::Ok(
            (it.is_ca() || it.version() == X509Version::V1)
                && it.validity().is_valid()
                && it.key_usage()?.is_none_or(|it| it.value.key_cert_sign())
                && depth_max.is_none_or(|max| depth <= max as usize)
                && allows_usage,
        )
    };
    check().unwrap_or(false)
}

/// Requires this extended key usage or `anyExtendedKeyUsage`, if a certificate lists any.
struct UsageOrAny(KeyPurposeId<'static>);

impl ExtendedKeyUsageValidator for UsageOrAny {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let usages: Vec<_> = usages.collect::<Result<_, _>>()?;
        if usages.is_empty() || usages.iter().any(|it| *it == self.0 || *it == ANY_USAGE) {
            return Ok(());
        }
        #[allow(deprecated, reason = "its replacement only adds details that are not shown")]
        Err(webpki::Error::RequiredEkuNotFound)
    }
}

/// Checks that a CA file holds a CA certificate that is valid now. It may hold expired ones during
/// a rotation.
pub(super) fn validate_roots(roots: &[CertificateDer<'_>]) -> anyhow::Result<()> {
    let parsed = roots.iter().map(parse).collect::<anyhow::Result<Vec<_>>>()?;
    // A self-signed certificate without the CA flag still admits its own holder.
    let authorities = parsed.iter().filter(|root| root.is_ca() || root.subject() == root.issuer());
    let checked = authorities.map(check_validity_period).reduce(Result::or);
    checked.context("the file has no CA certificate. Use the certificate of the issuer")?
}

pub(super) fn parse<'a>(der: &'a CertificateDer<'_>) -> anyhow::Result<X509Certificate<'a>> {
    Ok(parse_x509_certificate(der).context("not a certificate")?.1)
}

fn check_validity_period(certificate: &X509Certificate<'_>) -> anyhow::Result<()> {
    let validity = certificate.validity();
    ensure!(
        validity.is_valid(),
        "{} is valid only from {} to {}. Renew the certificate, or correct the system clock",
        certificate.subject(),
        validity.not_before,
        validity.not_after
    );
    Ok(())
}

/// The certificate that a client presented in a successful handshake.
#[derive(Debug)]
pub struct ClientCertificate {
    /// The common names (CN). As in etcd, the last one is the principal.
    pub names: Vec<String>,
    expires_at: SystemTime,
    /// This certificate, and then its intermediates.
    chain: Vec<CertificateId>,
    revocations: Arc<ArcSwap<Revocations>>,
}

impl ClientCertificate {
    pub(super) fn new(
        chain: &[CertificateDer<'_>],
        revocations: &Arc<ArcSwap<Revocations>>,
    ) -> anyhow::Result<Self> {
        let der = chain.first().context("there is no certificate")?;
        let certificate = parse(der)?;
        let subject = certificate.subject();
        let ids = chain.iter().map(|it| CertificateId::of(&parse(it)?));
        Ok(Self {
            names: common_names(subject)?,
            expires_at: expires_at(der)?,
            chain: ids.collect::<anyhow::Result<_>>()?,
            revocations: Arc::clone(revocations),
        })
    }

    pub(crate) fn expires_at(&self) -> SystemTime {
        self.expires_at
    }

    /// Checks that the certificate is still valid, because a connection may outlive it.
    ///
    /// # Errors
    /// Returns the reason for the client.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.expires_at <= SystemTime::now() {
            return Err(CERTIFICATE_EXPIRED);
        }
        let revocations = self.revocations.load();
        if revocations.contains_serial(&self.chain[0])
            || self.chain.iter().any(|id| revocations.contains(id))
        {
            return Err(CERTIFICATE_REVOKED);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn certificate(subject: &[(DnType, &str)]) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, value) in subject {
            params.distinguished_name.push(kind.clone(), *value);
        }
        params.not_after = rcgen::date_time_ymd(2040, 1, 2);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn reads_name_and_expiry() {
        let (cn, ou) = (DnType::CommonName, DnType::OrganizationalUnitName);
        for (subject, name) in [
            (vec![(cn, "alice"), (ou.clone(), "write")], Some("alice")),
            (vec![(ou, "admin")], None),
        ] {
            let (certificate, names) =
                (certificate(&subject), Vec::from_iter(name.map(str::to_owned)));
            let client =
                ClientCertificate::new(std::slice::from_ref(&certificate), &Arc::default())
                    .unwrap();
            assert_eq!(client.names, names);
            let expiry = humantime::format_rfc3339(expires_at(&certificate).unwrap());
            assert_eq!(expiry.to_string(), "2040-01-02T00:00:00Z");
        }
        assert!(ClientCertificate::new(&[vec![1, 2, 3].into()], &Arc::default()).is_err());
    }
}
