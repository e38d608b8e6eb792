//! Registry of everything a node serves: client endpoints by path, and member RPCs by topic.

use std::sync::Arc;

use axum::handler::Handler;
use bytes::Bytes;
use hearth_node::request::app::{App, ETCD_URL_TOPIC};
use hearth_raft::Action::{
    Administer, Compute, IssueToken, Lease, Monitor, Public, Read, RunProgram, Write,
};
use utoipa_axum::routes;

use crate::api::logs::rpc;
use crate::api::{
    age, backup, batch, cluster, compact, compute, console, diagnose, docs, health, kv, list,
    locks, logs, metrics, sessions, tokens, txn, watch,
};
use crate::endpoint::Endpoint;
use crate::extract::Input;
use crate::permissions::KeySource::{Key, Lock, Name, Prefix, Range};
use crate::permissions::Permission::{Keys, Only, Operator};

/// Paths whose last parameter matches the rest of the path, including slashes.
pub(crate) const WILDCARD_PATHS: [&str; 4] =
    ["/age/{name}", "/v1/kv/{key}", "/v1/locks/{name}", "/v1/elections/{name}"];

/// Describes the endpoint of an annotated handler.
macro_rules! endpoint {
    ($handler:path, $permission:expr $(, $input:ident)*) => {
        Endpoint::new(
            routes!($handler),
            |request, app| Handler::call($handler, request, app),
            $permission,
            &[$(Input::$input),*],
        )
    };
}

/// Returns all endpoints with their required permissions and accepted inputs. Paths and methods
/// come from the handlers' annotations. See [`openapi`](crate::openapi) for how to add one.
pub fn all() -> anyhow::Result<Vec<Endpoint>> {
    [
        endpoint!(compute::cpu, Only(Compute)),
        endpoint!(compute::local_program, Only(RunProgram)),
        endpoint!(age::append, Only(Write), JsonBody, WriteHeaders),
        endpoint!(age::list, Keys(Read, Name), EntityTags),
        endpoint!(age::delete, Keys(Write, Name), EntityTags, WriteHeaders),
        endpoint!(list::list, Keys(Read, Range)),
        endpoint!(list::delete, Keys(Write, Prefix), WriteHeaders),
        endpoint!(txn::apply, Only(Write), JsonBody, WriteHeaders),
        endpoint!(batch::apply, Only(Write), JsonBody, WriteHeaders),
        endpoint!(kv::get, Keys(Read, Key), EntityTags),
        endpoint!(kv::put, Keys(Write, Key), RawBody, EntityTags, WriteHeaders),
        endpoint!(kv::delete, Keys(Write, Key), EntityTags, WriteHeaders),
        endpoint!(watch::watch, Keys(Read, Range)),
        endpoint!(compact::compact, Operator(Administer), JsonBody, WriteHeaders),
        endpoint!(sessions::open, Only(Lease), WriteHeaders),
        endpoint!(sessions::list, Only(Read)),
        endpoint!(sessions::get, Only(Read)),
        endpoint!(sessions::end, Only(Lease), WriteHeaders),
        endpoint!(sessions::keepalive, Only(Lease)),
        endpoint!(locks::list, Keys(Read, Prefix)),
        endpoint!(locks::get, Keys(Read, Lock)),
        endpoint!(locks::put, Keys(Write, Lock), WriteHeaders),
        endpoint!(locks::delete, Keys(Write, Lock), WriteHeaders),
        endpoint!(locks::elections::get, Keys(Read, Lock)),
        endpoint!(locks::elections::put, Keys(Write, Lock), RawBody, WriteHeaders),
        endpoint!(locks::elections::delete, Keys(Write, Lock), WriteHeaders),
        endpoint!(cluster::status, Only(Monitor)),
        endpoint!(cluster::members::add, Operator(Administer), JsonBody),
        endpoint!(cluster::members::remove, Operator(Administer)),
        endpoint!(cluster::members::promote, Operator(Administer)),
        endpoint!(cluster::members::demote, Operator(Administer)),
        endpoint!(cluster::members::update_address, Operator(Administer), JsonBody),
        endpoint!(cluster::leader::transfer, Operator(Administer), JsonBody),
        endpoint!(cluster::upgrade::upgrade, Operator(Administer)),
        endpoint!(tokens::create, Operator(IssueToken), JsonBody),
        endpoint!(tokens::list, Operator(Administer)),
        endpoint!(tokens::revoke, Operator(Administer)),
        endpoint!(logs::logs, Operator(Administer)),
        endpoint!(diagnose::diagnose, Operator(Administer)),
        endpoint!(backup::backup, Operator(Administer)),
        endpoint!(cluster::verify::verify, Operator(Administer)),
        endpoint!(health::live, Only(Public)),
        endpoint!(health::ready, Only(Public)),
        endpoint!(health::leader, Only(Public)),
        endpoint!(metrics::scrape, Operator(Monitor)),
        endpoint!(docs::document, Only(Public)),
        endpoint!(docs::page, Only(Public)),
        endpoint!(console::page, Only(Public)),
        endpoint!(console::file, Only(Public)),
    ]
    .into_iter()
    .collect()
}

/// Handles an RPC from another member.
///
/// # Errors
/// Returns a message that describes the failure.
pub async fn handle_member_request(
    app: &Arc<App>,
    topic: &str,
    request: &Bytes,
) -> Result<Bytes, String> {
    match topic {
        rpc::TOPIC => rpc::handle_request(&app.diagnostics.recent_logs, request),
        diagnose::TOPIC => diagnose::collect_local(app).await,
        tokens::UNIT_ROLES_TOPIC => {
            Ok(serde_json::json!(*app.access.unit_roles.lock()).to_string().into())
        }
        ETCD_URL_TOPIC => Ok(app.etcd_url.get().cloned().unwrap_or_default().into()),
        _ => Err(format!("the node does not support RPC topic {topic:?}. Upgrade it")),
    }
}
