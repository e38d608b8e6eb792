//! Generates random secrets and the initial token.

use hearth_client::tokens::Role;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use crate::support::failure::Failure;

/// The first lines of a token file.
pub(super) const TOKEN_FILE_COMMENT: &str = "\
# To revoke a token or client certificate, run `hearth security revoke NAME`.
# Deleting a [[certificate]] entry does not revoke the certificate; `revoked = true` does.

";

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
    Ok(hex::encode(random_bytes::<32>()?))
}

/// Generates a token, and the text of a token file (`security.tokens`) that accepts it and the
/// client certificates called `name`. With that file, a node can verify the secret but cannot
/// recover it. `name` must not need escaping in TOML.
pub(super) fn generate_token_file(name: &str, role: Role) -> Result<(String, String), Failure> {
    let id = hex::encode(random_bytes::<8>()?);
    let (salt, secret) = (random_bytes::<16>()?, generate_secret()?);
    let (salt, hash) = (hex::encode(salt), hash_secret(&salt, &secret));
    let file = format!(
        r#"{TOKEN_FILE_COMMENT}[[token]]
id = "{id}"
name = "{name}"
role = "{role}"
salt = "{salt}"
hash = "{hash}"

[[certificate]]
name = "{name}"
role = "{role}"
revoked = false
"#
    );
    Ok((format!("hearth_{id}_{secret}"), file))
}

/// Returns the HMAC-SHA256 of a token secret, with `salt` as the key. The secret is random and as
/// long as the hash, so a slow password hash is unnecessary.
pub(super) fn hash_secret(salt: &[u8], secret: &str) -> String {
    hex::encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, salt), secret.as_bytes()))
}
