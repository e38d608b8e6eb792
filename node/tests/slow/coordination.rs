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
use hearthdb_testkit::contention::{TTL, check_holds, contend};
use hearthdb_testkit::{Cluster, Options, binary};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::fixture::{
    Printed, WAIT_TIMEOUT, assert_error, hearth_command, next_event, retry, start_cluster,
    start_on_disks, wait_until,
};

/// Number of contenders for the lock, and for the semaphore.
const CONTENDERS: usize = 20;

fn client(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), ClientOptions::default()).unwrap()
}

async fn open_renewed_session(client: &Client, name: &str) -> Session {
    let new_session = NewSession { ttl: TTL, name: name.to_owned() };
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_and_semaphore_are_exclusive_and_fair_under_leader_faults() {
    let mut cluster = start_cluster(Options::default()).await;
    let (client, done) = (client(&cluster), Arc::new(AtomicBool::new(false)));
    let contend = |lock, permits| contend(&client, lock, permits, CONTENDERS, Arc::clone(&done));
    let faults = async {
        disrupt_leaders(&mut cluster, 4).await;
        done.store(true, Ordering::Relaxed);
    };
    let all = async { tokio::join!(contend("jobs", 1), contend("slots", 3), faults) };
    let (lock, semaphore, ()) =
        timeout(WAIT_TIMEOUT * 4, all).await.expect("a contender is starved");
    for (holds, permits) in [(lock.unwrap(), 1), (semaphore.unwrap(), 3)] {
        let (_, holders_max) = check_holds(&holds, permits).unwrap();
        assert_eq!(holders_max > 1, permits > 1, "concurrent holders");
    }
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
        let lost = timeout(Duration::ZERO, session.wait_lost()).await;
        assert!(lost.is_err(), "session {}: {lost:?}", session.id());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts and freezes a loop device"]
async fn live_sessions_survive_leader_disk_stall() {
    let mut cluster = start_on_disks(Options::default()).await;
    let client = client(&cluster);
    let sessions = open_renewed_sessions(&client).await;
    let leader = cluster.leader().await.unwrap();
    let frozen = cluster.node(leader).volume.as_ref().unwrap().freeze(WAIT_TIMEOUT).unwrap();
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
    let lock =
        async |session: &Session| session.lock("jobs", &lock_request, None).await.unwrap().unwrap();
    let old_lock = lock(&first).await;
    let put = async |path: &str, fence: &AcquiredLock| {
        let fence = fence.if_fence_value();
        let headers = [("if-fence", fence.as_str())];
        node.send(&format!("PUT {path}"), &headers, "v").await
    };
    assert_eq!(put("v1/kv/k", &old_lock).await.status, 201);
    // Simulate a hung holder by no longer renewing its session.
    let id = first.id();
    drop(first);
    let new_lock = lock(&second).await;
    assert!(new_lock.token > old_lock.token);
    let rejected = put("v1/kv/k", &old_lock).await;
    assert_error(&rejected, 412, "lock_lost");
    assert_eq!(put("v1/kv/k", &new_lock).await.status, 200);
    assert!(!client.renew_session(id, Instant::now() + TTL).await.unwrap());

    // Closing a session deletes its keys in one revision.
    for key in ["services/a", "services/b"] {
        let path = format!("v1/kv/{key}?session={}", second.id());
        assert_eq!(put(&path, &new_lock).await.status, 201);
    }
    let after = node.revision().await.unwrap().to_string();
    let mut events = node.watch("services/", &after).await.unwrap();
    second.close().await.unwrap();
    let (a, b) = (next_event(&mut events).await, next_event(&mut events).await);
    assert_eq!([a.kind, b.kind], ["delete"; 2]);
    assert_eq!(a.data["revision"], b.data["revision"]);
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
        let holder = client.open_session(&NewSession { ttl: TTL, name: "dies".to_owned() }).await?;
        let held =
            client.acquire_lock(&lock, holder, &LockRequest::default(), Duration::ZERO).await?;
        assert!(held.is_some(), "a new lock is already held");
        ensure!(
            next.lock(&lock, &LockRequest::default(), None).await?.is_some(),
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
        let lock_request = LockRequest { value: Some("here".to_owned()), ..LockRequest::default() };
        let holder = open_renewed_session(&client, "holder").await;
        assert!(holder.lock(&lock, &lock_request, None).await.unwrap().is_some());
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
        let is_queued = async || client.get_lock(&lock).await.unwrap().waiting.len() >= WAITERS;
        wait_until("all waiters are queued", is_queued).await;
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).unwrap();
        sleep(Duration::from_secs(1)).await;
        holder.close().await.unwrap();
        let all_finished =
            async { while waiters.join_next().await.transpose().unwrap().is_some() {} };
        timeout(WAIT_TIMEOUT, all_finished).await.unwrap();
        cluster.restart(leader).await.unwrap();
    }
}

/// `hearth lock` returns the command's exit status, and terminates the command if the lock is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_runs_only_while_lock_is_held() {
    let mut cluster = start_cluster(Options::default()).await;
    // The script gets the path of `hearth` as `$0`.
    let lock_and_run = |cluster: &Cluster, lock: &str, script: &str| {
        let mut command = Command::from(hearth_command(cluster, &format!("lock {lock} -- sh -c")));
        command.arg(script).arg(binary::hearth().unwrap()).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    };
    let printed = expect_exit(lock_and_run(&cluster, "a/b", "echo $HEARTH_FENCE; exit 7"), 7).await;
    assert!(printed.stdout.starts_with("a%2Fb/"), "{printed:?}");
    printed.expect_error(["acquired lock 'a/b'"]);
    let nested = lock_and_run(&cluster, "x", "\"$0\" lock x --wait 1ms -- true");
    expect_exit(nested, 75).await.expect_error(["lock 'x' is held by another session"]);

    // The scripts print a line once they are running. Wait for that line, because the cluster lists
    // a holder before `hearth` learns that it has acquired the lock.
    let mut child = lock_and_run(&cluster, "jobs --ttl 3s", "echo; exec sleep 600");
    child.stdout.as_mut().unwrap().read_u8().await.unwrap();
    cluster.kill_all().unwrap();
    expect_exit(child, 75).await.expect_error(["lost lock 'jobs' and terminated the command"]);
    cluster.restart_all().await.unwrap();

    // The command's exit status is returned even if the cluster is down and the lock cannot be
    // released.
    let mut child = lock_and_run(&cluster, "last --ttl 30s", "echo; read line; exit 7");
    child.stdout.as_mut().unwrap().read_u8().await.unwrap();
    cluster.kill_all().unwrap();
    drop(child.stdin.take());
    expect_exit(child, 7).await.expect_error(["'last', which expires within 30s"]);
}

async fn open_renewed_sessions(client: &Client) -> Vec<Session> {
    let mut sessions = Vec::new();
    for number in 0..20 {
        sessions.push(open_renewed_session(client, &format!("n{number}")).await);
    }
    sessions
}

/// Waits for `child` to exit with `code`.
async fn expect_exit(child: Child, code: i32) -> Printed {
    let printed = Printed::new(timeout(WAIT_TIMEOUT, child.wait_with_output()).await.unwrap());
    printed.expect_code(code);
    printed
}
