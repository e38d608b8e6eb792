//! Budgets file descriptors, so that clients and the application cannot exhaust those needed for
//! storage and peers.
//!
//! Every connection, file and pipe uses a descriptor, and a checkpoint that cannot open a file
//! has to wait. The node therefore raises its limit as far as possible, reserves some
//! descriptors, and shares the rest between accepted connections and the application.

use anyhow::ensure;
use hearthdb_server::limits::ADMIN_CONNECTIONS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::options::NodeOptions;

/// Descriptors reserved for the state, the log, peer connections and permanently open files,
/// besides the value files. This is far more than they use.
const RESERVED_FDS: usize = 160;
/// Minimum descriptor limit that a node starts with.
const FD_LIMIT_MIN: usize = 256;

/// Returns how many descriptors clients and the application may use after [`raise_limit`].
///
/// # Errors
/// Fails if the limit is too low for a node.
pub(crate) fn available(admin_listen: Option<&str>) -> anyhow::Result<usize> {
    unreserved(limit_to_usize(hearthdb_sys::descriptor_limit_max()), admin_listen)
}

/// Number of equal shares of the descriptors if there is an `app.listen`: for the connections to
/// Hearth's APIs, the connections to the application, a file for the request on each of those, and a
/// file for each further HTTP/2 request.
pub(super) const SHARES: usize = 4;

/// Lowers the connection limits to fit `limit`, with a warning. Their defaults already fit what is
/// [`available`].
///
/// # Errors
/// Fails if the limit is too low for a node.
pub(crate) fn apply_budget(options: &mut NodeOptions, limit: usize) -> anyhow::Result<()> {
    let unreserved = unreserved(limit, options.admin_listen.as_deref())?;
    let mut allowed = unreserved - options.application_descriptors.min(unreserved / 2);
    let lower = |key, configured: &mut usize, allowed| {
        if allowed < *configured {
            tracing::warn!("{key}: {}", lowered_warning(*configured, allowed));
            *configured = allowed;
        }
    };
    if options.app.listen.is_some() {
        allowed /= SHARES;
        lower("app.connections_max", &mut options.app.connections_max, allowed);
        options.app.extra_streams_max = allowed;
    }
    lower("http.connections_max", &mut options.connections_max, allowed);
    Ok(())
}

pub(crate) fn lowered_warning(configured: usize, allowed: usize) -> String {
    format!(
        "{configured} needs more file descriptors than are available, so {allowed} is used. Raise \
         the limit (ulimit -n) or lower the value"
    )
}

/// Returns the soft limit.
pub(crate) fn current_limit() -> usize {
    limit_to_usize(getrlimit(Resource::Nofile).current)
}

/// Converts a resource limit to a number, where unlimited is `usize::MAX`.
fn limit_to_usize(limit: Option<u64>) -> usize {
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Raises the soft limit as far as the system allows, and returns the resulting limit.
pub(crate) fn raise_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let highest = hearthdb_sys::descriptor_limit_max();
    let (soft, hard) = (limit_to_usize(current), limit_to_usize(highest));
    if soft >= hard {
        return hard;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: highest, maximum }) {
        Ok(()) => {
            tracing::info!(from = soft, to = hard, "raised the file descriptor limit");
            hard
        }
        Err(error) => {
            tracing::warn!(%error, soft, hard, "cannot raise the file descriptor limit");
            soft
        }
    }
}

/// Returns how many of `limit` descriptors clients and the application may use.
fn unreserved(limit: usize, admin_listen: Option<&str>) -> anyhow::Result<usize> {
    let admin = admin_listen.map_or(0, |_| ADMIN_CONNECTIONS_MAX);
    let limit_min = FD_LIMIT_MIN + admin;
    ensure!(
        limit >= limit_min,
        "the file descriptor limit is {limit}, but a node needs at least {limit_min}. Raise the \
         limit (ulimit -n)"
    );
    Ok(limit
        - admin
        - RESERVED_FDS
        - hearthdb_state::value_log::directory::open_value_files_max(limit))
}
