//! Recognizes a protocol by the first bytes that its client sends.

/// HTTP/2 client connection preface (RFC 9113, section 3.4).
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Returns whether `bytes` start an HTTP/2 connection, or `None` if more are needed to tell.
pub(super) fn is_http2(bytes: &[u8]) -> Option<bool> {
    let is_incomplete = bytes.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(bytes);
    (!is_incomplete).then(|| bytes.starts_with(HTTP2_PREFACE))
}

/// Returns whether `bytes` are the handshake of a node that was given the wrong port.
pub(super) fn is_peer_handshake(bytes: &[u8]) -> bool {
    // Every peer protocol frame starts with a zero byte, and no HTTP request does.
    bytes.first() == Some(&0) && bytes.windows(8).any(|window| window == b"HEARTHPR")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decides_at_the_first_difference_or_the_end_of_the_preface() {
        assert_eq!(is_http2(b""), None);
        assert_eq!(is_http2(b"P"), None);
        assert_eq!(is_http2(b"PU"), Some(false));
        assert_eq!(is_http2(&HTTP2_PREFACE[..23]), None);
        assert_eq!(is_http2(HTTP2_PREFACE), Some(true));
        assert_eq!(is_http2(&[HTTP2_PREFACE, b"frame"].concat()), Some(true));
    }
}
