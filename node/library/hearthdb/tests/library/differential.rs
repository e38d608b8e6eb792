//! Sends the same requests to one router under `axum::serve` and under Hearth.
//! `docs/applications/hosting.md` lists the intended differences.

use std::future::ready;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{ConnectInfo, DefaultBodyLimit, MatchedPath, Path, Request, State};
use axum::http::{HeaderMap, StatusCode, Version};
use axum::middleware::{Next, from_fn};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Sse, sse};
use axum::routing::{any, get, post};
use axum::{BoxError, Json, Router, ServiceExt};
use futures_util::stream;
use hearthdb_testkit::http::raw;
use http_body_util::BodyExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tower::util::MapRequest;
use tower_http::cors::CorsLayer;

use crate::handlers::{echo, tunnel};
use crate::http::{Connection, VERSIONS, request};
use crate::roles::TOKENS;
use crate::{address, empty_app, serving, start};

fn router() -> Router {
    let describe = async |client: ConnectInfo<SocketAddr>, request: Request| {
        let (head, body) = request.into_parts();
        let (route, size) = (head.extensions.get::<MatchedPath>(), body.size_hint().exact());
        let body = body.collect().await.map(|it| it.to_bytes().len()).ok();
        format!("{} {head:?} {route:?} {size:?} {body:?}", client.ip())
    };
    let redirect = async |request: Request, next: Next| match request.uri().path() {
        "/old" => Redirect::permanent("/").into_response(),
        _ => ([("x-layer", "seen")], next.run(request).await).into_response(),
    };
    let events =
        async || Sse::new(stream::iter([Ok::<_, BoxError>(sse::Event::default().data("a"))]));
    let inner = Router::new().route("/sessions", get("mine")).route("/{id}", any(describe));
    Router::new()
        .route("/", get(async |State(text): State<&'static str>| text))
        .route("/metrics", get("own"))
        .route("/docs", get(AppendHeaders([("set-cookie", "a=1"), ("set-cookie", "b=2")])))
        .route("/describe/{*rest}", any(describe))
        .route("/status/{code}", any(async |Path(code)| StatusCode::from_u16(code).unwrap()))
        .route("/json", post(async |json: Json<Vec<u8>>| json))
        .route("/small", post(async |body: Bytes| body).layer(DefaultBodyLimit::max(4)))
        .route("/cart", post("cart").layer(CorsLayer::very_permissive()))
        .route("/echo", post(echo))
        .route("/events", get(events))
        .route("/tunnel", any(tunnel))
        .with_state("home")
        .nest_service("/v1", inner.clone())
        .nest("/v2", inner.fallback(describe))
        .layer(from_fn(redirect))
}

pub fn with_trailers() -> Body {
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    let data = Body::from_stream(stream::iter([Ok::<_, BoxError>("data")]));
    Body::new(data.with_trailers(ready(Some(Ok(trailers)))))
}

fn requests() -> Vec<Request> {
    let paths = "/ /metrics /docs /docs/ /readyz /livez /leader /openapi.json /console/main.js /old \
        /v1 /v1/sessions /v1/kv /v1/kv/a /v2/sessions /v2/a/b /describe/%2F/../%ff?a=%&a=b //docs \
        /events /cart /status/x /status/204 /status/304 /status/401 /status/429 /status/503";
    let methods = ["GET", "HEAD", "POST", "PATCH", "OPTIONS", "PROPFIND"];
    let lines = paths.split(' ').flat_map(|path| methods.map(|it| format!("{it} {path}")));
    let (origin, json) = (("origin", "https://shop.example"), ("content-type", "application/json"));
    let headers = [
        origin,
        ("sec-fetch-site", "cross-site"),
        ("host", "shop.example"),
        ("authorization", "Bearer own"),
        ("content-encoding", "gzip"),
        ("content-range", "bytes 0-3/9"),
        ("expect", "100-continue"),
        ("idempotency-key", "1"),
        ("if-match", "x"),
        ("x-forwarded-for", "192.0.2.7"),
    ];
    let preflight = [
        origin,
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "x-csrf"),
    ];
    (lines.map(|line| request(&line, &[], ())))
        .chain(headers.map(|header| request("PUT /describe/a", &[header], "body")))
        .chain([
            request("OPTIONS /cart", &preflight, ()),
            request("POST /cart", &[origin], ()),
            request("POST /json", &[json], "[1]"),
            request("POST /json", &[json], "["),
            request("POST /small", &[], "12345"),
            request("POST /describe/a", &[], vec![1; 5 << 20]),
            request("POST /echo", &[], vec![1; 100_000]),
            request("POST /echo", &[("te", "trailers")], with_trailers()),
            request(&format!("GET /describe/{}", "a".repeat(30_000)), &[], ()),
            request("GET /", &[("cookie", &"a".repeat(40_000))], ()),
        ])
        .collect()
}

/// Returns each request's line and whole response, except for its date.
async fn transcript(connect: impl AsyncFn() -> Connection) -> Vec<String> {
    assert!(connect().await.tunnel(&[]).await.echoes().await);
    let mut lines = Vec::new();
    for request in requests() {
        let line = format!("{} {:.60}", request.method(), request.uri().path());
        let outcome = async {
            let (mut head, body) = connect().await.send(request).await?.into_parts();
            // Hearth adds the ID under which it has logged a failure.
            if head.status.is_server_error() {
                head.headers.remove("hearth-request-id");
            }
            let has_date = head.headers.remove("date").is_some();
            let (body, mut hash) = (body.collect().await?, DefaultHasher::new());
            let trailers = body.trailers().cloned();
            body.to_bytes().hash(&mut hash);
            hyper::Result::Ok(format!("{head:?} {has_date} {:x} {trailers:?}", hash.finish()))
        };
        lines.push(format!("{line}: {}", outcome.await.unwrap_or_else(|_| "failed".to_owned())));
    }
    lines
}

#[track_caller]
fn assert_same(expected: &[String], actual: &[String]) {
    assert!(expected[0].contains("status: 200"), "{}", expected[0]);
    let different = Vec::from_iter(expected.iter().zip(actual).filter(|(a, b)| a != b));
    assert!(different.is_empty(), "(axum, Hearth): {different:#?}");
}

async fn plain(address: SocketAddr, version: Version) -> Vec<String> {
    transcript(async || Connection::open(address, version).await).await
}

async fn listen() -> (SocketAddr, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (listener.local_addr().unwrap(), listener)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn router_responds_as_under_axum() {
    let (control, listener) = listen().await;
    let service = router().into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(axum::serve(listener, service).into_future());
    // These settings of Hearth's own API must not reach the router.
    let flags = [TOKENS, "--http-cors-origins=https://other.example"];
    let cluster = start(1, serving(router()), &flags).await;

    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, identity.cert.pem() + &identity.signing_key.serialize_pem()).unwrap();
    let [cert, key] = ["cert", "key"].map(|it| format!("--app-tls-{it}={}", file.path().display()));
    let secure = start(1, serving(router()), &[&cert, &key]).await;
    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&hearthdb_api::crypto::PROVIDER));
    let mut config = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();

    for (version, protocol) in VERSIONS.into_iter().zip(["http/1.1", "h2"]) {
        let expected = plain(control, version).await;
        assert_same(&expected, &plain(address(&cluster, 0), version).await);
        config.alpn_protocols = vec![protocol.into()];
        let connector = TlsConnector::from(Arc::new(config.clone()));
        let connect = async || {
            let stream = TcpStream::connect(address(&secure, 0)).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let stream = connector.connect("localhost".try_into().unwrap(), stream).await.unwrap();
            assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol.as_bytes()));
            Connection::over(stream, version).await
        };
        assert_same(&expected, &transcript(connect).await);
    }

    for text in [
        "GET / HTTP/1.0\r\n\r\n",
        "GET / HTTP/1.1\r\n\r\nGET /metrics HTTP/1.1\r\nconnection: close\r\n\r\n",
        "OPTIONS * HTTP/1.1\r\nconnection: close\r\n\r\n",
        "CONNECT shop.example:443 HTTP/1.1\r\nconnection: close\r\n\r\n",
        "GET http://shop.example/describe/a HTTP/1.1\r\nconnection: close\r\n\r\n",
        "GET / HTTP/1.1\r\nno colon\r\n\r\n",
    ] {
        let [expected, actual] = [control, address(&cluster, 0)].map(|address| {
            let response = raw::exchange(address, text).unwrap();
            Vec::from_iter(response.lines().filter(|it| !it.starts_with("date: "))).join("\n")
        });
        assert_eq!(expected, actual, "{text}");
    }
}

/// As with `NormalizePath`, which must run before the routing.
#[tokio::test]
async fn wrapped_router_responds_as_under_axum() {
    let service = MapRequest::new(router(), |mut request: Request| {
        if request.uri().path() == "/docs/" {
            *request.uri_mut() = "/docs".parse().unwrap();
        }
        request
    });
    let (control, listener) = listen().await;
    let make_service = service.clone().into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(axum::serve(listener, make_service).into_future());
    let cluster = start(1, move || empty_app().serve(service.clone()), &[]).await;
    for version in VERSIONS {
        assert_same(&plain(control, version).await, &plain(address(&cluster, 0), version).await);
    }
}
