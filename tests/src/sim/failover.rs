//! The simulator workload that applies combinations of faults to one database with a standby, on three machines of
//! which one may be a witness.
//!
//! A run must be short enough for 100,000 seeds, so it has no [`World`](super::World). Orca's own code decides and applies
//! every transition of the volume's record, and derives the roles from it. Elections, placement, the selection of a copy
//! after a restore, and the nodes are models. The [`standby`](super::standby) workload uses the whole leader and the
//! reconcilers instead.

mod control;
mod faults;
mod node;
mod state;

use std::fmt;
use std::time::Duration;

use orca_model::postgres::standby::Mode;
use orca_model::time::Timestamp;

use self::control::Control;
use self::faults::{Conditions, Fault};
use self::node::Node;
use self::state::ClusterState;
use super::START;
use super::counts::Counts;
use super::invariant::acknowledged_commits::{Violation, check_primary, check_protection, check_single_primary};
use super::postgres::rule::Rule;
use super::postgres::{Database, HOST_COUNT, TICK, node_of};
use super::random::Random;

/// The duration of the faults. It allows for several failovers.
const FAULT_PERIOD: Duration = Duration::from_secs(45);
/// Several times the longest recovery, which has an abandoned switchover, a shutdown that hangs and a new copy.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of commits that a protected database must acknowledge at the end.
const FINAL_COMMITS: u64 = 3;

/// The result of one seed.
#[derive(Debug)]
pub struct Outcome {
    seed: u64,
    removed_rule: Option<Rule>,
    pub violation: Option<Violation>,
    pub counts: Counts,
    trace: Vec<String>,
}

#[derive(Debug)]
struct Simulation {
    now: Timestamp,
    random: Random,
    removed_rule: Option<Rule>,
    /// The machines with a lower index run containers.
    worker_count: usize,
    database: Database,
    state: ClusterState,
    /// An earlier state, to which a restore can revert.
    backup: Option<ClusterState>,
    control: Control,
    nodes: [Node; HOST_COUNT],
    /// The current faults and their ends.
    faults: Vec<(Fault, Timestamp)>,
    conditions: [Conditions; HOST_COUNT],
    is_service_running: bool,
    next_fault_at: Timestamp,
    counts: Counts,
    trace: Vec<String>,
}

/// Runs one seed, optionally without one of the rules.
pub fn run_seed(seed: u64, removed_rule: Option<Rule>) -> Outcome {
    let mut simulation = Simulation::new(seed, removed_rule);
    let violation = simulation.run().err();

    let counts = Counts { acknowledged_commits: simulation.database.acknowledged_count, ..simulation.counts };
    Outcome { seed, removed_rule, violation, counts, trace: simulation.trace }
}

impl fmt::Display for Outcome {
    /// The events, the result and the command that repeats the run.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.trace.join("\n"))?;
        match self.violation {
            Some(violation) => writeln!(f, "{violation}")?,
            None => writeln!(f, "{}", self.counts)?,
        }

        write!(f, "replay: cargo xtask sim --workload failover --seed {:#x}", self.seed)?;
        self.removed_rule.map_or(Ok(()), |rule| write!(f, " --without {}", rule.name()))
    }
}

impl Simulation {
    fn new(seed: u64, removed_rule: Option<Rule>) -> Simulation {
        let mut random = Random(seed);
        let mut database = Database::new(seed, START);
        let mut simulation = Simulation {
            now: START,
            removed_rule,
            worker_count: if random.one_in(3) { HOST_COUNT - 1 } else { HOST_COUNT },
            state: ClusterState::new(&mut database),
            database,
            backup: None,
            control: Control::new(random.below(HOST_COUNT as u64) as usize, START),
            nodes: Default::default(),
            faults: Vec::new(),
            conditions: Default::default(),
            is_service_running: true,
            next_fault_at: START + Duration::from_millis(random.below(8_000)),
            counts: Counts::default(),
            trace: Vec::new(),
            random,
        };

        simulation.publish_state();
        simulation
    }

    fn run(&mut self) -> Result<(), Violation> {
        while self.now < START + FAULT_PERIOD {
            self.advance_faults();
            self.tick()?;
            if self.counts.erased_primaries > 0 {
                return Ok(());
            }
        }

        self.end_faults();
        let deadline = self.now + CONVERGENCE_TIMEOUT;
        let mut unprotected_commits = self.database.acknowledged_count;
        while self.database.acknowledged_count < unprotected_commits + FINAL_COMMITS {
            self.tick()?;
            if self.counts.erased_primaries > 0 {
                return Ok(());
            }
            if self.now >= deadline {
                self.record(format!("the last reports: {:?}", self.nodes.each_ref().map(Node::report)));
                return Err(Violation::NoConvergence);
            }
            if self.state.record.standby.mode != Mode::Protected || !self.is_primary_serving() {
                unprotected_commits = self.database.acknowledged_count;
            }
        }

        Ok(())
    }

    fn tick(&mut self) -> Result<(), Violation> {
        self.now = self.now + TICK;
        self.database.tick(self.now);
        for host in 0..self.worker_count {
            self.advance_node(host);
        }
        self.advance_control();

        self.check_invariants()
    }

    fn check_invariants(&mut self) -> Result<(), Violation> {
        check_single_primary(&self.database)?;
        // A restored record has no primary until it has found the copies.
        if !self.state.record.standby.awaited_copies.is_empty() {
            return Ok(());
        }

        let primary = self.state.primary.server;
        if self.database.servers[primary].data.is_none() && self.state.record.generation > 1 {
            return self.check_erased_primary();
        }
        check_primary(&self.database, primary)?;

        let Some(standby) = self.state.standby.filter(|_| self.state.record.standby.mode.is_protected()) else {
            return Ok(());
        };
        let protection = check_protection(&self.database, primary, standby.server);
        if protection.is_err() && self.removed_rule.is_some() {
            // The removal of a rule must cause an actual loss.
            self.isolate_primary();
            return Ok(());
        }
        protection
    }

    /// The standby's volume was erased after its last report, and the primary failed too. An admin must select the old
    /// primary's copy, so the record must have kept it.
    fn check_erased_primary(&mut self) -> Result<(), Violation> {
        self.counts.erased_primaries += 1;
        let record = &self.state.record;
        let is_kept = self.database.servers.iter().enumerate().any(|(id, server)| {
            let node = node_of(server.host);
            let is_deleting = record.retained_copy(node, &server.location).is_some_and(|copy| copy.deleting);
            record.has_copy(node, &server.location) && !is_deleting && self.database.has_acknowledged_commits(id)
        });
        if is_kept { Ok(()) } else { Err(Violation::LostCommit) }
    }

    fn record(&mut self, line: String) {
        self.trace.push(format!("{:>7} ms {line}", self.now.0 - START.0));
    }
}
