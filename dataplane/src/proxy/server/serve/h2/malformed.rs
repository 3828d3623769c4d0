//! Counts the malformed streams of a connection. `h2` resets them without reporting them, so the count is taken from the
//! frames that it writes.
//!
//! They include requests that HTTP/1.1 serves: `h2` parses `:path` with the `http` crate, which rejects `"`, `<` and `>` in
//! a query, and `<`, `>` and a backtick in a path. Replacing those bytes would require decoding and encoding HPACK again.

/// The label in metrics for a stream or a connection that ended with PROTOCOL_ERROR.
pub const HTTP2_MALFORMED: &str = "http2_malformed";

const FRAME_HEAD_BYTES: usize = 9;
/// The head and the error code.
const RESET_FRAME_BYTES: usize = FRAME_HEAD_BYTES + 4;
const RST_STREAM: u8 = 3;
const PROTOCOL_ERROR: [u8; 4] = [0, 0, 0, 1];

/// Finds RST_STREAM frames with PROTOCOL_ERROR in the output of a connection.
#[derive(Debug, Default)]
pub struct MalformedStreams {
    /// The first bytes of the current frame.
    frame: [u8; RESET_FRAME_BYTES],
    frame_bytes: usize,
    /// The rest of a payload that is not examined.
    skipped_bytes: usize,
    count: usize,
}

impl MalformedStreams {
    /// Examines the next output, which may start and end anywhere in a frame.
    pub fn scan(&mut self, mut output: &[u8]) {
        while let Some((&byte, rest)) = output.get(self.skipped_bytes..).and_then(<[u8]>::split_first) {
            output = rest;
            self.skipped_bytes = 0;
            self.frame[self.frame_bytes] = byte;
            self.frame_bytes += 1;

            if self.frame_bytes == RESET_FRAME_BYTES {
                self.count += usize::from(self.frame.ends_with(&PROTOCOL_ERROR));
                self.frame_bytes = 0;
            } else if self.frame_bytes == FRAME_HEAD_BYTES && self.frame[3] != RST_STREAM {
                self.skipped_bytes = u32::from_be_bytes([0, self.frame[0], self.frame[1], self.frame[2]]) as usize;
                self.frame_bytes = 0;
            }
        }

        self.skipped_bytes -= output.len();
    }

    /// The number since the last call.
    pub fn take_count(&mut self) -> usize {
        std::mem::take(&mut self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, 0, 0, 0, 0, 1], payload].concat()
    }

    #[test]
    fn only_protocol_errors_are_counted_wherever_the_output_is_split() {
        const DATA: u8 = 0;
        const WINDOW_UPDATE: u8 = 8;
        let malformed = frame(RST_STREAM, &PROTOCOL_ERROR);
        let output = [
            frame(DATA, &[]),
            malformed.clone(),
            frame(DATA, &malformed.repeat(30)),
            frame(RST_STREAM, &[0, 0, 0, 8]),
            frame(WINDOW_UPDATE, &PROTOCOL_ERROR),
            malformed,
        ]
        .concat();

        let mut streams = MalformedStreams::default();
        for size in 1..=output.len() {
            output.chunks(size).for_each(|chunk| streams.scan(chunk));
            assert_eq!(streams.take_count(), 2, "chunks of {size} bytes");
        }
    }
}
