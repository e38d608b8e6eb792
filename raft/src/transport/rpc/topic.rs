//! The typed requests of the [admin channel](super::admin).
//!
//! The name and the encodings of a released topic are frozen. A member that does not know a topic
//! responds with an error, so a new one needs no protocol version.

use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::transport::rpc::link::{CallError, Link};
use crate::transport::rpc::message::{RequestV1, ResponseV1};

/// A kind of request between members, and the encodings of its two messages.
pub struct Topic<Request, Response> {
    pub(crate) name: &'static str,
    pub(crate) request: Encoding<Request>,
    pub(crate) response: Encoding<Response>,
}

/// Converts a message to and from its bytes.
pub struct Encoding<T> {
    /// Returns the bytes of a message.
    pub encode: fn(&T) -> Result<Bytes, String>,
    /// Fails if the bytes are malformed.
    pub decode: fn(Bytes) -> Result<T, String>,
}

impl Encoding<()> {
    /// No bytes.
    pub const EMPTY: Self = Self { encode: |()| Ok(Bytes::new()), decode: |_| Ok(()) };
}

impl Encoding<Bytes> {
    /// The bytes themselves.
    pub const RAW: Self = Self { encode: |bytes| Ok(bytes.clone()), decode: Ok };
}

impl<T: Serialize + DeserializeOwned> Encoding<T> {
    /// JSON, to which a later release can add fields.
    pub const JSON: Self = Self {
        encode: |message| serde_json::to_vec(message).map(Bytes::from).map_err(|it| it.to_string()),
        decode: |json| serde_json::from_slice(&json).map_err(|it| format!("invalid message: {it}")),
    };
    pub(crate) const RECORD: Self = Self {
        encode: |it| codec::encode("message", it).map(Bytes::from).map_err(|it| it.to_string()),
        decode: |record| codec::decode("message", &record).map_err(|it| it.to_string()),
    };
}

impl<Response> Topic<(), Response> {
    /// Returns a topic whose request has no contents.
    pub const fn report(name: &'static str, response: Encoding<Response>) -> Self {
        Self::new(name, Encoding::EMPTY, response)
    }
}

impl<Request, Response> Topic<Request, Response> {
    /// Returns a topic. The names of the store's own begin with `raft/`, and of those that a node
    /// may send without being a member, with `nonmember/`.
    pub const fn new(
        name: &'static str,
        request: Encoding<Request>,
        response: Encoding<Response>,
    ) -> Self {
        Self { name, request, response }
    }

    /// Sends `request` on an admin link. The inner error is the peer's refusal, or an invalid response.
    pub(crate) async fn call(
        &self,
        link: &Link,
        request: &Request,
        timeout: Duration,
    ) -> Result<Result<Response, String>, CallError> {
        let payload = (self.request.encode)(request).map_err(CallError::NotSent)?;
        let request = RequestV1::Admin { topic: self.name, payload: &payload };
        Ok(match link.call(&request, timeout).await? {
            ResponseV1::Admin(response) => (self.response.decode)(response),
            ResponseV1::Failed(reason) => Err(reason),
            other => Err(format!("unexpected response: {other:?}")),
        })
    }
}
