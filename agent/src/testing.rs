//! What several tests of this crate begin with.

use std::net::Ipv4Addr;

use orca_cluster::id::{ClusterId, NodeId};
use orca_wire::identity::{Authority, KeyRequest};
use orca_wire::{Access, Endpoint, Listener};

use crate::clock::now;
use crate::docker::{self, Docker};

/// The endpoint of a control node that lets everybody in, what it accepts, and the endpoint of node 2 of its cluster.
pub fn control_and_agent() -> (Endpoint, Listener, Endpoint) {
    let authority = Authority::create(ClusterId(7), now());
    let node = |number, raft| {
        let request = KeyRequest::generate();
        let issued = authority.issue_node(&request.request(), NodeId(number), raft, now()).unwrap();
        request.into_identity(&issued).unwrap()
    };
    let (server, accepted) =
        Endpoint::server((Ipv4Addr::LOCALHOST, 0).into(), node(1, Some(1)), |_: &_| Ok(())).unwrap();
    (server, accepted, Endpoint::client(Access::Certificate(node(2, None))).unwrap())
}

/// What a node has where no engine answers.
pub fn no_engine() -> Docker {
    Docker::new(docker::Config {
        socket: "/nowhere".into(),
        cluster: "c".to_owned(),
        runtime_directory: "/run".into(),
        state_directories: Vec::new(),
        restore_journal: Default::default(),
    })
}
