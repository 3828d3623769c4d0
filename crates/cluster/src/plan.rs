//! The planner: it computes the next changes from the replicated state and the latest reports. A [`Plan`] names its
//! parent, the generation that it was computed from, and is refused if that is no longer current. Applying a plan
//! requires no decisions. The plan is recomputed after every report, so a change of leader loses no progress.
//!
//! [`rollout`] computes the steps for one service, [`schedule`] chooses nodes, and [`route`] builds the routing tables.
//! [`changes`] and [`steady`] limit this work to the services that need it.
//! The other submodules each plan one feature. [`adopt`](crate::apply::adopt) applies the steps.

pub mod autoscale;
pub mod cause;
pub mod changes;
pub mod cron;
pub mod floating_address;
mod host_name;
pub mod job;
mod next;
pub mod outage;
pub mod probe_timeouts;
pub mod rebalance;
pub mod rollout;
pub mod route;
pub mod secret;
pub mod sleep;
pub mod spread;
pub mod steady;
pub mod version;
pub mod voters;

use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::step::Step;
use orca_model::id::{Generation, ReplicaId, ServiceName};
use orca_model::report::waiting::WaitReason;
use orca_model::route::Tables;
use orca_model::state::DeployedService;
use orca_model::time::{CLOCK_STEP_MIN, Timestamp};

use self::cause::Explain;
use crate::postgres::standby;
use crate::view::View;
use crate::{preview, schedule, volume};

/// Some of the state's services, in the order of their names.
pub type ServiceList<'a> = [(&'a ServiceName, &'a DeployedService)];

/// The next changes, and the reason why each unfinished service is waiting.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub parent: Generation,
    pub steps: Vec<Step>,
    pub waiting: SortedMap<ServiceName, Vec<WaitReason>>,
    /// The plan has steps for volumes, which must be applied before services can be planned. `waiting` and `converged`
    /// are therefore empty, and say nothing about the services.
    pub is_partial: bool,
    /// The services that were planned, and have neither a step nor a reason to wait.
    pub converged: Vec<ServiceName>,
}

/// The full plan, which considers every service. `explain` describes the failures of services to users, and
/// `default_min_healthy` is the `min_healthy_secs` of containers that do not set it.
pub fn plan(view: View<'_>, tables: &Tables, explain: Explain, default_min_healthy: Duration) -> Plan {
    let services: Vec<_> = view.state.services.iter().collect();
    plan_active(view, &services, tables, explain, default_min_healthy)
}

/// The same result as [`plan`], provided that all services except the `active` ones are [`steady`].
pub fn plan_active<'a>(
    view: View<'a>,
    active: &ServiceList<'a>,
    tables: &Tables,
    explain: Explain,
    default_min_healthy: Duration,
) -> Plan {
    let mut plan = Plan { parent: view.state.generation, ..Plan::default() };

    plan.update_nodes(view);
    if !plan.steps.is_empty() {
        // The next plan handles the effect on services, once the state contains the node change.
        return plan;
    }

    plan.update_clock(view);
    plan.update_tunnel_keys(view);
    plan.update_node_labels(view);
    plan.steps.extend(floating_address::next(view));

    // The promotion of a standby also replaces a missing volume, so standby steps take precedence over volume steps.
    let mut volume_steps = standby::next(view);
    if volume_steps.is_empty() {
        volume_steps = volume::plan::next(view);
    }
    if !volume_steps.is_empty() {
        plan.steps.append(&mut volume_steps);
        plan.is_partial = true;
        return plan;
    }

    plan.steps.append(&mut host_name::next(view));
    plan.update_services(view, active, tables, explain, default_min_healthy);
    plan.steps.append(&mut route::next(view, tables));
    plan.steps.append(&mut secret::next(view));

    // These steps may remove the services of a preview. They come last, because a removed service has no rollout for
    // another step to refer to.
    plan.steps.append(&mut preview::plan::next(view));
    plan
}

/// When the plan of one of these services would change with time alone, and why.
pub fn deadline(view: View<'_>, services: &ServiceList<'_>) -> Option<(Timestamp, &'static str)> {
    let deadlines = [rollout::deadline(view, services), cron::deadline(view, services), job::deadline(view, services)];
    deadlines.into_iter().flatten().min_by_key(|(at, _)| *at)
}

fn drained_replica(step: &Step) -> Option<ReplicaId> {
    if let Step::Drain { replica } = step { Some(*replica) } else { None }
}

impl Plan {
    /// Adds the steps and the wait reasons of these services.
    pub(crate) fn update_services<'a>(
        &mut self,
        view: View<'a>,
        services: &ServiceList<'a>,
        tables: &Tables,
        explain: Explain,
        default_min_healthy: Duration,
    ) {
        // All services share the capacity, so that two of them are not given the same free resources.
        let mut capacity = schedule::Capacity::new(view);
        for &(name, deployed) in services {
            let step_count_before = self.steps.len();
            let mut rollout_plan =
                rollout::next(view, name, deployed, tables, &mut capacity, explain, default_min_healthy);

            // Scheduled runs must not be assigned to the replicas that this plan drains.
            let leaving: SortedSet<ReplicaId> = rollout_plan.steps.iter().filter_map(drained_replica).collect();

            // The rollout's steps may delete the service, so the outcomes of its runs and jobs are recorded first.
            self.steps.append(&mut cron::next(view, name, deployed, &leaving, explain));
            let mut job_plan = job::next(view, name, deployed, &mut capacity, explain);
            self.steps.append(&mut job_plan.steps);
            self.steps.append(&mut rollout_plan.steps);

            let mut waiting = rollout_plan.waiting;
            waiting.append(&mut job_plan.waiting);
            if !waiting.is_empty() {
                self.waiting.insert(name.clone(), waiting);
            } else if self.steps.len() == step_count_before {
                self.converged.push(name.clone());
            }
        }
    }

    /// Records the offset of the leader's wall clock when it differs noticeably from the one in the state.
    fn update_clock(&mut self, view: View<'_>) {
        let clock = view.inventory.clock();
        let difference_ms = clock.offset_ms().abs_diff(view.state.wall_clock_offset_ms);
        if Duration::from_millis(difference_ms) >= CLOCK_STEP_MIN {
            self.steps.push(Step::RecordClock { offset_ms: clock.offset_ms(), clock_step: clock.last_step() });
        }
    }

    /// Copies the WireGuard keys that nodes report into the state. Only nodes with an address block in the overlay
    /// network need one.
    fn update_tunnel_keys(&mut self, view: View<'_>) {
        for node in view.state.overlay.blocks.keys().copied() {
            let Some(report) = view.inventory.node_report(node) else { continue };
            let Some(key) = report.facts.network.key else { continue };

            if view.state.overlay.keys.get(&node) != Some(&key) {
                self.steps.push(Step::SetTunnelKey { node, key });
            }
        }
    }

    /// Copies the labels that nodes report into the state. They are then part of its backup, from which a recovery
    /// gives them to the new machines.
    fn update_node_labels(&mut self, view: View<'_>) {
        for node in view.state.nodes.keys().copied() {
            let Some(report) = view.inventory.node_report(node) else { continue };
            let labels = &report.facts.labels;

            let has_changed = match view.state.recovery.node_labels.get(&node) {
                Some(recorded) => recorded != labels,
                None => !labels.is_empty(),
            };
            if has_changed {
                self.steps.push(Step::RecordNodeLabels { node, labels: labels.clone() });
            }
        }
    }

    /// Marks nodes as dead or alive, and removes a node that is ready to leave the cluster.
    fn update_nodes(&mut self, view: View<'_>) {
        for (id, node) in &view.state.nodes {
            let is_reachable =
                view.inventory.last_report_at(*id).is_some() && !view.inventory.is_unreachable(*id, view.now);
            if node.dead && is_reachable {
                self.steps.push(Step::MarkNodeAlive { node: *id });
            }
            if !node.dead && view.is_lost(*id) {
                self.steps.push(Step::MarkNodeDead { node: *id });
            }
        }

        // Remove one node at a time, so that the last server stays even if its removal was requested.
        for node in view.state.nodes.keys().copied() {
            if view.is_removable(node) && !floating_address::delays_removal(view, node) {
                self.steps.push(Step::Remove { node });
                break;
            }
        }
    }
}
