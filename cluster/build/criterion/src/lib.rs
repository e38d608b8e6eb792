//! Empty replacement for `criterion`, which porcupine-rs 0.3.0 declares as a normal dependency
//! although only its benchmarks use it. See `findings/porcupine-rs-compiles-criterion.sh`.
//!
//! Remove it when porcupine-rs makes `criterion` a dev-dependency.
