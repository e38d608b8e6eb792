//! Tests of `hearth kv list --delimiter`, the listed revision, and `hearth kv watch --initial`.

use hearth_client::mock_server::{Reply, StreamEnd, json, text_reply};
use serde_json::{Value, json};

use crate::commands::tests::run;
use crate::support::failure::Failure;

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

fn delete_event() -> Reply {
    let event = "Hearth-Revision: 7\r\n\r\n\
        event: delete\nid: 8\ndata: {\"key\":\"a\",\"revision\":8}\n\n";
    Reply::Stream(vec![event.to_owned()], StreamEnd::Hang)
}

#[tokio::test]
async fn revision_goes_to_stderr_in_every_mode() {
    for flags in [
        "--all",
        "-o json",
        "--keys-only",
        "--keys-only -o json",
        "--count",
    ] {
        let reply = page(&[], json!({"count": 0}));
        let listed = run(&format!("kv list {flags}"), vec![reply]).await;
        listed.result.unwrap();
        assert!(listed.stderr.starts_with("hearth: revision 7"), "{flags}");
        assert!(!listed.stdout.contains('7'), "{flags}: {}", listed.stdout);
    }
}

#[tokio::test]
async fn prefixes_are_counted_on_every_page() {
    let prefixes = |prefix, count| json!([{"prefix": prefix, "count": count}]);
    let pages = vec![
        page(
            &["b"],
            json!({"prefixes": prefixes("a/", 3), "next": "b", "count": 5}),
        ),
        page(&[], json!({"prefixes": prefixes("c/", 1), "count": 5})),
    ];
    let listed = run("kv list --delimiter / --count --all", pages).await;
    listed.result.unwrap();
    let expected = "\
KEY  REVISION  CREATED  SIZE    EXPIRES IN  CONTENT TYPE
a/                      3 keys
b    3         2        1 B
c/                      1 key
";
    assert_eq!(listed.stdout, expected);
    assert_eq!(listed.stderr, "hearth: revision 7, 5 keys in total\n");
    assert_eq!(
        listed.requests[1],
        "GET /v1/kv?prefix=&delimiter=%2F&after=b&limit=1000&count=true&revision=7"
    );
}

#[tokio::test]
async fn limit_applies_to_keys_and_prefixes_in_listing_order() {
    let reply = page(&["d", "b"], json!({"prefixes": [{"prefix": "c/"}]}));
    let line = "kv list --delimiter / --reverse --limit 2 --keys-only";
    let listed = run(line, vec![reply]).await;
    assert_eq!(listed.stdout, "d\nc/\n");
    assert!(
        listed.stderr.contains("--after \"c/\""),
        "{}",
        listed.stderr
    );
}

#[tokio::test]
async fn binary_prefix_is_exact_or_refused() {
    let prefix = "{\"prefix\":\"\u{fffd}/\",\"prefix_base64\":\"/y8=\"}";
    let reply = || {
        vec![json(&format!(
            r#"{{"revision":7,"items":[],"prefixes":[{prefix}]}}"#
        ))]
    };
    let listed = run("kv list --delimiter / -o json", reply()).await;
    assert_eq!(listed.stdout, format!("{prefix}\n"));
    let listed = run("kv list --delimiter / --keys-only", reply()).await;
    let message = listed.error();
    assert!(message.contains(r#""\xff/" is not UTF-8"#), "{message}");
}

#[tokio::test]
async fn count_without_delimiter_rejects_listing_flags() {
    for flag in ["--after a", "--limit 100", "--all", "--reverse", "--values"] {
        let listed = run(&format!("kv list --count {flag}"), Vec::new()).await;
        assert!(matches!(listed.result, Err(Failure::Usage(_))), "{flag}");
    }
}

#[tokio::test]
async fn initial_watches_from_the_revision_of_the_listing() {
    let replies = vec![
        page(&["a"], json!({"next": "a"})),
        page(&["ab"], json!({})),
        delete_event(),
    ];
    let watched = run("watch a --initial --limit 1", replies).await;
    watched.result.unwrap();
    let expected = "\
REVISION  EVENT    KEY                               VALUE
3         initial  a                                 v
3         initial  ab                                v
7         synced
8         delete   a
";
    assert_eq!(watched.stdout, expected);
    assert_eq!(
        watched.requests,
        [
            "GET /v1/kv?prefix=a&limit=1000&values=true",
            "GET /v1/kv?prefix=a&after=a&limit=1000&values=true&revision=7",
            "GET /v1/watch?prefix=a&after=7"
        ]
    );
}

#[tokio::test]
async fn initial_lists_only_the_exact_key() {
    let initial = r#"{"event":"initial","key":"a","revision":3,"created_revision":2,"version":2,"#
        .to_owned()
        + r#""size":1,"content_type":null,"expires_in_ms":null,"value":"v"}"#;
    let rest = [
        r#"{"event":"synced","id":"7","revision":7}"#,
        r#"{"event":"delete","id":"8","key":"a","revision":8}"#,
    ];
    for (first_key, listing) in [("a", vec![initial.as_str()]), ("ab", Vec::new())] {
        let replies = vec![
            page(&[first_key], json!({"next": first_key})),
            delete_event(),
        ];
        let watched = run("kv watch a --exact --initial --limit 1 -o json", replies).await;
        watched.result.unwrap();
        let lines: Vec<&str> = watched.stdout.lines().collect();
        assert_eq!(lines, [&listing[..], &rest[..]].concat());
        assert_eq!(watched.requests[1], "GET /v1/watch?key=a&after=7");
    }
}

#[tokio::test]
async fn compaction_during_the_listing_fails_without_the_marker() {
    let body = r#"{"code":"compacted","oldest_revision":8,"newest_revision":9}"#;
    let replies = vec![
        page(&["a"], json!({"next": "a"})),
        text_reply(410, "application/problem+json", body),
    ];
    let watched = run("kv watch --initial", replies).await;
    let failure = watched.result.unwrap_err();
    assert_eq!(failure.code(), "compacted");
    assert!(
        failure.to_string().starts_with("revision 7 was compacted"),
        "{failure}"
    );
    assert!(!watched.stdout.contains("synced"), "{}", watched.stdout);
}
