//! The state of a host, parsed from the `KEY=VALUE` lines that `inspect` in `host.sh` prints.

mod live_restore;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use orca_model::id::{ClusterId, NodeId};
use orca_model::time::Timestamp;

pub use self::live_restore::LiveRestore;
use crate::host::recovery::RecoveryMarker;

/// From this version on, the Docker client needs the buildx plugin to use BuildKit.
const BUILDX_REQUIRED_FROM: u32 = 23;
/// The first engine that can mount a part of a volume.
const SUBPATH_SUPPORTED_FROM: u32 = 26;
/// The DER tag of a URI among the subject alternative names of a certificate (RFC 5280).
const URI_TAG: u8 = 0x86;

#[derive(Debug, Clone, Default)]
pub struct HostInfo {
    /// The output of `uname -s`.
    pub system: String,
    /// As in the platform of a release, such as `x86_64`.
    pub architecture: String,
    pub host_name: String,
    pub family: Option<DistroFamily>,
    pub has_systemd: bool,
    pub missing_programs: Vec<String>,
    /// The difference between the clocks of the host and of this machine.
    pub clock_offset: Duration,
    pub free_bytes: Option<u64>,
    /// The global addresses, except those of Docker's and Orca's devices.
    pub addresses: Vec<IpNet>,
    /// The source address of the IPv4 default route.
    pub default_address: Option<IpAddr>,
    pub listeners: Vec<Listener>,
    /// The name of an active firewall.
    pub firewall: Option<String>,
    /// Whether Orca has added firewall rules before.
    pub is_firewall_opened: bool,
    pub docker: DockerState,
    /// Whether the Docker client can use BuildKit.
    pub can_build: bool,
    /// The major version of a running engine.
    pub engine_version: Option<u32>,
    pub live_restore: LiveRestore,
    pub is_git_missing: bool,
    pub orca: Installation,
}

/// Distributions that install Docker in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DistroFamily {
    Debian,
    Fedora,
    Rhel,
    Amazon,
    Suse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DockerState {
    #[default]
    Missing,
    Stopped,
    Running,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// `tcp` or `udp`.
    pub protocol: String,
    /// Absent for a wildcard address.
    pub address: Option<IpAddr>,
    pub port: u16,
    pub process: Option<String>,
}

/// The parts of Orca that are present on a host.
#[derive(Debug, Clone, Default)]
pub struct Installation {
    /// The path of the binary.
    pub program: Option<String>,
    pub version: Option<String>,
    /// The SHA-256 of the binary, if the host is not a node.
    pub checksum: Option<String>,
    /// Whether the systemd unit is enabled.
    pub is_enabled: bool,
    pub is_running: bool,
    /// Whether the node is a server that votes but runs no services.
    pub is_witness: bool,
    /// Whether the node's private key for receiving secrets exists. `orca join` creates it before it sends its request.
    pub has_sealing_key: bool,
    /// The port of a running server.
    pub port: Option<u16>,
    pub member: Option<Member>,
    /// Present if `orca backup recover` has prepared the host.
    pub recovery: Option<Box<RecoveryMarker>>,
    /// Whether the host has the firewall rules of a rehearsal.
    pub is_isolated: bool,
}

/// The identity of a host that is a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub is_server: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostInfoError {
    #[error("the host did not report its {key}")]
    Missing { key: &'static str },
    #[error("the host reported an invalid time")]
    InvalidTime,
    #[error("node/identity.pem in its data directory is not a valid node identity")]
    InvalidIdentity,
}

/// The `KEY=VALUE` lines of a host. A key can occur several times.
struct Report<'a>(&'a str);

impl HostInfo {
    /// `now` is the time on this machine.
    pub fn parse(text: &str, now: Timestamp) -> Result<HostInfo, HostInfoError> {
        let report = Report(text);

        let time: u64 = report.required("time")?.parse().map_err(|_| HostInfoError::InvalidTime)?;
        let missing_programs: Vec<String> = report.values("missing").into_iter().map(sanitize).collect();
        let member = report.last_value("certificate").and_then(parse_member);
        if report.has("certificate") && member.is_none() && missing_programs.is_empty() {
            return Err(HostInfoError::InvalidIdentity);
        }

        let client_major_version = report.word("docker_client", 2).and_then(major_version);
        Ok(HostInfo {
            system: report.required("system")?,
            architecture: report.required("architecture")?,
            host_name: report.required("host_name")?,
            family: DistroFamily::of(&report.values("distribution")),
            has_systemd: report.has("systemd"),
            missing_programs,
            clock_offset: Duration::from_secs(time.abs_diff(now.0 / 1000)),
            free_bytes: report.word("disk", 3).and_then(|free| free.parse::<u64>().ok()?.checked_mul(1024)),
            addresses: report.values("address").into_iter().filter_map(parse_address).collect(),
            default_address: report.last_value("route").and_then(source_address),
            listeners: report.values("listener").into_iter().filter_map(parse_listener).collect(),
            firewall: report.last_value("firewall").map(sanitize),
            is_firewall_opened: report.has("firewall_opened"),
            docker: match (report.has("docker_running"), report.has("docker_unit")) {
                (true, _) => DockerState::Running,
                (false, true) => DockerState::Stopped,
                (false, false) => DockerState::Missing,
            },
            can_build: report.has("buildx") || client_major_version.is_some_and(|major| major < BUILDX_REQUIRED_FROM),
            engine_version: report.word("docker_engine", 0).and_then(major_version),
            live_restore: LiveRestore::parse(text),
            is_git_missing: report.has("git_missing"),
            orca: Installation {
                program: report.last_value("program").map(str::to_owned),
                version: report.word("version", 1).map(sanitize),
                checksum: report.word("checksum", 0).map(str::to_owned),
                is_enabled: report.has("enabled"),
                is_running: report.has("running"),
                is_witness: report.has("witness"),
                has_sealing_key: report.has("sealing_key"),
                port: report
                    .last_value("listen")
                    .and_then(|text| text.parse::<SocketAddr>().ok())
                    .map(|listen| listen.port()),
                member,
                recovery: report.last_value("recovery").and_then(|marker| serde_json::from_str(marker).ok()),
                is_isolated: report.has("isolated"),
            },
        })
    }

    pub fn old_engine_warning(&self) -> Option<String> {
        let version = self.engine_version.filter(|version| *version < SUBPATH_SUPPORTED_FROM)?;
        Some(format!(
            "Docker {version} cannot mount a volume's `subpath`; for services that use it, install Docker \
             {SUBPATH_SUPPORTED_FROM} or newer"
        ))
    }

    /// The address of the host in this network.
    pub fn address_in(&self, network: IpNet) -> Option<IpAddr> {
        self.addresses.iter().map(IpNet::addr).find(|address| network.contains(address))
    }
}

impl<'a> Report<'a> {
    fn values(&self, key: &str) -> Vec<&'a str> {
        self.0.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('=')).collect()
    }

    fn last_value(&self, key: &str) -> Option<&'a str> {
        self.values(key).pop()
    }

    fn has(&self, key: &str) -> bool {
        self.last_value(key).is_some()
    }

    fn required(&self, key: &'static str) -> Result<String, HostInfoError> {
        self.last_value(key).map(sanitize).ok_or(HostInfoError::Missing { key })
    }

    /// The word at `index` in the last value of a key.
    fn word(&self, key: &str, index: usize) -> Option<&'a str> {
        self.last_value(key)?.split_whitespace().nth(index)
    }
}

impl DistroFamily {
    /// `values` are `ID` and `ID_LIKE` of os-release(5). Derivatives also name their ancestors, so the order matters.
    fn of(values: &[&str]) -> Option<DistroFamily> {
        let ids: Vec<&str> = values.iter().flat_map(|value| value.split([' ', '"', '\''])).collect();
        let known = [
            ("debian", DistroFamily::Debian),
            ("ubuntu", DistroFamily::Debian),
            ("amzn", DistroFamily::Amazon),
            ("rhel", DistroFamily::Rhel),
            ("ol", DistroFamily::Rhel),
            ("fedora", DistroFamily::Fedora),
            ("suse", DistroFamily::Suse),
        ];
        known.into_iter().find(|(id, _)| ids.contains(id)).map(|(_, family)| family)
    }

    /// The suffix of its `packages_` function in `host.sh`.
    pub fn script_name(self) -> &'static str {
        match self {
            DistroFamily::Debian => "debian",
            DistroFamily::Fedora => "fedora",
            DistroFamily::Rhel => "rhel",
            DistroFamily::Amazon => "amazon",
            DistroFamily::Suse => "suse",
        }
    }
}

fn major_version(version: &str) -> Option<u32> {
    version.split('.').next()?.parse().ok()
}

/// Replaces control characters, so that a host cannot send escape sequences to the terminal.
fn sanitize(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Reads the URIs `spiffe://CLUSTER/node/ID` and `spiffe://CLUSTER/raft/ID` from a certificate in hexadecimal bytes.
fn parse_member(hex: &str) -> Option<Member> {
    let der: Vec<u8> = hex.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).ok()).collect::<Option<_>>()?;
    let uris: Vec<&str> = (0..der.len()).filter_map(|index| spiffe_uri(&der[index..])).collect();

    let (cluster, node) = uris.iter().find_map(|uri| uri.split_once("/node/"))?;
    let is_server = uris.iter().any(|uri| uri.contains("/raft/"));
    Some(Member { cluster: cluster.parse().ok()?, node: node.parse().ok()?, is_server })
}

/// The SPIFFE URI at the start of these DER bytes, without its scheme.
fn spiffe_uri(der: &[u8]) -> Option<&str> {
    let [URI_TAG, length, rest @ ..] = der else { return None };
    str::from_utf8(rest.get(..usize::from(*length))?).ok()?.strip_prefix("spiffe://")
}

/// Parses a line of `ip -o address`.
fn parse_address(line: &str) -> Option<IpNet> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [_, device, _, address, ..] = words[..] else { return None };
    if ["docker", "br-", "orca"].iter().any(|prefix| device.starts_with(prefix)) {
        return None;
    }
    // The address of a point-to-point link has no prefix length.
    address.parse().ok().or_else(|| address.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Parses the output of `ip -o route get`.
fn source_address(line: &str) -> Option<IpAddr> {
    line.split_whitespace().skip_while(|word| *word != "src").nth(1)?.parse().ok()
}

/// Parses a line of `ss -Hlntup`.
fn parse_listener(line: &str) -> Option<Listener> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [protocol, _, _, _, local, ..] = words[..] else { return None };
    let (address, port) = local.rsplit_once(':')?;
    let address = address.split('%').next()?.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    Some(Listener {
        protocol: protocol.to_owned(),
        address: address.filter(|address| !address.is_unspecified()),
        port: port.parse().ok()?,
        process: line.split('"').nth(1).map(sanitize),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = r#"system=Linux
architecture=aarch64
host_name=web1
distribution=ubuntu
distribution=debian
systemd=yes
disk=Filesystem 1024-blocks Used Available Capacity Mounted on
disk=/dev/sda1 4000 1000 3000 25% /
address=2: eth0    inet 10.0.0.5/24 brd 10.0.0.255 scope global eth0\       valid_lft forever
address=3: docker0    inet 172.17.0.1/16 brd 172.17.255.255 scope global docker0\       valid_lft forever
route=192.0.2.1 via 10.0.0.1 dev eth0 src 10.0.0.5 uid 0 \    cache
listener=tcp LISTEN 0 511 [::]:80 [::]:* users:(("nginx",pid=7,fd=6))
listener=udp UNCONN 0 0 127.0.0.53%lo:53 0.0.0.0:*
firewall=ufw
docker_unit=yes
time=1000
"#;

    fn parse(extra_lines: &str) -> Result<HostInfo, HostInfoError> {
        HostInfo::parse(&format!("{HOST}{extra_lines}"), Timestamp(1_007_000))
    }

    #[test]
    fn the_output_of_the_system_tools_is_parsed() {
        let facts = parse("").unwrap();
        assert_eq!((facts.architecture.as_str(), facts.family), ("aarch64", Some(DistroFamily::Debian)));
        assert_eq!((facts.clock_offset.as_secs(), facts.free_bytes), (7, Some(3000 * 1024)));
        assert_eq!(facts.addresses, ["10.0.0.5/24".parse::<IpNet>().unwrap()]);
        assert_eq!(facts.default_address, "10.0.0.5".parse().ok());
        let listeners: Vec<_> = facts
            .listeners
            .iter()
            .map(|listener| (listener.address, listener.port, listener.process.as_deref()))
            .collect();
        assert_eq!(listeners, [(None, 80, Some("nginx")), ("127.0.0.53".parse().ok(), 53, None)]);
        assert_eq!(
            (facts.docker, facts.firewall.as_deref(), facts.orca.member),
            (DockerState::Stopped, Some("ufw"), None)
        );
        assert!(HostInfo::parse("Welcome", Timestamp(0)).is_err());
    }

    fn can_build(extra_lines: &str) -> bool {
        parse(extra_lines).unwrap().can_build
    }

    #[test]
    fn only_newer_docker_clients_need_buildx() {
        assert!(can_build("docker_client=Docker version 20.10.24+dfsg1, build 297e128"));
        assert!(!can_build("docker_client=Docker version 28.2.2, build e6534b4"));
        assert!(can_build("docker_client=Docker version 28.2.2, build e6534b4\nbuildx=yes"));
        assert!(!can_build(""));
    }

    #[test]
    fn an_engine_without_subpaths_and_a_missing_git_are_recognized() {
        let old = parse("docker_engine=25.0.8\ngit_missing=yes").unwrap();
        assert!(old.is_git_missing && old.old_engine_warning().unwrap().starts_with("Docker 25 cannot mount"));

        for lines in ["docker_engine=26.1.5+dfsg1", "docker_engine=", ""] {
            let facts = parse(lines).unwrap();
            assert!(!facts.is_git_missing && facts.old_engine_warning().is_none(), "{lines}");
        }
    }

    #[test]
    fn a_derivative_belongs_to_its_closest_family() {
        assert_eq!(DistroFamily::of(&["\"rocky\"", "\"rhel centos fedora\""]), Some(DistroFamily::Rhel));
        assert_eq!(DistroFamily::of(&["\"amzn\"", "\"fedora\""]), Some(DistroFamily::Amazon));
        assert_eq!(DistroFamily::of(&["nixos"]), None);
    }

    /// Parses a host whose certificate has the SPIFFE URIs with these paths.
    fn member_of(cluster: ClusterId, paths: &[&str]) -> Result<Option<Member>, HostInfoError> {
        let mut der = Vec::new();
        for uri in paths.iter().map(|path| format!("spiffe://{cluster}/{path}")) {
            der.extend([URI_TAG, u8::try_from(uri.len()).unwrap()]);
            der.extend(uri.bytes());
        }
        // The tag of the next element is also the ASCII digit 0, which must not become part of the node ID.
        der.push(0x30);
        let hex: Vec<String> = der.iter().map(|byte| format!("{byte:02x}")).collect();
        parse(&format!("certificate={}", hex.join(" "))).map(|facts| facts.orca.member)
    }

    #[test]
    fn the_certificate_identifies_the_cluster_and_the_node() {
        let cluster = ClusterId(0xabc);
        let node = NodeId(12);
        assert_eq!(member_of(cluster, &["node/n12"]), Ok(Some(Member { cluster, node, is_server: false })));
        assert_eq!(member_of(cluster, &["node/n12", "raft/12"]), Ok(Some(Member { cluster, node, is_server: true })));
        assert!(member_of(cluster, &["user/abcd2345"]).is_err());
    }
}
