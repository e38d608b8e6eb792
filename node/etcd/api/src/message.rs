//! Decodes messages from untrusted input.

use std::fmt::Display;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use crate::limits::{Limits, Refusal};

/// Maximum length of the text of a [`DecodeError::Malformed`]. A parser may quote its input.
const REASON_BYTES_MAX: usize = 256;

/// A message of the etcd API. Encode it with [`prost::Message`] or [`Serialize`].
pub trait Message:
    prost::Message + Default + Serialize + DeserializeOwned + Send + 'static
{
    /// Bounds on the lists in this message. Every request that contains a list has them.
    #[doc(hidden)]
    const LIMITS: Option<Limits> = None;

    /// Decodes the protobuf form. Keys and values in the result share the memory of `bytes`.
    ///
    /// # Errors
    /// Fails if the input is malformed, or is a request whose lists exceed their limits.
    fn from_protobuf(bytes: Bytes) -> Result<Self, DecodeError> {
        if let Some(limits) = Self::LIMITS {
            limits.check_protobuf(&bytes).map_err(|why| refused(limits, why))?;
        }
        Self::decode(bytes).map_err(malformed)
    }

    /// Decodes the JSON form.
    ///
    /// # Errors
    /// Fails if the input is malformed, or is a request whose lists exceed their limits.
    fn from_json(json: &[u8]) -> Result<Self, DecodeError> {
        if let Some(limits) = Self::LIMITS {
            limits.check_json(json).map_err(|why| refused(limits, why))?;
        }
        serde_json::from_slice(json).map_err(malformed)
    }
}

/// The reason why a message was not decoded. Converts to an `InvalidArgument` status.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is not a valid message of the expected type.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// A transaction is too large or too deeply nested. Clients match this text.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
}

impl From<DecodeError> for Status {
    fn from(error: DecodeError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

fn refused(limits: Limits, refusal: Refusal) -> DecodeError {
    match (refusal, limits.items_name) {
        (Refusal::Malformed(error), _) => malformed(error),
        (Refusal::Exceeded, None) => DecodeError::TooManyOperations,
        (Refusal::Exceeded, Some(name)) => malformed(format_args!(
            "too many {name}; the limit is {} per request",
            limits.items_max
        )),
    }
}

fn malformed(error: impl Display) -> DecodeError {
    let mut reason = error.to_string();
    if let Some((end, _)) = reason.char_indices().find(|(at, _)| *at >= REASON_BYTES_MAX) {
        reason.replace_range(end.., "...");
    }
    DecodeError::Malformed(reason)
}
