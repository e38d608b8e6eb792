//! Tests of the layout of bases, and of sled's behaviour on write-once directories.

#[path = "../../../examples/lookup.rs"]
#[allow(dead_code, reason = "the tests do not call the example's `main`")]
mod example;

use std::io::BufRead;
use std::process::{Command, Stdio};
use std::time::Duration;

use hearthdb_model::limits::KEY_BYTES_MAX;
use hearthdb_state::command::reply::{Reply, TxnReply, TxnResult};
use hearthdb_state::snapshot::items::{ItemSink, ItemV2};
use hearthdb_state::state::idempotency_table::CachedResponse;
use hearthdb_state::state::record::{Metadata, RecordV1, ValueV1};

use super::*;
use crate::checkpoint::base::{self, BaseWriter};

/// Environment variable that makes the test process reopen a state in a loop until it is killed.
const READER_DIR: &str = "HEARTH_TEST_READER_DIR";

fn write_sample_bases() -> (TempDir, State) {
    let (dir, checkpoints) = create();
    let long = "p".repeat(1000);
    let keys = (0..300).map(|n| put(&format!("{long}{n:06}"), &[7; 64]));
    let sizes = [0, 1, 511, 512, 513, 9000, 100_000].iter().cycle().take(21).enumerate();
    let values = sizes.map(|(n, size)| put(&format!("{n:03}"), &vec![1; *size]));
    let mut state = state_after(keys.chain(values).chain([age("n", 1)]));
    checkpoints.save_as_bases(&mut state);
    assert_eq!(checkpoints.journal_count(), 0);
    (dir, state)
}

/// Writes a base with the items that `put_items` produces, and checks that it reads them back
/// without changing. Returns its size on disk relative to the size of its rows.
///
/// `finish` fails if sled has stored an oversized page in a separate file, which it never syncs.
fn write_base(path: &Path, put_items: impl Fn(&mut dyn FnMut(ItemV2<'_>))) -> f64 {
    let throttle_control = ThrottleControl::default();
    throttle_control.disable();
    let mut writer = BaseWriter::create(path.to_owned(), &throttle_control).unwrap();
    let encode = |item: &ItemV2<'_>| hearthdb_io::codec::encode_v2("item", item).unwrap();
    let mut written = Vec::new();
    put_items(&mut |item| {
        writer.put(&item).unwrap();
        written.push(encode(&item));
    });
    let row_bytes = writer.bytes_written();
    let (directory, files) = writer.finish().unwrap();
    directory.persist();
    // Each read verifies the hashes, and so detects any change by the previous one.
    for _ in 0..2 {
        let mut found = Vec::new();
        base::read(path, &files, |item| {
            found.push(encode(&item));
            Ok(())
        })
        .unwrap();
        assert!(found == written);
    }
    files.iter().map(|file| file.bytes).sum::<u64>() as f64 / row_bytes as f64
}

/// Each row must be written only once, and no length of keys may produce an oversized page.
#[test]
#[ignore = "slow: writes large bases"]
fn avoids_blob_files_and_write_amplification() {
    // The second case fills an index page with the longest separators. In the third, all keys
    // share one row. In the fourth, only their first bytes differ.
    for (prefix_bytes, suffix_bytes, keys, value_bytes, amplification_max) in [
        (8, 0, 20_000, 256, 1.25),
        (250, 0, 2600, 5800, 2.0),
        (1018, 0, 4000, 512, 1.25),
        (KEY_BYTES_MAX - 6, 0, 2200, 512, 1.25),
        (0, 1018, 4000, 512, 1.25),
        (0, KEY_BYTES_MAX - 6, 400, 512, 1.25),
    ] {
        let dir = TempDir::new().unwrap();
        let (prefix, suffix) = ("p".repeat(prefix_bytes), "s".repeat(suffix_bytes));
        let key = |number: u64| format!("{prefix}{number:06}{suffix}").into_bytes();
        let (path, value) = (dir.path().join("base"), vec![7; value_bytes]);
        let amplification = write_base(&path, |put| {
            // Odd numbers are absent.
            for number in (1..=keys).map(|number| 2 * number) {
                let metadata = Metadata::new("".into(), number, 1, 1, None);
                put(ItemV2::Key {
                    key: &key(number),
                    record: RecordV1::new(&metadata, ValueV1::Inline(&value)),
                });
            }
        });
        assert!(amplification < amplification_max, "{amplification}");

        let copy = TempDir::new().unwrap();
        let db = example::open_copy(&path, copy.path()).unwrap();
        for number in (0..8).chain(2 * keys - 4..2 * keys + 2) {
            let found = example::find(&db, "keys", &key(number)).unwrap();
            let is_present = number % 2 == 0 && (2..=2 * keys).contains(&number);
            assert_eq!(
                found.as_deref().and_then(|text| text.lines().next()),
                is_present.then(|| format!("revision: {number}")).as_deref()
            );
        }
    }
}

#[test]
fn splits_long_age_lists_and_large_responses() {
    let dir = TempDir::new().unwrap();
    let response = CachedResponse {
        fingerprint: 1,
        revision: 2,
        expires_at_ms: 3,
        reply: Reply::Txn(Box::new(TxnReply {
            succeeded: true,
            results: vec![TxnResult::Added(i64::MAX); 1700],
        })),
    };
    let ages = vec![7; 64 << 10];
    write_base(&dir.path().join("base"), |put| {
        for number in 0..24 {
            put(ItemV2::Ages {
                name: &format!("{}", number / 6),
                revision: 2,
                created_revision: 1,
                ages: &ages,
            });
        }
        for number in 0..60 {
            put(ItemV2::CachedResponse {
                key: &format!("{number:02}"),
                response: response.clone().into(),
            });
        }
    });
}

#[test]
fn example_looks_up_keys_in_a_checkpoint() {
    let (dir, state) = write_sample_bases();
    let before = read_files(dir.path());
    let mut found = BTreeMap::new();
    for name in file_names(dir.path()) {
        if base::parse_number(&name).is_some() {
            let copy = TempDir::new().unwrap();
            let db = example::open_copy(&dir.path().join(name), copy.path()).unwrap();
            for key in state.keys.iter().map(|record| record.key()) {
                found.extend(example::find(&db, "keys", key).unwrap().map(|text| (key, text)));
            }
        }
    }
    assert_eq!(found.len(), state.keys.len());
    let revision = state.get("001").unwrap().revision;
    assert_eq!(
        found[&b"001"[..]],
        format!(
            "revision: {revision}\ncreated revision: {revision}\nversion: 1\nexpires: never\n\
             content type: text/plain\nvalue: \"\\x01\""
        )
    );
    let stored = state.get("005").unwrap().stored_value().unwrap();
    let reference = format!("value: 9000 bytes at address {} ", stored.address);
    assert!(found[&b"005"[..]].contains(&reference), "{found:?}");
    assert!(read_files(dir.path()) == before);
}

/// Sled holds a small index as of its first checkpoint, and then as of the shutdown.
#[tokio::test]
async fn small_index_is_compacted_after_first_checkpoint_and_at_shutdown() {
    let data_dir = TempDir::new().unwrap();
    let dir = data_dir.path().join("state");
    let checkpoints = Arc::new(open(&dir).unwrap().0);
    let lookup = |tree, name: &str| {
        let copies = TempDir::new().unwrap();
        example::lookup(data_dir.path(), copies.path(), tree, name.as_bytes()).unwrap()
    };
    let mut state = state_after([age("Lukas", 31)]);
    checkpoints.write(state.freeze()).await.unwrap();
    assert_eq!(checkpoints.journal_count(), 0);

    apply_next(&mut state, age("Lukas", 32));
    apply_next(&mut state, put("greeting", b"hello"));
    checkpoints.write(state.freeze()).await.unwrap();
    assert_eq!(checkpoints.journal_count(), 1);
    assert_eq!(lookup("ages", "Lukas").unwrap(), "[31]");
    assert_eq!(lookup("keys", "greeting"), None);

    // Nothing was applied since the last checkpoint.
    checkpoints.unthrottle_permanently();
    checkpoints.write(state.freeze()).await.unwrap();
    checkpoints.close();
    assert_eq!(file_names(&dir), ["base-00000002", "manifest", "values-00000001"]);
    assert_eq!(lookup("ages", "Lukas").unwrap(), "[31, 32]");
    assert!(lookup("keys", "greeting").unwrap().ends_with("value: \"hello\""));
    assert_same_state(&reopen(&dir).unwrap().1, &state);
}

#[tokio::test]
async fn shutdown_keeps_journals_if_index_is_large_or_corrupt_or_disk_is_low() {
    let mut corrupt = sample_state();
    corrupt.hash ^= 1;
    for (mut state, is_disk_low) in
        [(large_state(), false), (corrupt, false), (sample_state(), true)]
    {
        let (_dir, checkpoints) = create();
        let checkpoints = Arc::new(checkpoints);
        checkpoints.set_disk_low(is_disk_low);
        checkpoints.unthrottle_permanently();
        checkpoints.write(state.freeze()).await.unwrap();
        checkpoints.close();
        assert_eq!(checkpoints.journal_count(), 1);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn small_compaction_is_skipped_on_a_full_disk_or_for_another_view() {
    let (dir, checkpoints) = create();
    let mut state = sample_state();
    checkpoints.save(&mut state);
    let before = read_files(dir.path());
    fill_disk_at(&dir.path().join("manifest.new"));
    checkpoints.compact_small_index(&state).unwrap();
    apply_next(&mut state, put("postponed", b"v"));
    checkpoints.compact_small_index(&state).unwrap();
    assert!(read_files(dir.path()) == before);
}

#[track_caller]
fn assert_loads_unchanged(dir: &TempDir, state: &State, files: &Files) {
    assert_same_state(&reopen(dir.path()).unwrap().1, state);
    assert!(read_files(dir.path()) == *files);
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
    let (dir, state) = write_sample_bases();
    let before = read_files(dir.path());
    for _ in 0..3 {
        assert_loads_unchanged(&dir, &state, &before);
    }
    let mut rng = StdRng::seed_from_u64(seed());
    for _ in 0..15 {
        let mut reader = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "checkpoint::tests::base::reading_changes_no_byte", "--nocapture"])
            .env(READER_DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // Wait until the reader reports that it has started.
        let mut lines = io::BufReader::new(reader.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("reader started")));
        std::thread::sleep(Duration::from_micros(rng.random_range(0..60_000)));
        reader.kill().unwrap();
        reader.wait().unwrap();
        // sled may have left additional, unfinished files.
        let after = read_files(dir.path());
        for (path, content) in &before {
            assert!(after.get(path) == Some(content), "{} was modified", path.display());
        }
    }
    assert_loads_unchanged(&dir, &state, &before);
}

/// sled would treat the unfinished file as finished, and report it as corrupt.
#[test]
fn removes_unfinished_sled_file_on_startup() {
    let (dir, state) = write_sample_bases();
    let before = read_files(dir.path());
    let base = file_names(dir.path()).into_iter().find(|name| name.starts_with("base-")).unwrap();
    fs::write(dir.path().join(base).join("snap.FFFFFFFFFFFFFFF0.generating"), b"half").unwrap();
    assert_loads_unchanged(&dir, &state, &before);
}
