//! Scheduled backups: one node writes a backup to a directory or to S3, verifies it, and deletes the oldest.
//!
//! **Who writes.** Every node has the same schedule, and looks who it is up to: of the followers that answer, the one
//! with the lowest id that is in service. Not the leader, which has the most to do; it does only while it is alone. Nodes
//! that disagree for a moment write one backup more, in files of their own.
//!
//! **Names.** `hearth-CLUSTER-TIME-NODE.backup`, so that a directory may be shared: a node removes only backups of its own
//! cluster, and only after a new one was read again.
//!
//! **Clocks.** A backup is as old as its file. One from the future was written while a clock was wrong: it counts as older
//! than all others, and is the first to be removed.

pub mod location;
pub(crate) mod s3;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use bytes::Bytes;
use hearth_raft::Store;
use hearth_s3::listing::{PREFIX, SUFFIX};
use prometheus::{IntGauge, PullingGauge, Registry};

use crate::audit;
use crate::backups::location::{BackupDirectory, BackupLocation};

/// How often a node looks whether it is time: a tenth of the interval within these bounds.
const LOOK_MIN: Duration = Duration::from_millis(100);
const LOOK_MAX: Duration = Duration::from_secs(60);
/// How long another member may take to say whether it can write one.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The keys `backup.`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Schedule {
    /// Time from one backup to the next.
    pub(crate) interval: Duration,
    /// Where they are written.
    pub(crate) directory: BackupLocation,
    /// How many are kept.
    pub(crate) keep: usize,
    /// Bytes that each leaves free on its disk, which may be that of the data.
    pub(crate) disk_free_min: u64,
}

/// What `/metrics` tells of the backups in this node's directory.
pub(crate) struct BackupMetrics {
    /// When the newest was written, in seconds since the Unix epoch; before there is one, when the node was started.
    written_unix_seconds: Arc<AtomicU64>,
    bytes: IntGauge,
    failing: IntGauge,
}

impl BackupMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let written_unix_seconds = Arc::new(AtomicU64::new(unix_seconds(SystemTime::now())));
        let written = Arc::clone(&written_unix_seconds);
        let age = move || unix_seconds(SystemTime::now()).saturating_sub(written.load(Ordering::Relaxed));
        let age = PullingGauge::new(
            "hearth_backup_age_seconds",
            "Time since the newest scheduled backup of this node was written and read again, or since the node was started.",
            #[allow(clippy::cast_precision_loss, reason = "seconds")]
            Box::new(move || age() as f64),
        )?;
        let bytes = IntGauge::new("hearth_backup_bytes", "Size of this node's newest scheduled backup.")?;
        let failing = IntGauge::new(
            "hearth_backup_failing",
            "1 while the last scheduled backup that this node tried is one that failed; its log says why.",
        )?;
        registry.register(Box::new(age))?;
        registry.register(Box::new(bytes.clone()))?;
        registry.register(Box::new(failing.clone()))?;
        Ok(Self { written_unix_seconds, bytes, failing })
    }

    fn note(&self, newest: &Written) {
        if let Some(at) = newest.at {
            self.written_unix_seconds.store(unix_seconds(at), Ordering::Relaxed);
        }
        self.bytes.set(i64::try_from(newest.bytes).unwrap_or(i64::MAX));
    }
}

/// A backup in the directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Written {
    /// First, so that they sort by it. `None`, which is before every time, when the file is from the future.
    at: Option<SystemTime>,
    name: String,
    bytes: u64,
}

/// Writes backups of `store` whenever it is time and up to this node. Ends only when it is dropped.
pub(crate) async fn keep(
    schedule: Schedule,
    directory: BackupDirectory,
    store: Arc<Store>,
    metrics: BackupMetrics,
) {
    let identity = store.identity();
    let prefix = format!("{PREFIX}{:08x}-", identity.cluster_id >> 96);
    if let BackupDirectory::Local(directory) = &directory {
        remove_unfinished(directory, &prefix, &identity.name);
    }
    let own_suffix = format!("-{}{SUFFIX}", identity.name);
    let mut tick = tokio::time::interval((schedule.interval / 10).clamp(LOOK_MIN, LOOK_MAX));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        // If listing fails, the backup is attempted and reports the cause.
        let newest = schedule.written(&directory, &prefix).await.ok().and_then(|mut written| written.pop());
        if let Some(newest) = &newest {
            metrics.note(newest);
        }
        let is_own = newest.as_ref().is_some_and(|newest| newest.name.ends_with(&own_suffix));
        let written_at = newest.and_then(|newest| newest.at);
        if written_at.is_some_and(|at| at.elapsed().unwrap_or_default() < schedule.interval) {
            // This node's own backup may exist although verifying or pruning failed.
            if !is_own {
                metrics.failing.set(0);
            }
            continue;
        }
        if !is_up_to_us(&store).await {
            metrics.failing.set(0);
            continue;
        }
        let written = write(&schedule, &directory, &prefix, &store).await;
        audit::record_internal("scheduled backup", &directory.to_string(), written.is_ok());
        match written {
            Ok(newest) => {
                metrics.note(&newest);
                metrics.failing.set(0);
                tracing::info!(file = newest.name, bytes = newest.bytes, "wrote a backup");
            }
            Err(error) => {
                metrics.failing.set(1);
                tracing::error!("the scheduled backup failed: {error:#}");
            }
        }
    }
}

/// See the module.
async fn is_up_to_us(store: &Store) -> bool {
    let own = store.identity().node_id;
    let status = store.status();
    let Some((leader, _)) = status.leader.filter(|_| status.quarantine.is_none()) else { return false };
    let members = store.members().await;
    let followers = members.iter().filter(|member| member.id != leader && member.report.is_ok());
    for follower in followers.map(|member| member.id).filter(|id| own == leader || *id < own) {
        // The follower has just reported its status: if it is slow now, assume that it writes the backup.
        let obstacle = store.ask(follower, TOPIC, Bytes::new(), ANSWER_MAX).await.unwrap_or_default();
        if obstacle.is_empty() {
            return false;
        }
    }
    true
}

/// The topic under which members ask each other what keeps them from writing a backup.
pub(crate) const TOPIC: &str = "backup";

/// What keeps this node from writing a backup as long as it lasts, in words; nothing when it can.
pub(crate) fn obstacle(store: &Store) -> String {
    store.status().quarantine.map(|difference| difference.to_string()).unwrap_or_default()
}

async fn write(
    schedule: &Schedule,
    directory: &BackupDirectory,
    prefix: &str,
    store: &Store,
) -> anyhow::Result<Written> {
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
    let name = format!("{prefix}{time}-{}{SUFFIX}", store.identity().name);
    let backup = store.backup(store.linearizable_view().await?);
    directory.save(&name, backup, schedule.disk_free_min).await?;
    schedule.rotate(directory, prefix, &name).await
}

impl Schedule {
    /// Deletes a cluster's oldest backups beyond `keep`, and returns the entry of `verified`.
    ///
    /// Only backups older than `verified` are deleted. Otherwise two nodes could each delete the other's.
    async fn rotate(
        &self,
        directory: &BackupDirectory,
        prefix: &str,
        verified: &str,
    ) -> anyhow::Result<Written> {
        let mut all = self.written(directory, prefix).await?;
        let at = all.iter().position(|written| written.name == verified);
        let at = at.with_context(|| format!("{verified} is missing from {directory}"))?;
        let mut result = Ok(());
        for old in &all[..at.min(all.len().saturating_sub(self.keep))] {
            result = result.and(directory.delete(&old.name).await);
        }
        result.map(|()| all.swap_remove(at))
    }

    /// The backups of a cluster, the oldest first.
    async fn written(&self, directory: &BackupDirectory, prefix: &str) -> anyhow::Result<Vec<Written>> {
        // Clocks of machines that share a directory differ a little.
        let future = SystemTime::now() + self.interval;
        let entries = directory.list(prefix).await?.into_iter();
        let mut written: Vec<Written> = entries
            .map(|entry| Written {
                at: Some(entry.modified).filter(|at| *at < future),
                name: entry.name,
                bytes: entry.bytes,
            })
            .collect();
        written.sort();
        Ok(written)
    }
}

/// Removes what a killed process left of a backup of this node.
fn remove_unfinished(directory: &Path, prefix: &str, node: &str) {
    let ending = format!("-{node}{SUFFIX}.part");
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(prefix)
            && name.ends_with(&ending)
            && let Err(error) = std::fs::remove_file(entry.path())
        {
            tracing::warn!(%error, file = name, "an unfinished backup was not removed");
        }
    }
}

fn unix_seconds(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// A directory with backups: the day in the name, and how many hours ago the file was written.
    fn schedule(keep: usize, files: &[(&str, i32)]) -> (tempfile::TempDir, Schedule) {
        let directory = tempfile::tempdir().unwrap();
        for (day, hours_ago) in files {
            let age = HOUR * hours_ago.unsigned_abs();
            let now = SystemTime::now();
            let at = if *hours_ago < 0 { now + age } else { now - age };
            File::create(directory.path().join(name(day))).unwrap().set_modified(at).unwrap();
        }
        let path = directory.path().to_owned();
        (
            directory,
            Schedule { interval: HOUR, directory: BackupLocation::Path(path), keep, disk_free_min: 0 },
        )
    }

    fn name(day: &str) -> String {
        format!("hearth-1-{day}-n1.backup")
    }

    #[tokio::test]
    async fn a_backup_from_the_future_is_the_oldest() {
        let (_directory, schedule) = schedule(2, &[("2", 2), ("1", 3), ("9", -48)]);
        let written = schedule.written(&schedule.directory.directory().unwrap(), "hearth-1-").await.unwrap();
        let names: Vec<_> = written.iter().map(|written| written.name.clone()).collect();
        assert_eq!(names, ["9", "1", "2"].map(name));
        assert_eq!(written[0].at, None);
        assert!(written[2].at.unwrap().elapsed().unwrap() >= 2 * HOUR);
    }

    #[tokio::test]
    async fn the_newest_backup_is_kept_whatever_the_clocks_say() {
        for (keep, files, left) in [
            (2, &[("1", 3), ("2", 2), ("3", 0)][..], &["2", "3"][..]),
            (1, &[("9", -48), ("3", 0)], &["3"]),
            // Another node has just written "4", and will delete "3" when it has verified its own.
            (1, &[("4", 0), ("3", 1), ("2", 2)], &["3", "4"]),
            (9, &[("4", 0), ("3", 1)], &["3", "4"]),
        ] {
            let (directory, schedule) = schedule(keep, files);
            assert_eq!(
                schedule
                    .rotate(&schedule.directory.directory().unwrap(), "hearth-1-", &name("3"))
                    .await
                    .unwrap()
                    .name,
                name("3")
            );
            let mut names: Vec<_> = fs::read_dir(directory.path())
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            assert_eq!(names, left.iter().map(|day| name(day)).collect::<Vec<_>>(), "{files:?}");
        }
    }
}
