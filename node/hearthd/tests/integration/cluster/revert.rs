//! `hearth kv revert` against a real node.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use hearthdb_testkit::Cluster;
use hearthdb_testkit::http::Client;
use serde_json::{Value, json};

use crate::fixture::{assert_contains, hearth, start_single_node, wait_until};

/// Applies `KEY=VALUE` as a put and `KEY` as a delete, all in one revision, which it returns.
async fn write(admin: &Client, changes: &str) -> u64 {
    let operations = changes.split(' ').map(|change| match change.split_once('=') {
        Some((key, text)) => json!({"op": "put", "key": key, "text": text}),
        None => json!({"op": "delete", "key": change}),
    });
    let reply = admin.send_ok("POST v1/txn", json!({"then": Vec::from_iter(operations)})).await;
    reply["revision"].as_u64().unwrap()
}

/// Returns all keys in the notation of [`write`].
async fn contents(admin: &Client) -> String {
    let page = admin.get_json("v1/kv?prefix=&text=true").await.unwrap();
    let pair = |item: &Value| ["key", "text"].map(|name| item[name].as_str().unwrap()).join("=");
    Vec::from_iter(page["items"].as_array().unwrap().iter().map(pair)).join(" ")
}

/// Runs a revert, and returns its counts.
#[track_caller]
fn revert(cluster: &Cluster, arguments: &str, code: i32) -> Value {
    let line = format!("kv revert {arguments} --yes -o json --timeout 60s");
    hearth(cluster, &line).expect_json(code)["counts"].take()
}

#[tokio::test]
async fn keeps_later_writes_and_is_undone_without_history() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a1=good a2=good a3=good a4=good a5=good a6=good b1=good c=good").await;
    let until = write(&admin, "a1 a2=bad a3=bad a4=bad a5 a6=good a7=bad b1=bad c=bad").await;
    for later in ["a3=later a4 a5=later a8=later", "a5", "d=later"] {
        write(&admin, later).await;
    }
    let arguments = format!("b a a1 --to {to} --until {until} --save saved");
    let before = contents(&admin).await;
    let unconfirmed = hearth(&cluster, &format!("kv revert {arguments}")).expect_code(2);
    assert_contains(&unconfirmed, ["1 key to restore\n  a1\n", "not atomic", "Revert 4 keys?"]);
    let counts = json!({"restore": 1, "change": 2, "remove": 1, "kept": 3, "newer": 1});
    assert_eq!(revert(&cluster, &format!("{arguments} --dry-run"), 0), counts);
    let file = cluster.directory().join("saved");
    assert_eq!((contents(&admin).await, file.exists()), (before, false));

    revert(&cluster, &arguments, 0);
    let expected = "a1=good a2=good a3=later a6=good a8=later b1=good c=bad d=later";
    assert_eq!(contents(&admin).await, expected);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    hearth(&cluster, "kv revert c --to 1 --yes --save saved").expect_error(["it exists"]);

    write(&admin, "b1=later").await;
    admin.compact().await.unwrap();
    hearth(&cluster, &format!("kv revert a --to {to} --yes")).expect_code(5);
    revert(&cluster, "--undo saved", 0);
    let expected = "a2=bad a3=later a6=good a7=bad a8=later b1=later c=bad d=later";
    assert_eq!(contents(&admin).await, expected);
}

#[tokio::test]
async fn repeated_command_resumes_from_its_file() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a1=good a2=good a3=good a4=good").await;
    write(&admin, "a1 a2=bad a3=bad a5=bad").await;
    // The fence stops the run after it has recorded its writes as sent.
    let stopped = hearth(&cluster, &format!("kv revert a --to {to} --yes --fence gone/1"));
    let (_, rest) = stopped.stderr.split_once("--resume ").unwrap();
    let file = cluster.directory().join(rest.lines().next().unwrap());
    fs::write(&file, fs::read_to_string(&file).unwrap() + r#"{"state":[{"do"#).unwrap();
    // The first change stands for a write whose response was lost.
    write(&admin, "a2=good a3=later a4=later").await;
    write(&admin, "a5=later a6=later").await;
    admin.compact().await.unwrap();

    let counts = revert(&cluster, &format!("a --to {to}"), 0);
    assert_eq!(counts, json!({"restored": 1, "changed": 1, "kept": 2}));
    write(&admin, "a1").await;
    revert(&cluster, &format!("--resume {}", file.display()), 0);
    assert_eq!(contents(&admin).await, "a2=good a3=later a4=later a5=later a6=later");
}

#[tokio::test]
async fn abandoned_or_undone_revert_is_not_resumed() {
    let (cluster, admin) = start_single_node(&[]).await;
    let to = write(&admin, "a1=good a2=good").await;
    write(&admin, "a1=bad").await;
    let command = format!("kv revert a --to {to} --yes");
    let stopped = hearth(&cluster, &format!("{command} --fence gone/1"));
    let (_, rest) = stopped.stderr.split_once("--resume ").unwrap();
    let name = rest.lines().next().unwrap();
    let file = fs::File::open(cluster.directory().join(name)).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    write(&admin, "a2=bad").await;
    hearth(&cluster, &command).expect_error(["left unfinished", name]);

    // The undo has nothing to write, but must still cancel the plan.
    revert(&cluster, &format!("--undo {name}"), 0);
    hearth(&cluster, &command).expect_code(0);
    assert_eq!(contents(&admin).await, "a1=good a2=good");
}

#[tokio::test]
async fn reverts_swapped_and_shifted_unique_values_and_reports_taken_ones() {
    let (cluster, admin) = start_single_node(&[]).await;
    admin.request_ok("PUT v1/indexes/t/:unique:n", "").await.unwrap();
    wait_until("the index is ready", async || {
        admin.get_json("v1/indexes").await.unwrap()["items"][0]["state"] == "ready"
    })
    .await;
    let rows = |values: &[u8]| {
        let rows = values.iter().enumerate().map(|(i, n)| format!(r#"t/{i}={{"n":{n}}}"#));
        Vec::from_iter(rows).join(" ")
    };
    let to = write(&admin, &rows(&[1, 2, 11, 12, 13, 20])).await;
    let until = write(&admin, &rows(&[2, 1, 10, 11, 12, 21, 13])).await;
    write(&admin, r#"t/later={"n":20}"#).await;

    let counts = revert(&cluster, &format!("t/ --to {to} --until {until} --save saved"), 1);
    assert_eq!(counts, json!({"changed": 5, "removed": 1, "duplicate": 1, "newer": 1}));
    write(&admin, "t/later").await;
    revert(&cluster, "--resume saved", 0);
    assert_eq!(contents(&admin).await, rows(&[1, 2, 11, 12, 13, 20]));
}

#[tokio::test]
async fn preserves_metadata_and_skips_sessions_queues_and_expired_keys() {
    let (cluster, admin) = start_single_node(&[]).await;
    let session = admin.open_session().await;
    for chunk in 0..2 {
        write(&admin, &Vec::from_iter((0..600).map(|i| format!("k/{chunk}/{i}=v"))).join(" "))
            .await;
    }
    let puts = json!({"then": [
        {"op": "put", "key": "k/typed", "value": "AP8=", "content_type": "a/b", "ttl": "1h"},
        {"op": "put", "key": "k/expired", "text": "", "ttl": "1ms"},
        {"op": "put", "key": "k/session", "text": "", "session": session},
    ]});
    let to = admin.send_ok("POST v1/txn", puts).await["revision"].take();
    hearth(&cluster, "kv delete --prefix k/ --yes").expect_code(0);
    write(&admin, "hearth/queues/q/job=1 hearth/schedules/s=1").await;

    // The leading space makes an empty prefix.
    let counts = revert(&cluster, &format!(" --to {to}"), 0);
    assert_eq!(counts, json!({"restored": 1201, "expired": 1, "session": 1, "queue": 2}));
    let typed = hearth(&cluster, "kv get k/typed -o json").expect_json(0);
    assert_eq!([&typed["value_base64"], &typed["content_type"]], ["AP8=", "a/b"]);
    assert!(typed["expires_in_ms"].as_u64().unwrap() < 3_600_000);
}
