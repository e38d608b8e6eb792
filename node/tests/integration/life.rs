//! How `hearthd` behaves as a process: what it is started beside, what it leaves to others, signals, and its output.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hearth_testing::process;
use rustix::fs::{FlockOperation, Mode, flock};
use rustix::process::{Signal, umask};

use crate::served::Served;

/// Everything below `path`, itself included.
fn below(path: &Path) -> Vec<PathBuf> {
    let mut found = vec![path.to_owned()];
    if path.is_dir() {
        found.extend(fs::read_dir(path).unwrap().flat_map(|entry| below(&entry.unwrap().path())));
    }
    found
}

#[test]
fn data_and_logs_are_for_their_user_alone() {
    let logs = tempfile::tempdir().unwrap();
    let logs = logs.path().join("logs");
    let node = Served::ready_after(&["--log-dir", logs.to_str().unwrap()], || {
        umask(Mode::empty());
        Ok(())
    });
    let found = [below(&node.data_dir()), below(&logs)].concat();
    assert!(found.len() > 8, "{found:?}");
    for path in found {
        let mode = match fs::metadata(&path) {
            Ok(file) => file.permissions().mode(),
            // It was written under this name, and has its own by now.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => panic!("{}: {error}", path.display()),
        };
        assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    }
}

fn spawn_with_locked_data_dir() -> (Served, File) {
    let mut node = Served::new(&[]);
    fs::create_dir(node.data_dir()).unwrap();
    let lock = File::create(node.data_dir().join("LOCK")).unwrap();
    flock(&lock, FlockOperation::NonBlockingLockExclusive).unwrap();
    node.spawn();
    (node, lock)
}

#[test]
fn a_start_waits_for_the_process_before() {
    // As a process has it that was killed and is still being torn down.
    let (mut node, held) = spawn_with_locked_data_dir();
    node.await_log("is still in use by another process; waiting up to 10s");
    drop(held);
    node.await_ok("/readyz");
}

#[test]
fn a_start_that_waits_can_be_stopped() {
    let (mut node, _held) = spawn_with_locked_data_dir();
    node.await_log("is still in use by another process");
    node.signal(Signal::TERM);
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_stop_does_not_wait_for_a_state_that_loads() {
    let mut node = Served::ready(&[]);
    assert!(node.terminate().success());
    let manifest = node.data_dir().join("state/manifest");
    fs::remove_file(&manifest).unwrap();
    // Whoever reads it waits for what is written, and nothing is.
    assert!(Command::new("mkfifo").args(["-m", "600"]).arg(&manifest).status().unwrap().success());
    node.spawn();
    // Fails while nobody reads it.
    let write = || File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&manifest);
    let mut writer = None;
    node.until("the node opens the manifest", || {
        writer = write().ok();
        writer.is_some()
    });
    node.signal(Signal::TERM);
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn signals_that_ask_for_nothing_do_no_harm() {
    let mut node = Served::new(&["--stop-delay=300ms"]);
    node.spawn();
    // While it starts, while it serves, and while it stops.
    node.await_log("hearthd is starting");
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        node.signal(signal);
        node.await_ok("/readyz");
    }
    node.signal(Signal::INT);
    node.await_log("stopping");
    node.signal(Signal::HUP);
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn a_second_interrupt_ends_at_once() {
    let mut node = Served::ready(&["--stop-timeout=1h"]);
    // A request that is never complete: the node waits for it.
    let mut client = node.connect();
    client.write_all(b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nhalf").unwrap();
    node.await_metric("hearth_http_in_flight 2");
    node.signal(Signal::INT);
    node.await_log("stopping");
    node.signal(Signal::INT);
    assert_eq!(node.exit_code(), Some(130));
}

#[test]
#[cfg(target_os = "linux")]
fn orphans_are_waited_for_and_exit_statuses_are_not_taken() {
    use rustix::process::{Pid, getpid, kill_process, set_child_subreaper};

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("orphan");
    // A session of its own: no kill of the program's group reaches it.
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
    let node = Served::ready_after(&flags, || set_child_subreaper(Some(getpid())));
    assert!(node.get("/local_program").ends_with("\r\n\r\n42"));
    let orphan: i32 = fs::read_to_string(&file).unwrap().trim().parse().unwrap();
    kill_process(Pid::from_raw(orphan).unwrap(), Signal::KILL).unwrap();
    // A zombie is still there.
    node.until("the orphan has gone", || !Path::new(&format!("/proc/{orphan}")).exists());
    // While orphans are waited for, programs still have their own statuses.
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
fn output_that_cannot_be_written_is_a_message_and_a_status() {
    for flag in ["--help", "--version", "--print-config", "--check-config"] {
        let data_dir = tempfile::tempdir().unwrap();
        let args = [flag, "--data-dir", data_dir.path().to_str().unwrap()];
        let full = hearthd(&args).stdout(File::create("/dev/full").unwrap()).output().unwrap();
        let said = String::from_utf8(full.stderr).unwrap();
        assert_eq!(full.status.code(), Some(1), "{flag}: {said}");
        assert_eq!(said, "hearthd: standard output: No space left on device (os error 28)\n", "{flag}");

        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let closed = hearthd(&args).stdout(writer).output().unwrap();
        assert_eq!((closed.status.code(), closed.stderr), (Some(0), Vec::new()), "{flag}");
    }
}

#[test]
fn a_check_refuses_what_a_start_refuses_in_the_same_words() {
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
        // An address of nobody's network.
        (["--http-listen", "192.0.2.1:80"], 1),
    ] {
        let data_dir = path("owned");
        if !Path::new(&data_dir).exists() {
            let identity = r#"{"format":5,"cluster_id":"ab","node_id":1,"name":"n1","initial_members":[{"id":1,"name":"n1","peer":"h:1"}],"to_found":[]}"#;
            fs::create_dir(&data_dir).unwrap();
            fs::write(path("owned/identity.json"), identity).unwrap();
        }
        let mut all = vec!["--insecure", "--no-auth", "--peer-listen", "127.0.0.1:0"];
        if args[0] != "--data-dir" {
            all.extend(["--data-dir", &data_dir]);
        }
        if args[0] != "--http-listen" {
            all.extend(["--http-listen", "127.0.0.1:0"]);
        }
        all.extend(args);
        let start = hearthd(&all).stdout(Stdio::null()).output().unwrap();
        let check = hearthd(&[&all[..], &["--check-config"]].concat()).output().unwrap();
        let said = String::from_utf8(start.stderr).unwrap();
        assert_eq!(start.status.code(), Some(code), "{args:?}: {said}");
        assert_eq!(
            (check.status.code(), String::from_utf8(check.stderr).unwrap()),
            (Some(code), said),
            "{args:?}"
        );
        assert!(check.stdout.is_empty(), "{args:?}");
    }
}

#[test]
fn a_check_and_a_start_refuse_too_few_descriptors() {
    let data_dir = tempfile::tempdir().unwrap();
    for flags in [&[][..], &["--check-config"]] {
        let mut limited = process::command(Path::new("/bin/sh"), &[]);
        limited.args([
            "-c",
            "ulimit -n 200 && exec \"$0\" \"$@\"",
            env!("CARGO_BIN_EXE_hearthd"),
            "--data-dir",
        ]);
        let refused = limited.arg(data_dir.path()).args(flags).output().unwrap();
        let said = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(refused.status.code(), Some(1), "{flags:?}: {said}");
        assert!(said.contains("may have 200 descriptors open and needs 256"), "{flags:?}: {said}");
    }
}
