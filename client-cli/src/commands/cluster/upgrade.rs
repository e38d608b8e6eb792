//! `hearth cluster upgrade`

use hearth_client::client::Client;
use hearth_client::cluster::{ClusterStatus, Member};
use hearth_client::error::{Code, Error, Outcome};
use hearth_client::membership::{ChangeMode, MembershipChange};
use hearth_client::tokens::TokenSource;
use serde::Serialize;

use super::change::{ConfirmArgs, apply_and_report};
use crate::support::failure::Failure;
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
        if cluster.level < 9 && cluster.members.iter().all(|it| it.level_max >= Some(9)) {
            let has_unbound = review_credentials(client, output).await?;
            if has_unbound && self.commit {
                let message = "the upgrade would lock out certificates that are in use. Bind or \
                    revoke them in security.tokens first";
                return Err(Failure::Failed(message.to_owned()));
            }
        }
        if self.commit {
            let confirm_args = ConfirmArgs {
                dry_run: false,
                yes: self.yes,
                force: Some(NO_DOWNGRADE_RISK.to_owned()),
            };
            return match apply_and_report(&MembershipChange::Upgrade, &confirm_args, client, output)
                .await
            {
                // The cluster is already in the requested state.
                Err(Failure::Client(error)) if error.has_code(Code::NoOpChange) => {
                    output.note(
                        "the cluster is already at the highest feature level that its members \
                         support",
                    );
                    Ok(())
                }
                result => result,
            };
        }
        let reason = match client
            .change_membership(
                &MembershipChange::Upgrade,
                ChangeMode::DryRun,
                Some(NO_DOWNGRADE_RISK),
            )
            .await
        {
            Ok(_) => None,
            Err(Error::Api(problem))
                if problem.status == 409 && problem.outcome == Outcome::NotApplied =>
            {
                Some(problem.detail)
            }
            Err(error) => return Err(error.into()),
        };
        match output.format {
            Format::Json => output.json(&UpgradeOutput {
                level: cluster.level,
                members: cluster.members.iter().map(member_level).collect(),
                possible: reason.is_none(),
                reason: reason.as_deref(),
            }),
            Format::Table => print_status(&cluster, reason.as_deref(), output),
        }
    }
}

/// Lists the credentials that feature level 9 ends, or that 0.3.0 may have issued too freely.
/// Returns whether a certificate would lose its role.
async fn review_credentials(client: &Client, output: &mut Output<'_>) -> Result<bool, Failure> {
    output.note(
        "feature level 9 ignores roles in a certificate's OU. Only the certificates that were used \
         since the nodes started are listed here",
    );
    output.note(
        "feature level 9 ends all login tokens. Restart the etcd clients that do not log in again",
    );
    let tokens = client.tokens().await?.items;
    for token in &tokens {
        let (name, role) = (&token.name, token.role.map(|it| it.to_string()).unwrap_or_default());
        match token.source {
            TokenSource::Cluster if !token.expired => output.note(&format!(
                "API token {name} has the role {role}. If you did not create it, run `hearth token \
                 revoke {name}`"
            )),
            TokenSource::CertificateUnit => output.note(&format!(
                "certificate {name} will lose the role {role}. Add a [[certificate]] entry to \
                 security.tokens on every node first"
            )),
            _ => {}
        }
    }
    Ok(tokens.iter().any(|token| token.source == TokenSource::CertificateUnit))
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
        None => output.line(
            "enable it with `hearth cluster upgrade --commit`. Downgrading to the previous \
             release is then no longer possible",
        ),
    }
}
