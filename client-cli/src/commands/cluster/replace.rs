//! `hearth cluster replace`

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;

use super::add::reserve_member;
use super::change::ConfirmArgs;
use super::start::{NewNode, Tokens};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Reserves a member ID for a node that replaces an existing member, and prints the command that
/// starts it.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The old member stays until the new one has caught up. They are then swapped \
        atomically, so the number of voters never changes.\n\
        With -o json: the response of POST /v1/cluster/members, plus the command for the new \
        machine in \"start\"."
)]
pub struct Replace {
    /// Name or ID of the member to replace
    pub old: String,
    /// Name of the new member
    pub new: String,
    /// Peer address of the new member
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Endpoint,
    /// Client address of the new member [default: the peer host, on port 8080 or the next port not
    /// used by a member on that host]
    #[arg(long, value_name = "HOST:PORT")]
    pub http: Option<Endpoint>,
    #[command(flatten)]
    confirm_args: ConfirmArgs,
}

impl Replace {
    /// Reserves the member ID.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let node = NewNode {
            name: &self.new,
            peer: &self.peer,
            http: self.http.as_ref(),
            is_learner: false,
            replaces: Some(&self.old),
            is_secured: client.endpoints().any(Endpoint::is_tls),
            tokens: Tokens::of_members(client).await,
        };
        reserve_member(&node, &self.confirm_args, client, output).await
    }
}
