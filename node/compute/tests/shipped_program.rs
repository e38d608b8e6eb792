//! Black-box tests of the shipped `very_important_value` binary.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::assert_matches;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

/// Returns the command with an empty environment, which is how the node starts it.
fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_very_important_value"));
    command.env_clear();
    command
}

/// Runs the command and returns its exit status and duration.
fn run(command: &mut Command) -> (ExitStatus, Duration) {
    let started = Instant::now();
    (command.status().unwrap(), started.elapsed())
}

/// Time limit for a run that does not sleep. Shorter than the program's first sleep.
const FAST_RUN_DURATION_MAX: Duration = Duration::from_millis(900);

/// Maximum number of attempts to observe a fast run. A busy machine delays some runs, but a program
/// that sleeps is slow every time.
const ATTEMPTS_MAX: usize = 20;

#[track_caller]
fn assert_valid(status: ExitStatus) {
    assert_matches!(status.code(), Some(0..100), "{status}");
}

fn assert_exits_promptly(command: &mut Command) {
    let is_prompt = (0..ATTEMPTS_MAX).any(|_| {
        let (status, elapsed) = run(command);
        assert_valid(status);
        elapsed < FAST_RUN_DURATION_MAX
    });
    assert!(is_prompt, "{command:?} did not exit promptly");
}

#[test]
fn lock_path_comes_from_argument_or_environment() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let missing = Path::new("/nowhere/lock");
    assert_exits_promptly(program().arg(lock.path()));
    assert_exits_promptly(program().env("VERY_IMPORTANT_LOCK", lock.path()));
    assert_exits_promptly(
        program().arg(lock.path()).env("VERY_IMPORTANT_LOCK", missing).arg("unused"),
    );
}

#[test]
fn waits_three_seconds_for_missing_lock_file() {
    let directory = tempfile::tempdir().unwrap();
    let (status, elapsed) = run(program().arg(directory.path().join("lock")));
    assert_valid(status);
    assert!(elapsed >= Duration::from_secs(3), "{elapsed:?}");
}

#[test]
fn stops_waiting_when_lock_file_appears() {
    let exited_early = (0..ATTEMPTS_MAX).any(|_| {
        let directory = tempfile::tempdir().unwrap();
        let lock = directory.path().join("lock");
        let started = Instant::now();
        let mut child = program().env("VERY_IMPORTANT_LOCK", &lock).spawn().unwrap();
        std::fs::write(&lock, "").unwrap();
        assert_valid(child.wait().unwrap());
        started.elapsed() < Duration::from_millis(2900)
    });
    assert!(exited_early, "the program waited three seconds although the lock file existed");
}

#[test]
fn exit_statuses_are_random() {
    let lock = tempfile::NamedTempFile::new().unwrap();
    let mut codes: Vec<_> =
        (0..200).filter_map(|_| run(program().arg(lock.path())).0.code()).collect();
    assert_eq!(codes.len(), 200);
    codes.sort_unstable();
    codes.dedup();
    // 200 samples from 100 values yield about 87 distinct values, with a standard deviation of 3.
    assert!((70..=100).contains(&codes.len()), "{codes:?}");
}
