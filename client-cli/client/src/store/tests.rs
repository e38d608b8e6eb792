use futures_util::FutureExt;
use serde_json::{Value, json};

use super::*;
use crate::mock_server::{MockServer, Reply, json, rejection};

fn progress(conflicts: u32) -> Progress {
    Progress { conflicts, key: Some("k".into()), ..Progress::start() }
}

async fn begin(client: Client) -> Box<dyn Attempt> {
    attempt::begin(Arc::new(RemoteStore(client)), progress(0)).await
}

fn missing() -> Reply {
    rejection(404, "key_not_found").with_header("hearth-revision: 7")
}

#[test]
fn combines_a_prefix_with_bounds_only_if_its_successor_is_not_text() {
    for (prefix, start, end, expected) in [
        ("a/", "a/", None, [Some("a/"), None, None]),
        ("a/", "a/b", None, [None, Some("a/b"), Some("a0")]),
        ("a/", "a/", Some("b"), [None, Some("a/"), Some("a0")]),
        ("a/", "a/c", Some("a/b"), [None, Some("a/b"), Some("a/b")]),
        ("ÿ", "ÿb", None, [Some("ÿ"), Some("ÿb"), None]),
        ("", "", None, [Some(""), Some(""), None]),
    ] {
        let (prefix, start, end) = (prefix.into(), start.into(), end.map(Into::into));
        let range = to_range(KeyRange { index: None, prefix, start, end, unicode: None });
        assert_eq!([&range.prefix, &range.start, &range.end].map(Option::as_deref), expected);
    }
}

#[tokio::test]
async fn concurrent_reads_share_a_revision_whose_compaction_is_a_conflict() {
    let server = MockServer::start(vec![missing(), rejection(410, "compacted")]).await;
    let attempt = begin(server.client()).await;
    let (a, b) = tokio::join!(attempt.get("a"), attempt.get("b"));
    assert!(a.unwrap().is_none() && b.unwrap_err().is_conflict());
    assert_eq!(
        server.request_lines(),
        ["GET /v1/kv/a", "GET /v1/kv/b?revision=7&consistency=local"]
    );
}

#[tokio::test]
async fn a_read_checks_the_fence() {
    let lock = r#"{"name":"a b","permits":1,"holders":[{"session":1,"token":5}],"waiting":[]}"#;
    for (fence, expected) in [("a%20b/5", None), ("a%20b/4", Some(Code::LockLost))] {
        let server = MockServer::start(vec![missing(), json(lock)]).await;
        let attempt = begin(server.client().fenced(fence.parse().unwrap())).await;
        assert_eq!(attempt.get("a").await.err().map(|it| it.code()), expected);
        assert_eq!(server.request_lines()[1], "GET /v1/locks/a%20b");
    }
}

#[tokio::test]
async fn a_queue_outlasts_stuck_and_cancelled_transactions() {
    let queues = Arc::new(crate::retry::queues::RetryQueues::default());
    assert!(queues.wait(&progress(0)).await.is_none());
    let _stuck = queues.wait(&progress(1)).await.unwrap();
    assert!(queues.wait(&progress(1)).now_or_never().is_none());
    drop(queues.wait(&progress(0)).await.unwrap());
    while queues.is_busy("k") {
        tokio::task::yield_now().await;
    }
}

fn index_query() -> PageRequest {
    let index = Some("t/:by:a".into());
    PageRequest {
        range: KeyRange { index, prefix: "s".into(), start: "s".into(), end: None, unicode: None },
        after: None,
        offset: 0,
        revision: None,
        limit: 1,
        is_reverse: false,
        projection: Projection::Keys,
        is_local: false,
    }
}

fn page(revision: u64, count: u64) -> Reply {
    json(&json!({"revision": revision, "items": [], "count": count}).to_string())
}

fn conditions(server: &MockServer, request: usize) -> Value {
    serde_json::from_slice::<Value>(&server.requests()[request].body).unwrap()["if"].take()
}

#[tokio::test]
async fn a_query_carries_every_earlier_read_and_advances_the_revision() {
    let changed = rejection(412, "precondition_failed");
    let server =
        MockServer::start(vec![missing(), missing(), page(9, 3), missing(), changed]).await;
    let attempt = begin(server.client()).await;
    attempt.get("a").await.unwrap();
    let mut suspended = attempt.get("b");
    assert!((&mut suspended).now_or_never().is_none());
    let beyond_the_end = PageRequest { offset: 5, ..index_query() };
    tokio::try_join!(attempt.list(beyond_the_end), attempt.get("c")).unwrap();
    assert!(attempt.list(index_query()).await.unwrap_err().is_conflict());

    assert_eq!(
        conditions(&server, 2),
        json!([{"key": "a", "revision": 0}, {"key": "b", "revision": 0}])
    );
    assert_eq!(server.request_lines()[3], "GET /v1/kv/c?revision=9&consistency=local");
    let range = json!({"index": "t/:by:a", "prefix": "s", "start": null, "end": null,
        "revision": 9, "count": 3});
    assert_eq!(conditions(&server, 4)[0]["unchanged"], range);
}

#[test]
fn only_existing_keys_are_validated_after_the_page() {
    for (existing, missing, key_bytes, expected) in [
        (1500, 1000, 4, Some(vec![1000, 1000, 500])),
        (0, 1001, 4, None),
        (30, 0, 16_384, Some(vec![21, 9])),
    ] {
        let mut reads = read_set::ReadSet::default();
        for number in 0..existing + missing {
            reads.record_key(format!("{number:key_bytes$}"), (number < existing).then_some(1));
        }
        let requests = reads.to_requests(7);
        assert!(requests.iter().flatten().skip(1).flatten().all(|it| it.revision == Some(1)));
        assert_eq!(requests.map(|it| it.iter().map(Vec::len).collect()), expected);
    }
}
