//! Tests the reconciler through its inputs and actions. Each test acts as the driver, and supplies the results.
//!
//! A reconciler that is created with a *checkpoint*, a stored desired state, represents a node that has just restarted.
//! It applies its routing *tables* only after it has discovered its replicas, or after [`DISCOVERY_WAIT_MAX`], so
//! several tests start at that time.
//!
//! The *engine* is Docker, and a *module* is a WebAssembly replica. The *predecessor* is the node's previous process,
//! which may still route requests while it hands over to this one.

use orca_model::desired::{Container, DesiredReplica, RUN_START_DELAY_MAX};
use orca_model::id::{Label, Revision, ServiceName};
use orca_model::report::replica::ProbeFailure;
use orca_model::route::{Backend, BackendLocation, NoBackendReason, Tables, Upstream};
use orca_model::spec::merge::Merge;
use orca_model::spec::{Check, HostAccess, SecretsAs, Volume, VolumeSource};
use orca_model::volume::Location;
use orca_model::volume::scan::Mount;

use super::run::tests::module_replica;
use super::*;

/// An empty desired state with this version number.
fn desired(count: u64) -> DesiredState {
    let number = DesiredStateVersion { term: 1, count };
    let tables = Tables { number, ..Tables::default() };
    DesiredState { number, generation: Generation(count), tables, ..DesiredState::default() }
}

/// A container replica of the service `job/job` that writes to the volume `data`.
pub(super) fn container() -> DesiredReplica {
    let volume = Volume {
        path: "/data".to_owned(),
        source: VolumeSource::Named(Label::new("data").unwrap()),
        subpath: None,
        backup: None,
        read_only: false,
        shared: false,
    };

    let workload = Workload::Container(Container {
        mounts: SortedMap::new(),
        image: "web:1".to_owned(),
        digest: None,
        pull: false,
        previous_image: None,
        image_user: None,
        registry: None,
        cluster_login: None,
        command: vec![],
        content: None,
        awaits_digest: false,
        secrets_as: SecretsAs::default(),
        volumes: vec![volume],
        host: HostAccess::default(),
        init: None,
        options: Default::default(),
        gpus: Vec::new(),
        wal: None,
        postgres: None,
    });

    DesiredReplica { workload, ..module_replica(&[]) }
}

/// A replica of [`container`], as the engine lists it.
fn discovered(id: u64, condition: Condition) -> DiscoveredReplica {
    let DesiredReplica { service, revision, .. } = container();
    DiscoveredReplica { replica: ReplicaId(id), service, revision, digest: None, condition }
}

/// The condition of a container that exists but cannot be inspected.
fn unreadable() -> Condition {
    Condition::Unreadable { container: "0123456789ab".to_owned(), reason: "no".to_owned() }
}

/// The ID of the next action and the version of the tables that it applies. Panics if it is another kind of action.
fn next_tables(node: &mut Reconciler) -> Option<(ActionId, DesiredStateVersion)> {
    let Action { id, task } = node.poll_action()?;
    let Task::Apply { tables, .. } = task else { panic!("{task:?}") };
    Some((id, tables.number))
}

/// The version of the tables that the node reports as in use.
fn acknowledged_version(node: &Reconciler) -> DesiredStateVersion {
    let (_reports, (version, _generation)) = node.observed();
    version
}

/// The result of a successful [`Task::Apply`]. It always reports generation 1, which is that of `desired(1)`.
fn tables_applied(number: DesiredStateVersion) -> ActionResult {
    ActionResult::Applied { number, generation: Generation(1) }
}

#[test]
fn a_path_change_applies_the_tables_again_after_those_in_progress() {
    let now = Timestamp(1_000) + DISCOVERY_WAIT_MAX;
    let mut node = Reconciler::new(None, Timestamp(1_000));
    node.handle_desired_state(desired(1), now);
    let (first, number) = next_tables(&mut node).unwrap();

    // The network path to a peer changes while the first tables are still being applied.
    node.handle_path_change(now);
    assert!(next_tables(&mut node).is_none());

    node.handle_results([(first, tables_applied(number))], now);
    let (second, repeated) = next_tables(&mut node).unwrap();
    assert_eq!((repeated, acknowledged_version(&node)), (number, number));
    assert!(node.is_busy());

    node.handle_results([(second, tables_applied(number))], now);
    assert!(next_tables(&mut node).is_none() && !node.is_busy());
}

#[test]
fn results_that_arrive_together_advance_every_replica() {
    let now = Timestamp(1_000) + DISCOVERY_WAIT_MAX;
    let mut node = Reconciler::new(None, Timestamp(1_000));
    let replicas = (1..=50).map(|id| (ReplicaId(id), Arc::new(module_replica(&[])))).collect();
    node.handle_desired_state(DesiredState { replicas, ..desired(1) }, now);

    // Each round completes all pending actions, and delivers their results in one call.
    let succeed = |Action { id, task }| match task {
        Task::Fetch { .. } => (id, ActionResult::Fetched { image: "m".to_owned(), digest: None, pulled: None }),
        Task::Create { .. } => (id, ActionResult::Created),
        Task::Start { .. } => (id, ActionResult::Started { address: None, has_healthcheck: false }),
        Task::Apply { tables, .. } => (id, tables_applied(tables.number)),
        other => panic!("{other:?}"),
    };
    loop {
        let results: Vec<_> = std::iter::from_fn(|| node.poll_action()).map(succeed).collect();
        if results.is_empty() {
            break;
        }
        node.handle_results(results, now);
    }

    let (reports, (acknowledged, _)) = node.observed();
    assert_eq!(reports.values().filter(|report| report.phase == Phase::Ready).count(), 50);
    assert_eq!(acknowledged, desired(1).number);
}

#[test]
fn the_deadline_of_a_scheduled_run_is_its_due_time_plus_the_maximum_start_delay() {
    let start = Timestamp(1_000) + DISCOVERY_WAIT_MAX;
    let mut node = Reconciler::new(Some(desired(0)), Timestamp(1_000));
    node.handle_desired_state(
        DesiredState {
            replicas: SortedMap::from([(ReplicaId(1), Arc::new(module_replica(&[("a", start)])))]),
            ..desired(1)
        },
        start,
    );

    // Complete the actions that start the module, until the reconciler requests the run.
    let (due, deadline) = loop {
        let Action { id, task } = node.poll_action().expect("the run is eventually started");
        let result = match task {
            Task::Fetch { .. } => ActionResult::Fetched { image: "m".to_owned(), digest: None, pulled: None },
            Task::Create { .. } => ActionResult::Created,
            Task::Start { .. } => ActionResult::Started { address: None, has_healthcheck: false },
            Task::Apply { tables, generation, .. } => ActionResult::Applied { number: tables.number, generation },
            Task::Run { due, until, .. } => break (due, until),
            other => panic!("{other:?}"),
        };
        node.handle_results([(id, result)], start);
    };
    assert_eq!((due, deadline), (start, start + RUN_START_DELAY_MAX));
}

/// Completes the pending actions, and returns whether one of them was a pull, which is denied.
fn deny_pull(node: &mut Reconciler, now: Timestamp) -> bool {
    let mut has_pulled = false;
    while let Some(action) = node.poll_action() {
        match action.task {
            Task::Fetch { .. } => {
                let cause = Cause::ImageDenied { image: "a".to_owned(), login: None };
                node.handle_results([(action.id, ActionResult::Failed(cause))], now);
                has_pulled = true;
            }
            Task::Apply { tables, .. } => node.handle_results([(action.id, tables_applied(tables.number))], now),
            _ => {}
        }
    }
    has_pulled
}

#[test]
fn a_denied_pull_is_retried_immediately_when_its_login_changes() {
    let now = Timestamp(1_000) + DISCOVERY_WAIT_MAX;
    let mut node = Reconciler::new(None, Timestamp(1_000));
    node.handle_runtime_event(RuntimeEvent::ReplicaList(Vec::new()), now);

    let granted = Some(Box::new(RegistryLogin::DockerLogin));
    // Each case has the number of the desired state, its login, and whether it causes a pull. No time passes and every
    // pull is denied, so only the first state and the one that changes the login cause one.
    let cases = [(1, None, true), (2, None, false), (3, granted.clone(), true), (4, granted, false)];
    for (number, login, is_pulled) in cases {
        let mut replica = container();
        if let Workload::Container(container) = &mut replica.workload {
            container.volumes.clear();
            container.cluster_login = login;
        }

        let replicas = SortedMap::from([(ReplicaId(1), Arc::new(replica))]);
        node.handle_desired_state(DesiredState { replicas, ..desired(number) }, now);
        assert_eq!(deny_pull(&mut node, now), is_pulled, "desired state {number}");
    }
}

const FIRST_ADDRESS: &str = "172.18.0.2:8080";
const SECOND_ADDRESS: &str = "172.18.0.3:8080";

fn socket(address: &str) -> Option<SocketAddr> {
    Some(address.parse().unwrap())
}

/// Adds a container without volumes as the only replica of a new service, and routes to it at `address`. The service
/// of replica 1 is `shop/web-r1`.
pub(super) fn add_serving_replica(desired: &mut DesiredState, replica: u64, address: &str) {
    let mut template = DesiredReplica { port: Some(8080), ..container() };
    if let Workload::Container(container) = &mut template.workload {
        container.volumes.clear();
    }

    let replica = ReplicaId(replica);
    let service = ServiceName::new(Label::new("shop").unwrap(), Label::new(&format!("web-{replica}")).unwrap());
    let revision = Revision(1);
    let location = BackendLocation::Local(address.parse().unwrap());
    let backend =
        Backend { replica, revision, location, overlay_address: None, weight: 1, protocol: Default::default() };
    let upstream = Upstream {
        backends: vec![backend],
        no_backend_reason: NoBackendReason::Failing,
        response_timeout: Duration::from_secs(60),
        module: false,
        response_head_max: None,
        is_canary_measured: false,
        honors_grpc_deadlines: false,
        is_pinned: false,
        has_standby: false,
        unready: Vec::new(),
        dotted_aliases: Default::default(),
        revision_overrides: Default::default(),
        edge: Default::default(),
        secrets: Default::default(),
        hold: None,
        leaving: Default::default(),
        endpoint: Default::default(),
    };

    desired.tables.services.insert(service.clone(), Arc::new(upstream));
    desired.replicas.insert(replica, Arc::new(DesiredReplica { service, ..template }));
}

/// Executes the reconciler's actions against simulated replicas, and records the tables in use.
struct Harness {
    node: Reconciler,
    tables: Arc<Tables>,
    /// The address at which each replica responds.
    listeners: SortedMap<ReplicaId, SocketAddr>,
}

impl Harness {
    /// Completes actions until none is left. A probe passes only at the replica's address in `listeners`.
    fn run_actions(&mut self, now: Timestamp) {
        while let Some(Action { id, task }) = self.node.poll_action() {
            let result = match task {
                Task::Apply { tables, generation, .. } => {
                    self.tables = tables;
                    ActionResult::Applied { number: self.tables.number, generation }
                }
                Task::Probe { replica, address, .. } => {
                    let responds = address.is_some() && self.listeners.get(&replica).copied() == address;
                    ActionResult::Probed(if responds { Ok(()) } else { Err(ProbeFailure::Refused) })
                }
                Task::Start { replica, .. } => {
                    ActionResult::Started { address: self.listeners.get(&replica).copied(), has_healthcheck: false }
                }
                other => panic!("{other:?}"),
            };
            self.node.handle_results([(id, result)], now);
        }

        self.node.assert_invariants();
    }

    /// Delivers an event and completes the resulting actions. `node.handle_runtime_event` leaves them pending.
    fn handle_event(&mut self, event: RuntimeEvent, now: Timestamp) {
        self.node.handle_runtime_event(event, now);
        self.run_actions(now);
    }

    /// The replicas that the proxy routes to, and their addresses.
    fn routed(&self) -> SortedMap<u64, String> {
        let backends = self.tables.services.values().flat_map(|upstream| &upstream.backends);
        backends.map(|backend| (backend.replica.0, backend.location.address().unwrap().to_string())).collect()
    }

    fn report(&self, replica: u64) -> ReplicaReport {
        ReplicaReport::clone(&self.node.observed().0[&ReplicaId(replica)])
    }
}

#[test]
fn a_restart_without_the_engine_keeps_running_containers_in_service() {
    let start = Timestamp(1_000);
    let mut checkpoint = desired(1);
    add_serving_replica(&mut checkpoint, 1, FIRST_ADDRESS);
    add_serving_replica(&mut checkpoint, 2, SECOND_ADDRESS);

    // The second replica was not ready before the restart.
    let upstream = Arc::make_mut(checkpoint.tables.services.values_mut().last().unwrap());
    upstream.unready = std::mem::take(&mut upstream.backends);

    let mut node = Reconciler::new(Some(checkpoint), start);

    // The containers are found one by one. The engine's complete `ReplicaList` never arrives.
    for (id, address) in [(1, FIRST_ADDRESS), (2, SECOND_ADDRESS)] {
        let running = Condition::Running { address: socket(address), since: start, has_healthcheck: true };
        node.handle_runtime_event(RuntimeEvent::Found(discovered(id, running)), start);
    }

    let phases: Vec<Phase> = node.observed().0.values().map(|report| report.phase).collect();
    assert_eq!(phases, [Phase::Ready, Phase::Starting]);
    let mut actions = std::iter::from_fn(|| node.poll_action());
    assert!(actions.any(|action| matches!(action.task, Task::Apply { .. })), "the addresses are known");
}

fn running_at(since: Timestamp, address: &str) -> Condition {
    Condition::Running { address: socket(address), since, has_healthcheck: false }
}

/// Two serving replicas, discovered at the addresses in the checkpoint's tables.
fn two_serving_replicas(start: Timestamp) -> Harness {
    let mut checkpoint = desired(1);
    add_serving_replica(&mut checkpoint, 1, FIRST_ADDRESS);
    add_serving_replica(&mut checkpoint, 2, SECOND_ADDRESS);
    let listeners =
        [(1, FIRST_ADDRESS), (2, SECOND_ADDRESS)].map(|(id, address)| (ReplicaId(id), socket(address).unwrap()));
    let mut node = Reconciler::new(Some(checkpoint), start);
    assert!(node.poll_action().is_none(), "the owners of the addresses are not known yet");
    assert_eq!(node.poll_timeout().unwrap().0, start + DISCOVERY_WAIT_MAX);

    node.handle_runtime_event(
        RuntimeEvent::ReplicaList(vec![
            discovered(1, running_at(start, FIRST_ADDRESS)),
            discovered(2, running_at(start, SECOND_ADDRESS)),
        ]),
        start,
    );
    let mut harness = Harness { node, tables: Arc::default(), listeners: listeners.into() };
    harness.run_actions(start);
    let expected = SortedMap::from([(1, FIRST_ADDRESS.to_owned()), (2, SECOND_ADDRESS.to_owned())]);
    assert_eq!(harness.routed(), expected);

    harness
}

#[test]
fn a_replica_leaves_the_tables_before_its_exit_status_is_known() {
    let now = Timestamp(1_000_000);
    let replica = ReplicaId(1);
    let mut harness = two_serving_replicas(now);
    harness.handle_event(RuntimeEvent::Exiting { replica }, now);

    // Its address still responds, as it would if another container had received it. That must not restore the route.
    let later = now + Duration::from_secs(10);
    harness.node.handle_timeout(later);
    harness.run_actions(later);
    assert_eq!(harness.routed(), SortedMap::from([(2, SECOND_ADDRESS.to_owned())]));
    assert_eq!((harness.report(1).phase, harness.report(1).last_exit), (Phase::Unready, None));

    // The exit status arrives. Any code other than 0 would do.
    harness.handle_event(RuntimeEvent::Exited { replica, exited: Exited { code: 3, ..Exited::default() } }, later);
    let report = harness.report(1);
    assert_eq!((report.last_exit.map(|exit| exit.code), report.failures), (Some(3), 1));

    // After the restart delay, the replica runs and is routed again.
    let restarted = later + backoff::DELAY_MAX;
    harness.node.handle_timeout(restarted);
    harness.run_actions(restarted);
    assert_eq!((harness.report(1).phase, harness.routed().len()), (Phase::Ready, 2));
}

#[test]
fn a_process_that_exits_before_its_start_returns_is_never_ready() {
    let now = Timestamp(1_000_000);
    let replica = ReplicaId(1);
    let mut harness = two_serving_replicas(now);

    // The first restart has no delay. Its start is not executed yet.
    harness.node.handle_runtime_event(RuntimeEvent::Exited { replica, exited: Exited::default() }, now);
    assert_eq!(harness.report(1).phase, Phase::Starting);

    harness.handle_event(RuntimeEvent::Exiting { replica }, now);
    assert_ne!(harness.report(1).phase, Phase::Ready);
    assert!(!harness.routed().contains_key(&1));
}

#[test]
fn a_container_with_a_reassigned_address_gets_no_requests_for_its_previous_owner() {
    let now = Timestamp(1_000_000);
    let mut harness = two_serving_replicas(now);
    // Both are taken off their network, and put back in the other order.
    for replica in [1, 2] {
        harness.handle_event(
            RuntimeEvent::Running { replica: ReplicaId(replica), address: None, has_healthcheck: false },
            now,
        );
        assert!(!harness.routed().contains_key(&replica));
        let report = harness.report(replica);
        // The name is `orca-PROJECT-SERVICE-REPLICA`, and the name of the service also ends in the replica's ID.
        let container = format!("orca-shop-web-r{replica}-r{replica}");
        let cause = Cause::Disconnected { network: "orca-shop".to_owned(), container };
        assert_eq!((report.phase, report.address), (Phase::Unready, None));
        assert_eq!(report.current_error.map(|error| error.cause), Some(cause));
    }
    assert!(harness.routed().is_empty());

    // A disconnected replica is not probed, so it is neither marked unhealthy nor restarted.
    let later = now + Duration::from_secs(60);
    harness.node.handle_timeout(later);
    harness.run_actions(later);
    assert_eq!(harness.report(1).restarts, 0);

    // Replica 2 receives the former address of replica 1, but has not responded there yet.
    harness.handle_event(
        RuntimeEvent::Running { replica: ReplicaId(2), address: socket(FIRST_ADDRESS), has_healthcheck: false },
        later,
    );
    assert!(harness.routed().is_empty());

    // Both now respond at their new addresses, but only that of replica 2 is known, so only it passes a probe.
    harness.listeners = SortedMap::from([
        (ReplicaId(2), socket(FIRST_ADDRESS).unwrap()),
        (ReplicaId(1), socket(SECOND_ADDRESS).unwrap()),
    ]);
    let retry_at = later + Duration::from_secs(1);
    harness.node.handle_timeout(retry_at);
    harness.run_actions(retry_at);
    // The node corrects its tables without a leader.
    assert_eq!(harness.routed(), SortedMap::from([(2, FIRST_ADDRESS.to_owned())]));

    // Replica 1 reconnects too, and passes its first probe.
    harness.handle_event(
        RuntimeEvent::Running { replica: ReplicaId(1), address: socket(SECOND_ADDRESS), has_healthcheck: false },
        retry_at,
    );
    assert_eq!(harness.routed(), SortedMap::from([(1, SECOND_ADDRESS.to_owned()), (2, FIRST_ADDRESS.to_owned())]));
    assert_eq!((harness.report(1).phase, harness.report(1).current_error), (Phase::Ready, None));
    assert_eq!(harness.report(1).address, socket(SECOND_ADDRESS));
}

#[test]
fn a_container_that_cannot_be_inspected_after_a_restart_gets_no_requests_until_its_address_is_known() {
    let now = Timestamp(1_000_000);
    let mut checkpoint = desired(1);
    add_serving_replica(&mut checkpoint, 1, FIRST_ADDRESS);
    add_serving_replica(&mut checkpoint, 2, SECOND_ADDRESS);

    // The containers have swapped their addresses since the checkpoint.
    let listeners =
        [(1, SECOND_ADDRESS), (2, FIRST_ADDRESS)].map(|(id, address)| (ReplicaId(id), socket(address).unwrap()));
    let node = Reconciler::new(Some(checkpoint), now);
    let mut harness = Harness { node, tables: Arc::default(), listeners: listeners.into() };
    harness.handle_event(
        RuntimeEvent::ReplicaList(vec![discovered(1, unreadable()), discovered(2, running_at(now, FIRST_ADDRESS))]),
        now,
    );
    assert_eq!(harness.routed(), SortedMap::from([(2, FIRST_ADDRESS.to_owned())]));

    harness.handle_event(RuntimeEvent::Found(discovered(1, running_at(now, SECOND_ADDRESS))), now);
    assert_eq!(harness.routed(), SortedMap::from([(1, SECOND_ADDRESS.to_owned()), (2, FIRST_ADDRESS.to_owned())]));
}

#[test]
fn an_exited_replica_leaves_the_tables_before_its_address_is_reassigned() {
    let now = Timestamp(1_000_000);
    let mut harness = two_serving_replicas(now);

    // Replica 1 exits, and will respond at a third address after its restart.
    harness.listeners.insert(ReplicaId(1), socket("172.18.0.4:8080").unwrap());
    harness.node.handle_runtime_event(RuntimeEvent::Exited { replica: ReplicaId(1), exited: Exited::default() }, now);
    let (id, number) = next_tables(&mut harness.node).expect("tables are applied before the restart");
    assert!(harness.tables.services.len() == 2, "the route stays and reports the missing backend");

    harness.node.handle_results([(id, tables_applied(number))], now);
    harness.run_actions(now);
    let expected = SortedMap::from([(1, "172.18.0.4:8080".to_owned()), (2, SECOND_ADDRESS.to_owned())]);
    let later = now + Duration::from_secs(5);
    harness.node.handle_timeout(later);
    harness.run_actions(later);
    assert_eq!(harness.routed(), expected, "the restarted replica is routed at its new address");
}

#[test]
fn the_replica_list_reveals_changes_during_a_gap_in_events() {
    let now = Timestamp(1_000_000);
    let mut harness = two_serving_replicas(now);

    // The replicas swap their addresses without any event. They keep their start time, so neither has restarted.
    let later = now + Duration::from_secs(9);
    harness.handle_event(
        RuntimeEvent::ReplicaList(vec![
            discovered(1, running_at(now, SECOND_ADDRESS)),
            discovered(2, running_at(now, FIRST_ADDRESS)),
        ]),
        later,
    );
    assert!(harness.routed().is_empty(), "neither has responded at its new address");
    assert_eq!(harness.report(1).phase, Phase::Starting);

    // A replica that was restarted in between is a new process, regardless of its address.
    let mut harness = two_serving_replicas(now);
    harness.listeners.clear();
    harness.handle_event(
        RuntimeEvent::ReplicaList(vec![
            discovered(1, running_at(later, FIRST_ADDRESS)),
            discovered(2, running_at(now, SECOND_ADDRESS)),
        ]),
        later,
    );
    // No probe passes without listeners, so only the replica that kept running is still ready.
    assert_eq!((harness.report(1).phase, harness.report(2).phase), (Phase::Starting, Phase::Ready));
}

#[test]
fn an_address_event_during_a_start_overrides_the_start_result() {
    let now = Timestamp(1_000_000);
    let mut harness = two_serving_replicas(now);
    harness.node.handle_runtime_event(RuntimeEvent::Exited { replica: ReplicaId(1), exited: Exited::default() }, now);

    // Apply the tables, but withhold the result of the start.
    let mut start = None;
    while let Some(Action { id, task }) = harness.node.poll_action() {
        match task {
            Task::Apply { tables, generation, .. } => {
                harness.tables = tables;
                let number = harness.tables.number;
                harness.node.handle_results([(id, ActionResult::Applied { number, generation })], now);
            }
            Task::Start { .. } => start = Some(id),
            other => panic!("{other:?}"),
        }
    }

    let start = start.expect("the replica restarts immediately");

    // The container connects and disconnects. The result of its start then arrives with the outdated address.
    harness.node.handle_runtime_event(
        RuntimeEvent::Running { replica: ReplicaId(1), address: socket(FIRST_ADDRESS), has_healthcheck: false },
        now,
    );
    harness.node.handle_runtime_event(
        RuntimeEvent::Running { replica: ReplicaId(1), address: None, has_healthcheck: false },
        now,
    );
    harness.node.handle_results(
        [(start, ActionResult::Started { address: socket(FIRST_ADDRESS), has_healthcheck: false })],
        now,
    );
    harness.run_actions(now);
    assert_eq!((harness.report(1).phase, harness.report(1).address), (Phase::Unready, None));
    assert!(!harness.routed().contains_key(&1));
}

fn apply_failure() -> ActionResult {
    ActionResult::Failed(Cause::Refused { reason: "the agent failed at it".to_owned() })
}

#[test]
fn tables_that_could_not_be_applied_are_tried_again_and_do_not_hold_up_later_ones() {
    let start = Timestamp(1_000) + DISCOVERY_WAIT_MAX;
    let mut node = Reconciler::new(None, Timestamp(1_000));
    node.handle_desired_state(desired(1), start);
    let (id, first) = next_tables(&mut node).unwrap();
    node.handle_results([(id, apply_failure())], start);
    assert!(next_tables(&mut node).is_none(), "the retry must be delayed");
    assert_eq!(acknowledged_version(&node), DesiredStateVersion::default(), "they are not acknowledged");

    let (retry_at, _reason) = node.poll_timeout().unwrap();
    assert_eq!(retry_at, start + APPLY_RETRY_DELAY);
    node.handle_timeout(retry_at);
    let (id, second) = next_tables(&mut node).unwrap();
    assert_eq!(second, first);
    node.handle_results([(id, apply_failure())], retry_at);

    // Newer tables arrive after the second failure, and the next attempt applies those instead.
    node.handle_desired_state(desired(2), retry_at);
    node.handle_timeout(retry_at + APPLY_RETRY_DELAY);
    let (id, third) = next_tables(&mut node).unwrap();
    assert_eq!(third.count, 2);
    node.handle_results(
        [(id, ActionResult::Applied { number: third, generation: Generation(2) })],
        retry_at + APPLY_RETRY_DELAY,
    );
    assert_eq!((acknowledged_version(&node), node.poll_timeout()), (third, None));
}

#[test]
fn tables_are_acknowledged_once_the_predecessor_stops_routing() {
    let now = Timestamp(1_000);
    let mut node = Reconciler::new(Some(desired(1)), now);
    node.handle_predecessor_counters(HandoverCounters { is_routing: true, ..HandoverCounters::default() }, now);
    let (id, number) = next_tables(&mut node).unwrap();
    node.handle_results([(id, tables_applied(number))], now);
    // The second part of `observed` is the acknowledged version and generation.
    assert_eq!(node.observed().1, Default::default());

    node.take_changed();
    node.handle_predecessor_counters(HandoverCounters::default(), now);
    assert!(node.take_changed(), "the change triggers a report");
    assert_eq!(node.observed().1, (number, Generation(1)));
}

#[test]
fn a_restarting_node_loads_its_modules_before_it_applies_tables() {
    let start = Timestamp(1_000);
    let mut checkpoint = desired(1);
    checkpoint.replicas.insert(ReplicaId(1), Arc::new(module_replica(&[])));
    let mut node = Reconciler::new(Some(checkpoint), start);
    let action = node.poll_action().expect("the fetch starts immediately");
    assert!(matches!(action.task, Task::Fetch { .. }), "{:?}", action.task);
    assert!(node.poll_action().is_none(), "the module cannot respond yet");

    // The module is still compiling when the first report is due.
    let (report_at, _reason) = node.poll_timeout().unwrap();
    assert_eq!(report_at, start + DISCOVERY_WAIT_MAX);
    node.handle_timeout(report_at);
    assert!(node.is_ready_to_report(report_at) && node.poll_action().is_none());
    let later = report_at + Duration::from_secs(10);

    // Progress is included in the next report without triggering one, and is cleared when the fetch finishes.
    node.take_changed();
    let pulling = PullProgress::transfer(1, Some(2));
    let unknown_action = ActionId(99);
    node.handle_pulls(&SortedMap::from([(action.id, pulling), (unknown_action, pulling)]));
    assert!(!node.take_changed());
    assert_eq!(node.observed().0[&ReplicaId(1)].pulling, Some(pulling));
    node.handle_results(
        [(action.id, ActionResult::Fetched { image: "m".to_owned(), digest: None, pulled: None })],
        later,
    );
    assert_eq!(node.observed().0[&ReplicaId(1)].pulling, None);

    // The tables follow only once the module has started.
    let created = node.poll_action().expect("the module is created");
    node.handle_results([(created.id, ActionResult::Created)], later);
    let started = node.poll_action().expect("it is started");
    node.handle_results([(started.id, ActionResult::Started { address: None, has_healthcheck: false })], later);
    assert!(next_tables(&mut node).is_some());
}

#[test]
fn a_module_that_never_loads_delays_the_tables_only_until_a_timeout() {
    let start = Timestamp(1_000);
    let container = container();

    // Containers get no requests until the tables are applied, so the wait is short if there are any. The long wait
    // applies if there are none, or if the predecessor still routes to them.
    for (other_replica, is_predecessor_routing, wait_max) in [
        (None, false, MODULE_WAIT_MAX),
        (Some(container.clone()), false, DISCOVERY_WAIT_MAX),
        (Some(container), true, MODULE_WAIT_MAX),
    ] {
        let mut checkpoint = desired(1);
        checkpoint.replicas.insert(ReplicaId(1), Arc::new(module_replica(&[])));
        checkpoint.replicas.extend(other_replica.map(|container| (ReplicaId(2), Arc::new(container))));
        let mut node = Reconciler::new(Some(checkpoint), start);
        node.handle_predecessor_counters(
            HandoverCounters { is_routing: is_predecessor_routing, ..HandoverCounters::default() },
            start,
        );
        let fetch = node.poll_action().expect("the module is fetched");
        assert!(matches!(fetch.task, Task::Fetch { .. }), "{:?}", fetch.task);
        node.handle_timeout(start + DISCOVERY_WAIT_MAX - Duration::from_millis(1));
        assert!(next_tables(&mut node).is_none());
        node.handle_timeout(start + wait_max - Duration::from_millis(1));
        assert!(next_tables(&mut node).is_none());
        node.handle_timeout(start + wait_max);
        assert!(next_tables(&mut node).is_some());
    }
}

/// A node that has just found its first replica running with an image health check, and is querying that check.
/// Also returns the ID of that query.
fn discover_with_check(replica: DesiredReplica, start: Timestamp) -> (Reconciler, ActionId) {
    let mut checkpoint = desired(1);
    checkpoint.replicas.insert(ReplicaId(1), Arc::new(replica));
    let mut node = Reconciler::new(Some(checkpoint), start);
    let (apply, number) = next_tables(&mut node).unwrap();
    node.handle_results([(apply, tables_applied(number))], start);
    let running = Condition::Running { address: None, since: start, has_healthcheck: true };
    node.handle_runtime_event(RuntimeEvent::ReplicaList(vec![discovered(1, running)]), start);
    let probe = next_probe(&mut node).expect("the check is queried immediately");
    (node, probe)
}

/// The ID of the next action. Panics unless it queries the health check of the image.
fn next_probe(node: &mut Reconciler) -> Option<ActionId> {
    let Action { id, task } = node.poll_action()?;
    let Task::Probe { probe, purpose: ProbeKind::Readiness, .. } = task else { panic!("{task:?}") };
    assert_eq!(probe.check, Check::ImageHealthcheck);
    Some(id)
}

fn phase_and_cause(node: &Reconciler, id: u64) -> (Phase, Option<Cause>) {
    let (reports, _) = node.observed();
    let report = &reports[&ReplicaId(id)];
    (report.phase, report.current_error.as_ref().map(|error| error.cause.clone()))
}

/// The phase and last exit code of replica 1.
fn phase_and_exit_code(node: &Reconciler) -> (Phase, Option<i64>) {
    let report = &node.observed().0[&ReplicaId(1)];
    (report.phase, report.last_exit.as_ref().map(|exit| exit.code))
}

/// The phase of replica 1.
fn phase(node: &Reconciler) -> Phase {
    node.observed().0[&ReplicaId(1)].phase
}

fn check_failure(code: i64) -> ProbeFailure {
    ProbeFailure::Exit { code, output: "no database".to_owned() }
}

#[test]
fn the_check_of_an_image_is_the_readiness_probe_of_a_container_that_has_no_other() {
    let start = Timestamp(1_000_000);
    let (mut node, probe) = discover_with_check(container(), start);
    node.handle_results([(probe, ActionResult::Probed(Err(check_failure(1))))], start);
    assert_eq!(phase(&node), Phase::Starting);
    let error = node.observed().0[&ReplicaId(1)].current_error.clone().map(|error| error.cause);
    let Some(Cause::ProbeFailing { check, probe_failure: observed, .. }) = error else { panic!("{error:?}") };
    assert_eq!((check.as_str(), observed), (health::IMAGE_HEALTHCHECK_TEXT, check_failure(1)));

    // The engine reports that the check passes, and later that it fails. Each event triggers an immediate query.
    node.handle_runtime_event(RuntimeEvent::HealthcheckChanged { replica: ReplicaId(1) }, start);
    let probe = next_probe(&mut node).unwrap();
    node.handle_results([(probe, ActionResult::Probed(Ok(())))], start);
    assert_eq!(phase(&node), Phase::Ready);
    node.handle_runtime_event(RuntimeEvent::HealthcheckChanged { replica: ReplicaId(1) }, start);
    let probe = next_probe(&mut node).unwrap();
    // The status changes again during the query, so the result may be stale.
    node.handle_runtime_event(RuntimeEvent::HealthcheckChanged { replica: ReplicaId(1) }, start);
    node.handle_results([(probe, ActionResult::Probed(Err(check_failure(1))))], start);
    assert_eq!(phase(&node), Phase::Unready);
    let probe = next_probe(&mut node).expect("the check is queried again");
    node.handle_results([(probe, ActionResult::Probed(Ok(())))], start);
    assert_eq!(phase(&node), Phase::Ready);
    // A failing check removes the replica from the routes but does not stop it.
    assert!(node.poll_action().is_none());
}

#[test]
fn an_unresponsive_engine_does_not_change_readiness() {
    let start = Timestamp(1_000_000);
    let (mut node, probe) = discover_with_check(container(), start);
    node.handle_results([(probe, ActionResult::Probed(Ok(())))], start);
    let mut now = start;

    // Several queries in a row get no answer from the engine.
    for _ in 0..5 {
        (now, _) = node.poll_timeout().expect("another query is scheduled");
        node.handle_timeout(now);
        let probe = next_probe(&mut node).unwrap();
        node.handle_results([(probe, ActionResult::ProbeNotRun)], now);
        assert_eq!(phase(&node), Phase::Ready);
    }

    // After a gap in the engine's events, the check is queried immediately.
    let running = Condition::Running { address: None, since: start, has_healthcheck: true };
    node.handle_runtime_event(RuntimeEvent::ReplicaList(vec![discovered(1, running)]), now);
    assert!(next_probe(&mut node).is_some());
}

#[test]
fn a_configured_readiness_probe_replaces_the_image_check_until_it_is_removed() {
    let start = Timestamp(1_000_000);
    let with_probe = DesiredReplica { readiness: Some(health::default_readiness()), ..container() };
    let mut checkpoint = desired(1);
    checkpoint.replicas.insert(ReplicaId(1), Arc::new(with_probe));
    let mut node = Reconciler::new(Some(checkpoint), start);
    let (apply, number) = next_tables(&mut node).unwrap();
    node.handle_results([(apply, tables_applied(number))], start);
    let running = Condition::Running { address: None, since: start, has_healthcheck: true };
    node.handle_runtime_event(RuntimeEvent::ReplicaList(vec![discovered(1, running)]), start);

    // The configured probe is a TCP check. A change of the image's check causes no query meanwhile.
    let Action { id, task } = node.poll_action().unwrap();
    assert!(matches!(&task, Task::Probe { probe, .. } if probe.check == Check::Tcp), "{task:?}");
    node.handle_runtime_event(RuntimeEvent::HealthcheckChanged { replica: ReplicaId(1) }, start);
    node.handle_results([(id, ActionResult::Probed(Ok(())))], start);
    assert!(node.poll_action().is_none(), "the image's check is not queried");

    // The next desired state has no configured probe.
    let without = DesiredState { replicas: SortedMap::from([(ReplicaId(1), Arc::new(container()))]), ..desired(2) };
    node.handle_desired_state(without, start);
    assert!(next_tables(&mut node).is_some());
    let probe = next_probe(&mut node).expect("the image's check is queried now");
    node.handle_results([(probe, ActionResult::Probed(Err(ProbeFailure::TimedOut)))], start);
    assert_eq!(phase(&node), Phase::Ready, "a probe that has never passed does not affect readiness");
}

#[test]
fn an_unreadable_container_does_not_count_as_removed() {
    let start = Timestamp(1_000_000);
    let mut checkpoint = desired(1);
    checkpoint.replicas.extend([1, 2].map(|id| (ReplicaId(id), Arc::new(container()))));
    let mut node = Reconciler::new(Some(checkpoint), start);
    assert!(next_tables(&mut node).is_some());

    node.handle_runtime_event(
        RuntimeEvent::ReplicaList(vec![discovered(1, unreadable()), discovered(2, Condition::Created)]),
        start,
    );
    assert!(node.poll_action().is_none(), "replica 1 may be running with the volume that replica 2 needs");
    assert!(!node.is_ready_to_report(start), "the replica may be serving, and its state may soon be known");
    assert!(node.is_ready_to_report(start + DISCOVERY_WAIT_MAX));
    let cause = Cause::Unreadable { container: "0123456789ab".to_owned(), reason: "no".to_owned() };
    assert_eq!(phase_and_cause(&node, 1), (Phase::Pending, Some(cause)));
    let busy = Cause::VolumeBusy { volume: "job/data".to_owned(), by: ReplicaId(1) };
    assert_eq!(phase_and_cause(&node, 2).1, Some(busy));

    // Replica 1 becomes readable, and has been running since long before the restart.
    let running = Condition::Running { address: None, since: Timestamp(1_000), has_healthcheck: false };
    node.handle_runtime_event(RuntimeEvent::Found(discovered(1, running)), start);
    assert_eq!(phase_and_cause(&node, 1), (Phase::Ready, None));
    // A replica that is unreadable after a gap is not considered gone either.
    node.handle_runtime_event(
        RuntimeEvent::ReplicaList(vec![discovered(1, unreadable()), discovered(2, Condition::Created)]),
        start,
    );
    assert_eq!(phase_and_cause(&node, 1), (Phase::Ready, None));
    assert!(node.poll_action().is_none());
    node.assert_invariants();
}

/// A one-off command with the volume of [`container`], whose files are merged into `code_path`.
fn command_with_code_at(code_path: &str) -> Container {
    let Workload::Container(mut command) = container().workload else { panic!("not a container") };
    let mount = Mount { location: Location::Docker("data".to_owned()), create: false, exclusive: true };
    command.mounts.insert("/data".to_owned(), mount);
    command.options.merges.push(Merge {
        from: "/.orca/version".to_owned(),
        into: code_path.to_owned(),
        subpath: String::new(),
        keep: Default::default(),
        replace: Default::default(),
    });
    command
}

#[test]
fn a_command_waits_for_a_volume_of_data_but_not_for_one_of_code() {
    for (code_path, must_wait) in [("/data", false), ("/app", true)] {
        let mut command = command_with_code_at(code_path);
        command.share_code(true);
        assert!(command.options.merges.is_empty());

        let start = Timestamp(1_000_000);
        let mut checkpoint = desired(1);
        let command = DesiredReplica { workload: Workload::Container(command), ..container() };
        checkpoint.replicas.extend([(ReplicaId(1), Arc::new(container())), (ReplicaId(2), Arc::new(command))]);
        let mut node = Reconciler::new(Some(checkpoint), start);
        let replicas = vec![discovered(1, unreadable()), discovered(2, Condition::Created)];
        node.handle_runtime_event(RuntimeEvent::ReplicaList(replicas), start);
        while node.poll_action().is_some() {}

        assert_eq!(matches!(phase_and_cause(&node, 2).1, Some(Cause::VolumeBusy { .. })), must_wait, "{code_path}");
    }
}

#[test]
fn a_command_cannot_write_to_data_through_the_code_in_its_volume() {
    let mut command = command_with_code_at("/app");
    command.volumes.push(Volume { path: "/app".to_owned(), ..command.volumes[0].clone() });
    command.make_read_only(&[Label::new("data").unwrap()]);

    let mounted: Vec<_> = command.volumes.iter().map(|volume| (volume.path.as_str(), volume.read_only)).collect();
    assert!(mounted.len() == 2 && mounted.iter().all(|(_, is_read_only)| *is_read_only), "{mounted:?}");
}

#[test]
fn an_unreadable_container_is_unrouted_and_stopped_before_its_removal() {
    let start = Timestamp(1_000_000);
    let mut checkpoint = desired(1);
    checkpoint.replicas.insert(ReplicaId(1), Arc::new(DesiredReplica { phase: DesiredPhase::Stop, ..container() }));
    let mut node = Reconciler::new(Some(checkpoint), start);
    let (apply, number) = next_tables(&mut node).unwrap();
    node.handle_runtime_event(
        RuntimeEvent::ReplicaList(vec![discovered(1, unreadable()), discovered(7, unreadable())]),
        start,
    );
    assert!(node.poll_action().is_none(), "the proxy may still send it requests");

    node.handle_results([(apply, tables_applied(number))], start);
    // Replica 7 is not in the desired state, and may also be running.
    for id in [1, 7] {
        let Action { id: stop, task } = node.poll_action().unwrap();
        assert!(matches!(task, Task::Stop { replica: ReplicaId(target), .. } if target == id), "{task:?}");
        node.handle_results([(stop, ActionResult::Stopped)], start);
    }

    for id in [1, 7] {
        let Action { task, .. } = node.poll_action().unwrap();
        assert!(matches!(task, Task::Remove { replica: ReplicaId(target), .. } if target == id), "{task:?}");
    }
}

/// How a node learns of a one-off container, which runs once and is not restarted.
enum OneOff {
    NewlyAssigned,
    /// The node has restarted. The condition is that in the engine's list, or `None` if the container does not exist.
    InCheckpoint(Option<Condition>),
}

/// Starts a node with a one-off container, and executes all actions. Also returns the names of the tasks that were
/// executed for the container.
fn run_one_off(one_off: OneOff) -> (Reconciler, Vec<String>) {
    let (is_in_checkpoint, condition) = match one_off {
        OneOff::NewlyAssigned => (false, None),
        OneOff::InCheckpoint(condition) => (true, condition),
    };

    let now = Timestamp(1_000_000);
    let mut desired = desired(1);
    desired.replicas.insert(ReplicaId(1), Arc::new(DesiredReplica { phase: DesiredPhase::RunOnce, ..container() }));

    let mut node = Reconciler::new(is_in_checkpoint.then(|| desired.clone()), now);
    let existing = condition.map(|condition| discovered(1, condition));
    node.handle_runtime_event(RuntimeEvent::ReplicaList(existing.into_iter().collect()), now);
    node.handle_desired_state(desired, now);

    let mut tasks = Vec::new();
    while let Some(Action { id, task }) = node.poll_action() {
        let result = match task {
            Task::Apply { tables, generation, .. } => ActionResult::Applied { number: tables.number, generation },
            Task::Fetch { .. } => {
                tasks.push("fetch".to_owned());
                ActionResult::Fetched { image: "web:1".to_owned(), digest: None, pulled: None }
            }
            Task::Create { .. } => {
                tasks.push("create".to_owned());
                // A container from the checkpoint was created earlier and no longer exists.
                if is_in_checkpoint { ActionResult::Failed(Cause::Lost) } else { ActionResult::Created }
            }
            Task::Start { .. } => {
                tasks.push("start".to_owned());
                ActionResult::Started { address: None, has_healthcheck: true }
            }
            other => panic!("{other:?}"),
        };

        node.handle_results([(id, result)], now);
        node.assert_invariants();
    }

    (node, tasks)
}

fn exit_status(code: i64) -> Exited {
    Exited { code, ..Exited::default() }
}

#[test]
fn a_one_off_container_starts_at_most_once_across_agent_restarts() {
    let now = Timestamp(1_000_000);

    // A newly assigned container runs once, and is not restarted after its exit.
    let (mut node, tasks) = run_one_off(OneOff::NewlyAssigned);
    assert_eq!(tasks, ["fetch", "create", "start"]);
    node.handle_runtime_event(RuntimeEvent::Exited { replica: ReplicaId(1), exited: exit_status(3) }, now);
    assert_eq!((node.poll_action().is_none(), phase_and_exit_code(&node)), (true, (Phase::Ended, Some(3))));
    // The container is removed externally, but its result is already known.
    node.handle_runtime_event(RuntimeEvent::Vanished { replica: ReplicaId(1) }, now);
    assert_eq!((node.poll_action().is_none(), phase_and_exit_code(&node)), (true, (Phase::Ended, Some(3))));

    // After a restart of the agent, a container in the checkpoint is started only if it exists and has never run.
    let (node, tasks) = run_one_off(OneOff::InCheckpoint(Some(Condition::Exited(exit_status(0)))));
    assert_eq!((tasks.len(), phase_and_exit_code(&node)), (0, (Phase::Ended, Some(0))));
    let (_, tasks) = run_one_off(OneOff::InCheckpoint(Some(Condition::Created)));
    assert_eq!(tasks, ["start"]);
    let (node, tasks) = run_one_off(OneOff::InCheckpoint(None));
    assert_eq!(
        (tasks, phase_and_exit_code(&node)),
        (vec!["fetch".to_owned(), "create".to_owned()], (Phase::Ended, None))
    );
}
