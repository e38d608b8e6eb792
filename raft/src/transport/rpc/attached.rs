//! The connections over which a member sends [admin requests](super::admin) to compute-only nodes.
//!
//! **Protocol.** A compute-only node has no peer port. It opens the bootstrap channel to each member,
//! and sends one request of [`ATTACH_TOPIC`]. The roles are then reversed: the member sends requests,
//! one at a time. On an idle connection it sends [`PING_TOPIC`], so that both sides notice a failure.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::codec;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::transport::frame::{self, FRAME_BYTES_MAX, READ_TIMEOUT, invalid_data};
use crate::transport::handshake::client::read_record;
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::rpc::topic::Topic;

/// The first protocol version with admin requests on the bootstrap channel.
pub(crate) const NONMEMBER_PROTOCOL_VERSION: u16 = 18;
/// Its payload is the node's client address. It has no response.
pub(crate) const ATTACH_TOPIC: &str = "raft/attach";
/// A topic without a handler. Its error response shows that the node is alive.
const PING_TOPIC: &str = "raft/ping";
const PING_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of attached nodes. Further ones serve requests, but are not listed.
const NODES_MAX: usize = 128;
/// Maximum number of requests that wait for one node's connection.
const QUEUE_CALLS_MAX: usize = 16;

/// A compute-only node that is connected to this member.
#[derive(Clone)]
pub struct AttachedNode {
    /// Its name, which another node may have too.
    pub name: String,
    /// Its client address, as `host:port`.
    pub http: String,
    calls: mpsc::Sender<Call>,
}

struct Call {
    topic: &'static str,
    payload: Bytes,
    response: oneshot::Sender<Result<Bytes, String>>,
}

impl AttachedNode {
    /// Sends a query, and waits up to `limit` for the response.
    ///
    /// # Errors
    /// Returns a short description if the node does not respond, or rejects the query.
    pub async fn query<Request, Response>(
        &self,
        topic: &Topic<Request, Response>,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, String> {
        let (response, received) = oneshot::channel();
        let call = Call { topic: topic.name, payload: (topic.request.encode)(request)?, response };
        let exchange = async {
            self.calls.send(call).await.ok()?;
            received.await.ok()
        };
        match timeout(limit, exchange).await {
            Ok(Some(payload)) => (topic.response.decode)(payload?),
            Ok(None) => Err("the node has disconnected".to_owned()),
            Err(_) => Err(format!("no response within {limit:?}")),
        }
    }
}

/// The attached nodes, by name and client address.
#[derive(Default)]
pub(crate) struct AttachedNodes(Mutex<BTreeMap<(String, String), mpsc::Sender<Call>>>);

impl AttachedNodes {
    pub(crate) fn list(&self) -> Vec<AttachedNode> {
        let nodes = self.0.lock();
        let connected = nodes.iter().filter(|(_, calls)| !calls.is_closed());
        let to_node = |((name, http), calls): (&(String, String), &mpsc::Sender<Call>)| {
            AttachedNode { name: name.clone(), http: http.clone(), calls: calls.clone() }
        };
        connected.map(to_node).collect()
    }

    /// Lists the caller, whose client address is `http`, until its connection fails or is replaced.
    pub(crate) async fn serve(&self, caller: InboundConnection, http: &[u8]) -> io::Result<()> {
        let InboundConnection { handshake, mut reader, mut writer, .. } = caller;
        let http: String = codec::decode("address", http)?;
        let http = match http.parse::<SocketAddr>() {
            Ok(bound) if bound.ip().is_unspecified() => {
                SocketAddr::new(writer.peer_address.ip().to_canonical(), bound.port()).to_string()
            }
            _ => http,
        };
        let (sender, mut calls) = mpsc::channel(QUEUE_CALLS_MAX);
        {
            let mut nodes = self.0.lock();
            nodes.retain(|_, calls| !calls.is_closed());
            if nodes.len() >= NODES_MAX {
                return Err(io::Error::other(format!("{NODES_MAX} nodes are attached already")));
            }
            nodes.insert((handshake.from_name, http), sender);
        }
        reader.set_frame_limit(FRAME_BYTES_MAX);
        loop {
            let call = tokio::select! {
                call = timeout(PING_INTERVAL, calls.recv()) => match call {
                    Ok(None) => return Ok(()),
                    Ok(Some(call)) if call.response.is_closed() => continue,
                    Ok(call) => call,
                    Err(_) => None,
                },
                // The node sends nothing unasked, so this is the end of the connection.
                frame = reader.next_frame() => return frame.map(drop),
            };
            let request = match &call {
                Some(Call { topic, payload, .. }) => RequestV1::Admin { topic, payload },
                None => RequestV1::Admin { topic: PING_TOPIC, payload: &[] },
            };
            writer.write_all(&frame::encode("request", 0, &request)?).await?;
            let result = match timeout(READ_TIMEOUT, read_record(&mut reader, "response")).await?? {
                ResponseV1::Admin(payload) => Ok(payload),
                ResponseV1::Failed(reason) => Err(reason),
                _ => return Err(invalid_data("unexpected response from an attached node")),
            };
            // The caller may have timed out.
            drop(call.map(|call| call.response.send(result)));
        }
    }
}
