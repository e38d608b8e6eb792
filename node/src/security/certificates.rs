//! X.509 certificate validation, expiry and client identity.

use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use hearth_api::tokens::Role;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::OID_PKCS1_RSASSAPSS;
use x509_parser::parse_x509_certificate;

/// The detail of the 401 for a connection that has outlived its client certificate.
pub(crate) const CERTIFICATE_EXPIRED: &str = "the client certificate has expired. Renew it";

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

/// The purpose of a node certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertificatePurpose {
    /// Accepting HTTPS connections.
    Server,
    /// Accepting and opening peer connections.
    Peer,
}

/// Checks the validity period, issuers and key usage of the first certificate in `chain`. That
/// certificate must also be valid for one of `names`, if there are any.
pub(super) fn validate_chain(
    chain: &[CertificateDer<'_>],
    purpose: CertificatePurpose,
    names: &[String],
) -> anyhow::Result<()> {
    let parsed = chain.iter().map(parse).collect::<anyhow::Result<Vec<_>>>()?;
    let (Some(leaf_der), Some(leaf)) = (chain.first(), parsed.first()) else {
        bail!("the file has no certificate")
    };
    check_validity_period(leaf)?;
    ensure!(
        !leaf.is_ca(),
        "{} is a CA certificate. List the node's own certificate, with CA:FALSE, first",
        leaf.subject()
    );
    check_issuers(leaf, &parsed)?;
    let allows_purpose = leaf.extended_key_usage()?.is_none_or(|usage| {
        usage.value.server_auth
            && (usage.value.client_auth || purpose == CertificatePurpose::Server)
    });
    let allows_signing = leaf.key_usage()?.is_none_or(|usage| usage.value.digital_signature());
    let required = if purpose == CertificatePurpose::Server {
        "serverAuth"
    } else {
        "serverAuth and clientAuth"
    };
    ensure!(
        allows_purpose && allows_signing,
        "the key usage of {} does not allow {required} with digitalSignature. Issue a certificate \
         that does",
        leaf.subject()
    );
    let leaf_der = ParsedCertificate::try_from(leaf_der)?;
    let covers = |name: &String| {
        ServerName::try_from(name.as_str())
            .is_ok_and(|name| verify_server_name(&leaf_der, &name).is_ok())
    };
    ensure!(
        names.is_empty() || names.iter().any(covers),
        "{} is not valid for {}. Issue a certificate with one of these subject alternative names",
        leaf.subject(),
        names.join(" or ")
    );
    Ok(())
}

/// Follows the issuers of `leaf` through `bundle`, which may have any order and omit the root.
fn check_issuers<'a>(
    leaf: &'a X509Certificate<'a>,
    bundle: &'a [X509Certificate<'a>],
) -> anyhow::Result<()> {
    let mut certificate = leaf;
    for depth in 0..bundle.len() {
        let mut others =
            bundle.iter().filter(|other| other.subject() != certificate.subject()).peekable();
        let has_others = others.peek().is_some();
        let mut candidates =
            others.filter(|other| other.subject() == certificate.issuer()).peekable();
        // Only the leaf must have its issuer in the file, and only if there is a chain at all.
        if candidates.peek().is_none() && (depth > 0 || !has_others) {
            break;
        }
        let is_issuer = |issuer: &&X509Certificate<'_>| {
            issuer.is_ca() && issuer.validity().is_valid() && is_signed_by(certificate, issuer)
        };
        certificate = candidates.find(is_issuer).with_context(|| {
            format!(
                "the file has no valid CA certificate that issued {}. Append the certificate of {}",
                certificate.subject(),
                certificate.issuer()
            )
        })?;
    }
    Ok(())
}

/// Returns whether `issuer` signed `certificate`. Also returns `true` for signatures that clients
/// may support but x509-parser cannot verify, including all RSA-PSS signatures.
fn is_signed_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    let verified = certificate.verify_signature(Some(issuer.public_key()));
    matches!(verified, Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm))
        || certificate.signature_algorithm.algorithm == OID_PKCS1_RSASSAPSS
}

/// Checks that a CA file holds a CA certificate that is valid now. It may hold expired ones during
/// a rotation.
pub(super) fn validate_roots(roots: &[CertificateDer<'_>]) -> anyhow::Result<()> {
    let parsed = roots.iter().map(parse).collect::<anyhow::Result<Vec<_>>>()?;
    // A self-signed certificate is a trust anchor even without the CA flag.
    let authorities = parsed.iter().filter(|root| root.is_ca() || root.subject() == root.issuer());
    let checked = authorities.map(check_validity_period).reduce(Result::or);
    checked.context("the file has no CA certificate. Use the certificate of the issuer")?
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> anyhow::Result<X509Certificate<'a>> {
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
pub(crate) struct ClientCertificate {
    /// The common names (CN). As in etcd, the last one is the principal.
    pub(crate) names: Vec<String>,
    /// The role that an organisational unit (OU) names.
    pub(crate) unit_role: Option<Role>,
    expires_at: SystemTime,
}

impl ClientCertificate {
    pub(super) fn new(der: &CertificateDer<'_>) -> anyhow::Result<Self> {
        let certificate = parse(der)?;
        let subject = certificate.subject();
        let names = subject.iter_common_name().flat_map(|it| it.as_str());
        let mut units = subject.iter_organizational_unit();
        Ok(Self {
            names: names.filter(|it| !it.is_empty()).map(str::to_owned).collect(),
            unit_role: units.find_map(|it| it.as_str().ok()?.parse().ok()),
            expires_at: expires_at(der)?,
        })
    }

    pub(crate) fn expires_at(&self) -> SystemTime {
        self.expires_at
    }

    /// Checks that the certificate is still valid, because a connection may outlive it.
    ///
    /// # Errors
    /// Returns the reason for the client.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.expires_at <= SystemTime::now() {
            return Err(CERTIFICATE_EXPIRED);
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
    fn unusable_certificates_are_rejected() {
        use CertificatePurpose::{Peer, Server};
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
            validate_chain(&chain, purpose, &[name.to_owned()])
        };
        check(&[good, good, expired, ca], Server, "n1").unwrap();
        let check_leaf = |change| check(&[&leaf(change)], Server, "n1");
        for (result, expected) in [
            (check_leaf(|params| params.not_after = date_time_ymd(2001, 1, 1)), "valid only from"),
            (check_leaf(|params| params.not_before = date_time_ymd(3000, 1, 1)), "valid only from"),
            (check_leaf(|params| params.extended_key_usages = vec![ClientAuth]), "key usage"),
            (check_leaf(|params| params.key_usages = vec![KeyUsagePurpose::CrlSign]), "key usage"),
            (check(&[good], Peer, "n1"), "serverAuth and clientAuth"),
            (check(&[good], Server, "n2"), "not valid for n2"),
            (check(&[good, other], Server, "n1"), "no valid CA certificate"),
            (check(&[ca], Server, "n1"), "is a CA certificate"),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
        validate_roots(&[expired.clone(), ca.clone()]).unwrap();
        for root in [expired, good] {
            assert!(validate_roots(std::slice::from_ref(root)).is_err());
        }
    }

    #[test]
    fn reads_name_and_role_from_subject() {
        let (cn, ou) = (DnType::CommonName, DnType::OrganizationalUnitName);
        for (subject, name, role) in [
            (vec![(cn.clone(), "alice"), (ou.clone(), "write")], Some("alice"), Some(Role::Write)),
            (vec![(ou.clone(), "admin")], None, Some(Role::Admin)),
            (vec![(cn, "alice"), (ou, "root")], Some("alice"), None),
        ] {
            let (certificate, names) =
                (certificate(&subject), Vec::from_iter(name.map(str::to_owned)));
            let client = ClientCertificate::new(&certificate).unwrap();
            assert_eq!((client.names, client.unit_role), (names, role));
            let expiry = humantime::format_rfc3339(expires_at(&certificate).unwrap());
            assert_eq!(expiry.to_string(), "2040-01-02T00:00:00Z");
        }
        assert!(ClientCertificate::new(&CertificateDer::from(vec![1, 2, 3])).is_err());
    }
}
