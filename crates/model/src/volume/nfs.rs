//! NFS exports that a service mounts. Their data is on the NFS server, so they have no volume record and pin no service
//! to a node. The node's kernel connects to the server, so an export is host access.

use std::fmt;
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};

use crate::network::host_name::host_name;
use crate::paths::{check_file_path, is_within};

/// The port of an NFS server, unless the option `port` is set.
const DEFAULT_PORT: u16 = 2049;
/// The kernel reads one page of mount options, to which the server's address is added.
const OPTIONS_LENGTH_MAX: usize = 1024;
/// These options select another server than the allowed one, or make the engine mount something other than NFS.
const FORBIDDEN_OPTIONS: [&str; 15] = [
    "addr",
    "bind",
    "mountaddr",
    "mounthost",
    "private",
    "rbind",
    "remount",
    "rprivate",
    "rshared",
    "rslave",
    "runbindable",
    "shared",
    "slave",
    "source",
    "unbindable",
];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NfsExport {
    /// `SERVER:/PATH`, with an IPv6 address in brackets.
    pub address: String,
    /// Options of `nfs(5)`, separated by commas.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub options: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NfsOptionError {
    #[error("this is not a list of mount options")]
    Syntax,
    #[error("the mount option `{0}` is not allowed")]
    Forbidden(String),
}

/// The parts of a valid `SERVER:/PATH`.
struct ExportAddress<'a> {
    server: &'a str,
    path: &'a str,
}

impl NfsExport {
    /// The host name or IP address of the server. Empty if the address is invalid.
    pub fn server(&self) -> &str {
        parse_address(&self.address).map_or("", |address| address.server)
    }

    /// The TCP port of the server. `None` if the options select another transport, or let the server choose the port.
    pub fn tcp_port(&self) -> Option<u16> {
        let has_other_transport = self.option("udp").is_some()
            || self.option("rdma").is_some()
            || self.option("proto").is_some_and(|protocol| !protocol.starts_with("tcp"));
        let port = self.option("port").map_or(Some(DEFAULT_PORT), |port| port.parse().ok());

        port.filter(|port| *port != 0 && !has_other_transport)
    }

    /// The value of a mount option, which is empty for a flag.
    pub fn option(&self, name: &str) -> Option<&str> {
        let mut options = self.options.rsplit(',').map(|option| option.split_once('=').unwrap_or((option, "")));
        options.find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    pub fn check_options(&self) -> Result<(), NfsOptionError> {
        let has_valid_characters = self.options.chars().all(|c| c.is_ascii_alphanumeric() || ",=.:_-".contains(c));
        if !has_valid_characters || self.options.len() > OPTIONS_LENGTH_MAX {
            return Err(NfsOptionError::Syntax);
        }

        match FORBIDDEN_OPTIONS.into_iter().find(|name| self.option(name).is_some()) {
            Some(name) => Err(NfsOptionError::Forbidden(name.to_owned())),
            None => Ok(()),
        }
    }
}

impl fmt::Display for NfsExport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

pub fn is_export_address(text: &str) -> bool {
    parse_address(text).is_some()
}

/// Whether `requested` is the export `allowed`, or a directory in it.
pub(crate) fn is_within_export(requested: &str, allowed: &str) -> bool {
    let Some(requested) = parse_address(requested) else { return false };
    let Some(allowed) = parse_address(allowed) else { return false };

    requested.server.eq_ignore_ascii_case(allowed.server) && is_within(requested.path, allowed.path)
}

fn parse_address(text: &str) -> Option<ExportAddress<'_>> {
    let (host, path) = text.rsplit_once(':')?;
    check_file_path(path).ok()?;

    let server = match host.strip_prefix('[') {
        Some(bracketed) => bracketed.strip_suffix(']').filter(|address| address.parse::<Ipv6Addr>().is_ok())?,
        None => host_name(host).is_ok().then_some(host)?,
    };
    Some(ExportAddress { server, path })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn export(address: &str, options: &str) -> NfsExport {
        NfsExport { address: address.to_owned(), options: options.to_owned() }
    }

    #[test]
    fn an_address_has_a_server_and_a_canonical_path() {
        for (address, server) in [("nas:/", "nas"), ("10.0.0.5:/a/b", "10.0.0.5"), ("[fd00::1]:/a", "fd00::1")] {
            assert_eq!(export(address, "").server(), server);
        }
        for address in ["nas", ":/a", "nas:a", "nas:/a/../b", "fd00::1:/a", "nas,addr=b:/a"] {
            assert!(!is_export_address(address), "{address}");
        }
    }

    #[test]
    fn options_select_the_port_but_not_the_server() {
        let ports = ["", "port=20", "port=0", "proto=udp"].map(|options| export("nas:/", options).tcp_port());
        assert_eq!(ports, [Some(2049), Some(20), None, None]);

        assert_eq!(export("nas:/", "nfsvers=4.1,soft").check_options(), Ok(()));
        assert_eq!(export("nas:/", "soft,addr=b").check_options(), Err(NfsOptionError::Forbidden("addr".to_owned())));
        assert_eq!(export("nas:/", "soft, bind").check_options(), Err(NfsOptionError::Syntax));
    }

    proptest! {
        #[test]
        fn only_a_valid_address_is_within_itself(text in "[\\[a1.:,é\\]]{0,6}:?[/a.]{0,6}") {
            prop_assert_eq!(is_within_export(&text, &text), is_export_address(&text));
        }
    }
}
