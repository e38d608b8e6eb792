//! What somebody needs to ask for something. Each route says it in [`endpoints`](crate::http::endpoints).

use axum::http::{HeaderMap, Uri};

use crate::http::app::access::{Access, Holder};
use crate::http::problem::Problem;
use crate::http::request::conditions::fences;
use crate::http::request::parameters::first;
use crate::http::request::path;
use crate::security::grant::Role;

/// What a route needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Right {
    /// Nothing: for supervisors, load balancers, and who reads the documentation.
    Open,
    /// A role.
    Role(Role),
    /// A role, and what keys or names it touches.
    Keys(Role, Touched),
    /// A role; and it is for who operates the cluster: answered at `http.admin_listen`, if there is that.
    Operate(Role),
}

/// Where a request says which keys or names it touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Touched {
    /// The rest of the path is a key.
    Key,
    /// The rest of the path is a name.
    Name,
    /// The rest of the path is the name of a lock.
    Lock,
    /// All that begin with the parameter `prefix`.
    Prefix,
    /// The body says it: the handler checks, by [`Caller`](crate::http::request::caller::Caller).
    Body,
}

impl Right {
    /// The role that is needed.
    pub(crate) fn role(self) -> Option<Role> {
        match self {
            Self::Open => None,
            Self::Role(role) | Self::Keys(role, _) | Self::Operate(role) => Some(role),
        }
    }

    /// Returns whether the audit log records these requests: administration and prefix deletes.
    pub(crate) fn is_audited(self) -> bool {
        matches!(self, Self::Operate(Role::Admin) | Self::Keys(Role::Write, Touched::Prefix))
    }

    /// Whether `holder` may ask for `uri`, as far as that and the `headers` say it.
    ///
    /// # Errors
    /// 403, and 400 for what cannot be read.
    pub(crate) fn check(
        self,
        access: &Access,
        holder: &Holder,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<(), Problem> {
        if let Some(role) = self.role() {
            access.check_role(holder, role)?;
        }
        if !holder.grant.prefixes.is_empty() {
            // Whether a lock is held, and by which token, is told by what becomes of the write.
            fences(headers)?
                .iter()
                .try_for_each(|fence| access.check_start(holder, "If-Fence", &fence.lock))?;
        }
        match self {
            Self::Keys(_, touched) if !holder.grant.prefixes.is_empty() => match touched {
                Touched::Key => access.check_start(holder, "key", &path::key(uri)?),
                Touched::Name => access.check_start(holder, "name", &path::name(uri)?),
                Touched::Lock => access.check_start(holder, "name", &path::lock(uri)?),
                Touched::Prefix => {
                    access.check_start(holder, "prefix", &first(uri, "prefix")?.unwrap_or_default())
                }
                Touched::Body => Ok(()),
            },
            _ => Ok(()),
        }
    }
}
