//! Strict validation of HTTP/1.1 request framing, ahead of hyper.
//!
//! Request smuggling exploits parsers that disagree about message boundaries. hyper is lenient where the standard
//! allows it (a bare line feed, `Content-Length` with chunked encoding), and a proxy in front of us may be lenient in
//! other ways. Ambiguous input is therefore rejected before hyper sees it. This module also enforces the limits on the
//! request head. It buffers no body data, and at most one incomplete line of a head.

use std::ops::Range;

/// Maximum length of a chunk size line: 16 digits and rarely used extensions.
const CHUNK_LINE_BYTES_MAX: usize = 256;

/// Maximum bytes of a request line that are kept to report a rejection.
const REPORTED_BYTES_MAX: usize = 256;

/// Validates the bytes that a client sends on one connection.
#[derive(Debug)]
pub struct Framing {
    limits: HeadLimits,
    state: FramingState,
    /// An incomplete line.
    partial: Vec<u8>,
    head: Head,
    /// The number of complete heads.
    heads: u64,
    /// The number of the last request whose body has started.
    last_body_request: u64,
    /// The beginning of the last request line.
    line: Vec<u8>,
    raw_targets: RawTarget,
    /// Nothing is read until it is known whether the following bytes are HTTP.
    is_paused: bool,
}

/// Unescaped bytes in a request target, which hyper rejects but most servers accept. They are forwarded unchanged, and
/// hyper sees placeholders.
#[derive(Debug, Default)]
pub struct RawTarget {
    /// The ranges of request lines in the last input that contain such bytes.
    pub ranges: Vec<Range<usize>>,
    /// The complete original targets, with the number of their request.
    pub targets: Vec<(u64, Vec<u8>)>,
    /// The length of the input.
    input_length: usize,
}

/// The placeholder for a target byte that hyper rejects.
const PLACEHOLDER: u8 = b'!';

/// Whether hyper rejects this byte in a target, always or in some contexts.
fn is_rejected_by_hyper(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)
}

/// Replaces the bytes that hyper rejects with placeholders.
pub fn insert_placeholders(line: &mut [u8]) {
    line.iter_mut().filter(|byte| is_rejected_by_hyper(**byte)).for_each(|byte| *byte = PLACEHOLDER);
}

#[derive(Debug, Clone, Copy)]
pub struct HeadLimits {
    pub head_bytes_max: usize,
    pub fields_max: usize,
}

/// A framing error that no legitimate request contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("the request header is larger than the limit")]
    HeadTooLarge,
    #[error("the request has more header fields than the limit")]
    TooManyFields,
    #[error("a line does not end in CR LF")]
    LineEnd,
    #[error("a header field is folded over several lines")]
    ObsoleteLineFolding,
    #[error("Content-Length is not a single number")]
    Length,
    #[error("the request has both Content-Length and Transfer-Encoding")]
    LengthAndEncoding,
    #[error("Transfer-Encoding is not chunked")]
    Encoding,
    #[error("a chunk is malformed")]
    Chunk,
    #[error("the request line must be a method, a target and HTTP/1.1, with one space between them")]
    RequestLine,
    #[error("only HTTP/1.1 and HTTP/1.0 are accepted here")]
    Version,
    #[error("the request target is neither a path nor a URL")]
    Target,
    #[error("the request target contains a fragment; remove it, or write # as %23")]
    Fragment,
    #[error("a header field has no name, or its name contains a space or another invalid character")]
    FieldName,
    #[error("the value of a header field contains a control character")]
    FieldValue,
    #[error("an HTTP/1.0 request cannot have Transfer-Encoding")]
    ChunkedInHttp10,
}

impl Violation {
    /// A machine-readable reason.
    pub fn reason(self) -> &'static str {
        match self {
            Violation::HeadTooLarge => "head_too_large",
            Violation::TooManyFields => "too_many_fields",
            Violation::LineEnd => "bad_line_end",
            Violation::ObsoleteLineFolding => "folded_field",
            Violation::Length => "bad_length",
            Violation::LengthAndEncoding => "length_and_encoding",
            Violation::Encoding => "bad_encoding",
            Violation::Chunk => "bad_chunk",
            Violation::RequestLine => "bad_request_line",
            Violation::Version => "bad_version",
            Violation::Target | Violation::Fragment => "bad_target",
            Violation::FieldName => "bad_field_name",
            Violation::FieldValue => "bad_field_value",
            Violation::ChunkedInHttp10 => "encoding_too_early",
        }
    }

    pub fn status(self) -> http::StatusCode {
        match self {
            Violation::HeadTooLarge | Violation::TooManyFields => http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Violation::Encoding => http::StatusCode::NOT_IMPLEMENTED,
            Violation::Version => http::StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            Violation::LineEnd
            | Violation::ObsoleteLineFolding
            | Violation::Length
            | Violation::LengthAndEncoding
            | Violation::RequestLine
            | Violation::Target
            | Violation::Fragment
            | Violation::FieldName
            | Violation::FieldValue
            | Violation::ChunkedInHttp10
            | Violation::Chunk => http::StatusCode::BAD_REQUEST,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FramingState {
    /// Between two requests, or inside a head.
    Head,
    /// The number of remaining body bytes.
    Sized(u64),
    ChunkSize,
    ChunkData(u64),
    /// The CR LF after a chunk's data.
    ChunkEnd,
    Trailers,
}

#[derive(Debug, Default)]
struct Head {
    bytes: usize,
    lines: usize,
    length: Option<u64>,
    chunked: bool,
    is_http_10: bool,
    /// The request is a protocol upgrade.
    upgrades: bool,
}

impl Framing {
    pub fn new(limits: HeadLimits) -> Framing {
        Framing {
            limits,
            state: FramingState::Head,
            partial: Vec::new(),
            head: Head::default(),
            heads: 0,
            last_body_request: 0,
            line: Vec::new(),
            raw_targets: RawTarget::default(),
            is_paused: false,
        }
    }

    /// The number of complete heads, and the number of the last request whose body has started.
    pub fn progress(&self) -> (u64, u64) {
        (self.heads, self.last_body_request)
    }

    /// The parts of the last input that must not reach hyper unchanged.
    pub fn raw_targets(&mut self) -> &mut RawTarget {
        &mut self.raw_targets
    }

    /// The beginning of the last request line.
    pub fn request_line(&self) -> &[u8] {
        &self.line
    }

    /// Whether a head is partially received.
    pub fn is_in_head(&self) -> bool {
        self.state == FramingState::Head && self.head.bytes > 0
    }

    pub fn is_in_body(&self) -> bool {
        self.state != FramingState::Head
    }

    /// Whether an upgrade request is pending. The following bytes are HTTP only if the upgrade is declined.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Resumes after a declined upgrade.
    pub fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Consumes received bytes until the parser [pauses](Framing::is_paused), and returns their number. After a
    /// violation, the connection is unusable.
    pub fn feed(&mut self, mut bytes: &[u8]) -> Result<usize, Violation> {
        let input_length = bytes.len();
        self.raw_targets.input_length = input_length;

        while !bytes.is_empty() && !self.is_paused {
            if self.state != FramingState::Head {
                self.last_body_request = self.heads;
            }

            match self.state {
                FramingState::Sized(remaining) => {
                    let remaining = skip(&mut bytes, remaining);
                    self.state = if remaining == 0 { FramingState::Head } else { FramingState::Sized(remaining) };
                }
                FramingState::ChunkData(remaining) => {
                    let remaining = skip(&mut bytes, remaining);
                    self.state =
                        if remaining == 0 { FramingState::ChunkEnd } else { FramingState::ChunkData(remaining) };
                }
                FramingState::Head | FramingState::ChunkSize | FramingState::ChunkEnd | FramingState::Trailers => {
                    self.read_line(&mut bytes)?
                }
            }
        }

        Ok(input_length - bytes.len())
    }

    /// Consumes bytes up to the end of a line, or all of them if the line is incomplete.
    fn read_line(&mut self, bytes: &mut &[u8]) -> Result<(), Violation> {
        let rest = *bytes;
        // A CR at the end of the previous input is checked against the first byte of this one.
        let resumed = self.partial.last() == Some(&b'\r');
        let end = if resumed { Some(0) } else { memchr::memchr2(b'\r', b'\n', rest) };
        let line_feed = match end {
            Some(0) if resumed => 0,
            Some(at) if rest[at] == b'\r' => at + 1,
            // Without a preceding CR, parsers disagree on whether this ends the line.
            Some(_) => return Err(Violation::LineEnd),
            None => rest.len(),
        };

        let Some(&ending) = rest.get(line_feed) else {
            self.count_bytes(rest.len())?;
            self.record_raw_range(rest, rest.len());
            self.partial.extend_from_slice(rest);
            *bytes = &[];
            return self.check_partial_line();
        };

        if ending != b'\n' {
            return Err(Violation::LineEnd);
        }

        let (taken, remaining) = rest.split_at(line_feed + 1);
        *bytes = remaining;
        self.count_bytes(taken.len())?;
        self.record_raw_range(taken, rest.len());
        if self.partial.is_empty() {
            self.process_line(&taken[..taken.len() - 2])
        } else {
            let mut whole = std::mem::take(&mut self.partial);
            whole.extend_from_slice(taken);
            let result = self.process_line(&whole[..whole.len() - 2]);
            // The capacity is kept for the next split line.
            whole.clear();
            self.partial = whole;
            result
        }
    }

    /// Records a part of a request line with bytes that hyper rejects; `remaining` is the input that remained before it.
    fn record_raw_range(&mut self, piece: &[u8], remaining: usize) {
        if self.state == FramingState::Head
            && self.head.lines == 0
            && piece.iter().any(|byte| is_rejected_by_hyper(*byte))
        {
            let start = self.raw_targets.input_length - remaining;
            self.raw_targets.ranges.push(start..start + piece.len());
        }
    }

    /// Bounds a head, the trailers, or the line of a chunk's size.
    fn count_bytes(&mut self, bytes: usize) -> Result<(), Violation> {
        self.head.bytes += bytes;
        match self.state {
            FramingState::ChunkSize | FramingState::ChunkEnd if self.head.bytes > CHUNK_LINE_BYTES_MAX => {
                Err(Violation::Chunk)
            }
            FramingState::Head | FramingState::Trailers if self.head.bytes > self.limits.head_bytes_max => {
                Err(Violation::HeadTooLarge)
            }
            _ => Ok(()),
        }
    }

    /// Checks whether an incomplete line of a head can still become valid. hyper does not wait for the line end either,
    /// and its rejections have no error page or log entry. A TLS client sends no line at all.
    fn check_partial_line(&mut self) -> Result<(), Violation> {
        // Only LF can follow a CR.
        let (line, has_ended) = match self.partial.strip_suffix(b"\r") {
            Some(line) => (line, true),
            None => (self.partial.as_slice(), false),
        };

        match self.state {
            FramingState::Head if line.is_empty() => Ok(()),
            FramingState::Head if self.head.lines == 0 => {
                validate_partial_request_line(line, has_ended).inspect_err(|_| {
                    self.line.clear();
                    self.line.extend_from_slice(&line[..line.len().min(REPORTED_BYTES_MAX)]);
                })
            }
            FramingState::Head => validate_field(line, has_ended),
            FramingState::Sized(_)
            | FramingState::ChunkData(_)
            | FramingState::ChunkSize
            | FramingState::ChunkEnd
            | FramingState::Trailers => Ok(()),
        }
    }

    /// Processes a complete line, given without its CR LF.
    fn process_line(&mut self, line: &[u8]) -> Result<(), Violation> {
        match self.state {
            FramingState::Head if line.is_empty() && self.head.lines == 0 => {
                // An empty line before a request is allowed and ignored.
                self.head.bytes = 0;
            }
            FramingState::Head if line.is_empty() => {
                let head = std::mem::take(&mut self.head);
                self.heads += 1;
                self.state = match (head.chunked, head.length) {
                    (true, Some(_)) => return Err(Violation::LengthAndEncoding),
                    (true, None) if head.is_http_10 => return Err(Violation::ChunkedInHttp10),
                    (true, None) => FramingState::ChunkSize,
                    (false, Some(0) | None) => FramingState::Head,
                    (false, Some(length)) => FramingState::Sized(length),
                };
                self.is_paused = head.upgrades && !head.is_http_10 && self.state == FramingState::Head;
            }
            FramingState::Head => self.head_line(line)?,
            FramingState::ChunkSize => {
                self.head = Head::default();
                self.state = match chunk_size(line)? {
                    0 => FramingState::Trailers,
                    size => FramingState::ChunkData(size),
                };
            }
            FramingState::ChunkEnd => {
                if !line.is_empty() {
                    return Err(Violation::Chunk);
                }
                self.head = Head::default();
                self.state = FramingState::ChunkSize;
            }
            FramingState::Trailers if line.is_empty() => {
                self.head = Head::default();
                self.state = FramingState::Head;
            }
            FramingState::Trailers => self.check_field(line)?,
            FramingState::Sized(_) | FramingState::ChunkData(_) => unreachable!("a body has no lines"),
        }
        Ok(())
    }

    fn head_line(&mut self, line: &[u8]) -> Result<(), Violation> {
        if self.head.lines == 0 {
            self.head.lines = 1;
            return self.check_request_line(line);
        }

        self.check_field(line)?;
        match line[0] | 0x20 {
            b'c' => {
                if let Some(value) = value_of(line, b"content-length") {
                    let length = decimal(value).ok_or(Violation::Length)?;
                    if self.head.length.replace(length).is_some() {
                        return Err(Violation::Length);
                    }
                }
            }
            b't' => {
                if let Some(value) = value_of(line, b"transfer-encoding") {
                    if self.head.chunked || !value.eq_ignore_ascii_case(b"chunked") {
                        return Err(Violation::Encoding);
                    }
                    self.head.chunked = true;
                }
            }
            b'u' => self.head.upgrades |= value_of(line, b"upgrade").is_some(),
            _ => {}
        }
        Ok(())
    }

    /// Validates a request line completely, because hyper's own error responses have no explanation and are not logged.
    fn check_request_line(&mut self, line: &[u8]) -> Result<(), Violation> {
        self.line.clear();
        self.line.extend_from_slice(&line[..line.len().min(REPORTED_BYTES_MAX)]);

        let method = line.iter().take_while(|byte| is_token(**byte)).count();
        let (target, version) = match (line.get(method), line.iter().rposition(|byte| *byte == b' ')) {
            (Some(b' '), Some(end)) if method > 0 && end > method + 1 => (&line[method + 1..end], &line[end + 1..]),
            _ => return Err(Violation::RequestLine),
        };

        if target.iter().fold(false, |found, byte| found | (*byte <= b' ' || *byte == 0x7f)) {
            return Err(Violation::RequestLine);
        }

        match version {
            b"HTTP/1.1" => {}
            b"HTTP/1.0" => self.head.is_http_10 = true,
            other if other.starts_with(b"HTTP/") => return Err(Violation::Version),
            _ => return Err(Violation::RequestLine),
        }

        // hyper would drop the fragment, and `DELETE /x/#y` would delete `/x/`.
        if memchr::memchr(b'#', target).is_some() {
            return Err(Violation::Fragment);
        }

        let has_raw_bytes = target.iter().fold(false, |found, byte| found | is_rejected_by_hyper(*byte));
        if target[0] != b'/' {
            let mut sanitized = target.to_vec();
            insert_placeholders(&mut sanitized);
            http::Uri::try_from(sanitized.as_slice()).map_err(|_| Violation::Target)?;
        }

        if has_raw_bytes {
            self.raw_targets.targets.push((self.heads + 1, target.to_vec()));
        }
        Ok(())
    }

    fn check_field(&mut self, line: &[u8]) -> Result<(), Violation> {
        self.head.lines += 1;
        if self.head.lines > self.limits.fields_max + 1 {
            return Err(Violation::TooManyFields);
        }
        validate_field(line, true)
    }
}

/// Validates a partially received header line.
fn validate_field(line: &[u8], has_ended: bool) -> Result<(), Violation> {
    if matches!(line[0], b' ' | b'\t') {
        return Err(Violation::ObsoleteLineFolding);
    }
    let name = line.iter().take_while(|byte| is_token(**byte)).count();
    match line.get(name) {
        Some(b':') if name > 0 => {}
        None if !has_ended => return Ok(()),
        Some(_) | None => return Err(Violation::FieldName),
    }
    if has_control(&line[name..]) { Err(Violation::FieldValue) } else { Ok(()) }
}

/// Validates a partially received request line.
fn validate_partial_request_line(line: &[u8], has_ended: bool) -> Result<(), Violation> {
    let method = line.iter().take_while(|byte| is_token(**byte)).count();
    let unfinished = if has_ended { Err(Violation::RequestLine) } else { Ok(()) };
    let Some(after) = line.get(method + 1..) else {
        return if method > 0 && method == line.len() { unfinished } else { Err(Violation::RequestLine) };
    };

    let (target, version) = match memchr::memchr(b' ', after) {
        Some(end) => (&after[..end], Some(&after[end + 1..])),
        None => (after, None),
    };

    let is_broken = target.iter().fold(false, |found, byte| found | (*byte < b' ' || *byte == 0x7f));
    if method == 0 || line[method] != b' ' || is_broken || target.is_empty() && version.is_some() {
        return Err(Violation::RequestLine);
    }

    match version {
        None => unfinished,
        Some(version) => {
            let fits = |whole: &&[u8]| if has_ended { *whole == version } else { whole.starts_with(version) };
            match [b"HTTP/1.1".as_slice(), b"HTTP/1.0"].iter().any(fits) {
                true => Ok(()),
                false if version.starts_with(b"HTTP/") => Err(Violation::Version),
                false => Err(Violation::RequestLine),
            }
        }
    }
}

/// Whether there is a control character other than a tab.
fn has_control(bytes: &[u8]) -> bool {
    const ONES: u64 = u64::MAX / 255;
    const HIGH: u64 = ONES * 0x80;
    let Some(last) = bytes.last_chunk::<8>() else { return bytes.iter().any(is_control) };
    // Checks eight bytes at a time; the last eight overlap the previous ones. Bytes below a space borrow from their
    // highest bit, and 0x7f bytes are zero after the XOR.
    let control_bits = |eight: &[u8; 8]| {
        let word = u64::from_le_bytes(*eight);
        let xor_with_del = word ^ (ONES * 0x7f);
        (word.wrapping_sub(ONES * 0x20) & !word & HIGH) | (xor_with_del.wrapping_sub(ONES) & !xor_with_del & HIGH)
    };

    let (chunks, _) = bytes.as_chunks::<8>();
    let found = chunks.iter().fold(control_bits(last), |all, eight| all | control_bits(eight));
    // The match is most likely a tab, which is allowed, so the bytes are checked individually.
    found != 0 && bytes.iter().any(is_control)
}

fn is_control(byte: &u8) -> bool {
    (*byte < b' ' && *byte != b'\t') || *byte == 0x7f
}

/// Whether a byte may be in a method or in the name of a field (RFC 9110, section 5.6.2).
fn is_token(byte: u8) -> bool {
    static TOKEN: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte = 0;

        while byte < 256 {
            table[byte] = (byte as u8).is_ascii_alphanumeric();
            byte += 1;
        }

        let mut marks: &[u8] = b"!#$%&'*+-.^_`|~";

        while let [mark, rest @ ..] = marks {
            table[*mark as usize] = true;
            marks = rest;
        }
        table
    };

    TOKEN[usize::from(byte)]
}

fn skip(bytes: &mut &[u8], remaining: u64) -> u64 {
    let count = usize::try_from(remaining).unwrap_or(usize::MAX).min(bytes.len());
    *bytes = &bytes[count..];
    remaining - count as u64
}

/// The value of a field if it has this name, given in lower case. A name followed by a space does not match: hyper
/// rejects it.
fn value_of<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, rest) = line.split_at_checked(name.len())?;
    let value = rest.strip_prefix(b":")?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

/// Parses a length, which the standard restricts to digits.
pub fn decimal(text: &[u8]) -> Option<u64> {
    if text.is_empty() || text.len() > 19 || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn chunk_size(line: &[u8]) -> Result<u64, Violation> {
    let digits = line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
    let (size, extension) = line.split_at(digits);
    if !(1..=16).contains(&digits) || !(extension.is_empty() || extension[0] == b';') {
        return Err(Violation::Chunk);
    }
    let size = std::str::from_utf8(size).map_err(|_| Violation::Chunk)?;
    u64::from_str_radix(size, 16).map_err(|_| Violation::Chunk)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: HeadLimits = HeadLimits { head_bytes_max: 256, fields_max: 4 };

    fn feed(text: &str) -> Result<Framing, Violation> {
        let mut framing = Framing::new(LIMITS);
        framing.feed(text.as_bytes()).map(|_| framing)
    }

    #[test]
    fn control_characters_are_found_wherever_they_are() {
        for (length, byte) in (1..40_usize).flat_map(|length| (0..=255_u8).map(move |byte| (length, byte))) {
            for at in 0..length {
                let mut bytes: Vec<u8> = b"\t \xff~".iter().copied().cycle().take(length).collect();
                bytes[at] = byte;
                let expected = byte.is_ascii_control() && byte != b'\t';
                assert_eq!(has_control(&bytes), expected, "{byte} at {at} of {length}");
            }
        }
        assert!(!has_control(b""));
    }

    #[test]
    fn ambiguous_framing_is_rejected() {
        use Violation::*;
        let head = "POST / HTTP/1.1\r\nHost: a\r\n";

        for (rest, expected) in [
            ("Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n", LengthAndEncoding),
            ("Transfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n", LengthAndEncoding),
            ("tRANSFER-eNCODING:\tchunked \r\ncontent-length:0\r\n\r\n", LengthAndEncoding),
            ("Content-Length: 3\r\nContent-Length: 4\r\n\r\n", Length),
            ("Content-Length: 3\r\nContent-Length: 3\r\n\r\n", Length),
            ("Content-Length: 3, 3\r\n\r\n", Length),
            ("Content-Length: +3\r\n\r\n", Length),
            ("Content-Length: 0x3\r\n\r\n", Length),
            ("Content-Length:\r\n\r\n", Length),
            ("Content-Length: 99999999999999999999\r\n\r\n", Length),
            ("Transfer-Encoding: identity\r\n\r\n", Encoding),
            ("Transfer-Encoding: gzip, chunked\r\n\r\n", Encoding),
            ("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n", Encoding),
            ("Transfer-Encoding: xchunked\r\n\r\n", Encoding),
            ("X: a\n\r\n", LineEnd),
            ("X: a\rb\r\n", LineEnd),
            ("X: a\r\r\n", LineEnd),
            ("X: a\r\n b\r\n", ObsoleteLineFolding),
            ("A: 1\r\nB: 1\r\nC: 1\r\nD: 1\r\n", TooManyFields),
            ("Transfer-Encoding: chunked\r\n\r\nx\r\n", Chunk),
            ("Transfer-Encoding: chunked\r\n\r\n3 \r\nabc", Chunk),
            ("Transfer-Encoding: chunked\r\n\r\n0x3\r\nabc", Chunk),
            ("Transfer-Encoding: chunked\r\n\r\n3\r\nabcX\r\n", Chunk),
            ("Transfer-Encoding: chunked\r\n\r\n3\nabc", LineEnd),
            ("Transfer-Encoding: chunked\r\n\r\n11111111111111111\r\n", Chunk),
        ] {
            assert_eq!(feed(&format!("{head}{rest}")).err(), Some(expected), "{rest:?}");
        }

        assert_eq!(feed(&format!("GET /{} HTTP/1.1\r\n", "a".repeat(256))).err(), Some(HeadTooLarge));
        assert_eq!(feed(&"a".repeat(257)).err(), Some(HeadTooLarge));
    }

    #[test]
    fn a_head_that_hyper_would_reject_is_rejected_first() {
        use Violation::*;
        for (head, expected) in [
            ("GET  / HTTP/1.1\r\n", RequestLine),
            ("GET /a b HTTP/1.1\r\n", RequestLine),
            ("GET /\u{1} HTTP/1.1\r\n", RequestLine),
            ("GET /\u{7f} HTTP/1.1\r\n", RequestLine),
            ("GET /\r\n", RequestLine),
            ("GET\r\n", RequestLine),
            (" GET / HTTP/1.1\r\n", RequestLine),
            ("G(T / HTTP/1.1\r\n", RequestLine),
            ("GET / HTTP/1.1 \r\n", RequestLine),
            ("GET / http/1.1\r\n", RequestLine),
            ("GET / HTTP/1.2\r\n", Version),
            ("PRI * HTTP/2.0\r\n", Version),
            ("GET foo/bar HTTP/1.1\r\n", Target),
            ("GET http:///x HTTP/1.1\r\n", Target),
            ("GET ?x HTTP/1.1\r\n", Target),
            ("DELETE /x/#y HTTP/1.1\r\n", Fragment),
            ("GET http://a/?x#y HTTP/1.1\r\n", Fragment),
            ("GET / HTTP/1.1\r\nA : b\r\n", FieldName),
            ("GET / HTTP/1.1\r\n: b\r\n", FieldName),
            ("GET / HTTP/1.1\r\nA b: b\r\n", FieldName),
            ("GET / HTTP/1.1\r\nA\r\n", FieldName),
            ("GET / HTTP/1.1\r\n\u{e4}: b\r\n", FieldName),
            ("GET / HTTP/1.1\r\nA: b\0\r\n", FieldValue),
            ("GET / HTTP/1.1\r\nA: b\u{7f}\r\n", FieldValue),
            ("POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n", ChunkedInHttp10),
        ] {
            assert_eq!(feed(head).err(), Some(expected), "{head:?}");
        }

        for head in ["GET foo HTTP/1.1\r\n", "OPTIONS * HTTP/1.1\r\n", "GET http://a/\"x\" HTTP/1.0\r\nA:\t\u{e4}\r\n"]
        {
            assert!(feed(head).is_ok(), "{head}");
        }
    }

    #[test]
    fn an_invalid_partial_line_is_rejected_before_it_ends() {
        use Violation::*;
        for (partial, expected) in [
            ("\u{16}\u{3}\u{1}\u{2}\0\u{1}", RequestLine),
            ("GET\r", RequestLine),
            ("GET /\0", RequestLine),
            ("GET  ", RequestLine),
            ("GET / x", RequestLine),
            ("GET / HTTP/2", Version),
            ("GET / HTTP/1.1\r\nA b", FieldName),
            ("GET / HTTP/1.1\r\nA\r", FieldName),
            ("GET / HTTP/1.1\r\nA: \0", FieldValue),
            ("GET / HTTP/1.1\r\n A", ObsoleteLineFolding),
        ] {
            assert_eq!(feed(partial).err(), Some(expected), "{partial:?}");
        }

        for partial in
            ["\r", "G", "GET ", "GET /", "GET / HTTP/1.", "GET / HTTP/1.0\r", "GET / HTTP/1.1\r\nA", "\r\nGET"]
        {
            assert!(feed(partial).is_ok(), "{partial:?}");
        }
    }

    #[test]
    fn a_target_that_should_have_been_escaped_is_kept_as_it_is() {
        let text = b"GET /a HTTP/1.1\r\n\r\nGET /\"<\xff>`{|}^?\"b\" HTTP/1.1\r\nA: \"\r\n\r\n";
        for size in 1..text.len() {
            let mut framing = Framing::new(LIMITS);
            let mut sanitized = Vec::new();
            let mut targets = Vec::new();

            for piece in text.chunks(size) {
                framing.feed(piece).expect("fine");
                let mut piece = piece.to_vec();
                for range in framing.raw_targets().ranges.drain(..) {
                    insert_placeholders(&mut piece[range]);
                }
                targets.append(&mut framing.raw_targets().targets);
                sanitized.extend(piece);
            }

            let expected = "GET /a HTTP/1.1\r\n\r\nGET /!!!!!{|}^?!b! HTTP/1.1\r\nA: \"\r\n\r\n";
            assert_eq!(String::from_utf8_lossy(&sanitized), expected, "in pieces of {size}");
            assert_eq!(targets, [(2, b"/\"<\xff>`{|}^?\"b\"".to_vec())]);
            assert_eq!(framing.progress(), (2, 0));
        }
    }

    #[test]
    fn a_body_that_resembles_a_request_is_not_parsed() {
        let framing =
            feed("POST / HTTP/1.1\r\nContent-Length: 20\r\n\r\nGET / HTTP/1.1\nX\n\n\n\nGET /").expect("fine");
        assert!(framing.is_in_head());
    }

    fn is_in_head_and_body(text: &str) -> (bool, bool) {
        feed(text).map(|f| (f.is_in_head(), f.is_in_body())).expect("fine")
    }

    #[test]
    fn the_state_shows_whether_a_head_or_a_body_is_in_progress() {
        assert_eq!(is_in_head_and_body(""), (false, false));
        assert_eq!(is_in_head_and_body("\r\n"), (false, false));
        assert_eq!(is_in_head_and_body("G"), (true, false));
        assert_eq!(is_in_head_and_body("GET / HTTP/1.1\r\n\r\n"), (false, false));
        assert_eq!(is_in_head_and_body("GET / HTTP/1.1\r\nContent-Length: 2\r\n\r\na"), (false, true));
        assert_eq!(is_in_head_and_body("GET / HTTP/1.1\r\nContent-Length: 2\r\n\r\nab"), (false, false));
        let chunks = "GET / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nab\r\n0\r\nT: x\r\n";
        assert_eq!(is_in_head_and_body(chunks), (false, true));
        assert_eq!(is_in_head_and_body(&format!("{chunks}\r\n")), (false, false));
    }

    fn request() -> impl Strategy<Value = Vec<u8>> {
        let body = proptest::collection::vec(any::<u8>(), 0..40);
        let sized = body.clone().prop_map(|body| {
            [format!("POST /x HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", body.len()).into_bytes(), body]
                .concat()
        });

        let chunked = proptest::collection::vec(body, 0..4).prop_map(|chunks| {
            let mut all = b"POST /x HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
            for chunk in chunks.iter().filter(|chunk| !chunk.is_empty()) {
                all.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
                all.extend_from_slice(chunk);
                all.extend_from_slice(b"\r\n");
            }
            all.extend_from_slice(b"0\r\nT: 1\r\n\r\n");
            all
        });

        prop_oneof![Just(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec()), sized, chunked]
    }

    proptest! {
        #[test]
        fn request_boundaries_are_found_however_the_input_is_split(
            requests in proptest::collection::vec(request(), 1..6), size in 1_usize..60,
        ) {
            let mut framing = Framing::new(LIMITS);
            for piece in requests.concat().chunks(size) {
                prop_assert_eq!(framing.feed(piece), Ok(piece.len()));
            }
            prop_assert!(!framing.is_in_head() && !framing.is_in_body());
        }

        #[test]
        fn hyper_accepts_all_validated_input(
            line in proptest::collection::vec(proptest::sample::select(vec![
                "GET", " ", " ", "/", "/a", "\"", "<", "\u{e4}", "\u{1}", "?", "#", "http://", "a", ":", "*", "%", "\\", "[", "@",
                " HTTP/1.1", " HTTP/1.1", " HTTP/1.0",
            ]), 0..8),
            field in proptest::collection::vec(proptest::sample::select(vec!["a", ":", " ", "\t", "\"", "\u{e4}", "\0", "_", "("]), 0..6),
        ) {
            let text = format!("{}\r\nHost: a\r\n{}\r\n\r\n", line.concat(), field.concat());
            for cut in 0..text.len() {
                let mut framing = Framing::new(LIMITS);
                let mut sanitized = text.as_bytes()[..cut].to_vec();
                if framing.feed(&sanitized).is_err() {
                    break;
                }
                for range in framing.raw_targets().ranges.drain(..) {
                    insert_placeholders(&mut sanitized[range]);
                }
                let mut fields = [httparse::EMPTY_HEADER; 4];
                prop_assert!(httparse::Request::new(&mut fields).parse(&sanitized).is_ok(), "{:?}", &text[..cut]);
            }

            let mut framing = Framing::new(LIMITS);
            if framing.feed(text.as_bytes()).is_ok() && framing.progress().0 == 1 {
                let mut sanitized = text.into_bytes();
                for range in framing.raw_targets().ranges.drain(..) {
                    insert_placeholders(&mut sanitized[range]);
                }
                let mut fields = [httparse::EMPTY_HEADER; 4];
                let mut request = httparse::Request::new(&mut fields);
                prop_assert!(request.parse(&sanitized).is_ok_and(|parsed| parsed.is_complete()));
                prop_assert!(http::Uri::try_from(request.path.unwrap_or_default()).is_ok());
                prop_assert!(http::Method::from_bytes(request.method.unwrap_or_default().as_bytes()).is_ok());
            }
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let head = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
            let _ = Framing::new(LIMITS).feed(&bytes);
            let _ = Framing::new(LIMITS).feed(&[head.as_slice(), &bytes].concat());
        }

        #[test]
        fn splitting_the_input_does_not_change_the_result(
            bytes in proptest::collection::vec(prop_oneof![
                Just(b"GET / HTTP/1.1\r\n".to_vec()), Just(b"\r".to_vec()), Just(b"\n".to_vec()),
                Just(b"\r\n".to_vec()), Just(b"Content-Length: 3\r\n".to_vec()), Just(b" ".to_vec()), Just(b"Upgrade: x\r\n".to_vec()),
                Just(b"Transfer-Encoding: chunked\r\n".to_vec()), Just(b"3\r\nabc\r\n".to_vec()), Just(b"0\r\n".to_vec()),
            ], 0..12),
            size in 1_usize..8,
        ) {
            let bytes = bytes.concat();
            let mut whole = Framing::new(LIMITS);
            let mut cut = Framing::new(LIMITS);
            let at_once = whole.feed(&bytes).map(drop);
            let in_pieces = bytes.chunks(size).try_for_each(|piece| cut.feed(piece).map(drop));
            // Which of several violations is seen first may differ.
            prop_assert_eq!(at_once.is_ok(), in_pieces.is_ok());
        }
    }
}
