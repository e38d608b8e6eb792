//! `hearth cluster promote`

use hearth_client::client::Client;
use hearth_client::membership::MembershipChange;

use super::change::{ConfirmArgs, apply_and_report};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Promotes a learner to a voter.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Members added as voters are promoted automatically once they have caught up.\n\
        With -o json: the response of POST /v1/cluster/members/{member}/promote."
)]
pub struct Promote {
    /// Name or ID of the member
    pub member: String,
    #[command(flatten)]
    confirm_args: ConfirmArgs,
}

impl Promote {
    /// Promotes the member.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        apply_and_report(
            &MembershipChange::Promote(self.member),
            &self.confirm_args,
            client,
            output,
        )
        .await
    }
}
