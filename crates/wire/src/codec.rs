//! The framing of streams.
//!
//! ```text
//!   ┌────────────┬──────┬─────────────┐
//!   │ length u32 │ kind │ body        │    length: of kind and body, big endian
//!   └────────────┴──────┴─────────────┘    kind 0: one message, JSON; kind 1: raw bytes
//! ```
//!
//! The codec performs no I/O. The decoder buffers only the bytes that it has received and rejects an oversized frame
//! from its five-byte header, so a length field never causes an allocation.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use orca_model::limit::Limits;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Largest message, as JSON. A desired state of a full node is about 1 MiB.
pub const MESSAGE_LENGTH_MAX: usize = 16 * 1024 * 1024;

// Any configuration that the cluster accepts fits in a message to a node.
const _: () = assert!(Limits::CURRENT.message_bytes() <= MESSAGE_LENGTH_MAX as u64);

/// Maximum raw bytes per frame. Longer data is split, so that messages can be interleaved.
pub const RAW_LENGTH_MAX: usize = 64 * 1024;

const LENGTH_FIELD_BYTES: usize = 4;
const HEADER_BYTES: usize = LENGTH_FIELD_BYTES + 1;
const KIND_MESSAGE: u8 = 0;
const KIND_RAW: u8 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Unparsed JSON.
    Message(Bytes),
    Raw(Bytes),
}

impl Frame {
    fn length_max(kind: u8) -> Option<usize> {
        match kind {
            KIND_MESSAGE => Some(MESSAGE_LENGTH_MAX),
            KIND_RAW => Some(RAW_LENGTH_MAX),
            _ => None,
        }
    }
}

/// The peer sent invalid data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("unknown frame kind {0}")]
    Kind(u8),
    #[error("the frame has {length} bytes, but at most {max} are allowed")]
    TooLong { length: usize, max: usize },
    #[error("the frame is empty and has no kind")]
    Empty,
    #[error("the stream ended in the middle of a frame")]
    Truncated,
    #[error("invalid message: {0}")]
    Message(String),
}

#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    #[error("the message has {0} bytes, but at most {MESSAGE_LENGTH_MAX} can be sent")]
    TooLong(usize),
    #[error("cannot encode the message as JSON")]
    Json(#[source] serde_json::Error),
}

/// Appends one message.
pub fn encode<T: Serialize>(message: &T, out: &mut BytesMut) -> Result<(), EncodeError> {
    // Writing directly to `out` would compile every type's serializer again for that writer.
    let body = serde_json::to_vec(message).map_err(EncodeError::Json)?;
    if body.len() > MESSAGE_LENGTH_MAX {
        return Err(EncodeError::TooLong(body.len()));
    }
    encode_frame(&Frame::Message(body.into()), out);
    Ok(())
}

/// Appends raw bytes, split into as many frames as necessary.
pub fn encode_raw(bytes: &[u8], out: &mut BytesMut) {
    for part in bytes.chunks(RAW_LENGTH_MAX) {
        out.put_u32(length_field(part.len()));
        out.put_u8(KIND_RAW);
        out.put_slice(part);
    }
}

/// Appends a frame without changing its body.
pub(crate) fn encode_frame(frame: &Frame, out: &mut BytesMut) {
    let (kind, body) = match frame {
        Frame::Message(body) => (KIND_MESSAGE, body),
        Frame::Raw(body) => (KIND_RAW, body),
    };
    out.put_u32(length_field(body.len()));
    out.put_u8(kind);
    out.put_slice(body);
}

/// The value of the length field, which also counts the kind byte.
fn length_field(body_length: usize) -> u32 {
    u32::try_from(body_length + 1).expect("bodies are limited to far less than 4 GiB")
}

/// Deserializes a message.
pub fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, FrameError> {
    serde_json::from_slice(message).map_err(|error| FrameError::Message(error.to_string()))
}

/// Decodes frames from bytes that arrive in arbitrary chunks.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
}

impl Decoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next complete frame, if any. After an error, the next frame boundary cannot be found.
    pub fn frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let Some(length_bytes) = self.buffer.first_chunk::<LENGTH_FIELD_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length_bytes) as usize;
        let Some(body_length) = length.checked_sub(1) else {
            return Err(FrameError::Empty);
        };
        let Some(&kind) = self.buffer.get(LENGTH_FIELD_BYTES) else {
            return Ok(None);
        };
        let max = Frame::length_max(kind).ok_or(FrameError::Kind(kind))?;
        if body_length > max {
            return Err(FrameError::TooLong { length: body_length, max });
        }

        if self.buffer.len() < HEADER_BYTES + body_length {
            return Ok(None);
        }

        self.buffer.advance(HEADER_BYTES);
        let body = self.buffer.split_to(body_length).freeze();
        Ok(Some(if kind == KIND_RAW { Frame::Raw(body) } else { Frame::Message(body) }))
    }

    /// Takes the bytes after the last frame as unframed data.
    pub fn take_remainder(&mut self) -> Bytes {
        self.buffer.split().freeze()
    }

    /// The number of buffered bytes of an incomplete frame.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Checks that the stream did not end within a frame. Call it at the end of the stream.
    pub fn end(&self) -> Result<(), FrameError> {
        if self.buffer.is_empty() { Ok(()) } else { Err(FrameError::Truncated) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Decodes all frames from these bytes, which are pushed in chunks of the given sizes.
    fn decode_chunks(bytes: &[u8], sizes: &[usize]) -> (Vec<Frame>, Result<(), FrameError>) {
        let mut decoder = Decoder::default();
        let mut frames = Vec::new();
        let mut rest = bytes;
        let mut sizes = sizes.iter().copied().chain(std::iter::repeat(7));

        while !rest.is_empty() {
            let (chunk, tail) = rest.split_at(sizes.next().unwrap_or(1).clamp(1, rest.len()));
            decoder.push(chunk);
            rest = tail;
            loop {
                match decoder.frame() {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break,
                    Err(error) => return (frames, Err(error)),
                }
            }
            assert!(decoder.buffer.capacity() <= 2 * bytes.len() + 64, "{}", decoder.buffer.capacity());
        }

        (frames, decoder.end())
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_identically_in_any_chunking(
            bytes in prop::collection::vec(any::<u8>(), 0..600),
            sizes in prop::collection::vec(1usize..100, 0..20),
        ) {
            let unsplit = decode_chunks(&bytes, &[usize::MAX]);
            prop_assert_eq!(decode_chunks(&bytes, &sizes), unsplit, "how the bytes are cut must not matter");
        }

        #[test]
        fn arbitrary_bytes_after_a_plausible_length_decode_identically_in_any_chunking(
            parts in prop::collection::vec((0u8..3, prop::collection::vec(any::<u8>(), 0..40), 0u32..3), 0..20),
        ) {
            let mut bytes = Vec::new();
            for (kind, body, length_offset) in parts {
                bytes.extend_from_slice(&(body.len() as u32 + length_offset).to_be_bytes());
                bytes.push(kind);
                bytes.extend_from_slice(&body);
            }
            prop_assert_eq!(decode_chunks(&bytes, &[3, 1, 4]), decode_chunks(&bytes, &[usize::MAX]));
        }

        #[test]
        fn encoded_frames_round_trip(
            parts in prop::collection::vec(prop_oneof![
                ".{0,60}".prop_map(Ok::<String, Vec<u8>>),
                prop::collection::vec(any::<u8>(), 1..200).prop_map(Err),
            ], 0..12),
            sizes in prop::collection::vec(1usize..40, 0..30),
        ) {
            let mut bytes = BytesMut::new();
            for part in &parts {
                match part {
                    Ok(text) => encode(text, &mut bytes).unwrap(),
                    Err(raw) => encode_raw(raw, &mut bytes),
                }
            }
            let (frames, end) = decode_chunks(&bytes, &sizes);
            prop_assert_eq!(end, Ok(()));
            let decoded: Vec<Result<String, Vec<u8>>> = frames.into_iter().map(|frame| match frame {
                Frame::Message(body) => Ok(decode(&body).unwrap()),
                Frame::Raw(body) => Err(body.to_vec()),
            }).collect();
            prop_assert_eq!(decoded, parts);
        }
    }

    /// Decodes a header whose body has not arrived.
    fn decode_header(kind: u8, body_length: usize) -> Result<Option<Frame>, FrameError> {
        let mut decoder = Decoder::default();
        decoder.push(&length_field(body_length).to_be_bytes());
        decoder.push(&[kind]);
        decoder.frame()
    }

    #[test]
    fn an_invalid_frame_is_rejected_from_its_header_alone() {
        for (kind, max) in [(KIND_MESSAGE, MESSAGE_LENGTH_MAX), (KIND_RAW, RAW_LENGTH_MAX)] {
            assert_eq!(decode_header(kind, max), Ok(None));
            assert_eq!(decode_header(kind, max + 1), Err(FrameError::TooLong { length: max + 1, max }));
        }

        let mut decoder = Decoder::default();
        decoder.push(&u32::MAX.to_be_bytes());
        assert_eq!(decoder.frame(), Ok(None));

        decoder.push(&[9]);
        assert_eq!(decoder.frame(), Err(FrameError::Kind(9)));
        assert_eq!(decode_chunks(&[0, 0, 0, 0], &[]).1, Err(FrameError::Empty));
        assert_eq!(decode_chunks(&[0, 0, 0, 2, 1], &[]).1, Err(FrameError::Truncated));
    }

    #[test]
    fn an_oversized_message_leaves_the_buffer_unchanged() {
        let mut out = BytesMut::new();
        encode(&"before", &mut out).unwrap();
        let before = out.clone();
        let text = "x".repeat(MESSAGE_LENGTH_MAX);
        assert!(matches!(encode(&text, &mut out), Err(EncodeError::TooLong(_))));
        assert_eq!(out, before);
    }

    #[test]
    fn deep_nesting_is_an_error_and_not_a_stack_overflow() {
        let deep = "[".repeat(1_000_000);
        assert!(matches!(decode::<serde_json::Value>(deep.as_bytes()), Err(FrameError::Message(_))));
    }
}
