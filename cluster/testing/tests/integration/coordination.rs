//! Sessions and locks while nodes crash and hang: a live session never expires, and a lock never
//! has two holders.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use hearth_client::client::Client;
use hearth_client::locks::{AcquiredLock, LockRequest};
use hearth_client::options::Options as ClientOptions;
use hearth_client::sessions::{NewSession, Session};
use hearth_testing::contention::{TTL, check_holds, contend};
use hearth_testing::{Cluster, Options, binary, cli};
use hyper::Method;
use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::fixture::{WAIT_TIMEOUT, assert_contains, assert_error, retry, start_cluster};

/// Default number of lock contenders. Override it with `HEARTH_CONTENDERS`.
const CONTENDERS: usize = 20;

fn client(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), ClientOptions::default()).unwrap()
}

async fn open_renewed_session(client: &Client, name: &str) -> Session {
    let new_session = NewSession {
        ttl: TTL,
        name: name.to_owned(),
    };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match client.open_session_with_keepalive(&new_session).await {
            Ok(session) => return session,
            Err(error) => assert!(Instant::now() < deadline, "cannot open a session: {error}"),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Alternately kills and pauses the current leader, `rounds` times in total.
async fn disrupt_leaders(cluster: &mut Cluster, rounds: usize) {
    for round in 0..rounds {
        let leader = cluster.leader().await.unwrap();
        match round % 2 {
            0 => {
                cluster.kill(leader).unwrap();
                sleep(Duration::from_millis(500)).await;
                cluster.restart(leader).await.unwrap();
            }
            _ => {
                cluster.pause(leader).unwrap();
                // Pause for longer than the session TTL. The old leader must not expire sessions
                // when it resumes.
                sleep(TTL + Duration::from_secs(1)).await;
                cluster.resume(leader).unwrap();
            }
        }
        cluster.wait_ready().await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
}

/// Runs contenders that repeatedly acquire a lock with `permits` permits while leaders crash and
/// hang. Returns the number of acquisitions and the maximum number of concurrent holders.
async fn run_contention(
    cluster: &mut Cluster,
    lock: &str,
    permits: u32,
    rounds: usize,
) -> (usize, usize) {
    let contenders =
        std::env::var("HEARTH_CONTENDERS").map_or(CONTENDERS, |count| count.parse().unwrap());
    let (client, lock, done) = (
        client(cluster),
        lock.to_owned(),
        Arc::new(AtomicBool::new(false)),
    );
    let stop_flag = Arc::clone(&done);
    let contender_task =
        tokio::spawn(async move { contend(&client, &lock, permits, contenders, stop_flag).await });
    disrupt_leaders(cluster, rounds).await;
    done.store(true, Ordering::Relaxed);
    // A timeout here means that a contender is starved.
    let holds = tokio::time::timeout(WAIT_TIMEOUT * 3, contender_task)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert!(
        holds.iter().all(|held| !held.is_empty()),
        "a contender never acquired the lock"
    );
    check_holds(&holds, permits).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_exclusive_and_fair_under_leader_faults() {
    let mut cluster = start_cluster(Options::default()).await;
    let (acquisitions, _) = run_contention(&mut cluster, "jobs", 1, 4).await;
    println!("{acquisitions} acquisitions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn semaphore_respects_permit_limit_under_leader_faults() {
    let mut cluster = start_cluster(Options::default()).await;
    let (acquisitions, max_holders) = run_contention(&mut cluster, "slots", 3, 2).await;
    println!("{acquisitions} acquisitions, at most {max_holders} concurrent holders");
    assert!(
        max_holders > 1,
        "the semaphore never had concurrent holders"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_sessions_survive_leader_failure() {
    let mut cluster = start_cluster(Options::default()).await;
    let client = client(&cluster);
    let sessions = open_renewed_sessions(&client).await;
    disrupt_leaders(&mut cluster, 2).await;
    for node in 0..3 {
        assert!(cluster.terminate(node).await.unwrap().success());
        cluster.restart(node).await.unwrap();
    }
    assert_all_live(&client, &sessions).await;
}

async fn assert_all_live(client: &Client, sessions: &[Session]) {
    let listed = client.list_sessions().await.unwrap();
    assert_eq!(listed.len(), sessions.len(), "{listed:?}");
    for session in sessions {
        let lost = tokio::time::timeout(Duration::ZERO, session.wait_lost()).await;
        assert!(lost.is_err(), "session {}: {lost:?}", session.id());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts and freezes a loop device"]
async fn live_sessions_survive_leader_disk_stall() {
    const DISK_BYTES: u64 = 128 << 20;
    let options = Options {
        disk_bytes: Some(DISK_BYTES),
        ..Options::default().flags(["--storage-disk-free-min=8MiB"])
    };
    let mut cluster = start_cluster(options).await;
    let client = client(&cluster);
    let sessions = open_renewed_sessions(&client).await;
    let leader = cluster.leader().await.unwrap();
    let frozen = cluster
        .node(leader)
        .volume
        .as_ref()
        .unwrap()
        .freeze(WAIT_TIMEOUT)
        .unwrap();
    // Stall for longer than the session TTL.
    sleep(TTL + Duration::from_secs(1)).await;
    drop(frozen);
    cluster.wait_ready().await.unwrap();
    assert_all_live(&client, &sessions).await;
}

/// Fencing rejects writes from a holder that resumes after another session has acquired the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_fenced_write_after_lock_is_lost() {
    let cluster = start_cluster(Options::stable_leader()).await;
    let (client, node) = (client(&cluster), &cluster.node(0).client);
    let (first, second) = (
        open_renewed_session(&client, "first").await,
        open_renewed_session(&client, "second").await,
    );
    let lock_request = LockRequest::default();
    let lock = async |session: &Session| {
        session
            .lock("jobs", &lock_request, None)
            .await
            .unwrap()
            .unwrap()
    };
    let old_lock = lock(&first).await;
    let put = async |path: &str, fence: &AcquiredLock| {
        let fence = fence.if_fence_value();
        let headers = [("if-fence", fence.as_str())];
        node.request(Method::PUT, path, &headers, "v".to_owned())
            .await
            .unwrap()
    };
    assert_eq!(put("v1/kv/k", &old_lock).await.status, 201);
    // Simulate a hung holder by no longer renewing its session.
    let id = first.id();
    drop(first);
    let started = Instant::now();
    let new_lock = lock(&second).await;
    let waited = started.elapsed();
    println!("the next holder waited {waited:?} with a session TTL of {TTL:?}");
    assert!(new_lock.token > old_lock.token);
    let rejected = put("v1/kv/k", &old_lock).await;
    assert_error(&rejected, 412, "lock_lost");
    assert_eq!(put("v1/kv/k", &new_lock).await.status, 200);
    assert!(
        !client
            .renew_session(id, Instant::now() + TTL)
            .await
            .unwrap()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_session_deletes_its_keys_in_one_revision() {
    let cluster = start_cluster(Options::stable_leader()).await;
    let (client, node) = (client(&cluster), &cluster.node(1).client);
    let session = open_renewed_session(&client, "instance").await;
    let mut events = node.watch("services/", "").await.unwrap();
    for key in ["services/a", "services/b"] {
        let path = format!("v1/kv/{key}?session={}", session.id());
        assert_eq!(
            node.request(Method::PUT, &path, &[], "here".to_owned())
                .await
                .unwrap()
                .status,
            201
        );
    }
    session.close().await.unwrap();
    let mut delete_revisions = Vec::new();
    while delete_revisions.len() < 2 {
        let event = events.next_event().await.unwrap().unwrap();
        if event.kind == "delete" {
            delete_revisions.push(event.data["revision"].clone());
        }
    }
    assert_eq!(
        delete_revisions[0], delete_revisions[1],
        "the keys were deleted at different revisions"
    );
}

/// A dead holder's session expires after its TTL, never earlier, and the next waiter acquires the
/// lock promptly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_waiter_acquires_lock_when_holder_expires() {
    const HANDOFF_DELAY_MAX: Duration = Duration::from_secs(1);
    let cluster = start_cluster(Options::default()).await;
    let client = client(&cluster);
    retry(async |round| {
        let lock = format!("jobs{round}");
        let next = open_renewed_session(&client, "next").await;
        let holder_died_at = Instant::now();
        // This session is never renewed.
        let holder = client
            .open_session(&NewSession {
                ttl: TTL,
                name: "dies".to_owned(),
            })
            .await?;
        let held = client
            .acquire_lock(&lock, holder, &LockRequest::default(), Duration::ZERO)
            .await?;
        ensure!(held.is_some(), "a new lock is already held");
        ensure!(
            next.lock(&lock, &LockRequest::default(), None)
                .await?
                .is_some(),
            "the waiter did not acquire the lock"
        );
        let elapsed = holder_died_at.elapsed();
        assert!(
            elapsed >= TTL,
            "{elapsed:?}: the lock was granted before the holder's TTL expired"
        );
        ensure!(elapsed < TTL + HANDOFF_DELAY_MAX, "{elapsed:?}");
        Ok(())
    })
    .await;
}

/// A lock queue entry outlives the request that created it, so clients retry the request. This
/// covers clients of every node, including the one that is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiters_survive_leader_crash() {
    const WAITERS: usize = 12;
    let mut cluster = start_cluster(Options::default()).await;
    let client = client(&cluster);
    for round in 0..3 {
        let lock = format!("jobs{round}");
        let lock_request = LockRequest {
            value: Some("here".to_owned()),
            ..LockRequest::default()
        };
        let holder = open_renewed_session(&client, "holder").await;
        assert!(
            holder
                .lock(&lock, &lock_request, None)
                .await
                .unwrap()
                .is_some()
        );
        let mut waiters = JoinSet::new();
        for number in 0..WAITERS {
            let mut endpoints = cluster.endpoints();
            endpoints.rotate_left(number % 3);
            let waiter_client = Client::new(endpoints, ClientOptions::default()).unwrap();
            let (lock, lock_request) = (lock.clone(), lock_request.clone());
            waiters.spawn(async move {
                let session =
                    open_renewed_session(&waiter_client, &format!("waits {number}")).await;
                let held = session.lock(&lock, &lock_request, None).await;
                session.close().await.unwrap();
                held.unwrap().unwrap();
            });
        }
        while client.get_lock(&lock).await.unwrap().waiting.len() < WAITERS {
            sleep(Duration::from_millis(20)).await;
        }
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).unwrap();
        sleep(Duration::from_secs(1)).await;
        holder.close().await.unwrap();
        let all_finished =
            async { while waiters.join_next().await.transpose().unwrap().is_some() {} };
        tokio::time::timeout(WAIT_TIMEOUT, all_finished)
            .await
            .unwrap();
        cluster.restart(leader).await.unwrap();
    }
}

/// `hearth lock` returns the command's exit status, and terminates the command if the lock is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_runs_only_while_lock_is_held() {
    let mut cluster = start_cluster(Options::default()).await;
    let endpoints = cluster.endpoints();
    let hearth = |args: &[&str]| {
        let mut command = tokio::process::Command::from(cli::command(&endpoints, args).unwrap());
        command.kill_on_drop(true);
        command
    };
    let output = hearth(&[
        "lock",
        "a/b",
        "--",
        "sh",
        "-c",
        "echo $HEARTH_FENCE; exit 7",
    ])
    .output()
    .await
    .unwrap();
    let (stdout, stderr) = (
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    );
    assert_eq!(output.status.code(), Some(7), "{stderr}");
    assert!(
        stdout.starts_with("a%2Fb/") && stderr.contains("acquired lock 'a/b'"),
        "{stdout}{stderr}"
    );
    let mut nested_lock = hearth(&[
        "lock",
        "x",
        "--",
        "sh",
        "-c",
        "\"$0\" lock x --wait 1ms -- true",
    ]);
    nested_lock.arg(binary::hearth().unwrap());
    let output = nested_lock.output().await.unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("lock 'x' is held by another session"),
        "{output:?}"
    );
    let output = hearth(&["lock", "x", "--", "/nowhere/x"])
        .output()
        .await
        .unwrap();
    assert_eq!(output.status.code(), Some(127), "{output:?}");

    // The scripts print a line once they are running. Wait for that line, because the cluster lists
    // a holder before `hearth` learns that it has acquired the lock.
    let script = "echo; exec sleep 600";
    let mut child = hearth(&["lock", "jobs", "--ttl", "3s", "--", "sh", "-c", script])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdout.as_mut().unwrap().read_u8().await.unwrap();
    cluster.kill_all().unwrap();
    let stderr = expect_exit(child, 75).await;
    assert_contains(&stderr, ["lost lock 'jobs' and terminated the command"]);
    cluster.restart_all().await.unwrap();

    // The command's exit status is returned even if the cluster is down and the lock cannot be
    // released.
    let script = "echo; read line; exit 7";
    let mut child = hearth(&["lock", "last", "--ttl", "30s", "--", "sh", "-c", script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdout.as_mut().unwrap().read_u8().await.unwrap();
    cluster.kill_all().unwrap();
    drop(child.stdin.take());
    let stderr = expect_exit(child, 7).await;
    assert_contains(&stderr, ["'last', which expires within 30s"]);
}

async fn open_renewed_sessions(client: &Client) -> Vec<Session> {
    let mut sessions = Vec::new();
    for number in 0..20 {
        sessions.push(open_renewed_session(client, &format!("n{number}")).await);
    }
    sessions
}

/// Waits for `child` to exit with `code`, and returns its stderr.
async fn expect_exit(child: tokio::process::Child, code: i32) -> String {
    let output = tokio::time::timeout(WAIT_TIMEOUT, child.wait_with_output())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}
