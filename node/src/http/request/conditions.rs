//! Conditions on the entity tag of a key or a list, its revision in quotes (RFC 9110, section 13).

use std::fmt::Write;

use axum::http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use bytes::BytesMut;
use hearth_raft::{Expect, FENCES_MAX, Fence};
use utoipa::IntoParams;

use crate::http::problem::{Code, Problem};
use crate::http::request::path::{checked_lock, percent_decoded};

/// The longest revision, in quotes.
const ETAG_BYTES_MAX: usize = 22;
/// A lock that must be held, and its token.
const IF_FENCE: HeaderName = HeaderName::from_static("if-fence");
pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
pub(super) const IDEMPOTENCY_KEY_AGE: HeaderName = HeaderName::from_static("idempotency-key-age");
/// Entity tags that one header may list.
const TAGS_MAX: usize = 64;

/// The conditions of a read, as [`OfRead`] reads them.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[allow(dead_code, reason = "says what is accepted; several header lines count as one")]
pub(crate) struct ReadConditions {
    /// Answer only if one of these ETags is the current one, like `"5"`; with `*` if there is any.
    #[param(rename = "If-Match", pattern = r#"^(\*|(W/)?"[!#-~]*"( ?, ?(W/)?"[!#-~]*"){0,63})$"#)]
    if_match: Option<String>,
    /// ETags that the client has, like `"5"`, or `*`: the answer is 304 when the current one is among them.
    #[param(rename = "If-None-Match", pattern = r#"^(\*|(W/)?"[!#-~]*"( ?, ?(W/)?"[!#-~]*"){0,63})$"#)]
    if_none_match: Option<String>,
}

/// The conditions of a write, as [`of_write`] reads them.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[allow(dead_code, reason = "says what is accepted; several header lines count as one")]
pub(crate) struct WriteConditions {
    /// Write only if the key has one of these ETags, like `"5"`; with `*` if it exists.
    #[param(rename = "If-Match", pattern = r#"^(\*|(W/)?"[!#-~]*"( ?, ?(W/)?"[!#-~]*"){0,63})$"#)]
    if_match: Option<String>,
    /// Write only if the key has none of these ETags; with `*` if it does not exist.
    #[param(rename = "If-None-Match", pattern = r#"^(\*|(W/)?"[!#-~]*"( ?, ?(W/)?"[!#-~]*"){0,63})$"#)]
    if_none_match: Option<String>,
}

/// The conditions that an operation reads. A request with another one is refused: ignored, a write would overwrite what
/// its client wanted to keep.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Honoured {
    if_match: bool,
    if_none_match: bool,
    if_fence: bool,
    idempotency_key: bool,
}

impl Honoured {
    /// Of an operation that has these headers as parameters.
    pub(crate) fn among(has: impl Fn(&str) -> bool) -> Self {
        Self {
            if_match: has("If-Match"),
            if_none_match: has("If-None-Match"),
            if_fence: has("If-Fence"),
            idempotency_key: has("Idempotency-Key"),
        }
    }

    /// # Errors
    /// 400, naming the header.
    pub(crate) fn check(self, method: &Method, headers: &HeaderMap) -> Result<(), Problem> {
        let wrong = |what: &'static str| Err(Problem::new(Code::InvalidHeader, what));
        if !self.if_match && headers.contains_key(IF_MATCH) {
            return wrong("If-Match: not taken here; nothing was done");
        }
        if !self.if_fence && headers.contains_key(IF_FENCE) {
            return wrong("If-Fence: not taken here; nothing was done");
        }
        // What has no ETag is none of those that the reader has.
        if method.is_safe() {
            return Ok(());
        }
        if !self.if_none_match && headers.contains_key(IF_NONE_MATCH) {
            return wrong("If-None-Match: not taken here; nothing was done");
        }
        if !self.idempotency_key
            && (headers.contains_key(IDEMPOTENCY_KEY) || headers.contains_key(IDEMPOTENCY_KEY_AGE))
        {
            return wrong("Idempotency-Key: this route does not deduplicate requests. Remove the header");
        }
        // RFC 9110, section 13.1.4: If-Match says the same more exactly.
        if headers.contains_key(IF_UNMODIFIED_SINCE) && !headers.contains_key(IF_MATCH) {
            return wrong(
                "If-Unmodified-Since: no date of a change is kept; use If-Match where there is an ETag",
            );
        }
        Ok(())
    }
}

/// What the conditions of a read come to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// The client gets what it asks for.
    Send,
    /// It has that already.
    NotModified,
    /// It wants another revision than there is.
    Failed,
}

/// What `If-Match` or `If-None-Match` lists.
enum Tags {
    /// `*`: whatever there is.
    Any,
    /// Revisions; `true` for a weak tag. Tags that are no revisions are left out: they match nothing.
    These(Vec<(u64, bool)>),
}

/// A revision as an entity tag.
pub(crate) fn etag(revision: u64) -> HeaderValue {
    // One piece of memory: every answer about a key has one.
    let mut text = BytesMut::with_capacity(ETAG_BYTES_MAX);
    match write!(text, "\"{revision}\"").map(|()| HeaderValue::from_maybe_shared(text.freeze())) {
        Ok(Ok(etag)) => etag,
        // It is digits between quotes.
        _ => HeaderValue::from(revision),
    }
}

/// Returns the write preconditions from `If-Match` and `If-None-Match`.
pub(crate) fn of_write(headers: &HeaderMap) -> Result<Vec<Expect>, Problem> {
    let mut only_if = Vec::new();
    match tags(headers, &IF_MATCH)? {
        None => {}
        Some(Tags::Any) => only_if.push(Expect::Exists),
        Some(Tags::These(tags)) => {
            // Compared strongly: a weak tag never matches.
            let strong = tags.into_iter().filter(|(_, weak)| !weak);
            only_if.push(Expect::Revisions(strong.map(|(revision, _)| revision).collect()));
        }
    }
    match tags(headers, &IF_NONE_MATCH)? {
        None => {}
        Some(Tags::Any) => only_if.push(Expect::Absent),
        Some(Tags::These(tags)) => {
            only_if.push(Expect::NotRevisions(tags.into_iter().map(|(revision, _)| revision).collect()));
        }
    }
    Ok(only_if)
}

/// The locks that `If-Fence` names, and their tokens.
pub(crate) fn fences(headers: &HeaderMap) -> Result<Vec<Fence>, Problem> {
    let fences = headers.get_all(IF_FENCE);
    if fences.iter().nth(FENCES_MAX).is_some() {
        return Err(Problem::new(Code::InvalidHeader, format!("If-Fence: more than {FENCES_MAX}")));
    }
    fences.iter().map(lock_and_token).collect()
}

/// The lock and token in `name/token`.
fn lock_and_token(fence: &HeaderValue) -> Result<Fence, Problem> {
    let wrong = || {
        let detail = "If-Fence: not the name of a lock, percent-encoded, and a token, like jobs/17";
        Problem::new(Code::InvalidHeader, detail)
    };
    let (name, token) = fence.to_str().ok().and_then(|fence| fence.rsplit_once('/')).ok_or_else(wrong)?;
    let digits = Some(token).filter(|token| token.bytes().all(|byte| byte.is_ascii_digit()));
    let token = digits.and_then(|token| token.parse().ok()).ok_or_else(wrong)?;
    let name = percent_decoded("If-Fence", Code::InvalidHeader, name)?.into_owned();
    Ok(Fence { lock: checked_lock("If-Fence", name)?, token })
}

/// The conditions of a read.
pub(crate) struct OfRead {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

impl OfRead {
    /// From `If-Match` and `If-None-Match`.
    pub(crate) fn new(headers: &HeaderMap) -> Result<Self, Problem> {
        Ok(Self { if_match: tags(headers, &IF_MATCH)?, if_none_match: tags(headers, &IF_NONE_MATCH)? })
    }

    /// What they come to when `revision` is there.
    pub(crate) fn reading(&self, revision: Option<u64>) -> Reading {
        let is_wanted = match &self.if_match {
            None => true,
            Some(Tags::Any) => revision.is_some(),
            // Compared strongly: a weak tag never matches.
            Some(Tags::These(tags)) => tags.iter().any(|(tag, weak)| Some(*tag) == revision && !weak),
        };
        let is_there = match &self.if_none_match {
            None => false,
            Some(Tags::Any) => revision.is_some(),
            Some(Tags::These(tags)) => tags.iter().any(|(tag, _)| Some(*tag) == revision),
        };
        match (is_wanted, is_there) {
            (false, _) => Reading::Failed,
            (true, true) => Reading::NotModified,
            (true, false) => Reading::Send,
        }
    }
}

fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Problem> {
    let mut given = headers.get_all(name).iter().peekable();
    if given.peek().is_none() {
        return Ok(None);
    }
    let wrong = |what: &str| Problem::new(Code::InvalidHeader, format!("{name}: {what}"));
    let mut tags = Vec::new();
    let mut count = 0;
    for line in given {
        let mut rest = line.as_bytes().trim_ascii();
        if rest == b"*" {
            return Ok(Some(Tags::Any));
        }
        while let Some(more) = next_of_list(rest) {
            count += 1;
            if count > TAGS_MAX {
                return Err(wrong(&format!("more than {TAGS_MAX} entity tags")));
            }
            let Some((inner, is_weak, behind)) = entity_tag(more) else {
                let tag = String::from_utf8_lossy(more);
                return Err(wrong(&format!("{tag} is not an entity tag in quotes, like \"5\"")));
            };
            // "05" is another tag than "5".
            let revision = std::str::from_utf8(inner)
                .ok()
                .and_then(|inner| inner.parse().ok().filter(|revision: &u64| revision.to_string() == inner));
            tags.extend(revision.map(|revision| (revision, is_weak)));
            rest = behind;
        }
    }
    if count == 0 {
        return Err(wrong("empty"));
    }
    Ok(Some(Tags::These(tags)))
}

/// What follows the commas and spaces between two members of a list, when there is anything.
fn next_of_list(text: &[u8]) -> Option<&[u8]> {
    let begin = text.iter().position(|byte| !matches!(byte, b',' | b' ' | b'\t'))?;
    Some(&text[begin..])
}

/// What is in the quotes of the entity tag that `text` begins with, whether it is weak, and what follows. A comma in the
/// quotes belongs to the tag (RFC 9110, section 8.8.3).
fn entity_tag(text: &[u8]) -> Option<(&[u8], bool, &[u8])> {
    let weak = text.strip_prefix(b"W/");
    let quoted = weak.unwrap_or(text).strip_prefix(b"\"")?;
    let end = quoted.iter().position(|byte| *byte == b'"')?;
    let (inner, behind) = (&quoted[..end], quoted[end + 1..].trim_ascii_start());
    let is_tag = inner.iter().all(|byte| *byte > b' ' && *byte != 0x7f);
    (is_tag && (behind.is_empty() || behind[0] == b',')).then_some((inner, weak.is_some(), behind))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(HeaderName, &'static str)]) -> HeaderMap {
        let pairs = pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value)));
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(name, value);
        }
        headers
    }

    #[test]
    fn of_writes() {
        let cases = [
            (vec![], Ok(vec![])),
            (vec![(IF_MATCH, "\"5\"")], Ok(vec![Expect::Revisions(vec![5])])),
            (vec![(IF_MATCH, "\"5\", \"7\" ,\"x\",\"05\"")], Ok(vec![Expect::Revisions(vec![5, 7])])),
            (vec![(IF_MATCH, "\"5\""), (IF_MATCH, "\"6\"")], Ok(vec![Expect::Revisions(vec![5, 6])])),
            (vec![(IF_MATCH, "W/\"5\"")], Ok(vec![Expect::Revisions(vec![])])),
            (vec![(IF_MATCH, "\"a,5\", ,\"6\"")], Ok(vec![Expect::Revisions(vec![6])])),
            (vec![(IF_MATCH, "\"a, \"5\"")], Err("is not an entity tag")),
            (vec![(IF_MATCH, "\"5\"\"6\"")], Err("is not an entity tag")),
            (vec![(IF_MATCH, "*")], Ok(vec![Expect::Exists])),
            (vec![(IF_NONE_MATCH, "*")], Ok(vec![Expect::Absent])),
            (vec![(IF_NONE_MATCH, "W/\"5\"")], Ok(vec![Expect::NotRevisions(vec![5])])),
            (
                vec![(IF_MATCH, "*"), (IF_NONE_MATCH, "\"5\"")],
                Ok(vec![Expect::Exists, Expect::NotRevisions(vec![5])]),
            ),
            (vec![(IF_MATCH, "5")], Err("if-match: 5 is not an entity tag in quotes, like")),
            (vec![(IF_MATCH, "")], Err("if-match: empty")),
            (vec![(IF_NONE_MATCH, "\"")], Err("is not an entity tag in quotes, like")),
        ];
        for (given, expected) in cases {
            match (of_write(&headers(&given)), expected) {
                (Ok(got), Ok(expected)) => assert_eq!(got, expected, "{given:?}"),
                (Err(problem), Err(expected)) => {
                    assert!(format!("{problem:?}").contains(expected), "{given:?}: {problem:?}");
                }
                (got, _) => panic!("{given:?}: {got:?}"),
            }
        }
        let many = HeaderValue::try_from(vec!["\"1\""; 65].join(",")).unwrap();
        let headers = HeaderMap::from_iter([(IF_MATCH, many)]);
        assert!(format!("{:?}", of_write(&headers).unwrap_err()).contains("more than 64 entity tags"));
    }

    #[test]
    fn of_reads() {
        for (given, expected) in [
            (vec![], Reading::Send),
            (vec![(IF_NONE_MATCH, "\"5\"")], Reading::NotModified),
            (vec![(IF_NONE_MATCH, "\"4\", W/\"5\"")], Reading::NotModified),
            (vec![(IF_NONE_MATCH, "*")], Reading::NotModified),
            (vec![(IF_NONE_MATCH, "\"4\"")], Reading::Send),
            (vec![(IF_NONE_MATCH, "\"abc\"")], Reading::Send),
            (vec![(IF_MATCH, "\"4\", \"5\"")], Reading::Send),
            (vec![(IF_MATCH, "*")], Reading::Send),
            (vec![(IF_MATCH, "\"4\"")], Reading::Failed),
            (vec![(IF_MATCH, "W/\"5\"")], Reading::Failed),
            // RFC 9110, section 13.2.2: If-Match comes first.
            (vec![(IF_MATCH, "\"4\""), (IF_NONE_MATCH, "\"5\"")], Reading::Failed),
            (vec![(IF_MATCH, "\"5\""), (IF_NONE_MATCH, "\"5\"")], Reading::NotModified),
        ] {
            assert_eq!(OfRead::new(&headers(&given)).unwrap().reading(Some(5)), expected, "{given:?}");
        }
        assert_eq!(OfRead::new(&headers(&[(IF_MATCH, "*")])).unwrap().reading(None), Reading::Failed);
        assert_eq!(OfRead::new(&headers(&[(IF_NONE_MATCH, "*")])).unwrap().reading(None), Reading::Send);
    }

    #[test]
    fn what_an_operation_does_not_read_is_refused() {
        let (none, both) = (Honoured::among(|_| false), Honoured::among(|_| true));
        for (method, name, refused) in [
            (Method::GET, IF_MATCH, true),
            (Method::GET, IF_NONE_MATCH, false),
            (Method::GET, IF_UNMODIFIED_SINCE, false),
            (Method::DELETE, IF_MATCH, true),
            (Method::PUT, IF_NONE_MATCH, true),
        ] {
            let given = headers(&[(name.clone(), "\"5\"")]);
            assert_eq!(none.check(&method, &given).is_err(), refused, "{method} {name}");
            both.check(&method, &given).unwrap();
        }
        let date = headers(&[(IF_UNMODIFIED_SINCE, "x")]);
        assert!(both.check(&Method::PUT, &date).is_err());
        let with_tag = headers(&[(IF_UNMODIFIED_SINCE, "x"), (IF_MATCH, "\"5\"")]);
        both.check(&Method::PUT, &with_tag).unwrap();
        assert!(none.check(&Method::PUT, &with_tag).is_err());
    }
}
