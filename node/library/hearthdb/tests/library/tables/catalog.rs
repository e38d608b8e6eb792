//! The catalog has the types of the newest release, and a node checks rows as its application reads them.

use hearth::testing::Cluster;
use hearth::{App, Column, ColumnType, Id, NodeErrorKind, Result, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::JSON;
use crate::{api, empty_app, start};

const CATALOG: Table<Value> = Table::new("hearth/tables/");
const OLD_USERS: Table<OldUser, u64> = Table::new("users/");
const USERS: Table<User, u64> = Table::new("users/");
const LINES: Table<Line, (u64, String)> = Table::new("lines/");

#[derive(Serialize, Deserialize)]
struct OldUser {
    age: u8,
}

#[derive(Serialize, Deserialize)]
struct User {
    age: u8,
    #[serde(default)]
    is_banned: bool,
}

#[derive(Serialize, Deserialize)]
struct Line {
    #[serde(flatten)]
    buyer: User,
}

async fn entry(cluster: &Cluster, prefix: &str) -> Value {
    cluster.store(0).get(CATALOG.key(prefix)).await.unwrap().unwrap().value
}

#[tokio::test]
async fn the_newest_release_writes_the_catalog() -> Result<()> {
    let counters = |prefix| Table::<i64>::new(prefix);
    let first = move || {
        App::new("test", "1")
            .table(OLD_USERS)
            .table(JSON)
            .table(counters("a/"))
            .table(counters("b/"))
    };
    let second = || App::new("test", "2").table(USERS).table(Table::<i64, (Id, bool)>::new("a/1/"));
    let mut cluster = start(1, first, &[]).await;
    let age = json!({"type": "unsigned", "is_not_null": true, "is_required": true});
    assert_eq!(entry(&cluster, "users/").await["types"], json!({"age": age}));

    let imported = json!({"key": ["integer"], "key_columns": ["user_id"], "columns": ["x"]});
    cluster.store(0).put(CATALOG.key("users/"), &imported).await?;
    cluster.upgrade(second).await.unwrap();
    let is_banned = json!({"type": "boolean", "is_not_null": true, "default": "false"});
    let expected = json!({
        "key": ["integer"], "key_columns": ["user_id"], "key_column_types": ["unsigned"],
        "columns": ["age", "is_banned"], "types": {"age": age, "is_banned": is_banned},
        "has_application": true,
    });
    assert_eq!(entry(&cluster, "users/").await, expected);

    // Another build of the first version is not ready before it has had its turn to write.
    cluster.upgrade(move || first().table(counters("c/"))).await.unwrap();
    assert_eq!(entry(&cluster, "users/").await, expected);
    assert_eq!(cluster.store(0).list(CATALOG).names().await?, ["a/1/", "b/", "users/"]);

    // Unlike the catalog, the status has the tables of the release that runs.
    let status = api(&cluster, 0).get_json("/v1/cluster").await.unwrap();
    assert_eq!(status["members"][0]["tables"], json!(["a/", "b/", "c/", "users/"]));
    Ok(())
}

#[tokio::test]
async fn the_application_states_what_its_types_hide() {
    let app = || {
        let is_banned = Column::new("is_banned", ColumnType::Boolean).default_value(false);
        let day = Column::new("day", ColumnType::Time);
        empty_app().columns(LINES, [is_banned, day]).key_columns(LINES, ["order_id", "day"])
    };
    let cluster = start(1, app, &[]).await;
    let expected = json!({
        "key": ["integer", "string"], "key_columns": ["order_id", "day"],
        "key_column_types": ["unsigned", "time"], "columns": ["is_banned"],
        "types": {"is_banned": {"type": "boolean", "default": "false"}}, "has_application": true,
    });
    assert_eq!(entry(&cluster, "lines/").await, expected);

    // Only the Rust type knows the column `age`.
    let rows = json!([
        {"row": r#"{"age":30}"#, "set": {"is_banned": "true"}},
        {"row": r#"{"age":30}"#, "set": {"is_banned": "2"}},
        {"row": r#"{"age":30}"#, "set": {"age": "300"}},
        {"row": "{}"},
    ]);
    let response = api(&cluster, 0).send_ok("POST /v1/tables/lines/", json!({"rows": rows})).await;
    let expected = json!([
        {"row": r#"{"age":30,"is_banned":true}"#},
        {"error": "the column is_banned must be true or false, not 2"},
        {"error": "the application cannot read the row: invalid value: integer `300`, expected u8"},
        {"error": "the application cannot read the row: missing field `age`"},
    ]);
    assert_eq!(response["results"], expected);
}

#[tokio::test]
async fn a_statement_that_contradicts_the_types_stops_the_program() {
    fn stating(column: Column) -> App {
        empty_app().columns(USERS, [column])
    }
    type Release = fn() -> App;
    let cases: [(Release, &str); 6] = [
        (|| stating(Column::new("aeg", ColumnType::Integer)), "aeg does not exist"),
        (|| stating(Column::new("age", ColumnType::Integer).default_value(1)), "age is required"),
        (
            || stating(Column::new("is_banned", ColumnType::Boolean).default_value(1)),
            "but the default 1",
        ),
        (|| stating(Column::new("age", ColumnType::Time)), "so it cannot be time"),
        (|| empty_app().key_columns(LINES, ["a"]), "the key needs 2"),
        (|| empty_app().key_columns(LINES, ["a", "a"]), "a different name"),
    ];
    for (app, expected) in cases {
        let error = Cluster::start(1, app).await.unwrap_err();
        assert_eq!(error.kind(), NodeErrorKind::Application);
        assert!(error.to_string().contains(expected), "{error}");
    }
}
