//! Replacing all that a node has in its data directory: at any moment there is the old or the new, or what the next
//! start makes the new of.
//!
//! ```text
//! DIR/new.part/       is being written, and does not count
//! DIR/new-TIME/       is complete: now the old goes aside
//! DIR/placing-TIME/   the old is aside: now this goes to its place
//! DIR/aside-TIME/     the old, for people: nothing reads it, and nothing removes it
//! ```
//!
//! Each step is a few renames, any of which can be repeated. All of it is inside the directory, because that may be a
//! volume, which cannot be renamed. So it takes no room but that of the new, either.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use crate::disk::data_dir::{
    CLOCK, DataDir, DataDirError, IDENTITY, LOG, QUARANTINE, SHORTENED, STATE, SUPERSEDED, read_identity,
};

/// All that makes a node. The identity goes first and comes last.
const PARTS: [&str; 8] = [IDENTITY, LOG, "log-newest", STATE, CLOCK, QUARANTINE, SHORTENED, SUPERSEDED];
pub(crate) const UNFINISHED: &str = "new.part";
const NEW: &str = "new-";
const PLACING: &str = "placing-";
const ASIDE: &str = "aside-";

/// What is being written to take the place of a node's data. Dropped, it is removed.
pub(crate) struct Renewal {
    dir: Arc<DataDir>,
    path: PathBuf,
}

impl Renewal {
    /// Begins with nothing, in place of what a killed process may have left.
    ///
    /// # Errors
    /// What the file system says.
    pub(crate) fn begin(dir: Arc<DataDir>) -> io::Result<Self> {
        let path = dir.path().join(UNFINISHED);
        remove(&path)?;
        fs::create_dir(&path)?;
        Ok(Self { dir, path })
    }

    /// Where to write.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Puts what was written, durably, in the place of what there is. Answers where that is now, if there was any.
    ///
    /// # Errors
    /// What the file system says. If that comes when the new counts already, the next start goes on.
    pub(crate) fn commit(self) -> io::Result<Option<PathBuf>> {
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
        sync(&self.path)?;
        fs::rename(&self.path, self.dir.path().join(format!("{NEW}{time}")))?;
        sync(self.dir.path())?;
        place(self.dir.path())?;
        let aside = self.dir.path().join(format!("{ASIDE}{time}"));
        Ok(aside.exists().then_some(aside))
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.path) {
            // The next one does it.
            tracing::warn!(%error, path = %self.path.display(), "what was begun was not removed");
        }
    }
}

/// To be called before a node looks at its data directory `dir`: completes a renewal that was cut short after it
/// counted, and removes one that was cut short before.
///
/// # Errors
/// [`DataDirError::Unfinished`] when there is nothing but such a beginning: a node would begin with nothing.
pub(crate) fn settle(dir: &Path) -> Result<(), DataDirError> {
    let in_dir = |source| DataDirError::Io { path: dir.display().to_string(), source };
    let unfinished = dir.join(UNFINISHED);
    let pending = underway(dir).map_err(in_dir)?.map(|(path, _)| path);
    if pending.is_none() && !unfinished.exists() {
        return Ok(());
    }
    // An outdated directory must stay untouched. Other errors may be the damage that the renewal repairs.
    for path in std::iter::once(dir).chain(pending.as_deref()) {
        if let Err(outdated @ DataDirError::Outdated { .. }) = read_identity(path) {
            return Err(outdated);
        }
    }
    let _lock = DataDir::lock(dir)?;
    place(dir).map_err(in_dir)?;
    match PARTS.iter().any(|part| dir.join(part).exists()) {
        true => remove(&unfinished).map_err(in_dir),
        false => Err(DataDirError::Unfinished { path: dir.display().to_string() }),
    }
}

/// The renewal that counts and is not complete: its directory, and when it was.
fn underway(dir: &Path) -> io::Result<Option<(PathBuf, String)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(time) = name.strip_prefix(NEW).or_else(|| name.strip_prefix(PLACING)) {
            return Ok(Some((entry.path(), time.to_owned())));
        }
    }
    Ok(None)
}

/// Does what is left to do of a renewal that counts.
fn place(dir: &Path) -> io::Result<()> {
    let Some((new, time)) = underway(dir)? else { return Ok(()) };
    let placing = dir.join(format!("{PLACING}{time}"));
    if new != placing {
        let aside = dir.join(format!("{ASIDE}{time}"));
        for part in PARTS.iter().filter(|part| dir.join(part).exists()) {
            fs::create_dir_all(&aside)?;
            fs::rename(dir.join(part), aside.join(part))?;
        }
        if aside.exists() {
            sync(&aside)?;
        }
        sync(dir)?;
        fs::rename(&new, &placing)?;
        sync(dir)?;
    }
    for part in PARTS.iter().rev().filter(|part| placing.join(part).exists()) {
        fs::rename(placing.join(part), dir.join(part))?;
        // A node with an identity has all the rest.
        sync(dir)?;
    }
    fs::remove_dir_all(&placing)?;
    sync(dir)
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn fill(dir: &Path, content: &str) {
        for part in PARTS {
            fs::write(dir.join(part), content).unwrap();
        }
    }

    fn content(dir: &Path) -> Vec<String> {
        PARTS.iter().map(|part| fs::read_to_string(dir.join(part)).unwrap_or_default()).collect()
    }

    /// Everything is new, and what was there is aside.
    fn all_new() -> (Vec<String>, Vec<String>) {
        (vec!["new".into(); PARTS.len()], vec!["old".into(); PARTS.len()])
    }

    #[test]
    fn the_new_takes_the_place_of_the_old_which_is_kept() {
        let dir = TempDir::new().unwrap();
        fill(dir.path(), "old");
        fs::write(dir.path().join("backup"), "not a part").unwrap();
        let lock = Arc::new(DataDir::lock(dir.path()).unwrap());
        drop(Renewal::begin(Arc::clone(&lock)).unwrap());
        assert_eq!(content(dir.path()), ["old"; PARTS.len()], "given up");
        let renewal = Renewal::begin(lock).unwrap();
        fill(renewal.path(), "new");
        let aside = renewal.commit().unwrap().unwrap();
        assert_eq!((content(dir.path()), content(&aside)), all_new());
        let mut left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        left.retain(|name| !PARTS.contains(&name.to_str().unwrap()));
        left.sort();
        assert_eq!(left, ["LOCK", aside.file_name().unwrap().to_str().unwrap(), "backup"]);
    }

    /// Cut short after each rename there is, it is completed; cut short before it counts, it leaves nothing.
    #[test]
    fn a_crash_at_any_point_leaves_one_of_both() {
        for done in 0..=2 * PARTS.len() {
            let dir = TempDir::new().unwrap();
            let (dir, aside) = (dir.path(), dir.path().join("aside-T"));
            let new = if done < PARTS.len() { dir.join("new-T") } else { dir.join("placing-T") };
            fs::create_dir_all(&new).unwrap();
            fs::create_dir_all(&aside).unwrap();
            fill(dir, "old");
            fill(&new, "new");
            for part in PARTS.iter().take(done) {
                fs::rename(dir.join(part), aside.join(part)).unwrap();
            }
            for part in PARTS.iter().rev().take(done.saturating_sub(PARTS.len())) {
                fs::rename(new.join(part), dir.join(part)).unwrap();
            }
            settle(dir).unwrap();
            assert_eq!((content(dir), content(&aside)), all_new());
            assert!(!new.exists() && underway(dir).unwrap().is_none());
        }

        let dir = TempDir::new().unwrap();
        let unfinished = dir.path().join(UNFINISHED);
        fs::create_dir(&unfinished).unwrap();
        let refused = settle(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("was not completed"), "{refused}");
        fill(dir.path(), "old");
        settle(dir.path()).unwrap();
        assert!(!unfinished.exists() && content(dir.path()) == ["old"; PARTS.len()]);
        settle(&dir.path().join("nowhere")).unwrap();
    }
}
