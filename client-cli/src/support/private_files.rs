//! Files and directories that are accessible only to the current user.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use hearthdb_api::text::file::read_bundle;

use super::failure::Failure;

pub(crate) fn read_text(file: &Path) -> Result<String, Failure> {
    fs::File::open(file).and_then(read_bundle).map_err(|error| Failure::file("read", file, error))
}

/// Atomically writes a file with mode 0600. A concurrent reader sees either the old or the new
/// contents.
pub(crate) fn write(file: &Path, text: &str) -> Result<(), Failure> {
    let mut name = OsString::from(file);
    name.push(".new");
    let new = PathBuf::from(name);
    let written = write_new(&new, text).and_then(|()| fs::rename(&new, file));
    written.map_err(|error| {
        // Remove the partial file. The original error matters more than a failure to remove it.
        drop(fs::remove_file(&new));
        Failure::file("write", file, error)
    })
}

/// Creates an empty file with mode 0600, replacing any existing file or symbolic link.
pub(crate) fn create_file(file: &Path) -> io::Result<fs::File> {
    // A file left by a killed run might have a different mode.
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)
}

fn write_new(file: &Path, text: &str) -> io::Result<()> {
    let mut opened = create_file(file)?;
    opened.write_all(text.as_bytes())?;
    // Sync before the rename, so that a power loss cannot replace the old file with an empty one.
    opened.sync_all()
}

/// Creates a directory with mode 0700. Fails if it already exists.
pub(crate) fn create_dir(dir: &Path) -> Result<(), Failure> {
    with_context(dir, DirBuilder::new().mode(0o700).create(dir))
}

/// Creates a directory and any missing parents with mode 0700.
pub(crate) fn create_dirs(dir: &Path) -> Result<(), Failure> {
    with_context(dir, DirBuilder::new().recursive(true).mode(0o700).create(dir))
}

fn with_context(dir: &Path, result: io::Result<()>) -> Result<(), Failure> {
    result.map_err(|error| Failure::file("create", dir, error))
}

/// Makes `path` absolute, so that it does not depend on the working directory.
pub(crate) fn absolute_path(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(|error| {
        Failure::Usage(format!("invalid path {:?}: {error}", path.display().to_string()))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::{create_dir, create_dirs, write};

    #[test]
    fn creates_owner_only_paths_and_replaces_files_atomically() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b");
        let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert!(create_dir(&dir).is_err(), "created a directory whose parent does not exist");
        create_dirs(&dir).unwrap();
        create_dirs(&dir).unwrap();
        let error = create_dir(&dir).unwrap_err().to_string();
        assert_eq!(error, format!("cannot create {}: File exists (os error 17)", dir.display()));
        assert_eq!(mode(&dir), 0o700);

        let file = dir.join("f");
        fs::write(dir.join("f.new"), "left by a run that was killed").unwrap();
        for text in ["one", "two"] {
            write(&file, text).unwrap();
            assert_eq!((fs::read_to_string(&file).unwrap().as_str(), mode(&file)), (text, 0o600));
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        assert!(write(&dir.join("none/f"), "").is_err());
    }
}
