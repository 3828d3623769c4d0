//! The decoder must find the same frames however the network divides the bytes, and must account for every byte. No
//! message may cause a panic. The first byte of an input is the size of the chunks.

use orca_rules::check;
use orca_wire::codec::{Decoder, Frame, FrameError, decode};
use orca_wire::message::agent::{FromAgent, ToAgent};
use orca_wire::message::client::Request;
use orca_wire::message::mesh::Connect;

/// The length and the kind of a frame.
const HEADER_LENGTH: usize = 5;

/// Returns whether the input has a valid message and no framing error.
pub fn check(input: &[u8]) -> bool {
    let Some((size, bytes)) = input.split_first() else { return false };
    let unchunked_result = read(bytes, usize::MAX);
    assert_eq!(read(bytes, usize::from(*size).max(1)), unchunked_result);
    let (frames, end) = unchunked_result;
    let messages = frames.iter().filter(|frame| matches!(frame, Frame::Message(body) if is_message(body))).count();
    messages > 0 && end.is_ok()
}

/// Decodes the bytes in chunks of `size`. Returns the frames, and the error that ended the stream, if any.
fn read(bytes: &[u8], size: usize) -> (Vec<Frame>, Result<(), FrameError>) {
    let mut decoder = Decoder::default();
    let mut frames = Vec::new();
    for chunk in bytes.chunks(size) {
        decoder.push(chunk);
        loop {
            match decoder.frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Err(error)),
            }
        }
    }

    assert_eq!(frames.iter().map(encoded_length).sum::<usize>() + decoder.buffered_bytes(), bytes.len());
    (frames, decoder.end())
}

fn encoded_length(frame: &Frame) -> usize {
    let (Frame::Message(body) | Frame::Raw(body)) = frame;
    HEADER_LENGTH + body.len()
}

/// A server validates a project as soon as it has decoded the request.
fn is_valid(request: &Request) -> bool {
    let (Request::Plan(deploy) | Request::Deploy(deploy)) = request else { return true };
    check::project(&deploy.project).is_empty()
}

/// Whether the body is a valid message of any protocol. Every decoder runs, because any of them could panic.
fn is_message(body: &[u8]) -> bool {
    let results = [
        decode::<Request>(body).is_ok_and(|request| is_valid(&request)),
        decode::<ToAgent>(body).is_ok(),
        decode::<FromAgent>(body).is_ok(),
        decode::<Connect>(body).is_ok(),
    ];
    results.contains(&true)
}
