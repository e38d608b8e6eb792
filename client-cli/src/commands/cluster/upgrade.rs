//! `hearth cluster upgrade`

use serde::Serialize;

use super::change::{Consent, make_and_tell};
use crate::client::Client;
use crate::cluster::{ClusterStatus, Member};
use crate::commands::failure::Failure;
use crate::commands::output::{Format, Output};
use crate::error::{Error, Outcome};
use crate::membership::{Change, Step};

/// The risk that `--commit` takes by its meaning.
const NO_DOWNGRADE: &str = "no-downgrade";

/// Shows what the cluster could use, and has it used with --commit.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A cluster whose nodes were all upgraded goes on as one of the release before, which can still be used again, until \
--commit raises its level.
With -o json: {\"level\",\"members\":[{\"name\",\"version\",\"level\"}],\"possible\",\"reason\"}, and with --commit the answer \
of POST /v1/cluster/upgrade.")]
pub struct Upgrade {
    /// Raise the level; the release before cannot be used any more then
    #[arg(long)]
    pub commit: bool,
    /// Do not ask
    #[arg(long, requires = "commit")]
    pub yes: bool,
}

/// Whether the level can be raised.
#[derive(Serialize)]
struct Shown<'a> {
    level: u16,
    members: Vec<Knows<'a>>,
    possible: bool,
    /// Why not.
    reason: Option<&'a str>,
}

/// The newest level that a member can do; `None` while it is not known.
#[derive(Serialize)]
struct Knows<'a> {
    name: &'a str,
    version: Option<&'a str>,
    level: Option<u16>,
}

impl Upgrade {
    /// Shows it, or does it.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        if self.commit {
            let consent = Consent { dry_run: false, yes: self.yes, force: Some(NO_DOWNGRADE.to_owned()) };
            return match make_and_tell(&Change::Upgrade, &consent, client, output).await {
                // It is as it is wanted.
                Err(Failure::Client(error)) if error.has_code("pointless_change") => {
                    output.note("the cluster uses all that its members know already");
                    Ok(())
                }
                done => done,
            };
        }
        let cluster = client.cluster().await?;
        let reason = match client.change_members(&Change::Upgrade, Step::Plan, Some(NO_DOWNGRADE)).await {
            Ok(_) => None,
            Err(Error::Api(problem)) if problem.status == 409 && problem.outcome == Outcome::NotApplied => {
                Some(problem.detail)
            }
            Err(error) => return Err(error.into()),
        };
        match output.format {
            Format::Json => output.json(&Shown {
                level: cluster.level,
                members: cluster.members.iter().map(knows).collect(),
                possible: reason.is_none(),
                reason: reason.as_deref(),
            }),
            Format::Table => show(&cluster, reason.as_deref(), output),
        }
    }
}

fn knows(member: &Member) -> Knows<'_> {
    Knows { name: &member.name, version: member.version.as_deref(), level: member.level_max }
}

fn show(cluster: &ClusterStatus, reason: Option<&str>, output: &mut Output<'_>) -> Result<(), Failure> {
    let row = |member: &Member| {
        let level = member.level_max.map_or_else(|| "-".to_owned(), |level| format!("level {level}"));
        [member.name.clone(), member.version.clone().unwrap_or_else(|| "-".to_owned()), level]
    };
    output.table(["NODE", "VERSION", "KNOWS"], cluster.members.iter().map(row).collect())?;
    output.line("")?;
    let newest = cluster.members.iter().filter_map(|member| member.level_max).max().unwrap_or(cluster.level);
    if newest > cluster.level {
        output.line(&format!("the cluster is at level {}", cluster.level))?;
        output.line(&format!("level {newest} is available: see the release notes for its features"))?;
    }
    match reason {
        Some(reason) => output.line(reason),
        None => output.line(
            "use it with `hearth cluster upgrade --commit`; the release before cannot be used any more then",
        ),
    }
}
