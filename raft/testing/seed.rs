//! Reproducible random seeds for tests.

/// Returns `HEARTH_TEST_SEED` if it is a number, and a random seed otherwise. Prints the seed so
/// that it appears in the output of a failed test.
pub(crate) fn seed() -> u64 {
    let given = std::env::var("HEARTH_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let seed = given.unwrap_or_else(rand::random);
    println!("HEARTH_TEST_SEED={seed}");
    seed
}
