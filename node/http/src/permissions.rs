//! Permissions that routes require. Each route declares its permission in
//! [`routes`](crate::routes).

use axum::http::{HeaderMap, Uri};
use hearthdb_server::connections::parameters::first_value;
use hearthdb_server::request::access::authorization::Authorization;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::node_state::NodeState;
use hearthdb_server::request::problem::Problem;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::policy::Action;

use crate::extract::path;
use crate::extract::preconditions::parse_fences;
use crate::extract::range::Selection;

/// Permission that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// An action. The handler checks any keys in the body with [`authorize_update`].
    Only(Action),
    /// An action on the keys or names in the request.
    Keys(Action, KeySource),
    /// An action on an operator endpoint. Served only on `http.admin_listen` if that is set.
    Operator(Action),
}

/// Part of a request that specifies the keys or names that it accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeySource {
    /// The rest of the path is a key.
    Key,
    /// The rest of the path is the name of an age list.
    Name,
    /// The rest of the path is a lock name.
    Lock,
    /// The rest of the path is the name of an index, which reveals its whole table.
    Index,
    /// The rest of the path is the prefix of a table.
    Table,
    /// The `prefix` parameter selects all keys or names that start with it.
    Prefix,
    /// The query selects a prefix, a key or a range of keys.
    Range,
}

impl Permission {
    pub fn action(self) -> Action {
        let (Self::Only(action) | Self::Keys(action, _) | Self::Operator(action)) = self;
        action
    }

    /// Checks the keys of a request, as far as `uri` and `headers` determine them.
    ///
    /// # Errors
    /// Returns 403 if permission is denied, or 400 if the request cannot be parsed.
    pub async fn check(
        self,
        node: &NodeState,
        authorization: &Authorization,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<(), Problem> {
        // The result of a fenced write reveals whether the lock is held, and with which token.
        if matches!(self.action(), Action::Write | Action::Lease) {
            for fence in parse_fences(headers)? {
                let lock = KeyRange::single(fence.lock);
                authorization.require(node, Action::Read, "If-Fence", &lock).await?;
            }
        }
        let Self::Keys(action, source) = self else { return Ok(()) };
        let (field, range) = match source {
            KeySource::Key => ("key", KeyRange::single(&*path::key(uri)?)),
            KeySource::Name => ("name", KeyRange::single(&*path::name(uri)?)),
            KeySource::Lock => ("name", KeyRange::single(&*path::lock(uri)?)),
            KeySource::Index => ("index", KeyRange::prefix(path::queried_index(uri)?.prefix())),
            KeySource::Table => ("table", KeyRange::prefix(&*path::table(uri)?)),
            KeySource::Prefix => {
                ("prefix", KeyRange::prefix(&*first_value(uri, "prefix")?.unwrap_or_default()))
            }
            KeySource::Range => Selection::from_query(uri).map(|it| (it.field, it.range))?,
        };
        if action == Action::Write {
            authorization.set_scope(node, action, field, range.clone()).await?;
        }
        // Even the response to a write can reveal data, such as the value of a counter.
        authorization.set_scope(node, Action::Read, field, range).await
    }
}

/// Fails with 403 unless `caller` may read and write the `key` in `field` of the body.
pub async fn authorize_update(caller: &Caller, field: &str, key: &str) -> Result<(), Problem> {
    caller.authorize_update(field, &KeyRange::single(key)).await
}
