//! Peer authentication, and rotation of peer credentials under client load.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use hearthdb_testkit::address::process_loopback;
use hearthdb_testkit::http::Outcome;
use hearthdb_testkit::membership::status_from_leader;
use hearthdb_testkit::peer::{
    CHANNELS, Channel, Handshake, PeerConnection, cluster_id, encode_node_info, golden_records,
};
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, credentials};
use rustix::process::Signal;
use rustls::pki_types::ServerName;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;

use crate::fixture::{
    WAIT_TIMEOUT, other_nodes, put_eventually, read_log, retry, start_cluster, stop_and_verify,
    wait_for_count, wait_for_text,
};

const OLD_SECRET: &str = "the old secret, which has enough characters";
const NEW_SECRET: &str = "the new secret, which has enough characters";
/// More than the connection limit for unidentified peers.
const UNIDENTIFIED_CONNECTIONS: usize = 300;

/// Returns the path of the secret file for node `i`, which may not have been added yet.
fn secret_path(directory: &Path, i: usize) -> PathBuf {
    directory.join(format!("secret{i}"))
}

fn secret_flag(directory: &Path, i: usize) -> String {
    format!("--security-peer-secret={}", secret_path(directory, i).display())
}

/// Starts three nodes, each with its own secret file containing `secrets`.
async fn start_with_secrets(secrets: &str) -> (Cluster, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepare(Options::stable_leader()).unwrap();
    for i in 0..3 {
        std::fs::write(secret_path(directory.path(), i), secrets).unwrap();
        cluster.add_flag(i, secret_flag(directory.path(), i));
    }
    cluster.restart_all().await.unwrap();
    (cluster, directory)
}

/// Starts three nodes with certificates from the CA in the directory `old`. The CA in `new` has
/// also issued certificates for them. Both CAs have issued one for n4, which is not a member.
async fn start_with_certificates() -> (Cluster, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let nodes = [1, 2, 3, 4].map(|number| format!("n{number}=localhost"));
    for ca in ["old", "new"] {
        credentials::generate(&nodes, &directory.path().join(ca)).unwrap();
    }
    let mut cluster = Cluster::prepare(Options::stable_leader()).unwrap();
    for i in 0..3 {
        for (flag, file) in [("cert", "peer.crt"), ("key", "peer.key"), ("ca", "peer-ca.crt")] {
            let path = directory.path().join(format!("old/n{}/{file}", i + 1));
            cluster.add_flag(i, format!("--security-peer-{flag}={}", path.display()));
        }
    }
    cluster.restart_all().await.unwrap();
    (cluster, directory)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_peers_without_secret() {
    let (mut cluster, directory) = start_with_secrets(OLD_SECRET).await;
    let cluster_id = cluster_id(&cluster.node(0).client).await.unwrap();
    std::fs::write(secret_path(directory.path(), 3), NEW_SECRET).unwrap();
    let writes = Workload::start(&cluster.clients(), 1, "s");
    writes.wait_acknowledged(&[0, 1, 2], 5).await.unwrap();

    retry(async |_| {
        let (leader, terms_before) = (cluster.leader().await?, cluster.terms().await?);

        // One node tries to join with the wrong secret, and one with no secret.
        let wrong_secret = cluster.add_node("n4", &[&secret_flag(directory.path(), 3)]).unwrap();
        let no_secret = cluster.add_node("n5", &[]).unwrap();
        for (i, reason) in [
            (wrong_secret, "has a different security.peer_secret"),
            (no_secret, "only accepts TLS connections"),
        ] {
            cluster.spawn(i).unwrap();
            wait_for_text(&cluster.node(i).log, reason).await;
            cluster.retire(i).unwrap();
        }

        // A peer that knows everything except the secret.
        for channel in CHANNELS {
            let from = (leader as u64 + 1) % 3 + 1;
            let handshake = Handshake { channel, cluster_id, from, to: leader as u64 + 1 };
            let error =
                PeerConnection::connect(cluster.node(leader).peer, handshake).await.unwrap_err();
            assert!(error.to_string().contains("refused"), "{channel:?}: {error:#}");
        }

        // Many peers send nothing, a partial TLS handshake or garbage. A member can still
        // reconnect.
        let mut connections = Vec::new();
        for n in 0..UNIDENTIFIED_CONNECTIONS {
            let mut connection = TcpStream::connect(cluster.node(leader).peer).await.unwrap();
            let payload: &[u8] = [&b""[..], &[0x16, 3, 1, 0x40, 0], &[0xff; 100]][n % 3];
            connection.write_all(payload).await.unwrap();
            connections.push(connection);
        }
        cluster.kill_and_restart((leader + 1) % 3).await.unwrap();
        drop(connections);

        ensure!(cluster.terms().await? == terms_before, "the terms changed from {terms_before:?}");
        Ok(())
    })
    .await;

    assert_eq!(status_from_leader(&cluster).await.unwrap().members.len(), 3);
    stop_and_verify(writes, &mut cluster).await;
}

/// Runs a three-step credential rotation under load, and asserts that no write fails. Each step
/// completes on all nodes before the next begins. `step` takes the zero-based step number and node
/// index, and updates that node's files. In the middle of each step one node restarts and
/// reconnects to a node that is one step behind.
async fn rotate_credentials(cluster: &mut Cluster, step: impl Fn(usize, usize)) {
    let leader = cluster.leader().await.unwrap();
    let [restarted, last] = other_nodes(leader);
    let clients = [leader, last].map(|i| cluster.client(i));
    let writes = Workload::start(&clients, 1, "s");
    for number in 0..3 {
        for i in [leader, restarted, last] {
            let before = reload_count(cluster, i);
            step(number, i);
            cluster.signal(i, Signal::HUP).unwrap();
            wait_for_count("the node reloads its files", before + 1, || reload_count(cluster, i))
                .await;
            if i == restarted {
                cluster.kill_and_restart(i).await.unwrap();
            }
        }
    }
    writes.wait_acknowledged(&[0, 1], 5).await.unwrap();
    let write_history = writes.stop().await.unwrap();
    let failed = [Outcome::NotApplied, Outcome::Unknown];
    assert_eq!(failed.map(|outcome| write_history.count(outcome)), [0, 0]);
    // Some connections predate the rotation. Restart all nodes to re-establish them.
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    write_history.verify(&cluster.node(0).client).await.unwrap();
}

/// Returns the number of times that node `i` has reloaded its files.
fn reload_count(cluster: &Cluster, i: usize) -> usize {
    read_log(cluster.node(i)).matches("reloaded certificates, secrets and tokens").count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotates_peer_secret_without_errors() {
    let (mut cluster, directory) = start_with_secrets(OLD_SECRET).await;
    let secrets = [
        format!("{OLD_SECRET}\n{NEW_SECRET}\n"),
        format!("{NEW_SECRET}\n{OLD_SECRET}\n"),
        NEW_SECRET.to_owned(),
    ];
    rotate_credentials(&mut cluster, |step, i| {
        std::fs::write(secret_path(directory.path(), i), &secrets[step]).unwrap()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotates_peer_ca_without_errors() {
    let (mut cluster, directory) = start_with_certificates().await;
    rotate_credentials(&mut cluster, |step, i| {
        let [old, new] = ["old", "new"].map(|ca| directory.path().join(format!("{ca}/n{}", i + 1)));
        let text = |dir: &Path, file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
        let put = |file: &str, text: String| std::fs::write(old.join(file), text).unwrap();
        match step {
            0 => put("peer-ca.crt", text(&old, "peer-ca.crt") + &text(&new, "peer-ca.crt")),
            1 => ["peer.crt", "peer.key"].into_iter().for_each(|file| put(file, text(&new, file))),
            _ => put("peer-ca.crt", text(&new, "peer-ca.crt")),
        }
    })
    .await;

    // The remaining nodes can elect a new leader.
    let leader = cluster.leader().await.unwrap();
    cluster.kill(leader).unwrap();
    for i in other_nodes(leader) {
        put_eventually(&cluster.node(i).client, "k", "v").await;
    }
}

/// Connects to the node with ID `to` at `address`, using the certificate in `directory`.
async fn connect(address: SocketAddr, to: usize, directory: &Path) -> TlsStream<TcpStream> {
    let name = ServerName::try_from(format!("n{to}")).unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    credentials::peer_tls(directory).unwrap().connect(name, stream).await.unwrap()
}

/// Proxies one connection to the node at `address`, and returns the bytes that the caller sent.
async fn record_connection(listener: TcpListener, address: SocketAddr) -> Vec<u8> {
    let (mut caller, _) = listener.accept().await.unwrap();
    let mut node = TcpStream::connect(address).await.unwrap();
    let ((mut from_caller, mut to_caller), (mut from_node, mut to_node)) =
        (caller.split(), node.split());
    let forward = async {
        let (mut recorded, mut chunk) = (Vec::new(), [0; 4096]);
        while let Ok(length @ 1..) = from_caller.read(&mut chunk).await {
            to_node.write_all(&chunk[..length]).await.unwrap();
            recorded.extend_from_slice(&chunk[..length]);
        }
        // The caller has disconnected, and the node may have as well.
        drop(to_node.shutdown().await);
        recorded
    };
    let (recorded, _) = tokio::join!(forward, tokio::io::copy(&mut from_node, &mut to_caller));
    recorded
}

/// Encodes an append request in which node `leader` claims to be leader in `term`.
fn append_request(leader: u64, term: u64) -> Vec<u8> {
    let mut record = golden_records("request append").remove(0);
    // Skip the format byte and the message kind.
    record[5..13].copy_from_slice(&term.to_le_bytes());
    record[13..21].copy_from_slice(&leader.to_le_bytes());
    record
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_does_not_allow_impersonating_node_or_leader() {
    let (mut cluster, directory) = start_with_certificates().await;
    let [n2_dir, n4_dir] = ["old/n2", "old/n4"].map(|dir| directory.path().join(dir));
    let (n1_address, log) = (cluster.node(0).peer, cluster.node(0).log.clone());
    let cluster_id = cluster_id(&cluster.node(0).client).await.unwrap();

    // n2 cannot impersonate n3, either by name or by ID.
    let handshake =
        |from| Handshake { channel: Channel::Control, cluster_id, from, to: 1 }.encode();
    let mut other_id = handshake(2);
    // Skip the format byte, magic bytes, versions, channel and cluster ID.
    other_id[33..41].copy_from_slice(&3_u64.to_le_bytes());
    for handshake in [handshake(3), other_id] {
        let stream = connect(n1_address, 1, &n2_dir).await;
        let rejection = PeerConnection::handshake(stream, &handshake, &encode_node_info(1, 0, ""))
            .await
            .unwrap_err()
            .to_string();
        // The rejection states that the certificate is not valid for n3.
        assert!(rejection.ends_with("\u{8}\0\0\0\u{2}\0\0\0\0\0\0\0n3"), "{rejection:?}");
    }

    // Replaying a recorded connection fails.
    let listener = TcpListener::bind((process_loopback(), 0)).await.unwrap();
    let relay = listener.local_addr().unwrap();
    let bootstrap_handshake =
        Handshake { channel: Channel::Bootstrap, cluster_id: 0, from: 2, to: 0 }.encode();
    let exchange = async {
        drop(
            PeerConnection::handshake(connect(relay, 1, &n2_dir).await, &bootstrap_handshake, &[])
                .await
                .unwrap(),
        );
    };
    let (recorded, ()) = tokio::join!(record_connection(listener, n1_address), exchange);
    let rejection = "rejected a connection on the peer port";
    assert!(!std::fs::read_to_string(&log).unwrap().contains(rejection));
    let mut intruder = TcpStream::connect(n1_address).await.unwrap();
    intruder.write_all(&recorded).await.unwrap();
    wait_for_text(&log, rejection).await;

    // n4 is not a member, but claims to have a newer membership and to be leader.
    retry(async |_| {
        cluster.leader().await?;
        let terms_before = cluster.terms().await?;
        for (i, term) in terms_before.iter().enumerate() {
            let stream = connect(cluster.node(i).peer, i + 1, &n4_dir).await;
            claim_leadership(stream, cluster_id, i, *term).await?;
        }
        ensure!(cluster.terms().await? == terms_before, "the terms changed from {terms_before:?}");
        Ok(())
    })
    .await;
}

/// A sole voter remains leader even though it never hears from any peer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_voter_does_not_follow_non_member() {
    let cluster = start_cluster(Options::new(1)).await;
    let node = cluster.node(0);
    let cluster_id = cluster_id(&node.client).await.unwrap();
    // Wait longer than the default leader stickiness period.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let terms_before = cluster.terms().await.unwrap();
    let stream = TcpStream::connect(node.peer).await.unwrap();
    claim_leadership(stream, cluster_id, 0, terms_before[0]).await.unwrap();
    assert_eq!(cluster.terms().await.unwrap(), terms_before);
    node.client.assert_put("k", "v").await;
}

/// The migration takes two rolling restarts. The first adds the secret while still allowing
/// plaintext peers, and the second disallows them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enables_peer_secret_by_rolling_restart() {
    const ALLOW_PLAINTEXT_FLAG: &str = "--security-peer-allow-plaintext";
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = start_cluster(Options::default()).await;
    let writes = Workload::start(&cluster.clients(), 1, "s");
    for i in 0..3 {
        std::fs::write(secret_path(directory.path(), i), OLD_SECRET).unwrap();
        cluster.terminate(i).await.unwrap();
        cluster.add_flag(i, secret_flag(directory.path(), i));
        cluster.add_flag(i, ALLOW_PLAINTEXT_FLAG);
        cluster.restart(i).await.unwrap();
    }
    for i in 0..3 {
        cluster.terminate(i).await.unwrap();
        cluster.remove_flag(i, ALLOW_PLAINTEXT_FLAG);
        cluster.restart(i).await.unwrap();
    }
    writes.wait_acknowledged(&[0, 1, 2], 5).await.unwrap();
    stop_and_verify(writes, &mut cluster).await;
    let handshake = Handshake { channel: Channel::Bootstrap, cluster_id: 0, from: 1, to: 0 };
    assert!(PeerConnection::connect(cluster.node(0).peer, handshake).await.is_err());
}

/// Poses as the leader of the term after `term` towards node `i`, as the non-member n4 with a newer
/// membership. Panics if the node responds, so that no caller can retry that.
async fn claim_leadership(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    cluster_id: u128,
    i: usize,
    term: u64,
) -> Result<()> {
    let handshake = Handshake { channel: Channel::Append, cluster_id, from: 4, to: i as u64 + 1 };
    let forged_node_info = encode_node_info(1, u64::MAX, "");
    let mut intruder =
        PeerConnection::handshake(stream, &handshake.encode(), &forged_node_info).await?;
    intruder.send(&append_request(4, term + 1)).await?;
    let response = intruder.receive(WAIT_TIMEOUT).await;
    assert!(response.is_err(), "a non-member was accepted as leader: {response:?}");
    Ok(())
}
