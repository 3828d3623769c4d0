//! The path of a request, as it appears in a diagnosis. Clients choose paths, so the query is removed, and a segment that
//! may be an ID, a token or markup is replaced with `*`. This also groups `/orders/17` with `/orders/18`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Makes the whole value 64 bytes long.
const LENGTH_MAX: usize = 59;
const TRUNCATION_MARK: &[u8] = b"/...";
/// Bounds the work for each request.
const INPUT_BYTES_MAX: usize = 256;
const SEGMENT_LENGTH_MAX: usize = 32;
/// A segment of this length that has a digit and no dot is probably a token.
const TOKEN_LENGTH_MIN: usize = 16;
/// `v2` and `base64` are names, and a segment with more digits is probably an ID.
const NAME_DIGITS_MAX: usize = 2;

/// The last segments of the paths that uptime monitors request.
const HEALTH_SEGMENTS: [&str; 10] =
    ["health", "healthz", "healthcheck", "livez", "readyz", "live", "ready", "ping", "up", "metrics"];

/// A path of ASCII letters, digits and `/-_.~*`. It is stored inline, so creating one allocates nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct RequestPath {
    /// First, so that most comparisons end here.
    fingerprint: u32,
    length: u8,
    bytes: [u8; LENGTH_MAX],
}

impl RequestPath {
    pub fn new(target: &[u8]) -> RequestPath {
        let target = &target[..target.len().min(INPUT_BYTES_MAX)];
        let end = target.iter().position(|byte| matches!(byte, b'?' | b'#' | b';')).unwrap_or(target.len());
        let target = &target[..end];

        let mut path = RequestPath { fingerprint: 0, length: 0, bytes: [0; LENGTH_MAX] };
        for segment in target.strip_prefix(b"/").unwrap_or(target).split(|byte| *byte == b'/') {
            let segment: &[u8] = if is_name(segment) { segment } else { placeholder(segment) };
            if usize::from(path.length) + 1 + segment.len() > LENGTH_MAX - TRUNCATION_MARK.len() {
                path.push(TRUNCATION_MARK);
                break;
            }
            path.push(b"/");
            path.push(segment);
        }
        path
    }

    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.bytes[..usize::from(self.length)]).expect("a path has only ASCII characters")
    }

    /// A hash that is the same on every node.
    pub fn fingerprint(&self) -> u32 {
        self.fingerprint
    }

    pub fn is_root(&self) -> bool {
        self.length == 1
    }

    /// Whether monitors request it. Such a path often succeeds on a broken site.
    pub fn is_health_endpoint(&self) -> bool {
        let last_segment = self.as_str().trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        HEALTH_SEGMENTS.contains(&last_segment)
    }

    /// Whether it names a script or a style sheet.
    pub fn is_asset(&self) -> bool {
        let bytes = &self.bytes[..usize::from(self.length)];
        matches!(bytes, [.., b'.', b'j', b's'] | [.., b'.', b'm', b'j', b's'] | [.., b'.', b'c', b's', b's'])
    }

    fn push(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.bytes[usize::from(self.length)] = *byte;
            self.length += 1;
            self.fingerprint = self.fingerprint.wrapping_mul(31).wrapping_add(u32::from(*byte));
        }
    }
}

impl Default for RequestPath {
    fn default() -> RequestPath {
        RequestPath::new(b"/")
    }
}

impl From<String> for RequestPath {
    fn from(text: String) -> RequestPath {
        RequestPath::new(text.as_bytes())
    }
}

impl From<RequestPath> for String {
    fn from(path: RequestPath) -> String {
        path.as_str().to_owned()
    }
}

impl fmt::Display for RequestPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for RequestPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

fn is_name(segment: &[u8]) -> bool {
    if segment.len() > SEGMENT_LENGTH_MAX {
        return false;
    }

    let mut digits = 0;
    for byte in segment {
        match byte {
            b'0'..=b'9' => digits += 1,
            b'a'..=b'z' | b'A'..=b'Z' | b'-' | b'_' | b'.' | b'~' => {}
            _ => return false,
        }
    }

    let is_token = segment.len() >= TOKEN_LENGTH_MIN && !segment.contains(&b'.');
    digits == 0 || (digits <= NAME_DIGITS_MAX && digits < segment.len() && !is_token)
}

/// Bundlers put a hash in the names of assets, which must remain recognizable.
fn placeholder(segment: &[u8]) -> &'static [u8] {
    match segment {
        [.., b'.', b'j', b's'] => b"*.js",
        [.., b'.', b'c', b's', b's'] => b"*.css",
        _ => b"*",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_ids_and_markup_are_removed() {
        for (target, expected) in [
            ("", "/"),
            ("/?password=secret", "/"),
            ("/api/v2/orders/17/", "/api/v2/orders/*/"),
            ("/assets/index-4f9a27c1.js", "/assets/*.js"),
            ("/assets/*.css", "/assets/*.css"),
            ("/cart;jsessionid=abc", "/cart"),
            ("/reset/kJhgfTyu7iopLkjhgf", "/reset/*"),
            ("/users/ann@example.com", "/users/*"),
            ("/shop.v1.CartService/Add", "/shop.v1.CartService/Add"),
            ("/<script>/`id`/\x1b[2J/%0a/\u{202e}", "/*/*/*/*/*"),
            ("/directory".repeat(500).as_str(), "/directory/directory/directory/directory/directory/..."),
        ] {
            assert_eq!(RequestPath::new(target.as_bytes()).as_str(), expected);
        }
    }

    #[test]
    fn any_target_gives_plain_text_that_survives_a_report() {
        const ALPHABET: &[u8] = b"////aaaaaabbbbZ019.-*%<\n\xff";
        let mut seed = 47_u64;
        for length in 0..2000 {
            let mut target = Vec::new();
            for _ in 0..length % 300 {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                target.push(ALPHABET[(seed >> 33) as usize % ALPHABET.len()]);
            }

            let path = RequestPath::new(&target);
            assert!(path.as_str().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~*".contains(&byte)));
            assert_eq!(RequestPath::from(String::from(path)), path);
        }
    }
}
