//! The listener of the etcd API: cluster calls, protection, limits and shutdown.

use std::fmt::Debug;
use std::io::Write;

use anyhow::ensure;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hearthdb_etcd_api::proto::{
    AlarmAction, AlarmRequest, AuthenticateRequest, CompactionRequest, HealthCheckRequest,
    MemberListRequest, MoveLeaderRequest, PutRequest, ServingStatus, StatusRequest, StatusResponse,
    WatchCommand, WatchCreateRequest, WatchRequest, WatchResponse,
};
use hearthdb_etcd_api::{Client, Code, Status, Streaming, path};
use hearthdb_testkit::cluster::Cluster;
use hearthdb_testkit::cluster::options::{Options, STABLE_LEADER_FLAGS};
use hearthdb_testkit::credentials;
use hearthdb_testkit::etcd_requests::{put_request, range};
use hearthdb_testkit::http::raw;
use http::Request;

use crate::fixture::{
    assert_contains, leader_and_followers, start_etcd, start_etcd_with, wait_for, wait_for_audit,
};

fn put(key: &'static str, value_bytes: usize) -> PutRequest {
    put_request(key, vec![b'x'; value_bytes], 0)
}

/// Opens a stream that watches `key`, and whose request body stays open.
pub(super) async fn watch(client: &Client, key: &'static str) -> Streaming<WatchResponse> {
    let request = Some(WatchCommand::Create(WatchCreateRequest {
        key: key.into(),
        ..WatchCreateRequest::default()
    }));
    let requests = stream::iter([WatchRequest { request }]).chain(stream::pending());
    let mut responses = client.watch(requests).await.unwrap();
    let created = responses.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled, "{created:?}");
    responses
}

#[track_caller]
pub(super) fn assert_fails<T: Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.unwrap_err();
    assert!(status.code() == code && status.message().contains(text), "{status:?}");
}

pub(super) fn single_node(flags: &[&str]) -> Options {
    Options::new(1).flags(STABLE_LEADER_FLAGS).flags(flags)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_members_moves_the_leader_and_ends_streams() {
    let (mut cluster, clients) = start_etcd(3).await;
    let urls: Vec<Vec<String>> =
        cluster.nodes().iter().map(|node| vec![format!("http://{}", node.etcd)]).collect();
    let list_members = async || {
        let list = clients[0].member_list(MemberListRequest::default()).await.unwrap();
        let found = list.members.iter().map(|member| &member.client_urls);
        ensure!(found.eq(&urls), "{list:?}");
        Ok(list)
    };
    let list = wait_for("all client URLs", list_members).await;
    let header = list.header.unwrap();
    assert!(header.cluster_id != 0 && header.raft_term != 0, "{header:?}");
    assert_eq!(header.member_id, list.members[0].id);
    let overview = cluster.node(0).client.get_json("/v1/cluster").await.unwrap();
    assert_eq!(overview["etcd_url"], urls[0][0]);

    let [leader, target, other] = leader_and_followers(&mut cluster).await;
    let target_id = list.members[target].id;
    // The second call finds that the target already leads.
    for node in [leader, target] {
        wait_for("a transfer", async || {
            clients[node].move_leader(MoveLeaderRequest { target_id }).await
        })
        .await;
    }
    let on_follower = clients[other].move_leader(MoveLeaderRequest { target_id }).await;
    assert_fails(on_follower, Code::FailedPrecondition, "etcdserver: not leader");
    let status = clients[target].status(StatusRequest::default()).await.unwrap();
    assert_eq!((status.leader, status.errors), (target_id, Vec::new()));
    let unknown = clients[target].move_leader(MoveLeaderRequest { target_id: 99 }).await;
    assert_fails(unknown, Code::FailedPrecondition, "etcdserver: bad leader transferee");

    let requiring_leader = clients[0].clone().with_metadata("hasleader", "true").unwrap();
    let mut on_isolated = watch(&requiring_leader, "a").await;
    let mut on_stopped = watch(&clients[1], "a").await;
    assert!(cluster.terminate(1).await.unwrap().success());
    assert_fails(on_stopped.message().await, Code::Unavailable, "etcdserver: server stopped");
    cluster.kill(2).unwrap();
    assert_fails(on_isolated.message().await, Code::Unavailable, "etcdserver: no leader");
    assert_eq!(clients[0].status(StatusRequest::default()).await.unwrap().leader, 0);
    assert_fails(requiring_leader.put(put("a", 1)).await, Code::Unavailable, "no leader");
    list_members().await.expect("dead members keep their URLs");
    let health = clients[0].health_check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(health.status, ServingStatus::NotServing as i32);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_unimplemented_oversized_and_cross_site_calls() {
    let (cluster, clients) = start_etcd_with(single_node(&[])).await;
    let (client, node) = (&clients[0], cluster.node(0));
    let path = "/etcdserverpb.Maintenance/Downgrade";
    let result = client.unary::<_, StatusResponse>(path, StatusRequest::default());
    assert_fails(result.await, Code::Unimplemented, "does not implement");
    let alarm = |action: AlarmAction| {
        client.alarm(AlarmRequest { action: action as i32, ..AlarmRequest::default() })
    };
    assert_eq!(alarm(AlarmAction::Get).await.unwrap().alarms, []);
    alarm(AlarmAction::Deactivate).await.unwrap();
    assert_fails(alarm(AlarmAction::Activate).await, Code::Unimplemented, "`hearth health`");
    let login = client.authenticate(AuthenticateRequest::default()).await;
    assert_fails(login, Code::FailedPrecondition, "etcdserver: authentication is not enabled");

    client.put(put("large", 1_500_000)).await.unwrap();
    let result = client.put(put("a", 1_600_000)).await;
    assert_fails(result, Code::InvalidArgument, "etcdserver: request is too large");
    let result = client.put(put("a", 3_000_000)).await;
    assert_fails(result, Code::ResourceExhausted, "received message larger than max");
    let put_a = r#"{"key":"YQ=="}"#;
    for (line, headers, body, status, text) in [
        ("GET /version", &[][..], "", 200, r#""etcdserver":"3.5.30""#),
        ("GET /health", &[], "", 200, r#""health":"true""#),
        ("GET /livez", &[], "", 200, "ok"),
        ("GET /readyz?verbose", &[], "", 200, "[+]linearizable_read ok"),
        ("GET /readyz/other", &[], "", 404, "no such check"),
        ("GET /v3/kv/put", &[], "", 405, "only POST"),
        ("POST /v3beta/auth/enable", &[], "{}", 400, "root user does not exist"),
        ("GET /metrics", &[], "", 200, r#"{method="etcd",route="Put",status="400",node="n1"} 2"#),
        ("POST /v3/kv/put", &["origin: https://evil.example"], put_a, 403, "http.cors_origins"),
    ] {
        let request = raw::format_request(line, headers, body);
        let response = raw::exchange(node.etcd, request).unwrap();
        assert_eq!(raw::parse_status(&response).unwrap(), status, "{response}");
        assert_contains(&response, [text]);
    }
    assert_eq!(client.range(range("a", "")).await.unwrap().count, 0);
}

/// The body timeout applies to a message, and not to the pause between two messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_messages_and_abandoned_streams_are_released() {
    let (cluster, clients) = start_etcd_with(single_node(&["--http-body-timeout=1s"])).await;
    let node = cluster.node(0);
    let wait_for_streams =
        |count| node.client.wait_metric("hearth_watch_streams", move |open| open == count);
    let mut gateway = raw::connect(node.etcd).unwrap();
    let request =
        raw::format_request("POST /v3/watch", &[], r#"{"create_request":{"key":"YQ=="}}"#);
    gateway.write_all(request.as_bytes()).unwrap();
    raw::read_until(&mut gateway, "created").unwrap();
    wait_for_streams(1).await;
    drop(gateway);
    wait_for_streams(0).await;

    let mut idle = watch(&clients[0], "a").await;
    let socket = tokio::net::TcpStream::connect(node.etcd).await.unwrap();
    let (sender, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    for path in [path::PUT, path::LEASE_KEEP_ALIVE] {
        let request = Request::post(format!("http://any.example{path}"))
            .header("content-type", "application/grpc")
            .body(())
            .unwrap();
        let mut sender = sender.clone().ready().await.unwrap();
        let (response, mut body) = sender.send_request(request, false).unwrap();
        body.send_data(Bytes::from_static(b"\0\0\x10\0\0start"), false).unwrap();
        let (head, mut response) = response.await.unwrap().into_parts();
        let trailers = if head.headers.contains_key("grpc-status") {
            head.headers
        } else {
            response.trailers().await.unwrap().unwrap()
        };
        let status = Status::from_header_map(&trailers).unwrap();
        assert!(status.message().contains("not fully received"), "{path}: {status:?}");
    }
    clients[0].put(put("a", 1)).await.unwrap();
    assert_eq!(idle.message().await.unwrap().unwrap().events.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforces_roles_prefixes_and_revocation_and_audits_them() {
    let options = Options { authentication: true, ..single_node(&["--log-format=json"]) };
    let (cluster, clients) = start_etcd_with(options).await;
    let (anonymous, http) = (&clients[0], &cluster.node(0).client);
    let tenant = http.create_tenant("app").await;
    let secret = tenant.token().unwrap().to_owned();
    let login = |name: &str, password: &str| {
        let (name, password) = (name.to_owned(), password.to_owned());
        anonymous.authenticate(AuthenticateRequest { name, password })
    };
    let failed = "etcdserver: authentication failed, invalid user ID or password";
    assert_fails(login("admin", &secret).await, Code::InvalidArgument, failed);
    assert_fails(login("app", "guess").await, Code::InvalidArgument, failed);
    let result = anonymous.range(range("app/a", "")).await;
    assert_fails(result, Code::InvalidArgument, "etcdserver: user name is empty");
    anonymous.health_check(HealthCheckRequest::default()).await.unwrap();

    let token = login("app", &secret).await.unwrap().token;
    let app = anonymous.clone().with_token(&token).unwrap();
    let written = app.put(put("app/a", 1)).await.unwrap();
    assert_eq!(app.range(range("app/", "app0")).await.unwrap().count, 1);
    let compaction = CompactionRequest {
        revision: written.header.unwrap().revision,
        ..CompactionRequest::default()
    };
    let denied = "etcdserver: permission denied";
    assert_fails(app.range(range("app/", "b")).await, Code::PermissionDenied, denied);
    assert_fails(app.compact(compaction.clone()).await, Code::PermissionDenied, denied);
    let bearer = format!("Bearer {}", http.token().unwrap());
    let admin = anonymous.clone().with_metadata("authorization", &bearer).unwrap();
    admin.compact(compaction).await.unwrap();

    let mut events = watch(&app, "app/a").await;
    http.send_ok("DELETE /v1/tokens/app", "").await;
    admin.put(put("app/a", 2)).await.unwrap();
    let invalid = "etcdserver: invalid auth token";
    assert_fails(events.message().await, Code::Unauthenticated, invalid);
    assert_fails(app.put(put("app/a", 3)).await, Code::Unauthenticated, invalid);

    let expected = [
        // The token is valid, but was sent as the password of another name.
        "app etcd Authenticate denied",
        "(anonymous) etcd Authenticate denied",
        "(anonymous) etcd Range denied",
        "app etcd Range denied",
        "app etcd Compact denied",
        "admin etcd Compact success",
        "app etcd Watch denied",
        "(anonymous) etcd Put denied",
    ];
    let log = wait_for_audit(cluster.node(0), &expected, |[_, principal, action, _, result]| {
        action.starts_with("etcd ").then(|| format!("{principal} {action} {result}"))
    })
    .await;
    assert!(!log.contains(&secret));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepts_client_certificates_over_tls() {
    let options = Options { etcd_api: true, ..single_node(&[]) };
    let mut cluster = Cluster::prepare(options).unwrap();
    let (dir, address) = (cluster.directory().join("security"), cluster.node(0).etcd);
    credentials::generate(&[format!("n1={}", address.ip())], &dir).unwrap();
    for flag in credentials::client_security_flags(&dir.join("n1")) {
        cluster.add_flag(0, flag);
    }
    cluster.spawn(0).unwrap();

    let url = format!("https://{address}");
    let tls = credentials::client_certificate_tls(&dir, "admin").unwrap();
    let admin = wait_for("a write over TLS", async || {
        let client = Client::connect(&url, Some(tls.clone())).await?;
        client.put(put("a", 1)).await.map(|_| client)
    })
    .await;
    let list = admin.member_list(MemberListRequest::default()).await;
    assert_eq!(list.unwrap().members[0].client_urls, [url.as_str()]);
    let tls = credentials::client_tls(&dir.join("ca.crt")).unwrap();
    let anonymous = Client::connect(&url, Some(tls.config().clone())).await.unwrap();
    let result = anonymous.range(range("a", "")).await;
    assert_fails(result, Code::InvalidArgument, "etcdserver: user name is empty");
}
