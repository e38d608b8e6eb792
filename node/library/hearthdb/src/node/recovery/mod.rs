//! The subcommands `bootstrap`, `restore` and `recover`, which work on a data directory without
//! running a node.

pub(crate) mod bootstrap;
mod progress;
pub(crate) mod recover;
mod report;
pub(crate) mod restore;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail};
use hearthdb_raft::{DOWNTIME_MAX, TokenPolicy};

use crate::node::recovery::report::format_timestamp;

/// Fails if the system clock is implausibly far ahead of data from `saved_ms`, which is 0 if
/// unknown. A wrong clock would drop every key with a TTL, and would start the revisions so high
/// that those of a later restore are lower.
fn check_clock(saved_ms: u64, remedy: &str) -> anyhow::Result<()> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let age = now.saturating_sub(Duration::from_millis(saved_ms));
    if saved_ms > 0 && age >= DOWNTIME_MAX {
        bail!(
            "the system clock shows {}, which is {} days after the data was saved, at {}. From {} \
             days on, the clock is assumed to be wrong; nothing was changed. Correct the clock, \
             or {remedy} if it is right",
            format_timestamp(now.as_secs().saturating_mul(1000)),
            age.as_secs() / 86_400,
            format_timestamp(saved_ms),
            DOWNTIME_MAX.as_secs() / 86_400
        );
    }
    Ok(())
}

fn token_policy(keep_tokens: bool) -> TokenPolicy {
    if keep_tokens { TokenPolicy::Keep } else { TokenPolicy::Drop }
}

/// Switches from root to the owner of `data_dir`, or of its closest existing parent, so that the
/// node can use the files that this process creates.
fn switch_to_owner(data_dir: &Path) -> anyhow::Result<()> {
    let owner = std::path::absolute(data_dir)?.ancestors().find_map(|path| path.metadata().ok());
    match owner.filter(|owner| owner.uid() != 0 && rustix::process::geteuid().is_root()) {
        Some(owner) => hearthdb_sys::switch_user(owner.uid(), owner.gid()).with_context(|| {
            format!("cannot switch to user {}, the owner of {}", owner.uid(), data_dir.display())
        }),
        None => Ok(()),
    }
}
