//! The catalog, from which tools learn the keys and columns of the tables. The newest release writes it.

use std::collections::{BTreeMap, BTreeSet};

use hearthdb_api::tables::{CATALOG_PREFIX, TableInfo};
use hearthdb_store::schema::TableDeclaration;
use hearthdb_store::{Code, Column, Result, Table, Transaction};

const CATALOG: Table<TableInfo> = Table::new(CATALOG_PREFIX);

/// A fact about a table that its Rust types do not reveal.
pub(crate) enum Annotation {
    KeyNames(Vec<String>),
    Column(Column),
}

/// Returns the entry of each prefix. Fails if an annotation contradicts the types of its table.
pub(super) fn entries(
    tables: &[TableDeclaration],
    annotations: &[(String, Annotation)],
) -> Result<BTreeMap<String, TableInfo>, String> {
    let mut entries = BTreeMap::<String, TableInfo>::new();
    for table in tables {
        // A `Table<Value>` says less than a struct.
        let info = entries.entry(table.prefix.clone()).or_insert_with(|| table.info.clone());
        if info.types.len() < table.info.types.len() {
            *info = table.info.clone();
        }
    }
    for (prefix, info) in &mut entries {
        let of_table = annotations.iter().filter(|(other, _)| other == prefix);
        apply(info, of_table.map(|(_, annotation)| annotation).collect())
            .map_err(|reason| format!("in the table {prefix:?}, {reason}"))?;
    }
    Ok(entries)
}

fn apply(info: &mut TableInfo, mut annotations: Vec<&Annotation>) -> Result<(), String> {
    let has_all_columns = !info.types.is_empty();
    // A column may be a part of the key, whose names must then be known.
    annotations.sort_by_key(|annotation| matches!(annotation, Annotation::Column(_)));
    for annotation in annotations {
        match annotation {
            Annotation::Column(column) => column.apply(info, has_all_columns)?,
            Annotation::KeyNames(names) => {
                let parts = info.key.len();
                let distinct = BTreeSet::from_iter(names.iter().filter(|name| !name.is_empty()));
                if names.len() != parts || distinct.len() != parts {
                    return Err(format!(
                        "key_columns has {names:?}, but the key needs {parts}. Give each part a \
                         different name"
                    ));
                }
                info.key_columns.clone_from(names);
            }
        }
    }
    Ok(())
}

/// Keeps the tables that are no longer declared, unless their keys now belong to another.
pub(super) async fn update(tx: &Transaction, tables: &BTreeMap<String, TableInfo>) -> Result<()> {
    for old in tx.list(CATALOG).names().await? {
        let overlaps = |new: &String| new.starts_with(&old) || old.starts_with(new);
        if !tables.contains_key(&old) && tables.keys().any(overlaps) {
            tx.delete(CATALOG.key(old));
        }
    }
    for (prefix, info) in tables {
        let key = CATALOG.key(prefix);
        let old = match tx.get(&key).await {
            // Any client may have overwritten the entry.
            Err(error) if error.code() == Code::UnexpectedValue => None,
            result => result?,
        };
        let mut new = info.clone();
        // An import may have named the parts of the key.
        if let Some(old) = old.as_ref().filter(|old| old.key.len() == new.key.len())
            && new.key_columns.is_empty()
        {
            new.key_columns.clone_from(&old.key_columns);
        }
        if old.as_ref() != Some(&new) {
            tx.replace(&key, &new);
        }
    }
    Ok(())
}
