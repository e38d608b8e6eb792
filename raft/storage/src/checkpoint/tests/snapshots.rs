//! Tests of snapshot transfers between two checkpoint directories.

use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::level::LEVEL_LATEST;
use hearthdb_state::mvcc::range::{RangeRequest, read_page};

use super::*;
use crate::checkpoint::incoming::{FileMismatch, IncomingSnapshot, ReceivedSnapshot};
use crate::checkpoint::outgoing::OutgoingFiles;
use crate::testing::fixtures::set_level;

/// A node whose checkpoint has several bases, journals and value files.
pub(super) struct Leader {
    pub(super) state: State,
    pub(super) checkpoints: Checkpoints,
    dir: TempDir,
}

impl Leader {
    pub(super) fn new(mut state: State) -> Self {
        let (dir, checkpoints) = create();
        checkpoints.save_as_bases(&mut state);
        let mut leader = Self { state, checkpoints, dir };
        leader.checkpoint(put("a", &[1; 2000]));
        leader.checkpoint(put("a", &[2; 2000]));
        leader
    }

    fn checkpoint(&mut self, op: Op) {
        self.checkpoints.save_after(&mut self.state, op);
    }

    pub(super) fn begin(&self, follower: &Checkpoints) -> (OutgoingFiles, IncomingSnapshot) {
        let pinned = self.checkpoints.pin();
        let incoming = follower.begin_receiving(&pinned.manifest().unwrap());
        (pinned.into_files(), incoming.unwrap())
    }

    /// Transfers and loads the last checkpoint, but does not install it.
    pub(super) fn transfer(&self, follower: &Checkpoints) -> ReceivedSnapshot {
        let (files, mut incoming) = self.begin(follower);
        let bytes = missing_bytes(&files, &incoming);
        store(&mut incoming, &bytes).unwrap();
        follower.load_received(follower.stage(incoming).unwrap()).unwrap()
    }

    fn install_in(&self, follower: &Checkpoints) {
        follower.install(self.transfer(follower)).unwrap();
    }
}

/// Returns the bytes that the sender must send.
pub(super) fn missing_bytes(files: &OutgoingFiles, incoming: &IncomingSnapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (index, (size, offset)) in files.sizes().zip(incoming.offsets()).enumerate() {
        let start = bytes.len();
        bytes.resize(start + usize::try_from(size - offset).unwrap(), 0);
        files.read(index, *offset, &mut bytes[start..]).unwrap();
    }
    bytes
}

pub(super) fn store(incoming: &mut IncomingSnapshot, bytes: &[u8]) -> io::Result<()> {
    for chunk in bytes.chunks(50_000) {
        for sync in incoming.write(chunk)? {
            sync.run()?;
        }
    }
    Ok(())
}

fn mismatched_file(error: &io::Error) -> usize {
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    let mismatch = error.get_ref().unwrap().downcast_ref::<FileMismatch>();
    mismatch.unwrap().index
}

#[test]
fn received_snapshot_takes_effect_only_when_installed() {
    let leader = Leader::new(large_state());
    let (dir, checkpoints) = create();
    let mut old = state_after([put("old", &[1; 3000])]);
    checkpoints.save(&mut old);
    let before = file_names(dir.path());

    // A complete snapshot that is never installed leaves no files behind.
    drop(leader.transfer(&checkpoints));
    assert_eq!(file_names(dir.path()), before);
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_same_state(&loaded, &old);

    // Checkpoints continue while a snapshot is received, and stay valid until it is installed.
    let snapshot = leader.transfer(&checkpoints);
    let mut next = State::from_checkpointed(snapshot.view());
    let mut later = State::from_checkpointed(&loaded);
    apply_next(&mut later, put("later", &[2; 3000]));
    checkpoints.save(&mut later);
    drop((loaded, later));
    checkpoints.install(snapshot).unwrap();
    let installed = checkpoints.last_position();
    assert_eq!(installed.meta(), leader.state.snapshot_meta());
    assert_same_state(&next, &leader.state);
    apply_next(&mut next, put("next", &[3; 3000]));
    checkpoints.save(&mut next);
    checkpoints.close();
    assert_only_live_files(&checkpoints);
    assert_restart_loads(checkpoints, &dir, &next);
}

#[test]
fn installed_snapshot_includes_history() {
    let mut leader = Leader::new(sample_state());
    let revision = leader.state.revision() - 1;
    leader.checkpoint(Op::delete("a"));
    leader.checkpoint(Op::compact(revision));
    let (dir, checkpoints) = create();
    leader.install_in(&checkpoints);
    let (_checkpoints, loaded) = restart(checkpoints, &dir);
    assert_eq!(loaded.compacted_revision(), revision);
    assert!(loaded.get("a").is_none());
    assert_eq!(value_at(&loaded, "a", revision), [1; 2000]);
    assert_eq!(value_at(&loaded, "a", revision + 1), [2; 2000]);
}

pub(super) fn value_at(state: &State, key: &str, revision: u64) -> Vec<u8> {
    let request =
        RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::single(key)) };
    let page = read_page(state, &request).unwrap();
    page.records[0].1.read_blocking().unwrap().to_vec()
}

#[test]
fn interrupted_transfer_resumes_after_restart() {
    let leader = Leader::new(large_state());
    let (dir, checkpoints) = create();
    let (files, mut incoming) = leader.begin(&checkpoints);
    let all = missing_bytes(&files, &incoming);
    let (first, rest) = all.split_at(all.len() / 2 + 1);
    store(&mut incoming, first).unwrap();
    let error = checkpoints.stage(incoming).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);

    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_eq!(loaded.last_applied, None);
    let (files, mut incoming) = leader.begin(&checkpoints);
    assert!(missing_bytes(&files, &incoming) == rest);
    store(&mut incoming, rest).unwrap();
    let snapshot = checkpoints.load_received(checkpoints.stage(incoming).unwrap()).unwrap();
    assert_same_state(snapshot.view(), &leader.state);
}

#[test]
fn newer_checkpoint_reuses_received_files() {
    let mut leader = Leader::new(large_state());
    let (dir, checkpoints) = create();
    let (files, mut incoming) = leader.begin(&checkpoints);
    let all = missing_bytes(&files, &incoming);
    store(&mut incoming, &all).unwrap();
    drop(incoming);

    leader.checkpoint(put("a", b"3"));
    let (files, incoming) = leader.begin(&checkpoints);
    let missing = missing_bytes(&files, &incoming).len();
    assert!((1..2000).contains(&missing), "{missing} bytes");
    drop(incoming);

    // The files of another leader's checkpoint replace them.
    let other = Leader::new(sample_state());
    let (files, incoming) = other.begin(&checkpoints);
    let kept = read_files(&dir.path().join("incoming"));
    let kept: u64 = kept.values().map(|content| content.len() as u64).sum();
    let index_bytes = 8;
    assert_eq!(kept, incoming.offsets().iter().sum::<u64>() + index_bytes);
    assert!(kept < files.sizes().sum::<u64>());
}

#[test]
fn second_snapshot_reuses_installed_value_files() {
    let mut leader = Leader::new(sample_state());
    leader.checkpoint(put("large", &[3; 200_000]));
    let (dir, checkpoints) = create();
    leader.install_in(&checkpoints);

    leader.checkpoint(put("a", b"3"));
    let (files, incoming) = leader.begin(&checkpoints);
    let missing = missing_bytes(&files, &incoming).len() as u64;
    assert!(missing + 200_000 < files.sizes().sum(), "{missing} bytes");
    drop(incoming);
    leader.install_in(&checkpoints);
    assert_restart_loads(checkpoints, &dir, &leader.state);
}

#[test]
fn corrupt_file_is_rejected_and_received_again() {
    let leader = Leader::new(sample_state());
    let (_dir, checkpoints) = create();
    let sizes: Vec<u64> = leader.checkpoints.pin().into_files().sizes().collect();
    for index in (0..sizes.len()).filter(|index| sizes[*index] > 0) {
        let (files, mut incoming) = leader.begin(&checkpoints);
        assert_eq!(incoming.offsets()[index], 0, "file {index} was kept");
        let mut bytes = missing_bytes(&files, &incoming);
        let from_end: u64 = sizes[index..].iter().sum();
        let offset = bytes.len() - usize::try_from(from_end).unwrap();
        bytes[offset] ^= 1;
        let error = store(&mut incoming, &bytes).unwrap_err();
        assert_eq!(mismatched_file(&error), index);
        files.verify(index).unwrap();
    }
    let snapshot = leader.transfer(&checkpoints);
    assert_same_state(snapshot.view(), &leader.state);
    assert!(!leader.checkpoints.live().value_files[0].is_suspect());
}

#[test]
fn excess_bytes_are_rejected() {
    let leader = Leader::new(sample_state());
    let (_dir, checkpoints) = create();
    let (files, mut incoming) = leader.begin(&checkpoints);
    let mut bytes = missing_bytes(&files, &incoming);
    bytes.push(0);
    let error = store(&mut incoming, &bytes).unwrap_err();
    assert!(error.to_string().contains("longer"), "{error}");
}

#[test]
fn sender_reports_its_own_corrupt_files() {
    let mut leader = Leader::new(sample_state());
    let files = leader.checkpoints.pin().into_files();
    let live = leader.checkpoints.live();
    let (value_file, last) = (Arc::clone(&live.value_files[0]), files.sizes().count() - 1);
    let journal = journal::path(leader.dir.path(), live.manifest.journal);
    for (index, path) in [(0, value_file.path()), (last, &*journal)] {
        let mut content = fs::read(path).unwrap();
        content[10] ^= 1;
        fs::write(path, content).unwrap();
        let error = files.verify(index).unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
    }
    assert!(value_file.is_suspect());
    leader.checkpoint(put("a", b"3"));
    assert_eq!(leader.checkpoints.journal_count(), 0);
}

#[test]
fn invalid_manifests_are_rejected() {
    let leader = Leader::new(large_state());
    let (dir, checkpoints) = create();
    let changes: [fn(&mut ManifestV3); 9] = [
        |manifest| manifest.bases[0].files[0].name = "../manifest".into(),
        |manifest| manifest.bases[0].files[0].name = "/etc/passwd".into(),
        |manifest| manifest.bases[0].files[0].name = String::new(),
        |manifest| manifest.bases[0].files[0].name = manifest.bases[0].files[1].name.clone(),
        |manifest| manifest.bases.clear(),
        |manifest| manifest.bases.swap(1, 2),
        |manifest| manifest.journal = u64::MAX,
        |manifest| manifest.journals.truncate(1),
        |manifest| manifest.value_files[0].bytes = u64::MAX,
    ];
    let begin = |change: fn(&mut ManifestV3)| {
        let mut manifest = leader.checkpoints.live().manifest.clone();
        change(&mut manifest);
        let begun = checkpoints.begin_receiving(&manifest.to_bytes().unwrap());
        begun.err().map(|error| error.kind())
    };
    for (number, change) in changes.into_iter().enumerate() {
        assert_eq!(begin(change), Some(io::ErrorKind::InvalidData), "{number}");
    }
    assert_eq!(file_names(dir.path()), ["manifest"]);
    let too_large = begin(|manifest| manifest.value_files[0].bytes = 1 << 60);
    assert_eq!(too_large, Some(io::ErrorKind::StorageFull));
    assert!(!checkpoints.is_receiving());
}

#[test]
fn pinned_files_outlive_compaction_and_collection() {
    let mut leader = Leader::new(large_state());
    let (_dir, checkpoints) = create();
    let expected = dump_state(&leader.state);
    let (files, mut incoming) = leader.begin(&checkpoints);
    let revision = leader.state.revision();
    leader.checkpoint(Op::compact(revision));
    leader.checkpoints.compact_all(&leader.state);
    assert!(collect(&leader.checkpoints, &mut leader.state) > 0);
    let bytes = missing_bytes(&files, &incoming);
    store(&mut incoming, &bytes).unwrap();
    let snapshot = checkpoints.load_received(checkpoints.stage(incoming).unwrap()).unwrap();
    assert_eq!(dump_state(snapshot.view()), expected);
    drop(files);
    // The last pin removes the files in the background.
    let started = Instant::now();
    while file_names(leader.dir.path()).len() > live_file_count(&leader.checkpoints) {
        assert!(started.elapsed() < Duration::from_secs(60));
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn only_one_snapshot_is_received_at_a_time() {
    let leader = Leader::new(sample_state());
    let (_dir, checkpoints) = create();
    assert!(!checkpoints.is_receiving());
    let snapshot = leader.transfer(&checkpoints);
    assert!(checkpoints.is_receiving());
    let manifest = leader.checkpoints.pin().manifest().unwrap();
    let error = checkpoints.begin_receiving(&manifest).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    checkpoints.install(snapshot).unwrap();
    assert!(!checkpoints.is_receiving());
}

#[test]
fn abandoned_transfer_is_removed_once_the_log_has_caught_up() {
    let leader = Leader::new(sample_state());
    let (dir, checkpoints) = create();
    drop(leader.begin(&checkpoints));
    let mut state = State::default();
    while state.applied_index() < leader.state.applied_index() {
        assert!(dir.path().join("incoming").exists());
        checkpoints.save_after(&mut state, put("k", b"v"));
    }
    assert!(!dir.path().join("incoming").exists());
}

#[test]
fn stale_snapshot_is_refused() {
    let leader = Leader::new(sample_state());
    let (dir, checkpoints) = create();
    let snapshot = leader.transfer(&checkpoints);
    let mut newer = large_state();
    checkpoints.save(&mut newer);
    checkpoints.install(snapshot).unwrap_err();
    assert_only_live_files(&checkpoints);
    assert_restart_loads(checkpoints, &dir, &newer);
}

/// Files written from the old state must not be mixed with those of a snapshot.
#[test]
fn snapshot_aborts_compaction_and_collection_of_old_state() {
    let leader = Leader::new(state_after((0..999).map(|_| put("k", b"new"))));
    let (dir, checkpoints) = create();
    let mut old = large_state();
    for _ in 0..5 {
        checkpoints.save_after(&mut old, put("k", b"old"));
    }
    let mut source = checkpoints.compaction_source(&old);
    leader.install_in(&checkpoints);
    assert!(!checkpoints.compact_base(&mut source).unwrap());
    let old_files = old.history.log.files();
    assert!(!checkpoints.replace_value_files(&old_files, None).unwrap());
    assert_restart_loads(checkpoints, &dir, &leader.state);
}

/// A crash at any later point leaves some of the old files and some of the received ones.
#[test]
fn discarded_state_stays_absent_until_a_snapshot_is_installed() {
    let leader = Leader::new(large_state());
    let (dir, checkpoints) = create();
    let mut old = state_after([put("old", &[1; 3000])]);
    checkpoints.save(&mut old);
    let position = checkpoints.last_position().meta();
    checkpoints.discard().unwrap();
    // A checkpoint of the old state that was already requested must not bring it back.
    apply_next(&mut old, put("later", b"v"));
    let written = checkpoints.save(&mut old);
    assert_eq!(written.meta(), position);
    assert!(file_names(dir.path()).len() > 1, "a view holds the values");

    drop(checkpoints);
    let (checkpoints, loaded) = reopen_any(dir.path()).unwrap();
    assert!(loaded.is_none());
    assert_eq!(checkpoints.last_position().meta(), position);
    assert_eq!(file_names(dir.path()), ["manifest-discarded"]);
    let marker = fs::read(discard::path(dir.path())).unwrap();
    drop(old);

    std::mem::forget(leader.transfer(&checkpoints));
    drop(checkpoints);
    let (checkpoints, loaded) = reopen_any(dir.path()).unwrap();
    assert!(loaded.is_none());
    leader.install_in(&checkpoints);
    assert_only_live_files(&checkpoints);

    fs::write(discard::path(dir.path()), marker).unwrap();
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_same_state(&loaded, &leader.state);
    assert_only_live_files(&checkpoints);
}

#[test]
fn indexes_survive_collection_transfer_and_restart() {
    let mut state = large_state();
    set_level(&mut state, LEVEL_LATEST);
    let row =
        |n: usize| put(&format!("t/{n}"), format!(r#"{{"a":{}}}{:n$}"#, n % 7, "").as_bytes());
    apply_next(&mut state, Op::CreateIndex { name: "t/:by:a".into() });
    (300..600).for_each(|n| drop(apply_next(&mut state, row(n))));
    let mut leader = Leader::new(state);
    let unfinished = Op::CreateIndex { name: "t/:unique:a".into() };
    for op in [unfinished, row(599), Op::delete("t/300")] {
        leader.checkpoint(op);
    }
    leader.checkpoint(Op::compact(leader.state.revision()));
    assert!(collect(&leader.checkpoints, &mut leader.state) > 0);

    let (dir, follower) = create();
    leader.install_in(&follower);
    let (_follower, loaded) = restart(follower, &dir);
    assert_same_state(&loaded, &leader.state);
    assert_eq!(
        (&loaded.indexes, loaded.term_bytes),
        (&leader.state.indexes, leader.state.term_bytes)
    );
    for state in [&*loaded, &leader.state] {
        let page = state.index_range("t/:by:a", &RangeRequest::new(KeyRange::all())).unwrap();
        assert_eq!(page.records.iter().filter(|it| it.1.read_uncached().is_ok()).count(), 299);
    }
}

#[test]
fn verification_on_disk_finds_a_lost_value() {
    let leader = Leader::new(large_state());
    let (dir, checkpoints) = create();
    let (files, mut incoming) = leader.begin(&checkpoints);
    let bytes = missing_bytes(&files, &incoming);
    store(&mut incoming, &bytes).unwrap();
    let staged = checkpoints.stage(incoming).unwrap();
    checkpoints.verify_staged(&staged).unwrap();
    let damage = |value: u8| {
        let paths = file_names(dir.path()).into_iter().map(|name| dir.path().join(name));
        for path in paths.filter(|path| path.to_str().unwrap().contains("values-")) {
            let mut bytes = fs::read(&path).unwrap();
            if let Some(at) = bytes.windows(2000).position(|window| window == [value; 2000]) {
                bytes[at + 1000] = 0;
                fs::write(&path, bytes).unwrap();
            }
        }
        let error = checkpoints.verify_staged(&staged).unwrap_err().to_string();
        (checkpoints.unreadable_values(&staged, |_, _| true).unwrap().len(), error)
    };
    let (current, error) = damage(1);
    assert!(current == 0 && error.contains("history"), "{current}: {error}");
    let (current, error) = damage(2);
    assert!(current == 1 && error.contains("\"a\""), "{current}: {error}");
}

#[test]
fn reloaded_state_owns_the_value_files() {
    let Leader { state, checkpoints, dir } = Leader::new(large_state());
    let old_files = state.history.log.files();
    let mut reloaded = State::from_checkpointed(&checkpoints.reload().unwrap());
    assert_same_state(&reloaded, &state);
    // A collection that was planned before must not take a file from the reloaded state.
    assert!(!checkpoints.replace_value_files(&old_files[..1], None).unwrap());
    drop((state, old_files));
    checkpoints.save_after(&mut reloaded, put("b", &[3; 2000]));
    assert_same_state(&restart(checkpoints, &dir).1, &reloaded);
}
