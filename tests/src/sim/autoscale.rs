//! The workload that raises the load of an autoscaled service tenfold, holds it through a deploy and a change of leader,
//! and lowers it again. The load varies by a few percent throughout. Odd seeds scale on CPU, and even ones on requests.
//! Every other odd seed has a CPU limit, at which the step saturates the replica.
//!
//! The general invariants check that every replica is drained before it stops.

use std::collections::BTreeMap;
use std::time::Duration;

use orca_model::id::ServiceName;
use orca_model::report::replica::ReplicaUsage;
use orca_model::resource::{Cpu, Memory};
use rand::Rng;

use super::invariant::availability::ready;
use super::{Faults, Setup, World, workload};

const TICK: Duration = Duration::from_millis(250);
/// Nodes sample CPU use every 5 s.
const TICKS_PER_SAMPLE: u64 = 20;
const SCALE_UP_WITHIN: Duration = Duration::from_secs(30);
const SCALE_DOWN_AFTER: Duration = Duration::from_secs(40);
/// The requests per second at which a replica reaches its target. With one millisecond of CPU time each, that is 50 %.
const TARGET: u32 = 500;
/// With a limit of a quarter CPU, a request takes a quarter of that time, so the percentages are the same.
const LIMIT: Cpu = Cpu(250);

struct Run {
    world: World,
    name: ServiceName,
    ticks: u64,
    /// Every count that the service has had.
    counts: Vec<u32>,
}

/// Panics with the story if an invariant is violated.
pub fn run_seed(seed: u64) -> World {
    let mut world = World::new(Setup { seed, nodes: 1 + seed % 3, faults: Faults::default() });
    world.workload = "autoscale";
    let low = world.rng.random_range(TARGET / 2..TARGET * 9 / 10);
    let (high, start) = (10 * low, Duration::from_millis(world.rng.random_range(20_000..25_000)));
    let mut run = Run { name: world.service("app/web"), world, ticks: 0, counts: Vec::new() };
    run.deploy(1);
    run.advance(start, low);
    run.require(run.counts == [1], "one replica suffices");

    run.advance(SCALE_UP_WITHIN, high);
    run.require_capacity(high, "the replicas serve the tenfold load within 30 s");
    run.advance(SCALE_DOWN_AFTER, high);
    run.deploy(2);
    run.advance(SCALE_DOWN_AFTER, high);
    run.require_capacity(high, "a deploy keeps the count");
    run.world.change_leader();
    run.advance(SCALE_DOWN_AFTER, high);
    run.require_capacity(high, "a new leader keeps the count");

    run.advance(SCALE_DOWN_AFTER - Duration::from_secs(10), low);
    run.require_capacity(high, "the replicas stay during the window");
    run.advance(2 * SCALE_DOWN_AFTER, low);
    let rising = run.counts.windows(2).take_while(|pair| pair[0] < pair[1]).count();
    run.require(run.counts[rising..].is_sorted_by(|a, b| a > b), "the count does not rise again after it has fallen");
    run.require(run.counts[rising] <= high.div_ceil(TARGET) + 1, "the count does not overshoot");
    run.require(run.counts.last() == Some(&1), "the count returns to one");
    run.world.check_settled();
    run.world
}

impl Run {
    fn is_limited(&self) -> bool {
        self.world.seed % 4 == 3
    }

    fn deploy(&mut self, tag: u32) {
        let target =
            if self.world.seed % 2 == 1 { "cpu = 50".to_owned() } else { format!("requests_per_second = {TARGET}") };
        let limit = if self.is_limited() { "resources.cpu = 0.25" } else { "" };
        let text = format!(
            "[[service]]\nname = \"web\"\nimage = \"ok:{tag}\"\nport = 80\nroutes = [\"/*\"]\n{limit}\n\
             autoscale = {{ max = 20, {target}, scale_down_after_secs = {} }}\n",
            SCALE_DOWN_AFTER.as_secs()
        );
        self.world.command(workload::put(workload::project(&text), false, false));
    }

    /// Applies about `rate` requests per second for this time.
    fn advance(&mut self, span: Duration, rate: u32) {
        let until = self.world.now + span;
        while self.world.now < until {
            let rate = rate * self.world.rng.random_range(98..=102_u32) / 100;
            self.count_requests(rate);
            if self.ticks.is_multiple_of(TICKS_PER_SAMPLE) {
                self.sample_cpu(rate);
            }
            self.world.advance(TICK);
            self.ticks += 1;
            let count = self.world.state.services[&self.name].wanted();
            if self.counts.last() != Some(&count) {
                self.counts.push(count);
            }
        }
    }

    fn count_requests(&mut self, rate: u32) {
        let each = u64::from(rate) * TICK.as_millis() as u64 / 1_000 / self.world.nodes.len() as u64;
        let revision = self.world.state.services[&self.name].template();
        for node in self.world.nodes.values_mut() {
            node.runtime.count_requests(&self.name, revision, each);
        }
    }

    /// The replicas in the routing tables share the load equally.
    fn sample_cpu(&mut self, rate: u32) {
        let upstream = self.world.nodes.values().find_map(|node| node.tables.services.get(&self.name));
        let Some(backends) = upstream.map(|upstream| &upstream.backends).filter(|all| !all.is_empty()) else { return };
        let share = rate / backends.len() as u32;
        let cpu = Cpu(if self.is_limited() { (share * LIMIT.0 / 1_000).min(LIMIT.0) } else { share });
        let each = ReplicaUsage { memory: Memory(1 << 20), cpu };
        let usage: BTreeMap<_, _> = backends.iter().map(|backend| (backend.replica, each)).collect();
        for reconciler in self.world.nodes.values_mut().filter_map(|node| node.state_machine.as_mut()) {
            reconciler.handle_usage(usage.clone());
        }
    }

    /// The ready replicas serve this rate, within the autoscaler's tolerance and the variation of the load.
    fn require_capacity(&self, rate: u32, claim: &str) {
        self.require(rate * 100 <= ready(&self.world, &self.world.state, &self.name) * TARGET * 115, claim);
    }

    fn require(&self, holds: bool, claim: &str) {
        if !holds {
            self.world.broken(&format!("not true: {claim}; the counts were {:?}", self.counts));
        }
    }
}
