//! Registry of everything a node serves: client endpoints by path, and member RPCs by topic.

use std::sync::Arc;

use bytes::Bytes;

use crate::backups;
use crate::http::api::logs::rpc;
use crate::http::api::{
    age, backup, batch, cluster, compute, console, diagnose, docs, health, kv, list, locks, logs,
    metrics, sessions, tokens, txn, watch,
};
use crate::http::app::App;
use crate::http::permissions::KeySource::{Body, Key, Lock, Name, Prefix};
use crate::http::permissions::Permission;
use crate::http::permissions::Permission::{Keys, Operator, Public};
use crate::http::routes::{EndpointDefinition, define};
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
pub(crate) fn all() -> Vec<EndpointDefinition> {
    vec![
        define::<compute::__path_cpu, _, _>(compute::cpu, Permission::Role(Read)),
        define::<compute::__path_local_program, _, _>(
            compute::local_program,
            Permission::Role(Write),
        ),
        define::<age::__path_append, _, _>(age::append, Keys(Write, Body)),
        define::<age::__path_list, _, _>(age::list, Keys(Read, Name)),
        define::<age::__path_delete, _, _>(age::delete, Keys(Write, Name)),
        define::<list::__path_list, _, _>(list::list, Keys(Read, Prefix)),
        define::<list::__path_delete, _, _>(list::delete, Keys(Write, Prefix)),
        define::<txn::__path_apply, _, _>(txn::apply, Keys(Write, Body)),
        define::<batch::__path_apply, _, _>(batch::apply, Keys(Write, Body)),
        define::<kv::__path_get, _, _>(kv::get, Keys(Read, Key)),
        define::<kv::__path_put, _, _>(kv::put, Keys(Write, Key)),
        define::<kv::__path_delete, _, _>(kv::delete, Keys(Write, Key)),
        define::<watch::__path_watch, _, _>(watch::watch, Keys(Read, Prefix)),
        define::<sessions::__path_open, _, _>(sessions::open, Permission::Role(Write)),
        define::<sessions::__path_list, _, _>(sessions::list, Permission::Role(Read)),
        define::<sessions::__path_get, _, _>(sessions::get, Permission::Role(Read)),
        define::<sessions::__path_end, _, _>(sessions::end, Permission::Role(Write)),
        define::<sessions::__path_keepalive, _, _>(sessions::keepalive, Permission::Role(Write)),
        define::<locks::__path_list, _, _>(locks::list, Keys(Read, Prefix)),
        define::<locks::__path_get, _, _>(locks::get, Keys(Read, Lock)),
        define::<locks::__path_put, _, _>(locks::put, Keys(Write, Lock)),
        define::<locks::__path_delete, _, _>(locks::delete, Keys(Write, Lock)),
        define::<locks::elections::__path_get, _, _>(locks::elections::get, Keys(Read, Lock)),
        define::<locks::elections::__path_put, _, _>(locks::elections::put, Keys(Write, Lock)),
        define::<locks::elections::__path_delete, _, _>(
            locks::elections::delete,
            Keys(Write, Lock),
        ),
        define::<cluster::__path_status, _, _>(cluster::status, Permission::Role(Read)),
        define::<cluster::members::__path_add, _, _>(cluster::members::add, Operator(Admin)),
        define::<cluster::members::__path_remove, _, _>(cluster::members::remove, Operator(Admin)),
        define::<cluster::members::__path_promote, _, _>(
            cluster::members::promote,
            Operator(Admin),
        ),
        define::<cluster::members::__path_demote, _, _>(cluster::members::demote, Operator(Admin)),
        define::<cluster::members::__path_update_address, _, _>(
            cluster::members::update_address,
            Operator(Admin),
        ),
        define::<cluster::leader::__path_transfer, _, _>(
            cluster::leader::transfer,
            Operator(Admin),
        ),
        define::<cluster::upgrade::__path_upgrade, _, _>(
            cluster::upgrade::upgrade,
            Operator(Admin),
        ),
        define::<tokens::__path_create, _, _>(tokens::create, Operator(Admin)),
        define::<tokens::__path_list, _, _>(tokens::list, Operator(Admin)),
        define::<tokens::__path_revoke, _, _>(tokens::revoke, Operator(Admin)),
        define::<logs::__path_logs, _, _>(logs::logs, Operator(Admin)),
        define::<diagnose::__path_diagnose, _, _>(diagnose::diagnose, Operator(Admin)),
        define::<backup::__path_backup, _, _>(backup::backup, Operator(Admin)),
        define::<cluster::verify::__path_verify, _, _>(cluster::verify::verify, Operator(Admin)),
        define::<health::__path_live, _, _>(health::live, Public),
        define::<health::__path_ready, _, _>(health::ready, Public),
        define::<health::__path_leader, _, _>(health::leader, Public),
        define::<metrics::__path_scrape, _, _>(metrics::scrape, Operator(Read)),
        define::<docs::__path_document, _, _>(docs::document, Public),
        define::<docs::__path_page, _, _>(docs::page, Public),
        define::<console::__path_page, _, _>(console::page, Public),
    ]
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
