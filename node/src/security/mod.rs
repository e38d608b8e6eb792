//! What the keys under `security` name: who may talk to a node, and how both sides prove who they are.
//!
//! **Idea.** [`files`] reads everything from files, [`Security`] has it ready for who needs it: [`https`] for connections of
//! clients, [`tokens`] for their requests, `hearth_raft::PeerSecurity` for other nodes. When a file changes, all of it is
//! read again, and takes the place of what was there: connections stay, and the next one begins with the new. What cannot
//! be used changes nothing, and is said.
//!
//! What a token may do is decided where requests are: [`access`](crate::http::app::access).

pub(crate) mod certificates;
pub(crate) mod files;
pub(crate) mod grant;
pub(crate) mod https;
pub(crate) mod tokens;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use arc_swap::ArcSwap;
use hearth_raft::PeerSecurity;
use prometheus::{IntCounter, IntGaugeVec, Opts, Registry};
use tokio::signal::unix::Signal;

use crate::audit;
use crate::security::files::{Ending, SecurityFiles};
use crate::security::https::Https;
use crate::security::tokens::TokenList;

/// How often the files are looked at.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// A certificate that ends so soon is warned of.
const ENDS_SOON: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How often that, and a file that cannot be used, is said again.
const REMIND_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Everything that is there to prove who somebody is.
pub(crate) struct Security {
    files: SecurityFiles,
    /// `None`: HTTP is spoken in the clear.
    pub(crate) https: Option<Arc<Https>>,
    /// `None`: no file lists tokens.
    pub(crate) tokens: Option<Arc<ArcSwap<TokenList>>>,
    /// `None`: everybody who reaches the peer port is taken for a node.
    pub(crate) peers: Option<Arc<PeerSecurity>>,
}

/// What is counted of it.
pub(crate) struct SecurityMetrics {
    ends_at: IntGaugeVec,
    failures: IntCounter,
}

impl SecurityMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let ends_at = IntGaugeVec::new(
            Opts::new(
                "hearth_certificate_expiry_timestamp_seconds",
                "When the first certificate ends that a file has, by its configuration key.",
            ),
            &["key"],
        )?;
        let failures = IntCounter::new(
            "hearth_security_reload_failures_total",
            "Times that files under security had changed and could not be used; what was there before is.",
        )?;
        registry.register(Box::new(ends_at.clone()))?;
        registry.register(Box::new(failures.clone()))?;
        Ok(Self { ends_at, failures })
    }

    fn observe(&self, endings: &[Ending]) {
        for Ending { key, at } in endings {
            let seconds = at.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
            self.ends_at.with_label_values(&[key]).set(i64::try_from(seconds).unwrap_or(i64::MAX));
        }
    }
}

impl Security {
    /// Reads all files.
    ///
    /// # Errors
    /// Names the key, and says what is wrong with its file.
    pub(crate) fn load(files: &SecurityFiles) -> anyhow::Result<Self> {
        let https = files.read_https()?.map(|config| Arc::new(Https::new(config)));
        let tokens = files.read_tokens()?.map(|list| Arc::new(ArcSwap::from_pointee(list)));
        let peers = match files.read_peers()? {
            Some(credentials) => {
                let peers = PeerSecurity::new(credentials, files.peer_plain).map_err(anyhow::Error::msg);
                Some(peers.with_context(|| files.peers_key())?)
            }
            None => None,
        };
        Ok(Self { files: files.clone(), https, tokens, peers })
    }

    /// Whether requests need to say who sends them.
    pub(crate) fn asks_clients(&self) -> bool {
        self.tokens.is_some() || self.files.knows_clients()
    }

    /// Each for itself: a token has to go also while a certificate and its key do not fit.
    fn reload(&self) -> anyhow::Result<()> {
        let Self { files, https, tokens, peers } = self;
        let renewed = [
            files.read_tokens().map(|list| {
                tokens.as_ref().zip(list).into_iter().for_each(|(tokens, list)| tokens.store(Arc::new(list)));
            }),
            files.read_https().map(|config| {
                https.as_ref().zip(config).into_iter().for_each(|(https, config)| https.replace(config));
            }),
            files.read_peers().and_then(|credentials| match (peers, credentials) {
                (Some(peers), Some(credentials)) => {
                    peers.replace(credentials).map_err(anyhow::Error::msg).with_context(|| files.peers_key())
                }
                _ => Ok(()),
            }),
        ];
        renewed.into_iter().collect()
    }

    /// Reads the files again when they have changed, and at each `hangup`; says when a certificate ends soon. For as long
    /// as the node runs.
    pub(crate) async fn keep(self: Arc<Self>, metrics: SecurityMetrics, mut hangup: Signal) {
        let mut seen = self.files.states();
        let mut is_good = true;
        let mut reminded = None;
        let mut endings = self.files.endings();
        loop {
            metrics.observe(&endings);
            if reminded.is_none_or(|at: SystemTime| at.elapsed().is_ok_and(|since| since >= REMIND_INTERVAL))
            {
                reminded = Some(SystemTime::now());
                endings.iter().for_each(remind);
            }
            let is_told = tokio::select! {
                // The sender is there for as long as the process.
                _ = hangup.recv() => true,
                () = tokio::time::sleep(LOOK_INTERVAL) => false,
            };
            let states = self.files.states();
            if !is_told && states == seen && is_good {
                continue;
            }
            let (has_changed, this) = (is_told || states != seen, Arc::clone(&self));
            seen = states;
            // It derives keys, which takes a moment.
            let reading = tokio::task::spawn_blocking(move || (this.reload(), this.files.endings()));
            let loaded = reading.await.map_err(anyhow::Error::from).and_then(|(loaded, found)| {
                // A rejected file must not hide the expiry of the certificate that stays in use.
                loaded.map(|()| endings = found)
            });
            if has_changed || loaded.is_ok() {
                audit::record_internal("reload credentials", "security files", loaded.is_ok());
            }
            match loaded {
                Ok(()) => {
                    tracing::info!("certificates, secrets and tokens were read again");
                    (is_good, reminded) = (true, None);
                }
                // A file may be there before the one that belongs to it: it is tried again.
                Err(error) => {
                    is_good = false;
                    if has_changed {
                        metrics.failures.inc();
                        tracing::warn!("{error:#}; what was read before still counts");
                    }
                }
            }
        }
    }
}

fn remind(Ending { key, at }: &Ending) {
    match at.duration_since(SystemTime::now()) {
        Err(_) => tracing::error!(key, "a certificate has ended: renew it"),
        Ok(left) if left < ENDS_SOON => {
            tracing::warn!(key, days_left = left.as_secs() / 86_400, "a certificate ends soon: renew it");
        }
        Ok(_) => {}
    }
}
