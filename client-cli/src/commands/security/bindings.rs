//! The `[[certificate]]` entries of token files, which bind a common name to a role or revoke it.

use std::path::Path;

use hearth_client::tokens::Role;
use toml::{Table, Value};

use super::secret::TOKEN_FILE_COMMENT;
use crate::support::failure::Failure;
use crate::support::private_files;

/// The content of a `tokens.toml`.
#[derive(Default)]
pub(super) struct TokenFile(Table);

impl TokenFile {
    /// Reads `file`. One that does not exist has no entries.
    pub(super) fn read(file: &Path) -> Result<Self, Failure> {
        if matches!(file.try_exists(), Ok(false)) {
            return Ok(Self::default());
        }
        let table = toml::from_str(&private_files::read_text(file)?);
        table.map(Self).map_err(|error| Failure::file("read", file, error.message()))
    }

    pub(super) fn write(&self, file: &Path) -> Result<(), Failure> {
        private_files::write(file, &format!("{TOKEN_FILE_COMMENT}{}", self.0))
    }

    pub(super) fn is_revoked(&self, name: &str) -> bool {
        self.certificates(name).any(|entry| entry.get("revoked") == Some(&true.into()))
    }

    /// Returns the lowest role that is bound to `name`, as a node does.
    pub(super) fn role(&self, name: &str) -> Option<Role> {
        let is_bound = |role: &Role| {
            self.certificates(name).any(|entry| entry.get("role") == Some(&role.to_string().into()))
        };
        [Role::Read, Role::Write, Role::Admin].into_iter().find(is_bound)
    }

    pub(super) fn bind(&mut self, name: &str, role: Role) {
        let role = role.to_string();
        let entry = toml::toml! {
            name = name
            role = role
            revoked = false
        };
        self.replace("certificate", name, Some(entry));
    }

    /// Removes the tokens called `name`, and revokes the certificate if there is one. Returns
    /// whether either exists.
    pub(super) fn revoke(&mut self, name: &str, has_certificate: bool) -> bool {
        let is_certificate = has_certificate || self.certificates(name).next().is_some();
        let entry = toml::toml! {
            name = name
            revoked = true
        };
        self.replace("certificate", name, is_certificate.then_some(entry));
        self.replace("token", name, None) || is_certificate
    }

    /// Replaces the entries called `name` in the array `key`, and returns whether there were any.
    fn replace(&mut self, key: &str, name: &str, entry: Option<Table>) -> bool {
        let (removed, mut kept): (Vec<_>, Vec<_>) =
            self.entries(key).iter().cloned().partition(|entry| has_name(entry, name));
        kept.extend(entry.map(Value::from));
        self.0.insert(key.to_owned(), kept.into());
        !removed.is_empty()
    }

    fn certificates(&self, name: &str) -> impl Iterator<Item = &Value> {
        self.entries("certificate").iter().filter(move |entry| has_name(entry, name))
    }

    fn entries(&self, key: &str) -> &[Value] {
        self.0.get(key).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }
}

fn has_name(entry: &Value, name: &str) -> bool {
    entry.get("name").and_then(Value::as_str) == Some(name)
}
