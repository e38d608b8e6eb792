//! Preconditions on the entity tag of a key or list, which is its quoted revision (RFC 9110,
//! section 13).
//!
//! Unlike in the RFC, `If-Match` accepts weak tags. Nodes send only strong tags, so a weak one was
//! altered by a compressing proxy and still names exactly one revision.

use std::fmt::Write;

use axum::http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use bytes::BytesMut;
use hearthdb_api::headers::{IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_AGE, IF_FENCE, etag_revision};
use hearthdb_server::connections::parameters::{parse_digits, percent_decode};
use hearthdb_server::request::problem::{Code, Problem};
use hearthdb_state::command::context::{FENCES_MAX, Fence};
use hearthdb_state::command::op::Precondition;

use crate::extract::Input;
use crate::extract::path::validate_lock_name;

/// Maximum length of a quoted revision.
const ETAG_BYTES_MAX: usize = 22;
/// Maximum number of entity tags in one header.
const ENTITY_TAGS_MAX: usize = 64;

/// OpenAPI description of the headers that [`ReadPreconditions`] parses.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct ReadConditions {
    /// Succeed only if the current ETag is one of these, such as `"5"`. `*` matches any existing
    /// resource.
    #[param(
        rename = "If-Match",
        pattern = "^(\\*|(W/)?\"(0|[1-9][0-9]{0,18})(-(br|compress|deflate|gzip|zstd)?)*\"\
            ( ?, ?(W/)?\"(0|[1-9][0-9]{0,18})(-(br|compress|deflate|gzip|zstd)?)*\"){0,63})$"
    )]
    if_match: Option<String>,
    /// Return 304 if the current ETag is one of these, such as `"5"`. `*` matches any existing
    /// resource.
    #[param(
        rename = "If-None-Match",
        pattern = r#"^(\*|(W/)?"[!#-~]*"( ?, ?(W/)?"[!#-~]*"){0,63})$"#
    )]
    if_none_match: Option<String>,
}

/// OpenAPI description of the headers that [`write_preconditions`] parses.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct WriteConditions {
    /// Write only if the key has one of these ETags, such as `"5"`. With `*`, write only if the key
    /// exists.
    #[param(
        rename = "If-Match",
        pattern = "^(\\*|(W/)?\"(0|[1-9][0-9]{0,18})(-(br|compress|deflate|gzip|zstd)?)*\"\
            ( ?, ?(W/)?\"(0|[1-9][0-9]{0,18})(-(br|compress|deflate|gzip|zstd)?)*\"){0,63})$"
    )]
    if_match: Option<String>,
    /// Write only if the key has none of these ETags. With `*`, write only if the key does not
    /// exist.
    #[param(
        rename = "If-None-Match",
        pattern = "^(\\*|(W/)?\"(0|[1-9][0-9]{0,18})(-(br|compress|deflate|gzip|zstd)?)*\"\
            ( ?, ?(W/)?\"(0|[1-9][0-9]{0,18})(-(br|compress|deflate|gzip|zstd)?)*\"){0,63})$"
    )]
    if_none_match: Option<String>,
}

/// Fails with 400 if the request has a precondition header that is not among `inputs`, because
/// ignoring it could overwrite data that the client meant to protect.
pub(crate) fn reject_unsupported(
    inputs: &[Input],
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), Problem> {
    let takes_tags = inputs.contains(&Input::EntityTags);
    let is_write = inputs.contains(&Input::WriteHeaders);
    let reject = |detail: &'static str| Err(Problem::new(Code::InvalidHeader, detail));
    if !takes_tags && headers.contains_key(IF_MATCH) {
        return reject("If-Match: not supported by this route. The request was not applied");
    }
    if !is_write && headers.contains_key(IF_FENCE) {
        return reject("If-Fence: not supported by this route. The request was not applied");
    }
    // A read can ignore `If-None-Match`: a resource without an ETag matches none of the
    // client's tags.
    if method.is_safe() {
        return Ok(());
    }
    if !takes_tags && headers.contains_key(IF_NONE_MATCH) {
        return reject("If-None-Match: not supported by this route. The request was not applied");
    }
    if !is_write
        && (headers.contains_key(IDEMPOTENCY_KEY) || headers.contains_key(IDEMPOTENCY_KEY_AGE))
    {
        return reject(
            "Idempotency-Key: this route does not deduplicate requests. Remove the header",
        );
    }
    // RFC 9110, section 13.1.4: If-Match is more precise and takes precedence.
    if headers.contains_key(IF_UNMODIFIED_SINCE) && !headers.contains_key(IF_MATCH) {
        return reject(
            "If-Unmodified-Since: modification times are not stored. Use If-Match with an \
                 ETag instead",
        );
    }
    Ok(())
}

/// Result of evaluating the preconditions of a read.
#[derive(Debug, PartialEq, Eq)]
pub enum PreconditionResult {
    /// The preconditions hold, so the resource is returned.
    Passed,
    /// The client already has the current revision.
    NotModified,
    /// The client requires a revision other than the current one.
    Failed,
}

/// Parsed value of `If-Match` or `If-None-Match`.
enum EntityTags {
    /// `*`, which matches any existing resource.
    Any,
    /// The revisions that the tags name.
    List(Vec<u64>),
}

impl EntityTags {
    fn matches(&self, revision: Option<u64>) -> bool {
        revision.is_some_and(|revision| match self {
            Self::Any => true,
            Self::List(revisions) => revisions.contains(&revision),
        })
    }
}

/// How to treat an entity tag that names no revision.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnknownTags {
    /// Fail with 400. A tag that never matches would make `If-Match` look like a lost race forever,
    /// and would disable the `If-None-Match` of a write.
    Reject,
    /// Omit the tag. A cache may hold tags from another server at the same address.
    Ignore,
}

/// Formats a revision as an entity tag.
pub fn etag(revision: u64) -> HeaderValue {
    // Use a single allocation, because every response for a key has an ETag.
    let mut text = BytesMut::with_capacity(ETAG_BYTES_MAX);
    match write!(text, "\"{revision}\"").map(|()| HeaderValue::from_maybe_shared(text.freeze())) {
        Ok(Ok(etag)) => etag,
        // Unreachable: quoted digits are a valid header value.
        _ => HeaderValue::from(revision),
    }
}

/// Returns the write preconditions from `If-Match` and `If-None-Match`.
pub fn write_preconditions(headers: &HeaderMap) -> Result<Vec<Precondition>, Problem> {
    let mut preconditions = Vec::new();
    if let Some(tags) = parse_tags(headers, &IF_MATCH, UnknownTags::Reject)? {
        preconditions.push(match tags {
            EntityTags::Any => Precondition::Exists,
            EntityTags::List(revisions) => Precondition::Revisions(revisions),
        });
    }
    if let Some(tags) = parse_tags(headers, &IF_NONE_MATCH, UnknownTags::Reject)? {
        preconditions.push(match tags {
            EntityTags::Any => Precondition::Absent,
            EntityTags::List(revisions) => Precondition::NotRevisions(revisions),
        });
    }
    Ok(preconditions)
}

/// Parses the locks and fencing tokens in `If-Fence`.
pub(crate) fn parse_fences(headers: &HeaderMap) -> Result<Vec<Fence>, Problem> {
    let fences = headers.get_all(IF_FENCE);
    if fences.iter().nth(FENCES_MAX).is_some() {
        return Err(Problem::new(
            Code::InvalidHeader,
            format!("If-Fence: too many fences; the limit is {FENCES_MAX}"),
        ));
    }
    fences.iter().map(parse_fence).collect()
}

/// Parses a fence of the form `name/token`.
fn parse_fence(fence: &HeaderValue) -> Result<Fence, Problem> {
    let malformed = || {
        let detail =
            "If-Fence: expected a percent-encoded lock name and a fencing token, such as jobs/17";
        Problem::new(Code::InvalidHeader, detail)
    };
    let (name, token) =
        fence.to_str().ok().and_then(|fence| fence.rsplit_once('/')).ok_or_else(malformed)?;
    let token = parse_digits(token).ok_or_else(malformed)?;
    let name = percent_decode("If-Fence", Code::InvalidHeader, name)?.into_owned();
    Ok(Fence { lock: validate_lock_name("If-Fence", name)?, token })
}

/// Preconditions of a read.
pub struct ReadPreconditions {
    if_match: Option<EntityTags>,
    if_none_match: Option<EntityTags>,
}

impl ReadPreconditions {
    /// Parses `If-Match` and `If-None-Match`.
    pub fn new(headers: &HeaderMap) -> Result<Self, Problem> {
        Ok(Self {
            if_match: parse_tags(headers, &IF_MATCH, UnknownTags::Reject)?,
            if_none_match: parse_tags(headers, &IF_NONE_MATCH, UnknownTags::Ignore)?,
        })
    }

    /// Evaluates the preconditions against the current `revision`, which is `None` if the resource
    /// does not exist.
    pub fn evaluate(&self, revision: Option<u64>) -> PreconditionResult {
        let matches = |tags: &EntityTags| tags.matches(revision);
        let if_match_holds = self.if_match.as_ref().is_none_or(matches);
        let is_cached = self.if_none_match.as_ref().is_some_and(matches);
        match (if_match_holds, is_cached) {
            (false, _) => PreconditionResult::Failed,
            (true, true) => PreconditionResult::NotModified,
            (true, false) => PreconditionResult::Passed,
        }
    }
}

fn parse_tags(
    headers: &HeaderMap,
    name: &HeaderName,
    unknown: UnknownTags,
) -> Result<Option<EntityTags>, Problem> {
    let mut lines = headers.get_all(name).iter().peekable();
    if lines.peek().is_none() {
        return Ok(None);
    }
    let invalid = |reason: &str| Problem::new(Code::InvalidHeader, format!("{name}: {reason}"));
    let mut tags = Vec::new();
    let mut count = 0;
    for line in lines {
        let mut rest = line.as_bytes().trim_ascii();
        if rest == b"*" {
            return Ok(Some(EntityTags::Any));
        }
        while let Some(element) = skip_separators(rest) {
            count += 1;
            if count > ENTITY_TAGS_MAX {
                return Err(invalid(&format!(
                    "too many entity tags; the limit is {ENTITY_TAGS_MAX}"
                )));
            }
            let Some((tag, remainder)) = parse_entity_tag(element) else {
                let tag = String::from_utf8_lossy(element);
                return Err(invalid(&format!("{tag} is not a quoted entity tag, such as \"5\"")));
            };
            match std::str::from_utf8(tag).ok().and_then(etag_revision) {
                Some(revision) => tags.push(revision),
                None if unknown == UnknownTags::Ignore => {}
                None => {
                    return Err(invalid(&format!(
                        "{} does not name a revision; a proxy may have replaced the ETag. Send \
                         the revision in quotes, such as \"5\"",
                        String::from_utf8_lossy(tag)
                    )));
                }
            }
            rest = remainder;
        }
    }
    if count == 0 {
        return Err(invalid("must not be empty"));
    }
    Ok(Some(EntityTags::List(tags)))
}

/// Skips the commas and whitespace between list elements. Returns `None` at the end of the list.
fn skip_separators(text: &[u8]) -> Option<&[u8]> {
    let start = text.iter().position(|byte| !matches!(byte, b',' | b' ' | b'\t'))?;
    Some(&text[start..])
}

/// Parses the entity tag at the start of `text`. Returns the tag and the remaining input. A comma
/// inside the quotes is part of the tag (RFC 9110, section 8.8.3).
fn parse_entity_tag(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let quoted = text.trim_prefix(b"W/").strip_prefix(b"\"")?;
    let end = quoted.iter().position(|byte| *byte == b'"')?;
    let (inner, remainder) = (&quoted[..end], quoted[end + 1..].trim_ascii_start());
    let is_tag = inner.iter().all(|byte| *byte > b' ' && *byte != 0x7f);
    let tag = text[..text.len() - remainder.len()].trim_ascii_end();
    (is_tag && (remainder.is_empty() || remainder[0] == b',')).then_some((tag, remainder))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem_details::assert_fails;

    fn headers(pairs: &[(HeaderName, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn parses_write_preconditions() {
        use Precondition::{Absent, Exists, NotRevisions, Revisions};

        let parse = |pairs: &[_]| write_preconditions(&headers(pairs)).unwrap();
        assert_eq!(parse(&[]), []);
        for (name, tags, expected) in [
            (IF_MATCH, r#""5", ,"7" ,"#, Revisions(vec![5, 7])),
            (IF_MATCH, r#"W/"1", "2-gzip", W/"3-zstd-br", "4--gzip""#, Revisions(vec![1, 2, 3, 4])),
            (IF_NONE_MATCH, r#""5-deflate", W/"6""#, NotRevisions(vec![5, 6])),
            (IF_NONE_MATCH, "*", Absent),
        ] {
            assert_eq!(parse(&[(name, tags)]), [expected], "{tags}");
        }
        assert_eq!(parse(&[(IF_MATCH, "\"5\""), (IF_MATCH, "\"6\"")]), [Revisions(vec![5, 6])]);
        assert_eq!(
            parse(&[(IF_MATCH, "*"), (IF_NONE_MATCH, "\"5\"")]),
            [Exists, NotRevisions(vec![5])]
        );
    }

    #[test]
    fn rejects_invalid_write_preconditions() {
        let many = vec!["\"1\""; 65].join(",");
        for (reason, invalid) in [
            (
                "does not name a revision",
                &[r#""05""#, r#""+5""#, r#"W/"5-1a2b""#, r#""a,5", ,"6""#][..],
            ),
            ("is not a quoted entity tag", &[r#""a, "5""#, r#""5""6""#, "5", "\""]),
            ("must not be empty", &[""]),
            ("too many entity tags; the limit is 64", &[many.as_str()]),
        ] {
            for tags in invalid {
                for name in [IF_MATCH, IF_NONE_MATCH] {
                    assert_fails(write_preconditions(&headers(&[(name, tags)])), reason);
                }
            }
        }
    }

    #[test]
    fn rejects_unsupported_preconditions() {
        let (none, all) = (&[], &[Input::EntityTags, Input::WriteHeaders]);
        for (method, name, is_rejected) in [
            (Method::GET, IF_MATCH, true),
            (Method::GET, IF_NONE_MATCH, false),
            (Method::GET, IF_UNMODIFIED_SINCE, false),
            (Method::DELETE, IF_MATCH, true),
            (Method::PUT, IF_NONE_MATCH, true),
        ] {
            let input = headers(&[(name.clone(), "\"5\"")]);
            assert_eq!(
                reject_unsupported(none, &method, &input).is_err(),
                is_rejected,
                "{method} {name}"
            );
            reject_unsupported(all, &method, &input).unwrap();
        }
        let date = headers(&[(IF_UNMODIFIED_SINCE, "x")]);
        assert!(reject_unsupported(all, &Method::PUT, &date).is_err());
        let with_tag = headers(&[(IF_UNMODIFIED_SINCE, "x"), (IF_MATCH, "\"5\"")]);
        reject_unsupported(all, &Method::PUT, &with_tag).unwrap();
        assert!(reject_unsupported(none, &Method::PUT, &with_tag).is_err());
    }
}
