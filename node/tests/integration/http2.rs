//! HTTP/2 without TLS, spoken at once: the same answers, several at a time, and the same bounds.

use std::io::Write;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream};
use hearth_testing::http::raw;
use http::{Request, Response};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::served::{BOUND, Served, with_blocked_program};

/// A client's connection.
struct Client {
    requests: SendRequest<Bytes>,
    /// How it ended.
    ended: JoinHandle<Result<(), h2::Error>>,
}

impl Client {
    async fn connect(node: &Served) -> Self {
        let stream = TcpStream::connect(node.http).await.unwrap();
        let (requests, connection) = h2::client::handshake(stream).await.unwrap();
        Self { requests, ended: tokio::spawn(connection) }
    }

    /// Sends a request and does not wait for the answer.
    async fn begin(&mut self, method: &str, path: &str, body: &str) -> ResponseFuture {
        let request = Request::builder().method(method).uri(format!("http://x{path}")).body(()).unwrap();
        let mut ready = self.requests.clone().ready().await.unwrap();
        let (answer, mut sending) = ready.send_request(request, body.is_empty()).unwrap();
        if !body.is_empty() {
            sending.send_data(Bytes::from(body.to_owned()), true).unwrap();
        }
        answer
    }

    async fn ask(&mut self, method: &str, path: &str, body: &str) -> Response<String> {
        let answer = self.begin(method, path, body).await;
        let (head, body) = timeout(BOUND, answer).await.unwrap().unwrap().into_parts();
        Response::from_parts(head, whole(body).await)
    }
}

async fn whole(mut body: RecvStream) -> String {
    let mut all = Vec::new();
    while let Some(data) = timeout(BOUND, body.data()).await.unwrap() {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        all.extend_from_slice(&data);
    }
    String::from_utf8(all).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn answers_are_those_of_http_1() {
    let node = Served::ready(&[]);
    let mut client = Client::connect(&node).await;
    // More than either window.
    let value = "v".repeat(1_000_000);
    let put = client.ask("PUT", "/v1/kv/a", &value).await;
    assert_eq!(put.status(), 201);
    assert_eq!(put.headers()["cache-control"], "no-store");
    let get = client.ask("GET", "/v1/kv/a", "").await;
    assert!(get.status() == 200 && *get.body() == value, "{:?}", get.headers());
    assert_eq!(get.headers()["etag"], put.headers()["etag"]);
    let head = client.ask("HEAD", "/v1/kv/a", "").await;
    assert_eq!(head.headers()["content-length"], "1000000");
    assert_eq!(head.body(), "");
    let missing = client.ask("GET", "/v1/kv/b", "").await;
    assert!(missing.status() == 404 && missing.body().contains("\"code\":\"key_not_found\""), "{missing:?}");
    let large = client.ask("PUT", "/v1/kv/a", &"v".repeat(1_048_577)).await;
    assert!(large.status() == 413 && large.body().contains("\"code\":\"body_too_large\""), "{large:?}");
    assert_eq!(client.ask("GET", "/livez", "").await.body(), "ok\n");
    assert!(
        node.metrics().contains(r#"hearth_http_requests_total{method="GET",route="/livez",status="200"}"#)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_slow_answer_holds_no_other_up() {
    let (node, blocker) = with_blocked_program(&[]);
    let mut client = Client::connect(&node).await;
    let slow = client.begin("GET", "/local_program", "").await;
    node.await_metric("hearth_http_in_flight 2");
    assert_eq!(client.ask("GET", "/livez", "").await.status(), 200);
    drop(blocker);
    assert_eq!(slow.await.unwrap().status(), 200);
}

#[test]
fn the_preface_has_as_long_as_any_head() {
    let node = Served::ready(&["--http-header-timeout", "1s"]);
    for mut stream in ["P", "PRI * HTTP/2.0\r\n"].map(|start| node.send(start)) {
        let answer = raw::read_to_end(&mut stream).unwrap();
        assert!(answer.starts_with("HTTP/1.1 408") && answer.contains("client_timeout"), "{answer:?}");
    }
    // In pieces, and something else than it seems at first. They have more time than the preface above.
    let node = Served::ready(&[]);
    let mut stream = node.connect();
    for piece in
        ["P", "U", "T /v1/kv/a HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 1\r\n\r\n", "v"]
    {
        stream.write_all(piece.as_bytes()).unwrap();
        std::thread::sleep(Duration::from_millis(20));
    }
    let answer = raw::read_to_end(&mut stream).unwrap();
    assert!(answer.starts_with("HTTP/1.1 201"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_idle_connection_is_closed_and_a_busy_one_kept() {
    let node = Served::ready(&["--http-idle-timeout", "2s"]);
    let begun = Instant::now();
    let (idle, mut busy) = (Client::connect(&node).await, Client::connect(&node).await);
    let mut asked = Instant::now();
    while !idle.ended.is_finished() {
        if asked.elapsed() > Duration::from_secs(1) {
            // Late by this test's own fault: that one was idle, too.
            busy = Client::connect(&node).await;
        }
        asked = Instant::now();
        assert_eq!(busy.ask("GET", "/livez", "").await.status(), 200);
        assert!(begun.elapsed() < BOUND);
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    assert!(begun.elapsed() >= Duration::from_secs(2));
    idle.ended.await.unwrap().unwrap();
}

/// A client that opens no window gets nothing, and may not keep what waits for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_client_that_takes_no_answer_is_cut_off() {
    let node = Served::ready(&["--http-write-timeout", "300ms"]);
    let mut client = Client::connect(&node).await;
    assert_eq!(client.ask("PUT", "/v1/kv/a", &"v".repeat(1_000_000)).await.status(), 201);
    let mut answer = client.begin("GET", "/v1/kv/a", "").await.await.unwrap().into_body();
    // Held, and not read.
    let _ = timeout(BOUND, client.ended).await.unwrap();
    let mut bytes = 0;
    while let Some(Ok(data)) = answer.data().await {
        bytes += data.len();
    }
    assert!(bytes < 1_000_000, "the node had sent all of it");
}

/// Runs on one thread, so that `yield_now` sends each request before it is reset.
#[tokio::test]
async fn who_breaks_off_one_request_after_the_other_is_cut_off() {
    let flags = ["--compute-local-program-path", "/bin/sleep", "--compute-local-program-args", "1"];
    let node = tokio::task::spawn_blocking(move || Served::ready(&flags)).await.unwrap();
    let client = Client::connect(&node).await;
    let begun = Instant::now();
    let mut broken_off = 0;
    while !client.ended.is_finished() {
        assert!(begun.elapsed() < BOUND, "{broken_off} requests were broken off, and it goes on");
        let request = Request::get("http://x/local_program").body(()).unwrap();
        let Ok(mut ready) = client.requests.clone().ready().await else { break };
        let Ok((answer, mut sending)) = ready.send_request(request, false) else { break };
        tokio::task::yield_now().await;
        sending.send_reset(Reason::CANCEL);
        drop(answer);
        broken_off += 1;
    }
    // As many may wait to be looked at.
    assert!(broken_off > 20, "{broken_off}: some may be broken off");
    assert!(node.get("/livez").starts_with("HTTP/1.1 200"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stop_lets_requests_end_and_says_goodbye() {
    let (mut node, blocker) = with_blocked_program(&["--stop-timeout=2m"]);
    let mut client = Client::connect(&node).await;
    let mut idle = Client::connect(&node).await;
    // Completes the handshake before the shutdown begins.
    assert_eq!(idle.ask("GET", "/livez", "").await.status(), 200);
    let slow = client.begin("GET", "/local_program", "").await;
    node.await_metric("hearth_http_in_flight 2");
    let stopping = tokio::task::spawn_blocking(move || node.terminate());
    timeout(BOUND, idle.ended).await.unwrap().unwrap().unwrap();
    drop(blocker);
    assert_eq!(timeout(BOUND, slow).await.unwrap().unwrap().status(), 200);
    drop(client.requests);
    client.ended.await.unwrap().unwrap();
    assert!(stopping.await.unwrap().success());
}
