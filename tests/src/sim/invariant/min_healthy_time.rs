//! Simulator invariant: a revision is accepted only after it has stayed healthy for its minimum time.

use orca_model::spec::Source;

use crate::sim::World;

/// A revision that crashes within `min_healthy_secs` never becomes the service's settled (accepted) revision.
/// Containers of the simulated image `unstable` crash a few seconds after they become ready.
pub fn check(world: &World) {
    for (name, deployed) in &world.state.services {
        let Some(settled) = deployed.settled_record() else { continue };
        let is_unstable = matches!(&settled.spec.source, Source::Image(image) if image.starts_with("unstable"));

        if is_unstable && !settled.spec.min_healthy(world.default_min_healthy).is_zero() {
            world.fail(&format!("{name} has settled on a revision that crashes:\n{}", world.describe()));
        }
    }
}
