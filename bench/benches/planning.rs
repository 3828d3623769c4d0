//! The cost of decisions in the largest supported cluster: 20 nodes, 500 services, 2,000 replicas. None of it is on the
//! request path; it bounds how fast a cluster can change, and the cost of an idle leader.
//!
//! `cargo bench -p orca-bench --bench planning`. Targets: a plan in 50 ms, 20,000 commands a second.

use std::cell::RefCell;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use orca_cluster::apply::Apply as _;
use orca_cluster::leader::{Leader, LeaderAction};
use orca_cluster::plan::{plan, route};
use orca_cluster::view::View;
use orca_config::toml::{SourceFile, project};
use orca_diagnose::why::explain_failure;
use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::command::step::Step;
use orca_model::command::{Command, CommandResult, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{DesiredStateVersion, Generation, Label, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::limit::Limits;
use orca_model::report::replica::{Engine, HostFacts, NodeReport, Phase, ReplicaReport, ReplicaUsage, ReportDelta};
use orca_model::report::traffic::Traffic;
use orca_model::resource::{Cpu, Memory};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::{Availability, Placement, State};
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

const NODES: u64 = 20;
const PROJECTS: usize = 10;
const SERVICES_PER_PROJECT: usize = 50;
const REPLICAS: u32 = 4;
const START: Timestamp = Timestamp(1_700_000_000_000);

/// A leader, the state, and nodes that apply their desired state immediately.
struct World {
    state: State,
    index: u64,
    now: Timestamp,
    leader: Leader,
    desired_states: SortedMap<NodeId, (DesiredStateVersion, Generation)>,
    last_reports: SortedMap<NodeId, NodeReport>,
}

impl World {
    /// Returns a cluster in which all services are ready and the leader has no more work.
    fn new() -> World {
        let state = State::default();
        let leader = Leader::new(1, Arc::new(state.clone()), START, explain_failure);
        let index = 0;
        let now = START;
        let desired_states = SortedMap::new();
        let last_reports = SortedMap::new();
        let mut world = World { state, index, now, leader, desired_states, last_reports };

        for node in 1..=NODES {
            let sealing_key = SealingPublicKey(OpaqueBytes(Vec::new()));
            let address = format!("10.0.0.{node}:6880");
            world.apply(Command::Admit(NewNode::server(format!("n{node}"), address, sealing_key)));
        }
        for number in 0..PROJECTS {
            world.apply(Command::PutServices(put_services(number, REPLICAS)));
        }

        let expected = PROJECTS * SERVICES_PER_PROJECT;
        while world.state.services.values().filter(|deployed| deployed.rollout.is_none()).count() < expected {
            world.step();
        }
        // The leader finalizes the record of each rollout ten seconds after it has finished.
        for _ in 0..30 {
            world.step();
        }
        assert_eq!(world.state.placements.len(), expected * REPLICAS as usize);
        world
    }

    fn apply(&mut self, command: Command) -> CommandResult {
        self.index += 1;
        self.state.apply(self.index, Entry { at: self.now, actor: Actor::Orca, source: None, command })
    }

    /// Advances one second: every node reports, and the leader's decisions are applied.
    fn step(&mut self) {
        self.now = self.now + Duration::from_secs(1);
        self.leader.handle_state(Arc::new(self.state.clone()), self.now);
        for node in (1..=NODES).map(NodeId) {
            let report = self.report(node);
            self.leader.handle_report(node, report, self.now);
        }

        while let Some(action) = self.leader.poll_action() {
            match action {
                LeaderAction::Propose(command) => {
                    self.apply(command);
                    self.leader.handle_state(Arc::new(self.state.clone()), self.now);
                    self.leader.handle_proposed(self.now);
                }
                LeaderAction::SendDesiredState(node, desired) => {
                    self.desired_states.insert(node, (desired.number, desired.generation));
                }
            }
        }
    }

    fn report(&mut self, node: NodeId) -> NodeReport {
        let facts = HostFacts {
            cpu: Cpu(64_000),
            memory: Memory(256 << 30),
            memory_available: Memory(256 << 30),
            container_engine: Engine::Ready { version: "28".to_owned() },
            ..HostFacts::default()
        };

        let placements = self.state.placements.iter().filter(|(_, placement)| placement.node == node);
        let replicas = placements.map(|(id, placement)| (*id, Arc::new(ready_report(*id, placement)))).collect();
        let traffic = Traffic { at: self.now, started: START, ..Traffic::default() };
        let acknowledged = self.desired_states.get(&node).copied().unwrap_or_default();
        let mut observed = NodeReport {
            at: self.now,
            symptoms: None,
            replicas,
            acknowledged,
            traffic,
            facts,
            volumes: Default::default(),
            disk_usage: Default::default(),
        };

        if let Some(previous) = self.last_reports.get(&node) {
            // As a session does, which keeps the unchanged entries.
            let delta = ReportDelta::between(previous, &observed);
            observed = previous.clone();
            delta.apply_to(&mut observed);
        }
        self.last_reports.insert(node, observed.clone());
        observed
    }
}

fn ready_report(id: ReplicaId, placement: &Placement) -> ReplicaReport {
    ReplicaReport {
        service: placement.service.clone(),
        revision: placement.revision,
        phase: Phase::Ready,
        since: placement.since,
        address: Some(([172, 18, (id.0 >> 8) as u8, id.0 as u8], 8080).into()),
        digest: Some("sha256:1".to_owned()),
        restarts: 0,
        failures: 0,
        last_exit: None,
        current_error: None,
        usage: ReplicaUsage::default(),
        pulled: None,
        pulling: None,
        registry_error: None,
        ready_after_ms: Some(100),
        start_period_ms: None,
        is_probe_unconfirmed: false,
        postgres: None,
        runs: SortedMap::new(),
        has_confirmed_port: false,
    }
}

fn put_services(number: usize, replicas: u32) -> PutServices {
    let name = Label::new(&format!("p{number}")).expect("a label");
    let text = (0..SERVICES_PER_PROJECT).map(|index| service_toml(number, index, replicas)).collect();
    let services = project(&SourceFile { name: "service.toml".to_owned(), text }, &name).expect("it is valid");
    PutServices::replacing_project(services)
}

/// The service with this index in the project with this number.
fn service_toml(number: usize, index: usize, replicas: u32) -> String {
    format!(
        "[[service]]\nname = \"s{index}\"\nimage = \"app:1\"\nport = 8080\nreplicas = {replicas}\n\
         domain = \"s{index}.p{number}.test\"\nroutes = [\"/*\"]\n[service.resources]\nmemory = \"256Mi\"\n\
         [service.deploy]\nmax_surge = 4\n"
    )
}

/// Calls `work` with the leader's view of a state.
fn with_view(world: &World, state: &State, work: &mut dyn FnMut(View<'_>)) {
    let inventory = world.leader.inventory();
    let sent = world.leader.sent_versions();
    work(View { state, inventory, sent_versions: sent, recent_traffic: &SortedMap::new(), now: world.now });
}

fn planning(criterion: &mut Criterion) {
    let world = World::new();
    let mut group = criterion.benchmark_group("20 nodes, 500 services, 2000 replicas");
    group.sample_size(20);

    with_view(&world, &world.state, &mut |view| {
        let tables = route::tables(view);
        group.bench_function("plan, nothing to do", |bencher| {
            bencher.iter(|| plan(black_box(view), &tables, explain_failure, Duration::ZERO))
        });
        group.bench_function("routing tables", |bencher| bencher.iter(|| route::tables(black_box(view))));
    });

    // Every replica of the drained node must move to another node.
    let mut drained = world.state.clone();
    let command = Command::SetNodeAvailability { node: NodeId(7), availability: Availability::Drain };
    drained.apply(world.index + 1, Entry { at: world.now, actor: Actor::Orca, source: None, command });
    with_view(&world, &drained, &mut |view| {
        let tables = route::tables(view);
        group.bench_function("plan, a node is drained", |bencher| {
            bencher.iter(|| plan(black_box(view), &tables, explain_failure, Duration::ZERO))
        });
    });

    // The leader's total work in an idle second, and in one in which a replica changes phase.
    let world = RefCell::new(world);
    for (name, phase) in [("a second at rest", Phase::Ready), ("a second with news", Phase::Unready)] {
        let mut changes_phase = false;
        group.bench_function(name, |bencher| {
            bencher.iter_batched(
                || {
                    let mut world = world.borrow_mut();
                    world.now = world.now + Duration::from_secs(1);
                    changes_phase = !changes_phase;
                    let mut reports: Vec<_> = (1..=NODES).map(|id| (NodeId(id), world.report(NodeId(id)))).collect();
                    if changes_phase && let Some(replica) = reports[0].1.replicas.values_mut().next() {
                        *replica = Arc::new(ReplicaReport { phase, ..(**replica).clone() });
                    }
                    (world.now, reports)
                },
                |(now, reports)| {
                    let leader = &mut world.borrow_mut().leader;
                    for (node, report) in reports {
                        leader.handle_report(node, report, now);
                    }
                    while let Some(action) = leader.poll_action() {
                        black_box(action);
                    }
                },
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

/// Cycles through the names of all services.
fn service_name(number: u64) -> ServiceName {
    let project = number as usize % PROJECTS;
    let service = number as usize / PROJECTS % SERVICES_PER_PROJECT;
    format!("p{project}/s{service}").parse().expect("a name")
}

fn command_application(criterion: &mut Criterion) {
    let world = World::new();
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(1));

    let mut measure = |name: &str, actor: Actor, command: &dyn Fn(&State, u64) -> Command| {
        let mut state = Arc::new(State { version: ClusterVersion::NEWEST, ..world.state.clone() });
        let mut index = world.index;
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                index += 1;
                // As in production, a reader holds the previous state, so applying a command must copy it.
                let reader = Arc::clone(&state);
                let command = Limits::IN_ENTRIES.wrap_command(command(&state, index));
                let entry = Entry { at: world.now, actor: actor.clone(), source: None, command };
                let applied = Arc::make_mut(&mut state).apply(index, entry);
                assert!(matches!(applied, CommandResult::Done { .. }), "{applied:?}");
                drop(reader);
            });
        });
    };

    let user = Actor::Token { id: "1".to_owned(), name: "admin".to_owned() };
    measure("scale a service", user, &|state, index| {
        let service = service_name(index);
        Command::Scale { replicas: state.services[&service].spec().replicas % 7 + 1, service }
    });

    measure("note a replica's image", Actor::Orca, &|state, index| {
        apply_plan_command(
            state,
            vec![Step::PinImage {
                service: service_name(index),
                revision: Revision(1),
                digest: format!("sha256:{index}"),
            }],
        )
    });

    measure("replace a replica", Actor::Orca, &|state, _| {
        let (replica, old) = state.placements.iter().next().expect("there are 2,000");
        apply_plan_command(
            state,
            vec![Step::Place { service: old.service.clone(), node: old.node }, Step::Forget { replica: *replica }],
        )
    });
    group.finish();
}

fn apply_plan_command(state: &State, steps: Vec<Step>) -> Command {
    Command::ApplyPlan { parent: state.generation, steps, announcements: Vec::new() }
}

criterion_group!(benches, planning, command_application);
criterion_main!(benches);
