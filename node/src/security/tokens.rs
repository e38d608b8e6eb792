//! Tokens: `hearth_ID_SECRET`. The id finds what is kept of one, the secret proves that somebody has it.
//!
//! Kept are a salt and HMAC-SHA-256 of the secret under it. A secret has 256 random bits: nobody finds it by trying, and so
//! nothing slower is needed. It is compared in constant time.
//!
//! The beginning is always the same so that programs which look for secrets in code and logs can find one.

use std::collections::HashMap;
use std::fmt;
use std::time::SystemTime;

use anyhow::Context;
use rand::Rng;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::addresses::name;
use crate::security::grant::{Grant, Role};

const START: &str = "hearth";
const ID_DIGITS: usize = 16;
const SECRET_DIGITS: usize = 64;
const SALT_BYTES: usize = 16;

/// A token as its holder has it. Not `Debug`: it must not get into a log.
pub(crate) struct Token {
    pub(crate) id: String,
    secret: String,
}

impl Token {
    /// A new one.
    pub(crate) fn draw() -> Self {
        Self { id: random_hex(ID_DIGITS / 2), secret: random_hex(SECRET_DIGITS / 2) }
    }

    /// Reads what a client sends; `None` when it is none.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (start, rest) = text.split_once('_')?;
        let (id, secret) = rest.split_once('_')?;
        let fits = start == START && is_hex(id, ID_DIGITS) && is_hex(secret, SECRET_DIGITS);
        fits.then(|| Self { id: id.to_owned(), secret: secret.to_owned() })
    }

    /// What its holder is told, once.
    pub(crate) fn reveal(&self) -> String {
        format!("{START}_{}_{}", self.id, self.secret)
    }
}

/// Returns `text` without the secret of any token in it, for a client that sent a token in place of its ID.
pub(crate) fn redact(text: &str) -> String {
    let parts = text.split_inclusive(|c: char| !c.is_ascii_hexdigit());
    let redacted = parts.map(|part| match part.trim_start_matches(|c: char| c.is_ascii_hexdigit()) {
        rest if part.len() - rest.len() >= SECRET_DIGITS => format!("REDACTED{rest}"),
        _ => part.to_owned(),
    });
    redacted.collect()
}

/// What is kept of a token.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Kept {
    #[serde(flatten)]
    pub(crate) grant: Grant,
    /// Hexadecimal digits, as the hash.
    salt: String,
    hash: String,
}

impl Kept {
    pub(crate) fn new(grant: Grant, token: &Token) -> Self {
        let salt = random_hex(SALT_BYTES);
        let tag = hmac::sign(&key(&salt), token.secret.as_bytes());
        Self { grant, salt, hash: hex(tag.as_ref()) }
    }

    /// What changes when the secret does.
    pub(crate) fn hash(&self) -> &str {
        &self.hash
    }

    /// Whether `token` is the one that this was made of.
    pub(crate) fn is_of(&self, token: &Token) -> bool {
        let Some(hash) = unhex(&self.hash) else { return false };
        hmac::verify(&key(&self.salt), token.secret.as_bytes(), &hash).is_ok()
    }
}

fn key(salt: &str) -> hmac::Key {
    // What is no salt has no secret.
    hmac::Key::new(hmac::HMAC_SHA256, &unhex(salt).unwrap_or_default())
}

/// A token in the file of `security.tokens`.
#[derive(Clone)]
pub(crate) struct Listed {
    pub(crate) kept: Kept,
    pub(crate) expires_at: Option<SystemTime>,
}

impl Listed {
    pub(crate) fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| at <= SystemTime::now())
    }
}

/// The contents of the token file.
#[derive(Default)]
pub(crate) struct TokenList {
    /// Tokens by ID.
    pub(crate) tokens: HashMap<String, Listed>,
    /// Client certificates that are listed or revoked. A certificate need not be listed to be accepted.
    pub(crate) certificates: Vec<CertificateEntry>,
}

/// The client certificates with one common name.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CertificateEntry {
    pub(crate) name: String,
    pub(crate) role: Option<Role>,
    pub(crate) revoked: bool,
}

impl fmt::Debug for TokenList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} tokens", self.tokens.len())
    }
}

/// The file as it is written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    token: Option<Vec<Entry>>,
    #[serde(default)]
    certificate: Vec<CertificateEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    id: String,
    name: String,
    role: Role,
    #[serde(default)]
    prefixes: Vec<String>,
    /// RFC 3339.
    expires: Option<String>,
    salt: String,
    hash: String,
}

impl TokenList {
    /// Reads the text of the file.
    ///
    /// # Errors
    /// Names the token and the field. Repeats nothing of the text: it may be that of another file, with a secret.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let file: File = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            anyhow::anyhow!("line {line}: {}", error.message())
        })?;
        // A file that is being rewritten is empty for a moment, and must not lock everyone out.
        let entries =
            file.token.context("the file lists no token. Add one, or write `token = []` to have none")?;
        let mut list = HashMap::new();
        for (number, entry) in (1..).zip(entries) {
            let (id, listed) = entry.read().with_context(|| format!("token {number}"))?;
            let is_new = list.insert(id.clone(), listed).is_none();
            anyhow::ensure!(is_new, "token {number}: id: {id} is there twice");
        }
        Ok(Self { tokens: list, certificates: file.certificate })
    }

    /// Returns whether the client certificates with this common name are revoked.
    pub(crate) fn revokes(&self, name: &str) -> bool {
        self.certificates.iter().any(|entry| entry.revoked && entry.name == name)
    }
}

impl Entry {
    fn read(self) -> anyhow::Result<(String, Listed)> {
        anyhow::ensure!(is_hex(&self.id, ID_DIGITS), "id: not {ID_DIGITS} hexadecimal digits in lower case");
        for (field, value, digits) in
            [("salt", &self.salt, 2 * SALT_BYTES), ("hash", &self.hash, SECRET_DIGITS)]
        {
            anyhow::ensure!(is_hex(value, digits), "{field}: not {digits} hexadecimal digits in lower case");
        }
        let expires = self.expires.as_deref().map(humantime::parse_rfc3339).transpose();
        let expires_at = expires.context("expires: not a time like 2027-12-21T00:00:00Z")?;
        let name = name(&self.name).map_err(|error| anyhow::anyhow!("name: {error}"))?;
        anyhow::ensure!(
            self.role != Role::Admin || self.prefixes.is_empty(),
            "prefixes: an admin may do everything"
        );
        let grant = Grant { name, role: self.role, prefixes: self.prefixes };
        Ok((self.id, Listed { kept: Kept { grant, salt: self.salt, hash: self.hash }, expires_at }))
    }
}

fn random_hex(bytes: usize) -> String {
    let mut random = vec![0; bytes];
    // From the system's generator, in which rand seeds its own again and again.
    rand::rng().fill_bytes(&mut random);
    hex(&random)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(digits: &str) -> Option<Vec<u8>> {
    let digits = digits.as_bytes();
    let pairs = digits.chunks(2).map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok());
    digits.len().is_multiple_of(2).then(|| pairs.collect())?
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant() -> Grant {
        Grant { name: "ci".to_owned(), role: Role::Write, prefixes: vec!["app/".to_owned()] }
    }

    #[test]
    fn a_token_is_known_by_what_is_kept_of_it() {
        let token = Token::draw();
        let kept = Kept::new(grant(), &token);
        let told = Token::parse(&token.reveal()).unwrap();
        assert!(kept.is_of(&told) && told.id == token.id);
        assert!(!kept.is_of(&Token::draw()));
        let json = serde_json::to_string(&kept).unwrap();
        assert!(!json.contains(&token.secret), "{json}");
        assert!(serde_json::from_str::<Kept>(&json).unwrap().is_of(&token));
        // The same secret is not kept the same way twice.
        assert_ne!(Kept::new(grant(), &token).hash, kept.hash);
    }

    #[test]
    fn a_secret_in_a_url_is_redacted() {
        let token = Token::draw();
        let url = format!("/v1/tokens/{}?x=1", token.reveal());
        assert_eq!(redact(&url), format!("/v1/tokens/hearth_{}_REDACTED?x=1", token.id));
        assert_eq!(redact("/v1/kv?prefix=hearth/a"), "/v1/kv?prefix=hearth/a");
    }

    #[test]
    fn what_is_no_token_is_none() {
        let good = Token::draw().reveal();
        let cases = [
            "",
            "hearth",
            "hearth__",
            &good[1..],
            &good[..87],
            &format!("{good}0"),
            &good.to_ascii_uppercase(),
        ];
        for bad in cases {
            assert!(Token::parse(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn a_file_of_tokens() {
        let token = Token::parse(&format!("hearth_0123456789abcdef_{}", "5".repeat(64))).unwrap();
        let kept = Kept::new(grant(), &token);
        let entry = |id: &str, more: &str| {
            format!(
                "[[token]]\nid = '{id}'\nname = 'ci'\nrole = 'write'\nprefixes = ['app/']\nsalt = '{}'\nhash = '{}'\n{more}\n",
                kept.salt, kept.hash
            )
        };
        let list = TokenList::parse(&entry(&token.id, "expires = '2020-01-01T00:00:00Z'")).unwrap();
        let listed = &list.tokens[&token.id];
        assert!(listed.kept.is_of(&token) && listed.has_expired());
        assert_eq!(listed.kept.grant, grant());
        assert!(TokenList::parse("token = []").unwrap().tokens.is_empty());
        for (text, expected) in [
            ("# truncated".to_owned(), "lists no token"),
            ("hearth_1_2".to_owned(), "line 1: "),
            (entry("0123", ""), "token 1: id: not 16 hexadecimal digits"),
            (entry(&token.id, "") + &entry(&token.id, ""), "token 2: id: 0123456789abcdef is there twice"),
            (entry(&token.id, "expires = 'soon'"), "token 1: expires: not a time"),
            (entry(&token.id, "expiry = 'soon'"), "unknown field `expiry`"),
            (entry(&token.id, "").replace("'write'", "'root'"), "unknown variant `root`"),
            (entry(&token.id, "").replace("'ci'", "'a b'"), "token 1: name: "),
            (entry(&token.id, "").replace("'write'", "'admin'"), "token 1: prefixes: "),
        ] {
            let error = format!("{:#}", TokenList::parse(&text).unwrap_err());
            assert!(error.contains(expected) && !error.contains("hearth_1_2"), "{expected}: {error}");
        }
    }
}
