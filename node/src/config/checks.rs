//! What no single key can check: how values fit together, and what they mean for others.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use hearth_raft::Member;

use crate::config::settings::Settings;

/// A key whose value cannot be used.
#[derive(Debug)]
pub(super) struct Wrong {
    /// As the documentation names it: `raft.heartbeat_interval`.
    pub(super) key: &'static str,
    pub(super) reason: String,
}

impl Wrong {
    pub(super) fn new(key: &'static str, reason: impl Into<String>) -> Self {
        Self { key, reason: reason.into() }
    }
}

/// Refuses what a node could not work with.
pub(super) fn check(s: &Settings) -> Result<(), Wrong> {
    let least = [
        ("request_timeout", s.request_timeout),
        ("http.header_timeout", s.http_header_timeout),
        ("http.body_timeout", s.http_body_timeout),
        ("http.write_timeout", s.http_write_timeout),
        ("http.idle_timeout", s.http_idle_timeout),
        ("http.waiting_timeout", s.http_waiting_timeout),
        ("storage.checkpoint_interval", s.storage_checkpoint_interval),
        ("watch.heartbeat_interval", s.watch_heartbeat_interval),
        ("compute.local_program.timeout", s.compute_local_program_timeout),
        ("compute.cpu.pool_age", s.compute_cpu_pool_age),
        ("compute.local_program.pool_age", s.compute_local_program_pool_age),
    ];
    for (key, value) in least {
        if value < Duration::from_millis(10) {
            return Err(Wrong::new(key, format!("{value:?} is less than 10ms")));
        }
    }
    let positive = [
        ("http.connections_max", s.http_connections_max as u64),
        ("http.headers_max", s.http_headers_max as u64),
        ("http.writes_max", s.http_writes_max as u64),
        ("http.reads_max", s.http_reads_max as u64),
        ("http.buffer_bytes_max", s.http_buffer_bytes_max.as_u64()),
        ("log.lines_max", s.log_lines_max as u64),
        ("log.recent_lines_max", s.log_recent_lines_max as u64),
        ("log.recent_bytes_max", s.log_recent_bytes_max.as_u64()),
        ("log.readers_max", s.log_readers_max as u64),
        ("raft.proposals_max", s.raft_proposals_max as u64),
        ("storage.checkpoint_entries", s.storage_checkpoint_entries),
        ("idempotency.bytes_max", s.idempotency_bytes_max.as_u64()),
        ("idempotency.keys_max", s.idempotency_keys_max.unwrap_or(u64::MAX)),
        ("watch.streams_max", s.watch_streams_max as u64),
        ("watch.history_events", s.watch_history_events as u64),
        ("watch.history_bytes", s.watch_history_bytes.as_u64()),
        ("storage.checkpoint_bytes", s.storage_checkpoint_bytes.as_u64()),
        ("compute.cpu.threads", s.compute_cpu_threads as u64),
        ("compute.cpu.waiting_max", s.compute_cpu_waiting_max as u64),
    ];
    for (key, value) in positive {
        if value == 0 {
            return Err(Wrong::new(key, "must be at least 1"));
        }
    }
    // hyper and every client need some room; more than this is an attack, or a mistake.
    let (head, uri) = (s.http_head_bytes_max.as_u64(), s.http_uri_bytes_max.as_u64());
    if !(1024..=1024 * 1024).contains(&head) {
        return Err(Wrong::new("http.head_bytes_max", "must be 1KiB to 1MiB"));
    }
    if uri > head || uri > 65_534 {
        return Err(Wrong::new("http.uri_bytes_max", "must be at most http.head_bytes_max, and 65534"));
    }
    if !(1..=100).contains(&s.http_bulk_share_percent) {
        return Err(Wrong::new(
            "http.bulk_share_percent",
            format!("must be between 1 and 100, got {}", s.http_bulk_share_percent),
        ));
    }
    if s.log_files_max < 2 {
        return Err(Wrong::new("log.files_max", "must be at least 2, today's file and one before it"));
    }
    // Less is more work than comparing is worth.
    let verify_interval = s.cluster_verify_interval;
    if !verify_interval.is_zero() && verify_interval < Duration::from_secs(1) {
        let reason = format!("{verify_interval:?} is less than 1s; 0s turns it off");
        return Err(Wrong::new("cluster.verify_interval", reason));
    }
    // An answer has to be there for as long as its write may still be sent again, by this node and by the leader.
    let window_min = s.request_timeout.saturating_mul(2);
    if s.idempotency_window < window_min {
        let reason = format!("{:?} is below twice request_timeout, {window_min:?}", s.idempotency_window);
        return Err(Wrong::new("idempotency.window", reason));
    }
    check_timeouts(s)?;
    check_members(s)?;
    check_security(s)?;
    check_exposure(s)?;
    check_ports(s)
}

/// Refuses one port for clients and peers: whoever listens there first keeps the other away.
fn check_ports(s: &Settings) -> Result<(), Wrong> {
    // Both could be resolved a moment ago.
    let addresses = |listen: &str| listen.to_socket_addrs().into_iter().flatten();
    let http: Vec<SocketAddr> = addresses(&s.http_listen).collect();
    // The wildcard of IPv6 takes connections over IPv4 as well.
    let meet = |a: IpAddr, b: IpAddr| a == b || a.is_unspecified() || b.is_unspecified();
    let is_taken = |peer: SocketAddr| {
        peer.port() != 0 && http.iter().any(|http| http.port() == peer.port() && meet(http.ip(), peer.ip()))
    };
    if addresses(&s.peer_listen).any(is_taken) {
        let (peer, http) = (&s.peer_listen, &s.http_listen);
        let reason = format!("{peer} is taken by http_listen, {http}: clients and peers need a port each");
        return Err(Wrong::new("peer_listen", reason));
    }
    Ok(())
}

/// In whole milliseconds, because openraft counts in them.
fn check_timeouts(s: &Settings) -> Result<(), Wrong> {
    let ms = |time: Duration| Duration::from_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    let (min, max) = (ms(s.raft_election_timeout_min), ms(s.raft_election_timeout_max));
    let heartbeat = ms(s.raft_heartbeat_interval);
    if heartbeat < Duration::from_millis(10) || heartbeat.saturating_mul(2) > min {
        let reason =
            format!("{heartbeat:?} is not between 10ms and half of raft.election_timeout_min, {min:?}");
        return Err(Wrong::new("raft.heartbeat_interval", reason));
    }
    if min >= max {
        let reason = format!("{max:?} is not above raft.election_timeout_min, {min:?}");
        return Err(Wrong::new("raft.election_timeout_max", reason));
    }
    if s.storage_stall_timeout < max {
        let reason = format!("{:?} is below raft.election_timeout_max, {max:?}", s.storage_stall_timeout);
        return Err(Wrong::new("storage.stall_timeout", reason));
    }
    // A node that restarts, or whose disk stalls, is not dead.
    let silence_min = max.saturating_mul(10);
    match s.cluster_remove_dead_after.filter(|after| *after < silence_min) {
        Some(after) => {
            let reason = format!("{after:?} is below ten times raft.election_timeout_max, {silence_min:?}");
            Err(Wrong::new("cluster.remove_dead_after", reason))
        }
        None => Ok(()),
    }
}

/// Refuses a list that this node is not in, and one with which a cluster cannot come about. It does not matter to a
/// node that joins.
fn check_members(s: &Settings) -> Result<(), Wrong> {
    if s.replace.is_some() && s.join.is_empty() {
        return Err(Wrong::new("replace", "needs join: the addresses of the cluster that it is a member of"));
    }
    if s.bootstrap_backup.is_some() && (s.rejoin || !s.join.is_empty()) {
        let reason = "creates a new cluster, but join and rejoin need an existing one. Remove either it, or join and rejoin";
        return Err(Wrong::new("bootstrap_backup", reason));
    }
    let Some(list) = s.initial_cluster.as_ref().filter(|_| s.join.is_empty()) else { return Ok(()) };
    let wrong = |reason: String| Err(Wrong::new("initial_cluster", reason));
    if !list.0.iter().any(|member| member.name == s.name) {
        return wrong(format!("it does not list this node, {}", s.name));
    }
    // A configuration that was copied: the others would look for this node where that one is.
    let told = s.peer_advertise.as_ref();
    if let Some(other) = list.0.iter().find(|member| member.name != s.name && Some(&member.peer) == told) {
        let reason = format!(
            "{} is the address of {} by initial_cluster, and this node is {}",
            other.peer, other.name, s.name
        );
        return Err(Wrong::new("peer_advertise", reason));
    }
    if list.0.len() == 1 {
        return Ok(());
    }
    if let Some(Member { name, peer, .. }) = list.0.iter().find(|member| member.peer.ends_with(":0")) {
        return wrong(format!("{name}={peer}: nobody can connect to port 0"));
    }
    // Some members on this machine's own addresses and some elsewhere: each machine would look for the former on itself.
    let away = list.0.iter().find(|member| Leads::of(&member.peer) == Leads::Elsewhere);
    let here = list.0.iter().find(|member| Leads::of(&member.peer) != Leads::Elsewhere);
    if let (Some(away), Some(here)) = (away, here) {
        return wrong(format!(
            "{}={} leads each machine to itself, but {} is on another one, at {}: give the address that the others reach",
            here.name, here.peer, away.name, away.peer
        ));
    }
    Ok(())
}

/// Refuses files that do not make sense without each other, or together.
fn check_security(s: &Settings) -> Result<(), Wrong> {
    let needs = [
        ("security.tls_cert", &s.security_tls_cert, "security.tls_key", &s.security_tls_key),
        ("security.tls_key", &s.security_tls_key, "security.tls_cert", &s.security_tls_cert),
        ("security.client_ca", &s.security_client_ca, "security.tls_cert", &s.security_tls_cert),
        ("security.peer_cert", &s.security_peer_cert, "security.peer_key", &s.security_peer_key),
        ("security.peer_cert", &s.security_peer_cert, "security.peer_ca", &s.security_peer_ca),
        ("security.peer_key", &s.security_peer_key, "security.peer_cert", &s.security_peer_cert),
        ("security.peer_ca", &s.security_peer_ca, "security.peer_cert", &s.security_peer_cert),
    ];
    for (key, given, other, needed) in needs {
        if given.is_some() && needed.is_none() {
            return Err(Wrong::new(key, format!("needs {other}")));
        }
    }
    if s.security_peer_secret.is_some() && s.security_peer_cert.is_some() {
        return Err(Wrong::new(
            "security.peer_secret",
            "peers prove who they are by it, or by security.peer_cert",
        ));
    }
    let asks = asks_clients(s);
    if s.no_auth && asks {
        return Err(Wrong::new(
            "no_auth",
            "contradicts security.tokens and security.client_ca: leave one of them out",
        ));
    }
    // A browser shows a client's certificate for whatever page asks; a token it does not have.
    let is_open = !asks || s.security_client_ca.is_some();
    if is_open && s.http_cors_origins.iter().any(|origin| origin == "*") {
        let reason = "* lets every page in every browser do what its user may: list origins, or have tokens alone (security.tokens)";
        return Err(Wrong::new("http.cors_origins", reason));
    }
    Ok(())
}

/// Whether clients have to say who they are.
fn asks_clients(s: &Settings) -> bool {
    s.security_tokens.is_some() || s.security_client_ca.is_some()
}

/// Loopback is the only address that is open by default.
fn check_exposure(s: &Settings) -> Result<(), Wrong> {
    let is_tls = s.insecure || s.security_tls_cert.is_some();
    let is_known = s.no_auth || asks_clients(s);
    let has_proof = s.security_peer_secret.is_some() || s.security_peer_cert.is_some();
    let is_proven = s.insecure || (has_proof && !s.security_peer_plain);
    let for_clients = [
        (is_tls, "security.tls_cert and tls_key for TLS (or insecure)"),
        (is_known, "security.tokens for who may do what (or no_auth)"),
    ];
    let for_peers = match has_proof {
        true => [(is_proven, "insecure, which security.peer_plain makes it")],
        false => [(is_proven, "security.peer_secret for who is a node (or insecure)")],
    };
    let admin = s.http_admin_listen.as_ref();
    let addresses = [
        ("http_listen", Some(&s.http_listen), &for_clients[..]),
        ("http.admin_listen", admin, &for_clients),
        ("peer_listen", Some(&s.peer_listen), &for_peers),
    ];
    for (key, listen, needed) in addresses {
        let Some(listen) = listen else { continue };
        let resolved = listen.to_socket_addrs();
        let mut resolved = resolved.map_err(|error| Wrong::new(key, format!("{listen}: {error}")))?;
        if resolved.all(|address| address.ip().is_loopback()) {
            continue;
        }
        let missing: Vec<&str> =
            needed.iter().filter(|(is_there, _)| !is_there).map(|(_, what)| *what).collect();
        if !missing.is_empty() {
            let reason = format!(
                "{listen} is reachable from outside this machine; set {}; hearth security init makes all that is needed",
                missing.join(", and ")
            );
            return Err(Wrong::new(key, reason));
        }
    }
    Ok(())
}

/// What a node can start with, and is hardly meant.
pub(super) fn doubts(s: &Settings, http_told: &str) -> Vec<Wrong> {
    let mut doubts = Vec::new();
    let members = s.initial_members();
    let others = members.iter().filter(|member| member.name != s.name).map(|member| &member.peer);
    let is_on_several_machines = others.chain(&s.join).any(|peer| Leads::of(peer) == Leads::Elsewhere);
    let wildcards = members.iter().filter(|member| Leads::of(&member.peer) == Leads::ToWhoeverAsks);
    for Member { name, peer, .. } in wildcards {
        let key = if s.initial_cluster.is_some() { "initial_cluster" } else { "peer_advertise" };
        let reason =
            format!("the others are told that {name} is at {peer}, which leads each of them to itself");
        doubts.push(Wrong::new(key, reason));
    }
    if is_on_several_machines && Leads::of(&s.peer_listen) == Leads::ToThisMachine {
        let reason = format!(
            "{} takes connections of this machine only, but {} has members on others",
            s.peer_listen,
            if s.join.is_empty() { "initial_cluster" } else { "join" }
        );
        doubts.push(Wrong::new("peer_listen", reason));
    }
    let is_told_to_others = is_on_several_machines || Leads::of(&s.http_listen) != Leads::ToThisMachine;
    let leads_nowhere = match Leads::of(http_told) {
        Leads::Elsewhere => false,
        Leads::ToThisMachine => is_told_to_others,
        Leads::ToWhoeverAsks => true,
    };
    if leads_nowhere {
        let reason = format!(
            "others are told that this node answers at {http_told}, which leads each machine to itself"
        );
        doubts.push(Wrong::new("http_advertise", reason));
    }
    if s.security_peer_plain {
        let reason = "everybody who reaches the peer port can become a node, and read and change everything; take it out as soon as all nodes have the secret";
        doubts.push(Wrong::new("security.peer_plain", reason));
    }
    let has_proof = s.security_peer_secret.is_some() || s.security_peer_cert.is_some();
    if asks_clients(s) && !has_proof && Leads::of(&s.peer_listen) != Leads::ToThisMachine {
        let reason = format!(
            "clients of this node have to say who they are, and whoever reaches {} need not: he can become a node, and read and change everything; give all nodes security.peer_secret",
            s.peer_listen
        );
        doubts.push(Wrong::new("peer_listen", reason));
    }
    // The first process there is in a container.
    if std::process::id() == 1 && Leads::of(&s.http_listen) == Leads::ToThisMachine {
        let reason = format!(
            "{} cannot be reached from outside of this container: to publish the port, add --http-listen 0.0.0.0:8080 --insecure --no-auth",
            s.http_listen
        );
        doubts.push(Wrong::new("http_listen", reason));
    }
    doubts.extend(program_doubt(s));
    doubts
}

/// A local program that is not there: it may be installed later.
fn program_doubt(s: &Settings) -> Option<Wrong> {
    use std::os::unix::fs::PermissionsExt;

    let program = s.compute_local_program_path.as_deref()?;
    let reason = match std::fs::metadata(program) {
        Ok(found) if found.is_file() && found.permissions().mode() & 0o111 != 0 => return None,
        Ok(_) => "is not an executable file".to_owned(),
        Err(error) => error.to_string(),
    };
    let reason = format!("{}: {reason}; /local_program answers 502 until it is there", program.display());
    Some(Wrong::new("compute.local_program.path", reason))
}

/// Where an address leads whoever is told it, as far as it says so itself. Names are not resolved: that of a machine
/// often means loopback on the machine itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Leads {
    Elsewhere,
    /// Loopback.
    ToThisMachine,
    /// The wildcard: fit to listen on, not to connect to.
    ToWhoeverAsks,
}

impl Leads {
    pub(super) fn of(address: &str) -> Self {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_unspecified() => Self::ToWhoeverAsks,
            Ok(ip) if ip.is_loopback() => Self::ToThisMachine,
            Err(_) if host.eq_ignore_ascii_case("localhost") => Self::ToThisMachine,
            _ => Self::Elsewhere,
        }
    }
}
