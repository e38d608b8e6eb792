//! The secret that a node generates for its peer port, and its use by the other nodes of a machine.
//!
//! A node that has had peers without credentials cannot lock them out at once. It therefore also
//! writes [`PEER_PLAINTEXT_FILE`], which stays until all of them can authenticate.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use hearthdb_io::fs;
use rustix::fs::OFlags;

use crate::disk::data_dir::{
    IDENTITY_FILE, PEER_PLAINTEXT_FILE, PEER_SECRET_FILE, create_private_dir,
};
use crate::disk::files::sync_directory;
use crate::disk::lock::{FORKED_CHILD_TIMEOUT, retry_while_locked_for};
use crate::disk::space::Ballast;

/// The length of a secret, in hexadecimal digits.
const SECRET_CHARS: usize = 64;

/// A node's own secret. The file is locked for as long as this value exists.
pub struct PeerSecretFile {
    /// The absolute path.
    pub path: PathBuf,
    /// The contents, without the newline.
    pub secret: String,
    /// Whether the node may have members that cannot authenticate.
    pub has_plaintext_peers: bool,
    _file: File,
}

/// Returns a new random secret.
pub fn generate() -> String {
    format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
}

impl PeerSecretFile {
    /// Opens the secret in the data directory `dir`. Creates both if needed, and replaces contents
    /// that are not a secret, as after a crash.
    ///
    /// # Errors
    /// Fails on I/O errors, and with `WouldBlock` if another node uses the directory.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let dir = std::path::absolute(dir)?;
        Ballast::new(&dir).retry_if_full(|| Self::read_or_create(&dir))
    }

    fn read_or_create(dir: &Path) -> io::Result<Self> {
        create_private_dir(dir)?;
        let path = dir.join(PEER_SECRET_FILE);
        let marker = dir.join(PEER_PLAINTEXT_FILE);
        if !dir.join(IDENTITY_FILE).try_exists()? {
            fs::remove_if_exists(&marker)?;
        } else if !path.try_exists()? {
            fs::create(&marker)?;
            sync_directory(dir)?;
        }
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = fs::open_with(&path, &options)?;
        retry_while_locked_for(FORKED_CHILD_TIMEOUT, || Ok(file.try_lock()?))?;
        let secret = match read_secret(&file)? {
            Some(secret) => secret,
            None => {
                let secret = generate();
                file.set_len(0)?;
                file.write_all_at(format!("{secret}\n").as_bytes(), 0)?;
                file.sync_all()?;
                sync_directory(dir)?;
                secret
            }
        };
        Ok(Self { path, secret, has_plaintext_peers: marker.try_exists()?, _file: file })
    }

    /// Durably records that every member can authenticate.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn record_no_plaintext_peers(&self) -> io::Result<()> {
        fs::remove_if_exists(&self.path.with_file_name(PEER_PLAINTEXT_FILE))?;
        sync_directory(&self.path.with_file_name(""))
    }
}

/// Returns the secret of another node, which has named `path` as its file.
///
/// Anyone can name a file whose contents they know. So it must belong to this process's user, and
/// a node must have locked it, which rules out a file that the user has merely stored for them.
///
/// # Errors
/// Fails if the file cannot be read, or is not such a secret.
pub fn read_of_running_node(path: &Path) -> io::Result<String> {
    if !path.is_absolute() || !path.ends_with(PEER_SECRET_FILE) {
        return Err(io::Error::other("it is not a generated secret"));
    }
    // A link could lead to any locked file, and opening a pipe would block.
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = fs::open_with(path, OpenOptions::new().read(true).custom_flags(flags))?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("it is not a file of this node's user"));
    }
    match file.try_lock_shared() {
        Ok(()) => Err(io::Error::other("no node on this machine uses it")),
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => {
            read_secret(&file)?.ok_or_else(|| io::Error::other("it is not a generated secret"))
        }
    }
}

fn read_secret(file: &File) -> io::Result<Option<String>> {
    let mut bytes = Vec::new();
    file.take(2 * SECRET_CHARS as u64).read_to_end(&mut bytes)?;
    let digits = bytes.trim_ascii();
    let is_secret = digits.len() == SECRET_CHARS && digits.iter().all(u8::is_ascii_hexdigit);
    Ok(is_secret.then(|| String::from_utf8_lossy(digits).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_secret_of_a_running_node_is_trusted() {
        let dir = tempfile::tempdir().unwrap();
        let own = PeerSecretFile::open(&dir.path().join("data")).unwrap();
        let (path, secret) = (own.path.clone(), own.secret.clone());
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(read_of_running_node(&path).unwrap(), secret);

        let link = dir.path().join(PEER_SECRET_FILE);
        std::os::unix::fs::symlink(&path, &link).unwrap();
        read_of_running_node(&link).unwrap_err();
        let other_name = dir.path().join("LOCK");
        fs::hard_link(&path, &other_name).unwrap();
        read_of_running_node(&other_name).unwrap_err();

        let copy = dir.path().join("uploads").join(PEER_SECRET_FILE);
        fs::create_dir(dir.path().join("uploads")).unwrap();
        fs::copy(&path, &copy).unwrap();
        assert!(read_of_running_node(&copy).unwrap_err().to_string().contains("no node"));

        // Only root can give a file away.
        if std::os::unix::fs::chown(&path, Some(65_533), None).is_ok() {
            assert!(read_of_running_node(&path).unwrap_err().to_string().contains("user"));
        }
    }

    #[test]
    fn only_a_member_that_had_no_secret_has_plaintext_peers() {
        let dir = tempfile::tempdir().unwrap();
        let open = || PeerSecretFile::open(dir.path()).unwrap();
        let first = open().secret;
        fs::write(dir.path().join(IDENTITY_FILE), "").unwrap();
        assert!(!open().has_plaintext_peers);
        assert_eq!(open().secret, first);
        fs::write(dir.path().join(PEER_SECRET_FILE), "").unwrap();
        assert!(!open().has_plaintext_peers);
        assert_ne!(open().secret, first);

        fs::remove_file(dir.path().join(PEER_SECRET_FILE)).unwrap();
        assert!(open().has_plaintext_peers);
        assert!(open().has_plaintext_peers, "it outlasts a restart");
        open().record_no_plaintext_peers().unwrap();
        assert!(!open().has_plaintext_peers);
    }
}
