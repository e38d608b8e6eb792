//! Sessions and locks while nodes die and hang: no live session ends, and never do two hold one lock.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use hearth_cli::client::Client;
use hearth_cli::locks::{Held, Wanted};
use hearth_cli::options::Options as ClientOptions;
use hearth_cli::sessions::{NewSession, Session};
use hearth_testing::contention::{TTL, contend, judge};
use hearth_testing::{Cluster, Options, binary, cli, wait};
use hyper::Method;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const BOUND: Duration = Duration::from_secs(60);
/// Who wants the lock; `HEARTH_CONTENDERS` asks for others.
const CONTENDERS: usize = 20;

fn client(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), ClientOptions::default()).unwrap()
}

async fn keep(client: &Client, name: String) -> Session {
    let (new, deadline) = (NewSession { ttl: TTL, name }, Instant::now() + BOUND);
    loop {
        match client.keep_session(&new).await {
            Ok(session) => return session,
            Err(error) => assert!(Instant::now() < deadline, "no session: {error}"),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Leaders are killed and stopped in turn, so many in all.
async fn disturb(cluster: &mut Cluster, rounds: usize) {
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
                // Longer than a session may be silent: it must not end them when it goes on.
                sleep(TTL + Duration::from_secs(1)).await;
                cluster.resume(leader).unwrap();
            }
        }
        cluster.wait_ready().await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
}

/// Contenders take the lock again and again while leaders die and hang; `permits` may hold it at once. Gives how often it
/// was held, and by how many at once.
async fn held(cluster: &mut Cluster, lock: &str, permits: u32, rounds: usize) -> (usize, usize) {
    let contenders = std::env::var("HEARTH_CONTENDERS").map_or(CONTENDERS, |count| count.parse().unwrap());
    let (client, lock, done) = (client(cluster), lock.to_owned(), Arc::new(AtomicBool::new(false)));
    let until = Arc::clone(&done);
    let contending = tokio::spawn(async move { contend(&client, &lock, permits, contenders, until).await });
    disturb(cluster, rounds).await;
    done.store(true, Ordering::Relaxed);
    // Else somebody starves.
    let spells = tokio::time::timeout(BOUND * 3, contending).await.unwrap().unwrap().unwrap();
    assert!(spells.iter().all(|held| !held.is_empty()), "a contender never had the lock");
    judge(&spells, permits).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_holds_a_lock_and_each_in_turn() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let (times, _) = held(&mut cluster, "jobs", 1, 4).await;
    println!("held {times} times");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn so_many_hold_a_semaphore() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let (times, most) = held(&mut cluster, "slots", 3, 2).await;
    println!("held {times} times, {most} at once");
    assert!(most > 1, "nobody held it beside another");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_live_session_ends_with_its_leader() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let client = client(&cluster);
    let mut sessions = Vec::new();
    for number in 0..20 {
        sessions.push(keep(&client, format!("n{number}")).await);
    }
    disturb(&mut cluster, 2).await;
    for node in 0..3 {
        assert!(cluster.terminate(node).await.unwrap().success());
        cluster.restart(node).await.unwrap();
        cluster.wait_ready().await.unwrap();
    }
    all_live(&client, &sessions).await;
}

async fn all_live(client: &Client, sessions: &[Session]) {
    let there = client.sessions().await.unwrap();
    assert_eq!(there.len(), sessions.len(), "{there:?}");
    for session in sessions {
        let lost = tokio::time::timeout(Duration::ZERO, session.lost()).await;
        assert!(lost.is_err(), "session {}: {lost:?}", session.id());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: mounts and freezes a loop device"]
async fn no_live_session_ends_with_its_leaders_disk() {
    const DISK_BYTES: u64 = 128 << 20;
    let flags = vec!["--storage-disk-free-min=8MiB".to_owned()];
    let options = Options { flags, disk_bytes: Some(DISK_BYTES), ..Options::default() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let client = client(&cluster);
    let mut sessions = Vec::new();
    for number in 0..20 {
        sessions.push(keep(&client, format!("n{number}")).await);
    }
    let leader = cluster.leader().await.unwrap();
    let frozen = cluster.node(leader).volume.as_ref().unwrap().freeze(BOUND).unwrap();
    // Longer than a session may be silent.
    sleep(TTL + Duration::from_secs(1)).await;
    drop(frozen);
    cluster.wait_ready().await.unwrap();
    all_live(&client, &sessions).await;
}

/// What a holder wrote that was stopped, and goes on when somebody else has the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_lost_a_lock_writes_nothing() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let (client, node) = (client(&cluster), &cluster.node(0).client);
    let (first, second) = (keep(&client, "first".to_owned()).await, keep(&client, "second".to_owned()).await);
    let wanted = Wanted::default();
    let lock = async |session: &Session| session.lock("jobs", &wanted, None).await.unwrap().unwrap();
    let old = lock(&first).await;
    let put = async |path: &str, fence: &Held| {
        let fence = fence.fence();
        let headers = [("if-fence", fence.as_str())];
        node.request(Method::PUT, path, &headers, "v".to_owned()).await.unwrap()
    };
    assert_eq!(put("v1/kv/k", &old).await.status, 201);
    // Its process hangs: nobody renews its session.
    let id = first.id();
    drop(first);
    let begun = Instant::now();
    let new = lock(&second).await;
    let waited = begun.elapsed();
    println!("the next one waited {waited:?} for a session of {TTL:?}");
    assert!(new.token > old.token);
    let refused = put("v1/kv/k", &old).await;
    assert_eq!((refused.status, refused.json().unwrap()["code"].as_str()), (412, Some("lock_lost")));
    assert_eq!(put("v1/kv/k", &new).await.status, 200);
    assert!(!client.renew_session(id, Instant::now() + TTL).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_go_with_their_session_in_one_event() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let (client, node) = (client(&cluster), &cluster.node(1).client);
    let session = keep(&client, "instance".to_owned()).await;
    let mut events = node.watch("services/", "").await.unwrap();
    for key in ["services/a", "services/b"] {
        let path = format!("v1/kv/{key}?session={}", session.id());
        assert_eq!(node.request(Method::PUT, &path, &[], "here".to_owned()).await.unwrap().status, 201);
    }
    session.end().await.unwrap();
    let mut gone = Vec::new();
    while gone.len() < 2 {
        let event = events.next().await.unwrap().unwrap();
        if event.kind == "delete" {
            gone.push(event.data["revision"].clone());
        }
    }
    assert_eq!(gone[0], gone[1], "two entries removed them");
}

/// Who dies is noticed when the time to live is over, never before, and whoever waits has the lock at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_one_has_the_lock_when_its_holder_has_died() {
    const PROMPT: Duration = Duration::from_secs(1);
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let client = client(&cluster);
    let served = wait::retry(wait::ROUNDS, async |round| {
        let lock = format!("jobs{round}");
        let next = keep(&client, "next".to_owned()).await;
        let died = Instant::now();
        // Nobody renews it.
        let holder = client.open_session(&NewSession { ttl: TTL, name: "dies".to_owned() }).await?;
        let held = client.take_lock(&lock, holder, &Wanted::default(), Duration::ZERO).await?;
        ensure!(held.is_some(), "others hold a new lock");
        ensure!(next.lock(&lock, &Wanted::default(), None).await?.is_some(), "nobody has it");
        let after = died.elapsed();
        assert!(after >= TTL, "{after:?}: two held it");
        ensure!(after < TTL + PROMPT, "{after:?}");
        Ok(())
    });
    served.await.unwrap();
}

/// The place is there whatever became of the request, so it is asked for again: by clients of every node, those of the dead one
/// too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_a_lock_goes_on_when_the_leader_dies() {
    const WAITING: usize = 12;
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let client = client(&cluster);
    for round in 0..3 {
        let lock = format!("jobs{round}");
        let wanted = Wanted { value: Some("here".to_owned()), ..Wanted::default() };
        let holder = keep(&client, "holder".to_owned()).await;
        assert!(holder.lock(&lock, &wanted, None).await.unwrap().is_some());
        let mut waiting = JoinSet::new();
        for number in 0..WAITING {
            let mut endpoints = cluster.endpoints();
            endpoints.rotate_left(number % 3);
            let own = Client::new(endpoints, ClientOptions::default()).unwrap();
            let (lock, wanted) = (lock.clone(), wanted.clone());
            waiting.spawn(async move {
                let session = keep(&own, format!("waits {number}")).await;
                let held = session.lock(&lock, &wanted, None).await;
                session.end().await.unwrap();
                held.unwrap().unwrap();
            });
        }
        while client.lock(&lock).await.unwrap().waiting.len() < WAITING {
            sleep(Duration::from_millis(20)).await;
        }
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).unwrap();
        sleep(Duration::from_secs(1)).await;
        holder.end().await.unwrap();
        let all = async { while waiting.join_next().await.transpose().unwrap().is_some() {} };
        tokio::time::timeout(BOUND, all).await.unwrap();
        cluster.restart(leader).await.unwrap();
    }
}

/// `hearth lock`: the command's own end, and that of a command whose lock is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_runs_as_long_as_its_lock_is_held() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let endpoints = cluster.endpoints();
    let hearth = |args: &[&str]| {
        let mut command = tokio::process::Command::from(cli::command(&endpoints, args).unwrap());
        command.kill_on_drop(true);
        command
    };
    let output =
        hearth(&["lock", "a/b", "--", "sh", "-c", "echo $HEARTH_FENCE; exit 7"]).output().await.unwrap();
    let (stdout, stderr) =
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    assert_eq!(output.status.code(), Some(7), "{stderr}");
    assert!(stdout.starts_with("a%2Fb/") && stderr.contains("acquired lock 'a/b'"), "{stdout}{stderr}");
    let mut taken = hearth(&["lock", "x", "--", "sh", "-c", "\"$0\" lock x --wait 1ms -- true"]);
    taken.arg(binary::hearth().unwrap());
    let output = taken.output().await.unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("lock 'x' is held by another session"),
        "{output:?}"
    );
    let output = hearth(&["lock", "x", "--", "/nowhere/x"]).output().await.unwrap();
    assert_eq!(output.status.code(), Some(127), "{output:?}");

    let child = hearth(&["lock", "jobs", "--ttl", "3s", "--", "sleep", "600"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let client = client(&cluster);
    while client.lock("jobs").await.unwrap().holders.is_empty() {
        sleep(Duration::from_millis(20)).await;
    }
    cluster.kill_all().unwrap();
    let output = tokio::time::timeout(BOUND, child.wait_with_output()).await.unwrap().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(75), "{stderr}");
    assert!(stderr.contains("lost lock 'jobs' and terminated the command"), "{stderr}");
    cluster.restart_all().await.unwrap();

    // What the command did counts, also when nobody is there to take the lock back.
    let script = "read line; exit 7";
    let mut child = hearth(&["lock", "last", "--ttl", "30s", "--", "sh", "-c", script])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    while client.lock("last").await.unwrap().holders.is_empty() {
        sleep(Duration::from_millis(20)).await;
    }
    cluster.kill_all().unwrap();
    drop(child.stdin.take());
    let output = tokio::time::timeout(BOUND, child.wait_with_output()).await.unwrap().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(7), "{stderr}");
    assert!(stderr.contains("'last', which expires within 30s"), "{stderr}");
}
