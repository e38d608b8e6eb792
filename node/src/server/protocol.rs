//! Rejects requests that hyper accepts but that RFC 9110 and RFC 9112 require a server to reject.

use axum::http::header::{
    ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_RANGE, HOST, TRANSFER_ENCODING,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, Uri, Version};

use crate::request::problem::{Code, Problem};

/// Checks the protocol rules that apply to every request.
///
/// # Errors
/// Returns a 400, 415 or 501 problem that names the header.
pub(super) fn validate_request(
    method: &Method,
    version: Version,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(), Problem> {
    check_host(version, uri, headers)?;
    check_transfer_coding(headers)?;
    match *method {
        Method::PUT | Method::POST => check_content(headers),
        _ => Ok(()),
    }
}

/// Returns the request's host and port: the authority of the target if present, otherwise `Host`
/// (RFC 9112, section 3.3). Returns an empty string if there is neither.
pub(super) fn request_host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> &'a str {
    match uri.authority() {
        Some(authority) => authority.as_str(),
        None => headers
            .get(HOST)
            .and_then(|host| host.to_str().ok())
            .unwrap_or_default(),
    }
}

/// Requires exactly one `Host` header, since otherwise the request could reach the wrong server
/// (RFC 9112, section 3.2). HTTP/2 carries the host in the target and may repeat it in `Host` (RFC
/// 9113, section 8.3.1).
fn check_host(version: Version, uri: &Uri, headers: &HeaderMap) -> Result<(), Problem> {
    let invalid = |reason: &str| Err(Problem::new(Code::InvalidHeader, format!("Host: {reason}")));
    let target = uri.authority().filter(|_| version >= Version::HTTP_2);
    let mut hosts = headers.get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (None, _) if version < Version::HTTP_11 || target.is_some() => Ok(()),
        (None, _) => invalid("missing"),
        (Some(_), Some(_)) => invalid("specified more than once"),
        (Some(host), None)
            if target.is_some_and(|target| {
                !host
                    .as_bytes()
                    .eq_ignore_ascii_case(target.as_str().as_bytes())
            }) =>
        {
            invalid("does not match :authority")
        }
        // `Host` is empty if the target URI has no authority.
        (Some(host), None) if host.is_empty() || is_valid_host(host) => Ok(()),
        _ => invalid("expected a host name or IP address, with an optional port"),
    }
}

fn is_valid_host(host: &HeaderValue) -> bool {
    Authority::try_from(host.as_bytes()).is_ok_and(|host| !host.as_str().contains('@'))
}

/// Rejects unsupported transfer codings, so that undecoded data is not mistaken for content (RFC
/// 9112, section 6.1).
fn check_transfer_coding(headers: &HeaderMap) -> Result<(), Problem> {
    let values = headers.get_all(TRANSFER_ENCODING).iter();
    let codings = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let mut chunked = 0;
    for coding in codings
        .map(<[u8]>::trim_ascii)
        .filter(|coding| !coding.is_empty())
    {
        if !coding.eq_ignore_ascii_case(b"chunked") {
            let detail = format!(
                "Transfer-Encoding: {:?} is not supported. Use chunked",
                String::from_utf8_lossy(coding)
            );
            return Err(Problem::new(Code::UnknownTransferCoding, detail));
        }
        chunked += 1;
    }
    match chunked {
        0 | 1 => Ok(()),
        _ => Err(Problem::new(
            Code::InvalidHeader,
            "Transfer-Encoding: chunked specified more than once",
        )),
    }
}

/// Rejects partial or encoded content: a value must be written in full, exactly as it will be read
/// back.
fn check_content(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(CONTENT_RANGE) {
        let detail = "Content-Range: partial writes are not supported. Send the complete value \
            without this header";
        return Err(Problem::new(Code::InvalidHeader, detail));
    }
    let is_identity = |coding: &HeaderValue| {
        coding.is_empty() || coding.as_bytes().eq_ignore_ascii_case(b"identity")
    };
    match headers
        .get_all(CONTENT_ENCODING)
        .iter()
        .find(|coding| !is_identity(coding))
    {
        None => Ok(()),
        Some(coding) => {
            let coding = String::from_utf8_lossy(coding.as_bytes());
            let detail = format!(
                "Content-Encoding: {coding:?} is not supported. Send the content unencoded"
            );
            let accepted =
                HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static("identity"))]);
            Err(Problem::new(Code::UnsupportedEncoding, detail).with_headers(accepted))
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    type Case = (Vec<(HeaderName, &'static str)>, Option<Code>);

    #[test]
    fn enforces_protocol_rules() {
        let host = (HOST, "a:1");
        let coding = |text| vec![host.clone(), (TRANSFER_ENCODING, text)];
        let content = |name: HeaderName, text| vec![host.clone(), (name, text)];
        let cases: Vec<Case> = vec![
            (vec![host.clone()], None),
            (vec![(HOST, "[::1]:80")], None),
            (vec![(HOST, "")], None),
            (vec![], Some(Code::InvalidHeader)),
            (vec![host.clone(), host.clone()], Some(Code::InvalidHeader)),
            (vec![(HOST, "a b")], Some(Code::InvalidHeader)),
            (vec![(HOST, "user@a")], Some(Code::InvalidHeader)),
            (vec![(HOST, "a/b")], Some(Code::InvalidHeader)),
            (coding("Chunked"), None),
            (coding("gzip, chunked"), Some(Code::UnknownTransferCoding)),
            (coding("chunked, chunked"), Some(Code::InvalidHeader)),
            (
                content(CONTENT_RANGE, "bytes 5-9/10"),
                Some(Code::InvalidHeader),
            ),
            (content(CONTENT_ENCODING, "identity"), None),
            (
                content(CONTENT_ENCODING, "gzip"),
                Some(Code::UnsupportedEncoding),
            ),
        ];
        for (headers, expected) in cases {
            let mut map = HeaderMap::new();
            for (name, value) in &headers {
                map.append(name, HeaderValue::from_static(value));
            }
            let actual = validate_request(&Method::PUT, Version::HTTP_11, &Uri::default(), &map)
                .err()
                .map(|problem| problem.code());
            assert_eq!(actual, expected, "{headers:?}");
        }
        validate_request(
            &Method::GET,
            Version::HTTP_10,
            &Uri::default(),
            &HeaderMap::new(),
        )
        .unwrap();
        // HTTP/2 carries the host in the target.
        let target = Uri::from_static("http://a:1/");
        for (hosts, is_valid) in [
            (&[][..], true),
            (&["A:1"], true),
            (&["b"], false),
            (&["a:1", "a:1"], false),
        ] {
            let hosts = hosts
                .iter()
                .map(|host| (HOST, HeaderValue::from_static(host)));
            let mut map = HeaderMap::new();
            hosts.for_each(|(name, host)| _ = map.append(name, host));
            assert_eq!(
                validate_request(&Method::GET, Version::HTTP_2, &target, &map).is_ok(),
                is_valid,
                "{map:?}"
            );
        }
    }
}
