//! Fixtures shared by the tests of this crate.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::{ClusterId, Label, NodeId, ReplicaId, Revision};
use orca_model::network::overlay::{CONTAINER_CIDR, Overlay, TunnelKind};
use orca_model::route;
use orca_model::route::{Backend, BackendLocation, NoBackendReason, Upstream};
use orca_wire::identity::{CertificateAuthority, KeyRequest};
use orca_wire::{Access, Endpoint, Listener};

use crate::clock::now;
use crate::docker::{self, Docker};

/// Returns the endpoint of a control node that admits all clients, its listener, and the endpoint of node 2 of its
/// cluster.
pub fn control_and_agent_endpoints() -> (Endpoint, Listener, Endpoint) {
    let ca = CertificateAuthority::create(ClusterId(7), now());
    let node = |number, raft| {
        let request = KeyRequest::generate();
        let issued = ca.issue_node(&request.request(), NodeId(number), raft, now()).unwrap();
        request.into_identity(&issued).unwrap()
    };

    let (server, listener) =
        Endpoint::server((Ipv4Addr::LOCALHOST, 0).into(), node(1, Some(1)), |_: &orca_wire::endpoint::Caller<'_>| {
            Ok(())
        })
        .unwrap();
    (server, listener, Endpoint::client(Access::Certificate(node(2, None))).unwrap())
}

/// A Docker client whose engine is unreachable.
pub fn unreachable_docker() -> Docker {
    Docker::new(docker::Config {
        socket: "/nowhere".into(),
        cluster: "c".to_owned(),
        runtime_directory: "/run".into(),
        state_directories: Vec::new(),
        restore_journal: Default::default(),
    })
}

/// A service with one ready replica for each of `locations`.
pub fn upstream(endpoint: route::Endpoint, locations: &[BackendLocation]) -> Arc<Upstream> {
    Arc::new(Upstream {
        backends: (1..).zip(locations).map(|(number, location)| backend(ReplicaId(number), *location)).collect(),
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: Duration::from_secs(5),
        response_head_max: None,
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        revision_overrides: Default::default(),
        module: false,
        hold: None,
        leaving: SortedMap::new(),
        edge: Default::default(),
        secrets: SortedMap::new(),
        endpoint,
    })
}

/// The routed network of a node on which the project `shop` has 10.224.1.0/24.
pub fn overlay() -> Overlay {
    Overlay {
        kind: TunnelKind::Vxlan,
        port: 6885,
        vni: 1,
        range: CONTAINER_CIDR,
        block: "10.224.0.0/16".parse().unwrap(),
        projects: [(Label::new("shop").unwrap(), 1)].into(),
        peers: SortedMap::new(),
    }
}

fn backend(replica: ReplicaId, location: BackendLocation) -> Backend {
    Backend { replica, revision: Revision(1), location, overlay_address: None, weight: 1, protocol: Default::default() }
}
