//! The extractors, metrics and errors of an application's routes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Path, State};
use axum::http::{StatusCode, Version};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post, put};
use futures_util::StreamExt;
use hearth::{Code, Error, RequestId, Result, Role, Store};
use hearthdb_testkit::http::{Reply, raw};
use http_body_util::BodyExt;

use crate::differential::with_trailers;
use crate::handlers::{VALUES, echo, feed, read, tunnel, write};
use crate::http::{Connection, VERSIONS, request};
use crate::{address, api, client, empty_app, serving, start, wait_until, within_timeout};

/// Returns the status, and the code and outcome of a problem.
fn problem(reply: &Reply) -> String {
    let body = reply.json().unwrap();
    assert_eq!(body["request_id"].as_str().unwrap().len(), 16);
    format!("{} {} {} {}", reply.status, body["code"], body["outcome"], body["retryable"])
        .replace('"', "")
}

#[tokio::test]
async fn routes_have_the_store_the_client_an_id_and_metrics() {
    let values = Router::new().route("/{key}", get(read).put(write));
    let router = Router::new()
        .route("/peer", get(async |peer: ConnectInfo<SocketAddr>| peer.to_string()))
        .route("/id", get(async |RequestId(id)| id))
        .route("/quota", get(StatusCode::TOO_MANY_REQUESTS))
        .nest("/v1/kv", values.clone())
        .nest_service("/inner", values.layer(map_request(hearth::label_route)));
    let cluster = start(1, serving(router), &["--http-proxies=127.0.0.1"]).await;
    let (client, api) = (client(&cluster, 0), api(&cluster, 0));
    client.request_ok("PUT /v1/kv/a", "one").await.unwrap();
    let headers = [("x-forwarded-for", "192.0.2.7"), ("x-request-id", "r1")];
    for (path, text) in
        [("peer", "192.0.2.7:0"), ("id", "r1"), ("inner/a", "one"), ("quota", ""), ("metrics", "")]
    {
        assert_eq!(
            client.request(&format!("GET /{path}"), &headers, "").await.unwrap().text(),
            text
        );
    }
    assert_eq!(problem(&client.get("v1/kv/b").await.unwrap()), "404 not_found not_applied false");
    assert_eq!(api.get_key("a").await.unwrap().unwrap(), "\"one\"");
    assert_eq!(api.get("peer").await.unwrap().status, 404);
    let metrics = api.metrics().await.unwrap();
    for series in [
        r#"{method="PUT",route="/v1/kv/{key}",status="200","#,
        r#"route="/inner/{key}",status="200""#,
        r#"route="fallback",status="404""#,
        r#"hearth_http_responses_total{class="429",node="n1"} 0"#,
    ] {
        assert!(metrics.contains(series), "{series} is not in {metrics}");
    }
}

#[tokio::test]
async fn single_address_serves_the_router_beside_the_api() {
    let router = Router::new()
        .route("/echo", post(echo))
        .route("/tunnel", any(tunnel))
        .route_layer(Role::Read)
        .route("/", get(async || std::thread::current().name().unwrap().to_owned()))
        .fallback("own");
    let cluster = start(1, move || empty_app().serve(router.clone()).single_address(), &[]).await;
    assert_eq!(cluster.url(0), cluster.api_url(0));
    for (path, text) in [
        ("/", "application"),
        ("other", "own"),
        ("readyz", "ok"),
        ("console/index.html", "<title>Hearth"),
    ] {
        assert!(client(&cluster, 0).get(path).await.unwrap().text().contains(text), "{path}");
    }
    let [http1, http2] =
        [Version::HTTP_11, Version::HTTP_2].map(|it| Connection::open(address(&cluster, 0), it));
    assert!(http1.await.tunnel(&[]).await.echoes().await);
    // A response that ends with trailers is no cancellation, of which 200 a second are allowed.
    let mut http2 = http2.await;
    for _ in 0..500 {
        let response = http2.send(request("POST /echo", &[], with_trailers())).await.unwrap();
        assert!(response.collect().await.unwrap().trailers().is_some());
    }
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
            "conflict" => drop(store.insert(VALUES.key("a"), "").await.unwrap_err()),
            _ => {}
        }
        match &*error {
            "overloaded" => Err(Error::new(Code::Overloaded, "busy")),
            "missing" => Err(Error::not_found()),
            "gone" => Ok((StatusCode::GONE, Error::not_found()).into_response()),
            "own" => Ok(StatusCode::SERVICE_UNAVAILABLE.into_response()),
            "text" => Ok((StatusCode::BAD_GATEWAY, "no mail server").into_response()),
            _ => panic!("a panic that this test expects"),
        }
    }
    let app = || {
        empty_app().setup(async |app, (), node| {
            let routes = Router::new().route("/{step}/{error}", put(fail));
            Ok(app.serve(routes.with_state(node.store())))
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
    for (path, status) in [("nothing/own", 503), ("write/own", 503), ("nothing/gone", 410)] {
        assert_eq!(client.request(&format!("PUT /{path}"), &[], "").await.unwrap().status, status);
    }

    // Every server error is recorded, also one that the handler has built itself.
    let reply = client.request("PUT /nothing/text", &[], "").await.unwrap();
    assert_eq!((reply.status, &*reply.text()), (502, "no mail server"));
    let status = crate::api(&cluster, 0).get_json("v1/cluster").await.unwrap();
    let service = &status["members"][0]["service"];
    let failures = service["failures"].as_array().unwrap();
    let counts = failures.iter().map(|it| format!("{}x{}", it["last_minute"], it["status"]));
    assert_eq!(Vec::from_iter(counts), ["1x502", "2x503", "2x504", "1x500"]);
    assert_eq!(failures[0]["request_id"], reply.header("hearth-request-id"));
    assert_eq!(failures[0]["error"], "no mail server");
    assert!(service["program"].is_null(), "{service}");
}

#[tokio::test]
async fn public_clients_cannot_exhaust_the_budget_of_jobs() {
    let router = Router::new().route("/feed/{prefix}", get(feed));
    let cluster = start(1, serving(router), &["--watch-streams-max=2"]).await;
    let mut stream =
        raw::send(address(&cluster, 0), raw::format_request("GET /feed/a", &[], "")).unwrap();
    raw::read_until(&mut stream, "Synced").unwrap();
    assert_eq!(client(&cluster, 0).get("feed/a").await.unwrap().status, 429);
    drop(cluster.store(0).watch(VALUES).await.unwrap());
}

/// Every thread of the application blocks on every node, for longer than an election timeout.
#[tokio::test]
async fn blocked_handlers_stop_neither_consensus_nor_the_api() {
    let (gate, blocked) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
    let state = (Arc::clone(&gate), Arc::clone(&blocked));
    let threads = std::thread::available_parallelism().unwrap().get();
    let routes = move || {
        let block =
            async move |State((gate, blocked)): State<(Arc<RwLock<()>>, Arc<AtomicUsize>)>| {
                // One blocked thread can already keep Tokio from noticing further requests.
                let tasks = (0..2 * threads).map(|_| {
                    let (gate, blocked) = (Arc::clone(&gate), Arc::clone(&blocked));
                    tokio::spawn(async move {
                        blocked.fetch_add(1, Ordering::Relaxed);
                        drop(gate.read());
                    })
                });
                futures_util::future::join_all(tasks).await;
            };
        Router::new()
            .route("/block", get(block))
            .route("/{key}", put(write))
            .with_state(state.clone())
    };
    let cluster = start(3, serving(routes()), &[]).await;
    let term = async || api(&cluster, 0).metric("hearth_raft_term").await.unwrap();
    let before = term().await;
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
    let block = |node, version| {
        let address = address(&cluster, node);
        tokio::spawn(async move {
            let mut connection = Connection::open(address, version).await;
            connection.send(request("GET /block", &[], ())).await.unwrap().status()
        })
    };
    let requests = [0, 1, 2].map(|node| block(node, VERSIONS[node % 2]));
    wait_until("all threads block", async || blocked.load(Ordering::Relaxed) == 3 * threads).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    for node in 0..3 {
        api(&cluster, node).request_ok("PUT /v1/kv/b", "").await.unwrap();
    }
    assert_eq!(term().await, before);
    drop(closed);
    for request in requests {
        assert_eq!(within_timeout(request).await.unwrap(), 200);
    }
}

#[tokio::test]
async fn disconnect_drops_the_handler_and_its_watch() {
    let wait = async |store: Store| store.watch(VALUES).await?.next().await.unwrap().map(drop);
    let routes = Router::new().route("/wait", get(wait)).route("/feed/{prefix}", get(feed));
    let cluster = start(1, serving(routes), &[]).await;
    let streams = async || api(&cluster, 0).metric("hearth_watch_streams").await.unwrap();
    for line in ["GET /wait", "GET /feed/a"] {
        let stream = raw::send(address(&cluster, 0), raw::format_request(line, &[], "")).unwrap();
        wait_until("the watch is open", async || streams().await == 1).await;
        drop(stream);
        wait_until("the watch is closed", async || streams().await == 0).await;
    }
}
