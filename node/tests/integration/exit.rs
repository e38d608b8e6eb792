//! A node's log lines and systemd notifications at startup, shutdown and failure.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use hearthdb_testkit::process;
use serde_json::Value;

use crate::fixture::{Printed, assert_contains};

fn hearthd(directory: &Path, args: &str) -> Command {
    let mut command = process::command(Path::new(env!("CARGO_BIN_EXE_hearthd")), &[]);
    command.args(["--http-listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"]);
    command.args(args.split(' ')).current_dir(directory);
    command
}

/// Asserts that every line of `log` is JSON, and that the last one is the `reason` of the node `n7`.
fn assert_reason(log: &str, reason: &str) {
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let line = Vec::from_iter(lines).pop().unwrap();
    assert!(line["level"] == "ERROR" && line["node"] == "n7", "{log}");
    assert_contains(line["message"].as_str().unwrap(), ["exiting: ", reason]);
}

#[test]
fn reason_for_an_exit_is_the_last_line_of_the_log() {
    for (args, code, reason) in [
        ("--data-dir file", 1, "file"),
        ("--request-timeout soon", 2, "--request-timeout"),
        ("--no-such-flag", 2, "--no-such-flag"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        fs::write(path("file"), "").unwrap();
        fs::write(path("config"), "[log]\nformat = 'json'").unwrap();
        let mut command = hearthd(directory.path(), &format!("{args} --name=n7 --config config"));
        command.env("HEARTH_LOG_DIR", "logs");

        let printed = Printed::new(command.output());
        assert_eq!(printed.code, Some(code), "{printed:?}");
        assert_reason(&printed.stdout, reason);
        assert_contains(&printed.stderr, ["hearthd: ", reason]);
        let file = fs::read_dir(path("logs")).unwrap().next().unwrap().unwrap();
        assert_reason(&fs::read_to_string(file.path()).unwrap(), reason);

        let both = File::create(path("output")).unwrap();
        command.stdout(both.try_clone().unwrap()).stderr(both).status().unwrap();
        assert_reason(&fs::read_to_string(path("output")).unwrap(), reason);
    }
}

#[test]
fn unusable_log_directory_is_reported_on_standard_output() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("file"), "").unwrap();
    let args = "--name n7 --log-format json --log-dir file/logs";
    assert_reason(&Printed::new(hearthd(directory.path(), args).output()).stdout, "log.dir");
}

#[test]
fn check_of_the_configuration_logs_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let args = "--check-config --log-format json --log-dir logs --request-timeout soon";
    assert_eq!(Printed::new(hearthd(directory.path(), args).output()).stdout, "");
    assert!(!directory.path().join("logs").exists());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn service_manager_is_notified_on_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    use hearthdb_testkit::{Cluster, Options};

    use crate::fixture::WAIT_TIMEOUT;

    let mut cluster = Cluster::prepare(Options::new(1)).unwrap();
    // The path of the test's own directory is a unique name.
    let name = cluster.directory().display().to_string();
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    manager.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let wait_for_message = |start: &str| {
        let mut message = [0; 256];
        while !message.starts_with(start.as_bytes()) {
            manager.recv(&mut message).unwrap();
        }
    };
    cluster.spawn_with(0, |command| _ = command.env("NOTIFY_SOCKET", format!("@{name}"))).unwrap();
    wait_for_message("READY=1\nSTATUS=member of cluster ");
    assert!(cluster.terminate(0).await.unwrap().success());
    wait_for_message("STOPPING=1\nSTATUS=stopping\nEXTEND_TIMEOUT_USEC=");
}
