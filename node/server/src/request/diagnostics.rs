//! This node's diagnostic data, and the limit on requests for it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use hearthdb_monitoring::logs::recent::RecentLogs;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;

/// This node's diagnostic data and the permits for reading it.
pub struct Diagnostics {
    pub recent_logs: Arc<RecentLogs>,
    /// The configuration in file form, without secrets.
    pub config: String,
    pub data_dir: PathBuf,
    pub started: Instant,
    readers: Arc<Semaphore>,
    readers_max: usize,
}

impl Diagnostics {
    /// Creates an instance that allows at most `readers_max` concurrent requests.
    pub fn new(
        recent_logs: Arc<RecentLogs>,
        config: String,
        data_dir: PathBuf,
        readers_max: usize,
    ) -> Self {
        let readers = Arc::new(Semaphore::new(readers_max));
        Self { recent_logs, config, data_dir, started: Instant::now(), readers, readers_max }
    }

    /// Returns a permit for one request, which is released when dropped.
    pub fn try_acquire(&self) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.readers).try_acquire_owned().map_err(|_| {
            let detail = format!(
                "the maximum of {} concurrent log and diagnostics requests is reached \
                 (log.readers_max). Retry later",
                self.readers_max
            );
            Problem::new(Code::Overloaded, detail).with_limit(Limit::LogReaders)
        })
    }
}
