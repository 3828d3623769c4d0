//! Separates the user name and password of a URL from the part that may be shown.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Uri;
use hyper::header::HeaderValue;
use percent_encoding::percent_decode_str;

/// The URL without its user name and password.
pub fn without_credentials(uri: &Uri) -> Uri {
    let Some((_, host)) = split_authority(uri) else { return uri.clone() };
    let mut parts = uri.clone().into_parts();
    parts.authority = host.parse().ok();
    Uri::from_parts(parts).unwrap_or_default()
}

/// The `Authorization` header for the credentials in a URL (RFC 7617).
pub(crate) fn basic_auth(uri: &Uri) -> Option<HeaderValue> {
    let (credentials, _) = split_authority(uri)?;
    let mut login: Vec<u8> = percent_decode_str(credentials).collect();
    if !credentials.contains(':') {
        login.push(b':');
    }
    let mut header = HeaderValue::from_str(&format!("Basic {}", BASE64_STANDARD.encode(login))).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Splits the authority into the credentials and the host with its port.
fn split_authority(uri: &Uri) -> Option<(&str, &str)> {
    uri.authority()?.as_str().rsplit_once('@')
}
