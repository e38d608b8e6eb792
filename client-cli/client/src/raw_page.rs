//! Finds the cursor of a page without decoding its items, so that the next page can be requested first.

use serde::Deserialize;

use crate::connection::HttpResponse;
use crate::error::Error;

impl HttpResponse {
    /// Returns the member `next`, which a node writes after the items. [`Self::decode_page`] verifies that.
    pub(crate) fn peek_next(&self) -> Result<Option<String>, Error> {
        const MEMBER: &[u8] = b"\"next\":";
        let body = &self.body;
        let position = body.windows(MEMBER.len()).rposition(|window| window == MEMBER);
        let rest = position.map_or(&b"null"[..], |position| &body[position + MEMBER.len()..]);
        let next = Option::<String>::deserialize(&mut serde_json::Deserializer::from_slice(rest));
        next.map_err(|error| self.protocol_error(format!("invalid next: {error}")))
    }

    /// Decodes the body. Fails unless it `has_peeked_next`.
    pub(crate) fn decode_page<'a, P: Deserialize<'a>>(
        &'a self,
        has_peeked_next: impl Fn(&P) -> bool,
    ) -> Result<P, Error> {
        // Checking the encoding once is faster than for each string.
        let reason = match str::from_utf8(&self.body).map(serde_json::from_str::<P>) {
            Ok(Ok(page)) if has_peeked_next(&page) => return Ok(page),
            Ok(Ok(_)) => "next does not follow the items".to_owned(),
            Ok(Err(error)) => format!("invalid response body: {error}"),
            Err(error) => format!("invalid response body: {error}"),
        };
        Err(self.protocol_error(reason))
    }
}
