//! A release that cannot read its rows stops at its first node.

use hearth::testing::Cluster;
use hearth::{App, Index, Key, NodeErrorKind, Result, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{JSON, table_scans};
use crate::roles::{TOKENS, token};
use crate::{api, empty_app, start, wait_until};

#[derive(Serialize, Deserialize)]
struct OldUser {
    age: Option<u8>,
}

#[derive(Serialize, Deserialize)]
struct User {
    age: u8,
}

fn old() -> App {
    empty_app().table(Table::<OldUser, u64>::new("users/"))
}

/// It has the same version and the same columns.
fn new() -> App {
    empty_app().table(Table::<User, u64>::new("users/"))
}

async fn is_ready(cluster: &Cluster, node: usize) -> bool {
    api(cluster, node).status("GET /readyz").await == 200
}

#[tokio::test]
async fn a_release_waits_for_unreadable_rows_only_until_it_has_passed() -> Result<()> {
    let mut cluster = start(3, old, &[]).await;
    let store = cluster.store(2);
    store.put(JSON.key(1), &json!({"age": 30})).await?;
    store.put(JSON.key(2), &json!({"age": null})).await?;
    let revision = store.put(Key::<Value>::new("users/count"), &json!({"age": 2})).await?;

    let error = cluster.upgrade(new).await.unwrap_err().to_string();
    for part in
        ["users/ fails for 2 rows", JSON.key(2).as_str(), "users/count", "invalid type: null"]
    {
        assert!(error.contains(part), "{error}");
    }
    let readiness = api(&cluster, 0).get("/readyz").await.unwrap().text();
    assert!(readiness.contains("cannot read") && !readiness.contains("users/"), "{readiness}");
    assert!(is_ready(&cluster, 1).await);
    assert_eq!(api(&cluster, 0).metric("hearth_row_check_failed_rows").await.unwrap(), 2);
    let scans = table_scans(&cluster, 1).await;
    assert_eq!((&scans[0]["node"], &scans[0]["rows_failed"]), (&json!("n1"), &json!(2)));
    let own_rows = store.list(Table::<Value>::new("hearth/")).await?;
    let written = own_rows.iter().filter(|row| row.revision > revision).map(|row| &row.name);
    assert_eq!(Vec::from_iter(written), ["releases/builds"]);

    // The old release has passed before, although it cannot read `users/count` either.
    cluster.upgrade_node(0, old).await.unwrap();
    cluster.upgrade_node(0, new).await.unwrap_err();
    store.delete(Key::<()>::new("users/count")).await?;
    store.put(JSON.key(2), &json!({"age": 2})).await?;
    wait_until("the release is ready", async || is_ready(&cluster, 0).await).await;
    assert_eq!(table_scans(&cluster, 1).await, Value::Null);

    store.put(JSON.key(3), &json!("junk")).await?;
    cluster.upgrade(new).await.unwrap();
    Ok(())
}

#[tokio::test]
async fn a_skipped_check_is_not_recorded_as_passed() -> Result<()> {
    let mut cluster = start(1, empty_app, &["--skip-row-check"]).await;
    cluster.store(0).put(JSON.key(1), &json!({})).await?;
    cluster.upgrade(new).await.unwrap();
    let own_rows = cluster.store(0).list(Table::<Value>::new("hearth/")).await?;
    assert_eq!(own_rows[0].value, json!([{"version": "0", "hash": ""}]));
    assert_eq!(own_rows[2].name, "tables/users/");
    Ok(())
}

#[tokio::test]
async fn a_row_must_store_the_fields_of_an_existing_index() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    struct WithAlias {
        #[serde(alias = "years")]
        age: u8,
    }
    const OLD_INDEX: Index<OldUser, u64, u8> = Table::new("users/").index(&["age"]);
    const NEW_INDEX: Index<WithAlias, u64, u8> = Table::new("users/").index(&["age"]);
    let mut cluster = start(1, || empty_app().index(OLD_INDEX), &[]).await;
    cluster.store(0).put(JSON.key(1), &json!({"years": 30})).await?;
    let error = cluster.upgrade(|| empty_app().index(NEW_INDEX)).await.unwrap_err().to_string();
    assert!(error.contains(r#"its JSON lacks the field "age""#), "{error}");
    Ok(())
}

#[tokio::test]
async fn the_status_names_rows_only_to_those_who_may_read_them() -> Result<()> {
    let mut cluster = start(1, empty_app, &[TOKENS]).await;
    cluster.store(0).put(JSON.key(1), &json!({})).await?;
    cluster.upgrade(new).await.unwrap_err();
    let admin = api(&cluster, 0).with_token(Some(&token("3")));
    let tenant = admin.create_tenant("other").await;
    assert!(admin.get("/v1/cluster").await.unwrap().text().contains("users/"));
    assert!(!tenant.get("/v1/cluster").await.unwrap().text().contains("users/"));
    Ok(())
}

#[tokio::test]
async fn contradictory_declarations_stop_the_program() {
    fn table(prefix: &'static str) -> Table<u8> {
        Table::new(prefix)
    }
    fn backfill(app: App, name: &'static str) -> App {
        app.backfill(name, table("t/"), |_| false, async |_, _, _| Ok(()))
    }
    type Release = fn() -> App;
    let cases: [(Release, &str); 6] = [
        (|| new().table(table("users/admins/")), r#""users/admins/" (Table<u8, "#),
        (|| empty_app().table(table("users")).table(table("user")), r#"inside the table "user" "#),
        (|| new().setup(async |app, (), _| Ok(app.table(table("u")))), r#"inside the table "u" "#),
        (|| empty_app().table(table("")), "Hearth's own rows"),
        (|| backfill(backfill(empty_app(), "a"), "a"), "two backfills"),
        (|| backfill(empty_app(), "a b"), "1 to 64 ASCII"),
    ];
    for (app, expected) in cases {
        let error = Cluster::start(1, app).await.unwrap_err();
        assert_eq!(error.kind(), NodeErrorKind::Application);
        assert!(error.to_string().contains(expected), "{error}");
    }
}
