//! Hooks for an application that extends Hearth's own API. They expose internal crates, and may
//! change in any release.

use std::sync::Arc;

use axum::BoxError;
use hearthdb_http::endpoint::Endpoint;
pub use hearthdb_raft::{Encoding, RaftStore, Topic};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::status::search_indexes::SearchDeclaration;

use crate::app::{App, WRONG_SETTINGS};
use crate::config::descriptors::lowered_warning;
use crate::context::Context;
use crate::settings::{Check, Settings};

/// Adds endpoints to Hearth's own API. They run on the threads of consensus, so they must never
/// block.
pub fn with_endpoints<S: Settings>(
    mut app: App,
    start: impl FnOnce(&S, Context) -> Result<Vec<Endpoint>, BoxError> + Send + 'static,
) -> App {
    app.program = app.program.with_settings::<S>();
    app.endpoints = Some(Box::new(|settings, context| {
        start(settings.downcast_ref().ok_or(WRONG_SETTINGS)?, context)
    }));
    app
}

/// Generates an admin token only with `security.generate_token`. This suits a program that fetches no
/// URLs, and whose own endpoints are on `http_listen`.
pub fn without_generated_token(mut app: App) -> App {
    app.program.generates_token = false;
    app
}

/// Adds a search index, or the reason why it is invalid. `App::search` is the stable way.
pub fn with_search(mut app: App, search: Result<SearchDeclaration, String>) -> App {
    app.schema.searches.push(search);
    app
}

/// Returns the sections of the configuration file with their keys, for the reference.
pub fn sections(app: &App) -> Vec<(&'static str, Vec<(String, clap::Arg)>)> {
    app.program.sections()
}

/// Returns the state that the node's handlers share, or `None` once the node has stopped.
pub fn node_state(node: &Context) -> Option<Arc<NodeState>> {
    node.state()
}

/// Returns whether the cluster is applying writes, so that work that keeps the CPUs busy can yield
/// to them. It notices a write only when it is called, so call it often.
pub fn is_writing(node: &Context) -> bool {
    NodeState::is_writing(&node.state)
}

/// Reserves `count` times `each` file descriptors, such as those of a connection pool, which
/// clients then cannot use. An application gets at most half of what the node can spare. If
/// that is too little, lowers `count`, with a warning unless it is the default.
pub fn reserve_descriptors(
    check: &mut Check<'_>,
    field: &'static str,
    count: &mut usize,
    each: usize,
) {
    let allowed = check.descriptors_left / each.max(1);
    if allowed < *count {
        if (check.is_explicit)(field) {
            check.warn(field, lowered_warning(*count, allowed));
        }
        check.lowered.push((field, allowed));
        *count = allowed;
    }
    check.descriptors_left -= *count * each;
}
