//! Adding, removing and moving members and transferring leadership, under load and with real
//! processes. No acknowledged write may be lost, and all nodes must agree on the membership.

use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures_util::{StreamExt, stream};
use hearth_client::error::{Code, Error};
use hearth_client::membership::MembershipChange::{
    Add, Demote, Promote, Remove, TransferLeadership, Upgrade,
};
use hearth_client::membership::{MembershipChange, NewMember, NewRole};
use hearthdb_testkit::cluster::options::local_program_lock_flag;
use hearthdb_testkit::http::{Outcome, Write};
use hearthdb_testkit::membership::{
    change_membership, remove_member, status_from_leader, wait_for_members, wait_removed,
};
use hearthdb_testkit::process::run_to_exit;
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, seed, wait};
use rand::RngExt;
use serde_json::json;

use crate::fixture::{
    LONG_TIMEOUT_FLAGS, WAIT_TIMEOUT, assert_contains, hearth, join_nodes, leader_and_followers,
    other_nodes, put_eventually, retry, start_cluster, stop_and_verify, wait_for, wait_for_voters,
    wait_until,
};

/// Maximum election timeout of the nodes.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(600);

/// Returns a change that reserves a member for a node that never starts.
fn reserve_member(name: &str, peer: &str) -> MembershipChange {
    let (name, peer) = (name.to_owned(), peer.to_owned());
    Add(NewMember { name, peer: Some(peer), http: None, role: NewRole::Voter, replaces: None })
}

/// Returns the error code of a request that must have been rejected.
fn rejection_code<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    match result {
        Err(Error::Api(problem)) => {
            assert!(!problem.detail.is_empty(), "{problem:?}");
            problem.code
        }
        other => panic!("expected a rejection, got {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaces_dead_voter() {
    let mut cluster = start_cluster(Options::default()).await;
    let writes = Workload::start(&cluster.clients()[..2], 2, "r");
    cluster.kill(2).unwrap();
    join_nodes(&mut cluster, &["n4"], &["--replace", "n3"]).await;
    wait_for_voters(&cluster, &["n1", "n2", "n4"]).await;

    // The replaced node restarts with its old data, but is no longer a member.
    cluster.spawn(2).unwrap();
    wait_removed(cluster.node(2)).await.unwrap();
    cluster.retire(2).unwrap();

    writes.wait_acknowledged(&[0, 1], 5).await.unwrap();
    stop_and_verify(writes, &mut cluster).await;
}

/// The paused member delays each status response by half a second, so many requests are in flight
/// during the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_consistent_membership_during_change() {
    let mut cluster = start_cluster(Options::default()).await;
    let [leader, paused, _] = leader_and_followers(&mut cluster).await;
    let old = cluster.node(paused).name.clone();
    cluster.pause(paused).unwrap();
    let new = cluster.add_node("n4", &["--replace", &old]).unwrap();
    cluster.spawn(new).unwrap();

    let (node, started) = (cluster.node(leader), Instant::now());
    let mut statuses = pin!(
        stream::iter(0..)
            // Slow down over time, because on a busy host the requests starve the change.
            .then(|_| tokio::time::sleep(Duration::from_millis(5).max(started.elapsed() / 400)))
            .map(|()| async move { node.client.cluster_status().await.unwrap() })
            .buffered(100)
    );
    while let Some(status) = statuses.next().await {
        assert!(started.elapsed() < WAIT_TIMEOUT, "n4 did not replace {old}: {status:?}");
        let replaces =
            status.members.iter().find(|member| member.name == "n4").map(|new| &new.replaces);
        let has_old = status.members.iter().any(|member| member.name == old);
        if !has_old && !status.changing {
            break;
        }
        let is_change_pending = status.changing || replaces != Some(&None);
        assert!(is_change_pending, "both nodes are members, but no change is pending: {status:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_nodes_report_removal_and_do_not_disrupt_cluster() {
    let mut cluster = start_cluster(Options::new(5)).await;
    let clients = cluster.clients();
    let writes = Workload::start(&clients, 1, "r");

    // The leader transfers leadership before it is removed.
    let leader = cluster.leader().await.unwrap();
    let name = cluster.node(leader).name.clone();
    let changed = remove_member(&cluster.running_nodes(), &name, None).await.unwrap();
    let new_leader = changed.and_then(|changed| changed.after.leader);
    assert_ne!(new_leader.as_ref(), Some(&name));
    wait_removed(cluster.node(leader)).await.unwrap();

    // Another node is removed while it is down, and then restarts.
    let offline = (leader + 1) % 5;
    let name = cluster.node(offline).name.clone();
    cluster.kill(offline).unwrap();
    remove_member(&cluster.running_nodes(), &name, None).await.unwrap();
    cluster.spawn(offline).unwrap();
    wait_removed(cluster.node(offline)).await.unwrap();

    // Both removed nodes keep running, and the others must keep their leader and term. Retry,
    // because a one-second machine stall also causes an election.
    let others: Vec<usize> = (0..5).filter(|i| ![leader, offline].contains(i)).collect();
    let stable = wait::retry(5, async |_| {
        let before = status_from_leader(&cluster).await?;
        tokio::time::sleep(5 * ELECTION_TIMEOUT).await;
        let after = status_from_leader(&cluster).await?;
        let (before, after) = ((before.term, before.leader), (after.term, after.leader));
        ensure!(before == after, "term and leader changed from {before:?} to {after:?}");
        Ok(())
    });
    stable.await.unwrap();
    writes.wait_acknowledged(&others, 5).await.unwrap();

    for removed in [leader, offline] {
        cluster.retire(removed).unwrap();
    }
    stop_and_verify(writes, &mut cluster).await;
}

/// A learner never campaigns, so it only learns of its removal by querying its peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_removed_while_paused_reports_removal() {
    let mut cluster = start_cluster(Options::default()).await;
    join_learner(&mut cluster).await;
    cluster.pause(3).unwrap();
    remove_member(&cluster.running_nodes()[..3], "n4", None).await.unwrap();
    cluster.resume(3).unwrap();
    wait_removed(cluster.node(3)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_serves_full_api() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let lock = local_program_lock_flag(lock.path());
    let mut cluster = start_cluster(Options::stable_leader().flags([lock])).await;
    join_learner(&mut cluster).await;
    let learner = cluster.node(3);
    let client = &learner.client;

    let mut events = client.watch("k", "").await.unwrap();
    client.assert_put("k1", "v").await;
    client.assert_value("k1", "v").await;
    let event = events.next_event().await.unwrap().unwrap();
    assert_eq!((event.kind.as_str(), &event.data["key"]), ("put", &json!("k1")));

    let transaction = json!({
        "if": [{"key": "k1", "text": "v"}],
        "then": [{"op": "put", "key": "k2", "text": "w"}],
    });
    let response = learner.client.patient().send_ok("POST /v1/txn", transaction).await;
    assert_eq!(response["succeeded"], true);
    let list = client.get_json("v1/kv?prefix=k").await.unwrap();
    let keys: Vec<_> = list["items"].as_array().unwrap().iter().map(|item| &item["key"]).collect();
    assert_eq!(keys, ["k1", "k2"]);
    assert_eq!(client.write(Write::Age { name: "n", age: 36 }, None).await, Outcome::Acknowledged);
    assert_eq!(client.get_ages("n").await.unwrap(), [36]);

    assert!(client.get_json("cpu").await.unwrap().is_u64());
    assert!(client.get_json("local_program").await.unwrap().is_u64());

    // The command fails unless the backup is complete.
    let save = format!("backup save b -o json --endpoints {}", learner.http);
    let header = hearth(&cluster, &save).expect_json(0);
    assert_eq!(header["keys"], 2, "{header}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removes_only_dead_voter() {
    // The minimum allowed value.
    let mut cluster =
        start_cluster(Options::new(5).flags(["--cluster-remove-dead-after", "6s"])).await;
    let survivors = ["n1", "n2", "n3", "n4"];
    cluster.kill(4).unwrap();
    wait_for_voters(&cluster, &survivors).await;
    cluster.spawn(4).unwrap();
    wait_removed(cluster.node(4)).await.unwrap();
    cluster.retire(4).unwrap();
    wait_for_voters(&cluster, &survivors).await;
    put_eventually(&cluster.node(0).client, "k", "v").await;
}

/// The second change is either planned against the membership that the first produced, or rejected.
/// Neither undoes the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_are_serialized() {
    // Long timeouts keep the leader stable.
    let options = Options::default().flags(LONG_TIMEOUT_FLAGS).flags(["--request-timeout=20s"]);
    let mut cluster = start_cluster(options.simulated_network()).await;
    let [leader, followers @ ..] = leader_and_followers(&mut cluster).await;
    let submit = async |node: usize, requested: MembershipChange| {
        change_membership(&[cluster.node(node)], &requested, None).await
    };
    let members = async || {
        let status = status_from_leader(&cluster).await.unwrap();
        let mut members: Vec<_> =
            status.members.iter().map(|entry| format!("{}={}", entry.name, entry.peer)).collect();
        members.sort_unstable();
        // Skip the three initial members.
        members.split_off(3)
    };

    // Two changes request the same name.
    let (first, second) = tokio::join!(
        submit(leader, reserve_member("n4", "127.0.0.1:1")),
        submit(leader, reserve_member("n4", "127.0.0.1:2"))
    );
    let (accepted, rejected) =
        if first.is_ok() { ("127.0.0.1:1", second) } else { ("127.0.0.1:2", first) };
    assert_eq!(rejection_code(rejected), "name_taken");
    assert_eq!(members().await, [format!("n4={accepted}")]);

    // Two independent changes.
    let (removed, added) = tokio::join!(
        submit(leader, Remove("n4".into())),
        submit(leader, reserve_member("n5", "127.0.0.1:3"))
    );
    removed.unwrap();
    added.unwrap();
    assert_eq!(members().await, ["n5=127.0.0.1:3"]);

    // The first change stalls because its entry is not replicated. The second is sent through
    // another node.
    cluster.block_replication(&followers).unwrap();
    const LAST_INDEX: &str = "hearth_raft_last_log_index";
    let before = cluster.node(leader).client.metric(LAST_INDEX).await.unwrap();
    let second = async {
        cluster.node(leader).client.wait_metric(LAST_INDEX, |index| index > before).await;
        let rejected = submit(followers[0], Remove("n5".into())).await;
        cluster.block_replication(&[]).unwrap();
        rejected
    };
    let (accepted, rejected) =
        tokio::join!(submit(leader, reserve_member("n6", "127.0.0.1:4")), second);
    assert_eq!(rejection_code(rejected), "change_underway");
    accepted.unwrap();
    assert_eq!(members().await, ["n5=127.0.0.1:3", "n6=127.0.0.1:4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_and_unsafe_changes() {
    let mut cluster = start_cluster(
        Options::stable_leader().flags(["--cluster-promote-lag", "10"]).simulated_network(),
    )
    .await;
    join_learner(&mut cluster).await;

    // The learner responds to heartbeats, but receives no entries while writes continue.
    let leader = cluster.leader().await.unwrap();
    cluster.block_replication(&[3]).unwrap();
    for round in 0..20 {
        let key = format!("k{round}");
        cluster.node(leader).client.assert_put(&key, "v").await;
    }
    let rejection = async |cluster: &Cluster, change, accepted_risk| {
        rejection_code(change_membership(&cluster.running_nodes(), &change, accepted_risk).await)
    };
    assert_eq!(rejection(&cluster, Promote("n4".into()), None).await, "not_caught_up");
    cluster.block_replication(&[]).unwrap();

    for (requested, expected) in [
        (Remove("n9".into()), "member_not_found"),
        (Promote("n1".into()), "pointless_change"),
        (Demote("n4".into()), "pointless_change"),
        (TransferLeadership(Some("n4".into())), "impossible_change"),
        (TransferLeadership(Some(cluster.node(leader).name.clone())), "pointless_change"),
        (Upgrade, "pointless_change"),
    ] {
        assert_eq!(rejection(&cluster, requested.clone(), None).await, expected, "{requested:?}");
    }

    // As soon as one voter is down, no other voter can be demoted, because quorum would need both
    // remaining voters.
    let follower = (leader + 1) % 3;
    let other = cluster.node((leader + 2) % 3).name.clone();
    cluster.kill(follower).unwrap();
    let requested = Demote(other);
    assert_eq!(rejection(&cluster, requested, Some("even-voters")).await, "no_quorum");
    cluster.node(leader).client.assert_put("k", "w").await;
    wait_for_members(&cluster, &["n1", "n2", "n3"], &["n4"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_data_from_another_cluster_cannot_join() {
    let cluster = start_cluster(Options::default()).await;
    let mut other = start_cluster(Options::new(1)).await;
    other.node(0).client.assert_put("k", "other").await;
    other.terminate(0).await.unwrap();
    let join: Vec<String> = cluster.nodes().iter().map(|node| node.peer.to_string()).collect();
    let arguments = [&other.node(0).arguments[..], &["--join".to_owned(), join.join(",")]].concat();
    let output = run_to_exit(&arguments, WAIT_TIMEOUT).await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    let last = stderr.lines().last().unwrap();
    assert_contains(&last, ["belongs to cluster", "data_dir"]);
    // Its data is unchanged.
    other.restart(0).await.unwrap();
    other.node(0).client.assert_value("k", "other").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_change_of_all_addresses() {
    let mut cluster = start_cluster(Options::default()).await;
    put_eventually(&cluster.node(0).client, "k", "v").await;
    for i in 0..3 {
        cluster.terminate(i).await.unwrap();
    }
    cluster.change_addresses(&[0, 1, 2]).unwrap();
    cluster.restart_all().await.unwrap();
    let expected: Vec<(String, String)> =
        cluster.nodes().iter().map(|node| (node.peer.to_string(), node.http.to_string())).collect();
    wait_for("the new addresses in the membership", async || {
        let status = status_from_leader(&cluster).await?;
        let found: Vec<_> = status
            .members
            .iter()
            .map(|entry| (entry.peer.clone(), entry.http.clone().unwrap_or_default()))
            .collect();
        ensure!(found == expected, "{found:?}, expected {expected:?}");
        Ok(())
    })
    .await;
    for i in 0..3 {
        cluster.node(i).client.assert_value("k", "v").await;
    }

    // A single node can change its address without causing an election.
    retry(async |_| {
        let leader = cluster.leader().await?;
        let follower = (leader + 1) % 3;
        let term = cluster.node(leader).client.cluster_status().await?.term;
        cluster.terminate(follower).await.unwrap();
        cluster.change_addresses(&[follower]).unwrap();
        cluster.restart(follower).await.unwrap();
        let put = cluster.node(follower).client.put_key("k", "w").await;
        let current_term = cluster.node(leader).client.cluster_status().await?.term;
        ensure!(
            put == Outcome::Acknowledged && current_term == term,
            "put outcome {put:?}; term {term}, then {current_term}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_changes_its_address_while_its_forwarded_write_awaits_it() {
    let mut cluster = start_cluster(Options::stable_leader().simulated_network()).await;
    let [_, follower, absent] = leader_and_followers(&mut cluster).await;
    put_eventually(&cluster.node(follower).client, "k", "v").await;
    cluster.kill(absent).unwrap();
    cluster.block_replication(&[follower]).unwrap();
    let put = cluster.node(follower).client.put_key("k", "w");
    let outcome = tokio::time::timeout(Duration::from_secs(2), put).await;
    assert_ne!(outcome, Ok(Outcome::Acknowledged));

    cluster.kill(follower).unwrap();
    cluster.change_addresses(&[follower]).unwrap();
    cluster.block_replication(&[]).unwrap();
    cluster.spawn(follower).unwrap();
    put_eventually(&cluster.node(follower).client, "k", "x").await;
}

/// Writes must resume through a new election, not because the paused node resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_while_transfer_target_is_paused() {
    let mut cluster = start_cluster(Options::default().simulated_network()).await;
    let mut random = seed::rng(4);
    // Retry inconclusive rounds. If the target is paused too early, the transfer is rejected and
    // writes never stop. If it is paused too late, it has already voted for a new leader.
    let round = wait::retry(10, async |_| {
        let leader = cluster.leader().await?;
        let [target, other] = other_nodes(leader);
        let client = cluster.client(other);
        let term = client.metric("hearth_raft_term").await?;
        // Make the target miss an entry, so that it cannot become leader before it is paused.
        cluster.block_replication(&[target])?;
        let put = client.put_key("k", "v").await;
        let transfer = TransferLeadership(Some(cluster.node(target).name.clone()));
        let via_leader = [cluster.node(leader)];
        let pause_after = Duration::from_millis(random.random_range(100..300));
        let pause_target = async {
            tokio::time::sleep(pause_after).await;
            cluster.pause(target).unwrap();
            client.metric("hearth_raft_term").await
        };
        let (result, term_at_pause) =
            tokio::join!(change_membership(&via_leader, &transfer, None), pause_target);
        let outcome = result
            .as_ref()
            .map_or_else(ToString::to_string, |_| "the transfer succeeded".to_owned());
        // The leader returns these errors when it has started the transfer but the target did not
        // take over.
        let is_failed_transfer = |error: Error| {
            error.has_code(Code::InvalidChange) || error.has_code(Code::OutcomeUnknown)
        };
        let is_conclusive = put == Outcome::Acknowledged
            && result.is_err_and(is_failed_transfer)
            && term_at_pause.is_ok_and(|term_at_pause| term_at_pause == term);
        if is_conclusive {
            wait_until("a write in a new term, without the paused node", async || {
                client.put_key("k", "w").await == Outcome::Acknowledged
                    && client.metric("hearth_raft_term").await.is_ok_and(|current| current > term)
            })
            .await;
        }
        cluster.resume(target).unwrap();
        cluster.block_replication(&[]).unwrap();
        cluster.wait_ready().await.unwrap();
        ensure!(is_conclusive, "paused after {pause_after:?}, in term {term}: {outcome}");
        Ok(())
    });
    round.await.unwrap();
}

/// Adds n4 as a learner to a cluster of three voters.
async fn join_learner(cluster: &mut Cluster) {
    join_nodes(cluster, &["n4"], &["--cluster-role", "learner"]).await;
    wait_for_members(cluster, &["n1", "n2", "n3"], &["n4"]).await.unwrap();
}
