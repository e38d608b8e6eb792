//! Permissions that routes require. Each route declares its permission in
//! [`routes`](crate::http::routes).

use axum::http::{HeaderMap, Uri};
use hearth_raft::KeyRange;

use crate::http::extract::path;
use crate::http::extract::preconditions::parse_fences;
use crate::http::extract::range::Selection;
use crate::request::access::{AccessControl, ClientIdentity};
use crate::request::problem::Problem;
use crate::security::grant::Role;
use crate::server::parameters::first_value;

/// Permission that a route requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permission {
    /// No permission. Used for health checks and documentation.
    Public,
    /// A role.
    Role(Role),
    /// A role, and access to the keys or names in the request.
    Keys(Role, KeySource),
    /// A role, on an operator endpoint. Served only on `http.admin_listen` if that is set.
    Operator(Role),
}

/// Part of a request that specifies the keys or names that it accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeySource {
    /// The rest of the path is a key.
    Key,
    /// The rest of the path is the name of an age list.
    Name,
    /// The rest of the path is a lock name.
    Lock,
    /// The `prefix` parameter selects all keys or names that start with it.
    Prefix,
    /// The query selects a prefix, a key or a range of keys.
    Range,
    /// The body, which the handler checks through [`Caller`](crate::request::caller::Caller).
    Body,
}

impl Permission {
    /// Returns the required role, if any.
    pub(crate) fn role(self) -> Option<Role> {
        match self {
            Self::Public => None,
            Self::Role(role) | Self::Keys(role, _) | Self::Operator(role) => Some(role),
        }
    }

    /// Returns whether the audit log records these requests: administration and prefix deletes.
    pub(crate) fn is_audited(self) -> bool {
        matches!(self, Self::Operator(Role::Admin) | Self::Keys(Role::Write, KeySource::Prefix))
    }

    /// Checks that `identity` permit the request, as far as `uri` and `headers` determine it.
    ///
    /// # Errors
    /// Returns 403 if permission is denied, or 400 if the request cannot be parsed.
    pub(crate) fn check(
        self,
        access: &AccessControl,
        identity: &ClientIdentity,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<(), Problem> {
        if let Some(role) = self.role() {
            access.check_role(identity, role)?;
        }
        if identity.permissions.is_none() {
            return Ok(());
        }
        // The result of a fenced write reveals whether the lock is held, and with which token.
        for fence in parse_fences(headers)? {
            access.check_range(identity, Role::Read, "If-Fence", &KeyRange::single(fence.lock))?;
        }
        let Self::Keys(role, source) = self else { return Ok(()) };
        let (field, range) = match source {
            KeySource::Key => ("key", KeyRange::single(&*path::key(uri)?)),
            KeySource::Name => ("name", KeyRange::single(&*path::name(uri)?)),
            KeySource::Lock => ("name", KeyRange::single(&*path::lock(uri)?)),
            KeySource::Prefix => {
                ("prefix", KeyRange::prefix(&*first_value(uri, "prefix")?.unwrap_or_default()))
            }
            KeySource::Range => Selection::from_query(uri).map(|it| (it.field, it.range))?,
            KeySource::Body => return Ok(()),
        };
        access.check_range(identity, role, field, &range)?;
        // The response to a write can reveal data, such as the value of a counter.
        access.check_range(identity, Role::Read, field, &range)
    }
}
