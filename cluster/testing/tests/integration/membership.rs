//! Members come, go, move and hand over, under load and with real processes: nothing that was acknowledged is lost, and
//! everybody says the same of who belongs to the cluster.

use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures_util::{StreamExt, stream};
use hearth_cli::cluster::Role;
use hearth_cli::error::Error;
use hearth_cli::membership::{Change, NewMember};
use hearth_testing::churn::Churn;
use hearth_testing::cluster::READY_BOUND;
use hearth_testing::cluster::options::{Links, STEADY};
use hearth_testing::http::{Client, Outcome};
use hearth_testing::membership::{
    change, leaders_by_term, remove, seen_by, seen_by_leader, wait_members, wait_removed,
};
use hearth_testing::process::run_to_exit;
use hearth_testing::workload::{Workload, put_until_acknowledged};
use hearth_testing::{Cluster, Options, cli, seed, wait};
use hyper::Method;
use rand::RngExt;
use serde_json::json;
use tokio::task::JoinSet;

const BOUND: Duration = READY_BOUND;
/// Longest election timeout of the nodes.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(600);

fn member(name: &str) -> String {
    name.to_owned()
}

/// A place for a node that never comes.
fn place(name: &str, peer: &str) -> Change {
    let (name, peer) = (name.to_owned(), peer.to_owned());
    Change::Add(NewMember { name, peer, http: None, role: Role::Voter, replaces: None })
}

/// The code of a refusal.
fn code<T: std::fmt::Debug>(answer: Result<T, Error>) -> String {
    match answer {
        Err(Error::Api(problem)) => {
            println!("refused: {problem}");
            assert!(!problem.detail.is_empty(), "{problem:?}");
            problem.code
        }
        other => panic!("not refused: {other:?}"),
    }
}

/// Adds nodes with these names and waits until they are ready.
async fn join(cluster: &mut Cluster, names: &[&str], flags: &[&str]) {
    for name in names {
        let node = cluster.add_node(name, flags).unwrap();
        cluster.spawn(node).unwrap();
    }
    cluster.wait_ready().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_grows_to_five_and_shrinks_to_three_under_load() {
    let mut cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    let first = cluster.node(0).client.clone();
    let writes = Workload::start(std::slice::from_ref(&first), 4, "first");
    writes.wait_acknowledged(&[0], 20, BOUND).await.unwrap();

    join(&mut cluster, &["n2", "n3"], &[]).await;
    wait_members(&cluster, &["n1", "n2", "n3"], &[], BOUND).await.unwrap();
    writes.wait_acknowledged(&[0], 20, BOUND).await.unwrap();
    join(&mut cluster, &["n4", "n5"], &[]).await;
    wait_members(&cluster, &["n1", "n2", "n3", "n4", "n5"], &[], BOUND).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let more = Workload::start(&clients, 1, "all");
    more.wait_acknowledged(&[0, 1, 2, 3, 4], 5, BOUND).await.unwrap();

    for gone in ["n4", "n2"] {
        if let Some(changed) = remove(&cluster.running(), gone, None).await.unwrap() {
            println!("{}: quorum {} -> {}", changed.change, changed.before.quorum, changed.after.quorum);
        }
        let node = cluster.nodes().iter().position(|node| node.name == gone).unwrap();
        println!("{gone}: {}", wait_removed(cluster.node(node), BOUND).await.unwrap());
        cluster.retire(node).unwrap();
    }
    wait_members(&cluster, &["n1", "n3", "n5"], &[], BOUND).await.unwrap();
    more.wait_acknowledged(&[0, 2, 4], 5, BOUND).await.unwrap();
    let ledgers = [writes.stop().await.unwrap(), more.stop().await.unwrap()];
    cluster.wait_equal().await.unwrap();
    for ledger in &ledgers {
        println!("{} acknowledged", ledger.count(Outcome::Acknowledged));
        for i in cluster.present() {
            ledger.check(&cluster.node(i).client).await.unwrap();
        }
    }
    leaders_by_term(&cluster).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_voter_is_replaced_also_by_a_node_of_its_name() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().take(2).map(|node| node.client.clone()).collect();
    let writes = Workload::start(&clients, 2, "r");
    cluster.kill(2).unwrap();
    join(&mut cluster, &["n4"], &["--replace", "n3"]).await;
    wait_members(&cluster, &["n1", "n2", "n4"], &[], BOUND).await.unwrap();

    // Back with its data, it is none of them any more.
    cluster.spawn(2).unwrap();
    println!("n3: {}", wait_removed(cluster.node(2), BOUND).await.unwrap());
    cluster.retire(2).unwrap();

    // Its disk is lost: it is refused as who it was, and comes as its own successor.
    cluster.kill(3).unwrap();
    let before = seen_by_leader(&cluster).await.unwrap();
    join(&mut cluster, &["n4"], &["--replace", "n4"]).await;
    cluster.retire(3).unwrap();
    let id = |status: &hearth_cli::cluster::ClusterStatus| {
        status.members.iter().filter(|member| member.name == "n4").map(|member| member.id).max().unwrap()
    };
    // It is ready before it votes.
    wait::until(BOUND, "a vote for the successor, under an id of its own", async || {
        let after = seen_by_leader(&cluster).await.map_err(|error| format!("{error:#}"))?;
        if id(&after) > id(&before) && after.members.len() == 3 { Ok(()) } else { Err(format!("{after:?}")) }
    })
    .await
    .unwrap();
    wait_members(&cluster, &["n1", "n2", "n4"], &[], BOUND).await.unwrap();

    writes.wait_acknowledged(&[0, 1], 5, BOUND).await.unwrap();
    let ledger = writes.stop().await.unwrap();
    cluster.wait_equal().await.unwrap();
    for i in cluster.present() {
        ledger.check(&cluster.node(i).client).await.unwrap();
    }
}

/// The frozen member makes each answer last half a second, so that the change is made while many are on their way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_names_the_members_of_one_moment() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let frozen = (leader + 1) % 3;
    let old = cluster.node(frozen).name.clone();
    cluster.pause(frozen).unwrap();
    let new = cluster.add_node("n4", &["--replace", &old]).unwrap();
    cluster.spawn(new).unwrap();

    let (node, began) = (cluster.node(leader), Instant::now());
    let mut answers = pin!(
        stream::iter(0..)
            .map(|n| async move {
                tokio::time::sleep_until((began + n * Duration::from_millis(5)).into()).await;
                seen_by(node).await.unwrap()
            })
            .buffered(200)
    );
    while let Some(status) = answers.next().await {
        assert!(began.elapsed() < BOUND, "n4 does not take the place of {old}: {status:?}");
        let replaces = status.members.iter().find(|member| member.name == "n4").map(|new| &new.replaces);
        let has_old = status.members.iter().any(|member| member.name == old);
        if !has_old && !status.changing {
            break;
        }
        let is_to_change = status.changing || replaces != Some(&None);
        assert!(is_to_change, "both are members, and nothing is changing: {status:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_nodes_claim_nothing_and_disturb_nobody() {
    let mut cluster = Cluster::start(Options { nodes: 5, ..Options::default() }).await.unwrap();
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let writes = Workload::start(&clients, 1, "r");

    // The leader hands over first.
    let leader = cluster.leader().await.unwrap();
    let name = cluster.node(leader).name.clone();
    let began = Instant::now();
    let changed = remove(&cluster.running(), &name, None).await.unwrap();
    let next = changed.and_then(|changed| changed.after.leader);
    println!("the leader was removed after {:?}: {next:?} leads", began.elapsed());
    assert_ne!(next.as_ref(), Some(&name));
    println!("{name}: {}", wait_removed(cluster.node(leader), BOUND).await.unwrap());

    // One is away while it is removed, and comes back.
    let away = (leader + 1) % 5;
    let name = cluster.node(away).name.clone();
    cluster.kill(away).unwrap();
    remove(&cluster.running(), &name, None).await.unwrap();
    cluster.spawn(away).unwrap();
    println!("{name}: {}", wait_removed(cluster.node(away), BOUND).await.unwrap());

    // Both run on: the others keep their leader and their term. At least for once: a machine that stands still for a
    // second has them elect another one as well.
    let others: Vec<usize> = (0..5).filter(|i| ![leader, away].contains(i)).collect();
    let calm = wait::retry(5, async |_| {
        let before = seen_by_leader(&cluster).await?;
        tokio::time::sleep(5 * ELECTION_TIMEOUT).await;
        let after = seen_by_leader(&cluster).await?;
        let (before, after) = ((before.term, before.leader), (after.term, after.leader));
        ensure!(before == after, "term and leader were {before:?}, and are {after:?}");
        Ok(())
    });
    calm.await.unwrap();
    writes.wait_acknowledged(&others, 5, BOUND).await.unwrap();

    for gone in [leader, away] {
        cluster.retire(gone).unwrap();
    }
    let ledger = writes.stop().await.unwrap();
    cluster.wait_equal().await.unwrap();
    for i in others {
        ledger.check(&cluster.node(i).client).await.unwrap();
    }
}

/// It never stands for election, so nothing but a question of its own tells it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_is_removed_while_it_stands_still_says_so() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    join(&mut cluster, &["n4"], &["--cluster-role", "learner"]).await;
    wait_members(&cluster, &["n1", "n2", "n3"], &["n4"], BOUND).await.unwrap();
    cluster.pause(3).unwrap();
    remove(&cluster.running()[..3], "n4", None).await.unwrap();
    cluster.resume(3).unwrap();
    println!("n4: {}", wait_removed(cluster.node(3), BOUND).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_answers_whatever_any_node_answers() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let lock = format!("--compute-local-program-env=VERY_IMPORTANT_LOCK={}", lock.path().display());
    let flags = STEADY.map(str::to_owned).into_iter().chain([lock]).collect();
    let mut cluster = Cluster::start(Options { flags, ..Options::default() }).await.unwrap();
    join(&mut cluster, &["n4"], &["--cluster-role", "learner"]).await;
    wait_members(&cluster, &["n1", "n2", "n3"], &["n4"], BOUND).await.unwrap();
    let learner = cluster.node(3);
    let client = &learner.client;

    let mut events = client.watch("k", "").await.unwrap();
    assert_eq!(client.put_key("k1", "v").await, Outcome::Acknowledged);
    assert_eq!(client.key("k1").await.unwrap().as_deref(), Some("v"));
    let event = events.next().await.unwrap().unwrap();
    assert_eq!((event.kind.as_str(), &event.data["key"]), ("put", &json!("k1")));

    let transaction =
        json!({"if": [{"key": "k1", "text": "v"}], "then": [{"op": "put", "key": "k2", "text": "w"}]});
    let reply = client.request(Method::POST, "v1/txn", &[], transaction.to_string()).await.unwrap();
    assert!(reply.status == 200 && reply.json().unwrap()["succeeded"] == true, "{}", reply.text());
    let list = client.get_json("v1/kv?prefix=k").await.unwrap();
    let keys: Vec<_> = list["items"].as_array().unwrap().iter().map(|item| &item["key"]).collect();
    assert_eq!(keys, ["k1", "k2"]);
    assert_eq!(client.put_age("n", 36).await, Outcome::Acknowledged);
    assert_eq!(client.ages("n").await.unwrap(), [36]);

    assert!(client.get_json("cpu").await.unwrap().is_u64());
    assert!(client.get_json("local_program").await.unwrap().is_u64());

    // It fails unless the backup came whole.
    let mut save = cli::command(&[learner.http.into()], &["backup", "save", "-o", "json"]).unwrap();
    let saved = save.arg(cluster.directory().join("backup")).output().unwrap();
    assert!(saved.status.success(), "{saved:?}");
    let header: serde_json::Value = serde_json::from_slice(&saved.stdout).unwrap();
    assert_eq!(header["keys"], 2, "{header}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_stays_dead_is_removed_and_nobody_else() {
    // The shortest time that a node takes.
    let flags = ["--cluster-remove-dead-after", "6s"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(Options { nodes: 5, flags, ..Options::default() }).await.unwrap();
    let rest = ["n1", "n2", "n3", "n4"];
    cluster.kill(4).unwrap();
    let killed = Instant::now();
    wait_members(&cluster, &rest, &[], BOUND).await.unwrap();
    println!("n5 was removed after {:?}", killed.elapsed());
    cluster.spawn(4).unwrap();
    println!("n5: {}", wait_removed(cluster.node(4), BOUND).await.unwrap());
    cluster.retire(4).unwrap();
    wait_members(&cluster, &rest, &[], BOUND).await.unwrap();
    put_until_acknowledged(&cluster.node(0).client, "k", "v", BOUND).await.unwrap();
}

/// The second one is planned for the members that the first one has left, or refused: neither undoes the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_at_once_are_made_one_after_the_other() {
    // The leader stays, and has time.
    let flags = [
        "--raft-election-timeout-min=10s",
        "--raft-election-timeout-max=20s",
        "--storage-stall-timeout=60s",
        "--request-timeout=20s",
    ];
    let flags = flags.map(str::to_owned).to_vec();
    let options = Options { flags, links: Links::Cuttable, ..Options::default() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let ask = async |node: usize, wanted: Change| change(&[cluster.node(node)], &wanted, None).await;
    let members = async || {
        let status = seen_by_leader(&cluster).await.unwrap();
        let mut members: Vec<_> = status.members.into_iter().map(|one| (one.name, one.peer)).collect();
        members.sort_unstable();
        // The others are the founders.
        members.split_off(3)
    };
    let is = |name: &str, peer: &str| (name.to_owned(), peer.to_owned());

    // They want the same name.
    let (one, other) =
        tokio::join!(ask(leader, place("n4", "127.0.0.1:1")), ask(leader, place("n4", "127.0.0.1:2")));
    let (made, refused) = if one.is_ok() { ("127.0.0.1:1", other) } else { ("127.0.0.1:2", one) };
    assert_eq!(code(refused), "name_taken");
    assert_eq!(members().await, [is("n4", made)]);

    // They have nothing to do with each other.
    let (removed, added) =
        tokio::join!(ask(leader, Change::Remove(member("n4"))), ask(leader, place("n5", "127.0.0.1:3")));
    removed.unwrap();
    added.unwrap();
    assert_eq!(members().await, [is("n5", "127.0.0.1:3")]);

    // The first one takes long, because nobody else gets its entry. The second one comes through another node.
    cluster.starve(&followers).unwrap();
    let log_end = async || cluster.node(leader).client.metric("hearth_raft_last_log_index").await;
    let before = log_end().await.unwrap();
    let second = async {
        let underway = wait::until(BOUND, "the first change has begun", async || match log_end().await {
            Ok(now) if now > before => Ok(()),
            other => Err(format!("the log ends at {other:?}, and did at {before}")),
        });
        underway.await.unwrap();
        let refused = ask(followers[0], Change::Remove(member("n5"))).await;
        cluster.starve(&[]).unwrap();
        refused
    };
    let (made, refused) = tokio::join!(ask(leader, place("n6", "127.0.0.1:4")), second);
    assert_eq!(code(refused), "change_underway");
    made.unwrap();
    assert_eq!(members().await, [is("n5", "127.0.0.1:3"), is("n6", "127.0.0.1:4")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_work_or_is_risky_is_refused_and_changes_nothing() {
    let flags = ["--cluster-promote-lag", "10"].into_iter().chain(STEADY).map(str::to_owned).collect();
    let options = Options { flags, links: Links::Cuttable, ..Options::default() };
    let mut cluster = Cluster::start(options).await.unwrap();
    join(&mut cluster, &["n4"], &["--cluster-role", "learner"]).await;
    wait_members(&cluster, &["n1", "n2", "n3"], &["n4"], BOUND).await.unwrap();

    // It answers the leader, and gets no entries while others write.
    let leader = cluster.leader().await.unwrap();
    cluster.starve(&[3]).unwrap();
    for round in 0..20 {
        let key = format!("k{round}");
        assert_eq!(cluster.node(leader).client.put_key(&key, "v").await, Outcome::Acknowledged);
    }
    assert_eq!(code(change(&cluster.running(), &Change::Promote(member("n4")), None).await), "not_caught_up");
    cluster.starve(&[]).unwrap();

    for (wanted, expected) in [
        (Change::Remove(member("n9")), "member_not_found"),
        (Change::Promote(member("n1")), "pointless_change"),
        (Change::Demote(member("n4")), "pointless_change"),
        (Change::Transfer(Some(member("n4"))), "impossible_change"),
        (Change::Transfer(Some(cluster.node(leader).name.clone())), "pointless_change"),
        (Change::Upgrade, "pointless_change"),
    ] {
        assert_eq!(code(change(&cluster.running(), &wanted, None).await), expected, "{wanted:?}");
    }

    // With one voter down another one is not taken away, from the very first moment: the two that are left would need
    // each other.
    let follower = (leader + 1) % 3;
    let other = cluster.node((leader + 2) % 3).name.clone();
    cluster.kill(follower).unwrap();
    let wanted = Change::Demote(other);
    assert_eq!(code(change(&cluster.running(), &wanted, Some("even-voters")).await), "no_quorum");
    assert_eq!(cluster.node(leader).client.put_key("k", "w").await, Outcome::Acknowledged);
    wait_members(&cluster, &["n1", "n2", "n3"], &["n4"], BOUND).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_the_data_of_another_cluster_does_not_join() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let mut other = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    assert_eq!(other.node(0).client.put_key("k", "other").await, Outcome::Acknowledged);
    other.terminate(0).await.unwrap();
    let join: Vec<String> = cluster.nodes().iter().map(|node| node.peer.to_string()).collect();
    let arguments = [&other.node(0).arguments[..], &["--join".to_owned(), join.join(",")]].concat();
    let ended = run_to_exit(&arguments, BOUND).await.unwrap();
    let said = String::from_utf8_lossy(&ended.stderr);
    println!("{said}");
    assert_eq!(ended.status.code(), Some(1), "{said}");
    let last = said.lines().last().unwrap();
    assert!(last.contains("belongs to cluster") && last.contains("data_dir"), "{last}");
    // And is what it was.
    other.restart(0).await.unwrap();
    assert_eq!(other.node(0).client.key("k").await.unwrap().as_deref(), Some("other"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_addresses_change_at_once() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    put_until_acknowledged(&cluster.node(0).client, "k", "v", BOUND).await.unwrap();
    for i in 0..3 {
        cluster.terminate(i).await.unwrap();
    }
    cluster.move_nodes(&[0, 1, 2]).unwrap();
    cluster.restart_all().await.unwrap();
    let expected: Vec<(String, String)> =
        cluster.nodes().iter().map(|node| (node.peer.to_string(), node.http.to_string())).collect();
    wait::until(BOUND, "the new addresses in the membership", async || {
        let status = seen_by_leader(&cluster).await.map_err(|error| format!("{error:#}"))?;
        let found: Vec<_> = status
            .members
            .iter()
            .map(|one| (one.peer.clone(), one.http.clone().unwrap_or_default()))
            .collect();
        if found == expected { Ok(()) } else { Err(format!("{found:?}, wanted {expected:?}")) }
    })
    .await
    .unwrap();
    for i in 0..3 {
        assert_eq!(cluster.node(i).client.key("k").await.unwrap().as_deref(), Some("v"));
    }

    // One that moves is found without a new leader.
    let found = wait::retry(wait::ROUNDS, async |_| {
        let leader = cluster.leader().await?;
        let follower = (leader + 1) % 3;
        let term = seen_by(cluster.node(leader)).await?.term;
        cluster.terminate(follower).await.unwrap();
        cluster.move_nodes(&[follower]).unwrap();
        cluster.restart(follower).await.unwrap();
        let put = cluster.node(follower).client.put_key("k", "w").await;
        let now = seen_by(cluster.node(leader)).await?.term;
        ensure!(put == Outcome::Acknowledged && now == term, "a put: {put:?}; term {term}, then {now}");
        Ok(())
    });
    found.await.unwrap();
}

/// Writes come back by another election, and not because the frozen node is back. How soon is printed and not judged: a
/// busy machine may take any time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_while_the_next_leader_is_frozen() {
    let mut cluster = Cluster::start(Options { links: Links::Cuttable, ..Options::default() }).await.unwrap();
    let mut random = seed::random(4);
    // Frozen before it is asked to take over, it is refused, and writes never stop. Frozen too late, it has voted for
    // another leader. Neither counts.
    let round = wait::retry(10, async |_| {
        let leader = cluster.leader().await?;
        let (frozen, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let client = cluster.node(other).client.clone();
        let term = client.metric("hearth_raft_term").await?;
        // It lacks an entry, so that it does not lead before it is frozen.
        cluster.starve(&[frozen])?;
        let put = client.put_key("k", "v").await;
        let to = Change::Transfer(Some(cluster.node(frozen).name.clone()));
        let asked = [cluster.node(leader)];
        let frozen_after = Duration::from_millis(random.random_range(100..300));
        let writes = longest_gap(&client, 4 * ELECTION_TIMEOUT);
        let freeze = async {
            tokio::time::sleep(frozen_after).await;
            cluster.pause(frozen).unwrap();
            client.metric("hearth_raft_term").await
        };
        let (answer, gap, term_then) = tokio::join!(change(&asked, &to, None), writes, freeze);
        let told = answer.as_ref().map_or_else(ToString::to_string, |_| "it leads".to_owned());
        // So the leader answers when it has asked the node, and that did not take over.
        let is_late = |error: Error| error.has_code("impossible_change") || error.has_code("outcome_unknown");
        let counts = put == Outcome::Acknowledged
            && answer.is_err_and(is_late)
            && term_then.is_ok_and(|term_then| term_then == term);
        if counts {
            wait::until(BOUND, "a write without the frozen node", async || {
                let (put, now) = (client.put_key("k", "w").await, client.metric("hearth_raft_term").await);
                let is_back = put == Outcome::Acknowledged && now.as_ref().is_ok_and(|now| *now > term);
                if is_back { Ok(()) } else { Err(format!("{put:?} in term {now:?}, after {term}")) }
            })
            .await
            .unwrap();
        }
        cluster.resume(frozen).unwrap();
        cluster.starve(&[]).unwrap();
        cluster.wait_ready().await.unwrap();
        ensure!(counts, "frozen after {frozen_after:?}, in term {term}: {told}");
        println!("frozen after {frozen_after:?}: {told}");
        Ok(gap)
    });
    println!("no writes for {:?}; an election timeout is {ELECTION_TIMEOUT:?} at most", round.await.unwrap());
}

/// The longest time without an acknowledged write within `period`. Each write is sent whatever became of those before it.
async fn longest_gap(client: &Client, period: Duration) -> Duration {
    let (began, mut writes) = (Instant::now(), JoinSet::new());
    while began.elapsed() < period {
        let client = client.clone();
        writes.spawn(async move {
            let outcome = client.put_key("k", "w").await;
            (outcome == Outcome::Acknowledged).then(|| began.elapsed())
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut acknowledged: Vec<Duration> = writes.join_all().await.into_iter().flatten().collect();
    acknowledged.extend([Duration::ZERO, period]);
    acknowledged.sort_unstable();
    acknowledged.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(period)
}

/// A short run of what `chaos churn` does for longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_change_while_nodes_are_killed_stopped_and_cut_off() {
    let mut churn = Churn::start(seed::random(3)).await.unwrap();
    while churn.made() < 15 {
        churn.step().await.unwrap();
    }
    churn.check().await.unwrap();
    println!("{churn}");
}
