//! `hearth cluster upgrade`

use hearth_client::client::Client;
use hearth_client::cluster::{ClusterStatus, Member};
use hearth_client::error::{Code, Error, Outcome};
use hearth_client::membership::{ChangeMode, MembershipChange};
use hearthdb_model::level::LEVEL_LATEST;
use serde::Serialize;

use super::change::{ConfirmArgs, apply_and_report};
use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::{Format, Output};

/// The risk that `--commit` accepts implicitly.
const NO_DOWNGRADE_RISK: &str = "no-downgrade";

/// Shows whether the cluster's feature level can be raised, and raises it with --commit.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "After all nodes have been upgraded, the cluster stays at the previous release's \
        feature level and can still be downgraded, until --commit raises the level.\n\
        With -o json: \
        {\"level\",\"members\":[{\"name\",\"version\",\"level\"}],\"possible\",\"reason\"}, or \
        with --commit the response of POST /v1/cluster/upgrade."
)]
pub struct Upgrade {
    /// Raise the feature level. Downgrading to the previous release is then no longer possible
    #[arg(long)]
    pub commit: bool,
    /// Skip the confirmation prompt
    #[arg(long, requires = "commit")]
    pub yes: bool,
}

/// JSON output: whether the feature level can be raised.
#[derive(Serialize)]
struct UpgradeOutput<'a> {
    level: u16,
    members: Vec<MemberLevel<'a>>,
    possible: bool,
    /// The reason why the level cannot be raised.
    reason: Option<&'a str>,
}

/// A member's version and highest supported feature level, where known.
#[derive(Serialize)]
struct MemberLevel<'a> {
    name: &'a str,
    version: Option<&'a str>,
    level: Option<u16>,
}

impl Upgrade {
    /// Prints the upgrade status, or commits the upgrade.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let cluster = client.cluster().await?;
        if self.commit {
            self.raise_level(&cluster, client, output).await
        } else {
            report(&cluster, client, output).await
        }
    }

    async fn raise_level(
        self,
        cluster: &ClusterStatus,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let force = Some(NO_DOWNGRADE_RISK.to_owned());
        let confirm = ConfirmArgs { dry_run: false, yes: self.yes, force };
        match apply_and_report(&MembershipChange::Upgrade, &confirm, client, output).await {
            Err(Failure::Client(error)) if error.has_code(Code::NoOpChange) => {
                if let Some(reason) = describe_outdated_members(cluster) {
                    return Err(Failure::Failed(reason));
                }
                // Not a failure, so that a script can repeat the command.
                output.note(
                    "the cluster is already at the highest feature level that its members support",
                );
                Ok(())
            }
            result => result,
        }
    }
}

async fn report(
    cluster: &ClusterStatus,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let reason = refusal_reason(cluster, client).await?;
    match output.format {
        Format::Json => output.json(&UpgradeOutput {
            level: cluster.level,
            members: cluster.members.iter().map(member_level).collect(),
            possible: reason.is_none(),
            reason: reason.as_deref(),
        }),
        Format::Table => print_status(cluster, reason.as_deref(), output),
    }
}

/// Returns the reason why the leader would refuse to raise the level, if there is one.
async fn refusal_reason(
    cluster: &ClusterStatus,
    client: &Client,
) -> Result<Option<String>, Failure> {
    let (change, accepted) = (MembershipChange::Upgrade, Some(NO_DOWNGRADE_RISK));
    match client.change_membership(&change, ChangeMode::DryRun, accepted).await {
        Ok(_) => Ok(None),
        Err(Error::Api(problem)) if problem.has_code(Code::NoOpChange) => {
            Ok(describe_outdated_members(cluster).or(Some(problem.detail)))
        }
        Err(Error::Api(problem))
            if problem.status == 409 && problem.outcome == Outcome::NotApplied =>
        {
            Ok(Some(problem.detail))
        }
        Err(error) => Err(error.into()),
    }
}

/// Names the members that run the previous release. If the leader is one of them, it knows no higher
/// level, and responds as if the upgrade had been committed.
fn describe_outdated_members(cluster: &ClusterStatus) -> Option<String> {
    let levels = cluster.members.iter().filter_map(|member| member.level_max);
    let highest_level = levels.fold(LEVEL_LATEST, u16::max);
    let is_outdated =
        |member: &&Member| member.level_max.is_some_and(|level| level < highest_level);
    let outdated = cluster.members.iter().filter(is_outdated);
    let names: Vec<_> = outdated.map(|member| member.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "some members still run the previous release: {}. Upgrade and restart every member first",
            names.join(", ")
        )
    })
}

fn member_level(member: &Member) -> MemberLevel<'_> {
    MemberLevel { name: &member.name, version: member.version.as_deref(), level: member.level_max }
}

fn print_status(
    cluster: &ClusterStatus,
    reason: Option<&str>,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let row = |member: &Member| {
        let level =
            member.level_max.map_or_else(|| "-".to_owned(), |level| format!("level {level}"));
        [member.name.clone(), member.version.clone().unwrap_or_else(|| "-".to_owned()), level]
    };
    output.table(["NODE", "VERSION", "SUPPORTS"], cluster.members.iter().map(row).collect())?;
    output.line("")?;
    let highest_level =
        cluster.members.iter().filter_map(|member| member.level_max).max().unwrap_or(cluster.level);
    if highest_level > cluster.level {
        output.line(&format!("the cluster is at feature level {}", cluster.level))?;
        output.line(&format!(
            "feature level {highest_level} is available: see the release notes for details"
        ))?;
    }
    match reason {
        Some(reason) => output.line(reason),
        None => output.line(&format!(
            "enable it with `{}`. Downgrading to the previous release is then no longer possible",
            next_command("hearth cluster upgrade", &[], "--commit")
        )),
    }
}
