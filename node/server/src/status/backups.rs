//! Tracks whether the cluster has a recent backup.
//!
//! Each node knows the newest backup in its own backup directory, and the last download from any
//! member. The cluster's status combines the reports of all reachable members, so it does not
//! depend on the leader, and a backup that was deleted or lost with its node no longer counts.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use hearthdb_api::cluster::{BackupState, BackupStatus};
use hearthdb_raft::{Encoding, RaftStore, Topic};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub const REPORT_TOPIC: Topic<(), BackupReport> = Topic::report("backup_report", Encoding::JSON);
/// Announces a completed download.
pub const DOWNLOAD_TOPIC: Topic<(), ()> = Topic::report("backup_download", Encoding::EMPTY);
/// Time after a node's start in which the first scheduled backup is expected.
const FIRST_BACKUP_WAIT: Duration = Duration::from_secs(600);

/// The backups that one node knows of. Times are in seconds since the Unix epoch.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct BackupReport {
    /// Time of this cluster's newest backup in the node's backup directory.
    pub scheduled: Option<u64>,
    /// Time of the last complete download.
    pub downloaded: Option<u64>,
    /// Whether the node's last scheduled backup failed or was skipped.
    pub is_failing: bool,
}

/// This node's knowledge of backups, and the settings by which it judges them.
pub struct BackupTracker {
    pub report: Mutex<BackupReport>,
    /// `None` if this node has no schedule.
    pub interval: Option<Duration>,
    /// Zero if no backup is expected.
    age_max: Duration,
    started: Instant,
}

impl BackupTracker {
    pub fn new(interval: Option<Duration>, age_max: Duration) -> Self {
        Self { report: Mutex::default(), interval, age_max, started: Instant::now() }
    }

    /// Recalls the last download before this node's start.
    pub fn load(&self, store: &RaftStore) {
        match store.backup_download_time() {
            Ok(time) => self.report.lock().downloaded = time,
            Err(error) => tracing::warn!(%error, "cannot read the time of the last backup"),
        }
    }

    /// Handles [`DOWNLOAD_TOPIC`].
    pub async fn record_download(&self, store: &RaftStore) {
        let now = unix_seconds(SystemTime::now());
        self.report.lock().downloaded = Some(now);
        if let Err(error) = store.save_backup_download_time(now).await {
            tracing::warn!(%error, "cannot store the time of the last backup");
        }
    }

    /// Returns the age in seconds of this node's newest scheduled backup, or else its uptime.
    pub fn scheduled_age_seconds(&self) -> u64 {
        let age = |time| unix_seconds(SystemTime::now()).saturating_sub(time);
        self.report.lock().scheduled.map_or_else(|| self.started.elapsed().as_secs(), age)
    }

    /// Returns whether this node expects a recent backup, and knows of none.
    pub fn is_overdue(&self) -> bool {
        let own = [(String::new(), *self.report.lock())];
        let state = self.summarize(&own, unix_seconds(SystemTime::now())).state;
        !matches!(state, BackupState::Recent | BackupState::Disabled)
    }

    /// Returns the status of the whole cluster.
    pub async fn cluster_status(&self, store: &RaftStore) -> BackupStatus {
        let reports = store.query_members(&REPORT_TOPIC).await;
        let reports = Vec::from_iter(reports.into_iter().map(|(_, name, report)| (name, report)));
        self.summarize(&reports, unix_seconds(SystemTime::now()))
    }

    fn summarize(&self, reports: &[(String, BackupReport)], now: u64) -> BackupStatus {
        let age_max = self.age_max.as_secs();
        let newest = reports
            .iter()
            .flat_map(|(node, it)| [(it.scheduled, Some(node)), (it.downloaded, None)])
            .filter_map(|(time, node)| Some((time?, node)))
            // A time from a wrong clock must not hide that backups have stopped.
            .filter(|(time, _)| time.saturating_sub(now) <= age_max)
            .max()
            .map(|(time, node)| (time.min(now), node));
        let failing = reports.iter().filter(|(_, report)| report.is_failing);
        let failing: Vec<_> = failing.map(|(node, _)| node.clone()).collect();
        let is_starting = self.interval.is_some() && self.started.elapsed() < FIRST_BACKUP_WAIT;
        BackupStatus {
            state: match newest {
                _ if self.age_max.is_zero() => BackupState::Disabled,
                Some((time, _)) if now - time <= age_max => BackupState::Recent,
                Some(_) => BackupState::Stale,
                None if is_starting && failing.is_empty() => BackupState::Pending,
                None => BackupState::None,
            },
            last_time: newest.map(|(time, _)| {
                humantime::format_rfc3339(UNIX_EPOCH + Duration::from_secs(time)).to_string()
            }),
            node: newest.and_then(|(_, node)| node.cloned()),
            interval_ms: self.interval.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)),
            failing,
        }
    }
}

/// Tells every reachable member, including this one, that a client has downloaded a backup.
pub async fn announce_download(store: &RaftStore) {
    store.query_members(&DOWNLOAD_TOPIC).await;
}

pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_backup_of_any_member_decides_the_state() {
        for (interval, age_max, scheduled, downloaded, is_failing, expected) in [
            (None, 100, None, None, false, "none -"),
            (None, 0, None, None, false, "disabled -"),
            (Some(50), 100, None, None, false, "pending -"),
            (Some(50), 100, None, None, true, "none -"),
            (Some(50), 100, Some(900), Some(1), true, "recent n1"),
            (Some(50), 100, Some(899), None, false, "stale n1"),
            (Some(50), 100, Some(899), Some(1001), false, "recent -"),
            (Some(50), 100, Some(899), Some(u64::MAX), false, "stale n1"),
        ] {
            let tracker =
                BackupTracker::new(interval.map(Duration::from_secs), Duration::from_secs(age_max));
            let reports = [
                ("n1".to_owned(), BackupReport { scheduled, downloaded: None, is_failing }),
                ("n2".to_owned(), BackupReport { downloaded, ..BackupReport::default() }),
            ];
            let BackupStatus { state, node, .. } = tracker.summarize(&reports, 1000);
            let actual = format!("{state} {}", node.as_deref().unwrap_or("-"));
            assert_eq!(actual, expected, "{reports:?}");
        }
    }
}
