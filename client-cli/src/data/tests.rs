//! `transcripts/scripts/table.txt` shows the commands. `tests/acceptance/etcd_scenarios/tables.py` runs
//! them between a cluster and PostgreSQL.

use hearth_client::tables::{TableList, TableSummary};

use super::flat::Flattener;
use super::rows::{Number, make_unique};

#[test]
fn a_number_is_a_float_only_if_that_prints_as_the_same_number() {
    for (json, expected) in [
        ("-9223372036854775808", Number::Integer(i64::MIN)),
        ("9223372036854775808", Number::Inexact),
        ("10000000000000000000", Number::Inexact),
        ("19.90", Number::Float(19.9)),
        ("0.30000000000000004", Number::Float(0.1 + 0.2)),
        ("2.5000000000000000000000", Number::Float(2.5)),
        ("0.30000000000000001", Number::Inexact),
        ("9007199254740993.0", Number::Inexact),
        ("1e+100", Number::Float(1e100)),
        ("1e400", Number::Inexact),
        ("1e-400", Number::Inexact),
    ] {
        assert_eq!(Number::parse(json), expected, "{json}");
    }
}

#[test]
fn repeated_names_get_a_suffix_that_is_not_taken() {
    let mut names = ["id", "ID", "id_2", "id"].map(str::to_owned);
    make_unique(&mut names);
    assert_eq!(names, ["id", "ID_3", "id_2", "id_4"]);
}

#[test]
fn columns_come_from_the_key_the_catalog_and_every_row() {
    const ONE: &str = "t/00000000000000000001";
    let entry = br#"{"key":["integer"],"columns":["declared"]}"#;
    let table = TableSummary::new("t/", Some(entry));
    for (rows, expected, is_malformed) in [
        (&[][..], "id,declared", false),
        (
            &[(ONE, r#"{"a":1}"#), (ONE, r#"{"b":[2]}"#)],
            "id,declared,a,b|1,null,1,null|1,null,null,[2]",
            false,
        ),
        (&[(ONE, r#"{"id":1}"#), (ONE, "{}")], "id,declared|1,null|1,null", false),
        (
            &[(ONE, r#"{"id":1}"#), (ONE, r#"{"id":7}"#)],
            "id,declared,id_2|1,null,1|1,null,7",
            false,
        ),
        (&[(ONE, r#"{"a":1,"a":2,"A":3}"#)], "id,declared,a,A_2|1,null,2,3", false),
        (&[(ONE, r#" "a\n" "#)], r#"id,declared,value|1,null,"a\n""#, false),
        (&[(ONE, "{broken")], r#"id,declared,value|1,null,"{broken""#, true),
        (&[("t/1", "{}")], r#"id,declared|"1",null"#, true),
    ] {
        let mut flattener = Flattener::new(&table).unwrap();
        for (key, value) in rows {
            flattener.push(key.as_bytes(), value.as_bytes()).unwrap();
        }
        let mut flat = flattener.finish();
        let mut lines = vec![flat.rows.names().join(",")];
        let visited = flat.rows.for_each(|cells| {
            lines.push(Vec::from_iter(cells.iter().map(|cell| cell.to_json())).join(","));
            Ok(())
        });
        visited.unwrap();
        assert_eq!((lines.join("|").as_str(), flat.malformed.is_some()), (expected, is_malformed));
    }
}

#[test]
fn a_row_gets_the_defaults_of_the_columns_that_it_lacks_under_every_name() {
    let entry = br#"{"key":["string"],"columns":["email","seats"],"types":{
        "email":{"type":"text","default":"\"\"","aliases":["mail"]},"seats":{"type":"unsigned"}}}"#;
    let mut flattener = Flattener::new(&TableSummary::new("t/", Some(entry))).unwrap();
    for (key, row) in [("t/a", r#"{"mail":"x","seats":-1}"#), ("t/b c", r#"{"late":1}"#)] {
        flattener.push(key.as_bytes(), row.as_bytes()).unwrap();
    }
    let mut flat = flattener.finish();
    let columns = Vec::from_iter(flat.rows.visible_columns().cloned());
    assert!(columns[1].absence_warning().is_none());
    assert!(columns[2].type_warning().unwrap().contains("unsigned in 1 row, such as t a."));
    assert!(columns[2].absence_warning().unwrap().contains("1 row, such as t 'b c',"));
    assert!(columns[3].absence_warning().unwrap().contains("1 row, such as t a,"));
    let mut emails = Vec::new();
    let visited = flat.rows.for_each(|cells| {
        emails.push(cells[1].to_json());
        Ok(())
    });
    visited.unwrap();
    assert_eq!(emails, [r#""x""#, r#""""#]);
}

#[test]
fn an_exact_name_wins_over_a_similar_one() {
    let prefixes = ["Foo/", "foo/", "a-b/", "a.b/", "orders", "orders/", "post-tags/"];
    let items = prefixes.map(|prefix| TableSummary::new(prefix, None)).into();
    let tables = TableList { revision: 1, is_restricted: false, items };
    for (name, expected) in [
        ("Foo", Ok(Some("Foo/"))),
        ("foo/", Ok(Some("foo/"))),
        ("FOO", Err(())),
        ("a.b", Ok(Some("a.b/"))),
        ("a_b", Err(())),
        ("orders", Ok(Some("orders/"))),
        ("POST_TAGS", Ok(Some("post-tags/"))),
        ("post", Ok(None)),
    ] {
        let found = super::tables::find_table(&tables, name).map_err(drop);
        assert_eq!(found.map(|it| it.map(|table| table.prefix.as_str())), expected, "{name}");
    }
}
