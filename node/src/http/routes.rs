//! Registry of everything a node serves: client endpoints by path, and member RPCs by topic.

use std::sync::Arc;

use bytes::Bytes;
use utoipa_axum::routes;

use crate::backups;
use crate::http::api::logs::rpc;
use crate::http::api::{
    age, backup, batch, cluster, compute, console, diagnose, docs, health, kv, list, locks, logs,
    metrics, sessions, tokens, txn, watch,
};
use crate::http::app::App;
use crate::http::endpoint::Endpoint;
use crate::http::permissions::KeySource::{Body, Key, Lock, Name, Prefix};
use crate::http::permissions::Permission::{Keys, Operator, Public, Role};
use crate::security::grant::Role::{Admin, Read, Write};

/// Paths whose last parameter matches the rest of the path, including slashes.
pub(crate) const WILDCARD_PATHS: [&str; 4] = [
    "/age/{name}",
    "/v1/kv/{key}",
    "/v1/locks/{name}",
    "/v1/elections/{name}",
];

/// Returns all endpoints with their required permissions. Paths and methods come from the handlers'
/// annotations. See [`openapi`](crate::http::openapi) for how to add an endpoint.
pub(crate) fn all() -> anyhow::Result<Vec<Endpoint>> {
    let endpoints = vec![
        (routes!(compute::cpu), Role(Read)),
        (routes!(compute::local_program), Role(Write)),
        (routes!(age::append), Keys(Write, Body)),
        (routes!(age::list), Keys(Read, Name)),
        (routes!(age::delete), Keys(Write, Name)),
        (routes!(list::list), Keys(Read, Prefix)),
        (routes!(list::delete), Keys(Write, Prefix)),
        (routes!(txn::apply), Keys(Write, Body)),
        (routes!(batch::apply), Keys(Write, Body)),
        (routes!(kv::get), Keys(Read, Key)),
        (routes!(kv::put), Keys(Write, Key)),
        (routes!(kv::delete), Keys(Write, Key)),
        (routes!(watch::watch), Keys(Read, Prefix)),
        (routes!(sessions::open), Role(Write)),
        (routes!(sessions::list), Role(Read)),
        (routes!(sessions::get), Role(Read)),
        (routes!(sessions::end), Role(Write)),
        (routes!(sessions::keepalive), Role(Write)),
        (routes!(locks::list), Keys(Read, Prefix)),
        (routes!(locks::get), Keys(Read, Lock)),
        (routes!(locks::put), Keys(Write, Lock)),
        (routes!(locks::delete), Keys(Write, Lock)),
        (routes!(locks::elections::get), Keys(Read, Lock)),
        (routes!(locks::elections::put), Keys(Write, Lock)),
        (routes!(locks::elections::delete), Keys(Write, Lock)),
        (routes!(cluster::status), Role(Read)),
        (routes!(cluster::members::add), Operator(Admin)),
        (routes!(cluster::members::remove), Operator(Admin)),
        (routes!(cluster::members::promote), Operator(Admin)),
        (routes!(cluster::members::demote), Operator(Admin)),
        (routes!(cluster::members::update_address), Operator(Admin)),
        (routes!(cluster::leader::transfer), Operator(Admin)),
        (routes!(cluster::upgrade::upgrade), Operator(Admin)),
        (routes!(tokens::create), Operator(Admin)),
        (routes!(tokens::list), Operator(Admin)),
        (routes!(tokens::revoke), Operator(Admin)),
        (routes!(logs::logs), Operator(Admin)),
        (routes!(diagnose::diagnose), Operator(Admin)),
        (routes!(backup::backup), Operator(Admin)),
        (routes!(cluster::verify::verify), Operator(Admin)),
        (routes!(health::live), Public),
        (routes!(health::ready), Public),
        (routes!(health::leader), Public),
        (routes!(metrics::scrape), Operator(Read)),
        (routes!(docs::document), Public),
        (routes!(docs::page), Public),
        (routes!(console::page), Public),
    ];
    endpoints
        .into_iter()
        .map(|(routes, permission)| Endpoint::new(routes, permission))
        .collect()
}

/// Handles an RPC from another member.
///
/// # Errors
/// Returns a message that describes the failure.
pub(crate) async fn handle_member_request(
    app: &Arc<App>,
    topic: &str,
    request: &Bytes,
) -> Result<Bytes, String> {
    match topic {
        rpc::TOPIC => rpc::handle_request(&app.diagnostics.recent_logs, request),
        diagnose::TOPIC => diagnose::collect_local(app).await,
        backups::TOPIC => {
            let store = app.store.get().ok_or("the node is starting")?;
            Ok(backups::unavailable_reason(store).into())
        }
        _ => Err(format!(
            "the node does not support RPC topic {topic:?}. Upgrade it"
        )),
    }
}
