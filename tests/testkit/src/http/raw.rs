//! HTTP/1 on blocking sockets, for tests that control the exact bytes and their timing.
//!
//! Responses are returned as received, including headers and chunk framing. Invalid UTF-8 is
//! replaced.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

/// Maximum duration of one connect, read or write, so that a test fails instead of hanging.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a connection with `TCP_NODELAY` and 60 s timeouts.
///
/// # Errors
/// The connection is refused or times out.
pub fn connect(address: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, IO_TIMEOUT)
        .with_context(|| format!("connect to {address}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

/// Formats a request with `connection: close`. `line` is the method and target, such as
/// `GET /livez`. Each of `headers` is one `name: value` line.
pub fn format_request(line: &str, headers: &[&str], body: &str) -> String {
    let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
    let length = body.len();
    format!(
        "{line} HTTP/1.1\r\n\
         host: x\r\n\
         connection: close\r\n\
         {headers}content-length: {length}\r\n\
         \r\n\
         {body}"
    )
}

/// Sends `request` on a new connection, and returns the connection.
///
/// # Errors
/// The connection or the write fails. A server may reject a request and close the connection before
/// it has read everything. That is not an error, because the response can still be read.
pub fn send(address: SocketAddr, request: impl AsRef<[u8]>) -> Result<TcpStream> {
    let mut stream = connect(address)?;
    match stream.write_all(request.as_ref()) {
        Err(error)
            if !matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
        {
            Err(error).with_context(|| format!("send a request to {address}"))
        }
        _ => Ok(stream),
    }
}

/// Sends `request` on a new connection, and reads until the server closes it.
///
/// # Errors
/// See [`send`] and [`read_while`].
pub fn exchange(address: SocketAddr, request: impl AsRef<[u8]>) -> Result<String> {
    read_to_end(&mut send(address, request)?)
}

/// Reads until the server closes the connection.
///
/// # Errors
/// See [`read_while`].
pub fn read_to_end(stream: &mut impl Read) -> Result<String> {
    read_while(stream, |_| true)
}

/// Reads until `marker` has arrived. The result may extend beyond the marker.
///
/// # Errors
/// A read fails, or the connection closes before the marker.
pub fn read_until(stream: &mut impl Read, marker: &str) -> Result<String> {
    let received =
        read_while(stream, |received| !String::from_utf8_lossy(received).contains(marker))?;
    ensure!(
        received.contains(marker),
        "the connection closed before {marker:?}; received {received:?}"
    );
    Ok(received)
}

/// Reads while the connection is open and `needs_more` holds for the bytes received so far.
///
/// # Errors
/// A read fails or times out. A reset that follows data counts as a normal close.
pub fn read_while(
    stream: &mut impl Read,
    mut needs_more: impl FnMut(&[u8]) -> bool,
) -> Result<String> {
    let (mut received, mut buffer) = (Vec::new(), [0; 64 * 1024]);
    while needs_more(&received) {
        match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => received.extend_from_slice(&buffer[..length]),
            // A read with a timeout is not restarted after a signal, such as another test's
            // SIGCHLD.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::ConnectionReset && !received.is_empty() => {
                break;
            }
            Err(error) => {
                return Err(error)
                    .context(format!("read after {:?}", String::from_utf8_lossy(&received)));
            }
        }
    }
    Ok(String::from_utf8_lossy_owned(received))
}

/// Returns the status code of the first response in `response`.
///
/// # Errors
/// The text does not start with a status line.
pub fn parse_status(response: &str) -> Result<u16> {
    let code = response.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5)?.parse().ok());
    code.with_context(|| format!("no status line in {response:?}"))
}

/// Parses the body of a response that is not chunked.
///
/// # Errors
/// The body is not JSON.
pub fn parse_json_body(response: &str) -> Result<serde_json::Value> {
    let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    serde_json::from_str(body).with_context(|| format!("no JSON body in {response:?}"))
}
