//! The subcommand `restore`, and `bootstrap_backup`.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
#[cfg(feature = "etcd")]
use hearthdb_etcd::snapshot::Snapshot;
use hearthdb_raft::{ClusterOrigin, NewCluster, RestorePolicy, RevisionPolicy, StoreOptions};
use hearthdb_server::addresses::{parse_address, parse_name};
use hearthdb_server::audit;
use hearthdb_state::types::member::Member;
use tokio::runtime::Handle;

use crate::backups::location::BackupLocation;
use crate::node::recovery::progress::with_progress;
use crate::node::recovery::report::{
    CLOCK_WARNING, format_cluster, format_counts, format_next_steps, format_queues,
    format_timestamp, print_warnings,
};
use crate::node::recovery::{check_clock, switch_to_owner, token_policy};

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
    /// Keep web sessions. Those logged out after the backup was taken become valid again
    #[arg(long)]
    keep_web_sessions: bool,
    /// Pause all queues, schedules and singletons until `hearth queue resume --all`, so that no job
    /// that has completed since the backup runs again unasked [default: true]
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true
    )]
    pause_queues: Option<bool>,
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
    if options.check_snapshot {
        return source.check_snapshot().map(|()| String::new());
    }
    switch_to_owner(data_dir)?;
    let member = Member::new(options.name, options.peer_advertise);
    let revisions = if options.keep_revision { RevisionPolicy::Keep } else { RevisionPolicy::Bump };
    let policy = RestorePolicy {
        tokens: token_policy(options.keep_tokens),
        revisions,
        keeps_sessions: true,
        keeps_web_sessions: options.keep_web_sessions,
        pauses_queues: options.pause_queues.unwrap_or(true),
    };
    let restored = source.restore(data_dir, member, ClusterOrigin::Operator, policy);
    let (cluster, summary) = with_progress("restoring", restored).await?;
    print_warnings(&cluster, data_dir)?;
    Ok(format!("Restored {description}.\n{summary}\n{}", format_next_steps(&cluster, data_dir)))
}

/// Restores `bootstrap_backup` into the data directory of a starting node.
pub(crate) async fn restore_at_startup(
    backup: &BackupLocation,
    policy: RestorePolicy,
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
        let restore = source.restore(&data_dir, member, ClusterOrigin::Unattended, policy);
        Handle::current().block_on(restore)
    };
    let restored = tokio::task::spawn_blocking(restore).await?;
    audit::record_internal("restore", &description, restored.is_ok());
    let (cluster, summary) = restored.context("bootstrap_backup")?;
    tracing::info!("{}", summary.replace('\n', " "));
    if cluster.counts.are_queues_paused {
        tracing::warn!(
            "all queues, schedules and singletons are paused until `hearth queue resume --all`"
        );
    }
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
        policy: RestorePolicy,
    ) -> anyhow::Result<(NewCluster, String)> {
        let (cluster, counts) = match self {
            #[cfg(feature = "etcd")]
            Self::EtcdSnapshot { file, skip_hash_check } => {
                Snapshot::open(file, skip_hash_check)?
                    .restore(data_dir, member, origin, policy)
                    .await?
            }
            Self::Backup(reader) => {
                let cluster =
                    hearthdb_raft::restore(*reader, data_dir, member, origin, policy).await?;
                let counts = format_counts(&cluster.counts);
                (cluster, counts)
            }
        };
        let summary = format_cluster(&cluster) + &counts + &format_queues(&cluster.counts);
        Ok((cluster, summary))
    }
}
