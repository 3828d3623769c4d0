//! Decodes the files that Orca parses: service files, Compose files, env files and recovery files. Windows PowerShell and
//! Notepad write them with a byte order mark, in UTF-8 or UTF-16.
//!
//! A file that is mounted in a container is never decoded, because its bytes are part of the service's specification.

/// The bytes are in no supported encoding. No other one is guessed, because that could change a password unnoticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is not text in UTF-8 or UTF-16")]
pub struct EncodingError;

/// Decodes UTF-8, or UTF-16 with a byte order mark. The result has no byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => str::from_utf8(rest).map(str::to_owned).map_err(|_| EncodingError),
    }
}

fn decode_utf16(bytes: &[u8], decode_unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, []) = bytes.as_chunks() else { return Err(EncodingError) };
    char::decode_utf16(pairs.iter().copied().map(decode_unit)).collect::<Result<_, _>>().map_err(|_| EncodingError)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_supported_encoding_yields_the_same_text() {
        let text = "A=\u{e4}\u{1f40b}\r\n";
        let marked = format!("\u{feff}{text}");
        let little_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();

        for bytes in [text.as_bytes(), marked.as_bytes(), &little_endian, &big_endian] {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn latin_1_and_incomplete_utf_16_are_refused() {
        for bytes in [&b"A=\xe4"[..], b"\xff\xfeA\0=", b"\xff\xfe\x3d\xd8"] {
            assert_eq!(decode(bytes), Err(EncodingError), "{bytes:?}");
        }
    }
}
