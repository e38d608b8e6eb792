//! Serves the forward channel, on which followers send writes to the leader.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hearthdb_io::codec;
use hearthdb_monitoring::traces::TraceContext;
use hearthdb_state::command::Command;
use hearthdb_state::command::check::InvalidCommand;
use hearthdb_state::types::write_outcome::ProposeResult;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;

use crate::store::rpc_server::RpcServer;
use crate::store::rpc_server::in_flight::{InFlightBudget, QUEUED_RESPONSES_MAX};
use crate::transport::frame;
use crate::transport::frame::invalid_data;
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::{RequestV1, ResponseV1, WriteRejectionV1};

/// A connection at its limit is closed if none of its writes completes within this time.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(60);

impl RpcServer {
    /// Serves writes forwarded by another node. Many may be in flight, and each response is sent
    /// when its write is applied. No task waits for a response: a callback encodes it and passes
    /// it to the write half.
    ///
    /// On shutdown, the responses to all accepted writes are sent first, followed by a final
    /// `Stopped` response. The peer retries any later writes on the next leader.
    ///
    /// If the peer disconnects, its writes are not awaited. They may need the vote of its next
    /// process, which is not admitted from another address while this connection exists.
    pub(super) async fn serve_writes(self: Arc<Self>, caller: InboundConnection) -> io::Result<()> {
        let InboundConnection { mut reader, mut writer, .. } = caller;
        let mut stopping = self.stopping.subscribe();
        let shutdown = stopping.clone();
        // Bounded by the in-flight budget, because each response holds its permit until it is
        // written.
        let (responses, mut queue) = mpsc::unbounded_channel::<(Bytes, OwnedSemaphorePermit)>();
        let write = async move {
            let (mut batch, mut buffer) = (Vec::new(), BytesMut::new());
            while queue.recv_many(&mut batch, QUEUED_RESPONSES_MAX).await > 0 {
                buffer.clear();
                for (reply, _) in &batch {
                    buffer.extend_from_slice(reply);
                }
                writer.write_all(&buffer).await?;
                batch.clear();
            }
            if *shutdown.borrow() {
                writer.write_all(&frame::encode("response", 0, &ResponseV1::Stopped)?).await?;
            }
            io::Result::Ok(())
        };
        let read = async move {
            let budget = InFlightBudget::new();
            let mut shutdown = pin!(stopping.wait_for(|shutdown| *shutdown));
            loop {
                let frame = tokio::select! {
                    biased;
                    _ = &mut shutdown => break,
                    frame = reader.next_frame() => frame?,
                };
                let frame = frame.ok_or(io::ErrorKind::UnexpectedEof)?;
                let (command, request) = match codec::decode("request", &frame.body)? {
                    RequestV1::Write { command } => (command, None),
                    RequestV1::WriteTraced { command, trace_id, span_id } => {
                        (command, Some(TraceContext { trace_id, span_id, state: String::new() }))
                    }
                    RequestV1::WriteTracedV2 { command, trace_id, span_id, state } => {
                        (command, Some(TraceContext { trace_id, span_id, state: state.to_owned() }))
                    }
                    _ => {
                        return Err(invalid_data("unexpected request type on the forward channel"));
                    }
                };
                // While it waits for capacity, this loop cannot notice that the peer is gone.
                let permit = timeout(CAPACITY_TIMEOUT, budget.acquire(&frame)).await??;
                let (responses, id) = (responses.clone(), frame.id);
                let reply = move |outcome: ProposeResult| {
                    let outcome = outcome.map(Into::into).map_err(WriteRejectionV1::from);
                    match frame::encode("response", id, &ResponseV1::Write(outcome)) {
                        // If the connection is gone, the peer reports the outcome as unknown.
                        Ok(reply) => drop(responses.send((reply, permit))),
                        Err(error) => {
                            tracing::error!(%error, "failed to encode a response to a peer")
                        }
                    }
                };
                match Command::from_bytes(frame.body.slice_ref(command)) {
                    Ok(command) => self.proposer.propose_with(command, request, reply),
                    Err(error) => {
                        reply(Err(InvalidCommand::new("command", error.to_string()).into()))
                    }
                }
            }
            io::Result::Ok(())
        };
        tokio::try_join!(read, write).map(|_| ())
    }
}
