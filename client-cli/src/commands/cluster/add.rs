//! `hearth cluster add`

use hearth_client::client::Client;
use hearth_client::endpoint::{Endpoint, is_loopback};
use hearth_client::membership::{MembershipChange, MembershipChangeResponse, NewMember, NewRole};
use serde::Serialize;

use super::change::{ConfirmArgs, apply_change};
use super::start::{
    NewNode, Tokens, cannot_reach_members, issue_credentials_command, start_command,
};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};

/// Reserves a member ID for a new node and prints the command that starts it.
#[derive(Debug, clap::Args)]
#[command(after_help = "The new member first catches up with the cluster. It is then promoted \
        automatically if doing so results in an odd number of voters. Otherwise it remains a \
        standby learner and is promoted together with the next new member.\n\
        With -o json: the response of POST /v1/cluster/members, plus the command for the new \
        machine in \"start\" if the join addresses could be retrieved.")]
pub struct Add {
    /// Name of the new member. Must be unique in the cluster
    pub name: String,
    /// Peer address of the new member
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Endpoint,
    /// Client address of the new member [default: the peer host, on port 8080 or the next port not
    /// used by a member on that host]
    #[arg(long, value_name = "HOST:PORT")]
    pub http: Option<Endpoint>,
    /// Add a permanent learner. It serves reads and compute requests but never votes, and writes do
    /// not wait for it
    #[arg(long)]
    pub learner: bool,
    #[command(flatten)]
    confirm_args: ConfirmArgs,
}

/// JSON output: the membership change and the start command.
#[derive(Serialize)]
struct AddOutput<'a> {
    #[serde(flatten)]
    changed: &'a MembershipChangeResponse,
    /// Omitted if the join addresses could not be retrieved.
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<&'a str>,
}

impl Add {
    /// Reserves the member ID.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let node = NewNode {
            name: &self.name,
            peer: &self.peer,
            http: self.http.as_ref(),
            is_learner: self.learner,
            replaces: None,
            is_secured: client.endpoints().any(Endpoint::is_tls),
            tokens: Tokens::of_members(client).await,
        };
        reserve_member(&node, &self.confirm_args, client, output).await
    }
}

/// Reserves a member ID for `node` and prints how to start it.
pub(super) async fn reserve_member(
    node: &NewNode<'_>,
    confirm_args: &ConfirmArgs,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let change = MembershipChange::Add(NewMember {
        name: node.name.to_owned(),
        peer: Some(node.peer.authority()),
        http: node.http.map(Endpoint::authority),
        role: if node.is_learner { NewRole::Learner } else { NewRole::Voter },
        replaces: node.replaces.map(str::to_owned),
    });
    let Some(response) = apply_change(&change, confirm_args, client, output).await? else {
        return Ok(());
    };
    if output.format == Format::Table {
        let pending = match node.replaces {
            Some(old) => {
                format!("{old} remains a member until {} has started and caught up", node.name)
            }
            None => format!("{} becomes a member when it starts", node.name),
        };
        output.line(&format!("\nreserved a member ID for {}; {pending}", node.name))?;
        output.flush()?;
    }
    // The member ID is already reserved, so a failure of this request must not be reported as a
    // failure of the change.
    let cluster = client.cluster().await;
    match cluster.as_ref().ok().and_then(super::program::advice) {
        Some(advice) if output.format == Format::Table => output.line(&advice)?,
        Some(advice) => output.note(&advice),
        None => {}
    }
    match &cluster {
        Err(error) => {
            output.note(&format!(
                "the member ID is reserved, but the join addresses could not be retrieved: {error}"
            ));
        }
        Ok(cluster) if cannot_reach_members(node, cluster) => output.note(&format!(
            "{} cannot reach the members because they have only loopback addresses. Restart them \
             with --peer-advertise",
            node.peer.host()
        )),
        Ok(_) => {}
    }
    let start = cluster.map(|cluster| start_command(node, &cluster));
    match (output.format, start) {
        (Format::Json, start) => {
            output.json(&AddOutput { changed: &response, start: start.ok().as_deref() })
        }
        (Format::Table, Ok(start)) if node.is_secured => output.line(&format!(
            "if the node has no credentials yet, issue them on the machine that holds the \
             CAs:\n\n  {}\n\n\
             copy the node's directory to its machine, then run this from the parent \
             directory:\n\n  {start}",
            issue_credentials_command(node)
        )),
        (Format::Table, Ok(start)) if node.tokens != Tokens::None => {
            let is_local = is_loopback(node.peer.host());
            let instruction = match (is_local, node.tokens) {
                (true, Tokens::File) => {
                    "run this as the members' user, with a free --app-listen if they have one, their \
                     tokens.toml and"
                }
                (true, _) => {
                    "run this as the members' user, with a free --app-listen if they have one, and"
                }
                (false, Tokens::File) => {
                    "copy the members' tokens.toml and peer secret to the new machine. Run this \
                     there, with"
                }
                (false, _) => {
                    "copy the members' peer secret to the new machine. Run this there, with"
                }
            };
            output.line(&format!("{instruction} their other security settings:\n\n  {start}"))
        }
        (Format::Table, Ok(start)) => output.line(&format!(
            "run this on the new machine, with an empty data directory:\n\n  {start}"
        )),
        (Format::Table, Err(_)) => Ok(()),
    }
}
