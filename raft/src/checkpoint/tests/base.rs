//! What sled does to a directory that was written once.

use std::process::{Command, Stdio};
use std::time::Duration;

use super::*;

/// Set for a process that opens and reads a state until it is killed.
const READER_DIR: &str = "HEARTH_TEST_READER_DIR";

fn filled(dir: &Path) -> State {
    let (checkpoints, _) = open(dir).unwrap();
    let long = "p".repeat(1000);
    let keys = (0..300).map(|n| put(&format!("{long}{n:06}"), &[7; 64]));
    let sizes = [0, 1, 3583, 3584, 3585, 100_000, 1 << 20].iter().cycle().take(21).enumerate();
    let values = sizes.map(|(n, size)| put(&format!("{n:03}"), &vec![1; *size]));
    let mut state = state_after(keys.chain(values));
    checkpoints.write_now(state.freeze()).unwrap();
    checkpoints.rewrite_all(&state);
    assert_eq!(checkpoints.counts().1, 0);
    state
}

/// sled puts pages above a bound into files of their own that it never syncs. Neither the longest keys with a long
/// common prefix nor the largest values must get there; and a row is written just once.
#[test]
fn no_length_matters_and_nothing_is_written_twice() {
    let dir = TempDir::new().unwrap();
    let state = filled(dir.path());
    let files = files(dir.path());
    assert!(files.keys().all(|path| !path.to_str().unwrap().contains("blobs")), "{:?}", files.keys());
    let bytes: usize = files.values().map(Vec::len).sum();
    let times = bytes as f64 / state.data_bytes as f64;
    println!("{} bytes take {bytes}, {times:.2} times", state.data_bytes);
    assert!(times < 1.5, "{times}");
}

/// Opening and reading leave every byte as it is, also when they are killed in the middle.
#[test]
fn reading_changes_no_byte() {
    // The test executes itself as the reader that it kills.
    if let Some(dir) = std::env::var_os(READER_DIR) {
        println!("reader started");
        loop {
            reopen(Path::new(&dir)).unwrap();
        }
    }
    let dir = TempDir::new().unwrap();
    let state = filled(dir.path());
    let before = files(dir.path());
    for _ in 0..3 {
        assert_eq!(content(&reopen(dir.path()).unwrap().1), content(&state));
        assert!(files(dir.path()) == before);
    }
    let mut random = StdRng::seed_from_u64(seed());
    for _ in 0..15 {
        let mut reader = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "checkpoint::tests::base::reading_changes_no_byte", "--nocapture"])
            .env(READER_DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // It says when it begins.
        let mut said = String::new();
        let mut lines = io::BufReader::new(reader.stdout.take().unwrap());
        while !said.contains("reader started") {
            assert!(io::BufRead::read_line(&mut lines, &mut said).unwrap() > 0, "{said}");
        }
        std::thread::sleep(Duration::from_micros(random.random_range(0..60_000)));
        reader.kill().unwrap();
        reader.wait().unwrap();
        // Beside them there may be files of sled's that it had not finished.
        let after = files(dir.path());
        for (path, content) in &before {
            assert!(after.get(path) == Some(content), "{} is changed", path.display());
        }
    }
    assert_eq!(content(&reopen(dir.path()).unwrap().1), content(&state));
    assert!(files(dir.path()) == before);
}

/// sled would take it for a finished one, and find it damaged.
#[test]
fn an_unfinished_file_of_a_start_that_was_killed_does_no_harm() {
    let dir = TempDir::new().unwrap();
    let state = filled(dir.path());
    let before = files(dir.path());
    let base = names(dir.path()).into_iter().find(|name| name.starts_with("base-")).unwrap();
    fs::write(dir.path().join(base).join("snap.FFFFFFFFFFFFFFF0.generating"), b"half").unwrap();
    assert_eq!(content(&reopen(dir.path()).unwrap().1), content(&state));
    assert!(files(dir.path()) == before);
}
