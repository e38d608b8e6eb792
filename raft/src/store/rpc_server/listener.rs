//! Accepts connections, and evicts the oldest unidentified one when there are too many.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::{AbortHandle, JoinSet};

use crate::store::rpc_server::RpcServer;
use crate::transport::handshake::server::{ACCEPT_RETRY_DELAY, UNIDENTIFIED_CONNECTIONS_MAX};
use crate::transport::socket::tcp::TcpListener;

/// A connection whose caller had not been identified as a member when last checked.
struct UnidentifiedConnection {
    is_member: Arc<AtomicBool>,
    task: AbortHandle,
}

impl UnidentifiedConnection {
    fn is_still_unidentified(&self) -> bool {
        !self.task.is_finished() && !self.is_member.load(Ordering::Relaxed)
    }
}

/// Accepts peer connections until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, service: Arc<RpcServer>) {
    let mut tasks = JoinSet::new();
    let mut unidentified: VecDeque<UnidentifiedConnection> = VecDeque::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                if service.peers.registry.log_throttle.should_log("accept") {
                    tracing::warn!(%error, "cannot accept a peer connection");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        unidentified.retain(UnidentifiedConnection::is_still_unidentified);
        if unidentified.len() >= UNIDENTIFIED_CONNECTIONS_MAX
            && let Some(oldest) = unidentified.pop_front()
        {
            oldest.task.abort();
            if service.peers.registry.log_throttle.should_log("unidentified peers") {
                tracing::warn!(
                    connections_max = UNIDENTIFIED_CONNECTIONS_MAX,
                    "too many unidentified connections on the peer port; closing the oldest"
                );
            }
        }
        let (service, is_member) = (Arc::clone(&service), Arc::new(AtomicBool::new(false)));
        let task_is_member = Arc::clone(&is_member);
        let task = tasks.spawn(async move {
            if let Err(error) = service.serve_connection(stream, &task_is_member).await {
                tracing::debug!(%error, "peer connection closed");
            }
        });
        unidentified.push_back(UnidentifiedConnection { is_member, task });
    }
}
