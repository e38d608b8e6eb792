//! The tests of this example, and of `WebSessionStore`.

mod logout;

use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::sync::Arc;

use axum::extract::Path;
use axum_login::tower_sessions::cookie::time::{Duration, OffsetDateTime, PrimitiveDateTime};
use axum_login::tower_sessions::session::{Id, Record};
use axum_login::tower_sessions::{Expiry, SessionStore, session_store};
use futures_util::TryStreamExt;
use hearth::testing::Cluster;
use hearth::{Config, Key, LocalReads};
use serde_json::{Value, json};
use tokio::sync::Barrier;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use ureq::Agent;

use super::*;

/// Generous enough for a busy machine.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

async fn start(nodes: usize, app: impl Fn() -> App + Send + Sync + 'static) -> Cluster {
    Cluster::start_with(nodes, app, Config::new().set("request_timeout", "50s")).await.unwrap()
}

struct Reply {
    status: u16,
    cookie: Option<String>,
    text: String,
}

/// Sends a request such as `GET /me`, with a cookie and a form.
async fn send(cluster: &Cluster, node: usize, line: &str, cookie: &str, form: &str) -> Reply {
    spawn_request(cluster, node, line, cookie, form).await.unwrap()
}

fn cookie_of(response: &ureq::http::Response<ureq::Body>) -> Option<String> {
    let text = response.headers().get("set-cookie")?.to_str().unwrap();
    Some(text.split_once(';').unwrap().0.to_owned())
}

fn spawn_request(
    cluster: &Cluster,
    node: usize,
    line: &str,
    cookie: &str,
    form: &str,
) -> JoinHandle<Reply> {
    let (method, path) = line.split_once(' ').unwrap();
    let request = ureq::http::Request::builder()
        .method(method)
        .uri(cluster.url(node) + path)
        .header("cookie", cookie)
        .header("content-type", "application/x-www-form-urlencoded")
        .body(form.to_owned());
    let config = Agent::config_builder().http_status_as_error(false).proxy(None);
    let config = config.timeout_global(Some(TIMEOUT)).build();
    let exchange = move || {
        let mut response = Agent::from(config).run(request.unwrap()).unwrap();
        let cookie = cookie_of(&response);
        let text = response.body_mut().read_to_string().unwrap();
        Reply { status: response.status().as_u16(), cookie, text }
    };
    tokio::task::spawn_blocking(exchange)
}

#[tokio::test]
async fn a_login_is_valid_on_every_node_and_survives_the_leader() {
    let mut cluster = start(3, app).await;
    let leader = cluster.leader().await.unwrap();
    let [second, third] = [1, 2].map(|offset| (leader + offset) % 3);
    let ann = "name=ann&password=secret";
    assert_eq!(send(&cluster, third, "POST /users", "", ann).await.status, 200);

    let refused = send(&cluster, leader, "POST /login", "", "name=ann&password=guess").await;
    assert_eq!((refused.status, refused.cookie), (401, None));
    let old = &send(&cluster, leader, "POST /login", "", ann).await.cookie.unwrap();
    let cookie = &send(&cluster, third, "POST /login", old, ann).await.cookie.unwrap();
    assert_eq!(send(&cluster, second, "GET /me", cookie, "").await.text, "ann");
    assert_eq!(send(&cluster, second, "GET /me", old, "").await.status, 401);

    cluster.kill(leader);
    assert_eq!(send(&cluster, second, "GET /me", cookie, "").await.text, "ann");
    assert_eq!(send(&cluster, third, "POST /logout", cookie, "").await.status, 200);
    assert_eq!(send(&cluster, second, "GET /me", cookie, "").await.status, 401);
}

#[tokio::test]
async fn a_logout_on_another_node_ends_a_live_query() {
    let cluster = start(3, app).await;
    let ann = "name=ann&password=secret";
    assert_eq!(send(&cluster, 0, "POST /users", "", ann).await.status, 200);
    assert_eq!(send(&cluster, 1, "GET /members", "", "").await.status, 401);
    let cookie = &send(&cluster, 0, "POST /login", "", ann).await.cookie.unwrap();

    let config = Agent::config_builder().proxy(None).timeout_global(Some(TIMEOUT)).build();
    let request = Agent::from(config).get(cluster.url(1) + "/members").header("cookie", cookie);
    let response = tokio::task::spawn_blocking(|| request.call().unwrap()).await.unwrap();
    assert_eq!(send(&cluster, 2, "POST /logout", cookie, "").await.status, 200);
    assert_eq!(send(&cluster, 2, "POST /users", "", "name=bob&password=x").await.status, 200);

    let lines = BufReader::new(response.into_body().into_reader()).lines();
    let read = || Vec::from_iter(lines.map(Result::unwrap));
    let mut data = tokio::task::spawn_blocking(read).await.unwrap();
    data.retain(|line| line.starts_with("data: ") && line != "data: {}");
    assert!(data.len() == 2 && data[0] == "data: 1", "{data:?}");
    assert!(data[1].contains(r#""code":"unauthenticated""#), "{data:?}");
}

/// A token that may only read `app/`.
const READER: &str = r#"[[token]]
id = "1111111111111111"
name = "reader"
role = "read"
prefixes = ["app/"]
salt = "00000000000000000000000000000000"
hash = "08a55ef15743f3ba349804ebaebdf8f923dbfcf66d49ae2e50851b268cec94e2"
"#;

const ROWS: Table<Value> = Table::new("web_sessions/");

fn record(id: i128) -> Record {
    let expiry_date = OffsetDateTime::now_utc() + Duration::HOUR;
    Record { id: Id(id), data: [("user".to_owned(), json!("ann"))].into(), expiry_date }
}

#[tokio::test]
async fn records_are_hashed_unique_limited_and_expire() {
    let cluster = start(1, app).await;
    let store = cluster.store(0);
    let sessions = WebSessionStore::new(store.clone());

    // The key and the row are frozen. The hash is that of the cookie AAAAAAAAAAAAAAAAAAAAAA.
    let key = &Key::<Value>::new(
        "web_sessions/8a5bdb4cc15164126c6ef2668de9dd240d299ce6397a42c95a9411b93d080ed8",
    );
    let mut first = Record { expiry_date: PrimitiveDateTime::MAX.assume_utc(), ..record(0) };
    sessions.create(&mut first).await.unwrap();
    let mut row = json!({"data": {"user": "ann"}, "expires_at": "9999-12-31T23:59:59.999999999Z"});
    assert_eq!(store.get(key).await.unwrap().unwrap().value, row);

    let mut second = record(0);
    sessions.create(&mut second).await.unwrap();
    assert_ne!(first.id, second.id);
    for record in [&first, &second] {
        let loaded = sessions.load(&record.id).await.unwrap().unwrap();
        assert_eq!((&loaded.data["user"], loaded.expiry_date), (&json!("ann"), record.expiry_date));
    }

    first.data.insert("large".to_owned(), json!("x".repeat(1536 << 10)));
    assert_matches!(sessions.save(&first).await, Err(session_store::Error::Encode(_)));

    // A row that has expired, but has not been deleted.
    row["expires_at"] = json!("2020-01-01T00:00:00Z");
    store.put(key, &row).await.unwrap();
    assert_eq!(sessions.load(&first.id).await.unwrap(), None);

    second.expiry_date -= Duration::DAY;
    sessions.save(&second).await.unwrap();
    let mut counts = store.live(async |tx| tx.list(ROWS).count().await).await.unwrap();
    let deleted = async { while counts.try_next().await.unwrap().unwrap().value > 1 {} };
    timeout(TIMEOUT, deleted).await.unwrap();
}

#[tokio::test]
async fn a_logout_is_seen_at_once_behind_local_reads() {
    // Unlike the store of the setup, that of a handler would read locally.
    let is_valid = async |store: Store, Path(id): Path<u8>| {
        WebSessionStore::new(store).load(&Id(id.into())).await.unwrap().is_some().to_string()
    };
    let router = Router::new().route("/{id}", get(is_valid)).layer(LocalReads::new());
    let cluster = start(3, move || App::new("test", "0").serve(router.clone())).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    let sessions = WebSessionStore::new(cluster.store(leader));
    sessions.create(&mut record(7)).await.unwrap();
    assert_eq!(send(&cluster, follower, "GET /7", "", "").await.text, "true");

    cluster.partition(&[follower]);
    sessions.delete(&Id(7)).await.unwrap();
    let heal = async {
        sleep(std::time::Duration::from_millis(150)).await;
        cluster.heal();
    };
    let (reply, ()) = tokio::join!(send(&cluster, follower, "GET /7", "", ""), heal);
    assert_eq!(reply.text, "false");
}

#[tokio::test]
async fn a_slow_request_does_not_undo_a_logout() {
    let barrier = Arc::new(Barrier::new(2));
    let in_handler = Arc::clone(&barrier);
    let slow = async move |session: Extension<Session>| {
        session.insert("theme", "dark").await.unwrap();
        in_handler.wait().await;
        in_handler.wait().await;
    };
    let fail = async |session: Extension<Session>| {
        session.insert("flash", "no such page").await.unwrap();
        Error::not_found()
    };
    let router = Router::new().route("/slow", post(slow)).route("/fail", post(fail));
    let app = move || {
        let router = router.clone();
        App::new("test", "0").setup(async |app, (), node| {
            let sessions = SessionManagerLayer::new(WebSessionStore::new(node.store()));
            Ok(app.serve(router.layer(sessions)))
        })
    };
    let cluster = start(3, app).await;

    let failed = send(&cluster, 0, "POST /fail", "", "").await;
    let problem: Value = serde_json::from_str(&failed.text).unwrap();
    assert_eq!((failed.status, &problem["outcome"]), (404, &json!("unknown")));
    let cookie = &failed.cookie.unwrap();
    let id = cookie.strip_prefix("id=").unwrap().parse().unwrap();

    let log_out = timeout(TIMEOUT, async {
        barrier.wait().await;
        WebSessionStore::new(cluster.store(1)).delete(&id).await.unwrap();
        barrier.wait().await;
    });
    let (reply, logged_out) = tokio::join!(send(&cluster, 0, "POST /slow", cookie, ""), log_out);
    logged_out.unwrap();
    assert_eq!(cluster.store(2).list(ROWS).count().await.unwrap(), 0);
    assert_eq!((reply.status, reply.cookie), (500, None));
}

#[tokio::test]
async fn cycle_id_does_not_undo_a_logout_outside_a_request_either() {
    let cluster = start(1, app).await;
    let sessions = Arc::new(WebSessionStore::new(cluster.store(0)));
    sessions.create(&mut record(7)).await.unwrap();
    let slow = Session::new(Some(Id(7)), Arc::clone(&sessions), None);
    assert_eq!(slow.get_value("user").await.unwrap(), Some(json!("ann")));

    sessions.delete(&Id(7)).await.unwrap();
    slow.cycle_id().await.unwrap();
    slow.save().await.unwrap_err();
    assert_eq!(cluster.store(0).list(ROWS).count().await.unwrap(), 0);
}

#[tokio::test]
async fn sessions_have_the_rights_of_the_application_behind_a_role() {
    let visit = async |session: Extension<Session>| session.insert("seen", true).await.unwrap();
    let app = move || {
        App::new("test", "0").setup(async move |app, (), node| {
            let sessions = SessionManagerLayer::new(WebSessionStore::new(node.store()));
            let route = get(visit).layer(sessions).route_layer(hearth::Role::Read);
            Ok(app.serve(Router::new().route("/", route)))
        })
    };
    let tokens = std::env::temp_dir().join(format!("login-tokens-{}.toml", hearth::Id::new()));
    std::fs::write(&tokens, READER).unwrap();
    let config = Config::new().tokens_file(&tokens);
    let cluster = Cluster::start_with(1, app, config.set("request_timeout", "50s")).await.unwrap();
    let token = format!("Bearer hearth_{}_{}", "1".repeat(16), "1".repeat(64));
    let agent = Agent::from(Agent::config_builder().proxy(None).build());
    let request = agent.get(cluster.url(0)).header("authorization", token);
    let response = tokio::task::spawn_blocking(|| request.call().unwrap()).await.unwrap();
    assert!(cookie_of(&response).is_some());
    std::fs::remove_file(tokens).unwrap();
}
