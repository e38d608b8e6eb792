//! Keeps empty nodes from creating a cluster beside the backups of an earlier one.
//!
//! A backup shows that this is not the first day, and that the disks are lost or not mounted. Unless
//! the location is shared, only the member that wrote the backups has them, and that is seldom the
//! bootstrap node. Each member therefore reports its own with its status.

use hearthdb_model::terminal::quote_path;
use hearthdb_storage::disk::data_dir::BootstrapRequest;

use crate::membership::bootstrap::{EmptyNode, PeerStatus};
use crate::transport::rpc::message::BootstrapResponseV1;

impl EmptyNode {
    /// Returns this node's status for a caller with the same member list.
    pub(super) fn empty_status(&self) -> BootstrapResponseV1 {
        if self.policy.backups.is_some() || self.policy.expects_restore {
            BootstrapResponseV1::EmptyWithBackups
        } else {
            BootstrapResponseV1::Empty
        }
    }

    /// Returns the name of a member whose backups prevent a new cluster, preferably this node's.
    pub(super) fn member_with_backups<'a>(&'a self, peers: &[PeerStatus<'a>]) -> Option<&'a str> {
        // If all members expect a restore, none has a reason to ask for an operator.
        if self.policy.expects_restore || self.request() == Some(BootstrapRequest::Unconditional) {
            return None;
        }
        if self.policy.backups.is_some() {
            return Some(self.name());
        }
        let (member, _) = peers
            .iter()
            .find(|(_, status)| matches!(status, Ok((BootstrapResponseV1::EmptyWithBackups, _))))?;
        Some(member.name.as_str())
    }

    /// Publishes that the backups of `holder` prevent a new cluster, and logs that if it is new.
    /// Returns the message for the log.
    pub(super) fn report_backups(&self, holder: &str) -> String {
        let bootstrap_node = self.members.first().map_or("", |(_, member)| &member.name);
        let describe = |restore_arguments: &str, bootstrap_arguments: &str| {
            format!(
                "data_dir is empty, but {holder} has backups, so no new cluster is created. If a \
                 disk or a member still has the data, mount or start it. To restore a backup, stop \
                 {holder} and run `hearth backup restore{restore_arguments}` there. To start \
                 afresh, run `hearth cluster bootstrap{bootstrap_arguments}` on {bootstrap_node}"
            )
        };
        let data_dir = format!(" --data-dir {}", quote_path(self.client.dir.path()));
        let restore_arguments = (self.policy.backups.as_deref()).map_or_default(|location| {
            format!(" {}{data_dir} --name {holder}", quote_path(location.as_ref()))
        });
        let bootstrap_arguments =
            if bootstrap_node == self.name() { data_dir.as_str() } else { "" };
        let message = describe(&restore_arguments, bootstrap_arguments);
        if self.policy.wait_reason.send_replace(Some(describe("", ""))).is_none() {
            tracing::warn!("{message}");
        }
        message
    }
}
