//! What all changes of the members have in common: they can be planned first, a risk is taken by its name, and the
//! answer has the members before and after.

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hearth_raft::{ChangeRequest, Changed, MemberChange, MemberSummary, Risk, Step, quorum};
use serde::Serialize;
use utoipa::{IntoParams, ToSchema};

use crate::audit::AuditObject;
use crate::http::problem::Problem;
use crate::http::request::caller::Caller;
use crate::http::request::parameters::{Parameters, invalid};

/// How far a change goes.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "says what is accepted; the parser refuses unknown and doubled parameters")]
pub(crate) struct ChangeQuery {
    /// Only say what the change would do, or why it is refused.
    dry_run: Option<bool>,
    /// The risk that a refusal named (`Hearth-Risk`), and that is taken.
    #[param(pattern = "^(quorum|even-voters|no-downgrade)$")]
    accept: Option<String>,
}

/// What a change did, or would do.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MembershipChange)]
pub(crate) struct Answer {
    /// The change in words: `remove n2`.
    change: String,
    /// Whether nothing was changed.
    dry_run: bool,
    /// Log index of the entry that made it; null when nothing had to be written.
    revision: Option<u64>,
    before: Composition,
    after: Composition,
}

/// The members at one moment.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MembershipComposition)]
struct Composition {
    /// Null while there is none.
    leader: Option<String>,
    /// Voters that must agree to a write.
    quorum: usize,
    /// Voters that may fail, beside those that do not answer already, before writes stop.
    failures_left: usize,
    members: Vec<Member>,
}

/// A member as the leader sees it.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MembershipStanding)]
struct Member {
    id: u64,
    name: String,
    /// `voter` or `learner`.
    role: &'static str,
    /// Whether the leader has heard of it within the last seconds.
    reachable: bool,
}

/// Makes a change, or plans it, as the query of the request says.
pub(super) async fn change(caller: &Caller, uri: &Uri, change: MemberChange) -> Result<Answer, Problem> {
    let (step, accepted) = how_far(uri)?;
    let words = change.to_string();
    caller.revalidate_with_leader().await?;
    let changed = caller.store().await?.change(&ChangeRequest { change, accepted, step }).await?;
    Ok(Answer::new(words, step, changed))
}

fn how_far(uri: &Uri) -> Result<(Step, Option<Risk>), Problem> {
    let query = Parameters::of(uri, &["dry_run", "accept"])?;
    let step = if query.flag("dry_run")? { Step::Plan } else { Step::Make };
    let accepted = match query.get("accept") {
        None => None,
        Some(name) => Some(risk(name)?),
    };
    Ok((step, accepted))
}

fn risk(name: &str) -> Result<Risk, Problem> {
    Risk::ALL.into_iter().find(|risk| risk.name() == name).ok_or_else(|| {
        let names = Risk::ALL.map(Risk::name).join(", ");
        invalid(format!("accept: {name:?} is none of {names}"))
    })
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        let object = format!("{}{}", self.change, if self.dry_run { " (dry run)" } else { "" });
        (Extension(AuditObject(object)), Json(self)).into_response()
    }
}

impl Answer {
    fn new(change: String, step: Step, changed: Changed) -> Self {
        Self {
            change,
            dry_run: step == Step::Plan,
            revision: changed.revision,
            before: Composition::new(changed.leader_before, changed.before),
            after: Composition::new(changed.leader_after, changed.after),
        }
    }
}

impl Composition {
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
        Self { id: member.id, name: member.name, role, reachable: member.is_reachable }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_risk_is_taken_by_its_name_only() {
        for (uri, expected) in [
            ("/", Ok((Step::Make, None))),
            ("/?dry_run=true", Ok((Step::Plan, None))),
            ("/?dry_run=false&accept=quorum", Ok((Step::Make, Some(Risk::Quorum)))),
            ("/?accept=even-voters", Ok((Step::Make, Some(Risk::EvenVoters)))),
            ("/?accept=all", Err("accept: \\\"all\\\" is none of quorum, even-voters, no-downgrade")),
            ("/?force=quorum", Err("force: not known here")),
            ("/?dry_run=yes", Err("neither true nor false")),
        ] {
            match (how_far(&uri.parse().unwrap()), expected) {
                (Ok(got), Ok(expected)) => assert_eq!(got, expected, "{uri}"),
                (Err(problem), Err(expected)) => {
                    assert!(format!("{problem:?}").contains(expected), "{uri}: {problem:?}");
                }
                (got, _) => panic!("{uri}: {got:?}"),
            }
        }
    }

    #[test]
    fn voters_that_do_not_answer_have_failed_already() {
        let member = |id: u64, is_voter, is_reachable| MemberSummary {
            id,
            name: format!("n{id}"),
            is_voter,
            is_reachable,
        };
        for (members, quorum, left) in [
            (vec![member(1, true, true)], 1, 0),
            (vec![member(1, true, true), member(2, true, true), member(3, true, true)], 2, 1),
            (vec![member(1, true, true), member(2, true, true), member(3, true, false)], 2, 0),
            (vec![member(1, true, true), member(2, true, false), member(3, true, false)], 2, 0),
            (vec![member(1, true, true), member(2, false, true), member(3, false, true)], 1, 0),
        ] {
            let shown = Composition::new("n1".to_owned(), members);
            assert_eq!((shown.quorum, shown.failures_left), (quorum, left), "{shown:?}");
        }
    }
}
