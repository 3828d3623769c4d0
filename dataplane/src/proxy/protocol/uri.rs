//! Conversions of request targets (RFC 9112, section 3.2).

use bytes::Bytes;
use http::Uri;
use http::uri::PathAndQuery;
use percent_encoding::{AsciiSet, percent_encode};

/// Converts the raw bytes of a request target to origin form: its path and query. The target's syntax must already have
/// been validated.
pub fn raw_origin_form(target: &[u8]) -> Vec<u8> {
    let Some(scheme) = target.windows(3).position(|bytes| bytes == b"://").filter(|_| target[0] != b'/') else {
        return target.to_vec();
    };
    let rest = &target[scheme + 3..];
    let path = rest.iter().position(|byte| matches!(byte, b'/' | b'?')).map_or(&b""[..], |start| &rest[start..]);
    if path.starts_with(b"/") { path.to_vec() } else { [b"/", path].concat() }
}

/// A path, and its query with the `?`.
pub fn split_query(target: &[u8]) -> (&[u8], &[u8]) {
    target.split_at(target.iter().position(|byte| *byte == b'?').unwrap_or(target.len()))
}

/// The target with standard-conforming escapes, as a Wasm module receives it.
pub fn escape_target(target: &[u8]) -> Option<Uri> {
    const ESCAPED: &AsciiSet = &AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>').add(b'`');

    let mut escaped = Vec::with_capacity(target.len() + 16);
    for part in percent_encode(target, ESCAPED) {
        escaped.extend_from_slice(part.as_bytes());
    }
    Uri::from_maybe_shared(Bytes::from(escaped)).ok()
}

/// The URI in origin form with another path.
pub fn with_path(uri: &Uri, mut path: Vec<u8>) -> Uri {
    if let Some(query) = uri.query() {
        path.push(b'?');
        path.extend_from_slice(query.as_bytes());
    }
    let path = PathAndQuery::from_maybe_shared(Bytes::from(path));
    Uri::from(path.expect("taking out segments and escapes of letters leaves a path"))
}

/// Removes the scheme and host from `http://host/path`.
pub fn origin_form(uri: Uri) -> Uri {
    if uri.authority().is_none() {
        return uri;
    }
    uri.into_parts().path_and_query.map_or_else(|| Uri::from_static("/"), Uri::from)
}
