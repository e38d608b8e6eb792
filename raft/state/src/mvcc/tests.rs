//! Compares historical reads with a model that keeps a copy of all keys at every revision.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::command::Command;
use crate::command::key::{Key, KeyRange};
use crate::command::op::{Op, TxnOp};
use crate::mvcc::changes::ChangeReader;
use crate::mvcc::key_history::{KeyOutcome, key_history};
use crate::mvcc::range::{RangeRequest, read_page};
use crate::state::contents::State;
use crate::state::event::{Change, Event, EventId};
use crate::state::history::{History, Removal};
use crate::state::locks::lock_entry_key;
use crate::state::record::PinnedRecord;
use crate::testing::disk::{Disk, has_suspect_file, overwrite};
use crate::testing::fixtures::{apply_next, events_of, put, state_after, try_apply, txn_of};
use crate::testing::seed::seed;

/// A key that is written often and never deleted.
const HOT_KEY: &str = "hot";
/// The other keys. The first two surround the internal keys.
const KEYS: [&[u8]; 14] = [
    b"\0a",
    b"\0z",
    b"a",
    b"a\0",
    b"a/1",
    b"a/2",
    b"a/\xff",
    b"b",
    b"b/a key that is too long to be stored inline",
    b"c",
    b"d",
    b"\xc3\x28",
    b"\xff",
    b"\xff\xff",
];

#[derive(Debug, Clone, PartialEq, Eq)]
struct Version {
    value: Bytes,
    content_type: String,
    revision: u64,
    created_revision: u64,
    version: u64,
    expires_at_ms: Option<u64>,
    session: Option<u64>,
}

impl From<&PinnedRecord> for Version {
    fn from(record: &PinnedRecord) -> Self {
        Self {
            // The cache could hide a lost value.
            value: record.read_uncached().unwrap(),
            content_type: record.content_type().to_string(),
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            expires_at_ms: record.expires_at_ms(),
            session: record.session(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ModelEvent {
    id: EventId,
    key: Key,
    outcome: Result<Version, Removal>,
    previous: Option<Version>,
}

impl From<&Event> for ModelEvent {
    fn from(event: &Event) -> Self {
        Self {
            id: event.id,
            key: event.key.clone(),
            outcome: match &event.change {
                Change::Put(record) => Ok(record.into()),
                Change::Deleted => Err(Removal::Deleted),
                Change::Expired => Err(Removal::Expired),
            },
            previous: event.previous.as_ref().map(Version::from),
        }
    }
}

#[derive(Default)]
struct Model {
    clock_ms: u64,
    /// The current keys, including lock entries.
    keys: BTreeMap<Key, Version>,
    /// The keys at each revision, starting at 0.
    revisions: Vec<BTreeMap<Key, Version>>,
    events: Vec<ModelEvent>,
    /// The time of each revision that changed a key.
    times_ms: BTreeMap<u64, u64>,
}

impl Model {
    fn next_revision(&self) -> u64 {
        self.revisions.len() as u64
    }

    fn keys_at(&self, revision: u64) -> &BTreeMap<Key, Version> {
        &self.revisions[usize::try_from(revision).unwrap()]
    }

    /// Returns the events in `range` after `after`, up to and including `last`.
    fn events(&self, range: &KeyRange, after: EventId, last: EventId) -> Vec<ModelEvent> {
        let first = self.events.partition_point(|event| event.id <= after);
        let events = self.events[first..].iter().take_while(|e| e.id <= last);
        let visible = events.filter(|e| range.contains(&e.key) && !e.key.is_internal());
        visible.cloned().collect()
    }

    fn apply(&mut self, op: &Op) {
        let event_count = self.events.len();
        match op {
            Op::Txn(txn) => txn.then.iter().for_each(|op| self.apply_txn_op(op)),
            Op::DeletePrefix { prefix } => {
                self.remove_if(Removal::Deleted, |key, _| key.starts_with(prefix));
            }
            Op::Expire { .. } => {
                let times = self.keys.values().filter_map(|old| old.expires_at_ms);
                let mut times: Vec<u64> = times.filter(|at| *at <= self.clock_ms).collect();
                times.sort_unstable();
                for at in times {
                    self.remove_if(Removal::Expired, |_, old| old.expires_at_ms == Some(at));
                }
            }
            Op::AcquireLock { lock, session, .. } => self.apply_txn_op(&TxnOp::Put {
                key: lock_entry_key(lock, self.next_revision()).into(),
                value: Bytes::new(),
                content_type: String::new(),
                ttl_ms: None,
                session: Some(*session),
            }),
            Op::EndSession { session, .. } => {
                self.remove_if(Removal::Expired, |_, old| old.session == Some(*session));
            }
            _ => {}
        }
        let is_session_op = matches!(op, Op::OpenSession { .. } | Op::EndSession { .. });
        if is_session_op || self.events.len() > event_count {
            self.revisions.push(self.keys.clone());
        }
    }

    fn apply_txn_op(&mut self, op: &TxnOp) {
        match op {
            TxnOp::Put { key, value, content_type, ttl_ms, session } => {
                let (old, revision) = (self.keys.get(key), self.next_revision());
                let new = Version {
                    value: value.clone(),
                    content_type: content_type.clone(),
                    revision,
                    created_revision: old.map_or(revision, |old| old.created_revision),
                    version: old.map_or(1, |old| old.version + 1),
                    expires_at_ms: ttl_ms.map(|ttl_ms| self.clock_ms + ttl_ms.get() + 1),
                    session: *session,
                };
                self.change(key.clone(), Ok(new));
            }
            TxnOp::Delete { key } => self.remove_if(Removal::Deleted, |other, _| other == key),
            _ => unreachable!("not generated"),
        }
    }

    fn remove_if(&mut self, removal: Removal, matches: impl Fn(&Key, &Version) -> bool) {
        let matching = self.keys.iter().filter(|(key, old)| matches(key, old));
        for key in matching.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.change(key, Err(removal));
        }
    }

    fn change(&mut self, key: Key, outcome: Result<Version, Removal>) {
        let previous = match &outcome {
            Ok(new) => self.keys.insert(key.clone(), new.clone()),
            Err(_) => self.keys.remove(&key),
        };
        let revision = self.next_revision();
        self.times_ms.insert(revision, self.clock_ms);
        let newest_first = self.events.iter().rev();
        let earlier = newest_first.take_while(|event| event.id.revision() == revision);
        let position = u32::try_from(earlier.count() + 1).unwrap();
        self.events.push(ModelEvent {
            id: EventId::within_revision(revision, position),
            key,
            outcome,
            previous,
        });
    }

    /// Forgets the revisions after `revision`.
    fn truncate(&mut self, revision: u64) {
        self.keys = self.keys_at(revision).clone();
        self.revisions.truncate(usize::try_from(revision).unwrap() + 1);
        self.times_ms.retain(|changed, _| *changed <= revision);
        self.events.retain(|event| event.id.revision() <= revision);
    }

    /// Pages through a random range at a random revision of `view`.
    fn check_pages(&self, rng: &mut StdRng, view: &State) {
        let revision = random_revision(rng, view);
        let mut request = RangeRequest {
            revision: (revision < view.revision() || rng.random()).then_some(revision),
            limit: *[1, 3, usize::MAX].choose(rng).unwrap(),
            bytes_max: *[0, 20, 2000, usize::MAX].choose(rng).unwrap(),
            count_values: rng.random(),
            reverse: rng.random(),
            count: rng.random(),
            ..RangeRequest::new(random_range(rng))
        };
        let mut expected: Vec<_> = self.keys_at(revision).clone().into_iter().collect();
        expected.retain(|(key, _)| request.range.contains(key) && !key.is_internal());
        if request.reverse {
            expected.reverse();
        }
        let count = request.count.then_some(expected.len() as u64);
        loop {
            let offset = if rng.random() { 0 } else { rng.random_range(0..expected.len() + 2) };
            request.offset = offset as u64;
            expected.drain(..offset.min(expected.len()));
            let mut bytes = 0;
            let fitting = expected.iter().take(request.limit).take_while(|(key, v)| {
                let fits = bytes == 0 || bytes < request.bytes_max;
                bytes += key.len() + v.content_type.len();
                bytes += usize::from(request.count_values) * v.value.len();
                fits
            });
            let rest = expected.split_off(fitting.count());
            let page = read_page(view, &request).unwrap();
            let records = page.records.iter().map(|(k, r)| (k.clone(), r.into()));
            let records: Vec<(Key, Version)> = records.collect();
            assert_eq!(records, expected, "{request:?}");
            assert_eq!(
                (page.revision, page.count, page.has_more),
                (revision, count, !rest.is_empty()),
                "{request:?}"
            );
            if !page.has_more {
                return;
            }
            request.after = records.last().map(|(key, _)| key.clone());
            expected = rest;
        }
    }

    /// Looks up a random time near the retained history of `view`.
    fn check_times(&self, rng: &mut StdRng, view: &State) {
        let (timeline, oldest) = (view.timeline(), view.compacted_revision());
        let times_ms = |from: u64| {
            let later = self.times_ms.range(from..);
            later.take_while(|(revision, _)| **revision <= view.revision()).map(|(_, ms)| *ms)
        };
        let oldest_ms = timeline.oldest_clock_ms();
        assert!(times_ms(oldest + 1).next().is_none_or(|first_ms| oldest_ms < first_ms + 1000));
        let at_ms = rng.random_range(oldest_ms.saturating_sub(2000)..view.clock_ms + 100);
        let Some(revision) = timeline.revision_at(at_ms) else {
            return assert!(at_ms < oldest_ms);
        };
        assert!((oldest..=view.revision()).contains(&revision));
        assert!(self.times_ms.range(..=revision).next_back().is_none_or(|(_, ms)| *ms <= at_ms));
        assert!(times_ms(revision + 1).next().is_none_or(|omitted_ms| omitted_ms + 1000 > at_ms));
    }

    /// Lists a few changes of a random key of `view`.
    fn check_key_history(&self, rng: &mut StdRng, view: &State) {
        let key = if rng.random_ratio(1, 4) { HOT_KEY.into() } else { random_key(rng) };
        let (oldest, before) = (view.compacted_revision(), random_revision(rng, view) + 1);
        let change_at = |revision: u64| match self.keys_at(revision).get(&key) {
            Some(it) if it.revision == revision || revision == oldest => {
                Some((it.revision, KeyOutcome::Put { version: it.version, bytes: it.value.len() }))
            }
            None if revision > oldest && self.keys_at(revision - 1).contains_key(&key) => {
                let [after, last] = [revision - 1, revision].map(EventId::end_of);
                let event = self.events(&KeyRange::single(&key), after, last).pop().unwrap();
                Some((revision, KeyOutcome::Removed(event.outcome.unwrap_err())))
            }
            _ => None,
        };
        let changes = key_history(view, &key, before, 5).unwrap();
        assert_eq!(
            Vec::from_iter(changes.iter().map(|it| (it.revision, it.outcome))),
            Vec::from_iter((oldest..before).rev().filter_map(change_at).take(5))
        );
        for change in changes {
            let is_close = |ms: u64| (ms..ms + 1000).contains(&self.times_ms[&change.revision]);
            assert!(change.clock_ms.map_or(change.revision <= oldest, is_close), "{change:?}");
        }
    }

    /// Reads a few batches of events from a random position of `view`.
    fn check_events(&self, rng: &mut StdRng, view: &State) {
        let (range, revision) = (random_range(rng), random_revision(rng, view));
        // The revision may have fewer events than this position.
        let mut after = match rng.random_range(0..4) {
            0 => EventId::end_of(revision),
            position => EventId::within_revision(revision + 1, position),
        };
        let end = EventId::end_of(view.revision());
        let mut reader = ChangeReader::new(&view.history.log);
        for events_max in [1, 2, 10] {
            let batch = reader.events(&range, after, view.revision(), events_max);
            let batch = batch.unwrap();
            let events: Vec<ModelEvent> = batch.events.iter().map(Into::into).collect();
            let expected = self.events(&range, after, batch.scanned.min(end));
            assert_eq!(events, expected, "{range:?} after {after}");
            assert!(events.len() <= events_max && batch.scanned >= after);
            assert!(events.len() == events_max || batch.scanned == end.max(after));
            after = batch.scanned;
        }
    }
}

fn random_key(rng: &mut StdRng) -> Key {
    (*KEYS.choose(rng).unwrap()).into()
}

fn random_range(rng: &mut StdRng) -> KeyRange {
    match rng.random_range(0..6) {
        0 => KeyRange::single(HOT_KEY),
        1 => KeyRange::prefix(random_key(rng)),
        2 => KeyRange::all().after(random_key(rng)),
        // This range is often empty or inverted.
        3 => KeyRange { start: random_key(rng), end: Some(random_key(rng)) },
        _ => KeyRange::all(),
    }
}

/// Returns a retained revision, with a preference for the oldest and the newest.
fn random_revision(rng: &mut StdRng, view: &State) -> u64 {
    let (oldest, newest) = (view.compacted_revision(), view.revision());
    let any = rng.random_range(oldest..=newest);
    *[oldest, newest, any, any, any].choose(rng).unwrap()
}

fn random_put(rng: &mut StdRng, key: Key, session: Option<u64>) -> TxnOp {
    let mut value = vec![0; *[0, 8, 8, 8, 512, 513, 900, 9000].choose(rng).unwrap()];
    rng.fill(&mut value[..]);
    let is_temporary = key != HOT_KEY && rng.random_ratio(1, 4);
    let session = session.filter(|_| is_temporary && rng.random());
    let ttl_ms = NonZeroU64::new(rng.random_range(1..3000));
    TxnOp::Put {
        key,
        value: value.into(),
        content_type: (*["", "a/b"].choose(rng).unwrap()).to_owned(),
        ttl_ms: ttl_ms.filter(|_| is_temporary && session.is_none()),
        session,
    }
}

fn random_op(rng: &mut StdRng, state: &State) -> Op {
    let session = state.sessions_after(0).next().map(|session| session.id);
    match (rng.random_range(0..200), session) {
        (0..2, _) => Op::Compact {
            deletions: Default::default(),
            revision: rng.random_range(state.compacted_revision()..=state.revision()),
        },
        (2..4, _) => Op::DeletePrefix { prefix: random_key(rng) },
        (4..10, _) => Op::Expire { keys_max: 100 },
        (10..20, None) => Op::open_session(None, 1000),
        (10..13, Some(session)) => Op::EndSession { session, expired: true },
        (13..20, Some(session)) => Op::AcquireLock {
            lock: state.revision().to_string(),
            session,
            permits: 1,
            value: Bytes::new(),
            wait: true,
        },
        (20..130, _) => txn_of([random_put(rng, HOT_KEY.into(), None)]),
        _ => {
            // The last keys rarely change, so their values outlive many collections.
            let choices = *[3, 8, 8, 8, 8, 8, 8, KEYS.len()].choose(rng).unwrap();
            let keys = [(); 2].map(|()| Key::from(*KEYS[..choices].choose(rng).unwrap()));
            txn_of((0..rng.random_range(1..6)).map(|_| {
                let key = keys.choose(rng).unwrap().clone();
                if rng.random_ratio(1, 4) {
                    TxnOp::Delete { key }
                } else {
                    random_put(rng, key, session)
                }
            }))
        }
    }
}

/// The state that a crash returns to. It does not keep any value file.
#[derive(Default)]
struct Checkpoint {
    index: State,
    value_log_end: u64,
    compacted_revision: u64,
}

#[test]
fn history_matches_model() {
    let (rng, disk) = (&mut StdRng::seed_from_u64(seed()), Disk::new());
    let (mut state, mut checkpoint) = (State::default(), Checkpoint::default());
    let (mut model, mut views, mut rewrites) = (Model::default(), Vec::new(), 0);
    let mut evictions = 0;
    model.revisions.push(BTreeMap::new());
    for _ in 0..4000 {
        let (op, before) = (random_op(rng, &state), EventId::end_of(state.revision()));
        model.clock_ms += rng.random_range(0..100);
        // An idle period separates a change from the next mark.
        model.clock_ms += 2000 * u64::from(rng.random_ratio(1, 50));
        model.apply(&op);
        let command = Command::encode(&op).unwrap().with_clock(model.clock_ms);
        let events = try_apply(&mut state, &command).unwrap();
        let events = events.iter().filter(|event| !event.key.is_internal());
        let after = EventId::end_of(state.revision());
        assert_eq!(state.revision() + 1, model.next_revision(), "{op:?}");
        assert_eq!(
            events.map(ModelEvent::from).collect::<Vec<_>>(),
            model.events(&KeyRange::all(), before, after)
        );
        match rng.random_range(0..300) {
            0..6 => {
                disk.persist(&mut state);
                checkpoint = Checkpoint {
                    index: state.clone(),
                    value_log_end: state.history.log.end(),
                    compacted_revision: state.compacted_revision(),
                };
                checkpoint.index.history = History::default();
            }
            6..12 => {
                let revision = checkpoint.compacted_revision;
                rewrites += disk.collect(&mut state, revision, rng.random());
            }
            12..16 => {
                views.truncate(3);
                views.insert(0, state.clone());
            }
            // A crash. The files are those after the latest collection.
            16 => {
                let (end, revision) = (checkpoint.value_log_end, checkpoint.compacted_revision);
                state = State {
                    history: disk.reopen(&state.history.log, end, revision),
                    ..checkpoint.index.clone()
                };
                model.truncate(state.revision());
                views.clear();
            }
            17..20 => {
                state.history.evict(0);
                let tombstones = state.history.deletions.clone();
                let obsolete_revision = state.history.obsolete_revision();
                // Those that reads still need must stay.
                for id in tombstones.keys() {
                    state.history.remove_deletion(id);
                    evictions +=
                        u64::from(state.compacted_revision() < id.1 && id.1 <= obsolete_revision);
                }
            }
            20..100 => {
                let view = views.choose(rng).filter(|_| rng.random());
                model.check_pages(rng, view.unwrap_or(&state));
                model.check_events(rng, view.unwrap_or(&state));
                model.check_times(rng, view.unwrap_or(&state));
                model.check_key_history(rng, view.unwrap_or(&state));
            }
            _ => {}
        }
    }
    assert!(rewrites > 0, "no garbage was collected");
    assert!(evictions > 0, "no tombstone was evicted");
    drop(views);
    assert_eq!(disk.file_count(), state.history.log.files().len());
}

/// Erases the changes that the read must skip.
#[test]
fn read_of_old_version_skips_most_later_ones() {
    let (mut state, disk) = (State::default(), Disk::new());
    let mut skipped = Vec::new();
    for version in 1..=20_000_u64 {
        apply_next(&mut state, put("k", &version.to_le_bytes()));
        if (32 * 32..20_000).contains(&version) && version.isqrt().pow(2) != version {
            skipped.push(state.get("k").unwrap().address());
        }
    }
    disk.persist(&mut state);
    for address in skipped {
        overwrite(&state.history.log, address, &[0xff; 8]);
    }
    let read = |revision| {
        let mut request = RangeRequest::new(KeyRange::all());
        request.revision = Some(revision);
        read_page(&state, &request).map(|page| page.records[0].1.version())
    };
    for version in [1, 2, 961, 1000, 1022] {
        assert_eq!(read(version).unwrap(), version);
    }
    assert!(!has_suspect_file(&state.history.log));
    read(10_000).unwrap_err();
    assert!(has_suspect_file(&state.history.log));
}

#[test]
fn scan_for_rare_events_is_bounded() {
    let mut state = state_after((0..20_000).map(|_| put("busy", b"")));
    let rare = events_of(&mut state, &put("rare", b""));
    let (range, revision) = (KeyRange::single("rare"), state.revision());
    let mut reader = ChangeReader::new(&state.history.log);
    let first = reader.events(&range, EventId::end_of(0), revision, 9).unwrap();
    assert!(first.events.is_empty() && first.scanned < EventId::end_of(20_000));
    let second = reader.events(&range, first.scanned, revision, 9).unwrap();
    assert_eq!((second.events, second.scanned), (rare, EventId::end_of(revision)));
}
