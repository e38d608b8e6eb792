//! The log writer for simulations. It runs as a task instead of a thread, on a simulated disk that
//! adds latency and loses unsynced writes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::fs;
use hearthdb_io::simulation::random_below;

use crate::log::frame::SECTOR_LEN;
use crate::log::metadata::LogMetadataV1;
use crate::log::shared::SharedLog;
use crate::log::state::WriteGroup;
use crate::log::writer::{Writer, WriterExitGuard};
use crate::log::{LogStore, segment};

/// Interval at which the writer polls for work.
const TICK: Duration = Duration::from_millis(1);

thread_local! {
    /// The additional fsync latency of each data directory.
    static FSYNC_DELAYS: RefCell<BTreeMap<PathBuf, Duration>> = RefCell::default();
}

/// Adds `delay` to each later fsync of the log in `data_dir`. It survives restarts of the node.
pub fn set_fsync_delay(data_dir: &Path, delay: Duration) {
    FSYNC_DELAYS.with_borrow_mut(|delays| delays.insert(data_dir.to_owned(), delay));
}

fn fsync_delay(log_dir: &Path) -> Duration {
    FSYNC_DELAYS.with_borrow(|delays| delays.get(log_dir.parent()?).copied()).unwrap_or_default()
}

impl LogStore {
    /// Returns the number of full frames that wait for the disk.
    pub fn backlog_frames(&self) -> usize {
        self.shared.lock().closed_groups.len()
    }
}

impl Writer {
    pub(super) async fn run_simulated(mut self, shared: Arc<SharedLog>) {
        let _exit_guard = WriterExitGuard(&shared);
        loop {
            let next_group = {
                let mut wal = shared.lock();
                match wal.take_group() {
                    Ok(None) if wal.closing => return,
                    Ok(next_group) => next_group,
                    Err(error) => return wal.fail(error),
                }
            };
            let Some(group) = next_group else {
                tokio::time::sleep(TICK).await;
                continue;
            };
            let unsynced = UnsyncedFrame::new(&self, &group);
            let _sync_guard = shared.in_flight_sync.begin();
            tokio::time::sleep(fsync_time() + fsync_delay(&self.dir)).await;
            if let Some(mut unsynced) = unsynced {
                unsynced.is_synced = true;
            }
            if !self.commit_group(group, &shared) {
                return;
            }
        }
    }
}

/// Returns a random fsync latency: up to 3 ms, with an occasional long stall.
fn fsync_time() -> Duration {
    Duration::from_millis(match random_below(100) {
        0 => 100 + random_below(400),
        _ => random_below(4),
    })
}

/// A frame that is being written. After a power loss, any subset of its sectors may be on disk.
struct UnsyncedFrame {
    file: Arc<File>,
    offset: u64,
    bytes: Vec<u8>,
    is_synced: bool,
}

impl UnsyncedFrame {
    /// Returns `None` if no part of the frame can be on disk yet, because its segment must first be
    /// created or extended.
    fn new(writer: &Writer, group: &WriteGroup) -> Option<Self> {
        let segment = &writer.segment;
        let fits = group.segment == segment.number && group.frame.end() <= segment.file_len;
        fits.then(|| Self {
            file: Arc::clone(&segment.file),
            offset: group.frame.offset,
            bytes: group.frame.bytes.clone(),
            is_synced: false,
        })
    }
}

#[allow(clippy::unwrap_used, reason = "runs only in tests")]
impl Drop for UnsyncedFrame {
    fn drop(&mut self) {
        if self.is_synced {
            return;
        }
        // Persist no sectors, all of them, or a random subset.
        let persist_mode = random_below(3);
        let (mut offset, mut rest) = (self.offset, self.bytes.as_slice());
        while !rest.is_empty() {
            let sector_remaining = SECTOR_LEN - usize::try_from(offset).unwrap() % SECTOR_LEN;
            let (sector, remainder) = rest.split_at(sector_remaining.min(rest.len()));
            if persist_mode == 1 || persist_mode == 2 && random_below(2) == 0 {
                self.file.write_all_at(sector, offset).unwrap();
            }
            (offset, rest) = (offset + sector.len() as u64, remainder);
        }
    }
}

/// Returns the offset from which the synced metadata does not cover the segment at `path`, or `None`
/// if it covers the whole segment.
pub fn synced_end_offset(path: &Path) -> Option<u64> {
    let dir = path.parent()?;
    let end = LogMetadataV1::decode(&fs::read(dir.join(".metadata")).ok()?)?.end;
    // Zeroing the trailing zeros of the last covered frame leaves it intact.
    (segment::path(dir, end.segment) == path).then_some(end.offset.saturating_sub(32))
}
