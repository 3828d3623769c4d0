//! The decoder must find the same frames however the network divides the bytes, and must account for every byte. No
//! message may cause a panic. The first byte of an input is the size of the pieces.

use orca_wire::codec::{Decoder, Frame, FrameError, decode};
use orca_wire::message::agent::{FromAgent, ToAgent};
use orca_wire::message::client::Request;
use orca_wire::message::mesh::Connect;

/// The length and the kind of a frame.
const HEADER_LENGTH: usize = 5;

/// Returns whether the input has a valid message and no framing error.
pub fn check(input: &[u8]) -> bool {
    let Some((size, bytes)) = input.split_first() else { return false };
    let whole = read(bytes, usize::MAX);
    assert_eq!(read(bytes, usize::from(*size).max(1)), whole);
    let (frames, end) = whole;
    let messages = frames.iter().filter(|frame| matches!(frame, Frame::Message(body) if is_message(body))).count();
    messages > 0 && end.is_ok()
}

fn read(bytes: &[u8], size: usize) -> (Vec<Frame>, Result<(), FrameError>) {
    let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
    for piece in bytes.chunks(size) {
        decoder.push(piece);
        loop {
            match decoder.frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Err(error)),
            }
        }
    }
    let length = |(Frame::Message(body) | Frame::Raw(body)): &Frame| HEADER_LENGTH + body.len();
    assert_eq!(frames.iter().map(length).sum::<usize>() + decoder.held(), bytes.len());
    (frames, decoder.end())
}

fn is_message(body: &[u8]) -> bool {
    let results = [
        decode::<Request>(body).is_ok(),
        decode::<ToAgent>(body).is_ok(),
        decode::<FromAgent>(body).is_ok(),
        decode::<Connect>(body).is_ok(),
    ];
    results.contains(&true)
}
