//! Wakes tasks from low-priority threads without a lock shared by both sides. See
//! [`workers`](crate::workers) for the rationale.
//!
//! A wakeup is a bit in a shared bitmap. A thread that sets a bit while the reader is asleep also
//! writes a byte to a pipe. The reader task takes all set bits and wakes the corresponding tasks.
//! Under load, one byte covers many bits.

use std::io::{self, PipeReader, PipeWriter, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use crate::locks::lock;

/// Number of bits in a word of the bitmap.
const WORD_BITS: usize = 64;
/// Maximum number of slots, far more than a node has callers. The bitmap then takes 128 KiB.
const SLOTS_MAX: usize = 1 << 20;

/// A registry of tasks that wait for wakeups, each in its own slot.
pub(super) struct Wakeups {
    bitmap: Arc<WakeupBitmap>,
    /// The write end of the pipe. The reader exits when all clones are dropped.
    writer: Arc<PipeWriter>,
    /// A std mutex, locked only by async threads and never across an await.
    waiters: Arc<Mutex<Waiters>>,
    /// The read end of the pipe, until the reader task is started.
    reader: Mutex<Option<PipeReader>>,
}

/// The waiting tasks.
struct Waiters {
    /// Indexed by slot.
    senders: Vec<Option<oneshot::Sender<()>>>,
    /// Unused indexes in `senders`.
    free: Vec<usize>,
    slots_max: usize,
}

/// Wakeups that have been sent but not yet delivered.
struct WakeupBitmap {
    /// One bit per slot.
    pending: Box<[AtomicU64]>,
    /// True if a byte is in the pipe or about to be written.
    notified: AtomicBool,
}

/// A wakeup that is sent when dropped, from any thread.
pub(super) struct Wakeup {
    slot: usize,
    /// True if the bit is already set and another wakeup in the batch will notify the reader.
    posted: bool,
    bitmap: Arc<WakeupBitmap>,
    writer: Arc<PipeWriter>,
}

impl Wakeups {
    /// Creates a registry for up to `slots` pending wakeups.
    ///
    /// # Errors
    /// Fails if the pipe cannot be created.
    pub(super) fn new(slots: usize) -> io::Result<Self> {
        let slots_max = slots.min(SLOTS_MAX);
        let (reader, writer) = io::pipe()?;
        let sent = (0..slots_max.div_ceil(WORD_BITS)).map(|_| AtomicU64::new(0)).collect();
        let waiters = Waiters { senders: Vec::new(), free: Vec::new(), slots_max };
        Ok(Self {
            bitmap: Arc::new(WakeupBitmap { pending: sent, notified: AtomicBool::new(false) }),
            writer: Arc::new(writer),
            waiters: Arc::new(Mutex::new(waiters)),
            reader: Mutex::new(Some(reader)),
        })
    }

    /// Returns a wakeup and a receiver that completes when it is sent, or `None` if all slots are
    /// in use. Must always be called within the same Tokio runtime.
    ///
    /// # Errors
    /// Fails if the pipe cannot be registered with the runtime.
    pub(super) fn register(&self) -> io::Result<Option<(Wakeup, oneshot::Receiver<()>)>> {
        if let Some(reader) = lock(&self.reader).take() {
            let reader = pipe::Receiver::from_owned_fd(reader.into())?;
            tokio::spawn(deliver(reader, Arc::clone(&self.bitmap), Arc::clone(&self.waiters)));
        }
        let (sender, woken) = oneshot::channel();
        let Some(slot) = lock(&self.waiters).allocate_slot(sender) else {
            return Ok(None);
        };
        let (bitmap, writer) = (self.bitmap.clone(), self.writer.clone());
        Ok(Some((Wakeup { slot, posted: false, bitmap, writer }, woken)))
    }
}

impl Waiters {
    fn allocate_slot(&mut self, sender: oneshot::Sender<()>) -> Option<usize> {
        if let Some(slot) = self.free.pop() {
            self.senders[slot] = Some(sender);
            return Some(slot);
        }
        let slot = self.senders.len();
        (slot < self.slots_max).then(|| self.senders.push(Some(sender)))?;
        Some(slot)
    }

    /// Fails all current and future waiters, which would otherwise wait forever.
    fn close(&mut self) {
        self.senders.clear();
        self.free.clear();
        self.slots_max = 0;
    }

    fn wake(&mut self, slot: usize) {
        if let Some(sender) = self.senders.get_mut(slot).and_then(Option::take) {
            self.free.push(slot);
            // The receiver may have been dropped.
            let _ = sender.send(());
        }
    }
}

impl Wakeup {
    /// Sends several wakeups with one pipe write.
    pub(super) fn send_all(wakeups: &mut Vec<Self>) {
        // The last wakeup notifies the reader after all bits are set.
        let last = wakeups.pop();
        for wakeup in wakeups.iter_mut() {
            wakeup.post();
        }
        wakeups.clear();
        drop(last);
    }

    fn post(&mut self) {
        let bit = 1 << (self.slot % WORD_BITS);
        self.bitmap.pending[self.slot / WORD_BITS].fetch_or(bit, Ordering::Release);
        self.posted = true;
    }
}

impl Drop for Wakeup {
    fn drop(&mut self) {
        if self.posted {
            return;
        }
        self.post();
        // The reader takes the bits only after clearing this flag. See `deliver`.
        if !self.bitmap.notified.swap(true, Ordering::AcqRel) {
            // The write fails only if the reader has exited, in which case no task is waiting.
            let _ = (&*self.writer).write_all(&[0]);
        }
    }
}

/// Delivers wakeups until all senders are dropped.
async fn deliver(reader: pipe::Receiver, bitmap: Arc<WakeupBitmap>, waiters: Arc<Mutex<Waiters>>) {
    let mut bytes = [0; 64];
    while reader.readable().await.is_ok() {
        match reader.try_read(&mut bytes) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot read completion notifications from the compute threads"
                );
                // Closing the channels notifies the waiters.
                lock(&waiters).close();
                return;
            }
        }
        bitmap.notified.swap(false, Ordering::AcqRel);
        let mut waiters = lock(&waiters);
        for (word, sent) in bitmap.pending.iter().enumerate() {
            if sent.load(Ordering::Relaxed) == 0 {
                continue;
            }
            let mut bits = sent.swap(0, Ordering::Acquire);
            while bits != 0 {
                waiters.wake(word * WORD_BITS + bits.trailing_zeros() as usize);
                bits &= bits - 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn close_fails_all_waiters() {
        let wakeups = Wakeups::new(2).unwrap();
        let (sent, woken) = wakeups.register().unwrap().unwrap();
        let (_unsent, pending) = wakeups.register().unwrap().unwrap();
        drop(sent);
        woken.await.unwrap();
        lock(&wakeups.waiters).close();
        assert!(pending.await.is_err());
        assert!(wakeups.register().unwrap().is_none());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn delivers_each_wakeup_across_threads() {
        const SLOTS: usize = 1000;
        let wakeups = Wakeups::new(SLOTS).unwrap();
        let (first, mut first_woken) = wakeups.register().unwrap().unwrap();
        for _ in 0..50 {
            let others: Vec<_> = (1..SLOTS).map(|_| wakeups.register().unwrap().unwrap()).collect();
            assert!(wakeups.register().unwrap().is_none());
            let (mut senders, woken): (Vec<_>, Vec<_>) = others.into_iter().unzip();
            let half = senders.split_off(SLOTS / 2);
            let threads = [senders, half].map(|senders| std::thread::spawn(move || drop(senders)));
            for woken in woken {
                woken.await.unwrap();
            }
            for thread in threads {
                thread.join().unwrap();
            }
        }
        assert!(first_woken.try_recv().is_err());
        drop(first);
        first_woken.await.unwrap();
        assert_eq!(lock(&wakeups.waiters).free.len(), SLOTS);
    }

    #[tokio::test]
    async fn slot_is_freed_after_receiver_is_dropped() {
        let wakeups = Wakeups::new(1).unwrap();
        let (wakeup, woken) = wakeups.register().unwrap().unwrap();
        drop(woken);
        assert!(wakeups.register().unwrap().is_none());
        drop(wakeup);
        while wakeups.register().unwrap().is_none() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn reader_exits_after_last_sender_is_dropped() {
        let wakeups = Wakeups::new(1).unwrap();
        let (wakeup, woken) = wakeups.register().unwrap().unwrap();
        let waiters = Arc::downgrade(&wakeups.waiters);
        drop(wakeups);
        drop(wakeup);
        woken.await.unwrap();
        while waiters.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
    }
}
