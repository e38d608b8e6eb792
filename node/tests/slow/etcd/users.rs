//! Users and roles in both APIs. `.ci/checks/etcd switch` covers certificates and etcd's own tools.

use std::time::Duration;

use hearthdb_etcd_api::proto::{
    AuthenticateRequest, ChangePasswordRequest, EmptyRequest, EmptyResponse,
    GrantPermissionRequest, GrantRoleRequest, LeaseGrantRequest, LeaseRevokeRequest, LockRequest,
    NameRequest, Permission, PermissionType, PutRequest, RevokePermissionRequest, TxnRequestOp,
    UserAddRequest,
};
use hearthdb_etcd_api::{Client, Code, Message, Status, path};
use hearthdb_testkit::Options;
use hearthdb_testkit::cluster::options::{NetworkMode, STABLE_LEADER_FLAGS};
use hearthdb_testkit::etcd_requests::{put_request, range, txn};

use super::server::{assert_fails, single_node, watch};
use crate::fixture::{
    hearth, hearth_on_data_dir, read_log, start_etcd, start_etcd_with, wait_until,
};

pub(super) async fn change(client: &Client, path: &'static str, request: impl Message) {
    client.unary::<_, EmptyResponse>(path, request).await.unwrap();
}

async fn permit(client: &Client, kind: PermissionType, key: &'static str, end: &'static str) {
    let perm = Some(Permission { kind: kind as i32, key: key.into(), range_end: end.into() });
    change(
        client,
        path::ROLE_GRANT_PERMISSION,
        GrantPermissionRequest { name: "app".into(), perm },
    )
    .await;
}

/// Enables `root`, and `app`, which may use [a, b), read `r` and write `w`. Their password is `pw`.
pub(super) async fn enable_users(client: &Client) {
    for name in ["root", "app"].map(str::to_owned) {
        let user =
            UserAddRequest { name: name.clone(), password: "pw".into(), ..Default::default() };
        change(client, path::USER_ADD, user).await;
        change(client, path::ROLE_ADD, NameRequest { name: name.clone() }).await;
        change(client, path::USER_GRANT_ROLE, GrantRoleRequest { user: name.clone(), role: name })
            .await;
    }
    permit(client, PermissionType::ReadWrite, "a", "b").await;
    permit(client, PermissionType::Read, "r", "").await;
    permit(client, PermissionType::Write, "w", "").await;
    change(client, path::AUTH_ENABLE, EmptyRequest {}).await;
}

pub(super) async fn log_in(client: &Client, name: &str, password: &str) -> Result<Client, Status> {
    let request = AuthenticateRequest { name: name.into(), password: password.into() };
    client.clone().with_token(&client.authenticate(request).await?.token)
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: Result<T, Status>) {
    assert_fails(result, Code::PermissionDenied, "etcdserver: permission denied");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_apply_to_both_apis_until_they_are_revoked() {
    let (mut cluster, clients) = start_etcd(3).await;
    let mut anonymous = watch(&clients[2], "a").await;
    enable_users(&clients[0]).await;
    let root = log_in(&clients[0], "root", "pw").await.unwrap();
    let app = log_in(&clients[1], "app", "pw").await.unwrap();
    assert_eq!(app.put(put_request("a", "", 0)).await.unwrap().header.unwrap().revision, 2);
    assert_fails(anonymous.message().await, Code::Unauthenticated, "invalid auth token");
    assert_fails(clients[1].range(range("a", "")).await, Code::InvalidArgument, "name is empty");
    clients[1].member_list(Default::default()).await.unwrap();
    app.put(put_request("w", "", 0)).await.unwrap();
    assert_denied(app.put(PutRequest { prev_kv: true, ..put_request("w", "", 0) }).await);
    assert_denied(app.put(put_request("r", "", 0)).await);
    assert_denied(app.range(range("a", "c")).await);
    assert_denied(app.user_list(EmptyRequest {}).await);
    assert_denied(app.snapshot().await);
    app.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
    app.put(put_request("a1", "", 7)).await.unwrap();
    root.put(put_request("r", "", 7)).await.unwrap();
    assert_denied(app.lease_revoke(LeaseRevokeRequest { id: 7 }).await);

    let http = cluster.node(1).client.patient();
    for (line, status) in [
        ("GET /v1/kv/r", 200),
        ("PUT /v1/kv/a2", 201),
        ("PUT /v1/kv/r", 403),
        ("GET /v1/kv?prefix=r", 403),
        ("GET /v1/kv/w", 403),
        ("DELETE /v1/sessions/7", 403),
        ("GET /v1/backup", 403),
    ] {
        let reply = http.send(line, &[("authorization", "Basic YXBwOnB3")], "").await;
        assert_eq!((reply.status, http.status(line).await), (status, 401), "{line}");
    }
    let reason = "no role of app permits it to write";
    wait_until("the reason", async || read_log(cluster.node(1)).contains(reason)).await;

    // A watch ends only when its own permission does.
    let mut unaffected = watch(&app, "a").await;
    let mut events = watch(&app, "r").await;
    permit(&root, PermissionType::Read, "b", "c").await;
    root.put(put_request("r", "", 0)).await.unwrap();
    events.message().await.unwrap().unwrap();
    let revoke =
        RevokePermissionRequest { role: "app".into(), key: "r".into(), ..Default::default() };
    change(&root, path::ROLE_REVOKE_PERMISSION, revoke).await;
    root.put(put_request("r", "", 0)).await.unwrap();
    let end = events.message().await.unwrap().unwrap();
    assert!(end.events.is_empty() && end.cancel_reason.contains("permission denied"), "{end:?}");
    root.put(put_request("a", "", 0)).await.unwrap();
    assert_eq!(unaffected.message().await.unwrap().unwrap().events.len(), 1);

    cluster.terminate(1).await.unwrap();
    cluster.spawn(1).unwrap();
    wait_until("the old login", async || app.range(range("a", "c")).await.is_ok()).await;
    assert_denied(app.range(range("r", "")).await);
    let request =
        ChangePasswordRequest { name: "app".into(), password: "new".into(), ..Default::default() };
    change(&root, path::USER_CHANGE_PASSWORD, request).await;
    assert_fails(
        app.put(put_request("a", "", 0)).await,
        Code::Unauthenticated,
        "invalid auth token",
    );
    // An outdated password counts once.
    for _ in 0..25 {
        assert_fails(log_in(&clients[2], "app", "pw").await, Code::InvalidArgument, "failed");
    }
    log_in(&clients[2], "app", "new").await.unwrap();
    let request = ChangePasswordRequest { name: "app".into(), ..Default::default() };
    change(&root, path::USER_CHANGE_PASSWORD, request).await;
    for length in 0..20 {
        assert_fails(
            log_in(&clients[0], "app", &"x".repeat(length)).await,
            Code::InvalidArgument,
            "failed",
        );
    }
    assert_fails(log_in(&clients[0], "app", "y").await, Code::ResourceExhausted, "too many");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_node_honours_a_change_that_was_acknowledged() {
    let options = Options { network: NetworkMode::Simulated, ..Options::new(3) };
    let (mut cluster, clients) = start_etcd_with(options.flags(STABLE_LEADER_FLAGS)).await;
    let leader = cluster.leader().await.unwrap();
    let (anonymous, node) = (&clients[(leader + 1) % 3], cluster.node((leader + 1) % 3));
    enable_users(&clients[leader]).await;
    let root = log_in(&clients[leader], "root", "pw").await.unwrap();
    let app = log_in(anonymous, "app", "pw").await.unwrap();
    cluster.network().unwrap().set_delays([(node.name.clone(), Duration::from_millis(50))]);

    permit(&root, PermissionType::Write, "put", "").await;
    app.put(put_request("put", "", 0)).await.unwrap();
    permit(&root, PermissionType::Read, "range", "").await;
    app.range(range("range", "")).await.unwrap();
    permit(&root, PermissionType::Write, "txn", "").await;
    app.txn(txn([TxnRequestOp::Put(put_request("txn", "", 0))])).await.unwrap();
    let (http, basic) = (node.client.patient(), [("authorization", "Basic YXBwOnB3")]);
    assert_eq!(http.send("PUT /v1/kv/a", &basic, "").await.status, 201);
    permit(&root, PermissionType::ReadWrite, "http", "").await;
    assert_eq!(http.send("PUT /v1/kv/http", &basic, "").await.status, 201);
    change(&root, path::AUTH_DISABLE, EmptyRequest {}).await;
    anonymous.range(range("a", "")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_wait_ends_with_its_write_permission() {
    let (_cluster, clients) = start_etcd(1).await;
    enable_users(&clients[0]).await;
    let root = log_in(&clients[0], "root", "pw").await.unwrap();
    let app = log_in(&clients[0], "app", "pw").await.unwrap();
    let request = LockRequest { name: "a".into(), lease: 0 };
    root.lock(request.clone()).await.unwrap();
    let contenders = async || root.range(range("a/", "a0")).await.unwrap().count;
    let (waited, ()) = tokio::join!(app.lock(request), async {
        wait_until("the waiter", async || contenders().await == 2).await;
        permit(&root, PermissionType::Read, "a", "b").await;
    });
    assert_fails(waited, Code::Unknown, "etcdserver: permission denied");
    assert_eq!(contenders().await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabling_the_users_does_not_open_a_configured_listener() {
    let (cluster, clients) =
        start_etcd_with(Options { authentication: true, ..single_node(&[]) }).await;
    enable_users(&clients[0].clone().with_token(cluster.node(0).client.token().unwrap()).unwrap())
        .await;
    let root = log_in(&clients[0], "root", "pw").await.unwrap();
    change(&root, path::AUTH_DISABLE, EmptyRequest {}).await;
    assert_fails(root.range(range("a", "")).await, Code::Unauthenticated, "invalid auth token");
    assert_fails(clients[0].range(range("a", "")).await, Code::InvalidArgument, "name is empty");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_snapshot_has_the_keys_leases_and_users() {
    let (mut cluster, clients) = start_etcd(1).await;
    clients[0].lease_grant(LeaseGrantRequest { id: -7, ttl: 600 }).await.unwrap();
    for (key, bytes, lease) in [("a", 1, 0), ("a1", 700_000, -7), ("a", 0, 0)] {
        clients[0].put(put_request(key, vec![1; bytes], lease)).await.unwrap();
    }
    enable_users(&clients[0]).await;
    let root = log_in(&clients[0], "root", "pw").await.unwrap();
    let before = root.range(range("a", "b")).await.unwrap().kvs;
    let (mut pieces, mut data) = (root.snapshot().await.unwrap(), Vec::new());
    while let Some(piece) = pieces.message().await.unwrap() {
        data.extend(piece.blob);
    }
    cluster.terminate(0).await.unwrap();
    let (file, data_dir) = (cluster.directory().join("db"), &cluster.node(0).data_dir);
    std::fs::remove_dir_all(data_dir).unwrap();
    let restore = format!("backup restore {} --name n1", file.display());
    std::fs::write(&file, &data[..data.len() - 4096]).unwrap();
    hearth_on_data_dir(&cluster, 0, &restore).expect_error(["truncated or corrupt"]);
    assert!(!data_dir.exists());
    std::fs::write(&file, data).unwrap();
    let summary = hearth(&cluster, &format!("-o json backup inspect {}", file.display()));
    assert_eq!(summary.expect_json(0)["keys"], 2);
    hearth_on_data_dir(&cluster, 0, &restore).expect_code(0);

    cluster.spawn(0).unwrap();
    wait_until("the node", async || log_in(&clients[0], "root", "pw").await.is_ok()).await;
    let app = log_in(&clients[0], "app", "pw").await.unwrap();
    assert!(app.range(range("a", "b")).await.unwrap().kvs == before);
    assert_denied(app.range(range("w", "")).await);
    app.lease_revoke(LeaseRevokeRequest { id: -7 }).await.unwrap();
    assert_eq!(app.range(range("a", "b")).await.unwrap().count, 1);
}
