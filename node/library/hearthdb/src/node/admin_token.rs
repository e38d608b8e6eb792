//! The admin token that a node generates unless its operator has chosen an address or credentials.
//!
//! Without it, whatever can make a local process send a request, as by giving a feed reader a URL, would
//! be an administrator. The token belongs to this node alone, like one in `security.tokens`.
//!
//! The node keeps the file locked, which shows the CLI that the port is this node's.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use hearthdb_api::text::file::read_text;
use hearthdb_raft::{OpenError, StoreOptions};
use hearthdb_server::security::Security;
use hearthdb_server::security::tokens::{Token, TokenList};
use hearthdb_storage::disk::data_dir::{ADMIN_TOKEN_FILE, DataDir, DataDirError};
use hearthdb_storage::disk::space::Ballast;

use crate::error::NodeError;

/// Maximum number of bytes to read. A token has 88.
const FILE_BYTES_MAX: u64 = 128;

/// Makes `security` require credentials, and accept the token in the data directory, which is created
/// if needed. Call it once the ports are bound.
///
/// # Errors
/// Fails if the directory is not this node's, or the file cannot be written.
pub(super) fn require(security: &mut Security, store: &StoreOptions) -> anyhow::Result<()> {
    // The store reports any other error, or repairs its cause.
    if let Err(error @ (DataDirError::NotEmpty { .. } | DataDirError::NameMismatch { .. })) =
        DataDir::inspect(&store.data_dir, &store.name)
    {
        return Err(NodeError::of_open(OpenError::DataDir(error).into()).into());
    }
    let dir = std::path::absolute(&store.data_dir).context("data_dir")?;
    let path = dir.join(ADMIN_TOKEN_FILE);
    let (token, file) = Ballast::new(&dir)
        .retry_if_full(|| read_or_create(&dir))
        .with_context(|| format!("data_dir: cannot keep the admin token in {}", path.display()))?;
    tracing::info!(file = %path.display(), "clients of Hearth's API need a token, such as this one");
    security.tokens = Some(Arc::new(Arc::new(TokenList::of_admin(&token)).into()));
    security.admin_token = Some((path, file));
    Ok(())
}

/// Returns the token and its locked file. Replaces contents that are not a token, as after a crash.
fn read_or_create(dir: &Path) -> io::Result<(Token, File)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(dir.join(ADMIN_TOKEN_FILE))?;
    file.lock_shared()?;
    let text = match read_text(&file, FILE_BYTES_MAX) {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::FileTooLarge) => {
            String::new()
        }
        result => result?,
    };
    if let Some(token) = Token::parse(text.trim()) {
        return Ok((token, file));
    }
    let token = Token::generate();
    file.set_len(0)?;
    file.write_all_at(format!("{}\n", token.reveal()).as_bytes(), 0)?;
    file.sync_all()?;
    Ok((token, file))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use hearthdb_testkit::http::Client;

    use super::*;
    use crate::{App, Config, Node};

    fn app() -> App {
        App::new("feeds", "1.0.0")
    }

    /// Starts a node that has no `http_listen`, but leaves the default port to others.
    async fn start(data_dir: &Path) -> Result<Node, NodeError> {
        let config = Config::new().data_dir(data_dir).peer_listen(([127, 0, 0, 1], 0));
        let mut options = app().resolve(&config)?;
        options.http_listen = "127.0.0.1:0".to_owned();
        app().start_resolved(options).await
    }

    #[test]
    fn only_an_application_without_an_address_or_credentials_generates_a_token() {
        let server = || crate::unstable::without_generated_token(app());
        let packaged = Config::new().set("security.generate_token", true);
        for (app, config, expected) in [
            (app(), Config::new(), true),
            (app(), Config::new().set("store_only", true), true),
            (app(), Config::new().http_listen(([127, 0, 0, 1], 8080)), false),
            (app(), Config::new().tokens_file("tokens.toml"), false),
            (app(), Config::new().set("no_auth", true), false),
            (server(), Config::new(), false),
            (server(), packaged.clone(), true),
            (server(), packaged.tokens_file("tokens.toml"), false),
        ] {
            let options = app.resolve(&config).unwrap();
            assert_eq!(options.generates_token, expected, "{config:?}");
            assert_eq!(options.redacted_toml.contains("listen = \"127.0.0.1:8080\""), !expected);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn api_requires_the_token_which_outlasts_a_restart() {
        let parent = tempfile::tempdir().unwrap();
        let data_dir = parent.path().join("data");
        let path = data_dir.join(ADMIN_TOKEN_FILE);
        let mut first = None;
        for _ in 0..2 {
            let node = start(&data_dir).await.unwrap();
            node.ready().await.unwrap();
            let token = first.get_or_insert_with(|| fs::read_to_string(&path).unwrap());
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            assert!(File::open(&path).unwrap().try_lock().is_err());

            let client = Client::new(node.http_address());
            let probe = client.get("livez").await.unwrap();
            assert_eq!(probe.header("hearth-token-file"), path.to_str().unwrap());
            assert_eq!(client.get("v1/tokens").await.unwrap().status, 401);
            assert_eq!(client.get("v1/kv/a").await.unwrap().status, 401);
            let bearer = format!("Bearer {}", token.trim());
            let listed = client.request("GET /v1/tokens", &[("authorization", &bearer)], "").await;
            assert_eq!(listed.unwrap().status, 200);
            node.shutdown().await.unwrap();
        }
    }

    #[test]
    fn keeps_a_token_that_an_editor_has_saved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(ADMIN_TOKEN_FILE);
        fs::write(&path, b"\xff").unwrap();
        let (token, _) = read_or_create(dir.path()).unwrap();
        fs::write(&path, format!("\u{feff}{}\r\n", token.reveal())).unwrap();
        assert_eq!(read_or_create(dir.path()).unwrap().0.reveal(), token.reveal());
    }

    #[tokio::test]
    async fn leaves_a_foreign_directory_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "").unwrap();
        let error = start(dir.path()).await.unwrap_err();
        assert!(error.to_string().contains("thesis.tex"), "{error}");
        assert!(!dir.path().join(ADMIN_TOKEN_FILE).exists());
    }
}
