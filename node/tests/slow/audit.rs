//! The audit log of a real node.

use serde_json::json;

use crate::fixture::{start_single_node, wait_for_audit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administration_and_denials_are_logged_without_secrets_or_values() {
    let (cluster, admin) = start_single_node(&["--log-format=json", "--log-level=error"]).await;
    let app = admin.create_token(json!({ "name": "app", "role": "write" })).await;
    let secret = app.token().unwrap();
    app.send_ok("PUT /v1/kv/a/1", "confidential").await;
    let revision = app.send_ok("DELETE /v1/kv?prefix=a/", "").await["revision"].as_u64().unwrap();
    app.send_ok("POST /v1/txn", r#"{"then":[{"op":"put","key":"b/1","text":""}]}"#).await;
    let delete =
        r#"{"if":[{"key":"b/1","exists":true}],"then":[{"op":"delete_range","prefix":"b/"}]}"#;
    app.send_ok("POST /v1/txn", delete).await;
    app.send_ok("POST /v1/txn", delete).await;
    app.send_ok("PUT /age", r#"{"name":"Ada","age":36}"#).await;
    app.send_ok("DELETE /age/Ada", "").await;
    assert_eq!(app.status("GET /v1/backup").await, 403);
    assert_eq!(admin.status("GET /v1/backup").await, 200);
    assert_eq!(admin.status(&format!("DELETE /v1/tokens/{secret}")).await, 404);
    admin.send_ok("DELETE /v1/tokens/app", "").await;
    assert_eq!(app.send("PUT /v1/kv/confidential", &[], "confidential").await.status, 401);

    let expected = [
        "admin POST /v1/tokens: token app, role write: success",
        "app DELETE /v1/kv: prefix a/: success",
        "app POST /v1/txn: [b/, b0): success",
        "app POST /v1/txn: [b/, b0), not applied: success",
        "app DELETE /age/{*name}: age list Ada: success",
        "app GET /v1/backup: : denied",
        "admin GET /v1/backup: cluster: success",
        "admin DELETE /v1/tokens/{token}: cluster: failure",
        "admin DELETE /v1/tokens/{token}: token app: success",
        "(anonymous) PUT /v1/kv/{*key}: : denied",
    ];
    let log = wait_for_audit(
        cluster.node(0),
        &expected,
        |[address, principal, action, object, result]| {
            address.starts_with("127.").then(|| format!("{principal} {action}: {object}: {result}"))
        },
    )
    .await;
    for (object, later) in [("prefix a/", 0), ("[b/, b0)", 2), ("age list Ada", 4)] {
        let line = log.lines().find(|line| line.contains(object)).unwrap();
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!(line["revision"], revision + later, "{line}");
    }
    assert!(!log.contains(&secret[24..]) && !log.contains("confidential"), "{log}");
}
