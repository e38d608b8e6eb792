//! Prepared requests. A request is serialized once, and only the digits of the key change between
//! sends.

use hearth_client::unstable::describe_io_error;
use serde::Deserialize;

use crate::load::Requester;
use crate::load::http1::{Connection, ResponseHead};

/// Number of digits in a key, after its leading letter.
const KEY_DIGITS: usize = 8;
/// Placeholder for the key in a serialized request. None of its characters needs percent-encoding
/// in a path.
pub const KEY_PLACEHOLDER: &str = "k--------";
/// Maximum number of distinct keys, determined by the number of digits.
pub const KEYS_MAX: u32 = 100_000_000;

/// A serialized request with placeholders for the key.
#[derive(Clone, Debug)]
struct Template {
    bytes: Vec<u8>,
    /// Offset of the first digit of each occurrence of the key.
    digit_offsets: Vec<usize>,
}

impl Template {
    /// Creates a template that substitutes the key for every [`KEY_PLACEHOLDER`] in `bytes`. There
    /// may be none.
    fn new(bytes: Vec<u8>) -> Self {
        let placeholders = bytes.windows(KEY_PLACEHOLDER.len()).enumerate();
        let placeholders = placeholders.filter(|(_, window)| *window == KEY_PLACEHOLDER.as_bytes());
        let digit_offsets = placeholders.map(|(offset, _)| offset + 1).collect();
        Self { bytes, digit_offsets }
    }

    /// Returns the request for key number `key`, which must be less than [`KEYS_MAX`].
    fn for_key(&mut self, key: u32) -> &[u8] {
        for offset in &self.digit_offsets {
            let mut rest = key;
            for digit in self.bytes[*offset..offset + KEY_DIGITS].iter_mut().rev() {
                *digit = b'0' + u8::try_from(rest % 10).unwrap_or(0);
                rest /= 10;
            }
        }
        &self.bytes
    }
}

/// A request and the criteria for a successful response.
#[derive(Clone, Debug)]
pub struct Request {
    template: Template,
    /// Expected length of the response body, in bytes.
    expected_body_bytes: Option<usize>,
    /// Text that the response body must not contain.
    forbidden_text: Option<&'static str>,
}

impl Request {
    /// Creates a request that succeeds if the response has status 200, 201 or 204 and, if
    /// `body_bytes` is given, a body of that length.
    pub fn new(bytes: Vec<u8>, body_bytes: Option<usize>) -> Self {
        Self {
            template: Template::new(bytes),
            expected_body_bytes: body_bytes,
            forbidden_text: None,
        }
    }

    /// Additionally requires that the response body does not contain `text`.
    #[must_use]
    pub fn with_forbidden_text(self, text: Option<&'static str>) -> Self {
        Self { forbidden_text: text, ..self }
    }

    /// Sends the request for `key` and waits for the complete response.
    ///
    /// # Errors
    /// Returns a description of the unexpected response or I/O error. Failures of the same kind
    /// have the same description.
    pub async fn send(&mut self, connection: &mut Connection, key: u32) -> Result<(), String> {
        let response = connection.send(self.template.for_key(key)).await;
        let head = response.map_err(|error| describe_io_error(&error))?;
        let is_success = matches!(head.status, 200 | 201 | 204)
            && self.expected_body_bytes.is_none_or(|body_bytes| body_bytes == head.body_bytes)
            && self.forbidden_text.is_none_or(|text| !contains(connection.body(), text.as_bytes()));
        is_success.ok_or_else(|| describe_failure(&head, connection.body()))
    }
}

/// A connection and the kinds of request that are sent on it.
pub struct PreparedRequester {
    /// Connection on which the requests are sent.
    pub connection: Connection,
    /// One request for each operation in the plan.
    pub requests: Vec<Request>,
}

impl Requester for PreparedRequester {
    async fn send_request(&mut self, operation: usize, key: u32) -> Result<(), String> {
        match self.requests.get_mut(operation) {
            Some(request) => request.send(&mut self.connection, key).await,
            None => Err("unknown operation".to_owned()),
        }
    }
}

fn contains(body: &[u8], text: &[u8]) -> bool {
    body.windows(text.len()).any(|window| window == text)
}

/// Describes an unexpected response by its status and either its error code or its body length.
fn describe_failure(head: &ResponseHead, body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Problem {
        code: String,
    }
    match serde_json::from_slice::<Problem>(body) {
        Ok(Problem { code }) => format!("status {} {code:.64}", head.status),
        Err(_) => format!("status {} with {} bytes", head.status, head.body_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substitutes_key_for_every_placeholder() {
        let mut template =
            Template::new(format!("GET /{KEY_PLACEHOLDER} x {KEY_PLACEHOLDER}").into_bytes());
        for (key, expected) in [
            (0, "GET /k00000000 x k00000000"),
            (99_999, "GET /k00099999 x k00099999"),
            (KEYS_MAX - 1, "GET /k99999999 x k99999999"),
        ] {
            assert_eq!(template.for_key(key), expected.as_bytes());
        }
        assert_eq!(Template::new(b"GET /".to_vec()).for_key(5), b"GET /");
    }
}
