//! Process-level behaviour of `hearthd`: startup conflicts, file permissions, signals and output.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

use hearthdb_testkit::data_files::walk;
use hearthdb_testkit::process;
use rustix::fs::{FlockOperation, Mode, flock};
use rustix::process::{Signal, umask};

use crate::test_node::TestNode;

#[test]
fn data_and_logs_are_accessible_only_to_owner() {
    let logs = tempfile::tempdir().unwrap();
    let logs = logs.path().join("logs");
    let node = TestNode::start_with_setup(&["--log-dir", logs.to_str().unwrap()], || {
        umask(Mode::empty());
        Ok(())
    });
    let paths = [walk(&node.data_dir()), walk(&logs)].concat();
    assert!(paths.len() > 8, "{paths:?}");
    for path in paths {
        let mode = match fs::metadata(&path) {
            Ok(file) => file.permissions().mode(),
            // A temporary file that has since been renamed.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => panic!("{}: {error}", path.display()),
        };
        assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    }
}

#[test]
#[cfg(target_os = "linux")]
fn transparent_huge_pages_are_off() {
    let node = TestNode::start_ready(&[]);
    let status =
        fs::read_to_string(format!("/proc/{}/status", node.process().pid().as_raw_pid())).unwrap();
    assert!(status.contains("\nTHP_enabled:\t0\n"), "{status}");
}

fn spawn_with_locked_data_dir() -> (TestNode, File) {
    let mut node = TestNode::new(&[]);
    fs::create_dir(node.data_dir()).unwrap();
    let lock = File::create(node.data_dir().join("LOCK")).unwrap();
    flock(&lock, FlockOperation::NonBlockingLockExclusive).unwrap();
    node.spawn();
    (node, lock)
}

#[test]
fn startup_waits_for_data_dir_lock() {
    // Simulates a killed process that still holds the lock while it is being torn down.
    let (mut node, lock) = spawn_with_locked_data_dir();
    node.await_log("is still in use by another process; waiting up to 10s");
    drop(lock);
    node.await_ok("/readyz");
}

#[test]
fn startup_waits_for_address_to_be_released() {
    // Simulates a starved child of the previous process, which holds its sockets until exec.
    let mut node = TestNode::new(&[]);
    let listener = std::net::TcpListener::bind(node.http).unwrap();
    node.spawn();
    node.await_log("address is in use; retrying");
    drop(listener);
    node.await_ok("/readyz");
}

#[test]
fn can_be_stopped_while_waiting_for_address() {
    let mut node = TestNode::new(&[]);
    let _listener = std::net::TcpListener::bind(node.http).unwrap();
    node.spawn();
    node.await_log("address is in use; retrying");
    node.signal(Signal::TERM);
    assert_eq!(node.wait_exit_code(), Some(0));
}

#[test]
fn can_be_stopped_while_waiting_for_data_dir_lock() {
    let (mut node, _lock) = spawn_with_locked_data_dir();
    node.await_log("is still in use by another process");
    node.signal(Signal::TERM);
    assert_eq!(node.wait_exit_code(), Some(0));
}

#[test]
fn shutdown_does_not_wait_for_state_to_load() {
    let mut node = TestNode::start_ready(&[]);
    assert!(node.terminate().success());
    let manifest = node.data_dir().join("state/manifest");
    fs::remove_file(&manifest).unwrap();
    // Reading the FIFO blocks forever, because nothing is written to it.
    assert!(Command::new("mkfifo").args(["-m", "600"]).arg(&manifest).status().unwrap().success());
    node.spawn();
    // Fails until the FIFO has a reader.
    let open_for_writing =
        || File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&manifest);
    let mut writer = None;
    node.wait_until("the node opens the manifest", || {
        writer = open_for_writing().ok();
        writer.is_some()
    });
    node.signal(Signal::TERM);
    assert_eq!(node.wait_exit_code(), Some(0));
}

#[test]
fn survives_non_terminating_signals() {
    let mut node = TestNode::new(&["--shutdown-delay=300ms"]);
    node.spawn();
    // Send signals during startup, normal operation and shutdown.
    node.await_log("hearthd is starting");
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        node.signal(signal);
        node.await_ok("/readyz");
    }
    node.signal(Signal::INT);
    node.await_log("stopping");
    node.signal(Signal::HUP);
    assert_eq!(node.wait_exit_code(), Some(0));
}

#[test]
fn second_interrupt_exits_immediately() {
    let mut node = TestNode::start_ready(&["--shutdown-timeout=1h"]);
    // The node waits for this request, which never completes.
    let _client = node.send("PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nhalf");
    node.await_metric("hearth_http_in_flight 2");
    node.signal(Signal::INT);
    node.await_log("stopping");
    node.signal(Signal::INT);
    assert_eq!(node.wait_exit_code(), Some(130));
}

#[test]
#[cfg(target_os = "linux")]
fn reaps_orphans_without_stealing_exit_statuses() {
    use rustix::process::{Pid, getpid, kill_process, set_child_subreaper};

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("orphan");
    // The orphan runs in its own session, so killing the program's process group does not affect
    // it.
    let script = format!(
        "[ -e {0} ] || setsid /bin/sh -c 'echo $$ > {0}.new; mv {0}.new {0}; exec sleep 600' & \
         until [ -e {0} ]; do sleep 0.01; done; exit 42",
        file.display()
    );
    let flags = [
        "--compute-local-program-path=/bin/sh",
        "--compute-local-program-timeout=1m",
        "--compute-local-program-args=-c",
        &format!("--compute-local-program-args={script}"),
    ];
    let node = TestNode::start_with_setup(&flags, || set_child_subreaper(Some(getpid())));
    assert!(node.get("/local_program").ends_with("\r\n\r\n42"));
    let orphan: i32 = fs::read_to_string(&file).unwrap().trim().parse().unwrap();
    kill_process(Pid::from_raw(orphan).unwrap(), Signal::KILL).unwrap();
    // A zombie would still be listed in /proc.
    node.wait_until("the orphan is reaped", || !Path::new(&format!("/proc/{orphan}")).exists());
    // Reaping orphans must not consume the exit statuses of local programs.
    for _ in 0..20 {
        assert!(node.get("/local_program").ends_with("\r\n\r\n42"));
    }
}

fn hearthd(args: &[&str]) -> Command {
    let mut command = process::command(Path::new(env!("CARGO_BIN_EXE_hearthd")), &[]);
    command.args(args).stderr(Stdio::piped());
    command
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn stdout_write_failure_prints_error_and_fails() {
    for flag in ["--help", "--version", "--print-config", "--check-config"] {
        let data_dir = tempfile::tempdir().unwrap();
        let args = [flag, "--data-dir", data_dir.path().to_str().unwrap()];
        let full = hearthd(&args).stdout(File::create("/dev/full").unwrap()).output().unwrap();
        let stderr_text = String::from_utf8(full.stderr).unwrap();
        assert_eq!(full.status.code(), Some(1), "{flag}: {stderr_text}");
        assert_eq!(
            stderr_text, "hearthd: standard output: No space left on device (os error 28)\n",
            "{flag}"
        );

        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let closed = hearthd(&args).stdout(writer).output().unwrap();
        assert_eq!((closed.status.code(), closed.stderr), (Some(0), Vec::new()), "{flag}");
    }
}

#[test]
fn check_config_reports_same_errors_as_startup() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    fs::create_dir(path("foreign")).unwrap();
    fs::write(path("foreign/notes"), "").unwrap();
    fs::write(path("file"), "").unwrap();
    for (args, code) in [
        (["--log-level", "warning"], 2),
        (["--compute-local-program-path", "bin/x"], 2),
        (["--name", "n9"], 1),
        (["--data-dir", &path("foreign")], 1),
        (["--data-dir", &path("file")], 1),
        (["--log-dir", &path("file/logs")], 1),
        // An address reserved for documentation, which no host has.
        (["--http-listen", "192.0.2.1:80"], 1),
    ] {
        let data_dir = path("owned");
        if !Path::new(&data_dir).exists() {
            let identity = r#"{"format":7,"cluster_id":"ab","node_id":1,"name":"n1","initial_members":[{"id":1,"name":"n1","peer":"h:1"}],"to_found":[]}"#;
            fs::create_dir(&data_dir).unwrap();
            fs::write(path("owned/identity.json"), identity).unwrap();
        }
        let mut all_args = vec!["--insecure", "--no-auth", "--peer-listen", "127.0.0.1:0"];
        if args[0] != "--data-dir" {
            all_args.extend(["--data-dir", &data_dir]);
        }
        if args[0] != "--http-listen" {
            all_args.extend(["--http-listen", "127.0.0.1:0"]);
        }
        all_args.extend(args);
        let start = hearthd(&all_args).stdout(Stdio::null()).output().unwrap();
        let check = hearthd(&[&all_args[..], &["--check-config"]].concat()).output().unwrap();
        let stderr_text = String::from_utf8(start.stderr).unwrap();
        assert_eq!(start.status.code(), Some(code), "{args:?}: {stderr_text}");
        assert_eq!(
            (check.status.code(), String::from_utf8(check.stderr).unwrap()),
            (Some(code), stderr_text),
            "{args:?}"
        );
        assert!(check.stdout.is_empty(), "{args:?}");
    }
}

#[test]
fn check_config_and_startup_reject_low_fd_limit() {
    let data_dir = tempfile::tempdir().unwrap();
    for flags in [&[][..], &["--check-config"]] {
        let mut limited = process::command(Path::new("/bin/sh"), &[]);
        limited.args([
            "-c",
            "ulimit -n 200 && exec \"$0\" \"$@\"",
            env!("CARGO_BIN_EXE_hearthd"),
            "--data-dir",
        ]);
        let result = limited.arg(data_dir.path()).args(flags).output().unwrap();
        let stderr_text = String::from_utf8(result.stderr).unwrap();
        assert_eq!(result.status.code(), Some(1), "{flags:?}: {stderr_text}");
        assert!(
            stderr_text.contains("limit is 200, but a node needs at least 256"),
            "{flags:?}: {stderr_text}"
        );
    }
}
