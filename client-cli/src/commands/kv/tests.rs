//! Tests for the requests and output of the `hearth kv` commands.

use hearth_client::mock_server::{MockServer, Reply, StreamEnd, json, rejection, response};

use crate::commands::tests::{hearth, run, stdout_of};
use crate::support::failure::Failure;

fn value_reply(bytes: &[u8]) -> Reply {
    response(200, bytes)
        .with_header("ETag: \"5\"")
        .with_header("Hearth-Version: 2")
        .with_header("Content-Type: text/plain")
}

#[tokio::test]
async fn kv_get_prints_value_or_writes_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("value");
    let file = path.display();
    let fields = r#""key":"k","revision":5,"version":2,"content_type":"text/plain""#;
    let json_line = |rest: &str| format!("{{{fields},{rest}}}\n");
    for (value, flags, expected) in [
        (&b"text"[..], "", "text".to_owned()),
        (b"text", " -o json", json_line(r#""size":4,"value":"text""#)),
        (
            &[0, 255],
            " -o json",
            json_line(r#""size":2,"value_base64":"AP8=""#),
        ),
        (b"x", " --out-file -", "x".to_owned()),
        (
            b"x",
            &format!(" --out-file {file} -o json"),
            json_line(r#""size":1"#),
        ),
        (
            &[0, 255],
            &format!(" --out-file {file}"),
            format!("wrote 2 bytes of revision 5 to {file}\n"),
        ),
    ] {
        assert_eq!(
            stdout_of(value_reply(value), &format!("kv get k{flags}")).await,
            expected
        );
    }
    assert_eq!(std::fs::read(&path).unwrap(), [0, 255]);
}

#[tokio::test]
async fn missing_key_is_an_error() {
    for line in ["kv get k", "kv delete k"] {
        let reply = rejection(404, "key_not_found");
        let run = run(line, vec![reply]).await;
        assert_eq!(run.stdout, "");
        assert_eq!(run.error(), "key \"k\" not found");
    }
}

#[tokio::test]
async fn kv_put_reads_value_from_argument_or_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("value");
    std::fs::write(&path, [0, 255]).unwrap();
    let created = || json(r#"{"key":"k","revision":7,"created":true}"#);
    let text = "text/plain; charset=utf-8";
    for (args, body, content_type) in [
        ("text", &b"text"[..], text),
        ("-5", b"-5", text),
        ("", b"", text),
        ("-- --x", b"--x", text),
        (
            &format!("--file {}", path.display()),
            &[0, 255],
            "application/octet-stream",
        ),
        (
            "{} --content-type application/json",
            b"{}",
            "application/json",
        ),
    ] {
        let run = run(&format!("kv put k {args}"), vec![created()]).await;
        run.result.unwrap();
        assert_eq!(run.stdout, "created, revision 7\n");
        let request = &run.server.requests()[0];
        assert_eq!(request.body, body, "{args}");
        let header = format!("content-type: {content_type}");
        request.assert_header(&header);
    }
    assert_eq!(
        stdout_of(created(), "kv put k v -o json").await,
        "{\"key\":\"k\",\"revision\":7,\"created\":true}\n"
    );
    let updated = json(r#"{"key":"k","revision":8,"created":false}"#);
    assert_eq!(
        stdout_of(updated, "kv put k v").await,
        "updated, revision 8\n"
    );
}

#[tokio::test]
async fn kv_get_sends_consistency_and_prints_ttl() {
    for (args, line) in [
        ("kv get k", "GET /v1/kv/k"),
        ("kv get k --consistency linearizable", "GET /v1/kv/k"),
        (
            "kv get k --consistency local",
            "GET /v1/kv/k?consistency=local",
        ),
        (
            "kv get k --max-staleness 2s",
            "GET /v1/kv/k?max_staleness=2000ms",
        ),
        (
            "age get n --max-staleness 2s",
            "GET /age/n?max_staleness=2000ms",
        ),
    ] {
        let reply = if args.starts_with("age") {
            json("[]")
        } else {
            value_reply(b"x")
        };
        let run = run(args, vec![reply]).await;
        run.result.unwrap();
        assert_eq!(run.requests, [line]);
    }
    let headers = vec![
        "ETag: \"5\"".to_owned(),
        "Hearth-Version: 2".to_owned(),
        "Hearth-Expires-In: 1500ms".to_owned(),
    ];
    let text = stdout_of(Reply::Response(200, headers, vec![]), "kv get k -o json").await;
    let expected = r#"{"key":"k","revision":5,"version":2,"content_type":null,"size":0,"expires_in_ms":1500,"value":""}"#;
    assert_eq!(text, format!("{expected}\n"));
}

#[tokio::test]
async fn every_write_sends_given_or_random_idempotency_key() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("txn.json");
    std::fs::write(&file, r#"{"then":[{"op":"get","key":"a"}]}"#).unwrap();
    let file = file.to_str().unwrap();
    let no_content = || response(204, "").with_header("Hearth-Revision: 7");
    for (args, reply) in [
        (
            &["kv", "put", "k", "v"][..],
            json(r#"{"key":"k","revision":7,"created":true}"#),
        ),
        (&["kv", "delete", "k"], no_content()),
        (
            &["kv", "delete", "--prefix", "k", "--yes"],
            json(r#"{"deleted":1,"revision":7}"#),
        ),
        (
            &["kv", "txn", file],
            json(r#"{"succeeded":true,"revision":7,"results":[]}"#),
        ),
        (
            &["age", "put", "n", "1"],
            json(r#"{"name":"n","age":1,"revision":7}"#),
        ),
        (&["age", "delete", "n"], no_content()),
    ] {
        let server = MockServer::start(vec![reply.clone(), reply.clone(), reply]).await;
        let endpoint = server.endpoint.to_string();
        hearth(&endpoint, args).await.1.unwrap();
        hearth(&endpoint, args).await.1.unwrap();
        hearth(
            &endpoint,
            &[args, &["--idempotency-key", "order-1"]].concat(),
        )
        .await
        .1
        .unwrap();
        let keys = server.header_values("idempotency-key");
        assert_eq!(
            (keys.len(), keys[0].len(), keys[2].as_str()),
            (3, 32, "order-1"),
            "{args:?}"
        );
        assert_ne!(keys[0], keys[1]);
    }
}

#[tokio::test]
async fn sends_preconditions_and_ttl() {
    for (args, line, header) in [
        (
            "kv put k v --ttl 1h30m --if-match 7",
            "PUT /v1/kv/k?ttl=5400000ms",
            "if-match: \"7\"",
        ),
        ("kv put k v --if-match *", "PUT /v1/kv/k", "if-match: *"),
        (
            "kv delete k --if-match \"7\"",
            "DELETE /v1/kv/k",
            "if-match: \"7\"",
        ),
    ] {
        let failed = rejection(412, "precondition_failed");
        let run = run(args, vec![failed]).await;
        assert_eq!(run.stdout, "");
        assert_eq!(run.requests, [line]);
        let request = &run.server.requests()[0];
        request.assert_header(header);
        assert_eq!(
            run.error(),
            "Title: why (status 412, precondition_failed, request r1)"
        );
    }
}

#[tokio::test]
async fn if_absent_reports_existing_key() {
    let replies = vec![rejection(412, "precondition_failed").with_header("ETag: \"6\"")];
    let run = run("kv put lease you --if-absent --ttl 500ms", replies).await;
    assert_eq!(run.error(), "key \"lease\" already exists (revision 6)");
    assert_eq!(run.requests, ["PUT /v1/kv/lease?ttl=500ms"]);
    let request = &run.server.requests()[0];
    request.assert_header("if-none-match: *");
}

#[tokio::test]
async fn kv_delete_prefix_prompts_and_prints_count() {
    for (count, format, expected) in [
        (1, "table", "deleted 1 key, revision 9\n"),
        (0, "table", "deleted 0 keys, revision 9\n"),
        (
            2,
            "json",
            "{\"prefix\":\"a/\",\"deleted\":2,\"revision\":9}\n",
        ),
    ] {
        let reply = json(&format!(r#"{{"deleted":{count},"revision":9}}"#));
        let line = format!("kv delete --prefix a/ --yes -o {format}");
        assert_eq!(stdout_of(reply, &line).await, expected);
    }

    // Tests have no terminal.
    let count = json(r#"{"revision":9,"items":[],"count":1500}"#);
    let run = run("kv delete --prefix a/", vec![count]).await;
    let Err(Failure::Usage(text)) = run.result else {
        panic!("{}", run.stdout)
    };
    let question = "Delete the 1500 keys that begin with \"a/\"?";
    assert_eq!(
        text,
        format!(
            "{question} Cannot ask for confirmation because stdin is not a terminal: pass --yes"
        )
    );
    assert_eq!(run.requests, ["GET /v1/kv?prefix=a%2F&limit=1&count=true"]);
}

fn page_reply(keys: &[&str], next: Option<&str>) -> Reply {
    let items: Vec<serde_json::Value> = keys
        .iter()
        .map(|key| {
            serde_json::json!({"key": key, "revision": 12, "created_revision": 3, "size": 2048,
                "content_type": "text/plain", "expires_in_ms": null})
        })
        .collect();
    json(&serde_json::json!({"revision": 20, "items": items, "next": next}).to_string())
}

#[tokio::test]
async fn kv_list_prints_table() {
    let page = page_reply(&["a", "long/key"], Some("long/key"));
    let output = run("kv list --limit 2", vec![page]).await;
    let expected = "\
KEY       REVISION  CREATED  SIZE     EXPIRES IN  CONTENT TYPE
a         12        3        2.0 KiB              text/plain
long/key  12        3        2.0 KiB              text/plain
";
    assert_eq!(output.stdout, expected);
    assert_eq!(
        output.stderr,
        "hearth: revision 20\n\
         hearth: more keys are available: continue with --after \"long/key\", or use --all\n"
    );
    assert_eq!(output.requests, ["GET /v1/kv?prefix=&limit=2"]);
}

#[tokio::test]
async fn kv_list_paginates_up_to_limit() {
    for (args, replies, keys, has_more) in [
        (
            "--limit 3",
            vec![page_reply(&["a", "b", "c"], None)],
            "abc",
            false,
        ),
        (
            "--limit 3",
            vec![
                page_reply(&["a", "b"], Some("b")),
                page_reply(&["c", "d"], None),
            ],
            "abc",
            true,
        ),
        (
            "--limit 3",
            vec![page_reply(&["a", "b"], Some("b")), page_reply(&["c"], None)],
            "abc",
            false,
        ),
        (
            "--all",
            vec![
                page_reply(&["a", "b"], Some("b")),
                page_reply(&["c", "d"], None),
            ],
            "abcd",
            false,
        ),
        ("--all", vec![page_reply(&[], None)], "", false),
    ] {
        let output = run(&format!("kv list -o json {args}"), replies).await;
        output.result.unwrap();
        let key = |line| {
            serde_json::from_str::<serde_json::Value>(line).unwrap()["key"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        assert_eq!(
            output.stdout.lines().map(key).collect::<String>(),
            keys,
            "{args:?}"
        );
        assert_eq!(
            output.stderr,
            if has_more {
                "hearth: revision 20\n\
                 hearth: more keys are available: continue with --after \"c\", or use --all\n"
            } else {
                "hearth: revision 20\n"
            }
        );
    }
}

#[tokio::test]
async fn kv_list_keys_only() {
    let keys = || page_reply(&["a", "long/key"], None);
    assert_eq!(
        stdout_of(keys(), "kv list --keys-only").await,
        "a\nlong/key\n"
    );
    let text = stdout_of(keys(), "kv list --keys-only -o json").await;
    assert_eq!(text, "\"a\"\n\"long/key\"\n");
}

#[tokio::test]
async fn kv_list_with_values() {
    let items = r#"{"revision":20,"items":[
        {"key":"t","revision":12,"created_revision":3,"version":2,"size":4,"content_type":null,"expires_in_ms":29512,"value":"dGV4dA=="},
        {"key":"b","revision":12,"created_revision":3,"version":2,"size":2,"content_type":null,"expires_in_ms":null,"value":"AP8="}],"next":null}"#;
    let text = stdout_of(json(items), "kv list x --values --reverse --after z").await;
    let expected = "\
KEY  REVISION  CREATED  SIZE  EXPIRES IN  CONTENT TYPE  VALUE
t    12        3        4 B   29.5 s                    text
b    12        3        2 B                             (2 B, binary)
";
    assert_eq!(text, expected);
    let text = stdout_of(json(items), "kv list --values -o json").await;
    let expected = r#"{"key":"t","revision":12,"created_revision":3,"version":2,"size":4,"content_type":null,"expires_in_ms":29512,"value":"text"}
{"key":"b","revision":12,"created_revision":3,"version":2,"size":2,"content_type":null,"expires_in_ms":null,"value_base64":"AP8="}
"#;
    assert_eq!(text, expected);
}

#[tokio::test]
async fn kv_txn_prints_results() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("txn.json");
    std::fs::write(&file, r#"{"then":[{"op":"add","key":"n"}]}"#).unwrap();
    let line = format!("kv txn {}", file.display());
    let response = r#"{"succeeded":true,"revision":4,"results":[{"op":"put","key":"lock","created":true},{"op":"put","key":"p","created":false},{"op":"delete","key":"d","deleted":true},{"op":"delete","key":"e","deleted":false},{"op":"add","key":"n","result":-5},{"op":"get","key":"g","found":true,"revision":3,"created_revision":3,"version":2,"content_type":"text/plain","expires_in_ms":null,"value":"aGVsbG8="},{"op":"get","key":"h","found":false}]}"#;
    let expected = "\
conditions met: applied `then`, revision 4
OP      KEY   RESULT
put     lock  created
put     p     updated
delete  d     deleted
delete  e     no such key
add     n     -5
get     g     revision 3: hello
get     h     no such key
";
    assert_eq!(stdout_of(json(response), &line).await, expected);
    assert_eq!(
        stdout_of(json(response), &format!("{line} -o json")).await,
        format!("{response}\n")
    );
    let none = r#"{"succeeded":false,"revision":4,"results":[]}"#;
    assert_eq!(
        stdout_of(json(none), &line).await,
        "conditions not met: applied `else`, revision 4\n"
    );

    std::fs::write(&file, r#"{"then":[{"op":"add","key":"n"},{"op":"cas"}]}"#).unwrap();
    let invalid = run(&line, vec![]).await;
    let expected = "then[1]: unknown variant `cas`, expected one of `put`, `delete`, `get`, `add`";
    assert_eq!(invalid.error(), expected);
    assert!(invalid.requests.is_empty());
    let missing = run("kv txn /no/such/file", vec![]).await;
    assert_eq!(
        missing.error(),
        "cannot open /no/such/file: No such file or directory (os error 2)"
    );
}

const EVENTS: &str = "Hearth-Revision: 5\r\n\
    \r\n\
    event: put\n\
    id: 6\n\
    data: \
    {\"key\":\"a\",\"revision\":6,\"created_revision\":6,\"version\":1,\"created\":true,\"content_type\":\"text/plain\",\"size\":4,\"expires_in_ms\":1500,\"value\":\"dGV4dA==\"}\n\n\
    event: delete\n\
    id: 7\n\
    data: {\"key\":\"a\",\"revision\":7}\n\n";

#[tokio::test]
async fn kv_watch_streams_table_and_reports_reconnects() {
    let second = "Hearth-Revision: 7\r\n\
        \r\n\
        event: expire\n\
        id: 8\n\
        data: {\"key\":\"a longer key\",\"revision\":8}\n\n";
    for line in ["kv watch --limit 3", "watch --limit 3"] {
        let replies = vec![
            Reply::Stream(vec![EVENTS.to_owned()], StreamEnd::Close),
            Reply::Stream(vec![second.to_owned()], StreamEnd::Hang),
        ];
        let output = run(line, replies).await;
        output.result.unwrap();
        let expected = "\
REVISION  EVENT   KEY                               VALUE
6         put     a                                 text
7         delete  a
8         expire  a longer key
";
        assert_eq!(output.stdout, expected);
        let endpoint = &output.server.endpoint;
        let expected = format!(
            "hearth: lost connection to {endpoint}: the stream ended; resuming after 7\n\
             hearth: reconnected to {endpoint}\n"
        );
        assert_eq!(output.stderr, expected);
    }
}

#[tokio::test]
async fn kv_watch_prints_one_json_line_per_event() {
    let stream = Reply::Stream(vec![EVENTS.to_owned()], StreamEnd::Hang);
    let line = "kv watch a/ --after 5 --no-values --limit 2 -o json";
    let output = run(line, vec![stream]).await;
    output.result.unwrap();
    let expected = r#"{"event":"put","id":"6","key":"a","revision":6,"created":true,"created_revision":6,"version":1,"content_type":"text/plain","size":4,"expires_in_ms":1500,"value":"text"}
{"event":"delete","id":"7","key":"a","revision":7}
"#;
    assert_eq!(output.stdout, expected);
    assert_eq!(
        output.requests,
        ["GET /v1/watch?prefix=a%2F&after=5&values=false"]
    );
}
