//! The subcommands `bootstrap`, `restore` and `recover`, which work on a data directory without
//! running a node.

use std::fmt::Write as _;
use std::io::{self, BufRead, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail};
#[cfg(feature = "etcd")]
use hearthdb_etcd::snapshot::Snapshot;
use hearthdb_raft::{
    ClusterOrigin, DOWNTIME_MAX, NewCluster, QueuePolicy, RestoreCounts, RevisionPolicy,
    StoreOptions, SurvivingNode, SurvivingState, TokenPolicy,
};
use hearthdb_server::addresses::{parse_address, parse_name};
use hearthdb_server::audit;
use hearthdb_state::types::member::Member;
use hearthdb_storage::disk::data_dir::Identity;
use tokio::runtime::Handle;

use crate::backups::location::BackupLocation;

/// The arguments of `bootstrap`.
#[derive(Debug, clap::Args)]
pub struct BootstrapOptions {
    /// The data directory of the initial member whose name sorts first
    #[arg(long, env = "HEARTH_DATA_DIR", default_value = "./hearth-data", value_name = "DIR")]
    data_dir: PathBuf,
    /// Keep the cluster in this directory, although it formed unattended beside an older one
    #[arg(long)]
    confirm: bool,
}

/// The arguments of `restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreOptions {
    /// A file, an s3:// URL, or - for stdin. A directory or S3 prefix selects its newest scheduled
    /// backup, if all are from one cluster. A file may also be an etcd snapshot
    #[arg(value_name = "BACKUP")]
    backup: BackupLocation,
    /// The node's data directory, new or empty
    #[arg(long, env = "HEARTH_DATA_DIR", default_value = "./hearth-data", value_name = "DIR")]
    data_dir: PathBuf,
    /// The node's name
    #[arg(long, env = "HEARTH_NAME", default_value = "n1", value_parser = parse_name)]
    name: String,
    /// The address at which other nodes will reach this node
    #[arg(
        long,
        env = "HEARTH_PEER_ADVERTISE",
        default_value = "127.0.0.1:7080",
        value_name = "HOST:PORT",
        value_parser = parse_address
    )]
    peer_advertise: String,
    /// Keep API tokens. Tokens revoked after the backup was taken become valid again
    #[arg(long)]
    keep_tokens: bool,
    /// Pause all queues, so that a copy of production runs no jobs
    #[arg(long)]
    pause_queues: bool,
    /// Proceed even if the system clock makes the data 28 or more days old
    #[arg(long)]
    trust_clock: bool,
    /// Continue the revisions of an etcd snapshot, so that watches resume. Safe only if no client has
    /// seen a later revision
    #[arg(long)]
    keep_revision: bool,
    /// Accept an etcd snapshot without a valid checksum, such as a copy of member/snap/db
    #[arg(long)]
    skip_hash_check: bool,
    /// For `hearth backup inspect`: only check that an etcd snapshot can be restored
    #[arg(long, hide = true)]
    check_snapshot: bool,
}

/// The arguments of `recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverOptions {
    /// The data directory of the surviving node
    #[arg(long, env = "HEARTH_DATA_DIR", default_value = "./hearth-data", value_name = "DIR")]
    data_dir: PathBuf,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Keep API tokens. Tokens revoked after this node's last log entry become valid again
    #[arg(long)]
    keep_tokens: bool,
    /// Leave out the values and log entries that this node cannot read, and list them
    #[arg(long)]
    omit_damaged: bool,
    /// Proceed even if the system clock makes the data 28 or more days old
    #[arg(long)]
    trust_clock: bool,
}

/// Authorizes a one-time bootstrap or confirms one, and returns the message for the operator.
///
/// # Errors
/// Fails if the directory already belongs to a cluster or cannot be written.
pub fn bootstrap(
    BootstrapOptions { data_dir, confirm }: &BootstrapOptions,
) -> anyhow::Result<String> {
    switch_to_owner(data_dir)?;
    if *confirm {
        let Identity { cluster_id, name, .. } =
            hearthdb_storage::disk::data_dir::confirm_cluster(data_dir)?;
        return Ok(format!(
            "Confirmed cluster {cluster_id:032x}, to which {name} belongs. It will not stop for an \
             older one.\nIf it has stopped, start {name}, and then the other members.\n"
        ));
    }
    let is_new = !data_dir.exists();
    hearthdb_storage::disk::data_dir::request_bootstrap(data_dir)?;
    if is_new {
        writeln!(
            io::stderr(),
            "note: created {}. Check that it is the node's data_dir",
            data_dir.display()
        )?;
    }
    Ok(format!(
        "The node in {} may now create a new cluster, if its name sorts first in initial_cluster.\n\
         The cluster is created when the initial members are running. \
         Check with `hearth health`.\n",
        data_dir.display()
    ))
}

/// Restores a backup into an empty data directory, and returns the report.
///
/// # Errors
/// Fails without changing anything if the backup is invalid or the directory is not empty. After an
/// interruption, the node refuses to start until a restore succeeds.
pub async fn restore(options: RestoreOptions) -> anyhow::Result<String> {
    let data_dir = &options.data_dir;
    // Open the backup before dropping privileges, because it may be readable only by root.
    let clock_remedy = (!options.trust_clock).then_some("pass --trust-clock");
    let (source, description) =
        Source::open(&options.backup, clock_remedy, options.skip_hash_check).await?;
    if matches!(source, Source::Backup(_)) && (options.keep_revision || options.skip_hash_check) {
        bail!("--keep-revision and --skip-hash-check apply only to an etcd snapshot. Omit them");
    }
    if options.pause_queues && !matches!(source, Source::Backup(_)) {
        bail!("--pause-queues applies only to a backup of Hearth. Omit it");
    }
    if options.check_snapshot {
        return source.check_snapshot().map(|()| String::new());
    }
    switch_to_owner(data_dir)?;
    let member = Member::new(options.name, options.peer_advertise);
    let revisions = if options.keep_revision { RevisionPolicy::Keep } else { RevisionPolicy::Bump };
    let tokens = token_policy(options.keep_tokens);
    let queues = if options.pause_queues { QueuePolicy::Pause } else { QueuePolicy::Keep };
    let origin = ClusterOrigin::Operator;
    let (cluster, summary) =
        source.restore(data_dir, member, origin, tokens, queues, revisions).await?;
    print_warnings(&cluster, data_dir)?;
    Ok(format!("Restored {description}.\n{summary}\n{}", format_next_steps(&cluster, data_dir)))
}

/// Restores `bootstrap_backup` into the data directory of a starting node.
pub(crate) async fn restore_at_startup(
    backup: &BackupLocation,
    store: &StoreOptions,
) -> anyhow::Result<()> {
    let opened =
        Source::open(backup, Some("use the subcommand `restore --trust-clock`"), false).await;
    let (source, description) = opened.context("bootstrap_backup")?;
    tracing::info!(source = description, "restoring a backup");
    let (data_dir, member) =
        (store.data_dir.clone(), Member::new(&store.name, &store.peer_advertise));
    // Restore on a separate thread, so that the node still responds to signals.
    let restore = move || {
        let (origin, tokens) = (ClusterOrigin::Unattended, TokenPolicy::Drop);
        let restore = source.restore(
            &data_dir,
            member,
            origin,
            tokens,
            QueuePolicy::Keep,
            RevisionPolicy::Bump,
        );
        Handle::current().block_on(restore)
    };
    let restored = tokio::task::spawn_blocking(restore).await?;
    audit::record_internal("restore", &description, restored.is_ok());
    let (cluster, summary) = restored.context("bootstrap_backup")?;
    tracing::info!("{}", summary.replace('\n', " "));
    if cluster.is_clock_behind {
        tracing::warn!("{CLOCK_WARNING}");
    }
    Ok(())
}

/// The input of a restore.
enum Source {
    Backup(Box<hearthdb_storage::backup::BackupReader>),
    #[cfg(feature = "etcd")]
    EtcdSnapshot {
        file: std::fs::File,
        skip_hash_check: bool,
    },
}

#[cfg_attr(not(feature = "etcd"), expect(unused_variables, reason = "options for etcd snapshots"))]
impl Source {
    /// Returns the source and its description. With `clock_remedy`, calls [`check_clock`].
    async fn open(
        at: &BackupLocation,
        clock_remedy: Option<&str>,
        skip_hash_check: bool,
    ) -> anyhow::Result<(Self, String)> {
        #[cfg(feature = "etcd")]
        if let BackupLocation::Path(path) = at
            && hearthdb_etcd_api::snapshot::is_snapshot(path)
        {
            return Ok((
                Self::EtcdSnapshot { file: std::fs::File::open(path)?, skip_hash_check },
                format!("the etcd snapshot {at}"),
            ));
        }
        let (reader, name) = at.open().await?;
        let taken_ms = reader.header.taken_ms();
        clock_remedy.map_or(Ok(()), |remedy| check_clock(taken_ms, remedy))?;
        Ok((
            Self::Backup(reader.into()),
            format!("{name}, taken at {}", format_timestamp(taken_ms)),
        ))
    }

    fn check_snapshot(self) -> anyhow::Result<()> {
        match self {
            #[cfg(feature = "etcd")]
            Self::EtcdSnapshot { file, skip_hash_check } => {
                Snapshot::open(file, skip_hash_check)?.check()
            }
            Self::Backup(_) => bail!("--check-snapshot applies only to an etcd snapshot"),
        }
    }

    /// Returns the new cluster and its summary.
    async fn restore(
        self,
        data_dir: &Path,
        member: Member,
        origin: ClusterOrigin,
        tokens: TokenPolicy,
        queues: QueuePolicy,
        revisions: RevisionPolicy,
    ) -> anyhow::Result<(NewCluster, String)> {
        let (cluster, counts) = match self {
            #[cfg(feature = "etcd")]
            Self::EtcdSnapshot { file, skip_hash_check } => {
                Snapshot::open(file, skip_hash_check)?
                    .restore(data_dir, member, origin, revisions)
                    .await?
            }
            Self::Backup(reader) => {
                let cluster =
                    hearthdb_raft::restore(*reader, data_dir, member, origin, tokens, queues)
                        .await?;
                let counts = format_counts(&cluster.counts);
                (cluster, counts)
            }
        };
        let summary = format_cluster(&cluster) + &counts;
        Ok((cluster, summary))
    }
}

/// Reports the state of a stopped node, asks for confirmation, and makes the node the only member
/// of a new cluster.
///
/// # Errors
/// Fails if recovery is not possible or the operator declines. A damaged log is salvaged even then,
/// as at a start.
pub async fn recover(options: RecoverOptions) -> anyhow::Result<String> {
    let data_dir = &options.data_dir;
    switch_to_owner(data_dir)?;
    let survivor = SurvivingNode::inspect(data_dir).await?;
    for key in &survivor.damaged_keys {
        let key = key.to_string_lossy();
        writeln!(io::stderr(), "The value of {key:?} is unreadable.").context("standard error")?;
    }
    for key in &survivor.uncertain_keys {
        let key = key.to_string_lossy();
        let reason = "a transaction that can change it depends on an unreadable value";
        writeln!(io::stderr(), "Check {key:?} afterwards: {reason}.").context("standard error")?;
    }
    if let Some(lost) = survivor.lost_entries {
        anyhow::ensure!(
            options.omit_damaged,
            "cannot recover {}, because {lost}. Its last intact entry has term {}. Recover a node \
             with a more recent log, or pass --omit-damaged to lose the writes in those entries",
            data_dir.display(),
            survivor.summary.last_log_term
        );
        writeln!(io::stderr(), "Writes may be lost: {lost}.").context("standard error")?;
    }
    let is_complete = survivor.damaged_keys.is_empty() && survivor.uncertain_keys.is_empty();
    anyhow::ensure!(
        options.omit_damaged || is_complete,
        "cannot recover {}, because values are unreadable. Recover another node, or pass \
         --omit-damaged to leave out the unreadable keys",
        data_dir.display()
    );
    if let SurvivingState { name, cluster_id, is_sole_voter: true, .. } = &survivor.summary
        && is_complete
        && survivor.lost_entries.is_none()
        && !survivor.has_damaged_files
    {
        // This also happens if a script runs the command twice. Creating another cluster would lock
        // out nodes that have joined this one.
        return Ok(format!(
            "{name} in {} is already the only voter of cluster {cluster_id:032x}, so quorum is \
             not lost and nothing was changed. Start the node\n",
            data_dir.display()
        ));
    }
    if !options.trust_clock {
        check_clock(survivor.summary.clock_ms, "pass --trust-clock")?;
    }
    // Only the result goes to stdout. Other output goes to stderr.
    write!(io::stderr(), "{}", format_surviving_state(&survivor.summary))
        .context("standard error")?;
    if !options.yes {
        confirm(&survivor.summary.name)?;
    }
    let cluster = survivor.recover(token_policy(options.keep_tokens)).await?;
    print_warnings(&cluster, data_dir)?;
    let mut text = format!(
        "{}{}\n{}",
        format_cluster(&cluster),
        format_counts(&cluster.counts),
        format_next_steps(&cluster, data_dir)
    );
    if let Some(previous_data) = &cluster.previous_data {
        writeln!(text, "The previous data is kept in {}", previous_data.display())?;
    }
    Ok(text)
}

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

fn format_timestamp(unix_ms: u64) -> String {
    /// The last second of the year 9999, beyond which formatting fails. The header is not verified
    /// yet.
    const MAX_MS: u64 = 253_402_300_799_000;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_MS)))
        .to_string()
}

fn format_surviving_state(state: &SurvivingState) -> String {
    let SurvivingState {
        name,
        cluster_id,
        voters,
        is_sole_voter: _,
        last_log_index,
        last_log_term,
        committed_index,
        clock_ms,
        keys,
        data_bytes,
    } = state;
    let last_write = match clock_ms {
        0 => "No writes were recorded".to_owned(),
        ms => format!("Its last write was at {}", format_timestamp(*ms)),
    };
    format!(
        "\
{name} belongs to cluster {cluster_id:032x} with voters {}.
Its log ends at index {last_log_index}, term {last_log_term}, and is known to be committed up \
to index {committed_index}.
{last_write}. It has {keys} keys and {data_bytes} bytes of data.
Writes after index {last_log_index} that other nodes acknowledged will be lost. If you can start \
a majority of the voters, do that instead.
",
        voters.join(", ")
    )
}

const CLOCK_WARNING: &str = "the system time is earlier than the time of a previous restore. Revisions still increase, \
    but could repeat if an older backup is restored later. Check the system clock";

/// Prints warnings about a new cluster to standard error.
fn print_warnings(cluster: &NewCluster, data_dir: &Path) -> io::Result<()> {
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
        let dir = data_dir.display();
        writeln!(
            stderr,
            "note: {dir} belongs to root. If the node runs as another user, run `chown \
             -R USER: {dir}`"
        )?;
    }
    Ok(())
}

fn format_cluster(cluster: &NewCluster) -> String {
    let NewCluster { cluster_id, name, revision, source_revision, .. } = cluster;
    format!(
        "{name} is the only member of the new cluster {cluster_id:032x}.\n\
         It has the data of revision {source_revision}, and continues at revision {revision}.\n"
    )
}

fn format_counts(counts: &RestoreCounts) -> String {
    let RestoreCounts {
        keys,
        age_lists,
        expired_keys,
        session_keys,
        sessions,
        locks,
        kept_tokens,
        dropped_tokens,
        enabled_users,
        jobs,
        due_jobs,
        schedules,
        are_queues_paused,
    } = counts;
    let work = format!("jobs {jobs} (due {due_jobs}), schedules {schedules}");
    let queues = match (jobs + schedules, are_queues_paused) {
        (_, true) => format!("Paused until `hearth queue resume --all`: {work}.\n"),
        (0, false) => String::new(),
        (_, false) => format!(
            "The application will run: {work}. For a copy beside production, restore with \
             --pause-queues.\n"
        ),
    };
    let access = match enabled_users {
        0 => "No users are enabled, so only the security settings restrict access".to_owned(),
        users => format!("Enabled users: {users}"),
    };
    format!(
        "Kept: keys {keys}, age lists {age_lists}, API tokens {kept_tokens}.\n\
         Dropped: sessions {sessions}, locks {locks}, session keys {session_keys}, expired keys \
         {expired_keys}, API tokens {dropped_tokens}.\n{access}.\n{queues}"
    )
}

fn format_next_steps(NewCluster { name, counts, .. }: &NewCluster, data_dir: &Path) -> String {
    let condition = if counts.are_queues_paused { ", unless this is a copy beside it" } else { "" };
    format!(
        "Next steps:\n  1. Stop all nodes of the old cluster{condition}.\n  2. Start {name} with its usual \
         configuration and data_dir {}.\n  3. On each other node, delete the contents of \
         data_dir, and start the node with --join set to\n     the peer address of {name}. Do not \
         bootstrap.\n",
        data_dir.display()
    )
}

/// Prompts on the terminal, and fails unless the user confirms.
fn confirm(name: &str) -> anyhow::Result<()> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        bail!(
            "cannot ask for confirmation because stdin is not a terminal; nothing was changed. \
             Pass --yes to proceed"
        );
    }
    write!(io::stderr(), "Make {name} the only member of a new cluster? [y/N] ")?;
    let mut input = String::new();
    stdin.lock().read_line(&mut input)?;
    match input.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => bail!("nothing was changed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_shows_surviving_state_and_possible_loss() {
        let state = |clock_ms| SurvivingState {
            name: "n1".to_owned(),
            cluster_id: 0xab,
            voters: ["n1", "n2", "n3"].map(str::to_owned).to_vec(),
            is_sole_voter: false,
            last_log_index: 4711,
            last_log_term: 3,
            committed_index: 4700,
            clock_ms,
            keys: 2,
            data_bytes: 96,
        };
        let expected = "\
n1 belongs to cluster 000000000000000000000000000000ab with voters n1, n2, n3.
Its log ends at index 4711, term 3, and is known to be committed up to index 4700.
Its last write was at 2001-09-09T01:46:40Z. It has 2 keys and 96 bytes of data.
Writes after index 4711 that other nodes acknowledged will be lost. If you can start a majority of the voters, do that instead.
";
        assert_eq!(format_surviving_state(&state(1_000_000_000_000)), expected);
        assert!(
            format_surviving_state(&state(0)).contains("\nNo writes were recorded. It has 2 keys")
        );
    }

    #[test]
    fn summary_lists_kept_and_dropped_data() {
        let counts = RestoreCounts {
            keys: 1,
            age_lists: 2,
            expired_keys: 3,
            session_keys: 4,
            sessions: 5,
            locks: 6,
            kept_tokens: 0,
            dropped_tokens: 7,
            enabled_users: 0,
            jobs: 9,
            due_jobs: 8,
            schedules: 1,
            are_queues_paused: false,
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
Kept: keys 1, age lists 2, API tokens 0.
Dropped: sessions 5, locks 6, session keys 4, expired keys 3, API tokens 7.
No users are enabled, so only the security settings restrict access.
The application will run: jobs 9 (due 8), schedules 1. For a copy beside production, restore with --pause-queues.
";
        assert_eq!(format_cluster(&cluster) + &format_counts(&cluster.counts), expected);
    }
}
