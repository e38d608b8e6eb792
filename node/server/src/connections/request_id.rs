//! Request IDs, either supplied by the client or generated.

use std::cell::RefCell;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::BytesMut;
use hearthdb_api::tokens::redact;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub const HEARTH_REQUEST_ID: HeaderName = HeaderName::from_static("hearth-request-id");

/// Maximum length of a client-supplied request ID.
const REQUEST_ID_BYTES_MAX: usize = 128;
/// Length of a generated ID: a random 64-bit number in hexadecimal.
const REQUEST_ID_BYTES: usize = 16;
/// Number of IDs that share one allocation.
const REQUEST_IDS_PER_ALLOCATION: usize = 64;

/// Returns the client's request ID if it is valid, otherwise a random one.
pub fn request_id(headers: &HeaderMap) -> HeaderValue {
    client_request_id(headers).unwrap_or_else(new_request_id)
}

/// Returns the client's request ID if it is valid.
pub fn client_request_id(headers: &HeaderMap) -> Option<HeaderValue> {
    let is_valid = |id: &&HeaderValue| {
        (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())
            && id.as_bytes().iter().all(u8::is_ascii_graphic)
// The ID is logged.
&& id.to_str().is_ok_and(|id| redact(id) == id)
    };
    headers.get(X_REQUEST_ID).filter(is_valid).cloned()
}

/// Generates a random 64-bit ID. Collisions are unlikely, but the ID is not a secret.
pub(crate) fn new_request_id() -> HeaderValue {
    thread_local! {
        static IDS: RefCell<(SmallRng, BytesMut)> =
            RefCell::new((SmallRng::from_rng(&mut rand::rng()), BytesMut::new()));
    }
    IDS.with_borrow_mut(|(rng, buffer)| {
        if buffer.len() < REQUEST_ID_BYTES {
            buffer.resize(REQUEST_ID_BYTES * REQUEST_IDS_PER_ALLOCATION, 0);
        }
        let mut id = buffer.split_to(REQUEST_ID_BYTES);
        let mut bits = rng.random::<u64>();
        for digit in id.iter_mut() {
            *digit = b"0123456789abcdef"[(bits & 15) as usize];
            bits >>= 4;
        }
        // Hexadecimal digits are always a valid header value.
        HeaderValue::from_maybe_shared(id.freeze())
            .unwrap_or_else(|_| HeaderValue::from_static("0"))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn generated_ids_are_unique_and_hexadecimal() {
        let ids: HashSet<String> =
            (0..10_000).map(|_| new_request_id().to_str().unwrap().to_owned()).collect();
        assert_eq!(ids.len(), 10_000);
        assert!(
            ids.iter().all(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
        );
    }
}
