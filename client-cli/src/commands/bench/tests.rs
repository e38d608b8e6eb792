//! Tests for the requests, measurements and output of `hearth bench`.

use hearth_client::mock_server::{MockServer, json, rejection};

use crate::commands::tests::hearth_with_stderr;

/// Runs a short benchmark against a mock server that sends the given replies.
async fn run(
    args: &[&str],
    scripted: Vec<hearth_client::mock_server::Reply>,
) -> (MockServer, String, String, bool) {
    let server = MockServer::start(scripted).await;
    let more = [
        "--connections",
        "1",
        "--duration",
        "100ms",
        "--warm-up",
        "1ms",
    ];
    let args = [&["bench"], args, &more].concat();
    let (text, notes, result) = hearth_with_stderr(&server.endpoint.to_string(), &args).await;
    (server, text, notes, result.is_ok())
}

#[tokio::test]
async fn sends_regular_client_requests_and_cleans_up() {
    let (alive, written) = (
        json("{}"),
        json(r#"{"key":"k","revision":7,"created":true}"#),
    );
    let replies = [vec![alive, written.clone()], vec![written; 20]].concat();
    // The final cleanup is retried until the timeout.
    let args = [
        "put",
        "--value-bytes",
        "3",
        "--keys",
        "1",
        "--timeout",
        "2s",
    ];
    let (server, text, _, is_ok) = run(&args, replies).await;
    // Once the scripted replies run out, the server responds with errors.
    assert!(
        !is_ok && text.contains("put") && text.contains("status 500"),
        "{text}"
    );
    let requests = server.requests();
    let (first, second) = (&requests[1], &requests[2]);
    assert!(
        first.line.starts_with("PUT /v1/kv/bench%2F") && first.line.ends_with("%2Fk00000000"),
        "{first:?}"
    );
    assert_eq!(
        (&first.line, &first.headers, &first.body),
        (&second.line, &second.headers, &second.body)
    );
    assert_eq!(first.body, b"vvv");
    let removed = &requests.last().unwrap().line;
    assert!(
        removed.starts_with("DELETE /v1/kv?prefix=bench%2F"),
        "{removed}"
    );
}

#[tokio::test]
async fn aborts_if_cluster_rejects_first_request() {
    let rejection = rejection(401, "unauthenticated");
    let (server, text, _, is_ok) = run(&["ping"], vec![json("{}"), rejection]).await;
    assert!(!is_ok && text.is_empty(), "{text}");
    assert_eq!(server.request_lines(), ["GET /livez", "GET /livez"]);
}

#[tokio::test]
async fn unwritable_report_path_fails_before_run() {
    let (server, text, _, is_ok) =
        run(&["ping", "--html", "/nowhere/report"], vec![json("{}")]).await;
    assert!(
        !is_ok && text.is_empty() && server.request_lines().len() == 1,
        "{text}"
    );
}

#[tokio::test]
async fn reports_run_as_json_and_html() {
    let dir = tempfile::tempdir().unwrap();
    let html = dir.path().join("run.html");
    let args = ["ping", "--html", html.to_str().unwrap(), "-o", "json"];
    let (_, text, _, is_ok) = run(&args, vec![json("{}"); 100_000]).await;
    let report: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(
        is_ok && report["requests"][0]["answers"].as_u64() > Some(10),
        "{text}"
    );
    let page = std::fs::read_to_string(html).unwrap();
    assert!(
        page.matches("<svg").count() == 3 && page.contains("ping") && !page.contains("NaN"),
        "{page}"
    );
}
