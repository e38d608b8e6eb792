//! Logins with axum-login that are valid on every node: `cargo run -- dev`.

use std::fmt;
use std::process::ExitCode;

use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use axum_login::tower_sessions::{Session, SessionManagerLayer};
use axum_login::{AuthManagerLayerBuilder, AuthSession, AuthUser, AuthnBackend};
use hearth::{App, Code, Error, Result, Store, Table, WebSessionStore};
use serde::{Deserialize, Serialize};

const USERS: Table<User> = Table::new("users/");

// With glibc's allocator, lasting load can double the memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    app().main()
}

fn app() -> App {
    App::new("login", env!("CARGO_PKG_VERSION")).setup(async |app, (), node| {
        let sessions = SessionManagerLayer::new(WebSessionStore::new(node.store()));
        let auth = AuthManagerLayerBuilder::new(Users(node.store()), sessions).build();
        let router = Router::new()
            .route("/users", post(sign_up))
            .route("/login", post(log_in))
            .route("/logout", post(log_out))
            .route("/me", get(me))
            .route("/members", get(members));
        Ok(app.serve(router.layer(auth)))
    })
}

async fn sign_up(store: Store, Form(Login { name, password }): Form<Login>) -> Result<()> {
    let hash = move || bcrypt::non_truncating_hash(password, bcrypt::DEFAULT_COST);
    let hash = tokio::task::spawn_blocking(hash).await.map_err(Error::internal)?;
    let too_long = |_| Error::new(Code::InvalidBody, "a password may have 71 bytes");
    let user = User { name, password_hash: hash.map_err(too_long)? };
    match store.insert(USERS.key(&user.name), &user).await {
        Err(error) if error.code() == Code::Duplicate => {
            Err(Error::new(Code::Duplicate, "this name is taken"))
        }
        result => result.map(drop),
    }
}

async fn log_in(
    auth: AuthSession<Users>,
    Extension(session): Extension<Session>,
    Form(login): Form<Login>,
) -> Result<()> {
    let user = auth.authenticate(login).await.map_err(Error::internal)?;
    let user = user.ok_or_else(|| Error::new(Code::Unauthenticated, "wrong name or password"))?;
    // Every login gets a new session ID, even if the browser was logged in before.
    session.cycle_id().await.map_err(Error::internal)?;
    auth.login(&user).await.map_err(Error::internal)
}

async fn log_out(auth: AuthSession<Users>) -> Result<()> {
    auth.logout().await.map(drop).map_err(Error::internal)
}

async fn me(auth: AuthSession<Users>) -> Result<String, StatusCode> {
    auth.user().await.map(|user| user.name).ok_or(StatusCode::UNAUTHORIZED)
}

/// Sends the number of users as a server-sent event, and again when it changes, until the logout.
async fn members(store: Store, auth: AuthSession<Users>) -> Result<Response> {
    auth.user().await.ok_or_else(|| Error::new(Code::Unauthenticated, "log in first"))?;
    Ok(hearth::sse(store.live(async |tx| tx.list(USERS).count().await).await?))
}

// The rest tells axum-login where the users are.

#[derive(Clone, Serialize, Deserialize)]
struct User {
    name: String,
    password_hash: String,
}

#[derive(Deserialize)]
struct Login {
    name: String,
    password: String,
}

// axum-login logs users, so this omits the hash.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

impl AuthUser for User {
    type Id = String;

    fn id(&self) -> String {
        self.name.clone()
    }

    // A new password ends all sessions of the user.
    fn session_auth_hash(&self) -> &[u8] {
        self.password_hash.as_bytes()
    }
}

#[derive(Clone)]
struct Users(Store);

impl AuthnBackend for Users {
    type User = User;
    type Credentials = Login;
    type Error = Error;

    async fn authenticate(&self, login: Login) -> Result<Option<User>> {
        let Some(user) = self.get_user(&login.name).await? else { return Ok(None) };
        let hash = user.password_hash.clone();
        let verified = tokio::task::spawn_blocking(move || bcrypt::verify(login.password, &hash));
        let verified = verified.await.map_err(Error::internal)?;
        let is_correct = verified.map_err(Error::internal)?;
        Ok(is_correct.then_some(user))
    }

    async fn get_user(&self, name: &String) -> Result<Option<User>> {
        Ok(self.0.get(USERS.key(name)).await?.map(|entry| entry.value))
    }
}

#[cfg(test)]
mod tests;
