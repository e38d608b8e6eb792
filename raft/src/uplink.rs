//! The admin requests between the members and a node that is not one: a compute-only node, or one
//! that has yet to join. They need the same credentials as a join.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_io::codec;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::policy_follower::PolicyFollower;
use crate::transport::frame::{self, READ_TIMEOUT};
use crate::transport::handshake::client::{Connection, read_record};
use crate::transport::handshake::message::{Channel, HandshakeV1};
use crate::transport::handshake::registry::{NodeAddresses, PeerRegistry};
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::admin::AdminDispatcher;
use crate::transport::rpc::attached::{ATTACH_TOPIC, NONMEMBER_PROTOCOL_VERSION};
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::rpc::topic::Topic;
use crate::transport::socket::tls::PeerSecurity;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the connections are compared with the membership.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(250);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The connections of a node without a store to the members.
pub struct Uplink {
    /// The peer addresses in `join`.
    pub seeds: Vec<String>,
    /// Handles the members' queries, while [`Uplink::attach`] runs.
    pub topics: AdminDispatcher,
    handshake: HandshakeV1,
    registry: Arc<PeerRegistry>,
}

impl Uplink {
    /// Returns the uplink of the node `name`, without connecting.
    pub fn new(name: &str, seeds: Vec<String>, security: Option<Arc<PeerSecurity>>) -> Arc<Self> {
        Arc::new(Self {
            seeds,
            topics: AdminDispatcher::default(),
            handshake: HandshakeV1::new(Channel::Bootstrap, 0, 0, name, 0),
            registry: PeerRegistry::new(NodeAddresses::default(), security),
        })
    }

    /// Sends a query, whose topic must begin with `nonmember/`, to each peer address. Returns an item
    /// for each node that responds, which is `None` if its release takes no such queries.
    pub async fn query<Request, Response>(
        &self,
        addresses: &[String],
        topic: &Topic<Request, Response>,
        request: &Request,
    ) -> Vec<Option<Response>> {
        let query = |address| async move {
            let result = timeout(QUERY_TIMEOUT, self.query_one(address, topic, request)).await;
            let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
            result.inspect_err(|error| tracing::debug!(%error, "cannot query a member")).ok()
        };
        let queries = Vec::from_iter(addresses.iter().map(String::as_str).map(query));
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn query_one<Request, Response>(
        &self,
        address: &str,
        topic: &Topic<Request, Response>,
        request: &Request,
    ) -> io::Result<Option<Response>> {
        let payload = (topic.request.encode)(request).map_err(io::Error::other)?;
        let Some(mut connection) = self.send(address, topic.name, &payload).await? else {
            return Ok(None);
        };
        match read_record(&mut connection.reader, "response").await? {
            ResponseV1::Admin(payload) => {
                (topic.response.decode)(payload).map(Some).map_err(io::Error::other)
            }
            other => Err(io::Error::other(format!("unexpected response: {other:?}"))),
        }
    }

    /// Sends a request on a new connection. Returns `None` if the peer's release is too old.
    async fn send(
        &self,
        address: &str,
        topic: &str,
        payload: &[u8],
    ) -> io::Result<Option<Connection>> {
        let connected = self.registry.connect(address, &self.handshake).await;
        let mut connection = connected.map_err(io::Error::other)?;
        if connection.version < NONMEMBER_PROTOCOL_VERSION {
            return Ok(None);
        }
        let request = RequestV1::Admin { topic, payload };
        connection.writer.write_all(&frame::encode("request", 0, &request)?).await?;
        Ok(Some(connection))
    }

    /// Keeps this node, whose client address is `http`, attached to every member, until `follower` is
    /// dropped.
    pub async fn attach(self: Arc<Self>, follower: Weak<PolicyFollower>, http: String) {
        let mut tasks = JoinSet::new();
        let mut attached = HashMap::<String, AbortHandle>::new();
        while let Some(members) = follower.upgrade().map(|it| it.member_addresses()) {
            attached.extract_if(|it, _| !members.contains(it)).for_each(|(_, task)| task.abort());
            while tasks.try_join_next().is_some() {}
            for address in members {
                attached.entry(address).or_insert_with_key(|address| {
                    tasks.spawn(Arc::clone(&self).stay_attached(address.clone(), http.clone()))
                });
            }
            sleep(MEMBERSHIP_INTERVAL).await;
        }
    }

    async fn stay_attached(self: Arc<Self>, address: String, http: String) {
        loop {
            if let Err(error) = self.serve_member(&address, &http).await {
                tracing::debug!(address, %error, "not attached to a member");
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn serve_member(&self, address: &str, http: &String) -> io::Result<()> {
        let payload = codec::encode("address", http)?;
        let Some(connection) = self.send(address, ATTACH_TOPIC, &payload).await? else {
            return Ok(());
        };
        let Connection { mut reader, writer, peer_identity, .. } = connection;
        reader.set_read_timeout(READ_TIMEOUT);
        let handshake = self.handshake.clone();
        self.topics.serve(InboundConnection { handshake, reader, writer, peer_identity }).await
    }
}
