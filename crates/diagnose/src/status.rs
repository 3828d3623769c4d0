//! Computes the [status that clients see](orca_model::status) from the replicated state and the latest reports. The
//! CLI, the API and the tests all use this module, so they always agree.
//!
//! A [`View`] combines both sources. Its `state` has what should run, including a *placement* for each replica, which
//! assigns it to a node. Its `inventory` has what the nodes have last reported. `waiting` has the reasons for which the
//! leader's planner makes no progress with a service, such as a lack of capacity.
//!
//! The times in a view come from the cluster's internal clock. Those that users see are converted to wall-clock times
//! with `view.inventory.clock().at(..)`.

pub mod attempt;
pub mod disk;
pub mod moves;

use std::time::Duration;

use orca_cluster::nat;
use orca_cluster::view::View;
use orca_model::collections::SortedMap;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::postgres::standby::report::PostgresReport;
use orca_model::report::network::{NetworkReport, PeerPathKind};
use orca_model::report::replica::{CRASH_LOOP_AFTER, Cause, Exit, Phase, ProbeKind, ReplicaError, ReplicaReport};
use orca_model::report::traffic::InFlight;
use orca_model::report::waiting::WaitReason;
use orca_model::spec::{Source, Strategy};
use orca_model::state::{DeployedService, Direction, Node, Placement, PlacementState, Receipt, State};
use orca_model::status::public_dns::{PublicName, PublishedAddress};
use orca_model::status::{
    NodeCondition, NodePaths, NodeStatus, ReplicaStatus, RolloutStatus, ServiceState, ServiceStatus, Status,
};

use crate::certificate::status::HttpsHosts;
use crate::replica::is_recycling;
use crate::{autoscale, backup, postgres, symptom, volume, why};

/// The full status as of `view.now`, with wall-clock times. `waiting` comes from the leader's last plan.
pub fn status(view: View<'_>, waiting: &SortedMap<ServiceName, Vec<WaitReason>>) -> Status {
    status_of(view, waiting, |_| true)
}

/// The status of the cluster with only the selected services.
pub fn status_of(
    view: View<'_>,
    waiting: &SortedMap<ServiceName, Vec<WaitReason>>,
    is_selected: impl Fn(&ServiceName) -> bool,
) -> Status {
    let selected = view.state.services.iter().filter(|(name, _)| is_selected(name));
    let https_hosts = HttpsHosts::new(view.state);
    let services =
        selected.map(|(name, deployed)| service_with_routes(view, name, deployed, waiting, &https_hosts)).collect();
    let cluster = view.state.cluster.as_ref();

    Status {
        cluster: cluster.map(|cluster| cluster.name.to_string()).unwrap_or_default(),
        cluster_id: cluster.map(|cluster| cluster.id.clone()).unwrap_or_default(),
        rehearsal: view.state.recovery.is_rehearsal,
        generation: view.state.generation,
        at: view.wall_time(),
        nodes: nodes(view),
        removed_nodes: view.state.removed_nodes.iter().map(|(_, name)| name.clone()).collect(),
        // Public DNS names may belong to any project, so the caller adds them if the client may see them.
        public_dns: Vec::new(),
        services,
        health: None,
    }
}

/// The names that the cluster maintains in public DNS, each with its published addresses.
pub fn public_names(state: &State) -> Vec<PublicName> {
    let Some(settings) = state.active_public_dns() else { return Vec::new() };

    let mut names = Vec::new();
    for name in &settings.names {
        let mut addresses = Vec::new();
        for record_type in &settings.types {
            let Some(records) = state.published_records(name, *record_type) else { continue };
            for (address, node) in &records.addresses {
                let node = node.map(|node| state.node_name(node));
                addresses.push(PublishedAddress { address: *address, node });
            }
        }
        names.push(PublicName { name: name.clone(), addresses });
    }

    names
}

/// The status of every node.
pub fn nodes(view: View<'_>) -> Vec<NodeStatus> {
    view.state.nodes.iter().map(|(id, node)| node_status(view, *id, node)).collect()
}

fn node_status(view: View<'_>, id: NodeId, node: &Node) -> NodeStatus {
    let condition = if node.dead {
        NodeCondition::Dead
    } else if view.inventory.last_report_at(id).is_none() {
        NodeCondition::NotReported
    } else if view.inventory.is_unreachable(id, view.now) {
        NodeCondition::Suspect
    } else {
        NodeCondition::Alive
    };

    // A node is restarting if it has announced a restart. A newly started server also assumes this of nodes that have
    // never contacted it, so the status requires a contact.
    let last_contact_at = view.inventory.last_contact_at(id);
    let is_restarting = !node.dead && view.inventory.is_restarting(id) && last_contact_at.is_some();

    let replica_count = view.state.placements.values().filter(|placement| placement.node == id).count();

    // Two replicas may have the same GPU, for example while one of them is being prepared. The older one is listed.
    let mut assigned_gpus = SortedMap::new();
    for (replica, placement) in view.state.placements.iter().filter(|(_, placement)| placement.node == id) {
        for gpu in &placement.gpus {
            assigned_gpus.entry(gpu.clone()).or_insert(*replica);
        }
    }

    // `facts` is what the node reports about itself. Its `network` part identifies peers by id, so it is removed here
    // and shown as `paths`, with node names.
    let mut facts = view.inventory.node_report(id).map(|node_report| node_report.facts.clone());
    let network = facts.as_mut().map(|facts| std::mem::take(&mut facts.network)).unwrap_or_default();

    let floating = &view.state.floating_address;
    let floating_addresses =
        if floating.holder == Some(id) { floating.addresses.iter().copied().collect() } else { Vec::new() };

    NodeStatus {
        id,
        name: node.name.clone(),
        address: node.address.clone(),
        public_address: nat::public_address(view, id).to_owned(),
        floating_addresses,
        role: node.role,
        witness: node.witness,
        availability: node.availability,
        votes: view.inventory.is_voter(id).unwrap_or(false),
        // The leader fills this in.
        is_leader: false,
        condition,
        restarting: is_restarting,
        cut_off: why::is_cut_off_from_leader(view, id),
        tunnel_responds: node.dead && view.is_reached_through_tunnel(id),
        last_contact_at: last_contact_at.map(|at| view.inventory.clock().at(at)),
        replicas: u32::try_from(replica_count).unwrap_or(u32::MAX),
        pinned_services: view.state.services_pinned_to(id).cloned().collect(),
        cluster_version: view.state.version,
        facts,
        paths: paths(view, id, network),
        assigned_gpus,
    }
}

/// How the traffic of a node reaches each of its peers, which are identified by name.
fn paths(view: View<'_>, node: NodeId, mut report: NetworkReport) -> NodePaths {
    // The mesh, which carries the cluster's control traffic, is the fallback path to a peer. If a third node relays the
    // mesh link, that replaces the reported reason for the fallback.
    let links = view.inventory.node_report(node).into_iter().flat_map(|node_report| &node_report.facts.peers);
    for link in links {
        if let Some(relay) = link.relay
            && let Some(path) = report.peers.get_mut(&link.node)
            && path.kind == PeerPathKind::Mesh
        {
            path.reason = Some(format!(
                "NAT prevents a direct connection, so {} relays the traffic; for a direct one, forward UDP ports 6881 to \
                 6885 to one of the nodes",
                view.state.node_name(relay)
            ));
        }
    }

    let mut peers = SortedMap::new();
    for (id, path) in report.peers {
        // The report may still list a peer that has been removed.
        if let Some(peer) = view.state.nodes.get(&id) {
            peers.insert(peer.name.clone(), path);
        }
    }

    NodePaths { peers, ports: report.ports, services: report.services }
}

/// The complete status of a service, as clients receive it.
pub fn service_with_routes(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &SortedMap<ServiceName, Vec<WaitReason>>,
    https_hosts: &HttpsHosts<'_>,
) -> ServiceStatus {
    let status = service(view, name, deployed, waiting.get(name).map_or(&[], Vec::as_slice));
    ServiceStatus { https_routes: https_hosts.routes(deployed.spec()), ..status }
}

/// The status of a service without its `https_routes`, which depend on all other services. [`service_with_routes`] adds
/// them.
pub fn service(
    view: View<'_>,
    name: &ServiceName,
    deployed: &DeployedService,
    waiting: &[WaitReason],
) -> ServiceStatus {
    let spec = deployed.spec();
    let replicas: Vec<ReplicaStatus> =
        view.state.placements_of(name).map(|(id, placement)| replica_status(view, id, placement)).collect();
    let has_unreachable_node = view.state.placements_of(name).any(|(_, placement)| {
        placement.state == PlacementState::Serve && view.inventory.is_unreachable(placement.node, view.now)
    });
    let ready = replicas.iter().filter(|replica| is_ready(view, replica)).count();
    let ready = u32::try_from(ready).unwrap_or(u32::MAX);

    let ready_timeout = ready_timeout(view, name, deployed);
    let rollout = deployed.rollout.as_ref().map(|rollout| RolloutStatus {
        to: rollout.to,
        from: rollout.from,
        started: view.inventory.clock().at(rollout.started),
        is_rollback: rollout.direction != Direction::Forward,
        reason: match &rollout.direction {
            Direction::Forward => None,
            Direction::Back { reason } => Some(reason.cause.clone()),
        },
        ready_timeout_secs: ready_timeout.as_secs(),
    });

    // Usually a rollout waits until every proxy has the routing tables with the new replicas. In a cluster that was
    // restored from a backup, replicas start without a rollout, so that wait is added here. Only such a cluster has
    // `incarnations`.
    let is_restored = !view.state.recovery.incarnations.is_empty();
    let awaits_proxies = is_restored && rollout.is_none() && ready > 0 && !view.all_nodes_use_latest_tables();
    let mut wait_reasons = waiting.to_vec();
    if awaits_proxies {
        wait_reasons.push(WaitReason::ForProxies);
    }

    ServiceStatus {
        name: name.clone(),
        state: service_state(deployed, &replicas, ready, waiting, has_unreachable_node, ready_timeout),
        source: match &spec.source {
            Source::Image(image) => image.clone(),
            Source::Module(module) => module.path.clone(),
        },
        module: spec.is_module(),
        job: spec.job.is_some(),
        revision: deployed.target,
        digest: deployed.target_record().digest.clone(),
        // A volume that only one container may use at a time overrides the configured strategy.
        strategy: if view.state.has_exclusive_data(name) || view.state.is_declared_exclusive(name) {
            Strategy::Recreate
        } else {
            spec.deploy.strategy
        },
        pinned_by: volume::status::pinning_volumes(view.state, name, deployed),
        standby: postgres::status::status(view, name).map(Box::new),
        source_commit: source_commit(deployed),
        outdated_secrets: view.state.outdated_secrets(name).into_iter().collect(),
        desired_replicas: deployed.desired_replicas(),
        is_sleeping: deployed.is_asleep(),
        completed_replicas: deployed.completed_replicas(),
        autoscale: autoscale::status(view, name, deployed),
        ready,
        routes: spec.routes.iter().map(ToString::to_string).collect(),
        https_routes: Vec::new(),
        ports: spec.expose.keys().map(|port| (*port, view.port(*port))).collect(),
        schedules: deployed.schedules.clone(),
        backups: backup::status::of_service(view.state, name, deployed),
        unprotected_volumes: backup::protection::unprotected_volumes(view.state, name, view.wall_time()),
        rollout,
        waiting: wait_reasons,
        diagnosis: why::why(view, name, waiting),
        severity: None,
        recent_traffic: view.recent_window(name).unwrap_or_default(),
        requests: symptom::summary(view, name),
        last_receipt: deployed.receipts.back().map(Receipt::without_counters),
        replicas,
    }
}

/// A scale or a restart has no commit of its own, so the first revision with the same image has it.
fn source_commit(deployed: &DeployedService) -> Option<orca_model::operation::deploy::SourceCommit> {
    let spec = deployed.spec();
    spec.build.as_ref().filter(|build| build.repo.is_none())?;
    let mut same_image = deployed.revisions.values().filter(|record| record.spec.source == spec.source);
    same_image.find_map(|record| record.commit.clone())
}

/// Whether a replica receives new requests.
fn is_ready(view: View<'_>, replica: &ReplicaStatus) -> bool {
    if !should_serve(replica) || replica.phase != Phase::Ready {
        return false;
    }

    // PostgreSQL may pass its probe before it accepts clients.
    let postgres = view.inventory.replica(replica.node, replica.id).and_then(|report| report.postgres.as_deref());
    postgres.is_none_or(PostgresReport::accepts_clients)
}

/// Whether a replica is expected to receive new requests once it is ready.
fn should_serve(replica: &ReplicaStatus) -> bool {
    !replica.leaving && !replica.is_standby()
}

/// The time that a starting replica of the service has to become ready. The start period, which an image may declare
/// for its health check, is added to the configured timeout.
pub fn ready_timeout(view: View<'_>, name: &ServiceName, deployed: &DeployedService) -> Duration {
    let reports =
        view.state.placements_of(name).filter_map(|(id, placement)| view.inventory.replica(placement.node, id));
    let start_period = reports.map(ReplicaReport::start_period).max().unwrap_or_default();

    deployed.spec().deploy.ready_timeout + start_period
}

fn replica_status(view: View<'_>, id: ReplicaId, placement: &Placement) -> ReplicaStatus {
    let report = view.inventory.replica(placement.node, id);
    // These are wall-clock times, because they are shown to users.
    let wall_time = |at| view.inventory.clock().at(at);

    // If the node no longer reports, or has not yet reported to this leader, the phase of the replica is unknown.
    let is_dead = view.state.nodes.get(&placement.node).is_none_or(|node| node.dead);
    let is_unreachable = view.inventory.is_unreachable(placement.node, view.now);
    let has_reported = view.inventory.last_report_at(placement.node).is_some();
    let is_unknown = is_dead || is_unreachable || !has_reported;

    // The proxy of any node may have requests in flight to this replica.
    let mut in_flight = InFlight::default();
    for (_, node_report) in view.inventory.all() {
        if let Some(counts) = node_report.traffic.in_flight.get(&id) {
            in_flight.requests += counts.requests;
            in_flight.upgraded += counts.upgraded;
        }
    }

    // A recycling worker exits regularly to release memory. It has not failed, so its restart is not shown as an error.
    let current_error = report.filter(|report| !is_recycling(report)).and_then(|report| report.current_error.clone());

    ReplicaStatus {
        id,
        node: placement.node,
        node_name: view.state.nodes.get(&placement.node).map(|node| node.name.clone()).unwrap_or_default(),
        revision: placement.revision,
        phase: if is_unknown { Phase::Unknown } else { report.map_or(Phase::Pending, |report| report.phase) },
        leaving: match placement.state {
            PlacementState::Serve | PlacementState::Standby | PlacementState::Prepare => false,
            // These replicas receive no new requests.
            PlacementState::Drain { .. } | PlacementState::Stop { .. } | PlacementState::RunOnce { .. } => true,
        },
        since: wall_time(report.map_or(placement.since, |report| report.since)),
        placed: wall_time(placement.since),
        address: report.and_then(ReplicaReport::service_address),
        restarts: report.map_or(0, |report| report.restarts),
        failures: report.map_or(0, |report| report.failures),
        last_exit: report
            .and_then(|report| report.last_exit.clone())
            .map(|exit| Exit { at: wall_time(exit.at), ..exit }),
        current_error: current_error.map(|error| ReplicaError {
            at: wall_time(error.at),
            retry_at: error.retry_at.map(wall_time),
            ..error
        }),
        usage: report.map(|report| report.usage).unwrap_or_default(),
        in_flight,
        pulled: report.and_then(|report| report.pulled),
        pulling: if is_unknown { None } else { report.and_then(|report| report.pulling) },
        registry_error: report.and_then(|report| report.registry_error.clone()),
        ready_after_ms: report.and_then(|report| report.ready_after_ms),
        is_one_off: matches!(placement.state, PlacementState::RunOnce { .. }),
        role: postgres::status::role(view.state, placement),
    }
}

/// Whether a replica's only problem is a readiness probe that has not passed yet and is within its timeout.
fn is_starting(replica: &ReplicaStatus, ready_timeout: Duration) -> bool {
    let ReplicaStatus { phase: Phase::Starting, failures: 0, current_error: Some(current_error), .. } = replica else {
        return false;
    };
    match current_error.cause {
        Cause::ProbeFailing { purpose: ProbeKind::Readiness, for_ms, .. } => {
            Duration::from_millis(for_ms) < ready_timeout
        }
        _ => false,
    }
}

/// Summarizes a service in one state. `ready` is the number of replicas that receive requests.
fn service_state(
    deployed: &DeployedService,
    replicas: &[ReplicaStatus],
    ready: u32,
    waiting: &[WaitReason],
    has_unreachable_node: bool,
    ready_timeout: Duration,
) -> ServiceState {
    if deployed.removal.is_some() {
        return ServiceState::Removing;
    }
    if deployed.stopped {
        return ServiceState::Stopped;
    }

    if let Some(rollout) = &deployed.rollout {
        if rollout.direction != Direction::Forward {
            return ServiceState::RollingBack;
        }
        if waiting.iter().any(is_canary) {
            return ServiceState::Canary;
        }
        // `settled` is the last revision whose rollout succeeded, so a first deploy has none.
        return if deployed.settled.is_some() { ServiceState::Updating } else { ServiceState::Starting };
    }

    if ready >= deployed.desired_replicas() {
        // After a failed first deploy, a replica may be ready only until its next crash. The planner then waits until
        // it has stayed ready for a minimum time.
        let is_unverified = waiting.iter().any(|reason| matches!(reason, WaitReason::ForMinHealthy { .. }));
        return if is_unverified { ServiceState::Starting } else { ServiceState::Running };
    }

    // Replicas are missing. The rest of this function decides whether they are only starting, or have a problem.
    let mut has_errors = false;
    for replica in replicas {
        if !should_serve(replica) || replica.phase == Phase::Ready {
            continue;
        }
        if replica.failures >= CRASH_LOOP_AFTER {
            return ServiceState::CrashLooping;
        }
        if replica.current_error.is_some() && !is_starting(replica, ready_timeout) {
            has_errors = true;
        }
    }

    let lacks_resources = waiting.iter().any(|reason| {
        matches!(reason, WaitReason::ForCapacity { .. } | WaitReason::ForNode { .. } | WaitReason::ForVolume { .. })
    });
    // The release command, such as a migration, has not succeeded, or a replica has failed and is not restarted.
    let has_unfinished_step = deployed.is_release_pending() || deployed.final_failure().is_some();
    let is_stuck = lacks_resources || has_unfinished_step;

    let has_problem = has_errors || is_stuck || has_unreachable_node;
    if !has_problem {
        return ServiceState::Starting;
    }

    if ready == 0 { ServiceState::Failing } else { ServiceState::Degraded }
}

/// Whether a rollout waits for the promotion of its canary, or for the measurements that decide about it.
fn is_canary(reason: &WaitReason) -> bool {
    matches!(reason, WaitReason::ForPromotion { .. } | WaitReason::ForMeasurement { .. })
}
