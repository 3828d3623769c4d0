//! The nftables rules of a rehearsal. They refuse every new connection that leaves the machine, over IPv4 and IPv6, unless
//! it goes to another machine of the rehearsal or comes from an allowed control group. Incoming connections work.
//!
//! Addresses cannot identify the allowed traffic: registries redirect to other hosts, and an application may use the same
//! S3 endpoint as the backups. A refusal is final, whatever the tables of Docker or of another firewall accept.

use std::net::IpAddr;

pub const TABLE: &str = "inet orca_rehearsal";
/// Docker names a bridge with this prefix and twelve hexadecimal digits.
const BRIDGE_PREFIX: &str = "br-";
const BRIDGE_ID_LENGTH: usize = 12;

#[derive(Debug)]
pub struct Exceptions {
    pub peers: Vec<IpAddr>,
    /// Paths below the root of the control groups. They must exist.
    pub cgroups: Vec<String>,
    /// The path from `/sys/fs/cgroup` to that root.
    pub cgroup_prefix: &'static str,
    /// The names of the machine's network devices.
    pub devices: Vec<String>,
}

/// A script that replaces the rules in one transaction.
pub fn render(exceptions: &Exceptions) -> String {
    let Exceptions { peers, cgroups, cgroup_prefix, devices } = exceptions;
    let peers: Vec<String> = peers.iter().map(peer_rule).collect();
    let cgroups: Vec<String> = cgroups.iter().map(|cgroup| cgroup_rule(cgroup_prefix, cgroup)).collect();
    let uplinks = devices.iter().filter(|device| is_foreign_bridge(device));
    let uplinks: Vec<String> = uplinks.map(|device| format!("oifname \"{device}\" goto refuse")).collect();

    let peers = peers.join("\n");
    let cgroups = cgroups.join("\n");
    let uplinks = uplinks.join("\n");
    format!(
        r#"add table {TABLE}
flush table {TABLE}
table {TABLE} {{
    chain refuse {{
        meta l4proto tcp reject with tcp reset
        reject
    }}
    chain restrict {{
        # The flags also identify connections that predate connection tracking, such as the operator's SSH session.
        tcp flags & (syn | ack) != syn accept
        ct direction reply accept
        {peers}
        {uplinks}
        oifname "{BRIDGE_PREFIX}*" accept
        oifname {{ "docker0", "orca-tunnel" }} accept
        goto refuse
    }}
    chain process {{
        {cgroups}
        # A local resolver would forward the query.
        ip daddr 127.0.0.0/8 meta l4proto {{ tcp, udp }} th dport 53 goto refuse
        ip6 daddr ::1 meta l4proto {{ tcp, udp }} th dport 53 goto refuse
        oifname "lo" accept
        # DHCP, and NFS for a repository in a directory.
        udp sport {{ 68, 546 }} udp dport {{ 67, 547 }} accept
        tcp sport < 1024 tcp dport {{ 111, 2049 }} accept
        goto restrict
    }}
    chain output {{
        type filter hook output priority 10; policy accept;
        # The kernel's own packets, such as neighbour discovery, have no user.
        meta skuid >= 0 goto process
    }}
    chain forward {{
        type filter hook forward priority 10; policy accept;
        goto restrict
    }}
}}
"#
    )
}

fn peer_rule(address: &IpAddr) -> String {
    let family = if address.is_ipv4() { "ip" } else { "ip6" };
    format!("{family} daddr {address} accept")
}

fn cgroup_rule(prefix: &str, cgroup: &str) -> String {
    format!("socket cgroupv2 level {} \"{prefix}{cgroup}\" accept", cgroup.split('/').count())
}

/// Whether the device has the prefix of Docker's bridges, but may lead to the network.
fn is_foreign_bridge(device: &str) -> bool {
    let Some(id) = device.strip_prefix(BRIDGE_PREFIX) else { return false };
    id.len() != BRIDGE_ID_LENGTH || !id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peers_allowed_groups_and_the_bridges_of_docker_are_excepted() {
        let rules = render(&Exceptions {
            peers: vec!["10.0.0.6".parse().unwrap(), "fd00::6".parse().unwrap()],
            cgroups: vec!["system.slice/docker.service".to_owned()],
            cgroup_prefix: "unified/",
            devices: ["eth0", "br-lan", "br-0123456789ab"].map(str::to_owned).to_vec(),
        });

        let expected = [
            "ip daddr 10.0.0.6 accept",
            "ip6 daddr fd00::6 accept",
            "oifname \"br-lan\" goto refuse\n        oifname \"br-*\" accept",
            "socket cgroupv2 level 2 \"unified/system.slice/docker.service\" accept",
        ];
        for rule in expected {
            assert!(rules.contains(rule), "no `{rule}` in {rules}");
        }
        assert!(!rules.contains("br-0123456789ab") && !rules.contains("eth0"), "{rules}");
    }
}
