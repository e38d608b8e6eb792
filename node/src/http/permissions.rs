//! Permissions that routes require. Each route declares its permission in
//! [`routes`](crate::http::routes).

use axum::http::{HeaderMap, Uri};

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
        if !identity.grant.prefixes.is_empty() {
            // The result of a fenced write reveals whether the lock is held, and with which token.
            parse_fences(headers)?
                .iter()
                .try_for_each(|fence| access.check_prefix(identity, "If-Fence", &fence.lock))?;
        }
        match self {
            Self::Keys(_, source) if !identity.grant.prefixes.is_empty() => match source {
                KeySource::Key => access.check_prefix(identity, "key", &path::key(uri)?),
                KeySource::Name => access.check_prefix(identity, "name", &path::name(uri)?),
                KeySource::Lock => access.check_prefix(identity, "name", &path::lock(uri)?),
                KeySource::Prefix => access.check_prefix(
                    identity,
                    "prefix",
                    &first_value(uri, "prefix")?.unwrap_or_default(),
                ),
                KeySource::Range => {
                    let Selection { field, range } = Selection::from_query(uri)?;
                    access.check_range(identity, field, &range)
                }
                KeySource::Body => Ok(()),
            },
            _ => Ok(()),
        }
    }
}
