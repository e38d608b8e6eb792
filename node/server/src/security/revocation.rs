//! Certificate revocation lists (CRLs).
//!
//! The file is configuration, like the CA file, and can only deny access. As in etcd, a list
//! therefore applies whatever its signature, version and expiry time.

use std::collections::{HashMap, HashSet};

use anyhow::{anyhow, ensure};
use hearthdb_api::text::file::read_bundle;
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certificate::X509Certificate;
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_crl;
use x509_parser::time::ASN1Time;

use crate::security::names::common_names;

const INVALID: &str = "the file is not a complete revocation list in PEM or DER. Create one with \
                       `openssl ca -gencrl`";
const PEM_END: &str = "-----END X509 CRL-----";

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
        match read_bundle(file) {
            Ok(text) if text.contains(PEM_END) => Self::parse_pem(&text),
            Ok(_) => Self::parse_der(file),
            Err(error) => Self::parse_der(file).map_err(|_| anyhow!("{INVALID}. As text, {error}")),
        }
    }

    fn parse_pem(text: &str) -> anyhow::Result<Self> {
        let lists = CertificateRevocationListDer::pem_slice_iter(text.as_bytes());
        let lists = lists.collect::<Result<Vec<_>, _>>().map_err(|_| anyhow!(INVALID))?;
        // The PEM parser skips a list whose first line has anything before the dashes.
        let is_active = |line: &&str| !line.starts_with('#');
        let ends = text.lines().filter(is_active).flat_map(|line| line.matches(PEM_END)).count();
        ensure!(
            lists.len() >= ends,
            "only {} of the file's {ends} lists can be read. Begin each on a new line, without \
             indentation",
            lists.len()
        );
        Self::parse_der(&Vec::from_iter(lists.iter().flat_map(|list| list.iter().copied())))
    }

    fn parse_der(mut rest: &[u8]) -> anyhow::Result<Self> {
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

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateParams, CertificateRevocationList, CertificateRevocationListParams, DnType,
        KeyIdMethod, KeyPair, date_time_ymd,
    };

    use super::*;

    fn list_of(ca: &str) -> CertificateRevocationList {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, ca);
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&rcgen::Issuer::new(params, KeyPair::generate().unwrap())).unwrap()
    }

    #[test]
    fn no_list_of_a_file_is_skipped() {
        let (first, second) = (list_of("a"), list_of("b"));
        let (a, b) = (first.pem().unwrap(), second.pem().unwrap());
        let marked = format!("\u{feff}{a}\u{feff}{b}").replace('\n', "\r\n");
        for file in [
            [&first.der()[..], &second.der()[..]].concat(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.into_bytes(),
        ] {
            assert_eq!(Revocations::parse(&file).unwrap().serials.len(), 2);
        }
        for file in [format!("{a} {b}"), format!("{}{b}", a.trim_end())] {
            let error = Revocations::parse(file.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with("only 1 of the file's 2 lists"), "{error}");
        }
    }
}
