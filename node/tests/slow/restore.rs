//! A restore is whole, and quiet until told otherwise. Empty nodes do not hide their backups behind a
//! new cluster.

use std::fs;

use hearthdb_etcd_api::Code;
use hearthdb_etcd_api::proto::{LeaseGrantRequest, LeaseRevokeRequest};
use hearthdb_model::keys::QUEUES_PAUSED_KEY;
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::credentials::ADMIN_TOKEN;
use hearthdb_testkit::etcd_requests::put_request;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Cluster, Options};
use serde_json::json;

use crate::fixture::{
    assert_contains, assert_error, hearth, hearth_on_data_dir, lose_disk, put_eventually,
    start_cluster, start_etcd, wait_for_text, wait_for_three_voters, wait_unready,
};

const JOB: &str = "hearth/queues/mail/waiting/1/1";
const WEB_SESSIONS: [&str; 2] = ["web_sessions/ab", "web_sessions_deleted/cd"];

/// Replaces the data of n1 as `backup restore ARGUMENTS` says, starts it, and returns the report.
async fn restore(cluster: &mut Cluster, arguments: &str) -> String {
    lose_disk(cluster, 0);
    let line = format!("backup restore {arguments} --name n1");
    let report = hearth_on_data_dir(cluster, 0, &line).expect_code(0);
    cluster.restart(0).await.unwrap();
    report
}

async fn has_key(cluster: &Cluster, key: &str) -> bool {
    cluster.node(0).client.patient().get_key(key).await.unwrap().is_some()
}

async fn put_application_data(cluster: &Cluster) {
    for key in [JOB, "web_sessions.txt"].into_iter().chain(WEB_SESSIONS) {
        put_eventually(&cluster.node(0).client, key, "{}").await;
    }
}

async fn assert_application_data(cluster: &Cluster, is_paused: bool, has_web_sessions: bool) {
    assert!(has_key(cluster, JOB).await && has_key(cluster, "web_sessions.txt").await);
    assert_eq!(has_key(cluster, QUEUES_PAUSED_KEY).await, is_paused);
    for key in WEB_SESSIONS {
        assert_eq!(has_key(cluster, key).await, has_web_sessions, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pauses_queues_and_drops_web_sessions_unless_told_otherwise() {
    let mut cluster = start_cluster(Options::new(1)).await;
    hearth(&cluster, "backup save empty").expect_code(0);
    put_application_data(&cluster).await;
    hearth(&cluster, "backup save b").expect_code(0);

    let report = restore(&mut cluster, "b").await;
    assert_contains(&report, ["web sessions 1,", "paused: jobs 1", "`hearth queue resume --all`"]);
    assert_application_data(&cluster, true, false).await;
    hearth(&cluster, "queue resume --all").expect_code(0);
    assert_application_data(&cluster, false, false).await;

    restore(&mut cluster, "--pause-queues b --keep-web-sessions").await;
    assert_application_data(&cluster, true, true).await;
    restore(&mut cluster, "b --pause-queues=false").await;
    assert_application_data(&cluster, false, false).await;
    // The application may declare a schedule that the backup does not know.
    restore(&mut cluster, "empty").await;
    assert!(has_key(&cluster, QUEUES_PAUSED_KEY).await);

    let exported = hearth(&cluster, "backup export b --prefix web").stdout;
    assert!(exported.contains("web_sessions.txt") && !exported.contains(WEB_SESSIONS[0]));
    let exported = hearth(&cluster, "backup export b --prefix web_sessions/").stdout;
    assert!(exported.contains(WEB_SESSIONS[0]), "{exported}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_backup_is_quiet_too() {
    let mut cluster = start_cluster(Options::new(1)).await;
    put_application_data(&cluster).await;
    hearth(&cluster, "backup save b").expect_code(0);
    let flag = format!("--bootstrap-backup={}", cluster.directory().join("b").display());
    cluster.add_flag(0, flag);
    for is_paused in [true, false] {
        lose_disk(&mut cluster, 0);
        if !is_paused {
            cluster.add_flag(0, "--bootstrap-pause-queues=false");
        }
        cluster.restart(0).await.unwrap();
        assert_application_data(&cluster, is_paused, false).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_sessions_with_their_keys_but_no_lock() {
    let (mut cluster, etcd) = start_etcd(1).await;
    let client = cluster.node(0).client.patient();
    etcd[0].lease_grant(LeaseGrantRequest { id: -7, ttl: 2_592_000 }).await.unwrap();
    etcd[0].put(put_request("licence", "x", -7)).await.unwrap();
    let mut sessions = [0; 3];
    for session in &mut sessions {
        *session = client.open_session().await;
    }
    let [with_key, with_only_a_lock, empty] = sessions;
    client.send_ok(&format!("PUT /v1/kv/owner?session={with_key}"), "x").await;
    client.send_ok(&format!("PUT /v1/locks/a?session={with_key}"), "").await;
    client.send_ok(&format!("PUT /v1/locks/b?session={with_only_a_lock}"), "").await;
    hearth(&cluster, "backup save b").expect_code(0);

    let report = restore(&mut cluster, "b").await;
    assert_contains(&report, ["keys 2, age lists 0, sessions 3,", "sessions 1, locks 2,"]);
    for (session, status) in [(with_key, 204), (with_only_a_lock, 404), (empty, 204)] {
        assert_eq!(client.status(&format!("POST /v1/sessions/{session}/keepalive")).await, status);
    }
    for lock in ["a", "b"] {
        client.send_ok(&format!("PUT /v1/locks/{lock}?session={empty}"), "").await;
    }
    assert!(has_key(&cluster, "owner").await && has_key(&cluster, "licence").await);
    client.send_ok(&format!("DELETE /v1/sessions/{with_key}"), "").await;
    let etcd = cluster.node(0).etcd_client().await.unwrap();
    etcd.lease_revoke(LeaseRevokeRequest { id: -7 }).await.unwrap();
    assert!(!has_key(&cluster, "owner").await && !has_key(&cluster, "licence").await);
}

/// Saves an etcd snapshot of n1 to the file `db`.
async fn save_snapshot(cluster: &Cluster) -> Result<(), hearthdb_etcd_api::Status> {
    let etcd = cluster.node(0).etcd_client().await.unwrap();
    let mut pieces = etcd.snapshot().await?;
    let mut data = Vec::new();
    while let Some(piece) = pieces.message().await? {
        data.extend(piece.blob);
    }
    fs::write(cluster.directory().join("db"), data).unwrap();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_snapshot_that_would_lose_data_needs_a_setting() {
    let options = Options { authentication: true, ..Options::new(1).flags(STABLE_LEADER_FLAGS) };
    let mut cluster = start_cluster(Options { etcd_api: true, ..options }).await;
    let client = cluster.node(0).client.patient();
    let gateway = Client::new(cluster.node(0).etcd).patient().with_token(Some(ADMIN_TOKEN));
    let snapshot = async || gateway.send("POST /v3/maintenance/snapshot", &[], "{}").await;
    client.create_token(json!({ "name": "app", "role": "read", "ttl": "1h" })).await;
    let session = client.open_session().await;
    client.send_ok(&format!("PUT /v1/locks/job?session={session}"), "").await;
    client.send("PUT /v1/kv/typed", &[("content-type", "text/plain")], "x").await;
    assert_eq!(snapshot().await.status, 200);

    client.send_ok("PUT /v1/kv/code?ttl=1h", "x").await;
    assert_contains(&snapshot().await.text(), ["would lose TTLs (1). "]);
    client.send_ok("DELETE /v1/kv/code", "").await;
    hearth(&cluster, "index create users/:unique:email").expect_code(0);
    assert_contains(&snapshot().await.text(), ["would lose indexes (1). "]);
    client.send_ok("PUT /age", r#"{"name":"Ann","age":31}"#).await;
    let refusal = snapshot().await.text();
    assert_contains(
        &refusal,
        ["age lists (1)", "hearth backup save", "etcd.allow_lossy_snapshots"],
    );

    cluster.add_flag(0, "--etcd-allow-lossy-snapshots");
    cluster.kill_and_restart(0).await.unwrap();
    assert_eq!(snapshot().await.status, 200);
    wait_for_text(&cluster.node(0).log, "an etcd snapshot loses age lists (1)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_snapshot_is_copied_exactly_unless_it_is_of_an_application() {
    let (mut cluster, _) = start_etcd(1).await;
    put_eventually(&cluster.node(0).client, WEB_SESSIONS[0], "{}").await;
    save_snapshot(&cluster).await.unwrap();
    restore(&mut cluster, "db").await;
    assert!(has_key(&cluster, WEB_SESSIONS[0]).await);
    assert!(!has_key(&cluster, QUEUES_PAUSED_KEY).await);

    put_application_data(&cluster).await;
    save_snapshot(&cluster).await.unwrap();
    assert_contains(&restore(&mut cluster, "db").await, ["web sessions 1.", "are paused"]);
    assert_application_data(&cluster, true, false).await;

    cluster.node(0).client.send_ok("PUT /v1/kv/code?ttl=1h", "x").await;
    assert_eq!(save_snapshot(&cluster).await.unwrap_err().code(), Code::FailedPrecondition);
}

/// Returns a running cluster with the key `old`, and a backup that only the node `holder` finds once
/// it restarts.
async fn cluster_with_backup(nodes: usize, holder: usize) -> Cluster {
    let mut cluster = start_cluster(Options::new(nodes)).await;
    put_eventually(&cluster.node(0).client, "old", "v").await;
    let backups = cluster.directory().join("backups");
    fs::create_dir(&backups).unwrap();
    hearth(&cluster, "backup save backups/hearth-a-20260101T000000Z-n1.backup").expect_code(0);
    cluster.add_flag(holder, format!("--backup-directory={}", backups.display()));
    cluster
}

/// Starts all nodes without their disks, and asserts that each waits and names both commands.
async fn lose_all_disks(cluster: &mut Cluster) {
    let nodes = cluster.nodes().len();
    (0..nodes).for_each(|i| lose_disk(cluster, i));
    (0..nodes).for_each(|i| cluster.spawn(i).unwrap());
    assert_waits(cluster).await;
}

async fn assert_waits(cluster: &Cluster) {
    for node in cluster.nodes() {
        for command in ["`hearth backup restore", "`hearth cluster bootstrap"] {
            wait_unready(&node.client, &format!("{command}`")).await.unwrap();
            wait_for_text(&node.log, command).await;
        }
    }
    // The request waits for the store for longer than a bootstrap takes.
    let reply = cluster.node(0).client.patient().send("PUT /v1/kv/old", &[], "new").await;
    assert_error(&reply, 503, "no_leader");
    assert!(!cluster.node(0).data_dir.join("identity.json").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_node_beside_backups_waits_until_told_to_start_afresh() {
    let mut cluster = cluster_with_backup(1, 0).await;
    lose_disk(&mut cluster, 0);
    hearth_on_data_dir(&cluster, 0, "cluster bootstrap --unless-backups").expect_code(0);
    cluster.spawn(0).unwrap();
    assert_waits(&cluster).await;
    hearth_on_data_dir(&cluster, 0, "cluster bootstrap").expect_code(0);
    put_eventually(&cluster.node(0).client, "new", "v").await;
    assert!(!has_key(&cluster, "old").await);

    lose_disk(&mut cluster, 0);
    cluster.add_flag(0, "--bootstrap=ignore-backups");
    cluster.restart(0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_any_member_prevent_an_empty_cluster_but_no_refill() {
    let mut cluster = cluster_with_backup(3, 1).await;
    lose_disk(&mut cluster, 1);
    cluster.restart(1).await.unwrap();
    wait_for_three_voters(&cluster).await;

    lose_all_disks(&mut cluster).await;
    cluster.kill(1).unwrap();
    cluster.wait_data_dir_unlocked(1).unwrap();
    hearth_on_data_dir(&cluster, 1, "backup restore backups --name n2").expect_code(0);
    cluster.restart(1).await.unwrap();
    wait_for_three_voters(&cluster).await;
    assert!(has_key(&cluster, "old").await);

    lose_all_disks(&mut cluster).await;
    hearth_on_data_dir(&cluster, 0, "cluster bootstrap").expect_code(0);
    wait_for_three_voters(&cluster).await;
    assert!(!has_key(&cluster, "old").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_backup_of_another_member_prevents_an_empty_cluster() {
    let mut cluster = cluster_with_backup(3, 2).await;
    let flag = format!("--bootstrap-backup={}", cluster.directory().join("backups").display());
    cluster.add_flag(2, &flag);
    (0..3).for_each(|i| lose_disk(&mut cluster, i));
    (0..3).for_each(|i| cluster.spawn(i).unwrap());
    wait_unready(&cluster.node(0).client, "n3 has backups").await.unwrap();

    cluster.add_flag(0, flag);
    cluster.kill_and_restart(0).await.unwrap();
    wait_for_three_voters(&cluster).await;
    assert!(has_key(&cluster, "old").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn location_that_cannot_be_listed_does_not_prevent_a_cluster() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flag = format!("--backup-directory={}", file.path().display());
    let cluster = start_cluster(Options::new(1).flags([flag.as_str()])).await;
    wait_for_text(&cluster.node(0).log, "cannot check for backups").await;
}
