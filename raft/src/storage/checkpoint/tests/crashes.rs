//! Tests every on-disk state that a crash can leave. Startup must succeed, load either the old or
//! the new state, and remove obsolete files, and the next checkpoint must build on the result.

use super::*;

/// Contents of a directory before and after an operation that must be atomic.
struct Change {
    before: BTreeMap<PathBuf, Vec<u8>>,
    after: BTreeMap<PathBuf, Vec<u8>>,
    old: Vec<String>,
    new: Vec<String>,
}

/// Runs `change` and records its effect on `dir`.
fn observe(dir: &Path, old: &State, change: impl FnOnce() -> State) -> Change {
    let relative = || -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = files(dir).into_iter();
        entries
            .map(|(path, bytes)| (path.strip_prefix(dir).unwrap().to_owned(), bytes))
            .collect()
    };
    let (before, old) = (relative(), content(old));
    let new = content(&change());
    Change {
        before,
        after: relative(),
        old,
        new,
    }
}

impl Change {
    /// Checks startup after every step: each new file is written (first partially), `commit_file`
    /// is renamed into place, and each old file is removed.
    fn check_every_step(&self, commit_file: &str) {
        let is_new = |(path, bytes): &(&PathBuf, &Vec<u8>)| self.before.get(*path) != Some(*bytes);
        let (committed, new): (Vec<_>, Vec<_>) = self
            .after
            .iter()
            .filter(is_new)
            .partition(|(path, _)| path.starts_with(commit_file));
        assert_eq!(committed.len(), 1, "{committed:?}");
        let mut on_disk = self.before.clone();
        self.check_startup(&on_disk, &self.old, "before any change");
        for (path, bytes) in new.into_iter().chain([(
            &PathBuf::from(commit_file).with_extension("new"),
            committed[0].1,
        )]) {
            on_disk.insert(path.clone(), bytes[..bytes.len() / 2].to_vec());
            self.check_startup(&on_disk, &self.old, &format!("half of {}", path.display()));
            on_disk.insert(path.clone(), bytes.clone());
            self.check_startup(&on_disk, &self.old, &format!("all of {}", path.display()));
        }
        on_disk.remove(&PathBuf::from(commit_file).with_extension("new"));
        on_disk.insert(committed[0].0.clone(), committed[0].1.clone());
        self.check_startup(&on_disk, &self.new, "after the commit");
        for path in self
            .before
            .keys()
            .filter(|path| !self.after.contains_key(*path))
        {
            on_disk.remove(path);
            self.check_startup(
                &on_disk,
                &self.new,
                &format!("after removing {}", path.display()),
            );
        }
    }

    fn check_startup(&self, on_disk: &BTreeMap<PathBuf, Vec<u8>>, expected: &[String], step: &str) {
        let dir = TempDir::new().unwrap();
        on_disk
            .iter()
            .for_each(|(path, bytes)| write(&dir.path().join(path), bytes));
        let (checkpoints, loaded) =
            reopen(dir.path()).unwrap_or_else(|error| panic!("{step}: {error}"));
        assert_eq!(content(&loaded), expected, "{step}");
        let mut next = State::from_checkpointed(&loaded);
        apply(&mut next, 9000, put("next", b"9000"));
        checkpoints.write_blocking(next.freeze()).unwrap();
        let (checkpoints, loaded) = restart(checkpoints, &dir);
        assert_eq!(content(&loaded), content(&next), "{step}");
        // Only live files remain.
        let (bases, journals) = checkpoints.base_and_journal_counts();
        assert!(
            names(dir.path()).len() <= 1 + bases + journals,
            "{step}: {:?}",
            names(dir.path())
        );
    }
}

#[test]
fn checkpoint_is_atomic() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = sample_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    let old = state.clone();
    let change = observe(dir.path(), &old, || {
        for (index, op) in (8..).zip([
            put("a", b"new"),
            Op::Delete {
                key: "large".into(),
            },
            age("Lukas", 9),
        ]) {
            apply(&mut state, index, op);
        }
        checkpoints.write_blocking(state.freeze()).unwrap();
        state
    });
    change.check_every_step("journal-00000002");
}

#[test]
fn compaction_preserves_state_at_every_step() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut state = large_state();
    checkpoints.write_blocking(state.freeze()).unwrap();
    checkpoints.compact_all(&state);
    apply(&mut state, 2000, put("000", b"changed"));
    apply(&mut state, 2001, age("long", 7));
    checkpoints.write_blocking(state.freeze()).unwrap();
    // Check the first base, a middle one followed by the remainder of the old base, and the last,
    // which releases the journals.
    for number in 0.. {
        let mut is_written = true;
        let change = observe(dir.path(), &state, || {
            is_written = checkpoints
                .compact_base(&mut CompactionSource::new(Arc::new(state.clone()), 2))
                .unwrap();
            state.clone()
        });
        if !is_written {
            assert!(number > 3, "{number} bases");
            return;
        }
        if number < 2 || checkpoints.base_and_journal_counts().1 == 0 {
            change.check_every_step("manifest");
        }
    }
}

#[test]
fn snapshot_install_is_atomic() {
    let dir = TempDir::new().unwrap();
    let (checkpoints, _) = open(dir.path()).unwrap();
    let mut old = state_after([put("old", b"1"), put("a", b"of the old")]);
    checkpoints.write_blocking(old.freeze()).unwrap();
    checkpoints.compact_all(&old);
    apply(&mut old, 3, put("a", b"changed"));
    checkpoints.write_blocking(old.freeze()).unwrap();
    let new = sample_state();
    let change = observe(dir.path(), &old, || {
        checkpoints
            .install(checkpoints.receive(&stream(&new)[..]).unwrap())
            .unwrap();
        // Waits for the background cleanup.
        drop(checkpoints);
        new
    });
    change.check_every_step("manifest");
}
