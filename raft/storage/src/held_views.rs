//! Bounds the memory of views that are held for long, as by a backup.
//!
//! A view costs nothing at first, but keeps each row that is overwritten afterwards. Two slow backups
//! could thus triple a node's memory. Such work therefore leaves its view here, and the node takes the
//! view away when it holds too much. The work then fails.

use std::io;
use std::sync::{Arc, Weak};

use hearthdb_state::state::contents::State;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// A view, or the reason why it was taken away.
type Slot = watch::Sender<Result<State, String>>;

/// The held views of a node.
#[derive(Default)]
pub struct HeldViews {
    slots: Mutex<Vec<Weak<Slot>>>,
    added: Notify,
}

impl HeldViews {
    /// Holds `view` until the result is dropped, or until it is aborted.
    pub fn hold(&self, view: State) -> HeldView {
        let slot = Arc::new(watch::Sender::new(Ok(view)));
        let mut slots = self.slots.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        slots.push(Arc::downgrade(&slot));
        self.added.notify_one();
        HeldView(slot)
    }

    fn views(&self) -> Vec<HeldView> {
        self.slots.lock().iter().filter_map(Weak::upgrade).map(HeldView).collect()
    }

    /// Waits until a view is held. Only one task may use this.
    pub async fn wait_for_view(&self) {
        while self.views().is_empty() {
            self.added.notified().await;
        }
    }

    /// Returns whether a view is held, and not aborted.
    pub fn is_any_held(&self) -> bool {
        self.views().iter().any(|view| view.0.borrow().is_ok())
    }

    /// Returns the memory that the views would keep if they shared none, in bytes.
    pub fn bytes_max(&self) -> u64 {
        let bytes = |state: &State| state.memory_bytes + state.idempotency_bytes();
        self.views().iter().map(|view| view.0.borrow().as_ref().map_or(0, bytes)).sum()
    }

    /// Aborts the views that keep the most, until the others keep at most `bytes_max` beside the `live`
    /// state. Scans every view, and so blocks.
    pub fn abort_excess(&self, live: &State, bytes_max: u64) {
        let measure = |view: HeldView| Some((view.get().ok()?.unshared_bytes(live), view));
        let mut views = Vec::from_iter(self.views().into_iter().filter_map(measure));
        views.sort_by_key(|(bytes, _)| *bytes);
        let mut total_bytes = 0;
        for (bytes, view) in views {
            total_bytes += bytes;
            if total_bytes > bytes_max {
                view.abort(format!(
                    "aborted, because the old rows that backups, streams and hash checks keep take {} \
                     MiB of memory, and only {} MiB are free. Read faster, retry when there are fewer \
                     writes, or add memory",
                    total_bytes.div_ceil(1 << 20),
                    bytes_max >> 20
                ));
            }
        }
    }

    /// Aborts all views, and frees them on this thread.
    pub fn abort_all(&self, reason: &str) {
        self.views().iter().for_each(|view| view.abort(reason.to_owned()));
    }
}

/// A view that the node may take away. Every method then fails with `OutOfMemory`.
#[derive(Debug)]
pub struct HeldView(Arc<Slot>);

impl HeldView {
    /// Returns a copy of the view. The caller must drop it before it waits for a client, or else watch
    /// [`HeldView::aborted`] meanwhile.
    pub fn get(&self) -> io::Result<State> {
        self.0.borrow().as_ref().cloned().map_err(|reason| aborted_error(reason))
    }

    /// Fails if the view was taken away.
    pub fn check(&self) -> io::Result<()> {
        self.0.borrow().as_ref().map(drop).map_err(|reason| aborted_error(reason))
    }

    /// Changes the view, as to drop what is no longer needed.
    pub fn update(&self, update: impl FnOnce(&mut State)) {
        self.0.send_modify(|view| view.as_mut().map_or((), update));
    }

    /// Waits until the view is taken away, and returns the error.
    pub async fn aborted(&self) -> io::Error {
        let mut changes = self.0.subscribe();
        loop {
            if let Err(error) = self.check() {
                return error;
            }
            // The sender lives in `self`.
            drop(changes.changed().await);
        }
    }

    fn abort(&self, reason: String) {
        drop(self.0.send_replace(Err(reason)));
    }
}

fn aborted_error(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::OutOfMemory, reason.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::{apply_next, put};

    fn write(state: &mut State, keys: std::ops::Range<usize>) {
        for number in keys {
            apply_next(state, put(&format!("key/{number:05}"), &[0; 400]));
        }
    }

    #[test]
    fn only_the_view_that_keeps_too_much_is_aborted() {
        let views = HeldViews::default();
        let mut live = State::default();
        write(&mut live, 0..1000);
        let replaced = live.get("key/00000").unwrap().clone();
        let older = views.hold(live.clone());
        write(&mut live, 1000..2000);
        views.abort_excess(&live, 0);
        older.check().unwrap();

        write(&mut live, 0..500);
        let newer = views.hold(live.clone());
        write(&mut live, 0..100);
        views.abort_excess(&live, 350_000);
        assert!(older.check().is_ok() && newer.check().is_ok());
        assert_eq!(replaced.ref_count(), 2);
        views.abort_excess(&live, 200_000);
        assert_eq!(older.get().unwrap_err().kind(), io::ErrorKind::OutOfMemory);
        assert_eq!(replaced.ref_count(), 1);

        // Rows that are written no longer count.
        newer.update(|view| view.keys.release_before(b"key/00200"));
        views.abort_excess(&live, 0);
        assert_eq!(newer.get().unwrap().keys.iter().next_back(), live.keys.iter().next_back());
    }
}
