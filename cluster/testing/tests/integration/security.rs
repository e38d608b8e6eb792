//! Nodes that prove to each other that they are some, and changes of what they prove it with, while clients go on.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_testing::address::own_loopback;
use hearth_testing::cluster::READY_BOUND;
use hearth_testing::cluster::options::STEADY;
use hearth_testing::http::{Client, Outcome};
use hearth_testing::membership::seen_by_leader;
use hearth_testing::peer::{Caller, Hello, LANES, Lane, cluster_id, frozen, introduction};
use hearth_testing::workload::{Workload, put_until_acknowledged};
use hearth_testing::{Cluster, Options, credentials, wait};
use rustix::process::Signal;
use rustls::pki_types::ServerName;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;

const BOUND: Duration = READY_BOUND;
const OLD: &str = "the old secret, which has enough characters";
const NEW: &str = "the new secret, which has enough characters";
/// More connections than strangers may have.
const STRANGERS: usize = 300;

/// The file with the secrets of node `i`, or of one that comes.
fn file(directory: &Path, i: usize) -> PathBuf {
    directory.join(format!("secret{i}"))
}

fn secret_flag(directory: &Path, i: usize) -> String {
    format!("--security-peer-secret={}", file(directory, i).display())
}

/// Three nodes whose leader stays: while it does, no write fails.
fn steady() -> Options {
    Options { flags: STEADY.map(str::to_owned).to_vec(), ..Options::default() }
}

/// Three nodes, each with a file of its own that has `secrets`.
async fn with_secrets(secrets: &str) -> (Cluster, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepare(steady()).unwrap();
    for i in 0..3 {
        std::fs::write(file(directory.path(), i), secrets).unwrap();
        cluster.add_flag(i, secret_flag(directory.path(), i));
    }
    cluster.restart_all().await.unwrap();
    (cluster, directory)
}

/// Three nodes with certificates of the CA in the folder `old`. The one in `new` has made some for them as well, and both
/// have made some for n4, which never came.
async fn with_certificates() -> (Cluster, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let nodes = [1, 2, 3, 4].map(|number| format!("n{number}=localhost"));
    for ca in ["old", "new"] {
        credentials::make(&nodes, &directory.path().join(ca)).await.unwrap();
    }
    let mut cluster = Cluster::prepare(steady()).unwrap();
    for i in 0..3 {
        for (flag, file) in [("cert", "peer.crt"), ("key", "peer.key"), ("ca", "peer-ca.crt")] {
            let path = directory.path().join(format!("old/n{}/{file}", i + 1));
            cluster.add_flag(i, format!("--security-peer-{flag}={}", path.display()));
        }
    }
    cluster.restart_all().await.unwrap();
    (cluster, directory)
}

/// The term that each running node is in.
async fn terms(cluster: &Cluster) -> Result<Vec<u64>> {
    let mut terms = Vec::new();
    for node in cluster.running() {
        terms.push(node.client.metric("hearth_raft_term").await?);
    }
    Ok(terms)
}

fn write(cluster: &Cluster) -> Workload {
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    Workload::start(&clients, 1, "s")
}

async fn wait_for_log(log: &Path, text: &str) {
    wait::until(BOUND, "a line in the log", async || {
        let log = std::fs::read_to_string(log).map_err(|error| error.to_string())?;
        if log.contains(text) { Ok(()) } else { Err(format!("no {text:?} in\n{log}")) }
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_does_not_know_the_secret_gets_in_nowhere() {
    let (mut cluster, directory) = with_secrets(OLD).await;
    let cluster_id = cluster_id(&cluster.node(0).client).await.unwrap();
    std::fs::write(file(directory.path(), 3), NEW).unwrap();
    let writes = write(&cluster);
    writes.wait_acknowledged(&[0, 1, 2], 5, BOUND).await.unwrap();

    let unmoved = wait::retry(wait::ROUNDS, async |_| {
        let (leader, before) = (cluster.leader().await?, terms(&cluster).await?);

        // One that joins with another secret, and one without any.
        let other = cluster.add_node("n4", &[&secret_flag(directory.path(), 3)]).unwrap();
        let without = cluster.add_node("n5", &[]).unwrap();
        for (i, reason) in
            [(other, "it has another security.peer_secret"), (without, "it takes peers over TLS alone")]
        {
            cluster.spawn(i).unwrap();
            wait_for_log(&cluster.node(i).log, reason).await;
            cluster.retire(i).unwrap();
        }

        // One that knows everything but the secret.
        for lane in LANES {
            let from = (leader as u64 + 1) % 3 + 1;
            let hello = Hello { lane, cluster_id, from, to: leader as u64 + 1 };
            let refused = Caller::connect(cluster.node(leader).peer, hello, 1).await.unwrap_err();
            assert!(refused.to_string().contains("refused"), "{lane:?}: {refused:#}");
        }

        // Many who say nothing, half a handshake, or rubbish; and a member comes back all the same.
        let mut strangers = Vec::new();
        for n in 0..STRANGERS {
            let mut stranger = TcpStream::connect(cluster.node(leader).peer).await.unwrap();
            let said: &[u8] = [&b""[..], &[0x16, 3, 1, 0x40, 0], &[0xff; 100]][n % 3];
            stranger.write_all(said).await.unwrap();
            strangers.push(stranger);
        }
        cluster.kill((leader + 1) % 3).unwrap();
        cluster.restart((leader + 1) % 3).await.unwrap();
        drop(strangers);

        ensure!(terms(&cluster).await? == before, "the nodes are not in the terms {before:?} any more");
        Ok(())
    });
    unmoved.await.unwrap();

    assert_eq!(seen_by_leader(&cluster).await.unwrap().members.len(), 3);
    let ledger = writes.stop().await.unwrap();
    cluster.wait_equal().await.unwrap();
    ledger.check(&cluster.node(0).client).await.unwrap();
}

/// Takes three steps while clients write, each on all nodes before the next one: not one write fails. `step` is given its
/// number and that of a node, both from 0, and changes the files of that node. In the middle of each step a node starts
/// anew, and connects to one that is a step behind.
async fn change(cluster: &mut Cluster, step: impl Fn(usize, usize)) {
    let leader = cluster.leader().await.unwrap();
    let (anew, last) = ((leader + 1) % 3, (leader + 2) % 3);
    let clients = [leader, last].map(|i| cluster.node(i).client.clone());
    let writes = Workload::start(&clients, 1, "s");
    for number in 0..3 {
        for i in [leader, anew, last] {
            let before = read_again(cluster, i);
            step(number, i);
            cluster.node(i).process().unwrap().signal(Signal::HUP).unwrap();
            wait::until(BOUND, "the files are read", async || match read_again(cluster, i) > before {
                true => Ok(()),
                false => Err(format!("n{} did not read them again", i + 1)),
            })
            .await
            .unwrap();
            if i == anew {
                cluster.kill(i).unwrap();
                cluster.restart(i).await.unwrap();
            }
        }
    }
    writes.wait_acknowledged(&[0, 1], 5, BOUND).await.unwrap();
    let ledger = writes.stop().await.unwrap();
    assert_eq!((ledger.count(Outcome::NotApplied), ledger.count(Outcome::Unknown)), (0, 0));
    // Some connections have stayed so far. Now all are made anew.
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    cluster.wait_equal().await.unwrap();
    ledger.check(&cluster.node(0).client).await.unwrap();
}

/// How often a node has read its files again.
fn read_again(cluster: &Cluster, i: usize) -> usize {
    let log = std::fs::read_to_string(&cluster.node(i).log).unwrap_or_default();
    log.matches("certificates, secrets and tokens were read again").count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_secret_changes_without_an_error() {
    let (mut cluster, directory) = with_secrets(OLD).await;
    let secrets = [format!("{OLD}\n{NEW}\n"), format!("{NEW}\n{OLD}\n"), NEW.to_owned()];
    change(&mut cluster, |step, i| std::fs::write(file(directory.path(), i), &secrets[step]).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ca_of_nodes_changes_without_an_error() {
    let (mut cluster, directory) = with_certificates().await;
    change(&mut cluster, |step, i| {
        let [old, new] = ["old", "new"].map(|ca| directory.path().join(format!("{ca}/n{}", i + 1)));
        let text = |folder: &Path, file: &str| std::fs::read_to_string(folder.join(file)).unwrap();
        let put = |file: &str, text: String| std::fs::write(old.join(file), text).unwrap();
        match step {
            0 => put("peer-ca.crt", text(&old, "peer-ca.crt") + &text(&new, "peer-ca.crt")),
            1 => ["peer.crt", "peer.key"].into_iter().for_each(|file| put(file, text(&new, file))),
            _ => put("peer-ca.crt", text(&new, "peer-ca.crt")),
        }
    })
    .await;

    // Those that are left elect another leader.
    let leader = cluster.leader().await.unwrap();
    cluster.kill(leader).unwrap();
    for i in [(leader + 1) % 3, (leader + 2) % 3] {
        put_until_acknowledged(&cluster.node(i).client, "k", "v", BOUND).await.unwrap();
    }
}

/// Connects to the node whose id is `to`, at `address`, with the certificate in `folder`.
async fn connect(address: SocketAddr, to: usize, folder: &Path) -> TlsStream<TcpStream> {
    let name = ServerName::try_from(format!("n{to}")).unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    credentials::peer_tls(folder).unwrap().connect(name, stream).await.unwrap()
}

/// Passes one connection on to the node at `address`, and gives what its caller said.
async fn record(listener: TcpListener, address: SocketAddr) -> Vec<u8> {
    let (mut caller, _) = listener.accept().await.unwrap();
    let mut node = TcpStream::connect(address).await.unwrap();
    let ((mut from_caller, mut to_caller), (mut from_node, mut to_node)) = (caller.split(), node.split());
    let asked = async {
        let (mut said, mut piece) = (Vec::new(), [0; 4096]);
        while let Ok(length @ 1..) = from_caller.read(&mut piece).await {
            to_node.write_all(&piece[..length]).await.unwrap();
            said.extend_from_slice(&piece[..length]);
        }
        // The caller has hung up. The node may have done so, too.
        drop(to_node.shutdown().await);
        said
    };
    let (said, _) = tokio::join!(asked, tokio::io::copy(&mut from_node, &mut to_caller));
    said
}

/// An append of the node whose id is `leader`, as if it led in `term`.
fn append(leader: u64, term: u64) -> Vec<u8> {
    let mut record = frozen("request append").remove(0);
    // Behind the format and the kind of the message.
    record[5..13].copy_from_slice(&term.to_le_bytes());
    record[13..21].copy_from_slice(&leader.to_le_bytes());
    record
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_makes_nobody_another_node_or_the_leader() {
    let (mut cluster, directory) = with_certificates().await;
    let [second, fourth] = ["old/n2", "old/n4"].map(|folder| directory.path().join(folder));
    let (first, log) = (cluster.node(0).peer, cluster.node(0).log.clone());
    let cluster_id = cluster_id(&cluster.node(0).client).await.unwrap();

    // n2 is not n3: neither by name, nor by id.
    let hello = |from| Hello { lane: Lane::Vital, cluster_id, from, to: 1 }.record();
    let mut other_id = hello(2);
    // Behind format, magic, versions, lane and cluster.
    other_id[33..41].copy_from_slice(&3_u64.to_le_bytes());
    for hello in [hello(3), other_id] {
        let stream = connect(first, 1, &second).await;
        let refused = Caller::greet(stream, &hello, &introduction(1, 0, "")).await.unwrap_err().to_string();
        // Its certificate is not for n3.
        assert!(refused.ends_with("\u{8}\0\0\0\u{2}\0\0\0\0\0\0\0n3"), "{refused:?}");
    }

    // What somebody has recorded of a connection is worth nothing.
    let listener = TcpListener::bind((own_loopback(), 0)).await.unwrap();
    let relay = listener.local_addr().unwrap();
    let found = Hello { lane: Lane::Found, cluster_id: 0, from: 2, to: 0 }.record();
    let talk = async {
        drop(Caller::greet(connect(relay, 1, &second).await, &found, &[]).await.unwrap());
    };
    let (recorded, ()) = tokio::join!(record(listener, first), talk);
    let refused = "refused who calls the peer port";
    assert!(!std::fs::read_to_string(&log).unwrap().contains(refused));
    let mut stranger = TcpStream::connect(first).await.unwrap();
    stranger.write_all(&recorded).await.unwrap();
    wait_for_log(&log, refused).await;

    // n4, which is no member, says that it goes by a later list than theirs, and that it leads.
    let unmoved = wait::retry(wait::ROUNDS, async |_| {
        cluster.leader().await?;
        let before = terms(&cluster).await?;
        for (i, term) in before.iter().enumerate() {
            let hello = Hello { lane: Lane::Append, cluster_id, from: 4, to: i as u64 + 1 }.record();
            let stream = connect(cluster.node(i).peer, i + 1, &fourth).await;
            let newer = introduction(1, u64::MAX, "");
            let mut stranger = Caller::greet(stream, &hello, &newer).await?;
            stranger.send(&append(4, term + 1)).await?;
            let answer = stranger.receive(BOUND).await;
            ensure!(answer.is_err(), "n{} follows who is no member: {answer:?}", i + 1);
        }
        ensure!(terms(&cluster).await? == before, "the nodes are not in the terms {before:?} any more");
        Ok(())
    });
    unmoved.await.unwrap();
}

/// A leader that votes alone hears of nobody, and is a leader all the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_votes_alone_follows_nobody_who_is_no_member() {
    let cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    let node = cluster.node(0);
    let cluster_id = cluster_id(&node.client).await.unwrap();
    // Longer than voters are loyal to a leader that they do not hear, by default.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let before = terms(&cluster).await.unwrap();
    let hello = Hello { lane: Lane::Append, cluster_id, from: 4, to: 1 }.record();
    let stream = TcpStream::connect(node.peer).await.unwrap();
    let newer = introduction(1, u64::MAX, "");
    let mut stranger = Caller::greet(stream, &hello, &newer).await.unwrap();
    stranger.send(&append(4, before[0] + 1)).await.unwrap();
    let answer = stranger.receive(BOUND).await;
    assert!(answer.is_err(), "it follows who is no member: {answer:?}");
    assert_eq!(terms(&cluster).await.unwrap(), before);
    assert_eq!(node.client.put_key("k", "v").await, Outcome::Acknowledged);
}

/// Twice through the cluster: first every node gets the secret, and talks to those that have none yet; then nobody does any
/// more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_a_secret_gets_one_while_it_runs() {
    const PLAIN: &str = "--security-peer-plain";
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let writes = write(&cluster);
    for i in 0..3 {
        std::fs::write(file(directory.path(), i), OLD).unwrap();
        cluster.terminate(i).await.unwrap();
        cluster.add_flag(i, secret_flag(directory.path(), i));
        cluster.add_flag(i, PLAIN);
        cluster.restart(i).await.unwrap();
    }
    for i in 0..3 {
        cluster.terminate(i).await.unwrap();
        cluster.remove_flag(i, PLAIN);
        cluster.restart(i).await.unwrap();
    }
    writes.wait_acknowledged(&[0, 1, 2], 5, BOUND).await.unwrap();
    let ledger = writes.stop().await.unwrap();
    cluster.wait_equal().await.unwrap();
    ledger.check(&cluster.node(0).client).await.unwrap();
    let hello = Hello { lane: Lane::Found, cluster_id: 0, from: 1, to: 0 };
    assert!(Caller::connect(cluster.node(0).peer, hello, 1).await.is_err());
}
