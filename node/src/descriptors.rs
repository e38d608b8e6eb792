//! Descriptors, shared out so that clients and local programs cannot take what the disk and the other nodes need.
//!
//! Every connection, file and pipe takes one, and the kernel gives a process only so many. A checkpoint that gets none
//! ends the node. So as many as possible are asked for, some are set aside, and the rest bounds how many connections
//! are accepted and how many programs run.

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::options::NodeOptions;
use crate::limits::ADMIN_CONNECTIONS_MAX;
use crate::sys;

/// For the state, the log, connections between nodes, and what is open always; far more than they take.
const OWN: usize = 192;
/// The least that a node starts with.
const LEAST: usize = 256;
/// What a running program takes: its output, and what tells its end.
const PER_PROGRAM: usize = 1 + sys::EXIT_NOTIFIER_FDS;

/// Returns how many of `connections_max` connections and `running_max` programs fit within the limit that
/// [`share_out`] will set, or `None` if the limit is too low for a node.
pub(crate) fn available(
    admin_listen: Option<&str>,
    connections_max: usize,
    running_max: usize,
) -> Option<Shares> {
    let limit = number(sys::descriptor_limit_max());
    Shares::of(limit.saturating_sub(reserved_for_admin(admin_listen)), connections_max, running_max)
}

fn reserved_for_admin(admin_listen: Option<&str>) -> usize {
    admin_listen.map_or(0, |_| ADMIN_CONNECTIONS_MAX)
}

/// Refuses what [`share_out`] would refuse, and changes nothing.
///
/// # Errors
/// As there.
pub(crate) fn check(options: &NodeOptions) -> anyhow::Result<()> {
    shares(number(sys::descriptor_limit_max()), options).map(drop)
}

/// Raises the limit of this process as far as it may, and lowers `http.connections_max` and
/// `compute.local_program.running_max` to what it allows, with a warning. The defaults already fit: see [`available`].
///
/// # Errors
/// When there are not enough for a node.
pub(crate) fn share_out(options: &mut NodeOptions) -> anyhow::Result<()> {
    let limit = raise();
    let shares = shares(limit, options)?;
    for (key, wanted, share) in [
        ("http.connections_max", &mut options.connections_max, shares.connections),
        ("compute.local_program.running_max", &mut options.local_program.running_max, shares.programs),
    ] {
        if share < *wanted {
            tracing::warn!(
                key,
                configured = *wanted,
                effective = share,
                limit,
                "the configured value needs more file descriptors than are available; raise the limit (ulimit -n) or lower the value"
            );
            *wanted = share;
        }
    }
    Ok(())
}

fn shares(limit: usize, options: &NodeOptions) -> anyhow::Result<Shares> {
    let admin = reserved_for_admin(options.admin_listen.as_deref());
    let for_others = limit.saturating_sub(admin);
    Shares::of(for_others, options.connections_max, options.local_program.running_max).with_context(|| {
        format!(
            "this process may have {limit} descriptors open and needs {}: raise its limit (ulimit -n)",
            LEAST + admin
        )
    })
}

/// A limit as a number, which none is beyond.
fn number(limit: Option<u64>) -> usize {
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Raises the soft limit as far as the system allows, and gives the limit that holds then.
fn raise() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let highest = sys::descriptor_limit_max();
    let (soft, hard) = (number(current), number(highest));
    if soft >= hard {
        return hard;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: highest, maximum }) {
        Ok(()) => {
            tracing::info!(from = soft, to = hard, "raised the limit on descriptors");
            hard
        }
        Err(error) => {
            tracing::warn!(%error, soft, hard, "cannot raise the limit on descriptors");
            soft
        }
    }
}

/// Who may take how many.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    pub(crate) connections: usize,
    pub(crate) programs: usize,
}

impl Shares {
    /// Of `limit` descriptors; programs get half of what is left over at most. `None` when that is too little.
    fn of(limit: usize, connections_max: usize, running_max: usize) -> Option<Self> {
        let left = limit.checked_sub(OWN).filter(|_| limit >= LEAST)?;
        let programs = running_max.min(left / 2 / PER_PROGRAM);
        let connections = connections_max.min(left - programs * PER_PROGRAM);
        Some(Self { connections, programs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_node_needs_is_set_aside() {
        let of = |limit| Shares::of(limit, 20_000, 256).map(|shares| (shares.connections, shares.programs));
        assert_eq!(of(1_048_576), Some((20_000, 256)));
        if cfg!(target_os = "linux") {
            assert_eq!(of(4096), Some((3392, 256)));
            assert_eq!(of(1024), Some((416, 208)));
            assert_eq!(of(256), Some((32, 16)));
        }
        assert_eq!(of(255), None);
        for limit in 256..3000 {
            let (connections, programs) = of(limit).unwrap();
            assert!(connections + PER_PROGRAM * programs + OWN <= limit && connections > 0 && programs > 3);
        }
    }
}
