//! The simulator workload that disturbs one rollout: `web`, and in half of the seeds a `worker` that depends on it, on
//! three nodes.
//!
//! The seed's number selects the strategy, the phase and the first disturbance, so any [`COMBINATIONS`] consecutive seeds
//! cover them all. Up to two more disturbances follow at random. A seed ends as soon as the services have converged,
//! which keeps it short enough to run 100,000.

use std::time::Duration;

use orca_model::command::Command;
use orca_model::id::{NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::replica::Phase as ReplicaPhase;
use orca_model::report::waiting::WaitReason;
use orca_model::state::{Availability, DeployedService, Direction, Placement, PlacementState, State};
use rand::Rng;

use super::invariant::user_intent::PLACEMENT_TIMEOUT;
use super::{Faults, Setup, World, workload};

pub const COMBINATIONS: u64 = (STRATEGIES.len() * PHASES.len() * DISTURBANCES.len()) as u64;

const STRATEGIES: [&str; 5] = [
    "strategy = \"rolling\"",
    "strategy = \"recreate\"",
    "strategy = \"blue-green\"",
    "strategy = \"canary\"\ncanary_weight = 10",
    "strategy = \"canary\"\ncanary_weight = 50\nauto_promote = { after_secs = 2 }",
];

const PHASES: [Phase; 7] =
    [Phase::Accepted, Phase::Release, Phase::Starting, Phase::Ready, Phase::Draining, Phase::Returning, Phase::Done];

const DISTURBANCES: [Disturbance; 11] = [
    Disturbance::Scale,
    Disturbance::Stop,
    Disturbance::StopAndStart,
    Disturbance::Restart,
    Disturbance::Promote,
    Disturbance::Rollback,
    Disturbance::Drain,
    Disturbance::SecretChange,
    Disturbance::Deploy,
    Disturbance::NodeLoss,
    Disturbance::LeaderChange,
];

/// Shorter than any phase.
const TICK: Duration = Duration::from_millis(5);
/// Several times the ready timeout.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The revision whose rollout is disturbed.
const NEW_REVISION: Revision = Revision(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The deploy is in the log, and nothing is placed.
    Accepted,
    /// The release command, such as a migration, is running.
    Release,
    Starting,
    /// The first new replica is ready.
    Ready,
    /// An old replica is draining.
    Draining,
    /// The new revision has failed, and is being rolled back.
    Returning,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    Scale,
    Stop,
    StopAndStart,
    Restart,
    Promote,
    Rollback,
    Drain,
    SecretChange,
    Deploy,
    NodeLoss,
    LeaderChange,
}

/// The state of the simulation for one seed.
struct Run {
    world: World,
    web: ServiceName,
    strategy: &'static str,
    has_worker: bool,
    /// The image tag of the last deploy.
    tag: u32,
    /// At most one node is drained and at most one is lost, so that one node can always take replicas.
    drained: Option<NodeId>,
    lost: Option<NodeId>,
}

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let index = (seed % COMBINATIONS) as usize;
    let strategy = STRATEGIES[index % STRATEGIES.len()];
    let phase = PHASES[index / STRATEGIES.len() % PHASES.len()];
    let first = DISTURBANCES[index / (STRATEGIES.len() * PHASES.len())];

    let mut world = World::new(Setup { seed, nodes: 3, faults: Faults::default() });
    world.workload = "rollouts";
    world.invariants.intent.is_enforced = true;

    let web = world.service("app/web");
    let has_worker = world.rng.random_bool(0.5);
    let mut run = Run { world, web, strategy, has_worker, tag: 0, drained: None, lost: None };
    run.deploy("ok", None);
    run.wait_until("the first deploy", |run| run.is_settled() && run.deployed().settled.is_some());

    run.advance_to_phase(phase);
    run.disturb(first);
    for _ in 0..run.world.rng.random_range(0..3) {
        run.pause();
        let next = run.pick(&DISTURBANCES);
        run.disturb(next);
    }

    run.finish();
    run.world
}

impl Run {
    fn advance_to_phase(&mut self, phase: Phase) {
        let release = match phase {
            Phase::Release => self.pick(&[Some("ok"), Some("fail")]),
            Phase::Accepted => self.pick(&[None, Some("ok"), Some("fail")]),
            Phase::Starting | Phase::Ready | Phase::Draining | Phase::Returning | Phase::Done => {
                self.pick(&[None, None, Some("ok")])
            }
        };

        let behaviour = if phase == Phase::Returning { self.pick(&["crash", "unstable", "errs"]) } else { "ok" };
        self.deploy(behaviour, release);
        self.wait_until(&format!("the phase {phase:?}"), |run| {
            if matches!(phase, Phase::Draining | Phase::Done) {
                run.promote_if_waiting();
            }
            run.is_in_phase(phase)
        });
    }

    fn is_in_phase(&self, phase: Phase) -> bool {
        let mut placements = self.world.state.placements_of(&self.web);
        match phase {
            Phase::Accepted => true,
            Phase::Release => {
                placements.any(|(_, placement)| matches!(placement.state, PlacementState::RunOnce { .. }))
            }
            Phase::Starting => placements
                .any(|(_, placement)| placement.revision == NEW_REVISION && placement.state == PlacementState::Serve),
            Phase::Ready => {
                placements.any(|(id, placement)| placement.revision == NEW_REVISION && self.is_ready(id, placement))
            }
            Phase::Draining => placements
                .any(|(_, placement)| placement.revision != NEW_REVISION && placement.state != PlacementState::Serve),
            Phase::Returning => {
                self.deployed().rollout.as_ref().is_some_and(|rollout| rollout.direction != Direction::Forward)
            }
            Phase::Done => self.deployed().rollout.is_none(),
        }
    }

    fn disturb(&mut self, disturbance: Disturbance) {
        self.world.record(format!("disturbance: {disturbance:?}"));

        let service = self.web.clone();
        let command = match disturbance {
            Disturbance::Scale => Command::Scale { service, replicas: self.pick(&[1, 2, 3, 5]) },
            Disturbance::Stop => Command::Stop { service },
            Disturbance::StopAndStart => {
                self.disturb(Disturbance::Stop);
                self.pause();
                Command::Start { service }
            }
            Disturbance::Restart => Command::Restart { service, pull: false },
            Disturbance::Promote => Command::Promote { service, revision: None },
            Disturbance::Rollback => workload::rollback(&self.world, service),
            Disturbance::Drain => {
                let node = self.drained.unwrap_or_else(|| self.pick_node());
                self.drained = Some(node);
                Command::SetNodeAvailability { node, availability: Availability::Drain }
            }
            Disturbance::SecretChange => workload::set_secret(&self.world),
            Disturbance::Deploy => {
                let behaviour = self.pick(&["ok", "ok", "ok", "crash", "unstable"]);
                let release = self.pick(&[None, None, Some("ok"), Some("fail")]);
                return self.deploy(behaviour, release);
            }
            Disturbance::NodeLoss => {
                let node = self.lost.unwrap_or_else(|| self.pick_node());
                self.lost = Some(node);
                return self.world.cut_off(node);
            }
            Disturbance::LeaderChange => return self.world.change_leader(),
        };
        self.world.command(command);
    }

    /// Leaves time for the effects of the disturbances, then undoes those that block the rollout, and waits for the result.
    fn finish(&mut self) {
        if let Some(node) = self.lost {
            self.wait_until("the loss of the node", |run| run.world.state.nodes[&node].dead);
        }

        let deadline = self.world.now + PLACEMENT_TIMEOUT + Duration::from_secs(1);
        self.wait_until("the end of the rollout", |run| run.deployed().rollout.is_none() || run.world.now >= deadline);
        if let Some(node) = self.lost {
            self.world.heal(node);
        }

        self.world.command(Command::Start { service: self.web.clone() });
        if let Some(node) = self.drained {
            // This precedes any promotion, because a canary must not delay a drain.
            self.wait_until("the drain", |run| {
                run.world.state.placements_of(&run.web).all(|(_, placement)| placement.node != node)
            });
        }

        self.wait_until("the services to be as deployed", |run| {
            run.promote_if_waiting();
            run.is_settled()
        });

        self.world.check_settled();
    }

    /// Deploys new images for all services, and replaces any rollout in progress. `behaviour` is the image name, which
    /// selects how the simulated container behaves. `release` is the release command, if any.
    fn deploy(&mut self, behaviour: &str, release: Option<&str>) {
        self.tag += 1;
        let tag = self.tag;
        let strategy = self.strategy;
        let replicas = self.pick(&[1, 1, 2, 3]);
        let release = release.map(|command| format!("release.command = [\"{command}\"]\n")).unwrap_or_default();
        let strip = if tag.is_multiple_of(2) { "strip_prefix = \"/api\"\n" } else { "" };
        let timeouts = "[service.deploy]\nready_timeout_secs = 20\ndrain_timeout_secs = 1\n";
        let mut text = format!(
            "[[service]]\nname = \"web\"\nimage = \"{behaviour}:{tag}\"\nport = 80\nreplicas = {replicas}\n\
             routes = [\"/api/*\"]\nenv.KEY = \"${{secrets.KEY}}\"\n{strip}{release}{timeouts}{strategy}\n"
        );

        if self.has_worker {
            text += &format!(
                "[[service]]\nname = \"worker\"\nimage = \"ok:{tag}\"\nport = 80\ndepends_on = [\"web\"]\n{timeouts}"
            );
        }

        self.world.command(workload::deploy_command(workload::project(&text), false, true));
    }

    fn promote_if_waiting(&mut self) {
        let waiting = self.world.leader.as_ref().and_then(|leader| leader.waiting().get(&self.web));
        let is_waiting = waiting
            .is_some_and(|reasons| reasons.iter().any(|reason| matches!(reason, WaitReason::ForPromotion { .. })));
        if is_waiting && self.deployed().rollout.as_ref().is_some_and(|rollout| !rollout.promoted) {
            self.world.command(Command::Promote { service: self.web.clone(), revision: None });
        }
    }

    fn is_settled(&self) -> bool {
        let state = &self.world.state;
        let mut containers = self.world.nodes.values().flat_map(|node| node.runtime.containers.keys());
        state.services.iter().all(|(name, deployed)| is_fully_placed(state, name, deployed))
            && state.placements.iter().all(|(id, placement)| self.is_ready(*id, placement))
            && containers.all(|id| state.placements.contains_key(id))
    }

    fn is_ready(&self, id: ReplicaId, placement: &Placement) -> bool {
        let report = self.world.leader.as_ref().and_then(|leader| leader.inventory().replica(placement.node, id));
        placement.state == PlacementState::Serve && report.is_some_and(|report| report.phase == ReplicaPhase::Ready)
    }

    /// The node of one of the containers of `web`, or any node if it has none.
    fn pick_node(&mut self) -> NodeId {
        let mut nodes: Vec<NodeId> =
            self.world.state.placements_of(&self.web).map(|(_, placement)| placement.node).collect();
        if nodes.is_empty() {
            nodes.extend(self.world.nodes.keys());
        }
        self.pick(&nodes)
    }

    fn deployed(&self) -> &DeployedService {
        &self.world.state.services[&self.web]
    }

    fn wait_until(&mut self, description: &str, mut condition: impl FnMut(&mut Run) -> bool) {
        let deadline = self.world.now + WAIT_TIMEOUT;
        while !condition(self) {
            if self.world.now >= deadline {
                self.world.fail(&format!("timed out waiting for {description}:\n{}", self.world.describe()));
            }
            self.world.advance(TICK);
        }
    }

    fn pause(&mut self) {
        let millis = self.world.rng.random_range(0..3_000);
        self.world.advance(Duration::from_millis(millis));
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.world.rng.random_range(0..choices.len())]
    }
}

/// Whether the service has no rollout, and exactly the desired replicas of its current revision.
fn is_fully_placed(state: &State, name: &ServiceName, deployed: &DeployedService) -> bool {
    deployed.rollout.is_none()
        && state.placements_of(name).count() == deployed.desired_replicas() as usize
        && state.placements_of(name).all(|(_, placement)| placement.revision == deployed.template())
}
