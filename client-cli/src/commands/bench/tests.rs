//! Tests for the requests, measurements and output of `hearth bench`.

use hearth_client::mock_server::{MockServer, json, problem};

use super::report::Report;
use crate::commands::tests::{hearth, hearth_with_stderr};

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
    let rejection = problem("401 Unauthorized", "unauthenticated", false, "not_applied");
    let (server, text, _, is_ok) = run(&["ping"], vec![json("{}"), rejection]).await;
    assert!(!is_ok && text.is_empty(), "{text}");
    assert_eq!(server.request_lines(), ["GET /livez", "GET /livez"]);
}

#[tokio::test]
async fn unwritable_report_path_fails_before_run() {
    for flag in ["--html", "--hdr-log"] {
        let (server, text, _, is_ok) =
            run(&["ping", flag, "/nowhere/report"], vec![json("{}")]).await;
        assert!(
            !is_ok && text.is_empty() && server.request_lines().len() == 1,
            "{flag}: {text}"
        );
    }
}

#[tokio::test]
async fn saves_renders_and_compares_runs() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (html, log) = (path("run.html"), path("run.hlog"));
    let args = ["ping", "--html", &html, "--hdr-log", &log, "-o", "json"];
    let (_, text, _, _) = run(&args, vec![json("{}"); 100_000]).await;
    let report: Report = serde_json::from_str(&text).unwrap();
    assert!(
        report.requests[0].answers > 10 && report.errors.is_empty(),
        "{text}"
    );
    let page = std::fs::read_to_string(html).unwrap();
    assert!(
        page.matches("<svg").count() == 3 && page.contains("ping") && !page.contains("NaN"),
        "{page}"
    );
    assert!(std::fs::read_to_string(&log).unwrap().contains("Tag=ping,"));

    let saved = path("run.json");
    std::fs::write(&saved, &text).unwrap();
    let (compared, result) = hearth("127.0.0.1:1", &["bench", "compare", &saved, &saved]).await;
    result.unwrap();
    assert!(
        compared.starts_with("REQUEST  MEASURE") && compared.matches("1.00\n").count() == 7,
        "{compared}"
    );
    let other = path("other.json");
    std::fs::write(&other, text.replace(r#""threads":1"#, r#""threads":4"#)).unwrap();
    let (_, notes, result) =
        hearth_with_stderr("127.0.0.1:1", &["bench", "compare", &saved, &other]).await;
    result.unwrap();
    assert!(
        notes.contains("; 1 thread)") && notes.contains("; 4 threads)"),
        "{notes}"
    );
    let (_, result) = hearth("127.0.0.1:1", &["bench", "compare", &saved, &log]).await;
    assert!(
        result
            .unwrap_err()
            .to_string()
            .contains("is not a benchmark report")
    );
}
