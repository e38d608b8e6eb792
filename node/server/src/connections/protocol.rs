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
/// Returns a 400 or 501 problem that names the header.
pub(super) fn validate_request(
    version: Version,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(), Problem> {
    check_host(version, uri, headers)?;
    check_transfer_coding(headers)
}

/// Returns the request's host and port: the authority of the target if present, otherwise `Host`
/// (RFC 9112, section 3.3). Returns an empty string if there is neither.
pub(super) fn request_host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> &'a str {
    match uri.authority() {
        // Errors quote the host, and the user information may have a password.
        Some(authority) => authority.as_str().rsplit('@').next().unwrap_or_default(),
        None => headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default(),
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
                !host.as_bytes().eq_ignore_ascii_case(target.as_str().as_bytes())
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
    for coding in codings.map(<[u8]>::trim_ascii).filter(|coding| !coding.is_empty()) {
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
pub(super) fn check_content(method: &Method, headers: &HeaderMap) -> Result<(), Problem> {
    if !matches!(*method, Method::PUT | Method::POST) {
        return Ok(());
    }
    if headers.contains_key(CONTENT_RANGE) {
        let detail = "Content-Range: partial writes are not supported. Send the complete value \
            without this header";
        return Err(Problem::new(Code::InvalidHeader, detail));
    }
    let is_identity = |coding: &HeaderValue| {
        coding.is_empty() || coding.as_bytes().eq_ignore_ascii_case(b"identity")
    };
    match headers.get_all(CONTENT_ENCODING).iter().find(|coding| !is_identity(coding)) {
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

    #[test]
    fn enforces_protocol_rules() {
        let error =
            |version, uri, hosts: &[&'static str], extra: Option<(HeaderName, &'static str)>| {
                let pairs = hosts.iter().map(|host| (HOST, *host)).chain(extra);
                let headers = pairs.map(|(name, value)| (name, HeaderValue::from_static(value)));
                let headers = headers.collect();
                let result = validate_request(version, &Uri::from_static(uri), &headers)
                    .and_then(|()| check_content(&Method::PUT, &headers));
                result.err().map(|problem| problem.code())
            };
        let invalid = Some(Code::InvalidHeader);
        for (hosts, expected) in [
            (&["[::1]:80"][..], None),
            (&[""], None),
            (&[], invalid),
            (&["a:1", "a:1"], invalid),
            (&["a b"], invalid),
            (&["user@a"], invalid),
            (&["a/b"], invalid),
        ] {
            assert_eq!(error(Version::HTTP_11, "/", hosts, None), expected, "{hosts:?}");
        }
        for (name, value, expected) in [
            (TRANSFER_ENCODING, "Chunked", None),
            (TRANSFER_ENCODING, "gzip, chunked", Some(Code::UnknownTransferCoding)),
            (TRANSFER_ENCODING, "chunked, chunked", invalid),
            (CONTENT_RANGE, "bytes 5-9/10", invalid),
            (CONTENT_ENCODING, "identity", None),
            (CONTENT_ENCODING, "gzip", Some(Code::UnsupportedEncoding)),
        ] {
            assert_eq!(
                error(Version::HTTP_11, "/", &["a:1"], Some((name, value))),
                expected,
                "{value}"
            );
        }
        assert_eq!(error(Version::HTTP_10, "/", &[], None), None);
        // HTTP/2 carries the host in the target.
        for (hosts, expected) in
            [(&[][..], None), (&["A:1"], None), (&["b"], invalid), (&["a:1", "a:1"], invalid)]
        {
            assert_eq!(error(Version::HTTP_2, "http://a:1/", hosts, None), expected, "{hosts:?}");
        }
    }
}
