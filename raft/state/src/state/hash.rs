//! An incrementally maintained hash of the entire state.
//!
//! Every key and every age has a 64-bit hash, and the state hash is their sum. It is therefore
//! independent of insertion order, and an update only subtracts the old hash and adds the new one.
//! Replicas with different hashes at the same log index have diverged. Bytes are hashed with XXH3
//! (Y. Collet, xxHash 0.8) and positions with SplitMix64 (G. Steele, D. Lea, C. Flood, "Fast
//! splittable pseudorandom number generators", OOPSLA 2014). The hash detects accidental
//! corruption, not tampering.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::state::ages::AgeList;
use crate::state::idempotency_table::IdempotencyEntry;

/// Returns the hash of a cached response. The reply is not hashed, because the other fields
/// determine it.
pub fn of_cached_response(entry: &IdempotencyEntry) -> u64 {
    let hash = xxh3_64_with_seed(entry.key().as_bytes(), !entry.revision());
    let fingerprint = entry.fingerprint();
    let fingerprint = u64::try_from(fingerprint >> 64).unwrap_or_default()
        ^ u64::try_from(fingerprint & u128::from(u64::MAX)).unwrap_or_default();
    splitmix64(hash ^ splitmix64(entry.expires_at_ms() ^ splitmix64(fingerprint)))
}

/// Returns the seed shared by all ages of one list.
pub(crate) fn list_seed(name: &str, created_revision: u64) -> u64 {
    xxh3_64_with_seed(name.as_bytes(), !created_revision)
}

/// Returns the hash of the age at `position` in a list. `seed` is the result of [`list_seed`].
pub(crate) fn of_age(seed: u64, position: usize, age: u8) -> u64 {
    splitmix64(seed ^ ((position as u64) << 8 | u64::from(age)))
}

/// Returns the hash of an entire age list.
pub fn of_age_list(name: &str, list: &AgeList) -> u64 {
    of_ages(name, list.created_revision(), 0, list.iter())
}

/// Returns the hash of consecutive ages of a list, starting at position `start`.
pub(crate) fn of_ages(
    name: &str,
    created_revision: u64,
    start: usize,
    ages: impl Iterator<Item = u8>,
) -> u64 {
    let name = list_seed(name, created_revision);
    (start..)
        .zip(ages)
        .fold(0, |sum, (position, age)| sum.wrapping_add(of_age(name, position, age)))
}

pub(crate) fn splitmix64(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
