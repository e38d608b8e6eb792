//! The release after `blog_old`, for the slow test `backfill`. It adds two indexed columns.

use std::process::ExitCode;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use hearth::{Error, Index, Result, Store, Table, Transaction};
use serde::{Deserialize, Serialize};

const USERS: Table<User, u64> = Table::new("users/");
const BY_HANDLE: Index<User, u64, String> = USERS.unique(&["handle"]);
const BY_COUNTRY: Index<User, u64, String> = USERS.index(&["country"]);
/// The country of each team.
const TEAMS: Table<String, u64> = Table::new("teams/");
/// The number of times that the backfill has committed for each user.
const FILLS: Table<i64, u64> = Table::new("fills/");

#[derive(Serialize, Deserialize)]
struct User {
    email: String,
    team: u64,
    visits: u64,
    handle: Option<String>,
    country: Option<String>,
}

fn main() -> ExitCode {
    hearthd::app()
        .backfill("profiles", USERS, |user| user.handle.is_none(), fill)
        .index(BY_HANDLE)
        .index(BY_COUNTRY)
        .serve(Router::new().route("/visit/{id}", post(visit)))
        .main()
}

async fn fill(tx: &Transaction, id: u64, user: &mut User) -> Result<()> {
    let country = tx.get(TEAMS.key(user.team)).await?;
    user.country = Some(country.ok_or_else(|| Error::internal("its team does not exist"))?);
    user.handle = user.email.split('@').next().map(str::to_owned);
    tx.add(FILLS.key(id), 1);
    Ok(())
}

async fn visit(store: Store, Path(id): Path<u64>) -> Result<()> {
    let new_user = || User {
        email: format!("user{id}@example.com"),
        team: id % 3,
        visits: 0,
        handle: Some(format!("chosen{id}")),
        country: Some("chosen".to_owned()),
    };
    let count = |user: Option<User>| {
        let user = user.unwrap_or_else(new_user);
        Ok(User { visits: user.visits + 1, ..user })
    };
    store.update(USERS.key(id), count).await.map(drop)
}
