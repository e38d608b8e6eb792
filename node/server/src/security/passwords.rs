//! Passwords, and the login tokens for which etcd's clients exchange them.
//!
//! Each user has one random login token, so that no number of logins can displace a token that is in
//! use. The cluster stores its digest, and a copy that is sealed with a key from the password. The
//! key costs as much to guess as the password's hash, so a backup is not enough to obtain the token.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::digest::{SHA256, digest};
use ring::{hkdf, hmac};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::spawn_blocking;

/// etcd's default: about 60 ms of CPU time.
const COST: u32 = 10;
/// Maximum cost of an imported hash: about two seconds, during which other logins wait.
pub const COST_MAX: u32 = 15;
/// bcrypt ignores the rest of a password.
const PASSWORD_BYTES_MAX: usize = 72;
/// Number of results at which the cache is emptied. It exceeds the number of users.
const RESULTS_MAX: usize = 20_000;
const TOKEN_PREFIX: &str = "login.";
const SECRET_BYTES: usize = 32;

/// The results of [`PasswordHasher::verify`], by the HMAC of its arguments.
type Results = HashMap<Vec<u8>, Option<LoginKey>>;

/// The exclusive right to run bcrypt.
type Turn = OwnedMutexGuard<Results>;

/// Runs bcrypt on at most one blocking thread, and only once for each right or wrong password.
pub struct PasswordHasher {
    turn: Arc<Mutex<Results>>,
    /// The right passwords by their origin, so that known clients do not queue behind guesses.
    accepted: parking_lot::Mutex<Results>,
    key: hmac::Key,
}

impl Default for PasswordHasher {
    fn default() -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>());
        Self { turn: Arc::default(), accepted: Default::default(), key }
    }
}

impl PasswordHasher {
    async fn wait_for_turn(&self) -> Turn {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// Returns the hash of a new password.
    pub async fn hash(&self, password: String) -> anyhow::Result<String> {
        let turn = self.wait_for_turn().await;
        spawn_blocking(move || (bcrypt::hash(password, COST), turn))
            .await?
            .0
            .map_err(anyhow::Error::msg)
    }

    /// Returns a key if `password` matches `hash`. A failure takes just as long if there is no hash.
    /// Unless `origin` has sent this password before, `enqueue` runs before the wait for bcrypt, and
    /// its error is returned.
    pub async fn verify<P, E>(
        &self,
        (user, password, hash): (&str, &[u8], Option<&str>),
        origin: IpAddr,
        enqueue: impl FnOnce() -> Result<P, E>,
    ) -> Result<Option<LoginKey>, E> {
        let password = significant(password);
        let tag = |origin: Option<IpAddr>| {
            let arguments = format!("{:?}", (user, password, hash, origin));
            hmac::sign(&self.key, arguments.as_bytes()).as_ref().to_vec()
        };
        if let Some(key) = self.accepted.lock().get(&tag(Some(origin))) {
            return Ok(key.clone());
        }
        let _permit = enqueue()?;
        let turn = self.wait_for_turn().await;
        let key = Self::run(turn, tag(None), password.to_vec(), hash.map(str::to_owned)).await;
        if key.is_some() {
            remember(&mut self.accepted.lock(), tag(Some(origin)), key.clone());
        }
        Ok(key)
    }

    async fn run(
        mut turn: Turn,
        tag: Vec<u8>,
        password: Vec<u8>,
        hash: Option<String>,
    ) -> Option<LoginKey> {
        if let Some(result) = turn.get(&tag) {
            return result.clone();
        }
        // The thread keeps the turn even if the client disconnects.
        let result = spawn_blocking(move || {
            let dummy = format!("$2a${COST}${}", ".".repeat(53));
            let matched = bcrypt::verify(&password, hash.as_ref().unwrap_or(&dummy));
            let hash = hash.filter(|_| matches!(matched, Ok(true)));
            let key = hash.and_then(|hash| LoginKey::derive(&password, &hash));
            remember(&mut turn, tag, key.clone());
            key
        });
        result.await.ok()?
    }
}

fn remember(results: &mut Results, tag: Vec<u8>, key: Option<LoginKey>) {
    if results.len() == RESULTS_MAX {
        results.clear();
    }
    results.insert(tag, key);
}

/// A second bcrypt hash of a password, with another salt. It is never stored.
#[derive(Clone)]
pub struct LoginKey(String);

impl LoginKey {
    fn derive(password: &[u8], hash: &str) -> Option<Self> {
        let salt = *digest(&SHA256, hash.as_bytes()).as_ref().first_chunk()?;
        let cost = hash.parse::<bcrypt::HashParts>().ok()?.get_cost();
        let parts = bcrypt::hash_with_salt(password, cost, salt).ok()?;
        Some(Self(parts.format_for_version(bcrypt::Version::TwoB)))
    }

    /// Returns the stored form of a new login token: the digest of its secret, then the sealed
    /// secret.
    pub(crate) fn seal_new(&self, user: &str) -> Option<Vec<u8>> {
        let secret = rand::random::<[u8; SECRET_BYTES]>();
        Some([digest(&SHA256, &secret).as_ref(), &seal(&self.0, user, secret.to_vec())?].concat())
    }

    /// Returns the text of the token in a result of [`LoginKey::seal_new`].
    pub(crate) fn unseal(&self, user: &str, stored: &[u8]) -> Option<String> {
        let secret = unseal(&self.0, user, stored.get(SHA256.output_len()..)?)?;
        Some(LoginToken::format(user, &secret))
    }
}

fn significant(password: &[u8]) -> &[u8] {
    &password[..password.len().min(PASSWORD_BYTES_MAX)]
}

/// Returns whether `hash` is a bcrypt hash with a cost of at most [`COST_MAX`].
pub fn is_valid_hash(hash: &str) -> bool {
    hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= COST_MAX)
}

/// A token of the form `login.USER.SECRET`.
pub(crate) struct LoginToken {
    pub user: String,
    secret: Vec<u8>,
}

impl LoginToken {
    fn format(user: &str, secret: &[u8]) -> String {
        format!("{TOKEN_PREFIX}{}.{}", BASE64.encode(user), BASE64.encode(secret))
    }

    pub fn parse(text: &str) -> Option<Self> {
        let (user, secret) = text.strip_prefix(TOKEN_PREFIX)?.split_once('.')?;
        let user = String::from_utf8(BASE64.decode(user).ok()?).ok()?;
        Some(Self { user, secret: BASE64.decode(secret).ok()? })
    }

    /// Returns whether this is the token in a result of [`LoginKey::seal_new`].
    pub fn matches(&self, stored: &[u8]) -> bool {
        stored.starts_with(digest(&SHA256, &self.secret).as_ref())
    }
}

/// Returns a nonce, the encrypted `data` and the authentication tag.
fn seal(hash: &str, user: &str, mut data: Vec<u8>) -> Option<Vec<u8>> {
    let nonce = rand::random::<[u8; NONCE_LEN]>();
    let unique = Nonce::assume_unique_for_key(nonce);
    token_key(hash)?.seal_in_place_append_tag(unique, Aad::from(user), &mut data).ok()?;
    Some([&nonce[..], &data].concat())
}

fn unseal(hash: &str, user: &str, sealed: &[u8]) -> Option<Vec<u8>> {
    let (nonce, data) = sealed.split_first_chunk()?;
    let (nonce, mut data) = (Nonce::assume_unique_for_key(*nonce), data.to_vec());
    Some(token_key(hash)?.open_in_place(nonce, Aad::from(user), &mut data).ok()?.to_vec())
}

fn token_key(hash: &str) -> Option<LessSafeKey> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"hearth login").extract(hash.as_bytes());
    Some(LessSafeKey::new(secret.expand(&[], &CHACHA20_POLY1305).ok()?.into()))
}
