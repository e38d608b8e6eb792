//! Clients that hold connections open cannot exhaust the file descriptors that a node needs
//! internally.

use std::assert_matches;
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::time::Instant;

use hearthdb_testkit::http::{metric_sum, raw};

use crate::test_node::{TIMEOUT, TestNode};

/// File descriptor limit of the node. Without a connection limit, the idle clients would exhaust
/// it.
const FD_LIMIT: u32 = 300;
const IDLE_CLIENTS: usize = 350;

/// Sends `request` on a persistent connection and reads the response up to `terminator`.
fn exchange(stream: &mut TcpStream, request: &str, terminator: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    raw::read_until(stream, terminator).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: a listen backlog above 128")]
fn idle_clients_do_not_block_checkpoints() {
    let node = TestNode::start_with_fd_limit(
        FD_LIMIT,
        &["--storage-checkpoint-interval", "50ms", "--http-connections-max=20000"],
    );
    let mut connection = node.connect();
    let checkpoint_count = |stream: &mut TcpStream| {
        let text = exchange(
            stream,
            "GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n",
            "process_start_time_seconds ",
        );
        metric_sum::<u64>(&text, "hearth_store_checkpoint_duration_seconds_count").unwrap()
    };
    let before = checkpoint_count(&mut connection);
    let address = connection.peer_addr().unwrap();
    // Connections over the limit wait in the listen backlog, where they use none of the node's
    // descriptors.
    let idle_clients: Vec<TcpStream> =
        (0..IDLE_CLIENTS).map(|_| TcpStream::connect(address).unwrap()).collect();
    let deadline = Instant::now() + TIMEOUT;
    while checkpoint_count(&mut connection) < before + 5 {
        assert!(Instant::now() < deadline, "no checkpoints:\n{}", node.log());
        let put = "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nv";
        exchange(&mut connection, put, "\"created\":");
    }
    node.await_log("http.connections_max");
    node.await_log("client connection limit reached");
    drop(idle_clients);
}

/// Starts a node under a descriptor limit, stops it, and returns the warnings and errors that it
/// logged.
fn startup_warnings(limit: u32, flags: &[&str]) -> Vec<String> {
    let mut node =
        TestNode::start_with_fd_limit(limit, &[flags, &["--log-slow-request=1h"]].concat());
    assert!(node.terminate().success());
    let log = node.log();
    let warnings = log.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
    // On a busy machine the disk may really stall.
    warnings.filter(|line| !line.contains("::disk_stall:")).map(str::to_owned).collect()
}

#[test]
fn first_start_with_default_limits_logs_no_warning() {
    assert_eq!(startup_warnings(1024, &[]), [""; 0]);
    assert_eq!(startup_warnings(512, &["--http-admin-listen=127.0.0.1:0"]), [""; 0]);
}

#[test]
fn warns_only_about_configured_values_over_budget() {
    for (flags, key) in [
        (
            ["--http-connections-max=20000", "--compute-local-program-running-max=8"],
            "http.connections_max",
        ),
        (
            ["--http-connections-max=100", "--compute-local-program-running-max=256"],
            "local-program-running-max",
        ),
    ] {
        let warnings = startup_warnings(1024, &flags);
        assert_matches!(&warnings[..], [only] if only.contains(key), "{warnings:?}");
    }
}

#[test]
fn print_config_shows_the_derived_defaults() {
    let script = "ulimit -n 960 && exec \"$0\" --print-config";
    let output = Command::new("/bin/sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_hearthd")])
        .env_clear()
        .output();
    let printed = String::from_utf8(output.unwrap().stdout).unwrap();
    let running_max = if cfg!(target_os = "linux") { 192 } else { 128 };
    assert!(printed.contains("\nconnections_max = 384\n"), "{printed}");
    assert!(
        printed.contains(&format!("\nlocal_program_running_max = {running_max}\n")),
        "{printed}"
    );
}

/// An application can use up the descriptors whatever the budget, for example with downloads.
#[test]
#[cfg(target_os = "linux")]
fn store_outlasts_a_shortage_and_shuts_down_during_one() {
    use rustix::process::{Resource, Rlimit, prlimit};

    let mut node = TestNode::start_with_fd_limit(FD_LIMIT, &["--storage-checkpoint-interval=50ms"]);
    let set_limit = |limit: u32| {
        let limits = Rlimit { current: Some(limit.into()), maximum: Some(FD_LIMIT.into()) };
        prlimit(Some(node.process().pid()), Resource::Nofile, limits).unwrap();
    };
    let mut connection = node.connect();
    let mut put = || {
        let put = "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nv";
        exchange(&mut connection, put, "\"created\":");
    };
    put();
    set_limit(0);
    put();
    node.await_log("waiting for a file descriptor");
    put();
    set_limit(FD_LIMIT);
    node.wait_until("a checkpoint of all writes", || {
        let metrics = node.metrics();
        let index = |name| metric_sum::<u64>(&metrics, name).unwrap();
        index("hearth_raft_snapshot_index") == index("hearth_raft_last_log_index")
    });
    set_limit(0);
    put();
    assert!(node.terminate().success(), "{}", node.log());
}
