//! API tokens, of the form `hearth_ID_SECRET`. The ID locates the stored record, and the secret
//! proves possession.
//!
//! Only a salt and the HMAC-SHA-256 of the secret under that salt are stored. A secret has 256
//! random bits, so brute force is infeasible and a slow hash is unnecessary. Comparison takes
//! constant time.
//!
//! The fixed prefix lets secret scanners find tokens in code and logs.

use std::collections::HashMap;
use std::time::SystemTime;

use anyhow::{Context, anyhow, ensure};
use hearthdb_api::text::time::parse_system_time;
use hearthdb_api::tokens::Role;
use hearthdb_state::command::principal::{APPLICATION_PRINCIPAL, Grant};
use rand::Rng;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::addresses::parse_name;

const TOKEN_PREFIX: &str = "hearth";
const ID_DIGITS: usize = 16;
const SECRET_DIGITS: usize = 64;
const SALT_BYTES: usize = 16;
/// Maximum total size of the prefixes of a token in the file. Each of its writes carries them.
const PREFIX_BYTES_MAX: usize = 48 * 1024;

/// A plaintext token. Does not implement `Debug`, so that it cannot end up in a log.
pub struct Token {
    pub id: String,
    secret: String,
}

impl Token {
    /// Generates a random token.
    pub fn generate() -> Self {
        Self { id: random_hex(ID_DIGITS / 2), secret: random_hex(SECRET_DIGITS / 2) }
    }

    /// Parses a token sent by a client. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (prefix, rest) = text.split_once('_')?;
        let (id, secret) = rest.split_once('_')?;
        let is_valid =
            prefix == TOKEN_PREFIX && is_hex(id, ID_DIGITS) && is_hex(secret, SECRET_DIGITS);
        is_valid.then(|| Self { id: id.to_owned(), secret: secret.to_owned() })
    }

    /// Returns the full token, including the secret. It is shown to its owner only once.
    pub fn reveal(&self) -> String {
        format!("{TOKEN_PREFIX}_{}_{}", self.id, self.secret)
    }
}

/// Stored form of a token: its grant and the salted hash of its secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct TokenRecord {
    #[serde(flatten)]
    pub grant: Grant,
    /// Hex-encoded, like the hash.
    salt: String,
    pub hash: String,
}

impl TokenRecord {
    pub fn new(grant: Grant, token: &Token) -> Self {
        let salt = random_hex(SALT_BYTES);
        let tag = hmac::sign(&hmac_key(&salt), token.secret.as_bytes());
        Self { grant, salt, hash: hex::encode(tag) }
    }

    /// Returns whether the secret of `token` matches this record.
    pub fn verify(&self, token: &Token) -> bool {
        let Ok(hash) = hex::decode(&self.hash) else {
            return false;
        };
        hmac::verify(&hmac_key(&self.salt), token.secret.as_bytes(), &hash).is_ok()
    }
}

fn hmac_key(salt: &str) -> hmac::Key {
    // A malformed salt yields an empty key, under which no secret verifies.
    hmac::Key::new(hmac::HMAC_SHA256, &hex::decode(salt).unwrap_or_default())
}

/// A token from the `security.tokens` file.
#[derive(Clone)]
pub struct FileToken {
    pub record: TokenRecord,
    pub expires_at: Option<SystemTime>,
}

impl FileToken {
    pub fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| at <= SystemTime::now())
    }
}

/// The contents of the token file.
#[derive(Default)]
pub struct TokenList {
    /// Tokens by ID.
    pub tokens: HashMap<String, FileToken>,
    /// Client certificates that are listed or revoked. A certificate need not be listed to be
    /// accepted.
    pub certificates: Vec<CertificateEntry>,
}

/// The client certificates with one common name.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateEntry {
    pub name: String,
    pub role: Option<Role>,
    pub(crate) revoked: bool,
}

/// Serialized form of the token file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenFile {
    token: Option<Vec<TokenEntry>>,
    #[serde(default)]
    certificate: Vec<CertificateEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenEntry {
    id: String,
    name: String,
    role: Role,
    #[serde(default)]
    prefixes: Vec<String>,
    /// RFC 3339.
    expires: Option<toml::Value>,
    salt: String,
    hash: String,
}

impl TokenList {
    /// Returns a list that has only `token`, with the name and the role `admin`.
    pub fn of_admin(token: &Token) -> Self {
        let role = Role::Admin.to_string().into();
        let grant = Grant { name: "admin".into(), role, prefixes: Vec::new() };
        let listed = FileToken { record: TokenRecord::new(grant, token), expires_at: None };
        Self { tokens: HashMap::from([(token.id.clone(), listed)]), certificates: Vec::new() }
    }

    /// Parses the token file.
    ///
    /// # Errors
    /// Returns an error that names the token and the field. It never quotes the input, which could
    /// be the wrong file and contain a secret.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let file: TokenFile = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            anyhow!("line {line}: {}", error.message())
        })?;
        // A file that is being rewritten is empty for a moment, and must not lock everyone out.
        let entries = file.token.context(
            "the file lists no tokens. Add one, or write `token = []` for an empty list",
        )?;
        let mut list = HashMap::new();
        for (number, entry) in (1..).zip(entries) {
            let (id, file_token) = entry.validate().with_context(|| format!("token {number}"))?;
            let is_new = list.insert(id.clone(), file_token).is_none();
            ensure!(is_new, "token {number}: id: {id} is a duplicate");
        }
        ensure!(
            file.certificate.iter().all(|entry| entry.name != APPLICATION_PRINCIPAL),
            "certificate: the name {APPLICATION_PRINCIPAL} is reserved. Use another common name"
        );
        Ok(Self { tokens: list, certificates: file.certificate })
    }

    /// Returns the lowest role that the file states for the certificates with this common name.
    pub fn certificate_role(&self, name: &str) -> Option<Role> {
        self.certificates.iter().filter(|it| it.name == name).filter_map(|it| it.role).min()
    }

    /// Returns whether the client certificates with this common name are revoked.
    pub fn is_certificate_revoked(&self, name: &str) -> bool {
        self.certificates.iter().any(|entry| entry.revoked && entry.name == name)
    }
}

impl TokenEntry {
    fn validate(self) -> anyhow::Result<(String, FileToken)> {
        ensure!(
            is_hex(&self.id, ID_DIGITS),
            "id: expected {ID_DIGITS} lowercase hexadecimal digits"
        );
        for (field, value, digits) in
            [("salt", &self.salt, 2 * SALT_BYTES), ("hash", &self.hash, SECRET_DIGITS)]
        {
            ensure!(
                is_hex(value, digits),
                "{field}: expected {digits} lowercase hexadecimal digits"
            );
        }
        let expires = self.expires.map(|time| match time {
            toml::Value::String(text) => parse_system_time(&text, None),
            unquoted => parse_system_time(&unquoted.to_string(), None),
        });
        let expires_at = expires.transpose().map_err(|reason| anyhow!("expires: {reason}"))?;
        let name = parse_name(&self.name).map_err(|error| anyhow!("name: {error}"))?;
        ensure!(
            self.role != Role::Admin || self.prefixes.is_empty(),
            "prefixes: an admin token cannot be restricted to prefixes"
        );
        let bytes: usize = self.prefixes.iter().map(|prefix| prefix.len() + 1).sum();
        ensure!(
            bytes <= PREFIX_BYTES_MAX,
            "prefixes: {bytes} bytes; the limit is {PREFIX_BYTES_MAX}. Use fewer"
        );
        let role = self.role.to_string().into();
        let grant = Grant { name: name.into(), role, prefixes: self.prefixes };
        Ok((
            self.id,
            FileToken {
                record: TokenRecord { grant, salt: self.salt, hash: self.hash },
                expires_at,
            },
        ))
    }
}

fn random_hex(bytes: usize) -> String {
    let mut random = vec![0; bytes];
    // This generator is periodically reseeded from the operating system's.
    rand::rng().fill_bytes(&mut random);
    hex::encode(random)
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant() -> Grant {
        Grant { name: "ci".into(), role: "write".into(), prefixes: vec!["app/".to_owned()] }
    }

    #[test]
    fn record_verifies_only_its_token() {
        let token = Token::generate();
        let record = TokenRecord::new(grant(), &token);
        let parsed = Token::parse(&token.reveal()).unwrap();
        assert!(record.verify(&parsed) && parsed.id == token.id);
        assert!(!record.verify(&Token::generate()));
        let json = serde_json::to_string(&record).unwrap();
        assert!(!json.contains(&token.secret), "{json}");
        assert!(serde_json::from_str::<TokenRecord>(&json).unwrap().verify(&token));
        // Each record has its own salt, so the same secret hashes differently.
        assert_ne!(TokenRecord::new(grant(), &token).hash, record.hash);
    }

    #[test]
    fn rejects_malformed_tokens() {
        let good = Token::generate().reveal();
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
    fn parses_token_file() {
        let token = Token::parse(&format!("hearth_0123456789abcdef_{}", "5".repeat(64))).unwrap();
        let record = TokenRecord::new(grant(), &token);
        let entry = |id: &str, extra: &str| {
            format!(
                "[[token]]\n\
                 id = '{id}'\n\
                 name = 'ci'\n\
                 role = 'write'\n\
                 prefixes = ['app/']\n\
                 salt = '{}'\n\
                 hash = '{}'\n\
                 {extra}\n",
                record.salt, record.hash
            )
        };
        let list = TokenList::parse(&entry(&token.id, "expires = '2020-01-01T00:00:00Z'")).unwrap();
        let file_token = &list.tokens[&token.id];
        assert!(file_token.record.verify(&token) && file_token.has_expired());
        assert_eq!(file_token.record.grant, grant());
        assert!(TokenList::parse("token = []").unwrap().tokens.is_empty());
        let valid = entry(&token.id, "");
        for (text, expected) in [
            ("# truncated".to_owned(), "lists no token"),
            (
                "token = []\n[[certificate]]\nname = '(application)'\nrevoked = false".to_owned(),
                "is reserved",
            ),
            ("hearth_1_2".to_owned(), "line 1: "),
            (entry("0123", ""), "token 1: id: expected 16 lowercase hexadecimal digits"),
            (valid.repeat(2), "token 2: id: 0123456789abcdef is a duplicate"),
            (entry(&token.id, "expires = 'soon'"), "token 1: expires: expected a time"),
            (entry(&token.id, "expiry = 'soon'"), "unknown field `expiry`"),
            (valid.replace("'write'", "'root'"), "unknown variant `root`"),
            (valid.replace("'ci'", "'a b'"), "token 1: name: "),
            (valid.replace("'write'", "'admin'"), "token 1: prefixes: "),
        ] {
            let error = format!("{:#}", TokenList::parse(&text).err().unwrap());
            assert!(
                error.contains(expected) && !error.contains("hearth_1_2"),
                "{expected}: {error}"
            );
        }
    }
}
