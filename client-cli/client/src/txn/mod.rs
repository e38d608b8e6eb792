//! Transactions: conditional, atomic operations on multiple keys. `POST /v1/txn`.
//!
//! ```
//! use std::time::Duration;
//! use hearth_client::txn::{Op, Compare, Txn};
//!
//! // Acquire a lock if it is free, and count the acquisitions.
//! let txn = Txn::new()
//!     .only_if("lock", Compare::Absent)
//!     .then(Op::put("lock", "me").ttl(Duration::from_secs(30)))
//!     .then(Op::add("taken", 1))
//!     .or_else(Op::get("lock"));
//! # let json = serde_json::to_string(&txn).unwrap();
//! # assert!(json.starts_with(r#"{"if":[{"key":"lock","exists":false}]"#));
//! ```

use std::time::Duration;

use bytes::Bytes;
use hearth_api::encoding::Base64;
pub use hearth_api::txn::{KeyValue, TxnOpResult, TxnResponse};
use hyper::Method;
use serde::Serialize;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::idempotency::{IdempotencyKey, WriteResult};

pub(crate) mod json;

/// A transaction. It applies the `then` operations if all conditions hold, and the `or_else`
/// operations otherwise.
///
/// The operations are applied atomically, and each one sees the effects of the preceding ones. A
/// node accepts at most 128 operations and 128 conditions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[must_use = "a transaction does nothing until Client::txn applies it"]
pub struct Txn(json::Txn);

/// A condition on a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Compare {
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
    /// The key was last modified at this revision.
    Revision(u64),
    /// The key has been written this many times since it was created. 0 means that it is absent.
    Version(u64),
    /// The key has this value.
    Value(Bytes),
}

/// An operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op(json::Op);

/// Builder for a put operation with optional attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutOp {
    key: String,
    value: Bytes,
    content_type: Option<String>,
    ttl: Option<Duration>,
    session: Option<u64>,
}

impl Client {
    /// Applies a transaction.
    ///
    /// Fails with [`Error::Api`] and the code `not_an_integer` or `integer_overflow` (409) if an
    /// `add` is invalid, or `result_too_large` (413) if the transaction reads too much data. In
    /// these cases nothing is applied.
    pub async fn txn(
        &self,
        txn: &Txn,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Result<WriteResult<TxnResponse>, Error> {
        let call = Call::write(Method::POST, "/v1/txn", idempotency_key).json(txn)?;
        self.write(call).await
    }
}

impl Txn {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition. All conditions must hold.
    pub fn only_if(mut self, key: impl Into<String>, compare: Compare) -> Self {
        self.0.conditions.push(compare.into_condition(key.into()));
        self
    }

    /// Adds an operation to apply if all conditions hold.
    pub fn then(mut self, op: impl Into<Op>) -> Self {
        self.0.then.push(op.into().0);
        self
    }

    /// Adds an operation to apply if any condition fails.
    pub fn or_else(mut self, op: impl Into<Op>) -> Self {
        self.0.or_else.push(op.into().0);
        self
    }

    /// Parses the JSON format of `POST /v1/txn`. Fails with an [`Error::Usage`] that gives the
    /// location of the error.
    pub fn from_json(bytes: &[u8]) -> Result<Self, Error> {
        json::Txn::parse(bytes).map(Self).map_err(Error::Usage)
    }
}

impl Compare {
    /// Converts this comparison into a condition on `key`.
    fn into_condition(self, key: String) -> json::Condition {
        let mut condition = json::Condition::new(key);
        match self {
            Self::Exists => condition.exists = Some(true),
            Self::Absent => condition.exists = Some(false),
            Self::Revision(revision) => condition.revision = Some(revision),
            Self::Version(version) => condition.version = Some(version),
            Self::Value(bytes) => condition.value = Some(Base64(bytes)),
        }
        condition
    }
}

impl Op {
    /// Sets a key.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> PutOp {
        PutOp { key: key.into(), value: value.into(), content_type: None, ttl: None, session: None }
    }

    /// Deletes a key, if it exists.
    pub fn delete(key: impl Into<String>) -> Self {
        Self(json::Op::Delete { key: key.into() })
    }

    /// Reads a key.
    pub fn get(key: impl Into<String>) -> Self {
        Self(json::Op::Get { key: key.into() })
    }

    /// Adds `by` to a value that is a 64-bit decimal integer. A missing key is treated as 0.
    pub fn add(key: impl Into<String>, by: i64) -> Self {
        Self(json::Op::Add { key: key.into(), by })
    }
}

impl PutOp {
    /// Sets the media type to store with the value.
    pub fn content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Sets the key's TTL, rounded up to whole milliseconds.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Attaches the key to a session, so that it is deleted when the session expires or is closed.
    /// The server rejects a put that also has a TTL.
    pub fn session(mut self, id: u64) -> Self {
        self.session = Some(id);
        self
    }
}

impl From<PutOp> for Op {
    fn from(put: PutOp) -> Self {
        Self(json::Op::put(put.key, put.value, put.content_type, put.ttl, put.session))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock_server::{MockServer, json};

    #[tokio::test]
    async fn encodes_transaction_and_decodes_response() {
        let response = r#"{"succeeded":true,"revision":4,"results":[
            {"op":"put","key":"lock","created":true},
            {"op":"delete","key":"x","deleted":false},
            {"op":"add","key":"visits","result":-1},
            {"op":"get","key":"none","found":false},
            {"op":"get","key":"greeting","found":true,"revision":3,"created_revision":2,"version":2,"content_type":"text/plain",
             "expires_in_ms":1500,"value":"aGVsbG8="}]}"#;
        let server = MockServer::start(vec![json(response)]).await;
        let txn = Txn::new()
            .only_if("a", Compare::Exists)
            .only_if("b", Compare::Absent)
            .only_if("c", Compare::Revision(7))
            .only_if("d", Compare::Value(vec![0, 255].into()))
            .only_if("e", Compare::Version(2))
            .then(Op::put("lock", "me").content_type("text/plain").ttl(Duration::from_millis(1500)))
            .then(Op::delete("x"))
            .then(Op::add("visits", -1))
            .or_else(Op::put("e", "").session(12))
            .or_else(Op::get("greeting"));
        let key = "t-1".parse().unwrap();
        let result = server.client().txn(&txn, Some(&key)).await.unwrap();

        let sent = server.requests().remove(0);
        assert_eq!(sent.line, "POST /v1/txn");
        sent.assert_header("idempotency-key: t-1");
        sent.assert_header("content-type: application/json");
        let expected = serde_json::json!({
            "if": [{"key": "a", "exists": true}, {"key": "b", "exists": false}, {"key": "c", "revision": 7},
                   {"key": "d", "value": "AP8="}, {"key": "e", "version": 2}],
            "then": [{"op": "put", "key": "lock", "value": "bWU=", "content_type": "text/plain", "ttl": "1500ms"},
                     {"op": "delete", "key": "x"}, {"op": "add", "key": "visits", "by": -1}],
            "else": [{"op": "put", "key": "e", "value": "", "session": 12}, {"op": "get", "key": "greeting"}],
        });
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&sent.body).unwrap(), expected);
        // The wire format is also the file format.
        assert_eq!(Txn::from_json(&sent.body).unwrap(), txn);

        assert!(result.succeeded && result.revision == 4 && !result.replayed);
        let reserialized = serde_json::to_value(&result).unwrap();
        assert_eq!(reserialized, serde_json::from_str::<serde_json::Value>(response).unwrap());
    }

    #[test]
    fn passes_on_a_fencing_token_condition() {
        let file = r#"{"if":[{"key":"jobs","token":17}],"then":[],"else":[]}"#;
        let txn = Txn::from_json(file.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&txn).unwrap(), file);
    }
}
