//! Repairs value files with copies from the other members (Alagappan et al., *Protocol-Aware
//! Recovery for Consensus-Based Storage*, FAST 2018).
//!
//! A suspect file is verified first, because the read may have failed only once. If it is damaged,
//! it is replaced by a copy in which every live value is intact or *lost*: corrupt, with no member
//! to supply it. The bytes of a lost value are kept, and it is requested again from time to time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::command::key::{Key, KeyRange};
use crate::mvcc::changes::ChangeReader;
use crate::state::contents::State;
use crate::state::event::EventId;
use crate::state::prefetch::Prefetch;
use crate::state::record::PinnedRecord;
use crate::store::background::history::GarbageCollector;
use crate::store::metrics::RepairMetrics;
use crate::threads::background::{Priority, run_with_priority};
use crate::value_log::collection::Rewrite;
use crate::value_log::segment::OpenFile;
use crate::value_log::{Deletion, Segment, ValueRef};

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
}

impl Repairer {
    /// Runs until the manifest cannot be written, and then sends the reason, which stops the node.
    pub(crate) async fn run(self: Arc<Self>, failure: watch::Sender<Option<String>>) {
        let GarbageCollector { state, checkpoints, .. } = &*self.collector;
        let (mut failed, mut lost_requested_at) = (BTreeSet::new(), tokio::time::Instant::now());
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
            let segments: Vec<_> = state.with_state(|state| {
                let segments = state.history.log.segments().iter();
                let durable = segments.take_while(|segment| segment.start() < durable_end);
                durable.filter(needs_repair).cloned().collect()
            });
            let failed_before = std::mem::take(&mut failed);
            for segment in segments {
                let (repairer, start) = (Arc::clone(&self), segment.start());
                let is_retry = failed_before.contains(&start);
                let work = move || repairer.repair(&segment, is_retry);
                match run_with_priority("repair", Priority::Normal, work).await {
                    Ok(true) => {}
                    Ok(false) => drop(failed.insert(start)),
                    Err(error) => {
                        failure.send_replace(Some(format!("failed to repair a file: {error}")));
                        return;
                    }
                }
            }
            if retries_lost {
                lost_requested_at = tokio::time::Instant::now();
            }
            self.metrics.lost_values.set(self.count_lost_values());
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
        keys.retain(|key, address| self.is_current(key, *address));
        i64::try_from(keys.len()).unwrap_or(i64::MAX)
    }

    fn is_current(&self, key: &Key, address: u64) -> bool {
        let current = self.collector.state.with_state(|state| state.get(key)?.stored_value());
        current.is_some_and(|value| value.address == address)
    }

    /// Verifies `segment`, and replaces it if it is damaged. Returns `false` if that has to be
    /// repeated. Blocks on disk and network I/O.
    fn repair(&self, segment: &Arc<Segment>, is_retry: bool) -> io::Result<bool> {
        let Some(file) = segment.file() else {
            return Ok(true);
        };
        let path = file.path().display();
        let is_damaged = file.verify(|| ()).is_err();
        if is_damaged && !is_retry {
            self.scrub_request.notify_one();
        }
        let (view, revision) = self.collector.view();
        let values = live_values(&view, revision, segment);
        let (mut patches, mut lost) = (BTreeMap::new(), BTreeSet::new());
        let (mut wasted, mut fetched_count, mut has_read_error) = (Duration::ZERO, 0, false);
        let mut open_file = OpenFile::default();
        for (index, LiveValue { value, owner }) in values.iter().enumerate() {
            let local = match segment.read_value_uncached(*value, &mut open_file) {
                Ok(bytes) => {
                    // The copy may give up a page that this value shares with unreadable bytes.
                    patches.extend(is_retry.then_some((value.address, bytes)));
                    self.record_intact(owner);
                    continue;
                }
                Err(error) => error,
            };
            let is_corrupt = local.kind() == io::ErrorKind::InvalidData;
            let (record, started) = (owner.record(&view, *value), Instant::now());
            let request = record.as_ref().and_then(PinnedRecord::replica_request);
            let fetched = match request.filter(|_| wasted < FAILED_FETCHES_TIMEOUT) {
                Some(request) if segment.holds(*value) => {
                    let next =
                        values[index + 1..].iter().map_while(|it| it.owner.record(&view, it.value));
                    // Failed batches must leave time for the values that members do have.
                    if wasted < FAILED_FETCHES_TIMEOUT / 10 {
                        Prefetch::run(&view.history.log, record.iter().cloned().chain(next));
                    }
                    let cached =
                        record.filter(|it| it.is_small_but_stored()).and_then(|it| it.try_read());
                    cached.map_or_else(|| view.history.log.fetch_blocking(request, local), Ok)
                }
                _ => Err(local),
            };
            match fetched {
                Ok(bytes) => {
                    patches.insert(value.address, bytes);
                    fetched_count += 1;
                    self.record_intact(owner);
                }
                Err(error) => {
                    wasted += started.elapsed();
                    has_read_error |= !is_corrupt;
                    lost.insert(value.address);
                    if is_corrupt || is_retry {
                        self.record_loss(owner, value.address, &error);
                    }
                }
            }
        }
        if has_read_error {
            // The bytes may be intact, so the file must stay.
            tracing::warn!(%path, "no member can read a value of a file; will retry");
            return Ok(false);
        }
        if !is_damaged && fetched_count == 0 {
            file.clear_suspicion(lost);
            return Ok(true);
        }
        // Bytes are given up only if they stay unreadable, and are gone or known to other members.
        let has_peers = view.membership.nodes().count() > 1;
        let may_discard = |error: &io::Error| {
            is_retry && (has_peers || error.kind() == io::ErrorKind::InvalidData)
        };
        let output = match self.copy(&view, segment, &patches, may_discard) {
            Ok(output) => output,
            Err(error) => {
                tracing::warn!(%path, %error, "failed to repair a value file; will retry");
                return Ok(false);
            }
        };
        let mut intact = values.iter().filter(|it| !lost.contains(&it.value.address));
        let open_file = &mut OpenFile::default();
        if intact.any(|it| output.read_value_uncached(it.value, open_file).is_err()) {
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
        let addresses = view.history.log.addresses_of(segment);
        segment.copy_with_patches(patches, may_discard, || {
            let deletions = view.history.deletions.iter();
            let deletions = deletions.filter(|(_, it)| addresses.contains(&it.address));
            let deletions = deletions.map(|((key, revision), tombstone)| Deletion {
                key: key.clone(),
                created_revision: tombstone.created_revision,
                revision: *revision,
                address: tombstone.address,
            });
            deletions.collect()
        })
    }

    /// Logs and counts a lost value if it is current and was not known to be lost.
    fn record_loss(&self, owner: &Owner, address: u64, error: &io::Error) {
        if let Owner::Key(key) = owner
            && self.is_current(key, address)
            && self.lost_keys.lock().insert(key.clone(), address) != Some(address)
        {
            let key = key.to_string_lossy();
            tracing::error!(%key, %error, "cannot repair a value");
        }
    }

    fn record_intact(&self, owner: &Owner) {
        if let Owner::Key(key) = owner {
            self.lost_keys.lock().remove(key);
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
    let current = view.keys.iter().filter_map(|(key, record)| {
        let value = record.stored_value().filter(is_inside)?;
        let owner = Owner::Key(key.clone());
        Some(LiveValue { value, owner })
    });
    let replaced = view.history.log.replaced_values(revision);
    let replaced = replaced.filter(|(_, value)| is_inside(value));
    let replaced =
        replaced.map(|(revision, value)| LiveValue { value, owner: Owner::Revision(revision) });
    let mut values: Vec<_> = current.chain(replaced).collect();
    values.sort_unstable_by_key(|live| live.value.address);
    values
}
