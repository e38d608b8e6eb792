//! Tests of sled's behaviour on write-once directories.

use std::process::{Command, Stdio};
use std::time::Duration;

use super::*;

/// Environment variable that makes the test process reopen a state in a loop until it is killed.
const READER_DIR: &str = "HEARTH_TEST_READER_DIR";

fn write_sample_bases(dir: &Path) -> State {
    let (checkpoints, _) = open(dir).unwrap();
    let long = "p".repeat(1000);
    let keys = (0..300).map(|n| put(&format!("{long}{n:06}"), &[7; 64]));
    let sizes = [0, 1, 3583, 3584, 3585, 100_000, 1 << 20]
        .iter()
        .cycle()
        .take(21)
        .enumerate();
    let values = sizes.map(|(n, size)| put(&format!("{n:03}"), &vec![1; *size]));
    let mut state = state_after(keys.chain(values));
    checkpoints.write_blocking(state.freeze()).unwrap();
    checkpoints.compact_all(&state);
    assert_eq!(checkpoints.base_and_journal_counts().1, 0);
    state
}

/// sled stores oversized pages in separate files that it never syncs. Neither maximum-length keys
/// with a long common prefix nor the largest values may end up there. Each row must also be written
/// only once.
#[test]
fn avoids_blob_files_and_write_amplification() {
    let dir = TempDir::new().unwrap();
    let state = write_sample_bases(dir.path());
    let files = read_files(dir.path());
    assert!(
        files
            .keys()
            .all(|path| !path.to_str().unwrap().contains("blobs")),
        "{:?}",
        files.keys()
    );
    let bytes: usize = files.values().map(Vec::len).sum();
    let amplification = bytes as f64 / state.data_bytes as f64;
    println!(
        "{} bytes of data take {bytes} bytes on disk ({amplification:.2}x)",
        state.data_bytes
    );
    assert!(amplification < 1.5, "{amplification}");
}

/// Opening and reading a base changes no byte, even if the process is killed midway.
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
    let state = write_sample_bases(dir.path());
    let before = read_files(dir.path());
    for _ in 0..3 {
        assert_eq!(
            dump_state(&reopen(dir.path()).unwrap().1),
            dump_state(&state)
        );
        assert!(read_files(dir.path()) == before);
    }
    let mut rng = StdRng::seed_from_u64(seed());
    for _ in 0..15 {
        let mut reader = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "storage::checkpoint::tests::base::reading_changes_no_byte",
                "--nocapture",
            ])
            .env(READER_DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // Wait until the reader reports that it has started.
        let mut output = String::new();
        let mut lines = io::BufReader::new(reader.stdout.take().unwrap());
        while !output.contains("reader started") {
            assert!(
                io::BufRead::read_line(&mut lines, &mut output).unwrap() > 0,
                "{output}"
            );
        }
        std::thread::sleep(Duration::from_micros(rng.random_range(0..60_000)));
        reader.kill().unwrap();
        reader.wait().unwrap();
        // sled may have left additional, unfinished files.
        let after = read_files(dir.path());
        for (path, content) in &before {
            assert!(
                after.get(path) == Some(content),
                "{} was modified",
                path.display()
            );
        }
    }
    assert_eq!(
        dump_state(&reopen(dir.path()).unwrap().1),
        dump_state(&state)
    );
    assert!(read_files(dir.path()) == before);
}

/// sled would treat the unfinished file as finished, and report it as corrupt.
#[test]
fn removes_unfinished_sled_file_on_startup() {
    let dir = TempDir::new().unwrap();
    let state = write_sample_bases(dir.path());
    let before = read_files(dir.path());
    let base = file_names(dir.path())
        .into_iter()
        .find(|name| name.starts_with("base-"))
        .unwrap();
    fs::write(
        dir.path()
            .join(base)
            .join("snap.FFFFFFFFFFFFFFF0.generating"),
        b"half",
    )
    .unwrap();
    assert_eq!(
        dump_state(&reopen(dir.path()).unwrap().1),
        dump_state(&state)
    );
    assert!(read_files(dir.path()) == before);
}
