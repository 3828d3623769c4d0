//! Tracks WebSocket frame boundaries (RFC 6455, section 5.2) without reading payloads.
//!
//! The server closes the TCP connection after a closing handshake regardless of who started it (section 7.1.1), so only
//! the first Close frame shows which side ended the connection. The boundaries also let the proxy insert its own Close
//! frame.

/// The first byte of a Close frame: opcode 8, unfragmented and without extension bits, like every control frame.
const CLOSE: u8 = 0x88;
/// The close code "Service Restart", after which clients reconnect.
const SERVICE_RESTART: u16 = 1012;
/// The close code "Going Away", which a departing client sends.
const GOING_AWAY: u16 = 1001;
const CLOSE_REASON: &[u8] = b"this replica is being replaced";

/// Two bytes, at most eight of length, four of mask.
const HEAD_LENGTH_MAX: usize = 14;

/// Tracks the frames in one direction of a WebSocket, across arbitrary reads.
#[derive(Debug, Clone, Default)]
pub struct FrameTracker {
    head: [u8; HEAD_LENGTH_MAX],
    /// Bytes of the frame header received so far.
    head_bytes_received: usize,
    /// Bytes of the payload that are still to come.
    payload_remaining: u64,
    has_close_frame: bool,
}

impl FrameTracker {
    /// Whether a Close frame has started.
    pub fn is_closed(&self) -> bool {
        self.has_close_frame
    }

    /// Whether a complete Close frame has been received. Later data is meaningless.
    pub fn has_complete_close(&self) -> bool {
        self.has_close_frame && self.is_at_frame_boundary()
    }

    /// Whether the stream is at a frame boundary.
    pub fn is_at_frame_boundary(&self) -> bool {
        self.head_bytes_received == 0 && self.payload_remaining == 0
    }

    pub fn read(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.has_complete_close() {
            let consumed = self.consume(bytes);
            bytes = &bytes[consumed..];
        }
    }

    /// Reads to the end of the current frame, and returns how many of these bytes belong to it.
    pub fn read_rest(&mut self, bytes: &[u8]) -> usize {
        let mut consumed = 0;
        while consumed < bytes.len() && !self.is_at_frame_boundary() {
            consumed += self.consume(&bytes[consumed..]);
        }
        consumed
    }

    /// Reads one header byte or the available payload. Returns the number of bytes consumed.
    fn consume(&mut self, bytes: &[u8]) -> usize {
        if self.payload_remaining > 0 {
            let consumed = usize::try_from(self.payload_remaining).unwrap_or(usize::MAX).min(bytes.len());
            self.payload_remaining -= consumed as u64;
            return consumed;
        }

        self.head[self.head_bytes_received] = bytes[0];
        self.head_bytes_received += 1;
        if self.head_bytes_received >= 2 && self.head_bytes_received == self.head_length() {
            self.has_close_frame = self.head[0] == CLOSE;
            self.payload_remaining = self.payload_length();
            self.head_bytes_received = 0;
        }
        1
    }

    fn head_length(&self) -> usize {
        let mask = if self.head[1] & 0x80 == 0 { 0 } else { 4 };
        let length = match self.head[1] & 0x7f {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        2 + length + mask
    }

    fn payload_length(&self) -> u64 {
        match self.head[1] & 0x7f {
            126 => read_big_endian(&self.head[2..4]),
            127 => read_big_endian(&self.head[2..10]),
            short => u64::from(short),
        }
    }
}

fn read_big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |length, byte| length << 8 | u64::from(*byte))
}

/// The Close frame that prompts a client to reconnect.
pub fn close_to_client() -> Vec<u8> {
    let mut frame = vec![CLOSE, (2 + CLOSE_REASON.len()) as u8];
    frame.extend(SERVICE_RESTART.to_be_bytes());
    frame.extend(CLOSE_REASON);
    frame
}

/// The Close frame that a client would send.
pub fn close_to_replica(mask: [u8; 4]) -> [u8; 8] {
    let [high, low] = GOING_AWAY.to_be_bytes();
    let [first, second, third, fourth] = mask;
    [CLOSE, 0x80 | 2, first, second, third, fourth, high ^ first, low ^ second]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A masked frame, as clients send them.
    fn frame(opcode: u8, length: usize) -> Vec<u8> {
        let mut frame = vec![0x80 | opcode];
        match length {
            0..126 => frame.push(0x80 | length as u8),
            126..65_536 => {
                frame.push(0x80 | 126);
                frame.extend((length as u16).to_be_bytes());
            }
            _ => {
                frame.push(0x80 | 127);
                frame.extend((length as u64).to_be_bytes());
            }
        }

        frame.extend([1, 2, 3, 4]);
        // The payload looks like Close frames to a parser that loses the frame boundary.
        frame.resize(frame.len() + length, 0x88);
        frame
    }

    proptest! {
        #[test]
        fn a_close_frame_is_detected_only_when_it_arrives(
            frames in prop::collection::vec((prop::sample::select(vec![0_u8, 1, 2, 9, 10]), 0_usize..70_000), 0..6),
            piece in 1_usize..5_000,
        ) {
            let before: Vec<u8> = frames.iter().flat_map(|(opcode, length)| frame(*opcode, *length)).collect();
            let mut tracker = FrameTracker::default();
            before.chunks(piece).for_each(|bytes| tracker.read(bytes));
            prop_assert!(!tracker.is_closed() && tracker.is_at_frame_boundary());
            let close = frame(CLOSE, 2);
            tracker.read(&close[..7]);
            prop_assert!(tracker.is_closed() && !tracker.has_complete_close());
            tracker.read(&close[7..]);
            prop_assert!(tracker.has_complete_close());
        }

        #[test]
        fn the_end_of_the_current_frame_is_found(
            frames in prop::collection::vec((prop::sample::select(vec![0_u8, 1, 2, 9, 10]), 0_usize..70_000), 1..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let frames: Vec<Vec<u8>> = frames.iter().map(|(opcode, length)| frame(*opcode, *length)).collect();
            let all = frames.concat();
            let cut = cut.index(all.len());
            let mut end = 0;
            let mut ends = frames.iter().map(|frame| { end += frame.len(); end });
            let next = if cut == 0 { 0 } else { ends.find(|end| *end >= cut).unwrap_or(0) };
            let mut tracker = FrameTracker::default();
            tracker.read(&all[..cut]);
            prop_assert_eq!(tracker.read_rest(&all[cut..]), next - cut);
        }

        #[test]
        fn generated_close_frames_are_well_formed(mask in any::<[u8; 4]>()) {
            for frame in [close_to_client(), close_to_replica(mask).to_vec()] {
                let mut tracker = FrameTracker::default();
                tracker.read(&frame);
                prop_assert!(tracker.has_complete_close());
            }
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..2_000), piece in 1_usize..64) {
            let mut tracker = FrameTracker::default();
            bytes.chunks(piece).for_each(|bytes| tracker.read(bytes));
        }
    }
}
