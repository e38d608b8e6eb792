//! `transcripts/scripts/table.txt` shows the commands. `tests/acceptance/etcd_scenarios/tables.py` runs
//! them between a cluster and PostgreSQL.

use hearth_client::tables::{TableList, TableSummary};

use super::csv;
use super::flat::FlatTable;
use super::rows::{Cell, make_unique};

#[test]
fn only_csv_for_a_spreadsheet_changes_text_that_could_be_a_formula() {
    let texts = ["=1+1", "+1", "-1+A1", "@SUM(1)", " \n=1", "\tx", "＝1", "a=\"b\"", ""];
    let mut cells = Vec::from_iter(texts.map(|text| Cell::Text(text.into())));
    cells.extend([Cell::Number("-5".into()), Cell::Null]);
    let mut exact = String::new();
    csv::push_row(&mut exact, cells.clone());
    let expected = "\"'=1+1\",\"'+1\",\"'-1+A1\",\"'@SUM(1)\",\"' \n=1\",\"'\tx\",\"'＝1\",\
        \"a=\"\"b\"\"\",\"\",-5,\n";
    assert_eq!(csv::spreadsheet_row(&cells) + "\n", expected);
    assert_eq!(exact, expected.replace('\'', ""));
}

#[test]
fn repeated_names_get_a_suffix_that_is_not_taken() {
    let mut names = ["id", "ID", "id_2", "id"].map(str::to_owned);
    make_unique(&mut names, str::to_ascii_lowercase);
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
        (&[(ONE, r#"{"a":1,"a":2,"A":3}"#)], "id,declared,a,A|1,null,2,3", false),
        (&[(ONE, r#" "a\n" "#)], r#"id,declared,value|1,null,"a\n""#, false),
        (&[(ONE, "{broken")], r#"id,declared,value|1,null,"{broken""#, true),
        (&[("t/1", "{}")], r#"id,declared|"1",null"#, true),
    ] {
        let mut flat = FlatTable::new(&table).unwrap();
        for (key, value) in rows {
            flat.push(key.as_bytes(), value.as_bytes()).unwrap();
        }
        let mut lines = vec![flat.names().join(",")];
        let visited = flat.for_each(|cells| {
            lines.push(Vec::from_iter(cells.iter().map(|cell| cell.to_json())).join(","));
            Ok(())
        });
        visited.unwrap();
        assert_eq!(
            (lines.join("|").as_str(), flat.flattener.malformed().is_some()),
            (expected, is_malformed)
        );
    }
}

#[test]
fn a_row_gets_the_defaults_of_the_columns_that_it_lacks_under_every_name() {
    let entry = br#"{"key":["string"],"columns":["email","seats"],"types":{
        "email":{"type":"text","default":"\"\"","aliases":["mail"]},"seats":{"type":"unsigned"}}}"#;
    let mut flat = FlatTable::new(&TableSummary::new("t/", Some(entry))).unwrap();
    for (key, row) in [("t/a", r#"{"mail":"x","seats":-1}"#), ("t/b c", r#"{"late":1}"#)] {
        flat.push(key.as_bytes(), row.as_bytes()).unwrap();
    }
    let columns = Vec::from_iter(flat.flattener.columns());
    assert!(columns[1].default_problem().is_none());
    assert!(columns[2].type_problem().unwrap().contains("unsigned in the row t a."));
    assert!(columns[2].default_problem().unwrap().contains("the row t 'b c',"));
    let mut emails = Vec::new();
    let visited = flat.for_each(|cells| {
        emails.push(cells[1].to_json());
        Ok(())
    });
    visited.unwrap();
    assert_eq!(emails, [r#""x""#, r#""""#]);
}

#[test]
fn a_missing_field_is_null_only_if_nothing_can_give_it_a_default() {
    for (entry, is_unknown) in [
        (r#""columns":["a"]"#, false),
        (r#""columns":["a"],"types":{"a":{"type":"integer"}}"#, true),
        (r#""columns":["a"],"types":{"a":{"type":"integer","default":"null"}}"#, false),
        (r#""columns":["a"],"has_application":true"#, true),
        (r#""columns":[],"has_application":true"#, true),
        (r#""columns":["b"],"has_application":true"#, false),
    ] {
        let entry = format!(r#"{{"key":["string"],{entry}}}"#);
        let mut flat = FlatTable::new(&TableSummary::new("t/", Some(entry.as_bytes()))).unwrap();
        flat.push(b"t/x", br#"{"a":1}"#).unwrap();
        flat.push(b"t/y", b"{}").unwrap();
        let column = flat.flattener.columns().find(|column| column.name == "a").unwrap();
        assert_eq!(column.default_problem().is_some(), is_unknown, "{entry}");
    }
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
