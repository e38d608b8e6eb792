//! Shared handling for membership changes: dry runs, accepting a named risk, and a response that
//! lists the members before and after.

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hearth_raft::{
    ChangeMode, ChangeOutcome, ChangeRequest, MemberChange, MemberSummary, Risk, quorum,
};
use serde::Serialize;
use utoipa::{IntoParams, ToSchema};

use crate::audit::AuditObject;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::{Parameters, invalid};

/// Query parameters of a membership change.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(
    dead_code,
    reason = "only documents the parameters; a custom parser rejects unknown and duplicate ones"
)]
pub(crate) struct ChangeQuery {
    /// Report what the change would do, or why it would be rejected, without applying it.
    dry_run: Option<bool>,
    /// The risk to accept, as named in the `Hearth-Risk` header of an earlier rejection.
    #[param(pattern = "^(quorum|even-voters|no-downgrade)$")]
    accept: Option<String>,
}

/// The actual or planned result of a membership change.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MembershipChange)]
pub(crate) struct ChangeResponse {
    /// A description of the change, such as `remove n2`.
    change: String,
    /// Whether this was a dry run, in which case nothing was changed.
    dry_run: bool,
    /// Log index of the membership entry, or null if no entry was written.
    revision: Option<u64>,
    before: MembershipSummary,
    after: MembershipSummary,
}

/// The membership before or after a change.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MembershipComposition)]
struct MembershipSummary {
    /// The leader's name, or null if there is no leader.
    leader: Option<String>,
    /// Number of voters required to commit a write.
    quorum: usize,
    /// Number of additional voter failures that the cluster can tolerate before writes become
    /// unavailable.
    failures_left: usize,
    members: Vec<Member>,
}

/// A member's status according to the leader.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MembershipStanding)]
struct Member {
    id: u64,
    name: String,
    /// `voter` or `learner`.
    role: &'static str,
    /// Whether the leader has heard from the member in the last few seconds.
    reachable: bool,
}

/// Applies or plans `change`, depending on the query parameters in `uri`.
pub(super) async fn execute_change(
    caller: &Caller,
    uri: &Uri,
    change: MemberChange,
) -> Result<ChangeResponse, Problem> {
    let (step, accepted) = parse_change_query(uri)?;
    let description = change.to_string();
    caller.revalidate_with_leader().await?;
    let outcome = caller
        .store()
        .await?
        .change_membership(&ChangeRequest {
            change,
            accepted,
            step,
        })
        .await?;
    Ok(ChangeResponse::new(description, step, outcome))
}

fn parse_change_query(uri: &Uri) -> Result<(ChangeMode, Option<Risk>), Problem> {
    let query = Parameters::parse(uri, &["dry_run", "accept"])?;
    let step = if query.flag("dry_run")? {
        ChangeMode::Plan
    } else {
        ChangeMode::Apply
    };
    let accepted = match query.get("accept") {
        None => None,
        Some(name) => Some(parse_risk(name)?),
    };
    Ok((step, accepted))
}

fn parse_risk(name: &str) -> Result<Risk, Problem> {
    Risk::ALL
        .into_iter()
        .find(|risk| risk.name() == name)
        .ok_or_else(|| {
            let names = Risk::ALL.map(Risk::name).join(", ");
            invalid(format!("accept: {name:?} must be one of {names}"))
        })
}

impl IntoResponse for ChangeResponse {
    fn into_response(self) -> Response {
        let object = format!(
            "{}{}",
            self.change,
            if self.dry_run { " (dry run)" } else { "" }
        );
        (Extension(AuditObject(object)), Json(self)).into_response()
    }
}

impl ChangeResponse {
    fn new(change: String, step: ChangeMode, outcome: ChangeOutcome) -> Self {
        Self {
            change,
            dry_run: step == ChangeMode::Plan,
            revision: outcome.revision,
            before: MembershipSummary::new(outcome.leader_before, outcome.before),
            after: MembershipSummary::new(outcome.leader_after, outcome.after),
        }
    }
}

impl MembershipSummary {
    fn new(leader: String, members: Vec<MemberSummary>) -> Self {
        let voters = members.iter().filter(|member| member.is_voter);
        let reachable = voters.clone().filter(|member| member.is_reachable).count();
        let quorum = quorum(voters.count());
        Self {
            leader: Some(leader).filter(|name| !name.is_empty()),
            quorum,
            failures_left: reachable.saturating_sub(quorum),
            members: members.into_iter().map(Member::from).collect(),
        }
    }
}

impl From<MemberSummary> for Member {
    fn from(member: MemberSummary) -> Self {
        let role = if member.is_voter { "voter" } else { "learner" };
        Self {
            id: member.id,
            name: member.name,
            role,
            reachable: member.is_reachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dry_run_and_named_risk() {
        for (uri, expected) in [
            ("/", Ok((ChangeMode::Apply, None))),
            ("/?dry_run=true", Ok((ChangeMode::Plan, None))),
            (
                "/?dry_run=false&accept=quorum",
                Ok((ChangeMode::Apply, Some(Risk::Quorum))),
            ),
            (
                "/?accept=even-voters",
                Ok((ChangeMode::Apply, Some(Risk::EvenVoters))),
            ),
            (
                "/?accept=all",
                Err("accept: \\\"all\\\" must be one of quorum, even-voters, no-downgrade"),
            ),
            ("/?force=quorum", Err("force: unknown parameter")),
            ("/?dry_run=yes", Err("expected true or false")),
        ] {
            match (parse_change_query(&uri.parse().unwrap()), expected) {
                (Ok(actual), Ok(expected)) => assert_eq!(actual, expected, "{uri}"),
                (Err(problem), Err(expected)) => {
                    assert!(
                        format!("{problem:?}").contains(expected),
                        "{uri}: {problem:?}"
                    );
                }
                (actual, _) => panic!("{uri}: {actual:?}"),
            }
        }
    }

    #[test]
    fn unreachable_voters_reduce_failures_left() {
        let member = |id: u64, is_voter, is_reachable| MemberSummary {
            id,
            name: format!("n{id}"),
            is_voter,
            is_reachable,
        };
        for (members, quorum, left) in [
            (vec![member(1, true, true)], 1, 0),
            (
                vec![
                    member(1, true, true),
                    member(2, true, true),
                    member(3, true, true),
                ],
                2,
                1,
            ),
            (
                vec![
                    member(1, true, true),
                    member(2, true, true),
                    member(3, true, false),
                ],
                2,
                0,
            ),
            (
                vec![
                    member(1, true, true),
                    member(2, true, false),
                    member(3, true, false),
                ],
                2,
                0,
            ),
            (
                vec![
                    member(1, true, true),
                    member(2, false, true),
                    member(3, false, true),
                ],
                1,
                0,
            ),
        ] {
            let summary = MembershipSummary::new("n1".to_owned(), members);
            assert_eq!(
                (summary.quorum, summary.failures_left),
                (quorum, left),
                "{summary:?}"
            );
        }
    }
}
