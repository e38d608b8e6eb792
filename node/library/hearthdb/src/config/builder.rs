//! The settings of a node that a program starts itself.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::FromArgMatches;
use hearthdb_api::text::path::expand_path;

use crate::config::error::{ConfigError, clap_error};
use crate::config::options::NodeOptions;
use crate::config::program::Program;
use crate::config::settings::Settings;
use crate::config::sources::Source;
use crate::config::{layers, resolve};

/// The settings of the `tracing` subscriber, which only `App::main` installs.
const SUBSCRIBER_KEYS: [&str; 5] =
    ["log_level", "log_format", "log_dir", "log_files_max", "log_recent_lines_max"];

/// The settings of a node, for [`App::start`](crate::App::start), which validates them.
///
/// The usual settings have a method, and [`Config::set`] takes any in
/// `docs/reference/configuration.md`. A later call for the same setting replaces the earlier one.
/// Environment variables are not read. The default is a single node on loopback addresses.
///
/// ```
/// use hearth::Config;
///
/// let shared = Config::new()
///     .initial_cluster([("a", "10.0.0.1:7080"), ("b", "10.0.0.2:7080"), ("c", "10.0.0.3:7080")])
///     .peer_listen(([0, 0, 0, 0], 7080))
///     .peer_secret_file("/etc/shop/peer-secret")
///     .data_dir("/var/lib/shop")
///     .set("history.retention", "1h");
/// let first = shared.clone().name("a");
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[must_use = "pass the configuration to App::start"]
pub struct Config {
    /// By field name, in the syntax of an environment variable.
    values: BTreeMap<String, OsString>,
    file: Option<PathBuf>,
}

impl Config {
    /// Returns the defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the unique name of the node. The default is the name in the data directory, or else the
    /// host name if the node joins, or else `n1`.
    pub fn name(self, name: impl Into<String>) -> Self {
        self.insert("name", name.into())
    }

    /// Sets the directory for the node's data. The default is `./hearth-data`.
    pub fn data_dir(self, path: impl AsRef<Path>) -> Self {
        self.insert("data_dir", path.as_ref())
    }

    /// Sets the address of the application's router. The default is 127.0.0.1:8000. Any but a
    /// loopback address requires [TLS](Self::app_tls_files) or `set("app.insecure", true)`.
    pub fn app_listen(self, address: impl Into<SocketAddr>) -> Self {
        self.set("app.listen", address.into())
    }

    /// Sets the address of Hearth's API, console and metrics. The default is 127.0.0.1:8080. Any but
    /// a loopback address requires [TLS](Self::tls_files).
    ///
    /// Without [other tokens](Self::tokens_file) or `set("no_auth", true)`, the node requires the one
    /// that it keeps in `admin.token` in its data directory.
    pub fn http_listen(self, address: impl Into<SocketAddr>) -> Self {
        self.set("http_listen", address.into())
    }

    /// Sets the `HOST:PORT` at which clients reach Hearth's API, if that is not `http_listen`.
    pub fn http_advertise(self, address: impl Display) -> Self {
        self.set("http_advertise", address)
    }

    /// Sets the address for the other nodes. The default is 127.0.0.1:7080. Any but a loopback
    /// address requires a [secret](Self::peer_secret_file).
    pub fn peer_listen(self, address: impl Into<SocketAddr>) -> Self {
        self.set("peer_listen", address.into())
    }

    /// Sets the `HOST:PORT` at which the other nodes reach this one. The default is its entry in
    /// `initial_cluster`, or else `peer_listen`.
    pub fn peer_advertise(self, address: impl Display) -> Self {
        self.set("peer_advertise", address)
    }

    /// Sets the name and the peer `HOST:PORT` of each member of a new cluster. Use the same list on
    /// every node.
    pub fn initial_cluster(
        self,
        members: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) -> Self {
        let members = members.into_iter().map(|(name, peer)| format!("{name}={peer}"));
        self.set("initial_cluster", Vec::from_iter(members).join(","))
    }

    /// Makes an empty node join the cluster at these peer addresses, each a `HOST:PORT`. An empty
    /// list is an error, because the node would start a cluster of its own.
    pub fn join(self, peers: impl IntoIterator<Item = impl Display>) -> Self {
        self.set("join", Vec::from_iter(peers.into_iter().map(|peer| peer.to_string())).join(","))
    }

    /// Sets the maximum time that a call waits for the store. The default is 5 s.
    pub fn request_timeout(self, timeout: Duration) -> Self {
        self.set("request_timeout", humantime::format_duration(timeout))
    }

    /// Sets the PEM certificate chain and private key of Hearth's API.
    pub fn tls_files(self, cert: impl AsRef<Path>, key: impl AsRef<Path>) -> Self {
        self.insert("security.tls_cert", cert.as_ref()).insert("security.tls_key", key.as_ref())
    }

    /// Sets the PEM certificate chain and private key of the application's router.
    pub fn app_tls_files(self, cert: impl AsRef<Path>, key: impl AsRef<Path>) -> Self {
        self.insert("app.tls_cert", cert.as_ref()).insert("app.tls_key", key.as_ref())
    }

    /// Requires credentials of clients, and sets the file of tokens from `hearth security init`.
    pub fn tokens_file(self, path: impl AsRef<Path>) -> Self {
        self.insert("security.tokens", path.as_ref())
    }

    /// Sets the file with the secret by which the nodes authenticate each other.
    pub fn peer_secret_file(self, path: impl AsRef<Path>) -> Self {
        self.insert("security.peer_secret", path.as_ref())
    }

    /// Takes the settings that no method sets from a TOML file, as `--config` does.
    pub fn file(self, path: impl AsRef<Path>) -> Self {
        Self { file: Some(path.as_ref().to_owned()), ..self }
    }

    /// Sets a setting of Hearth or [of the application](crate::settings) by its key in the file.
    /// `value` is written as in an environment variable: `"500ms"`, `"64MiB"`, `true` or `"a,b"`.
    pub fn set(self, key: &str, value: impl Display) -> Self {
        self.insert(key, value.to_string())
    }

    fn insert(mut self, key: &str, value: impl Into<OsString>) -> Self {
        self.values.insert(key.replace('.', "_"), value.into());
        self
    }

    /// Returns whether a method has set the key with the field name `id`.
    pub(crate) fn contains(&self, id: &str) -> bool {
        self.values.contains_key(id)
    }

    /// Reads the file, and validates all settings.
    pub(crate) fn resolve(&self, program: &Program) -> Result<NodeOptions, ConfigError> {
        program.check_keys(&Settings::keys())?;
        let keys = program.keys().no_binary_name(true).mut_args(|key| key.env(None::<&str>));
        let (mut flags, mut sources) = (Vec::new(), program.new_sources());
        for (id, text) in &self.values {
            let key = layers::find_key(&keys, id, program.tables).map_err(ConfigError)?;
            sources.insert(id, Source::Code);
            let converted = layers::parse_text(key, text.clone())
                .and_then(|values| layers::as_flags(key, values))
                .map_err(|reason| ConfigError(format!("{}: {reason}", sources.name_of(id))))?;
            flags.extend(converted);
        }
        let mut warnings = Vec::new();
        if let Some(path) = &self.file {
            let label = path.display().to_string();
            let path = &expand_path(path.clone())
                .map_err(|reason| ConfigError(format!("{label}: {reason}")))?;
            let is_store_only = flags.iter().any(|flag| flag == "--store-only");
            let entries =
                layers::read_config_file(program, path, &label, is_store_only, &mut warnings)?;
            flags.extend(layers::collect_flags(&keys, |_| None, &entries, &mut sources)?);
        }
        for key in keys.get_arguments().filter(|key| key.is_required_set()) {
            if !sources.contains(key.get_id().as_str()) {
                let name = sources.name_of(key.get_id().as_str());
                return Err(ConfigError(format!("{name} is required. Use Config::set")));
            }
        }
        let invalid = |error| clap_error(&error, &sources);
        let matches = keys.try_get_matches_from(flags).map_err(invalid)?;
        let settings = Settings::from_arg_matches(&matches).map_err(invalid)?;
        let (mut options, _) = resolve::node_options(program, settings, &matches, &sources)?;
        options.warnings.extend(warnings);
        for id in SUBSCRIBER_KEYS.into_iter().filter(|id| sources.contains(id)) {
            let message = format!(
                "{}: has no effect with App::start. Configure your tracing subscriber instead",
                sources.name_of(id)
            );
            // A file may also be meant for `App::main`.
            if self.contains(id) {
                return Err(ConfigError(message));
            }
            options.warnings.push(message);
        }
        Ok(options)
    }
}

/// Omits the values, because those of an application may be secrets.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("keys", &self.values.keys())
            .field("file", &self.file)
            .finish()
    }
}
