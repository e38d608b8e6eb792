//! Random secrets, and the first token.

use std::fmt::Write;

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use crate::commands::failure::Failure;
use crate::tokens::Role;

/// The file of a node's own tokens, `security.tokens`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TokenFile {
    pub(super) token: Vec<Entry>,
    #[serde(default)]
    pub(super) certificate: Vec<CertificateEntry>,
}

/// Lists or revokes the client certificates with one common name.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CertificateEntry {
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) revoked: bool,
}

/// The first lines of a token file.
pub(super) const TOKEN_FILE_COMMENT: &str = "\
# To revoke a token or client certificate, run `hearth security revoke NAME`.
# Deleting a [[certificate]] entry does not revoke the certificate; `revoked = true` does.

";

/// One token, as a node keeps it: it can tell the secret when it sees it, and not find it out.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) role: Role,
    /// 16 random bytes in hexadecimal, which are the key of the hash.
    pub(super) salt: String,
    /// HMAC-SHA256 of the secret's 64 digits, in hexadecimal.
    pub(super) hash: String,
}

/// Random bytes from the system.
pub(super) fn random<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Failure::Failed("the system gives no random numbers".to_owned()))?;
    Ok(bytes)
}

/// 32 random bytes in hexadecimal: nobody guesses them.
pub(super) fn secret() -> Result<String, Failure> {
    Ok(hex(&random::<32>()?))
}

/// A new token, and what a node keeps of it.
pub(super) fn token(name: &str, role: Role) -> Result<(String, Entry), Failure> {
    let (id, salt, secret) = (hex(&random::<8>()?), random::<16>()?, secret()?);
    let token = format!("hearth_{id}_{secret}");
    let (name, hash) = (name.to_owned(), hash(&salt, &secret));
    Ok((token, Entry { id, name, role, salt: hex(&salt), hash }))
}

/// What a node compares. A token is random, and as long as the hash: nothing slower is needed, as for passwords.
pub(super) fn hash(salt: &[u8], secret: &str) -> String {
    hex(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, salt), secret.as_bytes()).as_ref())
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut digits, byte| {
        // Writing to a string does not fail.
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}
