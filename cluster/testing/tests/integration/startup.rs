//! How nodes start and stop: one cluster whatever the order of the members, a clear refusal with
//! nothing touched when something is wrong, leadership handed over at a graceful stop.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use hearth_testing::address::{free_address, own_loopback};
use hearth_testing::cluster::READY_BOUND;
use hearth_testing::cluster::node::node_arguments;
use hearth_testing::http::Client;
use hearth_testing::process::run_to_exit;
use hearth_testing::workload::put_until_acknowledged;
use hearth_testing::{Cluster, Options, wait};
use rustix::process::Signal;

const EXIT_BOUND: Duration = Duration::from_secs(20);
/// Well below an election timeout: the next leader was told, it did not have to notice.
const HANDOVER_BOUND: Duration = Duration::from_millis(500);
const HANDOVERS: usize = 5;

/// Everything below a path: modification time and content of files, modification time of directories.
type Listing = BTreeMap<PathBuf, (SystemTime, Option<Vec<u8>>)>;

fn listing(path: &Path) -> Result<Listing> {
    let mut found = Listing::new();
    let mut open = vec![path.to_path_buf()];
    while let Some(path) = open.pop() {
        let metadata = std::fs::symlink_metadata(&path).with_context(|| path.display().to_string())?;
        let content = if metadata.is_dir() {
            for entry in std::fs::read_dir(&path)? {
                open.push(entry?.path());
            }
            None
        } else {
            Some(std::fs::read(&path)?)
        };
        found.insert(path, (metadata.modified()?, content));
    }
    Ok(found)
}

/// A start that must fail.
struct BadStart<'a> {
    what: &'a str,
    arguments: Vec<String>,
    code: i32,
    /// What stderr must name.
    names: Vec<String>,
    /// What must stay as it is.
    untouched: &'a Path,
}

impl BadStart<'_> {
    async fn check(self) -> Result<()> {
        let Self { what, arguments, code, names, untouched } = self;
        let before = listing(untouched)?;
        let output = run_to_exit(&arguments, EXIT_BOUND).await.context(what.to_owned())?;
        let after = listing(untouched)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        println!("{what}: {}", stderr.trim_end());
        ensure!(output.status.code() == Some(code), "{what}: {}, wanted {code}: {stderr}", output.status);
        for name in names {
            ensure!(stderr.contains(&name), "{what}: no {name:?} in {stderr}");
        }
        ensure!(!stderr.contains("panicked") && !stderr.contains("RUST_BACKTRACE"), "{what}: {stderr}");
        ensure!(stderr.trim_end().lines().count() == 1, "{what}: more than one line: {stderr}");
        let changed: Vec<_> =
            before.keys().chain(after.keys()).filter(|p| before.get(*p) != after.get(*p)).collect();
        ensure!(changed.is_empty(), "{what}: changed {changed:?}");
        Ok(())
    }
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

fn with(mut arguments: Vec<String>, more: &[&str]) -> Vec<String> {
    arguments.extend(words(more));
    arguments
}

#[tokio::test]
async fn bad_starts_say_why_in_one_line_and_touch_nothing() {
    let mut cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    let owner = cluster.node(0);
    let (owned, good, own_peer) = (owner.data_dir.clone(), owner.arguments.clone(), owner.peer);
    let empty = tempfile::tempdir().unwrap();
    let config = cluster.directory().join("unknown.toml");
    std::fs::write(&config, "name = \"n1\"\nno_such_key = 1\n").unwrap();
    let file = cluster.directory().join("a-file");
    std::fs::write(&file, "not a directory").unwrap();

    // Arguments of a single node `name` in `dir` with addresses that nobody uses.
    let fresh = |name: &str, dir: &Path| {
        let (http, peer) = (free_address().unwrap(), free_address().unwrap());
        node_arguments(name, dir, http, peer, &format!("{name}={peer}"))
    };

    // While its owner runs. It stands still, so that what changes on disk is not its doing.
    cluster.pause(0).unwrap();
    let in_use = BadStart {
        what: "data directory in use",
        arguments: fresh("n1", &owned),
        code: 1,
        names: words(&[&owned.display().to_string()]),
        untouched: &owned,
    };
    in_use.check().await.unwrap();
    cluster.resume(0).unwrap();
    assert_eq!(cluster.terminate(0).await.unwrap().code(), Some(0));

    let held = TcpListener::bind((own_loopback(), 0)).unwrap();
    let taken = held.local_addr().unwrap().to_string();
    let others = Cluster::start(Options { nodes: 1, ..Options::default() }).await.unwrap();
    let foreign = format!("n1={own_peer},n2={},n3={}", others.node(0).peer, free_address().unwrap());
    let owned_path = owned.display().to_string();
    let table = [
        BadStart {
            what: "unknown flag",
            arguments: with(good.clone(), &["--no-such-flag"]),
            code: 2,
            names: words(&["--no-such-flag"]),
            untouched: &owned,
        },
        BadStart {
            what: "flag without its value",
            arguments: with(fresh("n1", empty.path()), &["--log-level"]),
            code: 2,
            names: words(&["--log-level"]),
            untouched: empty.path(),
        },
        BadStart {
            what: "address that is none",
            arguments: words(&[
                "--data-dir",
                &empty.path().display().to_string(),
                "--http-listen",
                "nowhere",
            ]),
            code: 2,
            names: words(&["nowhere"]),
            untouched: empty.path(),
        },
        BadStart {
            what: "unknown key in the file",
            arguments: with(good.clone(), &["--config", &config.display().to_string()]),
            code: 2,
            names: words(&["no_such_key", "unknown.toml"]),
            untouched: &owned,
        },
        BadStart {
            what: "HTTP port in use, new directory",
            arguments: replaced(&fresh("n1", empty.path()), &[("--http-listen", &taken)]),
            code: 1,
            names: words(&[&taken]),
            untouched: empty.path(),
        },
        BadStart {
            what: "HTTP port in use",
            arguments: replaced(&good, &[("--http-listen", &taken)]),
            code: 1,
            names: words(&[&taken]),
            untouched: &owned,
        },
        BadStart {
            what: "peer port in use",
            arguments: replaced(
                &good,
                &[("--peer-listen", &taken), ("--peer-advertise", &own_peer.to_string())],
            ),
            code: 1,
            names: words(&[&taken]),
            untouched: &owned,
        },
        BadStart {
            what: "directory of another node",
            arguments: fresh("other", &owned),
            code: 1,
            names: words(&[&owned_path, "n1", "other"]),
            untouched: &owned,
        },
        BadStart {
            what: "directory of another cluster",
            arguments: replaced(&good, &[("--initial-cluster", &foreign)]),
            code: 1,
            names: words(&[&owned_path, "cluster"]),
            untouched: &owned,
        },
        BadStart {
            what: "a file in place of the directory",
            arguments: fresh("n1", &file),
            code: 1,
            names: words(&[&file.display().to_string()]),
            untouched: cluster.directory(),
        },
        BadStart {
            what: "a directory that cannot be made",
            arguments: fresh("n1", Path::new("/proc/hearth")),
            code: 1,
            names: words(&["/proc/hearth"]),
            untouched: empty.path(),
        },
    ];
    for bad in table {
        bad.check().await.unwrap();
    }

    // Nothing of that hurt: the owner starts again.
    cluster.restart(0).await.unwrap();
}

/// `arguments` with the values of some flags replaced by others, or the flags appended.
fn replaced(arguments: &[String], by: &[(&str, &str)]) -> Vec<String> {
    let mut arguments = arguments.to_vec();
    for (flag, value) in by {
        match arguments.iter().position(|argument| argument == flag) {
            Some(at) => arguments[at + 1] = (*value).to_owned(),
            None => arguments.extend([(*flag).to_owned(), (*value).to_owned()]),
        }
    }
    arguments
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_form_one_cluster_once_and_hand_leadership_over_at_a_stop() {
    // The harness tells each node the members in another order.
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let formed = cluster_ids(&cluster).await.unwrap();
    assert!(formed.iter().all(|id| *id == formed[0]), "more than one cluster: {formed:?}");
    // The first to belong to it call those that are still joining.
    for node in cluster.nodes() {
        let log = std::fs::read_to_string(&node.log).unwrap();
        assert!(!log.contains("refused a peer"), "a healthy start looks like a lost disk: {log}");
    }

    // SIGTERM to the leader: another one leads long before it would have missed this one. The fastest of a few counts,
    // because the machine may be busy.
    let handed_over = wait::retry(HANDOVERS, async |_| {
        let leader = cluster.leader().await.unwrap();
        let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
        cluster.node(leader).process().unwrap().signal(Signal::TERM).unwrap();
        let asked = Instant::now();
        cluster.leader_among(&others).await.unwrap();
        let handed_over = asked.elapsed();
        assert_eq!(cluster.wait_stopped(leader).await.unwrap().code(), Some(0));
        cluster.restart(leader).await.unwrap();
        ensure!(handed_over < HANDOVER_BOUND, "another leader {handed_over:?} after SIGTERM");
        Ok(handed_over)
    });
    println!("another leader {} ms after SIGTERM", handed_over.await.unwrap().as_millis());

    // All of them together: whoever leads has nobody to hand over to, and does not wait for it. Unless the machine stands
    // still before all have heard that they are to stop.
    let at_once = wait::retry(wait::ROUNDS, async |_| {
        let logs = cluster.nodes().iter().map(|node| std::fs::read_to_string(&node.log).unwrap());
        let before: Vec<usize> = logs.map(|log| log.lines().count()).collect();
        for node in cluster.nodes() {
            node.process().unwrap().signal(Signal::TERM).unwrap();
        }
        let mut waited = Vec::new();
        for (i, before) in before.into_iter().enumerate() {
            assert_eq!(cluster.wait_stopped(i).await.unwrap().code(), Some(0), "n{}", i + 1);
            let log = std::fs::read_to_string(&cluster.node(i).log).unwrap();
            let errors: Vec<&str> = log.lines().filter(|line| line.contains(" ERROR ")).collect();
            assert!(errors.is_empty(), "n{}: {errors:#?}", i + 1);
            let stop = log.lines().skip(before);
            waited.extend(stop.filter(|line| line.contains("took leadership")).map(str::to_owned));
        }
        cluster.restart_all().await.unwrap();
        ensure!(waited.is_empty(), "{waited:#?}");
        Ok(())
    });
    at_once.await.unwrap();
    assert_eq!(cluster_ids(&cluster).await.unwrap(), formed, "another cluster after a restart");
}

/// A load balancer may ask before its first check, when a container is back at its address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_waits_for_a_node_that_starts() {
    let flags = vec!["--request-timeout=60s".to_owned()];
    let mut cluster = Cluster::prepare(Options { flags, ..Options::default() }).unwrap();
    cluster.spawn(0).unwrap();
    let first = &cluster.node(0).client;
    let lives = wait::until(READY_BOUND, "it lives", async || match first.get("livez").await {
        Ok(reply) if reply.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    lives.await.unwrap();
    let patient = Client::with_timeout(cluster.node(0).http, READY_BOUND).unwrap();
    let mut asked = tokio::spawn(async move { patient.put_key_reply("early", "x").await });
    // Without the others there is no cluster, and nothing to be answered.
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut asked).await.is_err());
    cluster.spawn(1).unwrap();
    cluster.spawn(2).unwrap();
    assert_eq!(asked.await.unwrap().unwrap().status, 201);
}

/// Each node's `cluster_id`, with a look at who it thinks the members are.
async fn cluster_ids(cluster: &Cluster) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for node in cluster.nodes() {
        let status = node.client.get_json("v1/cluster").await?;
        let members = status["members"].as_array().context("members")?;
        let names: Vec<_> = members.iter().filter_map(|member| member["name"].as_str()).collect();
        ensure!(names == ["n1", "n2", "n3"], "{}: members {names:?}", node.name);
        let id = &status["cluster_id"];
        ensure!(!id.is_null() && *id != "", "{}: no cluster_id in {status}", node.name);
        ids.push(id.to_string());
    }
    Ok(ids)
}

/// What a node says when it ends by itself.
async fn last_words(cluster: &mut Cluster, i: usize) -> Result<String> {
    let status = cluster.wait_stopped(i).await?;
    ensure!(status.code() == Some(1), "n{}: {status}", i + 1);
    let log = std::fs::read_to_string(&cluster.node(i).log)?;
    let line = log.lines().rfind(|line| line.starts_with("hearthd: ")).context("no last line")?;
    Ok(line.to_owned())
}

/// It would have forgotten its votes and its log: the founder refuses to found it again, also after a restart, and
/// does not found itself again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_disk_is_refused_and_nothing_is_lost() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    cluster.wait_converged().await.unwrap();
    // On n1 and n3 only.
    cluster.kill(1).unwrap();
    cluster.leader_among(&[0, 2]).await.unwrap();
    put_until_acknowledged(&cluster.node(0).client, "kept", "value", READY_BOUND).await.unwrap();
    cluster.kill_all().unwrap();

    // With n3, blank, n2 would be a majority that has never heard of the key.
    cluster.wipe(2).unwrap();
    for i in 0..3 {
        cluster.spawn(i).unwrap();
    }
    let refused = last_words(&mut cluster, 2).await.unwrap();
    for part in ["n1", "lost its disk", "--rejoin"] {
        assert!(refused.contains(part), "no {part:?} in {refused}");
    }
    cluster.wait_ready().await.unwrap();
    assert_eq!(cluster.node(1).client.key("kept").await.unwrap().as_deref(), Some("value"));

    cluster.kill(0).unwrap();
    cluster.wipe(0).unwrap();
    cluster.spawn(0).unwrap();
    let refused = last_words(&mut cluster, 0).await.unwrap();
    assert!(refused.contains("n2") && refused.contains("lost its disk"), "{refused}");
}

/// With fewer than all of three there the founder could not tell this from a lost disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_without_its_disk_forms_no_second_cluster_with_a_node_that_was_never_there() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    cluster.kill_all().unwrap();
    for i in [0, 2] {
        cluster.wipe(i).unwrap();
        cluster.spawn(i).unwrap();
    }
    // Both are blank, a majority, and say that they wait; n2 knows better.
    let log = cluster.node(0).log.clone();
    wait::until(READY_BOUND, "the founder says that it waits", async || {
        let log = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        log.contains("first start: waiting for a majority, all 3 nodes must be up; missing=n2 at ")
            .then_some(())
            .ok_or(log)
    })
    .await
    .unwrap();
    assert!(!cluster.node(0).data_dir.join("identity.json").exists());
    cluster.spawn(1).unwrap();
    let refused = last_words(&mut cluster, 0).await.unwrap();
    // Either n1 queries n2 first or n2 calls n1 first. Both errors give the same remedy.
    assert!(refused.contains("n2") && refused.contains("--rejoin"), "{refused}");
}
