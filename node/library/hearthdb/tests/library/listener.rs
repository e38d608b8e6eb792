//! The timeouts and the connection limit of `app.listen`.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::routing::{any, get, post};
use axum::{BoxError, Router};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use hearthdb_testkit::http::raw;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use crate::handlers::{echo, tunnel};
use crate::http::{Connection, VERSIONS, request};
use crate::{address, api, client, serving, start, wait_until, within_timeout};

const TIMEOUTS: [&str; 4] = [
    "--http-header-timeout=2s",
    "--app-idle-timeout=2s",
    "--http-body-timeout=1s",
    "--http-write-timeout=1s",
];
/// Longer than any connection takes to time out.
const SILENCE: Duration = Duration::from_secs(6);

/// Returns `count` bytes that arrive within [`SILENCE`].
fn slow_body(count: u32) -> Body {
    Body::from_stream(stream::iter(0..count).then(move |_| async move {
        sleep(SILENCE / count).await;
        Ok::<_, BoxError>("x")
    }))
}

fn stalled_body() -> Body {
    Body::from_stream(stream::pending::<Result<Bytes, BoxError>>())
}

fn router() -> Router {
    let chunks = || stream::repeat_with(|| Ok::<_, BoxError>(vec![0; 1 << 16]));
    Router::new()
        .route("/upload", post(async |body: Bytes| body.len().to_string()))
        .route("/background", post(async |body: Body| drop(tokio::spawn(body.collect()))))
        .route("/slow", get(async || sleep(SILENCE).await))
        .route("/quiet", get(async || slow_body(1)))
        .route("/endless", get(async move || Body::from_stream(chunks())))
        .route("/echo", post(echo))
        .route("/tunnel", any(tunnel))
}

#[tokio::test]
async fn timeouts_spare_progress_and_a_quiet_application() {
    let cluster = start(1, serving(router()), &TIMEOUTS).await;
    let connect = |version| Connection::open(address(&cluster, 0), version);
    let expect = async |version, line, body: Body, text: &str| {
        let response = connect(version).await.send(request(line, &[], body)).await.unwrap();
        assert_eq!(response.collect().await.unwrap().to_bytes(), text, "{line} {version:?}");
    };
    let both = VERSIONS.map(async |version| {
        let mut tunnel = connect(version).await.tunnel(&[]).await;
        tokio::join!(
            expect(version, "POST /upload", slow_body(60), "60"),
            expect(version, "GET /slow", Body::empty(), ""),
            expect(version, "GET /quiet", Body::empty(), "x"),
        );
        assert!(tunnel.echoes().await, "{version:?}");
    });
    let silent_grpc_stream = async {
        let call = request("POST /echo", &[("content-type", "application/grpc")], slow_body(1));
        connect(VERSIONS[1]).await.send(call).await.unwrap().collect().await.unwrap();
    };
    let beside_a_stalled_upload = async {
        let mut connection = connect(VERSIONS[1]).await;
        let _upload = connection.send(request("POST /background", &[], stalled_body())).await;
        connection.send(request("GET /slow", &[], ())).await.unwrap();
    };
    tokio::join!(join_all(both), silent_grpc_stream, beside_a_stalled_upload);
}

#[tokio::test]
async fn inactive_clients_are_disconnected() {
    let cluster = start(1, serving(router()), &TIMEOUTS).await;
    let address = address(&cluster, 0);
    let _streams = [
        "",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "GET / HTTP/1.1\r\n\r\n",
        "GET /endless HTTP/1.1\r\n\r\n",
        "POST /upload HTTP/1.1\r\ncontent-length: 9\r\n\r\nx",
    ]
    .map(|text| raw::send(address, text).unwrap());
    let mut http2 = Connection::open(address, VERSIONS[1]).await;
    let _unread = http2.send(request("GET /endless", &[], ())).await.unwrap();
    let _stalled = http2.send(request("POST /echo", &[], stalled_body())).await.unwrap();
    // Headers have a deadline, even if they make progress.
    let mut trickle = TcpStream::connect(address).await.unwrap();
    trickle.write_all(b"GET /").await.unwrap();
    wait_until("the headers time out", async || trickle.write_all(b"a").await.is_err()).await;
    let open = async || api(&cluster, 0).metric("hearth_app_connections").await.unwrap();
    wait_until("all connections are closed", async || open().await == 0).await;
}

#[tokio::test]
async fn full_listener_blocks_neither_probes_nor_the_api() {
    let flags = ["--app-connections-max=2", "--http-connections-max=2"];
    let cluster = start(1, serving(router()), &flags).await;
    let open = async || Connection::open(address(&cluster, 0), VERSIONS[0]).await.tunnel(&[]).await;
    let (mut first, second) = (open().await, open().await);
    let visitor = client(&cluster, 0);
    let queued = tokio::spawn(async move { visitor.get("/").await });
    for line in ["GET /livez", "GET /readyz", "PUT /v1/kv/a"] {
        api(&cluster, 0).request_ok(line, "").await.unwrap();
    }
    assert!(first.echoes().await && !queued.is_finished());
    drop(second);
    assert_eq!(within_timeout(queued).await.unwrap().unwrap().status, 404);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: several loopback addresses")]
async fn a_full_listener_evicts_from_the_address_with_the_most_connections() {
    assert_evicts(b"GET / HTTP/1.1\r\n").await;
    // The preface of HTTP/2, and empty settings.
    assert_evicts(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
}

async fn assert_evicts(sent: &[u8]) {
    // No timeout frees a connection within the test.
    let flags = ["--app-connections-max=4", "--http-header-timeout=10m", "--app-idle-timeout=10m"];
    let cluster = start(1, serving(router()), &flags).await;
    let mut unfinished = Vec::new();
    for host in [2, 3, 3, 3] {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        let mut stream = socket.connect(address(&cluster, 0)).await.unwrap();
        let own = b"GET / HTTP/1.1\r\nHost: localhost\r\n";
        stream.write_all(if host == 2 { own } else { sent }).await.unwrap();
        unfinished.push(stream);
    }
    assert_eq!(within_timeout(client(&cluster, 0).get("/")).await.unwrap().status, 404);
    unfinished[0].write_all(b"\r\n").await.unwrap();
    assert_eq!(within_timeout(unfinished[0].read_u8()).await.unwrap(), b'H');
}

#[tokio::test]
async fn unfinished_headers_cannot_exceed_the_buffer() {
    let cluster = start(1, serving(router()), &["--http-header-timeout=10m"]).await;
    let mut stream = TcpStream::connect(address(&cluster, 0)).await.unwrap();
    let head = format!("GET / HTTP/1.1\r\nCookie: {}", "a".repeat(200_000));
    // The node responds with 431, or resets the connection because of the unread rest.
    drop(stream.write_all(head.as_bytes()).await);
    drop(within_timeout(stream.read_to_end(&mut Vec::new())).await);
}
