//! `/v1/tables`: the tables that an application declares, their rows, and the scans of those.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::columns::{ColumnInfo, ColumnType, VALUE_COLUMN};
use crate::encoding::Base64;
use crate::indexes::IndexState;
use crate::open_enum::open_enum;

/// The catalog has one key for each declared table: this prefix, followed by that of the table. Its
/// value is the JSON of a [`TableInfo`].
pub const CATALOG_PREFIX: &str = "hearth/tables/";
/// Maximum number of parts of a row's name.
pub const KEY_PARTS_MAX: usize = 4;
/// Maximum number of rows in a [`CheckRequest`].
pub const CHECKED_ROWS_MAX: usize = 1000;
/// Maximum size of a [`CheckRequest`]. It fits the largest row, whose quotes are escaped.
pub const CHECK_BYTES_MAX: usize = 4 << 20;
/// The prefix of the rows that Hearth itself writes, such as jobs and the catalog.
pub const OWN_PREFIX: &str = "hearth/";
/// Maximum size of a table's prefix. One transaction records all tables of an application.
const PREFIX_BYTES_MAX: usize = 256;

/// Checks the prefix of a table that an application declares or an import creates.
///
/// # Errors
/// Returns the rest of a sentence that begins with the table, and the remedy.
pub fn check_prefix(prefix: &str) -> Result<(), String> {
    if prefix.len() > PREFIX_BYTES_MAX {
        let bytes = prefix.len();
        Err(format!("has a prefix of {bytes} bytes; the limit is {PREFIX_BYTES_MAX}. Shorten it"))
    } else if prefix.starts_with('\0') {
        Err("has a prefix that begins with NUL. Change it".to_owned())
    } else if OWN_PREFIX.starts_with(prefix) {
        Err(format!(
            "would contain Hearth's own rows under {OWN_PREFIX:?}. Give it another prefix, which ends \
             with a separator"
        ))
    } else {
        Ok(())
    }
}

/// Returns whether the rows of the table with the prefix `inner` would also be rows of another, with
/// the prefix `outer`.
pub fn is_inside(inner: &str, outer: &str) -> bool {
    inner != outer && inner.starts_with(outer)
}

/// A table, as an import or the newest release has declared it. It is only a hint for tools: nothing
/// keeps other programs from writing other rows. Release 0.6.0 reads and writes only the names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableInfo {
    /// The types of the 1 to 4 parts of a row's name.
    pub key: Vec<KeyType>,
    /// The column names of those parts, if an import or the application has stated them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_columns: Vec<String>,
    /// The column types of those parts, if they are known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_column_types: Vec<ColumnType>,
    /// The top-level fields that the type of the rows reads, possibly with their aliases. Empty unless
    /// that type is a struct without flattened fields, or the application has stated them.
    pub columns: Vec<String>,
    /// The types of those columns by their names, or that of `value` if the rows are not objects.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, ColumnInfo>,
    /// Whether the types are those of an application, which an import must not replace.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_application: bool,
}

/// The tables that the principal may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TableList {
    /// The store revision that the list reflects.
    pub revision: u64,
    /// Whether the principal may read only some keys, so that there may be more tables.
    pub is_restricted: bool,
    /// The tables, in the order of their prefixes.
    pub items: Vec<TableSummary>,
}

/// A prefix that is in the catalog, or has an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TableSummary {
    /// The name in SQL and the CLI, such as `post_tags`. Two tables can have the same one.
    pub name: String,
    /// The beginning of its keys, such as `post-tags/`.
    pub prefix: String,
    /// Whether it is in the catalog. Otherwise, its key is only assumed to be one string.
    pub is_declared: bool,
    /// The 1 to 4 parts of the primary key.
    pub key: Vec<KeyColumn>,
    /// Whether an import or the application has named those parts.
    pub has_key_names: bool,
    /// The declared fields. A row may lack some, and have others.
    pub columns: Vec<String>,
    /// The types of those fields, or that of `value` if the rows are not objects. The type of any other
    /// column is unknown.
    #[serde(default)]
    pub types: BTreeMap<String, ColumnInfo>,
    /// Whether an application has declared those types.
    #[serde(default)]
    pub has_application: bool,
    /// Number of rows.
    pub rows: u64,
    /// The indexes, in the order of their names.
    pub indexes: Vec<TableIndex>,
}

/// A part of a primary key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyColumn {
    /// The name that an import or the application has given it. Otherwise `id`, or `id1` to `id4`.
    pub name: String,
    /// The encoding in the key.
    pub r#type: KeyType,
    /// The type of its values.
    #[serde(default)]
    pub column_type: ColumnType,
}

/// An index of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TableIndex {
    /// The name, such as `users/:unique:email`.
    pub name: String,
    /// The fields with their casts, such as `joined::time`.
    pub fields: Vec<String>,
    /// The state. Only a ready index serves queries.
    pub state: IndexState,
}

/// A page of a table.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RowPage {
    /// The store revision that the whole page reflects.
    pub revision: u64,
    /// The rows, in the requested order.
    pub items: Vec<RowItem>,
    /// The value of `after` for the next page, to be passed unchanged. Null on the last page.
    pub next: Option<String>,
    /// Number of selected rows, regardless of `after` and `limit`. Present only with `count=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// Number of rows that were read for this page. Present only with a filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scanned: Option<u64>,
}

/// A row in a page.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RowItem {
    /// The stored key, for `/v1/kv` and `/v1/history`.
    pub key: String,
    /// The parts of the primary key, such as `[148]`. Absent if the key does not have their types.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<serde_json::Value>>))]
    pub primary_key: Option<Vec<Box<RawValue>>>,
    /// The revision of the row's last write.
    pub revision: u64,
    /// The stored JSON, unchanged. Absent if the value is not JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub row: Option<Box<RawValue>>,
    /// The value in Base64. Present only if it is not JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub value: Option<Base64<Vec<u8>>>,
}

/// Rows to compare with the types of a table.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CheckRequest {
    /// The rows.
    #[cfg_attr(feature = "openapi", schema(max_items = 1000))]
    pub rows: Vec<RowDraft>,
}

/// A row that a client intends to write.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RowDraft {
    /// The row, as JSON text.
    pub row: String,
    /// Columns to change first, with plain values such as `5`, `Ann` or `null`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<String, String>,
}

/// The results of a [`CheckRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckResponse {
    /// One result for each row, in their order.
    pub results: Vec<RowVerdict>,
}

/// The result for a [`RowDraft`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RowVerdict {
    /// The changed row, as JSON text. Present only if it is valid, and the draft has `set`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub row: Option<String>,
    /// The reason why the row is invalid. Absent if it is valid.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl KeyType {
    /// Returns the type of the values that have this encoding, unless more is known about them.
    pub fn column_type(self) -> ColumnType {
        match self {
            Self::Integer | Self::Integer128 => ColumnType::Integer,
            Self::Boolean => ColumnType::Boolean,
            Self::Uuid => ColumnType::Text,
            Self::String | Self::Unknown => ColumnType::Unknown,
        }
    }
}

impl TableInfo {
    /// Returns the names of the parts of the key: the stated ones, or `id`, or `id1` to `id4`.
    pub fn key_names(&self) -> Vec<String> {
        match self.key.len() {
            parts if parts == self.key_columns.len() => self.key_columns.clone(),
            1 => vec!["id".to_owned()],
            parts => (1..=parts).map(|part| format!("id{part}")).collect(),
        }
    }
}

impl TableSummary {
    /// Returns the own name and the type of the column that is stored as `field`, which may be an alias.
    pub fn column(&self, field: &str) -> Option<(&str, &ColumnInfo)> {
        let has_alias = |(_, info): &(_, &ColumnInfo)| info.aliases.iter().any(|it| it == field);
        let found = self.types.get_key_value(field).or_else(|| self.types.iter().find(has_alias));
        found.map(|(name, info)| (name.as_str(), info))
    }

    /// Returns whether the rows are known not to be objects, so that each is the column `value`.
    pub fn has_scalar_rows(&self) -> bool {
        self.columns.is_empty() && self.types.contains_key(VALUE_COLUMN)
    }

    /// Describes an empty table without indexes. Any client can write the catalog, so without a valid
    /// `catalog_entry`, the key is one string.
    pub fn new(prefix: &str, catalog_entry: Option<&[u8]>) -> Self {
        let info = catalog_entry
            .and_then(|json| serde_json::from_slice::<TableInfo>(json).ok())
            .filter(|info| (1..=KEY_PARTS_MAX).contains(&info.key.len()))
            .filter(|info| !info.key.contains(&KeyType::Unknown));
        let is_declared = info.is_some();
        let info = info
            .unwrap_or_else(|| TableInfo { key: vec![KeyType::String], ..TableInfo::default() });
        let mut key = Vec::new();
        for (position, (name, &r#type)) in info.key_names().into_iter().zip(&info.key).enumerate() {
            let stated = info.key_column_types.get(position).copied();
            key.push(KeyColumn {
                name,
                r#type,
                column_type: stated.unwrap_or(r#type.column_type()),
            });
        }
        let words = prefix.trim_matches(|it: char| !it.is_alphanumeric());
        Self {
            name: match words {
                "" => prefix.to_owned(),
                _ => words.replace(|it: char| !it.is_alphanumeric(), "_"),
            },
            prefix: prefix.to_owned(),
            is_declared,
            has_key_names: info.key_columns.len() == key.len(),
            key,
            columns: info.columns,
            types: info.types,
            has_application: info.has_application,
            rows: 0,
            indexes: Vec::new(),
        }
    }
}

open_enum! {
    /// The encoding of one part of a row's name.
    pub enum KeyType {
        /// Any text.
        String,
        /// An integer of up to 64 bits, padded to 20 characters.
        Integer,
        /// An integer of 128 bits, padded to 40 characters.
        Integer128,
        /// `true` or `false`.
        Boolean,
        /// A UUID in lowercase, with hyphens.
        Uuid,
    }
}

/// A backfill on one node, or a check of a table's rows that a new release has not passed yet. The
/// numbers start at zero when the node does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TableScan {
    /// The prefix of the table.
    pub table: String,
    /// The name of the backfill. Absent for a row check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backfill: Option<String>,
    /// The name of a new index, if this is the row check that precedes its build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
    /// The name of the node.
    pub node: String,
    /// The state.
    pub state: TableScanState,
    /// Number of rows that the latest pass has read.
    pub rows_done: u64,
    /// Number of rows that it has yet to read.
    pub rows_remaining: u64,
    /// Number of rows that this node's backfill has changed.
    pub rows_changed: u64,
    /// Number of rows that still match after the latest pass, because the closure left them alone.
    pub rows_unchanged: u64,
    /// Number of rows that cannot be read or filled. Above 1,000, a backfill may count a row twice.
    pub rows_failed: u64,
    /// The first ten of those rows. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<RowFailure>,
}

open_enum! {
    /// The state of a backfill or a row check.
    pub enum TableScanState {
        /// It waits for the cluster, or for the backfills and indexes that were declared before it.
        Waiting,
        /// It is making a pass over the table.
        Scanning,
        /// The backfill has made its pass, and fills the rows that are written later.
        Watching,
        /// Its failed rows keep the node from becoming ready.
        Failed,
        /// The backfill does not run, because its release is stale.
        Stopped,
    }
}

/// A row that cannot be read or filled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RowFailure {
    /// The first 512 characters of the key.
    pub key: String,
    /// The first 512 characters of the reason. A backfill gives it only to a principal that may read
    /// every key.
    pub error: String,
}

impl TableScan {
    /// Returns a name for messages, such as `the backfill user-handles`.
    pub fn subject(&self) -> String {
        match (&self.backfill, &self.index) {
            (Some(name), _) => format!("the backfill {name}"),
            (None, Some(index)) => format!("the index {index}"),
            (None, None) => format!("the row check of {}", self.table),
        }
    }
}
