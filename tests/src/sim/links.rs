//! The simulator workload that cuts the link between the leader's machine and the node of a database, on three to five
//! nodes.
//!
//! `web` is deployed again while the link is cut, and in half of the seeds the node then becomes unreachable for all its
//! peers. Only this workload and `hang` simulate the probes between nodes: in the others, a node that is cut off is
//! unreachable for every peer.

use std::net::SocketAddr;
use std::time::Duration;

use orca_model::id::{NodeId, ServiceName};
use orca_model::report::peers::{LinkFailure, LinkStatus, PeerLink};
use orca_model::time::Timestamp;
use rand::Rng;

use super::{Faults, Setup, World, invariant, workload};

const TICK: Duration = Duration::from_millis(20);
/// Several times the duration of a rollout.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The time from a new probe result until every proxy uses the resulting tables. It is longer than the time to
/// declare a node dead.
pub(super) const PROPAGATION_TIME: Duration = Duration::from_secs(7);
const MESH_PORT: u16 = 6881;
pub(super) const DB: &str = "[[service]]\nname = \"db\"\nimage = \"ok:1\"\nport = 80\n\
                  [[service.volume]]\nname = \"data\"\npath = \"/data\"\n";

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 3 + seed % 3, faults: Faults::default() });
    world.workload = "links";
    let db = world.service("app/db");
    let web = world.service("app/web");
    let replicas = world.rng.random_range(1..=4);
    report_probes(&mut world, |_, _| true);
    deploy(&mut world, &format!("{DB}{}", web_toml(1, replicas)));
    settle(&mut world);

    let placed = world.state.placements_of(&db).map(|(id, placement)| (id, placement.node)).next();
    let Some((replica, cut_node)) = placed else { world.fail("the database was not placed") };
    let mut peers: Vec<NodeId> = world.nodes.keys().copied().filter(|node| *node != cut_node).collect();
    let leader = peers.remove(world.rng.random_range(0..peers.len()));
    let check = |world: &World| invariant::peer_reachability::check(world, &peers, cut_node, &[&db, &web]);

    world.cut_off(cut_node);
    let detection = Duration::from_millis(world.rng.random_range(1_000..3_000));
    advance(&mut world, detection, check);
    report_probes(&mut world, |from, to| (from, to) != (leader, cut_node) && (from, to) != (cut_node, leader));
    advance(&mut world, PROPAGATION_TIME, check);
    invariant::only_ready_backends::check_suspects(&world);

    wait_until(&mut world, cut_node, "the replacement of replicas", check, |world| {
        world.state.placements_of(&web).all(|(_, placement)| placement.node != cut_node)
    });
    deploy(&mut world, &web_toml(2, replicas));
    wait_until(&mut world, cut_node, "a rollout", check, |world| has_settled(world, &web));

    if world.rng.random_bool(0.5) {
        report_probes(&mut world, |from, to| from != cut_node && to != cut_node);
        world.advance(PROPAGATION_TIME);
        invariant::only_ready_backends::check_suspects(&world);
    }

    report_probes(&mut world, |_, _| true);
    world.heal(cut_node);
    settle(&mut world);
    if !world.state.placements.contains_key(&replica) {
        world.fail(&format!("{replica} has a volume and was replaced"));
    }

    world
}

/// Advances time until the condition holds, and calls `check` after each tick.
fn wait_until(
    world: &mut World,
    cut_node: NodeId,
    description: &str,
    check: impl Fn(&World),
    condition: impl Fn(&World) -> bool,
) {
    let deadline = world.now + WAIT_TIMEOUT;
    while !condition(world) {
        if world.now >= deadline {
            world.fail(&format!(
                "timed out waiting for {description} while {cut_node} is cut off:\n{}",
                world.describe()
            ));
        }
        advance(world, TICK, &check);
    }
}

/// The mesh address of a node.
pub(super) fn mesh_address(node: NodeId) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node.0 as u8], MESH_PORT))
}

pub(super) fn web_toml(tag: u32, replicas: u32) -> String {
    format!("[[service]]\nname = \"web\"\nimage = \"ok:{tag}\"\nport = 80\nreplicas = {replicas}\nroutes = [\"/*\"]\n")
}

pub(super) fn deploy(world: &mut World, text: &str) {
    world.command(workload::deploy_command(workload::project(text), false, true));
}

fn has_settled(world: &World, service: &ServiceName) -> bool {
    let deployed = &world.state.services[service];
    deployed.rollout.is_none() && deployed.settled == Some(deployed.target)
}

/// Sets the probe results that the nodes send with their next reports.
pub(super) fn report_probes(world: &mut World, reaches: impl Fn(NodeId, NodeId) -> bool) {
    let ids: Vec<NodeId> = world.nodes.keys().copied().collect();
    let since = world.now;
    for node in world.nodes.values_mut() {
        let from = node.id;
        let peers = ids.iter().copied().filter(|to| *to != from);
        node.peers = peers.map(|to| peer_link(to, reaches(from, to), since)).collect();
    }
}

fn peer_link(peer: NodeId, is_reachable: bool, since: Timestamp) -> PeerLink {
    let status = match is_reachable {
        true => LinkStatus::Reachable,
        false => LinkStatus::Unreachable { since, failure: LinkFailure::Timeout },
    };
    PeerLink { node: peer, address: mesh_address(peer), relay: None, local_port: MESH_PORT, status }
}

pub(super) fn advance(world: &mut World, duration: Duration, check: impl Fn(&World)) {
    let until = world.now + duration;
    while world.now < until {
        world.advance(TICK);
        check(world);
    }
}

pub(super) fn settle(world: &mut World) {
    if !world.settle(WAIT_TIMEOUT) {
        world.fail(&format!("the cluster does not settle:\n{}", world.describe()));
    }
    world.check_settled();
}
