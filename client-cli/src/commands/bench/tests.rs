//! Tests for the requests, measurements and output of `hearth bench`.

use hearth_client::mock_server::{Reply, json, rejection};

use crate::commands::tests::{Run, run};

/// Runs a short benchmark against a mock server that sends the given replies.
async fn bench(args: &str, replies: Vec<Reply>) -> Run {
    let line = format!("bench {args} --connections 1 --duration 100ms --warm-up 1ms");
    run(&line, replies).await
}

#[tokio::test]
async fn sends_regular_client_requests_and_cleans_up() {
    let written = json(r#"{"key":"k","revision":7,"created":true}"#);
    // The final cleanup is retried until the timeout.
    let run = bench("put --value-bytes 3 --keys 1 --timeout 2s", vec![written; 22]).await;
    // Once the scripted replies run out, the server responds with errors.
    let text = run.stdout;
    assert!(run.result.is_err() && text.contains("put") && text.contains("status 500"), "{text}");
    let requests = run.server.requests();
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
    assert!(removed.starts_with("DELETE /v1/kv?prefix=bench%2F"), "{removed}");
}

#[tokio::test]
async fn rejected_request_prevents_the_run() {
    let run = bench("ping", vec![json("{}"), rejection(401, "unauthenticated")]).await;
    assert!(run.result.is_err() && run.stdout.is_empty());
    assert_eq!(run.server.request_lines(), vec!["GET /livez"; 2]);
}

#[tokio::test]
async fn reports_run_as_json() {
    let run = bench("ping -o json", vec![json("{}"); 100_000]).await;
    run.result.unwrap();
    let report: serde_json::Value = serde_json::from_str(&run.stdout).unwrap();
    assert!(report["requests"][0]["answers"].as_u64() > Some(10), "{report}");
}

#[tokio::test]
async fn warns_about_an_unoptimised_node() {
    let unoptimised = json("{}").with_header("hearth-build: unoptimised");
    for (probe, is_warned) in [(unoptimised, true), (json("{}"), false)] {
        let notes = bench("ping", vec![probe]).await.stderr;
        assert_eq!(notes.contains("the server is an unoptimised build"), is_warned, "{notes}");
    }
}
