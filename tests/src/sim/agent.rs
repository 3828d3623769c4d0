//! Drives the reconciler of each node: the agent's start, its actions and its reports to the leader.

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::reachability::pinned_addresses;
use orca_cluster::reconciler::{
    ActionId, ActionResult, Condition, DiscoveredReplica, Reconciler, RuntimeEvent, Task, checkpoint_for_next_boot,
};
use orca_model::id::{NodeId, ReplicaId};
use orca_model::report::disk::Disk;
use orca_model::report::network::NetworkReport;
use orca_model::report::replica::{Engine, HostFacts, NodeReport};
use orca_model::report::traffic::Traffic;
use orca_model::resource::{Cpu, Memory};
use orca_model::time::Timestamp;
use rand::Rng;

use super::{SCAN_MILLIS, SimEvent, World, floating, invariant, links, runtime};

impl World {
    pub(super) fn start_agent(&mut self, id: NodeId) {
        let now = self.now;
        let wall = self.wall_clock();
        // Two power cuts in a row schedule two starts, so the agent may already be running.
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.reconciler.is_none()) else { return };

        let now = node.local_time(now);
        node.incarnation += 1;
        node.started = now;
        node.shutdown = None;

        let checkpoint = node.checkpoint.clone();
        // The node gets the checkpoint's tables once the engine has reported the containers' current addresses.
        node.tables = Arc::default();

        let mut reconciler = Reconciler::new(checkpoint, now);
        reconciler.handle_clock(wall, now);
        node.reconciler = Some(reconciler);
        node.next_wakeup = None;

        let incarnation = node.incarnation;
        let engine_down = node.runtime.engine_down;
        if node.restarting.take().is_some() {
            // The session that completes the restart also counts as contact.
            node.last_contact = Some(self.now);
            if let Some(leader) = &mut self.leader {
                leader.handle_contact(id, self.now);
            }
            self.notify_leader_of_restarts();
        }

        self.record(format!("agent of {id} starts"));
        if engine_down {
            self.adopt_running(id);
        } else {
            self.list_containers(id, 20);
        }

        self.schedule(5, SimEvent::AgentReports { node: id, incarnation });
        self.run_reconciler(id);
    }

    /// Passes an input to a node's reconciler, unless the agent has restarted since. `drive` returns whether the
    /// desired state must be persisted.
    pub(super) fn with_reconciler(
        &mut self,
        id: NodeId,
        incarnation: u64,
        drive: impl FnOnce(&mut Reconciler, Timestamp) -> bool,
    ) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.incarnation != incarnation {
            return;
        }

        let now = node.local_time(now);
        let Some(reconciler) = &mut node.reconciler else { return };
        let before = reconciler.desired().number;
        if drive(reconciler, now) {
            node.checkpoint = (!node.runtime.is_disk_full).then(|| match &node.shutdown {
                Some(shutdown) => checkpoint_for_next_boot(reconciler.desired(), &shutdown.tables_before),
                None => reconciler.desired().clone(),
            });
        }

        reconciler.assert_invariants();
        let after = reconciler.desired().number;
        invariant::monotonic_desired_state::check(self, id, before, after);
        self.run_reconciler(id);
    }

    /// Passes a result to a node's reconciler. Like the agent, it adds the results that are queued behind it.
    pub(super) fn deliver_results(&mut self, id: NodeId, incarnation: u64, first: (ActionId, ActionResult)) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.incarnation == incarnation) else { return };

        let queued = self.queue.extract_if(..=(self.now, u64::MAX), |_, event| {
            matches!(**event, SimEvent::ActionFinished { node, incarnation: other, .. } if (node, other) == (id, incarnation))
        });
        let mut results = vec![first];
        results.extend(queued.filter_map(|(_, event)| match *event {
            SimEvent::ActionFinished { id, result, .. } => Some((id, result)),
            _ => None,
        }));

        let pending = node.pending_tables.number;
        if results
            .iter()
            .any(|(_, result)| matches!(result, ActionResult::Applied { number, .. } if *number == pending))
        {
            // These tables take effect even if a newer desired state has arrived meanwhile.
            node.tables = Arc::clone(&node.pending_tables);
        }

        self.with_reconciler(id, incarnation, |reconciler, now| {
            reconciler.handle_results(results, now);
            false
        });
    }

    fn run_reconciler(&mut self, id: NodeId) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let now = node.local_time(now);
        let Some(reconciler) = &mut node.reconciler else { return };

        let incarnation = node.incarnation;
        let mut actions = Vec::new();
        while let Some(action) = reconciler.poll_action() {
            actions.push(action);
        }

        let wake = reconciler.poll_timeout().map(|(at, _)| at.max(now + Duration::from_millis(1)));
        let rearmed = wake != node.next_wakeup;
        node.next_wakeup = wake;

        let changed = reconciler.take_changed();
        let scan = reconciler.poll_scan(now);
        invariant::no_busy_loop::check(self, id, actions.len());
        for action in actions {
            invariant::drain_before_stop::check(self, id, &action.task);
            invariant::one_run_per_due_time::check(self, id, &action.task);
            let Some(node) = self.nodes.get_mut(&id) else { return };
            if let Task::Apply { tables, .. } = &action.task {
                node.pending_tables = Arc::clone(tables);
            }

            let execution = node.runtime.execute(&action.task, now, &mut self.rng);
            invariant::data_safety::check_task(self, id, &action.task);
            for (millis, event) in execution.events {
                self.schedule(millis, SimEvent::Runtime { node: id, event });
            }

            self.schedule(
                execution.millis,
                SimEvent::ActionFinished { node: id, incarnation, id: action.id, result: execution.result },
            );
        }

        if let Some((desired, node)) = scan.zip(self.nodes.get_mut(&id)) {
            let report = (!node.runtime.engine_down).then(|| Box::new(node.runtime.storage.scan(&desired)));
            self.schedule(SCAN_MILLIS, SimEvent::ScanFinished { node: id, incarnation, report });
            invariant::data_safety::check_deletions(self, id);
        }

        if rearmed && let Some(at) = wake {
            self.schedule(at.since(now).as_millis() as u64, SimEvent::AgentWakes { node: id, incarnation });
        }
        if changed {
            self.send_report(id);
        }
    }

    /// Sends a periodic report and schedules the next one.
    pub(super) fn send_periodic_report(&mut self, id: NodeId, incarnation: u64) {
        let Some(node) = self.nodes.get(&id) else { return };
        if node.incarnation != incarnation {
            return;
        }

        let Some(reconciler) = &node.reconciler else { return };
        let interval = reconciler.report_interval().as_millis() as u64;
        self.send_report(id);
        self.advance_shutdown(id);

        // A scan of the node's volumes may be due.
        self.run_reconciler(id);
        self.schedule(interval, SimEvent::AgentReports { node: id, incarnation });
    }

    fn send_report(&mut self, id: NodeId) {
        let sent = self.now;
        let term = self.term;
        let Some(node) = self.nodes.get_mut(&id) else { return };

        let now = node.local_time(sent);
        let Some(reconciler) = &mut node.reconciler else { return };
        if node.cut_off {
            return;
        }

        if !reconciler.is_ready_to_report(now) {
            self.schedule(5, SimEvent::Report { term, node: id, observed: None });
            return;
        }

        let (replicas, acknowledged) = reconciler.report();
        assert_eq!(replicas, reconciler.observed().0, "the incremental report differs from the full one");
        let services = node.runtime.traffic().into();
        let in_flight = node.runtime.in_flight();
        let demand = node.runtime.demand.clone();
        let traffic =
            Traffic { at: now, started: node.started, gaps: 0, services, in_flight, demand, ..Traffic::default() };
        let floating_address = floating::report(reconciler.desired());
        let available = Memory(if node.runtime.is_disk_full { 0 } else { 100 << 30 });
        let facts = HostFacts {
            architecture: if node.name == "n2" { "arm64" } else { "amd64" }.to_owned(),
            memory: Memory(8 << 30),
            cpu: Cpu(8_000),
            disks: vec![Disk { available, has_containers: true, ..Disk::default() }],
            container_engine: match node.runtime.engine_down {
                false => Engine::Ready { version: "sim".to_owned() },
                true => Engine::Unreachable { reason: "connection refused".to_owned() },
            },
            labels: node.labels.clone(),
            is_shutting_down: reconciler.is_shutting_down(),
            gpus: node.gpus.clone(),
            http_addresses: floating_address.iter().map(|_| ([0, 0, 0, 0], 80).into()).collect(),
            cluster_version_max: node.cluster_version_max,
            mesh_address: (!node.peers.is_empty()).then(|| links::mesh_address(id)),
            peers: node.peers.clone(),
            network: NetworkReport {
                peers: node.paths.clone(),
                floating_address,
                pinned_addresses: pinned_addresses(&reconciler.desired().tables),
                ..NetworkReport::default()
            },
            ..HostFacts::default()
        };

        // The first report of a session, or to a new leader, makes the leader resend the desired state.
        let is_new_session = node.session_id != term * 1_000_000 + node.incarnation;
        node.session_id = term * 1_000_000 + node.incarnation;
        if is_new_session {
            node.last_sent = None;
        }

        if is_new_session && let Some(leader) = &mut self.leader {
            leader.handle_connected(id);
        }

        let observed = NodeReport {
            at: now,
            symptoms: None,
            replicas,
            acknowledged,
            traffic,
            facts,
            volumes: reconciler.volumes(),
            disk_usage: Default::default(),
        };
        let observed = Some(Box::new(observed));
        let arrival = (sent + Duration::from_millis(self.rng.random_range(1..20))).max(node.last_report_arrival);
        node.last_report_arrival = arrival;

        let delay = arrival.since(sent).as_millis() as u64;
        self.schedule(delay, SimEvent::Report { term, node: id, observed });
    }

    pub(super) fn handle_runtime_event(&mut self, id: NodeId, event: runtime::Event) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let incarnation = node.incarnation;
        let now = node.local_time(now);
        if let Some(engine_event) = node.runtime.handle_event(event, now) {
            self.schedule(2, SimEvent::EngineEvent { node: id, incarnation, event: engine_event });
        }
    }

    /// Lists all containers of a node's engine. With engine faults, some can be inspected only later.
    pub(super) fn list_containers(&mut self, id: NodeId, millis: u64) {
        let Some(node) = self.nodes.get(&id) else { return };
        let incarnation = node.incarnation;
        let mut found = node.runtime.list(node.local_time(self.now));
        for DiscoveredReplica { replica, condition, .. } in &mut found {
            if self.faults.engines && self.rng.random_bool(0.2) {
                self.record(format!("the engine of {id} cannot look into {replica}"));
                let container = replica.to_string();
                let reason = "unexpectedly nil".to_owned();
                *condition = Condition::Unreadable { container, reason };
                let delay = self.rng.random_range(100..8_000);
                self.schedule(delay, SimEvent::RetryInspection { node: id, incarnation, replica: *replica });
            }
        }

        self.schedule(millis, SimEvent::EngineEvent { node: id, incarnation, event: RuntimeEvent::ReplicaList(found) });
    }

    /// Reports the containers that the kernel shows as running while the engine is unavailable.
    fn adopt_running(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get(&id) else { return };
        let incarnation = node.incarnation;

        for found in node.runtime.list(node.local_time(self.now)) {
            if matches!(found.condition, Condition::Running { .. }) {
                self.schedule(2, SimEvent::EngineEvent { node: id, incarnation, event: RuntimeEvent::Found(found) });
            }
        }
    }

    /// Retries a container that the engine could not inspect.
    pub(super) fn retry_inspection(&mut self, id: NodeId, incarnation: u64, replica: ReplicaId) {
        let Some(node) = self.nodes.get(&id).filter(|node| !node.runtime.engine_down) else { return };
        if let Some(found) =
            node.runtime.list(node.local_time(self.now)).into_iter().find(|found| found.replica == replica)
        {
            // The same delay as an event, so that earlier events are delivered first.
            self.schedule(2, SimEvent::EngineEvent { node: id, incarnation, event: RuntimeEvent::Found(found) });
        }
    }
}
