//! Syntax checks for HTTP headers, host names and e-mail addresses, shared by the other validation modules.

use super::{HEADER_NAME_LENGTH_MAX, HEADER_VALUE_LENGTH_MAX};
use crate::spec::{HOST_LENGTH_MAX, host_name};

/// Fields that frame a message or are about one connection. The sender of a message sets them.
pub(super) const OF_THE_CONNECTION: [&str; 9] = [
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

/// Whether this can be the value of `Host`: a name or an address, perhaps with a port.
pub(super) fn authority(text: &str) -> Result<(), String> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (text, None),
    };
    if port.is_some_and(|port| !port.parse::<u16>().is_ok_and(|port| port != 0)) {
        return Err(format!("`{text}` is not a valid host or host:port"));
    }
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    match address {
        Some(address) => {
            address.parse::<std::net::Ipv6Addr>().map(drop).map_err(|_| format!("`{host}` is not a valid IP address"))
        }
        None => host_name(host).map(drop).map_err(|error| error.to_string()),
    }
}

pub(super) fn header_name(name: &str) -> Result<(), String> {
    // RFC 9110, section 5.6.2.
    let is_token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    match (1..=HEADER_NAME_LENGTH_MAX).contains(&name.len()) && name.chars().all(is_token) {
        true => Ok(()),
        false => Err(format!("`{name}` is not a valid header name")),
    }
}

pub(super) fn header_value(value: &str) -> Result<(), String> {
    if value.len() > HEADER_VALUE_LENGTH_MAX {
        return Err(format!("a header can have at most {HEADER_VALUE_LENGTH_MAX} bytes"));
    }
    if value.chars().any(|c| c.is_control() && c != '\t') || value.trim() != value {
        return Err("a header cannot contain control characters, or start or end with white space".to_owned());
    }
    Ok(())
}

/// Whether a mail server could accept this address. A local one such as `root@localhost` is valid.
pub(super) fn is_address(text: &str) -> bool {
    let is_plain = text.len() <= HOST_LENGTH_MAX && text.chars().all(|c| c.is_ascii_graphic() && c != ',');
    let parts = text.split_once('@').filter(|(name, _)| is_plain && !name.is_empty() && !text.starts_with("mailto:"));
    parts.is_some_and(|(_, host)| host_name(host).is_ok())
}
