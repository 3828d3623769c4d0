//! Reads the host's resolvers from `resolv.conf`.

use std::fs;
use std::net::IpAddr;

use resolv_conf::ScopedIp;

/// The last entry of a container's search list. Names below it are also Docker aliases, which resolve while Orca is down.
pub const SEARCH_DOMAIN: &str = "orca.internal";

pub const RESOLV_CONF_PATH: &str = "/etc/resolv.conf";
/// The upstream servers of systemd-resolved, whose own address only the host can reach.
const SYSTEMD_UPSTREAM_PATH: &str = "/run/systemd/resolve/resolv.conf";
/// C libraries ignore further servers.
const SERVERS_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config {
    pub servers: Vec<IpAddr>,
    pub search: Vec<String>,
}

impl Config {
    /// The host's configuration.
    pub fn for_host() -> Config {
        Config::parse(&fs::read_to_string(RESOLV_CONF_PATH).unwrap_or_default())
    }

    /// The host's configuration, with only the servers that a container can reach.
    pub fn for_containers() -> Config {
        let mut config = Config::for_host();
        config.servers.retain(|server| !server.is_loopback());
        if config.servers.is_empty() {
            let upstream = Config::parse(&fs::read_to_string(SYSTEMD_UPSTREAM_PATH).unwrap_or_default());
            config.servers.extend(upstream.servers.into_iter().filter(|server| !server.is_loopback()));
        }
        config
    }

    pub fn parse(text: &str) -> Config {
        // Invalid lines are skipped, as C libraries do.
        let (parsed, _errors) = resolv_conf::Config::parse_with_errors(text.as_bytes());
        let servers = parsed.nameservers.iter().filter_map(|server| match server {
            // A zone names a device of the host, which containers do not have.
            ScopedIp::V6(_, Some(_)) => None,
            ScopedIp::V4(_) | ScopedIp::V6(_, None) => Some(IpAddr::from(server)),
        });
        Config {
            servers: servers.take(SERVERS_MAX).collect(),
            search: parsed.get_last_search_or_domain().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_and_search_domains_are_read_as_resolvers_read_them() {
        let text = "# a comment\nsearch a.test\nnameserver 127.0.0.53\nnameserver fe80::1%eth0\nnameserver ::1\n\
                    options edns0 unknown\nnonsense\nsearch b.test c.test\nnameserver 10.0.0.1\nnameserver 10.0.0.2\n";
        let servers = ["127.0.0.53", "::1", "10.0.0.1"].map(|server| server.parse().unwrap());
        let search = ["b.test", "c.test"].map(str::to_owned);
        assert_eq!(Config::parse(text), Config { servers: servers.into(), search: search.into() });
    }
}
