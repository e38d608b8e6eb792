//! Scheduled backups: one node writes a backup to a directory or to S3, verifies it, and deletes
//! the oldest.
//!
//! **Writer selection.** Every node runs the same schedule and determines the writer: the
//! reachable, in-service follower with a schedule and the lowest ID. The leader is the busiest
//! node, so it writes only if no follower can. If nodes briefly disagree, they write an extra
//! backup to a separate file.
//!
//! **Names.** Files are named `hearth-CLUSTER-TIME-NODE.backup`, so a directory can be shared. A
//! node deletes only its own cluster's backups, and only after verifying a new one.
//!
//! **A backup counts once it is stored.** Credentials may lack the permission to list or to delete.
//! A failure of pruning is therefore a warning, and without a listing, a node goes by the newest
//! backup that it knows of.
//!
//! **Clocks.** A backup's age comes from its file's modification time. A time in the future means
//! that a clock was wrong. Such a backup counts as the oldest and is deleted first.

pub mod location;
#[cfg(feature = "s3")]
mod s3;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use bytes::Bytes;
use hearthdb_monitoring::metrics::gauge;
use hearthdb_monitoring::supervisor::Supervisor;
use hearthdb_raft::{Encoding, RaftStore, Topic};
use hearthdb_s3::listing::{PREFIX, SUFFIX};
use hearthdb_server::audit;
use hearthdb_server::status::backups::{BackupTracker, unix_seconds};
use prometheus::{IntGauge, PullingGauge, Registry};

use crate::backups::location::{BackupDirectory, BackupLocation, Stored};

/// Bounds on the period between checks for a due backup, which is otherwise a tenth of the backup
/// interval.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Timeout for querying whether another member can write a backup.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The `backup.*` settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BackupSchedule {
    /// Time between backups.
    pub(crate) interval: Duration,
    /// Destination of the backups.
    pub(crate) directory: BackupLocation,
    /// Number of backups to keep.
    pub(crate) keep: usize,
    /// `storage.disk_free_min`. The destination disk may also hold the data directory.
    pub(crate) disk_free_min: u64,
}

/// The metrics and the status of this node's backups.
pub(crate) struct BackupMetrics {
    tracker: Arc<BackupTracker>,
    bytes: IntGauge,
}

impl BackupMetrics {
    pub(crate) fn register(
        registry: &Registry,
        tracker: &Arc<BackupTracker>,
    ) -> Result<Self, prometheus::Error> {
        let pull = |name: &str, help: &str, read: fn(&BackupTracker) -> u64| {
            let tracker = Arc::clone(tracker);
            let gauge = PullingGauge::new(name, help, Box::new(move || read(&tracker) as f64))?;
            registry.register(Box::new(gauge))
        };
        pull(
            "hearth_backup_age_seconds",
            "Time since the newest scheduled backup in this node's backup directory was written, \
             or since the node started if there is none.",
            BackupTracker::scheduled_age_seconds,
        )?;
        pull(
            "hearth_backup_failing",
            "1 if this node's last scheduled backup failed, could not be read back, or was skipped \
             for lack of disk space. The cause is in its log.",
            |tracker| tracker.report.lock().is_failing.into(),
        )?;
        pull(
            "hearth_backup_overdue",
            "1 if this node knows of no backup within backup.age_max. The cluster has none if \
             every node reports 1.",
            |tracker| tracker.is_overdue().into(),
        )?;
        let bytes =
            gauge(registry, "hearth_backup_bytes", "Size of this node's newest scheduled backup.")?;
        Ok(Self { tracker: Arc::clone(tracker), bytes })
    }

    fn record(&self, newest: Option<&BackupFile>) {
        self.tracker.report.lock().scheduled = newest.and_then(|it| it.modified).map(unix_seconds);
        self.bytes.set(newest.map_or(0, |it| i64::try_from(it.bytes).unwrap_or(i64::MAX)));
    }

    fn set_failing(&self, is_failing: bool) {
        self.tracker.report.lock().is_failing = is_failing;
    }
}

/// A backup in the directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct BackupFile {
    /// Modification time, and the first field so that backups sort by it. `None`, which sorts
    /// first, if the time is in the future.
    modified: Option<SystemTime>,
    name: String,
    bytes: u64,
}

/// Writes a backup of `store` whenever one is due and this node is the writer. Runs until dropped.
pub(crate) async fn run_schedule(
    schedule: BackupSchedule,
    directory: BackupDirectory,
    store: Arc<RaftStore>,
    metrics: BackupMetrics,
    supervisor: Supervisor,
) {
    let run = || follow_schedule(&schedule, &directory, &store, &metrics);
    while supervisor.must_restart("backup schedule", run()).await {
        metrics.set_failing(true);
    }
}

async fn follow_schedule(
    schedule: &BackupSchedule,
    directory: &BackupDirectory,
    store: &RaftStore,
    metrics: &BackupMetrics,
) {
    let identity = store.identity();
    let prefix = format!("{PREFIX}{:08x}-", identity.cluster_id >> 96);
    #[allow(irrefutable_let_patterns, reason = "without the feature s3")]
    if let BackupDirectory::Local(directory) = directory {
        remove_unfinished(directory, &prefix, &identity.name);
    }
    let own_suffix = format!("-{}{SUFFIX}", identity.name);
    let mut tick =
        tokio::time::interval((schedule.interval / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut newest = None;
    loop {
        tick.tick().await;
        // Pruning reports a failure of the listing, once for each backup.
        if let Ok(mut backups) = schedule.list_backups(directory, &prefix).await {
            newest = backups.pop();
            metrics.record(newest.as_ref());
        }
        let is_own = newest.as_ref().is_some_and(|newest| newest.name.ends_with(&own_suffix));
        let written_at = newest.as_ref().and_then(|newest| newest.modified);
        // A time that the clock has since been set back behind must not delay the next backup.
        let distance = |time: SystemTime| time.elapsed().unwrap_or_else(|ahead| ahead.duration());
        if written_at.is_some_and(|time| distance(time) < schedule.interval) {
            // This node's own backup may exist even though its verification failed.
            if !is_own {
                metrics.set_failing(false);
            }
            continue;
        }
        if !is_backup_writer(store).await {
            metrics.set_failing(false);
            continue;
        }
        let written = write_backup(schedule, directory, &prefix, store).await;
        audit::record_internal("scheduled backup", &directory.to_string(), written.is_ok());
        let verified = written.and_then(|(name, Stored { bytes, verification })| {
            let backup = BackupFile { modified: Some(SystemTime::now()), name, bytes };
            newest = Some(backup.clone());
            metrics.record(Some(&backup));
            verification.map(|()| backup)
        });
        metrics.set_failing(verified.is_err());
        match verified {
            Ok(BackupFile { name, bytes, .. }) => {
                if let Err(error) = schedule.prune(directory, &prefix, &name).await {
                    tracing::warn!("the backups beyond backup.keep were not deleted: {error:#}");
                }
                tracing::info!(file = name, bytes, "wrote a backup");
            }
            Err(error) => tracing::error!("the scheduled backup failed: {error:#}"),
        }
    }
}

/// Returns whether this node should write the next backup. See the module documentation.
async fn is_backup_writer(store: &RaftStore) -> bool {
    let own_id = store.identity().node_id;
    let status = store.status();
    let Some((leader, _)) = status.leader.filter(|_| status.quarantine.is_none()) else {
        return false;
    };
    let members = store.members().await;
    let followers = members.iter().filter(|member| member.id != leader && member.report.is_ok());
    for follower in followers.map(|member| member.id).filter(|id| own_id == leader || *id < own_id)
    {
        // The follower has just reported its status: if it is slow now, assume that it writes the
        // backup.
        let reason =
            store.query_member(follower, &TOPIC, &(), QUERY_TIMEOUT).await.unwrap_or_default();
        if reason.is_empty() {
            return false;
        }
    }
    true
}

/// The RPC topic on which members query whether a peer can write a backup.
pub(crate) const TOPIC: Topic<(), Bytes> = Topic::report("backup", Encoding::RAW);

/// Returns the reason why this node cannot currently write a backup, or an empty string if it can.
pub(crate) fn unavailable_reason(store: &RaftStore) -> String {
    store.status().quarantine.map_or_default(|cause| cause.to_string())
}

/// Returns the name of the new backup, and the result of storing it.
async fn write_backup(
    schedule: &BackupSchedule,
    directory: &BackupDirectory,
    prefix: &str,
    store: &RaftStore,
) -> anyhow::Result<(String, Stored)> {
    let backup = store.backup(store.linearizable_view().await?);
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(backup.header.taken_ms());
    let time = humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':'], "");
    let name = format!("{prefix}{time}-{}{SUFFIX}", store.identity().name);
    let stored = directory.save(&name, backup, schedule.disk_free_min).await?;
    Ok((name, stored))
}

impl BackupSchedule {
    /// Deletes a cluster's oldest backups beyond `keep`.
    ///
    /// Only backups older than `verified` are deleted. Otherwise two nodes could delete each
    /// other's new backup.
    async fn prune(
        &self,
        directory: &BackupDirectory,
        prefix: &str,
        verified: &str,
    ) -> anyhow::Result<()> {
        let backups = self.list_backups(directory, prefix).await?;
        let position = backups.iter().position(|backup| backup.name == verified);
        let position =
            position.with_context(|| format!("{verified} is missing from {directory}"))?;
        let mut result = Ok(());
        for old in &backups[..position.min(backups.len().saturating_sub(self.keep))] {
            result = result.and(directory.delete(&old.name).await);
        }
        result
    }

    /// Lists a cluster's backups, oldest first.
    async fn list_backups(
        &self,
        directory: &BackupDirectory,
        prefix: &str,
    ) -> anyhow::Result<Vec<BackupFile>> {
        // Allow for clock skew between machines that share the directory.
        let future = SystemTime::now() + self.interval;
        let entries = directory.list(prefix).await?.into_iter();
        let mut backups: Vec<BackupFile> = entries
            .map(|entry| BackupFile {
                modified: Some(entry.modified).filter(|time| *time < future),
                name: entry.name,
                bytes: entry.bytes,
            })
            .collect();
        backups.sort();
        Ok(backups)
    }
}

/// Removes partial backup files that a killed process of this node left behind.
fn remove_unfinished(directory: &Path, prefix: &str, node: &str) {
    let suffix = format!("-{node}{SUFFIX}.part");
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(prefix)
            && name.ends_with(&suffix)
            && let Err(error) = std::fs::remove_file(entry.path())
        {
            tracing::warn!(%error, file = name, "cannot remove an unfinished backup");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Creates a directory of backups, each given as the day in its name and the file's age in
    /// hours.
    fn schedule(keep: usize, files: &[(&str, i32)]) -> (tempfile::TempDir, BackupSchedule) {
        let directory = tempfile::tempdir().unwrap();
        for (day, hours_ago) in files {
            let age = HOUR * hours_ago.unsigned_abs();
            let now = SystemTime::now();
            let modified = if *hours_ago < 0 { now + age } else { now - age };
            File::create(directory.path().join(name(day))).unwrap().set_modified(modified).unwrap();
        }
        let path = directory.path().to_owned();
        (
            directory,
            BackupSchedule {
                interval: HOUR,
                directory: BackupLocation::Path(path),
                keep,
                disk_free_min: 0,
            },
        )
    }

    fn name(day: &str) -> String {
        format!("hearth-1-{day}-n1.backup")
    }

    #[tokio::test]
    async fn future_dated_backup_sorts_oldest() {
        let (_directory, schedule) = schedule(2, &[("2", 2), ("1", 3), ("9", -48)]);
        let backups = schedule
            .list_backups(&schedule.directory.directory().unwrap(), "hearth-1-")
            .await
            .unwrap();
        let names: Vec<_> = backups.iter().map(|backup| backup.name.clone()).collect();
        assert_eq!(names, ["9", "1", "2"].map(name));
        assert_eq!(backups[0].modified, None);
        assert!(backups[2].modified.unwrap().elapsed().unwrap() >= 2 * HOUR);
    }

    #[tokio::test]
    async fn keeps_newest_backup_despite_clock_skew() {
        for (keep, files, expected) in [
            (2, &[("1", 3), ("2", 2), ("3", 0)][..], &["2", "3"][..]),
            (1, &[("9", -48), ("3", 0)], &["3"]),
            // Another node has just written "4", and will delete "3" when it has verified its own.
            (1, &[("4", 0), ("3", 1), ("2", 2)], &["3", "4"]),
            (9, &[("4", 0), ("3", 1)], &["3", "4"]),
        ] {
            let (directory, schedule) = schedule(keep, files);
            let location = schedule.directory.directory().unwrap();
            schedule.prune(&location, "hearth-1-", &name("3")).await.unwrap();
            let mut names: Vec<_> = fs::read_dir(directory.path())
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            assert_eq!(
                names,
                expected.iter().map(|day| name(day)).collect::<Vec<_>>(),
                "{files:?}"
            );
        }
    }
}
