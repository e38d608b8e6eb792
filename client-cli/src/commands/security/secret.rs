//! Generates random secrets and the initial token.

use std::fmt::Write;

use hearth_client::tokens::Role;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use crate::support::failure::Failure;

/// A node's local token file (`security.tokens`).
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TokenFile {
    pub(super) token: Vec<TokenEntry>,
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

/// A token as stored by a node. The node can verify the secret but cannot recover it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TokenEntry {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) role: Role,
    /// 16 random bytes in hexadecimal, used as the HMAC key.
    pub(super) salt: String,
    /// HMAC-SHA256 of the secret's 64 digits, in hexadecimal.
    pub(super) hash: String,
}

/// Returns random bytes from the operating system.
pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| {
        Failure::Failed("cannot get random bytes from the operating system".to_owned())
    })?;
    Ok(bytes)
}

/// Generates a secret of 32 random bytes, in hexadecimal.
pub(super) fn generate_secret() -> Result<String, Failure> {
    Ok(hex(&random_bytes::<32>()?))
}

/// Generates a token and the entry that a node stores for it.
pub(super) fn generate_token(name: &str, role: Role) -> Result<(String, TokenEntry), Failure> {
    let (id, salt, secret) = (
        hex(&random_bytes::<8>()?),
        random_bytes::<16>()?,
        generate_secret()?,
    );
    let token = format!("hearth_{id}_{secret}");
    let (name, hash) = (name.to_owned(), hash_secret(&salt, &secret));
    Ok((
        token,
        TokenEntry {
            id,
            name,
            role,
            salt: hex(&salt),
            hash,
        },
    ))
}

/// Hashes a token secret. The secret is random and as long as the hash, so a slow password hash is
/// unnecessary.
pub(super) fn hash_secret(salt: &[u8], secret: &str) -> String {
    hex(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, salt), secret.as_bytes()).as_ref())
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut digits, byte| {
        // Writing to a `String` cannot fail.
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}
