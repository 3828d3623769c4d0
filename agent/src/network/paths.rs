//! Combines this node's probes of the mesh and of the tunnel into its [`Reachability`].

use orca_cluster::reachability::Reachability;
use orca_model::report::peers::PeerLink;
use tokio::sync::watch;

use super::tunnel::TunnelHandle;

/// The paths to the other nodes. A handle; cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerPaths {
    /// The results of the mesh probes.
    pub links: watch::Receiver<Vec<PeerLink>>,
    pub tunnel: TunnelHandle,
}

impl PeerPaths {
    /// The result of the latest probes.
    pub fn reachability(&self) -> Reachability {
        Reachability::new(&self.links.borrow(), self.tunnel.reachable_peers())
    }
}
