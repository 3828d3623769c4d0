//! The simulator workload that runs a database with a standby under the whole leader and the reconcilers, with random
//! faults, deploys, drains and commands. Each container runs a server of the [model](super::postgres).

use std::time::Duration;

use orca_cluster::postgres::standby::check_switchover;
use orca_model::collections::SortedMap;
use orca_model::command::Command;
use orca_model::desired::{DesiredState, Workload};
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::postgres::standby::Mode;
use orca_model::postgres::standby::role::DesiredPostgres;
use orca_model::postgres::standby::step::StandbyRequest;
use orca_model::state::Availability;
use orca_model::volume::command::VolumeUpdate;
use rand::Rng;

use super::invariant::acknowledged_commits::{Violation, check_primary, check_protection, check_single_primary};
use super::links::deploy;
use super::postgres::supervisor::{self, Supervisor};
use super::postgres::{Database, HOST_COUNT, ServerId, TICK, host_of, node_of};
use super::runtime::{POWER_LOSS_CODE, STOP_CODE};
use super::{Faults, Node, Setup, SimEvent, World};

const COMMAND_COUNT: u32 = 5;
/// It covers the longest fault, and a rollout after an abandoned switchover.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(400);
/// How long the converged database must stay protected. It is longer than the backoff of a container.
const STABLE_PERIOD: Duration = Duration::from_secs(15);

struct Run {
    world: World,
    service: ServiceName,
    database: Database,
    /// The container and the start that each server last ran in.
    starts: SortedMap<ServerId, (ReplicaId, u64)>,
    /// Each with the incarnation of its agent.
    supervisors: SortedMap<ReplicaId, (u64, Supervisor)>,
    /// A node that is cut off from the leader also loses its replication link.
    cuts_replication: bool,
}

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: HOST_COUNT as u64, faults: Faults::default() });
    world.workload = "standby";
    let mut run = Run {
        service: world.service("app/db"),
        database: Database::new(seed, world.now),
        starts: SortedMap::new(),
        supervisors: SortedMap::new(),
        cuts_replication: world.rng.random_bool(0.7),
        world,
    };

    deploy(&mut run.world, &database_toml("ok:1", !seed.is_multiple_of(4)));
    run.advance(Duration::from_secs(10));
    deploy(&mut run.world, &database_toml("ok:1", true));
    run.converge();

    let rng = &mut run.world.rng;
    run.world.faults = Faults {
        leaders: rng.random_bool(0.5),
        agents: rng.random_bool(0.5),
        hosts: rng.random_bool(0.7),
        containers: rng.random_bool(0.5),
        network: rng.random_bool(0.7),
        engines: rng.random_bool(0.3),
        disks: rng.random_bool(0.3),
        clocks: false,
    };
    run.world.schedule(0, SimEvent::Fault);
    for _ in 0..COMMAND_COUNT {
        run.submit_random_command();
        let pause = Duration::from_millis(run.world.rng.random_range(200..20_000));
        run.advance(pause);
    }

    run.world.record("the faults are over".to_owned());
    run.world.faults = Faults::default();
    run.world.undrain_nodes();
    run.world.command(Command::Start { service: run.service.clone() });
    run.converge();
    if !run.has_setting() {
        deploy(&mut run.world, &database_toml("ok:1", true));
        run.converge();
    }

    run.world.check_settled();
    run.world.counts.acknowledged_commits = run.database.acknowledged_count;
    run.world
}

impl Run {
    fn has_setting(&self) -> bool {
        self.world.state.standby_volume(&self.service).is_some()
    }

    fn submit_random_command(&mut self) {
        let world = &mut self.world;
        let service = self.service.clone();
        let node = node_of(world.rng.random_range(0..HOST_COUNT));
        let tag = world.rng.random_range(1..4);
        match world.rng.random_range(0..14) {
            0..3 => deploy(world, &database_toml(&format!("ok:{tag}"), true)),
            3 => deploy(world, &database_toml("missing:1", true)),
            4 => deploy(world, &database_toml(&format!("ok:{tag}"), false)),
            5 | 6 => _ = world.command(Command::SetNodeAvailability { node, availability: Availability::Drain }),
            7 => world.undrain_nodes(),
            8 => _ = world.command(Command::Restart { service, pull: false }),
            9 => {
                world.command(Command::Stop { service: service.clone() });
                self.advance(Duration::from_secs(tag));
                self.world.command(Command::Start { service });
            }
            10 => world.reboot(node, Duration::from_secs(5 * tag)),
            _ => self.request_switchover(),
        }
    }

    fn request_switchover(&mut self) {
        let is_possible = self.world.with_view(|view| check_switchover(view, &self.service).is_ok()) == Some(true);
        if let Some((volume, record)) = self.world.state.standby_record(&self.service).filter(|_| is_possible) {
            let epoch = record.standby.epoch;
            let request = StandbyRequest::Switchover;
            self.world.command(Command::Volume(VolumeUpdate::Standby { volume, epoch, request }));
        }
    }

    /// Advances time until the database is stable, and checks that it acknowledges commits.
    fn converge(&mut self) {
        let deadline = self.world.now + CONVERGENCE_TIMEOUT;
        let mut unstable_at = self.world.now;
        let mut commit_count = self.database.acknowledged_count;
        while self.world.now.since(unstable_at) < STABLE_PERIOD {
            self.advance(TICK);
            if !self.has_converged() {
                unstable_at = self.world.now;
                commit_count = self.database.acknowledged_count;
            }
            if self.world.now >= deadline {
                self.fail(Violation::NoConvergence);
            }
        }

        if self.database.acknowledged_count == commit_count {
            self.fail(Violation::NoConvergence);
        }
    }

    /// Whether the rollout is over, every node routes to the primary, and a standby protects the data if it is desired.
    fn has_converged(&self) -> bool {
        let state = &self.world.state;
        let Some((primary, _)) = state.primary_replica(&self.service) else { return false };
        let is_routed = self.world.nodes.values().all(|node| {
            let backends = node.tables.services.get(&self.service).map(|upstream| upstream.backends.as_slice());
            !node.is_impaired() && matches!(backends, Some([only]) if only.replica == primary)
        });

        let record = state.standby_record(&self.service);
        is_routed
            && self.world.leader.is_some()
            && state.services[&self.service].rollout.is_none()
            && state.placements_of(&self.service).count() == 1 + usize::from(record.is_some())
            && record.is_none_or(|(_, record)| record.standby.mode == Mode::Protected)
    }

    fn advance(&mut self, duration: Duration) {
        let until = self.world.now + duration;
        while self.world.now < until {
            self.world.advance(TICK);
            for host in 0..HOST_COUNT {
                self.follow_containers(node_of(host));
                self.follow_network(node_of(host));
            }

            self.database.tick(self.world.now);
            for host in 0..HOST_COUNT {
                self.supervise(node_of(host));
            }
            if let Err(violation) = self.check_invariants() {
                self.fail(violation);
            }
        }
    }

    /// Stops and starts the servers whose containers have done so in the last tick.
    fn follow_containers(&mut self, id: NodeId) {
        let node = &self.world.nodes[&id];
        for (server, (replica, _)) in &self.starts {
            let container = node.runtime.containers.get(replica);
            let is_running = container.is_some_and(|container| container.running_since.is_some());
            if is_running || self.database.servers[*server].host != host_of(id) {
                continue;
            }

            match container.map(|container| container.last_exit_code) {
                Some(STOP_CODE) => self.database.interrupt(*server),
                Some(POWER_LOSS_CODE) => self.database.cut_power(*server),
                Some(_) | None => self.database.kill(*server),
            }
        }

        let revisions = &self.world.state.services[&self.service].revisions;
        for (replica, container) in node.runtime.containers.iter().filter(|(_, other)| other.running_since.is_some()) {
            let Some(location) = node.runtime.storage.directory(*replica) else { continue };
            let server = self.database.server_at(id, location);
            let start = (*replica, container.start_count);
            let role = node.checkpoint.as_ref().and_then(|desired| role_of(desired, *replica));
            // A replica that was started immediately before its stop has lost its role.
            let is_stopping =
                role.is_none() && revisions.get(&container.revision).is_none_or(|record| record.spec.standby);
            if self.starts.insert(server, start) != Some(start) {
                self.database.kill(server);
                if !is_stopping {
                    supervisor::start(&mut self.database, server, role, None);
                }
            }
        }
    }

    fn follow_network(&mut self, id: NodeId) {
        let node = &self.world.nodes[&id];
        let listed = node.tables.services.get(&self.service).and_then(|upstream| upstream.replicas().next());
        let mut starts = self.starts.iter();
        let primary = starts.find(|(_, (replica, _))| listed.is_some_and(|backend| backend.replica == *replica));

        let host = &mut self.database.hosts[host_of(id)];
        host.primary = primary.map(|(server, _)| *server);
        for peer in self.world.nodes.values() {
            host.is_cut_from[host_of(peer.id)] = self.cuts_replication && (node.cut_off || peer.cut_off);
        }
    }

    /// Checks the servers of a node whose agent runs, and passes the reports to its reconciler.
    fn supervise(&mut self, id: NodeId) {
        let node = &self.world.nodes[&id];
        let incarnation = node.incarnation;
        let mut reports = Vec::new();
        for (replica, role, server) in supervised_replicas(node, &mut self.database) {
            if self.supervisors.get(&replica).is_none_or(|(owner, _)| *owner != incarnation) {
                self.supervisors.insert(replica, (incarnation, Supervisor::new(server, None, self.world.now)));
            }

            let (_, supervisor) = self.supervisors.get_mut(&replica).expect("it exists or was just inserted");
            supervisor.check(&mut self.database, role, false);
            reports.extend(supervisor.report.clone().map(|report| (replica, report)));
        }

        for (replica, report) in reports {
            self.world.with_reconciler(id, incarnation, |reconciler, now| {
                reconciler.handle_postgres_report(replica, report, now);
                false
            });
        }
    }

    fn check_invariants(&mut self) -> Result<(), Violation> {
        let database = &mut self.database;
        check_single_primary(database)?;
        let Some(record) = self.world.state.volumes.values().next() else { return Ok(()) };
        let primary = database.server_at(record.node, &record.location);
        check_primary(database, primary)?;

        let Some(copy) = record.standby.copy.as_ref().filter(|_| record.standby.mode.is_protected()) else {
            return Ok(());
        };
        let standby = database.server_at(copy.node, &copy.location);
        check_protection(database, primary, standby)
    }

    fn fail(&self, violation: Violation) -> ! {
        let state = &self.world.state;
        let record = state.volumes.values().next().map(|record| (record.node, &record.standby));
        let placed = self.supervisors.iter().filter(|(replica, _)| state.placements.contains_key(replica));
        let reports = Vec::from_iter(placed.map(|(replica, (_, supervisor))| (replica, &supervisor.report)));
        let waiting = self.world.leader.as_ref().map(|leader| leader.waiting().get(&self.service));
        self.world.fail(&format!("{violation}:\n{}{record:?}\n{reports:?}\n{waiting:?}", self.world.describe()))
    }
}

fn database_toml(image: &str, has_standby: bool) -> String {
    format!(
        "[[service]]\nname = \"db\"\nimage = \"{image}\"\nport = 5432\nstandby = {has_standby}\n\
         [[service.volume]]\nname = \"data\"\npath = \"/data\"\n"
    )
}

fn role_of(desired: &DesiredState, replica: ReplicaId) -> Option<&DesiredPostgres> {
    match &desired.replicas.get(&replica)?.workload {
        Workload::Container(container) => container.postgres.as_deref(),
        Workload::Module(_) => None,
    }
}

/// The replicas that have a stored role and a container, if the node's agent runs.
fn supervised_replicas<'a>(node: &'a Node, database: &mut Database) -> Vec<(ReplicaId, &'a DesiredPostgres, ServerId)> {
    let Some(desired) = node.checkpoint.as_ref().filter(|_| node.reconciler.is_some()) else { return Vec::new() };
    let started = node.runtime.containers.iter().filter(|(_, container)| container.start_count > 0);
    let replicas = started.filter_map(|(replica, _)| {
        let role = role_of(desired, *replica)?;
        Some((*replica, role, database.server_at(node.id, node.runtime.storage.directory(*replica)?)))
    });
    replicas.collect()
}
