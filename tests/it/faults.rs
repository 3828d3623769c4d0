//! Injects each kind of machine failure under load: acknowledged writes survive, and clients that reach a healthy
//! replica are unaffected. The suite runs one round of each; `cargo xtask faults --rounds 50` runs more and prints
//! their figures. It also checks the diagnosis of each fault, which takes minutes.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use orca_model::collections::SortedSet;
use orca_test_bed::{Direction, MachinePart};
use serde_json::Value;

use crate::support::{
    Cluster, DiagnosisChecker, ExpectedCause, LinearizabilityRecorder, Load, Rates, RequestKind, WAIT_TIMEOUT,
    container_toml, request, requires_machines, wait_for, wait_until,
};

const SERVERS: u8 = 3;
const AGENTS: u8 = 1;
/// There is one replica on each machine.
const REPLICAS: u64 = 4;
/// How long a machine is paused: longer than an election takes.
const PAUSE: Duration = Duration::from_secs(5);
/// Misses that are accepted, as [`DiagnosisChecker::finish`] names them.
const KNOWN_MISSES: [&str; 0] = [];

#[derive(Debug, Clone, Copy)]
enum Fault {
    LeaderKilled,
    LeaderCutOff,
    LeaderPaused,
    AgentKilled,
    OrcaKilled,
    EngineKilled,
}

impl Fault {
    const ALL: [Fault; 6] = [
        Fault::LeaderKilled,
        Fault::LeaderCutOff,
        Fault::LeaderPaused,
        Fault::AgentKilled,
        Fault::OrcaKilled,
        Fault::EngineKilled,
    ];

    /// Whether the machine's replicas are recreated on other machines.
    fn moves_replicas(self) -> bool {
        match self {
            Fault::LeaderKilled | Fault::LeaderCutOff | Fault::AgentKilled => true,
            Fault::LeaderPaused | Fault::OrcaKilled | Fault::EngineKilled => false,
        }
    }
}

/// A port of every machine, for a service with one replica.
const EXPOSED_PORT: u16 = 7000;

/// The recovery times of one round.
#[derive(Debug)]
struct Round {
    /// The time until a change was acknowledged again.
    writes: Duration,
    /// The time until the desired number of replicas was ready on the other machines.
    replicas: Option<Duration>,
}

/// A cluster under test, and the writes that were sent to it.
struct FaultTest {
    cluster: Cluster,
    /// Names of secrets that the cluster acknowledged.
    acknowledged: SortedSet<String>,
    write_count: u32,
}

impl FaultTest {
    fn nodes(&self) -> Vec<Value> {
        self.cluster.json_on_host(&["nodes"])["nodes"].as_array().unwrap().clone()
    }

    fn leader(&self) -> u8 {
        let (leader, _) = wait_for("a leader", WAIT_TIMEOUT, || {
            let leader = self.nodes().into_iter().find(|node| node["leads"] == true)?;
            Some(leader["name"].as_str().unwrap()[1..].parse().unwrap())
        });
        leader
    }

    /// The replicas of the service that are ready, by the names of their nodes.
    fn nodes_with_ready_replica(&self) -> Vec<String> {
        let status = self.cluster.json_on_host(&["status", "it/web"]);
        let replicas = status["services"][0]["replicas"].as_array().unwrap().clone();
        let ready = replicas.iter().filter(|replica| replica["phase"] == "ready" && replica["leaving"] == false);
        ready.map(|replica| replica["node_name"].as_str().unwrap().to_owned()).collect()
    }

    /// Retries a write until it is acknowledged.
    fn write(&mut self) -> Duration {
        let start_time = Instant::now();
        wait_until("an acknowledged change", WAIT_TIMEOUT, || {
            self.write_count += 1;
            let name = format!("WRITE_{}", self.write_count);
            let output = self.cluster.orca_on_host(&["secrets", "set", "--global", &name, "--timeout", "2s"], "value");
            output.code == 0 && self.acknowledged.insert(name)
        });
        start_time.elapsed()
    }

    fn settle(&self) {
        wait_until("all machines alive, with a replica each", WAIT_TIMEOUT * 2, || {
            let alive = self.nodes().iter().filter(|node| node["condition"] == "alive").count();
            alive == usize::from(SERVERS + AGENTS) && self.nodes_with_ready_replica().len() as u64 == REPLICAS
        });
    }

    fn victim(&self, fault: Fault) -> u8 {
        let leader = self.leader();
        match fault {
            Fault::LeaderKilled | Fault::LeaderCutOff | Fault::LeaderPaused => leader,
            Fault::AgentKilled => SERVERS + 1,
            // Any server other than the leader.
            Fault::OrcaKilled | Fault::EngineKilled => leader % SERVERS + 1,
        }
    }

    fn inject(&self, fault: Fault, victim: u8) {
        let machine = self.cluster.machine(victim);
        let all: Vec<u8> = (1..=SERVERS + AGENTS).collect();
        match fault {
            Fault::LeaderKilled | Fault::AgentKilled => machine.kill(MachinePart::Machine),
            Fault::LeaderCutOff => self.cluster.testbed().partition(victim, &all, Direction::Both),
            Fault::LeaderPaused => machine.pause(MachinePart::Machine),
            Fault::OrcaKilled => machine.kill(MachinePart::Orca),
            Fault::EngineKilled => machine.kill(MachinePart::Engine),
        }
        .unwrap();
    }

    fn repair(&self, fault: Fault, victim: u8) {
        let machine = self.cluster.machine(victim);
        match fault {
            Fault::LeaderKilled | Fault::AgentKilled | Fault::OrcaKilled | Fault::EngineKilled => machine.restart(),
            Fault::LeaderCutOff => self.cluster.testbed().heal(victim),
            Fault::LeaderPaused => machine.resume(MachinePart::Machine),
        }
        .unwrap();
        self.settle();
    }

    /// Injects a fault until it is diagnosed. This is separate from the rounds, whose faults can be shorter.
    fn diagnose(&self, fault: Fault, diagnosis: &mut DiagnosisChecker) {
        let victim = self.victim(fault);
        let state = format!("{fault:?}");
        let all: Vec<u8> = (1..=SERVERS).collect();
        let others: Vec<u8> = (1..=SERVERS).filter(|server| *server != victim).collect();
        self.inject(fault, victim);
        match fault {
            Fault::LeaderKilled | Fault::LeaderPaused | Fault::AgentKilled | Fault::OrcaKilled => {
                diagnosis.check_broken(&self.cluster, &state, &others, &[ExpectedCause::unreachable_node(victim)]);
            }
            Fault::LeaderCutOff => {
                diagnosis.check_broken(&self.cluster, &state, &others, &[ExpectedCause::unreachable_node(victim)]);
                let causes = [ExpectedCause::no_quorum().affecting("web")];
                diagnosis.check_broken(&self.cluster, "isolated server", &[victim], &causes);
            }
            Fault::EngineKilled => diagnosis.check_broken(
                &self.cluster,
                &state,
                &all,
                &[ExpectedCause::new("host", &format!("n{victim} docker"))],
            ),
        }
        self.repair(fault, victim);
        diagnosis.check_healthy(&self.cluster, &format!("after {state}"), &all);
    }

    fn round(&mut self, fault: Fault) -> Round {
        let victim = self.victim(fault);
        let name = format!("n{victim}");
        // The load goes through a machine that has a replica of its own.
        let entry_node =
            self.nodes_with_ready_replica().into_iter().find(|node| *node != name).expect("a replica elsewhere");
        let load = Load::start(self.cluster.target(entry_node[1..].parse().unwrap(), "web"), Rates::across_nodes());
        load.wait_for_responses(30);

        let start_time = Instant::now();
        self.inject(fault, victim);
        let injected_at = Instant::now();
        let writes = self.write();
        let replicas = fault.moves_replicas().then(|| {
            wait_until("replicas on the other machines", WAIT_TIMEOUT, || {
                let ready = self.nodes_with_ready_replica();
                ready.len() as u64 == REPLICAS && !ready.contains(&name)
            });
            start_time.elapsed()
        });

        if matches!(fault, Fault::LeaderPaused) {
            wait_until("the end of the pause", WAIT_TIMEOUT, || start_time.elapsed() >= PAUSE);
        }
        self.repair(fault, victim);
        let tally = load.stop();

        // Clients are balanced over all nodes, so the WebSockets that are open on the broken one are lost with it.
        let is_reachable = matches!(fault, Fault::EngineKilled);
        let failed = tally
            .failures()
            .filter(|record| is_reachable || record.kind != RequestKind::WebSocket || record.started > injected_at);
        assert_eq!(failed.count(), 0, "{fault:?} of {name}, seen through {entry_node}: {tally}");
        Round { writes, replicas }
    }
}

/// The median, the 95th percentile and the maximum.
fn format_percentiles(mut all: Vec<Duration>) -> String {
    all.sort();
    format!(
        "p50 {:.2} s, p95 {:.2} s, max {:.2} s",
        percentile_secs(&all, 50),
        percentile_secs(&all, 95),
        percentile_secs(&all, 100)
    )
}

fn percentile_secs(sorted: &[Duration], percent: usize) -> f64 {
    sorted[(sorted.len() * percent / 100).min(sorted.len() - 1)].as_secs_f64()
}

#[test]
#[ignore = "full tier"]
fn machines_that_break_lose_no_acknowledged_write_and_no_request_to_a_healthy_replica() {
    requires_machines!();
    let configured_rounds: Option<usize> = std::env::var("ORCA_TEST_ROUNDS").ok().map(|rounds| rounds.parse().unwrap());
    let rounds = configured_rounds.unwrap_or(1);
    let filter = std::env::var("ORCA_TEST_FAULT").unwrap_or_default().to_lowercase().replace('-', "");
    let matches_filter = |fault: &Fault| format!("{fault:?}").to_lowercase().contains(&filter);
    let faults: Vec<Fault> = Fault::ALL.into_iter().filter(matches_filter).collect();
    if faults.is_empty() {
        eprintln!("no machine fault matches `{filter}`");
        return;
    }
    let cluster = Cluster::start(SERVERS, AGENTS);
    let web = container_toml("web", "1", &format!("replicas = {REPLICAS}"));
    let single = container_toml("one", "1", &format!("expose = [\"{EXPOSED_PORT}:8080/tcp\"]"));
    cluster.deploy(1, &format!("{web}\n{single}")).assert_success();

    for machine in 1..=SERVERS + AGENTS {
        // Its only replica is on one of them.
        let address = SocketAddr::from((cluster.machine(machine).address(), EXPOSED_PORT));
        assert_eq!(
            request(address, "GET", "/version", &[], b"").unwrap().body.trim(),
            "1",
            "through machine {machine}"
        );
    }

    let mut fault_test = FaultTest { cluster, acknowledged: SortedSet::new(), write_count: 0 };
    fault_test.settle();
    let recorder = LinearizabilityRecorder::start(&fault_test.cluster, &Vec::from_iter(1..=SERVERS));
    for &fault in &faults {
        let rounds: Vec<Round> = (0..rounds).map(|_| fault_test.round(fault)).collect();
        eprintln!(
            "{fault:?}, {} times: writes again {}",
            rounds.len(),
            format_percentiles(rounds.iter().map(|round| round.writes).collect())
        );
        let replicas: Vec<Duration> = rounds.iter().filter_map(|round| round.replicas).collect();
        if !replicas.is_empty() {
            eprintln!("  replicas elsewhere {}", format_percentiles(replicas));
        }
    }

    recorder.finish();
    let stored = fault_test.cluster.json_on_host(&["secrets", "list", "--global"]);
    let stored: SortedSet<&str> =
        stored["secrets"].as_array().unwrap().iter().filter_map(|secret| secret["name"].as_str()).collect();
    let lost: Vec<&String> = fault_test.acknowledged.iter().filter(|name| !stored.contains(name.as_str())).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}; there are {stored:?}");
    eprintln!("{} acknowledged changes, none lost", fault_test.acknowledged.len());
    if configured_rounds.is_some() {
        let mut diagnosis = DiagnosisChecker::default();
        for fault in faults {
            fault_test.diagnose(fault, &mut diagnosis);
        }
        diagnosis.finish(&KNOWN_MISSES);
    }
}
