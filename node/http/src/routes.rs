//! Registry of everything a node serves: client endpoints by path, and member RPCs by topic.

use std::sync::Arc;

use axum::http::Method;
use hearthdb_raft::AdminDispatcher;
use hearthdb_server::request::node_state::{ETCD_URL_TOPIC, METRICS_TOPIC, NodeState};
use hearthdb_server::status::service;
use hearthdb_state::state::policy::Action::{
    Administer, IssueToken, Lease, Monitor, Public, Read, Write,
};

use crate::api::logs::rpc;
use crate::api::{
    backup, batch, changes, cluster, compact, diagnose, docs, health, history, indexes, kv, list,
    locks, logs, metrics, sessions, tables, tokens, txn, watch,
};
use crate::endpoint::{Endpoint, erase};
use crate::extract::Input;
use crate::permissions::KeySource::{Index, Key, Lock, Prefix, Range, Table};
use crate::permissions::Permission::{Keys, Only, Operator};

macro_rules! endpoints {
    ($($method:ident $path:literal => $handler:path, $permission:expr $(, $input:ident)*;)*) => {
        vec![$(Endpoint {
            method: Method::$method,
            path: $path,
            handler: erase($handler),
            permission: $permission,
            inputs: &[$(Input::$input),*],
            #[cfg(test)]
            annotation: utoipa_axum::routes!($handler),
        }),*]
    };
}

/// Returns all endpoints with their required permissions and accepted inputs. The module `openapi`
/// describes how to add one.
pub fn all() -> Vec<Endpoint> {
    let mut all = endpoints! {
        GET "/v1/kv" => list::list, Keys(Read, Range);
        DELETE "/v1/kv" => list::delete, Keys(Write, Prefix), WriteHeaders;
        POST "/v1/txn" => txn::apply, Only(Write), JsonBody, AuditedBody, WriteHeaders;
        POST "/v1/batch" => batch::apply, Only(Write), JsonBody, WriteHeaders;
        GET "/v1/kv/{*key}" => kv::get, Keys(Read, Key), EntityTags;
        PUT "/v1/kv/{*key}" => kv::put, Keys(Write, Key), RawBody, EntityTags, WriteHeaders;
        DELETE "/v1/kv/{*key}" => kv::delete, Keys(Write, Key), EntityTags, WriteHeaders;
        GET "/v1/history" => history::of_range, Keys(Read, Range);
        GET "/v1/history/{*key}" => history::of_key, Keys(Read, Key);
        GET "/v1/changes" => changes::list, Keys(Read, Range);
        GET "/v1/changes/summary" => changes::summary, Keys(Read, Range);
        GET "/v1/watch" => watch::watch, Keys(Read, Range);
        POST "/v1/compact" => compact::compact, Operator(Administer), JsonBody, WriteHeaders;
        PUT "/v1/compact/hold" => compact::hold, Operator(Administer);
        DELETE "/v1/compact/hold" => compact::release, Operator(Administer);
        GET "/v1/tables" => tables::list, Only(Read);
        GET "/v1/tables/{*table}" => tables::rows::list, Keys(Read, Table);
        POST "/v1/tables/{*table}" => tables::check::check, Keys(Read, Table), JsonBody;
        GET "/v1/indexes" => indexes::list, Only(Read);
        POST "/v1/indexes/{*index}" => indexes::query::query, Keys(Read, Index), JsonBody;
        PUT "/v1/indexes/{*index}" => indexes::create, Operator(Administer);
        DELETE "/v1/indexes/{*index}" => indexes::delete, Operator(Administer);
        POST "/v1/sessions" => sessions::open, Only(Lease), WriteHeaders;
        GET "/v1/sessions" => sessions::list, Only(Read);
        GET "/v1/sessions/{id}" => sessions::get, Only(Read);
        DELETE "/v1/sessions/{id}" => sessions::end, Only(Lease), WriteHeaders;
        POST "/v1/sessions/{id}/keepalive" => sessions::keepalive, Only(Lease);
        GET "/v1/locks" => locks::list, Keys(Read, Prefix);
        GET "/v1/locks/{*name}" => locks::get, Keys(Read, Lock);
        PUT "/v1/locks/{*name}" => locks::put, Keys(Write, Lock), WriteHeaders;
        DELETE "/v1/locks/{*name}" => locks::delete, Keys(Write, Lock), WriteHeaders;
        GET "/v1/elections/{*name}" => locks::elections::get, Keys(Read, Lock);
        PUT "/v1/elections/{*name}" => locks::elections::put,
            Keys(Write, Lock), RawBody, WriteHeaders;
        DELETE "/v1/elections/{*name}" => locks::elections::delete, Keys(Write, Lock), WriteHeaders;
        GET "/v1/cluster" => cluster::status, Only(Monitor);
        GET "/v1/cluster/clock" => cluster::clock::clock, Only(Write);
        POST "/v1/cluster/members" => cluster::members::add, Operator(Administer), JsonBody;
        DELETE "/v1/cluster/members/{member}" => cluster::members::remove, Operator(Administer);
        POST "/v1/cluster/members/{member}/promote" => cluster::members::promote,
            Operator(Administer);
        POST "/v1/cluster/members/{member}/demote" => cluster::members::demote,
            Operator(Administer);
        PUT "/v1/cluster/members/{member}/address" => cluster::members::update_address,
            Operator(Administer), JsonBody;
        POST "/v1/cluster/leader" => cluster::leader::transfer, Operator(Administer), JsonBody;
        POST "/v1/cluster/upgrade" => cluster::upgrade::upgrade, Operator(Administer);
        POST "/v1/tokens" => tokens::create, Operator(IssueToken), JsonBody;
        GET "/v1/tokens" => tokens::list, Operator(Administer);
        DELETE "/v1/tokens/{token}" => tokens::revoke, Operator(Administer);
        GET "/v1/logs" => logs::logs, Operator(Administer);
        GET "/v1/diagnose" => diagnose::diagnose, Operator(Administer);
        GET "/v1/backup" => backup::backup, Operator(Administer);
        POST "/v1/backup/confirm" => backup::confirm, Operator(Administer);
        POST "/v1/cluster/verify" => cluster::verify::verify, Operator(Administer);
        GET "/livez" => health::live, Only(Public);
        GET "/readyz" => health::ready, Only(Public);
        GET "/leader" => health::leader, Only(Public);
        GET "/metrics" => metrics::scrape, Operator(Monitor);
        GET "/openapi.json" => docs::document, Only(Public);
        GET "/docs" => docs::page, Only(Public);
    };
    all.extend(console());
    all
}

#[cfg(feature = "console")]
fn console() -> Vec<Endpoint> {
    use crate::api::console;
    endpoints! {
        GET "/" => console::page, Only(Public);
        GET "/console/{file}" => console::file, Only(Public);
    }
}

#[cfg(not(feature = "console"))]
fn console() -> Vec<Endpoint> {
    Vec::new()
}

/// Handles the RPCs that other members send on behalf of these endpoints.
pub fn serve_members(node: &Arc<NodeState>, topics: &AdminDispatcher) {
    node.serve_on(topics, rpc::TOPIC, async |node, request| {
        Ok(rpc::handle_request(&node.diagnostics.recent_logs, request))
    });
    node.serve_on(topics, METRICS_TOPIC, async |node, ()| {
        node.encode_metrics().map(Into::into).map_err(|error| error.to_string())
    });
    node.serve_on(topics, diagnose::TOPIC, async |node, ()| diagnose::collect_local(&node).await);
    node.serve_on(topics, service::TOPIC, async |node, ()| Ok(service::local_report(&node)));
    node.serve_on(topics, ETCD_URL_TOPIC, async |node, ()| {
        Ok(node.etcd_url.get().cloned().unwrap_or_default().into())
    });
}
