//! The audit log of a real node.

use serde_json::json;

use crate::fixture::{start_single_node, wait_for_audit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administration_and_denials_are_logged_without_secrets_or_values() {
    let (cluster, admin) = start_single_node(&["--log-format=json", "--log-level=error"]).await;
    let app = admin.create_token(json!({ "name": "app", "role": "write" })).await;
    let secret = app.token().unwrap();
    app.send_ok("PUT /v1/kv/a/1", "confidential").await;
    app.send_ok("DELETE /v1/kv?prefix=a/", "").await;
    assert_eq!(app.status("GET /v1/backup").await, 403);
    assert_eq!(admin.status("GET /v1/backup").await, 200);
    assert_eq!(admin.status(&format!("DELETE /v1/tokens/{secret}")).await, 404);
    admin.send_ok("DELETE /v1/tokens/app", "").await;
    assert_eq!(app.send("PUT /v1/kv/confidential", &[], "confidential").await.status, 401);

    let expected = [
        "admin POST /v1/tokens: token app, role write: success",
        "app DELETE /v1/kv: prefix a/: success",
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
    assert!(!log.contains(&secret[24..]) && !log.contains("confidential"), "{log}");
}
