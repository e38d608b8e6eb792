//! `/v1/cluster/members`: adding, promoting, demoting and removing members, and updating their
//! addresses.

use axum::body::Body;
use axum::http::Uri;
use axum::response::Response;
#[cfg(test)]
use hearthdb_api::membership::MembershipChangeResponse;
use hearthdb_api::membership::{NewAddress, NewMember, NewRole};
use hearthdb_raft::{ChangeError, MemberChange};
use hearthdb_server::addresses::parse_address;
use hearthdb_server::connections::parameters::percent_decode;
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::types::member::{Member, MemberRole};

#[cfg(test)]
use crate::api::cluster::change::ChangeQuery;
use crate::api::cluster::change::execute_change;
use crate::extract::RequestHead;
use crate::extract::body::receive_json;
use crate::openapi::errors;

/// The common prefix of all single-member paths.
const MEMBER_PATH_PREFIX: &str = "/v1/cluster/members/";

errors!(AddErrors: InvalidParameter, InvalidBody, MemberNotFound, NameTaken, AddressTaken,
    NoOpChange, UnsafeChange, InvalidChange, ChangeUnderway, LevelTooLow, BodyTooLarge, Overloaded,
    NoLeader, NoQuorum, OutcomeUnknown);
errors!(AddressErrors: InvalidParameter, InvalidName, InvalidBody, MemberNotFound, AddressTaken,
    NoOpChange, InvalidChange, ChangeUnderway, LevelTooLow, BodyTooLarge, Overloaded, NoLeader,
    NoQuorum, OutcomeUnknown);
errors!(PromoteErrors: InvalidParameter, InvalidName, MemberNotFound, NoOpChange, UnsafeChange,
    InvalidChange, NotCaughtUp, MemberUnreachable, ChangeUnderway, LevelTooLow, NoLeader, NoQuorum,
    OutcomeUnknown);
errors!(RemovalErrors: InvalidParameter, InvalidName, MemberNotFound, NoOpChange, UnsafeChange,
    InvalidChange, ChangeUnderway, LevelTooLow, NoLeader, NoQuorum, OutcomeUnknown);

#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
struct MemberPath {
    /// Name or ID of the member
    #[param(min_length = 1)]
    member: String,
}

/// Add a member
///
/// Reserves a member ID. Then start the node with `--join`. It catches up as a learner first.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/cluster/members", tag = "cluster", operation_id = "cluster_member_add",
    params(ChangeQuery),
    request_body(content = NewMember),
    responses(
        (status = 200, description = "The member ID was reserved", body = MembershipChangeResponse),
        AddErrors
    ),
))]
pub(crate) async fn add(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let NewMember { name, peer, http, role, replaces } = receive_json(&caller, &head, body).await?;
    let peer = peer.map(|peer| parse_address_field("peer", &peer)).transpose()?;
    if let Some(http) = http {
        let members = caller.store().await?.members().await;
        let members = members.iter().map(|status| (status.id, &status.member));
        check_http_address_unused(members, &http, replaces.as_deref())?;
    }
    let role = match role {
        NewRole::Voter => MemberRole::Voter,
        NewRole::Learner => MemberRole::Learner,
    };
    let request = MemberChange::Add { name, peer: peer.unwrap_or_default(), role, replaces };
    execute_change(&caller, &head.uri, request).await
}

/// Rejects an HTTP address that is already used by a member, other than the one being replaced.
fn check_http_address_unused<'a>(
    mut members: impl Iterator<Item = (u64, &'a Member)>,
    http: &str,
    replaces: Option<&str>,
) -> Result<(), Problem> {
    let http = parse_address_field("http", http)?;
    let is_replaced = |id: u64, member: &Member| {
        replaces.is_some_and(|old| old == member.name || old == id.to_string())
    };
    match members.find(|(id, member)| member.http == http && !is_replaced(*id, member)) {
        Some((_, owner)) => {
            Err(ChangeError::AddressTaken { address: http, by: owner.name.clone() }.into())
        }
        None => Ok(()),
    }
}

/// Parses the address in a body field and checks that it can be connected to.
///
/// # Errors
/// Returns a 400 problem that names the field.
fn parse_address_field(field: &str, text: &str) -> Result<String, Problem> {
    let parsed = match parse_address(text) {
        Ok(_) if text.trim_end_matches('0').ends_with(':') => {
            Err("the port must not be 0".to_owned())
        }
        parsed => parsed,
    };
    parsed.map_err(|reason| Problem::new(Code::InvalidBody, format!("{field}: {reason}")))
}

/// Promote a learner to voter
///
/// The learner must have caught up with the log.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/cluster/members/{member}/promote", tag = "cluster",
    operation_id = "cluster_member_promote",
    params(MemberPath, ChangeQuery),
    responses(
        (status = 200, description = "The member is now a voter", body = MembershipChangeResponse),
        PromoteErrors
    ),
))]
pub(crate) async fn promote(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let member = member_from_path(&uri, "/promote")?;
    execute_change(&caller, &uri, MemberChange::Promote { member }).await
}

/// Demote a voter to learner
///
/// The member stays in the cluster as a learner. If it is the leader, it transfers leadership
/// first.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/cluster/members/{member}/demote", tag = "cluster",
    operation_id = "cluster_member_demote",
    params(MemberPath, ChangeQuery),
    responses(
        (
            status = 200, description = "The member is now a learner",
            body = MembershipChangeResponse
        ),
        RemovalErrors
    ),
))]
pub(crate) async fn demote(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let member = member_from_path(&uri, "/demote")?;
    execute_change(&caller, &uri, MemberChange::Demote { member }).await
}

/// Remove a member
///
/// Removal is permanent: the member's data directory can never be used in this cluster again. If
/// the member is the leader, it transfers leadership first.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/cluster/members/{member}", tag = "cluster",
    operation_id = "cluster_member_remove",
    params(MemberPath, ChangeQuery),
    responses(
        (status = 200, description = "The member was removed", body = MembershipChangeResponse),
        RemovalErrors
    ),
))]
pub async fn remove(caller: Caller, uri: Uri) -> Result<Response, Problem> {
    let member = member_from_path(&uri, "")?;
    execute_change(&caller, &uri, MemberChange::Remove { member }).await
}

/// Update a member's addresses
///
/// Members advertise their own addresses at startup. Use this endpoint only to correct the
/// addresses of a member that cannot advertise them.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/cluster/members/{member}/address", tag = "cluster",
    operation_id = "cluster_member_address",
    params(MemberPath, ChangeQuery),
    request_body(content = NewAddress),
    responses(
        (status = 200, description = "The addresses were updated", body = MembershipChangeResponse),
        AddressErrors
    ),
))]
pub(crate) async fn update_address(
    caller: Caller,
    head: RequestHead,
    body: Body,
) -> Result<Response, Problem> {
    let member = member_from_path(&head.uri, "/address")?;
    let NewAddress { peer, http } = receive_json(&caller, &head, body).await?;
    let peer = peer.map(|peer| parse_address_field("peer", &peer)).transpose()?;
    let http = http.map(|http| parse_address_field("http", &http)).transpose()?;
    execute_change(&caller, &head.uri, MemberChange::UpdateAddress { member, peer, http }).await
}

/// Returns the percent-decoded member name between [`MEMBER_PATH_PREFIX`] and `suffix` in the path.
fn member_from_path(uri: &Uri, suffix: &str) -> Result<String, Problem> {
    let rest = uri.path().strip_prefix(MEMBER_PATH_PREFIX).unwrap_or_default();
    let raw = rest.strip_suffix(suffix).unwrap_or_default();
    Ok(percent_decode("member", Code::InvalidName, raw)?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem_details::assert_fails;

    #[test]
    fn extracts_member_from_path() {
        for (encoded, expected) in [("%6e1", "n1"), ("promote", "promote")] {
            let uri = format!("/v1/cluster/members/{encoded}/promote").parse().unwrap();
            assert_eq!(member_from_path(&uri, "/promote").unwrap(), expected);
        }
    }

    #[test]
    fn rejects_http_address_of_another_member() {
        let members = [1, 2].map(|id| Member {
            http: format!("h{id}:8080"),
            ..Member::new(format!("n{id}"), format!("h{id}:7080"))
        });
        let check = |http, replaces| check_http_address_unused((1..).zip(&members), http, replaces);
        check("h3:8080", None).unwrap();
        check("h1:8080", Some("n1")).unwrap();
        check("h1:8080", Some("1")).unwrap();
        for replaces in [None, Some("n2")] {
            assert_fails(check("h1:8080", replaces), "h1:8080 is already used by member n1");
        }
        assert_fails(check("h1", None), "http: ");
        assert_fails(check("h3:00", None), "http: the port must not be 0");
    }
}
