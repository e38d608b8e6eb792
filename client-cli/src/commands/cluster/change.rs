//! Logic shared by all membership changes: preview, confirmation and risk override.

use std::io::{self, Write};

use clap::Args;
use hearth_client::client::Client;
use hearth_client::cluster::Role;
use hearth_client::membership::{
    ChangeMode, MemberSummary, Membership, MembershipChange, MembershipChangeResponse,
};

use crate::support::confirm::{confirm, require_terminal};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::progress::with_spinner;

/// Options for confirming a membership change.
#[derive(Debug, Default, Args)]
pub struct ConfirmArgs {
    /// Show what would change, or why the change would be rejected, without applying it
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub yes: bool,
    /// Apply the change despite the named risk (shown in the error message)
    #[arg(long, value_name = "RISK")]
    pub force: Option<String>,
}

/// Applies the change after confirmation and prints the membership before and after. Returns `None`
/// for a dry run.
///
/// Returns [`Failure::Usage`], without sending any request, if confirmation is required and stdin
/// is not a terminal.
pub(super) async fn apply_change(
    change: &MembershipChange,
    confirm_args: &ConfirmArgs,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<Option<MembershipChangeResponse>, Failure> {
    let send = |mode| {
        let response = client.change_membership(change, mode, confirm_args.force.as_deref());
        with_spinner("waiting for the cluster", response)
    };
    if confirm_args.yes {
        let response = send(ChangeMode::Apply).await?;
        if output.format == Format::Table {
            print_change(&response, output)?;
        }
        return Ok(Some(response));
    }
    if !confirm_args.dry_run {
        require_terminal("a membership change requires confirmation")?;
    }
    let planned = send(ChangeMode::DryRun).await?;
    if confirm_args.dry_run {
        match output.format {
            Format::Json => output.json(&planned)?,
            Format::Table => print_change(&planned, output)?,
        }
        return Ok(None);
    }
    print_preview(&planned, output, io::stderr())?;
    confirm(&prompt_for(&planned.change))?;
    Ok(Some(send(ChangeMode::Apply).await?))
}

/// Applies the change after confirmation and prints the result.
pub(super) async fn apply_and_report(
    change: &MembershipChange,
    confirm_args: &ConfirmArgs,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let Some(response) = apply_change(change, confirm_args, client, output).await? else {
        return Ok(());
    };
    let index = response.log_index.map(|index| format!(", log index {index}"));
    let text = format!("\ndone: {}{}", response.change, index.unwrap_or_default());
    output.json_or_line(&response, &text)
}

/// Turns a change description into a prompt such as `Remove n2?`.
fn prompt_for(change: &str) -> String {
    let mut letters = change.chars();
    let first = letters.next().map_or_default(|letter| letter.to_uppercase().to_string());
    format!("{first}{}?", letters.as_str())
}

/// Prints the planned change before the prompt. With JSON output it goes to `stderr`, like the
/// prompt, so that stdout stays machine-readable.
pub(super) fn print_preview(
    planned: &MembershipChangeResponse,
    output: &mut Output<'_>,
    stderr: impl Write,
) -> Result<(), Failure> {
    match output.format {
        Format::Json => {
            print_change(planned, &mut Output::to_writers(Format::Table, stderr, io::sink()))?
        }
        Format::Table => print_change(planned, output)?,
    }
    output.flush()
}

/// Prints the members, the leader and the quorum, before and after the change.
fn print_change(
    response: &MembershipChangeResponse,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let (before, after) = (&response.before, &response.after);
    let mut members: Vec<&MemberSummary> = before.members.iter().chain(&after.members).collect();
    members.sort_by_key(|member| member.id);
    members.dedup_by_key(|member| member.id);
    let mut rows: Vec<[String; 3]> = members
        .iter()
        .map(|member| {
            [member.name.clone(), format_role(before, member.id), format_role(after, member.id)]
        })
        .collect();
    let comparison_row = |name: &str, value_of: fn(&Membership) -> String| {
        [name.to_owned(), value_of(before), value_of(after)]
    };
    rows.push(Default::default());
    rows.push(comparison_row("quorum", |membership| {
        format!("{} of {}", membership.quorum, membership.voter_count())
    }));
    rows.push(comparison_row("failure tolerance", |membership| {
        membership.failures_left.to_string()
    }));
    output.table(["NODE", "BEFORE", "AFTER"], rows)?;
    if after.voter_count() != before.voter_count() && after.voter_count().is_multiple_of(2) {
        output
            .line("\nan even number of voters tolerates no more failures than one voter fewer")?;
    }
    Ok(())
}

/// Formats a member's role, such as `leader`, `voter` or `learner, unreachable`. Returns `-` for a
/// non-member.
fn format_role(membership: &Membership, id: u64) -> String {
    let Some(member) = membership.members.iter().find(|member| member.id == id) else {
        return "-".to_owned();
    };
    let role = match member.role {
        Role::Voter if membership.leader.as_ref() == Some(&member.name) => "leader",
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Unknown => "unknown",
    };
    if member.reachable { role.to_owned() } else { format!("{role}, unreachable") }
}
