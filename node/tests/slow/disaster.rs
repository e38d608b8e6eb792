//! Recovery never splits a cluster, evicts a healthy member, repeats a revision or undoes a
//! revocation.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;

use hearthdb_testkit::data_files::walk;
use hearthdb_testkit::{Cluster, Options};
use serde_json::json;

use crate::fixture::{
    Printed, assert_contains, assert_error, hearth, hearth_command, hearth_on_data_dir, lose_disk,
    put_eventually, start_cluster, start_single_node, wait_for_failure, wait_for_text,
    wait_for_three_voters, wait_for_voters,
};

async fn put(cluster: &Cluster, key: &str) {
    put_eventually(&cluster.node(0).client, key, "v").await;
}

async fn assert_key_on_three_voters(cluster: &mut Cluster, key: &str) {
    wait_for_three_voters(cluster).await;
    for node in cluster.running_nodes() {
        node.client.assert_value(key, "v").await;
    }
}

/// Starts a single-node cluster (n1), adds n2 and n3, and writes the key `old`.
async fn start_cluster_grown_from_one_node() -> Cluster {
    let mut cluster = start_cluster(Options::new(1)).await;
    for name in ["n2", "n3"] {
        cluster.add_node(name, &[]).unwrap();
    }
    cluster.restart_all().await.unwrap();
    wait_for_three_voters(&cluster).await;
    // This write follows the promotion in the log, so n2 and n3 no longer need n1 for a quorum.
    put(&cluster, "old").await;
    assert_key_on_three_voters(&mut cluster, "old").await;
    cluster
}

async fn rejoin_first_node(cluster: &mut Cluster) {
    cluster.add_flag(0, format!("--join={}", cluster.node(1).peer));
    cluster.restart(0).await.unwrap();
    assert_key_on_three_voters(cluster, "old").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_node_does_not_bootstrap_while_members_connect_to_it() {
    let mut cluster = start_cluster_grown_from_one_node().await;
    lose_disk(&mut cluster, 0);
    // Manual bootstrap waits for peer connections without a timeout, so a slow machine cannot
    // change the result.
    cluster.add_flag(0, "--bootstrap=manual");
    cluster.spawn(0).unwrap();
    let log = wait_for_failure(&mut cluster, 0).await;
    assert_contains(&log, ["has a member at this address", "--join"]);
    assert!(!cluster.node(0).data_dir.join("identity.json").exists());
    rejoin_first_node(&mut cluster).await;
}

/// `cluster_identity.rs` has the second clusters that start empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_from_leftover_bootstrap_backup_stops_when_members_return() {
    let mut cluster = start_cluster_grown_from_one_node().await;
    hearth(&cluster, "backup save b").expect_code(0);
    let backup_flag = format!("--bootstrap-backup={}", cluster.directory().join("b").display());
    cluster.add_flag(0, &backup_flag);
    cluster.kill_all().unwrap();
    cluster.wipe_data_dir(0).unwrap();
    cluster.restart(0).await.unwrap();
    for i in [1, 2] {
        cluster.spawn(i).unwrap();
    }
    put_eventually(&cluster.node(1).client, "new", "v").await;
    let log = wait_for_failure(&mut cluster, 0).await;
    assert_contains(&log, ["belongs to an older cluster"]);
    cluster.spawn(0).unwrap();
    let log = wait_for_failure(&mut cluster, 0).await;
    assert_contains(log.lines().last().unwrap(), ["belongs to an older cluster"]);
    cluster.remove_flag(0, &backup_flag);
    cluster.add_flag(0, "--rejoin");
    rejoin_first_node(&mut cluster).await;

    let status = hearth(&cluster, "status").expect_code(0);
    let (_, command) = status.lines().find_map(|line| line.split_once("run there: ")).unwrap();
    assert!(std::process::Command::new("sh").args(["-c", command]).status().unwrap().success());
    assert!(!hearth(&cluster, "status").expect_code(0).contains("aside-"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_bootstrap_happens_only_once() {
    let mut cluster = Cluster::prepare(Options::default().flags(["--bootstrap=manual"])).unwrap();
    (0..3).for_each(|i| cluster.spawn(i).unwrap());
    wait_for_text(&cluster.node(0).log, "hearth cluster bootstrap").await;
    hearth_on_data_dir(&cluster, 0, "cluster bootstrap").expect_code(0);
    cluster.wait_ready().await.unwrap();
    assert!(
        hearth_on_data_dir(&cluster, 0, "cluster bootstrap")
            .expect_code(1)
            .contains("already belongs to cluster")
    );

    for i in 0..3 {
        lose_disk(&mut cluster, i);
        fs::remove_file(&cluster.node(i).log).unwrap();
    }
    (0..3).for_each(|i| cluster.spawn(i).unwrap());
    // This message is logged after all three nodes have been running with empty data directories
    // for ten seconds.
    wait_for_text(&cluster.node(1).log, "hearth cluster bootstrap").await;
    assert!(!cluster.node(0).data_dir.join("identity.json").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoin_never_evicts_a_running_member() {
    let mut cluster = start_cluster(Options::stable_leader()).await;
    let impostor = cluster.add_node("n1", &["--rejoin"]).unwrap();
    cluster.spawn(impostor).unwrap();
    let log = wait_for_failure(&mut cluster, impostor).await;
    assert!(log.contains("member n1 is running at") && !log.contains("cluster recover"), "{log}");
    cluster.retire(impostor).unwrap();
    put(&cluster, "k").await;
    assert_key_on_three_voters(&mut cluster, "k").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoin_never_evicts_a_paused_member() {
    let mut cluster = start_cluster(Options::default()).await;

    // The impostor asks the first node first.
    let paused = if cluster.leader().await.unwrap() == 2 { 1 } else { 2 };
    let name = cluster.node(paused).name.clone();
    let impostor = cluster.add_node(&name, &["--rejoin"]).unwrap();
    cluster.pause(paused).unwrap();
    cluster.spawn(impostor).unwrap();
    wait_for_text(&cluster.node(impostor).log, "requesting a new member ID").await;
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    cluster.resume(paused).unwrap();
    let log = wait_for_failure(&mut cluster, impostor).await;
    assert_contains(&log, [&format!("member {name} is running at")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoin_works_while_replace_is_still_configured() {
    let mut cluster = start_cluster(Options::default()).await;
    cluster.retire(2).unwrap();
    let n4 = cluster.add_node("n4", &["--replace=n3"]).unwrap();
    cluster.restart(n4).await.unwrap();
    wait_for_voters(&cluster, &["n1", "n2", "n4"]).await;
    lose_disk(&mut cluster, n4);
    cluster.restart(n4).await.unwrap();
    wait_for_voters(&cluster, &["n1", "n2", "n4"]).await;

    let standby = cluster.add_node("n5", &[]).unwrap();
    cluster.restart(standby).await.unwrap();
    let replace = format!("cluster replace n2 n5 --peer {} --yes", cluster.node(standby).peer);
    let advice = hearth(&cluster, &replace).expect_code(1);
    assert_contains(&advice, ["hearth cluster promote n5", "remove n2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_and_status_report_two_clusters() {
    let mut cluster = start_cluster(Options::default()).await;
    cluster.wait_converged().await.unwrap();
    cluster.kill_all().unwrap();
    cluster.wait_data_dir_unlocked(2).unwrap();
    hearth_on_data_dir(&cluster, 2, "cluster recover --yes").expect_code(0);
    cluster.restart(2).await.unwrap();
    cluster.restart_all().await.unwrap();
    for command in ["health", "status"] {
        let report = hearth(&cluster, command).expect_code(1);
        assert_contains(&report, ["belong to different clusters"]);
    }
}

/// Returns a cluster whose nodes have all lost their disks, and a directory with a backup that has
/// the key `old`.
async fn lost_cluster_with_backup() -> (Cluster, PathBuf) {
    let mut cluster = start_cluster(Options::default()).await;
    let backups = cluster.directory().join("backups");
    fs::create_dir(&backups).unwrap();
    hearth(&cluster, "backup save backups/hearth-a-20260101T000000Z-n1.backup").expect_code(0);
    put(&cluster, "old").await;
    hearth(&cluster, "backup save backups/hearth-a-20260102T000000Z-n1.backup").expect_code(0);
    (0..3).for_each(|i| lose_disk(&mut cluster, i));
    (cluster, backups)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_nodes_join_a_restored_member_with_their_old_configuration() {
    let (mut cluster, backups) = lost_cluster_with_backup().await;
    // A service manager may have started the empty node before the operator restores it.
    cluster.spawn(1).unwrap();
    wait_for_text(&cluster.node(1).log, "data_dir is empty").await;
    cluster.kill(1).unwrap();
    cluster.wait_data_dir_unlocked(1).unwrap();
    let mut restore = hearth_command(&cluster, "backup restore - --name n2 --data-dir");
    restore
        .arg(&cluster.node(1).data_dir)
        .stdin(File::open(backups.join("hearth-a-20260102T000000Z-n1.backup")).unwrap());
    Printed::new(restore.output()).expect_code(0);
    cluster.restart_all().await.unwrap();
    assert_key_on_three_voters(&mut cluster, "old").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstraps_from_newest_backup_only_once() {
    let (mut cluster, backups) = lost_cluster_with_backup().await;
    (0..3).for_each(|i| cluster.add_flag(i, format!("--bootstrap-backup={}", backups.display())));
    cluster.restart_all().await.unwrap();
    assert_key_on_three_voters(&mut cluster, "old").await;
    put(&cluster, "new").await;
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    assert_key_on_three_voters(&mut cluster, "new").await;
    lose_disk(&mut cluster, 0);
    cluster.restart(0).await.unwrap();
    assert_key_on_three_voters(&mut cluster, "new").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_restore_does_not_reuse_fencing_tokens_or_revive_locks() {
    let (mut cluster, admin) = start_single_node(&[]).await;
    let app = admin.create_token(json!({ "name": "app", "role": "write" })).await;
    let session = admin.open_session().await;
    let (acquire, idempotency_header) =
        (format!("PUT /v1/locks/job?session={session}"), [("idempotency-key", "first")]);
    assert_eq!(admin.send(&acquire, &idempotency_header, "").await.status, 200);
    admin.send_ok("PUT /v1/kv/kept", "x").await;
    hearth(&cluster, "backup save b").expect_code(0);
    admin.send_ok("DELETE /v1/tokens/app", "").await;

    let mut latest_revision = admin.revision().await.unwrap();
    for keeps_tokens in [false, true, false] {
        lose_disk(&mut cluster, 0);
        let flag = if keeps_tokens { " --keep-tokens" } else { "" };
        let report = hearth_on_data_dir(&cluster, 0, &format!("backup restore b --name n1{flag}"))
            .expect_code(0);
        assert_contains(&report, ["Kept: keys 1,", "sessions 1, locks 1, session keys 0"]);
        assert_eq!(report.contains("warning: tokens that were revoked"), keeps_tokens, "{report}");
        cluster.restart(0).await.unwrap();
        assert_eq!(app.status("GET /v1/kv/kept").await, if keeps_tokens { 200 } else { 401 });
        assert_error(
            &admin.send(&acquire, &idempotency_header, "").await,
            404,
            "session_not_found",
        );
        let lock = admin
            .send_ok(&format!("PUT /v1/locks/job?session={}", admin.open_session().await), "")
            .await;
        let token = lock["token"].as_u64().unwrap();
        assert!(token > latest_revision, "{token} after {latest_revision}");
        latest_revision = admin.revision().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_from_a_node_that_missed_a_revocation_drops_the_token() {
    let mut cluster =
        start_cluster(Options { authentication: true, ..Options::stable_leader() }).await;
    let created = hearth(&cluster, "token create app --role write");
    let app = cluster.node(2).client.with_token(Some(created.stdout.trim()));
    put_eventually(&app, "k", "v").await;
    cluster.wait_converged().await.unwrap();
    cluster.terminate(2).await.unwrap();
    hearth(&cluster, "token revoke app").expect_code(0);
    cluster.kill_all().unwrap();
    let report = hearth_on_data_dir(&cluster, 2, "cluster recover --yes").expect_code(0);
    assert_contains(&report, ["expired keys 0, API tokens 1."]);
    cluster.restart(2).await.unwrap();
    assert_error(&app.get("v1/kv/k").await.unwrap(), 401, "unauthenticated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: changes the owner of files"]
async fn restore_and_recover_keep_the_owner_of_the_data_directory() {
    const NOBODY: u32 = 65534;
    let mut cluster = start_cluster(Options::default()).await;
    hearth(&cluster, "backup save b").expect_code(0);
    cluster.kill_all().unwrap();
    cluster.wait_data_dir_unlocked(0).unwrap();
    cluster.wipe_data_dir(1).unwrap();
    fs::create_dir_all(&cluster.node(1).data_dir).unwrap();
    fs::set_permissions(cluster.directory(), fs::Permissions::from_mode(0o755)).unwrap();
    for (i, command) in
        ["cluster recover --yes", "backup restore b --name n2"].into_iter().enumerate()
    {
        let data_dir = &cluster.node(i).data_dir;
        for path in walk(data_dir) {
            std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        hearth_on_data_dir(&cluster, i, command).expect_code(0);
        for path in walk(data_dir) {
            let file = path.metadata().unwrap();
            assert_eq!((file.uid(), file.gid()), (NOBODY, NOBODY), "{}", path.display());
        }
    }
}
