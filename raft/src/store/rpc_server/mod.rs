//! The peer server, which accepts connections from other nodes and handles their requests.
//!
//! **Limits.** At most 4 KiB is read from a caller that has not been admitted as a member (64 KiB
//! on the bootstrap channel, plus TLS overhead). Such a connection times out within seconds, and is
//! evicted in favor of newer ones when there are many, since a real member sends its handshake
//! immediately. Members have a separate connection limit; see
//! [`crate::transport::handshake::registry`]. In-flight requests are limited in bytes per
//! connection.

mod bootstrap_server;
mod checkpoint_server;
mod control_server;
mod in_flight;
pub(crate) mod listener;
mod policy_server;
mod replication_server;
mod sender_checks;
mod snapshot_receiver;
pub(crate) mod snapshot_slot;
mod write_server;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearthdb_io::codec;
use hearthdb_state::watch::Watches;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::disk::data_dir::Identity;
use tokio::sync::watch;

use crate::clock::cluster_clock::Clock;
use crate::consensus::history_check::HistoryCheck;
use crate::consensus::proposer::Proposer;
use crate::consensus::read_index::ReadIndex;
use crate::consensus::snapshot_sender::with_keepalives;
use crate::consensus::state_machine::replacement::Replacer;
use crate::consensus::state_machine::{Raft, StateHandle};
use crate::membership::bootstrap::admission::BootstrapAdmission;
use crate::membership::reconfiguration::MembershipManager;
use crate::store::read_barrier::ReadBarrier;
use crate::store::repair::superseded::ClusterPrecedence;
use crate::store::rpc_server::snapshot_slot::SnapshotSlot;
use crate::store::sessions::manager::SessionManager;
use crate::store::status::StatusReporter;
use crate::transport::handshake::message::{
    AdmissionV1, Channel, HandshakeRejection, LocalIdentity,
};
use crate::transport::handshake::server::{InboundConnection, accept_handshake, log_rejection};
use crate::transport::metrics::PeerMetrics;
use crate::transport::peers::Peers;
use crate::transport::rpc::admin::AdminDispatcher;
use crate::transport::rpc::message::RequestV1;
use crate::transport::socket::tcp::TcpStream;
use crate::transport::socket::tls::PeerSecurity;

/// The state needed to handle peer requests.
pub(crate) struct RpcServer {
    pub(super) membership: Arc<MembershipManager>,
    /// Timeout for a membership change forwarded by another node, which waits a little longer.
    pub(super) change_timeout: Duration,
    pub(super) identity: Identity,
    pub(super) admission: Arc<BootstrapAdmission>,
    pub(super) precedence: Arc<ClusterPrecedence>,
    pub(super) raft: Raft,
    pub(super) state: StateHandle,
    pub(super) proposer: Arc<Proposer>,
    pub(super) read_index: Arc<ReadIndex>,
    pub(super) reads: Arc<ReadBarrier>,
    pub(super) history: Arc<HistoryCheck>,
    pub(super) sessions: Arc<SessionManager>,
    pub(super) clock: Arc<Clock>,
    pub(super) status: Arc<StatusReporter>,
    pub(super) peers: Arc<Peers>,
    /// The store into which snapshots are received.
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) watches: Arc<Watches>,
    pub(super) snapshot_slot: SnapshotSlot,
    pub(super) replacer: Arc<Replacer>,
    pub(super) admin: Arc<AdminDispatcher>,
    /// Whether this node is shutting down and no longer accepts forwarded writes. Each forward
    /// connection stays subscribed until it has responded to all accepted writes.
    pub(super) stopping: watch::Sender<bool>,
    pub(super) metrics: PeerMetrics,
}

impl RpcServer {
    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        is_member: &AtomicBool,
    ) -> io::Result<()> {
        let registry = &self.peers.registry;
        let accepted =
            accept_handshake(stream, &LocalIdentity::from(&self.identity), registry).await?;
        let Some(mut caller) = accepted else {
            return Ok(());
        };
        // An authenticated caller must never be evicted in favor of an unauthenticated one.
        is_member
            .store(registry.security().is_some_and(PeerSecurity::is_required), Ordering::Relaxed);
        if caller.handshake.channel == Channel::Bootstrap {
            return self.serve_bootstrap(caller).await;
        }
        let permit = match self.admit(&mut caller).await? {
            Ok(permit) => permit,
            Err(rejection) => {
                // A log regression was already logged when it was detected.
                if !matches!(rejection, HandshakeRejection::EmptyNode { .. }) {
                    log_rejection(
                        &registry.log_throttle,
                        &caller.writer.peer_address,
                        &caller.handshake,
                        &rejection,
                    );
                }
                return caller.send_admission(&AdmissionV1::Rejected(rejection)).await;
            }
        };
        is_member.store(true, Ordering::Relaxed);
        let _gauge_guard = self.metrics.track_connection(caller.handshake.channel);
        caller.send_admission(&AdmissionV1::Admitted).await?;
        let service = Arc::clone(&self);
        let served = async move {
            match caller.handshake.channel {
                Channel::Control | Channel::Bootstrap => service.serve_control(caller).await,
                Channel::Forward => service.serve_writes(caller).await,
                Channel::Append => service.serve_replication(caller).await,
                Channel::Snapshot => service.serve_snapshots(caller).await,
                Channel::Admin => service.admin.serve(caller).await,
            }
        };
        tokio::select! {
            served = served => served,
            () = permit.wait_until_superseded() => {
                Err(io::Error::other("another process has taken over as this member"))
            },
        }
    }

    /// Receives or sends a snapshot, depending on the first request.
    async fn serve_snapshots(self: Arc<Self>, mut caller: InboundConnection) -> io::Result<()> {
        let first = with_keepalives(&mut caller.writer, caller.reader.next_frame()).await?;
        let Some(first) = first else { return Ok(()) };
        match codec::decode("request", &first.body) {
            Ok(RequestV1::FetchCheckpoint { index_min }) => {
                self.send_checkpoint(caller, index_min).await
            }
            _ => self.receive_snapshot(caller, &first.body).await,
        }
    }
}
