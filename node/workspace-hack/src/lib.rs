//! An empty crate that unifies the features of the dependencies shared by `hearthd`, `hearth` and
//! the tests.
//!
//! Cargo resolves features for the selected packages only. Without this crate, building one after
//! the other would recompile tokio, hyper, rustls and everything that depends on them.
//! tokio's test clock must not be in the programs, so the tests that need it have the feature
//! `simulation`.
//! `.ci/checks/features` names any dependency that is missing from the manifest.
