//! `/v1/cluster/members`: places for new members, votes, addresses, and leaving.

use axum::body::Body;
use axum::http::Uri;
use hearth_raft::{ChangeRefusal, Member, MemberChange, Role};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::addresses::address;
use crate::http::api::cluster::change::{Answer, ChangeQuery, change};
use crate::http::openapi::errors;
use crate::http::problem::{Code, Problem};
use crate::http::request::RequestHead;
use crate::http::request::body::read;
use crate::http::request::caller::Caller;
use crate::http::request::path::percent_decoded;

/// What all paths of one member begin with.
const MEMBERS: &str = "/v1/cluster/members/";

errors!(AddErrors: InvalidParameter, InvalidBody, MemberNotFound, NameTaken, AddressTaken, Pointless, Risky, Impossible,
    ChangeUnderway, LevelTooLow, BodyTooLarge, Overloaded, NoLeader, NoQuorum, OutcomeUnknown);
errors!(AddressErrors: InvalidParameter, InvalidName, InvalidBody, MemberNotFound, AddressTaken, Pointless, Impossible,
    ChangeUnderway, LevelTooLow, BodyTooLarge, Overloaded, NoLeader, NoQuorum, OutcomeUnknown);
errors!(PromoteErrors: InvalidParameter, InvalidName, MemberNotFound, Pointless, Risky, Impossible, NotCaughtUp,
    MemberUnreachable, ChangeUnderway, LevelTooLow, NoLeader, NoQuorum, OutcomeUnknown);
errors!(LeaveErrors: InvalidParameter, InvalidName, MemberNotFound, Pointless, Risky, Impossible, ChangeUnderway,
    LevelTooLow, NoLeader, NoQuorum, OutcomeUnknown);

/// A place for a node that will join.
#[derive(Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewMember {
    /// Unique among the members: 1 to 64 letters, digits, dots, dashes and underscores.
    #[schema(pattern = "^[A-Za-z0-9._-]{1,64}$")]
    name: String,
    /// `host:port` of its peer listener; it says so itself when it comes.
    #[serde(default)]
    #[schema(inline, value_type = Option<Address>)]
    peer: Option<String>,
    /// `host:port` of its HTTP listener. Only looked at: it must not be another member's.
    #[serde(default)]
    #[schema(inline, value_type = Option<Address>)]
    http: Option<String>,
    /// What it is to be.
    #[serde(default)]
    role: NewRole,
    /// The member, by name or id, whose place it takes once it has caught up.
    #[serde(default)]
    replaces: Option<String>,
}

/// What a new member is to be.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum NewRole {
    /// It gets a vote once it has caught up.
    #[default]
    Voter,
    /// It answers whatever any node answers, and never votes.
    Learner,
}

/// Where a member is found from now on; what is left out stays.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewAddress {
    /// `host:port` of its peer listener.
    #[serde(default)]
    #[schema(inline, value_type = Option<Address>)]
    peer: Option<String>,
    /// `host:port` of its HTTP listener.
    #[serde(default)]
    #[schema(inline, value_type = Option<Address>)]
    http: Option<String>,
}

/// Where others can connect: `host:port`, with an IPv6 address in brackets.
#[derive(ToSchema)]
#[schema(
    max_length = 261,
    pattern = r"^([^:\s]+|\[\S*\]):0*([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$"
)]
#[allow(dead_code, reason = "says what is accepted; `reachable` refuses everything else")]
struct Address(String);

/// Make a place for a new member
///
/// The node is then started with `--join`. It catches up as a learner first.
#[utoipa::path(
    post, path = "/v1/cluster/members", tag = "cluster", operation_id = "cluster_member_add",
    params(ChangeQuery),
    request_body(content = NewMember),
    responses((status = 200, description = "The place is there", body = Answer), AddErrors),
)]
pub(crate) async fn add(caller: Caller, head: RequestHead, body: Body) -> Result<Answer, Problem> {
    let NewMember { name, peer, http, role, replaces } = read(&caller, &head, body).await?;
    let peer = peer.map(|peer| reachable("peer", &peer)).transpose()?;
    if let Some(http) = http {
        let members = caller.store().await?.members().await;
        let members = members.iter().map(|status| (status.id, &status.member));
        check_http(members, &http, replaces.as_deref())?;
    }
    let role = match role {
        NewRole::Voter => Role::Voter,
        NewRole::Learner => Role::Learner,
    };
    let wanted = MemberChange::Add { name, peer: peer.unwrap_or_default(), role, replaces };
    change(&caller, &head.uri, wanted).await
}

/// Refuses an address at which a member answers clients, other than the one that is replaced.
fn check_http<'a>(
    mut members: impl Iterator<Item = (u64, &'a Member)>,
    http: &str,
    replaces: Option<&str>,
) -> Result<(), Problem> {
    let http = reachable("http", http)?;
    let is_replaced =
        |id: u64, member: &Member| replaces.is_some_and(|old| old == member.name || old == id.to_string());
    match members.find(|(id, member)| member.http == http && !is_replaced(*id, member)) {
        Some((_, by)) => Err(ChangeRefusal::AddressTaken { address: http, by: by.name.clone() }.into()),
        None => Ok(()),
    }
}

/// The address in a field of a body, when others can connect to it.
///
/// # Errors
/// 400, naming the field.
fn reachable(field: &str, text: &str) -> Result<String, Problem> {
    let found = match address(text) {
        Ok(_) if text.trim_end_matches('0').ends_with(':') => Err("nobody can connect to port 0".to_owned()),
        found => found,
    };
    found.map_err(|reason| Problem::new(Code::InvalidBody, format!("{field}: {reason}")))
}

/// Give a learner a vote
///
/// Only once it has caught up.
#[utoipa::path(
    post, path = "/v1/cluster/members/{member}/promote", tag = "cluster", operation_id = "cluster_member_promote",
    params(("member" = String, Path, description = "Its name or id", min_length = 1), ChangeQuery),
    responses((status = 200, description = "It votes", body = Answer), PromoteErrors),
)]
pub(crate) async fn promote(caller: Caller, uri: Uri) -> Result<Answer, Problem> {
    let member = member(&uri, "/promote")?;
    change(&caller, &uri, MemberChange::Promote { member }).await
}

/// Take a voter's vote
///
/// It stays as a learner. A leader hands over first.
#[utoipa::path(
    post, path = "/v1/cluster/members/{member}/demote", tag = "cluster", operation_id = "cluster_member_demote",
    params(("member" = String, Path, description = "Its name or id", min_length = 1), ChangeQuery),
    responses((status = 200, description = "It is a learner", body = Answer), LeaveErrors),
)]
pub(crate) async fn demote(caller: Caller, uri: Uri) -> Result<Answer, Problem> {
    let member = member(&uri, "/demote")?;
    change(&caller, &uri, MemberChange::Demote { member }).await
}

/// Remove a member
///
/// For good: its data directory can never be used in this cluster again. A leader hands over first.
#[utoipa::path(
    delete, path = "/v1/cluster/members/{member}", tag = "cluster", operation_id = "cluster_member_remove",
    params(("member" = String, Path, description = "Its name or id", min_length = 1), ChangeQuery),
    responses((status = 200, description = "It is gone", body = Answer), LeaveErrors),
)]
pub(crate) async fn remove(caller: Caller, uri: Uri) -> Result<Answer, Problem> {
    let member = member(&uri, "")?;
    change(&caller, &uri, MemberChange::Remove { member }).await
}

/// Say where a member is found
///
/// Members say so themselves when they start; this is for those that cannot.
#[utoipa::path(
    put, path = "/v1/cluster/members/{member}/address", tag = "cluster", operation_id = "cluster_member_address",
    params(("member" = String, Path, description = "Its name or id", min_length = 1), ChangeQuery),
    request_body(content = NewAddress),
    responses((status = 200, description = "The others connect there", body = Answer), AddressErrors),
)]
pub(crate) async fn update_address(caller: Caller, head: RequestHead, body: Body) -> Result<Answer, Problem> {
    let member = member(&head.uri, "/address")?;
    let NewAddress { peer, http } = read(&caller, &head, body).await?;
    let peer = peer.map(|peer| reachable("peer", &peer)).transpose()?;
    let http = http.map(|http| reachable("http", &http)).transpose()?;
    change(&caller, &head.uri, MemberChange::UpdateAddress { member, peer, http }).await
}

/// The member in a path: what is between [`MEMBERS`] and `tail`, decoded.
fn member(uri: &Uri, tail: &str) -> Result<String, Problem> {
    let rest = uri.path().strip_prefix(MEMBERS).unwrap_or_default();
    let raw = rest.strip_suffix(tail).unwrap_or_default();
    Ok(percent_decoded("member", Code::InvalidName, raw)?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request::body::parse;

    #[test]
    fn the_member_is_what_stands_between() {
        for (path, tail, expected) in [
            ("/v1/cluster/members/n1", "", "n1"),
            ("/v1/cluster/members/n1/promote", "/promote", "n1"),
            ("/v1/cluster/members/%6e1/address", "/address", "n1"),
            ("/v1/cluster/members/promote/promote", "/promote", "promote"),
        ] {
            assert_eq!(member(&path.parse().unwrap(), tail).unwrap(), expected, "{path}");
        }
        assert!(member(&"/v1/cluster/members/%zz".parse().unwrap(), "").is_err());
    }

    #[test]
    fn nobody_answers_clients_where_another_member_does() {
        let members: Vec<(u64, Member)> = (1..=2)
            .map(|id| {
                let member = Member::new(format!("n{id}"), format!("h{id}:7080"));
                (id, Member { http: format!("h{id}:8080"), ..member })
            })
            .collect();
        for (http, replaces, expected) in [
            ("h3:8080", None, None),
            ("h1:8080", None, Some("h1:8080 is the address of n1")),
            ("h1:8080", Some("n2"), Some("h1:8080 is the address of n1")),
            ("h1:8080", Some("n1"), None),
            ("h1:8080", Some("1"), None),
            ("h1", None, Some("http: ")),
            ("h3:00", None, Some("http: nobody can connect to port 0")),
        ] {
            let members = members.iter().map(|(id, member)| (*id, member));
            let refused = check_http(members, http, replaces).err().map(|problem| format!("{problem:?}"));
            assert_eq!(refused.is_some(), expected.is_some(), "{http}: {refused:?}");
            assert!(refused.unwrap_or_default().contains(expected.unwrap_or_default()), "{http}");
        }
    }

    #[test]
    fn bodies_name_what_is_wrong_with_them() {
        let new = parse::<NewMember>(br#"{"name":"n4","role":"learner","replaces":"n2"}"#).unwrap();
        let expected = NewMember {
            name: "n4".to_owned(),
            peer: None,
            http: None,
            role: NewRole::Learner,
            replaces: Some("n2".to_owned()),
        };
        assert_eq!(new, expected);
        for (body, reason) in [
            ("", "missing field `name`"),
            (r#"{"name":"n4","name":"n5"}"#, "duplicate field `name`"),
            (r#"{"name":"n4","rolle":"voter"}"#, "unknown field `rolle`"),
            (r#"{"name":"n4","role":"leader"}"#, "unknown variant `leader`"),
            ("[]", "body: "),
            ("{", "EOF"),
        ] {
            let problem = format!("{:?}", parse::<NewMember>(body.as_bytes()).unwrap_err());
            assert!(problem.contains(reason), "{body}: {problem}");
        }
    }
}
