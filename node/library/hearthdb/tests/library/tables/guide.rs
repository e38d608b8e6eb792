//! Runs the code of `docs/applications/changing-a-table.md`, which has a copy of each module below.

use hearth::testing::Cluster;
use hearth::{App, BoxError, Error, Index, Store, Table};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{empty_app, start};

const USER_ROWS: Table<Value, u64> = Table::new("users/");

macro_rules! example {
    () => {
        const USERS: Table<User, u64> = Table::new("users/");

        pub(super) fn app() -> App {
            declare(empty_app())
        }

        pub(super) async fn read(store: Store) -> Value {
            json!(store.get(USERS.key(1)).await.unwrap().unwrap().value)
        }
    };
}

/// The tutorial's program, after the guide's first change.
#[rustfmt::skip]
mod add_indexed_column {
    use axum::{Json, Router, extract::Path, routing::get};
    use hearth::{App, BoxError, Error, Result, Store, Table, testing::Cluster};
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};

    const NOTES: Table<Note> = Table::new("notes/");

    #[derive(Default, Serialize, Deserialize)]
    struct Note {
        lines: Vec<String>,
        title: Option<String>,
    }

    // The types are those of the row, of its name, and of the indexed field.
    const BY_TITLE: hearth::Index<Note, String, String> = NOTES.index(&["title"]);

    fn app() -> App {
        let router = Router::new()
            .route("/notes/{name}", get(read).post(append))
            .route("/titles/{title}", get(find));
        App::new("notes", env!("CARGO_PKG_VERSION"))
            .index(BY_TITLE)
            .backfill("note-titles", NOTES, |note| note.title.is_none(), async |_tx, _name, note| {
                note.title = note.lines.first().map(|line| line.chars().take(100).collect());
                Ok(())
            })
            .serve(router)
    }

    async fn find(store: Store, Path(title): Path<String>) -> Result<Json<Vec<String>>> {
        Ok(Json(store.list(BY_TITLE.equal(&title)).names().await?))
    }

    async fn read(store: Store, Path(name): Path<String>) -> Result<Json<Note>> {
        Ok(Json(store.get(NOTES.key(name)).await?.ok_or_else(Error::not_found)?.value))
    }

    async fn append(store: Store, Path(name): Path<String>, line: String) -> Result<Json<Note>> {
        store.transact(async |tx| {
            let mut note = tx.get(NOTES.key(&name)).await?.unwrap_or_default();
            note.lines.push(line.clone());
            tx.put(NOTES.key(&name), &note);
            Ok(Json(note))
        }).await
    }

    #[tokio::test]
    async fn an_old_note_is_found_by_its_title() -> Result<(), BoxError> {
        let mut cluster = Cluster::start(1, || App::new("notes", "0.1.0")).await?;
        let shopping = Table::<Value>::new("notes/").key("shopping");
        cluster.store(0).put(shopping, &json!({"lines": ["milk", "bread"]})).await?;

        cluster.upgrade(app).await?;
        let Json(names) = find(cluster.store(0), Path("milk".to_owned())).await?;
        assert_eq!(names, ["shopping"]);
        Ok(())
    }
}

#[rustfmt::skip]
mod add_column {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { email: String, bio: Option<String> }

    fn declare(app: App) -> App {
        app.table(USERS)
    }
}

#[rustfmt::skip]
mod add_default {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { email: String, #[serde(default)] logins: u64 }

    fn declare(app: App) -> App {
        app.table(USERS)
    }
}

#[rustfmt::skip]
mod add_computed {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { email: String, handle: Option<String> }

    const BY_HANDLE: Index<User, u64, String> = USERS.unique(&["handle"]);

    fn declare(app: App) -> App {
        app.index(BY_HANDLE)
            .backfill("user-handles", USERS, |user| user.handle.is_none(), async |_tx, _id, user| {
                user.handle = user.email.split('@').next().map(str::to_lowercase);
                Ok(())
            })
    }

    #[tokio::test]
    async fn the_upgrade_fills_the_rows_of_the_old_release() -> Result<(), BoxError> {
        let old = || App::new("blog", "1.0.0");
        let new = || declare(App::new("blog", "2.0.0"));
        let mut cluster = Cluster::start(3, old).await?;
        let ann = serde_json::json!({"email": "Ann@example.com"});
        cluster.store(0).put(Table::<serde_json::Value, u64>::new("users/").key(1), &ann).await?;

        cluster.upgrade_node(0, new).await?; // The other nodes still run the old release.
        assert_eq!(cluster.store(0).list(BY_HANDLE.equal("ann")).names().await?, [1]);

        cluster.upgrade(new).await?; // Every node, one at a time.
        cluster.upgrade(old).await?; // A rollback.
        Ok(())
    }
}

#[rustfmt::skip]
mod add_from_table {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { team: u64, country: Option<String> }

    #[derive(Serialize, Deserialize)]
    struct Team { country: String }

    const TEAMS: Table<Team, u64> = Table::new("teams/");

    fn declare(app: App) -> App {
        app.backfill("user-countries", USERS, |user| user.country.is_none(), async |tx, _id, user| {
            let team = tx.get(TEAMS.key(user.team)).await?;
            user.country = Some(team.ok_or_else(|| Error::internal("its team does not exist"))?.country);
            Ok(())
        })
    }
}

#[rustfmt::skip]
mod add_generated {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { name: String, sort_name: Option<String> }

    fn declare(app: App) -> App {
        let is_stale = |user: &User| user.sort_name != Some(user.name.to_lowercase());
        app.backfill("user-sort-names", USERS, is_stale, async |_tx, _id, user| {
            user.sort_name = Some(user.name.to_lowercase());
            Ok(())
        })
    }
}

#[rustfmt::skip]
mod set_not_null {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { email: String, handle: String }

    fn declare(app: App) -> App {
        app.table(USERS)
    }
}

#[rustfmt::skip]
mod drop_not_null {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { email: String, name: Option<String> }

    fn declare(app: App) -> App {
        app.table(USERS)
    }
}

#[rustfmt::skip]
#[allow(clippy::cast_possible_truncation, reason = "the example rounds")]
mod change_type {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { balance: f64, cents: Option<i64> }

    fn to_cents(user: &User) -> Option<i64> {
        Some((user.balance * 100.0).round() as i64)
    }

    fn declare(app: App) -> App {
        app.backfill("user-cents", USERS, |user| user.cents != to_cents(user), async |_tx, _id, user| {
            user.cents = to_cents(user);
            Ok(())
        })
    }
}

#[rustfmt::skip]
mod rename_column {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { email: String, #[serde(rename = "name")] full_name: String }

    fn declare(app: App) -> App {
        app.table(USERS)
    }
}

#[rustfmt::skip]
mod drop_column {
    use super::*;

    example!();

    #[derive(Serialize, Deserialize)]
    struct User { email: String }

    const USER_JSON: Table<serde_json::Map<String, serde_json::Value>, u64> = Table::new("users/");

    fn declare(app: App) -> App {
        app.table(USERS)
            .backfill("drop-names", USER_JSON, |user| user.contains_key("name"), async |_tx, _id, user| {
                user.remove("name");
                Ok(())
            })
    }
}

#[rustfmt::skip]
mod change_key {
    use super::*;

    const USERS: Table<User, u64> = Table::new("users/");

    #[derive(Serialize, Deserialize)]
    struct User { email: String, team: u64 }

    const MEMBERS: Table<User, (u64, u64)> = Table::new("members/");

    async fn copy_users(store: Store) -> hearth::Result<u64> {
        store.list(USERS).for_each(async |tx, id, user| {
            tx.put(MEMBERS.key((user.team, id)), user);
            Ok(())
        }).await
    }

    #[tokio::test]
    async fn the_copy_has_the_new_key() -> Result<(), BoxError> {
        let cluster = start(1, empty_app, &[]).await;
        let store = cluster.store(0);
        store.put(USER_ROWS.key(1), &json!({"email": "ann@example.com", "team": 7})).await?;
        assert_eq!(tokio::spawn(copy_users(store.clone())).await??, 1);
        assert_eq!(store.list(MEMBERS).names().await?, [(7, 1)]);
        Ok(())
    }
}

#[test]
fn the_guide_has_this_code() {
    let without_spaces = |text: &str| String::from_iter(text.split_whitespace());
    let source = without_spaces(include_str!("guide.rs"));
    let guide = include_str!("../../../../../../docs/applications/changing-a-table.md");
    let blocks = Vec::from_iter(guide.split("```rust").skip(1));
    assert_eq!(blocks.len(), 14);
    for block in blocks {
        let (code, _) = block.split_once("```").unwrap();
        assert!(source.contains(&without_spaces(code)), "this is not tested: {code}");
    }
}

#[tokio::test]
async fn each_example_has_the_effect_of_its_sql() {
    let mut cluster = start(1, empty_app, &[]).await;
    let team = Table::<Value, u64>::new("teams/").key(7);
    cluster.store(0).put(team, &json!({"country": "NO"})).await.unwrap();
    let old = json!({"email": "Ann@example.com", "name": "Ann", "team": 7, "balance": 1.15});

    // The arguments are a column as the release reads it, and whether the stored row has it.
    macro_rules! assert_column {
        ($example:ident, $column:literal: $value:tt, $is_stored:literal) => {
            cluster.upgrade($example::app).await.unwrap();
            let store = cluster.store(0);
            assert_eq!($example::read(store.clone()).await[$column], json!($value));
            let row = store.get(USER_ROWS.key(1)).await.unwrap().unwrap().value;
            assert_eq!(row.get($column).is_some(), $is_stored, "{row}");
            assert_eq!(row["team"], 7, "an unknown column was lost");
        };
    }
    cluster.store(0).put(USER_ROWS.key(1), &old).await.unwrap();
    assert_column!(add_column, "bio": null, false);
    assert_column!(add_default, "logins": 0, false);
    let too_early = cluster.upgrade(set_not_null::app).await.unwrap_err().to_string();
    assert!(too_early.contains("missing field `handle`"), "{too_early}");
    assert_column!(add_computed, "handle": "ann", true);
    assert_column!(set_not_null, "handle": "ann", true);
    assert_column!(add_from_table, "country": "NO", true);
    assert_column!(add_generated, "sort_name": "ann", true);
    assert_column!(drop_not_null, "name": "Ann", true);
    assert_column!(change_type, "cents": 115, true);
    assert_column!(rename_column, "name": "Ann", true);
    assert_column!(drop_column, "name": null, false);
}
