//! Cleartext HTTP/2 with prior knowledge: multiplexed requests get the same responses and limits as
//! in HTTP/1.

use std::io::Write;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream};
use hearthdb_testkit::http::raw;
use http::{Request, Response};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::test_node::{
    TIMEOUT, TestNode, assert_response, assert_status, start_with_blocked_program,
};

/// An HTTP/2 client connection.
struct Client {
    sender: SendRequest<Bytes>,
    /// Task that drives the connection and returns its result.
    task: JoinHandle<Result<(), h2::Error>>,
}

impl Client {
    async fn connect(node: &TestNode) -> Self {
        let stream = TcpStream::connect(node.http).await.unwrap();
        let (requests, connection) = h2::client::handshake(stream).await.unwrap();
        Self { sender: requests, task: tokio::spawn(connection) }
    }

    /// Sends a request without waiting for the response.
    async fn start_request(&mut self, method: &str, path: &str, body: &str) -> ResponseFuture {
        let request =
            Request::builder().method(method).uri(format!("http://x{path}")).body(()).unwrap();
        let mut ready = self.sender.clone().ready().await.unwrap();
        let (response, mut send_stream) = ready.send_request(request, body.is_empty()).unwrap();
        if !body.is_empty() {
            send_stream.send_data(Bytes::from(body.to_owned()), true).unwrap();
        }
        response
    }

    async fn request(&mut self, method: &str, path: &str, body: &str) -> Response<String> {
        let response = self.start_request(method, path, body).await;
        let (head, body) = timeout(TIMEOUT, response).await.unwrap().unwrap().into_parts();
        Response::from_parts(head, read_body(body).await)
    }
}

async fn read_body(mut body: RecvStream) -> String {
    let mut bytes = Vec::new();
    while let Some(data) = timeout(TIMEOUT, body.data()).await.unwrap() {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        bytes.extend_from_slice(&data);
    }
    String::from_utf8(bytes).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn responses_match_http_1() {
    let node = TestNode::start_ready(&[]);
    let mut client = Client::connect(&node).await;
    // Larger than both flow-control windows.
    let value = "v".repeat(1_000_000);
    let put = client.request("PUT", "/v1/kv/a", &value).await;
    assert_eq!(put.status(), 201);
    assert_eq!(put.headers()["cache-control"], "no-store");
    let get = client.request("GET", "/v1/kv/a", "").await;
    assert!(get.status() == 200 && *get.body() == value, "{:?}", get.headers());
    assert_eq!(get.headers()["etag"], put.headers()["etag"]);
    let head = client.request("HEAD", "/v1/kv/a", "").await;
    assert_eq!(head.headers()["content-length"], "1000000");
    assert_eq!(head.body(), "");
    let missing = client.request("GET", "/v1/kv/b", "").await;
    assert!(
        missing.status() == 404 && missing.body().contains("\"code\":\"key_not_found\""),
        "{missing:?}"
    );
    let large = client.request("PUT", "/v1/kv/a", &"v".repeat(1_572_865)).await;
    assert!(
        large.status() == 413 && large.body().contains("\"code\":\"body_too_large\""),
        "{large:?}"
    );
    assert_eq!(client.request("GET", "/livez", "").await.body(), "ok\n");
    assert!(
        node.metrics()
            .contains(r#"hearth_http_requests_total{method="GET",route="/livez",status="200"}"#)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn slow_response_does_not_block_other_streams() {
    let (node, blocker) = start_with_blocked_program(&[]);
    let mut client = Client::connect(&node).await;
    let slow = client.start_request("GET", "/local_program", "").await;
    node.await_metric("hearth_http_in_flight 2");
    assert_eq!(client.request("GET", "/livez", "").await.status(), 200);
    drop(blocker);
    assert_eq!(slow.await.unwrap().status(), 200);
}

#[test]
fn header_timeout_applies_to_preface() {
    let node = TestNode::start_ready(&["--http-header-timeout", "1s"]);
    for mut stream in ["P", "PRI * HTTP/2.0\r\n"].map(|start| node.send(start)) {
        let response = raw::read_to_end(&mut stream).unwrap();
        assert_response(&response, 408, "client_timeout");
    }
    // A fragmented HTTP/1 request that initially looks like the preface. This node has a longer
    // header timeout than the one above.
    let node = TestNode::start_ready(&[]);
    let mut stream = node.connect();
    for chunk in [
        "P",
        "U",
        "T /v1/kv/a HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 1\r\n\r\n",
        "v",
    ] {
        stream.write_all(chunk.as_bytes()).unwrap();
        std::thread::sleep(Duration::from_millis(20));
    }
    let response = raw::read_to_end(&mut stream).unwrap();
    assert_status(&response, 201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn closes_idle_connection_and_keeps_busy_one() {
    let node = TestNode::start_ready(&["--http-idle-timeout", "2s"]);
    let started = Instant::now();
    let (idle, mut busy) = (Client::connect(&node).await, Client::connect(&node).await);
    let mut last_request = Instant::now();
    while !idle.task.is_finished() {
        if last_request.elapsed() > Duration::from_secs(1) {
            // The test itself was delayed, so this connection may also have become idle.
            busy = Client::connect(&node).await;
        }
        last_request = Instant::now();
        assert_eq!(busy.request("GET", "/livez", "").await.status(), 200);
        assert!(started.elapsed() < TIMEOUT);
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    assert!(started.elapsed() >= Duration::from_secs(2));
    idle.task.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn accepts_a_body_in_many_small_frames() {
    let node = TestNode::start_ready(&[]);
    let mut client = Client::connect(&node).await;
    let request = Request::put("http://x/v1/kv/a").body(()).unwrap();
    let (response, mut body) = client.sender.send_request(request, false).unwrap();
    for line in 1..=500 {
        body.send_data("a line\n".into(), line == 500).unwrap();
    }
    assert_eq!(response.await.unwrap().status(), 201);
}

/// hyper 1.12 takes such a reset for the end of the body (`body/incoming.rs`).
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reset_without_an_error_does_not_complete_a_body() {
    let node = TestNode::start_ready(&[]);
    let mut client = Client::connect(&node).await;
    let request = Request::put("http://x/v1/kv/a").body(()).unwrap();
    let (_response, mut body) = client.sender.send_request(request, false).unwrap();
    body.send_data("half".into(), false).unwrap();
    client.request("PUT", "/v1/kv/b", "the node has read the first half").await;
    body.send_reset(Reason::NO_ERROR);
    client.request("PUT", "/v1/kv/b", "the node has read the reset").await;
    assert_eq!(client.request("GET", "/v1/kv/a", "").await.status(), 404);
}

/// A client that never opens its flow-control window must not keep the pending response buffered
/// indefinitely.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn disconnects_client_that_does_not_read() {
    let node = TestNode::start_ready(&["--http-write-timeout", "300ms"]);
    let mut client = Client::connect(&node).await;
    assert_eq!(client.request("PUT", "/v1/kv/a", &"v".repeat(1_000_000)).await.status(), 201);
    let mut body = client.start_request("GET", "/v1/kv/a", "").await.await.unwrap().into_body();
    // Keep the response open without reading it.
    let _ = timeout(TIMEOUT, client.task).await.unwrap();
    let mut bytes = 0;
    while let Some(Ok(data)) = body.data().await {
        bytes += data.len();
    }
    assert!(bytes < 1_000_000, "the node sent the complete response");
}

/// Runs on one thread, so that `yield_now` sends each request before it is reset.
#[tokio::test]
async fn disconnects_client_on_rapid_reset() {
    let flags = ["--compute-local-program-path", "/bin/sleep", "--compute-local-program-args", "1"];
    let node = tokio::task::spawn_blocking(move || TestNode::start_ready(&flags)).await.unwrap();
    let client = Client::connect(&node).await;
    let started = Instant::now();
    let mut resets = 0;
    while !client.task.is_finished() {
        assert!(started.elapsed() < TIMEOUT, "the connection is still open after {resets} resets");
        let request = Request::get("http://x/local_program").body(()).unwrap();
        let Ok(mut ready) = client.sender.clone().ready().await else {
            break;
        };
        let Ok((response, mut send_stream)) = ready.send_request(request, false) else {
            break;
        };
        tokio::task::yield_now().await;
        send_stream.send_reset(Reason::CANCEL);
        drop(response);
        resets += 1;
    }
    // The server tolerates this many reset streams that it has not yet accepted.
    assert!(resets > 20, "disconnected after only {resets} resets");
    assert_status(&node.get("/livez"), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn shutdown_drains_requests_and_sends_goaway() {
    let (mut node, blocker) = start_with_blocked_program(&["--shutdown-timeout=2m"]);
    let mut client = Client::connect(&node).await;
    let mut idle = Client::connect(&node).await;
    // Completes the handshake before the shutdown begins.
    assert_eq!(idle.request("GET", "/livez", "").await.status(), 200);
    let slow = client.start_request("GET", "/local_program", "").await;
    node.await_metric("hearth_http_in_flight 2");
    let shutdown = tokio::task::spawn_blocking(move || node.terminate());
    timeout(TIMEOUT, idle.task).await.unwrap().unwrap().unwrap();
    drop(blocker);
    let response = timeout(TIMEOUT, slow).await.unwrap().unwrap();
    assert_eq!(response.status(), 200);
    assert!(!read_body(response.into_body()).await.is_empty());
    drop(client.sender);
    // The node closes after its last response, which races with the client's own GOAWAY.
    if let Err(error) = client.task.await.unwrap() {
        assert!(error.is_io(), "{error}");
    }
    assert!(shutdown.await.unwrap().success());
}
