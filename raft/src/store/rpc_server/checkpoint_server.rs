//! Sends this node's checkpoint to a member that has lost its own. See the [receiving
//! side](crate::store::startup::checkpoint_repair).
//!
//! Any member may do this, with or without a quorum, because a checkpoint holds only committed
//! entries.

use std::io;

use crate::consensus::snapshot_sender::send_snapshot;
use crate::store::rpc_server::RpcServer;
use crate::transport::frame;
use crate::transport::handshake::client::Connection;
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::ResponseV1;

impl RpcServer {
    /// Responds to `FetchCheckpoint` with this node's vote and a snapshot transfer, or with the
    /// reason why it has no suitable checkpoint.
    pub(super) async fn send_checkpoint(
        &self,
        caller: InboundConnection,
        index_min: u64,
    ) -> io::Result<()> {
        let mut connection = Connection {
            version: caller.handshake.negotiated_version(),
            reader: caller.reader,
            writer: caller.writer,
            peer_identity: caller.peer_identity,
            node_info: None,
        };
        let (checkpoint, vote) = (self.checkpoints.pin(), self.read_index.current_vote());
        let index = checkpoint.meta().last_log_id.map(|id| id.index);
        let response = if let Some(cause) = self.state.quarantine().cause() {
            ResponseV1::Failed(format!("it is quarantined: {cause}"))
        } else if let Err(error) = checkpoint.manifest() {
            ResponseV1::Failed(error.to_string())
        } else if index < Some(index_min) {
            let requested = self.raft.trigger().snapshot().await;
            requested.map_err(io::Error::other)?;
            ResponseV1::Failed(format!("its checkpoint has not reached log index {index_min}"))
        } else {
            ResponseV1::CurrentVote(vote)
        };
        let encoded = frame::encode("response", 0, &response)?;
        connection.writer.write_all(&encoded).await?;
        if matches!(response, ResponseV1::CurrentVote(_)) {
            let sent = send_snapshot(&mut connection, vote.into(), checkpoint, &self.metrics).await;
            if let Err(error) = sent {
                let peer = caller.handshake.from_name;
                tracing::warn!(peer, %error, "failed to send a checkpoint");
            }
        }
        Ok(())
    }
}
