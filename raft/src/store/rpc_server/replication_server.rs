//! Serves the append channel, on which the leader streams log entries.

use std::io;
use std::sync::Arc;

use futures_util::StreamExt;
use hearthdb_io::codec;
use tokio::sync::mpsc;

use crate::store::rpc_server::RpcServer;
use crate::store::rpc_server::in_flight::InFlightBudget;
use crate::transport::frame;
use crate::transport::frame::invalid_data;
use crate::transport::handshake::message::HandshakeV1;
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::{RequestV1, ResponseV1};

/// Maximum number of append requests per connection that are queued for the Raft core.
const QUEUED_APPENDS_MAX: usize = 32;

impl RpcServer {
    /// Serves one replication session, receiving entries and responding with log positions in
    /// order.
    pub(super) async fn serve_replication(
        self: Arc<Self>,
        caller: InboundConnection,
    ) -> io::Result<()> {
        self.history.verify_if_reachable(caller.handshake.from).await?;
        if self.status.needs_snapshot() {
            return self.refuse_entries(caller).await;
        }
        let InboundConnection {
            handshake: HandshakeV1 { from, .. }, mut reader, mut writer, ..
        } = caller;
        let (requests, queue) = mpsc::channel(QUEUED_APPENDS_MAX);
        let queue = futures_util::stream::unfold(queue, |mut queue| async move {
            queue.recv().await.map(|request| (request, queue))
        });
        let mut results = Box::pin(self.raft.stream_append(queue));
        // Bounded by the in-flight budget. Each permit is held until its response is ready.
        let (permit_sender, mut permit_receiver) = mpsc::unbounded_channel();
        let read = async move {
            let budget = InFlightBudget::new();
            while let Some(frame) = reader.next_frame().await? {
                let RequestV1::Append(append) = codec::decode("request", &frame.body)? else {
                    return Err(invalid_data("unexpected request type on the append channel"));
                };
                self.check_leader(from, append.vote(), append.log_ids()).await?;
                // The next session is refused, which makes the leader send a snapshot.
                if self.checkpoints.last_position().is_discarded {
                    return Ok(());
                }
                if permit_sender.send(budget.acquire(&frame).await?).is_err() {
                    return Ok(());
                }
                if requests.send(append.into_request()?).await.is_err() {
                    // The session ended with a conflict or a higher vote, which has already been
                    // reported.
                    return Ok(());
                }
            }
            Ok(())
        };
        let write = async move {
            while let Some(outcome) = results.next().await {
                drop(permit_receiver.try_recv());
                let response = match outcome {
                    Ok(result) => ResponseV1::StreamAppend(result.into()),
                    Err(fatal) => ResponseV1::Failed(fatal.to_string()),
                };
                writer.write_all(&frame::encode("response", 0, &response)?).await?;
            }
            Ok(())
        };
        // The session is over when either half ends, but pending responses are written first.
        let (read, write) = tokio::join!(read, write);
        read.and(write)
    }
}
