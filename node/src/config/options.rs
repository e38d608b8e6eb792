//! The keys, checked together, as what the parts of a node take.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use hearth_monitoring::logs::recent::RecentLimits;
use hearth_monitoring::logs::{self, LogConfig};
use hearth_monitoring::traces::{self, TraceOptions};
use hearth_raft::{BootstrapPolicy, Member, MemberOptions, StoreOptions, TRANSFER_TIMEOUT};

use crate::addresses::Trust;
use crate::audit;
use crate::backups::Schedule;
use crate::backups::location::BackupLocation;
use crate::compute::cpu::CpuConfig;
use crate::compute::local_program::config::LocalProgramConfig;
use crate::compute::pool::PoolConfig;
use crate::compute::very_important_value;
use crate::compute::very_important_value::steps::LOCK_VARIABLE;
use crate::config::checks::{self, Leads, Wrong};
use crate::config::print::{self, Secrets};
use crate::config::settings::Settings;
use crate::config::values::Bootstrap;
use crate::limits::{AdmissionLimits, RequestLimits, StreamLimits};
use crate::security::files::{HttpsFiles, PeerFiles, SecurityFiles};

/// Runs of the shipped program that are made ahead unless the configuration says otherwise: with results at
/// most 10 s old that is 1.6 runs a second, or 0.2 % of a core.
const SHIPPED_PROGRAM_POOL: usize = 16;

/// Names of backups have the second in them.
const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// How long the only initial member listens for an existing cluster before it bootstraps. A leader calls a
/// member at least every 400 ms, and a member without a leader every 2 s.
const BOOTSTRAP_LISTEN_TIME: Duration = Duration::from_millis(2500);
/// The same for a node without `initial_cluster`, which is on loopback and usually a trial.
const LOCAL_BOOTSTRAP_LISTEN_TIME: Duration = Duration::from_secs(1);

/// What a node is started with. Everything is checked that does not depend on the disk and on who else listens.
#[derive(Debug)]
pub struct NodeOptions {
    pub(crate) name: String,
    pub(crate) http_listen: String,
    pub(crate) peer_listen: String,
    /// Absent when the address that is listened on is told, which may get its port only then.
    pub(crate) http_advertise: Option<String>,
    /// How long load balancers have to notice that this node stops.
    pub(crate) stop_delay: Duration,
    pub(crate) stop_timeout: Duration,
    pub(crate) log: LogConfig,
    pub(crate) slow_request: Duration,
    /// Where no request is traced, there is nothing.
    pub(crate) traces: Option<TraceOptions>,
    /// Requests for logs and diagnoses at once.
    pub(crate) log_readers_max: usize,
    /// All keys as a file, without secrets: for diagnoses.
    pub(crate) shown: String,
    pub(crate) connections_max: usize,
    pub(crate) requests: RequestLimits,
    pub(crate) admission: AdmissionLimits,
    pub(crate) streams: StreamLimits,
    pub(crate) trust: Trust,
    /// Where what is for operators is answered; with the rest when it is absent.
    pub(crate) admin_listen: Option<String>,
    pub(crate) security: SecurityFiles,
    pub(crate) backups: Option<Schedule>,
    pub(crate) bootstrap_backup: Option<BackupLocation>,
    /// Whether damaged data is to be replaced.
    pub(crate) rejoin: bool,
    pub(crate) cpu: CpuConfig,
    pub(crate) local_program: LocalProgramConfig,
    /// What the shipped program waits for; absent when another one runs.
    pub(crate) lock_file: Option<PathBuf>,
    /// Without `http_advertise`.
    pub(crate) store: StoreOptions,
    doubts: Vec<String>,
}

impl NodeOptions {
    /// What a node can start with, and is hardly meant: a line each, which names what was typed.
    pub fn doubts(&self) -> impl Iterator<Item = &str> {
        self.doubts.iter().map(String::as_str)
    }

    /// How long a stop may take from the signal on, all of its parts together: load balancers notice, leadership goes to
    /// another node, requests end, the store closes, the last traces are sent, the last lines are logged. A supervisor has to wait longer before it
    /// kills.
    pub fn stop_max(&self) -> Duration {
        let traces = self.traces.as_ref().map_or(Duration::ZERO, |_| traces::CLOSE_WAIT_MAX);
        let parts =
            [self.stop_delay, TRANSFER_TIMEOUT, self.stop_timeout, self.stop_timeout, logs::FLUSH_WAIT_MAX];
        parts.into_iter().chain([traces]).fold(Duration::ZERO, Duration::saturating_add)
    }

    /// Checks `s` and sorts it by who needs it; `name_of` tells how a key was given.
    pub(super) fn new(s: &Settings, name_of: impl Fn(&str) -> String) -> Result<Self, Wrong> {
        checks::check(s)?;
        let http_advertise = s.http_advertise.clone().or_else(|| beside_peer(s));
        let doubts = checks::doubts(s, http_advertise.as_ref().unwrap_or(&s.http_listen));
        let say = |Wrong { key, reason }: Wrong| format!("{}: {reason}", name_of(key));
        Ok(Self {
            name: s.name.clone(),
            http_listen: s.http_listen.clone(),
            peer_listen: s.peer_listen.clone(),
            security: security(s, http_advertise.as_ref().unwrap_or(&s.http_listen)),
            http_advertise,
            stop_delay: s.stop_delay,
            stop_timeout: s.stop_timeout,
            log: log(s)?,
            slow_request: s.log_slow_request,
            traces: traces(s),
            log_readers_max: s.log_readers_max,
            shown: print::to_toml(s, Secrets::Hidden),
            connections_max: s.http_connections_max,
            requests: requests(s)?,
            admission: admission(s)?,
            streams: StreamLimits {
                streams_max: s.watch_streams_max,
                heartbeat_interval: s.watch_heartbeat_interval,
            },
            trust: Trust {
                cors_origins: s.http_cors_origins.clone(),
                hosts: own_hosts(s),
                hosts_everywhere: !s.http_hosts.is_empty(),
                proxies: s.http_proxies.clone(),
            },
            admin_listen: s.http_admin_listen.clone(),
            backups: backups(s)?,
            bootstrap_backup: s.bootstrap_backup.clone(),
            rejoin: s.rejoin,
            cpu: cpu(s),
            local_program: local_program(s)?,
            lock_file: lock_file(s),
            store: store(s),
            doubts: doubts.into_iter().map(say).collect(),
        })
    }
}

/// Where HTTP is answered when that is on every address: on the host that the other nodes reach this one at.
fn beside_peer(s: &Settings) -> Option<String> {
    let peer = s.peer_told();
    let (host, _) = peer.rsplit_once(':')?;
    let (_, port) = s.http_listen.rsplit_once(':')?;
    let is_useful = Leads::of(&s.http_listen) == Leads::ToWhoeverAsks && Leads::of(&peer) == Leads::Elsewhere;
    (is_useful && port != "0").then(|| format!("{host}:{port}"))
}

/// The names under which clients are told to find this node, and those of `http.hosts`.
fn own_hosts(s: &Settings) -> Vec<String> {
    let addresses = [Some(&s.http_listen), s.http_advertise.as_ref()];
    let told = addresses.into_iter().flatten().filter_map(|address| address.rsplit_once(':'));
    told.map(|(host, _)| host.to_owned()).chain(s.http_hosts.iter().cloned()).collect()
}

fn bytes(key: &'static str, size: bytesize::ByteSize) -> Result<usize, Wrong> {
    usize::try_from(size.as_u64()).map_err(|_| Wrong::new(key, "is more than this machine can address"))
}

fn requests(s: &Settings) -> Result<RequestLimits, Wrong> {
    Ok(RequestLimits {
        head_bytes_max: bytes("http.head_bytes_max", s.http_head_bytes_max)?,
        headers_max: s.http_headers_max,
        uri_bytes_max: bytes("http.uri_bytes_max", s.http_uri_bytes_max)?,
        header_timeout: s.http_header_timeout,
        body_timeout: s.http_body_timeout,
        write_timeout: s.http_write_timeout,
        idle_timeout: s.http_idle_timeout,
    })
}

fn admission(s: &Settings) -> Result<AdmissionLimits, Wrong> {
    Ok(AdmissionLimits {
        writes_max: s.http_writes_max,
        reads_max: s.http_reads_max,
        waiting_max: s.http_waiting_max,
        waiting_timeout: s.http_waiting_timeout,
        buffer_bytes_max: bytes("http.buffer_bytes_max", s.http_buffer_bytes_max)?,
        bulk_share_percent: s.http_bulk_share_percent,
        bulk_timeout: s.request_timeout,
    })
}

/// Returns host names, of which the HTTPS certificate must cover at least one. Empty if the node does not know its address.
fn certificate_hosts(s: &Settings, http_address: &str) -> Vec<String> {
    let host = http_address.rsplit_once(':').map_or(http_address, |(host, _)| host).trim_matches(['[', ']']);
    let mut hosts = match Leads::of(http_address) {
        Leads::ToWhoeverAsks => return Vec::new(),
        Leads::Elsewhere => vec![host.to_owned()],
        Leads::ToThisMachine => [host, "localhost", "127.0.0.1"].map(str::to_owned).to_vec(),
    };
    hosts.extend(s.http_hosts.iter().filter(|host| *host != "*").cloned());
    hosts.sort();
    hosts.dedup();
    hosts
}

fn security(s: &Settings, http_address: &str) -> SecurityFiles {
    let (hosts, node_name) = (certificate_hosts(s, http_address), s.name.clone());
    let https = s.security_tls_cert.clone().zip(s.security_tls_key.clone());
    let certificate = s.security_peer_cert.clone().zip(s.security_peer_key.clone());
    let certificate = certificate.zip(s.security_peer_ca.clone());
    let secret = s.security_peer_secret.clone().map(PeerFiles::Secret);
    SecurityFiles {
        https: https.map(|(cert, key)| HttpsFiles {
            cert,
            key,
            client_ca: s.security_client_ca.clone(),
            hosts,
        }),
        tokens: s.security_tokens.clone(),
        peers: secret.or(certificate.map(|((cert, key), ca)| PeerFiles::Certificate {
            cert,
            key,
            ca,
            node_name,
        })),
        peer_plain: s.security_peer_plain,
    }
}

/// The schedule, when there is one.
fn backups(s: &Settings) -> Result<Option<Schedule>, Wrong> {
    let Some(interval) = s.backup_interval else { return Ok(None) };
    let wrong = |key, reason: &str| Err(Wrong::new(key, reason));
    let Some(directory) = s.backup_directory.clone() else {
        return wrong("backup.directory", "is needed with backup.interval");
    };
    if interval < BACKUP_INTERVAL_MIN {
        return wrong("backup.interval", "is less than 1s");
    }
    if s.backup_keep == 0 {
        return wrong("backup.keep", "must be at least 1");
    }
    let disk_free_min = s.storage_disk_free_min.as_u64();
    Ok(Some(Schedule { interval, directory, keep: s.backup_keep, disk_free_min }))
}

fn log(s: &Settings) -> Result<LogConfig, Wrong> {
    let is_refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    Ok(LogConfig {
        level: format!("{},{}=info", log_directives(&s.log_level), audit::TARGET),
        format: s.log_format,
        dir: s.log_dir.clone(),
        files_max: s.log_files_max,
        lines_max: s.log_lines_max,
        recent: RecentLimits {
            lines_max: s.log_recent_lines_max,
            bytes_max: bytes("log.recent_bytes_max", s.log_recent_bytes_max)?,
        },
        node: s.name.clone(),
        colour: std::io::IsTerminal::is_terminal(&std::io::stdout()) && !is_refused,
    })
}

fn traces(s: &Settings) -> Option<TraceOptions> {
    let endpoint = s.trace_endpoint.clone()?;
    let (percent, node) = (s.trace_percent, s.name.clone());
    Some(TraceOptions { endpoint, percent, node, version: env!("CARGO_PKG_VERSION") })
}

/// A bare level means Hearth's own lines; libraries then only speak up when something is wrong. What openraft
/// warns of is each attempt that it will make again: hearth_raft says when a peer is lost and when it is back.
/// Its `raft_inner` and `stream_append` only say that Raft has ended, to whoever asked: the asker gets that as an error,
/// and hearth_raft says it once. Peers still ask while a node stops, which is no error at all. Its `management` says that
/// another node leads by now: whoever wanted to change the members gets that as well.
/// Anything else is taken as directives, as it is.
fn log_directives(level: &str) -> String {
    match level.parse::<tracing::Level>() {
        Ok(_) => {
            format!(
                "warn,openraft=error,openraft::raft::raft_inner=off,openraft::raft::stream_append=off,openraft::raft::api::management=off,hearth_node={level},hearth_raft={level},hearth_monitoring={level}"
            )
        }
        Err(_) => level.to_owned(),
    }
}

fn cpu(s: &Settings) -> CpuConfig {
    CpuConfig {
        threads: s.compute_cpu_threads,
        waiting_max: s.compute_cpu_waiting_max,
        pool: PoolConfig {
            size: s.compute_cpu_pool,
            age_max: s.compute_cpu_pool_age,
            cpu_percent: s.compute_pool_cpu_percent,
        },
    }
}

fn local_program(s: &Settings) -> Result<LocalProgramConfig, Wrong> {
    let (program, args) = match &s.compute_local_program_path {
        Some(program) => (program.clone(), s.compute_local_program_args.clone()),
        None => very_important_value::command(&s.compute_local_program_args).map_err(|error| {
            let reason = format!("cannot find the shipped program, which is beside this one: {error}");
            Wrong::new("compute.local_program.path", reason)
        })?,
    };
    let shipped = s.compute_local_program_path.is_none();
    let pool_default = if shipped { SHIPPED_PROGRAM_POOL } else { 0 };
    // A default must not be what makes another key wrong.
    let pool_default = if s.compute_local_program_running_max < 4 { 0 } else { pool_default };
    let env = s.compute_local_program_env.iter().map(|v| (v.name.clone(), v.value.clone())).collect();
    let config = LocalProgramConfig {
        program,
        args,
        env,
        working_dir: s.compute_local_program_working_dir.clone(),
        timeout: s.compute_local_program_timeout,
        running_max: s.compute_local_program_running_max,
        waiting_max: s.compute_local_program_waiting_max,
        output_bytes_max: bytes(
            "compute.local_program.output_bytes_max",
            s.compute_local_program_output_bytes_max,
        )?,
        memory_bytes_max: s.compute_local_program_memory_bytes_max.as_u64(),
        files_max: s.compute_local_program_files_max,
        file_bytes_max: s.compute_local_program_file_bytes_max.as_u64(),
        pool: PoolConfig {
            size: s.compute_local_program_pool.unwrap_or(pool_default),
            age_max: s.compute_local_program_pool_age,
            cpu_percent: s.compute_pool_cpu_percent,
        },
    };
    config.check().map_err(|error| Wrong::new(error.key, error.reason))?;
    Ok(config)
}

/// Where the shipped program looks for its lock file, if that is what runs.
fn lock_file(s: &Settings) -> Option<PathBuf> {
    let argument = s.compute_local_program_args.first().map(OsString::from);
    let variables = || s.compute_local_program_env.iter().rev();
    let variable = || variables().find(|v| v.name == LOCK_VARIABLE).map(|v| OsString::from(&v.value));
    let lock = very_important_value::lock_file(argument, variable);
    s.compute_local_program_path.is_none().then(|| s.compute_local_program_working_dir.join(lock))
}

/// The members that an empty node forms a cluster with. Nobody, when none are named and others could reach this node: it
/// may be a member whose disk is lost, or not mounted.
fn founders(s: &Settings) -> Vec<Member> {
    match &s.initial_cluster {
        None if Leads::of(&s.peer_told()) != Leads::ToThisMachine => Vec::new(),
        _ => s.initial_members(),
    }
}

fn store(s: &Settings) -> StoreOptions {
    StoreOptions {
        name: s.name.clone(),
        data_dir: s.data_dir.clone(),
        initial_cluster: founders(s),
        bootstrap: BootstrapPolicy {
            // With a backup, an empty cluster is never the intended result.
            is_manual: s.bootstrap == Bootstrap::Manual || s.bootstrap_backup.is_some(),
            restores_backup: s.bootstrap_backup.is_some(),
            listen_for: match &s.initial_cluster {
                Some(list) if list.0.len() > 1 => Duration::ZERO,
                Some(_) => BOOTSTRAP_LISTEN_TIME,
                None => LOCAL_BOOTSTRAP_LISTEN_TIME,
            },
        },
        peer_advertise: s.peer_told(),
        // Read when the node starts.
        peer_security: None,
        join: s.join.clone(),
        replace: s.replace.clone(),
        members: MemberOptions {
            role: s.cluster_role,
            auto_promote: s.cluster_auto_promote,
            promote_lag_entries: s.cluster_promote_lag,
            remove_dead_after: s.cluster_remove_dead_after,
        },
        http_advertise: String::new(),
        heartbeat_interval: s.raft_heartbeat_interval,
        election_timeout_min: s.raft_election_timeout_min,
        election_timeout_max: s.raft_election_timeout_max,
        request_timeout: s.request_timeout,
        data_bytes_max: s.storage_data_bytes_max.as_u64(),
        disk_free_min: s.storage_disk_free_min.as_u64(),
        stall_timeout: s.storage_stall_timeout,
        proposals_max: s.raft_proposals_max,
        checkpoint_entries: s.storage_checkpoint_entries,
        checkpoint_bytes: s.storage_checkpoint_bytes.as_u64(),
        checkpoint_interval: s.storage_checkpoint_interval,
        log_keep_entries: s.raft_log_keep_entries,
        log_catch_up_bytes: s.raft_log_catch_up_bytes.as_u64(),
        idempotency_window: s.idempotency_window,
        idempotency_bytes_max: s.idempotency_bytes_max.as_u64(),
        idempotency_keys_max: s.idempotency_keys_max.unwrap_or(u64::MAX),
        verify_interval: s.cluster_verify_interval,
        history_events: s.watch_history_events,
        history_bytes: s.watch_history_bytes.as_u64(),
        backlog_bytes: s.watch_backlog_bytes.as_u64(),
        // Made when the node starts.
        tracer: None,
    }
}
