//! `tests/acceptance/etcd_scenarios/tables.py` compares queries with PostgreSQL on a real cluster.

use std::collections::BTreeSet;
use std::fmt::Write;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::CommandFactory;
use hearth_client::mock_server::{MockServer, Reply, json};
use hearth_client::tables::ColumnType;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::dialect;
use super::tokens::Tokens;
use super::warnings::{ColumnUse, statement};
use crate::commands::Cli;
use crate::commands::tests::{Transcript, run_parsed};
use crate::data::rows::Rows;
use crate::usage::parse;

const ROWS: [&str; 3] = [
    r#"{"price":5,"big":18446744073709551615,"text":"9.50","mixed":1,"tags":["a"],"paid":true}"#,
    r#"{"price":19.90,"big":0.1234567890123456789,"text":"10.00","mixed":"x","tags":[]}"#,
    r#"{"big":9007199254740993,"note":"a,\"b\"\n","empty":""}"#,
];

fn replies() -> Vec<Reply> {
    let key = json!([{"name": "id", "type": "integer"}]);
    let table = json!({"name": "t", "prefix": "t/", "is_declared": true, "key": key, "has_key_names": false,
         "columns": [], "rows": 3, "indexes": []});
    let items = ROWS.iter().zip(1..).map(|(row, id)| {
        let (key, value) = (format!("t/{id:020}"), BASE64_STANDARD.encode(row));
        json!({"key": key, "revision": 1, "created_revision": 1, "size": 1, "value": value})
    });
    let tables = json!({"revision": 7, "is_restricted": false, "items": [table]});
    let page = json!({"revision": 7, "items": Vec::from_iter(items)});
    vec![json(&tables.to_string()), json(&page.to_string())]
}

/// Returns the output, the notes and the error of `hearth sql ARGUMENTS`.
async fn sql(arguments: &[&str], replies: Vec<Reply>) -> String {
    let server = MockServer::start(replies).await;
    let endpoint = server.endpoint.to_string();
    let line =
        ["hearth", "--endpoints", &endpoint, "sql"].into_iter().chain(arguments.iter().copied());
    let cli = parse(Cli::command().mut_args(|arg| arg.env(None)), line).unwrap();
    let (stdout, notes, result) = run_parsed(cli).await;
    let error = result.err().map(|failure| format!("error: {failure}\n"));
    stdout + &notes + &error.unwrap_or_default()
}

#[tokio::test]
async fn queries_match_transcript() {
    let mut transcript = Transcript::default();
    for arguments in [
        &["SELECT * FROM t"][..],
        &["--csv", "SELECT id, note, empty, paid, tags, x'00ff' AS blob FROM t"],
        &["-o", "json", "SELECT a.id, b.id, b.price FROM t a JOIN T b ON b.id = a.id + 1"],
        &["SELECT price / 2 FROM \"t/\" WHERE id = '1'"],
        &["SELECT count(*) FROM main.t; SELECT value FROM t, json_each(tags);"],
        &["SELECT id FROM t WHERE 0"],
        &["SELECT 1e999, 0.1 + 0.2, sum(price) FROM t"],
        &[
            "SELECT decimal_sum(big), decimal_mul(0.1, 3), decimal_round(2.675, 2), decimal_div(1, 3) FROM t",
        ],
        &["SELECT decimal_add('1e999999999', 1)"],
        &["SELECT decimal_div(1, 0)"],
        &[
            "SELECT instant('2027-01-09T13:00:00.50+01:00[Europe/Berlin]') AS a, instant('[2027,9]') AS b",
        ],
        &["SELECT * FROM generate_series(1, 3)"],
        &[".tables"],
        &[".schema t"],
        &[".dump"],
        &[" -- nothing"],
        &["SELEC 1"],
        &["SELECT 1;\n\nSELECT price::int FROM t"],
        &[".tables\nSELECT 1"],
        &["SELECT count(*) FROM dbstat"],
        &["SELECT * FROM users"],
        &["SELECT \"misspelt\" FROM t"],
        &["SELECT ?"],
        &["DELETE FROM t RETURNING id"],
        &["WITH x AS (SELECT 1) UPDATE t SET price = 0"],
        &["CREATE TABLE u (a)"],
        &["ATTACH ':memory:' AS other"],
        &["VACUUM INTO ':memory:'"],
        &["BEGIN"],
        &["PRAGMA table_info(t)"],
        &["SELECT * FROM pragma_table_info('t')"],
        &["SELECT name FROM sqlite_master"],
        &["SELECT count(*) FROM sqlite_schema"],
        &["--revision", "5", "SELECT * FROM ages"],
    ] {
        let output = sql(arguments, replies()).await;
        writeln!(transcript.text, "$ hearth sql {arguments:?}\n{output}").unwrap();
    }
    transcript.assert_matches_golden("sql/transcript.txt");
}

#[tokio::test]
async fn ages_of_a_later_revision_are_not_joined_with_older_rows() {
    let mut replies = replies();
    replies.push(json(r#"{"revision":9,"items":[["Ada",[36,37]]]}"#));
    replies.push(json(r#"{"revision":9,"items":[]}"#));
    let query = "SELECT (SELECT count(*) FROM t) AS t, (SELECT max(position) FROM ages) AS ages";
    let script = format!("SELECT count(*) AS t FROM t; {query}");
    let output = sql(&["-o", "json", &script], replies).await;
    assert!(output.starts_with("{\"t\":3}\n{\"t\":0,\"ages\":2}\n"), "{output}");
    assert!(output.contains("moves from revision 7 to 9"), "{output}");
}

#[tokio::test]
async fn a_saved_file_has_the_tables_that_were_read_before_the_snapshot_moved() {
    let mut replies = replies();
    replies.push(json(r#"{"revision":9,"items":[]}"#));
    replies.push(replies[1].clone());
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("saved.db");
    let script = "SELECT count(*) FROM t; SELECT count(*) FROM ages";
    let output = sql(&["--save", file.to_str().unwrap(), script], replies).await;
    assert!(output.contains("2 tables of revision 9 saved"), "{output}");
}

/// The search gets only statements that SQLite has accepted, but must not depend on that.
#[test]
fn no_sequence_of_tokens_makes_the_search_panic() {
    let words = "( ) ( ) , . * - + / || ->> = < not in between and as cast sum date strftime order by range \
        select from case end over collate c 1.5 '2030-01-31' '5'";
    let words = Vec::from_iter(words.split(' '));
    let names = &BTreeSet::new();
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..5000 {
        let sql =
            Vec::from_iter((0..rng.random_range(1..12)).map(|_| *words.choose(&mut rng).unwrap()))
                .join(" ");
        let tokens = &Tokens::new(&sql);
        statement::warning(tokens);
        dialect::hints(tokens);
        drop(dialect::check_casts(tokens));
        for r#type in [ColumnType::Integer, ColumnType::Decimal, ColumnType::Time] {
            let rows = Rows::new([("c", r#type)]);
            let column = rows.visible_columns().next().unwrap();
            ColumnUse {
                table: "t",
                rows: 1,
                column,
                tokens,
                read_columns: names,
                read_tables: names,
            }
            .warnings();
        }
    }
}

#[tokio::test]
async fn a_column_name_may_be_longer_than_a_format_can_pad() {
    let output = sql(&[&format!("SELECT length('{}')", "x".repeat(70_000))], replies()).await;
    assert!(output.ends_with(" 70000\n"));
}
