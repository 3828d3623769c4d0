//! Decides whether hosts can become nodes, and which steps each one still needs. The plan follows from the current
//! facts alone, so a repeated command continues an interrupted one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use orca_model::human::age;
use orca_model::id::{ClusterId, NodeId};
use orca_model::network::SERVICE_CIDR;
use orca_model::network::overlay::CONTAINER_CIDR;
use orca_model::resource::Memory;

use super::addresses::{self, Names};
use super::arguments::NodeAddArgs;
use super::facts::{DistroFamily, DockerState, HostInfo};
use super::live_restore::{self, LiveRestoreStep};
use crate::exit::{Exit, Failure};
use crate::host::{DEFAULT_HTTP_PORT, default_https_address};
use crate::ssh::Destination;

/// The port of the control plane on new nodes.
pub const CONTROL_PORT: u16 = 6880;
pub const REMOVE_NODE_STEP: &str = "remove the unused node of an interrupted join";
pub const INSTALL_GIT_STEP: &str = "install git";
pub const GIT_WARNING: &str = "until git is installed, the server cannot read repositories for webhooks and builds";
/// The location at which `host.sh` installs the binary.
const BINARY_PATH: &str = "/usr/local/bin/orca";
/// A leader refuses a machine whose clock differs by more.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(5 * 60);
/// Docker, Orca and a first image need about this much space.
const FREE_BYTES_MIN: u64 = 2 << 30;

#[derive(Debug, Clone)]
pub struct Host {
    pub destination: Destination,
    pub facts: HostInfo,
}

/// The cluster that the hosts join, as it reported itself.
#[derive(Debug, Clone)]
pub struct ClusterView {
    pub id: ClusterId,
    pub name: String,
    pub version: String,
    /// The address of a server for joining hosts. A cluster that listens only on loopback has none.
    pub address: Option<String>,
    pub nodes: Vec<KnownNode>,
}

#[derive(Debug, Clone)]
pub struct KnownNode {
    pub id: NodeId,
    pub name: String,
    pub address: Option<IpAddr>,
    /// Whether it has not reported, does not vote, and has no replicas or volumes.
    pub is_unused: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    Bootstrap,
    /// The host becomes the first server of a recovered cluster.
    Restore,
    Join,
    /// The host is already a node.
    Existing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DockerStep {
    Install(DistroFamily),
    Start,
    InstallBuildx(DistroFamily),
}

/// The remaining steps for one host, in their order.
#[derive(Debug, Clone)]
pub struct HostPlan {
    pub docker: Vec<DockerStep>,
    /// Whether a test container is run. That changes nothing, so it is not listed as a step.
    pub checks_engine: bool,
    pub live_restore: Option<LiveRestoreStep>,
    /// The family whose git package is installed.
    pub git: Option<DistroFamily>,
    pub copies_binary: bool,
    /// The name of the firewall to open.
    pub firewall: Option<String>,
    /// Whether the node of an incomplete join is removed first.
    pub removes_node: bool,
    pub membership: Membership,
    /// The `orca install-service` command, without `--leader`.
    pub install_command: Option<Vec<String>>,
    pub starts_orca: bool,
    pub warnings: Vec<String>,
}

impl Host {
    pub fn node_name(&self) -> &str {
        self.destination.name.as_deref().unwrap_or(&self.facts.host_name)
    }

    fn names(&self) -> Names<'_> {
        [self.node_name(), &self.destination.host]
    }

    /// A node keeps its binary: changing it is an upgrade, which `orca update` performs safely.
    pub fn needs_binary(&self) -> bool {
        self.facts.orca.member.is_none() || self.facts.orca.program.is_none()
    }

    pub fn program(&self) -> &str {
        self.facts.orca.program.as_deref().filter(|_| !self.needs_binary()).unwrap_or(BINARY_PATH)
    }

    /// Whether the cluster has admitted this host, but the host has not received or stored the response.
    pub fn has_incomplete_join(&self, cluster: &ClusterView) -> bool {
        let has_tried = self.facts.orca.has_sealing_key && self.facts.orca.member.is_none();
        has_tried && cluster.nodes.iter().any(|node| node.is_unused && self.has_name_and_address_of(node))
    }

    fn has_name_and_address_of(&self, node: &KnownNode) -> bool {
        node.name == self.node_name() && self.facts.addresses.iter().any(|network| Some(network.addr()) == node.address)
    }
}

impl HostPlan {
    /// A description of each step. There are none for a running node.
    pub fn steps(&self) -> Vec<String> {
        let docker = self.docker.iter().map(|step| step.description().to_owned());
        let membership = match self.membership {
            Membership::Bootstrap => Some("create the cluster"),
            Membership::Restore => Some("restore the cluster"),
            Membership::Join => Some("join the cluster"),
            Membership::Existing => None,
        };
        let service = self.install_command.as_ref().map(|_| "install the service");
        docker
            .chain(self.live_restore.map(|_| live_restore::STEP.to_owned()))
            .chain(self.git.map(|_| INSTALL_GIT_STEP.to_owned()))
            .chain(self.copies_binary.then(|| format!("copy the binary to {BINARY_PATH}")))
            .chain(self.removes_node.then(|| REMOVE_NODE_STEP.to_owned()))
            .chain(self.firewall.iter().map(|name| format!("open Orca's ports in {name}")))
            .chain(
                [service, membership, self.starts_orca.then_some("start Orca")]
                    .into_iter()
                    .flatten()
                    .map(str::to_owned),
            )
            .collect()
    }
}

impl DockerStep {
    pub fn description(self) -> &'static str {
        match self {
            DockerStep::Install(DistroFamily::Rhel) => "install Docker from download.docker.com",
            DockerStep::Install(
                DistroFamily::Debian | DistroFamily::Fedora | DistroFamily::Amazon | DistroFamily::Suse,
            ) => "install the distribution's Docker packages",
            DockerStep::Start => "start Docker",
            DockerStep::InstallBuildx(_) => "install buildx",
        }
    }
}

/// The cluster that some of the hosts already belong to.
pub fn existing_cluster(hosts: &[Host]) -> Result<Option<ClusterId>, Failure> {
    let mut members = hosts.iter().filter_map(|host| Some((&host.destination, host.facts.orca.member?.cluster)));
    let Some((first, cluster)) = members.next() else { return Ok(None) };
    match members.find(|(_, other)| *other != cluster) {
        None => Ok(Some(cluster)),
        Some((other, _)) => {
            Err(Failure::new(Exit::Conflict, format!("{first} and {other} belong to different clusters"))
                .with_fix("omit one of them, or delete its node with `orca uninstall --purge` on that host"))
        }
    }
}

/// Reports the problems of all hosts together, before anything is changed.
pub fn check(hosts: &[Host], cluster: Option<&ClusterView>, args: &NodeAddArgs) -> Result<(), Failure> {
    addresses::check(&hosts.iter().map(Host::names).collect::<Vec<_>>(), &args.setup)?;

    let mut failures = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        failures.extend(check_system(host).err());
        failures.extend(check_membership(host, &hosts[..index], cluster).err());
        failures.extend(network_failures(hosts, index, cluster, args));
    }
    Failure::combine(failures).map_or(Ok(()), Err)
}

/// The part of [`check`] that does not depend on the cluster and the node names.
pub fn check_machines(hosts: &[Host], args: &NodeAddArgs) -> Result<(), Failure> {
    addresses::check(&hosts.iter().map(Host::names).collect::<Vec<_>>(), &args.setup)?;

    let mut failures = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        failures.extend(check_system(host).err());
        failures.extend(network_failures(hosts, index, None, args));
    }
    Failure::combine(failures).map_or(Ok(()), Err)
}

fn network_failures(hosts: &[Host], index: usize, cluster: Option<&ClusterView>, args: &NodeAddArgs) -> Vec<Failure> {
    if hosts[index].facts.orca.member.is_some() {
        return Vec::new();
    }

    let mut failures = port_conflicts(&hosts[index], args);
    if !addresses::is_advertised(hosts[index].names(), &args.setup) {
        failures.extend(check_address(hosts, index, membership(hosts, index, cluster), args.setup.network).err());
    }
    failures
}

/// The steps for `hosts[index]`. `checksum` is that of the file that would be copied to it.
pub fn host_plan(
    hosts: &[Host],
    index: usize,
    cluster: Option<&ClusterView>,
    checksum: Option<&str>,
    args: &NodeAddArgs,
) -> HostPlan {
    let host = &hosts[index];
    let facts = &host.facts;
    let membership = membership(hosts, index, cluster);
    let is_installed = membership == Membership::Existing && facts.orca.is_enabled;
    let is_witness = facts.orca.is_witness || (args.witness && membership == Membership::Join);

    let mut warnings = if is_installed { Vec::new() } else { resource_warnings(facts) };
    let docker = if is_witness { Vec::new() } else { docker_steps(facts, args.setup.no_docker, &mut warnings) };
    warnings.extend(facts.old_engine_warning().filter(|_| !is_witness && !is_installed));
    let starts_docker = docker.contains(&DockerStep::Start);
    let has_engine = !is_witness && (starts_docker || facts.docker == DockerState::Running);
    let checks_engine = has_engine && membership != Membership::Existing && !args.setup.no_docker;
    let live_restore =
        if is_witness { None } else { live_restore::plan(facts, starts_docker, &args.setup, &mut warnings) };

    // Any server but a witness can become the leader, which reads the repositories.
    let is_agent = facts.orca.member.map_or(args.agent && membership == Membership::Join, |member| !member.is_server);
    let needs_git = facts.is_git_missing && !is_agent && !is_witness;
    let git = facts.family.filter(|_| needs_git && !args.setup.no_docker);
    if needs_git && git.is_none() {
        warnings.push(GIT_WARNING.to_owned());
    }

    // The rules are added before the unit, so an installed node that has some of them has all of them.
    let is_open = is_installed && facts.is_firewall_opened;
    let firewall = facts.firewall.clone().filter(|_| !args.setup.no_firewall && !is_open);
    let install_command = (!is_installed || firewall.is_some()).then(|| {
        let mut words = [host.program(), "install-service", "--quiet"].map(str::to_owned).to_vec();
        words.extend(firewall.as_ref().map(|_| "--open-firewall".to_owned()));
        if !is_installed {
            words.extend(install_flags(host, membership, args));
        }
        words
    });

    let copies_binary = host.needs_binary() && facts.orca.checksum.as_deref() != checksum;
    let removes_node = cluster.is_some_and(|cluster| host.has_incomplete_join(cluster));
    let starts_orca = !facts.orca.is_running;
    HostPlan {
        docker,
        checks_engine,
        live_restore,
        git,
        copies_binary,
        firewall,
        removes_node,
        membership,
        install_command,
        starts_orca,
        warnings,
    }
}

fn membership(hosts: &[Host], index: usize, cluster: Option<&ClusterView>) -> Membership {
    let has_cluster = cluster.is_some() || hosts.iter().any(|host| host.facts.orca.member.is_some());
    match hosts[index].facts.orca.member {
        Some(_) => Membership::Existing,
        None if index == 0 && !has_cluster => Membership::Bootstrap,
        None => Membership::Join,
    }
}

fn check_system(Host { destination, facts }: &Host) -> Result<(), Failure> {
    if facts.system != "Linux" {
        return Err(Failure::general(format!("{destination} runs {}", facts.system)).with_fix("use a Linux machine"));
    }
    if !facts.has_systemd {
        return Err(Failure::general(format!("{destination} does not use systemd"))
            .with_fix("install Orca manually, and configure the service manager to run `orca server` as root"));
    }
    if !facts.missing_programs.is_empty() {
        return Err(Failure::general(format!("{destination} lacks {}", facts.missing_programs.join(", ")))
            .with_fix("install coreutils and iproute2"));
    }
    if facts.clock_offset > CLOCK_OFFSET_MAX {
        let offset = age(facts.clock_offset);
        return Err(Failure::general(format!("the clocks of {destination} and this machine differ by {offset}"))
            .with_fix("correct the wrong clock; `timedatectl set-ntp true` keeps it synchronized"));
    }
    Ok(())
}

fn check_membership(host: &Host, earlier: &[Host], cluster: Option<&ClusterView>) -> Result<(), Failure> {
    let Host { destination, facts } = host;
    let purge_hint = "to add it as a new node, first run `orca uninstall --purge` on it, which deletes its data";
    if let Some(member) = facts.orca.member {
        return match cluster {
            Some(cluster) if cluster.id != member.cluster => {
                Err(conflict(format!("{destination} belongs to another cluster than `{}`", cluster.name))
                    .with_fix("to use its cluster, select that context with --context, or save one with --new-cluster")
                    .with_fix(purge_hint))
            }
            Some(cluster) if cluster.nodes.iter().all(|node| node.id != member.node) => {
                Err(conflict(format!("{destination} was removed from cluster `{}`", cluster.name)).with_fix(purge_hint))
            }
            Some(_) | None => Ok(()),
        };
    }

    if facts.orca.is_running {
        return Err(conflict(format!("{destination} runs Orca, but its node identity was not found"))
            .with_fix("check `journalctl -u orca` on that host; if Orca was still starting, repeat this command")
            .with_fix(purge_hint));
    }

    let name = host.node_name();
    let rename_hint = format!("choose another node name by writing the host as NAME={destination}");
    if let Some(other) = earlier.iter().find(|other| other.facts.orca.member.is_none() && other.node_name() == name) {
        let message = format!("{} and {destination} would both be named `{name}`", other.destination);
        return Err(conflict(message).with_fix(rename_hint));
    }
    match cluster {
        Some(cluster) if cluster.nodes.iter().any(|node| node.name == name) && !host.has_incomplete_join(cluster) => {
            Err(conflict(format!("cluster `{}` already has a node named `{name}`", cluster.name))
                .with_fix(rename_hint)
                .with_fix(format!("if {destination} replaces that node: orca node rm {name} --force")))
        }
        Some(_) | None => Ok(()),
    }
}

fn conflict(message: String) -> Failure {
    Failure::new(Exit::Conflict, message)
}

fn port_conflicts(host: &Host, args: &NodeAddArgs) -> Vec<Failure> {
    let mut needed = vec![("udp", wildcard_address(CONTROL_PORT), ""), ("tcp", wildcard_address(CONTROL_PORT), "")];
    if !args.witness {
        let http = args.setup.http.unwrap_or(wildcard_address(DEFAULT_HTTP_PORT));
        needed.push(("tcp", http, ", or choose another address with --http"));
        let https = args.setup.https.or_else(|| default_https_address(http));
        needed.extend(https.map(|https| ("tcp", https, ", or choose another address with --https")));
    }

    needed
        .into_iter()
        .filter_map(|(protocol, address, alternative)| port_conflict(host, protocol, address, alternative))
        .collect()
}

fn wildcard_address(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))
}

/// `alternative` completes the suggested fix.
fn port_conflict(
    Host { destination, facts }: &Host,
    protocol: &str,
    address: SocketAddr,
    alternative: &str,
) -> Option<Failure> {
    let mut on_port =
        facts.listeners.iter().filter(|listener| listener.protocol == protocol && listener.port == address.port());
    let listener = on_port
        .find(|listener| address.ip().is_unspecified() || listener.address.is_none_or(|ip| ip == address.ip()))?;

    let process = listener.process.as_deref().unwrap_or("another process");
    let message = format!("port {}/{protocol} on {destination} is in use by {process}", listener.port);
    Some(Failure::general(message).with_fix(format!("stop that process{alternative}")))
}

/// Checks the address that the host will advertise. Without `--network`, the first server advertises the address of its
/// default route.
fn check_address(hosts: &[Host], index: usize, membership: Membership, network: Option<IpNet>) -> Result<(), Failure> {
    let Host { destination, facts } = &hosts[index];
    let message = match (network, facts.default_address) {
        (Some(network), _) if facts.address_in(network).is_none() => {
            format!("{destination} has no address in {network}")
        }
        (None, None) if membership == Membership::Bootstrap => format!("{destination} has no IPv4 default route"),
        (None, Some(address)) if membership == Membership::Bootstrap && is_shared_default_address(hosts, address) => {
            format!("{destination} and another host have the same address, {address}")
        }
        _ => return Ok(()),
    };

    let addresses: Vec<String> = facts.addresses.iter().map(ToString::to_string).collect();
    Err(Failure::general(message)
        .with_cause(format!("its addresses are: {}", addresses.join(", ")))
        .with_fix("specify the network that connects the nodes with --network CIDR"))
}

fn is_shared_default_address(hosts: &[Host], address: IpAddr) -> bool {
    hosts.iter().filter(|host| host.facts.default_address == Some(address)).count() > 1
}

fn resource_warnings(facts: &HostInfo) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(free) = facts.free_bytes.filter(|free| *free < FREE_BYTES_MIN) {
        warnings.push(format!("only {} are free in /var/lib", Memory(free)));
    }
    for (key, range) in [("container_cidr", IpNet::V4(CONTAINER_CIDR)), ("service_cidr", IpNet::V4(SERVICE_CIDR))] {
        if let Some(network) =
            facts.addresses.iter().find(|network| range.contains(*network) || network.contains(&range))
        {
            warnings.push(format!("its network {network} overlaps {range}; set `{key}` in cluster.toml"));
        }
    }
    warnings
}

fn docker_steps(facts: &HostInfo, is_declined: bool, warnings: &mut Vec<String>) -> Vec<DockerStep> {
    let family = facts.family.filter(|_| !is_declined);
    let mut steps = match (facts.docker, family) {
        (DockerState::Missing, Some(family)) => return vec![DockerStep::Install(family), DockerStep::Start],
        (DockerState::Running, _) => Vec::new(),
        (DockerState::Stopped, _) if !is_declined => vec![DockerStep::Start],
        (DockerState::Missing | DockerState::Stopped, _) => {
            warnings.push("until Docker is installed and running, the node runs Wasm services only".to_owned());
            return Vec::new();
        }
    };

    match family {
        _ if facts.can_build => {}
        Some(family) => steps.push(DockerStep::InstallBuildx(family)),
        None => warnings.push("until Docker's buildx plugin is installed, the node cannot build images".to_owned()),
    }
    steps
}

/// The flags of `orca install-service` for a host that has no unit yet.
pub fn install_flags(host: &Host, membership: Membership, args: &NodeAddArgs) -> Vec<String> {
    let mut words = Vec::new();
    words.extend(host.destination.name.iter().map(|name| format!("--name={name}")));
    words.extend(args.labels.iter().map(|(key, value)| format!("--label={key}={value}")));
    words.extend(args.setup.http.map(|address| format!("--http={address}")));
    words.extend(args.setup.https.map(|address| format!("--https={address}")));
    words.extend(addresses::install_flags(host.names(), &host.facts, &args.setup));
    if membership == Membership::Join {
        let roles = [(args.as_server, "--server"), (args.agent, "--agent"), (args.witness, "--witness")];
        words.extend(roles.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned()));
    }
    words
}

#[cfg(test)]
mod tests {
    use super::super::arguments::SetupArgs;
    use super::super::facts::{Installation, Listener, Member};
    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    /// A host with Docker and without Orca.
    fn host(number: u8) -> Host {
        let facts = HostInfo {
            system: "Linux".to_owned(),
            host_name: format!("web{number}"),
            family: Some(DistroFamily::Debian),
            has_systemd: true,
            addresses: vec![format!("10.0.0.{number}/24").parse().unwrap()],
            default_address: Some(Ipv4Addr::new(192, 0, 2, number).into()),
            docker: DockerState::Running,
            can_build: true,
            ..HostInfo::default()
        };
        Host { destination: format!("root@h{number}").parse().unwrap(), facts }
    }

    fn with_facts(mut host: Host, change: impl FnOnce(&mut HostInfo)) -> Host {
        change(&mut host.facts);
        host
    }

    /// A host that runs a server of `CLUSTER`.
    fn node(number: u8) -> Host {
        let member = Some(Member { cluster: CLUSTER, node: NodeId(number.into()), is_server: true });
        let program = Some("/opt/orca".to_owned());
        let orca = Installation { member, program, is_enabled: true, is_running: true, ..Installation::default() };
        with_facts(host(number), |facts| facts.orca = orca)
    }

    /// A cluster whose only node is `web1`.
    fn cluster(is_unused: bool) -> ClusterView {
        let address = "10.0.0.1".parse().ok();
        let nodes = vec![KnownNode { id: NodeId(1), name: "web1".to_owned(), address, is_unused }];
        ClusterView { id: CLUSTER, name: "prod".to_owned(), version: "1.0.0".to_owned(), address: None, nodes }
    }

    /// The message of the first failed check, or an empty string.
    fn check_error(hosts: &[Host], cluster: Option<&ClusterView>, args: &NodeAddArgs) -> String {
        check(hosts, cluster, args).err().map(|failure| failure.message.clone()).unwrap_or_default()
    }

    fn plan(host: Host, args: &NodeAddArgs) -> HostPlan {
        host_plan(&[host], 0, Some(&cluster(false)), Some("sum"), args)
    }

    fn memberships(hosts: &[Host], cluster: Option<&ClusterView>) -> [Membership; 2] {
        [0, 1].map(|index| membership(hosts, index, cluster))
    }

    #[test]
    fn the_first_host_creates_a_cluster_only_if_there_is_none() {
        assert_eq!(memberships(&[host(1), host(2)], None), [Membership::Bootstrap, Membership::Join]);
        assert_eq!(memberships(&[host(2), host(3)], Some(&cluster(false))), [Membership::Join, Membership::Join]);
        assert_eq!(memberships(&[host(2), node(1)], None), [Membership::Join, Membership::Existing]);
    }

    fn steps(host: Host) -> String {
        plan(host, &NodeAddArgs::default()).steps().join(", ")
    }

    #[test]
    fn a_repeated_command_plans_only_the_remaining_steps() {
        let join = "install the service, join the cluster, start Orca";
        assert_eq!(steps(host(2)), format!("copy the binary to {BINARY_PATH}, {join}"));
        assert_eq!(steps(with_facts(host(2), |facts| facts.orca.checksum = Some("sum".to_owned()))), join);
        let stopped = with_facts(node(1), |facts| facts.orca.is_running = false);
        assert_eq!(
            steps(with_facts(stopped.clone(), |facts| facts.orca.is_enabled = false)),
            "install the service, start Orca"
        );
        assert_eq!(steps(stopped), "start Orca");
        assert_eq!(steps(node(1)), "");
    }

    #[test]
    fn only_the_engine_of_a_new_node_is_checked() {
        assert!(plan(host(2), &NodeAddArgs::default()).checks_engine);
        assert!(!plan(node(1), &NodeAddArgs::default()).checks_engine);
        assert!(!plan(host(2), &NodeAddArgs { witness: true, ..NodeAddArgs::default() }).checks_engine);
    }

    fn behind_ufw(host: Host) -> Host {
        with_facts(host, |facts| facts.firewall = Some("ufw".to_owned()))
    }

    #[test]
    fn settings_apply_to_new_nodes_and_an_installed_node_keeps_its_own() {
        let args = NodeAddArgs {
            agent: true,
            labels: vec![("zone".to_owned(), "a".to_owned())],
            setup: SetupArgs { network: "10.0.0.0/24".parse().ok(), ..SetupArgs::default() },
            ..NodeAddArgs::default()
        };
        let named = Host { destination: "db=h2".parse().unwrap(), ..host(2) };
        assert_eq!(
            plan(behind_ufw(named), &args).install_command.unwrap().join(" "),
            "/usr/local/bin/orca install-service --quiet --open-firewall --name=db --label=zone=a \
             --listen=0.0.0.0:6880 --advertise=10.0.0.2:6880 --agent"
        );
        assert!(!install_flags(&host(1), Membership::Bootstrap, &args).contains(&"--agent".to_owned()));
        let existing = behind_ufw(node(1));
        let command = plan(existing.clone(), &args).install_command.unwrap().join(" ");
        assert_eq!(command, "/opt/orca install-service --quiet --open-firewall");
        assert_eq!(
            plan(with_facts(existing.clone(), |facts| facts.is_firewall_opened = true), &args).install_command,
            None
        );
        assert_eq!(
            plan(existing, &NodeAddArgs { setup: SetupArgs { no_firewall: true, ..args.setup.clone() }, ..args })
                .install_command,
            None
        );
    }

    /// The Docker steps and the number of warnings for a host that cannot build images.
    fn docker_plan(docker: DockerState, family: Option<DistroFamily>, args: &NodeAddArgs) -> (Vec<DockerStep>, usize) {
        let host = with_facts(host(2), |facts| {
            facts.docker = docker;
            facts.family = family;
            facts.can_build = false;
        });
        let plan = plan(host, args);
        (plan.docker, plan.warnings.len())
    }

    #[test]
    fn docker_is_completed_unless_it_is_declined_or_not_needed() {
        let args = NodeAddArgs::default();
        let debian = Some(DistroFamily::Debian);
        let install = DockerStep::Install(DistroFamily::Debian);
        let buildx = DockerStep::InstallBuildx(DistroFamily::Debian);
        assert_eq!(docker_plan(DockerState::Missing, debian, &args), (vec![install, DockerStep::Start], 0));
        assert_eq!(docker_plan(DockerState::Stopped, debian, &args), (vec![DockerStep::Start, buildx], 0));
        assert_eq!(docker_plan(DockerState::Running, debian, &args), (vec![buildx], 0));
        assert_eq!(docker_plan(DockerState::Missing, None, &args), (vec![], 1));
        assert_eq!(
            docker_plan(
                DockerState::Stopped,
                debian,
                &NodeAddArgs { setup: SetupArgs { no_docker: true, ..args.setup.clone() }, ..args.clone() }
            ),
            (vec![], 1)
        );
        assert_eq!(docker_plan(DockerState::Missing, debian, &NodeAddArgs { witness: true, ..args }), (vec![], 0));
    }

    #[test]
    fn a_server_gets_git_or_a_warning() {
        let without_git = with_facts(host(2), |facts| facts.is_git_missing = true);
        assert!(steps(without_git.clone()).starts_with("install git, copy the binary"));

        let declined = plan(
            without_git.clone(),
            &NodeAddArgs { setup: SetupArgs { no_docker: true, ..SetupArgs::default() }, ..NodeAddArgs::default() },
        );
        assert_eq!((declined.git, declined.warnings), (None, vec![GIT_WARNING.to_owned()]));

        let agent = plan(without_git, &NodeAddArgs { agent: true, ..NodeAddArgs::default() });
        assert_eq!((agent.git, agent.warnings), (None, Vec::new()));
    }

    /// The error for two hosts, of which the first has modified facts.
    fn error_with(change: fn(&mut HostInfo)) -> String {
        let args = NodeAddArgs::default();
        check_error(&[with_facts(host(1), change), host(2)], None, &args)
    }

    #[test]
    fn an_unsuitable_host_is_refused_with_the_cause() {
        assert_eq!(error_with(|_| {}), "");
        assert_eq!(error_with(|facts| facts.system = "Darwin".to_owned()), "h1 runs Darwin");
        assert_eq!(error_with(|facts| facts.has_systemd = false), "h1 does not use systemd");
        assert!(error_with(|facts| facts.clock_offset = Duration::from_secs(301)).starts_with("the clocks of h1"));
        assert_eq!(error_with(|facts| facts.host_name = "web2".to_owned()), "h1 and h2 would both be named `web2`");
        assert_eq!(error_with(|facts| facts.default_address = None), "h1 has no IPv4 default route");
        assert!(error_with(|facts| facts.default_address = "192.0.2.2".parse().ok()).contains("the same address"));
        let elsewhere = NodeAddArgs {
            setup: SetupArgs { network: "10.1.0.0/16".parse().ok(), ..SetupArgs::default() },
            ..NodeAddArgs::default()
        };
        let failure = check(&[host(1), host(2)], None, &elsewhere).unwrap_err();
        assert_eq!((failure.message.as_str(), failure.others.len()), ("h1 has no address in 10.1.0.0/16", 1));
    }

    #[test]
    fn only_the_ports_that_the_node_will_use_must_be_free() {
        let nginx = Listener { protocol: "tcp".to_owned(), address: None, port: 80, process: Some("nginx".to_owned()) };
        let hosts = [with_facts(host(1), |facts| facts.listeners = vec![nginx])];
        assert_eq!(check_error(&hosts, None, &NodeAddArgs::default()), "port 80/tcp on h1 is in use by nginx");
        let moved = NodeAddArgs {
            setup: SetupArgs { http: "0.0.0.0:8080".parse().ok(), ..SetupArgs::default() },
            ..NodeAddArgs::default()
        };
        assert_eq!(check_error(&hosts, None, &moved), "");
    }

    #[test]
    fn a_node_of_another_cluster_and_a_removed_node_are_refused() {
        let args = NodeAddArgs::default();
        let view = cluster(false);
        assert_eq!(check_error(&[node(1)], Some(&view), &args), "");
        assert_eq!(check_error(&[node(2)], Some(&view), &args), "h2 was removed from cluster `prod`");
        let foreign = with_facts(node(2), |facts| facts.orca.member.as_mut().unwrap().cluster = ClusterId(8));
        assert_eq!(existing_cluster(&[host(3), node(1)]).unwrap(), Some(CLUSTER));
        assert_eq!(existing_cluster(&[node(1), foreign.clone()]).unwrap_err().exit, Exit::Conflict);
        assert_eq!(check_error(&[foreign], Some(&view), &args), "h2 belongs to another cluster than `prod`");
    }

    fn join_error(host: Host, is_unused: bool) -> String {
        check_error(&[host], Some(&cluster(is_unused)), &NodeAddArgs::default())
    }

    #[test]
    fn a_name_is_reused_only_after_an_interrupted_join_of_that_host() {
        let interrupted = with_facts(host(1), |facts| facts.orca.has_sealing_key = true);
        assert!(interrupted.has_incomplete_join(&cluster(true)));
        let elsewhere = with_facts(interrupted.clone(), |facts| facts.addresses.clear());
        assert!(!elsewhere.has_incomplete_join(&cluster(true)));

        assert_eq!(join_error(interrupted.clone(), true), "");
        assert_eq!(join_error(interrupted, false), "cluster `prod` already has a node named `web1`");
        assert_eq!(join_error(host(1), true), "cluster `prod` already has a node named `web1`");
    }

    #[test]
    fn a_small_disk_and_an_overlapping_network_are_warnings() {
        let addresses = vec!["10.212.3.4/24".parse().unwrap()];
        let warnings = resource_warnings(&HostInfo { free_bytes: Some(1 << 30), addresses, ..HostInfo::default() });
        assert!(warnings.len() == 2 && warnings[1].contains("service_cidr"), "{warnings:?}");
    }
}
