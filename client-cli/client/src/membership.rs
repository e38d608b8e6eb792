//! Cluster membership and membership changes: the routes under `/v1/cluster`.

use hyper::Method;
use serde::{Deserialize, Serialize};

use crate::client::{Call, Client};
use crate::cluster::Role;
use crate::error::Error;
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;

const MEMBERS: &str = "/v1/cluster/members";

/// A membership change. Members are identified by name or ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Reserves a member for a node that will join later.
    Add(NewMember),
    /// Promotes a learner that has caught up to a voter.
    Promote(String),
    /// Demotes a voter to a learner. A leader transfers leadership first.
    Demote(String),
    /// Removes a member permanently. A leader transfers leadership first.
    Remove(String),
    /// Changes the advertised address of a member. Members also do this themselves at startup.
    UpdateAddress {
        /// Name or ID of the member.
        member: String,
        /// Addresses to change.
        address: NewAddress,
    },
    /// Transfers leadership to the given voter or, if `None`, to the voter with the most up-to-date
    /// log.
    Transfer(Option<String>),
    /// Raises the cluster's feature level to the highest that all members support.
    Upgrade,
}

/// A member to reserve for a node that will join later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NewMember {
    /// Member name, unique within the cluster.
    pub name: String,
    /// `host:port` of its peer listener.
    pub peer: String,
    /// `host:port` of its HTTP listener, if known. Rejected if another member uses this address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// Role that the member takes once it has caught up.
    pub role: Role,
    /// Existing member that this one replaces once it has caught up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
}

/// New addresses for a member. A field that is `None` is left unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct NewAddress {
    /// `host:port` of the member's peer listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// `host:port` of the member's HTTP listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
}

/// Selects whether a change is applied or only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeMode {
    /// Validates the change without applying it.
    DryRun,
    /// Applies the change.
    Apply,
}

/// The result of a membership change or of its dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeResult {
    /// Description of the change, such as `remove n2`.
    pub change: String,
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// Revision at which the change was applied, or `None` if nothing had to be written.
    pub revision: Option<u64>,
    /// Membership before the change.
    pub before: Membership,
    /// Membership after the change.
    pub after: Membership,
}

/// The cluster membership at one point in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// Current leader, if any.
    pub leader: Option<String>,
    /// Number of voters that must acknowledge a write.
    pub quorum: usize,
    /// Number of voters that can fail, in addition to those already unreachable, without blocking
    /// writes.
    pub failures_left: usize,
    /// All members, both voters and learners.
    pub members: Vec<Member>,
}

/// A member as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Member ID.
    pub id: u64,
    /// Member name.
    pub name: String,
    /// Role, which determines whether the member counts toward the quorum.
    pub role: Role,
    /// Whether the leader has heard from the member recently.
    pub reachable: bool,
}

impl Membership {
    /// Returns the number of voters.
    pub fn voters(&self) -> usize {
        self.members
            .iter()
            .filter(|member| member.role == Role::Voter)
            .count()
    }
}

impl Client {
    /// Applies a membership change or performs a dry run. `accepted_risk` acknowledges a risk named
    /// in an earlier rejection ([`crate::error::Problem::risk`]).
    ///
    /// A rejection by the leader is final, even if the change could succeed later. The request is
    /// retried only while there is no leader. After [`Error::OutcomeUnknown`], check the membership
    /// before retrying.
    pub async fn change_members(
        &self,
        change: &MembershipChange,
        mode: ChangeMode,
        accepted_risk: Option<&str>,
    ) -> Result<ChangeResult, Error> {
        let (method, path) = change.route()?;
        let mut query = Query::new(path);
        if let Some(risk) = accepted_risk {
            query = query.with("accept", risk);
        }
        if mode == ChangeMode::DryRun {
            query = query.with("dry_run", "true");
        }
        let call = Call::write(method, query.finish(), None);
        let call = match change {
            MembershipChange::Add(member) => call.json(member)?,
            MembershipChange::UpdateAddress { address, .. } => call.json(address)?,
            MembershipChange::Transfer(to) => call.json(&TransferTarget { to: to.as_deref() })?,
            MembershipChange::Promote(_)
            | MembershipChange::Demote(_)
            | MembershipChange::Remove(_)
            | MembershipChange::Upgrade => call,
        };
        let kind = if mode == ChangeMode::DryRun {
            RequestKind::DryRun
        } else {
            RequestKind::MembershipChange
        };
        self.call(Call { kind, ..call }).await?.json()
    }
}

#[derive(Serialize)]
struct TransferTarget<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<&'a str>,
}

impl MembershipChange {
    /// Returns the HTTP method and path for this change.
    fn route(&self) -> Result<(Method, String), Error> {
        let member_path = |member: &str, tail| Ok(resource_path(MEMBERS, "member", member)? + tail);
        Ok(match self {
            Self::Add(_) => (Method::POST, MEMBERS.to_owned()),
            Self::Promote(member) => (Method::POST, member_path(member, "/promote")?),
            Self::Demote(member) => (Method::POST, member_path(member, "/demote")?),
            Self::Remove(member) => (Method::DELETE, member_path(member, "")?),
            Self::UpdateAddress { member, .. } => (Method::PUT, member_path(member, "/address")?),
            Self::Transfer(_) => (Method::POST, "/v1/cluster/leader".to_owned()),
            Self::Upgrade => (Method::POST, "/v1/cluster/upgrade".to_owned()),
        })
    }
}
