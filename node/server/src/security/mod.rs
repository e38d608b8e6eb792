//! Authentication of clients and peers, as configured by the `security` settings.
//!
//! **Overview.** [`files`] reads the credentials, and [`Security`] provides them to their users:
//! [`https`] for client connections, [`tokens`] and [`passwords`] for client requests, and
//! `hearthdb_raft::PeerSecurity` for peers. When any file changes, all files are reloaded. Existing
//! connections stay open, and new ones use the new credentials. An invalid file is logged, and its
//! previous version stays in use.
//!
//! Authorization is implemented with the request handling, in [`access`](crate::request::access).

pub mod certificates;
mod defects;
pub mod files;
pub(crate) mod https;
mod names;
pub mod passwords;
mod revocation;
pub mod tokens;
mod verifier;

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use arc_swap::ArcSwap;
use hearthdb_monitoring::metrics::{counter, gauge_vec};
use hearthdb_monitoring::supervisor::Supervisor;
use hearthdb_raft::PeerSecurity;
use prometheus::{IntCounter, IntGaugeVec, Registry};
use tokio::signal::unix::Signal;

use crate::audit;
use crate::security::files::{CertificateExpiry, SecurityFiles};
use crate::security::https::HttpsAcceptor;
use crate::security::tokens::TokenList;

/// Interval at which the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Remaining validity below which a certificate triggers a warning.
const EXPIRY_WARNING_THRESHOLD: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Interval at which expiry warnings are repeated.
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// The node's loaded certificates, tokens and secrets.
pub struct Security {
    pub files: SecurityFiles,
    /// `None` if HTTP is served in plaintext.
    pub https: Option<Arc<HttpsAcceptor>>,
    /// The same for `app.listen`.
    pub application_https: Option<Arc<HttpsAcceptor>>,
    /// `None` if no token file is configured, and the node has generated no token.
    pub tokens: Option<Arc<ArcSwap<TokenList>>>,
    /// The absolute path of the generated token, and the file that keeps it locked.
    pub admin_token: Option<(PathBuf, File)>,
    /// `None` if peers are not authenticated: anyone who can reach the peer port is trusted as a
    /// node.
    pub peers: Option<Arc<PeerSecurity>>,
}

/// Metrics for certificate expiry and reload failures.
pub struct SecurityMetrics {
    expires_at: IntGaugeVec,
    reload_failures: IntCounter,
}

impl SecurityMetrics {
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let expires_at = gauge_vec(
            registry,
            "hearth_certificate_expiry_timestamp_seconds",
            "Earliest expiry time among the certificates in a file, by configuration key.",
            "key",
        )?;
        let reload_failures = counter(
            registry,
            "hearth_security_reload_failures_total",
            "Number of failed reloads of certificate, token or secret files. The previous \
             versions stay in use.",
        )?;
        Ok(Self { expires_at, reload_failures })
    }

    fn record_expiries(&self, expiries: &[CertificateExpiry]) {
        for expiry in expiries {
            let since_epoch = expiry.expires_at.duration_since(SystemTime::UNIX_EPOCH);
            let seconds = since_epoch.unwrap_or_default().as_secs();
            self.expires_at
                .with_label_values(&[expiry.setting])
                .set(i64::try_from(seconds).unwrap_or(i64::MAX));
        }
    }
}

impl Security {
    /// Reads all files.
    ///
    /// # Errors
    /// Returns an error that names the setting and describes the problem with its file.
    pub fn load(files: &SecurityFiles) -> anyhow::Result<Self> {
        let load = |files| HttpsAcceptor::load(files).map(Arc::new);
        let https = files.https.as_ref().map(load).transpose()?;
        let application_https = files.application_https.as_ref().map(load).transpose()?;
        let tokens = files.read_tokens()?.map(|list| Arc::new(ArcSwap::from_pointee(list)));
        let peers = match files.read_peer_credentials()? {
            Some(credentials) => {
                let peers = PeerSecurity::new(credentials, files.peer_allow_plaintext)
                    .map_err(anyhow::Error::msg);
                Some(peers.with_context(|| files.peer_auth_setting())?)
            }
            None => None,
        };
        Ok(Self {
            files: files.clone(),
            https,
            application_https,
            tokens,
            admin_token: None,
            peers,
        })
    }

    fn acceptors(&self) -> impl Iterator<Item = &Arc<HttpsAcceptor>> {
        self.https.iter().chain(&self.application_https)
    }

    /// Checks the node's certificate and those in `client_files`, and returns the warnings.
    ///
    /// # Errors
    /// Names each refused certificate, the reason and the remedy.
    pub fn check(&self, client_files: &[PathBuf]) -> anyhow::Result<Vec<String>> {
        ensure!(
            client_files.is_empty() || self.files.has_client_ca(),
            "--check-client-cert requires security.client_ca"
        );
        self.acceptors().try_for_each(|https| https.check(client_files))?;
        Ok(self.acceptors().flat_map(|https| https.warnings()).collect())
    }

    /// Returns whether clients must authenticate.
    pub fn requires_client_auth(&self) -> bool {
        self.tokens.is_some() || self.files.has_client_ca()
    }

    /// Reloads each kind of credential independently, so that a token can be revoked even while a
    /// certificate and its key do not match.
    fn reload(&self) -> anyhow::Result<()> {
        let files = &self.files;
        let tokens = files.read_tokens().map(|list| {
            if let (Some(tokens), Some(list)) = (&self.tokens, list) {
                tokens.store(Arc::new(list));
            }
        });
        let mut https = Ok(());
        for acceptor in self.acceptors() {
            https = https.and(acceptor.reload_revocations()).and(acceptor.reload_certificates());
        }
        let peers = files.read_peer_credentials().and_then(|credentials| {
            match (&self.peers, credentials) {
                (Some(peers), Some(credentials)) => peers
                    .replace(credentials)
                    .map_err(anyhow::Error::msg)
                    .context(files.peer_auth_setting()),
                _ => Ok(()),
            }
        });
        tokens.and(https).and(peers)
    }

    /// Reloads the files when they change and on each SIGHUP, and warns about expiring
    /// certificates. Runs for the lifetime of the node.
    pub async fn run_reloader(
        self: Arc<Self>,
        metrics: SecurityMetrics,
        mut hangup: Option<Signal>,
        supervisor: Supervisor,
    ) {
        let name = "credential reloader";
        while supervisor.must_restart(name, self.follow_files(&metrics, &mut hangup)).await {}
    }

    async fn follow_files(
        self: &Arc<Self>,
        metrics: &SecurityMetrics,
        hangup: &mut Option<Signal>,
    ) {
        let mut last_fingerprints = self.files.fingerprints();
        let mut last_reload_ok = true;
        let mut warned_at = None;
        let mut expiries = self.files.expiries();
        loop {
            metrics.record_expiries(&expiries);
            if warned_at.is_none_or(|at: SystemTime| {
                at.elapsed().is_ok_and(|since| since >= EXPIRY_WARNING_INTERVAL)
            }) {
                warned_at = Some(SystemTime::now());
                expiries.iter().for_each(warn_if_expiring);
                for warning in self.acceptors().flat_map(|https| https.warnings()) {
                    tracing::warn!("{warning}");
                }
            }
            let is_signalled = tokio::select! {
                // The signal stream stays open for the lifetime of the process.
                Some(()) = async { hangup.as_mut()?.recv().await } => true,
                () = tokio::time::sleep(POLL_INTERVAL) => false,
            };
            let fingerprints = self.files.fingerprints();
            let has_changed = is_signalled || fingerprints != last_fingerprints;
            if !has_changed && last_reload_ok {
                continue;
            }
            let this = Arc::clone(self);
            last_fingerprints = fingerprints;
            // Reloading derives keys, which is slow enough to need a blocking thread.
            let reload_task =
                tokio::task::spawn_blocking(move || (this.reload(), this.files.expiries()));
            let loaded = reload_task.await.map_err(anyhow::Error::from).and_then(
                |(loaded, new_expiries)| {
                    // A rejected file must not hide the expiry of the certificate that stays in
                    // use.
                    loaded.map(|()| expiries = new_expiries)
                },
            );
            if has_changed || loaded.is_ok() {
                audit::record_internal("reload credentials", "security files", loaded.is_ok());
            }
            match loaded {
                Ok(()) => {
                    tracing::info!("reloaded certificates, secrets and tokens");
                    (last_reload_ok, warned_at) = (true, None);
                }
                // Related files may be updated one at a time, so keep retrying.
                Err(error) => {
                    last_reload_ok = false;
                    if has_changed {
                        metrics.reload_failures.inc();
                        tracing::warn!("{error:#}; the previous version stays in use");
                    }
                }
            }
        }
    }
}

fn warn_if_expiring(expiry: &CertificateExpiry) {
    let key = expiry.setting;
    match expiry.expires_at.duration_since(SystemTime::now()) {
        Err(_) => tracing::error!(key, "a certificate has expired. Renew it"),
        Ok(remaining) if remaining < EXPIRY_WARNING_THRESHOLD => {
            tracing::warn!(
                key,
                days_left = remaining.as_secs() / 86_400,
                "a certificate expires soon. Renew it"
            );
        }
        Ok(_) => {}
    }
}
