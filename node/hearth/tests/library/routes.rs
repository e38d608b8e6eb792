//! The routes of an application.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Path, Request, State};
use axum::http::header::{CACHE_CONTROL, CONNECTION, UPGRADE};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use futures_util::{StreamExt, TryStreamExt};
use hearth::{App, Code, Error, Result, Role, Store, Table};
use hearth_testing::http::{Reply, raw};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{address, client, empty_app, start, wait_until, within_timeout};

const VALUES: Table<String> = Table::new("");
const TOKENS: &str =
    concat!("--security-tokens=", env!("CARGO_MANIFEST_DIR"), "/../hearthd/tests/tokens.toml");

fn public(router: impl Fn() -> Router + Send + Sync + 'static) -> impl Fn() -> App + Send + Sync {
    move || empty_app().routes(Role::Public, router())
}

async fn read(store: Store, Path(key): Path<String>) -> Result<String> {
    Ok(store.get(VALUES.key(key)).await?.ok_or_else(Error::not_found)?.value)
}

async fn write(store: Store, Path(key): Path<String>, value: String) -> Result<()> {
    store.put(VALUES.key(key), &value).await.map(drop)
}

async fn feed(store: Store, Path(prefix): Path<String>) -> Result<Body> {
    let events = store.watch(VALUES.within(prefix)).with_current().await?;
    Ok(Body::from_stream(events.map_ok(|event| format!("{event:?}\n"))))
}

/// Returns the status, and the code and outcome of a problem.
fn problem(reply: &Reply) -> String {
    let body = reply.json().unwrap();
    assert_eq!(body["request_id"], reply.header("hearth-request-id"));
    format!("{} {} {} {}", reply.status, body["code"], body["outcome"], body["retryable"])
        .replace('"', "")
}

#[tokio::test]
async fn axum_features_work() {
    let routes = || {
        let cache = async |mut response: Response| {
            response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("max-age=9"));
            response
        };
        let peer = async |ConnectInfo(peer): ConnectInfo<SocketAddr>| peer.to_string();
        Router::new()
            .route(
                "/",
                get(async |State(text): State<&'static str>| text).layer(map_response(cache)),
            )
            .route("/peer", get(peer))
            .route("/size", post(async |body: Bytes| body.len().to_string()))
            .nest("/v1/values", Router::new().route("/{key}", get(read).put(write)))
            .with_state("home")
    };
    let cluster = start(1, public(routes), &["--http-proxies=127.0.0.1"]).await;
    let client = client(&cluster, 0);
    let home = client.get("/").await.unwrap();
    assert_eq!((&*home.text(), home.header("cache-control")), ("home", "max-age=9"));
    assert!(client.get("console/index.html").await.unwrap().text().contains("<title>Hearth"));
    let forwarded = client.request("GET /peer", &[("x-forwarded-for", "192.0.2.7")], "").await;
    assert_eq!(forwarded.unwrap().text(), "192.0.2.7:0");
    let foreign =
        [("origin", "https://a.example"), ("content-encoding", "gzip"), ("authorization", "Own x")];
    assert_eq!(
        client.request("POST /size", &foreign, vec![0; 1 << 20]).await.unwrap().text(),
        "1048576"
    );

    client.request_ok("PUT /v1/values/a", "one").await.unwrap();
    // The same connection, which now belongs to the application's runtime.
    assert_eq!(client.get_key("a").await.unwrap().unwrap(), "\"one\"");
    assert_eq!(
        problem(&client.get("v1/values/b").await.unwrap()),
        "404 not_found not_applied false"
    );
    assert_eq!(problem(&client.get("nowhere").await.unwrap()), "404 not_found not_applied false");
    let metrics = client.metrics().await.unwrap();
    assert!(
        metrics.contains(r#"{method="PUT",route="/v1/values/{key}",status="200","#),
        "{metrics}"
    );
}

#[tokio::test]
async fn roles_and_prefixes_apply_to_routes_fallbacks_and_streams() {
    let app = || {
        let values =
            |prefix| Router::new().route(&format!("/{prefix}/{{*key}}"), get(read).put(write));
        empty_app()
            .routes(Role::Public, values("public"))
            .routes(Role::Read, values("read").route("/feed/{*prefix}", get(feed)))
            .routes(Role::Write, values("write"))
            .routes(Role::Admin, Router::new().fallback("fallback"))
            .compute(Role::Public, values("compute"))
    };
    let cluster = start(1, app, &[TOKENS]).await;
    let token = |digit: &str| format!("hearth_{}_{}", digit.repeat(16), digit.repeat(64));
    let anonymous = client(&cluster, 0);
    let [reader, admin] = &["1", "3"].map(|digit| anonymous.with_token(Some(&token(digit))));
    for (client, line, status) in [
        (&anonymous, "PUT /public/app/a", 200),
        (&anonymous, "PUT /public/other", 200),
        (&anonymous, "GET /read/app/a", 401),
        (&anonymous, "GET /elsewhere", 401),
        (&anonymous, "GET /compute/other", 500),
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
        assert_eq!(client.request(line, &[], "").await.unwrap().status, status, "{line}");
    }
    for (line, upgrade, status) in [
        ("GET /read/other", ("x", ""), 200),
        ("GET /read/other", ("upgrade", "websocket"), 403),
        ("PUT /read/other", ("x", ""), 403),
        ("GET /write/other", ("x", ""), 403),
    ] {
        let reply = admin.request(line, &[("sec-fetch-site", "cross-site"), upgrade], "").await;
        assert_eq!(reply.unwrap().status, status, "{line}");
    }

    let grant = json!({"name": "feed", "role": "read"}).to_string();
    let created = admin.request_ok("POST /v1/tokens", grant).await.unwrap().json().unwrap();
    let bearer = format!("authorization: Bearer {}", created["token"].as_str().unwrap());
    let request = raw::format_request("GET /feed/app/", &[&bearer], "");
    let mut stream = raw::send(address(&cluster, 0), request).unwrap();
    raw::read_until(&mut stream, "Synced").unwrap();
    admin.request_ok("DELETE /v1/tokens/feed", "").await.unwrap();
    anonymous.request_ok("PUT /public/app/a", "afterwards").await.unwrap();
    assert!(!raw::read_to_end(&mut stream).unwrap_or_default().contains("afterwards"));
}

#[tokio::test]
async fn errors_after_a_write_do_not_deny_it() {
    async fn fail(
        store: Store,
        State(shared): State<Store>,
        Path((step, error)): Path<(String, String)>,
    ) -> Result<Response> {
        match &*step {
            "write" => drop(store.put(VALUES.key("a"), "").await?),
            "shared" => drop(shared.put(VALUES.key("a"), "").await?),
            "conflict" => drop(store.put(VALUES.key("a"), "").if_absent().await.unwrap_err()),
            _ => {}
        }
        match &*error {
            "overloaded" => Err(Error::new(Code::Overloaded, "busy")),
            "missing" => Err(Error::not_found()),
            "gone" => Ok((StatusCode::GONE, Error::not_found()).into_response()),
            "own" => Ok(StatusCode::SERVICE_UNAVAILABLE.into_response()),
            _ => panic!("a panic that this test expects"),
        }
    }
    let app = || {
        empty_app().setup(|app, (), node| {
            let routes = Router::new().route("/{step}/{error}", put(fail));
            Ok(app.routes(Role::Public, routes.with_state(node.store())))
        })
    };
    let cluster = start(1, app, &[]).await;
    let client = client(&cluster, 0);
    for (path, expected) in [
        ("nothing/panic", "500 internal unknown false"),
        ("nothing/overloaded", "429 overloaded not_applied true"),
        ("write/overloaded", "504 outcome_unknown unknown false"),
        ("shared/overloaded", "504 outcome_unknown unknown false"),
        ("write/missing", "404 not_found unknown false"),
        ("conflict/overloaded", "429 overloaded not_applied true"),
    ] {
        let reply = client.request(&format!("PUT /{path}"), &[], "").await.unwrap();
        assert_eq!(problem(&reply), expected, "{path}");
        assert_eq!(reply.headers.contains_key("retry-after"), reply.status == 429, "{path}");
    }
    for (path, status) in [("nothing/own", 503), ("write/own", 504), ("nothing/gone", 410)] {
        assert_eq!(client.request(&format!("PUT /{path}"), &[], "").await.unwrap().status, status);
    }
}

#[tokio::test]
async fn public_clients_reach_neither_admin_routes_nor_the_budget_of_jobs() {
    let app = || {
        public(|| Router::new().route("/feed/{prefix}", get(feed)))()
            .routes(Role::Admin, Router::new().route("/admin", get("")))
    };
    let flags = ["--http-admin-listen=127.0.0.1:0", "--watch-streams-max=2"];
    let cluster = start(1, app, &flags).await;
    let mut stream =
        raw::send(address(&cluster, 0), raw::format_request("GET /feed/a", &[], "")).unwrap();
    raw::read_until(&mut stream, "Synced").unwrap();
    for (path, status) in [("admin", 404), ("feed/a", 429)] {
        assert_eq!(client(&cluster, 0).get(path).await.unwrap().status, status, "{path}");
    }
    drop(cluster.store(0).watch(VALUES).await.unwrap());
}

/// Every thread of the application blocks on every node, for longer than an election timeout.
#[tokio::test]
async fn blocked_handlers_stop_neither_consensus_nor_the_api() {
    let (gate, blocked) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
    let state = (Arc::clone(&gate), Arc::clone(&blocked));
    let routes = move || {
        let block = async |State((gate, blocked)): State<(Arc<RwLock<()>>, Arc<AtomicUsize>)>| {
            blocked.fetch_add(1, Ordering::Relaxed);
            drop(gate.read());
        };
        Router::new()
            .route("/block", get(block))
            .route("/{key}", put(write))
            .with_state(state.clone())
    };
    let cluster = start(3, public(routes), &[]).await;
    let term = async || client(&cluster, 0).metric("hearth_raft_term").await.unwrap();
    let (before, threads) = (term().await, std::thread::available_parallelism().unwrap().get());
    for node in 0..3 {
        // This opens the connection on which a follower forwards all writes.
        client(&cluster, node).request_ok("PUT /a", "").await.unwrap();
    }
    let (closed, opened) = std::sync::mpsc::channel::<()>();
    let (locked, is_locked) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let _guard = gate.write();
        locked.send(()).unwrap();
        opened.recv().unwrap_err();
    });
    is_locked.await.unwrap();
    let mut requests = Vec::new();
    let block = |node, is_http2| {
        let address = address(&cluster, node);
        tokio::spawn(async move {
            let io = TokioIo::new(TcpStream::connect(address).await.unwrap());
            let request =
                Request::get("http://x/block").header("host", "x").body(Body::empty()).unwrap();
            if is_http2 {
                let executor = hyper_util::rt::TokioExecutor::new();
                let (mut sender, connection) =
                    hyper::client::conn::http2::handshake(executor, io).await.unwrap();
                tokio::spawn(connection);
                return sender.send_request(request).await.unwrap().status();
            }
            let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap().status()
        })
    };
    // Tokio may leave a request behind a blocked thread although another is idle, so send more.
    for node in 0..3 {
        wait_until("all threads block", async || {
            requests.push(block(node, requests.len() % 2 == 0));
            blocked.load(Ordering::Relaxed) == (node + 1) * threads
        })
        .await;
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    for node in 0..3 {
        client(&cluster, node).request_ok("PUT /v1/kv/b", "").await.unwrap();
    }
    assert_eq!(term().await, before);
    drop(closed);
    for request in requests {
        assert_eq!(within_timeout(request).await.unwrap(), 200);
    }
}

#[tokio::test]
async fn upgraded_connection_outlives_the_http_timeouts_and_keeps_its_permit() {
    async fn echo(request: Request) -> (StatusCode, [(axum::http::HeaderName, &'static str); 2]) {
        tokio::spawn(async {
            let stream = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
            let (mut reader, mut writer) = tokio::io::split(stream);
            drop(tokio::io::copy(&mut reader, &mut writer).await);
        });
        (StatusCode::SWITCHING_PROTOCOLS, [(CONNECTION, "upgrade"), (UPGRADE, "echo")])
    }
    let flags = ["--http-idle-timeout=1s", "--http-header-timeout=1s", "--http-connections-max=1"];
    let cluster = start(1, public(|| Router::new().route("/echo", get(echo))), &flags).await;
    let request = "GET /echo HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
    let mut stream = raw::send(address(&cluster, 0), request).unwrap();
    assert!(raw::read_until(&mut stream, "\r\n\r\n").unwrap().starts_with("HTTP/1.1 101"));
    let other = client(&cluster, 0);
    let queued = tokio::spawn(async move { other.get("livez").await });
    for text in ["one", "two"] {
        tokio::time::sleep(Duration::from_millis(1500)).await;
        std::io::Write::write_all(&mut stream, text.as_bytes()).unwrap();
        assert_eq!(raw::read_until(&mut stream, text).unwrap(), text);
    }
    assert!(!queued.is_finished());
    drop(stream);
    assert_eq!(queued.await.unwrap().unwrap().status, 200);
}

#[tokio::test]
async fn disconnect_drops_the_handler_and_its_watch() {
    let wait = async |store: Store| store.watch(VALUES).await?.next().await.unwrap().map(drop);
    let routes = move || Router::new().route("/wait", get(wait)).route("/feed/{prefix}", get(feed));
    let cluster = start(1, public(routes), &[]).await;
    let streams = async || client(&cluster, 0).metric("hearth_watch_streams").await.unwrap();
    for line in ["GET /wait", "GET /feed/a"] {
        let stream = raw::send(address(&cluster, 0), raw::format_request(line, &[], "")).unwrap();
        wait_until("the watch is open", async || streams().await == 1).await;
        drop(stream);
        wait_until("the watch is closed", async || streams().await == 0).await;
    }
}

#[tokio::test]
async fn request_bodies_share_a_memory_budget() {
    let routes = || Router::new().route("/size", post(async |body: Bytes| body.len().to_string()));
    let flags = ["--http-buffer-bytes-max=4MiB", "--http-queue-timeout=10ms"];
    let cluster = start(1, public(routes), &flags).await;
    let client = client(&cluster, 0);
    let status = async || {
        client.request("POST /size", &[], vec![0; 1 << 20]).await.map_or(0, |it| it.status)
    };
    let mut stalled = TcpStream::connect(address(&cluster, 0)).await.unwrap();
    stalled
        .write_all(b"POST /size HTTP/1.1\r\nhost: x\r\ncontent-length: 1000001\r\n\r\n")
        .await
        .unwrap();
    stalled.write_all(&vec![0; 1_000_000]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(500)).await;
    wait_until("a body is refused", async || status().await == 429).await;
    client.request_ok("PUT /v1/kv/a", vec![0; 100_000]).await.unwrap();
    stalled.write_all(b"x").await.unwrap();
    stalled.read_u8().await.unwrap();
    wait_until("the memory is free", async || status().await == 200).await;
}
