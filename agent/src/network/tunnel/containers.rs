//! Attaches containers to an open tunnel, and keeps its list of internal endpoints: the addresses and ports that other
//! projects may call. An address is routed if other nodes reach it through the tunnel. All calls block.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use orca_dataplane::tunnel::{Container, Tunnel};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::ReplicaId;
use orca_model::network::overlay::Overlay;

use super::{AttachedContainer, AttachedContainers};
use crate::docker::RunningContainer;
use crate::network::namespace::Namespace;

/// The tunnel, and the containers that this process has attached to it.
#[derive(Debug)]
pub struct Attachments {
    pub tunnel: Tunnel,
    pub containers: AttachedContainers,
    /// Whether all running containers have been attached. Until then, the entries of the previous process must stay.
    is_complete: bool,
    /// The addresses and endpoints that were last written.
    written: Option<(SortedSet<Ipv4Addr>, SortedSet<SocketAddrV4>)>,
}

impl Attachments {
    pub fn new(tunnel: Tunnel) -> Attachments {
        Attachments { tunnel, containers: SortedMap::new(), is_complete: false, written: None }
    }

    /// Attaches all running containers, except those that are attached already and have not been reconnected.
    pub fn attach_all(
        &mut self,
        overlay: &Overlay,
        mut running: Vec<RunningContainer>,
        reconnected: &SortedSet<ReplicaId>,
    ) -> io::Result<()> {
        running.retain(|container| {
            let attached = self.containers.get(&container.address);
            reconnected.contains(&container.replica)
                || attached.is_none_or(|attached| attached.namespace.pid != container.pid)
        });
        self.attach(overlay, running)?;
        self.is_complete = true;
        Ok(())
    }

    /// Attaches those of the containers that have routed addresses, and returns the last failure.
    pub fn attach(&mut self, overlay: &Overlay, running: Vec<RunningContainer>) -> io::Result<()> {
        let mut result = Ok(());
        for container in running {
            let replica = container.replica;
            let is_routed = overlay.is_routed(&container.project, container.address);
            if is_routed && let Err(error) = self.attach_container(container) {
                result = Err(io::Error::other(format!("cannot attach replica {replica} to the tunnel: {error}")));
            }
        }
        result
    }

    /// A container that exits in the meantime is not a failure.
    fn attach_container(
        &mut self,
        RunningContainer { replica, project, address, pid }: RunningContainer,
    ) -> io::Result<()> {
        let (namespace, file) = match Namespace::open(pid) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        match self.tunnel.attach(Container { address, namespace: file }) {
            Ok(()) => {
                self.containers.insert(address, AttachedContainer { replica, project, namespace });
                Ok(())
            }
            Err(error) if namespace.is_alive() => Err(error),
            Err(_) => Ok(()),
        }
    }

    /// Removes the containers that have exited, and updates the internal endpoints. Docker's list cannot show
    /// which have exited, because a container may have started after it was read.
    pub fn update(&mut self, overlay: &Overlay, internal_ports: &SortedMap<ReplicaId, u16>) -> io::Result<()> {
        self.containers.retain(|address, attached| {
            overlay.is_routed(&attached.project, *address) && attached.namespace.is_alive()
        });
        if !self.is_complete {
            return Ok(());
        }

        let addresses: SortedSet<Ipv4Addr> = self.containers.keys().copied().collect();
        let endpoints = self.containers.iter().filter_map(|(address, attached)| {
            Some(SocketAddrV4::new(*address, *internal_ports.get(&attached.replica)?))
        });
        let desired = (addresses, endpoints.collect::<SortedSet<_>>());

        if self.written.take().as_ref() != Some(&desired) {
            self.tunnel.set_internal(&desired.1)?;
            self.tunnel.retain(&desired.0)?;
        }
        self.written = Some(desired);
        Ok(())
    }
}
