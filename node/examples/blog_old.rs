//! The release before `blog_new`, for the slow test `backfill`.

use std::process::ExitCode;

use axum::Router;
use axum::extract::Path;
use axum::routing::post;
use hearth::{Result, Store, Table};
use serde::{Deserialize, Serialize};

const USERS: Table<User, u64> = Table::new("users/");

#[derive(Serialize, Deserialize)]
struct User {
    email: String,
    team: u64,
    visits: u64,
}

fn main() -> ExitCode {
    hearthd::app().table(USERS).serve(Router::new().route("/visit/{id}", post(visit))).main()
}

async fn visit(store: Store, Path(id): Path<u64>) -> Result<()> {
    let new_user = || User { email: format!("user{id}@example.com"), team: id % 3, visits: 0 };
    let count = |user: Option<User>| {
        let user = user.unwrap_or_else(new_user);
        Ok(User { visits: user.visits + 1, ..user })
    };
    store.update(USERS.key(id), count).await.map(drop)
}
