//! Recovering a cluster from a surviving node after permanent quorum loss, and rejoining a corrupt
//! node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_testing::http::{Client, Outcome};
use hearth_testing::workload::{Workload, WriteMix, put_until_acknowledged};
use hearth_testing::{Cluster, Options, cli, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_cluster_from_single_survivor() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients = cluster.clients();
    let writes = Workload::start_with_mix(WriteMix::Varied, &clients, 2, "old");
    writes
        .wait_acknowledged(&[0, 1, 2], 40, WAIT_TIMEOUT)
        .await
        .unwrap();
    let write_history = writes.stop().await.unwrap();
    let last_index = cluster.wait_converged().await.unwrap();
    let last_revision = clients[0].revision().await.unwrap();
    let (_, hash) = clients[0].applied_index_and_hash().await.unwrap();
    let recover = |data_dir: &Path, flags: &[&str]| {
        let mut command = cli::command(&[], &["cluster", "recover", "--data-dir"]).unwrap();
        command.arg(data_dir).args(flags).output().unwrap()
    };
    let running = recover(&cluster.node(0).data_dir, &["--yes"]);
    let message = String::from_utf8(running.stderr).unwrap();
    assert!(
        !running.status.success() && message.contains("in use by another process"),
        "{message}"
    );
    cluster.kill_all().unwrap();
    cluster.wait_data_dir_unlocked(0).unwrap();
    cluster.wipe_data_dir(1).unwrap();
    cluster.wipe_data_dir(2).unwrap();

    let survivor = cluster.node(0).data_dir.clone();
    let identity = std::fs::read(survivor.join("identity.json")).unwrap();
    let unconfirmed = recover(&survivor, &[]);
    let message = String::from_utf8(unconfirmed.stderr).unwrap();
    assert!(
        !unconfirmed.status.success() && message.contains("Pass --yes"),
        "{message}"
    );
    assert!(message.contains("with voters n1, n2, n3"), "{message}");
    assert_eq!(
        std::fs::read(survivor.join("identity.json")).unwrap(),
        identity,
        "the data changed without --yes"
    );

    let recovered = recover(&survivor, &["--yes"]);
    let (stdout_text, report) = (
        String::from_utf8(recovered.stdout).unwrap(),
        String::from_utf8(recovered.stderr).unwrap(),
    );
    println!("{report}{stdout_text}");
    // A leader elected in the meantime may have appended an entry.
    let end = report
        .split_once("ends at index ")
        .and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
    assert!(
        recovered.status.success() && end.is_some_and(|end: u64| end >= last_index),
        "{last_index}: {report}"
    );
    let old_data_dir = stdout_text
        .lines()
        .last()
        .unwrap()
        .rsplit(' ')
        .next()
        .unwrap()
        .to_owned();
    assert_eq!(
        std::fs::read(Path::new(&old_data_dir).join("identity.json")).unwrap(),
        identity
    );

    // A second run changes nothing.
    let identity = std::fs::read(survivor.join("identity.json")).unwrap();
    let again = recover(&survivor, &["--yes"]);
    let stdout_text = String::from_utf8(again.stdout).unwrap();
    assert!(
        again.status.success() && stdout_text.contains("nothing was changed"),
        "{stdout_text}"
    );
    assert_eq!(
        std::fs::read(survivor.join("identity.json")).unwrap(),
        identity,
        "the second run created another cluster"
    );

    // Start the survivor as the only member, with the same name and data.
    let mut single_node = Cluster::prepare(Options {
        nodes: 1,
        ..Options::default()
    })
    .unwrap();
    std::fs::rename(&survivor, &single_node.node(0).data_dir).unwrap();
    single_node.restart_all().await.unwrap();
    let client = &single_node.node(0).client;
    let (_, recovered_hash) = client.applied_index_and_hash().await.unwrap();
    let revision = client.revision().await.unwrap();
    assert!(
        recovered_hash == hash && revision > last_revision,
        "hash {recovered_hash} at revision {revision}, previously {hash} at {last_revision}"
    );
    write_history.verify(client).await.unwrap();
    assert_eq!(
        client.put_key("after", "value").await,
        Outcome::Acknowledged
    );
}

/// Flips a bit in the middle of the log records in `data_dir`, and returns the file's path and new
/// contents.
fn corrupt_log(data_dir: &Path) -> (PathBuf, Vec<u8>) {
    let files = std::fs::read_dir(data_dir.join("log"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let file = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .min()
        .unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&file, &bytes).unwrap();
    (file, bytes)
}

/// Waits for node `i` to fail, and returns its fatal error message.
async fn fatal_error(cluster: &mut Cluster, i: usize) -> String {
    assert_eq!(cluster.wait_stopped(i).await.unwrap().code(), Some(1));
    let log = std::fs::read_to_string(&cluster.node(i).log).unwrap();
    log.lines()
        .rfind(|line| line.starts_with("hearthd: "))
        .unwrap()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_node_rejoins_unless_it_may_hold_last_copy() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients = cluster.clients();
    let writes = Workload::start_with_mix(WriteMix::Varied, &clients, 2, "old");
    writes
        .wait_acknowledged(&[0, 1, 2], 40, WAIT_TIMEOUT)
        .await
        .unwrap();
    let write_history = writes.stop().await.unwrap();
    cluster.wait_converged().await.unwrap();
    let victim = (cluster.leader().await.unwrap() + 1) % 3;
    let data_dir = cluster.node(victim).data_dir.clone();

    // No other node is running, so this may be the last copy of the data.
    cluster.kill_all().unwrap();
    let (file, corrupt_bytes) = corrupt_log(&data_dir);
    cluster.spawn(victim).unwrap();
    let message = fatal_error(&mut cluster, victim).await;
    assert!(
        message.contains("offset") && message.contains("may be the last copy"),
        "{message}"
    );
    assert_eq!(
        std::fs::read(&file).unwrap(),
        corrupt_bytes,
        "the corrupt file was modified"
    );

    // The node rejoins once a quorum is running.
    cluster.add_flag(victim, "--rejoin");
    for other in (0..3).filter(|i| *i != victim) {
        cluster.spawn(other).unwrap();
    }
    cluster.wait_ready().await.unwrap();
    cluster.restart(victim).await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    write_history.verify(&clients[victim]).await.unwrap();
    let aside = std::fs::read_dir(&data_dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let aside = aside
        .into_iter()
        .find(|path| path.to_str().unwrap().contains("/aside-"))
        .unwrap();
    assert_eq!(
        std::fs::read(aside.join("log").join(file.file_name().unwrap())).unwrap(),
        corrupt_bytes
    );

    // The number of voters is restored, and the flag has no effect on an intact node.
    let three_voters = async |client: &Client| {
        let members = client.get_json("v1/cluster").await.unwrap()["members"].clone();
        let members = members.as_array().unwrap().clone();
        members.len() == 3 && members.iter().all(|member| member["role"] == "voter")
    };
    wait::until(WAIT_TIMEOUT, "three voters", async || {
        if three_voters(&clients[victim]).await {
            Ok(())
        } else {
            Err("the membership differs".to_owned())
        }
    })
    .await
    .unwrap();
    cluster.kill(victim).unwrap();
    cluster.restart(victim).await.unwrap();
    put_until_acknowledged(&clients[victim], "after", "value", WAIT_TIMEOUT)
        .await
        .unwrap();
}
