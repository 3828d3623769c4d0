//! Simulates the traffic of a service, so that tests can check which symptoms it produces.
//!
//! The service has three replicas on n1, and requests arrive through the proxies of n1 and n2. Every five seconds, each
//! node adds a sample of its requests and log lines to its history, as a real node does. The clocks of both nodes
//! differ from the leader's, so a comparison of times from different clocks gives wrong results.
//!
//! A *symptom* is a problem that the traffic or the log shows by itself. A *suspicion* is a measurement that is often
//! normal, and is reported only if a log line confirms it.
//!
//! A test describes the traffic with a script, such as `100 every 50: /a 200 9x, /b 500; wait 60`. Its steps are
//! separated by `;`:
//!
//! - `COUNT every MILLIS: REQUEST, REQUEST` sends the listed requests in turn, to the three replicas in turn.
//! - `log COUNT every MILLIS: LINE | LINE` makes the first replica log the lines in turn.
//! - `wait SECONDS` lets time pass.
//! - `deploy` replaces the replicas with those of a new revision, and `crash` restarts them in place.
//! - `database` starts or restarts a service with port 5432 on n2, and `connect PORT` connects the first replica.
//!
//! A request is `PATH STATUS`, with the status `-` if there is none. A `#` in the path is replaced with a different
//! word each time. Any of these options may follow:
//!
//! | Option | Meaning |
//! |---|---|
//! | `24x` | The request is sent 24 times in a row. |
//! | `2000ms` | The response takes this long. The default is 40 ms. |
//! | `POST`, `ws`, `poll` | It is a write, a WebSocket upgrade, or a long poll. |
//! | `token`, `own` | It has credentials, or comes from a page of the same host. |
//! | `left` | The client disconnects before the response. |
//! | `unserved` | It reaches no replica. |
//! | `html`, `empty` | The response is HTML instead of a script or style sheet, or has no body. |
//! | `>/target`, `>port`, `>nowhere` | It is redirected to that path, to another port, or to an unusable target. |

use std::sync::Arc;
use std::time::Duration;

use orca_cluster::apply::Apply as _;
use orca_cluster::error_lines::{ErrorLineHistory, ReplicaOutput, count_line};
use orca_cluster::inventory::Inventory;
use orca_cluster::request_history::RequestHistory;
use orca_cluster::view::View;
use orca_config::toml::{self, SourceFile};
use orca_model::collections::SortedMap;
use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry, NewNode};
use orca_model::event::Actor;
use orca_model::id::{NodeId, ReplicaId, Revision, ServiceName};
use orca_model::report::error_lines::LineCounts;
use orca_model::report::replica::{Exit, NodeReport, Phase, ReplicaReport};
use orca_model::report::requests::{RedirectTarget, RequestPath, RequestRecord, RequestSample, SampleSource};
use orca_model::report::symptoms::Symptoms;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::{Placement, PlacementState, State, Window};
use orca_model::time::Timestamp;

use crate::symptom::{Symptom, summary, suspicions, symptoms};

pub const START: Timestamp = Timestamp(1_000_000_000);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const REPLICAS: u64 = 3;
const DATABASE_REPLICA: ReplicaId = ReplicaId(1);

pub struct Simulation {
    name: ServiceName,
    state: State,
    nodes: [Node; 2],
    revision: Revision,
    /// The report that all three replicas share.
    replica_report: ReplicaReport,
    database_report: Option<ReplicaReport>,
    now: Timestamp,
    sample_due: Timestamp,
    /// The number of requests so far.
    sent: u64,
    /// The first symptom that any sample has shown.
    pub first_alarm: Option<Symptom>,
}

#[derive(Default)]
struct Node {
    id: NodeId,
    clock_ahead: Duration,
    /// The requests since the last sample, by the replica that received them. `None` has the unserved requests.
    samples: SortedMap<Option<(ReplicaId, Revision)>, RequestSample>,
    history: RequestHistory,
    /// The log lines since the last sample.
    lines: LineCounts,
    error_lines: ErrorLineHistory,
    symptoms: Symptoms,
}

impl Simulation {
    /// Runs a script until the sample after its last step. `extra_toml` is appended to the definition of the service.
    pub fn run(extra_toml: &str, script: &str) -> Simulation {
        let mut simulation = Simulation::new(extra_toml);
        for step in script.split(';') {
            simulation.step(step.trim());
        }
        simulation.advance(SAMPLE_INTERVAL);
        simulation
    }

    pub fn symptoms(&self) -> Vec<Symptom> {
        self.with_view(symptoms)
    }

    pub fn suspicions(&self) -> Vec<Symptom> {
        self.with_view(suspicions)
    }

    pub fn summary(&self) -> String {
        self.with_view(summary).unwrap().to_string()
    }

    fn new(extra_toml: &str) -> Simulation {
        let name: ServiceName = "shop/web".parse().unwrap();
        let text = format!("[[service]]\nname = \"web\"\nimage = \"app:1\"\n{extra_toml}");
        let project = toml::project(&SourceFile { name: "service.toml".to_owned(), text }, &name.project).unwrap();
        let admissions = ["n1", "n2"].map(|node| NewNode::server(node, "", SealingPublicKey(OpaqueBytes(vec![]))));
        let deploy = Command::PutServices(PutServices::replacing_project(project));

        let mut state = State::default();
        for command in admissions.map(Command::Admit).into_iter().chain([deploy]) {
            let index = state.generation.0 + 1;
            state.apply(index, Entry { at: START, actor: Actor::Orca, source: None, command });
        }

        // The offsets are arbitrary: the clock of n1 is a few seconds ahead, and that of n2 more than a day.
        let nodes = [(1, 7), (2, 90_000)].map(|(id, ahead_secs)| Node {
            id: NodeId(id),
            clock_ahead: Duration::from_secs(ahead_secs),
            ..Node::default()
        });
        let mut simulation = Simulation {
            replica_report: ReplicaReport::minimal(name.clone(), Revision(1), Phase::Ready, START),
            database_report: None,
            name,
            state,
            nodes,
            // The call of `deploy` below raises this to 1, and places the first replicas.
            revision: Revision(0),
            now: START,
            sample_due: START + SAMPLE_INTERVAL,
            sent: 0,
            first_alarm: None,
        };
        simulation.deploy();
        simulation
    }

    fn step(&mut self, step: &str) {
        let (head, items) = step.split_once(": ").unwrap_or((step, ""));
        match head.split(' ').collect::<Vec<_>>()[..] {
            ["deploy"] => self.deploy(),
            ["crash"] => self.crash(),
            ["database"] => self.start_database(),
            ["connect", port] => {
                let replica = self.replica(0);
                self.nodes[0].symptoms.idle_connections.insert(replica, vec![port.parse().unwrap()]);
            }
            ["wait", seconds] => self.advance(Duration::from_secs(seconds.parse().unwrap())),
            ["log", count, "every", millis] => {
                for line in items.split(" | ").cycle().take(count.parse().unwrap()) {
                    self.advance(Duration::from_millis(millis.parse().unwrap()));
                    count_line(&mut self.nodes[0].lines, line.as_bytes());
                }
            }
            [count, "every", millis] => {
                let requests = items.split(", ").flat_map(|request| std::iter::repeat_n(request, repetitions(request)));
                for request in requests.cycle().take(count.parse().unwrap()) {
                    self.advance(Duration::from_millis(millis.parse().unwrap()));
                    self.send(request);
                }
            }
            _ => panic!("unknown step: {step}"),
        }
    }

    /// The ID of a replica of the current revision. Revision 2 has the replicas 20, 21 and 22.
    fn replica(&self, index: u64) -> ReplicaId {
        ReplicaId(self.revision.0 * 10 + index)
    }

    /// Lets one sample interval pass, and then replaces the replicas with ready ones of the next revision.
    fn deploy(&mut self) {
        self.advance(SAMPLE_INTERVAL);
        for index in 0..REPLICAS {
            let id = self.replica(index);
            self.state.placements.remove(&id);
        }

        self.revision = Revision(self.revision.0 + 1);
        self.replica_report = ReplicaReport::minimal(self.name.clone(), self.revision, Phase::Ready, self.now);
        for index in 0..REPLICAS {
            let placement = Placement {
                service: self.name.clone(),
                revision: self.revision,
                node: NodeId(1),
                since: self.now,
                state: PlacementState::Serve,
                gpus: Vec::new(),
            };
            let id = self.replica(index);
            self.state.placements.insert(id, placement);
        }
    }

    /// Lets two sample intervals pass, and then reports that every replica has exited and is ready again.
    fn crash(&mut self) {
        self.advance(2 * SAMPLE_INTERVAL);
        // Deserialization supplies the defaults of the other fields.
        let exit = serde_json::json!({
            "at": self.now, "code": 1, "out_of_memory": false, "after_ms": 1000, "last_lines": [],
        });
        self.replica_report.last_exit = Some(serde_json::from_value::<Exit>(exit).unwrap());
        self.replica_report.since = self.now;
    }

    fn start_database(&mut self) {
        let service: ServiceName = "shop/db".parse().unwrap();
        let web = self.state.placements.get(&self.replica(0)).unwrap().clone();
        self.state.placements.insert(DATABASE_REPLICA, Placement { service: service.clone(), node: NodeId(2), ..web });

        let report = ReplicaReport::minimal(service, Revision(1), Phase::Ready, self.now);
        self.database_report = Some(ReplicaReport { address: Some(([10, 0, 0, 2], 5432).into()), ..report });
    }

    fn send(&mut self, request: &str) {
        let replica = (self.replica(self.sent % REPLICAS), self.revision);
        let replica = (!request.contains("unserved")).then_some(replica);
        // Three of every seven requests arrive through n2, so the choice of the node is independent of the replica.
        let arrives_through_n2 = self.sent % 7 < 3;
        let node = &mut self.nodes[usize::from(arrives_through_n2)];

        // The word for `#` is the number of the request, with letters in place of its digits.
        let word: String = self.sent.to_string().bytes().map(|digit| char::from(digit - b'0' + b'a')).collect();
        let record = parse_request(&request.replace('#', &word), self.now + node.clock_ahead);
        node.samples.entry(replica).or_default().record(&record);
        self.sent += 1;
    }

    /// Advances the clock, and takes the samples that are due on the way.
    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while self.sample_due <= end {
            self.now = self.sample_due;
            // Nothing happens during a long wait, so each step skips a quarter of the remaining time. Near the end,
            // samples are taken at the normal interval again.
            let remaining = end.since(self.now);
            self.sample_due = self.now + SAMPLE_INTERVAL.max(remaining / 4);

            let first_replica = self.replica(0);
            for node in &mut self.nodes {
                node.sample(&self.name, first_replica, self.revision, self.now);
            }
            if self.first_alarm.is_none() {
                self.first_alarm = self.symptoms().into_iter().next();
            }
        }
        self.now = end;
    }

    /// Calls `read` with the view of a leader that has just received the reports of both nodes.
    fn with_view<T>(&self, read: fn(View<'_>, &ServiceName) -> T) -> T {
        let mut inventory = Inventory::new(START);
        for node in &self.nodes {
            let symptoms = Some(Arc::new(node.symptoms.clone()));
            let mut report = NodeReport { at: self.now + node.clock_ahead, symptoms, ..NodeReport::default() };
            if node.id == NodeId(1) {
                for index in 0..REPLICAS {
                    report.replicas.insert(self.replica(index), Arc::new(self.replica_report.clone()));
                }
            } else if let Some(database) = &self.database_report {
                report.replicas.insert(DATABASE_REPLICA, Arc::new(database.clone()));
            }
            inventory.record(node.id, report, self.now);
        }

        let windows: SortedMap<ServiceName, Window> = SortedMap::new();
        let view = View {
            state: &self.state,
            inventory: &inventory,
            sent_versions: &SortedMap::new(),
            recent_traffic: &windows,
            now: self.now,
        };
        read(view, &self.name)
    }
}

impl Node {
    /// Moves the requests and log lines since the last sample into the histories, and updates the reported symptoms.
    fn sample(
        &mut self,
        service: &ServiceName,
        logging_replica: ReplicaId,
        revision: Revision,
        leader_time: Timestamp,
    ) {
        let now = leader_time + self.clock_ahead;
        let samples = self.samples.iter_mut().filter_map(|(replica, sample)| {
            // `take` converts times from one clock to another. Here the node's clock is both.
            let requests = sample.take(now, now)?;
            Some((SampleSource { service: service.clone(), replica: *replica }, requests))
        });
        self.symptoms.requests = self.history.advance(samples.collect(), now);

        let output =
            ReplicaOutput { replica: logging_replica, service, revision, counts: std::mem::take(&mut self.lines) };
        let series = self.error_lines.advance(&[output], now);
        self.symptoms.error_lines = series.errors;
        self.symptoms.warning_lines = series.warnings;
        self.symptoms.idle_since = series.idle_since;
    }
}

/// The number in a request's `24x` option, or 1.
fn repetitions(request: &str) -> usize {
    request.split(' ').find_map(|word| word.strip_suffix('x')?.parse().ok()).unwrap_or(1)
}

/// Parses `PATH STATUS` and the options that the module header lists.
fn parse_request(text: &str, at: Timestamp) -> RequestRecord {
    let words: Vec<&str> = text.split(' ').collect();
    let millis = words.iter().find_map(|word| word.strip_suffix("ms")?.parse::<u64>().ok()).unwrap_or(40);
    let redirect = words.iter().find_map(|word| word.strip_prefix('>')).map(|target| match target {
        "nowhere" => RedirectTarget::Unusable,
        "port" => RedirectTarget::OtherPort(8080),
        path => RedirectTarget::SameHost(RequestPath::new(path.as_bytes()).fingerprint()),
    });

    RequestRecord {
        at,
        path: RequestPath::new(words[0].as_bytes()),
        status: words[1].parse().ok(),
        wait_us: (!words.contains(&"poll")).then_some(millis * 1000),
        is_write: words.contains(&"POST"),
        is_upgrade: words.contains(&"ws"),
        has_credentials: words.contains(&"token"),
        is_from_own_page: words.contains(&"own"),
        has_wrong_type: words.contains(&"html"),
        is_empty: words.contains(&"empty"),
        is_abandoned: words.contains(&"left"),
        redirect,
        ..RequestRecord::default()
    }
}
