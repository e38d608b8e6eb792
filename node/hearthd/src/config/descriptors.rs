//! Budgets file descriptors, so that clients and local programs cannot exhaust those needed for
//! storage and peers.
//!
//! Every connection, file and pipe uses a descriptor, and a checkpoint that cannot open a file
//! stops the node. The node therefore raises its limit as far as possible, reserves some
//! descriptors, and uses the rest to limit accepted connections and running programs.

use anyhow::Context;
use hearth_node::limits::ADMIN_CONNECTIONS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::options::NodeOptions;

/// Descriptors reserved for the state, the log, peer connections and permanently open files. This
/// is far more than they use.
const RESERVED_FDS: usize = 192;
/// Minimum descriptor limit that a node starts with.
const FD_LIMIT_MIN: usize = 256;
/// Descriptors used by a running program: its output pipe and its exit notifier.
const FDS_PER_PROGRAM: usize = 1 + hearth_sys::EXIT_NOTIFIER_FDS;

/// Returns how many of `connections_max` connections and `running_max` programs fit within the
/// limit that [`apply_budget`] will set, or `None` if the limit is too low for a node.
pub(crate) fn available_budget(
    admin_listen: Option<&str>,
    connections_max: usize,
    running_max: usize,
) -> Option<FdBudget> {
    let limit = limit_to_usize(hearth_sys::descriptor_limit_max());
    FdBudget::new(
        limit.saturating_sub(reserved_for_admin(admin_listen)),
        connections_max,
        running_max,
    )
}

fn reserved_for_admin(admin_listen: Option<&str>) -> usize {
    admin_listen.map_or(0, |_| ADMIN_CONNECTIONS_MAX)
}

/// Checks that the descriptor limit is high enough for [`apply_budget`], without changing anything.
///
/// # Errors
/// Fails if the limit is too low for a node.
pub(crate) fn check_limit(options: &NodeOptions) -> anyhow::Result<()> {
    compute_budget(limit_to_usize(hearth_sys::descriptor_limit_max()), options).map(drop)
}

/// Raises this process's descriptor limit as far as possible. Lowers `http.connections_max` and
/// `compute.local_program.running_max` to fit it, with a warning. The defaults already fit: see
/// [`available_budget`].
///
/// # Errors
/// Fails if the limit is too low for a node.
pub(crate) fn apply_budget(options: &mut NodeOptions) -> anyhow::Result<()> {
    let limit = raise_limit();
    let budget = compute_budget(limit, options)?;
    for (key, setting, allowed) in [
        ("http.connections_max", &mut options.connections_max, budget.connections),
        (
            "compute.local_program.running_max",
            &mut options.local_program.running_max,
            budget.programs,
        ),
    ] {
        if allowed < *setting {
            tracing::warn!(
                key,
                configured = *setting,
                effective = allowed,
                limit,
                "the configured value needs more file descriptors than are available; raise the \
                 limit (ulimit -n) or lower the value"
            );
            *setting = allowed;
        }
    }
    Ok(())
}

fn compute_budget(limit: usize, options: &NodeOptions) -> anyhow::Result<FdBudget> {
    let admin = reserved_for_admin(options.admin_listen.as_deref());
    let remaining = limit.saturating_sub(admin);
    FdBudget::new(
        remaining,
        options.connections_max,
        options.local_program.running_max,
    )
    .with_context(|| {
        format!(
            "the file descriptor limit is {limit}, but a node needs at least {}. Raise the limit \
             (ulimit -n)",
            FD_LIMIT_MIN + admin
        )
    })
}

/// Converts a resource limit to a number, where unlimited is `usize::MAX`.
fn limit_to_usize(limit: Option<u64>) -> usize {
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Raises the soft limit as far as the system allows, and returns the resulting limit.
fn raise_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let highest = hearth_sys::descriptor_limit_max();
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

/// The numbers of connections and running programs that the descriptor limit allows.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FdBudget {
    pub(crate) connections: usize,
    pub(crate) programs: usize,
}

impl FdBudget {
    /// Divides `limit` descriptors. Programs get at most half of the unreserved descriptors.
    /// Returns `None` if the limit is too low.
    fn new(limit: usize, connections_max: usize, running_max: usize) -> Option<Self> {
        let unreserved = limit.checked_sub(RESERVED_FDS).filter(|_| limit >= FD_LIMIT_MIN)?;
        let programs = running_max.min(unreserved / 2 / FDS_PER_PROGRAM);
        let connections = connections_max.min(unreserved - programs * FDS_PER_PROGRAM);
        Some(Self { connections, programs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_reserves_descriptors_for_the_node() {
        let budget_for = |limit| {
            FdBudget::new(limit, 20_000, 256).map(|budget| (budget.connections, budget.programs))
        };
        assert_eq!(budget_for(1_048_576), Some((20_000, 256)));
        if cfg!(target_os = "linux") {
            assert_eq!(budget_for(4096), Some((3392, 256)));
            assert_eq!(budget_for(1024), Some((416, 208)));
            assert_eq!(budget_for(256), Some((32, 16)));
        }
        assert_eq!(budget_for(255), None);
        for limit in 256..3000 {
            let (connections, programs) = budget_for(limit).unwrap();
            assert!(
                connections + FDS_PER_PROGRAM * programs + RESERVED_FDS <= limit
                    && connections > 0
                    && programs > 3
            );
        }
    }
}
