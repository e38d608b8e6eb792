//! The application that a node runs, which must be the one that its cluster has recorded.
//!
//! A node compares the names before it joins, when it opens its data, and
//! [while it runs](crate::store::maintenance::application). This protects against mistakes, not
//! against a node that gives a false name.

use hearthdb_model::terminal::shell_flag;

/// The program that uses the store.
#[derive(Debug, Clone)]
pub struct Application {
    /// The name that a cluster records.
    pub name: String,
    /// The version, which is only reported.
    pub version: String,
    /// The name of another application whose cluster this node may be a part of.
    pub accepted: Option<String>,
}

impl Application {
    /// Checks that this node may be a part of a cluster that has `recorded` this name, if any.
    pub(crate) fn check(&self, recorded: Option<&str>) -> Result<(), String> {
        match recorded {
            Some(other) if other != self.name && recorded != self.accepted.as_deref() => {
                Err(format!(
                    "the cluster belongs to the application {other:?}, but this program is {:?}. Correct \
                     data_dir, join or initial_cluster or, to take over the cluster and its data, start \
                     with {} (HEARTH_ACCEPT_APPLICATION for dev). To only \
                     repair its data, also add --store-only",
                    self.name,
                    shell_flag("--accept-application", other)
                ))
            }
            _ => Ok(()),
        }
    }
}
