//! `hearth cluster update-address`

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::membership::{MembershipChange, NewAddress};

use super::change::{ConfirmArgs, apply_and_report};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Manually updates a member's address.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A node announces its addresses automatically when it starts. Use this command \
        only if the node and the other members can no longer reach each other.\n\
        With -o json: the response of PUT /v1/cluster/members/{member}/address."
)]
#[command(group(
    clap::ArgGroup::new("address").required(true).multiple(true).args(["peer", "http"])
))]
pub struct UpdateAddress {
    /// Name or ID of the member
    pub member: String,
    /// New peer address
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Option<Endpoint>,
    /// New client address
    #[arg(long, value_name = "HOST:PORT")]
    pub http: Option<Endpoint>,
    #[command(flatten)]
    confirm_args: ConfirmArgs,
}

impl UpdateAddress {
    /// Updates the address.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let text = |endpoint: Option<Endpoint>| endpoint.map(|endpoint| endpoint.authority());
        let address = NewAddress { peer: text(self.peer), http: text(self.http) };
        let change = MembershipChange::UpdateAddress { member: self.member, address };
        apply_and_report(&change, &self.confirm_args, client, output).await
    }
}
