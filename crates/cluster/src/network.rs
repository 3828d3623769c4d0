//! Checks of network settings and aliases against the cluster. They run before a command is proposed, and not when it
//! is applied, because they depend on reports and on rules that may change.
//!
//! The *overlay* is the network that connects the containers of all nodes through a UDP tunnel. Each node that runs
//! containers gets a *block* of the range `container_cidr`. The *mesh address* is where Orca listens for other nodes.

use std::net::{IpAddr, SocketAddr};

use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::id::Label;
use orca_model::network::overlay::{CONTAINER_CIDR, overlaps};
use orca_model::spec::{DottedAlias, Service, Settings, Transport};
use orca_model::state::State;

use crate::inventory::Inventory;

/// A route with a shorter prefix acts as a default route and is no conflict. VPN clients add `0.0.0.0/1`, for example.
const ROUTE_PREFIX_MIN: u8 = 8;
const OTHER_RANGE_HINT: &str = "set `[network] container_cidr` to a private range that is unused on your network";

/// Why a change is refused, and what the user can do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub message: String,
    pub hint: &'static str,
}

/// Checks the values that `new` changes. Values in effect are never refused, so that an unrelated change can be
/// deployed.
pub fn check_settings(state: &State, inventory: &Inventory, new: &Settings) -> Result<(), Conflict> {
    if new.container_cidr() != state.settings.container_cidr() {
        check_range(state, inventory, new)?;
    }
    if new.tunnel_port() != state.settings.tunnel_port() {
        check_port(state, inventory, new.tunnel_port())?;
    }
    if new.floating_address != state.settings.floating_address {
        for address in new.floating_address.iter().flat_map(|floating| &floating.addresses) {
            check_floating_address(state, inventory, *address)?;
        }
    }
    Ok(())
}

/// Refuses a floating address that is a known address of a node. Each node checks its unreported addresses itself.
fn check_floating_address(state: &State, inventory: &Inventory, address: IpAddr) -> Result<(), Conflict> {
    for (id, node) in &state.nodes {
        let mesh = inventory.node_report(*id).and_then(|report| report.facts.mesh_address);
        let stored = node.address.parse::<SocketAddr>().ok();
        if mesh.into_iter().chain(stored).any(|own| own.ip() == address) {
            let message = format!("floating address {address} is the address of node {}", node.name);
            return Err(Conflict { message, hint: "use an additional address, which no host has" });
        }
    }

    Ok(())
}

/// Checks that the range for containers overlaps neither the range for services nor a route of a node, and that it has
/// an address block for every node.
fn check_range(state: &State, inventory: &Inventory, new: &Settings) -> Result<(), Conflict> {
    // The field `container_cidr` is the configured range. The method returns the range in effect, which is `None` if it
    // would overlap `service_cidr`.
    let Some(range) = new.container_cidr() else {
        let services = new.service_cidr();
        let containers = new.container_cidr.unwrap_or(CONTAINER_CIDR);
        let message = format!("service_cidr {services} overlaps container_cidr {containers}");
        return Err(Conflict { message, hint: OTHER_RANGE_HINT });
    };

    let workers = state.workers();
    for node in &workers {
        let mut routes = inventory.node_report(*node).into_iter().flat_map(|report| &report.facts.network.routes);
        let overlapping =
            routes.find(|route| route.network.prefix_len() >= ROUTE_PREFIX_MIN && overlaps(route.network, range));
        if let Some(route) = overlapping {
            let name = state.node_name(*node);
            let network = route.network;
            let device = &route.device;
            let message = format!("container_cidr {range} overlaps the route {network} dev {device} on node {name}");
            return Err(Conflict { message, hint: OTHER_RANGE_HINT });
        }
    }

    // Allocate the blocks in a copy, to find out whether they suffice.
    let mut overlay = state.overlay.clone();
    overlay.allocate_blocks(Some(range), &workers);
    if overlay.blocks.len() < workers.len() {
        let blocks = overlay.blocks.len();
        let nodes = workers.len();
        let message = format!("container_cidr {range} has a /16 block for only {blocks} of the {nodes} nodes");
        return Err(Conflict { message, hint: "use a shorter prefix: a /11 has room for 32 nodes" });
    }

    Ok(())
}

/// Checks that neither Orca itself nor a service uses the UDP port of the tunnel.
fn check_port(state: &State, inventory: &Inventory, port: u16) -> Result<(), Conflict> {
    let hint = "set `[network] tunnel_port` to a UDP port that is free on every node";
    for (id, node) in &state.nodes {
        let mesh = inventory.node_report(*id).and_then(|report| report.facts.mesh_address);
        if mesh.is_some_and(|mesh| mesh.port() == port) || node.address.ends_with(&format!(":{port}")) {
            let message = format!("tunnel_port {port} is already used by Orca on node {}", node.name);
            return Err(Conflict { message, hint });
        }
    }

    for (name, deployed) in &state.services {
        let mut exposed = deployed.spec().expose.keys();
        if exposed.any(|exposed| exposed.transport == Transport::Udp && exposed.number.get() == port) {
            return Err(Conflict { message: format!("tunnel_port {port} is already exposed by {name}"), hint });
        }
    }

    Ok(())
}

/// Checks that the deployed services (`put`) use no name or alias of a service that stays in the project without being
/// part of this deploy. Conflicts within one file are found when it is read.
pub fn check_aliases(state: &State, put: &PutServices) -> Result<(), Conflict> {
    // With `prune`, the deploy removes the services that it does not list, so their names become free.
    let remaining = state.services.iter().filter(|(name, deployed)| {
        let is_unlisted = name.project == put.project && !put.services.contains_key(&name.service);
        is_unlisted && !put.prune && deployed.removal.is_none()
    });

    // The service that each taken name refers to.
    let mut owners: SortedMap<&str, &Label> = SortedMap::new();
    for (name, deployed) in remaining {
        owners.extend(names(deployed.spec()).map(|taken| (taken, &name.service)));
    }

    for service in put.services.values() {
        if let Some((name, owner)) = names(service).find_map(|name| Some((name, *owners.get(name)?))) {
            let project = &put.project;
            let service = &service.name;
            let message =
                format!("{project}/{service} cannot use the name `{name}`, which refers to {project}/{owner}");
            return Err(Conflict {
                message,
                hint: "names and aliases must be unique in a project; change one of them",
            });
        }
    }

    Ok(())
}

/// All names by which other services can reach this one.
fn names(service: &Service) -> impl Iterator<Item = &str> {
    let labels = std::iter::once(&service.name).chain(&service.aliases).map(Label::hyphenated);
    labels.chain(service.dotted_aliases.iter().map(DottedAlias::as_str))
}

#[cfg(test)]
mod tests {
    use orca_config::toml::{self, SourceFile};
    use orca_model::command::{Command, NewNode};
    use orca_model::id::NodeId;
    use orca_model::report::network::HostRoute;
    use orca_model::report::replica::NodeReport;
    use orca_model::secret::{OpaqueBytes, SealingPublicKey};
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;

    use super::*;
    use crate::apply::node::bootstrap_restored_cluster;
    use crate::apply::put::tests::put;
    use crate::testing;

    const NOW: Timestamp = Timestamp(1_000);
    const DB: &str = "[[service]]\nname = \"db\"\nimage = \"a\"\naliases = [\"sql\"]\nexpose = [\"5353/udp\"]\n";

    fn apply(state: &mut State, command: Command) {
        testing::apply_change(state, NOW, command);
    }

    fn node(name: &str) -> NewNode {
        NewNode::server(name, format!("{name}:6880"), SealingPublicKey(OpaqueBytes(vec![])))
    }

    /// The nodes 1 and 2, a witness as node 3, and the service `shop/db`.
    fn cluster(version: ClusterVersion) -> State {
        let mut state = State { version, ..State::default() };
        apply(&mut state, Command::Admit(node("one")));
        apply(&mut state, Command::Admit(node("two")));
        apply(&mut state, Command::Admit(NewNode { witness: true, ..node("witness") }));
        apply(&mut state, Command::PutServices(put("shop", DB)));
        state
    }

    fn settings(keys: &str) -> Settings {
        toml::settings(&SourceFile { name: "cluster.toml".to_owned(), text: format!("[network]\n{keys}") }).unwrap()
    }

    fn blocks(state: &State) -> Vec<String> {
        state.overlay.blocks.values().map(ToString::to_string).collect()
    }

    #[test]
    fn an_existing_cluster_gets_overlay_subnets_when_its_version_is_raised() {
        let mut state = cluster(ClusterVersion::V1);
        assert_eq!(serde_json::to_value(&state).unwrap().get("overlay"), None);
        let raise = Command::RaiseVersion { parent: state.generation, to: ClusterVersion::V2 };
        apply(&mut state, raise);
        assert_eq!(blocks(&state), ["10.224.0.0/16", "10.225.0.0/16"]);
        let subnet = state.overlay_of(NodeId(2)).unwrap().subnet(&"shop".parse().unwrap());
        assert_eq!(subnet.unwrap().to_string(), "10.225.1.0/24");
        assert_eq!(state.overlay_of(NodeId(3)), None, "a witness runs no containers");
        let stored = serde_json::to_string(&state).unwrap();
        assert_eq!(serde_json::from_str::<State>(&stored).unwrap(), state);
    }

    #[test]
    fn address_blocks_are_updated_after_a_range_change_a_node_removal_and_a_restore() {
        let mut state = cluster(ClusterVersion::V2);
        apply(&mut state, Command::SetSettings(Box::new(settings("container_cidr = \"10.64.0.0/12\""))));
        assert_eq!(blocks(&state), ["10.64.0.0/16", "10.65.0.0/16"]);
        apply(&mut state, Command::RemoveNode { node: NodeId(1) });
        assert_eq!(blocks(&state), ["10.65.0.0/16"]);

        // A restore replaces all nodes with a new one, which gets the next block.
        bootstrap_restored_cluster(&mut state, NodeId(9), node("new"), NOW);
        assert_eq!(state.overlay_of(NodeId(9)).unwrap().block.to_string(), "10.66.0.0/16");
    }

    #[test]
    fn a_cluster_whose_services_use_the_default_container_range_has_no_overlay_and_stays_valid() {
        let mut state = cluster(ClusterVersion::V2);
        let overlapping = settings("service_cidr = \"10.230.0.0/16\"");
        apply(&mut state, Command::SetSettings(Box::new(overlapping.clone())));
        assert_eq!(state.overlay_of(NodeId(1)), None);
        assert_eq!(check_settings(&state, &Inventory::new(NOW), &overlapping), Ok(()));
    }

    fn host_route(network: &str) -> HostRoute {
        HostRoute { network: network.parse().unwrap(), device: "eth1".to_owned() }
    }

    #[test]
    fn settings_that_conflict_with_the_cluster_are_refused_with_the_cause() {
        let state = cluster(ClusterVersion::V2);
        let mut report = NodeReport { at: NOW, ..NodeReport::default() };

        // The first route acts as a default route, and the last lies in the default range, which is in effect.
        report.facts.network.routes = ["0.0.0.0/1", "10.70.3.0/24", "10.230.0.0/24"].map(host_route).into();
        let mut inventory = Inventory::new(NOW);
        inventory.record(NodeId(2), report, NOW);
        let check =
            |keys: &str| check_settings(&state, &inventory, &settings(keys)).map_err(|conflict| conflict.message);

        for (keys, message) in [
            (
                "container_cidr = \"10.64.0.0/12\"",
                "container_cidr 10.64.0.0/12 overlaps the route 10.70.3.0/24 dev eth1 on node two",
            ),
            (
                "container_cidr = \"10.8.0.0/16\"",
                "container_cidr 10.8.0.0/16 has a /16 block for only 1 of the 2 nodes",
            ),
            ("service_cidr = \"10.230.0.0/16\"", "service_cidr 10.230.0.0/16 overlaps container_cidr 10.224.0.0/11"),
            ("tunnel_port = 6880", "tunnel_port 6880 is already used by Orca on node one"),
            ("tunnel_port = 5353", "tunnel_port 5353 is already exposed by shop/db"),
        ] {
            assert_eq!(check(keys), Err(message.to_owned()));
        }
        assert_eq!(check("container_cidr = \"10.8.0.0/15\"\ntunnel_port = 4789"), Ok(()));
        assert_eq!(check("tunnel = \"vxlan\""), Ok(()), "the range in effect is not checked again");
    }

    fn service_file(keys: &str) -> String {
        format!("[[service]]\nimage = \"a\"\n{keys}\n")
    }

    #[test]
    fn the_name_or_alias_of_another_existing_service_is_refused() {
        let state = cluster(ClusterVersion::V2);
        for (keys, taken) in [("name = \"sql\"", "sql"), ("name = \"web\"\naliases = [\"db\"]", "db")] {
            let conflicting = put("shop", &service_file(keys));
            let message = check_aliases(&state, &conflicting).unwrap_err().message;
            assert!(message.ends_with(&format!("the name `{taken}`, which refers to shop/db")), "{message}");
            assert_eq!(check_aliases(&state, &PutServices { prune: true, ..conflicting }), Ok(()));
            assert_eq!(check_aliases(&state, &put("blog", &service_file(keys))), Ok(()));
        }
        assert_eq!(check_aliases(&state, &put("shop", DB)), Ok(()));
    }
}
