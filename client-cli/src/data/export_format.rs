//! The JSON lines that `hearth kv export` writes and `hearth kv import` reads.
//!
//! No line has a field named `value`. That field is Base64 in the HTTP API, etcd and Consul, but
//! text in `hearth kv list -o json`, and text can be valid Base64.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hearthdb_api::tables::{CATALOG_PREFIX, TableInfo};
use hearthdb_api::text::time::parse_system_time;
use serde::{Deserialize, Serialize};

use super::live_state::LiveState;
use crate::support::import::quote;

/// A key to export or import.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) value: Vec<u8>,
    pub(crate) content_type: Option<String>,
    /// The deadline rather than the TTL, so that the TTL does not restart at the import.
    pub(crate) expires_at: Option<SystemTime>,
    /// Whether the key is attached to a session or lease.
    pub(crate) has_session: bool,
}

/// A line: `begin_export` alone, `end_export` alone, or the fields of a key. An untagged enum would
/// report errors without naming the field.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Line {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content_type: Option<String>,
    /// RFC 3339, in UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) session: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) begin_export: Option<Begin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) end_export: Option<End>,
}

/// The first line of an export.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Begin {
    /// The revision at which all keys were read.
    pub(crate) revision: u64,
    /// Present if the prefix of the export has named such keys, so that an import takes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) include: Option<LiveState>,
}

impl Begin {
    /// Returns the first line of an export of `prefix`.
    pub(crate) fn line(revision: u64, prefix: &str) -> Line {
        let begin = Self { revision, include: LiveState::of(prefix) };
        Line { begin_export: Some(begin), ..Line::default() }
    }
}

/// The last line of an export. Without it, the export is incomplete.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct End {
    /// Number of keys in the export.
    pub(crate) keys: u64,
    /// The declarations of the exported tables, by their prefixes. They are not among the keys, so
    /// that an import does not replace the declaration that its cluster has.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tables: BTreeMap<String, TableInfo>,
}

impl End {
    /// Returns the prefix of the keys that declare the tables within `prefix`, unless an export of
    /// `prefix` has the catalog anyway.
    pub(crate) fn catalog_prefix(prefix: &str) -> Option<String> {
        let has_catalog = CATALOG_PREFIX.starts_with(prefix) || prefix.starts_with(CATALOG_PREFIX);
        (!has_catalog).then(|| format!("{CATALOG_PREFIX}{prefix}"))
    }

    /// Adds a key of the catalog. Any client can write one, so an invalid one declares nothing.
    pub(crate) fn add_table(&mut self, key: &[u8], value: &[u8]) {
        let prefix = str::from_utf8(key).ok().and_then(|key| key.strip_prefix(CATALOG_PREFIX));
        if let (Some(prefix), Ok(table)) = (prefix, serde_json::from_slice(value)) {
            self.tables.insert(prefix.to_owned(), table);
        }
    }
}

impl Line {
    /// Returns the line of a key, without its session.
    pub(crate) fn new(entry: Entry) -> Self {
        let (text, value_base64) = match String::from_utf8(entry.value) {
            Ok(text) => (Some(text), None),
            Err(binary) => (None, Some(BASE64_STANDARD.encode(binary.as_bytes()))),
        };
        Self {
            key: Some(entry.key),
            text,
            value_base64,
            content_type: entry.content_type,
            expires_at: entry
                .expires_at
                .map(|time| humantime::format_rfc3339_millis(time).to_string()),
            ..Self::default()
        }
    }

    /// Decodes the line of a key.
    pub(crate) fn into_entry(self) -> Result<Entry, String> {
        let key = self.key.ok_or("missing field `key`")?;
        let value = match (self.text, self.value_base64) {
            (Some(text), None) => text.into_bytes(),
            (None, Some(base64)) => BASE64_STANDARD
                .decode(base64)
                .map_err(|error| format!("`value_base64` is not Base64: {error}"))?,
            _ => return Err("expected exactly one of `text` and `value_base64`".to_owned()),
        };
        let expires_at = self.expires_at.map(|time| {
            let parsed = parse_system_time(&time, None);
            parsed.map_err(|reason| format!("`expires_at` is {}: {reason}", quote(&time)))
        });
        Ok(Entry {
            key,
            value,
            content_type: self.content_type,
            expires_at: expires_at.transpose()?,
            has_session: self.session.is_some(),
        })
    }
}
