//! The simulator workload that raises the load of an autoscaled service tenfold, holds it through a deploy and a change
//! of leader, and lowers it again. The load varies by a few percent throughout. Odd seeds scale on CPU, and even ones
//! on requests. Every other odd seed has a CPU limit, at which the increased load saturates the replica.
//!
//! The simulator's invariants, which run after every event, check that every replica is drained before it stops.

use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::id::ServiceName;
use orca_model::report::replica::ReplicaUsage;
use orca_model::resource::{Cpu, Memory};
use rand::Rng;

use super::invariant::rollout_availability::ready_count;
use super::{Faults, Setup, World, workload};

const TICK: Duration = Duration::from_millis(250);
/// Nodes sample CPU use every 5 s.
const TICKS_PER_SAMPLE: u64 = 20;
const SCALE_UP_WITHIN: Duration = Duration::from_secs(30);
const SCALE_DOWN_AFTER: Duration = Duration::from_secs(40);
/// The requests per second at which a replica reaches its target. With one millisecond of CPU time each, that is 50 %.
const TARGET_RATE: u32 = 500;
/// With a limit of a quarter CPU, a request takes a quarter of that time, so the percentages are the same.
const CPU_LIMIT: Cpu = Cpu(250);

/// The state of the simulation for one seed.
struct Run {
    world: World,
    name: ServiceName,
    ticks: u64,
    /// Every replica count that the service has had.
    replica_counts: Vec<u32>,
}

/// Panics with the event trace if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 1 + seed % 3, faults: Faults::default() });
    world.workload = "autoscale";
    let low_rate = world.rng.random_range(TARGET_RATE / 2..TARGET_RATE * 9 / 10);
    let high_rate = 10 * low_rate;
    let warm_up = Duration::from_millis(world.rng.random_range(20_000..25_000));
    let mut run = Run { name: world.service("app/web"), world, ticks: 0, replica_counts: Vec::new() };
    run.deploy(1);
    run.advance(warm_up, low_rate);

    run.require(run.replica_counts == [1], "one replica suffices");

    run.advance(SCALE_UP_WITHIN, high_rate);
    run.require_capacity(high_rate, "the replicas serve the tenfold load within 30 s");
    run.advance(SCALE_DOWN_AFTER, high_rate);
    run.deploy(2);
    run.advance(SCALE_DOWN_AFTER, high_rate);
    run.require_capacity(high_rate, "a deploy keeps the count");
    run.world.change_leader();
    run.advance(SCALE_DOWN_AFTER, high_rate);

    run.require_capacity(high_rate, "a new leader keeps the count");

    run.advance(SCALE_DOWN_AFTER - Duration::from_secs(10), low_rate);
    run.require_capacity(high_rate, "the replicas stay during the window");
    run.advance(2 * SCALE_DOWN_AFTER, low_rate);

    let rising = run.replica_counts.windows(2).take_while(|pair| pair[0] < pair[1]).count();
    run.require(
        run.replica_counts[rising..].is_sorted_by(|a, b| a > b),
        "the count does not rise again after it has fallen",
    );

    run.require(run.replica_counts[rising] <= high_rate.div_ceil(TARGET_RATE) + 1, "the count does not overshoot");
    run.require(run.replica_counts.last() == Some(&1), "the count returns to one");
    run.world.check_settled();
    run.world
}

impl Run {
    fn has_cpu_limit(&self) -> bool {
        self.world.seed % 4 == 3
    }

    fn deploy(&mut self, tag: u32) {
        let target = if self.world.seed % 2 == 1 {
            "cpu = 50".to_owned()
        } else {
            format!("requests_per_second = {TARGET_RATE}")
        };

        let limit = if self.has_cpu_limit() { "resources.cpu = 0.25" } else { "" };
        let text = format!(
            "[[service]]\nname = \"web\"\nimage = \"ok:{tag}\"\nport = 80\nroutes = [\"/*\"]\n{limit}\n\
             autoscale = {{ max = 20, {target}, scale_down_after_secs = {} }}\n",
            SCALE_DOWN_AFTER.as_secs()
        );
        self.world.command(workload::deploy_command(workload::project(&text), false, false));
    }

    /// Applies about `rate` requests per second for this time.
    fn advance(&mut self, duration: Duration, rate: u32) {
        let until = self.world.now + duration;
        while self.world.now < until {
            let rate = rate * self.world.rng.random_range(98..=102_u32) / 100;
            self.count_requests(rate);
            if self.ticks.is_multiple_of(TICKS_PER_SAMPLE) {
                self.sample_cpu(rate);
            }

            self.world.advance(TICK);
            self.ticks += 1;
            let count = self.world.state.services[&self.name].desired_replicas();
            if self.replica_counts.last() != Some(&count) {
                self.replica_counts.push(count);
            }
        }
    }

    fn count_requests(&mut self, rate: u32) {
        let requests_per_node = u64::from(rate) * TICK.as_millis() as u64 / 1_000 / self.world.nodes.len() as u64;
        let revision = self.world.state.services[&self.name].template();
        for node in self.world.nodes.values_mut() {
            node.runtime.count_requests(&self.name, revision, requests_per_node);
        }
    }

    /// The replicas in the routing tables share the load equally.
    fn sample_cpu(&mut self, rate: u32) {
        let upstream = self.world.nodes.values().find_map(|node| node.tables.services.get(&self.name));
        let Some(backends) = upstream.map(|upstream| &upstream.backends).filter(|backends| !backends.is_empty()) else {
            return;
        };

        let share = rate / backends.len() as u32;
        let cpu = Cpu(if self.has_cpu_limit() { (share * CPU_LIMIT.0 / 1_000).min(CPU_LIMIT.0) } else { share });
        let replica_usage = ReplicaUsage { memory: Memory(1 << 20), cpu };
        let usage: SortedMap<_, _> = backends.iter().map(|backend| (backend.replica, replica_usage)).collect();
        for reconciler in self.world.nodes.values_mut().filter_map(|node| node.reconciler.as_mut()) {
            reconciler.handle_usage(usage.clone());
        }
    }

    /// The ready replicas serve this rate, within the autoscaler's tolerance and the variation of the load.
    fn require_capacity(&self, rate: u32, claim: &str) {
        self.require(rate * 100 <= ready_count(&self.world, &self.world.state, &self.name) * TARGET_RATE * 115, claim);
    }

    fn require(&self, holds: bool, claim: &str) {
        if !holds {
            self.world.fail(&format!("not true: {claim}; the counts were {:?}", self.replica_counts));
        }
    }
}
