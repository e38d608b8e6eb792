//! Admin requests between members, which are unrelated to Raft. Examples are log lines and
//! diagnostics.
//!
//! **Protocol.** Each frame on the admin channel is a request of a [`Topic`]. The response is either
//! bytes or an error message.
//!
//! **Limits.** A request is at most 64 KiB, and a response at most the size of a record. Up to
//! [`CONCURRENCY_MAX`] requests per connection are handled concurrently, and the rest wait in the
//! kernel's socket buffer. The channel has its own connection, so a large response never delays a
//! vote or an entry.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{TryStreamExt, stream};
use hearthdb_io::codec;
use parking_lot::RwLock;

use crate::transport::frame;
use crate::transport::frame::{Frame, invalid_data};
use crate::transport::handshake::server::InboundConnection;
use crate::transport::rpc::attached::{ATTACH_TOPIC, AttachedNodes};
use crate::transport::rpc::message::{RequestV1, ResponseV1};
use crate::transport::rpc::topic::Topic;

/// Maximum number of requests handled concurrently per connection.
const CONCURRENCY_MAX: usize = 4;

/// Takes an encoded request, and returns the encoded response or an error message.
type Handler = Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// Dispatches admin requests to the handler of their topic.
#[derive(Default)]
pub struct AdminDispatcher {
    handlers: RwLock<BTreeMap<&'static str, Handler>>,
    /// The compute-only nodes to which this node can send requests.
    pub(crate) attached: AttachedNodes,
}

impl AdminDispatcher {
    /// Makes `respond` handle the requests of `topic`.
    pub fn register<Request: 'static, Response: Send + 'static, F>(
        &self,
        topic: Topic<Request, Response>,
        respond: impl Fn(Request) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Response, String>> + Send + 'static,
    {
        let (decode, encode) = (topic.request.decode, topic.response.encode);
        let handler: Handler = Box::new(move |request| {
            let response = decode(request).map(&respond);
            Box::pin(async move { response?.await.and_then(|response| encode(&response)) })
        });
        self.handlers.write().insert(topic.name, handler);
    }

    /// Handles one request.
    ///
    /// # Errors
    /// Returns a human-readable error message.
    pub(crate) async fn handle(&self, topic: &str, request: Bytes) -> Result<Bytes, String> {
        let response = self.handlers.read().get(topic).map(|handler| handler(request));
        let unknown =
            || format!("the node is still starting, or too old for the request {topic:?}");
        response.ok_or_else(unknown)?.await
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

    /// Serves the only request of a caller that is not a member.
    pub(crate) async fn serve_nonmember(
        &self,
        mut caller: InboundConnection,
        frame: Frame,
    ) -> io::Result<()> {
        match codec::decode("request", &frame.body)? {
            RequestV1::Admin { topic: ATTACH_TOPIC, payload } => {
                self.attached.serve(caller, payload).await
            }
            RequestV1::Admin { topic, .. } if topic.starts_with("nonmember/") => {
                caller.writer.write_all(&self.handle_frame(frame).await?).await
            }
            _ => Err(invalid_data("only a member may send this request")),
        }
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
