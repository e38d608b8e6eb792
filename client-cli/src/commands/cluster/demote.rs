//! `hearth cluster demote`

use hearth_client::client::Client;
use hearth_client::membership::MembershipChange;

use super::change::{ConfirmArgs, apply_and_report};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Demotes a voter to a learner.
#[derive(Debug, clap::Args)]
#[command(after_help = "If the member is the leader, it transfers leadership first.\n\
        With -o json: the response of POST /v1/cluster/members/{member}/demote.")]
pub struct Demote {
    /// Name or ID of the member
    pub member: String,
    #[command(flatten)]
    confirm_args: ConfirmArgs,
}

impl Demote {
    /// Demotes the member.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        apply_and_report(&MembershipChange::Demote(self.member), &self.confirm_args, client, output)
            .await
    }
}
