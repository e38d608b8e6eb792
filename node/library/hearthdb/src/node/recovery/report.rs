//! The report on a new cluster, which a restore and a recovery share.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use hearthdb_model::terminal::quote_path;
use hearthdb_raft::{NewCluster, RestoreCounts};

pub(super) const CLOCK_WARNING: &str = "the system time is earlier than the time of a previous restore. Revisions still increase, \
    but could repeat if an older backup is restored later. Check the system clock";

pub(super) fn format_timestamp(unix_ms: u64) -> String {
    /// The last second of the year 9999, beyond which formatting fails. The header is not verified
    /// yet.
    const MAX_MS: u64 = 253_402_300_799_000;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_MS)))
        .to_string()
}

/// Prints warnings about a new cluster to standard error.
pub(super) fn print_warnings(cluster: &NewCluster, data_dir: &Path) -> io::Result<()> {
    let mut stderr = io::stderr();
    if cluster.counts.kept_tokens > 0 {
        writeln!(
            stderr,
            "warning: tokens that were revoked after revision {} are valid again. Review \
             `hearth token list` and revoke them before clients connect",
            cluster.source_revision
        )?;
    }
    if cluster.is_clock_behind {
        writeln!(stderr, "warning: {CLOCK_WARNING}")?;
    }
    if rustix::process::geteuid().is_root() {
        let dir = quote_path(data_dir);
        writeln!(
            stderr,
            "note: {dir} belongs to root. If the node runs as another user, run `chown \
             -R USER: {dir}`"
        )?;
    }
    Ok(())
}

pub(super) fn format_cluster(cluster: &NewCluster) -> String {
    let NewCluster { cluster_id, name, revision, source_revision, .. } = cluster;
    format!(
        "{name} is the only member of the new cluster {cluster_id:032x}.\n\
         It has the data of revision {source_revision}, and continues at revision {revision}.\n"
    )
}

pub(super) fn format_counts(counts: &RestoreCounts) -> String {
    let RestoreCounts {
        keys,
        age_lists,
        expired_keys,
        session_keys,
        kept_sessions,
        dropped_sessions,
        web_sessions,
        locks,
        kept_tokens,
        dropped_tokens,
        enabled_users,
        ..
    } = counts;
    let access = match enabled_users {
        0 => "No users are enabled, so only the security settings restrict access".to_owned(),
        users => format!("Enabled users: {users}"),
    };
    format!(
        "Kept: keys {keys}, age lists {age_lists}, sessions {kept_sessions}, API tokens \
         {kept_tokens}.\n\
         Dropped: web sessions {web_sessions}, sessions {dropped_sessions}, locks {locks}, session \
         keys {session_keys}, expired keys {expired_keys}, API tokens {dropped_tokens}.\n\
         {access}.\n"
    )
}

pub(super) fn format_queues(counts: &RestoreCounts) -> String {
    let RestoreCounts { jobs, due_jobs, schedules, are_queues_paused, .. } = counts;
    let work = format!("jobs {jobs} (due {due_jobs}), schedules {schedules}");
    match (jobs + schedules, are_queues_paused) {
        (_, true) => format!("All queues and schedules are paused: {work}.\n"),
        (0, false) => String::new(),
        (_, false) => format!("The application will run: {work}.\n"),
    }
}

pub(super) fn format_next_steps(
    NewCluster { name, counts, .. }: &NewCluster,
    data_dir: &Path,
) -> String {
    let (condition, last_step) = if counts.are_queues_paused {
        (
            ", unless this is a copy beside it",
            "  4. To let an application run its jobs and singletons, run `hearth queue resume --all`. Jobs that\n     \
             have completed in the old cluster meanwhile run again, so do not do that on a copy.\n",
        )
    } else {
        ("", "")
    };
    format!(
        "Next steps:\n  1. Stop all nodes of the old cluster{condition}.\n  2. Start {name} with its usual \
         configuration and data_dir {}.\n  3. On each other node, delete the contents of \
         data_dir, and start the node with --join set to\n     the peer address of {name}. Do not \
         bootstrap.\n{last_step}",
        data_dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_kept_and_dropped_data() {
        let counts = RestoreCounts {
            keys: 1,
            age_lists: 2,
            expired_keys: 3,
            session_keys: 4,
            kept_sessions: 10,
            dropped_sessions: 5,
            web_sessions: 11,
            locks: 6,
            kept_tokens: 0,
            dropped_tokens: 7,
            enabled_users: 0,
            jobs: 9,
            due_jobs: 8,
            schedules: 1,
            are_queues_paused: true,
        };
        let cluster = NewCluster {
            cluster_id: 0xcd,
            name: "n1".to_owned(),
            revision: 900,
            source_revision: 8,
            counts,
            is_clock_behind: false,
            previous_data: None,
        };
        let expected = "\
n1 is the only member of the new cluster 000000000000000000000000000000cd.
It has the data of revision 8, and continues at revision 900.
Kept: keys 1, age lists 2, sessions 10, API tokens 0.
Dropped: web sessions 11, sessions 5, locks 6, session keys 4, expired keys 3, API tokens 7.
No users are enabled, so only the security settings restrict access.
All queues and schedules are paused: jobs 9 (due 8), schedules 1.
";
        let counts = format_counts(&cluster.counts) + &format_queues(&cluster.counts);
        assert_eq!(format_cluster(&cluster) + &counts, expected);
        assert!(
            format_next_steps(&cluster, Path::new("d")).contains("`hearth queue resume --all`")
        );
    }
}
