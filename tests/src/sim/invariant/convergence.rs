//! Simulator invariant: without faults, the cluster converges on the desired state.

use orca_cluster::leader::Leader;
use orca_model::id::{Label, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::report::waiting::WaitReason;
use orca_model::spec::{Check, Service};
use orca_model::state::{DeployedService, PlacementState};

use crate::sim::World;

/// Once the simulated cluster is idle, every service is in its desired state: its rollout has finished, and it has the
/// desired number of ready replicas of its target revision. The exception is an image that cannot run, such as one
/// whose name makes the simulated container crash or never become ready.
pub fn check(world: &World) {
    let Some(leader) = &world.leader else {
        world.fail("nobody leads");
    };
    for (name, deployed) in &world.state.services {
        if deployed.removal.is_some_and(|removal| removal.awaits_route_handover) && awaits_route_takeover(leader, name)
        {
            continue;
        }
        if deployed.removal.is_some() {
            world.fail(&format!("{name} was removed and is still there"));
        }

        let image = match &deployed.spec().source {
            orca_model::spec::Source::Image(image) => image.as_str(),
            orca_model::spec::Source::Module(_) => "ok",
        };
        // The image name selects the simulated behaviour: `deaf` never becomes ready, and `fades` stops being ready.
        let can_run = !deployed.is_release_pending()
            && !["crash", "deaf", "missing", "fades", "unstable"].iter().any(|prefix| image.starts_with(prefix))
            && world.state.awaited_revision(name, deployed).is_none()
            && !image.contains("-stalls")
            && !has_failing_probe(deployed.spec())
            && deployed.spec().depends_on.iter().all(|dependency| has_ready_replica(world, &name.project, dependency));

        if deployed.rollout.is_some() && !deployed.stopped {
            world.fail(&format!("{name} is still being rolled out:\n{}", world.describe()));
        }
        if !can_run {
            continue;
        }

        let placements: Vec<_> = world
            .state
            .placements_of(name)
            .filter(|(_, placement)| placement.state != PlacementState::Standby)
            .collect();
        let ready_count = placements
            .iter()
            .filter(|(id, placement)| {
                placement.state == PlacementState::Serve
                    && placement.revision == deployed.template()
                    && leader
                        .inventory()
                        .replica(placement.node, *id)
                        .is_some_and(|report| report.phase == Phase::Ready)
            })
            .count();
        if ready_count != deployed.runnable_replicas() as usize || placements.len() != ready_count {
            world.fail(&format!("{name} is not as asked:\n{}", world.describe()));
        }

        if ready_count > 0 {
            super::one_run_per_due_time::check_settled(world, name, deployed);
        }
    }

    for (id, node) in &world.nodes {
        for replica in node.runtime.containers.keys() {
            if !world.state.placements.contains_key(replica) {
                world.fail(&format!("{id} still has a container of {replica}"));
            }
        }
    }
}

/// Whether the service remains because the one that takes over its routes does not become ready.
fn awaits_route_takeover(leader: &Leader, name: &ServiceName) -> bool {
    let waiting = leader.waiting().get(name);
    waiting.is_some_and(|reasons| reasons.iter().any(|reason| matches!(reason, WaitReason::ForRouteHandover { .. })))
}

/// Whether the readiness probe uses a path that never succeeds.
fn has_failing_probe(spec: &Service) -> bool {
    spec.readiness.as_ref().is_some_and(|probe| probe.check == Check::Http("/broken".to_owned()))
}

/// Whether a service that another depends on has a replica that serves, or has completed.
fn has_ready_replica(world: &World, project: &Label, service: &Label) -> bool {
    let name = ServiceName::new(project.clone(), service.clone());
    let Some(leader) = &world.leader else { return false };
    if world.state.services.get(&name).is_some_and(DeployedService::has_completed_replicas) {
        return true;
    }

    world.state.placements_of(&name).any(|(id, placement)| {
        placement.state == PlacementState::Serve
            && leader.inventory().replica(placement.node, id).is_some_and(|report| report.phase == Phase::Ready)
    })
}
