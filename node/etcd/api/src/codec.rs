//! Connects messages to tonic's gRPC framing.

use std::marker::PhantomData;

use bytes::Buf;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::message::Message;

/// Initial size of each of the two buffers of a call, which grow to fit a message. Most messages
/// are far smaller than tonic's default of 8 KiB, and a decoded key keeps its whole buffer alive.
const BUFFER_BYTES: usize = 256;

/// Size at which consecutive messages of a stream stop being gathered into one write.
const BATCH_BYTES: usize = 32 * 1024;

/// The gRPC codec that sends `Encode` messages and receives `Decode` messages. Input that
/// [`Message::from_protobuf`] rejects fails the call with `InvalidArgument`.
#[derive(Debug)]
pub struct Codec<Encode, Decode>(PhantomData<fn(Encode) -> Decode>);

impl<E, D> Default for Codec<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E: Message, D: Message> tonic::codec::Codec for Codec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<E: Message, D> Encoder for Codec<E, D> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }
}

impl<E, D: Message> Decoder for Codec<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        Ok(Some(D::from_protobuf(bytes)?))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }
}
