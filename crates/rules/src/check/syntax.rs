//! Syntax checks for HTTP headers, host names and e-mail addresses, shared by the other validation modules.

use orca_model::network::host_name::{HOST_LENGTH_MAX, HostError, host_name};

use super::{HEADER_NAME_LENGTH_MAX, HEADER_VALUE_LENGTH_MAX};

/// The headers that frame a message or apply to a single connection. The sender of a message sets them.
pub(super) const CONNECTION_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

#[derive(Debug, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("`{0}` is not a valid host or host:port")]
    Port(String),
    #[error("`{0}` is not a valid IP address")]
    IpAddress(String),
    #[error(transparent)]
    Host(HostError),
    #[error("`{0}` is not a valid header name")]
    HeaderName(String),
    #[error("a header can have at most {HEADER_VALUE_LENGTH_MAX} bytes")]
    HeaderTooLong,
    #[error("a header cannot contain control characters, or start or end with white space")]
    HeaderCharacters,
}

/// Checks a value for the `Host` header: a name or an address, with an optional port.
pub(super) fn check_authority(text: &str) -> Result<(), SyntaxError> {
    // The last colon of `[::1]` is part of the address, and does not start a port.
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (text, None),
    };
    let has_valid_port = port.is_none_or(|port| port.parse::<u16>().is_ok_and(|number| number != 0));
    if !has_valid_port {
        return Err(SyntaxError::Port(text.to_owned()));
    }

    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    match address {
        Some(address) => {
            address.parse::<std::net::Ipv6Addr>().map(drop).map_err(|_| SyntaxError::IpAddress(host.to_owned()))
        }
        None => host_name(host).map(drop).map_err(SyntaxError::Host),
    }
}

pub(super) fn check_header_name(name: &str) -> Result<(), SyntaxError> {
    match (1..=HEADER_NAME_LENGTH_MAX).contains(&name.len()) && name.chars().all(is_token_character) {
        true => Ok(()),
        false => Err(SyntaxError::HeaderName(name.to_owned())),
    }
}

/// Whether the character may appear in a token (RFC 9110, section 5.6.2).
fn is_token_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c)
}

pub(super) fn check_header_value(value: &str) -> Result<(), SyntaxError> {
    if value.len() > HEADER_VALUE_LENGTH_MAX {
        return Err(SyntaxError::HeaderTooLong);
    }
    if value.chars().any(|c| c.is_control() && c != '\t') || value.trim() != value {
        return Err(SyntaxError::HeaderCharacters);
    }
    Ok(())
}

/// Whether a mail server could accept this address. A local one such as `root@localhost` is valid.
pub(super) fn is_email_address(text: &str) -> bool {
    let has_valid_characters = text.len() <= HOST_LENGTH_MAX && text.chars().all(|c| c.is_ascii_graphic() && c != ',');
    let Some((name, host)) = text.split_once('@') else { return false };

    has_valid_characters && !name.is_empty() && !text.starts_with("mailto:") && host_name(host).is_ok()
}
