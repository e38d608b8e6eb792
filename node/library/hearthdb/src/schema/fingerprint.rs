//! The hash that tells the releases of one version apart.

use std::collections::BTreeSet;

use serde_json::json;

use crate::schema::{Schema, Step};

/// Returns a hash that is equal for all builds of one source. It therefore has no name of a Rust type,
/// and no default, which may come from the clock. A change of its input would make every release look new.
pub(super) fn of_declarations(schema: &Schema) -> String {
    let mut facts = Vec::new();
    for table in &schema.tables {
        let prefix = &table.prefix;
        facts.push(json!(["table", prefix, table.info.key]));
        facts.extend(table.field_paths.iter().map(|path| json!(["field", prefix, path])));
        for (name, it) in &table.info.types {
            facts.push(json!(["column", prefix, name, it.r#type, it.is_not_null, it.is_required]));
        }
    }
    for step in &schema.steps {
        match step {
            Step::Index(Ok(index)) => facts.push(json!(["index", index.definition.name()])),
            Step::Index(Err(_)) => {}
            Step::Backfill(it) => facts.push(json!(["backfill", it.table.prefix, it.name])),
        }
    }
    facts.extend(schema.searches.iter().flatten().map(|search| json!(["search", search.name])));
    let facts = BTreeSet::from_iter(facts.iter().map(|fact| format!("{fact}\n")));
    format!("{:016x}", fnv1a(String::from_iter(facts).as_bytes()))
}

fn fnv1a(bytes: &[u8]) -> u64 {
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, add)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::{App, Table};

    #[derive(Serialize, Deserialize)]
    struct Row<T> {
        value: T,
    }

    #[derive(Serialize, Deserialize)]
    struct Renamed {
        value: u8,
    }

    #[derive(Serialize, Deserialize)]
    struct Tree {
        value: u8,
        children: Vec<Self>,
    }

    fn of_row<T: Serialize + DeserializeOwned>() -> String {
        of_declarations(&App::new("test", "0").table(Table::<T, u64>::new("t/")).schema)
    }

    #[test]
    fn the_hash_of_declarations_is_frozen() {
        let facts = r#"["column","t/","value","unsigned",true,true]
["field","t/",["value"]]
["table","t/",["integer"]]
"#;
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
        assert_eq!(of_row::<Row<u8>>(), format!("{:016x}", fnv1a(facts.as_bytes())));
        assert_eq!(of_row::<Row<u8>>(), of_row::<Renamed>());
    }

    #[test]
    fn a_nested_field_is_a_declaration() {
        type Map<T> = BTreeMap<u32, T>;
        assert_ne!(of_row::<Row<Option<Renamed>>>(), of_row::<Row<Option<Tree>>>());
        assert_ne!(of_row::<Row<Vec<Renamed>>>(), of_row::<Row<Vec<Tree>>>());
        assert_ne!(of_row::<Row<Map<Renamed>>>(), of_row::<Row<Map<Tree>>>());
    }
}
