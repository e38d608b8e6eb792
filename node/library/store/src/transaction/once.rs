//! Transactions that store their result, and return it again when their request is repeated.
//!
//! A record is the fingerprint of the request, followed by the result in JSON. The layout is frozen.

use std::any::type_name;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::OnceRequest;
use crate::value::encode;
use crate::{Code, Error, Outcome, Result, Store, Transaction};

/// Maximum size of a result. Every node keeps it in memory.
const RESULT_BYTES_MAX: usize = 16 << 10;

impl Store {
    /// Runs `body`, unless `request` has a record. Returns the result, and whether it is a replay.
    /// Without a request, nothing is stored.
    #[doc(hidden)]
    pub async fn transact_once<R, E, F>(
        &self,
        request: Option<OnceRequest>,
        body: F,
    ) -> Result<(R, bool), E>
    where
        R: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        self.transact(async move |tx| {
            if let Some(request) = &request
                && let Some(record) = tx.snapshot.once_record(request)?
            {
                return Ok((request.decode(&record)?, true));
            }
            let json = encode_result(&body(tx).await?)?;
            // The first caller must not get anything that a replay would lack.
            let result = serde_json::from_slice(&json).map_err(unreadable::<R>)?;
            if let Some(request) = request {
                tx.snapshot.set_once_record([&request.fingerprint[..], &json].concat().into());
            }
            Ok((result, false))
        })
        .await
    }
}

fn encode_result<R: Serialize + DeserializeOwned>(result: &R) -> Result<Bytes> {
    let json = encode::<R, R>(result)?;
    if json.len() > RESULT_BYTES_MAX {
        let detail = format!(
            "the result of Once::transact has {} bytes; the limit is {RESULT_BYTES_MAX}. \
             Nothing was changed. Return an ID, and read the rest afterwards",
            json.len()
        );
        return Err(Error::new(Code::ResultTooLarge, detail).misuse());
    }
    Ok(json)
}

fn unreadable<R>(cause: serde_json::Error) -> Error {
    let detail = format!(
        "the result of Once::transact cannot be read back as a {}. Nothing was changed. Return a \
         type that can, such as an ID",
        type_name::<R>()
    );
    Error::new(Code::Internal, detail).with_cause(cause)
}

impl OnceRequest {
    fn decode<R: DeserializeOwned>(&self, record: &[u8]) -> Result<R> {
        let json = record.strip_prefix(&self.fingerprint).ok_or_else(|| {
            let detail = "Idempotency-Key: an earlier request with this key was applied, and this one \
                differs from it. To get its result, repeat it unchanged. Use another key only for \
                another operation";
            Error::new(Code::IdempotencyKeyReused, detail)
        })?;
        serde_json::from_slice(json).map_err(|cause| {
            let detail = format!(
                "this request was applied earlier, but its stored result is not the JSON of a {}. \
                 Do not send it with another Idempotency-Key",
                type_name::<R>()
            );
            let error = Error::new(Code::UnexpectedValue, detail);
            error.with_cause(cause).with_outcome(Outcome::Unknown, false)
        })
    }
}
