//! Connects the streams of h2 to HTTP bodies. hyper does the same, but does not let its user change
//! the [flow-control windows](super::flow_control) of an open connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http::header::{CONNECTION, CONTENT_LENGTH, TE, TRANSFER_ENCODING, UPGRADE};
use axum::http::{HeaderMap, HeaderName, Response};
use bytes::{Buf, Bytes};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use hyper::body::{Body, Frame, SizeHint};

/// The fields that HTTP/2 forbids in a response (RFC 9113, section 8.2.2).
static CONNECTION_FIELDS: [HeaderName; 6] = [
    CONNECTION,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// The body of a request. Reading it opens the windows again. Any reset before its end is an error.
pub(super) struct IncomingStream {
    stream: RecvStream,
    /// The unread part of `Content-Length`, which h2 enforces.
    unread_bytes: Option<u64>,
}

impl IncomingStream {
    pub(super) fn new(stream: RecvStream, headers: &HeaderMap) -> Self {
        let unread_bytes =
            headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        Self { stream, unread_bytes }
    }
}

impl Body for IncomingStream {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Some(data) = ready!(self.stream.poll_data(cx)?) else {
            return Poll::Ready(
                ready!(self.stream.poll_trailers(cx)?).map(Frame::trailers).map(Ok),
            );
        };
        self.stream.flow_control().release_capacity(data.len())?;
        self.unread_bytes = self.unread_bytes.map(|it| it.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.unread_bytes.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// Sends `response` as fast as the client reads it. A failure of its body resets the stream.
///
/// # Errors
/// Fails if the client resets the stream or the connection ends.
pub(super) async fn send_response<B: Body<Data: Default, Error: std::fmt::Display> + Unpin>(
    mut sender: SendResponse<B::Data>,
    response: Response<B>,
) -> Result<(), h2::Error> {
    let (mut head, mut body) = response.into_parts();
    for name in &CONNECTION_FIELDS {
        head.headers.remove(name);
    }
    let mut is_last = body.is_end_stream();
    if let Some(bytes) = body.size_hint().exact().filter(|_| !is_last) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| bytes.into());
    }
    let mut stream = sender.send_response(Response::from_parts(head, ()), is_last)?;
    while !is_last {
        let next_frame = poll_fn(|cx| match stream.poll_reset(cx)? {
            Poll::Ready(reason) => Poll::Ready(Err(h2::Error::from(reason))),
            Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(|frame| {
                let log =
                    |error: B::Error| tracing::debug!(%error, "the body of a response failed");
                Ok(frame.map(|frame| frame.map_err(log).ok()))
            }),
        });
        let data = match next_frame.await?.map(|frame| frame.map(Frame::into_data)) {
            Some(Some(Ok(data))) => data,
            Some(Some(Err(frame))) => {
                stream.reserve_capacity(0);
                return stream.send_trailers(frame.into_trailers().unwrap_or_default());
            }
            Some(None) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                break;
            }
            None => return stream.send_data(B::Data::default(), true),
        };
        // h2 buffers any amount of data, so the next chunk waits until it can send some of it.
        stream.reserve_capacity(data.remaining().min(1));
        while data.has_remaining() && stream.capacity() == 0 {
            poll_fn(|cx| stream.poll_capacity(cx)).await.ok_or(Reason::STREAM_CLOSED)??;
        }
        is_last = body.is_end_stream();
        stream.send_data(data, is_last)?;
    }
    Ok(())
}
