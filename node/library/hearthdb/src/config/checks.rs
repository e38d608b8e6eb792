//! Validation that spans several settings, and warnings about suspicious combinations.

use std::fs::{self, DirEntry};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use hearthdb_state::command::op::{LARGE_VALUE_BYTES_MAX, TXN_TOTAL_OPS_MAX};
use hearthdb_state::types::member::Member;

use crate::config::memory;
use crate::config::settings::Settings;
use crate::config::values::InitialCluster;

/// A setting with an invalid or suspicious value.
#[derive(Debug)]
pub(super) struct InvalidSetting {
    /// The documented name, such as `raft.heartbeat_interval`.
    pub(super) key: &'static str,
    pub(super) reason: String,
}

impl InvalidSetting {
    pub(super) fn new(key: &'static str, reason: impl Into<String>) -> Self {
        Self { key, reason: reason.into() }
    }
}

/// Fails with the `reason` why the value of `key` is invalid.
pub(super) fn reject<T>(key: &'static str, reason: impl Into<String>) -> Result<T, InvalidSetting> {
    Err(InvalidSetting::new(key, reason))
}

/// Rejects settings that a node cannot run with.
pub(super) fn validate(s: &Settings) -> Result<(), InvalidSetting> {
    check_minimums(s)?;
    check_compute_only(s)?;
    // A watch fetches a value again for each chunk, so the cache must hold several of the largest.
    let cache_bytes = s.storage_cache_bytes.as_u64();
    if cache_bytes < 8 << 20 {
        let reason = format!("must be at least 8MiB, got {cache_bytes} bytes");
        return reject("storage.cache_bytes", reason);
    }
    if let Some(bytes) = s.storage_memory_bytes_max.map(|size| size.as_u64())
        && bytes < memory::QUOTA_BYTES_MIN
    {
        let reason = format!("must be at least 1MiB, got {bytes} bytes");
        return reject("storage.memory_bytes_max", reason);
    }
    if !(1..=100).contains(&s.http_bulk_share_percent) {
        return reject(
            "http.bulk_share_percent",
            format!("must be between 1 and 100, got {}", s.http_bulk_share_percent),
        );
    }
    if s.log_files_max < 2 {
        return reject(
            "log.files_max",
            format!(
                "must be at least 2 (today's file and the previous file), got {}",
                s.log_files_max
            ),
        );
    }
    // More frequent hash checks cost more than they are worth.
    let verify_interval = s.cluster_verify_interval;
    if !verify_interval.is_zero() && verify_interval < Duration::from_secs(1) {
        let reason =
            format!("must be at least 1s, or 0s to disable verification, got {verify_interval:?}");
        return reject("cluster.verify_interval", reason);
    }
    // A cached response must be kept for as long as this node or the leader may retry the write.
    let window_min = s.request_timeout.saturating_mul(2);
    if s.idempotency_window < window_min {
        let reason = format!(
            "{:?} is less than twice request_timeout ({window_min:?})",
            s.idempotency_window
        );
        return reject("idempotency.window", reason);
    }
    if s.etcd_advertise.is_some() && s.etcd_listen.is_none() {
        return reject("etcd.advertise", "requires etcd.listen");
    }
    for (key, value, max) in [
        ("etcd.request_bytes_max", s.etcd_request_bytes_max.as_u64(), LARGE_VALUE_BYTES_MAX),
        ("etcd.txn_operations_max", s.etcd_txn_operations_max as u64, TXN_TOTAL_OPS_MAX),
    ] {
        if !(1..=max as u64).contains(&value) {
            return reject(key, format!("must be between 1 and {max}, got {value}"));
        }
    }
    check_timeouts(s)?;
    check_members(s)?;
    check_security(s)?;
    check_exposure(s)?;
    check_ports(s)
}

/// Rejects the settings of a member on a compute-only node, and one that is open by accident.
fn check_compute_only(s: &Settings) -> Result<(), InvalidSetting> {
    for (key, is_set) in [
        ("initial_cluster", s.initial_cluster.is_some()),
        ("replace", s.replace.is_some()),
        ("rejoin", s.rejoin),
        ("store_only", s.store_only),
        ("skip_row_check", s.skip_row_check),
        ("force_backfills", s.force_backfills),
        ("bootstrap_backup", s.bootstrap_backup.is_some()),
        ("etcd.listen", s.etcd_listen.is_some()),
        ("backup.interval", s.backup_interval.is_some()),
    ] {
        if is_set && s.compute_only {
            return reject(key, "needs a store, but compute.only is set. Remove one of them");
        }
    }
    if s.compute_only && s.join.is_empty() && !s.no_auth {
        let reason = "the node cannot check the cluster's users and API tokens. Set join to the \
                      members' peer addresses, or no_auth to serve anyone";
        return reject("compute.only", reason);
    }
    // Whether credentials are required is a setting of each node, and no part of the policy.
    if s.compute_only && !s.no_auth && !requires_client_auth(s) {
        let reason = "the node would serve anyone while the users are disabled. Set security.tokens \
                      as on the members, or to a file with `token = []` if they generate their tokens. Set \
                      no_auth instead if they require no credentials";
        return reject("compute.only", reason);
    }
    Ok(())
}

/// Rejects durations below 10 ms, and limits of zero.
fn check_minimums(s: &Settings) -> Result<(), InvalidSetting> {
    let durations = [
        ("request_timeout", s.request_timeout),
        ("http.header_timeout", s.http_header_timeout),
        ("http.body_timeout", s.http_body_timeout),
        ("http.write_timeout", s.http_write_timeout),
        ("http.idle_timeout", s.http_idle_timeout),
        ("app.idle_timeout", s.app_idle_timeout),
        ("http.queue_timeout", s.http_queue_timeout),
        ("storage.checkpoint_interval", s.storage_checkpoint_interval),
        ("history.retention", s.history_retention),
        ("idempotency.once_window", s.idempotency_once_window),
        ("watch.heartbeat_interval", s.watch_heartbeat_interval),
        ("etcd.progress_notify_interval", s.etcd_progress_notify_interval),
    ];
    for (key, value) in durations {
        if value < Duration::from_millis(10) {
            return reject(key, format!("must be at least 10ms, got {value:?}"));
        }
    }
    let positive = [
        ("http.connections_max", s.http_connections_max as u64),
        ("app.connections_max", s.app_connections_max as u64),
        ("http.writes_max", s.http_writes_max as u64),
        ("http.reads_max", s.http_reads_max as u64),
        ("http.buffer_bytes_max", s.http_buffer_bytes_max.as_u64()),
        ("log.recent_lines_max", s.log_recent_lines_max as u64),
        ("log.readers_max", s.log_readers_max as u64),
        ("raft.proposals_max", s.raft_proposals_max as u64),
        ("storage.checkpoint_commands", s.storage_checkpoint_commands),
        ("idempotency.bytes_max", s.idempotency_bytes_max.as_u64()),
        ("idempotency.keys_max", s.idempotency_keys_max.unwrap_or(u64::MAX)),
        ("watch.streams_max", s.watch_streams_max as u64),
        ("history.bytes_max", s.history_bytes_max.map_or(u64::MAX, |size| size.as_u64())),
        ("storage.checkpoint_bytes", s.storage_checkpoint_bytes.as_u64()),
    ];
    for (key, value) in positive {
        if value == 0 {
            return reject(key, "must be at least 1");
        }
    }
    Ok(())
}

/// Rejects a port shared by two listeners, because only one can bind it.
fn check_ports(s: &Settings) -> Result<(), InvalidSetting> {
    let listeners = [
        ("http_listen", Some(&s.http_listen)),
        ("peer_listen", (!s.compute_only).then_some(&s.peer_listen)),
        ("http.admin_listen", s.http_admin_listen.as_ref()),
        ("etcd.listen", s.etcd_listen.as_ref()),
        ("etcd.metrics_listen", s.etcd_metrics_listen.as_ref()),
        ("app.listen", s.app_listen.as_ref()),
    ];
    // The IPv6 wildcard also accepts IPv4 connections.
    let overlap = |a: IpAddr, b: IpAddr| a == b || a.is_unspecified() || b.is_unspecified();
    let conflict = |a: SocketAddr, b: SocketAddr| {
        a.port() != 0 && a.port() == b.port() && overlap(a.ip(), b.ip())
    };
    let mut taken: Vec<(&str, &str, SocketAddr)> = Vec::new();
    for (key, listen) in listeners {
        let Some(listen) = listen else { continue };
        // Every address was resolved by an earlier check.
        for address in listen.to_socket_addrs().into_iter().flatten() {
            let mut others = taken.iter().filter(|(other_key, ..)| *other_key != key);
            if let Some((other_key, other, _)) = others.find(|other| conflict(address, other.2)) {
                let reason = format!(
                    "{listen} conflicts with {other_key} ({other}). Use a different port for each"
                );
                return reject(key, reason);
            }
            taken.push((key, listen, address));
        }
    }
    Ok(())
}

/// Validates the timeouts in whole milliseconds, which is openraft's resolution.
fn check_timeouts(s: &Settings) -> Result<(), InvalidSetting> {
    let ms =
        |time: Duration| Duration::from_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let (min, max) = (ms(s.raft_election_timeout_min), ms(s.raft_election_timeout_max));
    let heartbeat = ms(s.raft_heartbeat_interval);
    if heartbeat < Duration::from_millis(10) || heartbeat.saturating_mul(2) > min {
        let reason = format!(
            "{heartbeat:?} is not between 10ms and half of raft.election_timeout_min ({min:?})"
        );
        return reject("raft.heartbeat_interval", reason);
    }
    if min >= max {
        let reason = format!("{max:?} must be greater than raft.election_timeout_min ({min:?})");
        return reject("raft.election_timeout_max", reason);
    }
    if s.storage_stall_timeout < max {
        let reason = format!(
            "{:?} is less than raft.election_timeout_max ({max:?})",
            s.storage_stall_timeout
        );
        return reject("storage.stall_timeout", reason);
    }
    // A restart or a disk stall must not make a node count as dead.
    let dead_after_min = max.saturating_mul(10);
    if let Some(after) = s.cluster_remove_dead_after
        && after < dead_after_min
    {
        let reason = format!(
            "{after:?} is less than ten times raft.election_timeout_max ({dead_after_min:?})"
        );
        return reject("cluster.remove_dead_after", reason);
    }
    Ok(())
}

/// Rejects an `initial_cluster` that cannot form a cluster. A node with `join` ignores the list.
fn check_members(s: &Settings) -> Result<(), InvalidSetting> {
    if s.replace.is_some() && s.join.is_empty() {
        return reject(
            "replace",
            "requires join. Set join to the peer addresses of the cluster that contains the \
             member to replace",
        );
    }
    if s.bootstrap_backup.is_some() && (s.rejoin || !s.join.is_empty()) {
        let reason = "creates a new cluster, but join and rejoin require an existing cluster. \
                      Remove bootstrap_backup, or remove join and rejoin";
        return reject("bootstrap_backup", reason);
    }
    let Some(InitialCluster(members)) = s.initial_cluster.as_ref().filter(|_| s.join.is_empty())
    else {
        return Ok(());
    };
    let invalid = |reason: String| reject("initial_cluster", reason);
    // A mistyped name must not turn an initial member into an additional one.
    if !members.iter().any(|member| member.name == s.name) && s.peer_advertise.is_none() {
        return invalid(format!(
            "does not include this node ({}). Correct the name, or set peer_advertise to join \
             these members",
            s.name
        ));
    }
    // Detect a configuration copied from another node: peers would look for this node at that
    // node's address.
    let advertised = s.peer_advertise.as_ref();
    if let Some(other) =
        members.iter().find(|member| member.name != s.name && Some(&member.peer) == advertised)
    {
        let reason = format!(
            "{} is the address of {} in initial_cluster, but this node is {}",
            other.peer, other.name, s.name
        );
        return reject("peer_advertise", reason);
    }
    if members.len() == 1 {
        return Ok(());
    }
    if let Some(Member { name, peer, .. }) =
        members.iter().find(|member| member.peer.ends_with(":0"))
    {
        return invalid(format!("{name}={peer}: peers cannot connect to port 0"));
    }
    // Reject a mix of local and remote addresses: every machine would resolve the local addresses
    // to itself.
    let remote =
        members.iter().find(|member| AddressScope::of(&member.peer) == AddressScope::Remote);
    let local =
        members.iter().find(|member| AddressScope::of(&member.peer) != AddressScope::Remote);
    if let (Some(remote), Some(local)) = (remote, local) {
        return invalid(format!(
            "{}={} is a loopback or wildcard address, but {} is on another machine ({}). Use an \
             address that the other members can reach",
            local.name, local.peer, remote.name, remote.peer
        ));
    }
    Ok(())
}

/// Rejects security settings that are incomplete or mutually exclusive.
fn check_security(s: &Settings) -> Result<(), InvalidSetting> {
    let tls_cert = ("security.tls_cert", &s.security_tls_cert);
    let tls_key = ("security.tls_key", &s.security_tls_key);
    let client_ca = ("security.client_ca", &s.security_client_ca);
    let peer_cert = ("security.peer_cert", &s.security_peer_cert);
    let peer_key = ("security.peer_key", &s.security_peer_key);
    let peer_ca = ("security.peer_ca", &s.security_peer_ca);
    let (app_cert, app_key) = (("app.tls_cert", &s.app_tls_cert), ("app.tls_key", &s.app_tls_key));
    for ((key, value), (required_key, required)) in [
        (app_cert, app_key),
        (app_key, app_cert),
        (tls_cert, tls_key),
        (tls_key, tls_cert),
        (client_ca, tls_cert),
        (("security.client_crl", &s.security_client_crl), client_ca),
        (peer_cert, peer_key),
        (peer_cert, peer_ca),
        (peer_key, peer_cert),
        (peer_ca, peer_cert),
    ] {
        if value.is_some() && required.is_none() {
            return reject(key, format!("requires {required_key}"));
        }
    }
    if s.app_client_certs && (s.app_tls_cert.is_none() || s.security_client_ca.is_none()) {
        return reject("app.client_certs", "requires app.tls_cert and security.client_ca");
    }
    if s.security_client_cert_auth && s.security_client_ca.is_none() {
        return reject("security.client_cert_auth", "requires security.client_ca");
    }
    if s.security_peer_secret.is_some() && s.security_peer_cert.is_some() {
        return reject(
            "security.peer_secret",
            "cannot be used with security.peer_cert. Choose one method of peer authentication",
        );
    }
    let has_client_auth = requires_client_auth(s);
    if s.no_auth && has_client_auth {
        return reject(
            "no_auth",
            "conflicts with security.tokens and security.client_ca. Remove either no_auth or \
             those settings",
        );
    }
    // A browser presents a client certificate on behalf of any page, but does not attach a token.
    let is_open = !has_client_auth || s.security_client_ca.is_some();
    if is_open && s.http_cors_origins.iter().any(|origin| origin == "*") {
        let reason = "* would let any web page act with its visitor's access. List the allowed \
                      origins, or authenticate clients with security.tokens only";
        return reject("http.cors_origins", reason);
    }
    Ok(())
}

/// Returns whether the node keeps an admin token in its data directory.
pub(super) fn generates_token(s: &Settings) -> bool {
    s.security_generate_token && !s.no_auth && !requires_client_auth(s)
}

/// Returns whether clients need credentials, and peers would otherwise need none.
pub(super) fn generates_peer_secret(s: &Settings) -> bool {
    (generates_token(s) || requires_client_auth(s)) && !has_peer_auth(s)
}

/// Returns whether the operator has configured credentials for clients.
fn requires_client_auth(s: &Settings) -> bool {
    s.security_tokens.is_some() || s.security_client_ca.is_some()
}

/// Returns whether peers can authenticate.
fn has_peer_auth(s: &Settings) -> bool {
    s.security_peer_secret.is_some() || s.security_peer_cert.is_some()
}

/// Rejects a non-loopback listener that is neither secured nor explicitly marked insecure.
fn check_exposure(s: &Settings) -> Result<(), InvalidSetting> {
    let tls_ok = s.insecure || s.security_tls_cert.is_some();
    let client_auth_ok = s.no_auth || requires_client_auth(s) || generates_token(s);
    let for_clients = [
        (tls_ok, "security.tls_cert and tls_key for TLS (or insecure)"),
        (client_auth_ok, "security.tokens for client authentication (or no_auth)"),
    ];
    let for_peers = [if s.security_peer_allow_plaintext {
        (s.insecure, "insecure, because security.peer_allow_plaintext allows unauthenticated peers")
    } else if generates_peer_secret(s) {
        // Other machines cannot read the generated secret.
        (false, "security.peer_secret, because a peer gets all data without a client's credentials")
    } else {
        let remedy = "security.peer_secret for peer authentication (or insecure)";
        (s.insecure || has_peer_auth(s), remedy)
    }];
    let for_visitors = [(
        s.insecure || s.app_insecure || s.app_tls_cert.is_some(),
        "app.tls_cert and app.tls_key for TLS, or app.insecure behind a proxy",
    )];
    let admin = s.http_admin_listen.as_ref();
    let addresses = [
        ("http_listen", Some(&s.http_listen), &for_clients[..]),
        ("http.admin_listen", admin, &for_clients),
        ("etcd.listen", s.etcd_listen.as_ref(), &for_clients),
        ("peer_listen", (!s.compute_only).then_some(&s.peer_listen), &for_peers),
        ("app.listen", s.app_listen.as_ref(), &for_visitors),
    ];
    for (key, listen, requirements) in addresses {
        let Some(listen) = listen else { continue };
        let resolved = listen.to_socket_addrs();
        let mut resolved =
            resolved.map_err(|error| InvalidSetting::new(key, format!("{listen}: {error}")))?;
        if resolved.all(|address| address.ip().is_loopback()) {
            continue;
        }
        let missing: Vec<&str> = requirements
            .iter()
            .filter(|(is_met, _)| !is_met)
            .map(|(_, setting)| *setting)
            .collect();
        if !missing.is_empty() {
            let missing = missing.join(", and ");
            let mut reason =
                format!("{listen} is reachable from outside this machine; set {missing}");
            if key != "app.listen" {
                reason += ". Run hearth security init to generate the required files";
            }
            return reject(key, reason);
        }
    }
    Ok(())
}

/// Returns warnings about settings that are valid but probably unintended.
pub(super) fn collect_warnings(s: &Settings, http_advertise: &str) -> Vec<InvalidSetting> {
    let mut warnings = Vec::new();
    let mut warn = |key, reason: String| warnings.push(InvalidSetting { key, reason });
    let renamed = [
        "hearth_node",
        "hearth_raft",
        "hearth_state",
        "hearth_stor",
        "hearth_http",
        "hearth_etcd",
        "hearth_compute",
        "hearth_monitoring",
    ];
    if let Some(old) = s
        .log_level
        .split(',')
        .map(str::trim)
        .find(|directive| renamed.iter().any(|target| directive.starts_with(target)))
    {
        let new = old.replace("hearth_node", "hearth_server").replacen("hearth", "hearthdb", 1);
        warn(
            "log.level",
            format!("{old} has no effect, because that target was renamed. Use {new}"),
        );
    }
    // Not errors, so that the same deployment files serve every application.
    for (key, is_set, feature, is_built) in [
        ("etcd.listen", s.etcd_listen.is_some(), "etcd", cfg!(feature = "etcd")),
        ("etcd.metrics_listen", s.etcd_metrics_listen.is_some(), "etcd", cfg!(feature = "etcd")),
        ("trace.endpoint", s.trace_endpoint.is_some(), "otlp", cfg!(feature = "otlp")),
    ] {
        if is_set && !is_built {
            warn(
                key,
                format!("ignored, because it requires the feature {feature} of the hearthdb crate"),
            );
        }
    }
    let members = if s.compute_only { Vec::new() } else { s.initial_members() };
    let others = members.iter().filter(|member| member.name != s.name).map(|member| &member.peer);
    let is_on_several_machines =
        others.chain(&s.join).any(|peer| AddressScope::of(peer) == AddressScope::Remote);
    let wildcards =
        members.iter().filter(|member| AddressScope::of(&member.peer) == AddressScope::Wildcard);
    for Member { name, peer, .. } in wildcards {
        let key = if s.initial_cluster.is_some() { "initial_cluster" } else { "peer_advertise" };
        let reason = format!(
            "{name} is advertised at {peer}, a wildcard address that other nodes cannot connect to"
        );
        warn(key, reason);
    }
    if is_on_several_machines
        && !s.compute_only
        && AddressScope::of(&s.peer_listen) == AddressScope::Loopback
    {
        let reason = format!(
            "{} accepts only local connections, but {} lists members on other machines",
            s.peer_listen,
            if s.join.is_empty() { "initial_cluster" } else { "join" }
        );
        warn("peer_listen", reason);
    }
    let is_used_remotely =
        is_on_several_machines || AddressScope::of(&s.http_listen) != AddressScope::Loopback;
    let is_unreachable = match AddressScope::of(http_advertise) {
        AddressScope::Remote => false,
        AddressScope::Loopback => is_used_remotely,
        AddressScope::Wildcard => true,
    };
    if is_unreachable && !s.compute_only {
        let reason = format!(
            "this node advertises {http_advertise}, a loopback or wildcard address that other \
             machines cannot connect to"
        );
        warn("http_advertise", reason);
    }
    if s.security_peer_allow_plaintext {
        let reason = "anyone who can reach the peer port can join the cluster and read or modify \
                      all data. Remove this setting as soon as all nodes have peer credentials";
        warn("security.peer_allow_plaintext", reason.to_owned());
    }
    if let Some(listen) = &s.app_listen {
        if is_confined_to_container(listen) {
            let remedy = "Use 0.0.0.0:8000, with app.tls_cert or app.insecure";
            warn(
                "app.listen",
                format!("{listen} is not reachable from outside this container. {remedy}"),
            );
        }
    } else if is_confined_to_container(&s.http_listen) {
        let reason = format!(
            "{} is not reachable from outside this container. Run hearth security init for a \
             configuration that is. For a trial without credentials, publish the port only on \
             loopback (--publish 127.0.0.1:8080:8080) and add \
             --http-listen 0.0.0.0:8080 --insecure --no-auth",
            s.http_listen
        );
        warn("http_listen", reason);
    }
    warnings
}

/// Whether `listen` is the loopback address of a container that has its own network.
///
/// PID 1 indicates a container. It sees a hardware interface or a bridge only on the host's network.
fn is_confined_to_container(listen: &str) -> bool {
    let is_of_host = |interface: DirEntry| {
        ["device", "bridge"].iter().any(|name| interface.path().join(name).exists())
    };
    std::process::id() == 1
        && AddressScope::of(listen) == AddressScope::Loopback
        && !fs::read_dir("/sys/class/net").is_ok_and(|all| all.flatten().any(is_of_host))
}

/// The scope of an address, determined from its text alone. Names are not resolved, because a
/// machine's own name often resolves to loopback on that machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressScope {
    Remote,
    Loopback,
    /// Valid for listening, but not for connecting.
    Wildcard,
}

impl AddressScope {
    pub(super) fn of(address: &str) -> Self {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_unspecified() => Self::Wildcard,
            Ok(ip) if ip.is_loopback() => Self::Loopback,
            Err(_) if host.eq_ignore_ascii_case("localhost") => Self::Loopback,
            _ => Self::Remote,
        }
    }
}
