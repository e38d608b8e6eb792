//! These tests need no `duckdb`. `tests/acceptance/etcd_scenarios/sql.py` runs statements, and
//! `sql_answers.py` compares their answers with PostgreSQL's.

use std::os::unix::fs::PermissionsExt;

use clap::CommandFactory;
use hearth_client::mock_server::{MockServer, Reply, json};
use serde_json::{Value, json};

use super::duckdb::{Duckdb, identifier};
use crate::commands::Cli;
use crate::commands::tests::run_parsed;
use crate::usage::parse;

/// Returns the list of one table `t`, whose column `c` has this entry in the catalog.
fn catalog(column: &Value) -> Reply {
    let key = json!([{"name": "id", "type": "integer", "column_type": "integer"}]);
    let table = json!({"name": "t", "prefix": "t/", "is_declared": true, "key": key,
        "has_key_names": false, "columns": ["c"], "types": {"c": column}, "rows": 1, "indexes": []});
    json(&json!({"revision": 7, "is_restricted": false, "items": [table]}).to_string())
}

/// Returns a page of rows, which are numbered from `first`.
fn page(first: usize, rows: &[impl AsRef<str>], next: Option<&str>) -> Reply {
    let items = rows.iter().zip(first..).map(|(row, id)| {
        format!(
            r#"{{"key":"t/{id:020}","primary_key":[{id}],"revision":1,"row":{}}}"#,
            row.as_ref()
        )
    });
    let items = Vec::from_iter(items).join(",");
    json(&format!(r#"{{"revision":7,"items":[{items}],"next":{}}}"#, json!(next)))
}

/// Returns the output and the error of `hearth ARGUMENTS`.
async fn hearth(arguments: &[&str], replies: Vec<Reply>) -> String {
    let server = MockServer::start(replies).await;
    let endpoint = server.endpoint.to_string();
    let line = ["hearth", "--endpoints", &endpoint].into_iter().chain(arguments.iter().copied());
    let cli = parse(Cli::command().mut_args(|arg| arg.env(None)), line).unwrap();
    let (stdout, _, result) = run_parsed(cli).await;
    stdout + &result.err().map_or_default(|failure| format!("error: {failure}\n"))
}

/// Runs a command on a table whose column `c` has this type and these values. An empty one is absent.
async fn with_column(arguments: &[&str], r#type: &str, values: &[&str]) -> String {
    let rows = Vec::from_iter(values.iter().map(|value| match *value {
        "" => "{}".to_owned(),
        value => format!(r#"{{"c":{value}}}"#),
    }));
    hearth(arguments, vec![catalog(&json!({"type": r#type})), page(1, &rows, None)]).await
}

#[tokio::test]
async fn each_column_gets_a_type_that_holds_its_values_or_is_refused() {
    let nanoseconds = r#""2027-01-09T12:00:00.000000001Z""#;
    for (r#type, values, expected, refusal) in [
        ("unsigned", &["1"][..], "BIGINT", ""),
        ("unsigned", &["18446744073709551615"], "HUGEINT", ""),
        ("unsigned", &["340282366920938463463374607431768211455"], "BIGNUM", ""),
        ("unsigned", &["1", "-1"], "BIGINT", "not of its type unsigned in the row t 2"),
        ("float", &["1e300", r#""NaN""#], "DOUBLE", ""),
        ("decimal", &["19.90", r#""19.905""#, "7"], "DECIMAL(13, 3)", ""),
        ("decimal", &["1.5e-3", "1e20"], "DECIMAL(25, 4)", ""),
        ("decimal", &["1e30", "2.500000000000000000000"], "DECIMAL(38, 7)", ""),
        ("decimal", &["1e30", "0.00000001"], "DECIMAL(38, 0)", "more than the 38 digits"),
        ("decimal", &["1", r#""NaN""#], "DECIMAL(10, 0)", "in the row t 2"),
        ("time", &[r#""2027-01-09""#, "[2027,9]", r#""infinity""#], "DATE", ""),
        ("time", &[r#""2027-01-09""#, r#""2027-01-09T12:00:00.5""#], "TIMESTAMPTZ", ""),
        ("time", &[nanoseconds], "TIMESTAMPTZ_NS", ""),
        ("time", &[nanoseconds, r#""9999-12-31""#], "TIMESTAMPTZ_NS", "outside the years"),
        ("time", &[r#""2016-12-31T23:59:60Z""#], "TIMESTAMPTZ", "in the row t 1"),
        ("bytes", &[r#""AP8Q""#, "[0,255]"], "BLOB", ""),
        ("text", &[r#""\ud800""#], "VARCHAR", "not of its type text in the row t 1"),
        ("boolean", &["true", ""], "BOOLEAN", "missing from the row t 2"),
        ("unknown", &["1", "null", ""], "BIGINT", ""),
        ("unknown", &["1", "0.10"], "DECIMAL(12, 2)", ""),
        ("unknown", &[r#""2027-01-09""#], "VARCHAR", ""),
        ("unknown", &["1", r#""1""#], "JSON", ""),
        ("unknown", &["[1]"], "JSON", ""),
    ] {
        let schema = with_column(&["sql", ".schema t"], r#type, values).await;
        let line = schema.lines().nth(2).unwrap_or(&schema);
        assert!(line.starts_with(&format!("  \"c\" {expected} -- {type}")), "{values:?}: {schema}");
        assert_eq!(line.contains("the column t.c"), !refusal.is_empty(), "{line}");
        assert!(line.contains(refusal), "{line}");
    }
    let schema = with_column(&["sql", "--as-text=C", ".schema t"], "decimal", &["1e99"]).await;
    assert!(schema.contains("\"c\" VARCHAR -- decimal\n"), "{schema}");
}

#[tokio::test]
async fn an_export_is_exact_or_refuses_a_row_by_name() {
    let zoned = r#""2027-01-09T13:00:00.50+01:00[Europe/Berlin]""#;
    for (option, r#type, value, expected) in [
        ("--primary-key=id", "text", r#""=1+1""#, r#"1,"=1+1""#),
        ("--primary-key=id", "text", r#""a\u0000b""#, "error: the column c of the row t 1 has"),
        ("--output=json", "text", r#""a\u0000\u009b""#, r#"{"id":1,"c":"a\u0000\u009b"}"#),
        ("--primary-key=id", "json", r#""\ud800""#, r#"1,"""\ud800""""#),
        ("--primary-key=id", "integer", "1.5", "error: the column c is not of its type integer"),
        ("--primary-key=id", "boolean", "", "error: the column c is missing from the row t 1"),
        ("--missing-as-null", "boolean", "", "1,"),
        ("--output=json", "boolean", "", r#"{"id":1}"#),
        ("--primary-key=id", "bytes", r#""AP8Q""#, r#"1,"\x00ff10""#),
        ("--output=json", "bytes", "[0,255]", r#"{"id":1,"c":"\\x00ff"}"#),
        ("--primary-key=id", "time", zoned, &format!("1,{zoned}")),
        ("--utc", "time", zoned, r#"1,"2027-01-09T12:00:00.5Z""#),
        ("--primary-key=id", "time", "[2027,9]", r#"1,"2027-01-09""#),
        (
            "--primary-key=id",
            "time",
            "[2027,9,6,30,0,0,-5,-30,0]",
            r#"1,"2027-01-09T06:30:00-05:30""#,
        ),
    ] {
        let output = with_column(&["table", "export", "t", option], r#type, &[value]).await;
        let line = output.lines().last().unwrap();
        let is_error = expected.starts_with("error") && output.starts_with(expected);
        assert!(is_error || line == expected, "{value}: {output}");
    }
}

#[tokio::test]
async fn a_table_is_read_again_if_a_late_row_changes_its_columns() {
    let pages = [
        page(1, &[r#"{"c":"x","next":"no"}"#; 1000], Some("cursor")),
        page(1001, &[r#"{"c":[1],"late":2}"#], None),
    ];
    let replies = [&[catalog(&json!({}))][..], &pages, &pages].concat();
    let output = hearth(&["table", "export", "t"], replies).await;
    let lines = Vec::from_iter(output.lines());
    assert_eq!(lines.len(), 1002, "{output}");
    assert_eq!(lines[..2], [r#""id","c","next","late""#, r#"1,"""x""","no","#]);
    assert_eq!(lines[1001], r#"1001,"[1]",,2"#);
}

#[test]
fn the_directory_is_private_and_is_removed() {
    let duckdb = Duckdb::new().unwrap();
    let directory = duckdb.directory().to_owned();
    assert_eq!(directory.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    drop(duckdb);
    assert!(!directory.exists());
}

#[test]
fn a_name_stays_within_its_quotes_and_its_line() {
    assert_eq!(identifier("a\";\n.shell x"), r#""a"";\n.shell x""#);
}
