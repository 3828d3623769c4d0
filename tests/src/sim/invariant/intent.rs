//! The cluster converges on the configuration that users chose, which is derived here from their commands:
//!
//! - (21) Only `promote`, or a passed `auto_promote`, promotes a canary.
//! - (22) During a canary or a release command, each revision has the replicas that its traffic needs.
//! - (23) A count set by `scale` survives a rollback.
//! - (24) `rollback` returns to the last different configuration.
//! - (25) A dependant in the same deploy starts only after the new revision of its dependency has settled.
//!
//! A configuration is identified by its image, so these are checked only where every change deploys a new image.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use orca_model::command::Command;
use orca_model::command::step::Step;
use orca_model::id::{NodeId, ServiceName};
use orca_model::spec::{Service, Source, Strategy};
use orca_model::state::{Availability, Deployed, Direction, Placement, PlacementState, State};
use orca_model::time::Timestamp;

use crate::sim::World;

/// How long a missing replica may stay unplaced: a new leader first waits for the reports of all nodes.
pub const PLACED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Ledger {
    pub is_enforced: bool,
    services: BTreeMap<ServiceName, Intent>,
    orders: Vec<Order>,
}

#[derive(Debug, Default)]
struct Intent {
    /// The images that have settled, oldest first.
    served: Vec<String>,
    promoted: BTreeSet<String>,
    /// The count of the last `scale` since the last deploy.
    scaled: Option<u32>,
    /// A command of the current rollout found the service without replicas, so its release command runs alone.
    was_empty: bool,
    short_since: Option<Timestamp>,
}

/// An image of a dependant that must not start until the dependency settles on an image that is not in `served`.
#[derive(Debug)]
struct Order {
    dependant: ServiceName,
    image: String,
    dependency: ServiceName,
    served: Vec<String>,
}

/// After the last entry of the log has changed the state.
pub fn check_entry(world: &mut World, before: &State) {
    let Some(entry) = world.log.last().filter(|_| world.invariants.intent.is_enforced) else { return };
    if let Err(violation) = world.invariants.intent.follow(before, &world.state, &entry.command) {
        world.broken(&violation);
    }
}

/// (22), after every step.
pub fn check_capacity(world: &mut World) {
    let (state, now) = (&world.state, world.now);
    let is_cut_off = |node| world.nodes.get(&node).is_some_and(|node| node.cut_off);
    let violation = world.invariants.intent.services.iter_mut().find_map(|(name, intent)| {
        let shortage = intent.shortage(state, name).filter(|_| !awaits_scan(state, name, is_cut_off));
        intent.short_since = shortage.as_ref().map(|_| intent.short_since.unwrap_or(now));
        shortage.filter(|_| intent.short_since.is_some_and(|since| now.since(since) > PLACED_WITHIN))
    });
    if let Some(violation) = violation {
        world.broken(&format!("{violation}:\n{}", world.describe()));
    }
}

/// The successor of a single replica starts only when the old replica's node has reported whether it has data, or is dead.
fn awaits_scan(state: &State, name: &ServiceName, is_cut_off: impl Fn(NodeId) -> bool) -> bool {
    let deployed = &state.services[name];
    let is_awaited = |placement: &Placement| {
        placement.state == PlacementState::Serve
            && placement.revision != deployed.template()
            && is_cut_off(placement.node)
            && state.nodes.get(&placement.node).is_some_and(|node| !node.dead)
    };
    deployed.wanted() == 1 && state.placements_of(name).any(|(_, placement)| is_awaited(placement))
}

impl Ledger {
    fn follow(&mut self, before: &State, after: &State, command: &Command) -> Result<(), String> {
        for (name, now) in &after.services {
            let Some(was) = before.services.get(name) else { continue };
            let intent = self.services.entry(name.clone()).or_default();
            let is_empty = !after.placements_of(name).any(|(_, placement)| placement.state == PlacementState::Serve);
            intent.was_empty &= now.rollout.is_some();
            intent.was_empty |= is_empty && !matches!(command, Command::Adopt { .. });
            intent.follow_rollback(name, was, now, command)?;
            intent.follow_count(name, was, now, command)?;
            intent.follow_promotion(name, now, command)?;
        }
        self.note_orders(before, after, command);
        self.check_orders(before, after)
    }

    fn note_orders(&mut self, before: &State, after: &State, command: &Command) {
        let Command::PutServices(put) = command else { return };
        let name = |label| ServiceName::new(put.project.clone(), label);
        for (label, spec) in &put.services {
            let dependant = name(label.clone());
            if before.services.get(&dependant).is_some_and(|was| image(was.spec()) == image(spec)) {
                continue;
            }
            for needs in spec.depends_on.iter().filter(|needs| put.services.contains_key(*needs)) {
                let dependency = name(needs.clone());
                let served = self.services.get(&dependency).map(|intent| intent.served.clone()).unwrap_or_default();
                if !served.is_empty() && !served.contains(&image(after.services[&dependency].spec())) {
                    self.orders.push(Order { dependant: dependant.clone(), image: image(spec), dependency, served });
                }
            }
        }
    }

    /// (25)
    fn check_orders(&self, before: &State, after: &State) -> Result<(), String> {
        for Order { dependant, image: awaiting, dependency, served } in &self.orders {
            let is_early = self.services[dependency].served.iter().all(|settled| served.contains(settled));
            let mut new = after.placements_of(dependant).filter(|(id, _)| !before.placements.contains_key(id));
            let image_of = |placed: &Placement| image(&after.services[dependant].revisions[&placed.revision].spec);
            if is_early && new.any(|(_, placed)| image_of(placed) == *awaiting) {
                return Err(format!("{dependant} starts {awaiting} before the new revision of {dependency} serves"));
            }
        }
        Ok(())
    }
}

impl Intent {
    /// (21)
    fn follow_promotion(&mut self, name: &ServiceName, now: &Deployed, command: &Command) -> Result<(), String> {
        let is_promoted = match command {
            Command::Promote { service } => service == name,
            Command::Adopt { steps, .. } => {
                now.spec().deploy.auto_promote.is_some()
                    && steps.iter().any(|step| matches!(step, Step::Promote { service, .. } if service == name))
            }
            _ => false,
        };
        if is_promoted {
            self.promoted.insert(image(now.spec()));
        }
        let Some(record) = now.settled_record() else { return Ok(()) };
        let settled = image(&record.spec);
        let is_allowed = self.served.is_empty() || self.served.contains(&settled) || self.promoted.contains(&settled);
        if !is_allowed && matches!(record.spec.deploy.strategy, Strategy::Canary { .. }) {
            return Err(format!("the canary {settled} of {name} took over without a promotion"));
        }
        if self.served.last() != Some(&settled) {
            self.served.push(settled);
        }
        Ok(())
    }

    /// (23)
    fn follow_count(
        &mut self,
        name: &ServiceName,
        was: &Deployed,
        now: &Deployed,
        command: &Command,
    ) -> Result<(), String> {
        let count = now.spec().replicas;
        match (command, self.scaled) {
            (Command::Scale { service, replicas }, _) if service == name => self.scaled = Some(*replicas),
            (Command::PutServices(_), _) if was.target != now.target => self.scaled = None,
            (_, Some(scaled)) if scaled != count && image(was.spec()) != image(now.spec()) => {
                return Err(format!("{name} was scaled to {scaled} replicas, and a rollback leaves {count}"));
            }
            // The scaling itself has failed or was cancelled.
            (_, Some(scaled)) if scaled != count => self.scaled = None,
            _ => {}
        }
        Ok(())
    }

    /// (24)
    fn follow_rollback(
        &self,
        name: &ServiceName,
        was: &Deployed,
        now: &Deployed,
        command: &Command,
    ) -> Result<(), String> {
        if !matches!(command, Command::Rollback { service, .. } if service == name) {
            return Ok(());
        }
        let (from, to) = (image(was.spec()), image(now.spec()));
        let Some(expected) = self.served.iter().rev().find(|served| **served != from) else { return Ok(()) };
        // A revision that was deployed while the service was stopped is a configuration too, but has never served.
        if to == from || to != *expected && self.served.contains(&to) {
            return Err(format!("the rollback of {name} from {from} returns to {to} instead of {expected}"));
        }
        Ok(())
    }

    /// The revision that has too few replicas on usable nodes, while a canary or a release command holds the rollout.
    fn shortage(&self, state: &State, name: &ServiceName) -> Option<String> {
        let deployed = state.services.get(name).filter(|it| it.wanted() > 0 && !it.is_proven())?;
        let rollout = deployed.rollout.as_ref().filter(|rollout| rollout.direction == Direction::Forward)?;
        let spec = deployed.spec();
        let placements = || state.placements_of(name).map(|(_, placement)| placement);
        let is_leaving = |placement: &Placement| {
            matches!(placement.state, PlacementState::Drain { .. } | PlacementState::Stop { .. })
        };
        // Nothing starts while a dependency is unavailable, or before a stop-first predecessor has stopped.
        if !spec.depends_on.is_empty() || spec.is_swapped() && placements().any(is_leaving) {
            return None;
        }
        let canaries = match spec.deploy.strategy {
            _ if deployed.is_unreleased() && self.was_empty => return None,
            _ if deployed.is_unreleased() => 0,
            Strategy::Canary { weight } if !rollout.promoted => (spec.replicas * u32::from(weight)).div_ceil(100),
            Strategy::Canary { .. } | Strategy::Rolling | Strategy::Recreate | Strategy::BlueGreen => return None,
        };
        let stable = self.scaled.unwrap_or(deployed.settled_record()?.spec.replicas);
        let is_usable = |placement: &&Placement| {
            placement.state == PlacementState::Serve
                && state.nodes.get(&placement.node).is_some_and(|node| !node.dead && node.duty == Availability::Serve)
        };
        let usable = || placements().filter(is_usable);
        let new = usable().filter(|placement| placement.revision == deployed.template()).count();
        let old = usable().count() - new;
        (old < stable as usize || new < canaries as usize)
            .then(|| format!("{name} has {old} of {stable} old replicas and {new} of {canaries} new ones"))
    }
}

fn image(spec: &Service) -> String {
    match &spec.source {
        Source::Image(image) => image.clone(),
        Source::Module(module) => module.path.clone(),
    }
}
