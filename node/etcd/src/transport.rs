//! The choice between gRPC and the JSON gateway, and the rules that apply to the messages of both.

use std::sync::Arc;
use std::task::{Poll, ready};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use hearthdb_etcd_api::Message;
use hearthdb_etcd_api::proto::RangeResponse;
use hearthdb_server::request::pacer::Cost;
use hearthdb_server::request::streams::IsStream;

use crate::call::Call;
use crate::error::{Error, EtcdError};
use crate::kv::read::UnreadPairs;
use crate::leader::LeaderContact;
use crate::{gateway, grpc};

/// The encoding of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Grpc,
    Gateway,
}

impl Transport {
    /// Receives the request of a unary call. It is not generic, so that all methods share its code.
    pub(super) async fn read_request(self, call: &Call, body: Body) -> Result<Bytes, Error> {
        match self {
            Self::Grpc => {
                let request = grpc::read_request(call, body).await?;
                call.pace(Cost::of_bytes(request.len())).await?;
                Ok(request)
            }
            // Boxed, so that it does not enlarge the future of every gRPC call.
            Self::Gateway => Box::pin(gateway::read_request(call, body)).await,
        }
    }

    /// Decodes the result of [`Transport::read_request`].
    pub(super) fn decode<M: Message>(self, call: &Call, request: Bytes) -> Result<M, Error> {
        match self {
            Self::Grpc => Ok(M::from_protobuf(request)?),
            Self::Gateway => gateway::parse(call, &request),
        }
    }

    pub(super) fn response<M: Message>(self, call: &Call, message: M) -> Result<Response, Error> {
        match self {
            Self::Grpc => grpc::response(call, &message),
            Self::Gateway => gateway::response(call, &message),
        }
    }

    /// Returns a range response, whose pairs may be read only as the client receives them.
    pub(super) fn range_response(
        self,
        call: &Call,
        (head, pairs): (RangeResponse, Option<UnreadPairs>),
    ) -> Result<Response, Error> {
        match (self, pairs) {
            (_, None) => self.response(call, head),
            (Self::Grpc, Some(pairs)) => grpc::range_response(call, &head, pairs),
            (Self::Gateway, Some(pairs)) => gateway::range_response(call, &head, pairs),
        }
    }

    pub(super) fn error_response(self, error: &Error) -> Response {
        match self {
            Self::Grpc => grpc::error_response(error.status()),
            Self::Gateway => gateway::error_response(error.status()),
        }
    }

    /// Returns the requests of a streaming call. Each is checked against the credentials.
    pub(super) fn request_stream<M: Message>(
        self,
        call: &Arc<Call>,
        body: Body,
    ) -> BoxStream<'static, Result<M, Error>> {
        let call = Arc::clone(call);
        let requests = match self {
            Self::Grpc => grpc::request_stream(Arc::clone(&call), body),
            Self::Gateway => gateway::request_stream(Arc::clone(&call), body),
        };
        requests.map(move |request| checked(&call, request)).boxed()
    }

    pub(super) async fn stream_response<M: Message>(
        self,
        call: Arc<Call>,
        responses: BoxStream<'static, Result<M, Error>>,
    ) -> Response {
        let responses = until_interrupted(Arc::clone(&call), responses);
        let mut response = match self {
            Self::Grpc => grpc::stream_response(call, responses),
            Self::Gateway => gateway::stream_response(call, responses).await,
        };
        response.extensions_mut().insert(IsStream);
        response
    }
}

fn checked<M>(call: &Call, message: Result<M, Error>) -> Result<M, Error> {
    let message = message?;
    call.check()?;
    Ok(message)
}

/// Ends `responses` at their first error, or with the error of an [`interruption`].
///
/// The credentials are checked after each response is produced. An event reaches a stream only
/// after it was applied, so that check sees every revocation that precedes the event in the log.
fn until_interrupted<M: Message>(
    call: Arc<Call>,
    mut responses: BoxStream<'static, Result<M, Error>>,
) -> BoxStream<'static, Result<M, Error>> {
    // The set polls the future only when it was woken, which saves two shared locks per message.
    let mut interrupted = Some(FuturesUnordered::from_iter([interruption(Arc::clone(&call))]));
    let responses = stream::poll_fn(move |cx| {
        let Some(future) = &mut interrupted else {
            return Poll::Ready(None);
        };
        let response = match future.poll_next_unpin(cx) {
            Poll::Ready(error) => error.map(Err),
            Poll::Pending => {
                ready!(responses.poll_next_unpin(cx)).map(|response| checked(&call, response))
            }
        };
        if let Some(Err(error)) = &response {
            call.record.audit_outcome(&call.node, error.completion());
            // A stopping node ends all of its streams, whose clients resume on another.
            if !call.node.is_stopping() {
                error.record(&call.record, &call.node);
            }
            interrupted = None;
        }
        Poll::Ready(response)
    });
    responses.boxed()
}

/// Waits until a stream must end: the node stops, it is no longer allowed, or the leader
/// that the call requires is lost.
pub(super) async fn interruption(call: Arc<Call>) -> Error {
    let mut stopped = call.listener.stopped.clone();
    let (contact, error) = match call.requires_leader {
        true => (LeaderContact::LongLost, EtcdError::NoLeader),
        false => (LeaderContact::Removed, EtcdError::Stopped),
    };
    tokio::select! {
        // Also completes if the sender is dropped.
        _ = stopped.wait_for(|stopped| *stopped) => EtcdError::Stopped.into(),
        _ = call.listener.leader.wait_for(|it| it >= contact) => error.into(),
        problem = call.authorization.revoked(&call.node) => problem.into(),
    }
}
