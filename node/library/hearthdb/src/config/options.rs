//! The validated settings, grouped into the options of each node component.

use std::time::Duration;

use hearthdb_monitoring::logs::recent::RecentLogLimits;
use hearthdb_monitoring::logs::{self, LogConfig};
use hearthdb_monitoring::traces::{self, TraceOptions};
use hearthdb_raft::{BootstrapPolicy, MembershipOptions, StoreOptions, TRANSFER_TIMEOUT};
use hearthdb_server::addresses::TrustConfig;
use hearthdb_server::audit;
use hearthdb_server::limits::{AdmissionLimits, EtcdLimits, RequestLimits, StreamLimits};
use hearthdb_server::request::reserve::MemoryReserve;
use hearthdb_server::security::files::{HttpsFiles, PeerFiles, SecurityFiles};
use hearthdb_state::types::member::Member;
use tracing::level_filters::LevelFilter;

use crate::backups::BackupSchedule;
use crate::backups::location::BackupLocation;
use crate::config::checks::{self, AddressScope, InvalidSetting, reject};
use crate::config::program::ApplicationSettings;
use crate::config::settings::Settings;
use crate::config::values::Bootstrap;

/// The interval at which a cluster without a schedule is expected to be backed up.
const MANUAL_BACKUP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The interval that `backup.default_directory` implies.
const DEFAULT_BACKUP_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// Minimum backup interval, because backup names have a resolution of one second.
const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum size of the recent log lines that are kept in memory for `/v1/logs`.
const RECENT_LOG_BYTES_MAX: usize = 4 << 20;

/// Time that a sole initial member waits to be contacted by an existing cluster before it
/// bootstraps. A leader contacts each member at least every 400 ms, and a leaderless member does so
/// every 2 s.
const DISCOVERY_PERIOD: Duration = Duration::from_millis(2500);
/// The equivalent of `DISCOVERY_PERIOD` for a node without `initial_cluster`, which runs on
/// loopback and is usually used for evaluation.
const LOCAL_DISCOVERY_PERIOD: Duration = Duration::from_secs(1);

/// The options a node is started with. They are fully validated, except for the state of the disk
/// and the availability of ports.
#[derive(Debug)]
pub struct NodeOptions {
    pub(crate) name: String,
    pub(crate) http_listen: String,
    pub(crate) peer_listen: String,
    pub(crate) app: AppOptions,
    /// `None` to advertise the listen address, whose port may be known only after binding.
    pub(crate) http_advertise: Option<String>,
    /// Time for load balancers to notice that this node is shutting down.
    pub(crate) shutdown_delay: Duration,
    pub(crate) shutdown_quorum_timeout: Duration,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) log: LogConfig,
    pub(crate) slow_request_threshold: Duration,
    pub(crate) once_window: Duration,
    /// `None` if tracing is disabled.
    pub(crate) traces: Option<TraceOptions>,
    /// Maximum number of concurrent log and diagnostics requests.
    pub(crate) log_readers_max: usize,
    /// The configuration as TOML with secrets redacted, for diagnostics.
    pub(crate) redacted_toml: String,
    pub(crate) connections_max: usize,
    pub(crate) request_limits: RequestLimits,
    pub(crate) admission: AdmissionLimits,
    pub(crate) stream_limits: StreamLimits,
    pub(crate) trust: TrustConfig,
    /// The address of the admin endpoints. If `None`, they are served on the main listener.
    pub(crate) admin_listen: Option<String>,
    /// `None` if the etcd API is disabled.
    pub(crate) etcd: Option<EtcdOptions>,
    /// A node without the etcd API has them too, because it may lead.
    pub(crate) etcd_limits: EtcdLimits,
    pub(crate) metrics_listen: Option<String>,
    pub(crate) security: SecurityFiles,
    /// Whether the node keeps an admin token in its data directory, and requires credentials.
    pub(crate) generates_token: bool,
    /// Whether it authenticates its peers with a secret of its own.
    pub(crate) generates_peer_secret: bool,
    pub(crate) backups: Option<BackupSchedule>,
    /// Zero if no backup is expected.
    pub(crate) backup_age_max: Duration,
    pub(crate) bootstrap_backup: Option<BackupLocation>,
    pub(crate) bootstrap_pauses_queues: bool,
    /// The location whose backups keep an empty node from creating a cluster by itself.
    pub(crate) earlier_backups: Option<BackupLocation>,
    /// If set, damaged data is replaced by rejoining the cluster.
    pub(crate) rejoin: bool,
    pub(crate) rejoin_if_removed: bool,
    pub(crate) is_compute_only: bool,
    pub(crate) is_store_only: bool,
    pub(crate) runs_jobs: bool,
    pub(crate) skips_row_check: bool,
    pub(crate) forces_backfills: bool,
    pub(crate) application_settings: ApplicationSettings,
    /// Number of file descriptors that the application has reserved.
    pub(crate) application_descriptors: usize,
    /// The store's options, with `http_advertise` not yet set.
    pub(crate) store: StoreOptions,
    pub(crate) warnings: Vec<String>,
}

/// The options of the application's listener.
#[derive(Debug)]
pub(crate) struct AppOptions {
    /// `None` if the application has no listener of its own.
    pub(crate) listen: Option<String>,
    pub(crate) connections_max: usize,
    /// Maximum number of HTTP/2 requests beyond the first of each connection. It follows from the
    /// file descriptor limit.
    pub(crate) extra_streams_max: usize,
    pub(crate) idle_timeout: Duration,
}

/// The options of the etcd API.
#[derive(Debug)]
#[cfg_attr(not(feature = "etcd"), allow(dead_code, reason = "the settings are ignored"))]
pub(crate) struct EtcdOptions {
    pub(crate) listen: String,
    /// `None` to advertise the listen address.
    pub(crate) advertise: Option<String>,
    pub(crate) progress_notify_interval: Duration,
    pub(crate) allows_lossy_snapshots: bool,
}

impl NodeOptions {
    /// Returns warnings about settings that are valid but probably unintended. Each is one line and
    /// names the source of the setting.
    pub fn warnings(&self) -> impl Iterator<Item = &str> {
        self.warnings.iter().map(String::as_str)
    }

    /// Returns the maximum duration of a graceful shutdown, measured from the signal. It covers the
    /// delays for load balancers and the quorum, leadership transfer, draining requests, closing the
    /// store, and flushing traces and logs. A supervisor must wait longer than this before killing
    /// the process, and `shutdown_timeout` longer again if the application has shutdown hooks.
    pub fn shutdown_duration_max(&self) -> Duration {
        let traces = self.traces.as_ref().map_or_default(|_| traces::SHUTDOWN_TIMEOUT);
        let parts = [
            self.shutdown_delay,
            self.shutdown_quorum_timeout,
            TRANSFER_TIMEOUT,
            self.shutdown_timeout,
            self.shutdown_timeout,
            logs::FLUSH_TIMEOUT,
            traces,
        ];
        parts.into_iter().fold(Duration::ZERO, Duration::saturating_add)
    }

    /// Validates `s` and groups it by component. `name_of` returns a key's name as the user
    /// specified it.
    pub(super) fn new(
        s: &Settings,
        program: &str,
        name_of: impl Fn(&str) -> String,
    ) -> Result<Self, InvalidSetting> {
        checks::validate(s)?;
        let http_advertise =
            s.http_advertise.clone().or_else(|| derive_advertise(s, &s.http_listen));
        let http_address = http_advertise.as_ref().unwrap_or(&s.http_listen);
        let warnings = checks::collect_warnings(s, http_address);
        let format_warning =
            |InvalidSetting { key, reason }: InvalidSetting| format!("{}: {reason}", name_of(key));
        Ok(Self {
            name: s.name.clone(),
            http_listen: s.http_listen.clone(),
            peer_listen: s.peer_listen.clone(),
            app: AppOptions {
                listen: s.app_listen.clone(),
                connections_max: s.app_connections_max,
                extra_streams_max: usize::MAX,
                idle_timeout: s.app_idle_timeout,
            },
            security: security_files(s, http_address),
            generates_token: checks::generates_token(s),
            generates_peer_secret: checks::generates_peer_secret(s),
            http_advertise,
            shutdown_delay: s.shutdown_delay,
            shutdown_quorum_timeout: s.shutdown_quorum_timeout,
            shutdown_timeout: s.shutdown_timeout,
            log: log_config(s, program),
            slow_request_threshold: s.log_slow_request,
            once_window: s.idempotency_once_window,
            traces: trace_options(s),
            log_readers_max: s.log_readers_max,
            redacted_toml: String::new(),
            connections_max: s.http_connections_max,
            request_limits: request_limits(s),
            admission: admission_limits(s)?,
            stream_limits: StreamLimits {
                streams_max: s.watch_streams_max,
                heartbeat_interval: s.watch_heartbeat_interval,
            },
            trust: TrustConfig {
                cors_origins: s.http_cors_origins.clone(),
                hosts: allowed_hosts(s),
                always_check_host: !s.http_hosts.is_empty(),
                proxies: s.http_proxies.clone(),
                has_open_roles: s.app_open_roles,
            },
            admin_listen: s.http_admin_listen.clone(),
            etcd: s.etcd_listen.as_ref().filter(|_| cfg!(feature = "etcd")).map(|listen| {
                EtcdOptions {
                    listen: listen.clone(),
                    advertise: s.etcd_advertise.clone().or_else(|| derive_advertise(s, listen)),
                    progress_notify_interval: s.etcd_progress_notify_interval,
                    allows_lossy_snapshots: s.etcd_allow_lossy_snapshots,
                }
            }),
            metrics_listen: s.etcd_metrics_listen.clone().filter(|_| cfg!(feature = "etcd")),
            etcd_limits: EtcdLimits {
                request_bytes_max: to_usize_bytes(
                    "etcd.request_bytes_max",
                    s.etcd_request_bytes_max,
                )?,
                txn_operations_max: s.etcd_txn_operations_max,
            },
            backups: backup_schedule(s)?,
            backup_age_max: s.backup_age_max.unwrap_or_else(|| {
                backup_interval(s).unwrap_or(MANUAL_BACKUP_INTERVAL).saturating_mul(2)
            }),
            bootstrap_backup: s.bootstrap_backup.clone(),
            bootstrap_pauses_queues: s.bootstrap_pause_queues,
            earlier_backups: backup_location(s).filter(|_| {
                s.bootstrap != Bootstrap::IgnoreBackups && s.bootstrap_backup.is_none()
            }),
            rejoin: s.rejoin,
            rejoin_if_removed: s.cluster_rejoin_if_removed,
            is_compute_only: s.compute_only,
            is_store_only: s.store_only,
            runs_jobs: !s.no_jobs,
            skips_row_check: s.skip_row_check,
            forces_backfills: s.force_backfills,
            application_settings: Box::new(()),
            application_descriptors: 0,
            store: store_options(s),
            warnings: warnings.into_iter().map(format_warning).collect(),
        })
    }
}

/// Derives the advertised address of a wildcard listener from the host of the advertised peer
/// address.
fn derive_advertise(s: &Settings, listen: &str) -> Option<String> {
    let peer = s.advertised_peer_address();
    let (host, _) = peer.rsplit_once(':')?;
    let (_, port) = listen.rsplit_once(':')?;
    let is_useful = AddressScope::of(listen) == AddressScope::Wildcard
        && AddressScope::of(&peer) == AddressScope::Remote;
    (is_useful && port != "0").then(|| format!("{host}:{port}"))
}

/// Returns this node's listen and advertised client hosts, plus those in `http.hosts`.
fn allowed_hosts(s: &Settings) -> Vec<String> {
    let addresses = [
        Some(&s.http_listen),
        s.http_advertise.as_ref(),
        s.etcd_listen.as_ref(),
        s.etcd_advertise.as_ref(),
    ];
    let host_ports = addresses.into_iter().flatten().filter_map(|address| address.rsplit_once(':'));
    host_ports.map(|(host, _)| host.to_owned()).chain(s.http_hosts.iter().cloned()).collect()
}

fn to_usize_bytes(key: &'static str, size: bytesize::ByteSize) -> Result<usize, InvalidSetting> {
    usize::try_from(size.as_u64())
        .map_err(|_| InvalidSetting::new(key, "exceeds the address space of this machine"))
}

fn request_limits(s: &Settings) -> RequestLimits {
    RequestLimits {
        header_bytes_max: 32 << 10,
        headers_max: 100,
        uri_bytes_max: 24 << 10,
        header_timeout: s.http_header_timeout,
        body_timeout: s.http_body_timeout,
        write_timeout: s.http_write_timeout,
        idle_timeout: s.http_idle_timeout,
    }
}

fn admission_limits(s: &Settings) -> Result<AdmissionLimits, InvalidSetting> {
    Ok(AdmissionLimits {
        writes_max: s.http_writes_max,
        reads_max: s.http_reads_max,
        queue_max: s.http_queue_max,
        queue_timeout: s.http_queue_timeout,
        buffer_bytes_max: to_usize_bytes("http.buffer_bytes_max", s.http_buffer_bytes_max)?,
        memory_quota_bytes: s.storage_memory_bytes_max.map_or(u64::MAX, |size| size.as_u64()),
        reserve: MemoryReserve { limit_bytes: hearthdb_sys::memory_limit_bytes() },
        bulk_share_percent: s.http_bulk_share_percent,
        bulk_timeout: s.request_timeout,
    })
}

/// Returns host names, of which the HTTPS certificate should cover at least one. Empty if the node
/// does not know its address.
fn certificate_hosts(s: &Settings, http_address: &str) -> Vec<String> {
    let host = http_address
        .rsplit_once(':')
        .map_or(http_address, |(host, _)| host)
        .trim_matches(['[', ']']);
    let mut hosts = match AddressScope::of(http_address) {
        AddressScope::Wildcard => return Vec::new(),
        AddressScope::Remote => vec![host.to_owned()],
        AddressScope::Loopback => [host, "localhost", "127.0.0.1"].map(str::to_owned).to_vec(),
    };
    hosts.extend(s.http_hosts.iter().filter(|host| *host != "*").cloned());
    hosts.sort();
    hosts.dedup();
    hosts
}

fn security_files(s: &Settings, http_address: &str) -> SecurityFiles {
    let (hosts, node_name) = (certificate_hosts(s, http_address), s.name.clone());
    let https = s.security_tls_cert.clone().zip(s.security_tls_key.clone());
    let certificate = s.security_peer_cert.clone().zip(s.security_peer_key.clone());
    let certificate = certificate.zip(s.security_peer_ca.clone());
    let secret = s.security_peer_secret.clone().map(PeerFiles::Secret);
    SecurityFiles {
        application_https: s.app_tls_cert.clone().zip(s.app_tls_key.clone()).map(|(cert, key)| {
            HttpsFiles {
                cert_setting: "app.tls_cert",
                key_setting: "app.tls_key",
                cert,
                key,
                client_ca: s.security_client_ca.clone().filter(|_| s.app_client_certs),
                client_crl: s.security_client_crl.clone().filter(|_| s.app_client_certs),
                hosts: Vec::new(),
            }
        }),
        https: https.map(|(cert, key)| HttpsFiles {
            cert_setting: "security.tls_cert",
            key_setting: "security.tls_key",
            cert,
            key,
            client_ca: s.security_client_ca.clone(),
            client_crl: s.security_client_crl.clone(),
            hosts,
        }),
        tokens: s.security_tokens.clone(),
        client_cert_auth: s.security_client_cert_auth,
        peers: secret.or(certificate.map(|((cert, key), ca)| PeerFiles::Certificate {
            cert,
            key,
            ca,
            node_name,
        })),
        peer_allow_plaintext: s.security_peer_allow_plaintext,
    }
}

fn backup_location(s: &Settings) -> Option<BackupLocation> {
    s.backup_directory.clone().or_else(|| s.backup_default_directory.clone())
}

fn backup_interval(s: &Settings) -> Option<Duration> {
    let has_default = s.backup_default_directory.is_some() && !s.compute_only;
    s.backup_interval.or(has_default.then_some(DEFAULT_BACKUP_INTERVAL))
}

/// Returns the backup schedule, if one is configured.
fn backup_schedule(s: &Settings) -> Result<Option<BackupSchedule>, InvalidSetting> {
    let Some(interval) = backup_interval(s) else {
        return Ok(None);
    };

    let Some(directory) = backup_location(s) else {
        return reject("backup.directory", "is required when backup.interval is set");
    };
    if interval < BACKUP_INTERVAL_MIN {
        return reject("backup.interval", "must be at least 1s");
    }
    if s.backup_keep == 0 {
        return reject("backup.keep", "must be at least 1");
    }
    let disk_free_min = s.storage_disk_free_min.as_u64();
    Ok(Some(BackupSchedule { interval, directory, keep: s.backup_keep, disk_free_min }))
}

fn log_config(s: &Settings, program: &str) -> LogConfig {
    LogConfig {
        level: format!("{},{}=info", log_directives(&s.log_level), audit::TARGET),
        format: s.log_format,
        dir: s.log_dir.clone(),
        file_prefix: program.replace('/', "-"),
        files_max: s.log_files_max,
        lines_max: 4096,
        recent_limits: RecentLogLimits {
            lines_max: s.log_recent_lines_max,
            bytes_max: RECENT_LOG_BYTES_MAX,
        },
        node: s.name.clone(),
        colour: console::colors_enabled(),
    }
}

fn trace_options(s: &Settings) -> Option<TraceOptions> {
    Some(TraceOptions {
        endpoint: s.trace_endpoint.clone()?,
        sample_percent: s.trace_percent,
        node: s.name.clone(),
        version: env!("CARGO_PKG_VERSION"),
    })
}

/// Expands a bare level into filter directives. Any other value is returned unchanged.
///
/// A bare level applies to Hearth and the application. Hearth's dependencies log only warnings and
/// errors.
/// openraft's warnings are suppressed because it warns on every retry, whereas hearthdb_raft logs
/// once when a peer becomes unreachable and once when it recovers. `raft_inner` and `stream_append`
/// only log that Raft has stopped, which the caller receives as an error and hearthdb_raft logs once.
/// Peer requests during shutdown trigger this harmlessly. `management` only logs that leadership
/// has changed, which the caller of a membership change also receives as an error.
fn log_directives(level: &str) -> String {
    if level.parse::<tracing::Level>().is_err() {
        return level.to_owned();
    }
    // A target is a prefix, and an application may be called `axum_shop`.
    let quiet = "axum:: h2:: hyper:: hyper_rustls hyper_util mio:: object_store opentelemetry \
                 reqwest:: rustls sled:: tonic:: tower:: want";
    let off = ["raft_inner", "stream_append", "api::management"];
    let directives = (quiet.split(' ').map(|target| format!(",{target}=warn")))
        .chain(off.map(|module| format!(",openraft::raft::{module}=off")));
    format!("{level},openraft=error{}", String::from_iter(directives))
}

/// Converts `RUST_LOG` to a value of `log.level`. It modifies the default, so that `shop=debug` does
/// not silence the node's errors.
pub(crate) fn level_from_rust_log(text: &str) -> Result<String, String> {
    let (mut level, mut targets) = ("info", String::new());
    for directive in text.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        match directive.parse::<LevelFilter>() {
            Ok(_) => level = directive,
            Err(_) if directive.contains('=') => targets += &format!(",{directive}"),
            Err(_) => targets += &format!(",{directive}=trace"),
        }
    }
    let level = log_directives(level) + &targets;
    logs::check_level(&level).map(|()| level)
}

/// Returns the members that an empty node bootstraps a cluster with. The list is empty if none are
/// configured and other machines can reach this node, because it may be an existing member whose
/// disk is lost or not mounted.
fn bootstrap_members(s: &Settings) -> Vec<Member> {
    match &s.initial_cluster {
        None if AddressScope::of(&s.advertised_peer_address()) != AddressScope::Loopback => {
            Vec::new()
        }
        _ => s.initial_members(),
    }
}

fn store_options(s: &Settings) -> StoreOptions {
    let memory_bytes_max = s.storage_memory_bytes_max.map_or(u64::MAX, |size| size.as_u64());
    let second_state_bytes_max = s.storage_second_state_bytes_max.map(|size| size.as_u64());
    StoreOptions {
        name: s.name.clone(),
        // Depends on the program.
        application: None,
        data_dir: s.data_dir.clone(),
        initial_cluster: bootstrap_members(s),
        bootstrap: BootstrapPolicy {
            // If a backup is configured, bootstrapping an empty cluster is never intended.
            is_manual: s.bootstrap == Bootstrap::Manual || s.bootstrap_backup.is_some(),
            discovery_period: match &s.initial_cluster {
                Some(list) if list.0.len() > 1 => Duration::ZERO,
                Some(_) => DISCOVERY_PERIOD,
                None => LOCAL_DISCOVERY_PERIOD,
            },
            expects_restore: s.bootstrap_backup.is_some(),
            // The rest is set at startup.
            ..BootstrapPolicy::default()
        },
        peer_advertise: s.advertised_peer_address(),
        // Loaded at startup.
        peer_security: None,
        join: s.join.clone(),
        replace: s.replace.clone(),
        members: MembershipOptions {
            role: s.cluster_role,
            auto_promote: true,
            promote_lag_entries: s.cluster_promote_lag,
            remove_dead_after: s.cluster_remove_dead_after,
        },
        http_advertise: String::new(),
        heartbeat_interval: s.raft_heartbeat_interval,
        election_timeout_min: s.raft_election_timeout_min,
        election_timeout_max: s.raft_election_timeout_max,
        request_timeout: s.request_timeout,
        data_bytes_max: s.storage_data_bytes_max.as_u64(),
        memory_bytes_max,
        memory_limit_bytes: hearthdb_sys::memory_limit_bytes(),
        second_state_bytes_max: second_state_bytes_max.unwrap_or(memory_bytes_max / 8),
        disk_free_min: s.storage_disk_free_min.as_u64(),
        stall_timeout: s.storage_stall_timeout,
        proposals_max: s.raft_proposals_max,
        cache_bytes: s.storage_cache_bytes.as_u64(),
        scrub_interval: s.storage_scrub_interval,
        checkpoint_commands: s.storage_checkpoint_commands,
        checkpoint_bytes: s.storage_checkpoint_bytes.as_u64(),
        checkpoint_interval: s.storage_checkpoint_interval,
        log_keep_bytes: s.raft_log_keep_bytes.as_u64(),
        log_catch_up_bytes: s.raft_log_catch_up_bytes.as_u64(),
        idempotency_window: s.idempotency_window,
        idempotency_bytes_max: s.idempotency_bytes_max.as_u64(),
        idempotency_keys_max: s.idempotency_keys_max.unwrap_or(u64::MAX),
        verify_interval: s.cluster_verify_interval,
        history_retention: s.history_retention,
        history_bytes_max: s.history_bytes_max.map(|size| size.as_u64()),
        // Created at startup.
        tracer: None,
        // No setting may move the clock. Only a test cluster replaces this.
        clock_shift: Default::default(),
    }
}
