//! Reproducible randomness. A failing run prints its seed, which can be passed to the next run.

use std::cell::Cell;
use std::sync::OnceLock;

use rand::SeedableRng;
use rand::rngs::StdRng;

/// The environment variable that sets the seed, as a decimal `u64`.
pub const SEED_VARIABLE: &str = "HEARTH_TEST_SEED";

/// Returns this process's seed: [`SEED_VARIABLE`] if it holds a number, or else a random one. It is
/// printed once per thread, so that the captured output of every test includes it.
pub fn seed() -> u64 {
    static SEED: OnceLock<u64> = OnceLock::new();
    thread_local!(static IS_PRINTED: Cell<bool> = const { Cell::new(false) });
    let seed = *SEED.get_or_init(|| {
        let configured = std::env::var(SEED_VARIABLE).ok().and_then(|text| text.parse().ok());
        configured.unwrap_or_else(rand::random)
    });
    if !IS_PRINTED.replace(true) {
        eprintln!("{SEED_VARIABLE}={seed}");
    }
    seed
}

/// Returns an independent RNG for `stream`, derived from this run's seed. One writer's random
/// sequence therefore does not depend on how other writers are scheduled.
pub fn rng(stream: u64) -> StdRng {
    StdRng::seed_from_u64(seed() ^ stream.wrapping_mul(0x9E37_79B9_7F4A_7C15))
}
