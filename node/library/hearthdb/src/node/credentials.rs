//! The credentials that a node generates unless its operator has chosen others, or none.
//!
//! Without the admin token, whatever can make a local process send a request, as by giving a feed reader
//! a URL, would be an administrator. The token belongs to this node alone, like one in `security.tokens`.
//! Without the peer secret, any local user could join the cluster instead.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use hearthdb_api::text::file::read_text;
use hearthdb_raft::{OpenError, PeerSecurity, StoreOptions};
use hearthdb_server::security::Security;
use hearthdb_server::security::tokens::{Token, TokenList};
use hearthdb_storage::disk::data_dir::peer_secret::PeerSecretFile;
use hearthdb_storage::disk::data_dir::{ADMIN_TOKEN_FILE, DataDir, DataDirError};
use hearthdb_storage::disk::space::Ballast;

use crate::config::options::NodeOptions;
use crate::error::NodeError;

/// Maximum number of bytes to read. A token has 88.
const FILE_BYTES_MAX: u64 = 128;
/// The listeners that cover 127.0.0.1:8080, the only address to which the CLI sends a token unasked.
const CLI_ADDRESSES: [(Ipv4Addr, u16); 2] =
    [(Ipv4Addr::LOCALHOST, 8080), (Ipv4Addr::UNSPECIFIED, 8080)];

/// Adds the generated credentials that `options` ask for to `security`. They are kept in the data
/// directory, which is created if needed. Call it once the ports are bound.
///
/// # Errors
/// Fails if the directory is not this node's, or a file cannot be written.
pub(super) fn generate(
    security: &mut Security,
    options: &NodeOptions,
    http_address: SocketAddr,
) -> anyhow::Result<()> {
    let store = &options.store;
    let has_files =
        (options.generates_token || options.generates_peer_secret) && !options.is_compute_only;
    // The store reports any other error, or repairs its cause.
    if has_files
        && let Err(error @ (DataDirError::NotEmpty { .. } | DataDirError::NameMismatch { .. })) =
            DataDir::inspect(&store.data_dir, &store.name)
    {
        return Err(NodeError::of_open(OpenError::DataDir(error).into()).into());
    }
    if options.generates_peer_secret {
        let file = has_files.then(|| open_peer_secret(&store.data_dir)).transpose()?;
        let peers = PeerSecurity::with_generated_secret(file, security.files.peer_allow_plaintext);
        security.peers = Some(peers.map_err(anyhow::Error::msg)?);
    }
    if options.generates_token {
        require_token(security, store, http_address)?;
    }
    Ok(())
}

fn open_peer_secret(dir: &Path) -> anyhow::Result<PeerSecretFile> {
    PeerSecretFile::open(dir).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => {
            let error = DataDirError::InUse { path: dir.display().to_string() };
            NodeError::of_open(OpenError::DataDir(error).into()).into()
        }
        _ => anyhow::Error::new(error)
            .context(format!("data_dir: cannot keep the peer secret in {}", dir.display())),
    })
}

fn require_token(
    security: &mut Security,
    store: &StoreOptions,
    http_address: SocketAddr,
) -> anyhow::Result<()> {
    let dir = std::path::absolute(&store.data_dir).context("data_dir")?;
    let path = dir.join(ADMIN_TOKEN_FILE);
    let (token, file) = Ballast::new(&dir)
        .retry_if_full(|| read_or_create(&dir))
        .with_context(|| format!("data_dir: cannot keep the admin token in {}", path.display()))?;
    // The lock shows the CLI that its default address is this node's, and may receive the token.
    if CLI_ADDRESSES.map(SocketAddr::from).contains(&http_address) {
        file.lock_shared().with_context(|| format!("data_dir: cannot lock {}", path.display()))?;
    }
    tracing::info!(file = %path.display(), "clients of Hearth's API need a token, such as this one");
    security.tokens = Some(Arc::new(Arc::new(TokenList::of_admin(&token)).into()));
    security.admin_token = Some((path, file));
    Ok(())
}

/// Returns the token and its file. Replaces contents that are not a token, as after a crash.
fn read_or_create(dir: &Path) -> io::Result<(Token, File)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let file = options.open(dir.join(ADMIN_TOKEN_FILE))?;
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

    async fn start(data_dir: &Path) -> Result<Node, NodeError> {
        let any_port = ([127, 0, 0, 1], 0);
        let config = Config::new().data_dir(data_dir).http_listen(any_port).peer_listen(any_port);
        app().start(config).await
    }

    #[test]
    fn only_other_credentials_or_no_auth_replace_the_generated_ones() {
        let server = || crate::unstable::without_generated_token(app());
        let packaged = Config::new().set("security.generate_token", true);
        let public = Config::new().http_listen(([0, 0, 0, 0], 8080));
        let store_only = Config::new().set("store_only", true);
        for (app, config, token, secret) in [
            (app(), Config::new(), true, true),
            (app(), store_only.clone(), true, true),
            (app(), Config::new().http_listen(([127, 0, 0, 1], 8081)), true, true),
            (app(), public.clone().set("insecure", true), true, true),
            (app(), public.tls_files("server.crt", "server.key"), true, true),
            (app(), Config::new().peer_secret_file("peer.secret"), true, false),
            (app(), Config::new().tokens_file("tokens.toml"), false, true),
            (app(), Config::new().set("no_auth", true), false, false),
            (server(), Config::new(), false, false),
            (server(), store_only.set("accept_application", "shop"), true, true),
            (server(), packaged.clone().http_listen(([127, 0, 0, 1], 8081)), true, true),
            (server(), packaged.tokens_file("tokens.toml"), false, true),
        ] {
            let options = app.resolve(&config).unwrap();
            assert_eq!(options.generates_token, token, "{config:?}");
            assert_eq!(options.generates_peer_secret, secret, "{config:?}");
        }
    }

    #[test]
    fn insecure_does_not_open_the_peer_port_beside_a_closed_api() {
        let public = Config::new().peer_listen(([0, 0, 0, 0], 7080)).set("insecure", true);
        for config in [public.clone(), public.tokens_file("tokens.toml")] {
            let error = app().resolve(&config).unwrap_err().to_string();
            assert!(error.contains("set security.peer_secret"), "{error}");
            app().resolve(&config.clone().peer_secret_file("peer.secret")).unwrap();
            app().resolve(&config.set("security.peer_allow_plaintext", true)).unwrap();
        }
    }

    #[test]
    fn locks_the_token_only_at_the_address_of_the_cli() {
        for (port, is_locked) in [(8080, true), (8081, false)] {
            let dir = tempfile::tempdir().unwrap();
            let options = app().resolve(&Config::new().data_dir(&dir)).unwrap();
            let mut security = Security::load(&options.security).unwrap();
            generate(&mut security, &options, ([127, 0, 0, 1], port).into()).unwrap();
            let file = File::open(dir.path().join(ADMIN_TOKEN_FILE)).unwrap();
            assert_eq!(file.try_lock().is_err(), is_locked, "{port}");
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
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
