//! Parses X.509 certificates.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearth_client::tls::format_timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::x509::AttributeTypeAndValue;

use crate::support::failure::Failure;

/// The fields of a certificate that are of interest to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Certificate {
    /// The subject's last common name, which is a client's principal.
    pub(super) common_name: String,
    /// `ca`, `server`, `peer` or `client`.
    pub(super) role: String,
    /// The DNS names and IP addresses that the certificate is valid for.
    pub(super) alt_names: Vec<String>,
    /// Expiry time.
    pub(super) not_after: SystemTime,
    /// The raw subject public key.
    pub(super) public_key: Vec<u8>,
    pub(super) der: CertificateDer<'static>,
}

impl Certificate {
    /// Parses all certificates, possibly none, in PEM text. `file` is used only in error messages.
    pub(super) fn parse_all(text: &[u8], file: &Path) -> Result<Vec<Self>, Failure> {
        let invalid = |error: String| {
            Failure::Failed(format!("{} contains an invalid certificate: {error}", file.display()))
        };
        let certificates = CertificateDer::pem_slice_iter(text).map(|der| {
            let der = der.map_err(|error| invalid(error.to_string()))?;
            let (_, parsed) = x509_parser::parse_x509_certificate(&der)
                .map_err(|error| invalid(error.to_string()))?;
            // An expiry before 1970 is treated as the epoch, which is also in the past.
            let not_after =
                u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or_default();
            Ok(Self {
                common_name: last_value(parsed.subject().iter_common_name()),
                role: role(&parsed),
                alt_names: alt_names(&parsed),
                not_after: UNIX_EPOCH + Duration::from_secs(not_after),
                public_key: parsed.public_key().subject_public_key.data.to_vec(),
                der: der.clone(),
            })
        });
        certificates.collect()
    }
}

/// Formats the expiry time of a certificate.
pub(super) fn format_expiry(time: SystemTime) -> String {
    format_timestamp(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}

fn last_value<'a>(attributes: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>) -> String {
    let text = attributes.last().and_then(|last| last.as_str().ok());
    text.unwrap_or("-").to_owned()
}

fn role(certificate: &X509Certificate<'_>) -> String {
    let usage = certificate.extended_key_usage().ok().flatten();
    let purposes = usage.map(|usage| (usage.value.server_auth, usage.value.client_auth));
    match purposes {
        _ if certificate.is_ca() => "ca".to_owned(),
        Some((true, true)) => "peer".to_owned(),
        Some((true, false)) => "server".to_owned(),
        _ => "client".to_owned(),
    }
}

fn alt_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let formatted = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(octets) => {
            parse_ip_address(octets).map(|address| address.to_string())
        }
        _ => None,
    });
    formatted.collect()
}

/// Parses a 4-byte IPv4 or 16-byte IPv6 address.
fn parse_ip_address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}
