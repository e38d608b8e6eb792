//! A minimal HTTP/1.1 client with one request in flight. Parses only what a benchmark needs from a
//! response.

use std::io;

use hearth_client::endpoint::Endpoint;
use hearth_client::tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Initial capacity of the response buffer, in bytes.
const RESPONSE_BUFFER_BYTES: usize = 4096;
/// Maximum response size, in bytes.
const RESPONSE_BYTES_MAX: usize = 2 << 20;

/// Encodes a request. A `body` adds its `Content-Length` to `headers`.
pub fn encode(method: &str, path: &str, headers: &[(&str, &str)], body: Option<&[u8]>) -> Vec<u8> {
    let mut head = format!("{method} {path} HTTP/1.1\r\nHost: node\r\n");
    head.extend(headers.iter().flat_map(|&(name, value)| [name, ": ", value, "\r\n"]));
    head.extend(body.map(|body| format!("Content-Length: {}\r\n", body.len())));
    [head.as_bytes(), b"\r\n", body.unwrap_or_default()].concat()
}

/// Encodes a `GET` request without extra headers.
pub fn get(path: &str) -> Vec<u8> {
    encode("GET", path, &[], None)
}

/// Encodes a `PUT` request with `body`.
pub fn put(path: &str, body: impl AsRef<[u8]>) -> Vec<u8> {
    encode("PUT", path, &[], Some(body.as_ref()))
}

enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// A keep-alive connection. [`Connection::send`] reconnects if it has been closed or has failed.
pub struct Connection {
    endpoint: Endpoint,
    connector: Option<TlsConnector>,
    /// `None` if there is no usable connection.
    stream: Option<Stream>,
    /// The response bytes received so far. Empty before the first request.
    response: Vec<u8>,
    /// Offset of the body in the response.
    body_offset: usize,
}

impl Connection {
    /// Creates a connection that is opened on the first request, over TLS if `connector` is given.
    pub fn new(endpoint: Endpoint, connector: Option<TlsConnector>) -> Self {
        Self {
            endpoint,
            connector,
            stream: None,
            response: Vec::with_capacity(RESPONSE_BUFFER_BYTES),
            body_offset: 0,
        }
    }

    /// Connects to a node immediately, without TLS.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub async fn open(endpoint: impl Into<Endpoint>) -> io::Result<Self> {
        let mut connection = Self::new(endpoint.into(), None);
        connection.stream = Some(connect(&connection.endpoint, None).await?);
        Ok(connection)
    }

    /// Sends an encoded `request` and waits for the complete response.
    ///
    /// # Errors
    /// Fails if the connection cannot be established or breaks, or if the response is not HTTP with
    /// a known length.
    pub async fn send(&mut self, request: &[u8]) -> io::Result<ResponseHead> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => connect(&self.endpoint, self.connector.as_ref()).await?,
        };
        // The stream is put back only if it is reusable, so cancelling this future drops it.
        let head = self.exchange(&mut stream, request).await?;
        if !head.closes_connection {
            self.stream = Some(stream);
        }
        Ok(head)
    }

    async fn exchange(&mut self, stream: &mut Stream, request: &[u8]) -> io::Result<ResponseHead> {
        match stream {
            Stream::Plain(stream) => stream.write_all(request).await?,
            Stream::Tls(stream) => {
                stream.write_all(request).await?;
                stream.flush().await?;
            }
        }
        self.response.clear();
        let mut head = None;
        loop {
            let bytes_read = match stream {
                Stream::Plain(stream) => stream.read_buf(&mut self.response).await?,
                Stream::Tls(stream) => stream.read_buf(&mut self.response).await?,
            };
            if bytes_read == 0 {
                return Err(io::Error::other("the connection closed before a response arrived"));
            }
            if head.is_none() {
                head = ResponseHead::parse(&self.response)?;
            }
            if let Some(head) = head {
                let expected = head.header_bytes + head.body_bytes;
                if self.response.len() == expected {
                    self.body_offset = head.header_bytes;
                    return Ok(head);
                }
                if self.response.len() > expected {
                    return Err(io::Error::other("unexpected bytes after the response"));
                }
            }
            if self.response.len() > RESPONSE_BYTES_MAX {
                return Err(io::Error::other(format!(
                    "the response exceeds the limit of {RESPONSE_BYTES_MAX} bytes"
                )));
            }
        }
    }

    /// Returns a header of the last response, if it is text.
    pub fn header(&self, name: &str) -> Option<&str> {
        let head = std::str::from_utf8(self.response.get(..self.body_offset)?).ok()?;
        let mut headers = head.lines().filter_map(|line| line.split_once(':'));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }

    /// Returns the body of the last response.
    pub fn body(&self) -> &[u8] {
        self.response.get(self.body_offset..).unwrap_or_default()
    }
}

async fn connect(endpoint: &Endpoint, connector: Option<&TlsConnector>) -> io::Result<Stream> {
    let stream = TcpStream::connect((endpoint.host(), endpoint.port())).await?;
    stream.set_nodelay(true)?;
    Ok(match connector {
        None => Stream::Plain(stream),
        Some(connector) => {
            let tls_stream = tls::connect_tls(connector, endpoint, stream).await;
            Stream::Tls(Box::new(tls_stream.map_err(io::Error::other)?))
        }
    })
}

/// The parsed status line and headers of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseHead {
    /// The HTTP status.
    pub status: u16,
    /// Length of the body, in bytes.
    pub body_bytes: usize,
    /// Whether the server closes the connection after this response.
    pub closes_connection: bool,
    /// Length of the status line and headers, including the blank line, in bytes.
    header_bytes: usize,
}

impl ResponseHead {
    /// Parses the headers, or returns `None` if they are incomplete. Requires a `Content-Length`
    /// unless the status is 204 or 304.
    fn parse(response: &[u8]) -> io::Result<Option<Self>> {
        let (mut offset, mut status, mut length, mut closes) = (0, None, None, false);
        while let Some(end) = response[offset..].iter().position(|byte| *byte == b'\n') {
            let line = &response[offset..offset + end];
            let line = line.trim_suffix(b"\r");
            offset += end + 1;
            let Some(status) = status else {
                status = Some(parse_status(line)?);
                continue;
            };
            if line.is_empty() {
                let body_bytes = match (length, status) {
                    (Some(length), _) => length,
                    (None, 204 | 304) => 0,
                    (None, _) => {
                        return Err(io::Error::other(format!(
                            "status {status} without Content-Length"
                        )));
                    }
                };
                return Ok(Some(Self {
                    status,
                    body_bytes,
                    closes_connection: closes,
                    header_bytes: offset,
                }));
            }
            if let Some(value) = header_value(line, b"content-length:") {
                length = parse_number(value).filter(|length| *length <= RESPONSE_BYTES_MAX);
                if length.is_none() {
                    let value = String::from_utf8_lossy(value);
                    return Err(io::Error::other(format!("invalid Content-Length {value:?}")));
                }
            }
            closes |= header_value(line, b"connection:")
                .is_some_and(|value| value.trim_ascii() == b"close");
        }
        Ok(None)
    }
}

fn parse_status(line: &[u8]) -> io::Result<u16> {
    let digits = line.strip_prefix(b"HTTP/1.1 ").and_then(|rest| {
        let is_terminated = matches!(rest.get(3), None | Some(b' '));
        rest.get(..3).filter(|digits| is_terminated && digits.iter().all(u8::is_ascii_digit))
    });
    let status = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
    status.ok_or_else(|| {
        io::Error::other(format!("not a status line: {:?}", String::from_utf8_lossy(line)))
    })
}

/// Returns the header value if `line` starts with `name`, which must be lowercase and end with a
/// colon.
fn header_value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then_some(value)
}

fn parse_number(text: &[u8]) -> Option<usize> {
    std::str::from_utf8(text).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESPONSE: &[u8] =
        b"HTTP/1.1 201 Created\r\netag: \"7\"\r\ncontent-LENGTH: 12\r\nx: y\r\n\r\n";

    #[test]
    fn parses_headers_only_when_complete() {
        let expected = ResponseHead {
            status: 201,
            header_bytes: RESPONSE.len(),
            body_bytes: 12,
            closes_connection: false,
        };
        for length in 0..RESPONSE.len() {
            assert_eq!(ResponseHead::parse(&RESPONSE[..length]).unwrap(), None, "{length} bytes");
        }
        assert_eq!(ResponseHead::parse(RESPONSE).unwrap(), Some(expected));
        assert_eq!(
            ResponseHead::parse(&[RESPONSE, b"hello world!"].concat()).unwrap(),
            Some(expected)
        );
    }

    #[test]
    fn parses_responses_without_body() {
        for (response, expected) in [
            ("204 No Content\r\nconnection: close", (204, true)),
            ("200\r\ncontent-length: 0", (200, false)),
        ] {
            let response = format!("HTTP/1.1 {response}\r\n\r\n");
            let head = ResponseHead::parse(response.as_bytes()).unwrap().unwrap();
            assert_eq!((head.header_bytes, head.body_bytes), (response.len(), 0));
            assert_eq!((head.status, head.closes_connection), expected);
        }
    }

    #[test]
    fn rejects_invalid_responses() {
        for response in [
            "SSH-2.0\r\n",
            "HTTP/1.1 2x0 OK\r\n",
            "HTTP/1.1 +20 OK\r\n",
            "HTTP/1.1 2000\r\n",
            "HTTP/1.1\r\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: many\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n",
        ] {
            assert!(ResponseHead::parse(response.as_bytes()).is_err(), "{response:?}");
        }
    }
}
