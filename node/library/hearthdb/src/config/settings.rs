//! The definition of every configuration key: name, type, default, unit and help text.
//!
//! **To add a key**, add a field to [`Settings`] and pass it to its component in `options.rs`. The
//! flag, environment variable, file entry, help and `--print-config` output are all derived from
//! the field. A key that mainly tests set has `hide = true`, so only `--print-config` lists it.
//! `docs/internals/architecture.md` has the remaining steps.
//!
//! **To remove a key**, list it in `removed.rs`.

use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use hearthdb_monitoring::logs::LogFormat;
use hearthdb_monitoring::traces::parse_collector_url;
use hearthdb_server::addresses::{parse_address, parse_host_name, parse_name, parse_network};
use hearthdb_state::types::member::{Member, MemberRole};
use hearthdb_storage::disk::data_dir::stored_name;
use ipnet::IpNet;

use crate::backups::location::BackupLocation;
use crate::config::help;
use crate::config::values::{
    Bootstrap, InitialCluster, ToToml, parse_bool, parse_bootstrap, parse_log_level, parse_origin,
    parse_peer_address, parse_percent, parse_role, parse_size,
};
use crate::settings::parse_duration;

/// The sections of the file, in order. All other keys are at the top level.
pub(super) const SECTIONS: [&str; 14] = [
    "app",
    "http",
    "security",
    "log",
    "trace",
    "raft",
    "cluster",
    "storage",
    "history",
    "idempotency",
    "watch",
    "etcd",
    "backup",
    "compute",
];

/// The default of `app.listen`.
pub(crate) const DEFAULT_APP_LISTEN: &str = "127.0.0.1:8000";
/// The default name of a node that bootstraps a cluster.
pub(super) const DEFAULT_NAME: &str = "n1";

/// Returns a key's environment variable.
pub(super) fn variable_name(key: &str) -> String {
    format!("HEARTH_{}", key.to_uppercase())
}

/// Declares [`Settings`] with a flag and an environment variable for each field, and a method that
/// looks up each field's value by name.
macro_rules! keys {
    (
        $(#[$($struct_attr:tt)*])*
        pub struct $settings:ident {
            $($(#[$($field_attr:tt)*])* pub $key:ident: $type:ty,)*
        }
    ) => {
        $(#[$($struct_attr)*])*
        pub struct $settings {
            $(
                $(#[$($field_attr)*])*
                #[arg(long, env = variable_name(stringify!($key)))]
                #[arg(help_heading = help::heading(stringify!($key)))]
                pub $key: $type,
            )*
        }

        impl $settings {
            /// Returns the TOML value of `key`, or `None` if it is unset.
            pub(super) fn toml_value(&self, key: &str) -> Option<toml::Value> {
                match key {
                    $(stringify!($key) => self.$key.toml_value(),)*
                    _ => None,
                }
            }
        }
    };
}

keys! {
    /// A node's settings, each validated individually. Combinations are validated by
    /// [`NodeOptions::new`](crate::config::options::NodeOptions::new).
    ///
    /// Durations are written as `500ms` or `5s`, and sizes as `64MiB` or a number of bytes.
    #[derive(Debug, Clone, clap::Args)]
    // A group has the name of its struct, and the application's may have the same.
    #[group(skip)]
    pub struct Settings {
        /// Unique name of this node [default: the name stored in data_dir; otherwise the host name
        /// if joining or compute-only, or n1]
        #[arg(default_value = DEFAULT_NAME, hide_default_value = true, value_parser = parse_name)]
        pub name: String,
        /// Directory for this node's persistent data
        #[arg(default_value = "./hearth-data", value_name = "DIR")]
        pub data_dir: PathBuf,
        /// Address to listen on for clients of Hearth's API, console, probes and metrics
        #[arg(
            default_value = "127.0.0.1:8080",
            value_name = "HOST:PORT",
            value_parser = parse_address
        )]
        pub http_listen: String,
        /// HTTP address to advertise to clients and other nodes [default: http_listen]
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        pub http_advertise: Option<String>,
        /// Address to listen on for peer connections
        #[arg(
            default_value = "127.0.0.1:7080",
            value_name = "HOST:PORT",
            value_parser = parse_address
        )]
        pub peer_listen: String,
        /// Peer address to advertise to other nodes [default: this node's entry in initial_cluster,
        /// or peer_listen]
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        pub peer_advertise: Option<String>,
        /// Members of the cluster. Use the same list, in any order, on every node. Empty nodes create
        /// a cluster if all listed nodes are empty, and otherwise join the existing one, as does a
        /// node that is not listed. Ignored with join [default: only this node]
        #[arg(value_name = "NAME=HOST:PORT,…")]
        pub initial_cluster: Option<InitialCluster>,
        /// Bootstrap policy for empty nodes: auto creates a cluster as soon as the initial members
        /// agree that none exists, unless one finds backups in backup.directory; ignore-backups does so
        /// even then; manual waits for `hearth cluster bootstrap`, so that a node that lost its disk
        /// never creates a second cluster
        #[arg(default_value = "auto", value_name = "POLICY", value_parser = parse_bootstrap)]
        pub bootstrap: Bootstrap,
        /// Bootstrap the cluster from this backup: a file or s3:// URL, or a directory or prefix
        /// whose newest scheduled backup is used. Overrides manual bootstrap. Ignored while any node
        /// in initial_cluster has data
        #[arg(value_name = "PATH|URL")]
        pub bootstrap_backup: Option<BackupLocation>,
        /// Pause all queues, schedules and singletons of a cluster that starts from bootstrap_backup, until
        /// `hearth queue resume --all`. With false, jobs that have completed since run again at once
        #[arg(alias = "pause-queues", default_value = "true", value_name = "true|false")]
        #[arg(action = clap::ArgAction::Set, value_parser = parse_bool)]
        pub bootstrap_pause_queues: bool,
        /// Comma-separated peer addresses of an existing cluster for an empty node to join. At
        /// least one must be reachable. Ignored once the node has joined. A compute-only node only
        /// follows that cluster's access policy
        #[arg(value_name = "HOST:PORT,…", value_parser = parse_peer_address, value_delimiter = ',')]
        pub join: Vec<String>,
        /// Name or ID of a member that this joining node atomically replaces once it has caught up.
        /// Use it for a member that lost its machine
        #[arg(value_name = "MEMBER", value_parser = parse_name)]
        pub replace: Option<String>,
        /// If the data is damaged, or is missing and the peer address has changed, move any remaining
        /// files aside and rejoin the cluster under the same name, replacing the old member. Remove
        /// this setting after the node has rejoined
        pub rejoin: bool,
        /// Also accept a cluster or data directory of the application with this name. The cluster
        /// takes this program's name once all members run it. Remove this setting afterwards
        #[arg(value_name = "NAME")]
        pub accept_application: Option<String>,
        /// Run the store without the application's setup, routes and jobs, to repair its data. The
        /// node votes and serves Hearth's API, but is not ready. With accept_application, it stands
        /// in for that application, and renames nothing
        pub store_only: bool,
        /// Run none of the application's workers and singletons on this node. Set it on every voter,
        /// and add learners for the jobs, so that no job can cost the quorum
        pub no_jobs: bool,
        /// Start a new release of the application without checking that it can read its tables, and
        /// although rows fail its backfills. Requests for such rows fail. Correct the rows before you
        /// remove this setting
        pub skip_row_check: bool,
        /// Run the application and its backfills although its release is stale, because two later ones
        /// have started in this cluster. It may overwrite what those have stored, so save a backup first
        pub force_backfills: bool,
        /// Maximum time a request may wait for the store before it fails
        #[arg(default_value = "5s", value_name = "TIME", value_parser = parse_duration)]
        pub request_timeout: Duration,
        /// Time to keep serving requests after SIGTERM while /readyz already fails, so that load
        /// balancers can notice
        #[arg(default_value = "0s", value_name = "TIME", value_parser = parse_duration)]
        pub shutdown_delay: Duration,
        /// Maximum time to keep running after SIGTERM while the cluster would lose its quorum without
        /// this node. There is no wait if another voter is stopping too
        #[arg(default_value = "0s", value_name = "TIME", value_parser = parse_duration)]
        pub shutdown_quorum_timeout: Duration,
        /// Maximum time to wait at shutdown for in-flight requests. The same limit then applies to
        /// an application's shutdown hooks, and again to closing the storage
        #[arg(default_value = "10s", value_name = "TIME", value_parser = parse_duration)]
        pub shutdown_timeout: Duration,
        /// Maximum number of open client connections, including those to etcd.listen. Further
        /// connections wait to be accepted. The default is lowered to fit the file descriptor limit
        /// (ulimit -Hn), and to 4 for each MiB of memory
        #[arg(default_value_t = 20_000, value_name = "N")]
        pub http_connections_max: usize,
        /// Maximum time for a client to send the request headers
        #[arg(
            hide = true,
            default_value = "10s",
            value_name = "TIME",
            value_parser = parse_duration
        )]
        pub http_header_timeout: Duration,
        /// Maximum time for a client to send the request body
        #[arg(default_value = "30s", value_name = "TIME", value_parser = parse_duration)]
        pub http_body_timeout: Duration,
        /// Close the connection if the client reads no response data for this long
        #[arg(default_value = "30s", value_name = "TIME", value_parser = parse_duration)]
        pub http_write_timeout: Duration,
        /// Close a connection that is idle for this long. When less than 1/16 of
        /// http_connections_max is free, the timeout drops to at most 5s, or 1s for a connection
        /// that has never sent a request
        #[arg(default_value = "75s", value_name = "TIME", value_parser = parse_duration)]
        pub http_idle_timeout: Duration,
        /// Maximum number of client writes that this node processes concurrently
        #[arg(default_value_t = 256, value_name = "N")]
        pub http_writes_max: usize,
        /// Maximum number of linearizable reads that this node processes concurrently
        #[arg(default_value_t = 4096, value_name = "N")]
        pub http_reads_max: usize,
        /// Maximum number of requests queued because http_writes_max or http_reads_max is reached.
        /// Further requests get 429
        #[arg(hide = true, default_value_t = 256, value_name = "N")]
        pub http_queue_max: usize,
        /// Maximum time a request may be queued for admission before it gets 429
        #[arg(
            hide = true,
            default_value = "1s",
            value_name = "TIME",
            value_parser = parse_duration
        )]
        pub http_queue_timeout: Duration,
        /// Maximum memory for in-flight request bodies and multi-value responses. A request that
        /// waits for memory longer than http_queue_timeout gets 429. The default is lowered to an
        /// eighth of the memory of the cgroup or machine, but not below 64MiB
        #[arg(default_value = "256MiB", value_name = "SIZE", value_parser = parse_size)]
        pub http_buffer_bytes_max: ByteSize,
        /// Share of time for bulk requests (over 512 KiB or 128 keys) while ordinary writes are
        /// active. A higher value speeds up bulk requests and raises the latency of other writes;
        /// 100 disables pacing
        #[arg(default_value_t = 20, value_name = "PERCENT")]
        pub http_bulk_share_percent: u32,
        /// Comma-separated origins (scheme, host and port) allowed to make cross-origin requests,
        /// or * for all [default: none]
        #[arg(value_name = "ORIGIN", value_parser = parse_origin, value_delimiter = ',')]
        pub http_cors_origins: Vec<String>,
        /// Comma-separated host names to accept in addition to the node's own, or * for any. Other
        /// names that contain a dot are rejected to prevent DNS rebinding [default: the node's own
        /// names if it listens on loopback, otherwise any]
        #[arg(value_name = "NAME", value_parser = parse_host_name, value_delimiter = ',')]
        pub http_hosts: Vec<String>,
        /// Comma-separated addresses or CIDR blocks (10.0.0.0/8) of proxies whose X-Forwarded-For
        /// header is trusted to identify the client in logs, in an application's handlers and when
        /// counting failed authentications. The etcd API ignores it [default: none]
        #[arg(value_name = "ADDRESS", value_parser = parse_network, value_delimiter = ',')]
        pub http_proxies: Vec<IpNet>,
        /// Separate address for /metrics and the endpoints that require the admin role. It serves
        /// both APIs, and their own addresses then refuse these [default: http_listen]
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        pub http_admin_listen: Option<String>,
        /// Allow serving clients without TLS on non-loopback addresses, and also peers without a
        /// secret or certificates if clients need no credentials
        pub insecure: bool,
        /// Serve clients without authentication, also on non-loopback addresses, and generate no token
        pub no_auth: bool,

        /// Address on which an application serves its own router. Programs that serve everything on
        /// http_listen have no app settings [default: 127.0.0.1:8000]
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        pub app_listen: Option<String>,
        /// Maximum number of open connections to app.listen, including WebSockets. Further
        /// connections replace idle ones of the address that has the most, or wait. It is lowered to a quarter of the file
        /// descriptor limit (ulimit -Hn), so that handlers can open files, and by default to 2 for
        /// each MiB of memory
        #[arg(default_value_t = 20_000, value_name = "N")]
        pub app_connections_max: usize,
        /// Close a connection to app.listen that waits only for its client, and moves no data for
        /// this long. Near app.connections_max, it drops to 5s between requests, and 30s within one
        #[arg(default_value = "5m", value_name = "TIME", value_parser = parse_duration)]
        pub app_idle_timeout: Duration,
        /// PEM certificate chain for app.listen. It is reloaded when it changes [default: no TLS]
        #[arg(value_name = "FILE")]
        pub app_tls_cert: Option<PathBuf>,
        /// PEM private key for app.tls_cert
        #[arg(value_name = "FILE")]
        pub app_tls_key: Option<PathBuf>,
        /// Ask the clients of app.listen for a certificate from security.client_ca, for the routes
        /// with a role. Browsers may then prompt every visitor
        pub app_client_certs: bool,
        /// Allow a non-loopback app.listen without TLS, as behind a proxy that terminates TLS
        pub app_insecure: bool,
        /// With no_auth, and while users are disabled, give every role of the application to direct
        /// clients of a loopback app.listen. `dev` sets this. Never set it behind a proxy or a tunnel
        pub app_open_roles: bool,

        /// PEM certificate chain for HTTPS. All security files are reloaded when they change and on
        /// SIGHUP [default: no TLS]
        #[arg(value_name = "FILE")]
        pub security_tls_cert: Option<PathBuf>,
        /// PEM private key for the HTTPS certificate
        #[arg(value_name = "FILE")]
        pub security_tls_key: Option<PathBuf>,
        /// PEM CA certificates for client authentication. A client certificate's CN is the
        /// principal, which needs a role in the tokens file or a user [default: tokens only]
        #[arg(value_name = "FILE")]
        pub security_client_ca: Option<PathBuf>,
        /// Revocation lists for client certificates, in PEM or DER. They also apply to open
        /// connections [default: none]
        #[arg(value_name = "FILE")]
        pub security_client_crl: Option<PathBuf>,
        /// Treat client certificates as etcd's --client-cert-auth does: each has full access until
        /// `etcdctl auth enable`, and is then the user that its CN names. A role in the tokens
        /// file takes precedence. Passwords also need a certificate
        pub security_client_cert_auth: bool,
        /// File of static tokens, as written by `hearth security init`. Setting this or client_ca
        /// enables client authentication [default: a generated token in an application, or else none]
        #[arg(value_name = "FILE")]
        pub security_tokens: Option<PathBuf>,
        /// Require credentials, and keep an admin token in data_dir, unless no_auth, tokens or
        /// client_ca is set. Always on in an application
        pub security_generate_token: bool,
        /// File with the cluster's shared secret: at least 32 characters, the same on every node.
        /// Peers use TLS and must prove that they know it. If the file has several lines, this node
        /// authenticates with the first and accepts any of them from peers [default: if clients need
        /// credentials, a generated one, which admits the nodes of this user on this machine]
        #[arg(value_name = "FILE")]
        pub security_peer_secret: Option<PathBuf>,
        /// PEM certificate for peer authentication, as an alternative to the shared secret. It must
        /// contain this node's name as a DNS name
        #[arg(value_name = "FILE")]
        pub security_peer_cert: Option<PathBuf>,
        /// PEM private key for the peer certificate
        #[arg(value_name = "FILE")]
        pub security_peer_key: Option<PathBuf>,
        /// PEM CA certificates for verifying peers. These CAs must issue certificates only to nodes
        #[arg(value_name = "FILE")]
        pub security_peer_ca: Option<PathBuf>,
        /// Also allow unauthenticated plaintext peer connections. Use only during a rolling
        /// migration to peer TLS
        pub security_peer_allow_plaintext: bool,

        /// Minimum log level (error, warn, info, debug or trace), or per-target filter directives.
        /// A release build has no lines below debug. If this is not set, RUST_LOG modifies the default
        #[arg(default_value = "info", value_name = "LEVEL", value_parser = parse_log_level)]
        pub log_level: String,
        /// Format of the log on standard output: text or json
        #[arg(default_value = "text", value_name = "FORMAT")]
        pub log_format: LogFormat,
        /// Directory for JSON Lines log files, rotated daily [default: no files]
        #[arg(value_name = "DIR")]
        pub log_dir: Option<PathBuf>,
        /// Maximum number of log files to keep
        #[arg(default_value_t = 7, value_name = "N")]
        pub log_files_max: usize,
        /// Maximum number of recent log lines kept in memory for /v1/logs
        #[arg(hide = true, default_value_t = 10_000, value_name = "N")]
        pub log_recent_lines_max: usize,
        /// Maximum number of concurrent /v1/logs and /v1/diagnose requests, including streaming
        /// (--follow) requests. Further requests get 429
        #[arg(hide = true, default_value_t = 16, value_name = "N")]
        pub log_readers_max: usize,
        /// Log a warning for requests that take longer than this
        #[arg(default_value = "1s", value_name = "TIME", value_parser = parse_duration)]
        pub log_slow_request: Duration,

        /// OpenTelemetry collector to send request traces to, using OTLP over HTTP [default: no
        /// tracing]
        #[arg(value_name = "http://HOST[:PORT]", value_parser = parse_collector_url)]
        pub trace_endpoint: Option<String>,
        /// Percentage of requests to trace, 0 to 100. A sampling decision in the client's
        /// traceparent header takes precedence
        #[arg(default_value_t = 1.0, value_name = "N", value_parser = parse_percent)]
        pub trace_percent: f64,

        /// Interval between the leader's heartbeats
        #[arg(default_value = "100ms", value_name = "TIME", value_parser = parse_duration)]
        pub raft_heartbeat_interval: Duration,
        /// Minimum Raft election timeout. Must be at least twice raft.heartbeat_interval
        #[arg(default_value = "300ms", value_name = "TIME", value_parser = parse_duration)]
        pub raft_election_timeout_min: Duration,
        /// Maximum Raft election timeout. Followers also wait this long after the last contact with
        /// the leader (leader stickiness) before their election timeout starts, so failover takes
        /// at most the sum of both
        #[arg(default_value = "600ms", value_name = "TIME", value_parser = parse_duration)]
        pub raft_election_timeout_max: Duration,
        /// Size of the newest part of the log that is retained even after a checkpoint, so that
        /// briefly disconnected followers can catch up without a snapshot
        #[arg(hide = true, default_value = "32MiB", value_name = "SIZE", value_parser = parse_size)]
        pub raft_log_keep_bytes: ByteSize,
        /// Maximum size of the log retained for a node that is catching up or receiving a snapshot
        #[arg(default_value = "4GiB", value_name = "SIZE", value_parser = parse_size)]
        pub raft_log_catch_up_bytes: ByteSize,
        /// Maximum number of in-flight proposals on the leader. Further writes are rejected as
        /// overloaded
        #[arg(hide = true, default_value_t = 16_384, value_name = "N")]
        pub raft_proposals_max: usize,

        /// Role of this node when it joins: voter, or learner, which serves all requests but never
        /// votes. Use `hearth cluster promote` and `demote` to change the role of an existing
        /// member
        #[arg(default_value = "voter", value_name = "ROLE", value_parser = parse_role)]
        pub cluster_role: MemberRole,
        /// Maximum lag, in log entries, at which a learner can be promoted
        #[arg(hide = true, default_value_t = 1000, value_name = "N")]
        pub cluster_promote_lag: u64,
        /// Permanently remove a voter that is unreachable for this long, provided that the cluster
        /// keeps a quorum and at least three voters. Must be at least ten times
        /// raft.election_timeout_max [default: never]
        #[arg(value_name = "TIME", value_parser = parse_duration)]
        pub cluster_remove_dead_after: Option<Duration>,
        /// At startup, if the cluster has removed this node, move its data aside and join as a new
        /// member. Use it where a volume outlives its member, as in a StatefulSet
        pub cluster_rejoin_if_removed: bool,
        /// Interval at which the leader compares the state hashes of all members, or 0s to disable.
        /// A member whose hash differs from the majority's takes itself out of service
        #[arg(default_value = "10m", value_name = "TIME", value_parser = parse_duration)]
        pub cluster_verify_interval: Duration,

        /// Maximum size of the current keys, values and age lists, excluding history. It also caps
        /// the default of storage.memory_bytes_max
        #[arg(default_value = "64GiB", value_name = "SIZE", value_parser = parse_size)]
        pub storage_data_bytes_max: ByteSize,
        /// Maximum memory for keys, inline values, sessions and age lists. A key takes
        /// at least 65 bytes. Writes that need more get 507. At least 1MiB [default: 60% of the
        /// memory of the cgroup or machine above 256MiB, or a third above 128MiB if that is more; at
        /// most storage.data_bytes_max]
        #[arg(value_name = "SIZE", value_parser = parse_size)]
        pub storage_memory_bytes_max: Option<ByteSize>,
        /// A node whose data takes more memory unloads it before it loads a snapshot [default: an
        /// eighth of storage.memory_bytes_max]
        #[arg(hide = true, value_name = "SIZE", value_parser = parse_size)]
        pub storage_second_state_bytes_max: Option<ByteSize>,
        /// Memory for caching the values that are stored on disk. At least 8MiB. The
        /// default is lowered to 1/16 of the memory of the cgroup or machine
        #[arg(default_value = "64MiB", value_name = "SIZE", value_parser = parse_size)]
        pub storage_cache_bytes: ByteSize,
        /// Interval at which the data files are checked for corruption in the background, or 0s to
        /// disable. Every read from disk is checked regardless
        #[arg(
            hide = true,
            default_value = "24h",
            value_name = "TIME",
            value_parser = parse_duration
        )]
        pub storage_scrub_interval: Duration,
        /// Minimum free space on the file system that contains data_dir. If no quorum of nodes has
        /// it, writes that grow the data are rejected, but deletes still work
        #[arg(default_value = "256MiB", value_name = "SIZE", value_parser = parse_size)]
        pub storage_disk_free_min: ByteSize,
        /// Maximum duration of a log fsync, or of a pause in applying committed entries. During a
        /// longer stall the node reports not ready, and a leader transfers leadership. Must be at
        /// least raft.election_timeout_max, which is roughly how long a leadership transfer takes
        #[arg(default_value = "2s", value_name = "TIME", value_parser = parse_duration)]
        pub storage_stall_timeout: Duration,
        /// Write a checkpoint, which allows log truncation, after this many commands
        #[arg(hide = true, default_value_t = 500_000, value_name = "N")]
        pub storage_checkpoint_commands: u64,
        /// Write a checkpoint, which allows log truncation, after this many bytes of log or of
        /// changes, or after a quarter of history.bytes_max or storage.memory_bytes_max (at least
        /// 16 MiB) if that is less
        #[arg(
            hide = true,
            default_value = "256MiB",
            value_name = "SIZE",
            value_parser = parse_size
        )]
        pub storage_checkpoint_bytes: ByteSize,
        /// Maximum time before a change is included in a checkpoint
        #[arg(
            hide = true,
            default_value = "60s",
            value_name = "TIME",
            value_parser = parse_duration
        )]
        pub storage_checkpoint_interval: Duration,

        /// Time for which past revisions stay readable and watches can resume from them. The
        /// leader compacts older history. Use the same value on every node
        #[arg(default_value = "24h", value_name = "TIME", value_parser = parse_duration)]
        pub history_retention: Duration,
        /// Maximum disk space for history. Above it, the leader compacts revisions that are younger
        /// than history.retention. Use the same value on every node [default: a quarter of the disk
        /// space that is free or holds history, at least 1GiB]
        #[arg(value_name = "SIZE", value_parser = parse_size)]
        pub history_bytes_max: Option<ByteSize>,

        /// Time to cache the response to a write with an Idempotency-Key
        #[arg(default_value = "10m", value_name = "TIME", value_parser = parse_duration)]
        pub idempotency_window: Duration,
        /// Time to keep the results of an application's exactly-once routes. They count towards
        /// idempotency.bytes_max
        #[arg(default_value = "1h", value_name = "TIME", value_parser = parse_duration)]
        pub idempotency_once_window: Duration,
        /// Maximum memory per node for cached responses, about 140 bytes each. When it is full,
        /// writes with an Idempotency-Key get 429. Required size: writes with an Idempotency-Key
        /// per second x idempotency.window in seconds x 140 bytes. The default is lowered to 1/16
        /// of the memory of the cgroup or machine
        #[arg(default_value = "1GiB", value_name = "SIZE", value_parser = parse_size)]
        pub idempotency_bytes_max: ByteSize,
        /// Maximum number of cached responses. When it is reached, writes with an Idempotency-Key
        /// get 429, unless it is sequenced [default: limited only by idempotency.bytes_max]
        #[arg(hide = true, value_name = "N")]
        pub idempotency_keys_max: Option<u64>,

        /// Maximum total number of open watches, live queries, election streams and requests waiting
        /// for a lock. Those over HTTP also have at most 7/8 of their listener's connections. Further
        /// requests get 429
        #[arg(default_value_t = 16_384, value_name = "N")]
        pub watch_streams_max: usize,
        /// Send a heartbeat on a watch stream that has been idle for this long
        #[arg(default_value = "15s", value_name = "TIME", value_parser = parse_duration)]
        pub watch_heartbeat_interval: Duration,

        /// Address to listen on for the etcd v3 API, both gRPC and JSON. The http and security
        /// settings also apply to it [default: disabled]
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        pub etcd_listen: Option<String>,
        /// Address of the etcd API to advertise in the member list [default: etcd.listen]
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        pub etcd_advertise: Option<String>,
        /// Address to serve /metrics and etcd's /health, /livez and /readyz on, without TLS or
        /// authentication [default: disabled]
        #[arg(value_name = "HOST:PORT", value_parser = parse_address)]
        pub etcd_metrics_listen: Option<String>,
        /// Interval between progress notifications for idle etcd watches that request them
        #[arg(default_value = "10m", value_name = "TIME", value_parser = parse_duration)]
        pub etcd_progress_notify_interval: Duration,
        /// Maximum size of a write through the etcd API, up to 10MiB. Every node applies the
        /// leader's value, so use the same on all
        #[arg(default_value = "1536KiB", value_name = "SIZE", value_parser = parse_size)]
        pub etcd_request_bytes_max: ByteSize,
        /// Maximum number of compares, or of operations per branch, in an etcd transaction, up to
        /// 4096. Every node applies the leader's value, so use the same on all
        #[arg(default_value_t = 128, value_name = "N")]
        pub etcd_txn_operations_max: usize,
        /// Serve `etcdctl snapshot save` even if the snapshot loses age lists, TTLs or indexes, which
        /// etcd's format cannot hold
        pub etcd_allow_lossy_snapshots: bool,

        /// Interval between scheduled backups. Use the same value on every node; one node writes
        /// each backup [default: no backups]
        #[arg(value_name = "TIME", value_parser = parse_duration)]
        pub backup_interval: Option<Duration>,
        /// Directory or s3://BUCKET/PREFIX for scheduled backups. S3 is configured by the AWS_*
        /// environment variables
        #[arg(value_name = "DIR|URL")]
        pub backup_directory: Option<BackupLocation>,
        /// Default for backup.directory, which also makes backup.interval default to 6h. Lets a
        /// package enable backups without overriding the configuration file. Has no effect on a
        /// compute-only node
        #[arg(value_name = "DIR|URL")]
        pub backup_default_directory: Option<BackupLocation>,
        /// Number of scheduled backups to keep. The oldest is deleted after a new backup has been
        /// written and verified
        #[arg(default_value_t = 7, value_name = "N")]
        pub backup_keep: usize,
        /// Maximum age of the newest scheduled or downloaded backup before the status and an alert
        /// warn of it. 0s disables the warning [default: twice backup.interval, or else 2 days]
        #[arg(value_name = "TIME", value_parser = parse_duration)]
        pub backup_age_max: Option<Duration>,

        /// Serve only the routes that do not use the store. The node has no data directory and no peer
        /// port, and is not a member. Requires join and the members' security settings, to follow the
        /// cluster's users and API tokens, or no_auth
        pub compute_only: bool,
    }
}

impl Settings {
    /// Returns the clap definition of all keys.
    pub(crate) fn keys() -> clap::Command {
        <Self as clap::Args>::augment_args(clap::Command::new("keys"))
    }

    /// Returns the members that an empty node bootstraps a cluster with, unless it joins an
    /// existing cluster.
    pub fn initial_members(&self) -> Vec<Member> {
        match &self.initial_cluster {
            Some(list) => list.0.clone(),
            None => vec![Member::new(self.name.clone(), self.advertised_peer_address())],
        }
    }

    /// Returns the name to use if none is configured. The name stored in the data directory takes
    /// precedence. A joining node uses its host name, because a fixed default would collide with
    /// other members.
    pub fn default_name(&self) -> String {
        // Problems with the directory are reported later, when it is opened.
        if !self.compute_only
            && let Ok(Some(stored)) = stored_name(&self.data_dir)
        {
            return stored;
        }
        let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let joining_name =
            parse_name(&hostname).ok().filter(|_| self.compute_only || !self.join.is_empty());
        joining_name.unwrap_or_else(|| DEFAULT_NAME.to_owned())
    }

    /// Returns the peer address that this node advertises.
    pub fn advertised_peer_address(&self) -> String {
        let mut listed = self.initial_cluster.iter().flat_map(|list| &list.0);
        let own = listed.find(|member| member.name == self.name).map(|member| &member.peer);
        self.peer_advertise.as_ref().or(own).unwrap_or(&self.peer_listen).clone()
    }
}

/// Returns the index of a key's section in [`SECTIONS`] and the key's name within that section.
pub(crate) fn split_section(key: &str) -> Option<(usize, &str)> {
    let in_section = |section: &str| key.strip_prefix(section)?.strip_prefix('_');
    SECTIONS.iter().enumerate().find_map(|(index, section)| Some((index, in_section(section)?)))
}
