//! `hearth lock` and `hearth elect` with real commands, signals and terminals.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{BorrowedFd, FromRawFd};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::ptr::null_mut;
use std::time::Duration;

use anyhow::Context;
use hearth_client::batch::Operation;
use hearth_client::client::Client;
use hearth_client::locks::LockRequest;
use hearth_client::sessions::NewSession;
use hearthdb_testkit::{Cluster, Options, address, binary, process};
use rustix::process::{
    Pid, Signal, ioctl_tiocsctty, kill_process, kill_process_group, setsid, test_kill_process,
};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::fixture::{Printed, WAIT_TIMEOUT, start_cluster, wait_for, wait_for_text};

/// Starts a child and a daemon that ignore SIGTERM, and records all process IDs in `pids`.
const PROCESS_TREE_SCRIPT: &str = r#"
trap '' TERM
sleep 300 &
daemon=$(setsid sh -c 'sleep 300 >/dev/null & echo $!')
echo $PPID >supervisor
echo $$ $! $daemon >pids
"#;
/// Fails if a process in `pids` exists.
const NO_OVERLAP_SCRIPT: &str = "for pid in $(cat pids); do ! kill -0 $pid || exit 1; done";

/// One node, and shell scripts that run in its directory.
struct Fixture {
    cluster: Cluster,
    client: Client,
}

impl Fixture {
    async fn start() -> Self {
        let cluster = start_cluster(Options::new(1)).await;
        let options =
            hearth_client::options::Options { request_timeout: WAIT_TIMEOUT, ..Default::default() };
        Self { client: Client::new(cluster.endpoints(), options).unwrap(), cluster }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    /// Returns a shell in a new session, with the CLI in `$CLI`.
    #[allow(unsafe_code, reason = "the test runner may ignore signals, which a shell cannot undo")]
    fn shell(&self, script: &str) -> Command {
        let mut command = Command::from(process::command("sh".as_ref(), &[]));
        command.args(["-c", script]).current_dir(self.cluster.directory()).kill_on_drop(true);
        command.env("CLI", binary::hearth().unwrap()).env("HEARTH_TIMEOUT", "60s");
        command.env("HEARTH_ENDPOINTS", self.cluster.endpoints()[0].to_string());
        // SAFETY: the closure only makes async-signal-safe calls.
        unsafe {
            command.pre_exec(|| {
                for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTSTP] {
                    libc::signal(signal, libc::SIG_DFL);
                }
                Ok(setsid().map(drop)?)
            })
        };
        command
    }

    /// Starts `hearth ARGUMENTS -- sh -c JOB`, which appends its errors to the file `stderr`.
    fn spawn(&self, arguments: &str, job: &str) -> Child {
        let script = format!(r#"ulimit -c 0; exec "$CLI" {arguments} -- sh -c "$JOB" 2>>stderr"#);
        self.shell(&script).env("JOB", job).spawn().unwrap()
    }

    async fn spawn_tree(&self, arguments: &str) -> Child {
        fs::write(self.path("pids"), "").unwrap();
        let child = self.spawn(arguments, &format!("{PROCESS_TREE_SCRIPT} wait"));
        assert_eq!(self.wait_for_pids("pids").await.len(), 3);
        child
    }

    /// Runs `script` on a new controlling terminal, and returns the child and the terminal's master
    /// side.
    #[allow(unsafe_code, reason = "pseudoterminals have no safe interface")]
    fn spawn_on_terminal(&self, script: &str, job: &str) -> (Child, File) {
        let (mut command, mut master, mut slave) = (self.shell(script), 0, 0);
        // SAFETY: `openpty` returns two new descriptors. The closure makes one system call on the
        // open stdin.
        let [master, slave] = unsafe {
            assert_eq!(
                libc::openpty(&raw mut master, &raw mut slave, null_mut(), null_mut(), null_mut()),
                0
            );
            command
                .pre_exec(|| ioctl_tiocsctty(BorrowedFd::borrow_raw(0)).map_err(io::Error::from));
            // Unlike the originals, the clones are closed on exec.
            [master, slave].map(|descriptor| File::from_raw_fd(descriptor).try_clone().unwrap())
        };
        command.stdin(slave.try_clone().unwrap()).stdout(slave.try_clone().unwrap()).stderr(slave);
        (command.env("JOB", job).spawn().unwrap(), master)
    }

    async fn run(&self, script: &str) -> Printed {
        Printed::new(timeout(WAIT_TIMEOUT, self.shell(script).output()).await.unwrap())
    }

    /// Waits until a file contains `expected`, and returns its contents.
    async fn wait_for_file(&self, name: &str, expected: &str) -> String {
        wait_for_text(&self.path(name), expected).await
    }

    async fn wait_for_pids(&self, name: &str) -> Vec<Pid> {
        let text = self.wait_for_file(name, "\n").await;
        text.split_whitespace().map(|pid| Pid::from_raw(pid.parse().unwrap()).unwrap()).collect()
    }

    async fn assert_no_process_left(&self) {
        for pid in self.wait_for_pids("pids").await {
            assert!(test_kill_process(pid).is_err(), "{pid:?} is still running");
        }
    }

    async fn assert_no_overlap_with_next_holder(&self) {
        expect_exit(self.spawn("lock job --ttl 5m", NO_OVERLAP_SCRIPT), 0).await;
    }

    /// Acquires a permit of the lock `job`, and returns the session ID.
    async fn acquire_permit(&self, permits: u32) -> u64 {
        let new_session = NewSession { ttl: WAIT_TIMEOUT * 10, name: String::new() };
        let (session, lock_request) = (
            self.client.open_session(&new_session).await.unwrap(),
            LockRequest { permits, value: None },
        );
        self.client
            .acquire_lock("job", session, &lock_request, Duration::ZERO)
            .await
            .unwrap()
            .unwrap();
        session
    }

    /// Waits until `job` has a waiter, and returns the first waiter's session ID.
    async fn wait_for_waiter(&self) -> u64 {
        wait_for("a waiter", async || {
            let lock = self.client.get_lock("job").await?;
            anyhow::Ok(lock.waiting.first().context("none")?.session)
        })
        .await
    }
}

fn pid(child: &Child) -> Pid {
    Pid::from_raw(child.id().unwrap().cast_signed()).unwrap()
}

async fn wait_for_exit(mut child: Child) -> ExitStatus {
    timeout(WAIT_TIMEOUT, child.wait()).await.unwrap().unwrap()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: child subreapers")]
async fn no_descendant_survives_sigkill_of_hearth_or_its_group() {
    let fixture = Fixture::start().await;
    for kill in [kill_process, kill_process_group] {
        let holder = fixture.spawn_tree("lock job --ttl 8s --grace 0").await;
        kill(pid(&holder), Signal::KILL).unwrap();
        fixture.assert_no_overlap_with_next_holder().await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: child subreapers")]
async fn no_descendant_survives_the_command_the_supervisor_or_the_grace_period() {
    let fixture = Fixture::start().await;
    let arguments = "lock job --ttl 5m --grace 100ms";
    expect_exit(fixture.spawn(arguments, &format!("{PROCESS_TREE_SCRIPT} exit 7")), 7).await;
    fixture.assert_no_process_left().await;

    let holder = fixture.spawn_tree(arguments).await;
    kill_process(fixture.wait_for_pids("supervisor").await[0], Signal::KILL).unwrap();
    expect_exit(holder, 1).await;
    fixture.assert_no_process_left().await;

    let holder = fixture.spawn_tree("lock other --ttl 5m --grace 100ms").await;
    send_signal(&holder, Signal::TERM);
    expect_exit(holder, 137).await;
    fixture.assert_no_process_left().await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: child subreapers")]
async fn no_descendant_survives_suspended_hearth() {
    let fixture = Fixture::start().await;
    let holder = fixture.spawn_tree("elect job here --ttl 12s --grace 0").await;
    send_signal(&holder, Signal::STOP);
    fixture.assert_no_overlap_with_next_holder().await;
    send_signal(&holder, Signal::CONT);
    expect_exit(holder, 75).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: child subreapers")]
async fn long_grace_period_does_not_outlast_session() {
    let mut fixture = Fixture::start().await;
    let holder = fixture.spawn_tree("lock job --ttl 10s --grace 1h").await;
    fixture.cluster.kill(0).unwrap();
    expect_exit(holder, 75).await;
    fixture.assert_no_process_left().await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: child subreapers")]
async fn no_descendant_survives_external_release() {
    let fixture = Fixture::start().await;
    for (permits, close_session) in [(1, false), (1, true), (2, false)] {
        if permits > 1 {
            fixture.acquire_permit(permits).await;
        }
        let holder =
            fixture.spawn_tree(&format!("lock job --ttl 1h --grace 5m --permits {permits}")).await;
        let session = fixture.client.get_lock("job").await.unwrap().holders.last().unwrap().session;
        let released = if close_session {
            fixture.client.close_session(session).await
        } else {
            fixture.client.release_lock("job", session).await
        };
        assert!(released.unwrap());
        expect_exit(holder, 75).await;
        fixture.assert_no_process_left().await;
    }
}

#[tokio::test]
async fn signals_terminate_script_and_its_child() {
    let fixture = Fixture::start().await;
    for signal in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1] {
        fs::write(fixture.path("pids"), "").unwrap();
        let job = "sh -c 'echo $$ $PPID >pids; exec sleep 300'; exit $?";
        let holder = fixture.spawn(&format!("lock job{} --ttl 5m", signal.as_raw()), job);
        fixture.wait_for_pids("pids").await;
        send_signal(&holder, signal);
        let status = wait_for_exit(holder).await;
        assert_eq!(status.signal().or(status.code().map(|code| code - 128)), Some(signal.as_raw()));
        fixture.assert_no_process_left().await;
    }
}

#[tokio::test]
async fn command_that_handles_or_ignores_signal_keeps_lock() {
    let fixture = Fixture::start().await;
    let job = "trap 'echo reload >log' USR1; trap 'exit 9' TERM; kill -HUP $$; \
        echo ready >log; while :; do sleep 1; done";
    let script = r#"trap '' HUP; exec "$CLI" lock job -q --ttl 5m -- sh -c "$JOB" 2>stderr"#;
    let holder = fixture.shell(script).env("JOB", job).spawn().unwrap();
    fixture.wait_for_file("log", "ready").await;
    send_signal(&holder, Signal::HUP);
    send_signal(&holder, Signal::USR1);
    fixture.wait_for_file("log", "reload").await;
    assert_eq!(fixture.client.get_lock("job").await.unwrap().holders.len(), 1);
    send_signal(&holder, Signal::TERM);
    expect_exit(holder, 9).await;
    assert_eq!(fixture.client.list_sessions().await.unwrap(), []);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the origin of signals")]
async fn command_reads_terminal_and_receives_ctrl_c_once() {
    let fixture = Fixture::start().await;
    let job = "trap 'echo interrupt >>log' INT; trap 'exit 5' ALRM; read line </dev/tty; \
        echo $line >log; while :; do sleep 1; done";
    let (holder, mut keyboard) =
        fixture.spawn_on_terminal(r#"exec "$CLI" lock job --ttl 5m -- sh -c "$JOB""#, job);
    keyboard.write_all(b"typed\n").unwrap();
    fixture.wait_for_file("log", "typed").await;
    // Suspend `hearth`, because a duplicate signal that arrived immediately could coalesce with the
    // original.
    send_signal(&holder, Signal::STOP);
    keyboard.write_all(b"\x03").unwrap();
    fixture.wait_for_file("log", "interrupt").await;
    send_signal(&holder, Signal::CONT);
    send_signal(&holder, Signal::ALARM);
    expect_exit(holder, 5).await;
    assert_eq!(fixture.wait_for_file("log", "").await, "typed\ninterrupt\n");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: exiting with unread terminal output")]
async fn ctrl_z_suspends_the_command_until_its_session_expires() {
    let fixture = Fixture::start().await;
    for (ttl, expires) in [("5m", false), ("12s", true)] {
        fs::write(fixture.path("pids"), "").unwrap();
        // The shell waits for a file. If it read the terminal, it would race with a job whose
        // SIGTSTP is still pending.
        let script = format!(
            r#"set -m; "$CLI" lock job --ttl {ttl} -- sh -c "$JOB"; echo {ttl} >suspended
            until [ -e resume-{ttl} ]; do sleep 0.1; done; fg"#
        );
        let (shell, mut keyboard) =
            fixture.spawn_on_terminal(&script, "echo $$ >pids; read code; exit $code");
        fixture.wait_for_pids("pids").await;
        keyboard.write_all(b"\x1a").unwrap();
        fixture.wait_for_file("suspended", ttl).await;
        if expires {
            fixture.assert_no_overlap_with_next_holder().await;
        }
        fs::write(fixture.path(&format!("resume-{ttl}")), "").unwrap();
        keyboard.write_all(b"6\n").unwrap();
        expect_exit(shell, if expires { 75 } else { 6 }).await;
    }
}

#[tokio::test]
async fn slow_first_endpoint_does_not_stop_command() {
    let fixture = Fixture::start().await;
    // Each endpoint that never responds costs two seconds. Together they use up three quarters of
    // the TTL.
    let unresponsive_listeners = [(); 4].map(|()| address::listener().unwrap());
    let endpoints = unresponsive_listeners
        .each_ref()
        .map(|listener| listener.local_addr().unwrap().to_string())
        .join(",");
    let holder =
        fixture.spawn(&format!("--endpoints {endpoints},$HEARTH_ENDPOINTS lock job"), "sleep 3");
    expect_exit(holder, 0).await;
}

#[tokio::test]
async fn standby_survives_outage_and_session_loss() {
    let mut fixture = Fixture::start().await;
    let holder = fixture.acquire_permit(1).await;
    let standby = fixture.spawn("elect job standby --ttl 8s", "true");
    fixture.wait_for_waiter().await;
    fixture.cluster.kill(0).unwrap();
    fixture.wait_for_file("stderr", "still waiting").await;
    fixture.cluster.restart(0).await.unwrap();
    fixture.client.close_session(fixture.wait_for_waiter().await).await.unwrap();
    fixture.client.release_lock("job", fixture.wait_for_waiter().await).await.unwrap();
    fixture.wait_for_waiter().await;
    fixture.client.close_session(holder).await.unwrap();
    expect_exit(standby, 0).await;
}

#[tokio::test]
async fn exit_codes_and_messages() {
    let fixture = Fixture::start().await;
    fixture.acquire_permit(1).await;
    for (arguments, code, message) in [
        ("job --", 2, "is empty"),
        ("job -- ''", 2, "is empty"),
        ("job --wait 0 -- true", 75, "'job' is held by another session"),
        ("job --wait 500ms --quiet -- true", 75, ""),
        ("a --wait 0 --quiet -- true", 0, ""),
        ("b --quiet -- sh -c 'kill -KILL $$'", 137, ""),
        ("c --quiet -- /", 126, "cannot run"),
        ("d --quiet -- ./missing", 127, "cannot run"),
        ("e --wait 0 --endpoints 127.0.0.1:1 -- true", 1, "no endpoint is reachable"),
    ] {
        let Printed { code: actual, stderr, .. } =
            fixture.run(&format!(r#""$CLI" lock {arguments}"#)).await;
        assert_eq!(actual, Some(code), "{arguments}: {stderr}");
        assert!(
            stderr.contains(message) && stderr.is_empty() == message.is_empty(),
            "{arguments}: {stderr}"
        );
    }
}

#[tokio::test]
async fn waiter_reports_process_and_host_and_exits_on_sigint() {
    let fixture = Fixture::start().await;
    fixture.acquire_permit(1).await;
    let script = format!(r#"exec "$CLI" lock job -q --ttl 5m -- /srv/{}"#, "é".repeat(200));
    let waiter = fixture.shell(&script).spawn().unwrap();
    fixture.wait_for_waiter().await;
    let name = fixture.client.list_sessions().await.unwrap().pop().unwrap().name;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    assert!(name.ends_with(&format!("é (process {} on {host})", waiter.id().unwrap())), "{name}");
    send_signal(&waiter, Signal::INT);
    assert_eq!(wait_for_exit(waiter).await.signal(), Some(libc::SIGINT));
}

#[tokio::test]
async fn every_write_honours_the_fence() {
    let fixture = Fixture::start().await;
    fixture.acquire_permit(1).await;
    let token = fixture.client.get_lock("job").await.unwrap().holders[0].token;
    fs::write(fixture.path("txn"), r#"{"then":[{"op":"add","key":"k1"}]}"#).unwrap();
    fs::write(fixture.path("lines"), r#"{"key":"k2","text":"v"}"#).unwrap();
    fs::write(fixture.path("ages"), "Bob,7\n").unwrap();
    for write in [
        "kv put k v",
        "kv delete k",
        "kv txn txn",
        "kv import lines --skip-existing",
        "kv delete --prefix k --yes",
        "age put Ada 36",
        "age delete Ada",
        "age import ages",
    ] {
        let stale = format!(r#"HEARTH_FENCE=job/{} "$CLI" {write}"#, token - 1);
        let output = fixture.run(&stale).await;
        let is_rejected = output.stderr.contains("lock_lost");
        assert!(is_rejected && output.code == Some(1), "{write}: {output:?}");
        let output = fixture.run(&format!("{stale} --fence job/{token}")).await;
        assert_eq!(output.code, Some(0), "{write}: {output:?}");
    }
    for (script, code) in [
        (r#"HEARTH_FENCE=job "$CLI" kv put k v"#, 2),
        (r#""$CLI" kv put k v --fence ''"#, 2),
        (r#"HEARTH_FENCE= "$CLI" kv put k v"#, 0),
        (r#"HEARTH_FENCE=gone/1 "$CLI" kv get k"#, 0),
        (r#""$CLI" lock outer -- "$CLI" lock 'a/b c' -- "$CLI" kv put k v"#, 0),
    ] {
        let output = fixture.run(script).await;
        assert_eq!(output.code, Some(code), "{script}: {output:?}");
    }
}

#[tokio::test]
async fn transactions_and_batches_attach_keys_to_sessions() {
    let fixture = Fixture::start().await;
    let session = fixture.acquire_permit(1).await;
    let txn =
        serde_json::json!({"then": [{"op": "put", "key": "a", "text": "", "session": session}]});
    let output = fixture.run(&format!(r#"echo '{txn}' | "$CLI" kv txn"#)).await;
    output.expect_code(0);
    fixture.client.batch(&[Operation::put("b", "").session(session)], None).await.unwrap();
    assert_eq!(fixture.client.list_sessions().await.unwrap()[0].keys, 2);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: child subreapers")]
async fn descendants_may_finish_after_a_normal_exit() {
    let fixture = Fixture::start().await;
    let holder =
        fixture.spawn("lock job --ttl 10m --grace 1m", "(sleep 1; echo $$ >flushed) & exit 0");
    expect_exit(holder, 0).await;
    assert_eq!(fixture.wait_for_pids("flushed").await.len(), 1);
}

async fn expect_exit(child: Child, code: i32) {
    assert_eq!(wait_for_exit(child).await.code(), Some(code));
}

fn send_signal(child: &Child, signal: Signal) {
    kill_process(pid(child), signal).unwrap();
}
