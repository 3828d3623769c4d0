//! Determines who owns a node port: Orca, a process of a host, or the project to which it is granted. An exposed port
//! opens on every node, so a listener on any node counts.
//!
//! Only a cluster admin or a grant can take a port of a host. An admin gets a warning instead of a refusal, because the
//! process may be about to be replaced by the service.

use orca_model::collections::SortedSet;
use orca_model::command::Refusal;
use orca_model::command::claim::{ClaimConflict, RefusedClaim, SharedName};
use orca_model::id::ServiceName;
use orca_model::network::{CONTROL_PORT, MESH_PORTS};
use orca_model::spec::{ExposedPort, Service, Transport};

use super::Claimant;
use crate::inventory::Inventory;
use crate::warning::Warning;

/// The default ports of the proxy.
const PROXY_PORTS: [u16; 2] = [80, 443];

/// The owners of the nodes' ports, for all services of a claimant.
#[derive(Debug)]
pub struct PortOwners<'a> {
    claimant: Claimant<'a>,
    inventory: &'a Inventory,
    own_ports: SortedSet<ExposedPort>,
}

impl<'a> PortOwners<'a> {
    pub fn new(claimant: Claimant<'a>, inventory: &'a Inventory) -> PortOwners<'a> {
        let own_ports = claimant.own_specs().flat_map(|spec| spec.expose.keys().copied()).collect();
        PortOwners { claimant, inventory, own_ports }
    }

    /// Checks the ports that the project does not expose yet.
    pub fn check(&self, service: &ServiceName, spec: &Service) -> Result<(), Refusal> {
        let new_ports = self.new_ports(spec).into_iter();
        let blocked = new_ports.filter_map(|port| Some((SharedName::Port(port), self.find_conflict(port)?)));
        self.claimant.refuse(service, blocked.collect()).map_or(Ok(()), Err)
    }

    /// Why a port that the project does not expose yet should stay closed. Orca's own ports do for an admin too.
    pub fn refuse_optional_port(&self, service: &ServiceName, port: ExposedPort) -> Option<RefusedClaim> {
        if self.own_ports.contains(&port) {
            return None;
        }

        let conflict = match self.find_orca_purpose(port) {
            Some(purpose) => ClaimConflict::OrcaPort { purpose: purpose.to_owned() },
            None => self.find_conflict(port)?,
        };
        Some(RefusedClaim {
            service: service.clone(),
            project: self.claimant.owner().clone(),
            name: SharedName::Port(port),
            conflict,
            missing_grants: vec![port.to_string()],
        })
    }

    /// Warnings about new ports that the caller may claim, but that are in use.
    pub fn warnings(&self, service: &ServiceName, spec: &Service) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for port in self.new_ports(spec) {
            if let Some(purpose) = self.find_orca_purpose(port) {
                warnings.push(Warning::PortOfOrca { service: service.clone(), port, purpose: purpose.to_owned() });
            } else if let Some(node) = self.find_listening_node(port) {
                warnings.push(Warning::PortOfProcess { service: service.clone(), port, node: node.to_string() });
            }
        }
        warnings
    }

    fn new_ports(&self, spec: &Service) -> Vec<ExposedPort> {
        spec.expose.keys().copied().filter(|port| !self.own_ports.contains(port)).collect()
    }

    fn find_conflict(&self, port: ExposedPort) -> Option<ClaimConflict> {
        let Claimant { settings, rights, .. } = self.claimant;
        // Not even an admin gets the tunnel's port: a node that opened it first would lose its tunnel.
        if let Some(purpose) = self.find_orca_purpose(port)
            && (!rights.is_cluster_admin() || self.is_tunnel_port(port))
        {
            return Some(ClaimConflict::OrcaPort { purpose: purpose.to_owned() });
        }

        if settings.grants.get(self.claimant.owner()).is_some_and(|grant| grant.ports.contains(&port)) {
            return None;
        }
        if let Some((project, _)) = settings.grants.iter().find(|(_, grant)| grant.ports.contains(&port)) {
            return Some(ClaimConflict::Reserved { project: project.clone() });
        }

        let node = self.find_listening_node(port).filter(|_| !rights.is_cluster_admin())?;
        Some(ClaimConflict::HostProcess { node: node.to_owned() })
    }

    fn is_tunnel_port(&self, port: ExposedPort) -> bool {
        port.transport == Transport::Udp && port.number.get() == self.claimant.settings.tunnel_port()
    }

    /// The part of Orca that uses the port on a node, or by default.
    fn find_orca_purpose(&self, port: ExposedPort) -> Option<&'static str> {
        let number = port.number.get();
        let nodes = self.claimant.state.nodes.values();
        let mut control_ports: Vec<u16> =
            nodes.filter_map(|node| node.address.rsplit_once(':')?.1.parse::<u16>().ok()).collect();
        control_ports.push(CONTROL_PORT);
        if control_ports.contains(&number) {
            return Some("API");
        }

        let mut facts = self.inventory.all().map(|(_, report)| &report.facts);
        match port.transport {
            Transport::Tcp => {
                let mut addresses = facts.flat_map(|facts| facts.http_addresses.iter().chain(&facts.https_addresses));
                (PROXY_PORTS.contains(&number) || addresses.any(|address| address.port() == number)).then_some("proxy")
            }
            Transport::Udp if self.is_tunnel_port(port) => Some("tunnel"),
            Transport::Udp => {
                let is_in_range =
                    control_ports.iter().any(|control| (1..=MESH_PORTS).contains(&number.saturating_sub(*control)));
                let is_reported = facts.any(|facts| facts.mesh_address.is_some_and(|mesh| mesh.port() == number));
                (is_in_range || is_reported).then_some("mesh")
            }
        }
    }

    /// The name of a node that opens exposed ports, and whose host uses this one.
    fn find_listening_node(&self, port: ExposedPort) -> Option<&'a str> {
        let state = self.claimant.state;
        let mut workers = state.nodes.iter().filter(|(_, node)| !node.witness);
        let listening = workers.find(|(id, _)| {
            self.inventory.node_report(**id).is_some_and(|report| report.facts.network.host_ports.contains(&port))
        });
        listening.map(|(_, node)| node.name.as_str())
    }
}
