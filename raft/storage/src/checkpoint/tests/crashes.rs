//! Tests every on-disk state that a crash can leave. Startup must succeed, load either the old or
//! the new state, and remove obsolete files, and the next checkpoint must build on the result.

use super::snapshots::{Leader, missing_bytes, store};
use super::*;

/// Returns the contents of every file under `dir`, by relative path.
fn read_relative(dir: &Path) -> Files {
    let entries = read_files(dir).into_iter();
    entries.map(|(path, bytes)| (path.strip_prefix(dir).unwrap().to_owned(), bytes)).collect()
}

/// Checks startup after every step of an atomic change from the files `before` to those in `dir`:
/// each new file is written (first partially), the manifest is renamed into place, and each old
/// file is removed.
fn check_every_step(before: &Files, dir: &TempDir, old_state: &[String], new_state: &State) {
    let (after, new_state) = (read_relative(dir.path()), dump_state(new_state));
    let (manifest, temp_manifest) = (PathBuf::from("manifest"), PathBuf::from("manifest.new"));
    assert_ne!(before[&manifest], after[&manifest]);
    let new = after
        .iter()
        .filter(|(path, bytes)| **path != manifest && before.get(*path) != Some(*bytes));

    let mut on_disk = before.clone();
    check_startup(&on_disk, old_state, "before any change");
    for (path, bytes) in new.chain([(&temp_manifest, &after[&manifest])]) {
        for len in [bytes.len() / 2, bytes.len()] {
            on_disk.insert(path.clone(), bytes[..len].to_vec());
            check_startup(&on_disk, old_state, &format!("{len} bytes of {path:?}"));
        }
    }
    let committed = on_disk.remove(&temp_manifest).unwrap();
    on_disk.insert(manifest.clone(), committed);
    check_startup(&on_disk, &new_state, "after the commit");
    for path in before.keys().filter(|path| !after.contains_key(*path)) {
        on_disk.remove(path);
        check_startup(&on_disk, &new_state, &format!("after removing {path:?}"));
    }
}

/// Starts from the files `on_disk`, and verifies the value files that the state needs.
fn start_from(on_disk: &Files, step: &str) -> (TempDir, Checkpoints, View) {
    let dir = TempDir::new().unwrap();
    for (path, bytes) in on_disk {
        write(&dir.path().join(path), bytes);
    }
    let (checkpoints, loaded) =
        reopen(dir.path()).unwrap_or_else(|error| panic!("{step}: {error}"));
    for file in loaded.history.log.files() {
        file.verify(|| ()).unwrap_or_else(|error| panic!("{step}: {error}"));
    }
    (dir, checkpoints, loaded)
}

fn check_startup(on_disk: &Files, expected: &[String], step: &str) {
    let (dir, checkpoints, loaded) = start_from(on_disk, step);
    assert_eq!(dump_state(&loaded), expected, "{step}");
    let mut next = State::from_checkpointed(&loaded);
    apply(&mut next, 9000, put("next", &[9; 2000]));
    checkpoints.save(&mut next);
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_eq!(dump_state(&loaded), dump_state(&next), "{step}");
    assert_only_live_files(&checkpoints);
}

#[test]
fn checkpoint_is_atomic() {
    for is_full in [false, true] {
        let (dir, checkpoints) = create();
        let mut state = sample_state();
        checkpoints.save(&mut state);
        let (before, old) = (read_relative(dir.path()), dump_state(&state));
        apply_next(&mut state, put("a", b"new"));
        apply_next(&mut state, put("b", &[3; 4000]));
        apply_next(&mut state, Op::delete("large"));
        apply_next(&mut state, age("Lukas", 9));
        let mut frozen = state.freeze();
        frozen.dirty.abandoned = is_full;
        checkpoints.write_blocking(frozen).unwrap();
        // Waits for the background cleanup.
        drop(checkpoints);
        assert!(dir.path().join("values-00000002").exists());
        check_every_step(&before, &dir, &old, &state);
    }
}

#[test]
#[ignore = "slow: crashes at every step"]
fn compaction_preserves_state_at_every_step() {
    let (dir, checkpoints) = create();
    let mut state = large_state();
    checkpoints.save_as_bases(&mut state);
    apply_next(&mut state, put("000", b"changed"));
    checkpoints.save_after(&mut state, age("long", 7));
    // Check the first base, a middle one followed by the remainder of the old base, and the last,
    // which releases the journals.
    for number in 0.. {
        let before = read_relative(dir.path());
        if !checkpoints.compact_base(&mut checkpoints.compaction_source(&state)).unwrap() {
            assert!(number > 3, "{number} bases");
            return;
        }
        if number < 2 || checkpoints.journal_count() == 0 {
            check_every_step(&before, &dir, &dump_state(&state), &state);
        }
    }
}

#[test]
fn collection_preserves_state_at_every_step() {
    let (dir, checkpoints) = create();
    let mut state = checkpoint_garbage(&checkpoints);
    // The first rewrite deletes a file, and the second copies.
    for _ in 0..2 {
        let rewrite = plan_collection(&state).pop().unwrap();
        let (before, old) = (read_relative(dir.path()), dump_state(&state));
        rewrite_files(&checkpoints, &mut state, rewrite);
        assert_only_live_files(&checkpoints);
        check_every_step(&before, &dir, &old, &state);
    }
}

/// Returns checkpoints with a base, a journal and value files, and the dump of their state.
fn create_follower() -> (TempDir, Checkpoints, Vec<String>) {
    let (dir, checkpoints) = create();
    let mut old = state_after([put("old", &[1; 3000]), put("a", b"of the old")]);
    checkpoints.save_as_bases(&mut old);
    checkpoints.save_after(&mut old, put("a", b"changed"));
    (dir, checkpoints, dump_state(&old))
}

#[test]
fn snapshot_install_is_atomic() {
    let leader = Leader::new(sample_state());
    let (dir, checkpoints, old) = create_follower();
    let before = read_relative(dir.path());
    checkpoints.install(leader.transfer(&checkpoints)).unwrap();
    // Waits for the background cleanup.
    drop(checkpoints);
    assert!(
        before.keys().all(|path| path.ends_with("manifest") || !dir.path().join(path).exists())
    );
    check_every_step(&before, &dir, &old, &leader.state);
}

/// Until the snapshot is installed, a crash leaves the old state, and another transfer succeeds.
#[test]
fn snapshot_transfer_can_be_repeated_after_any_step() {
    let leader = Leader::new(sample_state());
    let (dir, checkpoints, old) = create_follower();
    let check = |step: &str| {
        let (_dir, checkpoints, loaded) = start_from(&read_relative(dir.path()), step);
        assert_eq!(dump_state(&loaded), old, "{step}");
        let snapshot = leader.transfer(&checkpoints);
        let received = dump_state(snapshot.view());
        assert_eq!(received, dump_state(&leader.state), "{step}");
        checkpoints.install(snapshot).unwrap();
    };
    let (files, mut incoming) = leader.begin(&checkpoints);
    check("before the first byte");
    let bytes = missing_bytes(&files, &incoming);
    let (first, rest) = bytes.split_at(100);
    store(&mut incoming, first).unwrap();
    check("within the first file");
    for sync in incoming.write(rest).unwrap() {
        check("before a file is synced");
        sync.run().unwrap();
    }
    check("after the last byte");
    let _snapshot = checkpoints.load_received(checkpoints.stage(incoming).unwrap()).unwrap();
    check("after loading");
}
