//! Shared handling for membership changes: dry runs, accepting a named risk, and a response that
//! lists the members before and after.

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hearthdb_api::membership::{MemberRole, MemberSummary, Membership, MembershipChangeResponse};
use hearthdb_raft::{ChangeMode, ChangeOutcome, ChangeRequest, MemberChange, Risk, quorum};
use hearthdb_server::connections::parameters::{Parameters, invalid_parameter};
use hearthdb_server::request::caller::Caller;
use hearthdb_server::request::problem::Problem;

use crate::response::AuditObject;

/// Query parameters of a membership change.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ChangeQuery {
    /// Report what the change would do, or why it would be rejected, without applying it.
    dry_run: Option<bool>,
    /// The risk to accept, as named in the `Hearth-Risk` header of an earlier rejection.
    #[param(pattern = "^(quorum|even-voters|no-downgrade)$")]
    accept: Option<String>,
}

/// Applies `change` or performs a dry run, depending on the query parameters in `uri`.
pub(super) async fn execute_change(
    caller: &Caller,
    uri: &Uri,
    change: MemberChange,
) -> Result<Response, Problem> {
    let (mode, accepted_risk) = parse_change_query(uri)?;
    let description = change.to_string();
    caller.check_with_leader().await?;
    let store = caller.store().await?;
    let outcome =
        store.change_membership(&ChangeRequest { change, accepted: accepted_risk, mode }).await?;
    Ok(change_response(description, mode, outcome))
}

fn parse_change_query(uri: &Uri) -> Result<(ChangeMode, Option<Risk>), Problem> {
    let query = Parameters::parse(uri, &["dry_run", "accept"])?;
    let mode = if query.flag("dry_run")? { ChangeMode::DryRun } else { ChangeMode::Apply };
    Ok((mode, query.get("accept").map(parse_risk).transpose()?))
}

fn parse_risk(name: &str) -> Result<Risk, Problem> {
    Risk::ALL.into_iter().find(|risk| risk.name() == name).ok_or_else(|| {
        let names = Risk::ALL.map(Risk::name).join(", ");
        invalid_parameter(format!("accept: {name:?} must be one of {names}"))
    })
}

fn change_response(change: String, mode: ChangeMode, outcome: ChangeOutcome) -> Response {
    let dry_run = mode == ChangeMode::DryRun;
    let object = format!("{change}{}", if dry_run { " (dry run)" } else { "" });
    let body = MembershipChangeResponse {
        change,
        dry_run,
        log_index: outcome.log_index,
        before: summarize_membership(outcome.leader_before, outcome.before),
        after: summarize_membership(outcome.leader_after, outcome.after),
    };
    (Extension(AuditObject(object)), Json(body)).into_response()
}

fn summarize_membership(leader: String, members: Vec<hearthdb_raft::MemberSummary>) -> Membership {
    let voters = members.iter().filter(|member| member.is_voter);
    let reachable = voters.clone().filter(|member| member.is_reachable).count();
    let quorum = quorum(voters.count());
    let members = members.into_iter().map(|member| MemberSummary {
        id: member.id,
        name: member.name,
        role: if member.is_voter { MemberRole::Voter } else { MemberRole::Learner },
        reachable: member.is_reachable,
    });
    Membership {
        leader: Some(leader).filter(|name| !name.is_empty()),
        quorum,
        failures_left: reachable.saturating_sub(quorum),
        members: members.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_voters_reduce_failures_left() {
        // Whether a member is a voter, and whether it is reachable.
        let (up, down, learner) = ((true, true), (true, false), (false, true));
        for (states, expected) in [
            (&[up][..], (1, 0)),
            (&[up, up, up], (2, 1)),
            (&[up, up, down], (2, 0)),
            (&[up, down, down], (2, 0)),
            (&[up, learner, learner], (1, 0)),
        ] {
            let members = (1..).zip(states).map(|(id, &(is_voter, is_reachable))| {
                hearthdb_raft::MemberSummary { id, name: format!("n{id}"), is_voter, is_reachable }
            });
            let summary = summarize_membership("n1".to_owned(), members.collect());
            assert_eq!((summary.quorum, summary.failures_left), expected, "{summary:?}");
        }
    }
}
