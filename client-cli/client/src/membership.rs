//! Cluster membership and membership changes: the routes under `/v1/cluster`.

use hearthdb_api::membership::NewLeader;
pub use hearthdb_api::membership::{
    MemberSummary, Membership, MembershipChangeResponse, NewAddress, NewMember, NewRole,
};
use hyper::Method;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;

const MEMBERS_PATH: &str = "/v1/cluster/members";

/// A membership change. Members are identified by name or ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Reserves a member ID for a node that will join later.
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
    TransferLeadership(Option<String>),
    /// Raises the cluster's feature level to the highest that all members support.
    Upgrade,
}

/// Selects whether a change is applied or only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeMode {
    /// Validates the change without applying it.
    DryRun,
    /// Applies the change.
    Apply,
}

impl Client {
    /// Applies a membership change or performs a dry run. `accepted_risk` acknowledges a risk named
    /// in an earlier rejection ([`crate::error::Problem::risk`]).
    ///
    /// A rejection by the leader is final, even if the change could succeed later. The request is
    /// retried only while there is no leader. After [`Error::OutcomeUnknown`], check the membership
    /// before retrying.
    pub async fn change_membership(
        &self,
        change: &MembershipChange,
        mode: ChangeMode,
        accepted_risk: Option<&str>,
    ) -> Result<MembershipChangeResponse, Error> {
        let (method, path) = change.route()?;
        let query = Query::new(path)
            .with_optional("accept", accepted_risk)
            .with_flag("dry_run", mode == ChangeMode::DryRun);
        let call = Call::write(method, query.finish(), None);
        let call = match change {
            MembershipChange::Add(member) => call.json(member)?,
            MembershipChange::UpdateAddress { address, .. } => call.json(address)?,
            MembershipChange::TransferLeadership(to) => call.json(&NewLeader { to: to.clone() })?,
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

impl MembershipChange {
    /// Returns the HTTP method and path for this change.
    fn route(&self) -> Result<(Method, String), Error> {
        let member_path =
            |member: &str, tail| Ok(resource_path(MEMBERS_PATH, "member", member)? + tail);
        Ok(match self {
            Self::Add(_) => (Method::POST, MEMBERS_PATH.to_owned()),
            Self::Promote(member) => (Method::POST, member_path(member, "/promote")?),
            Self::Demote(member) => (Method::POST, member_path(member, "/demote")?),
            Self::Remove(member) => (Method::DELETE, member_path(member, "")?),
            Self::UpdateAddress { member, .. } => (Method::PUT, member_path(member, "/address")?),
            Self::TransferLeadership(_) => (Method::POST, "/v1/cluster/leader".to_owned()),
            Self::Upgrade => (Method::POST, "/v1/cluster/upgrade".to_owned()),
        })
    }
}
