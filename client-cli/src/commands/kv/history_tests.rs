//! Tests of past revisions, ranges, counts and compaction in the `hearth kv` commands.

use hearth_client::mock_server::{Reply, StreamEnd, json, text_reply};

use crate::commands::tests::run;

#[tokio::test]
async fn sends_revision_and_range() {
    let value = Reply::Response(200, vec!["ETag: \"5\"".to_owned()], b"old".to_vec());
    let page = || json(r#"{"revision":7,"items":[],"next":null,"count":12}"#);
    for (line, reply, request, output) in [
        (
            "kv get k --revision 7",
            value,
            "GET /v1/kv/k?revision=7",
            "old",
        ),
        (
            "kv list --start a --end b --revision 7 --keys-only",
            page(),
            "GET /v1/kv?start=a&end=b&limit=100&revision=7",
            "",
        ),
        (
            "kv list a --count",
            page(),
            "GET /v1/kv?prefix=a&limit=1&count=true",
            "12\n",
        ),
        (
            "kv list --end b --count -o json",
            page(),
            "GET /v1/kv?end=b&limit=1&count=true",
            "{\"count\":12,\"revision\":7}\n",
        ),
        (
            "kv compact 7",
            json(r#"{"oldest_revision":8}"#),
            "POST /v1/compact",
            "compacted: the oldest readable revision is 8\n",
        ),
    ] {
        let run = run(line, vec![reply]).await;
        run.result.unwrap();
        assert_eq!(run.stdout, output, "{line}");
        assert_eq!(run.requests, [request]);
    }
}

#[tokio::test]
async fn export_reads_all_pages_at_one_revision() {
    let pages = vec![
        json(r#"{"revision":7,"items":[],"next":"a"}"#),
        json(r#"{"revision":7,"items":[],"next":null}"#),
    ];
    let exported = run("kv export", pages).await;
    exported.result.unwrap();
    assert_eq!(
        exported.requests[1],
        "GET /v1/kv?prefix=&after=a&limit=1000&values=true&revision=7"
    );
}

#[tokio::test]
async fn unavailable_revision_has_no_hint_that_repeats_the_detail() {
    for (status, code) in [(410, "compacted"), (400, "future_revision")] {
        let body = format!(r#"{{"code":"{code}","oldest_revision":4,"newest_revision":9}}"#);
        let reply = text_reply(status, "application/problem+json", &body);
        let failure = run("kv get k --revision 2", vec![reply])
            .await
            .result
            .unwrap_err();
        assert_eq!(failure.code(), code);
        assert_eq!(failure.hint(), None);
    }
}

#[tokio::test]
async fn watch_prints_previous_values() {
    let previous = r#""revision":3,"created_revision":2,"version":2,"content_type":null,"size":3"#;
    let event = format!(
        "Hearth-Revision: 5\r\n\r\nevent: delete\nid: 6\ndata: \
         {{\"key\":\"a\",\"revision\":6,\"previous\":{{{previous},\"value\":\"b2xk\"}}}}\n\n"
    );
    let stream = || vec![Reply::Stream(vec![event.clone()], StreamEnd::Hang)];
    let output = run("kv watch a --exact --previous --limit 1 -o json", stream()).await;
    assert_eq!(output.requests, ["GET /v1/watch?key=a&previous=true"]);
    let expected = format!("\"previous\":{{{previous},\"value\":\"old\"}}}}\n");
    assert!(output.stdout.ends_with(&expected), "{}", output.stdout);

    let output = run("kv watch --start a --end b --previous --limit 1", stream()).await;
    assert_eq!(
        output.requests,
        ["GET /v1/watch?start=a&end=b&previous=true"]
    );
    assert!(
        output.stdout.contains(" PREVIOUS\n") && output.stdout.ends_with(" old\n"),
        "{}",
        output.stdout
    );
}
