//! Reads the host's resolvers from `resolv.conf`.

use std::fs;
use std::net::IpAddr;

/// What a search list ends with: names below it are Docker's aliases, which work while we do not.
pub const SEARCH_DOMAIN: &str = "orca.internal";

const PATH: &str = "/etc/resolv.conf";
/// Where systemd keeps the servers behind its own resolver, which only the host can ask.
const BEHIND_SYSTEMD: &str = "/run/systemd/resolve/resolv.conf";
/// More are not looked at by any resolver.
const SERVERS_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config {
    pub servers: Vec<IpAddr>,
    pub search: Vec<String>,
}

impl Config {
    /// As this process would ask.
    pub fn of_host() -> Config {
        Config::parse(&fs::read_to_string(PATH).unwrap_or_default())
    }

    /// With servers that a container can reach.
    pub fn of_containers() -> Config {
        let mut config = Config::of_host();
        config.servers.retain(|server| !server.is_loopback());
        if config.servers.is_empty() {
            let behind = Config::parse(&fs::read_to_string(BEHIND_SYSTEMD).unwrap_or_default());
            config.servers.extend(behind.servers.into_iter().filter(|server| !server.is_loopback()));
        }
        config
    }

    pub fn parse(text: &str) -> Config {
        let mut config = Config::default();
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") if config.servers.len() < SERVERS_MAX => {
                    // With a zone, as link-local addresses have one, it is of no use to anybody else.
                    config.servers.extend(words.next().and_then(|server| server.parse::<IpAddr>().ok()));
                }
                // The last one counts.
                Some("search" | "domain") => config.search = words.map(str::to_owned).collect(),
                _ => {}
            }
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_and_search_domains_are_read_as_resolvers_read_them() {
        let text = "# a comment\nsearch a.test\nnameserver 127.0.0.53\nnameserver fe80::1%eth0\nnameserver ::1\n\
                    options edns0\nsearch b.test c.test\nnameserver 10.0.0.1\nnameserver 10.0.0.2\n";
        let servers = ["127.0.0.53", "::1", "10.0.0.1"].map(|server| server.parse().unwrap());
        let search = ["b.test", "c.test"].map(str::to_owned);
        assert_eq!(Config::parse(text), Config { servers: servers.into(), search: search.into() });
    }
}
