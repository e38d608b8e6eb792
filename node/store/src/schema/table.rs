//! The declaration of a table.

use std::any::type_name;

use hearthdb_api::tables::TableInfo;
use serde::de::DeserializeOwned;

use crate::index::probe::columns;
use crate::name::decode_name;
use crate::value::decode;
use crate::{Name, Result, Table};

/// A table with one pair of types. Several declarations may have the same prefix.
#[derive(Debug, Clone)]
pub struct TableDeclaration {
    /// The beginning of its keys.
    pub prefix: String,
    /// The Rust type, such as `Table<blog::User, u64>`.
    pub type_name: String,
    /// Its entry in the catalog.
    pub info: TableInfo,
    decode: fn(&str, usize, &[u8]) -> Result<()>,
}

impl TableDeclaration {
    /// Describes `table`.
    pub fn new<T: DeserializeOwned, K: Name>(table: &Table<T, K>) -> Self {
        Self {
            prefix: table.prefix().to_owned(),
            type_name: format!("Table<{}, {}>", type_name::<T>(), type_name::<K>()),
            info: TableInfo {
                key: K::key_types(),
                key_columns: Vec::new(),
                columns: columns::<T>(),
            },
            decode: |key, prefix_bytes, json| {
                decode_name::<K>(key, prefix_bytes)?;
                decode::<T>(key, json).map(drop)
            },
        }
    }

    /// Fails as a list of the table would at this row.
    pub fn check_row(&self, key: &str, json: &[u8]) -> Result<()> {
        (self.decode)(key, self.prefix.len(), json)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::{Value, json};

    use super::*;
    use crate::{Id, NamePart};

    struct UserId(u32);

    impl NamePart for UserId {
        fn to_text(&self) -> String {
            self.0.to_text()
        }

        fn from_text(text: &str) -> Option<Self> {
            u32::from_text(text).map(Self)
        }
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    #[allow(dead_code, reason = "only its shape matters")]
    struct User {
        #[serde(alias = "mail")]
        email: String,
        last_login: Option<u64>,
        tags: Vec<String>,
    }

    #[derive(Deserialize)]
    enum Plan {
        Free,
    }

    fn info<T: DeserializeOwned, K: Name>() -> Value {
        json!(TableDeclaration::new(&Table::<T, K>::new("t/")).info)
    }

    #[test]
    fn the_catalog_has_the_encodings_of_the_key_and_the_stored_names_of_the_columns() {
        let user = ["email", "lastLogin", "tags"];
        for (info, key, columns) in [
            (info::<User, Id>(), &["uuid"][..], &user[..]),
            (info::<Option<User>, (UserId, String)>(), &["integer", "string"], &user),
            (info::<Plan, (bool, i8, i128)>(), &["boolean", "integer", "integer128"], &[]),
            (info::<BTreeMap<String, u8>, String>(), &["string"], &[]),
            (info::<Value, uuid::Uuid>(), &["uuid"], &[]),
        ] {
            assert_eq!(info, json!({"key": key, "columns": columns}));
        }
    }
}
