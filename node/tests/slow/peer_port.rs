//! Hostile and invalid input on the peer port. Such input never stops a node, and rejected peers
//! receive a reason.

use anyhow::{Result, ensure};
use hearthdb_testkit::address::free_address;
use hearthdb_testkit::cluster::node::node_arguments;
use hearthdb_testkit::data_files::copy_directory;
use hearthdb_testkit::peer::{
    CHANNELS, Channel, Handshake, PeerConnection, VERSION, cluster_id, encode_write_request,
};
use hearthdb_testkit::process::{Process, run_to_exit};
use hearthdb_testkit::{Cluster, Options, binary, peer_fuzz, seed, wait};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::fixture::{
    WAIT_TIMEOUT, assert_contains, put_eventually, read_log, start_cluster, wait_for, wait_for_text,
};

/// ID of a configured member that never runs. The tests impersonate it.
const ABSENT_MEMBER_ID: u64 = 4;
/// More than the connection limit for unidentified peers.
const UNIDENTIFIED_CONNECTIONS: usize = 300;

async fn start_with_absent_member() -> Result<(Cluster, u128)> {
    let options = Options { absent_peers: vec![free_address()?], ..Options::default() };
    let cluster = Cluster::start(options).await?;
    let id = cluster_id(&cluster.node(0).client).await?;
    Ok((cluster, id))
}

/// Connects to the node with index `to` as the absent member.
async fn connect_as_absent_member(
    cluster: &Cluster,
    cluster_id: u128,
    channel: Channel,
    to: usize,
) -> Result<PeerConnection> {
    let handshake = Handshake { channel, cluster_id, from: ABSENT_MEMBER_ID, to: to as u64 + 1 };
    PeerConnection::connect(cluster.node(to).peer, handshake).await
}

/// A short version of `chaos peer-fuzz`.
#[tokio::test]
async fn survives_fuzzed_frames() {
    peer_fuzz::run(5_000, seed::seed()).await.unwrap();
}

#[tokio::test]
async fn rejects_outdated_peer_and_names_the_remedy() {
    let cluster = start_cluster(Options::new(1)).await;
    let (node, cluster_id) = (cluster.node(0), cluster_id(&cluster.node(0).client).await.unwrap());
    for channel in CHANNELS {
        let mut handshake = Handshake { channel, cluster_id, from: 2, to: 1 }.encode();
        // The version range of commit 5c7bca9, after the format byte and the magic.
        handshake[9..13].copy_from_slice(&[2, 0, 6, 0]);
        let stream = TcpStream::connect(node.peer).await.unwrap();
        let rejection =
            PeerConnection::handshake(stream, &handshake, &[]).await.unwrap_err().to_string();
        assert!(
            rejection.as_bytes().ends_with(&[1, 0, 0, 0, 17, 0, VERSION, 0]),
            "{channel:?}: {rejection:?}"
        );
    }
    for text in ["versions 2 to 6", "stop every member"] {
        wait_for_text(&node.log, text).await;
    }
}

/// If a command that cannot be applied reached the log, every node would stop on applying it, and
/// again after every restart.
#[tokio::test]
async fn rejects_inapplicable_command_before_logging_it() {
    let (mut cluster, id) = start_with_absent_member().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let mut member =
        connect_as_absent_member(&cluster, id, Channel::Forward, leader).await.unwrap();
    for (operation, field) in [
        // An operation from a newer version, and a delete with an empty key.
        ("014d000000", "operation"),
        ("01010000000000000000000000", "key"),
    ] {
        member.send(&encode_write_request(operation)).await.unwrap();
        let response = member.receive(WAIT_TIMEOUT).await.unwrap();
        // The response rejects the write as invalid and names the field.
        assert_eq!(response[..13], [1, 6, 0, 0, 0, 1, 0, 0, 0, 6, 0, 0, 0], "{response:?}");
        assert!(String::from_utf8_lossy(&response).contains(field), "{response:?}");
    }
    cluster.wait_ready().await.unwrap();
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
}

/// A leader that stalls while sending a snapshot does not block the next leader's snapshot, and its
/// transfer times out.
#[tokio::test]
async fn abandons_stalled_snapshot_sender() {
    let (cluster, id) = start_with_absent_member().await.unwrap();
    let snapshot_begin_request = |term: u8| {
        let vote =
            [&[term, 1, 0, 0, 0, 0, 0, 0][..], &ABSENT_MEMBER_ID.to_le_bytes(), &[1]].concat();
        let last_log_id = [&[1, 1, 0, 0, 0, 0, 0, 0, 0][..], &[255, 0, 0, 0, 0, 0, 0, 0]].concat();
        // An empty membership: no log ID, voters or members.
        [&[1, 7, 0, 0, 0][..], &vote, &last_log_id, &[0; 17]].concat()
    };
    let mut senders = Vec::new();
    for term in [1, 2] {
        let mut sender =
            connect_as_absent_member(&cluster, id, Channel::Snapshot, 0).await.unwrap();
        sender.send(&snapshot_begin_request(term)).await.unwrap();
        senders.push(sender);
        wait_for_text(&cluster.node(0).log, "receiving a snapshot").await;
    }
    for (mut sender, reason) in senders.into_iter().zip(["newer", "no data received"]) {
        let response = sender.receive(WAIT_TIMEOUT).await.unwrap();
        let response = String::from_utf8_lossy(&response);
        assert_contains(&response, [reason]);
    }
}

#[tokio::test]
async fn rejects_cloned_node_and_names_original() {
    let mut cluster = start_cluster(Options::default()).await;
    assert_eq!(cluster.terminate(2).await.unwrap().code(), Some(0));
    let copy = cluster.directory().join("copy");
    copy_directory(&cluster.node(2).data_dir, &copy).unwrap();
    cluster.restart(2).await.unwrap();

    let initial = &cluster.node(2).arguments;
    let flag_index = initial.iter().position(|argument| argument == "--initial-cluster").unwrap();
    let (http, peer) = (free_address().unwrap(), free_address().unwrap());
    let arguments = node_arguments("n3", &copy, http, peer, &initial[flag_index + 1]);
    let output = run_to_exit(&arguments, WAIT_TIMEOUT).await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    let original = cluster.node(2).peer.to_string();
    assert!(stderr.contains(&original) && stderr.contains("a copied data directory"), "{stderr}");
    for node in &cluster.nodes()[..2] {
        wait_for("one line about the copy", async || {
            let log = read_log(node);
            ensure!(log.matches("another process is running as that node").count() == 1, log);
            Ok(())
        })
        .await;
    }
    // The original node is still a working member.
    cluster.restart_all().await.unwrap();

    // The copy stays refused while the original is down, also with --rejoin.
    cluster.terminate(2).await.unwrap();
    let rejoining = [&arguments[..], &["--rejoin".to_owned()]].concat();
    for arguments in [&arguments, &rejoining] {
        let output = run_to_exit(arguments, WAIT_TIMEOUT).await.unwrap();
        assert_contains(&String::from_utf8_lossy(&output.stderr), ["refused this as a copied"]);
    }
}

/// The members keep connecting to the misconfigured node from the moment they start.
#[tokio::test]
async fn mismatched_initial_cluster_is_reported_without_flooding_log() {
    let absent_address = free_address().unwrap();
    let cluster =
        start_cluster(Options { absent_peers: vec![absent_address], ..Options::default() }).await;
    let (dir, log) = (cluster.directory().join("other"), cluster.directory().join("other.log"));
    let list = format!("n0={},n5={absent_address}", cluster.node(0).peer);
    let arguments = node_arguments("n5", &dir, free_address().unwrap(), absent_address, &list);
    let _other = Process::start_program(binary::hearthd().unwrap(), &arguments, &[], &log).unwrap();

    // The cause is logged every ten seconds, so the members have been connecting for that long.
    let output = wait_for_text(&log, "Correct initial_cluster").await;
    let rejections = output.matches("rejected a peer").count();
    assert!(rejections <= 5, "{rejections} lines: {output}");
}

#[tokio::test]
async fn unidentified_peers_learn_nothing_and_cannot_displace_members() {
    let mut cluster = start_cluster(Options::default()).await;
    let id = cluster_id(&cluster.node(0).client).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let address = cluster.node(leader).peer;
    let handshake = |cluster_id, from| Handshake {
        channel: Channel::Control,
        cluster_id,
        from,
        to: leader as u64 + 1,
    };
    // Connect as a node of another cluster, and as a non-member. The first rejection must not
    // reveal the cluster ID.
    let other_cluster =
        PeerConnection::connect(address, handshake(1, 2)).await.unwrap_err().to_string();
    assert_eq!(other_cluster, "refused: \u{1}\u{1}\0\0\0\u{2}\0\0\0");
    let non_member =
        PeerConnection::connect(address, handshake(id, 9)).await.unwrap_err().to_string();
    assert!(non_member.starts_with("refused: "), "{non_member:?}");

    // Unidentified peers open as many connections as they can, and send nothing.
    let flood = wait::retry(wait::DEFAULT_ROUNDS, async |_| {
        let leader = cluster.leader().await?;
        let other = (leader + 1) % 3;
        let mut idle_connections = Vec::new();
        for _ in 0..UNIDENTIFIED_CONNECTIONS {
            idle_connections.push(TcpStream::connect(cluster.node(leader).peer).await.unwrap());
        }
        cluster.kill_and_restart(other).await.unwrap();
        let current_leader = cluster.leader().await?;
        ensure!(
            current_leader == leader,
            "the leader changed from index {leader} to {current_leader}"
        );
        Ok((idle_connections, other))
    });
    let (mut idle_connections, other) = flood.await.unwrap();
    put_eventually(&cluster.node(other).client, "k", "v").await;
    for stream in &mut idle_connections {
        let result = tokio::time::timeout(WAIT_TIMEOUT, stream.read(&mut [0; 8])).await.unwrap();
        assert!(result.is_err() || result.is_ok_and(|bytes| bytes == 0));
    }
}
