//! `hearth cluster transfer`

use std::cmp::Reverse;

use hearth_client::client::Client;
use hearth_client::cluster::{ClusterStatus, MemberState, Role};
use hearth_client::membership::MembershipChange;

use super::change::{ConfirmArgs, apply_change};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Transfers leadership to another voter.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Writes pause briefly. If the target does not take over in time, another voter \
        is elected.\n\
        With -o json: the response of POST /v1/cluster/leader."
)]
pub struct Transfer {
    /// Name or ID of the new leader [default: the voter with the most up-to-date log]
    pub to: Option<String>,
    #[command(flatten)]
    confirm_args: ConfirmArgs,
}

impl Transfer {
    /// Transfers leadership.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        // Choose the target on the client, so that the confirmation prompt can name it.
        let to = match self.to {
            None if !self.confirm_args.yes => choose_transfer_target(&client.cluster().await?),
            to => to,
        };
        let Some(response) = apply_change(
            &MembershipChange::TransferLeadership(to),
            &self.confirm_args,
            client,
            output,
        )
        .await?
        else {
            return Ok(());
        };
        output.json_or_line(
            &response,
            &format!(
                "\ndone: the leader is {}",
                response.after.leader.as_deref().unwrap_or("unknown")
            ),
        )
    }
}

/// Returns the reachable voter with the longest log, excluding the leader. If there is none, the
/// server's rejection explains why.
fn choose_transfer_target(cluster: &ClusterStatus) -> Option<String> {
    let voters = cluster.members.iter().filter(|member| member.role == Role::Voter);
    let others = voters.filter(|member| {
        member.state != MemberState::Unreachable && cluster.leader.as_ref() != Some(&member.name)
    });
    Some(others.min_by_key(|member| (Reverse(member.last_log_index), member.id))?.name.clone())
}
