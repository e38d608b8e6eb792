//! Tests of process-wide logging. The test binary re-executes itself and inspects the output.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use hearthdb_monitoring::logs::recent::RecentLogLimits;
use hearthdb_monitoring::logs::{LogConfig, LogFormat, init};
use serde_json::Value;

/// Environment variable with the log directory. If it is set, the test runs [`run_child`].
const LOG_DIR_ENV: &str = "HEARTH_TEST_LOG_DIR";
/// Environment variable that makes the child panic on a thread before it exits.
const PANIC_ENV: &str = "HEARTH_TEST_PANIC";
/// Number of lines that the child logs.
const LINES: usize = 500;

/// The body of the child process: logs to standard output and to `dir`, then exits.
fn run_child(dir: &std::path::Path) -> ! {
    let config = LogConfig {
        file_prefix: "test".to_owned(),
        level: "info".to_owned(),
        format: LogFormat::Json,
        dir: Some(dir.into()),
        files_max: 3,
        lines_max: 10_000,
        recent_limits: RecentLogLimits { lines_max: 100, bytes_max: 1 << 20 },
        node: "n7".to_owned(),
        colour: false,
    };
    let guard = init(&config, None).unwrap();
    let span = tracing::info_span!("request", request_id = "r-1");
    for number in 0..LINES {
        span.in_scope(|| tracing::info!(number, "line"));
    }
    log::warn!(target: "sled::tree", "from the log crate");
    if std::env::var_os(PANIC_ENV).is_some() {
        std::thread::Builder::new()
            .name("worker".to_owned())
            .spawn(|| panic!("out of luck"))
            .unwrap()
            .join()
            .unwrap_err();
    }
    drop(guard);
    // Exit before the test harness prints its summary, which would fail on a closed standard
    // output.
    std::process::exit(0);
}

/// Returns a command that re-executes the calling test, named `test`, and the directory for its log
/// files. In the re-executed process this call runs [`run_child`] instead.
fn reexecute(test: &str) -> (Command, tempfile::TempDir) {
    if let Some(dir) = std::env::var_os(LOG_DIR_ENV) {
        run_child(dir.as_ref());
    }
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    // Without `--quiet`, a single-threaded harness prints the test's name in front of the first log
    // line.
    command
        .args(["--exact", test, "--nocapture", "--quiet"])
        .env(LOG_DIR_ENV, dir.path())
        .stdout(Stdio::piped());
    (command, dir)
}

fn assert_expected_lines(lines: &[Value]) {
    assert_eq!(lines.len(), LINES + 1);
    for (number, line) in lines[..LINES].iter().enumerate() {
        assert_eq!(line["message"], "line");
        assert_eq!(line["number"], number);
        assert_eq!(line["request_id"], "r-1");
        assert_eq!(line["node"], "n7");
        assert_eq!(line["target"], "process");
    }
    assert_eq!(lines[LINES]["message"], "from the log crate");
    assert_eq!(lines[LINES]["target"], "sled::tree");
    assert_eq!(lines[LINES]["level"], "WARN");
}

fn file_lines(dir: &std::path::Path) -> Vec<Value> {
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    // There are two files if the test ran across midnight.
    files.sort();
    let text: String = files.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn every_line_reaches_standard_output_and_the_file() {
    let (mut command, dir) = reexecute("every_line_reaches_standard_output_and_the_file");
    let output = command.output().unwrap();
    assert!(output.status.success());
    let text = String::from_utf8(output.stdout).unwrap();
    // Skip the output of the child's test harness.
    let log_lines = text.lines().filter(|line| line.starts_with('{'));
    assert_expected_lines(
        &log_lines.map(|line| serde_json::from_str(line).unwrap()).collect::<Vec<_>>(),
    );
    assert_expected_lines(&file_lines(dir.path()));
}

#[test]
fn file_logging_continues_after_stdout_closes() {
    let (mut command, dir) = reexecute("file_logging_continues_after_stdout_closes");
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    // The harness prints its header before running the test. All later output hits a closed pipe.
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    stdout.read_line(&mut line).unwrap();
    drop(stdout);
    let output = child.wait_with_output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{errors}");
    assert!(!errors.contains("panicked"), "{errors}");
    assert_expected_lines(&file_lines(dir.path()));
}

#[test]
fn panic_is_logged() {
    let (mut command, dir) = reexecute("panic_is_logged");
    let output = command.env(PANIC_ENV, "1").output().unwrap();
    assert!(output.status.success());
    assert!(String::from_utf8(output.stderr).unwrap().contains("out of luck"));
    let mut lines = file_lines(dir.path());
    let panic = lines.pop().unwrap();
    assert_expected_lines(&lines);
    assert_eq!(panic["level"], "ERROR");
    assert_eq!(panic["message"], "panicked: out of luck");
    assert_eq!(panic["thread"], "worker");
    assert!(panic["location"].as_str().unwrap().contains("process.rs:"), "{panic}");
}
