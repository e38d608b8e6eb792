//! Bugs on purpose, to see that the tests find them.
//!
//! They are there only with the feature `mutations`, which nothing that ships has: without it each place is compiled to
//! nothing. `RAFT_MUTATION` names the one that a process has. `.ci/checks/mutations` tries all of them, and
//! `docs/testing.md` says what found each.

/// Whether this process has the bug `name`.
#[cfg(feature = "mutations")]
pub(crate) fn is(name: &str) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("RAFT_MUTATION").ok()).as_deref() == Some(name)
}

/// Never.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub(crate) const fn is(_name: &str) -> bool {
    false
}
