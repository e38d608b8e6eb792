//! Finds the admin token that a node on this machine has generated.
//!
//! The node names the file in its response to `/livez`, and locks it while it has the default address.
//! Without that lock, the response is from something else on that port, such as a tunnel or another
//! user's program, which must not get the token.

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use hearth_client::client::{Call, Client};
use hearth_client::endpoint::Endpoint;
use hearth_client::options::{Options, Token};
use hearth_client::unstable::RequestKind;
use hearthdb_api::headers::HEARTH_TOKEN_FILE;
use hearthdb_api::text::file::read_text;
use hearthdb_model::terminal::escape_line;

/// The name of the file in the node's data directory.
const FILE_NAME: &str = "admin.token";
/// Maximum number of bytes to read. A token has 88.
const FILE_BYTES_MAX: u64 = 128;
/// Maximum time by which a frozen node delays a command that could use another one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the token of `node`, which must be a loopback address, or `None` if it names none.
///
/// # Errors
/// Returns the reason why the named file cannot be used, with the remedy.
pub(super) fn find(node: &Endpoint, options: &Options) -> Result<Option<Token>, String> {
    // The caller is within a runtime, but cannot await.
    let probed = thread::scope(|scope| scope.spawn(|| announced_path(node, options)).join());
    let Ok(Some(path)) = probed else { return Ok(None) };
    read_if_locked(&path).map(Some).map_err(|error| {
        escape_line(&format!(
            "cannot use the node's admin token {}: {error}. Run this as the node's user or as \
             root, or pass --token-file",
            path.display()
        ))
    })
}

/// A failure returns `None`, and is left to the command's own request, which reports it.
fn announced_path(node: &Endpoint, options: &Options) -> Option<PathBuf> {
    let request_timeout = options.request_timeout.min(PROBE_TIMEOUT);
    let options = Options { request_timeout, ..options.clone() };
    let client = Client::new(vec![node.clone()], options).ok()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let call = Call::get(RequestKind::Read, "/livez");
    let response = runtime.block_on(client.send_to(node, &call)).ok()?;
    Some(OsStr::from_bytes(response.headers.get(HEARTH_TOKEN_FILE)?.as_bytes()).into())
}

fn read_if_locked(path: &Path) -> io::Result<Token> {
    // A link could lead to any locked file, and opening a pipe would block.
    if !path.ends_with(FILE_NAME) || !path.symlink_metadata()?.is_file() {
        return Err(io::Error::other("it is not a generated token"));
    }
    let file = File::open(path)?;
    match file.try_lock() {
        Ok(()) => Err(io::Error::other("no node on this machine uses it")),
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => Ok(Token::new(&read_text(file, FILE_BYTES_MAX)?)),
    }
}

#[cfg(test)]
mod tests {
    use hearth_client::mock_server::{MockServer, response};

    use super::*;

    async fn find_at(path: &Path) -> Result<Option<String>, String> {
        let header = format!("Hearth-Token-File: {}", path.display());
        let server = MockServer::start(vec![response(200, "ok").with_header(&header)]).await;
        let token = find(&server.endpoint, &Options::default())?;
        Ok(token.map(|token| token.reveal().to_owned()))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn uses_only_the_file_of_a_running_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        std::fs::write(&path, "\u{feff}s3cret\r\n").unwrap();
        assert!(find_at(&path).await.unwrap_err().contains("no node on this machine uses it"));

        let node = File::open(&path).unwrap();
        node.lock_shared().unwrap();
        assert_eq!(find_at(&path).await.unwrap().as_deref(), Some("s3cret"));

        let other = dir.path().join("other");
        std::fs::rename(&path, &other).unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        for path in [path, other] {
            assert!(find_at(&path).await.unwrap_err().contains("not a generated token"));
        }
    }
}
