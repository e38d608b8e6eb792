//! Binary data.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hearthdb_api::columns::Notation;
use serde_json::json;

use super::{Ambiguity, Problem, Source};
use crate::Blob;

/// A way to write bytes as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BytesFormat {
    /// `00ff41`, which may follow `\x` or `0x`, or be within `X''`.
    Hex,
    /// `AP9B`
    Base64,
    /// Text with escapes: DuckDB's `\x00\xFFA`, or PostgreSQL's `\000\377A`.
    Escape,
}

pub(super) fn to_bytes(
    notation: Option<Notation>,
    source: Source<'_>,
    format: Option<BytesFormat>,
) -> Result<String, Problem> {
    let blob = match source {
        Source::Json(json) if !json.starts_with('"') => {
            serde_json::from_str(json).map_err(|_| Problem::WrongType)?
        }
        _ => Blob(decode(&source.text()?, format)?),
    };
    let json = if notation == Some(Notation::ByteArray) { json!(blob.0) } else { json!(blob) };
    Ok(json.to_string())
}

fn decode(text: &str, format: Option<BytesFormat>) -> Result<Vec<u8>, Problem> {
    let is_hex = text.starts_with(r"\x");
    match format {
        Some(BytesFormat::Escape) => {
            unescape(text).ok_or(Problem::Invalid(r"has an escape other than \xFF, \377 or \\"))
        }
        Some(BytesFormat::Base64) if !is_hex => {
            // PostgreSQL breaks its lines.
            let decoded = BASE64_STANDARD.decode(String::from_iter(text.split_ascii_whitespace()));
            decoded.map_err(|_| Problem::WrongType)
        }
        Some(_) => {
            let text = text.trim().trim_prefix(r"\x").trim_prefix("0x");
            let digits = text.strip_circumfix("X'", '\'').unwrap_or(text);
            hex::decode(digits).map_err(|_| Problem::Invalid("is not pairs of hexadecimal digits"))
        }
        // Without its padding, Base64 cannot be told from hexadecimal digits, or from letters that
        // stand for themselves.
        None => {
            let is_marked = is_hex || text.ends_with('=') || text.is_empty();
            let blob = is_marked.then(|| Blob::from_text(text)).flatten();
            blob.map(|blob| blob.0).ok_or(Problem::Ambiguous(Ambiguity::Bytes))
        }
    }
}

fn unescape(mut text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    while let Some((plain, escape)) = text.split_once('\\') {
        bytes.extend(plain.bytes());
        let (byte, length) = match escape.as_bytes() {
            [b'\\', ..] => (b'\\', 1),
            [b'x', high, low, ..] => (hex::decode([*high, *low]).ok()?.pop()?, 3),
            [b'0'..=b'3', ..] => (u8::from_str_radix(escape.get(..3)?, 8).ok()?, 3),
            _ => return None,
        };
        bytes.push(byte);
        text = &escape[length..];
    }
    bytes.extend(text.bytes());
    Some(bytes)
}
