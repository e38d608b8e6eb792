//! The diagnostics that `hearth diagnose` collects.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The file that describes what the others omit. Up to release 0.7.0, a member lacks it, and its files
/// may quote keys and values.
pub const OMISSIONS_FILE: &str = "omissions.txt";

/// The diagnostics of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Diagnosis {
    /// The name of the member.
    pub node: String,
    /// File contents by name: `node.json`, `cluster.json` (this member's view of the cluster),
    /// `ready.txt`, `config.toml` (without secrets), `metrics.txt`, `logs.ndjson`, `machine.txt`,
    /// `disk.txt` and `omissions.txt`. Future versions may add files.
    pub files: BTreeMap<String, String>,
    /// The reason why the diagnostics could not be collected. Null on success.
    pub error: Option<String>,
}
