//! A certificate authority and the certificates that it signs.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SerialNumber, date_time_ymd,
};

use super::certificate::Certificate;
use super::secret::random_bytes;
use crate::support::failure::Failure;
use crate::support::private_files::read_text;

/// Amount by which new certificates are backdated, so that machines with slow clocks accept them
/// immediately.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);

/// A certificate authority.
pub(super) struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// Expiry of the CA. Issued certificates expire no later, because they could not be verified
    /// afterwards.
    not_after: SystemTime,
}

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy)]
pub(super) struct Validity {
    pub(super) not_before: SystemTime,
    pub(super) not_after: SystemTime,
}

/// A certificate and its private key, both PEM-encoded.
pub(super) struct IssuedCertificate {
    pub(super) certificate: String,
    pub(super) key: String,
    pub(super) not_after: SystemTime,
}

/// The subject of a certificate, which determines its key usage.
#[derive(Debug, Clone, Copy)]
pub(super) enum Subject<'a> {
    /// A node serving clients. Valid for `hosts`, the node name and the loopback names.
    Server { node: &'a str, hosts: &'a [String] },
    /// A node communicating with its peers, as both TLS client and server.
    Peer { node: &'a str },
    /// A client. Its role is in the token file.
    Client { name: &'a str },
}

impl Validity {
    /// Returns a validity period that ends `lifetime` from now.
    pub(super) fn from_now(lifetime: Duration) -> Self {
        let now = SystemTime::now();
        Self { not_before: now - CLOCK_SKEW_MAX, not_after: now + lifetime }
    }
}

impl CertificateAuthority {
    /// Creates a new CA and its self-signed certificate.
    pub(super) fn create(
        name: &str,
        validity: Validity,
    ) -> Result<(Self, IssuedCertificate), Failure> {
        let mut params = base_params(Vec::new(), validity)?;
        params.distinguished_name.push(DnType::CommonName, name);
        // By default, a certificate cannot sign others. A path length of 0 forbids intermediate
        // CAs: none is needed, and a stolen node key cannot be used to create one.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        // By default, key usage is unrestricted, which strict verifiers reject for a CA.
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = new_key()?;
        let certificate = params.self_signed(&key).map_err(signing_error)?.pem();
        let signed = IssuedCertificate {
            certificate,
            key: key.serialize_pem(),
            not_after: validity.not_after,
        };
        Ok((Self { issuer: Issuer::new(params, key), not_after: validity.not_after }, signed))
    }

    /// Loads the CA whose key is `NAME.key` in `dir`. During a CA rotation, `NAME.crt` may also
    /// contain other certificates.
    pub(super) fn load(dir: &Path, name: &str) -> Result<Self, Failure> {
        let key_file = dir.join(format!("{name}.key"));
        let file = dir.join(format!("{name}.crt"));
        let invalid_key = |error| {
            Failure::Failed(format!(
                "{} does not contain a valid private key: {error}",
                key_file.display()
            ))
        };
        let key = KeyPair::from_pem(&read_text(&key_file)?).map_err(invalid_key)?;
        let mut certificates =
            Certificate::parse_all(read_text(&file)?.as_bytes(), &file)?.into_iter();
        let Some(ca) =
            certificates.find(|certificate| certificate.public_key == key.public_key_raw())
        else {
            let (key_file, file) = (key_file.display(), file.display());
            return Err(Failure::Failed(format!(
                "{key_file} does not match any certificate in {file}"
            )));
        };
        if ca.not_after <= SystemTime::now() {
            return Err(Failure::Failed(format!(
                "the CA in {} has expired: create a new one",
                file.display()
            )));
        }
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&ca.der, key).map_err(signing_error)?,
            not_after: ca.not_after,
        })
    }

    /// Generates a key and signs a certificate for it. The certificate expires no later than this
    /// CA.
    pub(super) fn issue(
        &self,
        subject: Subject<'_>,
        validity: Validity,
    ) -> Result<IssuedCertificate, Failure> {
        let validity = Validity { not_after: validity.not_after.min(self.not_after), ..validity };
        let mut params = base_params(subject.alt_names(), validity)?;
        params.distinguished_name.push(DnType::CommonName, subject.name());
        // By default, basic constraints are omitted. State explicitly that this is not a CA.
        params.is_ca = IsCa::ExplicitNoCa;
        // By default, key usage is unrestricted. This key only signs handshakes.
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Extended key usage is also unrestricted by default. A server certificate must not be
        // usable to authenticate to other nodes.
        params.extended_key_usages = match subject {
            Subject::Server { .. } => vec![ServerAuth],
            Subject::Peer { .. } => {
                vec![ServerAuth, ClientAuth]
            }
            Subject::Client { .. } => vec![ClientAuth],
        };
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(signing_error)?.pem();
        Ok(IssuedCertificate {
            certificate,
            key: key.serialize_pem(),
            not_after: validity.not_after,
        })
    }
}

impl Subject<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Server { node, .. } | Self::Peer { node } => node,
            Self::Client { name } => name,
        }
    }

    /// Returns the subject alternative names. A client has none, because it accepts no connections.
    fn alt_names(&self) -> Vec<String> {
        let mut names = match self {
            Self::Client { .. } => return Vec::new(),
            Self::Peer { node } => return vec![(*node).to_owned()],
            Self::Server { hosts, .. } => hosts.to_vec(),
        };
        for default_name in [self.name(), "localhost", "127.0.0.1", "::1"] {
            if !names.iter().any(|name| name == default_name) {
                names.push(default_name.to_owned());
            }
        }
        names
    }
}

/// Returns the parameters shared by all certificates, overriding rcgen's defaults.
fn base_params(names: Vec<String>, validity: Validity) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new(names).map_err(signing_error)?;
    // The default is 1975 to 4096, which would keep a stolen key valid forever.
    let date = |time: SystemTime| {
        date_time_ymd(1970, 1, 1) + time.duration_since(UNIX_EPOCH).unwrap_or_default()
    };
    (params.not_before, params.not_after) = (date(validity.not_before), date(validity.not_after));
    // The default is a hash of the key, so two certificates for one key would share a serial number
    // and TLS libraries would reject the second. Use 16 random bytes, with the first one nonzero
    // and positive.
    let mut serial = random_bytes::<16>()?;
    serial[0] = (serial[0] & 0x7f) | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    // The default is "rcgen self signed cert".
    params.distinguished_name = DistinguishedName::new();
    // Omitted by default. Strict verifiers, such as Python 3.13 and later, require it. It also
    // identifies the signer when two CAs have the same name.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Generates a P-256 key instead of the default P-384. P-256 is secure for the foreseeable future,
/// signs several times faster, and is universally supported.
fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(signing_error)
}

fn signing_error(error: rcgen::Error) -> Failure {
    Failure::Failed(format!("cannot create the certificate: {error}"))
}
