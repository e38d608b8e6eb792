//! Imports beside other clients, and the keys that they take only by name.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use hearthdb_testkit::Cluster;
use serde_json::json;

use crate::fixture::{Printed, assert_contains, hearth, hearth_command, start_single_node};

/// Runs `hearth LINE`, and completes `meanwhile` after it has begun to read `input`, but before its end.
async fn import_during(
    cluster: &Cluster,
    line: &str,
    input: &str,
    meanwhile: impl Future,
) -> Printed {
    let mut command = hearth_command(cluster, &format!("{line} --timeout 60s"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    // The empty lines exceed the buffer of a pipe.
    stdin.write_all((input.to_owned() + &"\n".repeat(200_000)).as_bytes()).unwrap();
    meanwhile.await;
    drop(stdin);
    Printed::new(child.wait_with_output())
}

fn rows(count: u32) -> String {
    (1..=count).map(|id| format!("{{\"id\":{id},\"n\":{id}}}\n")).collect()
}

fn key(table: &str, id: u32) -> String {
    format!("{table}/{id:020}")
}

#[tokio::test]
async fn row_that_is_written_meanwhile_is_replaced_only_on_request() {
    let (cluster, admin) = start_single_node(&[]).await;
    let live = r#"{"n":0}"#;
    // Later pages are sent two at a time, and each depends on the last row of the one before.
    for (table, flag, id, value, code, summary, expected) in [
        ("first", "", 2, live, 1, "3099 rows imported into first/, 1 refused", live),
        ("later", "", 2000, live, 1, "3099 rows imported into later/, 1 refused", live),
        ("same", "", 2500, r#"{"n":2500}"#, 0, "1 already existed", r#"{"n":2500}"#),
        ("beside", "", 9000, live, 0, "3100 rows imported", live),
        ("skip", " --skip-existing", 2, live, 0, "1 already existed", live),
        ("replace", " --overwrite", 2, live, 0, "3100 rows imported", r#"{"n":2}"#),
        ("wider", " --overwrite", 2, r#"{"x":0}"#, 1, "would lose its columns x", r#"{"x":0}"#),
    ] {
        let line = format!("table import {table} --primary-key id{flag}");
        let key = key(table, id);
        let printed =
            import_during(&cluster, &line, &rows(3100), admin.assert_put(&key, value)).await;
        assert_contains(&printed.expect_code(code), [summary]);
        admin.assert_value(&key, expected).await;
    }
    let page = admin.get_json("v1/kv?prefix=later/&count=true&limit=1").await.unwrap();
    assert_eq!(page["count"], 3100);

    let line = r#"{"key":"k","text":"imported"}"#;
    let printed = import_during(&cluster, "kv import", line, admin.assert_put("k", "live")).await;
    assert_contains(&printed.expect_code(1), ["\"k\" was refused"]);
    admin.assert_value("k", "live").await;

    let append = admin.send_ok("PUT age", json!({"name": "ann", "age": 7}));
    let printed = import_during(&cluster, "age import", r#"{"name":"ann","age":36}"#, append).await;
    printed.expect_error(["conflict"]);
    assert_eq!(admin.get_ages("ann").await.unwrap(), [7]);
}

#[tokio::test]
async fn declaration_that_is_made_meanwhile_stays() {
    let (cluster, admin) = start_single_node(&[]).await;
    let entry = r#"{"key":["string"],"columns":["own"],"has_application":true}"#;
    let declare = admin.assert_put("hearth/tables/t/", entry);
    let printed =
        import_during(&cluster, "table import t --primary-key id", &rows(1), declare).await;
    printed.expect_error(["nothing was imported", "declared t differently"]);
    admin.assert_value("hearth/tables/t/", entry).await;
    assert_eq!(admin.get_key(&key("t", 1)).await.unwrap(), None);

    // Two imports load the parts of one new table, and a third adds a column.
    let import = |rows: &str, flags: &str| {
        fs::write(cluster.directory().join("part"), rows).unwrap();
        hearth(&cluster, &format!("table import parts part --primary-key id{flags}")).expect_code(0)
    };
    let other = async { import(r#"{"id":2,"n":2}"#, "") };
    let printed =
        import_during(&cluster, "table import parts --primary-key id", &rows(1), other).await;
    printed.expect_code(0);
    import(r#"{"id":3,"added":3}"#, " --skip-existing");
    let tables = admin.get_json("v1/tables").await.unwrap();
    let parts = &tables["items"][0];
    assert_eq!([&parts["rows"], &parts["columns"]], [&json!(3), &json!(["n", "added"])]);
}

#[tokio::test]
async fn jobs_and_web_sessions_are_imported_only_by_name() {
    let (cluster, admin) = start_single_node(&[]).await;
    let ordinary = ["hearth/queues.txt", "web_sessions.txt"];
    let queue = ["hearth/queues/mail/waiting/1/1"];
    let jobs = [queue[0], "hearth/jobs/shop/clean", "hearth/schedules/bill"];
    let sessions = ["web_sessions/ab", "web_sessions_deleted/cd"];
    let all = [&ordinary[..], &jobs, &sessions].concat();
    for key in &all {
        admin.assert_put(key, "{}").await;
    }
    let revision = hearth(&cluster, "backup save b -o json").expect_json(0)["revision"].take();
    let export = |prefix: &str| format!("kv export --revision {revision} {prefix}");
    let from_backup = |prefix: &str| format!("backup export b --prefix={prefix}");
    for (export, flags, skipped, expected) in [
        (export(""), "", 5, ordinary.to_vec()),
        (export("hearth/"), " --overwrite", 3, ordinary[..1].to_vec()),
        (export(""), " --include jobs", 2, [&ordinary[..], &jobs].concat()),
        (export(""), " --include web-sessions,jobs", 0, all.clone()),
        (export("hearth/queues/mail/"), "", 0, queue.to_vec()),
        (from_backup(""), " --include jobs", 0, ordinary.to_vec()),
        (from_backup("hearth/queues/"), " --skip-existing", 0, queue.to_vec()),
        (from_backup("web_sessions/"), "", 0, sessions[..1].to_vec()),
    ] {
        let deletes = Vec::from_iter(all.iter().map(|key| json!({"op": "delete", "key": key})));
        admin.send_ok("POST v1/txn", json!({"then": deletes})).await;
        fs::write(cluster.directory().join("keys"), hearth(&cluster, &export).stdout).unwrap();
        let counts = hearth(&cluster, &format!("kv import keys -o json{flags}")).expect_json(0);
        assert_eq!(counts["not_included"], skipped, "{export},{flags}");
        for key in &all {
            let exists = admin.get_key(key).await.unwrap().is_some();
            assert_eq!(exists, expected.contains(key), "{export},{flags}: {key}");
        }
    }
}
