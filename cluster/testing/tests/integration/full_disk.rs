//! Disks that are nearly full, and full to the last byte.

use std::time::Duration;

use anyhow::Result;
use hearth_testing::cluster::options::STEADY;
use hearth_testing::http::{Client, Outcome};
use hearth_testing::{Cluster, Options, wait};

const BOUND: Duration = Duration::from_secs(20);
const MIB: u64 = 1 << 20;

/// Waits until `GET /{path}` has this status.
async fn wait_status(client: &Client, path: &str, status: u16) -> Result<()> {
    wait::until(BOUND, &format!("{path} answers {status}"), async || {
        let reply = client.get(path).await.map_err(|error| format!("{error:#}"))?;
        if reply.status == status { Ok(()) } else { Err(format!("{} {}", reply.status, reply.text())) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn a_full_disk_stops_growth_and_nothing_else_and_ends_by_itself() {
    let flags = ["--storage-disk-free-min=24MiB"].into_iter().chain(STEADY).map(str::to_owned).collect();
    let mut cluster =
        Cluster::start(Options { flags, volume_bytes: Some(96 * MIB), ..Options::default() }).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    for key in ["a", "b"] {
        assert_eq!(clients[0].put_key(key, "value").await, Outcome::Acknowledged);
    }

    for node in cluster.nodes() {
        // More than half of what is to be free: overwrites go on.
        node.volume.as_ref().unwrap().fill(18 * MIB).unwrap();
    }
    // A new key each time: the same one again would not grow the data.
    let mut tries = 0;
    for client in &clients[1..] {
        let refused = wait::until(BOUND, "growth refused", async || {
            tries += 1;
            match client.put_key_reply(&format!("try{tries}"), "value").await {
                Ok(reply) if reply.status == 507 => Ok(reply),
                other => Err(format!("{:?}", other.map(|reply| reply.text()))),
            }
        });
        let refused = refused.await.unwrap();
        assert_eq!(refused.json().unwrap()["code"], "storage_full");
        assert!(refused.text().contains("storage.disk_free_min"), "{}", refused.text());
    }

    // Everything else goes on, on every node.
    for client in &clients {
        assert_eq!(client.key("a").await.unwrap().as_deref(), Some("value"));
        assert_eq!(client.get("cpu").await.unwrap().status, 200);
        // Every node looks at its own disk, a few times a second.
        wait_status(client, "readyz", 503).await.unwrap();
        wait_status(client, "readyz?exclude=disk", 200).await.unwrap();
    }
    assert_eq!(
        clients[1].put_key("a", "less").await,
        Outcome::Acknowledged,
        "an overwrite that does not grow"
    );
    assert_eq!(clients[2].delete_key("b").await.unwrap(), 204);

    // A follower whose disk is full to the last byte starts again.
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    cluster.kill(follower).unwrap();
    cluster.node(follower).volume.as_ref().unwrap().fill(0).unwrap();
    cluster.spawn(follower).unwrap();
    wait_status(&clients[follower], "readyz?exclude=disk", 200).await.unwrap();
    assert_eq!(clients[follower].key("a").await.unwrap().as_deref(), Some("less"));

    // Room again: growth goes on without anybody's help.
    for node in cluster.nodes() {
        node.volume.as_ref().unwrap().empty().unwrap();
    }
    wait::until(BOUND, "growth accepted", async || match clients[1].put_key("c", "value").await {
        Outcome::Acknowledged => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await
    .unwrap();
    cluster.wait_ready().await.unwrap();
    for client in &clients {
        assert_eq!(client.key("c").await.unwrap().as_deref(), Some("value"));
        assert_eq!(client.key("b").await.unwrap(), None);
    }
}

/// Another program fills the disk to the last byte. Deletes need room in the log all the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn deletes_go_on_when_another_program_fills_the_disk() {
    const KEYS: usize = 1500;
    let flags = ["--storage-disk-free-min=8MiB", "--storage-checkpoint-interval=1h"];
    let options = Options {
        nodes: 1,
        flags: flags.map(str::to_owned).to_vec(),
        volume_bytes: Some(96 * MIB),
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    let client = &cluster.node(0).client;
    // Longer than what the log has taken ahead.
    let key = |number: usize| format!("{number}{}", "k".repeat(1000));
    let all = async |ask: &dyn Fn(usize) -> tokio::task::JoinHandle<()>| {
        for first in (0..KEYS).step_by(10) {
            for asked in (first..first + 10).map(ask).collect::<Vec<_>>() {
                asked.await.unwrap();
            }
        }
    };
    all(&|number| {
        let client = client.clone();
        tokio::spawn(async move {
            assert_eq!(client.put_key(&key(number), "value").await, Outcome::Acknowledged);
        })
    })
    .await;
    cluster.node(0).volume.as_ref().unwrap().fill(0).unwrap();
    all(&|number| {
        let client = client.clone();
        tokio::spawn(async move {
            assert_eq!(client.remove_key(&key(number)).await, Outcome::Acknowledged, "delete {number}");
        })
    })
    .await;
    let log = std::fs::read_to_string(&cluster.node(0).log).unwrap();
    assert!(log.contains("the ballast is given up"), "the log had room enough: {log}");
}

/// When nothing is left, not even the ballast, a log waits. Its node leads no more and goes on by itself when there
/// is room.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn a_node_that_cannot_write_its_log_waits_for_room_and_goes_on() {
    let flags = ["--storage-disk-free-min=0", "--storage-checkpoint-interval=1h"].map(str::to_owned).to_vec();
    let mut cluster =
        Cluster::start(Options { flags, volume_bytes: Some(96 * MIB), ..Options::default() }).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let leader = cluster.leader().await.unwrap();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let full = cluster.node(leader).log.clone();

    let value = "v".repeat(32 * 1024);
    let mut acknowledged = Vec::new();
    let mut number = 0;
    wait::until(BOUND * 3, "the log waits for room", async || {
        // The other program takes what the ballast leaves, too.
        cluster.node(leader).volume.as_ref().unwrap().fill(0).map_err(|error| format!("{error:#}"))?;
        let key = format!("k{number}");
        number += 1;
        if clients[others[0]].put_key(&key, &value).await == Outcome::Acknowledged {
            acknowledged.push(key);
        }
        let log = std::fs::read_to_string(&full).map_err(|error| error.to_string())?;
        if log.contains("the log waits for room on the disk") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    cluster.leader_among(&others).await.unwrap();
    for number in 0..20 {
        let key = format!("after{number}");
        let put = wait::until(BOUND, "a put", async || match clients[others[1]].put_key(&key, "v").await {
            Outcome::NotApplied => Err("not applied".to_owned()),
            outcome => Ok(outcome),
        });
        if put.await.unwrap() == Outcome::Acknowledged {
            acknowledged.push(key);
        }
    }
    assert!(acknowledged.len() > 10, "{acknowledged:?}");
    // It still answers for itself.
    assert_eq!(clients[leader].get("cpu").await.unwrap().status, 200);
    assert!(clients[leader].key_local(&acknowledged[0]).await.unwrap().is_some());

    cluster.node(leader).volume.as_ref().unwrap().empty().unwrap();
    cluster.wait_ready().await.unwrap();
    cluster.wait_equal().await.unwrap();
    for key in &acknowledged {
        assert!(clients[leader].key_local(key).await.unwrap().is_some(), "{key} is lost");
    }
}

/// Another program fills the disk while a checkpoint is due. It waits, what does not grow the data goes on, and with room
/// again it is written without anybody's help.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts a tmpfs"]
async fn a_checkpoint_on_a_full_disk_waits_and_goes_on() {
    let flags = vec!["--storage-checkpoint-interval=1s".to_owned()];
    let options = Options { nodes: 1, flags, volume_bytes: Some(400 * MIB), ..Options::default() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let client = cluster.node(0).client.clone();
    let value = "v".repeat(500_000);
    for key in ["deleted", "large", "small"] {
        assert_eq!(client.put_key(key, &value).await, Outcome::Acknowledged);
    }
    cluster.node(0).volume.as_ref().unwrap().fill(0).unwrap();
    let log = cluster.node(0).log.clone();
    let says = |text: &str| std::fs::read_to_string(&log).is_ok_and(|log| log.contains(text));
    assert_eq!(client.delete_key("deleted").await.unwrap(), 204);
    wait::until(BOUND, "a checkpoint without room", async || {
        // The node frees space when it gives up its ballast or removes old files, and one page is enough for a journal.
        cluster.node(0).volume.as_ref().unwrap().fill(0).unwrap();
        // The log has room ahead for that. From the second time on it deletes nothing.
        assert!([204, 404].contains(&client.delete_key("small").await.unwrap()));
        if says("no room for a checkpoint") { Ok(()) } else { Err("nothing is said of it".to_owned()) }
    })
    .await
    .unwrap();
    assert_eq!(client.key("large").await.unwrap().as_deref(), Some(&*value));
    wait::until(BOUND, "the node to notice the full disk", async || {
        match client.metric("hearth_store_disk_free_bytes").await {
            Ok(free) if free < 64 * MIB => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap();
    let refused = client.put_key_reply("large", "v").await.unwrap();
    assert_eq!(refused.status, 507, "an overwrite takes room before it gives any back: {}", refused.text());
    let written = client.metric("hearth_raft_snapshot_index").await.unwrap();

    cluster.node(0).volume.as_ref().unwrap().empty().unwrap();
    wait::until(BOUND, "the checkpoint", async || match client.metric("hearth_raft_snapshot_index").await {
        Ok(index) if index > written => Ok(()),
        other => Err(format!("{other:?} after {written}")),
    })
    .await
    .unwrap();
    cluster.kill(0).unwrap();
    cluster.restart(0).await.unwrap();
    assert_eq!(client.key("deleted").await.unwrap(), None);
    assert_eq!(client.key("small").await.unwrap(), None);
    assert_eq!(client.key("large").await.unwrap().as_deref(), Some(&*value));
}
