//! Registry of everything a node serves: client endpoints by path, and member RPCs by topic.

use std::sync::Arc;

use axum::handler::Handler;
use bytes::Bytes;
use utoipa_axum::routes;

use crate::backups;
use crate::http::api::logs::rpc;
use crate::http::api::{
    age, backup, batch, cluster, compact, compute, console, diagnose, docs, health, kv, list,
    locks, logs, metrics, sessions, tokens, txn, watch,
};
use crate::http::endpoint::Endpoint;
use crate::http::extract::Input;
use crate::http::permissions::KeySource::{Body, Key, Lock, Name, Prefix, Range};
use crate::http::permissions::Permission::{Keys, Operator, Public, Role};
use crate::request::app::{App, ETCD_URL_TOPIC};
use crate::security::grant::Role::{Admin, Read, Write};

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
/// come from the handlers' annotations. See [`openapi`](crate::http::openapi) for how to add one.
pub(crate) fn all() -> anyhow::Result<Vec<Endpoint>> {
    [
        endpoint!(compute::cpu, Role(Read)),
        endpoint!(compute::local_program, Role(Write)),
        endpoint!(age::append, Keys(Write, Body), JsonBody, WriteHeaders),
        endpoint!(age::list, Keys(Read, Name), EntityTags),
        endpoint!(age::delete, Keys(Write, Name), EntityTags, WriteHeaders),
        endpoint!(list::list, Keys(Read, Range)),
        endpoint!(list::delete, Keys(Write, Prefix), WriteHeaders),
        endpoint!(txn::apply, Keys(Write, Body), JsonBody, WriteHeaders),
        endpoint!(batch::apply, Keys(Write, Body), JsonBody, CborBody, WriteHeaders),
        endpoint!(kv::get, Keys(Read, Key), EntityTags),
        endpoint!(kv::put, Keys(Write, Key), RawBody, EntityTags, WriteHeaders),
        endpoint!(kv::delete, Keys(Write, Key), EntityTags, WriteHeaders),
        endpoint!(watch::watch, Keys(Read, Range)),
        endpoint!(compact::compact, Operator(Admin), JsonBody, WriteHeaders),
        endpoint!(sessions::open, Role(Write), WriteHeaders),
        endpoint!(sessions::list, Role(Read)),
        endpoint!(sessions::get, Role(Read)),
        endpoint!(sessions::end, Role(Write), WriteHeaders),
        endpoint!(sessions::keepalive, Role(Write)),
        endpoint!(locks::list, Keys(Read, Prefix)),
        endpoint!(locks::get, Keys(Read, Lock)),
        endpoint!(locks::put, Keys(Write, Lock), WriteHeaders),
        endpoint!(locks::delete, Keys(Write, Lock), WriteHeaders),
        endpoint!(locks::elections::get, Keys(Read, Lock)),
        endpoint!(locks::elections::put, Keys(Write, Lock), RawBody, WriteHeaders),
        endpoint!(locks::elections::delete, Keys(Write, Lock), WriteHeaders),
        endpoint!(cluster::status, Role(Read)),
        endpoint!(cluster::members::add, Operator(Admin), JsonBody),
        endpoint!(cluster::members::remove, Operator(Admin)),
        endpoint!(cluster::members::promote, Operator(Admin)),
        endpoint!(cluster::members::demote, Operator(Admin)),
        endpoint!(cluster::members::update_address, Operator(Admin), JsonBody),
        endpoint!(cluster::leader::transfer, Operator(Admin), JsonBody),
        endpoint!(cluster::upgrade::upgrade, Operator(Admin)),
        endpoint!(tokens::create, Operator(Admin), JsonBody),
        endpoint!(tokens::list, Operator(Admin)),
        endpoint!(tokens::revoke, Operator(Admin)),
        endpoint!(logs::logs, Operator(Admin)),
        endpoint!(diagnose::diagnose, Operator(Admin)),
        endpoint!(backup::backup, Operator(Admin)),
        endpoint!(cluster::verify::verify, Operator(Admin)),
        endpoint!(health::live, Public),
        endpoint!(health::ready, Public),
        endpoint!(health::leader, Public),
        endpoint!(metrics::scrape, Operator(Read)),
        endpoint!(docs::document, Public),
        endpoint!(docs::page, Public),
        endpoint!(console::page, Public),
        endpoint!(console::file, Public),
    ]
    .into_iter()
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
        ETCD_URL_TOPIC => Ok(app.etcd_url.get().cloned().unwrap_or_default().into()),
        backups::TOPIC => {
            let store = app.store.get().ok_or("the node is starting")?;
            Ok(backups::unavailable_reason(store).into())
        }
        _ => Err(format!("the node does not support RPC topic {topic:?}. Upgrade it")),
    }
}
