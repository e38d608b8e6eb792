//! Clients that hold connections open cannot take the descriptors that a node needs for itself.

use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::time::Instant;

use hearth_testing::http::raw;

use crate::served::{BOUND, Served, without_node};

/// How many descriptors the node may have: without a bound the crowd would take all of them.
const LIMIT: u32 = 300;
const CROWD: usize = 350;

/// Sends `request` on a connection that stays open, and gives what comes until `enough` has.
fn ask(stream: &mut TcpStream, request: &str, enough: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    raw::read_until(stream, enough).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: a listen backlog above 128")]
fn a_crowd_of_idle_clients_does_not_keep_a_node_from_its_disk() {
    let node = Served::with_descriptors(
        LIMIT,
        &["--storage-checkpoint-interval", "50ms", "--http-connections-max=20000"],
    );
    let mut first = node.connect();
    let checkpoints = |stream: &mut TcpStream| {
        let text = ask(stream, "GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n", "process_start_time_seconds ");
        let text = without_node(&text);
        let count = "hearth_store_checkpoint_duration_seconds_count ";
        let line = text.lines().find_map(|line| line.strip_prefix(count)).unwrap();
        line.trim().parse::<u64>().unwrap()
    };
    let before = checkpoints(&mut first);
    let address = first.peer_addr().unwrap();
    // Those that find no place wait in the kernel, which takes no descriptor of the node's.
    let crowd: Vec<TcpStream> = (0..CROWD).map(|_| TcpStream::connect(address).unwrap()).collect();
    let deadline = Instant::now() + BOUND;
    while checkpoints(&mut first) < before + 5 {
        assert!(Instant::now() < deadline, "no checkpoints:\n{}", node.log());
        let put = "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nv";
        ask(&mut first, put, "\"created\":");
    }
    node.await_log("http.connections_max");
    node.await_log("others wait");
    drop(crowd);
}

/// Starts a node under a descriptor limit, stops it, and returns the warnings and errors that it logged.
fn warnings(limit: u32, flags: &[&str]) -> Vec<String> {
    let mut node = Served::with_descriptors(limit, &[flags, &["--log-slow-request=1h"]].concat());
    assert!(node.terminate().success());
    let log = node.log();
    let warnings = log.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
    // On a busy machine the disk may really stall.
    warnings.filter(|line| !line.contains("::stall:")).map(str::to_owned).collect()
}

#[test]
fn a_first_start_with_default_limits_logs_no_warning() {
    assert_eq!(warnings(1024, &[]), [""; 0]);
    assert_eq!(warnings(512, &["--http-admin-listen=127.0.0.1:0"]), [""; 0]);
}

#[test]
fn only_a_configured_value_that_does_not_fit_logs_a_warning() {
    for (flags, key) in [
        (["--http-connections-max=20000", "--compute-local-program-running-max=8"], "http.connections_max"),
        (
            ["--http-connections-max=100", "--compute-local-program-running-max=256"],
            "local_program.running_max",
        ),
    ] {
        let warnings = warnings(1024, &flags);
        assert!(matches!(&warnings[..], [only] if only.contains(key)), "{warnings:?}");
    }
}

#[test]
fn print_config_shows_the_derived_defaults() {
    let script = "ulimit -n 960 && exec \"$0\" --print-config";
    let output =
        Command::new("/bin/sh").args(["-c", script, env!("CARGO_BIN_EXE_hearthd")]).env_clear().output();
    let printed = String::from_utf8(output.unwrap().stdout).unwrap();
    let programs = if cfg!(target_os = "linux") { 192 } else { 128 };
    assert!(printed.contains("\nconnections_max = 384\n"), "{printed}");
    assert!(printed.contains(&format!("\nlocal_program_running_max = {programs}\n")), "{printed}");
}
