//! Saving, inspecting, restoring and scheduling backups of a running cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{bail, ensure};
use hearthdb_model::backup::{CHECKSUM_LINE_BYTES, checksum_line};
use hearthdb_testkit::http::{Outcome, Write};
use hearthdb_testkit::workload::{Workload, WriteMix};
use hearthdb_testkit::{Cluster, Options, binary, wait};
use serde_json::Value;

use crate::fixture::{
    Printed, WAIT_TIMEOUT, assert_contains, corrupt_memory, hearth, hearth_command, start_cluster,
    wait_for, wait_for_failure, wait_for_voters, wait_until,
};

/// Restores the backup that [`save_backup`] took of `source` into the first node of `target`, which
/// must not have been started. A pause would add a key, and so change the hash.
fn restore(source: &Cluster, target: &Cluster) -> Printed {
    let mut command =
        hearth_command(source, "backup restore b --pause-queues=false --name n1 --data-dir");
    Printed::new(command.arg(&target.node(0).data_dir).output())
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
        clients[0].write(Write::Put { key: "once", value: "first" }, Some("a-key")).await,
        Outcome::Acknowledged
    );

    let workload_during = Workload::start_with_mix(WriteMix::Varied, &clients, 2, "during");
    workload_during.wait_acknowledged(&[0, 1, 2], 10).await.unwrap();

    let header = save_backup(&cluster);

    workload_during.wait_acknowledged(&[0, 1, 2], 10).await.unwrap();
    workload_during.stop().await.unwrap();
    let revision = header["revision"].as_u64().unwrap();
    let last_revision = clients[0].revision().await.unwrap();
    assert!(last_revision > revision, "no writes were applied after the backup");

    let mut restored = prepare_single_node();
    restore(&cluster, &restored).expect_code(0);
    restored.restart_all().await.unwrap();
    let client = &restored.node(0).client;
    let (_, hash) = client.applied_index_and_hash().await.unwrap();
    assert_eq!(hash, header["state_hash"], "the restored state differs from the backup");
    assert!(
        client.revision().await.unwrap() > last_revision,
        "the restored cluster reuses revisions of the old cluster"
    );
    before.verify(client).await.unwrap();
    // The retry returns the old cluster's cached response instead of writing again.
    assert_eq!(
        client.write(Write::Put { key: "once", value: "first" }, Some("a-key")).await,
        Outcome::Acknowledged
    );
    assert_eq!(client.applied_index_and_hash().await.unwrap().1, hash, "applied twice");
    client.assert_put("after", "value").await;

    // The restored node is durable and restarts normally.
    restored.kill_and_restart(0).await.unwrap();
    restored.node(0).client.assert_value("after", "value").await;
    let (id, old_id) = (cluster_id(&restored).await, cluster_id(&cluster).await);
    assert!(id != old_id && header["cluster_id"] == old_id, "{id}, {old_id}");

    // The new cluster can be larger than the old one.
    drop(restored);
    let mut restored = Cluster::prepare(Options::new(5)).unwrap();
    restore(&cluster, &restored).expect_code(0);
    let first = restored.node(0).peer;
    (1..5).for_each(|i| restored.add_flag(i, format!("--join={first}")));
    restored.restart_all().await.unwrap();
    wait_for_voters(&restored, &["n1", "n2", "n3", "n4", "n5"]).await;
    assert_eq!(restored.wait_replicas_equal().await.unwrap().1, hash);
}

async fn cluster_id(cluster: &Cluster) -> String {
    cluster.node(0).client.cluster_status().await.unwrap().cluster_id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_overwrites_nothing_and_leaves_no_partial_node_when_killed() {
    let cluster = start_cluster(Options::new(1)).await;
    let value = "v".repeat(500_000);
    for number in 0..40 {
        cluster.node(0).client.assert_put(&format!("k{number}"), &value).await;
    }
    save_backup(&cluster);
    let file = cluster.directory().join("b");
    let mut restored = prepare_single_node();
    let data_dir = restored.node(0).data_dir.clone();
    let expect_refusal = |restored: &Cluster, reason: &str| {
        let refused = restore(&cluster, restored);
        refused.expect_error([reason]);
        assert_eq!((refused.code, refused.stderr.lines().count()), (Some(1), 1));
    };
    std::fs::create_dir(&data_dir).unwrap();
    std::fs::write(data_dir.join("mine"), "text").unwrap();
    expect_refusal(&restored, "is not empty: it contains \"mine\"");
    std::fs::remove_dir_all(&data_dir).unwrap();

    // Retry, because the restore may finish before it is killed.
    let killed = wait::retry(10, async |_| {
        let mut restoring = Command::new(binary::hearthd().unwrap());
        let mut restoring =
            restoring.arg("restore").arg(&file).arg("--data-dir").arg(&data_dir).spawn().unwrap();
        let has_files = async || {
            ["new.part/state", "identity.json"].iter().any(|name| data_dir.join(name).exists())
        };
        wait_until("the restore starts writing", has_files).await;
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
    let log = wait_for_failure(&mut restored, 0).await;
    assert_contains(&log, ["was not completed. Run the restore again"]);
    restore(&cluster, &restored).expect_code(0);
    expect_refusal(&restored, "is not empty");
    restored.restart_all().await.unwrap();
    restored.node(0).client.assert_value("k39", &value).await;
}

/// Returns the file names in a directory.
fn file_names(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().into_string().unwrap()).collect()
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
    foreign.iter().for_each(|name| std::fs::write(shared.path().join(name), "x").unwrap());

    let mut seen = BTreeSet::new();
    wait_for_new_backups(shared.path(), &mut seen, 5).await;
    let current_files = file_names(shared.path());
    assert!(foreign.iter().all(|name| current_files.contains(*name)), "{current_files:?}");
    // Poll, because another node takes over while the first follower is unresponsive, and the file
    // may be rotated out before it is read.
    let writer = wait_for("a complete backup from the first follower", async || {
        let leader = cluster.leader().await?;
        let writer = usize::from(leader == 0);
        let newest = backup_names(shared.path()).pop_last().unwrap_or_default();
        if !newest.ends_with(&format!("-n{}.backup", writer + 1)) {
            bail!("the newest backup is {newest:?}, and the leader has index {leader}");
        }
        let inspected =
            hearth_command(&cluster, "backup inspect").arg(shared.path().join(newest)).output()?;
        ensure!(inspected.status.success(), "{inspected:?}");
        Ok(writer)
    })
    .await;
    let metric = async |name| cluster.node(writer).client.metric(name).await.unwrap();
    assert!(metric("hearth_backup_age_seconds").await < 10);
    assert!(metric("hearth_backup_bytes").await > 100);

    // Another node takes over. Any backup that appears after the kill cannot be from the killed
    // node.
    cluster.kill(writer).unwrap();
    wait_for_new_backups(shared.path(), &mut backup_names(shared.path()), 2).await;
}

/// Waits until every node reports `expected` in the `field` of the backup status.
async fn wait_for_backup_status(cluster: &Cluster, field: &str, expected: Value) {
    wait_for("the backup status", async || {
        for client in cluster.clients() {
            let status = client.get("v1/cluster").await?.json()?;
            ensure!(status["backup"][field] == expected, "{}", status["backup"]);
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn download_counts_once_it_is_stored_unless_the_client_cannot_confirm() {
    let cluster = start_cluster(Options::new(1).flags(["--backup-age-max=1h"])).await;
    let client = cluster.node(0).client.patient();
    let last_time =
        async || client.get_json("v1/cluster").await.unwrap()["backup"]["last_time"].take();
    let save_to = |stdout: std::process::Stdio| {
        hearth_command(&cluster, "backup save -").stdout(stdout).output().unwrap().status.success()
    };
    let (reader, closed_pipe) = std::io::pipe().unwrap();
    drop(reader);
    assert!(!save_to(closed_pipe.into()));
    // Only the rename fails.
    std::fs::create_dir(cluster.directory().join("taken")).unwrap();
    hearth(&cluster, "backup save taken --force").expect_error(["cannot write"]);
    assert_eq!(last_time().await, Value::Null);
    assert_eq!(client.metric("hearth_backup_overdue").await.unwrap(), 1);

    let file = || std::fs::File::create(cluster.directory().join("redirected")).unwrap();
    let mut previous = Value::Null;
    for way in ["file", "redirection", "pipe", "HTTP"] {
        // The time has whole seconds.
        wait_until(way, async || {
            match way {
                "file" => _ = hearth(&cluster, "backup save b --force").expect_code(0),
                "redirection" => assert!(save_to(file().into())),
                "pipe" => assert!(save_to(std::process::Stdio::piped())),
                _ => assert_eq!(client.get("v1/backup").await.unwrap().status, 200),
            }
            last_time().await != previous
        })
        .await;
        previous = last_time().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_downloaded_and_scheduled_backups() {
    let mut cluster = start_cluster(Options::new(3)).await;
    assert_contains(&hearth(&cluster, "status").expect_code(0), ["NO RECENT BACKUP", "history: "]);
    assert_eq!(cluster.node(2).client.metric("hearth_backup_overdue").await.unwrap(), 1);
    // A slow member may miss an announcement.
    wait_until("the download is announced", async || {
        save_backup(&cluster);
        std::fs::remove_file(cluster.directory().join("b")).unwrap();
        cluster.node(2).client.metric("hearth_backup_overdue").await.unwrap() == 0
    })
    .await;
    (0..3).for_each(|i| cluster.kill(i).unwrap());
    cluster.restart_all().await.unwrap();
    wait_for_backup_status(&cluster, "state", "recent".into()).await;

    // Only the member that is last in line has a schedule.
    let directory = cluster.directory().join("backups");
    cluster.add_flag(2, format!("--backup-default-directory={}", directory.display()));
    cluster.add_flag(2, "--backup-interval=1s".to_owned());
    cluster.kill_and_restart(2).await.unwrap();
    wait_for_backup_status(&cluster, "node", "n3".into()).await;

    // A lack of space deletes nothing.
    cluster.kill(2).unwrap();
    let before = backup_names(&directory);
    cluster.add_flag(2, "--storage-disk-free-min=1000TB".to_owned());
    cluster.add_flag(2, "--backup-keep=1".to_owned());
    cluster.spawn(2).unwrap();
    wait_for_backup_status(&cluster, "failing", vec!["n3"].into()).await;
    assert_eq!(backup_names(&directory), before);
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
    let writer = usize::from(cluster.leader().await.unwrap() == 0);
    wait_for_new_backups(shared.path(), &mut BTreeSet::new(), 1).await;

    let damaged = cluster.node(writer);
    corrupt_memory(damaged, VALUE);
    let response = damaged.client.patient().send("POST /v1/cluster/verify", &[], "").await;
    assert_contains(&response.text(), ["\"differs\""]);
    // One backup may already have been in progress.
    let mut seen = backup_names(shared.path());
    wait_for_new_backups(shared.path(), &mut seen, 3).await;
    let newest = seen.last().unwrap();
    assert!(!newest.ends_with(&format!("-{}.backup", damaged.name)), "{newest}");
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_a_newer_feature_level_is_refused_by_every_reader() {
    let cluster = start_cluster(Options::new(1)).await;
    cluster.node(0).client.assert_put("t/1", "{}").await;
    let level = save_backup(&cluster)["feature_level"].as_u64().unwrap();
    assert_eq!(hearth(&cluster, "status -o json").expect_json(0)["level"], level);

    let saved = std::fs::read(cluster.directory().join("b")).unwrap();
    let mut lines = saved[..saved.len() - CHECKSUM_LINE_BYTES].splitn(3, |byte| *byte == b'\n');
    let (format, header, items) = (lines.next(), lines.next(), lines.next());
    let mut header: Value = serde_json::from_slice(header.unwrap()).unwrap();
    header["feature_level"] = (level + 1).into();
    let mut newer = [format.unwrap(), header.to_string().as_bytes(), items.unwrap()].join(&b'\n');
    newer.extend(checksum_line(xxhash_rust::xxh3::xxh3_128(&newer)).into_bytes());
    let path = cluster.directory().join("newer.backup");
    std::fs::write(&path, newer).unwrap();

    let refusal = format!("is from a cluster at feature level {}", level + 1);
    for line in [
        "backup inspect newer.backup",
        "backup export newer.backup --prefix t/",
        "backup restore newer.backup --name n1 --data-dir restored",
        "table export t --backup newer.backup",
        "sql --backup newer.backup SELECT(1)",
    ] {
        let printed = hearth(&cluster, line).expect_code(1);
        assert!(printed.contains(&refusal) && !printed.contains("t/1"), "{line}: {printed}");
    }
    assert!(!cluster.directory().join("restored").exists());
    let listed = hearth(&cluster, "backup list .").expect_code(0);
    assert_contains(&listed, ["LEVEL", &format!(" {} ", level + 1)]);

    let flag = format!("--bootstrap-backup={}", path.display());
    let mut empty = Cluster::prepare(Options::new(1).flags([flag.as_str()])).unwrap();
    empty.spawn(0).unwrap();
    assert_contains(&wait_for_failure(&mut empty, 0).await, [refusal.as_str()]);
}

/// Runs scheduled backups against an S3 server until one has failed. `respond` maps a request line
/// to a status and a body. Returns the request lines.
async fn requests_of_failed_s3_backup(respond: impl Fn(&str) -> (u16, &str)) -> Vec<String> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", server.local_addr().unwrap());
    let flags = ["--backup-interval=1s", "--backup-directory=s3://backups/prod"];
    let mut cluster = Cluster::prepare(Options::new(1).flags(flags)).unwrap();
    let environment = [
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
    ];
    cluster.spawn_with(0, |command| _ = command.envs(environment)).unwrap();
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
            let length = head.lines().find_map(|it| it.strip_prefix("content-length: "));
            let mut request_body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
            stream.read_exact(&mut request_body).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    };
    let failing = wait_until("the failure metric", async || {
        matches!(cluster.node(0).client.metric("hearth_backup_failing").await, Ok(1))
    });
    tokio::select! {
        () = serve => {}
        () = failing => {}
    }
    requests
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
    hearth(cluster, "backup save b -o json").expect_json(0)
}
