//! What nodes and clients prove with who they are, made by `hearth security init`, and TLS with it.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use clap::Parser;
use hearth_cli::commands::output::Output;
use hearth_cli::commands::{self, Cli};
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use tokio_rustls::TlsConnector;

/// The admin token of test clusters that require authentication.
pub(crate) const ADMIN_TOKEN: &str =
    "hearth_0000000000000000_0000000000000000000000000000000000000000000000000000000000000000";
/// The `security.tokens` entry for [`ADMIN_TOKEN`]. The hash is HMAC-SHA-256 of the secret, keyed by the salt.
const ADMIN_ENTRY: &str = r#"[[token]]
id = "0000000000000000"
name = "admin"
role = "admin"
salt = "00000000000000000000000000000000"
hash = "013e60350b8e6efb013b5dda71a4803f2963e371d6b9bdd2d7e52e8c66e2f47d"
"#;

/// Creates a `security.tokens` file that accepts [`ADMIN_TOKEN`].
pub(crate) fn write_token_file(path: &Path) -> Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(ADMIN_ENTRY.as_bytes()))
        .with_context(|| format!("write {}", path.display()))
}

/// Makes the folder `dir` with all that `nodes` need, each given as `NAME=HOST`: see `docs/security.md`.
///
/// # Errors
/// What the command says.
pub async fn make(nodes: &[String], dir: &Path) -> Result<()> {
    let dir = dir.display().to_string();
    let arguments = ["hearth", "security", "init", "--dir", &dir];
    let cli = Cli::try_parse_from(arguments.into_iter().chain(nodes.iter().map(String::as_str)))?;
    // It tells a person how to go on.
    let mut output = Output::to_writers(cli.output, std::io::sink(), std::io::sink());
    commands::run(cli, &mut output).await.context("hearth security init")
}

/// TLS of a client without a certificate, which trusts the CAs in the file `ca`.
///
/// # Errors
/// When the file cannot be used.
pub fn client_tls(ca: &Path) -> Result<TlsConnector> {
    Ok(TlsConnector::from(Arc::new(trusting(ca)?.with_no_client_auth())))
}

/// TLS of a node that calls its peers with the certificate in its `folder`.
///
/// # Errors
/// When a file there cannot be used.
pub fn peer_tls(folder: &Path) -> Result<TlsConnector> {
    let chain = vec![CertificateDer::from_pem_file(folder.join("peer.crt")).context("peer.crt")?];
    let key = PrivateKeyDer::from_pem_file(folder.join("peer.key")).context("peer.key")?;
    let config = trusting(&folder.join("peer-ca.crt"))?.with_client_auth_cert(chain, key)?;
    Ok(TlsConnector::from(Arc::new(config)))
}

fn trusting(ca: &Path) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(ca).with_context(|| format!("read {}", ca.display()))? {
        roots.add(root?)?;
    }
    #[allow(deprecated, reason = "it is the one of the nodes")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(config.with_root_certificates(roots))
}
