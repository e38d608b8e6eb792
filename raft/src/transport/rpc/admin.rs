//! Admin requests between members, which are unrelated to Raft. Examples are log lines and
//! diagnostics.
//!
//! **Protocol.** Each frame on the admin channel is a request with a topic. The response is either
//! bytes or an error message. Both are opaque to this module: the node registers a handler with
//! [`RaftStore::set_query_handler`].
//!
//! **Limits.** A request is at most 64 KiB, and a response at most the size of a record. Up to
//! [`CONCURRENCY_MAX`] requests per connection are handled concurrently, and the rest wait in the
//! kernel's socket buffer. The channel has its own connection, so a large response never delays a
//! vote or an entry.
//!
//! [`RaftStore::set_query_handler`]: crate::RaftStore::set_query_handler

use std::io;
use std::pin::pin;
use std::sync::OnceLock;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt, stream};
use hearthdb_io::codec;

use crate::transport::frame;
use crate::transport::frame::{Frame, invalid_data};
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::message::{RequestV1, ResponseV1};

/// Maximum number of requests handled concurrently per connection.
const CONCURRENCY_MAX: usize = 4;

/// A handler that takes a topic and a request, and returns a response or an error message.
pub(crate) type AdminHandler =
    Box<dyn Fn(String, Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// Dispatches admin requests from other members to the registered handlers.
#[derive(Default)]
pub(crate) struct AdminDispatcher {
    node_handler: OnceLock<AdminHandler>,
    /// Handler for the store's internal topics, which start with [`INTERNAL_TOPIC_PREFIX`].
    store_handler: OnceLock<AdminHandler>,
}

/// Prefix of the store's internal topics.
const INTERNAL_TOPIC_PREFIX: &str = "raft/";

impl AdminDispatcher {
    /// Registers the node's handler. Only the first call has an effect.
    pub(crate) fn register_node_handler(&self, handler: AdminHandler) {
        self.node_handler.get_or_init(|| handler);
    }

    /// Registers the handler for the store's internal topics. Only the first call has an effect.
    pub(crate) fn register_store_handler(&self, handler: AdminHandler) {
        self.store_handler.get_or_init(|| handler);
    }

    /// Handles one request.
    ///
    /// # Errors
    /// Returns a human-readable error message.
    pub(crate) async fn handle(&self, topic: &str, request: Bytes) -> Result<Bytes, String> {
        let handler = if topic.starts_with(INTERNAL_TOPIC_PREFIX) {
            &self.store_handler
        } else {
            &self.node_handler
        };
        match handler.get() {
            Some(handler) => handler(topic.to_owned(), request).await,
            None => Err("the node is still starting".to_owned()),
        }
    }

    /// Serves the requests of one member, sending each response as soon as it is ready.
    pub(crate) async fn serve(&self, caller: InboundConnection) -> io::Result<()> {
        let InboundConnection { reader, mut writer, .. } = caller;
        let requests = stream::try_unfold(reader, |mut reader| async move {
            Ok::<_, io::Error>(reader.next_frame().await?.map(|frame| (frame, reader)))
        });
        let responses =
            requests.map_ok(|frame| self.handle_frame(frame)).try_buffer_unordered(CONCURRENCY_MAX);
        let mut responses = pin!(responses);
        while let Some(response) = responses.try_next().await? {
            writer.write_all(&response).await?;
        }
        Ok(())
    }

    async fn handle_frame(&self, frame: Frame) -> io::Result<Bytes> {
        let RequestV1::Admin { topic, payload } = codec::decode("request", &frame.body)? else {
            return Err(invalid_data("unexpected request type on the admin channel"));
        };
        let result = self.handle(topic, frame.body.slice_ref(payload)).await;
        let response = result.map_or_else(ResponseV1::Failed, ResponseV1::Admin);
        frame::encode("response", frame.id, &response)
            // The response exceeds the record size limit.
            .or_else(|error| {
                frame::encode("response", frame.id, &ResponseV1::Failed(error.to_string()))
            })
    }
}
