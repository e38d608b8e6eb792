//! Certificate revocation lists (CRLs).
//!
//! The file is configuration, like the CA file, and can only deny access. As in etcd, a list
//! therefore applies whatever its signature, version and expiry time.

use std::collections::{HashMap, HashSet};

use anyhow::{anyhow, ensure};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certificate::X509Certificate;
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_crl;
use x509_parser::time::ASN1Time;

use crate::security::names::common_names;

/// The common names of a CA. Some tools re-encode or omit the other parts of its name in a list,
/// which must not make the list ineffective.
type Issuer = Vec<String>;

/// What a list identifies a certificate by.
#[derive(Debug)]
pub(super) struct CertificateId {
    issuer: Issuer,
    serial: BigUint,
}

impl CertificateId {
    pub(super) fn of(certificate: &X509Certificate<'_>) -> anyhow::Result<Self> {
        Ok(Self { issuer: common_names(certificate.issuer())?, serial: certificate.serial.clone() })
    }
}

/// The certificates that the lists of any number of CAs revoke.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    serials: HashMap<Issuer, HashSet<BigUint>>,
    /// The earliest time by which a CA has promised a newer list.
    next_update: Option<ASN1Time>,
}

impl Revocations {
    /// Parses one or more lists in PEM or DER. Errors never quote the file, which may be a key.
    pub(super) fn parse(file: &[u8]) -> anyhow::Result<Self> {
        const INVALID: &str = "the file is not a complete revocation list in PEM or DER. Create \
                               one with `openssl ca -gencrl`";
        let mut decoded = Vec::new();
        for list in CertificateRevocationListDer::pem_slice_iter(file) {
            decoded.extend_from_slice(&list.map_err(|_| anyhow!(INVALID))?);
        }
        let mut rest = if decoded.is_empty() { file } else { &decoded };
        ensure!(!rest.is_empty(), INVALID);
        let mut found = Self::default();
        while !rest.is_empty() {
            let list;
            (rest, list) = parse_x509_crl(rest).map_err(|_| anyhow!(INVALID))?;
            let serials = found.serials.entry(common_names(list.issuer())?).or_default();
            serials.extend(list.iter_revoked_certificates().map(|it| it.serial().clone()));
            found.next_update = found.next_update.into_iter().chain(list.next_update()).min();
        }
        Ok(found)
    }

    /// Keeps the previous list of each CA that has none now, because a file that is still being
    /// written looks complete after each list.
    pub(super) fn keep_missing(&mut self, previous: &Self) {
        for (issuer, serials) in &previous.serials {
            self.serials.entry(issuer.clone()).or_insert_with(|| {
                tracing::warn!(
                    ?issuer,
                    "security.client_crl lost a list; it applies until restart"
                );
                serials.clone()
            });
        }
    }

    pub(super) fn contains(&self, id: &CertificateId) -> bool {
        self.serials.get(&id.issuer).is_some_and(|serials| serials.contains(&id.serial))
    }

    /// Ignores the issuer, as etcd does, so that a root's list can name any client certificate.
    pub(super) fn contains_serial(&self, id: &CertificateId) -> bool {
        self.serials.values().any(|serials| serials.contains(&id.serial))
    }

    pub(super) fn warning(&self) -> Option<String> {
        let due = self.next_update.filter(|due| *due < ASN1Time::now())?;
        Some(format!(
            "security.client_crl: a list expired on {due}. It still applies, but may lack recent \
             revocations. Replace it"
        ))
    }
}
