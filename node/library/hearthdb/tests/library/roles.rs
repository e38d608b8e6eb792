//! Routes with a role. `tests/acceptance/etcd_scenarios/access.txt` has them for every principal.

use axum::Router;
use axum::body::Body;
use axum::handler::Handler;
use axum::routing::{any, get, post};
use futures_util::stream;
use hearth::{BoxError, Principal, Role};
use hearthdb_testkit::http::Client;
use http_body_util::BodyExt;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tower::ServiceExt;
use tower_http::cors::CorsLayer;

use crate::handlers::{feed, read, tunnel, write};
use crate::http::{Connection, VERSIONS, request};
use crate::{address, api, client, config, serving, start, wait_until, within_timeout};

pub const TOKENS: &str =
    concat!("--security-tokens=", env!("CARGO_MANIFEST_DIR"), "/../../tests/tokens.toml");

/// Returns the token of the reader of `app/` for 1, and that of the administrator for 3.
pub fn token(digit: &str) -> String {
    format!("hearth_{}_{}", digit.repeat(16), digit.repeat(64))
}

fn router() -> Router {
    let name = async |client: Principal| client.name().unwrap_or("anyone").to_owned();
    let silence = async || Body::from_stream(stream::pending::<Result<String, BoxError>>());
    Router::new()
        .route("/write/{*key}", get(read).put(write).route_layer(Role::Write))
        .route("/read/{*key}", get(read).put(write))
        .route("/feed/{*prefix}", get(feed))
        .route("/name", get(name).post(name))
        .route("/silence", get(silence))
        .route("/wait", get(std::future::pending::<()>))
        .route("/tunnel", any(tunnel))
        .route_layer(Role::Read)
        .route("/public/{*key}", get(read).put(write))
        .route("/unguarded", post(name))
        .fallback(name.layer(Role::Admin))
        .layer(CorsLayer::very_permissive())
}

#[tokio::test]
async fn roles_and_prefixes_apply_within_a_cors_layer() {
    let cluster = start(1, serving(router()), &[TOKENS]).await;
    let anonymous = client(&cluster, 0);
    let [reader, admin] = &["1", "3"].map(|digit| anonymous.with_token(Some(&token(digit))));
    let site = [("origin", "https://shop.example"), ("sec-fetch-site", "cross-site")];
    for (client, line, status) in [
        (&anonymous, "PUT /public/app/a", 200),
        (&anonymous, "PUT /public/other", 200),
        (&anonymous, "GET /read/app/a", 401),
        (&anonymous, "GET /elsewhere", 401),
        (&anonymous, "OPTIONS /write/other", 200),
        (admin, "POST /unguarded", 500),
        (reader, "GET /read/app/a", 200),
        (reader, "GET /read/other", 403),
        (reader, "GET /read/missing", 403),
        (reader, "GET /feed/a", 403),
        (reader, "PUT /read/app/a", 403),
        (reader, "GET /write/app/a", 403),
        (reader, "GET /elsewhere", 403),
        (admin, "PUT /write/other", 200),
        (admin, "GET /elsewhere", 200),
    ] {
        let reply = client.request(line, &site, "").await.unwrap();
        assert_eq!(reply.status, status, "{line}");
        assert_eq!(reply.header("access-control-allow-origin"), site[0].1, "{line}");
        assert_eq!(reply.headers.contains_key("www-authenticate"), status == 401, "{line}");
    }
    assert_eq!(admin.get("name").await.unwrap().text(), "admin");
    let metrics = api(&cluster, 0).with_token(Some(&token("3"))).metrics().await.unwrap();
    for (reason, count) in [("missing", 2), ("forbidden", 6)] {
        let line = format!(r#"hearth_http_denied_total{{reason="{reason}",node="n1"}} {count}"#);
        assert!(metrics.contains(&line), "{line} is not in {metrics}");
    }
}

#[tokio::test]
async fn revocation_ends_handlers_streams_and_tunnels() {
    let cluster = start(1, serving(router()), &[TOKENS]).await;
    let admin = api(&cluster, 0).with_token(Some(&token("3")));
    for version in VERSIONS {
        let grant = json!({"name": "ann", "role": "read"}).to_string();
        let created = admin.request_ok("POST /v1/tokens", grant).await.unwrap().json().unwrap();
        let [ann, other] =
            [created["token"].as_str().unwrap(), &token("1")].map(|it| format!("Bearer {it}"));
        let [ann, other] = [&ann, &other].map(|it| [("authorization", &**it)]);
        let connect = || Connection::open(address(&cluster, 0), version);
        let (mut connection, wait) = (connect().await, request("GET /wait", &ann, ()));
        let waiting = tokio::spawn(async move { connection.send(wait).await });
        // The scrape is the other request.
        wait_until("the handler runs", async || {
            admin.metric("hearth_http_in_flight").await.unwrap() == 2
        })
        .await;
        let silence = connect().await.send(request("GET /silence", &ann, ())).await.unwrap();
        let mut connection = connect().await;
        let (mut busy, mut idle) =
            (connection.tunnel(&ann).await, connect().await.tunnel(&ann).await);
        if let Connection::Http1(_) = connection {
            connection = connect().await;
        }
        let mut unrelated = connection.tunnel(&other).await;
        assert!(busy.echoes().await);

        admin.request_ok("DELETE /v1/tokens/ann", "").await.unwrap();
        assert!(!busy.echoes().await, "{version:?}");
        within_timeout(idle.0.read_u8()).await.unwrap_err();
        within_timeout(silence.collect()).await.unwrap_err();
        assert_eq!(within_timeout(waiting).await.unwrap().unwrap().status(), 401);
        assert!(unrelated.echoes().await, "{version:?}");
    }
}

#[tokio::test]
async fn cluster_without_credentials_gives_roles_only_to_local_clients() {
    let cluster = start(1, serving(router()), &[]).await;
    let foreign = ("sec-fetch-site", "cross-site");
    for (line, headers, status) in [
        ("PUT /write/a", &[][..], 200),
        ("GET /name", &[foreign], 200),
        ("GET /name", &[foreign, ("upgrade", "websocket")], 403),
        ("POST /name", &[foreign], 403),
        ("GET /write/a", &[foreign], 403),
        ("GET /name", &[("host", "rebound.example")], 421),
        ("GET /name", &[("x-forwarded-for", "192.0.2.7")], 401),
    ] {
        let mut connection = Connection::open(address(&cluster, 0), VERSIONS[0]).await;
        let response = connection.send(request(line, headers, ())).await.unwrap();
        assert_eq!(response.status(), status, "{line} {headers:?}");
    }

    // The first is a node with the defaults, behind a proxy that does not reveal itself.
    for flags in [
        "--app-listen=127.0.0.1:0",
        "--app-listen=0.0.0.0:0 --app-insecure --no-auth --app-open-roles",
    ] {
        let directory = tempfile::tempdir().unwrap();
        let flags = format!("--http-listen=127.0.0.1:0 --peer-listen=127.0.0.1:0 {flags}");
        let config = config(flags.split(' ')).data_dir(&directory);
        let node = serving(router())().start(config).await.unwrap();
        node.ready().await.unwrap();
        let visitor = Client::new(([127, 0, 0, 1], node.app_address().port()).into());
        assert_eq!(visitor.get("name").await.unwrap().status, 401, "{flags}");
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn node_that_does_not_know_the_policy_admits_nobody() {
    let mut cluster = hearth::testing::Cluster::start_with(
        2,
        serving(router()),
        config(["--request-timeout=1s"]),
    )
    .await
    .unwrap();
    cluster.kill(1);
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    assert_eq!(client(&cluster, 0).get("name").await.unwrap().status, 503);
    // Nor does a router outside a node.
    assert_eq!(router().oneshot(request("GET /silence", &[], ())).await.unwrap().status(), 500);
}
