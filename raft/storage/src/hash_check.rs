//! Hash checks: recomputes the hash of the entire state at a log index common to all replicas.
//!
//! **Design.** [`State::hash`] is maintained incrementally, so it cannot detect memory corruption.
//! A *hash-check entry* (`Op::HashCheck`) is a log entry that changes
//! nothing. Each replica takes a view right after applying it and hashes the view's contents. Two
//! replicas are equal if both hashes match at the same entry.
//!
//! **Secondary indexes.** A record's hash is added once more for each of its terms, and subtracted
//! for each of its entries in an index. These cancel out only if the indexes match the records.
//!
//! **Resource use.** Only the latest hash check matters, so a new one cancels the previous one. The
//! view is released as soon as hashing ends, so it retains only the data overwritten in the
//! meantime, which [`HeldViews`] bounds. Hashing runs on a low-priority thread that is throttled to a
//! 50% duty cycle.
//!
//! **Known limitations.** As in [`State::hash`], the reply inside a cached response is not hashed.
//! A value in a file is represented by its digest, so no file is read. The scrub verifies files.

use std::sync::Arc;

use hearthdb_io::threads::background;
use hearthdb_io::threads::throttle::{Throttle, ThrottleControl};
use hearthdb_state::snapshot::items;
use hearthdb_state::snapshot::items::StateEntry;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::hash;
use parking_lot::Mutex;

use crate::held_views::HeldViews;

/// Number of keys, age lists and cached responses hashed between throttle checks.
const ENTRIES_PER_CHECK: usize = 64;

/// The two hashes of a state. They are equal unless memory is corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateDigest {
    /// The hash recomputed from the contents.
    pub recomputed: u64,
    /// The incrementally maintained hash.
    pub incremental: u64,
}

impl StateDigest {
    /// Returns whether the contents match what was written.
    pub fn is_consistent(self) -> bool {
        self.recomputed == self.incremental
    }
}

/// The progress of a hash check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HashStatus {
    /// The hash is being computed.
    InProgress,
    Done(StateDigest),
    /// Hashing failed for the given reason.
    Failed(String),
}

/// Tracks the latest hash check. Cheap to clone.
#[derive(Clone, Default)]
pub struct HashChecks(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The log index and status of the latest hash check.
    latest: Mutex<Option<(u64, HashStatus)>>,
    throttle_control: ThrottleControl,
}

impl HashChecks {
    /// Starts hashing `view`, the state right after a hash-check entry, in the background.
    pub fn start(&self, view: State, held_views: &HeldViews) {
        let (checks, index) = (self.clone(), view.applied_index());
        *self.0.latest.lock() = Some((index, HashStatus::InProgress));
        let view = held_views.hold(view);
        let hashing = background::run("state-hash", move || {
            let should_continue = || checks.status_at(index).is_some() && view.check().is_ok();
            let digest = digest(&view.get()?, &checks.0.throttle_control, should_continue);
            view.check().map(|()| digest)
        });
        let checks = self.clone();
        tokio::spawn(async move {
            let status = match hashing.await {
                Ok(Some(digest)) => HashStatus::Done(digest),
                // A newer hash check has superseded this one.
                Ok(None) => return,
                Err(error) => HashStatus::Failed(error.to_string()),
            };
            if let Some((latest_index, latest_status)) = &mut *checks.0.latest.lock()
                && *latest_index == index
            {
                *latest_status = status;
            }
        });
    }

    /// Returns the status of the hash check at log index `index`, or `None` if the latest check is
    /// not at that index.
    pub fn status_at(&self, index: u64) -> Option<HashStatus> {
        let (latest_index, status) = self.0.latest.lock().clone()?;
        (latest_index == index).then_some(status)
    }

    /// Returns whether the latest hash check is still running.
    pub fn is_in_progress(&self) -> bool {
        matches!(*self.0.latest.lock(), Some((_, HashStatus::InProgress)))
    }
}

/// Returns whether the contents of `view` still match its hash. Is not throttled.
pub(crate) fn is_memory_intact(view: &State) -> bool {
    let throttle_control = ThrottleControl::default();
    throttle_control.disable();
    digest(view, &throttle_control, || true).is_some_and(StateDigest::is_consistent)
}

/// Hashes all of `view`. Returns `None` if `should_continue` returns false first.
fn digest(
    view: &State,
    throttle_control: &ThrottleControl,
    should_continue: impl Fn() -> bool,
) -> Option<StateDigest> {
    let mut throttle = Throttle::new(throttle_control);
    let mut recomputed = 0_u64;
    let contents = items::entries(view, items::START).map(|entry| match entry {
        StateEntry::Key(it) => it.hash().wrapping_mul(1 + it.terms().count() as u64),
        StateEntry::Ages(name, list) => hash::of_age_list(name, list),
        StateEntry::CachedResponse(response) => hash::of_cached_response(response),
    });
    let index_entries = view.index_trees.entry_hashes().map(u64::wrapping_neg);
    for (number, hash) in contents.chain(index_entries).enumerate() {
        recomputed = recomputed.wrapping_add(hash);
        if number % ENTRIES_PER_CHECK == 0 {
            throttle.pause();
            if !should_continue() {
                return None;
            }
        }
    }
    Some(StateDigest { recomputed, incremental: view.hash })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hearthdb_state::state::record::{Record, ValueV1};

    use super::*;
    use crate::testing::fixtures::{apply_next, put, sample_state, set_term};

    /// Returns a copy of `state` with one bit flipped in the value of `key`.
    fn with_bit_flip(state: &State, key: &str) -> State {
        let mut state = state.clone();
        let slot = state.get(key).unwrap();
        let mut value = slot.inline_value().unwrap().to_vec();
        value[0] ^= 1;
        let record = Record::new(slot.key(), &slot.metadata(), ValueV1::Inline(&value));
        state.keys.insert(&record);
        state
    }

    async fn wait_for_digest(checks: &HashChecks, index: u64) -> StateDigest {
        loop {
            match checks.status_at(index).unwrap() {
                HashStatus::InProgress => tokio::time::sleep(Duration::from_millis(1)).await,
                HashStatus::Done(digest) => return digest,
                HashStatus::Failed(reason) => panic!("{reason}"),
            }
        }
    }

    #[tokio::test]
    async fn bit_flip_changes_only_recomputed_hash() {
        let state = sample_state();
        let (index, checks) = (state.applied_index(), HashChecks::default());
        checks.start(state.clone(), &HeldViews::default());
        let healthy = wait_for_digest(&checks, index).await;
        assert!(healthy.is_consistent() && healthy.incremental == state.hash, "{healthy:?}");
        checks.start(with_bit_flip(&state, "a"), &HeldViews::default());
        let corrupt = wait_for_digest(&checks, index).await;
        assert!(
            !corrupt.is_consistent() && corrupt.incremental == healthy.incremental,
            "{corrupt:?}"
        );
    }

    #[tokio::test]
    async fn new_hash_check_supersedes_previous() {
        let mut state = sample_state();
        let checks = HashChecks::default();
        let first = state.applied_index();
        checks.start(state.clone(), &HeldViews::default());
        apply_next(&mut state, put("b", b"2"));
        checks.start(state, &HeldViews::default());
        assert_eq!(checks.status_at(first), None);
        assert!(wait_for_digest(&checks, first + 1).await.is_consistent());
    }

    #[test]
    fn detects_wrong_terms_and_index_entries() {
        let mut state = sample_state();
        set_term(&mut state, "a", 0, Some("1"));
        set_term(&mut state, "large", 0, Some("2"));
        for (key, id, term) in
            [("a", 0, None), ("a", 0, Some("3")), ("a", 1, Some("1")), ("a/b", 0, Some("1"))]
        {
            let mut other = state.clone();
            set_term(&mut other, key, id, term);
            assert!(is_memory_intact(&other), "{key} {id} {term:?}");
            let wrong_term = State { hash: state.hash, ..other.clone() };
            let wrong_tree = State { index_trees: other.index_trees, ..state.clone() };
            assert!(![wrong_term, wrong_tree].iter().any(is_memory_intact), "{key} {id} {term:?}");
        }
    }

    #[test]
    fn hashing_stops_when_cancelled() {
        assert_eq!(digest(&sample_state(), &ThrottleControl::default(), || false), None);
    }
}
