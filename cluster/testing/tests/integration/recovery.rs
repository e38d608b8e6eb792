//! A majority is lost for good, and a cluster is made of who is left; a damaged node replaces itself.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_testing::http::{Client, Outcome};
use hearth_testing::workload::{Workload, Writes, put_until_acknowledged};
use hearth_testing::{Cluster, Options, cli, wait};

const BOUND: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_left_of_three_goes_on_with_all_that_it_has() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let writes = Workload::start_with(Writes::Varied, &clients, 2, "old");
    writes.wait_acknowledged(&[0, 1, 2], 40, BOUND).await.unwrap();
    let ledger = writes.stop().await.unwrap();
    let last = cluster.wait_converged().await.unwrap();
    let (_, hash) = clients[0].state().await.unwrap();
    let recover = |data_dir: &Path, flags: &[&str]| {
        let mut command = cli::command(&[], &["cluster", "recover", "--data-dir"]).unwrap();
        command.arg(data_dir).args(flags).output().unwrap()
    };
    let running = recover(&cluster.node(0).data_dir, &["--yes"]);
    let message = String::from_utf8(running.stderr).unwrap();
    assert!(!running.status.success() && message.contains("in use by another process"), "{message}");
    cluster.kill_all().unwrap();
    cluster.wait_released(0).unwrap();
    cluster.wipe(1).unwrap();
    cluster.wipe(2).unwrap();

    let survivor = cluster.node(0).data_dir.clone();
    let identity = std::fs::read(survivor.join("identity.json")).unwrap();
    let asked = recover(&survivor, &[]);
    let message = String::from_utf8(asked.stderr).unwrap();
    assert!(!asked.status.success() && message.contains("pass --yes"), "{message}");
    assert!(message.contains("the voters n1, n2, n3"), "{message}");
    assert_eq!(std::fs::read(survivor.join("identity.json")).unwrap(), identity, "changed without a yes");

    let recovered = recover(&survivor, &["--yes"]);
    let (told, report) =
        (String::from_utf8(recovered.stdout).unwrap(), String::from_utf8(recovered.stderr).unwrap());
    println!("{report}{told}");
    // A leader that was elected meanwhile has added an entry.
    let end = report.split_once("ends at index ").and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
    assert!(recovered.status.success() && end.is_some_and(|end: u64| end >= last), "{last}: {report}");
    let aside = told.lines().last().unwrap().rsplit(' ').next().unwrap().to_owned();
    assert_eq!(std::fs::read(Path::new(&aside).join("identity.json")).unwrap(), identity);

    // Run again, it changes nothing.
    let identity = std::fs::read(survivor.join("identity.json")).unwrap();
    let again = recover(&survivor, &["--yes"]);
    let told = String::from_utf8(again.stdout).unwrap();
    assert!(again.status.success() && told.contains("nothing was changed"), "{told}");
    assert_eq!(std::fs::read(survivor.join("identity.json")).unwrap(), identity, "another cluster");

    // The same name and data, as the only member.
    let mut alone = Cluster::prepare(Options { nodes: 1, ..Options::default() }).unwrap();
    std::fs::rename(&survivor, &alone.node(0).data_dir).unwrap();
    alone.restart_all().await.unwrap();
    let client = &alone.node(0).client;
    let (applied, found) = client.state().await.unwrap();
    assert!(found == hash && applied > last, "{found} at {applied}, {hash} at {last} before");
    ledger.check(client).await.unwrap();
    assert_eq!(client.put_key("after", "value").await, Outcome::Acknowledged);
}

/// Flips a bit in the middle of what the log in `data_dir` holds, and gives the file and its content.
fn damage(data_dir: &Path) -> (PathBuf, Vec<u8>) {
    let files = std::fs::read_dir(data_dir.join("log")).unwrap().map(|file| file.unwrap().path());
    let file = files.filter(|path| path.extension().is_some_and(|end| end == "wal")).min().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&file, &bytes).unwrap();
    (file, bytes)
}

/// What the node `i` said when it ended by itself.
async fn last_words(cluster: &mut Cluster, i: usize) -> String {
    assert_eq!(cluster.wait_stopped(i).await.unwrap().code(), Some(1));
    let log = std::fs::read_to_string(&cluster.node(i).log).unwrap();
    log.lines().rfind(|line| line.starts_with("hearthd: ")).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_node_replaces_itself_and_never_the_last_copy() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let writes = Workload::start_with(Writes::Varied, &clients, 2, "old");
    writes.wait_acknowledged(&[0, 1, 2], 40, BOUND).await.unwrap();
    let ledger = writes.stop().await.unwrap();
    cluster.wait_converged().await.unwrap();
    let victim = (cluster.leader().await.unwrap() + 1) % 3;
    let data_dir = cluster.node(victim).data_dir.clone();

    // Nobody else is there: this may be the last copy.
    cluster.kill_all().unwrap();
    let (file, damaged) = damage(&data_dir);
    cluster.spawn(victim).unwrap();
    let message = last_words(&mut cluster, victim).await;
    assert!(message.contains("start it once with --rejoin"), "{message}");
    cluster.add_flag(victim, "--rejoin");
    cluster.spawn(victim).unwrap();
    let message = last_words(&mut cluster, victim).await;
    assert!(message.contains("offset") && message.contains("may be the last copy"), "{message}");
    assert_eq!(std::fs::read(&file).unwrap(), damaged, "touched");

    // The same command, now that a majority is there.
    for other in (0..3).filter(|i| *i != victim) {
        cluster.spawn(other).unwrap();
    }
    cluster.wait_ready().await.unwrap();
    cluster.restart(victim).await.unwrap();
    cluster.wait_equal().await.unwrap();
    ledger.check(&clients[victim]).await.unwrap();
    let aside = std::fs::read_dir(&data_dir).unwrap().map(|entry| entry.unwrap().path());
    let aside = aside.into_iter().find(|path| path.to_str().unwrap().contains("/aside-")).unwrap();
    assert_eq!(std::fs::read(aside.join("log").join(file.file_name().unwrap())).unwrap(), damaged);

    // As many voters as before, and the flag does no harm to a node that is intact.
    let three_voters = async |client: &Client| {
        let members = client.get_json("v1/cluster").await.unwrap()["members"].clone();
        let members = members.as_array().unwrap().clone();
        members.len() == 3 && members.iter().all(|member| member["role"] == "voter")
    };
    wait::until(BOUND, "three voters", async || match three_voters(&clients[victim]).await {
        true => Ok(()),
        false => Err("others".to_owned()),
    })
    .await
    .unwrap();
    cluster.kill(victim).unwrap();
    cluster.restart(victim).await.unwrap();
    put_until_acknowledged(&clients[victim], "after", "value", BOUND).await.unwrap();
}
