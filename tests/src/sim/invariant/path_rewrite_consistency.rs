//! Simulator invariant: each revision receives request paths in the form that it expects.

use crate::sim::World;

/// The leader's newest routing tables strip the prefix that each replica's own revision expects. This is checked only
/// in runs that change `strip_prefix` together with the image, so that the specification of a replica's revision has
/// the expected value.
pub fn check(world: &World) {
    let Some(leader) = world.leader.as_ref().filter(|_| world.invariants.intent.is_enforced) else { return };
    for (name, upstream) in leader.desired_states().values().flat_map(|desired| &desired.tables.services) {
        let Some(deployed) = world.state.services.get(name) else { continue };
        for backend in &upstream.backends {
            let Some(record) = deployed.revisions.get(&backend.revision) else { continue };
            let rewrite = upstream.revision_overrides.get(&backend.revision);
            let stripped = rewrite.map_or(&upstream.edge.strip_prefix, |rewrite| &rewrite.strip_prefix);
            let replica = backend.replica;
            let expected = &record.spec.edge.strip_prefix;
            if stripped != expected {
                world.fail(&format!("{replica} of {name} expects the prefix {expected:?} stripped, not {stripped:?}"));
            }
        }
    }
}
