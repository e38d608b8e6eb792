//! Users and roles in both APIs. `.ci/checks/etcd switch` covers certificates and etcd's own tools.

use hearth_etcd::proto::{
    AuthenticateRequest, ChangePasswordRequest, EmptyRequest, EmptyResponse,
    GrantPermissionRequest, GrantRoleRequest, LeaseGrantRequest, LeaseRevokeRequest, NameRequest,
    Permission, PermissionType, PutRequest, RevokePermissionRequest, UserAddRequest,
};
use hearth_etcd::{Client, Code, Message, Status, path};
use hearth_testing::Options;

use super::server::{assert_fails, single_node, watch};
use super::{put_request, range, start, start_with};
use crate::fixture::{ApiClient, hearth, hearth_on_data_dir, read_log, wait_until};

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
    let (mut cluster, clients) = start(3).await;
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

    let http = ApiClient::admin(cluster.node(1));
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

    // Only a loss of access ends a stream.
    let mut events = watch(&app, "r").await;
    permit(&root, PermissionType::Read, "b", "c").await;
    root.put(put_request("r", "", 0)).await.unwrap();
    events.message().await.unwrap().unwrap();
    let revoke =
        RevokePermissionRequest { role: "app".into(), key: "r".into(), ..Default::default() };
    change(&root, path::ROLE_REVOKE_PERMISSION, revoke).await;
    root.put(put_request("r", "", 0)).await.unwrap();
    assert_fails(events.message().await, Code::Unauthenticated, "invalid auth token");

    // The users must not depend on a log that a restarted node may be unable to apply.
    let state = cluster.node(1).data_dir.join("state");
    let has_users = |file: std::fs::DirEntry| {
        let data = std::fs::read(file.path()).unwrap_or_default();
        data.windows(15).any(|it| it == b"hearth/accounts")
    };
    wait_until("a checkpoint", async || state.read_dir().unwrap().flatten().any(has_users)).await;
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
    log_in(&clients[2], "app", "new").await.unwrap();
    let request = ChangePasswordRequest { name: "app".into(), ..Default::default() };
    change(&root, path::USER_CHANGE_PASSWORD, request).await;
    for _ in 0..20 {
        assert_fails(log_in(&clients[2], "app", "").await, Code::InvalidArgument, "failed");
    }
    assert_fails(log_in(&clients[2], "app", "").await, Code::ResourceExhausted, "too many");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabling_the_users_does_not_open_a_configured_listener() {
    let (cluster, clients) = start_with(Options { authentication: true, ..single_node(&[]) }).await;
    enable_users(&clients[0].clone().with_token(cluster.node(0).client.token().unwrap()).unwrap())
        .await;
    let root = log_in(&clients[0], "root", "pw").await.unwrap();
    change(&root, path::AUTH_DISABLE, EmptyRequest {}).await;
    assert_fails(root.range(range("a", "")).await, Code::Unauthenticated, "invalid auth token");
    assert_fails(clients[0].range(range("a", "")).await, Code::InvalidArgument, "name is empty");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_snapshot_has_the_keys_leases_and_users() {
    let (mut cluster, clients) = start(1).await;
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
    wait_until("the node", async || root.range(range("a", "")).await.is_ok()).await;
    let app = log_in(&clients[0], "app", "pw").await.unwrap();
    assert!(app.range(range("a", "b")).await.unwrap().kvs == before);
    assert_denied(app.range(range("w", "")).await);
    app.lease_revoke(LeaseRevokeRequest { id: -7 }).await.unwrap();
    assert_eq!(app.range(range("a", "b")).await.unwrap().count, 1);
}
