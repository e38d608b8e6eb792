//! `hearth cluster remove`

use hearth_client::client::Client;
use hearth_client::membership::MembershipChange;

use super::change::{ConfirmArgs, apply_and_report};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Permanently removes a member.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "If the member is the leader, it transfers leadership first. The removed node \
        can then be stopped. Its data directory cannot be reused in this cluster.\n\
        With -o json: the response of DELETE /v1/cluster/members/{member}."
)]
pub struct Remove {
    /// Name or ID of the member
    pub member: String,
    #[command(flatten)]
    confirm_args: ConfirmArgs,
}

impl Remove {
    /// Removes the member.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        apply_and_report(&MembershipChange::Remove(self.member), &self.confirm_args, client, output)
            .await
    }
}
