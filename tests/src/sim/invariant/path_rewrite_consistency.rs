//! Each revision receives request paths in the form that it expects.

use crate::sim::World;

/// (26) The newest tables strip the prefix that each replica's own revision expects. The `rollouts` workload changes
/// `strip_prefix` only together with the image, so a replica's template has the expected value.
pub fn check(world: &World) {
    let Some(leader) = world.leader.as_ref().filter(|_| world.invariants.intent.is_enforced) else { return };
    for (name, upstream) in leader.desired_states().values().flat_map(|desired| &desired.tables.services) {
        let Some(deployed) = world.state.services.get(name) else { continue };
        for backend in &upstream.backends {
            let Some(record) = deployed.revisions.get(&backend.revision) else { continue };
            let rewrite = upstream.rewrites.get(&backend.revision);
            let stripped = rewrite.map_or(&upstream.edge.strip_prefix, |rewrite| &rewrite.strip_prefix);
            let replica = backend.replica;
            let expected = &record.spec.edge.strip_prefix;
            if stripped != expected {
                world.fail(&format!("{replica} of {name} expects the prefix {expected:?} stripped, not {stripped:?}"));
            }
        }
    }
}
