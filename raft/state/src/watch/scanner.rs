//! Reads the history on disk for all watchers that are behind, so that they share each scan.
//!
//! The scanner starts at the watcher that is furthest behind, which therefore catches up with the
//! others. A watcher stays in the queue until there is an event for it.

use std::io;
use std::sync::Arc;

use hearthdb_io::threads::blocking::blocking;
use tokio::sync::oneshot;

use crate::mvcc::changes::{ChangeReader, EventBatch, EventCursor};
use crate::mvcc::replica::read_events;
use crate::watch::{ScanRequest, WatchRegistry, Watches};

/// One scan in this many starts at the watcher that has waited longest, so that none starves.
const FAIR_TURN_INTERVAL: u64 = 4;

impl WatchRegistry {
    /// Queues a read. The batch is empty if the cursor's position is no longer only on disk.
    pub(super) fn request_scan(
        &mut self,
        watches: &Arc<Watches>,
        cursor: EventCursor,
    ) -> oneshot::Receiver<io::Result<EventBatch>> {
        let (sender, batch) = oneshot::channel();
        // A scanner that waits for the disk cannot discard the requests of closed watchers.
        if self.scan_requests.len() > 2 * self.watchers.len() {
            self.scan_requests.retain(|(_, sender)| !sender.is_closed());
        }
        self.scan_requests.push((cursor, sender));
        if !std::mem::replace(&mut self.is_scanning, true) {
            let _runtime = watches.runtime.as_ref().map(tokio::runtime::Handle::enter);
            tokio::spawn(run(Arc::clone(watches)));
        }
        batch
    }
}

/// Serves requests until there are none.
async fn run(watches: Arc<Watches>) {
    let mut queue: Vec<ScanRequest> = Vec::new();
    for turn in 1_u64.. {
        let (log, revision, compacted_revision, recent_after) = {
            let mut registry = watches.lock();
            queue.append(&mut registry.scan_requests);
            if queue.is_empty() {
                registry.is_scanning = false;
                return;
            }
            let WatchRegistry { revision, compacted_revision, recent_after, .. } = *registry;
            (registry.log.clone(), revision, compacted_revision, recent_after)
        };
        let is_done = |(EventCursor { batch, .. }, sender): &mut ScanRequest| {
            sender.is_closed()
                || !batch.events.is_empty()
                || batch.scanned >= recent_after
                || batch.scanned.last_complete_revision() < compacted_revision
        };
        for (cursor, sender) in queue.extract_if(.., is_done) {
            drop(sender.send(Ok(cursor.batch)));
        }
        let candidates = if turn % FAIR_TURN_INTERVAL == 0 { 1 } else { queue.len() };
        let positions = queue.iter().take(candidates).map(|(cursor, _)| cursor.batch.scanned);
        let Some((_, first)) = positions.zip(0..).min() else { continue };
        queue[..=first].rotate_right(1);
        let (mut cursors, senders): (Vec<_>, Vec<_>) = queue.drain(..).unzip();
        let scan = blocking(move || {
            let result = ChangeReader::new(&log).advance(&mut cursors, revision);
            (result, cursors, log)
        });
        // After a panic, dropping the senders ends their watchers.
        let Ok((result, cursors, log)) = scan.await else { continue };
        queue.extend(cursors.into_iter().zip(senders));
        if result.is_ok() {
            queue.rotate_left(1);
            continue;
        }
        // The damage may not concern this watcher, and the others must not wait for a peer.
        let ((cursor, mut sender), pool) = (queue.remove(0), watches.retries.clone());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                batch = pool.run(move || read_events(&log, cursor, revision)) => drop(sender.send(batch)),
            }
        });
    }
}
