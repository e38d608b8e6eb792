//! Node startup and shutdown. Nodes form one cluster regardless of the order of the member list, an
//! invalid start fails with a clear error and modifies nothing, and a graceful shutdown transfers
//! leadership.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use hearthdb_testkit::address::{free_address, process_loopback};
use hearthdb_testkit::cluster::node::node_arguments;
use hearthdb_testkit::data_files::walk;
use hearthdb_testkit::process::run_to_exit;
use hearthdb_testkit::{Cluster, Options, wait};
use rustix::process::Signal;

use crate::fixture::{
    leader_and_followers, read_log, retry, start_cluster, wait_for_text, wait_until,
};

const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum leadership transfer time. It is well below an election timeout, which shows that
/// leadership was transferred rather than lost.
const TRANSFER_TIME_MAX: Duration = Duration::from_millis(500);
const TRANSFER_ATTEMPTS: usize = 5;

/// The modification time of every file and directory under a path, and the contents of every file.
type Listing = BTreeMap<PathBuf, (SystemTime, Option<Vec<u8>>)>;

fn listing(path: &Path) -> Listing {
    let read = |path: PathBuf| {
        let (modified, contents) =
            (path.metadata().unwrap().modified().unwrap(), std::fs::read(&path).ok());
        (path, (modified, contents))
    };
    walk(path).into_iter().map(read).collect()
}

/// Asserts that a start fails with `code` and a one-line error that has all of `expected`, and that
/// it does not modify `untouched`.
async fn assert_invalid_start(
    arguments: &[String],
    code: i32,
    expected: &[&str],
    untouched: &Path,
) {
    let before = listing(untouched);
    let output = run_to_exit(arguments, EXIT_TIMEOUT).await.unwrap();
    let after = listing(untouched);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(code)
            && expected.iter().all(|part| stderr.contains(part))
            && stderr.trim_end().lines().count() == 1
            && !stderr.contains("panicked"),
        "{arguments:?}: expected code {code} and one line with {expected:?}, got {output:?}"
    );
    let mut paths = before.keys().chain(after.keys());
    let changed = paths.find(|path| before.get(*path) != after.get(*path));
    assert_eq!(changed, None, "{arguments:?}");
}

#[tokio::test]
async fn invalid_start_prints_one_line_error_and_modifies_nothing() {
    let mut cluster = start_cluster(Options::new(1)).await;
    let owner = cluster.node(0);
    let (data_dir, valid_arguments, own_peer) =
        (owner.data_dir.clone(), owner.arguments.clone(), owner.peer);
    let empty = tempfile::tempdir().unwrap();
    let config = cluster.directory().join("unknown.toml");
    std::fs::write(&config, "name = \"n1\"\nno_such_key = 1\n").unwrap();
    let file = cluster.directory().join("a-file");
    std::fs::write(&file, "not a directory").unwrap();

    // Arguments for a single node `name` in `dir`, with unused addresses.
    let single_node_arguments = |name: &str, dir: &Path| {
        let (http, peer) = (free_address().unwrap(), free_address().unwrap());
        node_arguments(name, dir, http, peer, &format!("{name}={peer}"))
    };

    // Start while the directory's owner is running. Pause the owner, so that it cannot modify the
    // directory itself.
    cluster.pause(0).unwrap();
    let data_dir_text = data_dir.to_str().unwrap();
    let in_use = single_node_arguments("n1", &data_dir);
    assert_invalid_start(&in_use, 1, &[data_dir_text], &data_dir).await;
    cluster.resume(0).unwrap();
    assert_eq!(cluster.terminate(0).await.unwrap().code(), Some(0));

    let listener = TcpListener::bind((process_loopback(), 0)).unwrap();
    let address_in_use = listener.local_addr().unwrap().to_string();
    let other_cluster = start_cluster(Options::new(1)).await;
    let foreign =
        format!("n1={own_peer},n2={},n3={}", other_cluster.node(0).peer, free_address().unwrap());
    let new_node = single_node_arguments("n1", empty.path());
    for (flags, code, expected) in [
        (&[("--http-listen", "nowhere")][..], 2, &["nowhere"][..]),
        (&[("--no-such-flag", "1")], 2, &["--no-such-flag"]),
        (&[("--config", config.to_str().unwrap())], 2, &["no_such_key", "unknown.toml"]),
        (&[("--http-listen", &address_in_use)], 1, &[&address_in_use]),
        (
            &[("--peer-listen", &address_in_use), ("--peer-advertise", &own_peer.to_string())],
            1,
            &[&address_in_use],
        ),
        (&[("--initial-cluster", &foreign)], 1, &[data_dir_text, "cluster"]),
    ] {
        assert_invalid_start(&with_overrides(&valid_arguments, flags), code, expected, &data_dir)
            .await;
    }
    for (arguments, expected, untouched) in [
        (
            with_overrides(&new_node, &[("--http-listen", &address_in_use)]),
            &[&*address_in_use][..],
            empty.path(),
        ),
        (single_node_arguments("other", &data_dir), &[data_dir_text, "n1", "other"], &data_dir),
        (single_node_arguments("n1", &file), &[file.to_str().unwrap()], cluster.directory()),
        (single_node_arguments("n1", Path::new("/proc/hearth")), &["/proc/hearth"], empty.path()),
    ] {
        assert_invalid_start(&arguments, 1, expected, untouched).await;
    }

    // The owner still starts after all these attempts.
    cluster.restart(0).await.unwrap();
}

/// Returns `arguments` with the given flags set to new values. Missing flags are appended.
fn with_overrides(arguments: &[String], overrides: &[(&str, &str)]) -> Vec<String> {
    let mut arguments = arguments.to_vec();
    for (flag, value) in overrides {
        match arguments.iter().position(|argument| argument == flag) {
            Some(index) => arguments[index + 1] = (*value).to_owned(),
            None => arguments.extend([(*flag).to_owned(), (*value).to_owned()]),
        }
    }
    arguments
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_bootstrap_once_and_transfer_leadership_on_shutdown() {
    // The harness lists the members in a different order for each node.
    let mut cluster = start_cluster(Options::default()).await;
    let initial_ids = cluster_ids(&cluster).await.unwrap();
    assert!(
        initial_ids.iter().all(|id| *id == initial_ids[0]),
        "more than one cluster: {initial_ids:?}"
    );
    // The first members connect to nodes that are still joining, which must not be logged as a
    // rejection.
    for node in cluster.nodes() {
        let log = read_log(node);
        assert!(!log.contains("rejected a peer"), "a healthy start looks like a lost disk: {log}");
    }

    // After SIGTERM to the leader, another node takes over well before the election timeout. The
    // machine may be busy, so only the fastest of several attempts must meet the limit.
    let transferred = wait::retry(TRANSFER_ATTEMPTS, async |_| {
        let [leader, others @ ..] = leader_and_followers(&mut cluster).await;
        cluster.signal(leader, Signal::TERM).unwrap();
        let signalled = Instant::now();
        cluster.leader_among(&others).await.unwrap();
        let transfer_time = signalled.elapsed();
        assert_eq!(cluster.wait_stopped(leader).await.unwrap().code(), Some(0));
        cluster.restart(leader).await.unwrap();
        ensure!(
            transfer_time < TRANSFER_TIME_MAX,
            "a new leader took {transfer_time:?} after SIGTERM"
        );
        Ok(())
    });
    transferred.await.unwrap();

    // When all nodes stop at once, the leader has no transfer target and must not wait for one.
    // Retry, because the machine may stall before every node has received the signal.
    retry(async |_| {
        let logs = cluster.nodes().iter().map(read_log);
        let before: Vec<usize> = logs.map(|log| log.lines().count()).collect();
        (0..3).for_each(|i| cluster.signal(i, Signal::TERM).unwrap());
        let mut transfer_timeouts = Vec::new();
        for (i, before) in before.into_iter().enumerate() {
            assert_eq!(cluster.wait_stopped(i).await.unwrap().code(), Some(0), "n{}", i + 1);
            let log = read_log(cluster.node(i));
            let errors: Vec<&str> = log.lines().filter(|line| line.contains(" ERROR ")).collect();
            assert!(errors.is_empty(), "n{}: {errors:#?}", i + 1);
            let shutdown_lines = log.lines().skip(before);
            transfer_timeouts.extend(
                shutdown_lines
                    .filter(|line| line.contains("transfer did not complete"))
                    .map(str::to_owned),
            );
        }
        cluster.restart_all().await.unwrap();
        ensure!(transfer_timeouts.is_empty(), "{transfer_timeouts:#?}");
        Ok(())
    })
    .await;
    assert_eq!(
        cluster_ids(&cluster).await.unwrap(),
        initial_ids,
        "the cluster ID changed after a restart"
    );
}

/// When a container restarts at the same address, a load balancer may send requests before its
/// first health check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_waits_for_starting_node() {
    let mut cluster =
        Cluster::prepare(Options::default().flags(["--request-timeout=60s"])).unwrap();
    cluster.spawn(0).unwrap();
    let first = &cluster.node(0).client;
    wait_until("the node is live", async || {
        first.get("livez").await.is_ok_and(|reply| reply.status == 200)
    })
    .await;
    let long_timeout_client = first.patient();
    let mut request =
        tokio::spawn(
            async move { long_timeout_client.request("PUT /v1/kv/early", &[], "x").await },
        );
    // The cluster cannot form without the other nodes, so the request stays pending.
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut request).await.is_err());
    cluster.spawn(1).unwrap();
    cluster.spawn(2).unwrap();
    assert_eq!(request.await.unwrap().unwrap().status, 201);
}

/// Returns each node's `cluster_id`, and checks its member list.
async fn cluster_ids(cluster: &Cluster) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for node in cluster.nodes() {
        let status = node.client.cluster_status().await?;
        let names: Vec<_> = status.members.iter().map(|member| &member.name).collect();
        ensure!(names == ["n1", "n2", "n3"], "{}: members {names:?}", node.name);
        ensure!(!status.cluster_id.is_empty(), "{}: no cluster_id in {status:?}", node.name);
        ids.push(status.cluster_id);
    }
    Ok(ids)
}

/// Unless all three nodes are up, the bootstrap node cannot distinguish a first start from a lost
/// disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_bootstrap_node_does_not_form_second_cluster_with_empty_node() {
    let mut cluster = start_cluster(Options::default()).await;
    cluster.kill_all().unwrap();
    for i in [0, 2] {
        cluster.wipe_data_dir(i).unwrap();
        cluster.spawn(i).unwrap();
    }
    // The two empty nodes are a majority, but must wait for n2, which knows the existing cluster.
    let waiting = "first start: all 3 nodes must be up; missing=n2 at ";
    wait_for_text(&cluster.node(0).log, waiting).await;
    assert!(!cluster.node(0).data_dir.join("identity.json").exists());
    cluster.spawn(1).unwrap();
    wait_for_text(&cluster.node(0).log, "hearth cluster recover").await;
    assert!(!cluster.node(0).data_dir.join("identity.json").exists());
}
