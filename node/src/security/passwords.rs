//! Passwords, and the login tokens for which etcd's clients exchange them.
//!
//! A login token is the password, encrypted with a key that derives from its salted hash. It needs
//! no state, so it is valid on every node and across restarts, until the password changes. A token
//! does not reveal the password, and the hash in a backup is not enough to forge a token.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use parking_lot::Mutex;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::{hkdf, hmac};
use tokio::sync::OwnedMutexGuard;
use tokio::task::spawn_blocking;

/// etcd's default: about 60 ms of CPU time.
const COST: u32 = 10;
/// Maximum cost of an imported hash: about two seconds, during which other logins wait.
pub(crate) const COST_MAX: u32 = 15;
/// bcrypt ignores the rest of a password.
const PASSWORD_BYTES_MAX: usize = 72;
/// Number of verified passwords at which the cache is emptied. It exceeds the number of users.
const VERIFIED_MAX: usize = 20_000;
const TOKEN_PREFIX: &str = "login.";

/// Runs bcrypt on at most one blocking thread, and remembers the passwords that it has verified.
pub(crate) struct PasswordHasher {
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The HMAC of the password that matches each hash.
    verified: Mutex<HashMap<String, hmac::Tag>>,
    key: hmac::Key,
}

/// The exclusive right to run bcrypt.
pub(crate) type Turn = OwnedMutexGuard<()>;

impl Default for PasswordHasher {
    fn default() -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>());
        Self { turn: Arc::default(), verified: Mutex::default(), key }
    }
}

impl PasswordHasher {
    pub(crate) async fn wait_for_turn(&self) -> Turn {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// Returns the hash of a new password.
    pub(crate) async fn hash(&self, password: String) -> anyhow::Result<String> {
        let turn = self.wait_for_turn().await;
        spawn_blocking(move || (bcrypt::hash(password, COST), turn))
            .await?
            .0
            .map_err(anyhow::Error::msg)
    }

    /// Returns whether `password` is known to match `hash`. This is fast, so a client's guess must
    /// go through [`PasswordHasher::verify`] instead.
    pub(crate) fn is_verified(&self, password: &[u8], hash: &str) -> bool {
        let tag = self.verified.lock().get(hash).copied();
        tag.is_some_and(|tag| hmac::verify(&self.key, significant(password), tag.as_ref()).is_ok())
    }

    /// Returns whether `password` matches `hash`. Takes just as long if there is no hash.
    pub(crate) async fn verify(&self, turn: Turn, password: &[u8], hash: Option<&str>) -> bool {
        if hash.is_some_and(|hash| self.is_verified(password, hash)) {
            return true;
        }
        let (password, hash) = (significant(password).to_vec(), hash.map(str::to_owned));
        let tag = hmac::sign(&self.key, &password);
        // The thread keeps the turn even if the client disconnects.
        let matched = spawn_blocking(move || {
            let dummy = format!("$2a${COST}${}", ".".repeat(53));
            let result = bcrypt::verify(password, hash.as_ref().unwrap_or(&dummy));
            (hash.filter(|_| matches!(result, Ok(true))), turn)
        });
        let Ok((Some(hash), _turn)) = matched.await else { return false };
        let mut verified = self.verified.lock();
        if verified.len() == VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(hash, tag);
        true
    }
}

fn significant(password: &[u8]) -> &[u8] {
    &password[..password.len().min(PASSWORD_BYTES_MAX)]
}

/// Returns whether `hash` is a bcrypt hash with a cost of at most [`COST_MAX`].
pub(crate) fn is_valid_hash(hash: &str) -> bool {
    hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= COST_MAX)
}

/// A token of the form `login.USER.CIPHERTEXT`.
pub(crate) struct LoginToken {
    pub(crate) user: String,
    /// The nonce, the password and the authentication tag.
    sealed: Vec<u8>,
}

impl LoginToken {
    /// Returns the text of a new token for a verified password.
    pub(crate) fn issue(user: &str, password: &[u8], hash: &str) -> Option<String> {
        // Padded, to hide the length.
        let (mut data, nonce) = (significant(password).to_vec(), rand::random::<[u8; NONCE_LEN]>());
        let length = u8::try_from(data.len()).ok()?;
        data.resize(PASSWORD_BYTES_MAX + 1, length);
        let unique = Nonce::assume_unique_for_key(nonce);
        token_key(hash)?.seal_in_place_append_tag(unique, Aad::from(user), &mut data).ok()?;
        let (user, sealed) = (BASE64.encode(user), BASE64.encode([&nonce[..], &data].concat()));
        Some(format!("{TOKEN_PREFIX}{user}.{sealed}"))
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (user, sealed) = text.strip_prefix(TOKEN_PREFIX)?.split_once('.')?;
        let user = String::from_utf8(BASE64.decode(user).ok()?).ok()?;
        Some(Self { user, sealed: BASE64.decode(sealed).ok()? })
    }

    /// Returns the password, unless the token was issued for another hash.
    pub(crate) fn password(&self, hash: &str) -> Option<Vec<u8>> {
        let (nonce, data) = self.sealed.split_first_chunk()?;
        let (nonce, mut data) = (Nonce::assume_unique_for_key(*nonce), data.to_vec());
        let padded =
            token_key(hash)?.open_in_place(nonce, Aad::from(&self.user), &mut data).ok()?;
        Some(padded.get(..usize::from(*padded.last()?))?.to_vec())
    }
}

fn token_key(hash: &str) -> Option<LessSafeKey> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"hearth login").extract(hash.as_bytes());
    Some(LessSafeKey::new(secret.expand(&[], &CHACHA20_POLY1305).ok()?.into()))
}
