//! The state at rest: bases that are written once, and the journals of what changed since.
//!
//! | in `state/` | |
//! |---|---|
//! | `manifest` | names what counts, see [`manifest`] |
//! | `base-00000007/` | a sled directory with a range of keys, see [`base`] |
//! | `journal-00000042` | what one checkpoint added, see [`journal`] |
//!
//! **A checkpoint** is one journal: the changes that the state noted since the last one, see [`Frozen`], written in one
//! go. Only when it is durable does openraft hear of it, and the log is purged (invariant 4).
//!
//! **A start** reads every base, then all journals in their order over it, then the log. A base says which journals it
//! includes, so each change is carried out once.
//!
//! **Rewriting.** Journals may take half as many bytes as the data, see [`rewriting`]. In the background a range of keys
//! after the other gets a new base from the view of a checkpoint, and a journal goes when every base includes it. No
//! checkpoint waits for that. One range is an eighth of the data or less, so that old and new take little more than one.
//!
//! **Why sled is written once.** It takes `sync_file_range` for durable and never syncs its side files, so that a power
//! loss between two writes can tear what was whole before; and it writes to a directory whenever it opens it. What is
//! never changed after it was synced cannot be torn.
//!
//! **Crashes.** The manifest is replaced atomically, and a journal begins to count when it is renamed. A crash at any
//! point leaves the old or the new state, never a mixture; what does not count is removed at start. What the manifest
//! names and is not there, or not as it was written, is damage. A newest journal that was lost as a whole is told by
//! the log, which was purged up to it or still has everything.
//!
//! **A full disk.** A checkpoint that meets it removes what it wrote, waits until there is room, and goes on by itself.
//! The log is not purged meanwhile. Any other error ends the node.
//!
//! All of it runs on threads of low priority that rest as long as they work, unless the next checkpoint is due or the
//! node stops.

mod base;
mod files;
mod filling;
mod journal;
mod loading;
mod manifest;
mod rewriting;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use prometheus::{Histogram, IntGauge};

use crate::checkpoint::files::Unneeded;
use crate::checkpoint::filling::{Directories, Filled, Filling};
use crate::checkpoint::journal::Journal;
use crate::checkpoint::manifest::{BaseV1, ManifestV2};
use crate::consensus::types::{LogId, SnapshotMeta, StoredMembership};
use crate::snapshot::items::{self, MetaV2};
use crate::snapshot::transfer;
use crate::state::contents::{State, View};
use crate::state::frozen::Frozen;
use crate::threads::background;
use crate::threads::pace::Urgency;

/// How often a full disk is looked at.
const ROOM_TICK: Duration = Duration::from_millis(500);
/// Left for others, the log above all, when a checkpoint that found no room tries again.
const ROOM_BYTES: u64 = 4 << 20;
/// After this time it tries again whatever the disk says: a quota does not show there.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(30);

/// Where a checkpoint is in the log: what is durable.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) last_applied: Option<LogId>,
    membership: Arc<StoredMembership>,
}

impl From<&State> for Place {
    fn from(state: &State) -> Self {
        Self { last_applied: state.last_applied, membership: Arc::clone(&state.membership) }
    }
}

impl Place {
    /// Log index of the last entry that is in it, 0 for none.
    pub(crate) fn revision(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }

    /// What a snapshot of it covers.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last_applied, last_membership: (*self.membership).clone() }
    }
}

/// Writes checkpoints; one at a time.
pub(crate) struct Checkpoints {
    dir: PathBuf,
    /// What is durable; to be looked at without waiting for a checkpoint.
    last: ArcSwap<Place>,
    /// Held while a checkpoint is written, however long that takes.
    writing: Mutex<()>,
    /// Held while bases are written anew.
    rewriting: Mutex<()>,
    /// Held for moments only: a snapshot is installed while a checkpoint is written. `None` once closed.
    counting: Mutex<Option<Counting>>,
    /// The view of the last checkpoint and its journal, while there are bases to write anew from it.
    fresh: Mutex<Option<(View, u64)>>,
    /// Why bases could not be written anew: for the next checkpoint to report.
    failure: Mutex<Option<io::Error>>,
    urgency: Urgency,
    receiving: AtomicBool,
    /// Whether the disk was full the last time.
    is_cramped: AtomicBool,
    /// Whether the disk has less room than it should; see [`Checkpoints::note_disk`].
    is_disk_low: AtomicBool,
    next_base: AtomicU32,
    /// Threads that remove old files; a directory must not be opened again before they are done.
    removing: Mutex<Vec<JoinHandle<()>>>,
    duration_seconds: Histogram,
    written_unix_seconds: IntGauge,
}

/// What counts.
struct Counting {
    manifest: ManifestV2,
    /// Those that not every base includes, in their order.
    journals: Vec<Journal>,
    /// The state as of the newest journal.
    meta: MetaV2,
}

impl Counting {
    fn newest_journal(&self) -> u64 {
        self.journals.last().map_or(0, |journal| journal.number).max(self.manifest.journal)
    }
}

/// A received state, durable in bases that do not count yet. Dropped, it is gone.
pub struct Incoming {
    filled: Filled,
    view: View,
}

impl std::fmt::Debug for Incoming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Incoming({:?})", self.view.last_applied)
    }
}

impl Incoming {
    /// The state.
    pub(crate) fn view(&self) -> &View {
        &self.view
    }
}

/// Sets a flag while it lives.
struct Receiving<'a>(&'a AtomicBool);

impl<'a> Receiving<'a> {
    fn begin(flag: &'a AtomicBool) -> Self {
        flag.store(true, Ordering::Relaxed);
        Self(flag)
    }
}

impl Drop for Receiving<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

impl Drop for Checkpoints {
    fn drop(&mut self) {
        self.close();
    }
}

impl Checkpoints {
    /// Makes an empty state in `dir`, unless there is one already. Durable, with the directory itself.
    ///
    /// # Errors
    /// What the file system says.
    pub(crate) fn create(dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        if !manifest::path(dir).try_exists()? {
            write_first(dir, &State::default())?;
        }
        dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
    }

    /// Loads the state in `dir`, and removes what does not count.
    ///
    /// # Errors
    /// `InvalidData` naming the file when anything is damaged or missing; what the file system says otherwise.
    pub(crate) fn open(
        dir: &Path,
        duration_seconds: Histogram,
        written_unix_seconds: IntGauge,
    ) -> io::Result<(Self, View)> {
        // A process that was killed may have renamed what it had no time to sync. What is read now counts as durable, and
        // the log is purged behind it.
        if dir.try_exists()? {
            File::open(dir)?.sync_all()?;
        }
        let manifest = ManifestV2::read(dir)?;
        let (state, journals) = loading::load(dir, &manifest)?;
        let next_base = remove_leftovers(dir, &manifest, &journals)?;
        let checkpoints = Self {
            dir: dir.to_owned(),
            last: ArcSwap::from_pointee(Place::from(&state)),
            writing: Mutex::default(),
            rewriting: Mutex::default(),
            counting: Mutex::new(Some(Counting { manifest, journals, meta: (&state).into() })),
            fresh: Mutex::default(),
            failure: Mutex::default(),
            urgency: Urgency::default(),
            receiving: AtomicBool::new(false),
            is_cramped: AtomicBool::new(false),
            is_disk_low: AtomicBool::new(false),
            next_base: AtomicU32::new(next_base),
            removing: Mutex::default(),
            duration_seconds,
            written_unix_seconds,
        };
        checkpoints.note_written();
        Ok((checkpoints, Arc::new(state)))
    }

    /// What is durable. Never waits.
    pub(crate) fn last(&self) -> Arc<Place> {
        self.last.load_full()
    }

    /// [`Checkpoints::write_now`] on a thread of low priority. Has bases written anew afterwards, if it is time.
    pub(crate) async fn write(self: &Arc<Self>, frozen: Frozen) -> io::Result<Arc<Place>> {
        let checkpoints = Arc::clone(self);
        let place = background::run("checkpoint", move || checkpoints.write_now(frozen)).await?;
        if lock(&self.fresh).is_some() {
            let checkpoints = Arc::clone(self);
            // Nobody waits for it.
            drop(background::run("rewrite", move || {
                checkpoints.rewrite_now();
                Ok(())
            }));
        }
        Ok(place)
    }

    /// Makes `frozen` durable and answers what is durable then: that, or something newer that was written or installed
    /// meanwhile; something older only when the disk is full and the node stops. Blocks for the disk, also while that
    /// is full, and takes its time: see [`Checkpoints::hurry`].
    ///
    /// # Errors
    /// What sled or the file system says. The caller must stop the node.
    pub(crate) fn write_now(&self, mut frozen: Frozen) -> io::Result<Arc<Place>> {
        let _writing = lock(&self.writing);
        if let Some(error) = lock(&self.failure).take() {
            return Err(error);
        }
        self.urgency.calm();
        let begun = Instant::now();
        loop {
            drop(self.counting()?);
            let last = self.last();
            if frozen.view.last_applied <= last.last_applied {
                return Ok(last);
            }
            let (written, bytes) = if frozen.continues(last.last_applied) {
                let unfinished = Unneeded::new(journal::unfinished(&self.dir));
                let written = self.write_journal(&mut frozen);
                (written, fs::metadata(unfinished.path()).map_or(0, |file| file.len()))
            } else {
                tracing::info!(
                    "what has changed since the last checkpoint is too much, or not known: all is written anew"
                );
                (self.replace(Arc::clone(&frozen.view)), frozen.view.data_bytes)
            };
            match written {
                Ok(()) => self.duration_seconds.observe(begun.elapsed().as_secs_f64()),
                Err(error) if is_lack_of_room(&error) => {
                    if !self.wait_for_room(&error, bytes) {
                        return Ok(last);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Adds a journal with what is changed since the last one.
    fn write_journal(&self, frozen: &mut Frozen) -> io::Result<()> {
        let bytes = journal::write(&self.dir, frozen, &self.urgency)?;
        let mut counting = self.counting()?;
        let Some(counting) = counting.as_mut() else { return Err(closed()) };
        if !frozen.continues(self.last().last_applied) {
            // A snapshot came between.
            return Ok(());
        }
        let number = counting.newest_journal() + 1;
        journal::commit(&self.dir, number)?;
        counting.journals.push(Journal { number, bytes });
        counting.meta = (&*frozen.view).into();
        self.last.store(Arc::new(Place::from(&*frozen.view)));
        self.note_written();
        // The one before goes in any case: it keeps what is overwritten.
        *lock(&self.fresh) = self.is_overdue(counting).then(|| (Arc::clone(&frozen.view), number));
        Ok(())
    }

    /// Has the checkpoint that is being written go on without rests: the next one waits for it.
    pub(crate) fn hurry(&self) {
        self.urgency.once();
    }

    /// Has all checkpoints from here on be written without rests: the node stops.
    pub(crate) fn hurry_always(&self) {
        self.urgency.always();
    }

    /// Whether the disk has less room than it should. Journals are made to go sooner then.
    pub(crate) fn note_disk(&self, is_low: bool) {
        self.is_disk_low.store(is_low, Ordering::Relaxed);
    }

    /// Whether a snapshot is being received: what is at rest will be replaced.
    pub(crate) fn is_receiving(&self) -> bool {
        self.receiving.load(Ordering::Relaxed)
    }

    /// Reads the stream of a snapshot into bases that do not count before [`Checkpoints::install`]. Blocks for both,
    /// and takes its time. One at a time.
    ///
    /// # Errors
    /// `InvalidData` naming the offset when the stream is damaged or incomplete; nothing is left then.
    pub(crate) fn receive(&self, input: impl Read) -> io::Result<Incoming> {
        let _receiving = Receiving::begin(&self.receiving);
        // The one that was installed before may have left some urgency behind.
        self.urgency.calm();
        let (state, filling) = transfer::read(input, |meta| {
            Filling::new(self.directories(), &self.urgency, items::START, meta.data_bytes)
        })?;
        Ok(Incoming { filled: filling.finish()?, view: Arc::new(state) })
    }

    /// Replaces everything by what was received, atomically. Takes moments, unless the disk is full.
    ///
    /// # Errors
    /// What the file system says.
    pub(crate) fn install(&self, incoming: Incoming) -> io::Result<()> {
        self.commit(incoming.filled, &incoming.view)
    }

    /// Replaces everything by `view`, atomically, in new bases. Blocks for the disk.
    ///
    /// # Errors
    /// What sled or the file system says.
    pub(crate) fn replace(&self, view: View) -> io::Result<()> {
        self.commit(Filled::with(self.directories(), &self.urgency, &view)?, &view)
    }

    fn directories(&self) -> Directories<'_> {
        Directories { dir: &self.dir, next: &self.next_base }
    }

    /// Lets `filled`, which durably holds `view`, take the place of everything, unless that is newer by now.
    fn commit(&self, filled: Filled, view: &State) -> io::Result<()> {
        let mut counting = self.counting()?;
        let Some(counting) = counting.as_mut() else { return Err(closed()) };
        if view.last_applied < self.last().last_applied {
            return Ok(());
        }
        // No journal has this number: what is being written now does not belong to these bases.
        let journal = counting.newest_journal() + 1;
        let meta = MetaV2::from(view);
        let bases = filled.bases(journal);
        let old = self.change_manifest(counting, ManifestV2 { journal, meta: meta.clone(), bases })?;
        counting.meta = meta;
        filled.keep();
        // What is still being written is of no use.
        self.urgency.once();
        self.last.store(Arc::new(Place::from(view)));
        self.note_written();
        let mut removing = lock(&self.removing);
        removing.retain(|thread| !thread.is_finished());
        removing.extend(background::dispose(old));
        Ok(())
    }

    /// Has `manifest` count, and gives what does not any more.
    fn change_manifest(&self, counting: &mut Counting, manifest: ManifestV2) -> io::Result<Vec<Unneeded>> {
        while let Err(error) = manifest.write(&self.dir) {
            if !is_lack_of_room(&error) || !self.wait_for_room(&error, 0) {
                return Err(error);
            }
        }
        let old = std::mem::replace(&mut counting.manifest, manifest);
        let manifest = &counting.manifest;
        let is_kept = |old: &BaseV1| manifest.bases.iter().any(|base| base.number == old.number);
        let bases = old.bases.iter().filter(|old| !old.files.is_empty() && !is_kept(old));
        let mut unneeded: Vec<Unneeded> =
            bases.map(|base| Unneeded::new(base::path(&self.dir, base.number))).collect();
        let oldest = manifest.oldest().map_or(0, |base| base.journal);
        let first = counting.journals.partition_point(|journal| journal.number <= oldest);
        let journals = counting.journals.drain(..first);
        unneeded.extend(journals.map(|journal| Unneeded::new(journal::path(&self.dir, journal.number))));
        Ok(unneeded)
    }

    /// Waits until there may be room for `bytes`; `false` when the node stops before that.
    fn wait_for_room(&self, error: &io::Error, bytes: u64) -> bool {
        if !self.is_cramped.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "no room for a checkpoint: it waits, and the log grows meanwhile");
        }
        let begun = Instant::now();
        while !self.urgency.is_always() {
            // That the next one is due makes no room.
            self.urgency.calm();
            self.urgency.wait(ROOM_TICK);
            let has_room = self.free_bytes().is_ok_and(|free| free >= bytes.saturating_add(ROOM_BYTES));
            if has_room || begun.elapsed() >= ROOM_WAIT_MAX {
                return true;
            }
        }
        false
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Waits for what is being written; nothing can be written any more.
    pub(crate) fn close(&self) {
        self.hurry_always();
        let _writing = lock(&self.writing);
        let _rewriting = lock(&self.rewriting);
        *lock(&self.fresh) = None;
        *lock(&self.counting) = None;
        let removing = std::mem::take(&mut *lock(&self.removing));
        for thread in removing {
            if thread.join().is_err() {
                tracing::error!("a thread panicked while it removed an old state");
            }
        }
    }

    fn note_written(&self) {
        if self.is_cramped.swap(false, Ordering::Relaxed) {
            tracing::info!("there was room for a checkpoint again");
        }
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        self.written_unix_seconds.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    }

    /// What counts, which there is until the store is closed.
    fn counting(&self) -> io::Result<MutexGuard<'_, Option<Counting>>> {
        let counting = lock(&self.counting);
        if counting.is_some() { Ok(counting) } else { Err(closed()) }
    }
}

/// A panic while one was held cannot leave memory ahead of the disk: what is durable is noted at the end.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Makes `state` the first that lies in `dir`. Durable, but for the name of `dir`.
///
/// # Errors
/// What sled or the file system says.
pub(crate) fn write_first(dir: &Path, state: &State) -> io::Result<()> {
    let directories = Directories { dir, next: &AtomicU32::new(1) };
    // Nothing else goes on in this process yet.
    let urgency = Urgency::default();
    urgency.always();
    let filled = Filled::with(directories, &urgency, state)?;
    ManifestV2 { journal: 0, meta: state.into(), bases: filled.bases(0) }.write(dir)?;
    filled.keep();
    Ok(())
}

/// Removes what a crash left. Gives a number that no base has.
fn remove_leftovers(dir: &Path, manifest: &ManifestV2, journals: &[Journal]) -> io::Result<u32> {
    let mut next_base = 1;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let counts = if let Some(number) = base::number(name) {
            next_base = next_base.max(number.saturating_add(1));
            manifest.bases.iter().any(|base| base.number == number)
        } else if let Some(number) = journal::number(name) {
            journals.iter().any(|journal| journal.number == number)
        } else {
            !name.ends_with(".new")
        };
        if !counts {
            drop(Unneeded::new(entry.path()));
        }
    }
    Ok(next_base)
}

fn is_lack_of_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn closed() -> io::Error {
    io::Error::other("the store is closed")
}

#[cfg(test)]
mod tests;
