//! Serves the access policy to a [follower](crate::policy_follower). It needs the same credentials as
//! a joining node, which would receive all data.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::codec;
use tokio::time::{sleep, timeout};

use crate::consensus::state_machine::no_state;
use crate::policy_follower::LEADER_TIMEOUT;
use crate::store::rpc_server::RpcServer;
use crate::transport::frame::{self, Frame, FrameReader, READ_TIMEOUT, invalid_data};
use crate::transport::rpc::message::{PolicyV1, RequestV1, ResponseV1};
use crate::transport::socket::stream::{PeerReader, PeerWriter};

/// Delay before a read index is requested again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl RpcServer {
    /// Responds to `first` and the following requests, until the connection is idle.
    pub(super) async fn serve_policy(
        &self,
        first: Frame,
        mut reader: FrameReader<PeerReader>,
        mut writer: PeerWriter,
    ) -> io::Result<()> {
        let mut next = Some(first);
        while let Some(frame) = next {
            let RequestV1::Policy { known_digest } = codec::decode("request", &frame.body)? else {
                return Err(invalid_data("expected another request for the policy"));
            };
            let response = match timeout(LEADER_TIMEOUT, self.read_policy(known_digest)).await {
                Ok(Ok(policy)) => ResponseV1::Policy(Box::new(policy)),
                Ok(Err(reason)) => ResponseV1::Failed(reason),
                Err(_) => ResponseV1::Failed("the member has no leader, or is behind".to_owned()),
            };
            writer.write_all(&frame::encode("response", frame.id, &response)?).await?;
            next = timeout(READ_TIMEOUT, reader.next_frame()).await??;
        }
        Ok(())
    }

    async fn read_policy(&self, known_digest: u64) -> Result<PolicyV1, String> {
        let view = loop {
            match self.reads.view().await {
                Some(view) => break view,
                None if !self.state.has_state() => return Err(no_state().to_string()),
                None => sleep(RETRY_INTERVAL).await,
            }
        };
        if let Some(cause) = self.state.quarantine().cause() {
            return Err(cause.to_string());
        }
        let digest = view.policy_records().map(|it| it.hash()).fold(0, u64::wrapping_add);
        let records = view.policy_records().map(|record| {
            (record.key().into(), Bytes::copy_from_slice(record.inline_value().unwrap_or_default()))
        });
        Ok(PolicyV1 {
            cluster_id: self.identity.cluster_id,
            application: self.status.application().map(|it| it.required_name().to_owned()),
            clock_ms: self.clock.now_ms().unwrap_or(0).max(view.clock_ms),
            peers: view.membership.nodes().map(|(_, member)| member.peer.clone()).collect(),
            digest,
            records: (digest != known_digest).then(|| records.collect()),
        })
    }
}
