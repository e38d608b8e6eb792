//! Deliberately injected bugs, used to verify that the tests detect them.
//!
//! They exist only with the `mutations` feature, which no release build enables. Without it, every
//! injection point compiles to nothing. `RAFT_MUTATION` selects the bug that a process runs with.
//! `.ci/checks/mutations` runs all of them, and `docs/internals/testing.md` lists the check that
//! detects each one.

/// Returns whether the mutation `name` is enabled in this process.
#[cfg(feature = "mutations")]
pub(crate) fn is(name: &str) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    CHOSEN
        .get_or_init(|| std::env::var("RAFT_MUTATION").ok())
        .as_deref()
        == Some(name)
}

/// Always returns false, because the `mutations` feature is disabled.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub(crate) const fn is(_name: &str) -> bool {
    false
}
