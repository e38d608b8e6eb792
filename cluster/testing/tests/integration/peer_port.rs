//! What may come to the peer port: nothing of it stops a node, and who is kept out is told so.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_testing::address::free_address;
use hearth_testing::cluster::node::node_arguments;
use hearth_testing::peer::{Caller, Hello, LANES, Lane, VERSION, write_request};
use hearth_testing::process::{Process, run_to_exit};
use hearth_testing::{Cluster, Options, binary, peer_fuzz, seed, wait};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const BOUND: Duration = Duration::from_secs(60);
/// The member that is listed and never runs: the test speaks for it.
const ABSENT: u64 = 4;
/// More connections than strangers may have.
const STRANGERS: usize = 300;

async fn with_an_absent_member() -> Result<(Cluster, u128)> {
    let options = Options { absent: vec![free_address()?], ..Options::default() };
    let cluster = Cluster::start(options).await?;
    let id = cluster_id(&cluster).await?;
    Ok((cluster, id))
}

async fn cluster_id(cluster: &Cluster) -> Result<u128> {
    let status = cluster.node(0).client.get_json("v1/cluster").await?;
    Ok(u128::from_str_radix(status["cluster_id"].as_str().context("no cluster_id")?, 16)?)
}

/// Calls node `to`, counted from 0, as the absent member.
async fn call(cluster: &Cluster, cluster_id: u128, lane: Lane, to: usize) -> Result<Caller> {
    let hello = Hello { lane, cluster_id, from: ABSENT, to: to as u64 + 1 };
    Caller::connect(cluster.node(to).peer, hello, 1).await
}

/// A short run of what `chaos peer-fuzz` does at length.
#[tokio::test]
async fn frames_that_no_node_would_send_harm_nobody() {
    let report = peer_fuzz::run(5_000, seed::seed()).await.unwrap();
    println!("{report:?}");
}

#[tokio::test]
async fn an_outdated_peer_is_refused_with_migration_advice() {
    let cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    let (node, cluster_id) = (cluster.node(0), cluster_id(&cluster).await.unwrap());
    for lane in LANES {
        let mut hello = Hello { lane, cluster_id, from: 2, to: 1 }.record();
        // The version range of commit 5c7bca9, after the format byte and the magic.
        hello[9..13].copy_from_slice(&[2, 0, 6, 0]);
        let stream = TcpStream::connect(node.peer).await.unwrap();
        let refusal = Caller::greet(stream, &hello, &[]).await.unwrap_err().to_string();
        assert!(refusal.as_bytes().ends_with(&[1, 0, 0, 0, VERSION, 0, VERSION, 0]), "{lane:?}: {refusal:?}");
    }
    wait::until(BOUND, "the advice in the log", async || {
        let log = std::fs::read_to_string(&node.log).map_err(|error| error.to_string())?;
        if log.contains("versions 2 to 6") && log.contains("hearth backup restore") {
            Ok(())
        } else {
            Err(log)
        }
    })
    .await
    .unwrap();
}

/// Once such a command is in the log, every node stops when it applies it, at each start again.
#[tokio::test]
async fn a_command_that_nobody_can_apply_is_refused_before_it_is_in_the_log() {
    let (mut cluster, id) = with_an_absent_member().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let mut member = call(&cluster, id, Lane::Forward, leader).await.unwrap();
    for (operation, field) in [
        // A newer build's, and a delete of no key.
        ("014d000000", "operation"),
        ("01010000000000000000000000", "key"),
    ] {
        member.send(&write_request(operation)).await.unwrap();
        let answer = member.receive(BOUND).await.unwrap();
        // A write that was refused as invalid, and the field.
        assert_eq!(answer[..13], [1, 6, 0, 0, 0, 1, 0, 0, 0, 6, 0, 0, 0], "{answer:?}");
        assert!(String::from_utf8_lossy(&answer).contains(field), "{answer:?}");
    }
    cluster.wait_ready().await.unwrap();
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
}

/// A leader that stands still while it sends a snapshot holds up neither the next leader's nor, for long, anything.
#[tokio::test]
async fn a_sender_of_a_snapshot_that_stands_still_is_given_up() {
    let (cluster, id) = with_an_absent_member().await.unwrap();
    let begin = |term: u8| {
        let vote = [&[term, 1, 0, 0, 0, 0, 0, 0][..], &ABSENT.to_le_bytes(), &[1]].concat();
        let last = [&[1, 1, 0, 0, 0, 0, 0, 0, 0][..], &[255, 0, 0, 0, 0, 0, 0, 0]].concat();
        // A membership without a log id, voters and members.
        [&[1, 7, 0, 0, 0][..], &vote, &last, &[0; 17]].concat()
    };
    let mut senders = Vec::new();
    for term in [1, 2] {
        let mut sender = call(&cluster, id, Lane::Snapshot, 0).await.unwrap();
        sender.send(&begin(term)).await.unwrap();
        senders.push(sender);
    }
    for (mut sender, reason) in senders.into_iter().zip(["newer", "nothing came"]) {
        let answer = sender.receive(BOUND).await.unwrap();
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.contains(reason), "{answer}");
    }
}

#[tokio::test]
async fn a_copy_of_a_node_is_refused_by_name() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    assert_eq!(cluster.terminate(2).await.unwrap().code(), Some(0));
    let copy = cluster.directory().join("copy");
    copy_directory(&cluster.node(2).data_dir, &copy).unwrap();
    cluster.restart(2).await.unwrap();

    let initial = &cluster.node(2).arguments;
    let at = initial.iter().position(|argument| argument == "--initial-cluster").unwrap();
    let (http, peer) = (free_address().unwrap(), free_address().unwrap());
    let arguments = node_arguments("n3", &copy, http, peer, &initial[at + 1]);
    let output = run_to_exit(&arguments, BOUND).await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    let original = cluster.node(2).peer.to_string();
    assert!(stderr.contains(&original) && stderr.contains("a copy of its data directory"), "{stderr}");
    for node in &cluster.nodes()[..2] {
        wait::until(BOUND, "one line about the copy", async || {
            let log = std::fs::read_to_string(&node.log).map_err(|error| error.to_string())?;
            match log.matches("another process runs as that node").count() {
                1 => Ok(()),
                _ => Err(log),
            }
        })
        .await
        .unwrap();
    }
    // The original takes part as before.
    cluster.restart_all().await.unwrap();
}

/// The members call it all the time, from the moment that they look for it.
#[tokio::test]
async fn a_node_with_another_list_of_members_names_the_cause_and_does_not_flood_its_log() {
    let place = free_address().unwrap();
    let cluster = Cluster::start(Options { absent: vec![place], ..Options::default() }).await.unwrap();
    let (dir, log) = (cluster.directory().join("other"), cluster.directory().join("other.log"));
    let list = format!("n1={},n4={place}", cluster.node(0).peer);
    let arguments = node_arguments("n4", &dir, free_address().unwrap(), place, &list);
    let _other = Process::start_program(binary::hearthd().unwrap(), &arguments, &[], &log).unwrap();
    let said = wait::until(BOUND, "the cause", async || {
        let said = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        if said.contains("which differs from initial_cluster") { Ok(said) } else { Err(said) }
    });
    // It reminds of the cause every ten seconds: that is how long it was called.
    let said = said.await.unwrap();
    let refusals = said.matches("refused a peer").count();
    assert!(refusals <= 5, "{refusals} lines: {said}");
}

fn copy_directory(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => copy_directory(&entry.path(), &to.join(entry.file_name()))?,
            false => drop(std::fs::copy(entry.path(), to.join(entry.file_name()))?),
        }
    }
    Ok(())
}

#[tokio::test]
async fn strangers_learn_nothing_and_take_no_place_of_a_member() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let id = cluster_id(&cluster).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let address = cluster.node(leader).peer;
    let hello = |cluster_id, from| Hello { lane: Lane::Vital, cluster_id, from, to: leader as u64 + 1 };
    // Another cluster's node, and one that is no member. The refusal of the first does not contain the cluster ID.
    let other_cluster = Caller::connect(address, hello(1, 2), 1).await.unwrap_err().to_string();
    assert_eq!(other_cluster, "refused: \u{1}\u{1}\0\0\0\u{2}\0\0\0");
    let no_member = Caller::connect(address, hello(id, 9), 1).await.unwrap_err().to_string();
    assert!(no_member.starts_with("refused: "), "{no_member:?}");

    // They hold as many connections as they get, and say nothing.
    let unheard = wait::retry(wait::ROUNDS, async |_| {
        let leader = cluster.leader().await?;
        let other = (leader + 1) % 3;
        let mut silent = Vec::new();
        for _ in 0..STRANGERS {
            silent.push(TcpStream::connect(cluster.node(leader).peer).await.unwrap());
        }
        cluster.kill(other).unwrap();
        cluster.restart(other).await.unwrap();
        let leads = cluster.leader().await?;
        ensure!(leads == leader, "node {leader} led, counted from 0, and {leads} does now");
        Ok((silent, other))
    });
    let (mut silent, other) = unheard.await.unwrap();
    wait::until(BOUND, "a write at the node that came back", async || {
        let reply =
            cluster.node(other).client.put_key_reply("k", "v").await.map_err(|error| error.to_string())?;
        if reply.status < 300 { Ok(()) } else { Err(reply.text()) }
    })
    .await
    .unwrap();
    for stream in &mut silent {
        let ended = tokio::time::timeout(BOUND, stream.read(&mut [0; 8])).await.unwrap();
        assert!(ended.is_err() || ended.is_ok_and(|bytes| bytes == 0));
    }
}
