//! Backups of a running cluster, and what becomes of them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::bail;
use hearth_testing::cluster::options::STEADY;
use hearth_testing::http::{Client, Outcome};
use hearth_testing::workload::{Workload, Writes};
use hearth_testing::{Cluster, Options, binary, cli, wait};
use serde_json::Value;

const BOUND: Duration = Duration::from_secs(90);

/// Runs `hearth ARGS` in `dir`, for the nodes of `cluster`.
fn hearth(cluster: &Cluster, dir: &Path, args: &[&str]) -> Output {
    cli::command(&cluster.endpoints(), args).unwrap().current_dir(dir).output().unwrap()
}

/// What it printed when it succeeded.
fn done(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {stderr}", output.status);
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// What it complained of when it failed: one line.
fn refused(output: &Output) -> String {
    let stderr = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!((output.status.code(), stderr.lines().count()), (Some(1), 1), "{stderr}");
    stderr
}

/// Makes the data directory of the only node of `cluster`, which was not started yet, from a backup.
fn restore(cluster: &Cluster, file: &Path) -> Output {
    let node = cluster.node(0);
    let (dir, file) = (node.data_dir.to_str().unwrap(), file.to_str().unwrap());
    hearth(
        cluster,
        cluster.directory(),
        &["backup", "restore", file, "--data-dir", dir, "--name", &node.name],
    )
}

fn single() -> Cluster {
    Cluster::prepare(Options { nodes: 1, ..Options::default() }).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_has_all_that_was_acknowledged_before_it() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let before = Workload::start_with(Writes::Varied, &clients, 2, "before");
    before.wait_acknowledged(&[0, 1, 2], 40, BOUND).await.unwrap();
    let before = before.stop().await.unwrap();
    assert_eq!(clients[0].put_key_once("once", "first", "a-key").await, Outcome::Acknowledged);

    let during = Workload::start_with(Writes::Varied, &clients, 2, "during");
    during.wait_acknowledged(&[0, 1, 2], 10, BOUND).await.unwrap();
    let dir = cluster.directory().to_owned();
    let saved = hearth(&cluster, &dir, &["backup", "save", "b", "-o", "json"]);
    let header: Value = serde_json::from_str(&done(&saved)).unwrap();
    during.wait_acknowledged(&[0, 1, 2], 10, BOUND).await.unwrap();
    during.stop().await.unwrap();
    let revision = header["revision"].as_u64().unwrap();
    let last = cluster.wait_converged().await.unwrap();
    println!("a backup at revision {revision} of a cluster that went on to {last}: {header}");
    assert!(last > revision, "there was no load");

    let mut restored = single();
    done(&restore(&restored, &dir.join("b")));
    restored.restart_all().await.unwrap();
    let client = &restored.node(0).client;
    let (applied, hash) = client.state().await.unwrap();
    assert_eq!(hash, header["state_hash"], "another state");
    assert!(applied > last, "revisions of the old cluster are given out again");
    before.check(client).await.unwrap();
    // The answer of the old cluster, and not another write.
    assert_eq!(client.put_key_once("once", "first", "a-key").await, Outcome::Acknowledged);
    assert_eq!(client.state().await.unwrap().1, hash, "applied twice");
    assert_eq!(client.put_key("after", "value").await, Outcome::Acknowledged);

    // It is durable, and starts like any other.
    restored.kill(0).unwrap();
    restored.restart(0).await.unwrap();
    assert_eq!(restored.node(0).client.key("after").await.unwrap().as_deref(), Some("value"));
    let (id, old_id) = (cluster_id(&restored).await, cluster_id(&cluster).await);
    assert!(id != old_id && header["cluster_id"] == old_id, "{id}, {old_id}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_becomes_a_cluster_of_five() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let writes = Workload::start_with(Writes::Varied, &clients, 2, "w");
    writes.wait_acknowledged(&[0, 1, 2], 30, BOUND).await.unwrap();
    let dir = cluster.directory().to_owned();
    let saved = hearth(&cluster, &dir, &["backup", "save", "b", "-o", "json"]);
    writes.stop().await.unwrap();
    let header: Value = serde_json::from_str(&done(&saved)).unwrap();

    let mut restored = Cluster::prepare(Options { nodes: 5, ..Options::default() }).unwrap();
    done(&restore(&restored, &dir.join("b")));
    let first = restored.node(0).peer;
    (1..5).for_each(|i| restored.add_flag(i, format!("--join={first}")));
    restored.restart_all().await.unwrap();
    let voters = async || {
        let status =
            restored.node(0).client.get_json("v1/cluster").await.map_err(|error| error.to_string())?;
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let voters = members.iter().filter(|member| member["role"] == "voter").count();
        if voters == 5 { Ok(()) } else { Err(format!("{voters} voters")) }
    };
    wait::until(BOUND, "five voters", voters).await.unwrap();
    let (revision, hash) = restored.wait_equal().await.unwrap();
    println!("revision {} became {revision}", header["revision"]);
    assert_eq!(hash, header["state_hash"]);
}

async fn cluster_id(cluster: &Cluster) -> Value {
    cluster.node(0).client.get_json("v1/cluster").await.unwrap()["cluster_id"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_whole_backup_is_refused_and_nothing_is_changed() {
    let cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    for number in 0..50 {
        let outcome = cluster.node(0).client.put_key(&format!("k{number}"), "value").await;
        assert_eq!(outcome, Outcome::Acknowledged);
    }
    let dir = cluster.directory();
    done(&hearth(&cluster, dir, &["backup", "save", "good"]));
    let good = std::fs::read(dir.join("good")).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 0x10;
    let newer = String::from_utf8_lossy(&good[..16]).replace('1', "2").into_bytes();
    let restored = single();
    for (name, bytes, part) in [
        ("flipped", &flipped, "is damaged"),
        ("cut", &good[..good.len() / 2].to_vec(), "is truncated"),
        ("newer", &[&newer, &good[16..]].concat(), ""),
        ("empty", &Vec::new(), "is not a Hearth backup"),
    ] {
        let file = dir.join(name);
        std::fs::write(&file, bytes).unwrap();
        let inspected = refused(&hearth(&cluster, dir, &["backup", "inspect", name]));
        assert!(inspected.contains(name) && inspected.contains(part), "{inspected}");
        let refused = refused(&restore(&restored, &file));
        assert!(refused.contains(name) && refused.contains(part), "{refused}");
        assert!(!restored.node(0).data_dir.exists());
    }

    // Nor does a good one replace anything.
    let data_dir = &restored.node(0).data_dir;
    std::fs::create_dir(data_dir).unwrap();
    std::fs::write(data_dir.join("mine"), "text").unwrap();
    let message = refused(&restore(&restored, &dir.join("good")));
    assert!(message.contains("is not empty: it contains \"mine\""), "{message}");
    std::fs::remove_file(data_dir.join("mine")).unwrap();
    done(&restore(&restored, &dir.join("good")));
    let message = refused(&restore(&restored, &dir.join("good")));
    assert!(message.contains("is not empty"), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_is_killed_leaves_no_node_with_less() {
    let cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    let value = "v".repeat(500_000);
    for number in 0..40 {
        let outcome = cluster.node(0).client.put_key(&format!("k{number}"), &value).await;
        assert_eq!(outcome, Outcome::Acknowledged);
    }
    done(&hearth(&cluster, cluster.directory(), &["backup", "save", "b"]));
    let file = cluster.directory().join("b");
    let mut restored = single();
    let data_dir = restored.node(0).data_dir.clone();
    // It may have written all before it is killed.
    let killed = wait::retry(10, async |_| {
        let mut restoring = Command::new(binary::hearthd().unwrap());
        let mut restoring =
            restoring.arg("restore").arg(&file).arg("--data-dir").arg(&data_dir).spawn().unwrap();
        let begun = wait::until(BOUND, "the restore writes", async || {
            let is_there =
                ["new.part/state", "identity.json"].iter().any(|name| data_dir.join(name).exists());
            if is_there { Ok(()) } else { Err("nothing yet".to_owned()) }
        });
        begun.await.unwrap();
        restoring.kill().unwrap();
        restoring.wait().unwrap();
        if !data_dir.join("new.part").exists() {
            std::fs::remove_dir_all(&data_dir).unwrap();
            bail!("the restore had written all before it was killed");
        }
        Ok(())
    });
    killed.await.unwrap();
    assert!(!data_dir.join("identity.json").exists());

    // It must not begin with nothing, as if that were all.
    restored.spawn(0).unwrap();
    assert_eq!(restored.wait_stopped(0).await.unwrap().code(), Some(1));
    let log = std::fs::read_to_string(&restored.node(0).log).unwrap();
    assert!(log.contains("a restore into it was not completed: run it again"), "{log}");
    done(&restore(&restored, &file));
    restored.restart_all().await.unwrap();
    assert_eq!(restored.node(0).client.key("k39").await.unwrap(), Some(value));
}

/// The names in a directory.
fn names(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().into_string().unwrap()).collect()
}

/// Those of them that are backups of the cluster under test.
fn backups(dir: &Path) -> BTreeSet<String> {
    let is_ours = |name: &String| name.ends_with(".backup") && !name.contains("-00000000-");
    names(dir).into_iter().filter(is_ours).collect()
}

/// Three nodes that back themselves up to `dir` each second, and keep two backups.
async fn start_scheduled(dir: &Path) -> Cluster {
    let directory = format!("--backup-directory={}", dir.display());
    let schedule = ["--backup-interval=1s", directory.as_str(), "--backup-keep=2"];
    let flags = schedule.into_iter().chain(STEADY).map(str::to_owned).collect();
    Cluster::start(Options { flags, ..Options::default() }).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_are_written_by_one_node_and_rotate() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = start_scheduled(shared.path()).await;
    assert_eq!(cluster.node(0).client.put_key("k", "v").await, Outcome::Acknowledged);
    // A file of somebody else's, and a backup of another cluster.
    let foreign = ["hearth-00000000-20200101T000000Z-n1.backup", "notes"];
    foreign.iter().for_each(|name| std::fs::write(shared.path().join(name), "x").unwrap());

    let mut seen = BTreeSet::new();
    wait_for_more(shared.path(), &mut seen, 5).await;
    let now = names(shared.path());
    assert!(foreign.iter().all(|name| now.contains(*name)), "{now:?}");
    // Another node writes one while the first follower does not answer, and the file may be gone before it is read.
    let written = wait::until(BOUND, "a whole backup by the first follower", async || {
        let leader = cluster.leader().await.map_err(|error| format!("{error:#}"))?;
        let writer = if leader == 0 { 1 } else { 0 };
        let newest = backups(shared.path()).pop_last().unwrap_or_default();
        if !newest.ends_with(&format!("-n{}.backup", writer + 1)) {
            return Err(format!("{newest:?}, and node {leader} leads, counted from 0"));
        }
        let inspected = hearth(&cluster, shared.path(), &["backup", "inspect", &newest]);
        let is_whole = inspected.status.success();
        if is_whole { Ok(writer) } else { Err(String::from_utf8_lossy(&inspected.stderr).into_owned()) }
    });
    let writer = written.await.unwrap();
    assert!(cluster.node(writer).client.metric("hearth_backup_age_seconds").await.unwrap() < 10);
    assert!(cluster.node(writer).client.metric("hearth_backup_bytes").await.unwrap() > 100);

    // Another one goes on: the dead one has written what is there now, and no more.
    cluster.kill(writer).unwrap();
    wait_for_more(shared.path(), &mut backups(shared.path()), 2).await;
}

/// A follower that is out of service still says how it stands, and cannot read what it would write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn scheduled_backups_go_on_without_a_follower_that_is_out_of_service() {
    const VALUE: &str = "a value of which a single bit will change in the memory of one node";
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = start_scheduled(shared.path()).await;
    assert_eq!(cluster.node(0).client.put_key("damaged", VALUE).await, Outcome::Acknowledged);
    cluster.wait_converged().await.unwrap();
    let writer = if cluster.leader().await.unwrap() == 0 { 1 } else { 0 };
    wait_for_more(shared.path(), &mut BTreeSet::new(), 1).await;

    let damaged = cluster.node(writer);
    damaged.process().unwrap().damage_memory(VALUE.as_bytes()).unwrap();
    let verify = damaged.client.url(&["v1", "cluster", "verify"]);
    let found = damaged.client.send(hyper::Method::POST, verify).await.unwrap();
    assert!(found.text().contains("\"differs\""), "{}", found.text());
    // One may have been underway.
    let mut seen = backups(shared.path());
    wait_for_more(shared.path(), &mut seen, 3).await;
    let newest = seen.last().unwrap();
    assert!(!newest.ends_with(&format!("-{}.backup", damaged.name)), "{newest}");
}

/// Waits for `count` backups that were not `seen` before, and until there are no more than are kept, and one that is new.
/// Two nodes that disagree who is to write have one more for a moment.
async fn wait_for_more(dir: &Path, seen: &mut BTreeSet<String>, count: usize) {
    let wanted = seen.len() + count;
    wait::until(BOUND, "more backups", async || {
        let now = backups(dir);
        let is_rotated = now.len() <= 3;
        seen.extend(now.iter().cloned());
        if seen.len() >= wanted && is_rotated {
            return Ok(());
        }
        Err(format!("{} of {wanted}, and there are {now:?}", seen.len()))
    })
    .await
    .unwrap();
}
