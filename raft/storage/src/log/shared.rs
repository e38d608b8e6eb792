//! State shared between the log's callers and its writer thread.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use prometheus::Histogram;
use tokio::sync::Notify;

use crate::log::current_vote::CurrentVote;
use crate::log::in_flight_sync::InFlightSync;
use crate::log::metadata::MetadataFiles;
use crate::log::state::Wal;

pub(crate) struct SharedLog {
    pub(super) wal: Mutex<Wal>,
    /// Wakes the idle writer when there is work.
    pub(super) work_available: Condvar,
    pub(super) read_bytes_max: u64,
    pub(super) fsync_seconds: Histogram,
    pub(super) in_flight_sync: Arc<InFlightSync>,
    pub(super) current_vote: Arc<CurrentVote>,
    pub(super) metadata: MetadataFiles,
    /// Notified when a read finds a damaged entry.
    pub(super) damage_found: Notify,
}

impl SharedLog {
    /// Locks the log. A poisoned lock means that a thread panicked in the middle of an in-memory
    /// update. The node is shutting down anyway, and marking the log as failed prevents further
    /// acknowledgements.
    pub(super) fn lock(&self) -> MutexGuard<'_, Wal> {
        self.wal.lock().unwrap_or_else(|poisoned: PoisonError<_>| {
            let mut wal = poisoned.into_inner();
            wal.fail("a thread panicked while holding the log lock");
            wal
        })
    }

    /// Applies `change` to the log and wakes the writer if it is idle. If `change` fails, the log
    /// fails permanently.
    pub(super) fn update(&self, change: impl FnOnce(&mut Wal) -> io::Result<()>) -> io::Result<()> {
        let mut wal = self.lock();
        wal.check_not_failed()?;
        if let Err(error) = change(&mut wal) {
            wal.fail(&error);
            return Err(error);
        }
        self.in_flight_sync.set_backlog(wal.closed_groups.len());
        if std::mem::replace(&mut wal.is_writer_idle, false) {
            drop(wal);
            self.work_available.notify_one();
        }
        Ok(())
    }
}
