//! The simulator workload in which Orca hangs on the node of a database, whose kernel keeps responding through the tunnel.
//!
//! In every second seed, the database has `exclusive` instead of a volume.
//!
//! The leader changes up to twice during the hang, and its successors have no report from that node. Finally the tunnel
//! fails too, and recovers.

use std::time::Duration;

use orca_model::id::{NodeId, ServiceName};
use orca_model::report::network::{PeerPath, PeerPathKind};
use orca_model::route::BackendLocation;
use rand::Rng;

use super::links::{DB, PROPAGATION_TIME, advance, deploy, report_probes, settle, web_toml};
use super::{Faults, Setup, SimEvent, World, invariant};

const EXCLUSIVE_DB: &str = "[[service]]\nname = \"db\"\nimage = \"ok:1\"\nport = 80\nexclusive = true\n";

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 3 + seed % 3, faults: Faults::default() });
    world.workload = "hang";
    let db = world.service("app/db");
    let web = world.service("app/web");
    report_probes(&mut world, |_, _| true);
    report_tunnels(&mut world, None);
    let db_toml = if seed % 2 == 1 { EXCLUSIVE_DB } else { DB };
    deploy(&mut world, &format!("{db_toml}{}", web_toml(1, 3)));
    settle(&mut world);
    world.advance(PROPAGATION_TIME);

    let placed = world.state.placements_of(&db).map(|(_, placement)| placement.node).next();
    let Some(hanging) = placed else { world.fail("the database was not placed") };
    let check = |world: &World| invariant::peer_reachability::check_pinned(world, hanging, &db);

    world.cut_off(hanging);
    for _ in 0..world.rng.random_range(0..=2) {
        world.record("the leader is lost".to_owned());
        world.leader = None;
        let election_millis = world.rng.random_range(300..3_000);
        world.schedule(election_millis, SimEvent::Elect);
        advance(&mut world, Duration::from_secs(1), check);
        report_probes(&mut world, |from, to| from != hanging && to != hanging);
        advance(&mut world, PROPAGATION_TIME, check);
    }
    report_probes(&mut world, |from, to| from != hanging && to != hanging);
    advance(&mut world, PROPAGATION_TIME * 2, check);
    check_unrouted(&world, hanging, &web);

    report_tunnels(&mut world, Some(hanging));
    world.advance(PROPAGATION_TIME);
    check_unrouted(&world, hanging, &db);

    report_tunnels(&mut world, None);
    world.advance(PROPAGATION_TIME);
    check(&world);

    report_probes(&mut world, |_, _| true);
    world.heal(hanging);
    settle(&mut world);
    world
}

/// Sets the paths that the nodes send with their next reports. The tunnel reaches every node except `blocked`.
fn report_tunnels(world: &mut World, blocked: Option<NodeId>) {
    let ids: Vec<NodeId> = world.nodes.keys().copied().collect();
    for node in world.nodes.values_mut() {
        let peers = ids.iter().filter(|peer| **peer != node.id && Some(**peer) != blocked);
        node.paths = peers.map(|peer| (*peer, PeerPath { kind: PeerPathKind::Vxlan, reason: None })).collect();
    }
}

/// No other node routes to a replica of the service on the node that hangs.
fn check_unrouted(world: &World, hanging: NodeId, service: &ServiceName) {
    for node in world.nodes.values() {
        let mut replicas = node.tables.services.get(service).into_iter().flat_map(|upstream| upstream.replicas());
        if replicas.any(|backend| backend.location == BackendLocation::Remote(hanging)) {
            world.fail(&format!("tables of {} list {service} on {hanging}:\n{}", node.id, world.describe()));
        }
    }
}
