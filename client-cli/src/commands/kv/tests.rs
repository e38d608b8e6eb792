//! Compares the requests and output of the `hearth kv` commands with `transcripts/`, and checks the
//! idempotency keys, which are random.

use std::fs;

use hearth_client::mock_server::{
    Reply, StreamEnd, cluster_reply, json, rejection, response, text_reply,
};
use serde_json::{Value, json};

use crate::commands::tests::{Transcript, run};

fn created() -> Reply {
    json(r#"{"key":"k","revision":7,"created":true}"#)
}

fn deleted() -> Reply {
    response(204, "").with_header("Hearth-Revision: 9")
}

fn deleted_prefix(keys: u64) -> Reply {
    json(&format!(r#"{{"deleted":{keys},"revision":9}}"#))
}

/// Returns a page at revision 7 with `keys` and the other `fields`.
fn page(keys: &[&str], mut fields: Value) -> Reply {
    let item = |key: &&str| {
        json!({"key": key, "revision": 3, "created_revision": 2, "version": 2, "size": 1,
            "value": "dg=="})
    };
    fields["revision"] = 7.into();
    fields["items"] = keys.iter().map(item).collect();
    json(&fields.to_string())
}

/// Returns a page that another one follows.
fn first_page(keys: &[&str]) -> Reply {
    page(keys, json!({"next": keys.last()}))
}

fn last_page(keys: &[&str]) -> Reply {
    page(keys, json!({}))
}

/// Returns a watch stream with the given event types and data. An event's ID is its revision.
fn stream(events: &[(&str, Value)], end: StreamEnd) -> Reply {
    let mut text = "Hearth-Revision: 5\r\n\r\n".to_owned();
    for (event, data) in events {
        text += &format!("event: {event}\nid: {}\ndata: {data}\n\n", data["revision"]);
    }
    Reply::Stream(vec![text], end)
}

#[tokio::test]
async fn get_matches_transcript() {
    let value = |bytes: &[u8], header| {
        response(200, bytes)
            .with_header("ETag: \"5\"")
            .with_header("Hearth-Version: 2")
            .with_header(header)
    };
    let text = || value(b"text", "Content-Type: text/plain");
    let binary = || value(&[0, 255], "Content-Type: text/plain");
    let unavailable = |status, code| {
        let body = json!({"code": code, "oldest_revision": 4, "newest_revision": 9});
        text_reply(status, "application/problem+json", &body.to_string())
    };
    let (mut transcript, dir) = Transcript::with_directory();
    for (line, reply) in [
        ("kv get k", text()),
        ("kv get k -o json", text()),
        ("kv get k -o json", binary()),
        ("kv get k -o json", value(b"", "Hearth-Expires-In: 1500ms")),
        ("kv get k --out-file -", text()),
        ("kv get k --out-file DIR/value -o json", text()),
        ("kv get k --out-file DIR/value", binary()),
        ("kv get k --consistency linearizable", text()),
        ("kv get k --consistency local", text()),
        ("kv get k --max-staleness 2s", text()),
        ("kv get k --revision 7", text()),
        // No hint repeats the detail.
        ("kv get k --revision 2", unavailable(410, "compacted")),
        ("kv get k --revision 12", unavailable(400, "future_revision")),
        ("kv get k", rejection(404, "key_not_found")),
    ] {
        transcript.add(line, vec![reply]).await;
    }
    transcript.assert_matches_golden("kv/transcripts/get.txt");
    assert_eq!(fs::read(dir.path().join("value")).unwrap(), [0, 255]);
}

#[tokio::test]
async fn writes_match_transcript() {
    let (mut transcript, dir) = Transcript::with_directory();
    fs::write(dir.path().join("txn"), r#"{"then":[{"op":"add","key":"n"}]}"#).unwrap();
    fs::write(dir.path().join("invalid"), r#"{"then":[{"op":"cas"}]}"#).unwrap();
    let applied = r#"{"succeeded":true,"revision":4,"results":[
        {"op":"put","key":"lock","created":true},{"op":"put","key":"p","created":false},
        {"op":"delete","key":"d","deleted":true},{"op":"delete","key":"e","deleted":false},
        {"op":"add","key":"n","result":-5},
        {"op":"get","key":"g","found":true,"revision":3,"created_revision":3,"version":2,
         "content_type":"text/plain","expires_in_ms":null,"value":"aGVsbG8="},
        {"op":"get","key":"h","found":false}]}"#;
    for (line, reply) in [
        ("kv put k v", created()),
        ("kv put k v -o json", created()),
        ("kv put k v", json(r#"{"key":"k","revision":8,"created":false}"#)),
        ("kv delete k", deleted()),
        ("kv delete k -o json", deleted()),
        ("kv delete k", rejection(404, "key_not_found")),
        ("kv compact 7 --override-hold", json(r#"{"oldest_revision":7}"#)),
        ("kv txn DIR/txn", json(applied)),
        ("kv txn DIR/txn -o json", json(applied)),
        ("kv txn DIR/txn", json(r#"{"succeeded":false,"revision":4,"results":[]}"#)),
        ("kv txn DIR/invalid", Reply::Close),
        ("kv txn /no/such/file", Reply::Close),
    ] {
        transcript.add(line, vec![reply]).await;
    }
    let cluster = |hold_ms: Option<u64>| {
        let history = json!({"oldest_revision": 2, "retention_ms": 1, "hold_ms": hold_ms});
        cluster_reply(json!({"members": [{}], "history": history}))
    };
    for (line, replies) in [
        ("kv compact 7 --yes", vec![cluster(None), json(r#"{"oldest_revision":8}"#)]),
        ("kv compact 7", vec![cluster(None), rejection(409, "history_held")]),
        ("kv compact 7 --yes", vec![cluster(Some(1))]),
    ] {
        transcript.add(line, replies).await;
    }
    transcript.assert_matches_golden("kv/transcripts/writes.txt");
}

#[tokio::test]
async fn history_and_prefix_deletes_match_transcript() {
    let range = |is_undoable: bool| {
        let body = json!({"revision": 8, "oldest_revision": 1, "retention_ms": 1, "keys": 2,
            "is_delete_undoable": is_undoable});
        json(&body.to_string())
    };
    let changes = r#"{"revision":9,"oldest_revision":2,"next":5,"items":[
        {"revision":7,"event":"delete"},{"revision":5,"event":"put","version":2,"bytes":3}]}"#;
    let earlier = r#"{"revision":9,"oldest_revision":2,"items":[{"revision":3,"event":"put"}]}"#;
    let cases = [
        ("kv delete --prefix=-a\tb/ --yes", vec![range(true), deleted_prefix(1)]),
        ("kv delete --prefix a/ --yes", vec![range(true), deleted_prefix(1)]),
        ("kv delete --prefix a/ --yes", vec![range(true), deleted_prefix(0)]),
        ("kv delete --prefix a/ --yes", vec![range(false)]),
        ("kv delete --prefix a/ --yes", vec![rejection(404, "not_found"), deleted_prefix(2)]),
        ("kv delete --prefix a/ --yes --no-undo -o json", vec![deleted_prefix(2)]),
        // Tests have no terminal.
        ("kv delete --prefix a/", vec![range(true), page(&[], json!({"count": 1500}))]),
        ("kv history k --limit 2 --before 8", vec![json(changes)]),
        ("kv history k", vec![json(r#"{"revision":9,"oldest_revision":2,"items":[]}"#)]),
        ("kv history k -o json", vec![json(changes), json(earlier)]),
        ("kv list a --at 2020-01-31T14:02:00+01:00", vec![last_page(&[]), last_page(&["a"])]),
        (
            "kv export a --at 2020-01-31T14:02:00Z",
            vec![last_page(&[]), last_page(&["a"]), last_page(&[])],
        ),
        (
            "kv get a --at 2020-01-31T14:02:00Z",
            vec![last_page(&[]), rejection(404, "key_not_found")],
        ),
        ("kv get a --at 2020-01-31T14:02:00Z", vec![rejection(410, "compacted")]),
    ];
    Transcript::check("kv/transcripts/history.txt", cases).await;
}

#[tokio::test]
async fn list_matches_transcript() {
    let values = r#"{"revision":7,"items":[
        {"key":"t","revision":12,"created_revision":3,"version":2,"size":2048,
         "content_type":"text/plain","expires_in_ms":29512,"value":"dGV4dA=="},
        {"key":"b","revision":12,"created_revision":3,"version":2,"size":2,"value":"AP8="}]}"#;
    let two_pages = |last| vec![first_page(&["a", "b"]), last_page(last)];
    let cases = [
        ("kv list --limit 2", vec![first_page(&["a", "b"])]),
        ("kv list --limit 3 --keys-only", vec![last_page(&["a", "b", "c"])]),
        ("kv list --limit 3 --keys-only", two_pages(&["c", "d"])),
        ("kv list --limit 3 --keys-only", two_pages(&["c"])),
        ("kv list --keys-only", two_pages(&["c", "d"])),
        ("kv list --all --keys-only -o json", two_pages(&["c", "d"])),
        ("kv list --all --consistency local", vec![last_page(&[])]),
        ("kv list --start a --end b --revision 7 -o json", vec![last_page(&[])]),
        ("kv list a/ --values --reverse --after a/z --max-staleness 1500ms", vec![json(values)]),
        ("kv list --values -o json", vec![json(values)]),
        ("kv export", vec![page(&[], json!({"next": "a"})), last_page(&[])]),
    ];
    Transcript::check("kv/transcripts/list.txt", cases).await;
}

#[tokio::test]
async fn count_and_delimiter_match_transcript() {
    let count = || vec![page(&[], json!({"count": 12}))];
    let prefixes = |prefix, count| json!([{"prefix": prefix, "count": count}]);
    let counted_pages = vec![
        page(&["b"], json!({"prefixes": prefixes("a/", 3), "next": "b", "count": 5})),
        page(&[], json!({"prefixes": prefixes("c/", 1), "count": 5})),
    ];
    let binary = page(&[], json!({"prefixes": [{"prefix": "\u{fffd}/", "prefix_base64": "/y8="}]}));
    let cases = [
        ("kv list a --count", count()),
        ("kv list --end b --count -o json", count()),
        ("kv list --count --after a", vec![]),
        ("kv list --count --limit 100", vec![]),
        ("kv list --count --all", vec![]),
        ("kv list --count --reverse", vec![]),
        ("kv list --count --values", vec![]),
        ("kv list --delimiter / --count --all", counted_pages),
        // The limit applies to keys and prefixes in listing order.
        (
            "kv list --delimiter / --reverse --limit 2 --keys-only",
            vec![page(&["d", "b"], json!({"prefixes": [{"prefix": "c/"}]}))],
        ),
        ("kv list --delimiter / -o json", vec![binary.clone()]),
        ("kv list --delimiter / --keys-only", vec![binary]),
    ];
    Transcript::check("kv/transcripts/count_and_delimiter.txt", cases).await;
}

#[tokio::test]
async fn watch_matches_transcript() {
    let put = json!({"key": "a", "revision": 6, "created_revision": 6, "version": 1,
        "created": true, "content_type": "text/plain", "size": 4, "expires_in_ms": 1500,
        "value": "dGV4dA=="});
    let events = [("put", put), ("delete", json!({"key": "a", "revision": 7}))];
    let single = |event, data| stream(&[(event, data)], StreamEnd::Hang);
    let expiry = single("expire", json!({"key": "a longer key", "revision": 8}));
    let previous = json!({"revision": 3, "created_revision": 2, "version": 2,
        "content_type": null, "size": 3, "value": "b2xk"});
    let previous = single("delete", json!({"key": "a", "revision": 6, "previous": previous}));
    let later = || single("delete", json!({"key": "a", "revision": 8}));
    let exact = "watch a --exact --initial --limit 1 -o json";
    let cases = [
        ("kv watch --limit 3", vec![stream(&events, StreamEnd::Close), expiry]),
        (
            "watch a/ --after 5 --no-values --limit 2 -o json",
            vec![stream(&events, StreamEnd::Hang)],
        ),
        ("watch a --exact --previous --limit 1 -o json", vec![previous.clone()]),
        ("watch --start a --end b --previous --limit 1", vec![previous]),
        ("watch a --initial --limit 1", vec![first_page(&["a"]), last_page(&["ab"]), later()]),
        (exact, vec![first_page(&["a"]), later()]),
        (exact, vec![first_page(&["ab"]), later()]),
        ("watch --initial", vec![first_page(&["a"]), rejection(410, "compacted")]),
    ];
    Transcript::check("kv/transcripts/watch.txt", cases).await;
}

#[tokio::test]
async fn every_write_sends_given_or_random_idempotency_key() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, r#"{"then":[{"op":"get","key":"a"}]}"#).unwrap();
    for (line, reply) in [
        ("kv put k v", created()),
        ("kv delete k", deleted()),
        ("kv delete --prefix k --yes --no-undo", deleted_prefix(1)),
        (
            &format!("kv txn {}", file.path().display()),
            json(r#"{"succeeded":true,"revision":7,"results":[]}"#),
        ),
        ("age put n 1", json(r#"{"name":"n","age":1,"revision":7}"#)),
        ("age delete n", deleted()),
    ] {
        let mut keys = Vec::new();
        for flag in ["", "", " --idempotency-key order-1"] {
            let run = run(&format!("{line}{flag}"), vec![reply.clone()]).await;
            run.result.unwrap();
            keys.extend(run.server.header_values("idempotency-key"));
        }
        assert_eq!((keys[0].len(), &*keys[2]), (32, "order-1"), "{line}");
        assert_ne!(keys[0], keys[1]);
    }
}
