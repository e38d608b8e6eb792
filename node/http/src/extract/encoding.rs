//! The parameter `text`, which selects how values appear in JSON.

use axum::http::Uri;
use bytes::Bytes;
use hearthdb_api::encoding::Base64;
use hearthdb_server::connections::parameters::Parameters;
use hearthdb_server::request::problem::Problem;

/// The encoding of the values in a response.
#[derive(Clone, Copy)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct ValueEncoding {
    /// Whether to return each value that is text in the field `text`, instead of in base64 in
    /// `value`. Text is UTF-8 without ASCII control characters other than tab, CR and LF.
    #[cfg_attr(test, param(required = false, default = false))]
    pub(crate) text: bool,
}

impl ValueEncoding {
    pub(crate) fn from_parameters(parameters: &Parameters) -> Result<Self, Problem> {
        Ok(Self { text: parameters.flag("text")? })
    }

    /// Parses a query that has no other parameter.
    pub(crate) fn from_query(uri: &Uri) -> Result<Self, Problem> {
        Self::from_parameters(&Parameters::parse(uri, &["text"])?)
    }

    /// Returns `value` if it belongs in the field `text`.
    pub(crate) fn as_text(self, value: &[u8]) -> Option<&str> {
        let is_printable = |byte: &u8| !byte.is_ascii_control() || b"\t\r\n".contains(byte);
        (self.text && value.iter().all(is_printable)).then(|| str::from_utf8(value).ok())?
    }

    /// Returns the fields `value` and `text`.
    pub(crate) fn fields(self, value: Bytes) -> (Option<Base64<Bytes>>, Option<String>) {
        let text = self.as_text(&value).map(str::to_owned);
        (text.is_none().then_some(Base64(value)), text)
    }

    /// Returns the memory for `value_bytes` of values and their encoding. JSON takes at most two
    /// bytes for each byte of text.
    pub(crate) fn memory_bytes(self, value_bytes: u64) -> usize {
        let base64_bytes = value_bytes.div_ceil(3) * 4;
        let encoded_bytes =
            if self.text { base64_bytes.max(2 * value_bytes) } else { base64_bytes };
        usize::try_from(value_bytes + encoded_bytes).unwrap_or(usize::MAX)
    }
}
