//! Principals, as requests and commands carry them. The layouts are frozen, and so are the names,
//! because lock entries and tokens store them as JSON.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::command::op::Op;

/// The name under which an application's jobs act. No token or certificate can be bound to it.
pub const APPLICATION_PRINCIPAL: &str = "(application)";

/// The client of a request. A [`Policy`](crate::state::policy::Policy) determines its rights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// A client without credentials.
    Anonymous {
        /// Whether the node's configuration gives it open access while the users are disabled.
        is_admitted: bool,
    },
    /// A node that acts for itself.
    Node,
    /// The name in a password login or a certificate. There may be no such user.
    User {
        /// The name.
        name: String,
        /// The [`User::password_id`](crate::command::accounts::User::password_id) that was
        /// verified, if any.
        password_id: Option<u64>,
        /// As for an anonymous client.
        is_admitted: bool,
    },
    /// The holder of a replicated API token.
    Token {
        /// The token's name.
        name: String,
        /// The token's ID.
        id: String,
    },
    /// A name that the node's configuration binds to a role. Other replicas cannot look it up.
    Configured(Grant),
}

impl Principal {
    /// Returns the name that owns sessions, idempotency keys and shares of budgets.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Anonymous { .. } => None,
            Self::Node => Some("(node)"),
            Self::User { name, .. } | Self::Token { name, .. } => Some(name),
            Self::Configured(grant) => Some(&grant.name),
        }
    }
}

/// The binding of a name to a built-in role.
///
/// The strings are inline, because every node decodes a grant for each write of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The name of the principal.
    pub name: SmolStr,
    /// `read`, `write` or `admin`. Any other role allows nothing.
    pub role: SmolStr,
    /// Prefixes of the keys and names to which the role applies. If empty, it applies to all.
    #[serde(default)]
    pub prefixes: Vec<String>,
}

/// The principal of a command. The first two variants have the encoding of an `Option`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Submitter {
    /// A node's housekeeping, or an anonymous client with open access. It needs no envelope.
    Unnamed,
    /// A client whose roles the receiving node has checked. Only earlier releases write this, below
    /// feature level 9.
    Checked {
        /// The name of the principal.
        name: String,
        /// The ID of its replicated token or user, which must still be valid.
        token_id: Option<String>,
        /// Whether it may use only its own sessions.
        restricted: bool,
    },
    /// A principal whose roles are checked when the command is applied.
    Principal(Principal),
    /// The same, for a transaction in which the application enqueues jobs. The principal needs no
    /// access to their rows. Needs feature level 10.
    Enqueuer(Principal),
}

impl Submitter {
    /// Returns the form in which a command with `op` carries `principal`.
    pub fn new(principal: Principal, op: &Op) -> Self {
        let is_open = principal == Principal::Anonymous { is_admitted: true };
        // An unnamed compaction would count as the leader's own.
        if is_open && !matches!(op, Op::Compact { .. }) {
            Self::Unnamed
        } else {
            Self::Principal(principal)
        }
    }

    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Unnamed => None,
            Self::Checked { name, .. } => Some(name),
            Self::Principal(principal) | Self::Enqueuer(principal) => principal.name(),
        }
    }

    /// Returns whether the application itself submits the command.
    pub fn is_application(&self) -> bool {
        matches!(self, Self::Principal(Principal::Configured(it)) if it.name == APPLICATION_PRINCIPAL)
    }
}
