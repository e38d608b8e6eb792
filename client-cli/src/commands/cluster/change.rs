//! What all changes have in common: the table, the question, the risk.

use std::io::{self, Write};

use clap::Args;

use crate::client::Client;
use crate::cluster::Role;
use crate::commands::confirm::{confirm, needs_terminal};
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::membership::{Change, Changed, Member, Membership, Step};

/// How a change is agreed to.
#[derive(Debug, Default, Args)]
pub struct Consent {
    /// Only show what would change, or why it is refused
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Take the risk that a refusal named
    #[arg(long, value_name = "RISK")]
    pub force: Option<String>,
}

/// Makes the change once it is agreed to, and shows the members before and after. `None` when it was only to be shown.
///
/// [`Failure::Usage`] when nobody can be asked; nothing was sent then.
pub(super) async fn make(
    change: &Change,
    consent: &Consent,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<Option<Changed>, Failure> {
    let accepted = consent.force.as_deref();
    if consent.yes {
        let changed = client.change_members(change, Step::Make, accepted).await?;
        if output.format == Format::Table {
            show(&changed, output)?;
        }
        return Ok(Some(changed));
    }
    if !consent.dry_run {
        needs_terminal("a change of the members is asked for")?;
    }
    let planned = client.change_members(change, Step::Plan, accepted).await?;
    if consent.dry_run {
        match output.format {
            Format::Json => output.json(&planned)?,
            Format::Table => show(&planned, output)?,
        }
        return Ok(None);
    }
    show_before_question(&planned, output, io::stderr())?;
    confirm(&question(&planned.change))?;
    Ok(Some(client.change_members(change, Step::Make, accepted).await?))
}

/// The same, and then says that it is done.
pub(super) async fn make_and_tell(
    change: &Change,
    consent: &Consent,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let Some(changed) = make(change, consent, client, output).await? else { return Ok(()) };
    match output.format {
        Format::Json => output.json(&changed),
        Format::Table => tell(&changed, output),
    }
}

/// Writes `done: remove n2, revision 7`.
fn tell(changed: &Changed, output: &mut Output<'_>) -> Result<(), Failure> {
    let revision = changed.revision.map(|revision| format!(", revision {revision}")).unwrap_or_default();
    output.line(&format!("\ndone: {}{revision}", changed.change))
}

/// `Remove n2?`
fn question(change: &str) -> String {
    let mut letters = change.chars();
    let first = letters.next().map(|letter| letter.to_uppercase().to_string()).unwrap_or_default();
    format!("{first}{}?", letters.as_str())
}

/// Shows what the question is about. With JSON it goes to `stderr`, as the question does: a program reads the result.
pub(super) fn show_before_question(
    planned: &Changed,
    output: &mut Output<'_>,
    stderr: impl Write,
) -> Result<(), Failure> {
    match output.format {
        Format::Json => show(planned, &mut Output::to_writers(Format::Table, stderr, io::sink()))?,
        Format::Table => show(planned, output)?,
    }
    output.finish()
}

/// The members, who leads, and the quorum, before and after.
fn show(changed: &Changed, output: &mut Output<'_>) -> Result<(), Failure> {
    let (before, after) = (&changed.before, &changed.after);
    let mut members: Vec<&Member> = before.members.iter().chain(&after.members).collect();
    members.sort_by_key(|member| member.id);
    members.dedup_by_key(|member| member.id);
    let mut rows: Vec<[String; 3]> = members
        .iter()
        .map(|member| [member.name.clone(), cell(before, member.id), cell(after, member.id)])
        .collect();
    let both = |name: &str, of: fn(&Membership) -> String| [name.to_owned(), of(before), of(after)];
    rows.push(Default::default());
    rows.push(both("quorum", |now| format!("{} of {}", now.quorum, now.voters())));
    rows.push(both("may fail", |now| now.failures_left.to_string()));
    output.table(["NODE", "BEFORE", "AFTER"], rows)?;
    if after.voters() != before.voters() && after.voters().is_multiple_of(2) {
        output.line("\nan even number of voters survives no more failures than one voter less")?;
    }
    Ok(())
}

/// `leader`, `voter`, `learner, silent`, or `-` for one that is not there.
fn cell(members: &Membership, id: u64) -> String {
    let Some(member) = members.members.iter().find(|member| member.id == id) else { return "-".to_owned() };
    let role = match member.role {
        Role::Voter if members.leader.as_ref() == Some(&member.name) => "leader",
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Unknown => "unknown",
    };
    if member.reachable { role.to_owned() } else { format!("{role}, silent") }
}
