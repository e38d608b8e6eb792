//! The table of methods, which drives gRPC, the JSON gateway, actions, the audit log and metrics.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearthdb_etcd_api::path;
use hearthdb_state::state::policy::Action::{
    self, Administer, Discover, Lease, Probe, Public, Read, Write,
};
use tonic::Code;

use crate::call::Call;
use crate::error::Error;
use crate::transport::Transport;
use crate::{
    accounts, auth, concurrency, grpc, kv, lease, maintenance, members, probes, snapshot, watch,
};

/// One method of the API.
pub(super) struct Method {
    /// The gRPC path.
    pub(super) path: &'static str,
    /// The gateway's paths, after `/v3/`.
    gateway_paths: &'static [&'static str],
    /// The action of every call. Administration is audited.
    pub(super) action: Action,
    pub(super) handler: Handler,
}

/// Receives the requests of a call, runs its handler and encodes the responses.
pub(super) enum Handler {
    /// Takes the result of [`Transport::read_request`].
    Unary(for<'a> fn(&'a Call, Transport, Bytes) -> ResponseFuture<'a>),
    Stream(fn(Arc<Call>, Transport, Body) -> ResponseFuture<'static>),
}

type ResponseFuture<'a> = BoxFuture<'a, Result<Response, Error>>;

macro_rules! unary {
    ($handler:path) => {
        unary!($handler, response)
    };
    ($handler:path, $encode:ident) => {
        Handler::Unary(|call, transport, request| {
            Box::pin(async move {
                let response = $handler(call, transport.decode(call, request)?).await?;
                transport.$encode(call, response)
            })
        })
    };
}

/// A unary method that may wait indefinitely, like a stream.
macro_rules! waiting {
    ($handler:path) => {
        Handler::Stream(|call, transport, body| {
            Box::pin(async move {
                let request = transport.read_request(&call, body).await?;
                let response = $handler(&call, transport.decode(&call, request)?).await?;
                transport.response(&call, response)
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

/// A stream that ends by itself, and is subject to the limits of a unary call.
const RANGE_STREAM: Handler = Handler::Stream(|call, transport, body| {
    Box::pin(async move {
        let request = transport.decode(&call, transport.read_request(&call, body).await?)?;
        Ok(grpc::chunked_response(&call, kv::range_stream(Arc::clone(&call), request).await?))
    })
});

macro_rules! methods {
    ($($path:ident $gateway_paths:tt $action:expr => $handler:expr;)*) => {
        &[$(Method {
            path: path::$path,
            gateway_paths: &$gateway_paths,
            action: $action,
            handler: $handler,
        }),*]
    };
}

/// All methods, the most frequent first.
pub(super) static METHODS: &[Method] = methods! {
    RANGE              ["kv/range"]               Read       => unary!(kv::range, range_response);
    PUT                ["kv/put"]                 Write      => unary!(kv::put);
    // The handler checks each write.
    TXN                ["kv/txn"]                 Read       => unary!(kv::txn);
    DELETE_RANGE       ["kv/deleterange"]         Write      => unary!(kv::delete_range);
    RANGE_STREAM       []                         Read       => RANGE_STREAM;
    COMPACT            ["kv/compaction"]          Administer => unary!(kv::compact::compact);
    WATCH              ["watch"]                  Read       => stream!(watch::watch);
    LEASE_GRANT        ["lease/grant"]            Lease      => unary!(lease::grant);
    LEASE_KEEP_ALIVE   ["lease/keepalive"]        Lease      => stream!(lease::keep_alive);
    LEASE_REVOKE       ["lease/revoke", "kv/lease/revoke"]
                                                  Lease      => unary!(lease::revoke);
    LEASE_TIME_TO_LIVE ["lease/timetolive", "kv/lease/timetolive"]
                                                  Read       => unary!(lease::time_to_live);
    LEASE_LEASES       ["lease/leases", "kv/lease/leases"]
                                                  Read       => unary!(lease::leases);
    MEMBER_LIST        ["cluster/member/list"]    Discover   => unary!(members::list);
    MEMBER_ADD         ["cluster/member/add"]     Administer => unary!(members::add);
    MEMBER_REMOVE      ["cluster/member/remove"]  Administer => unary!(members::remove);
    MEMBER_UPDATE      ["cluster/member/update"]  Administer => unary!(members::update);
    MEMBER_PROMOTE     ["cluster/member/promote"] Administer => unary!(members::promote);
    HASH               ["maintenance/hash"]       Administer => unary!(maintenance::hash);
    HASH_KV            ["maintenance/hashkv"]     Administer => unary!(maintenance::hash_kv);
    DEFRAGMENT         ["maintenance/defragment"] Administer => unary!(maintenance::defragment);
    SNAPSHOT           ["maintenance/snapshot"]   Administer => stream!(snapshot::save);
    LOCK               ["lock/lock"]              Write      => waiting!(concurrency::lock);
    UNLOCK             ["lock/unlock"]            Write      => unary!(concurrency::unlock);
    CAMPAIGN           ["election/campaign"]      Write      => waiting!(concurrency::campaign);
    PROCLAIM           ["election/proclaim"]      Write      => unary!(concurrency::proclaim);
    RESIGN             ["election/resign"]        Write      => unary!(concurrency::resign);
    LEADER             ["election/leader"]        Read       => unary!(concurrency::leader);
    OBSERVE            ["election/observe"]       Read       => stream!(concurrency::observe);
    STATUS             ["maintenance/status"]     Probe      => unary!(maintenance::status);
    ALARM              ["maintenance/alarm"]      Probe      => unary!(maintenance::alarm);
    MOVE_LEADER        ["maintenance/transfer-leadership"]
                                                  Administer => unary!(members::move_leader);
    AUTHENTICATE       ["auth/authenticate"]      Public     => unary!(auth::authenticate);
    AUTH_ENABLE        ["auth/enable"]            Administer => unary!(accounts::enable);
    AUTH_DISABLE       ["auth/disable"]           Administer => unary!(accounts::disable);
    AUTH_STATUS        ["auth/status"]            Administer => unary!(accounts::status);
    USER_ADD           ["auth/user/add"]          Administer => unary!(accounts::add_user);
    USER_GET           ["auth/user/get"]          Read       => unary!(accounts::get_user);
    USER_LIST          ["auth/user/list"]         Administer => unary!(accounts::list_users);
    USER_DELETE        ["auth/user/delete"]       Administer => unary!(accounts::delete_user);
    USER_CHANGE_PASSWORD ["auth/user/changepw"]   Administer => unary!(accounts::change_password);
    USER_GRANT_ROLE    ["auth/user/grant"]        Administer => unary!(accounts::grant_role);
    USER_REVOKE_ROLE   ["auth/user/revoke"]       Administer => unary!(accounts::revoke_role);
    ROLE_ADD           ["auth/role/add"]          Administer => unary!(accounts::add_role);
    ROLE_GET           ["auth/role/get"]          Read       => unary!(accounts::get_role);
    ROLE_LIST          ["auth/role/list"]         Administer => unary!(accounts::list_roles);
    ROLE_DELETE        ["auth/role/delete"]       Administer => unary!(accounts::delete_role);
    ROLE_GRANT_PERMISSION ["auth/role/grant"]     Administer => unary!(accounts::grant_permission);
    ROLE_REVOKE_PERMISSION ["auth/role/revoke"]   Administer => unary!(accounts::revoke_permission);
    HEALTH_CHECK       []                         Public     => unary!(probes::health_check);
    HEALTH_WATCH       []                         Public     => stream!(probes::health_watch);
};

/// The name of all probes in metrics, where their failures do not count as errors.
pub(super) const PROBE_ROUTE: &str = "/readyz";

impl Method {
    /// Returns the name in metrics and in the audit log, such as `DeleteRange`.
    pub(super) fn name(&self) -> &'static str {
        match self.path {
            path::HEALTH_CHECK | path::HEALTH_WATCH => PROBE_ROUTE,
            path => path.rsplit_once('/').map_or(path, |(_, name)| name),
        }
    }

    /// Returns whether only `http.admin_listen` serves the method, if it is set.
    pub(super) fn is_for_operators(&self) -> bool {
        matches!(self.path, path::SNAPSHOT | path::MOVE_LEADER)
            || self.action == Administer
                && (self.path.contains(".Auth/") || self.path.contains(".Cluster/"))
    }

    /// Returns whether a call waits for other clients, so that its duration is not a latency.
    pub(super) fn waits_for_turn(&self) -> bool {
        matches!(self.path, path::LOCK | path::CAMPAIGN)
    }

    /// Returns `error` as the method reports it. etcd's Lock and Election services lose the code.
    pub(super) fn report(&self, error: Error) -> Error {
        match self.path.starts_with("/v3") && error.status().code() != Code::Unavailable {
            true => error.with_code(Code::Unknown),
            false => error,
        }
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
    // Clients limit the size of the trailer that carries the text.
    let path = &path[..path.floor_char_boundary(128)];
    if transport == Transport::Grpc || path.ends_with("/maintenance/downgrade") {
        let message = format!("Hearth does not implement {path}. See `hearth --help`");
        return Error::new(Code::Unimplemented, message);
    }
    // The client library recognises this port by the text.
    Error::new(
        Code::NotFound,
        format!("no endpoint at {path}. This port serves the etcd v3 API under /v3/"),
    )
}

/// Returns the gRPC path, the first gateway path and the action of every method.
pub fn actions() -> impl Iterator<Item = (&'static str, Option<&'static str>, Action)> {
    METHODS.iter().map(|it| (it.path, it.gateway_paths.first().copied(), it.action))
}
