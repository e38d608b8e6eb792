//! Repairs the `:authority` header that version 3.5.0 of etcd's Go client sends.
//!
//! That client, which CoreDNS 1.8.4 uses, sends its list of endpoints as the authority of every
//! call: `#initially=[http://host:2379]`. Go's gRPC server accepts it. h2 0.4 resets the stream
//! with `PROTOCOL_ERROR` before a service sees the request, and has no option to accept it.
//!
//! The value is overwritten in place with a valid name of the same encoded length. The entry in the
//! server's HPACK table (RFC 7541) is then at most as large as the client's, so the server never
//! evicts an entry that the client still refers to.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

// RFC 9113, sections 3.4, 4.1, 4.2 and 6.2.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const FRAME_BYTES_MAX: usize = 16 * 1024;
const HEADERS_FRAME: u8 = 1;
const PADDED_OR_PRIORITY_FLAGS: u8 = 0x28;
/// Index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// The stream of an HTTP/2 connection. Unless the first request needs a repair, the rest of the
/// stream passes through uninspected.
pub(super) struct AuthorityRepair<S> {
    stream: S,
    /// Input that was read but not returned: at most one frame and one read.
    input: BytesMut,
    /// Number of bytes to return before the next frame header, or `None` after the inspection ended.
    inspected_bytes: Option<usize>,
    has_repaired: bool,
}

impl<S> AuthorityRepair<S> {
    /// Wraps a stream that begins with the connection preface.
    pub(super) fn new(stream: S, is_enabled: bool) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            inspected_bytes: is_enabled.then_some(PREFACE_BYTES),
            has_repaired: false,
        }
    }

    /// Inspects the frame at the start of the input, if enough of it has arrived.
    fn inspect_frame(&mut self) {
        let Some((&mut [high, middle, low, kind, flags, ..], rest)) =
            self.input.split_first_chunk_mut::<FRAME_HEADER_BYTES>()
        else {
            return;
        };
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind == HEADERS_FRAME {
            if flags & PADDED_OR_PRIORITY_FLAGS == 0 && length <= FRAME_BYTES_MAX {
                let Some(block) = rest.get_mut(..length) else {
                    return;
                };
                self.has_repaired |= repair(block).is_some();
            }
            if !self.has_repaired {
                self.inspected_bytes = None;
                return;
            }
        }
        self.inspected_bytes = Some(FRAME_HEADER_BYTES + length);
    }
}

/// Overwrites an `:authority` that begins with `#`. Returns `None` if `block` has no such literal.
fn repair(block: &mut [u8]) -> Option<()> {
    let mut at = 0;
    loop {
        // The representations of RFC 7541, section 6.
        let (prefix_bits, is_literal) = match *block.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = read_integer(block, &mut at, prefix_bits)?;
        if !is_literal {
            continue;
        }
        if index == 0 {
            let name_bytes = read_integer(block, &mut at, 7)?;
            at += name_bytes;
        }
        let start = at;
        let length = read_integer(block, &mut at, 7)?;
        if index != AUTHORITY_INDEX {
            at += length;
            continue;
        }
        let is_huffman = block[start] & 0x80 != 0;
        let value = block.get_mut(at..at + length)?;
        // The Huffman code of `#` is the 12 bits 0xffa.
        if !matches!((is_huffman, &*value), (false, [b'#', ..]) | (true, [0xff, 0xa0..=0xaf, ..])) {
            return None;
        }
        value.fill(b'x');
        block[start] &= 0x7f;
        return Some(());
    }
}

/// Reads an integer (RFC 7541, section 5.1) of up to three bytes, enough for any length in a frame.
fn read_integer(block: &[u8], at: &mut usize, prefix_bits: u32) -> Option<usize> {
    let mut next = || {
        *at += 1;
        block.get(*at - 1).copied().map(usize::from)
    };
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = next()? & prefix_max;
    if value < prefix_max {
        return Some(value);
    }
    for shift in [0, 7] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRepair<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        loop {
            if this.inspected_bytes == Some(0) {
                this.inspect_frame();
            }
            let ready_bytes = this.inspected_bytes.unwrap_or(usize::MAX);
            let ready_bytes = ready_bytes.min(this.input.len());
            if ready_bytes > 0 {
                let bytes = ready_bytes.min(buffer.remaining());
                buffer.put_slice(&this.input.split_to(bytes));
                this.inspected_bytes = this.inspected_bytes.map(|inspected| inspected - bytes);
                return Poll::Ready(Ok(()));
            }
            // The caller's buffer receives the data, which is then withheld for inspection.
            let filled = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            if this.inspected_bytes.is_none() || buffer.filled().len() == filled {
                return Poll::Ready(Ok(()));
            }
            this.input.extend_from_slice(&buffer.filled()[filled..]);
            buffer.set_filled(filled);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRepair<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;

    /// Returns a connection with one request per encoded authority. Each has a body that looks like
    /// its header block.
    fn connection(authorities: &[&[u8]]) -> Vec<u8> {
        let mut bytes = vec![b'P'; PREFACE_BYTES];
        for authority in authorities {
            let block = [b"\x83\x86\x44\x02/a\x41", *authority, b"\x40\x02te\x01t"].concat();
            for (kind, payload) in [(0, &b"\x41\x01#"[..]), (HEADERS_FRAME, &block)] {
                let length = u8::try_from(payload.len()).unwrap();
                bytes.extend([0, 0, length, kind, 4, 0, 0, 0, 1]);
                bytes.extend(payload);
            }
        }
        bytes
    }

    fn read_in_parts(input: &[u8], part_bytes: usize) -> Vec<u8> {
        let (mut stream, mut output) = (AuthorityRepair::new(input, true), Vec::new());
        let mut part = vec![0; part_bytes];
        while let bytes @ 1.. = stream.read(&mut part).now_or_never().unwrap().unwrap() {
            output.extend(&part[..bytes]);
        }
        output
    }

    #[test]
    fn repairs_only_a_list_of_endpoints() {
        let (plain, huffman): (&[u8], &[u8]) = (b"\x03#in", b"\x83\xff\xa3\x55");
        let (valid, repaired): (&[u8], &[u8]) = (b"\x03a:1", b"\x03xxx");
        for (sent, received) in [
            ([plain, valid, huffman], [repaired, valid, repaired]),
            ([valid, plain, valid], [valid, plain, valid]),
        ] {
            for part_bytes in 1..100 {
                let output = read_in_parts(&connection(&sent), part_bytes);
                assert_eq!(output, connection(&received), "parts of {part_bytes}");
            }
        }
    }

    proptest! {
        #[test]
        fn any_header_block_is_handled(mut block: Vec<u8>) {
            let original = block.clone();
            prop_assert_eq!(repair(&mut block).is_some(), block != original);
        }
    }
}
