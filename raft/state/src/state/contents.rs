//! The replicated state at one log index.

use std::sync::Arc;

use imbl::OrdMap;
use smol_str::SmolStr;

use crate::command::key::KeyRange;
use crate::command::level::LEVEL_8;
use crate::command::op::{Expiry, Op, Precondition};
use crate::state::ages::AgeList;
use crate::state::dirty_set::DirtySet;
use crate::state::history::History;
use crate::state::idempotency_table::IdempotencyTable;
use crate::state::index_trees::IndexTrees;
use crate::state::indexes::Indexes;
use crate::state::key_index::KeyIndex;
use crate::state::once::OnceUsage;
use crate::state::policy::Policy;
use crate::state::record::{INLINE_VALUE_BYTES_MAX, inline_bytes_max};
use crate::state::usage::SessionIndex;
use crate::types::member::cluster_feature_level;
use crate::types::raft::{LogId, SnapshotMeta, StoredMembership};
use crate::value_log::timeline::Timeline;

/// The internal key that holds the [deletion summary](crate::state::deletion_summary).
pub(super) const SUMMARY_KEY: &str = "\u{0}hearth/deletions";
/// The internal key that holds the end of a [hold](State::history_hold_ms): the cluster clock, in eight
/// little-endian bytes.
pub(super) const HOLD_KEY: &str = "\u{0}hearth/hold";
/// The internal key that holds [`State::deferred_compaction`], in eight little-endian bytes. An ordinary put
/// writes it, so that release 0.7.0 can apply the command.
const DEFERRED_COMPACTION_KEY: &str = "\u{0}hearth/deferred-compaction";
/// The internal key that holds [`State::wall_clock`].
pub const WALL_CLOCK_KEY: &str = "\u{0}hearth/wall-clock";
/// The internal key that holds [`State::application`].
pub const APPLICATION_KEY: &str = "\u{0}hearth/application";
/// The prefix of the internal keys that hold login tokens, by user.
pub const LOGIN_PREFIX: &str = "\u{0}hearth/logins/";

/// An immutable view of the state. Cheap to clone and safe to retain.
pub type View = Arc<State>;

/// The complete replicated state at one log index.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// Keys in byte order.
    pub keys: KeyIndex,
    /// The changes of keys since the compacted revision, and the large values.
    pub history: History,
    /// Age lists by name, in byte order. Each list is in insertion order.
    pub ages: OrdMap<SmolStr, AgeList>,
    /// The definitions of the secondary indexes. Derived from `keys`.
    pub indexes: Arc<Indexes>,
    /// The entries of the secondary indexes, and the keys in order of expiry. Derived from `keys`.
    pub index_trees: IndexTrees,
    /// Sessions by owner and age, and their key counts. Derived from `keys`.
    pub sessions: SessionIndex,
    /// The users, roles and API tokens. Derived from `keys`.
    pub policy: Arc<Policy>,
    /// Responses cached under idempotency keys.
    pub cached_responses: IdempotencyTable,
    /// The sizes of the records of exactly-once routes, which the sizes below exclude. Derived from
    /// `keys`.
    pub once: OnceUsage,
    /// Total size in bytes of keys, values, content types and age lists. Limited by
    /// `storage.data_bytes_max`.
    pub data_bytes: u64,
    /// The part of `data_bytes` that is in the value log instead of memory. Derived from `keys`.
    pub stored_bytes: u64,
    /// Total size in bytes of the encoded terms, which `data_bytes` excludes. Derived from `keys`.
    pub term_bytes: u64,
    /// The most memory that the keys, sessions, locks, tokens and age lists take, in bytes. Derived
    /// from `keys` and `ages`. `storage.memory_bytes_max` limits it.
    pub memory_bytes: u64,
    /// The memory of all keys and age lists that this copy of the state has replaced or removed, in bytes.
    /// It differs between nodes, and bounds the [gaps](crate::state::defragmentation) that they have left.
    pub freed_bytes: u64,
    /// See [`State::revision`].
    pub revision: u64,
    /// A hash of all keys, ages and cached responses. It is identical on every replica at the same
    /// log index.
    pub hash: u64,
    /// The cluster clock: the leader's timestamp on the latest command, in milliseconds since the
    /// Unix epoch. It never decreases, even if a leader's clock goes backwards.
    pub clock_ms: u64,
    /// The last entry applied.
    pub last_applied: Option<LogId>,
    /// The last membership applied.
    pub membership: Arc<StoredMembership>,
    /// Changes that the next checkpoint must write. Empty in a view.
    pub dirty: DirtySet,
    /// Shared by a state and its views. It is the last field, so its count shows when all are freed.
    pub lineage: Arc<()>,
}

impl State {
    /// Returns the store's revision. A new cluster is at 1, and each command that changes data adds
    /// 1.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the oldest revision that can be read, and that a watch can resume after.
    pub fn compacted_revision(&self) -> u64 {
        self.history.compacted_revision
    }

    /// Returns the oldest revision that can be read together with its own events, or 0 if nothing
    /// was compacted. It never exceeds the store's revision. This is etcd's compacted revision.
    pub fn oldest_complete_revision(&self) -> u64 {
        match self.compacted_revision() {
            0 => 0,
            compacted => (compacted + 1).min(self.revision),
        }
    }

    /// Returns for how much longer the history is held, if it is at the cluster clock `now_ms`.
    pub fn history_hold_ms(&self, now_ms: u64) -> Option<u64> {
        let deadline_ms = u64::from_le_bytes(*self.get(HOLD_KEY)?.inline_value()?.first_chunk()?);
        deadline_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0)
    }

    /// Returns the revision to compact to once the history is not held, or 0. It may be compacted already.
    pub fn deferred_compaction(&self) -> u64 {
        let stored = self.get(DEFERRED_COMPACTION_KEY).and_then(|record| record.inline_value());
        stored.and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    /// Returns the operation that raises [`State::deferred_compaction`] to `revision`, if it is lower.
    /// Its precondition fails if another one has been applied since this state.
    pub fn defer_compaction(&self, revision: u64) -> Option<Op> {
        let unchanged = match self.get(DEFERRED_COMPACTION_KEY) {
            Some(record) => Precondition::Revisions(vec![record.revision]),
            None => Precondition::Absent,
        };
        (revision > self.deferred_compaction()).then(|| Op::Put {
            key: DEFERRED_COMPACTION_KEY.into(),
            value: revision.to_le_bytes().to_vec().into(),
            content_type: String::new(),
            expiry: Expiry::Never,
            only_if: vec![unchanged],
        })
    }

    /// Returns whether the leader made the last compaction, instead of a client or a restore.
    pub fn is_compacted_automatically(&self) -> bool {
        self.get(SUMMARY_KEY).is_some()
    }

    /// Returns the times of the retained revisions, except up to the last that this node has lost.
    pub fn timeline(&self) -> Timeline<'_> {
        let oldest = self.compacted_revision().max(self.history.log.lost_revision());
        self.history.log.timeline(oldest..=self.revision, self.clock_ms)
    }

    /// Returns the feature level of the last membership that was applied.
    pub fn feature_level(&self) -> u16 {
        cluster_feature_level(self.membership.nodes().map(|(_, member)| member))
    }

    /// Returns the maximum size of a new value that is kept in memory.
    pub fn inline_bytes_max(&self) -> usize {
        match inline_bytes_max(self.keys.len()) {
            lower @ ..INLINE_VALUE_BYTES_MAX if self.feature_level() >= LEVEL_8 => lower,
            _ => INLINE_VALUE_BYTES_MAX,
        }
    }

    /// Returns the name of the application that the data belongs to, if one is recorded.
    pub fn application(&self) -> Option<&str> {
        str::from_utf8(self.get(APPLICATION_KEY)?.inline_value()?).ok()
    }

    /// Returns the number of keys, sessions, lock entries and tokens.
    pub fn key_count(&self) -> u64 {
        let has_accounts = self.policy.accounts.revision > 0;
        let logins = self.keys.count_created(&KeyRange::prefix(LOGIN_PREFIX), u64::MAX);
        (self.keys.len() - logins - self.indexes.iter().len()) as u64
            - self.once_count()
            - u64::from(has_accounts)
            - self.record_count()
    }

    /// Returns the number of internal keys in which the cluster keeps facts about itself.
    pub fn record_count(&self) -> u64 {
        let records =
            [SUMMARY_KEY, HOLD_KEY, DEFERRED_COMPACTION_KEY, WALL_CLOCK_KEY, APPLICATION_KEY];
        records.iter().filter(|key| self.get(key).is_some()).count() as u64
    }

    /// Returns the log index of the last applied entry, or 0 if there is none.
    pub fn applied_index(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }

    /// Returns the approximate size of the keys and age lists in a checkpoint's bases, in bytes.
    pub fn index_bytes(&self) -> u64 {
        /// Typical size of the revisions, addresses and lengths of one record.
        const RECORD_OVERHEAD_BYTES: u64 = 32;
        let overhead_bytes = RECORD_OVERHEAD_BYTES * self.keys.len() as u64;
        self.data_bytes + self.once.data_bytes - self.stored_bytes
            + self.term_bytes
            + overhead_bytes
    }

    /// Returns the metadata for a snapshot of this state.
    pub fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last_applied, last_membership: (*self.membership).clone() }
    }

    /// Creates a mutable state from `view`, which must already be fully checkpointed.
    pub fn from_checkpointed(view: &Self) -> Self {
        Self { dirty: DirtySet::tracking_since(view.last_applied, view.revision), ..view.clone() }
    }
}
