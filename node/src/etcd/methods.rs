//! The table of methods, which drives gRPC, the JSON gateway, roles, the audit log and metrics.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use futures_util::future::BoxFuture;
use hearth_etcd::path;
use tonic::Code;

use crate::etcd::call::Call;
use crate::etcd::error::Error;
use crate::etcd::transport::Transport;
use crate::etcd::{auth, cluster, import, kv, lease, watch};
use crate::security::grant::Role::{self, Admin, Read, Write};

/// One method of the API.
pub(super) struct Method {
    /// The gRPC path.
    path: &'static str,
    /// The gateway's paths, after `/v3/`.
    gateway_paths: &'static [&'static str],
    /// The role that every call needs. `None` if the method is public. Calls that need the admin
    /// role are audited.
    pub(super) role: Option<Role>,
    pub(super) handler: Handler,
}

/// Receives the requests of a call, runs its handler and encodes the responses.
pub(super) enum Handler {
    Unary(for<'a> fn(&'a Call, Transport, Body) -> ResponseFuture<'a>),
    Stream(fn(Arc<Call>, Transport, Body) -> ResponseFuture<'static>),
}

type ResponseFuture<'a> = BoxFuture<'a, Result<Response, Error>>;

/// Maximum size of a request in protobuf, as in etcd.
const REQUEST_BYTES_MAX: usize = 1536 * 1024;

macro_rules! unary {
    ($handler:path) => {
        unary!($handler, REQUEST_BYTES_MAX)
    };
    ($handler:path, $bytes_max:expr) => {
        Handler::Unary(|call, transport, body| {
            Box::pin(async move {
                let request = transport.read_request(call, body, $bytes_max).await?;
                let response = $handler(call, request).await?;
                transport.response(call, response)
            })
        })
    };
}

macro_rules! stream {
    ($handler:path) => {
        Handler::Stream(|call, transport, body| {
            Box::pin(async move {
                let requests = transport.request_stream(&call, body);
                let responses = $handler(Arc::clone(&call), requests).await?;
                Ok(transport.stream_response(call, responses).await)
            })
        })
    };
}

macro_rules! methods {
    ($($path:ident $gateway_paths:tt $role:expr => $handler:expr;)*) => {
        &[$(Method {
            path: path::$path,
            gateway_paths: &$gateway_paths,
            role: $role,
            handler: $handler,
        }),*]
    };
}

/// All methods, the most frequent first.
pub(super) static METHODS: &[Method] = methods! {
    RANGE              ["kv/range"]               Some(Read)  => unary!(kv::range);
    PUT                ["kv/put"]                 Some(Write) => unary!(kv::put);
    // The handler requires the write role for each write.
    TXN                ["kv/txn"]                 Some(Read)  => unary!(kv::txn);
    DELETE_RANGE       ["kv/deleterange"]         Some(Write) => unary!(kv::delete_range);
    COMPACT            ["kv/compaction"]          Some(Admin) => unary!(kv::compact);
    WATCH              ["watch"]                  Some(Read)  => stream!(watch::watch);
    LEASE_GRANT        ["lease/grant"]            Some(Write) => unary!(lease::grant);
    LEASE_KEEP_ALIVE   ["lease/keepalive"]        Some(Write) => stream!(lease::keep_alive);
    LEASE_REVOKE       ["lease/revoke", "kv/lease/revoke"]
                                                  Some(Write) => unary!(lease::revoke);
    LEASE_TIME_TO_LIVE ["lease/timetolive", "kv/lease/timetolive"]
                                                  Some(Read)  => unary!(lease::time_to_live);
    LEASE_LEASES       ["lease/leases", "kv/lease/leases"]
                                                  Some(Read)  => unary!(lease::leases);
    MEMBER_LIST        ["cluster/member/list"]    Some(Read)  => unary!(cluster::member_list);
    STATUS             ["maintenance/status"]     Some(Read)  => unary!(cluster::status);
    ALARM              ["maintenance/alarm"]      Some(Read)  => unary!(cluster::alarm);
    MOVE_LEADER        ["maintenance/transfer-leadership"]
                                                  Some(Admin) => unary!(cluster::move_leader);
    AUTHENTICATE       ["auth/authenticate"]      None        => unary!(auth::authenticate);
    HEALTH_CHECK       []                         None        => unary!(cluster::health_check);
    HEALTH_WATCH       []                         None        => stream!(cluster::health_watch);
    // The largest key that etcd accepts does not fit the usual limit together with its metadata.
    IMPORT             []                         Some(Admin) => unary!(import::import, usize::MAX);
};

/// Methods that Hearth lacks: the start of the gRPC path and of the gateway path, and the command
/// to use instead. The first match applies.
#[rustfmt::skip]
const REPLACEMENTS: [(&str, &str, &str); 10] = [
    ("/etcdserverpb.Cluster/MemberAdd",     "cluster/member/add",     "cluster add"),
    ("/etcdserverpb.Cluster/MemberRemove",  "cluster/member/remove",  "cluster remove"),
    ("/etcdserverpb.Cluster/MemberUpdate",  "cluster/member/update",  "cluster update-address"),
    ("/etcdserverpb.Cluster/MemberPromote", "cluster/member/promote", "cluster promote"),
    ("/etcdserverpb.Maintenance/Snapshot",  "maintenance/snapshot",   "backup save"),
    ("/etcdserverpb.Maintenance/Hash",      "maintenance/hash",       "cluster verify"),
    ("/etcdserverpb.Maintenance/Downgrade", "maintenance/downgrade",  "cluster upgrade --help"),
    ("/etcdserverpb.Auth/",                 "auth/",                  "token"),
    ("/v3lockpb.Lock/",                     "lock/",                  "lock"),
    ("/v3electionpb.Election/",             "election/",              "elect"),
];

impl Method {
    /// Returns the name in metrics and in the audit log, such as `DeleteRange`.
    pub(super) fn name(&self) -> &'static str {
        match self.path {
            path::HEALTH_CHECK => "HealthCheck",
            path::HEALTH_WATCH => "HealthWatch",
            path => path.rsplit_once('/').map_or(path, |(_, name)| name),
        }
    }

    /// Returns whether a call is rejected unread while no write can be admitted.
    pub(super) fn is_write(&self) -> bool {
        self.role >= Some(Write) || self.path == path::TXN
    }
}

/// Returns the index in [`METHODS`] of the method at `path`.
pub(super) fn find(transport: Transport, path: &str) -> Option<usize> {
    let mut methods = METHODS.iter();
    match transport {
        Transport::Grpc => methods.position(|method| method.path == path),
        Transport::Gateway => {
            let path = strip_gateway_prefix(path)?;
            methods.position(|method| method.gateway_paths.contains(&path))
        }
    }
}

/// Returns whether `path` belongs to a streaming method, on either transport.
pub(super) fn is_stream(path: &str) -> bool {
    let index = find(Transport::Grpc, path).or_else(|| find(Transport::Gateway, path));
    index.is_some_and(|index| matches!(METHODS[index].handler, Handler::Stream(_)))
}

fn strip_gateway_prefix(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// Returns the error for a `path` that is not in the table.
pub(super) fn unknown_method(transport: Transport, path: &str) -> Error {
    let gateway_path = strip_gateway_prefix(path).unwrap_or_default();
    let replacement = REPLACEMENTS
        .iter()
        .find(|(grpc, gateway, _)| path.starts_with(grpc) || gateway_path.starts_with(gateway));
    // Clients limit the size of the trailer that carries the text.
    let path = &path[..path.floor_char_boundary(128)];
    match (replacement, transport) {
        (Some((_, _, command)), _) => Error::new(
            Code::Unimplemented,
            format!("Hearth does not implement {path}. Use `hearth {command}`"),
        ),
        (None, _) if path.to_ascii_lowercase().ends_with("maintenance/defragment") => Error::new(
            Code::Unimplemented,
            "Hearth needs no defragmentation: it frees disk space in the background",
        ),
        (None, Transport::Grpc) => Error::new(
            Code::Unimplemented,
            format!("Hearth does not implement {path}. See `hearth --help`"),
        ),
        (None, Transport::Gateway) => Error::new(
            Code::NotFound,
            format!("no endpoint at {path}. This port serves the etcd v3 API under /v3/"),
        ),
    }
}
