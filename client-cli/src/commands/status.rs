//! `hearth status`: every member, and one line about the whole.

use std::time::Duration;

use super::failure::Failure;
use super::health::compare_clusters;
use super::output::{Colour, Format, Output};
use super::text::{printable, size};
use crate::client::Client;
use crate::cluster::{ClusterStatus, Member, Role, State};

/// How long to wait for the cluster IDs of the other endpoints.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(2);

/// Shows the cluster as the node that answers sees it.
///
/// A table with one row per member and a summary, or the server's JSON.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
ROLE   voter: writes wait for a majority of them
       learner: it has all data and no vote
       spare: a learner that gets its vote once the voters are odd in number with it
STATE  leader, follower, learner, or candidate: it stands for election
       unreachable: the node that was asked gets no answer from it
       awaited: its place is made, and it has not come yet
HTTP   where it answers clients
LAG    how many changes it has still to apply

With --wide also PEER, where the other nodes reach it; LOG and APPLIED, the last entry in its log and in its data.
The level is what all members can do; `hearth cluster upgrade` raises it after an upgrade.

Exit code 1 without a quorum, if the node was removed, or if the endpoints belong to different clusters.
With -o json: the answer of GET /v1/cluster.")]
pub struct Status {
    /// Show all that is known of each member
    #[arg(long)]
    pub wide: bool,
}

impl Status {
    /// Asks the cluster and writes the table, or the JSON.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let cluster = client.cluster().await?;
        match output.format {
            Format::Json => output.json(&cluster)?,
            Format::Table => self.show(&cluster, output)?,
        }
        output.finish()?;
        compare_clusters(client, COMPARE_TIMEOUT).await?;
        let is_available = cluster.removed.is_none() && cluster.voters_reachable() >= cluster.quorum();
        if is_available { Ok(()) } else { Err(Failure::Reported) }
    }

    fn show(&self, cluster: &ClusterStatus, output: &mut Output<'_>) -> Result<(), Failure> {
        if self.wide {
            output.table(WIDE_HEADER, cluster.members.iter().map(wide_row).collect())?;
        } else {
            output.table(HEADER, cluster.members.iter().map(row).collect())?;
        }
        for member in cluster.members.iter().filter(|member| !member.awaited) {
            if let Some(error) = &member.error {
                output.line(&printable(&silence(member, error)))?;
            }
        }
        output.line("")?;
        if let Some(why) = &cluster.removed {
            let what = format!("{} IS NO MEMBER ANY MORE: ", printable(&cluster.node));
            return output.line(&(output.paint(Colour::Red, &what) + &printable(why)));
        }
        let is_lost = cluster.voters_reachable() < cluster.quorum();
        let lost = if is_lost { output.paint(Colour::Red, "QUORUM LOST: ") } else { String::new() };
        output.line(&(lost + &summary(cluster)))?;
        if cluster.changing {
            output.line("a change of the voters has begun and is not done")?;
        }
        Ok(())
    }
}

const HEADER: [&str; 5] = ["NODE", "ROLE", "STATE", "HTTP", "LAG"];

const WIDE_HEADER: [&str; 14] = [
    "NODE",
    "ID",
    "ROLE",
    "STATE",
    "HTTP",
    "PEER",
    "VERSION",
    "TERM",
    "LOG",
    "APPLIED",
    "LAG",
    "KEYS",
    "DATA",
    "DISK FREE",
];

fn row(member: &Member) -> [String; 5] {
    [
        member.name.clone(),
        role(member),
        if member.awaited { "awaited" } else { state(member.state) }.to_owned(),
        member.http.clone().unwrap_or_else(unknown),
        number(member.lag),
    ]
}

fn wide_row(member: &Member) -> [String; 14] {
    let [name, role, state, http, lag] = row(member);
    [
        name,
        member.id.to_string(),
        role,
        state,
        http,
        member.peer.clone(),
        member.version.clone().unwrap_or_else(unknown),
        number(member.term),
        number(member.last_log_index),
        number(member.applied_index),
        lag,
        number(member.keys),
        member.data_bytes.map_or_else(unknown, size),
        member.disk_free_bytes.map_or_else(unknown, size),
    ]
}

fn number(value: Option<u64>) -> String {
    value.map_or_else(unknown, |value| value.to_string())
}

fn unknown() -> String {
    "-".to_owned()
}

/// `n4 does not answer at 127.0.0.1:7083: Connection refused`, from the error that the server gives for it:
/// `not sent: 127.0.0.1:7083: Connection refused (os error 111)`.
fn silence(member: &Member, error: &str) -> String {
    let Member { name, peer, .. } = member;
    let cause = error.trim_start_matches("not sent: ").trim_start_matches(&format!("{peer}: "));
    let cause = cause.split(" (os error ").next().unwrap_or(cause);
    format!("{name} does not answer at {peer}: {cause}")
}

/// `voter`, `learner`, or `spare` for a learner that gets a vote when it has caught up and one more is of use.
fn role(member: &Member) -> String {
    let role = match (member.role, member.wanted_role) {
        (Role::Voter, _) => "voter",
        (Role::Learner, Some(Role::Voter)) => "spare",
        (Role::Learner, _) => "learner",
        (Role::Unknown, _) => "unknown",
    };
    match &member.replaces {
        Some(old) => format!("{role}, for {old}"),
        None => role.to_owned(),
    }
}

fn state(state: State) -> &'static str {
    match state {
        State::Leader => "leader",
        State::Follower => "follower",
        State::Candidate => "candidate",
        State::Learner => "learner",
        State::Unreachable => "unreachable",
        State::Unknown => "unknown",
    }
}

/// `quorum 2 of 3, 3 voters reachable; leader n2; term 3; revision 123; level 4 (as n1 sees it)`
fn summary(cluster: &ClusterStatus) -> String {
    let (voters, reachable, quorum) = (cluster.voters(), cluster.voters_reachable(), cluster.quorum());
    let leader =
        cluster.leader.as_deref().map_or_else(|| "no leader".to_owned(), |name| format!("leader {name}"));
    printable(&format!(
        "quorum {quorum} of {voters}, {reachable} voter{} reachable; {leader}; term {}; revision {}; \
         level {} (as {} sees it)",
        if reachable == 1 { "" } else { "s" },
        cluster.term,
        cluster.revision,
        cluster.level,
        cluster.node,
    ))
}
