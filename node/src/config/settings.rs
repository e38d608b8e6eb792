//! Every key: its name, type, default, unit and what it is for.
//!
//! **To add a key**, add a field to [`Settings`], and use it where `options.rs` hands the values to the parts of a node.
//! The flag, the variable, the line of the file, the help and `--print-config` come of the field.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use hearth_monitoring::logs::LogFormat;
use hearth_monitoring::traces::collector;
use hearth_raft::{Member, Role, stored_name};
use ipnet::IpNet;

use crate::addresses::{address, host_name, name, network};
use crate::backups::location::BackupLocation;
use crate::config::values::{
    Bootstrap, InFile, InitialCluster, Variable, bootstrap, duration, log_level, origin, percent, pool_size,
    reachable, role, size, truth, variable,
};

/// The sections of the file, in this order; the keys of the others are at the top.
pub(super) const SECTIONS: [&str; 11] = [
    "http",
    "security",
    "log",
    "trace",
    "raft",
    "cluster",
    "storage",
    "idempotency",
    "watch",
    "backup",
    "compute",
];

/// Of a node that begins a cluster.
const FIRST_NAME: &str = "n1";

/// Declares [`Settings`] as it stands there, and gives each field's value by the field's name.
macro_rules! keys {
    (
        $(#[$($about:tt)*])*
        pub struct $settings:ident {
            $($(#[$($declared:tt)*])* pub $key:ident: $type:ty,)*
        }
    ) => {
        $(#[$($about)*])*
        pub struct $settings {
            $($(#[$($declared)*])* pub $key: $type,)*
        }

        impl $settings {
            /// What the file has for this key; `None` when the key has no value.
            pub(super) fn in_file(&self, key: &str) -> Option<toml::Value> {
                match key {
                    $(stringify!($key) => self.$key.in_file(),)*
                    _ => None,
                }
            }
        }
    };
}

keys! {
    /// The keys of a node, as they are given: each value is one that its key can have. What they mean together is
    /// checked by [`NodeOptions::new`](crate::config::options::NodeOptions::new).
    ///
    /// Durations are written `500ms` or `5s`, sizes `64MiB` or plain bytes.
    #[derive(Debug, Clone, clap::Args)]
    pub struct Settings {
        /// Unique name of this node [default: that of its data; without data the machine's when it joins, else n1]
        #[arg(long, env = "HEARTH_NAME", default_value = FIRST_NAME, hide_default_value = true, value_parser = name)]
        pub name: String,
        /// Directory for everything this node keeps
        #[arg(long, env = "HEARTH_DATA_DIR", default_value = "./hearth-data", value_name = "DIR")]
        pub data_dir: PathBuf,
        /// Where clients connect
        #[arg(long, env = "HEARTH_HTTP_LISTEN", default_value = "127.0.0.1:8080", value_name = "HOST:PORT", value_parser = address)]
        pub http_listen: String,
        /// How others are told to reach http_listen [default: http_listen]
        #[arg(long, env = "HEARTH_HTTP_ADVERTISE", value_name = "HOST:PORT", value_parser = address)]
        pub http_advertise: Option<String>,
        /// Where the other nodes connect
        #[arg(long, env = "HEARTH_PEER_LISTEN", default_value = "127.0.0.1:7080", value_name = "HOST:PORT", value_parser = address)]
        pub peer_listen: String,
        /// How the other nodes reach peer_listen [default: as initial_cluster says, else peer_listen]
        #[arg(long, env = "HEARTH_PEER_ADVERTISE", value_name = "HOST:PORT", value_parser = address)]
        pub peer_advertise: Option<String>,
        /// The members that an empty node forms a cluster with, itself included; the same on every one of them, in any
        /// order. Later it only says where members are found; of no effect with join [default: this node alone]
        #[arg(long, env = "HEARTH_INITIAL_CLUSTER", value_name = "NAME=HOST:PORT,…")]
        pub initial_cluster: Option<InitialCluster>,
        /// When empty nodes create a cluster: auto, as soon as the initial members agree that none exists; or manual,
        /// only after `hearth cluster bootstrap`, so that a node that lost its disk never creates a second one
        #[arg(long, env = "HEARTH_BOOTSTRAP", default_value = "auto", value_name = "auto|manual", value_parser = bootstrap)]
        pub bootstrap: Bootstrap,
        /// Bootstrap the cluster from this backup: a file or s3:// URL, or a directory or prefix whose
        /// newest scheduled backup is used. Overrides manual bootstrap, so remove it once the cluster runs
        #[arg(long, env = "HEARTH_BOOTSTRAP_BACKUP", value_name = "PATH|URL")]
        pub bootstrap_backup: Option<BackupLocation>,
        /// Peer addresses of members of a cluster that an empty node joins, one of which has to answer; in the variable
        /// separated by commas. Of no effect once it has joined
        #[arg(long, env = "HEARTH_JOIN", value_name = "HOST:PORT,…", value_parser = reachable, value_delimiter = ',')]
        pub join: Vec<String>,
        /// The member, by name or id, whose place a node that joins takes in one step once it has caught up: for one
        /// that lost its disk, or its machine
        #[arg(long, env = "HEARTH_REPLACE", value_name = "MEMBER", value_parser = name)]
        pub replace: Option<String>,
        /// For one start: when the data is damaged or gone, keep what there is aside, and join as this node's own
        /// replacement
        #[arg(long, env = "HEARTH_REJOIN")]
        pub rejoin: bool,
        /// How long a request may take at the store before it is answered with an error
        #[arg(long, env = "HEARTH_REQUEST_TIMEOUT", default_value = "5s", value_name = "TIME", value_parser = duration)]
        pub request_timeout: Duration,
        /// How long a node still takes requests after SIGTERM while /readyz fails already, for load balancers to notice
        #[arg(long, env = "HEARTH_STOP_DELAY", default_value = "0s", value_name = "TIME", value_parser = duration)]
        pub stop_delay: Duration,
        /// How long requests in progress may take at a stop, and then as long again the storage to close
        #[arg(long, env = "HEARTH_STOP_TIMEOUT", default_value = "10s", value_name = "TIME", value_parser = duration)]
        pub stop_timeout: Duration,
        /// Maximum number of open client connections; further ones wait to be accepted. The default is lowered to fit
        /// the file descriptor limit (ulimit -Hn)
        #[arg(long, env = "HEARTH_HTTP_CONNECTIONS_MAX", default_value_t = 20_000, value_name = "N")]
        pub http_connections_max: usize,
        /// How long a client may take to send the head of a request
        #[arg(long, env = "HEARTH_HTTP_HEADER_TIMEOUT", default_value = "10s", value_name = "TIME", value_parser = duration)]
        pub http_header_timeout: Duration,
        /// How long a client may take to send the body of a request
        #[arg(long, env = "HEARTH_HTTP_BODY_TIMEOUT", default_value = "30s", value_name = "TIME", value_parser = duration)]
        pub http_body_timeout: Duration,
        /// How long a client may take nothing of an answer
        #[arg(long, env = "HEARTH_HTTP_WRITE_TIMEOUT", default_value = "30s", value_name = "TIME", value_parser = duration)]
        pub http_write_timeout: Duration,
        /// How long a connection may stay open without a request; when fewer than a sixteenth of http_connections_max
        /// are left, five seconds at most, and one if it never had any
        #[arg(long, env = "HEARTH_HTTP_IDLE_TIMEOUT", default_value = "75s", value_name = "TIME", value_parser = duration)]
        pub http_idle_timeout: Duration,
        /// Bytes of a request's first line and headers
        #[arg(long, env = "HEARTH_HTTP_HEAD_BYTES_MAX", default_value = "32KiB", value_name = "SIZE", value_parser = size)]
        pub http_head_bytes_max: ByteSize,
        /// Headers of a request
        #[arg(long, env = "HEARTH_HTTP_HEADERS_MAX", default_value_t = 100, value_name = "N")]
        pub http_headers_max: usize,
        /// Bytes of a request's path and query
        #[arg(long, env = "HEARTH_HTTP_URI_BYTES_MAX", default_value = "8KiB", value_name = "SIZE", value_parser = size)]
        pub http_uri_bytes_max: ByteSize,
        /// Writes that this node works on at once for its clients
        #[arg(long, env = "HEARTH_HTTP_WRITES_MAX", default_value_t = 256, value_name = "N")]
        pub http_writes_max: usize,
        /// Reads that this node works on at once and that need the leader's word
        #[arg(long, env = "HEARTH_HTTP_READS_MAX", default_value_t = 4096, value_name = "N")]
        pub http_reads_max: usize,
        /// Writes and reads that may wait for that; further ones get 429
        #[arg(long, env = "HEARTH_HTTP_WAITING_MAX", default_value_t = 256, value_name = "N")]
        pub http_waiting_max: usize,
        /// How long they may wait; then they get 429
        #[arg(long, env = "HEARTH_HTTP_WAITING_TIMEOUT", default_value = "1s", value_name = "TIME", value_parser = duration)]
        pub http_waiting_timeout: Duration,
        /// Memory for bodies of requests in progress and for answers of many values; who waits for it longer than
        /// http_waiting_timeout gets 429
        #[arg(long, env = "HEARTH_HTTP_BUFFER_BYTES_MAX", default_value = "256MiB", value_name = "SIZE", value_parser = size)]
        pub http_buffer_bytes_max: ByteSize,
        /// Share of time for bulk requests (over 512 KiB or 128 keys) while ordinary writes are active. A higher
        /// value speeds up bulk requests and raises the latency of other writes; 100 disables pacing
        #[arg(long, env = "HEARTH_HTTP_BULK_SHARE_PERCENT", default_value_t = 20, value_name = "PERCENT")]
        pub http_bulk_share_percent: u32,
        /// Web origins whose scripts may use this node, as browsers send them (scheme://host:port), or * for
        /// all; in the variable separated by commas [default: none]
        #[arg(long, env = "HEARTH_HTTP_CORS_ORIGINS", value_name = "ORIGIN", value_parser = origin, value_delimiter = ',')]
        pub http_cors_origins: Vec<String>,
        /// Names with a dot under which the node answers, besides its own, or * for all; others may be those of a web page
        /// that was led to this machine. In the variable separated by commas [default: its own on loopback, else all]
        #[arg(long, env = "HEARTH_HTTP_HOSTS", value_name = "NAME", value_parser = host_name, value_delimiter = ',')]
        pub http_hosts: Vec<String>,
        /// Load balancers whose X-Forwarded-For says who a client is, for the log and for whose wrong tokens are counted:
        /// addresses and blocks like 10.0.0.0/8; in the variable separated by commas [default: none]
        #[arg(long, env = "HEARTH_HTTP_PROXIES", value_name = "ADDRESS", value_parser = network, value_delimiter = ',')]
        pub http_proxies: Vec<IpNet>,
        /// Where /metrics is answered, and what needs the role admin: then http_listen does not answer it [default:
        /// http_listen]
        #[arg(long, env = "HEARTH_HTTP_ADMIN_LISTEN", value_name = "HOST:PORT", value_parser = address)]
        pub http_admin_listen: Option<String>,
        /// Allow listening on other than loopback addresses without TLS; to peers also without a secret or certificates
        #[arg(long, env = "HEARTH_INSECURE")]
        pub insecure: bool,
        /// Allow answering clients on other than loopback addresses without asking who they are
        #[arg(long, env = "HEARTH_NO_AUTH")]
        pub no_auth: bool,

        /// The certificate with which HTTP is answered over TLS, and what leads to its CA: PEM. This file, and each below,
        /// is read again when it changes, and at SIGHUP [default: no TLS]
        #[arg(long, env = "HEARTH_SECURITY_TLS_CERT", value_name = "FILE")]
        pub security_tls_cert: Option<PathBuf>,
        /// Its private key: PEM
        #[arg(long, env = "HEARTH_SECURITY_TLS_KEY", value_name = "FILE")]
        pub security_tls_key: Option<PathBuf>,
        /// CAs of clients, PEM: a certificate of theirs says who a client is (CN), and what it may do (OU: read, write or
        /// admin) [default: tokens alone say it]
        #[arg(long, env = "HEARTH_SECURITY_CLIENT_CA", value_name = "FILE")]
        pub security_client_ca: Option<PathBuf>,
        /// Tokens that count from the start on, as `hearth security init` writes them. With it, or with client_ca, clients
        /// have to say who they are [default: everybody may do everything]
        #[arg(long, env = "HEARTH_SECURITY_TOKENS", value_name = "FILE")]
        pub security_tokens: Option<PathBuf>,
        /// The secret of the cluster, the same on every node, 32 characters or more: peers speak TLS, and only to who knows
        /// it. With several lines, the first one is this node's and all are accepted
        #[arg(long, env = "HEARTH_SECURITY_PEER_SECRET", value_name = "FILE")]
        pub security_peer_secret: Option<PathBuf>,
        /// Instead of the secret: a certificate that has this node's name as a DNS name, PEM
        #[arg(long, env = "HEARTH_SECURITY_PEER_CERT", value_name = "FILE")]
        pub security_peer_cert: Option<PathBuf>,
        /// Its private key: PEM
        #[arg(long, env = "HEARTH_SECURITY_PEER_KEY", value_name = "FILE")]
        pub security_peer_key: Option<PathBuf>,
        /// CAs that certify nodes, and nobody else: PEM
        #[arg(long, env = "HEARTH_SECURITY_PEER_CA", value_name = "FILE")]
        pub security_peer_ca: Option<PathBuf>,
        /// For the time of a change, one node after the other: peers that have neither secret nor certificate are taken and
        /// called as well
        #[arg(long, env = "HEARTH_SECURITY_PEER_PLAIN")]
        pub security_peer_plain: bool,

        /// Least severe log lines to keep: error, warn, info, debug, trace, or directives for targets
        #[arg(long, env = "HEARTH_LOG_LEVEL", default_value = "info", value_name = "LEVEL", value_parser = log_level)]
        pub log_level: String,
        /// Form of the log on standard output: text or json
        #[arg(long, env = "HEARTH_LOG_FORMAT", default_value = "text", value_name = "FORMAT")]
        pub log_format: LogFormat,
        /// Directory for log files, JSON lines, one a day [default: no files]
        #[arg(long, env = "HEARTH_LOG_DIR", value_name = "DIR")]
        pub log_dir: Option<PathBuf>,
        /// Log files to keep
        #[arg(long, env = "HEARTH_LOG_FILES_MAX", default_value_t = 7, value_name = "N")]
        pub log_files_max: usize,
        /// Log lines that may wait to be written; further ones are dropped and counted
        #[arg(long, env = "HEARTH_LOG_LINES_MAX", default_value_t = 4096, value_name = "N")]
        pub log_lines_max: usize,
        /// The newest log lines that stay in memory, for /v1/logs
        #[arg(long, env = "HEARTH_LOG_RECENT_LINES_MAX", default_value_t = 10_000, value_name = "N")]
        pub log_recent_lines_max: usize,
        /// Bytes of those
        #[arg(long, env = "HEARTH_LOG_RECENT_BYTES_MAX", default_value = "4MiB", value_name = "SIZE", value_parser = size)]
        pub log_recent_bytes_max: ByteSize,
        /// Requests for /v1/logs and /v1/diagnose at once, those that follow the log among them; further ones get 429
        #[arg(long, env = "HEARTH_LOG_READERS_MAX", default_value_t = 16, value_name = "N")]
        pub log_readers_max: usize,
        /// A request that takes longer is logged as a warning
        #[arg(long, env = "HEARTH_LOG_SLOW_REQUEST", default_value = "1s", value_name = "TIME", value_parser = duration)]
        pub log_slow_request: Duration,

        /// An OpenTelemetry collector that takes traces of requests, OTLP over HTTP [default: nothing is traced]
        #[arg(long, env = "HEARTH_TRACE_ENDPOINT", value_name = "http://HOST[:PORT]", value_parser = collector)]
        pub trace_endpoint: Option<String>,
        /// How many requests are traced, in percent, 0 to 100; those whose client has decided it (traceparent) do not count
        #[arg(long, env = "HEARTH_TRACE_PERCENT", default_value_t = 1.0, value_name = "N", value_parser = percent)]
        pub trace_percent: f64,

        /// How often a leader sends a heartbeat
        #[arg(long, env = "HEARTH_RAFT_HEARTBEAT_INTERVAL", default_value = "100ms", value_name = "TIME", value_parser = duration)]
        pub raft_heartbeat_interval: Duration,
        /// Shortest election timeout
        #[arg(long, env = "HEARTH_RAFT_ELECTION_TIMEOUT_MIN", default_value = "300ms", value_name = "TIME", value_parser = duration)]
        pub raft_election_timeout_min: Duration,
        /// Longest election timeout, and how long followers stay loyal to a silent leader before an
        /// election timeout begins: a leader is replaced after the sum of both
        #[arg(long, env = "HEARTH_RAFT_ELECTION_TIMEOUT_MAX", default_value = "600ms", value_name = "TIME", value_parser = duration)]
        pub raft_election_timeout_max: Duration,
        /// Log entries kept behind a checkpoint, for followers that were away for a short time
        #[arg(long, env = "HEARTH_RAFT_LOG_KEEP_ENTRIES", default_value_t = 10_000, value_name = "N")]
        pub raft_log_keep_entries: u64,
        /// Bytes of log beyond which nothing is kept for a node that is catching up, or receives a snapshot
        #[arg(long, env = "HEARTH_RAFT_LOG_CATCH_UP_BYTES", default_value = "4GiB", value_name = "SIZE", value_parser = size)]
        pub raft_log_catch_up_bytes: ByteSize,
        /// Writes that a leader works on at once; further ones are refused as overloaded
        #[arg(long, env = "HEARTH_RAFT_PROPOSALS_MAX", default_value_t = 16_384, value_name = "N")]
        pub raft_proposals_max: usize,

        /// What this node is to be when it joins: voter, or learner, which answers everything and never votes. Members
        /// change by `hearth cluster promote` and `demote`
        #[arg(long, env = "HEARTH_CLUSTER_ROLE", default_value = "voter", value_name = "ROLE", value_parser = role)]
        pub cluster_role: Role,
        /// Whether the leader gives new members that are to be voters their vote by itself once they have caught up
        #[arg(long, env = "HEARTH_CLUSTER_AUTO_PROMOTE", default_value_t = true, value_name = "true|false", value_parser = truth, action = clap::ArgAction::Set)]
        pub cluster_auto_promote: bool,
        /// Log entries that a learner may lack at most to get a vote
        #[arg(long, env = "HEARTH_CLUSTER_PROMOTE_LAG", default_value_t = 1000, value_name = "N")]
        pub cluster_promote_lag: u64,
        /// How long a voter may be silent before the leader removes it for good, if the others keep a quorum and three
        /// voters stay. At least ten times raft.election_timeout_max [default: never]
        #[arg(long, env = "HEARTH_CLUSTER_REMOVE_DEAD_AFTER", value_name = "TIME", value_parser = duration)]
        pub cluster_remove_dead_after: Option<Duration>,
        /// How often the leader compares what all members hold; 0s never. A member that differs from the majority takes
        /// itself out of service
        #[arg(long, env = "HEARTH_CLUSTER_VERIFY_INTERVAL", default_value = "10m", value_name = "TIME", value_parser = duration)]
        pub cluster_verify_interval: Duration,

        /// Bytes of keys, values, names and ages that the store may hold; it has to fit in memory
        #[arg(long, env = "HEARTH_STORAGE_DATA_BYTES_MAX", default_value = "4GiB", value_name = "SIZE", value_parser = size)]
        pub storage_data_bytes_max: ByteSize,
        /// Free bytes on the disk of data_dir below which the data may not grow; deletes still work
        #[arg(long, env = "HEARTH_STORAGE_DISK_FREE_MIN", default_value = "256MiB", value_name = "SIZE", value_parser = size)]
        pub storage_disk_free_min: ByteSize,
        /// How long an fsync of the log may take; a leader that waits longer hands over, and the node is not
        /// ready meanwhile. At least raft.election_timeout_max: a hand-over costs about as much as it
        #[arg(long, env = "HEARTH_STORAGE_STALL_TIMEOUT", default_value = "2s", value_name = "TIME", value_parser = duration)]
        pub storage_stall_timeout: Duration,
        /// Log entries after which the state is written to disk and the log can shrink
        #[arg(long, env = "HEARTH_STORAGE_CHECKPOINT_ENTRIES", default_value_t = 500_000, value_name = "N")]
        pub storage_checkpoint_entries: u64,
        /// The same, in bytes of log
        #[arg(long, env = "HEARTH_STORAGE_CHECKPOINT_BYTES", default_value = "256MiB", value_name = "SIZE", value_parser = size)]
        pub storage_checkpoint_bytes: ByteSize,
        /// Time after which any change is written to disk as a checkpoint
        #[arg(long, env = "HEARTH_STORAGE_CHECKPOINT_INTERVAL", default_value = "60s", value_name = "TIME", value_parser = duration)]
        pub storage_checkpoint_interval: Duration,

        /// How long the answer to a write with an Idempotency-Key is kept
        #[arg(long, env = "HEARTH_IDEMPOTENCY_WINDOW", default_value = "10m", value_name = "TIME", value_parser = duration)]
        pub idempotency_window: Duration,
        /// Memory for such answers on every node, about 140 bytes each; without room, writes with an Idempotency-Key
        /// get 429. To be the writes with keys in one second, times the seconds of idempotency.window, times 140
        #[arg(long, env = "HEARTH_IDEMPOTENCY_BYTES_MAX", default_value = "1GiB", value_name = "SIZE", value_parser = size)]
        pub idempotency_bytes_max: ByteSize,
        /// How many such answers there may be, as idempotency.bytes_max [default: as many as that has room for]
        #[arg(long, env = "HEARTH_IDEMPOTENCY_KEYS_MAX", value_name = "N")]
        pub idempotency_keys_max: Option<u64>,

        /// Maximum number of open watches, election streams and lock waits; further ones get 429. Keep it well
        /// below http_connections_max
        #[arg(long, env = "HEARTH_WATCH_STREAMS_MAX", default_value_t = 16_384, value_name = "N")]
        pub watch_streams_max: usize,
        /// Maximum number of recent events kept so that watches can resume
        #[arg(long, env = "HEARTH_WATCH_HISTORY_EVENTS", default_value_t = 65_536, value_name = "N")]
        pub watch_history_events: usize,
        /// Bytes of those, values included; they lie in memory, where the newest values are shared with the store
        #[arg(long, env = "HEARTH_WATCH_HISTORY_BYTES", default_value = "16MiB", value_name = "SIZE", value_parser = size)]
        pub watch_history_bytes: ByteSize,
        /// Maximum additional memory for events that have left the history limits but that an open watch has not
        /// read yet. The default holds the largest prefix delete
        #[arg(long, env = "HEARTH_WATCH_BACKLOG_BYTES", default_value = "128MiB", value_name = "SIZE", value_parser = size)]
        pub watch_backlog_bytes: ByteSize,
        /// How long a watch stream is quiet before it says that it is still there
        #[arg(long, env = "HEARTH_WATCH_HEARTBEAT_INTERVAL", default_value = "15s", value_name = "TIME", value_parser = duration)]
        pub watch_heartbeat_interval: Duration,

        /// Time from one backup to the next, on every node the same: one of them writes it [default: no backups]
        #[arg(long, env = "HEARTH_BACKUP_INTERVAL", value_name = "TIME", value_parser = duration)]
        pub backup_interval: Option<Duration>,
        /// Directory or s3://BUCKET/PREFIX for scheduled backups. S3 is configured by the AWS_* environment variables
        #[arg(long, env = "HEARTH_BACKUP_DIRECTORY", value_name = "DIR|URL")]
        pub backup_directory: Option<BackupLocation>,
        /// Backups to keep in it; the oldest is removed when a new one was written and read again
        #[arg(long, env = "HEARTH_BACKUP_KEEP", default_value_t = 7, value_name = "N")]
        pub backup_keep: usize,

        /// How much of one core computing ahead may take for each endpoint, in percent, 1 to 100
        #[arg(long, env = "HEARTH_COMPUTE_POOL_CPU_PERCENT", default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
        pub compute_pool_cpu_percent: u32,
        /// Threads that compute /cpu
        #[arg(long, env = "HEARTH_COMPUTE_CPU_THREADS", default_value_t = default_threads(), value_name = "N")]
        pub compute_cpu_threads: usize,
        /// Sums of /cpu that may be waited for at once, those of ?count=N counted each; further requests get 429
        #[arg(long, env = "HEARTH_COMPUTE_CPU_WAITING_MAX", default_value_t = 16_384, value_name = "N")]
        pub compute_cpu_waiting_max: usize,
        /// Sums of /cpu that are computed ahead and kept ready; 0 computes each when it is asked for
        #[arg(long, env = "HEARTH_COMPUTE_CPU_POOL", default_value_t = 10_240, value_name = "N", value_parser = pool_size)]
        pub compute_cpu_pool: usize,
        /// How old such a sum may be when it is handed out
        #[arg(long, env = "HEARTH_COMPUTE_CPU_POOL_AGE", default_value = "5m", value_name = "TIME", value_parser = duration)]
        pub compute_cpu_pool_age: Duration,
        /// Absolute path of what /local_program runs [default: the shipped very_important_value]
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_PATH", value_name = "FILE")]
        pub compute_local_program_path: Option<PathBuf>,
        /// Its arguments; give the flag once for each, and in the variable separate them by commas or write a list as
        /// in the file
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_ARGS", value_name = "ARG", allow_hyphen_values = true)]
        pub compute_local_program_args: Vec<String>,
        /// Its environment, which is empty otherwise; given as the arguments are
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_ENV", value_name = "NAME=VALUE", value_parser = variable)]
        pub compute_local_program_env: Vec<Variable>,
        /// Its working directory
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_WORKING_DIR", default_value = "/", value_name = "DIR")]
        pub compute_local_program_working_dir: PathBuf,
        /// How long it may run; then it is killed with everything it started
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_TIMEOUT", default_value = "10s", value_name = "TIME", value_parser = duration)]
        pub compute_local_program_timeout: Duration,
        /// Maximum number of local programs running at once. The default is lowered to fit the file descriptor limit
        /// (ulimit -Hn)
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_RUNNING_MAX", default_value_t = 256, value_name = "N")]
        pub compute_local_program_running_max: usize,
        /// How many requests may wait for it; further ones get 429
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_WAITING_MAX", default_value_t = 1024, value_name = "N")]
        pub compute_local_program_waiting_max: usize,
        /// Bytes of output that are kept for the debug log; more is read and thrown away, and 1,024 times
        /// as much gets it killed
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_OUTPUT_BYTES_MAX", default_value = "64KiB", value_name = "SIZE", value_parser = size)]
        pub compute_local_program_output_bytes_max: ByteSize,
        /// Bytes of memory that each of its processes may have to write in (RLIMIT_DATA)
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_MEMORY_BYTES_MAX", default_value = "1GiB", value_name = "SIZE", value_parser = size)]
        pub compute_local_program_memory_bytes_max: ByteSize,
        /// Descriptors that each of its processes may have open (RLIMIT_NOFILE)
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_FILES_MAX", default_value_t = 256, value_name = "N")]
        pub compute_local_program_files_max: u64,
        /// Bytes of the largest file that it may write (RLIMIT_FSIZE)
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_FILE_BYTES_MAX", default_value = "64MiB", value_name = "SIZE", value_parser = size)]
        pub compute_local_program_file_bytes_max: ByteSize,
        /// Exit statuses of runs made ahead, before anybody asks; 0 runs it only when it is asked for
        /// [default: 16 for the shipped program, 0 for another one: it may do more than exit]
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_POOL", value_name = "N", value_parser = pool_size)]
        pub compute_local_program_pool: Option<usize>,
        /// How long ago such a run may have ended when its status is handed out
        #[arg(long, env = "HEARTH_COMPUTE_LOCAL_PROGRAM_POOL_AGE", default_value = "10s", value_name = "TIME", value_parser = duration)]
        pub compute_local_program_pool_age: Duration,
    }
}

impl Settings {
    /// All keys, as the parser knows them.
    pub(super) fn keys() -> clap::Command {
        <Self as clap::Args>::augment_args(clap::Command::new("keys"))
    }

    /// The members that an empty node forms a cluster with, unless it joins another.
    pub fn initial_members(&self) -> Vec<Member> {
        match &self.initial_cluster {
            Some(list) => list.0.clone(),
            None => vec![Member::new(self.name.clone(), self.peer_told())],
        }
    }

    /// The name of a node that was given none. A data directory knows whose it is; and whoever joins meets others, who
    /// would all be called the same.
    pub fn usual_name(&self) -> String {
        // What is wrong with the directory is said when it is opened.
        if let Ok(Some(stored)) = stored_name(&self.data_dir) {
            return stored;
        }
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let named = name(&machine).ok().filter(|_| !self.join.is_empty());
        named.unwrap_or_else(|| FIRST_NAME.to_owned())
    }

    /// Where the other nodes are told to reach this one.
    pub fn peer_told(&self) -> String {
        let mut listed = self.initial_cluster.iter().flat_map(|list| &list.0);
        let own = listed.find(|member| member.name == self.name).map(|member| &member.peer);
        self.peer_advertise.as_ref().or(own).unwrap_or(&self.peer_listen).clone()
    }
}

fn default_threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The section of a key, by its place among [`SECTIONS`], and the key's name there.
pub(super) fn section(key: &str) -> Option<(usize, &str)> {
    let in_section = |section: &str| key.strip_prefix(section)?.strip_prefix('_');
    SECTIONS.iter().enumerate().find_map(|(place, section)| Some((place, in_section(section)?)))
}
