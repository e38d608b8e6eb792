//! The daily log files, `PREFIX.YYYY-MM-DD.log`.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use tracing_appender::rolling::{RollingFileAppender, Rotation};

/// Writes to today's file, and deletes the oldest files once a day.
///
/// tracing-appender 0.2.5 can prune too, but it deletes any file with the same prefix and suffix,
/// and one file too many at startup.
pub(super) struct DailyFiles {
    appender: RollingFileAppender,
    dir: PathBuf,
    prefix: String,
    files_max: usize,
    /// Days since the Unix epoch at the last pruning.
    pruned_day: Option<u64>,
}

impl DailyFiles {
    /// Creates `dir` if needed, and opens today's file.
    pub(super) fn open(dir: &Path, prefix: &str, files_max: usize) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let builder = RollingFileAppender::builder().rotation(Rotation::DAILY);
        let appender = builder.filename_prefix(prefix).filename_suffix("log").build(dir);
        Ok(Self {
            appender: appender.map_err(io::Error::other)?,
            dir: dir.to_owned(),
            prefix: prefix.to_owned(),
            files_max,
            pruned_day: None,
        })
    }

    fn prune(&self, today: SystemTime) -> io::Result<()> {
        // Files dated in the future were written under a wrong clock, and must not displace
        // today's.
        let today = humantime::format_rfc3339_seconds(today).to_string();
        let current = format!("{}.{today:.10}.log", self.prefix);
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            names.extend(
                entry?
                    .file_name()
                    .into_string()
                    .ok()
                    .filter(|name| is_log_file(name, &self.prefix) && *name != current),
            );
        }
        names.sort();
        names.truncate((names.len() + 1).saturating_sub(self.files_max));
        names.iter().try_for_each(|name| fs::remove_file(self.dir.join(name)))
    }
}

/// Returns whether `name` is that of a daily log file with this prefix.
pub fn is_log_file(name: &str, prefix: &str) -> bool {
    name.strip_prefix(prefix)
        .is_some_and(|rest| rest.replace(|c: char| c.is_ascii_digit(), "0") == ".0000-00-00.log")
}

impl Write for DailyFiles {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let now = SystemTime::now().max(UNIX_EPOCH);
        let day = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 86_400;
        if self.pruned_day.replace(day) != Some(day)
            && let Err(error) = self.prune(now)
        {
            tracing::warn!(%error, dir = %self.dir.display(), "failed to delete old log files");
        }
        self.appender.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.appender.flush()
    }
}
