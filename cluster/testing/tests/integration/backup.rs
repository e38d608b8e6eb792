//! Saving, inspecting, restoring and scheduling backups of a running cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{bail, ensure};
use hearth_testing::http::Outcome;
use hearth_testing::membership::wait_for_members;
use hearth_testing::workload::{Workload, WriteMix};
use hearth_testing::{Cluster, Options, binary, cli, wait};
use serde_json::Value;

use crate::fixture::{ApiClient, assert_contains, read_log, start_cluster};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs `hearth ARGS` in `dir` against the nodes of `cluster`.
fn hearth(cluster: &Cluster, dir: &Path, args: &[&str]) -> Output {
    cli::command(&cluster.endpoints(), args)
        .unwrap()
        .current_dir(dir)
        .output()
        .unwrap()
}

/// Asserts that the command succeeded, and returns its stdout.
fn expect_success(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {stderr}", output.status);
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Asserts that the command failed with a one-line error, and returns that line.
fn expect_failure(output: &Output) -> String {
    let stderr = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(
        (output.status.code(), stderr.lines().count()),
        (Some(1), 1),
        "{stderr}"
    );
    stderr
}

/// Restores a backup into the data directory of the first node of `cluster`, which must not have
/// been started.
fn restore(cluster: &Cluster, file: &Path) -> Output {
    let node = cluster.node(0);
    let (dir, file) = (node.data_dir.to_str().unwrap(), file.to_str().unwrap());
    hearth(
        cluster,
        cluster.directory(),
        &[
            "backup",
            "restore",
            file,
            "--data-dir",
            dir,
            "--name",
            &node.name,
        ],
    )
}

fn prepare_single_node() -> Cluster {
    Cluster::prepare(Options::new(1)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_load_contains_all_earlier_acknowledged_writes() {
    let cluster = start_cluster(Options::stable_leader()).await;
    let clients = cluster.clients();
    let before = Workload::start_with_mix(WriteMix::Varied, &clients, 2, "before");
    before.wait_acknowledged(&[0, 1, 2], 40).await.unwrap();
    let before = before.stop().await.unwrap();
    assert_eq!(
        clients[0]
            .put_key_idempotent("once", "first", "a-key")
            .await,
        Outcome::Acknowledged
    );

    let workload_during = Workload::start_with_mix(WriteMix::Varied, &clients, 2, "during");
    workload_during
        .wait_acknowledged(&[0, 1, 2], 10)
        .await
        .unwrap();

    let header = save_backup(&cluster);

    workload_during
        .wait_acknowledged(&[0, 1, 2], 10)
        .await
        .unwrap();
    workload_during.stop().await.unwrap();
    let revision = header["revision"].as_u64().unwrap();
    let last_revision = clients[0].revision().await.unwrap();
    println!(
        "backup taken at revision {revision}; the cluster advanced to {last_revision}: {header}"
    );
    assert!(
        last_revision > revision,
        "no writes were applied after the backup"
    );

    let mut restored = prepare_single_node();
    expect_success(&restore(&restored, &cluster.directory().join("b")));
    restored.restart_all().await.unwrap();
    let client = &restored.node(0).client;
    let (_, hash) = client.applied_index_and_hash().await.unwrap();
    assert_eq!(
        hash, header["state_hash"],
        "the restored state differs from the backup"
    );
    assert!(
        client.revision().await.unwrap() > last_revision,
        "the restored cluster reuses revisions of the old cluster"
    );
    before.verify(client).await.unwrap();
    // The retry returns the old cluster's cached response instead of writing again.
    assert_eq!(
        client.put_key_idempotent("once", "first", "a-key").await,
        Outcome::Acknowledged
    );
    assert_eq!(
        client.applied_index_and_hash().await.unwrap().1,
        hash,
        "applied twice"
    );
    client.assert_put("after", "value").await;

    // The restored node is durable and restarts normally.
    restored.kill(0).unwrap();
    restored.restart(0).await.unwrap();
    restored.node(0).client.assert_value("after", "value").await;
    let (id, old_id) = (cluster_id(&restored).await, cluster_id(&cluster).await);
    assert!(
        id != old_id && header["cluster_id"] == old_id,
        "{id}, {old_id}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_backup_into_five_node_cluster() {
    let cluster = start_cluster(Options::default()).await;
    let clients = cluster.clients();
    let writes = Workload::start_with_mix(WriteMix::Varied, &clients, 2, "w");
    writes.wait_acknowledged(&[0, 1, 2], 30).await.unwrap();

    let header = save_backup(&cluster);
    writes.stop().await.unwrap();

    let mut restored = Cluster::prepare(Options::new(5)).unwrap();
    expect_success(&restore(&restored, &cluster.directory().join("b")));
    let first = restored.node(0).peer;
    (1..5).for_each(|i| restored.add_flag(i, format!("--join={first}")));
    restored.restart_all().await.unwrap();
    wait_for_members(&restored, &["n1", "n2", "n3", "n4", "n5"], &[])
        .await
        .unwrap();
    let (index, hash) = restored.wait_replicas_equal().await.unwrap();
    println!(
        "backup revision {} was restored at log index {index}",
        header["revision"]
    );
    assert_eq!(hash, header["state_hash"]);
}

async fn cluster_id(cluster: &Cluster) -> Value {
    cluster.node(0).client.get_json("v1/cluster").await.unwrap()["cluster_id"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_backup_without_side_effects() {
    let cluster = start_cluster(Options::new(1)).await;
    for number in 0..50 {
        cluster
            .node(0)
            .client
            .assert_put(&format!("k{number}"), "value")
            .await;
    }
    let dir = cluster.directory();
    expect_success(&hearth(&cluster, dir, &["backup", "save", "good"]));
    let good = std::fs::read(dir.join("good")).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 0x10;
    let after_format = good.iter().position(|byte| *byte == b'\n').unwrap();
    let newer = [b"hearth-backup 99", &good[after_format..]].concat();
    let restored = prepare_single_node();
    for (name, bytes, expected) in [
        ("flipped", &flipped, "is damaged"),
        ("cut", &good[..good.len() / 2].to_vec(), "is truncated"),
        ("newer", &newer, ""),
        ("empty", &Vec::new(), "is not a Hearth backup"),
    ] {
        let file = dir.join(name);
        std::fs::write(&file, bytes).unwrap();
        let inspected = expect_failure(&hearth(&cluster, dir, &["backup", "inspect", name]));
        assert_contains(&inspected, [name, expected]);
        let restore_error = expect_failure(&restore(&restored, &file));
        assert_contains(&restore_error, [name, expected]);
        assert!(!restored.node(0).data_dir.exists());
    }

    // A valid backup does not overwrite existing files either.
    let data_dir = &restored.node(0).data_dir;
    std::fs::create_dir(data_dir).unwrap();
    std::fs::write(data_dir.join("mine"), "text").unwrap();
    let message = expect_failure(&restore(&restored, &dir.join("good")));
    assert_contains(&message, ["is not empty: it contains \"mine\""]);
    std::fs::remove_file(data_dir.join("mine")).unwrap();
    expect_success(&restore(&restored, &dir.join("good")));
    let message = expect_failure(&restore(&restored, &dir.join("good")));
    assert_contains(&message, ["is not empty"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_restore_does_not_leave_partial_node() {
    let cluster = start_cluster(Options::new(1)).await;
    let value = "v".repeat(500_000);
    for number in 0..40 {
        cluster
            .node(0)
            .client
            .assert_put(&format!("k{number}"), &value)
            .await;
    }
    save_backup(&cluster);
    let file = cluster.directory().join("b");
    let mut restored = prepare_single_node();
    let data_dir = restored.node(0).data_dir.clone();
    // Retry, because the restore may finish before it is killed.
    let killed = wait::retry(10, async |_| {
        let mut restoring = Command::new(binary::hearthd().unwrap());
        let mut restoring = restoring
            .arg("restore")
            .arg(&file)
            .arg("--data-dir")
            .arg(&data_dir)
            .spawn()
            .unwrap();
        let started_writing = wait::until(WAIT_TIMEOUT, "the restore starts writing", async || {
            let has_files = ["new.part/state", "identity.json"]
                .iter()
                .any(|name| data_dir.join(name).exists());
            ensure!(has_files, "no files yet");
            Ok(())
        });
        started_writing.await.unwrap();
        restoring.kill().unwrap();
        restoring.wait().unwrap();
        if !data_dir.join("new.part").exists() {
            std::fs::remove_dir_all(&data_dir).unwrap();
            bail!("the restore finished before it was killed");
        }
        Ok(())
    });
    killed.await.unwrap();
    assert!(!data_dir.join("identity.json").exists());

    // The node must refuse to start, rather than start with an empty state.
    restored.spawn(0).unwrap();
    assert_eq!(restored.wait_stopped(0).await.unwrap().code(), Some(1));
    let log = read_log(restored.node(0));
    assert_contains(&log, ["was not completed. Run the restore again"]);
    expect_success(&restore(&restored, &file));
    restored.restart_all().await.unwrap();
    assert_eq!(
        restored.node(0).client.get_key("k39").await.unwrap(),
        Some(value)
    );
}

/// Returns the file names in a directory.
fn file_names(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().into_string().unwrap())
        .collect()
}

/// Returns the names of the backups in `dir` that belong to the cluster under test.
fn backup_names(dir: &Path) -> BTreeSet<String> {
    let is_ours = |name: &String| name.ends_with(".backup") && !name.contains("-00000000-");
    file_names(dir).into_iter().filter(is_ours).collect()
}

/// Starts three nodes that write a backup to `dir` every second and retain two backups.
async fn start_scheduled(dir: &Path) -> Cluster {
    let directory = format!("--backup-directory={}", dir.display());
    start_cluster(Options::stable_leader().flags([
        "--backup-interval=1s",
        directory.as_str(),
        "--backup-keep=2",
    ]))
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_are_written_by_one_node_and_rotate() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = start_scheduled(shared.path()).await;
    cluster.node(0).client.assert_put("k", "v").await;
    // A backup from another cluster, and an unrelated file.
    let foreign = ["hearth-00000000-20200101T000000Z-n1.backup", "notes"];
    foreign
        .iter()
        .for_each(|name| std::fs::write(shared.path().join(name), "x").unwrap());

    let mut seen = BTreeSet::new();
    wait_for_new_backups(shared.path(), &mut seen, 5).await;
    let current_files = file_names(shared.path());
    assert!(
        foreign.iter().all(|name| current_files.contains(*name)),
        "{current_files:?}"
    );
    // Poll, because another node takes over while the first follower is unresponsive, and the file
    // may be rotated out before it is read.
    let written = wait::until(
        WAIT_TIMEOUT,
        "a complete backup from the first follower",
        async || {
            let leader = cluster.leader().await?;
            let writer = if leader == 0 { 1 } else { 0 };
            let newest = backup_names(shared.path()).pop_last().unwrap_or_default();
            if !newest.ends_with(&format!("-n{}.backup", writer + 1)) {
                bail!("the newest backup is {newest:?}, and the leader has index {leader}");
            }
            let inspected = hearth(&cluster, shared.path(), &["backup", "inspect", &newest]);
            ensure!(
                inspected.status.success(),
                String::from_utf8_lossy(&inspected.stderr).into_owned()
            );
            Ok(writer)
        },
    );
    let writer = written.await.unwrap();
    let metric = async |name| cluster.node(writer).client.metric(name).await.unwrap();
    assert!(metric("hearth_backup_age_seconds").await < 10);
    assert!(metric("hearth_backup_bytes").await > 100);

    // Another node takes over. Any backup that appears after the kill cannot be from the killed
    // node.
    cluster.kill(writer).unwrap();
    wait_for_new_backups(shared.path(), &mut backup_names(shared.path()), 2).await;
}

/// A quarantined follower still reports its status, but cannot read the state to back it up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn scheduled_backups_skip_quarantined_follower() {
    const VALUE: &str = "a value of which a single bit will change in the memory of one node";
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = start_scheduled(shared.path()).await;
    cluster.node(0).client.assert_put("damaged", VALUE).await;
    cluster.wait_converged().await.unwrap();
    let writer = if cluster.leader().await.unwrap() == 0 {
        1
    } else {
        0
    };
    wait_for_new_backups(shared.path(), &mut BTreeSet::new(), 1).await;

    let damaged = cluster.node(writer);
    damaged
        .process()
        .unwrap()
        .corrupt_memory(VALUE.as_bytes())
        .unwrap();
    let response = ApiClient::admin(damaged)
        .send("POST /v1/cluster/verify", &[], "")
        .await;
    assert_contains(&response.text(), ["\"differs\""]);
    // One backup may already have been in progress.
    let mut seen = backup_names(shared.path());
    wait_for_new_backups(shared.path(), &mut seen, 3).await;
    let newest = seen.last().unwrap();
    assert!(
        !newest.ends_with(&format!("-{}.backup", damaged.name)),
        "{newest}"
    );
}

/// Waits for `count` backups that are not in `seen`, and until `dir` holds at most the retained
/// backups plus a new one. There can briefly be more while two nodes disagree about which of them
/// writes backups.
async fn wait_for_new_backups(dir: &Path, seen: &mut BTreeSet<String>, count: usize) {
    let expected = seen.len() + count;
    wait::until(WAIT_TIMEOUT, "more backups", async || {
        let current_files = backup_names(dir);
        let is_rotated = current_files.len() <= 3;
        seen.extend(current_files.iter().cloned());
        ensure!(
            seen.len() >= expected && is_rotated,
            "saw {} of {expected} backups; current files: {current_files:?}",
            seen.len()
        );
        Ok(())
    })
    .await
    .unwrap();
}

/// Runs scheduled backups against an S3 server until one has failed. `respond` maps a request line
/// to a status and a body. Returns the request lines.
async fn requests_of_failed_s3_backup(respond: impl Fn(&str) -> (u16, &str)) -> Vec<String> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", server.local_addr().unwrap());
    let flags = [
        "--backup-interval=1s",
        "--backup-directory=s3://backups/prod",
    ];
    let mut cluster = Cluster::prepare(Options::new(1).flags(flags)).unwrap();
    let environment = [
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
    ];
    cluster
        .spawn_with(0, |command| _ = command.envs(environment))
        .unwrap();
    let mut requests = Vec::new();
    let serve = async {
        loop {
            let (mut stream, _) = server.accept().await.unwrap();
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            let line = head.lines().next().unwrap();
            requests.push(line.to_owned());
            let (status, body) = respond(line);
            let response = format!(
                "HTTP/1.1 {status} Status\r\nconnection: close\r\netag: \"1\"\r\n\
                 last-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
                 content-range: bytes 0-4/5\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            let length = head
                .lines()
                .find_map(|it| it.strip_prefix("content-length: "));
            let mut request_body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
            stream.read_exact(&mut request_body).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    };
    let failing = wait::until(WAIT_TIMEOUT, "the failure metric", async || {
        match cluster.node(0).client.metric("hearth_backup_failing").await {
            Ok(1) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    tokio::select! {
        () = serve => {}
        failing = failing => failing.unwrap(),
    }
    requests
}

/// Without a listing, a node can neither tell whether a backup is due nor prune old ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backup_is_not_uploaded_if_listing_is_denied() {
    let requests = requests_of_failed_s3_backup(|_| (403, "")).await;
    let is_read_only = requests.iter().all(|line| line.starts_with("GET "));
    assert!(is_read_only, "{requests:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploaded_backup_is_deleted_only_if_it_is_corrupt() {
    const XML: &str = "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>";
    for (head_status, get_status, is_corrupt) in
        [(403, 403, false), (200, 403, false), (200, 206, true)]
    {
        let requests = requests_of_failed_s3_backup(|line| match line.split_once(' ').unwrap() {
            ("HEAD", _) => (head_status, "wrong"),
            ("GET", target) if target.contains(".backup") => (get_status, "wrong"),
            _ => (200, XML),
        });
        let requests = requests.await;
        let was_sent = |text| requests.iter().any(|line| line.contains(text));
        assert!(was_sent("HEAD "), "{requests:?}");
        let is_deleted = was_sent("DELETE ") || was_sent("?delete");
        assert_eq!(is_deleted, is_corrupt, "{requests:?}");
    }
}

/// Saves a backup to the file `b` in the directory of `cluster`, and returns its header.
fn save_backup(cluster: &Cluster) -> Value {
    let arguments = ["backup", "save", "b", "-o", "json"];
    let saved = hearth(cluster, cluster.directory(), &arguments);
    serde_json::from_str(&expect_success(&saved)).unwrap()
}
