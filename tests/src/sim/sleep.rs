//! The simulator workload that races requests and connections against sleep, deploys and leader changes. Most arrive near
//! the moment at which a service falls asleep.
//!
//! The workload models the holding of the proxy and the forwarder. It checks that each client gets a replica within the
//! hold time of its node's tables, and that the replica runs until the client has finished.

use std::time::Duration;

use orca_model::command::Command;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::state::sleep::SleepPhase;
use orca_model::time::Timestamp;
use rand::Rng;

use super::{Faults, Setup, World, workload};

const CYCLES: u32 = 25;
const TICK: Duration = Duration::from_millis(4);
const SLEEP_AFTER: Duration = Duration::from_secs(3);
/// The proxy's limit if the tables have none.
const DEFAULT_HOLD: Duration = Duration::from_secs(2);
/// Covers a rollout, an election and the longest connection.
const CYCLE_TIMEOUT: Duration = Duration::from_secs(120);

struct Run {
    world: World,
    clients: Vec<Client>,
    /// The clients that have arrived while their service was in the phase `Pending`.
    race_count: u32,
}

/// A TCP connection, which unlike a request would not delay the stop of the last replica.
struct Client {
    node: NodeId,
    service: ServiceName,
    arrived_at: Timestamp,
    hold: Duration,
    /// Its replica, and the time at which it disconnects.
    connection: Option<(ReplicaId, Timestamp)>,
}

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 1 + seed % 3, faults: Faults::default() });
    world.workload = "sleep";
    let services = [world.service("app/web"), world.service("app/db")];
    let mut run = Run { world, clients: Vec::new(), race_count: 0 };
    run.deploy(0);

    for cycle in 1..=CYCLES {
        let service = &services[usize::from(run.world.rng.random_bool(0.25))];
        run.advance_until("the service starts to fall asleep", |run| {
            matches!(run.phase(service), Some(SleepPhase::Pending | SleepPhase::Asleep))
        });

        // Without a delay, the node still has the tables with the replica.
        let delay_max = [1, 1, 40, 2_000][run.world.rng.random_range(0..4)];
        let delay = Duration::from_millis(run.world.rng.random_range(0..delay_max));
        let until = run.world.now + delay;
        run.advance_until("the delay has passed", |run| run.world.now >= until);

        run.disturb(cycle, service);
        run.connect(service);
        run.disturb(cycle, service);
        run.advance_until("all clients have finished", |run| run.clients.is_empty());
    }

    run.advance_until("all containers are gone", |run| {
        services.iter().all(|service| run.phase(service) == Some(SleepPhase::Asleep))
            && run.world.nodes.values().all(|node| node.runtime.containers.is_empty())
    });
    if run.race_count == 0 {
        run.world.fail("no client has raced against the sleep of its service");
    }
    run.world.settle(CYCLE_TIMEOUT);
    run.world.check_settled();
    run.world
}

impl Run {
    fn phase(&self, service: &ServiceName) -> Option<SleepPhase> {
        self.world.state.services[service].sleep_phase()
    }

    fn deploy(&mut self, tag: u32) {
        let replicas = 1 + self.world.seed % 2;
        let keys = format!("port = 80\nsleep_after = \"{}s\"\n", SLEEP_AFTER.as_secs());
        let text = format!(
            "[[service]]\nname = \"web\"\nimage = \"ok:{tag}\"\nroutes = [\"/*\"]\nreplicas = {replicas}\n\
             depends_on = [\"db\"]\n{keys}\
             [[service]]\nname = \"db\"\nimage = \"ok:db\"\n{keys}"
        );
        self.world.command(workload::deploy_command(workload::project(&text), false, true));
    }

    fn disturb(&mut self, cycle: u32, service: &ServiceName) {
        match self.world.rng.random_range(0..12) {
            0 => self.deploy(cycle),
            1 | 2 => self.world.change_leader(),
            3 => drop(self.world.command(Command::Wake { service: service.clone() })),
            _ => {}
        }
    }

    fn connect(&mut self, service: &ServiceName) {
        let ids: Vec<NodeId> = self.world.nodes.keys().copied().collect();
        let node = ids[self.world.rng.random_range(0..ids.len())];
        self.race_count += u32::from(self.phase(service) == Some(SleepPhase::Pending));

        let demand = self
            .world
            .nodes
            .get_mut(&node)
            .expect("no node is removed")
            .runtime
            .demand
            .entry(service.clone())
            .or_default();
        demand.count += 1;
        demand.open += 1;

        self.world.record(format!("a client of {service} connects to {node}"));
        let arrived_at = self.world.now;
        self.clients.push(Client { node, service: service.clone(), arrived_at, hold: DEFAULT_HOLD, connection: None });
        self.serve_clients();
    }

    fn advance_until(&mut self, expectation: &str, is_reached: impl Fn(&Run) -> bool) {
        let deadline = self.world.now + CYCLE_TIMEOUT;
        while !is_reached(self) {
            if self.world.now >= deadline {
                self.world.fail(&format!("it never happens that {expectation}:\n{}", self.world.describe()));
            }
            self.world.advance(TICK);
            self.serve_clients();
        }
    }

    fn serve_clients(&mut self) {
        let mut clients = std::mem::take(&mut self.clients);
        clients.retain_mut(|client| match client.connection {
            Some((replica, until)) => self.stays_connected(client, replica, until),
            None => {
                self.select_replica(client);
                true
            }
        });
        self.clients = clients;
    }

    fn select_replica(&mut self, client: &mut Client) {
        let now = self.world.now;
        // Some connections outlast the idle time.
        let duration = Duration::from_millis([20, 500, 5_000][self.world.rng.random_range(0..3)]);
        let node = self.world.nodes.get_mut(&client.node).expect("no node is removed");
        let upstream = &node.tables.services[&client.service];

        if let Some(backend) = upstream.backends.first() {
            client.connection = Some((backend.replica, now + duration));
            *node.runtime.connections.entry(backend.replica).or_default() += 1;
            node.runtime.demand.get_mut(&client.service).expect("the client was counted").open -= 1;
            return;
        }

        client.hold = client.hold.max(upstream.hold.unwrap_or_default());
        if !upstream.no_backend_reason.may_recover_soon() || now.since(client.arrived_at) > client.hold {
            self.world.fail(&format!("a client of {} is refused:\n{}", client.service, self.world.describe()));
        }
    }

    fn stays_connected(&mut self, client: &Client, replica: ReplicaId, until: Timestamp) -> bool {
        let mut containers = self.world.nodes.values().filter_map(|node| node.runtime.containers.get(&replica));
        if !containers.any(|container| container.running_since.is_some()) {
            self.world.fail(&format!("{replica} of {} has stopped with an open connection", client.service));
        }
        if self.world.now < until {
            return true;
        }

        self.world.nodes.get_mut(&client.node).expect("no node is removed").runtime.connections.remove(&replica);
        false
    }
}
