//! Serves the bootstrap channel, whose callers need not be members.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_io::codec;
use hearthdb_io::threads::blocking::blocking;
use tokio::time::Instant;

use crate::membership::join::client::OTHER_CLUSTER;
use crate::messages::join::JoinResponse;
use crate::store::rpc_server::RpcServer;
use crate::transport::frame::{self, invalid_data};
use crate::transport::handshake::message::{Channel, HANDSHAKE_TIMEOUT, HandshakeV1};
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::{BootstrapRequestV1, PrecedenceV1, RequestV1, ResponseV1};

/// Time within which a join request gets a response. The step continues, and the node retries.
const JOIN_TIMEOUT: Duration = Duration::from_millis(1500);

impl RpcServer {
    /// Serves one request, a series of requests for the policy, or an attached node.
    pub(super) async fn serve_bootstrap(
        self: Arc<Self>,
        caller: InboundConnection,
    ) -> io::Result<()> {
        let InboundConnection { handshake, mut reader, mut writer, peer_identity } = caller;
        // Raise the frame limit, because the request may list many members.
        reader.set_frame_limit(Channel::Bootstrap.frame_bytes_max());
        let frame = tokio::time::timeout(HANDSHAKE_TIMEOUT, reader.next_frame()).await??;
        let Some(frame) = frame else { return Ok(()) };
        let is_authenticated = self.peers.registry.is_authenticated(&peer_identity);
        let (own_id, caller_id) = (self.identity.cluster_id, handshake.cluster_id);
        let is_foreign = caller_id != 0 && caller_id != own_id;
        let response = match codec::decode("request", &frame.body)? {
            RequestV1::Bootstrap(request) => self.bootstrap_status(handshake, request).await?,
            RequestV1::Join(join) if !peer_identity.allows_name(&join.name) => {
                let reason = format!("the peer's certificate is not valid for {}", join.name);
                return Err(invalid_data(reason));
            }
            RequestV1::Join(_) | RequestV1::Application
                if !self.peers.registry.may_join(&peer_identity) =>
            {
                ResponseV1::Failed("the cluster admits only nodes that authenticate".to_owned())
            }
            RequestV1::Join(_) if is_foreign => {
                ResponseV1::Join(JoinResponse::RetryLater(OTHER_CLUSTER.to_owned()))
            }
            RequestV1::Join(join) => {
                let deadline = Instant::now() + JOIN_TIMEOUT;
                ResponseV1::Join(self.membership.handle_join(own_id, join, deadline).await)
            }
            RequestV1::Policy { .. } => return self.serve_policy(frame, reader, writer).await,
            RequestV1::Admin { .. } => {
                let caller = InboundConnection { handshake, reader, writer, peer_identity };
                return self.admin.serve_nonmember(caller, frame).await;
            }
            RequestV1::Application if is_foreign => ResponseV1::Failed(OTHER_CLUSTER.to_owned()),
            RequestV1::Application => self.report_application(),
            RequestV1::ClaimApplicationMember { application, .. }
                if !self.precedence.accepts(application) =>
            {
                ResponseV1::Precedence(PrecedenceV1::Continues)
            }
            RequestV1::ClaimMember { name } | RequestV1::ClaimApplicationMember { name, .. }
                if is_authenticated && is_foreign =>
            {
                let caller = format!("{} ({})", handshake.from_name, writer.peer_address.ip());
                ResponseV1::Precedence(self.precedence.handle_claim(&caller, caller_id, name))
            }
            RequestV1::Superseded { caller } if is_authenticated && caller_id == own_id => {
                ResponseV1::Precedence(self.precedence.supersede(caller))
            }
            RequestV1::ClaimMember { .. }
            | RequestV1::ClaimApplicationMember { .. }
            | RequestV1::Superseded { .. } => ResponseV1::Precedence(PrecedenceV1::Continues),
            _ => return Err(invalid_data("unexpected request type on the bootstrap channel")),
        };
        writer.write_all(&frame::encode("response", frame.id, &response)?).await
    }

    async fn bootstrap_status(
        self: Arc<Self>,
        handshake: HandshakeV1,
        request: BootstrapRequestV1,
    ) -> io::Result<ResponseV1> {
        // This may write to disk, so it must run to completion even if the connection closes.
        let status = blocking(move || {
            let applied = self.state.membership();
            let version = handshake.negotiated_version();
            self.admission.handle_request(&handshake.from_name, version, &request, &applied)
        });
        Ok(match status.await.map_err(io::Error::other)? {
            Ok(status) => ResponseV1::Bootstrap(status),
            Err(error) => {
                tracing::error!(%error, "failed to admit a member");
                ResponseV1::Failed(error.to_string())
            }
        })
    }
}
