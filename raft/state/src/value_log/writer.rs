//! Moves appended bytes from memory to the value files while the state machine keeps applying.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::sys::is_disk_full_error;
use hearthdb_io::threads::blocking::blocking;
use tokio::task::JoinHandle;

use crate::value_log::{Segment, ValueDirectory, ValueLog};

/// Maximum number of bytes that are only in memory before applying waits for the disk.
const BUFFERED_BYTES_MAX: u64 = 64 << 20;
/// Free space that is left to the Raft log and the journals, which deletes need to free any.
const SPACE_RESERVE_BYTES: u64 = 16 << 20;
/// Interval at which a write is repeated while the disk is full and applying waits.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Writes segments in the background, with one write in flight. Durability is the checkpoint's job.
pub struct BackgroundWriter {
    directory: Arc<ValueDirectory>,
    in_flight: Option<JoinHandle<io::Result<()>>>,
}

impl BackgroundWriter {
    pub fn new(directory: Arc<ValueDirectory>) -> Self {
        Self { directory, in_flight: None }
    }

    /// Starts writing the new bytes of `log`. Waits only while more than [`BUFFERED_BYTES_MAX`] are
    /// unwritten, so a full disk stops the state machine only after that many.
    ///
    /// A full disk never stops it after a batch that `is_shrinking` the data or left it unchanged.
    /// The history of a delete takes about the memory that the delete has freed, and the compaction
    /// that frees disk space is still to be applied.
    ///
    /// # Errors
    /// Returns the error of a failed write or sync. The node must then stop.
    pub async fn write(&mut self, log: &ValueLog, is_shrinking: bool) -> io::Result<()> {
        let newest_first = log.segments().iter().rev();
        let unfinished = newest_first.take_while(|segment| !segment.is_finished());
        loop {
            let buffered_bytes: u64 = unfinished.clone().map(|s| s.buffered_bytes()).sum();
            let must_wait = buffered_bytes > BUFFERED_BYTES_MAX;
            let may_postpone = is_shrinking || !must_wait;
            if let Some(task) = self.in_flight.take_if(|task| must_wait || task.is_finished()) {
                match task.await.map_err(io::Error::other)? {
                    Ok(()) => {}
                    // The next checkpoint reports the full disk.
                    Err(error) if is_disk_full_error(&error) && may_postpone => return Ok(()),
                    Err(error) if is_disk_full_error(&error) => {
                        tokio::time::sleep(FULL_DISK_RETRY_INTERVAL).await;
                    }
                    Err(error) => return Err(error),
                }
                continue;
            }
            if self.in_flight.is_none() && unfinished.clone().any(|s| s.needs_write()) {
                let segments: Vec<Arc<Segment>> = unfinished.clone().cloned().collect();
                let directory = Arc::clone(&self.directory);
                self.in_flight = Some(blocking(move || {
                    if may_postpone {
                        directory.check_space(buffered_bytes + SPACE_RESERVE_BYTES)?;
                    }
                    let mut oldest_first = segments.iter().rev().filter(|s| s.needs_write());
                    oldest_first.try_for_each(|segment| segment.write(&directory).map(drop))
                }));
            }
            if !must_wait || self.in_flight.is_none() {
                return Ok(());
            }
        }
    }
}
