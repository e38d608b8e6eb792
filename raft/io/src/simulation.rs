//! The switch by which the deterministic simulation of `hearthdb-raft` reaches the crates below it.
//!
//! A simulation runs whole clusters on one thread. On that thread, background work runs inline,
//! randomness is seeded, the log has a simulated disk, and files and buffers are small. A Cargo
//! feature cannot select this: Cargo would enable it in the `hearthd` that the tests start.
//!
//! Without debug assertions the switch is constant, so a release build contains none of this.

use std::cell::RefCell;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

thread_local! {
    /// `None` on threads that are not running a simulation.
    static RANDOM: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Makes this thread run a simulation, and seeds its randomness.
///
/// # Panics
/// Panics without debug assertions.
pub fn start(seed: u64) {
    RANDOM.set(Some(StdRng::seed_from_u64(seed)));
    assert!(is_active(), "simulations need debug assertions; use --profile simulation");
}

/// Returns whether this thread runs a simulation.
#[inline]
pub fn is_active() -> bool {
    with_rng(|_| ()).is_some()
}

/// Calls `draw` with the seeded generator. Returns `None` outside a simulation.
#[inline]
pub fn with_rng<T>(draw: impl FnOnce(&mut StdRng) -> T) -> Option<T> {
    if !cfg!(debug_assertions) {
        return None;
    }
    RANDOM.try_with(|random| random.try_borrow_mut().ok()?.as_mut().map(draw)).ok()?
}

/// Returns a random number in `0..bound`, which is seeded in a simulation.
pub fn random_below(bound: u64) -> u64 {
    with_rng(|random| random.random_range(0..bound)).unwrap_or_else(|| rand::random_range(0..bound))
}

/// Returns a new generator, which is seeded in a simulation.
pub fn fork_rng() -> StdRng {
    StdRng::seed_from_u64(with_rng(Rng::next_u64).unwrap_or_else(rand::random))
}
