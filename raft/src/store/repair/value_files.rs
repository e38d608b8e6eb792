//! Repairs value files with copies from the other members (Alagappan et al., *Protocol-Aware
//! Recovery for Consensus-Based Storage*, FAST 2018).
//!
//! A suspect file is verified first, because the read may have failed only once. If it is damaged,
//! it is replaced by a copy in which every live value is intact or *lost*: corrupt, with no member
//! to supply it. The bytes of a lost value are kept, and it is requested again from time to time.
//!
//! A value that no member supplies may still be in the log or in the
//! [spare files](hearthdb_storage::spare). Damaged changes are only recorded here, for
//! [`super::history`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::fs::{self, remove_if_exists};
use hearthdb_io::storage_error::is_corruption;
use hearthdb_io::threads::background::{Priority, run_with_priority};
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::changes::{ChangeReader, recreate_lists, verify_changes};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::event::EventId;
use hearthdb_state::state::history::History;
use hearthdb_state::state::prefetch::Prefetch;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::value_log::collection::Rewrite;
use hearthdb_state::value_log::replicas::both_failed;
use hearthdb_state::value_log::segment::OpenFile;
use hearthdb_state::value_log::{Segment, ValueRef};
use hearthdb_storage::log::LogStore;
use hearthdb_storage::spare::{SpareFiles, ValueSearch};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::store::maintenance::history::GarbageCollector;
use crate::store::metrics::RepairMetrics;

/// Minimum pause between passes over the suspect files.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a failed repair is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum pause before lost values are requested again. The pauses are shorter after a start,
/// because the member that has the values may be starting too.
const LOST_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Maximum time that one repair spends on requests that fail.
const FAILED_FETCHES_TIMEOUT: Duration = Duration::from_secs(10);

/// Repairs the suspect value files of this node.
pub(crate) struct Repairer {
    pub(crate) collector: Arc<GarbageCollector>,
    pub(crate) metrics: RepairMetrics,
    /// Notified when a file turns out to be damaged, because damage seldom comes alone.
    pub(crate) scrub_request: Arc<Notify>,
    /// The keys whose current value is lost, with its address.
    pub(crate) lost_keys: Mutex<BTreeMap<Key, u64>>,
    pub(crate) log: LogStore,
    pub(crate) spares: SpareFiles,
    /// The spare files that were last searched, and the values that neither they nor the log have.
    pub(crate) searched: Mutex<(Vec<PathBuf>, BTreeSet<ValueRef>)>,
    /// Whether the node has applied everything that was committed before it started.
    pub(crate) caught_up: watch::Receiver<bool>,
}

/// The repair of one value file.
struct FileRepair {
    segment: Arc<Segment>,
    view: State,
    /// Whether the previous attempt failed.
    is_retry: bool,
    /// Whether the file does not match its hash.
    is_damaged: bool,
    values: Vec<LiveValue>,
    unreadable: Vec<UnreadableValue>,
    /// The intact values that the copy gets, by address.
    patches: BTreeMap<u64, Bytes>,
}

/// A live value that its file did not supply.
struct UnreadableValue {
    value: ValueRef,
    /// See [`Owner::record`].
    record: Option<PinnedRecord>,
    /// Whether the bytes are wrong or gone. After any other error, they may be intact.
    is_corrupt: bool,
    error: io::Error,
}

impl FileRepair {
    /// Returns the unreadable values that have no patch.
    fn missing(&self) -> impl Iterator<Item = &UnreadableValue> {
        self.unreadable.iter().filter(|it| !self.patches.contains_key(&it.value.address))
    }

    /// Records on the file of `segment`, which is the repaired one or its copy in `history`, up to which
    /// revision its changes or old values are corrupt. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if a change is unreadable, but may be intact.
    fn record_damage(&self, history: &History, segment: &Segment) -> io::Result<()> {
        let mut revision = match verify_changes(history, segment, || ()) {
            Ok(()) => 0,
            Err(error) if is_corruption(&error) => segment.last_revision(),
            Err(error) => return Err(error),
        };
        let lost =
            BTreeSet::from_iter(self.missing().filter(|it| it.is_corrupt).map(|it| it.value));
        for LiveValue { value, owner } in &self.values {
            if let Owner::Revision(replaced_at) = owner
                && lost.contains(value)
            {
                revision = revision.max(*replaced_at);
            }
        }
        segment.file().inspect(|file| file.set_damaged_revision(revision));
        Ok(())
    }
}

impl Repairer {
    /// Runs until the manifest cannot be written, and then sends the reason, which stops the node.
    pub(crate) async fn run(self: Arc<Self>, failure: watch::Sender<Option<String>>) {
        let GarbageCollector { state, checkpoints, .. } = &*self.collector;
        let (mut failed, mut lost_requested_at) = (BTreeSet::new(), Instant::now());
        let started_at = lost_requested_at;
        loop {
            let interval = LOST_RETRY_INTERVAL_MAX.min(started_at.elapsed() / 4);
            let retries_lost = lost_requested_at.elapsed() >= interval;
            let needs_repair = |segment: &&Arc<Segment>| {
                let file = segment.file();
                file.is_some_and(|it| {
                    it.is_suspect() || retries_lost && !it.lost_values().is_empty()
                })
            };
            // Only a file that a manifest lists can be replaced. Until then, reads ask the members.
            let durable_end = checkpoints.last_position().value_log_end;
            let segments: Option<Vec<_>> = state.with_state(|state| {
                let segments = state.history.log.segments().iter();
                let durable = segments.take_while(|segment| segment.start() < durable_end);
                durable.filter(needs_repair).cloned().collect()
            });
            let failed_before = std::mem::take(&mut failed);
            for segment in segments.unwrap_or_default() {
                let start = segment.start();
                match self.repair(segment, failed_before.contains(&start)).await {
                    Ok(true) => {}
                    Ok(false) => drop(failed.insert(start)),
                    Err(error) => {
                        failure.send_replace(Some(format!("failed to repair a file: {error}")));
                        return;
                    }
                }
            }
            if retries_lost {
                lost_requested_at = Instant::now();
            }
            self.metrics.lost_values.set(self.count_lost_values());
            if let Err(error) = self.release_spares().await {
                tracing::warn!(%error, "failed to remove the spare value files; will retry");
            }
            if failed.is_empty() {
                tokio::time::sleep(PASS_INTERVAL).await;
                let suspicion = checkpoints.value_directory().suspicion.notified();
                drop(tokio::time::timeout(RETRY_INTERVAL, suspicion).await);
            } else {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns the number of keys whose current value is lost.
    fn count_lost_values(&self) -> i64 {
        let mut keys = self.lost_keys.lock();
        keys.retain(|key, address| self.is_current(key, *address) && self.is_damaged(*address));
        i64::try_from(keys.len()).unwrap_or(i64::MAX)
    }

    /// Returns whether the value at `address` may still be lost. Another member's checkpoint may have
    /// replaced its file, and have it at the same address.
    fn is_damaged(&self, address: u64) -> bool {
        let log = self.collector.state.with_state(|state| state.history.log.clone());
        let Some(log) = log else { return true };
        let file = log.segment_at(address).and_then(|segment| segment.file());
        file.is_none_or(|file| file.is_suspect() || file.lost_values().contains(&address))
    }

    fn is_current(&self, key: &Key, address: u64) -> bool {
        let current = self.collector.state.with_state(|state| state.get(key)?.stored_value());
        current.is_none_or(|current| current.is_some_and(|value| value.address == address))
    }

    /// Verifies `segment`, and replaces it if it is damaged. Returns `false` if that has to be
    /// repeated.
    async fn repair(self: &Arc<Self>, segment: Arc<Segment>, is_retry: bool) -> io::Result<bool> {
        let repairer = Arc::clone(self);
        let inspect = move || Ok(repairer.inspect(segment, is_retry));
        let Some(mut repair) = run_with_priority("repair", Priority::Normal, inspect).await? else {
            return Ok(false);
        };
        self.fetch_from_members(&mut repair).await;
        let repairer = Arc::clone(self);
        let finish = move || {
            if let Err(error) = repairer.search_spares(&mut repair) {
                tracing::warn!(%error, "failed to search the spare value files; will retry");
            }
            repairer.replace_file(&repair)
        };
        run_with_priority("repair", Priority::Normal, finish).await
    }

    /// Reads the file of `segment` and each of its live values. Blocks on disk I/O.
    fn inspect(&self, segment: Arc<Segment>, is_retry: bool) -> Option<FileRepair> {
        let is_damaged = segment.file().is_some_and(|file| file.verify(|| ()).is_err());
        if is_damaged && !is_retry {
            self.scrub_request.notify_one();
        }
        let (view, revision) = self.collector.view()?;
        let values = live_values(&view, revision, &segment);
        let (mut patches, mut unreadable) = (BTreeMap::new(), Vec::new());
        let open_file = &mut OpenFile::default();
        for LiveValue { value, owner } in &values {
            match segment.read_value_uncached(*value, open_file) {
                // The copy may give up a page that this value shares with unreadable bytes.
                Ok(bytes) => patches.extend(is_retry.then_some((value.address, bytes))),
                Err(error) => unreadable.push(UnreadableValue {
                    value: *value,
                    record: owner.record(&view, *value).filter(|_| segment.holds(*value)),
                    is_corrupt: is_corruption(&error),
                    // The messages of a whole file would take much memory. The first was logged.
                    error: error.kind().into(),
                }),
            }
        }
        Some(FileRepair { segment, view, is_retry, is_damaged, values, unreadable, patches })
    }

    /// Adds a patch for each unreadable value that a member supplies.
    async fn fetch_from_members(&self, repair: &mut FileRepair) {
        let replicas = &self.collector.checkpoints.value_directory().replicas;
        let (mut wasted, mut rest) = (Duration::ZERO, &mut repair.unreadable[..]);
        while wasted < FAILED_FETCHES_TIMEOUT
            && let Some(unreadable) = rest.split_off_first_mut()
        {
            let Some(record) = &unreadable.record else { continue };
            let Some(request) = record.replica_request() else { continue };
            let started = Instant::now();
            // Failed batches must leave time for the values that members do have.
            if wasted < FAILED_FETCHES_TIMEOUT / 10 {
                let next = rest.iter().map_while(|it| it.record.clone());
                let batch = Prefetch::new(std::iter::once(record.clone()).chain(next));
                if let Some((prefetch, request)) = batch {
                    prefetch.complete(replicas.fetch(request).await);
                }
            }
            let fetched = match record.try_read() {
                Some(cached) => Ok(cached),
                None => replicas.fetch(request).await,
            };
            match fetched {
                Ok(bytes) => drop(repair.patches.insert(unreadable.value.address, bytes)),
                Err(remote) => {
                    wasted += started.elapsed();
                    unreadable.error = both_failed(&unreadable.error, &remote);
                }
            }
        }
    }

    /// Adds a patch for each missing value that the log or a spare file has. Blocks on disk I/O.
    fn search_spares(&self, repair: &mut FileRepair) -> io::Result<()> {
        let (paths, absent) = &mut *self.searched.lock();
        if std::mem::replace(paths, self.spares.list()?) != *paths {
            absent.clear();
        }
        let missing = repair.missing().map(|it| it.value);
        let wanted = missing.filter(|it| repair.segment.holds(*it) && !absent.contains(it));
        let mut search = ValueSearch::new(wanted);
        if search.is_complete() {
            return Ok(());
        }
        let mut result = search.scan_log(&self.log);
        for path in paths {
            if !search.is_complete() {
                // An unreadable file must not hide the others.
                result = fs::read(path).map(|file| search.scan_file(&file)).and(result);
            }
        }
        repair.patches.append(&mut search.found);
        result.map(|()| absent.extend(search.remaining()))
    }

    /// Deletes the spare files if the state has everything that they could supply.
    async fn release_spares(self: &Arc<Self>) -> io::Result<()> {
        // A node that is behind may yet receive a snapshot that lacks a value. But it may need the
        // space to catch up.
        if !*self.caught_up.borrow() && !self.collector.disk.is_low() {
            return Ok(());
        }
        let spares = self.spares.clone();
        let paths = blocking(move || spares.list()).await??;
        if paths.is_empty() {
            return Ok(());
        }
        let repairer = Arc::clone(self);
        let release = move || {
            if repairer.verify_all_values() {
                // The names will be reused.
                *repairer.searched.lock() = Default::default();
                paths.iter().try_for_each(|path| remove_if_exists(path))?;
                tracing::info!("verified all values, and removed the spare value files");
            }
            Ok(())
        };
        run_with_priority("repair", Priority::Normal, release).await
    }

    /// Returns whether every live value is readable, in a state that no snapshot is replacing. Marks
    /// the files of the others as suspect. Blocks on disk I/O.
    fn verify_all_values(&self) -> bool {
        let checkpoints = &self.collector.checkpoints;
        let is_receiving = checkpoints.is_receiving();
        let installed = checkpoints.last_position().last_applied;
        let Some((view, revision)) = self.collector.view() else { return false };
        let log = &view.history.log;
        if is_receiving
            || view.last_applied < installed
            || log.files().iter().any(|file| file.is_suspect() || !file.lost_values().is_empty())
        {
            return false;
        }
        let open_file = &mut OpenFile::default();
        let replaced = log.replaced_values(revision, u64::MAX).map(|it| it.map(|(_, value)| value));
        let unreadable = view.stored_values().map(Ok).chain(replaced).filter(|value| {
            let Ok(value) = value else { return true };
            let segment = log.segment_at(value.address);
            segment.is_none_or(|segment| segment.read_value_uncached(*value, open_file).is_err())
        });
        unreadable.count() == 0
    }

    /// Replaces the file with a patched copy, if that improves it. Returns `false` if the repair has
    /// to be repeated. Blocks on disk I/O.
    fn replace_file(&self, repair: &FileRepair) -> io::Result<bool> {
        let FileRepair { segment, view, values, patches, .. } = repair;
        let Some(file) = segment.file() else {
            return Ok(true);
        };
        let path = file.path().display();
        self.record_losses(repair);
        let recorded = repair.record_damage(&view.history, segment);
        let lost: BTreeSet<u64> = repair.missing().map(|it| it.value.address).collect();
        let fetched_count = repair.unreadable.len() - repair.missing().count();
        if repair.missing().any(|it| !it.is_corrupt) {
            // The bytes may be intact, so the file must stay.
            tracing::warn!(%path, "no member can read a value of a file; will retry");
            return Ok(false);
        }
        if !repair.is_damaged && fetched_count == 0 {
            // After an error, the file stays suspect.
            return Ok(recorded.map(|()| file.clear_suspicion(lost)).is_ok());
        }
        // Bytes are given up only if they stay unreadable, and are gone or known to other members.
        let has_peers = view.membership.nodes().count() > 1;
        let may_discard =
            |error: &io::Error| repair.is_retry && (has_peers || is_corruption(error));
        let output = match self.copy(view, segment, patches, may_discard) {
            Ok(output) => output,
            Err(error) => {
                tracing::warn!(%path, %error, "failed to repair a value file; will retry");
                return Ok(false);
            }
        };
        let mut intact = values.iter().filter(|it| !lost.contains(&it.value.address));
        let open_file = &mut OpenFile::default();
        let mut repaired = view.history.clone();
        repaired.log.apply_rewrite(&Rewrite::of(segment), Some(Arc::clone(&output)));
        if intact.any(|it| output.read_value_uncached(it.value, open_file).is_err())
            || repair.record_damage(&repaired, &output).is_err()
        {
            tracing::warn!(%path, "the copy of a value file failed verification; will retry");
            output.file().inspect(|file| file.mark_obsolete());
            return Ok(false);
        }
        let (values, lost_values) = (fetched_count, lost.len());
        output.file().inspect(|file| file.clear_suspicion(lost));
        let is_replaced = self.collector.replace(&Rewrite::of(segment), Some(output))?;
        if is_replaced {
            tracing::warn!(%path, values, lost_values, "replaced a damaged value file; check the disk");
            let is_repaired = values > 0 || lost_values == 0;
            self.metrics.value_files.inc_by(is_repaired.into());
        }
        Ok(is_replaced)
    }

    fn copy(
        &self,
        view: &State,
        segment: &Segment,
        patches: &BTreeMap<u64, Bytes>,
        may_discard: impl Fn(&io::Error) -> bool,
    ) -> io::Result<Arc<Segment>> {
        // Do not take the remaining space from the Raft log only to give up.
        let bytes = segment.file().map_or(0, |file| file.descriptor().bytes);
        if 2 * bytes > self.collector.disk.free_bytes() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let lists = |is_evicted| recreate_lists(&view.history, segment, is_evicted);
        segment.copy_with_patches(patches, may_discard, lists)
    }

    /// Updates the lost keys, and logs those that were not known.
    fn record_losses(&self, repair: &FileRepair) {
        let missing: BTreeMap<_, _> = repair.missing().map(|it| (it.value, it)).collect();
        for LiveValue { value, owner } in &repair.values {
            let Owner::Key(key) = owner else { continue };
            let Some(UnreadableValue { is_corrupt, error, .. }) = missing.get(value) else {
                self.lost_keys.lock().remove(key);
                continue;
            };
            if (*is_corrupt || repair.is_retry)
                && self.is_current(key, value.address)
                && self.lost_keys.lock().insert(key.clone(), value.address) != Some(value.address)
            {
                let key = key.to_string_lossy();
                tracing::error!(%key, %error, "cannot repair a value");
            }
        }
    }
}

/// A stored value that a read may need.
pub(super) struct LiveValue {
    pub(super) value: ValueRef,
    owner: Owner,
}

/// The reason why a value is live.
enum Owner {
    /// It is the current value of this key.
    Key(Key),
    /// A change at this retained revision replaced it.
    Revision(u64),
}

impl Owner {
    /// Returns the record with `value`, unless the change that has it is unreadable too.
    fn record(&self, view: &State, value: ValueRef) -> Option<PinnedRecord> {
        let revision = match self {
            Self::Key(key) => return view.pin(key),
            Self::Revision(revision) => *revision,
        };
        let mut reader = ChangeReader::new(&view.history.log);
        let mut after = EventId::end_of(revision - 1);
        while after < EventId::end_of(revision) {
            // The reader reports the damage.
            let batch = reader.events(&KeyRange::all(), after, revision, usize::MAX);
            let batch = batch.ok()?;
            let mut replaced = batch.events.into_iter().filter_map(|event| event.previous);
            if let Some(record) = replaced.find(|it| it.stored_value() == Some(value)) {
                return Some(record);
            }
            after = batch.scanned;
        }
        None
    }
}

/// Returns the values in `segment` that `view` and its history after `revision` refer to, in address
/// order.
pub(super) fn live_values(view: &State, revision: u64, segment: &Segment) -> Vec<LiveValue> {
    let addresses = view.history.log.addresses_of(segment);
    let is_inside = |value: &ValueRef| addresses.contains(&value.address);
    let current = view.keys.iter().filter_map(|record| {
        let value = record.stored_value().filter(is_inside)?;
        let owner = Owner::Key(record.key().into());
        Some(LiveValue { value, owner })
    });
    // A file whose index is unreadable has become suspect. Until it is repaired, the values that it
    // lists are only copied, and a read still detects their damage.
    let replaced = view.history.log.replaced_values(revision, addresses.end).flatten();
    let replaced = replaced.filter(|(_, value)| is_inside(value));
    let replaced =
        replaced.map(|(revision, value)| LiveValue { value, owner: Owner::Revision(revision) });
    let mut values: Vec<_> = current.chain(replaced).collect();
    values.sort_unstable_by_key(|live| live.value.address);
    values
}
