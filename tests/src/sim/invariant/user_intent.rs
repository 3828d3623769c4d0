//! Simulator invariants: the cluster converges on the configuration that users chose, as derived from their commands:
//!
//! - (21) Only `promote`, or a passed `auto_promote`, promotes a canary.
//! - (22) During a canary or a release command, each revision has the replicas that its traffic needs.
//! - (23) A count set by `scale` survives a rollback.
//! - (24) `rollback` returns to the last different configuration.
//! - (25) A dependant in the same deploy starts only after the new revision of its dependency has settled.
//!
//! A configuration is identified by its image, so these are checked only where every change deploys a new image.

use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::Command;
use orca_model::command::step::Step;
use orca_model::id::{NodeId, ServiceName};
use orca_model::spec::{Service, Source, Strategy};
use orca_model::state::{Availability, DeployedService, Direction, Placement, PlacementState, State};
use orca_model::time::Timestamp;

use crate::sim::World;

/// How long a missing replica may stay unplaced: a new leader first waits for the reports of all nodes.
pub const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Tracker {
    pub is_enforced: bool,
    services: SortedMap<ServiceName, Intent>,
    start_orders: Vec<StartOrder>,
}

/// What users have requested for one service, as derived from their commands.
#[derive(Debug, Default)]
struct Intent {
    /// The images that have settled, oldest first.
    settled_images: Vec<String>,
    /// The images whose canary was promoted.
    promoted: SortedSet<String>,
    /// The count of the last `scale` since the last deploy.
    scaled_count: Option<u32>,
    /// A command of the current rollout found the service without replicas, so its release command runs alone.
    was_empty: bool,
    /// Since when a revision has had too few replicas.
    shortage_since: Option<Timestamp>,
}

/// An image of a dependant that must not start until the dependency settles on an image that is not in
/// `settled_images`.
#[derive(Debug)]
struct StartOrder {
    dependant: ServiceName,
    image: String,
    dependency: ServiceName,
    settled_images: Vec<String>,
}

/// The description of a violated invariant.
#[derive(Debug)]
struct Violation(String);

/// Checks (21) and (23) to (25) after the last entry of the log has changed the state.
pub fn check_entry(world: &mut World, before: &State) {
    let Some(entry) = world.log.last().filter(|_| world.invariants.intent.is_enforced) else { return };
    if let Err(Violation(violation)) = world.invariants.intent.check_command(before, &world.state, &entry.command) {
        world.fail(&violation);
    }
}

/// Checks (22) after every step.
pub fn check_capacity(world: &mut World) {
    let state = &world.state;
    let now = world.now;
    let is_cut_off = |node| world.nodes.get(&node).is_some_and(|node| node.cut_off);
    let violation = world.invariants.intent.services.iter_mut().find_map(|(name, intent)| {
        let shortage = intent.shortage(state, name).filter(|_| !awaits_scan(state, name, is_cut_off));
        intent.shortage_since = shortage.as_ref().map(|_| intent.shortage_since.unwrap_or(now));
        shortage.filter(|_| intent.shortage_since.is_some_and(|since| now.since(since) > PLACEMENT_TIMEOUT))
    });

    if let Some(violation) = violation {
        world.fail(&format!("{violation}:\n{}", world.describe()));
    }
}

/// Whether a service's only replica is on a cut-off node. Its successor starts only when that node has scanned its
/// volumes and reported whether the replica has data, or is declared dead.
fn awaits_scan(state: &State, name: &ServiceName, is_cut_off: impl Fn(NodeId) -> bool) -> bool {
    let deployed = &state.services[name];
    deployed.desired_replicas() == 1
        && state.placements_of(name).any(|(_, placement)| {
            placement.state == PlacementState::Serve
                && placement.revision != deployed.template()
                && is_cut_off(placement.node)
                && state.nodes.get(&placement.node).is_some_and(|node| !node.dead)
        })
}

impl Tracker {
    fn check_command(&mut self, before: &State, after: &State, command: &Command) -> Result<(), Violation> {
        for (name, current) in &after.services {
            let Some(previous) = before.services.get(name) else { continue };
            let intent = self.services.entry(name.clone()).or_default();
            let is_empty = !after.placements_of(name).any(|(_, placement)| placement.state == PlacementState::Serve);
            intent.was_empty &= current.rollout.is_some();
            intent.was_empty |= is_empty && !matches!(command, Command::ApplyPlan { .. });
            intent.check_rollback(name, previous, current, command)?;
            intent.check_count(name, previous, current, command)?;
            intent.check_promotion(name, current, command)?;
        }

        self.record_start_orders(before, after, command);
        self.check_start_orders(before, after)
    }

    fn record_start_orders(&mut self, before: &State, after: &State, command: &Command) {
        let Command::PutServices(put) = command else { return };
        let name = |label| ServiceName::new(put.project.clone(), label);
        for (label, spec) in &put.services {
            let dependant = name(label.clone());
            if before.services.get(&dependant).is_some_and(|previous| image(previous.spec()) == image(spec)) {
                continue;
            }

            for dependency_label in
                spec.depends_on.iter().filter(|dependency_label| put.services.contains_key(*dependency_label))
            {
                let dependency = name(dependency_label.clone());
                let settled_images =
                    self.services.get(&dependency).map(|intent| intent.settled_images.clone()).unwrap_or_default();
                if !settled_images.is_empty() && !settled_images.contains(&image(after.services[&dependency].spec())) {
                    self.start_orders.push(StartOrder {
                        dependant: dependant.clone(),
                        image: image(spec),
                        dependency,
                        settled_images,
                    });
                }
            }
        }
    }

    /// Checks (25): no dependant starts before its dependency has settled.
    fn check_start_orders(&self, before: &State, after: &State) -> Result<(), Violation> {
        for StartOrder { dependant, image: awaiting_image, dependency, settled_images } in &self.start_orders {
            let is_early =
                self.services[dependency].settled_images.iter().all(|settled| settled_images.contains(settled));
            let mut new = after.placements_of(dependant).filter(|(id, _)| !before.placements.contains_key(id));
            let image_of = |placed: &Placement| image(&after.services[dependant].revisions[&placed.revision].spec);
            if is_early && new.any(|(_, placed)| image_of(placed) == *awaiting_image) {
                return Err(Violation(format!(
                    "{dependant} starts {awaiting_image} before the new revision of {dependency} serves"
                )));
            }
        }

        Ok(())
    }
}

impl Intent {
    /// Records promotions and settled images, and checks (21).
    fn check_promotion(
        &mut self,
        name: &ServiceName,
        current: &DeployedService,
        command: &Command,
    ) -> Result<(), Violation> {
        let is_promoted = match command {
            Command::Promote { service, .. } => service == name,
            Command::ApplyPlan { steps, .. } => {
                current.spec().deploy.auto_promote.is_some()
                    && steps.iter().any(|step| matches!(step, Step::Promote { service, .. } if service == name))
            }
            _ => false,
        };
        if is_promoted {
            self.promoted.insert(image(current.spec()));
        }

        let Some(record) = current.settled_record() else { return Ok(()) };
        let settled = image(&record.spec);
        let is_allowed = self.settled_images.is_empty()
            || self.settled_images.contains(&settled)
            || self.promoted.contains(&settled);
        if !is_allowed && matches!(record.spec.deploy.strategy, Strategy::Canary { .. }) {
            return Err(Violation(format!("the canary {settled} of {name} took over without a promotion")));
        }

        if self.settled_images.last() != Some(&settled) {
            self.settled_images.push(settled);
        }
        Ok(())
    }

    /// Records the count of each `scale`, and checks (23).
    fn check_count(
        &mut self,
        name: &ServiceName,
        previous: &DeployedService,
        current: &DeployedService,
        command: &Command,
    ) -> Result<(), Violation> {
        let count = current.spec().replicas;
        match (command, self.scaled_count) {
            (Command::Scale { service, replicas }, _) if service == name => self.scaled_count = Some(*replicas),
            (Command::PutServices(_), _) if previous.target != current.target => self.scaled_count = None,
            (_, Some(scaled)) if scaled != count && image(previous.spec()) != image(current.spec()) => {
                return Err(Violation(format!(
                    "{name} was scaled to {scaled} replicas, and a rollback leaves {count}"
                )));
            }
            // The scaling itself has failed or was cancelled.
            (_, Some(scaled)) if scaled != count => self.scaled_count = None,
            _ => {}
        }

        Ok(())
    }

    /// Checks (24): a rollback returns to the last different image that has settled.
    fn check_rollback(
        &self,
        name: &ServiceName,
        previous: &DeployedService,
        current: &DeployedService,
        command: &Command,
    ) -> Result<(), Violation> {
        if !matches!(command, Command::Rollback { service, .. } if service == name) {
            return Ok(());
        }

        let from = image(previous.spec());
        let to = image(current.spec());
        let Some(expected) = self.settled_images.iter().rev().find(|settled| **settled != from) else { return Ok(()) };
        // A revision that was deployed while the service was stopped is a configuration too, but has never served.
        if to == from || to != *expected && self.settled_images.contains(&to) {
            return Err(Violation(format!("the rollback of {name} from {from} returns to {to} instead of {expected}")));
        }

        Ok(())
    }

    /// The revision that has too few replicas on usable nodes, while a canary or a release command holds the rollout.
    fn shortage(&self, state: &State, name: &ServiceName) -> Option<String> {
        let deployed = state
            .services
            .get(name)
            .filter(|deployed| deployed.desired_replicas() > 0 && !deployed.target_uses_settled_template())?;
        let rollout = deployed.rollout.as_ref().filter(|rollout| rollout.direction == Direction::Forward)?;
        let spec = deployed.spec();
        let placements = || state.placements_of(name).map(|(_, placement)| placement);
        // Nothing starts while a dependency is unavailable, or before a stop-first predecessor has stopped.
        if !spec.depends_on.is_empty() || spec.stops_before_replacement() && placements().any(is_leaving) {
            return None;
        }

        let canaries = match spec.deploy.strategy {
            _ if deployed.is_release_pending() && self.was_empty => return None,
            _ if deployed.is_release_pending() => 0,
            Strategy::Canary { weight } if !rollout.promoted => (spec.replicas * u32::from(weight)).div_ceil(100),
            Strategy::Canary { .. } | Strategy::Rolling | Strategy::Recreate | Strategy::BlueGreen => return None,
        };

        let stable = self.scaled_count.unwrap_or(deployed.settled_record()?.spec.replicas);
        let usable = || placements().filter(|placement| is_usable(state, placement));
        let new = usable().filter(|placement| placement.revision == deployed.template()).count();
        let old = usable().count() - new;
        (old < stable as usize || new < canaries as usize)
            .then(|| format!("{name} has {old} of {stable} old replicas and {new} of {canaries} new ones"))
    }
}

fn is_leaving(placement: &Placement) -> bool {
    matches!(placement.state, PlacementState::Drain { .. } | PlacementState::Stop { .. })
}

/// Whether the replica serves on a node that is alive and not drained.
fn is_usable(state: &State, placement: &Placement) -> bool {
    placement.state == PlacementState::Serve
        && state.nodes.get(&placement.node).is_some_and(|node| !node.dead && node.availability == Availability::Serve)
}

fn image(spec: &Service) -> String {
    match &spec.source {
        Source::Image(image) => image.clone(),
        Source::Module(module) => module.path.clone(),
    }
}
