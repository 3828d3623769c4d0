//! Tests of every user-visible diagnosis text. Each test starts from a healthy service in a [`World`], changes its
//! state or the report of its node, and compares the diagnosis.
//!
//! An expected diagnosis starts with `CODE: CAUSE`. Its evidence and its fix follow on indented lines, and "nothing"
//! means that the service has no problem. The numbers in these texts come from the helpers: for example, [`exit`]
//! supplies "12 s ago" and "after 0.3 s", and [`probe`] supplies "14 tries in 10.0 s".

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use expect_test::{Expect, expect};
use orca_cluster::inventory::{Inventory, SUSPECT_AFTER};
use orca_cluster::view::View;
use orca_config::toml::{SourceFile, project};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::diagnosis::Diagnosis;
use orca_model::event::Actor;
use orca_model::id::{DesiredStateVersion, Generation, Label, NodeId, ReplicaId, Revision, ServiceName};
use orca_model::project::ProjectRecord;
use orca_model::report::port_traffic::{DropReason, PortTraffic};
use orca_model::report::replica::{
    Cause, Engine, Exit, ExitReason, NodeReport, Phase, ProbeFailure, ProbeKind, PullProgress, ReplicaError,
    ReplicaReport,
};
use orca_model::report::traffic::{ResponseDefect, ResponseDefects, TrafficBaseline};
use orca_model::report::waiting::{NodeRejection, WaitReason};
use orca_model::resource::{Cpu, Memory};
use orca_model::route::RouteKey;
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::{
    DeployedService, Direction, Evidence, LastRun, Node, Outcome, Placement, PlacementState, Receipt, Removal,
    RevisionRecord, Rollout, RolloutFailure, RunOutcome, ScheduleRecord, State, Window,
};
use orca_model::time::Timestamp;

use super::{placement_failure, replica_failure, why};

const N1: NodeId = NodeId(1);
const R7: ReplicaId = ReplicaId(7);
/// This is 00:16 UTC on 1970-01-01. The unit is milliseconds.
const NOW: Timestamp = Timestamp(1_000_000);

/// `shop/api` with one replica, r7, on node n1.
pub(crate) struct World {
    pub(crate) state: State,
    /// The latest report of n1.
    pub(crate) node_report: NodeReport,
    /// The other nodes that have reported.
    idle_nodes: Vec<NodeId>,
    /// The traffic of the last minute.
    recent: SortedMap<ServiceName, Window>,
    /// The planner's reasons for which `shop/api` waits.
    waiting: Vec<WaitReason>,
    /// The version of the desired state that was last sent to n1.
    sent: DesiredStateVersion,
    /// The wall-clock time at [`NOW`].
    pub(crate) wall_time: Timestamp,
}

fn name(service: &str) -> ServiceName {
    ServiceName::new(Label::new("shop").unwrap(), Label::new(service).unwrap())
}

impl World {
    /// `extra_toml` is appended to the definition of the service.
    pub(crate) fn new(extra_toml: &str) -> World {
        let mut world = World {
            state: State::default(),
            node_report: NodeReport::default(),
            idle_nodes: Vec::new(),
            recent: SortedMap::new(),
            waiting: vec![],
            sent: DesiredStateVersion::default(),
            wall_time: NOW,
        };

        let node = Node {
            name: "n1".to_owned(),
            address: "10.0.0.1:6880".to_owned(),
            sealing_key: SealingPublicKey(OpaqueBytes(vec![0; 32])),
            admitted: NOW,
            dead: false,
            role: Default::default(),
            availability: Default::default(),
            root: None,
            witness: false,
        };
        world.state.nodes.insert(N1, node);
        world.add("api", R7, extra_toml);
        world
    }

    /// Adds a service of the project `shop`, with one ready replica on n1.
    fn add(&mut self, service: &str, replica: ReplicaId, extra_toml: &str) {
        let text =
            format!("[[service]]\nname = \"{service}\"\nimage = \"myorg/{service}:1\"\nport = 8080\n{extra_toml}");
        let file = SourceFile { name: "service.toml".to_owned(), text };
        let parsed = project(&file, &Label::new("shop").unwrap());
        let parsed = parsed.unwrap_or_else(|problems| panic!("{problems:?}"));
        let spec = parsed.services.into_values().next().unwrap();

        let revision = Revision(1);
        let record = RevisionRecord {
            spec,
            template: revision,
            digest: None,
            built_on: SortedSet::new(),
            local_image: None,
            pull: false,
            at: NOW,
            by: Actor::Orca,
            note: "deploy".to_owned(),
            awaits_release_command: false,
            awaited_dependencies: Default::default(),
            scaled: false,
            promoted: false,
            commit: None,
            predecessor: None,
            update_group: Default::default(),
            host_nodes: Default::default(),
        };

        let deployed = DeployedService {
            revisions: [(revision, record)].into(),
            target: revision,
            settled: None,
            rollout: None,
            stopped: false,
            removal: None,
            receipts: Default::default(),
            data_node: Default::default(),
            address_index: None,
            schedules: Default::default(),
            attempts: Default::default(),
            is_down: false,
            maintenance: false,
            autoscaled: None,
            finished: Default::default(),
            withdrawn: None,
            updates: None,
            sleep: None,
        };
        self.state.services.insert(name(service), deployed);

        let state = PlacementState::Serve;
        let placement = Placement { service: name(service), revision, node: N1, since: NOW, state, gpus: Vec::new() };
        self.state.placements.insert(replica, placement);
        self.report(service, replica, Phase::Ready);
    }

    /// Replaces the report of a replica with a new one, in which it has been in `phase` for 9 s.
    fn report(&mut self, service: &str, replica: ReplicaId, phase: Phase) -> &mut ReplicaReport {
        let report = ReplicaReport::minimal(name(service), Revision(1), phase, Timestamp(NOW.0 - 9_000));
        self.node_report.replicas.insert(replica, Arc::new(report));
        self.replica_report_mut(replica)
    }

    fn replica_report_mut(&mut self, replica: ReplicaId) -> &mut ReplicaReport {
        Arc::make_mut(self.node_report.replicas.get_mut(&replica).unwrap())
    }

    pub(crate) fn api(&mut self) -> &mut DeployedService {
        self.state.services.get_mut(&name("api")).unwrap()
    }

    /// The placement of r7.
    fn placement(&mut self) -> &mut Placement {
        self.state.placements.get_mut(&R7).unwrap()
    }

    /// Calls `inspect` with the view of a leader that has just received the reports of all nodes.
    pub(crate) fn with_view<T>(&self, inspect: impl FnOnce(View<'_>) -> T) -> T {
        let mut inventory = Inventory::new(NOW);
        inventory.record(N1, self.node_report.clone(), NOW);
        for node in &self.idle_nodes {
            inventory.record(*node, NodeReport::default(), NOW);
        }
        inventory.record_clock(self.wall_time, NOW);

        let sent = SortedMap::from([(N1, (self.sent, Generation::default()))]);
        inspect(View {
            state: &self.state,
            inventory: &inventory,
            sent_versions: &sent,
            recent_traffic: &self.recent,
            now: NOW,
        })
    }

    pub(crate) fn why(&self) -> Option<Diagnosis> {
        self.with_view(|view| why(view, &name("api"), &self.waiting))
    }

    /// The failure that is recorded if a rollout is abandoned because of r7.
    fn failure_of_r7(&self) -> RolloutFailure {
        self.with_view(|view| {
            let api = name("api");
            let spec = view.state.services[&api].spec();
            replica_failure(view, &api, spec, R7, view.inventory.replica(N1, R7))
        })
    }

    #[track_caller]
    pub(crate) fn assert_diagnosis(&self, expect: &Expect) {
        expect.assert_eq(&render(self.why()));
    }
}

/// Formats a diagnosis as its code and cause, one line for each piece of evidence, and its fix.
fn render(diagnosis: Option<Diagnosis>) -> String {
    let Some(Diagnosis { code, cause, evidence, fix, .. }) = diagnosis else { return "nothing".to_owned() };
    let code = serde_json::to_string(&code).unwrap();
    let mut text = format!("{}: {cause}\n", code.trim_matches('"'));
    for line in evidence {
        writeln!(text, "  {line}").unwrap();
    }
    writeln!(text, "  fix: {}", fix.unwrap_or_else(|| "none".to_owned())).unwrap();
    text
}

/// Checks the diagnosis of a service whose replica r7 reports `cause` in `phase`.
#[track_caller]
fn check_error(extra_toml: &str, phase: Phase, cause: Cause, expect: &Expect) {
    let mut world = World::new(extra_toml);
    world.report("api", R7, phase).current_error = Some(ReplicaError { at: NOW, cause, retry_at: None });
    world.assert_diagnosis(expect);
}

#[test]
fn an_unusable_forward_auth_service_is_named() {
    let world = World::new("domain = 'a.test'\nforward_auth.service = 'sso/auth'\n");

    world.assert_diagnosis(&expect![[r#"
        dependency: its `forward_auth` service sso/auth does not exist or is not `internal`, so its requests get status 502
          fix: deploy sso/auth with `internal = true`, or correct `forward_auth`
    "#]]);
}

/// An exit 12 s ago, after the process had run for 0.3 s and had written `lines`.
fn exit(code: i64, lines: &[&str]) -> Exit {
    Exit {
        at: Timestamp(NOW.0 - 12_000),
        code,
        out_of_memory: false,
        after_ms: 340,
        last_lines: lines.iter().map(|line| (*line).to_owned()).collect(),
        end_reason: ExitReason::ProcessExited,
        ended_by_reboot: false,
    }
}

/// Checks the diagnosis of a service whose replica r7 has exited `failures` times in a row, and starts again in 4 s.
/// From three failures on, it counts as crash-looping.
#[track_caller]
fn check_exit(extra_toml: &str, failures: u32, exit: Exit, expect: &Expect) {
    let mut world = World::new(extra_toml);
    let report = world.report("api", R7, Phase::BackOff);
    report.failures = failures;
    report.last_exit = Some(exit);
    report.current_error =
        Some(ReplicaError { at: NOW, cause: Cause::Exited, retry_at: Some(NOW + Duration::from_secs(4)) });
    world.assert_diagnosis(expect);
}

/// A readiness probe that has failed for 10 s. `listening` has the sockets of the process, if they are known. The
/// check is always described as `GET /healthz`, also in tests that configure another kind of probe.
fn probe(probe_failure: ProbeFailure, listening: Option<&[&str]>) -> Cause {
    let listening = listening.map(|sockets| sockets.iter().map(|socket| socket.parse().unwrap()).collect());
    Cause::ProbeFailing {
        purpose: ProbeKind::Readiness,
        check: "GET /healthz".to_owned(),
        probe_failure,
        tries: 14,
        for_ms: 10_000,
        listening,
    }
}

/// The record of a rollout from v1 to v2 that was abandoned at `ended`, because of [`rollout_failure`].
fn rollback_receipt(ended: Timestamp) -> Receipt {
    Receipt {
        revision: Revision(2),
        from: Some(Revision(1)),
        outcome: Outcome::RolledBack,
        started: ended,
        ended,
        replaced: 0,
        before: Window::default(),
        during: Window::default(),
        after: None,
        failure: Some(rollout_failure()),
        downtime_ms: None,
        was_ready: false,
        proxy_counters: TrafficBaseline::default(),
    }
}

fn rollout_failure() -> RolloutFailure {
    RolloutFailure {
        cause: "it exits with code 1 after 0.3 s".to_owned(),
        evidence: vec![Evidence::LogLine("no DATABASE_URL".to_owned())],
        fix: Some("the reason is in its last lines".to_owned()),
        is_user_requested: false,
    }
}

#[test]
fn a_rejected_probe_reports_the_host_header_that_was_sent() {
    check_probe_status(
        "domain = \"shop.test\"\n",
        400,
        &expect![[r#"
        probe-status: its readiness probe is refused with status 400: GET /healthz was sent with `Host: shop.test`
          GET /healthz -> status 400, 14 tries in 10.0 s
          fix: make it accept that host, or set `host` in [service.readiness] to one that it accepts
    "#]],
    );
    check_probe_status(
        "domain = \"shop.test\"\nreadiness.host = \"own.test\"\n",
        421,
        &expect![[r#"
        probe-status: its readiness probe is refused with status 421: GET /healthz was sent with `Host: own.test`
          GET /healthz -> status 421, 14 tries in 10.0 s
          fix: make it accept that host, or set `host` in [service.readiness] to one that it accepts
    "#]],
    );
    check_probe_status(
        "",
        403,
        &expect![[r#"
        probe-status: its readiness probe is refused with status 403: GET /healthz was sent with its address as `Host`
          GET /healthz -> status 403, 14 tries in 10.0 s
          fix: make it accept that host, or set `host` in [service.readiness] to one that it accepts, unless the path requires a login
    "#]],
    );

    // Without a domain, the header has the replica's address, which is shown if the node has reported it.
    let mut world = World::new("readiness.path = \"/healthz\"\n");
    let report = world.report("api", R7, Phase::Starting);
    report.address = Some("172.18.0.2:8080".parse().unwrap());
    report.current_error =
        Some(ReplicaError { at: NOW, cause: probe(ProbeFailure::Status(400), None), retry_at: None });
    world.assert_diagnosis(&expect![[r#"
        probe-status: its readiness probe is refused with status 400: GET /healthz was sent with `Host: 172.18.0.2:8080`
          GET /healthz -> status 400, 14 tries in 10.0 s
          fix: make it accept that host, or set `host` in [service.readiness] to one that it accepts
    "#]]);
}

/// The readiness probe of r7 receives a response with this status.
fn check_probe_status(extra_toml: &str, status: u16, expect: &Expect) {
    let extra_toml = format!("readiness.path = \"/healthz\"\n{extra_toml}");
    check_error(&extra_toml, Phase::Starting, probe(ProbeFailure::Status(status), None), expect);
}

#[test]
fn a_variable_that_is_too_long_is_named_with_its_size() {
    let too_long = orca_model::spec::size::TooLong {
        part: orca_model::spec::size::OversizedPart::Variable("BIG".to_owned()),
        bytes: 140_004,
        max: 131_071,
    };
    check_error(
        "",
        Phase::BackOff,
        Cause::TooLong(too_long),
        &expect![[r#"
        too-long: the variable `BIG` has 140004 bytes, including its name and substituted secrets; Linux accepts at most 131071 for one variable
          fix: pass it to the container as a file: in a volume, in the image, or with `secrets_as = "files"`
    "#]],
    );
}

#[test]
fn an_init_that_is_not_process_1_is_reported_with_the_fix() {
    // The init system s6-overlay prints this line and exits. The fix depends on whether `init = false` is already set.
    let s6 = ["s6-overlay-suexec: fatal: can only run as pid 1"];
    check_exit(
        "",
        1,
        exit(100, &s6),
        &expect![[r#"
            not-process-one: it exited with code 100 after 0.3 s: it must be process 1 of its container, but is not
              log: s6-overlay-suexec: fatal: can only run as pid 1
              next try after 4 s
              fix: set `init = false` for this service: by default Docker's small init is process 1
        "#]],
    );
    check_exit(
        "init = false\n",
        1,
        exit(100, &s6),
        &expect![[r#"
            not-process-one: it exited with code 100 after 0.3 s: it must be process 1 of its container, but is not
              log: s6-overlay-suexec: fatal: can only run as pid 1
              next try after 4 s
              fix: `init = false` is already set: make the image's entry point start it with `exec`
        "#]],
    );
}

#[test]
fn a_failing_image_healthcheck_is_reported_with_its_output() {
    let failed = ProbeFailure::Exit { code: 1, output: "no database".to_owned() };
    check_error(
        "",
        Phase::Unready,
        failing_image_check(failed),
        &expect![[r#"
            probe-exit: it is no longer ready: the HEALTHCHECK of its image fails with exit code 1
              HEALTHCHECK of its image -> exit code 1, 3 tries in 9.0 s
              it printed: no database
              fix: read its logs to find out why it is not healthy, or give the service a `readiness` probe, which replaces this check
        "#]],
    );
    check_error(
        "",
        Phase::Starting,
        failing_image_check(ProbeFailure::TimedOut),
        &expect![[r#"
            probe-timeout: the HEALTHCHECK of its image does not finish within the timeout that the image sets
              HEALTHCHECK of its image -> no answer in time, 3 tries in 9.0 s
              fix: read its logs to find out what blocks it, or give the service a `readiness` probe, which replaces this check
        "#]],
    );
    check_error(
        "",
        Phase::Starting,
        failing_image_check(ProbeFailure::Error("\"curl\": executable file not found in $PATH".to_owned())),
        &expect![[r#"
            probe-command: the HEALTHCHECK of its image cannot be run: "curl": executable file not found in $PATH
              HEALTHCHECK of its image -> "curl": executable file not found in $PATH, 3 tries in 9.0 s
              fix: correct it in the image, or give the service a `readiness` probe, which replaces this check
        "#]],
    );
}

fn failing_image_check(probe_failure: ProbeFailure) -> Cause {
    Cause::ProbeFailing {
        purpose: ProbeKind::Readiness,
        check: orca_cluster::reconciler::health::IMAGE_HEALTHCHECK_TEXT.to_owned(),
        probe_failure,
        tries: 3,
        for_ms: 9_000,
        listening: None,
    }
}

#[test]
fn a_healthy_service_has_no_diagnosis() {
    World::new("").assert_diagnosis(&expect!["nothing"]);
}

#[test]
fn a_requested_stop_takes_precedence_over_replica_progress() {
    let mut world = World::new("");
    world.report("api", R7, Phase::Pulling).pulling = Some(PullProgress::transfer(12_400_000, Some(80_100_000)));
    world.assert_diagnosis(&expect![[r#"
        starting: shop/api/r7 is pulling 12.4 of 80.1 MB
          fix: none
    "#]]);

    world.report("api", R7, Phase::Starting);
    world.assert_diagnosis(&expect![[r#"
        starting: shop/api/r7 is starting
          fix: none
    "#]]);

    world.api().stopped = true;
    world.assert_diagnosis(&expect![[r#"
        stopped: it was stopped by `orca stop`
          fix: orca start shop/api
    "#]]);

    // A restore has stopped the service, so the user need not start it.
    world.state.backups.stopped.insert(name("api"));
    world.assert_diagnosis(&expect![[r#"
        stopped: its volumes are being replaced by a backup
          fix: wait until the restore ends: it starts again automatically
    "#]]);
}

#[test]
fn image_errors_are_diagnosed() {
    let image = "reg.example/api:1".to_owned();
    // In these causes, `present` says whether the node already has a copy of the image.
    let missing = Cause::ImageMissing { image: image.clone(), present: false };
    check_error(
        "",
        Phase::BackOff,
        missing,
        &expect![[r#"
        image-missing: image reg.example/api:1 exists neither on the node nor in its registry
          fix: correct `image`, or push the image; if it is private, add [service.registry]
    "#]],
    );

    let denied = Cause::ImageDenied { image: image.clone(), login: None };
    check_error(
        "",
        Phase::BackOff,
        denied.clone(),
        &expect![[r#"
        image-denied: the registry requires a login for reg.example/api:1
          fix: set `username` and `password` in [service.registry], with the password as a secret; or have an admin add the project to a [[registry]] in cluster.toml
    "#]],
    );

    let credentials = "[service.registry]\nusername = \"u\"\npassword = \"${secrets.P}\"";
    check_error(
        credentials,
        Phase::BackOff,
        denied,
        &expect![[r#"
        image-denied: the registry denies reg.example/api:1 to the credentials in [service.registry]
          fix: correct the credentials, and check that the account may read that image
    "#]],
    );

    let reason = "dial tcp: lookup reg.example: no such host".to_owned();
    check_error(
        "",
        Phase::BackOff,
        Cause::PullFailed { image: image.clone(), reason: reason.clone(), present: true },
        &expect![[r#"
        registry-unreachable: the node cannot reach registry reg.example to pull reg.example/api:1 again; the node still has its copy
          dial tcp: lookup reg.example: no such host
          fix: to use the node's copy, such as an image built there: orca restart shop/api
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::ImageGone { image: image.clone(), digest: format!("sha256:{}", "1".repeat(64)) },
        &expect![[r#"
        image-gone: it needs image sha256:111111111111, to which reg.example/api:1 pointed at the time; the node no longer has it, and no registry provides it
          fix: restore that image, or run the current reg.example/api:1: orca redeploy shop/api
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::ImageMissing { image: image.clone(), present: true },
        &expect![[r#"
        image-missing: the registry has no image reg.example/api:1 to pull; the node still has its copy
          fix: to use the node's copy, such as an image built there: orca restart shop/api
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::PullFailed { image: image.clone(), reason, present: false },
        &expect![[r#"
        registry-unreachable: the node cannot reach registry reg.example, and does not have image reg.example/api:1
          dial tcp: lookup reg.example: no such host
          fix: check the registry's name, and the node's network and DNS; Orca keeps trying
    "#]],
    );

    let reason = "toomanyrequests: slow down".to_owned();
    check_error(
        "",
        Phase::BackOff,
        Cause::PullFailed { image: image.clone(), reason, present: false },
        &expect![[r#"
        pull-failed: image reg.example/api:1 could not be pulled: toomanyrequests: slow down
          fix: wait until the rate limit of reg.example resets, or log in with [service.registry] or [[registry]]
    "#]],
    );

    let wrong = Cause::WrongArchitecture { image, has: "arm64".to_owned(), needs: "amd64".to_owned() };
    check_error(
        "",
        Phase::BackOff,
        wrong,
        &expect![[r#"
        wrong-architecture: image reg.example/api:1 is built for arm64, but the node is amd64
          fix: build it for amd64 (docker build --platform linux/amd64)
    "#]],
    );
}

#[test]
fn start_errors_are_diagnosed() {
    let reason = "no such file in the image; looked in /bin/serve, /usr/bin/serve".to_owned();
    let command = Cause::NoSuchCommand { command: "serve".to_owned(), reason };
    check_error(
        "",
        Phase::BackOff,
        command,
        &expect![[r#"
        no-such-command: `serve` cannot be run: no such file in the image
          looked in /bin/serve, /usr/bin/serve
          fix: correct `command` or the image's entry point; the program must exist and be executable
    "#]],
    );

    let engine = Cause::NoEngine { reason: "nothing listens on /run/docker.sock".to_owned() };
    check_error(
        "",
        Phase::BackOff,
        engine,
        &expect![[r#"
        no-engine: it is a container, but no Docker engine answers on its node
          nothing listens on /run/docker.sock
          fix: install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`); check with `orca doctor`
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::SecretMissing { name: "DB_URL".to_owned() },
        &expect![[r#"
        secret-missing: secret DB_URL, which it needs, is not set
          fix: orca secrets set DB_URL --project shop
    "#]],
    );

    let taken = Cause::PortTaken { port: 53, by: "dnsmasq (process 812)".to_owned() };
    check_error(
        "",
        Phase::BackOff,
        taken,
        &expect![[r#"
        port-taken: port 53 of the host is in use by dnsmasq (process 812)
          fix: stop that process, or use another port
    "#]],
    );

    let busy = Cause::VolumeBusy { volume: "shop/data".to_owned(), by: R7 };
    check_error(
        "",
        Phase::Creating,
        busy,
        &expect![[r#"
        volume-busy: volume shop/data is in use by shop/api/r7, and only one replica may use it at a time
          fix: it starts when the other replica has stopped; services that run at the same time need separate volumes
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::DiskFull { reason: "no space left on device".to_owned() },
        &expect![[r#"
        disk-full: the node's disk is full
          no space left on device
          fix: free space there (`orca df` shows what uses the disk)
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::Refused { reason: "invalid mount".to_owned() },
        &expect![[r#"
        refused: it cannot be started: invalid mount
          fix: correct the setting that the reason names; if it is right, check the engine with `orca doctor`
    "#]],
    );

    let reason = "RWLayer of container 0123456789ab is unexpectedly nil".to_owned();
    check_error(
        "",
        Phase::Pending,
        Cause::Unreadable { container: "0123456789ab".to_owned(), reason },
        &expect![[r#"
        refused: its state is unknown: the engine cannot inspect its container
          RWLayer of container 0123456789ab is unexpectedly nil
          fix: Orca keeps asking the engine; if this does not change, run on the node: docker rm --force 0123456789ab
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::RemovedExternally,
        &expect![[r#"
        removed-outside: its container was removed by something other than Orca
          fix: find out what runs `docker rm` or a clean-up on the node; to stop the service for good: orca stop shop/api
    "#]],
    );

    let network = "orca-shop".to_owned();
    let container = "orca-shop-api-r1".to_owned();
    check_error(
        "",
        Phase::Unready,
        Cause::Disconnected { network, container },
        &expect![[r#"
        disconnected: its container was disconnected from its network orca-shop, so nothing can reach it
          fix: run on its node: docker network connect --alias api orca-shop orca-shop-api-r1 (or to orca-shop.2, if the project has moved there); or create new replicas: orca restart shop/api
    "#]],
    );
}

#[test]
fn module_errors_are_diagnosed() {
    let core = "the module is a core module, not a component; build it as a component: `wasm-tools component new`";
    check_error(
        "",
        Phase::BackOff,
        invalid_module(core),
        &expect![[r#"
        module-invalid: its module cannot be run: the module is a core module, not a component
          fix: build it as a component: `wasm-tools component new`
    "#]],
    );
    let import = "the module imports `acme:pay/api@1.0.0`, which Orca does not provide: component imports instance";
    check_error(
        "",
        Phase::BackOff,
        invalid_module(import),
        &expect![[r#"
        module-invalid: its module cannot be run: the module imports `acme:pay/api@1.0.0`, which Orca does not provide
          component imports instance
          fix: build it without that import: Orca provides WASI 0.2 and wasi:http
    "#]],
    );
    check_error(
        "",
        Phase::BackOff,
        Cause::ModuleMissing { digest: "abcd".to_owned() },
        &expect![[r#"
        module-missing: the file of its module is neither on its node nor on a control node
          sha256:abcd
          fix: deploy it again from its files, which uploads the module
    "#]],
    );
}

fn invalid_module(reason: &str) -> Cause {
    Cause::ModuleInvalid { reason: reason.to_owned(), is_transient: false }
}

#[test]
fn each_kind_of_exit_has_its_own_diagnosis() {
    // A process that a signal ends has the code 128 plus that signal: 137 is SIGKILL, 139 SIGSEGV and 143 SIGTERM.
    check_exit(
        "",
        1,
        exit(1, &["connecting", "no DATABASE_URL"]),
        &expect![[r#"
        exited: it exited with code 1 after 0.3 s
          log: connecting
          log: no DATABASE_URL
          next try after 4 s
          fix: read its last lines for the reason; more with `orca logs shop/api`
    "#]],
    );
    check_exit(
        "",
        4,
        exit(1, &["no DATABASE_URL"]),
        &expect![[r#"
        crash-looping: it exits with code 1 after 0.3 s, 4 times in a row (crash-looping)
          log: no DATABASE_URL
          next try after 4 s
          fix: read its last lines for the reason; more with `orca logs shop/api`
    "#]],
    );
    check_exit(
        "",
        3,
        exit(0, &[]),
        &expect![[r#"
        crash-looping: it exits with code 0 after 0.3 s, 3 times in a row (crash-looping): the command succeeded, but a service must keep running
          it wrote nothing
          next try after 4 s
          fix: keep its command in the foreground; for a task that ends, define it as a [[job]], or set `restart = "on-failure"`
    "#]],
    );
    check_exit(
        "",
        1,
        exit(139, &[]),
        &expect![[r#"
        exited: it was killed by SIGSEGV (exit code 139) after 0.3 s
          it wrote nothing
          next try after 4 s
          fix: the program crashed, because of a bug or a wrong build; read its logs: orca logs shop/api
    "#]],
    );
    check_exit(
        "",
        1,
        exit(137, &[]),
        &expect![[r#"
        exited: it was killed by SIGKILL (exit code 137) after 0.3 s
          it wrote nothing
          next try after 4 s
          fix: something on the node kills it, but not for its memory: find out what (`docker events`, `journalctl -k`)
    "#]],
    );
    check_exit(
        "[service.resources]\nmemory = \"512Mi\"",
        3,
        Exit { out_of_memory: true, ..exit(137, &[]) },
        &expect![[r#"
        out-of-memory: the kernel killed it for using more than its limit of 512Mi of memory, 3 times in a row (crash-looping)
          it wrote nothing
          next try after 4 s
          fix: raise `memory` in [service.resources], or make it use less
    "#]],
    );
    check_exit(
        "",
        1,
        Exit { out_of_memory: true, ..exit(137, &[]) },
        &expect![[r#"
        out-of-memory: the kernel killed it for using more than its node had left
          it wrote nothing
          next try after 4 s
          fix: set `memory` in [service.resources] to reserve memory for it, or make it use less
    "#]],
    );
    check_exit(
        "",
        1,
        exit(1, &["listen tcp :80: bind: address already in use"]),
        &expect![[r#"
        port-taken: it exited with code 1 after 0.3 s: the port it tries to listen on is in use
          log: listen tcp :80: bind: address already in use
          next try after 4 s
          fix: make it listen on another port, or stop the process that uses this one
    "#]],
    );

    let end_reason = ExitReason::NotAlive {
        check: "GET /healthz".to_owned(),
        probe_failure: ProbeFailure::TimedOut,
        start_timeout_secs: None,
    };
    check_exit(
        "",
        3,
        Exit { end_reason, ..exit(143, &["got signal 15"]) },
        &expect![[r#"
        not-alive: its liveness probe failed, so it was killed and restarted, 3 times in a row (crash-looping): GET /healthz -> no answer in time
          log: got signal 15
          next try after 4 s
          fix: read its logs to find out what blocks it; if it is only slow, raise `timeout_secs` or `failure_threshold` in [service.liveness]
    "#]],
    );
    check_exit(
        "",
        2,
        Exit { end_reason: ExitReason::Removed, ..exit(137, &["bye"]) },
        &expect![[r#"
        removed-outside: its container was removed by something other than Orca
          next try after 4 s
          fix: find out what runs `docker rm` or a clean-up on the node; to stop the service for good: orca stop shop/api
    "#]],
    );
}

#[test]
fn a_lack_of_file_descriptors_is_not_attributed_to_docker() {
    let mut world = World::new("");
    let reason = orca_model::report::replica::OUT_OF_FILES.to_owned();
    world.node_report.facts.container_engine = Engine::Unreachable { reason };
    world.report("api", R7, Phase::Ready).address = Some("172.18.0.2:8080".parse().unwrap());

    let text = render(world.why());
    assert!(text.contains("Orca has run out of file descriptors on n1") && !text.contains("Docker"), "{text}");
}

#[test]
fn a_current_or_past_engine_outage_is_reported() {
    let mut world = World::new("");
    world.node_report.facts.container_engine = Engine::Unreachable { reason: "connection refused".to_owned() };

    // A replica without an address is taken for a module.
    assert_eq!(render(world.why()), "nothing", "a module needs no engine");

    // A replica with an address is a container.
    world.report("api", R7, Phase::Ready).address = Some("172.18.0.2:8080".parse().unwrap());
    world.assert_diagnosis(&expect![[r#"
        engine-away: it serves, but Docker on n1 does not answer: a container that exits now is not restarted
          connection refused
          fix: on n1: systemctl start docker
    "#]]);

    // The container answers its probe, although with an error, so it has not stopped with the engine.
    let report = world.report("api", R7, Phase::Unready);
    report.current_error =
        Some(ReplicaError { at: NOW, cause: probe(ProbeFailure::Status(503), None), retry_at: None });
    report.address = Some("172.18.0.2:8080".parse().unwrap());
    assert!(!render(world.why()).starts_with("engine-away"), "it answers");

    // The probe times out, but the new report has no address, so the replica is taken for a module again.
    let report = world.report("api", R7, Phase::Unready);
    report.current_error = Some(ReplicaError { at: NOW, cause: probe(ProbeFailure::TimedOut, None), retry_at: None });
    assert!(!render(world.why()).starts_with("engine-away"), "a module needs no engine");

    // The same timeout of a container is attributed to the engine.
    world.report("api", R7, Phase::Unready).address = Some("172.18.0.2:8080".parse().unwrap());
    world.replica_report_mut(R7).current_error =
        Some(ReplicaError { at: NOW, cause: probe(ProbeFailure::TimedOut, None), retry_at: None });
    world.assert_diagnosis(&expect![[r#"
        engine-away: Docker on n1 does not answer, and neither does its container, which probably stopped with Docker
          connection refused
          its probe: no answer in time
          fix: on n1: systemctl start docker
    "#]]);

    // The engine is back, and the container that stopped with it has been restarted.
    world.node_report.facts.container_engine = Engine::Ready { version: "28".to_owned() };
    let exit = Exit { end_reason: ExitReason::WithEngine, ..exit(143, &["got signal 15"]) };
    let report = world.report("api", R7, Phase::Ready);
    report.restarts = 1;
    report.last_exit = Some(exit);
    world.assert_diagnosis(&expect![[r#"
        ended-with-engine: it serves, but was restarted 12 s ago: it stopped when Docker on its node was stopped or restarted
          fix: none if this was intended; `"live-restore": true` in /etc/docker/daemon.json keeps containers running without Docker
    "#]]);
}

#[test]
fn a_start_that_will_exit_again_is_not_blamed_on_its_probe() {
    let mut world = World::new("");
    let report = world.report("api", R7, Phase::Starting);
    report.failures = 2;
    report.last_exit = Some(exit(1, &["no DATABASE_URL"]));
    // The probe has failed for only 0.1 s, less than the 0.3 s after which the process last exited.
    report.current_error = refused_probe_error(100);
    world.assert_diagnosis(&expect![[r#"
        exited: it exited with code 1 after 0.3 s
          log: no DATABASE_URL
          fix: read its last lines for the reason; more with `orca logs shop/api`
    "#]]);

    // The process has now run much longer than last time, so the probe is the problem.
    world.replica_report_mut(R7).current_error = refused_probe_error(20_000);
    world.assert_diagnosis(&expect![[r#"
        probe-failing: its readiness probe fails: connect to port 8080 -> connection refused
          connect to port 8080 -> connection refused, 2 tries in 20.0 s
          fix: read its logs to find out why it does not answer
    "#]]);
}

/// A readiness probe whose connections have been refused for `for_ms` milliseconds.
fn refused_probe_error(for_ms: u64) -> Option<ReplicaError> {
    let check = "connect to port 8080".to_owned();
    let probe_failure = ProbeFailure::Refused;
    let purpose = ProbeKind::Readiness;
    let cause = Cause::ProbeFailing { purpose, check, probe_failure, tries: 2, for_ms, listening: None };
    Some(ReplicaError { at: NOW, cause, retry_at: None })
}

#[test]
fn an_exit_is_reported_for_a_while_after_recovery() {
    let mut world = World::new("");
    let report = world.report("api", R7, Phase::Ready);
    report.restarts = 2;
    report.last_exit = Some(exit(1, &["no DATABASE_URL"]));
    world.assert_diagnosis(&expect![[r#"
        exited: it serves, but was restarted 12 s ago, for the 2nd time: it exited with code 1 after 0.3 s
          log: no DATABASE_URL
          fix: read its last lines for the reason; more with `orca logs shop/api`
    "#]]);

    // An exit is reported for 10 minutes.
    let long_ago = Timestamp(NOW.0 - 601_000);
    world.replica_report_mut(R7).last_exit = Some(Exit { at: long_ago, ..exit(1, &[]) });
    world.assert_diagnosis(&expect!["nothing"]);
}

#[test]
fn a_refused_probe_is_explained_by_the_listening_address() {
    let http = "[service.readiness]\npath = \"/healthz\"";
    check_error(
        http,
        Phase::Starting,
        refused_probe(&["127.0.0.1:8080"]),
        &expect![[r#"
        listens-on-loopback: the process listens on 127.0.0.1:8080, but the proxy connects to the container's address
          GET /healthz -> connection refused, 14 tries in 10.0 s
          fix: make it listen on 0.0.0.0:8080 or [::]:8080
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        refused_probe(&["0.0.0.0:3000", "[::]:3000"]),
        &expect![[r#"
        listens-elsewhere: the process listens on port 3000, not on 8080
          GET /healthz -> connection refused, 14 tries in 10.0 s
          fix: set `port = 3000`, or make it listen on 8080
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        refused_probe(&["0.0.0.0:22"]),
        &expect![[r#"
        listens-elsewhere: the process listens on port 22, not on 8080
          GET /healthz -> connection refused, 14 tries in 10.0 s
          fix: read its logs: it may still be starting; if it starts slowly, raise `ready_timeout_secs` in [service.deploy]
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        refused_probe(&["127.0.0.1:2019", "0.0.0.0:3000"]),
        &expect![[r#"
        listens-elsewhere: the process listens on port 2019, 3000, not on 8080
          GET /healthz -> connection refused, 14 tries in 10.0 s
          fix: set `port = 3000`, or make it listen on 8080
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        refused_probe(&[]),
        &expect![[r#"
        not-listening: the process runs, but listens on no port; expected 8080
          GET /healthz -> connection refused, 14 tries in 10.0 s
          fix: read its logs: it may be waiting for something; if it starts slowly, raise `ready_timeout_secs` in [service.deploy]
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        refused_probe(&["0.0.0.0:8080"]),
        &expect![[r#"
        probe-failing: its readiness probe fails: GET /healthz -> connection refused
          GET /healthz -> connection refused, 14 tries in 10.0 s
          fix: read its logs to find out why it does not answer
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        probe(ProbeFailure::Refused, None),
        &expect![[r#"
        probe-failing: its readiness probe fails: GET /healthz -> connection refused
          GET /healthz -> connection refused, 14 tries in 10.0 s
          fix: read its logs to find out why it does not answer
    "#]],
    );
}

/// A readiness probe whose connections are refused, while the process listens on `sockets`.
fn refused_probe(sockets: &[&str]) -> Cause {
    probe(ProbeFailure::Refused, Some(sockets))
}

#[test]
fn other_probe_failures_are_explained_by_the_result() {
    let http = "[service.readiness]\npath = \"/healthz\"\ntimeout_secs = 2";
    let sockets: &[&str] = &["0.0.0.0:8080"];
    check_error(
        http,
        Phase::Starting,
        probe(ProbeFailure::Status(404), None),
        &expect![[r#"
        probe-status: its readiness probe requests /healthz, and the service answers 404: the path does not exist
          GET /healthz -> status 404, 14 tries in 10.0 s
          fix: correct the path in [service.readiness] or `health`, or make the service answer 200 there when it is ready
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        probe(ProbeFailure::Status(401), None),
        &expect![[r#"
            probe-status: its readiness probe is refused with status 401: GET /healthz requires a login
              GET /healthz -> status 401, 14 tries in 10.0 s
              fix: use a path that requires no login, or send credentials with `headers` in [service.readiness]
        "#]],
    );
    check_error(
        http,
        Phase::Starting,
        probe(ProbeFailure::Status(503), None),
        &expect![[r#"
        probe-status: its readiness probe gets status 503: GET /healthz
          GET /healthz -> status 503, 14 tries in 10.0 s
          fix: read its logs to find out why it is not ready; it must answer 200 to 399 when it is
    "#]],
    );
    check_error(
        http,
        Phase::Unready,
        probe(ProbeFailure::Status(503), None),
        &expect![[r#"
        probe-status: it is no longer ready: its readiness probe gets status 503: GET /healthz
          GET /healthz -> status 503, 14 tries in 10.0 s
          fix: read its logs to find out why it is not ready; it must answer 200 to 399 when it is
    "#]],
    );
    check_error(
        http,
        Phase::Starting,
        probe(ProbeFailure::TimedOut, Some(sockets)),
        &expect![[r#"
        probe-timeout: it accepts connections, but does not answer GET /healthz within 2 s
          GET /healthz -> no answer in time, 14 tries in 10.0 s
          fix: read its logs to find out what blocks it; if it is only slow, raise `timeout_secs` in [service.readiness]
    "#]],
    );

    let exec = "[service.readiness]\nexec = [\"pg_isready\"]\ntimeout_secs = 2";
    let output = "no response".to_owned();
    check_error(
        exec,
        Phase::Starting,
        probe(ProbeFailure::Exit { code: 2, output }, None),
        &expect![[r#"
        probe-exit: the command of its readiness probe exits with code 2: GET /healthz
          GET /healthz -> exit code 2, 14 tries in 10.0 s
          it printed: no response
          fix: run it with `orca exec` to see its output; it must exit with 0 when the service is ready
    "#]],
    );
    check_error(
        exec,
        Phase::Starting,
        probe(ProbeFailure::TimedOut, Some(sockets)),
        &expect![[r#"
        probe-timeout: the command of its readiness probe does not finish within 2 s: GET /healthz
          GET /healthz -> no answer in time, 14 tries in 10.0 s
          fix: raise `timeout_secs` in [service.readiness], or make the command finish sooner
    "#]],
    );

    let not_found = ProbeFailure::Error("\"pg_isready\": executable file not found in $PATH".to_owned());
    check_error(
        exec,
        Phase::Starting,
        probe(not_found, None),
        &expect![[r#"
        probe-command: the command of its readiness probe cannot be run in the container: "pg_isready": executable file not found in $PATH
          GET /healthz -> "pg_isready": executable file not found in $PATH, 14 tries in 10.0 s
          fix: correct `exec` in [service.readiness]: name a program in the image, then its arguments
    "#]],
    );

    let not_http2 = ProbeFailure::Error("it does not speak HTTP/2, which gRPC needs".to_owned());
    check_error(
        "[service.readiness]\ngrpc = true",
        Phase::Starting,
        probe(not_http2, None),
        &expect![[r#"
        probe-grpc: its gRPC health check fails: it does not speak HTTP/2, which gRPC needs
          GET /healthz -> it does not speak HTTP/2, which gRPC needs, 14 tries in 10.0 s
          fix: serve grpc.health.v1.Health on that port, or use `path` or `tcp` in [service.readiness]
    "#]],
    );
}

#[test]
fn a_changed_probe_that_fails_on_a_ready_replica_is_reported() {
    let mut world = World::new("[service.readiness]\npath = \"/healthz\"");
    let report = world.report("api", R7, Phase::Ready);
    // The probe was changed while the replica was running, and has neither passed nor failed yet.
    report.is_probe_unconfirmed = true;
    world.assert_diagnosis(&expect!["nothing"]);

    let error = ReplicaError { at: NOW, cause: probe(ProbeFailure::Status(404), None), retry_at: None };
    world.replica_report_mut(R7).current_error = Some(error);
    world.assert_diagnosis(&expect![[r#"
        probe-status: it serves, but fails its changed probe: its readiness probe requests /healthz, and the service answers 404: the path does not exist
          GET /healthz -> status 404, 14 tries in 10.0 s
          fix: correct the path in [service.readiness] or `health`, or make the service answer 200 there when it is ready
    "#]]);
}

#[test]
fn a_changed_liveness_probe_is_reported_as_a_liveness_probe() {
    let mut world = World::new("[service.liveness]\npath = \"/alive\"");
    let report = world.report("api", R7, Phase::Ready);
    report.is_probe_unconfirmed = true;
    let purpose = ProbeKind::Liveness;
    let check = "GET /alive".to_owned();
    let probe_failure = ProbeFailure::Status(404);
    let cause = Cause::ProbeFailing { purpose, check, probe_failure, tries: 3, for_ms: 3_000, listening: None };
    report.current_error = Some(ReplicaError { at: NOW, cause, retry_at: None });
    world.assert_diagnosis(&expect![[r#"
        probe-status: it serves, but fails its changed probe: its liveness probe requests /alive, and the service answers 404: the path does not exist
          GET /alive -> status 404, 3 tries in 3.0 s
          fix: correct the path in [service.liveness] or `health`, or make the service answer 200 there when it is alive
    "#]]);
}

#[test]
fn a_service_of_a_restored_cluster_waits_until_the_proxies_have_its_routes() {
    let mut world = World::new("");
    // The leader has sent a desired state that n1 has not acknowledged.
    world.sent.count = 1;
    assert_eq!(waiting_in_status(&world), []);

    // This entry marks the cluster as restored from a backup.
    world.state.recovery.incarnations.push("n1+recovered-1-0000000a".to_owned());
    assert_eq!(waiting_in_status(&world), [WaitReason::ForProxies]);

    // n1 acknowledges that desired state. `acknowledged` is a pair of its version and its generation.
    world.node_report.acknowledged.0 = world.sent;
    assert_eq!(waiting_in_status(&world), []);
}

fn waiting_in_status(world: &World) -> Vec<WaitReason> {
    world.with_view(|view| crate::status::service(view, &name("api"), &world.state.services[&name("api")], &[]).waiting)
}

#[test]
fn a_route_uses_https_if_another_service_supplies_the_certificate() {
    let mut world = World::new("domain = 'shop.test'\nroutes = ['/api/*']");
    let api_status = |world: &World| {
        world
            .with_view(|view| crate::status::status_of(view, &SortedMap::new(), |service| *service == name("api")))
            .services
            .remove(0)
    };
    assert!(api_status(&world).https_routes.is_empty());

    world.add("web", ReplicaId(8), "domain = 'shop.test'\ntls = { cert = '${secrets.CERT}', key = '${secrets.KEY}' }");
    assert_eq!(api_status(&world).https_routes, ["shop.test/api/*"]);
}

#[test]
fn a_replica_on_an_unreachable_node_has_an_unknown_phase() {
    let world = World::new("");
    let status = |now| {
        let mut inventory = Inventory::new(NOW);
        inventory.record(N1, world.node_report.clone(), NOW);
        let sent = SortedMap::new();
        let recent = SortedMap::new();
        let view =
            View { state: &world.state, inventory: &inventory, sent_versions: &sent, recent_traffic: &recent, now };
        let status = crate::status::service(view, &name("api"), &world.state.services[&name("api")], &[]);
        let phase = serde_json::to_string(&status.replicas[0].phase).unwrap();
        format!("{:?}, {} ready, {phase}\n{}", status.state, status.ready, render(status.diagnosis))
    };
    expect![[r#"
        Running, 1 ready, "ready"
        nothing"#]]
    .assert_eq(&status(NOW));
    expect![[r#"
        Failing, 0 ready, "unknown"
        node-silent: n1 is unreachable, so the state of r7 is unknown
          fix: check that machine; `orca nodes` shows its last report
    "#]]
    .assert_eq(&status(NOW + SUSPECT_AFTER));
}

#[test]
fn requests_refused_for_lack_of_memory_are_reported_while_recent() {
    use orca_model::report::module_memory::{ModuleMemoryUse, RefusedMemory};
    let mut world = World::new("");
    let refused = RefusedMemory { count: 12, last: world.node_report.at };
    let memory = |service: &str| {
        let refused = SortedMap::from([(name(service), refused)]);
        Some(ModuleMemoryUse { total: Memory(96 << 20), used: Memory(90 << 20), refused })
    };

    // Only the refusals of the service's own requests count.
    world.node_report.facts.module_memory = memory("other");
    assert_eq!(render(world.why()), "nothing");
    world.node_report.facts.module_memory = memory("api");
    expect![[r#"
        module-memory: it is ready, but some of its requests are refused: the modules on n1 have used up the 96Mi of memory they share
          12 of its requests were refused for this since the server on n1 started
          fix: raise `orca server --module-memory` on n1, or lower `max_concurrent` or the memory of a service
    "#]]
    .assert_eq(&render(world.why()));

    // A refusal is reported for 60 s.
    world.node_report.at = world.node_report.at + Duration::from_secs(60);
    assert_eq!(render(world.why()), "nothing");
}

#[test]
fn errors_are_reported_if_most_requests_fail() {
    let mut world = World::new("");
    let mut diagnose_traffic = |requests, errors| {
        world.recent.insert(name("api"), Window { requests, errors, ..Window::default() });
        render(world.why())
    };

    // At least five requests must fail, and at least half of all.
    assert_eq!(diagnose_traffic(4, 4), "nothing");
    assert_eq!(diagnose_traffic(1000, 499), "nothing");
    expect![[r#"
        errors: it is ready, but 37 of its 40 requests in the last minute ended in an error (5xx)
          fix: read its log: orca logs shop/api --tail 50
    "#]]
    .assert_eq(&diagnose_traffic(40, 37));

    // Requests rejected while the service had no replica do not count against its current replicas.
    world.recent.insert(name("api"), Window { requests: 40, errors: 37, unserved: 36, ..Window::default() });
    assert_eq!(render(world.why()), "nothing");
}

#[test]
fn invalid_responses_are_reported_with_their_defect() {
    // A response is lost if the replica does not send it. Fewer than five lost responses are not reported, and neither
    // is a defect of 11 minutes ago.
    assert_eq!(diagnose_defects("", 0, &[(ResponseDefect::NoResponse, 4)]), "nothing");
    assert_eq!(diagnose_defects("", 11 * 60_000, &[(ResponseDefect::Length, 6)]), "nothing");
    expect![[r#"
        bad-response: it is ready, but 6 responses of shop/api/r7 could not be forwarded to the client: its Content-Length is not a single number
          last seen 1970-01-01 00:16 UTC
          also 60 times: it ended in the middle of its body
          fix: make it state the body length exactly once: one Content-Length, or `Transfer-Encoding: chunked`
    "#]].assert_eq(&diagnose_defects("", 0, &[(ResponseDefect::Length, 6), (ResponseDefect::BodyTruncated, 60)]));
    expect![[r#"
        bad-response: it is ready, but 6 responses of shop/api/r7 could not be forwarded to the client: the connection closed before the response started
          last seen 1970-01-01 00:16 UTC
          fix: find out why it closes connections: orca logs shop/api --tail 50
    "#]].assert_eq(&diagnose_defects("", 0, &[(ResponseDefect::NoResponse, 6)]));
    expect![[r#"
        bad-response: it is ready, but a response of shop/api/r7 could not be forwarded to the client: its header is larger than `response_head_max`
          last seen 1970-01-01 00:16 UTC
          fix: send fewer or smaller header fields (usually cookies), or raise `response_head_max` (now 128Ki)
    "#]].assert_eq(&diagnose_defects("response_head_max = \"128Ki\"\n", 0, &[(ResponseDefect::HeadTooLarge, 1)]));

    // A response that cannot be parsed suggests the wrong protocol, so the fix is to switch to the other one.
    let diagnose_syntax_error = |extra_toml| diagnose_defects(extra_toml, 0, &[(ResponseDefect::Syntax, 1)]);
    assert!(diagnose_syntax_error("").contains("set `protocol = \"h2c\"`"));
    assert!(diagnose_syntax_error("protocol = \"h2c\"\n").contains("remove `protocol = \"h2c\"`"));
    expect![[r#"
        bad-response: it is ready, but 135 responses of shop/api/r7 reached clients incomplete: it ended in the middle of its body
          last seen 1970-01-01 00:16 UTC
          fix: find out why it closes connections: orca logs shop/api --tail 50
    "#]].assert_eq(&diagnose_defects("", 0, &[(ResponseDefect::BodyTruncated, 135)]));
}

#[test]
fn a_present_outage_comes_before_earlier_lost_responses() {
    // Six defects cannot account for the 70 errors of the last minute.
    for defect in [ResponseDefect::Late, ResponseDefect::NoResponse, ResponseDefect::Length] {
        let mut world = World::new("");
        let defects = ResponseDefects { counts: [(defect, 6)].into(), last: Timestamp(NOW.0 - 30_000) };
        world.node_report.traffic.defects.insert(R7, defects);
        world.recent.insert(name("api"), Window { requests: 70, errors: 70, ..Window::default() });

        assert!(render(world.why()).starts_with("errors: "), "{defect}");
    }

    // Lost responses are reported for only 45 s.
    assert_eq!(diagnose_defects("", 60_000, &[(ResponseDefect::NoResponse, 6)]), "nothing");
}

/// The diagnosis if r7 has sent these invalid responses, the last one `ago_ms` milliseconds ago.
fn diagnose_defects(extra_toml: &str, ago_ms: u64, counts: &[(ResponseDefect, u64)]) -> String {
    let mut world = World::new(extra_toml);
    let defects = ResponseDefects { counts: counts.iter().copied().collect(), last: Timestamp(NOW.0 - ago_ms) };
    world.node_report.traffic.defects.insert(R7, defects);
    render(world.why())
}

#[test]
fn an_unschedulable_replica_is_explained_by_the_node_rejections() {
    let gib = |n: u64| Memory(n << 30);
    let memory = |free| NodeRejection::Memory { required: gib(8), free: gib(free), total: gib(16) };

    check_rejections(
        &[memory(2), memory(3)],
        expect![[r#"
        no-room: no node has 8Gi of unreserved memory
          n1: memory: 8Gi needed, 2Gi of 16Gi unreserved
          n2: memory: 8Gi needed, 3Gi of 16Gi unreserved
          fix: lower [service.resources], stop something, or add a node
    "#]],
    );
    check_rejections(
        &[NodeRejection::Cpu { required: Cpu(4000), free: Cpu(500), total: Cpu(2000) }],
        expect![[r#"
        no-room: no node has 4 unreserved CPUs
          n1: cpu: 4 needed, 0.5 of 2 unreserved
          fix: lower [service.resources], stop something, or add a node
    "#]],
    );
    check_rejections(
        &[NodeRejection::Pinned { to: "gpu-box".to_owned() }],
        expect![[r#"
        no-such-node: it is pinned to node `gpu-box`, which does not exist
          n1: the service is pinned to node `gpu-box`
          fix: correct `node` in [service.placement]; known nodes: `n1`
    "#]],
    );
    check_rejections(
        &[NodeRejection::Unreachable, NodeRejection::Pinned { to: "n1".to_owned() }],
        expect![[r#"
            node-silent: it is pinned to node `n1`, which is unreachable
              n1: it is unreachable
              n2: the service is pinned to node `n1`
              fix: bring that node back, or correct `node` in [service.placement]
        "#]],
    );

    let elsewhere = NodeRejection::VolumeElsewhere { on: "n1".to_owned() };
    check_rejections(
        &[NodeRejection::Unreachable, elsewhere.clone()],
        expect![[r#"
            node-silent: its volumes are on node `n1`, which is unreachable
              n1: it is unreachable
              n2: the service's volumes are on node `n1`
              fix: bring that node back: no other node has their data
        "#]],
    );
    check_rejections(
        &[memory(2), elsewhere.clone()],
        expect![[r#"
        no-room: its volumes are on node `n1`, which cannot take it: memory: 8Gi needed, 2Gi of 16Gi unreserved
          n1: memory: 8Gi needed, 2Gi of 16Gi unreserved
          n2: the service's volumes are on node `n1`
          fix: lower [service.resources], or stop something else on `n1`
    "#]],
    );
    check_rejections(
        &[NodeRejection::Pinned { to: "n2".to_owned() }, elsewhere],
        expect![[r#"
        volume-elsewhere: its volumes are on node `n1`, which cannot take it: the service is pinned to node `n2`
          n1: the service is pinned to node `n2`
          n2: the service's volumes are on node `n1`
          fix: allow `n1` in [service.placement]: no other node has their data
    "#]],
    );

    let label = NodeRejection::Label { key: "zone".to_owned(), required: "eu".to_owned(), has: Some("us".to_owned()) };
    check_rejections(
        std::slice::from_ref(&label),
        expect![[r#"
        no-such-label: no node has the label zone = `eu`, which it requires
          n1: label zone is `us`, not `eu`
          fix: correct `labels` in [service.placement], or start a node with `orca server --label zone=eu`
    "#]],
    );
    check_rejections(
        &[label, memory(1)],
        expect![[r#"
        no-room: none of the 2 nodes can take it, each for a different reason
          n1: label zone is `us`, not `eu`
          n2: memory: 8Gi needed, 1Gi of 16Gi unreserved
          fix: lower [service.resources], stop something, or add a node
    "#]],
    );

    let no_engine = NodeRejection::NoEngine { reason: "no such file".to_owned() };
    check_rejections(
        &[NodeRejection::Drained, NodeRejection::Unreachable],
        expect![[r#"
            node-drained: every node it could run on is drained
              n1: it is drained
              n2: it is unreachable
              fix: let one take replicas again (`orca undrain NODE`), or add a node
        "#]],
    );
    check_rejections(
        &[no_engine.clone(), no_engine.clone()],
        expect![[r#"
            no-engine: it is a container, but no Docker engine answers on any node
              n1: its Docker engine does not respond: no such file
              n2: its Docker engine does not respond: no such file
              fix: install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`); check with `orca doctor`
        "#]],
    );
    check_rejections(
        &[NodeRejection::Drained, no_engine],
        expect![[r#"
            no-room: none of the 2 nodes can take it, each for a different reason
              n1: it is drained (orca undrain n1)
              n2: its Docker engine does not respond: no such file (install or start Docker on n2)
              fix: lower [service.resources], stop something, or add a node
        "#]],
    );
    check_rejections(
        &[NodeRejection::Drained, NodeRejection::Pinned { to: "n1".to_owned() }],
        expect![[r#"
        node-drained: it is pinned to node `n1`, which cannot take it: it is drained
          n1: it is drained
          n2: the service is pinned to node `n1`
          fix: orca undrain n1
    "#]],
    );
    check_rejections(
        &[NodeRejection::Drained, NodeRejection::VolumeElsewhere { on: "n1".to_owned() }],
        expect![[r#"
        node-drained: its volumes are on node `n1`, which cannot take it: it is drained
          n1: it is drained
          n2: the service's volumes are on node `n1`
          fix: orca undrain n1
    "#]],
    );
    check_rejections(
        &[NodeRejection::VolumeElsewhere { on: "n7".to_owned() }],
        expect![[r#"
        volume-elsewhere: its volumes were on a node that has been removed
          n1: the service's volumes are on node `n7`
          fix: to start with empty volumes, remove the service (`orca rm`) and deploy it again
    "#]],
    );

    let image = NodeRejection::ImageElsewhere { image: "app:dev".to_owned(), on: vec!["n3".to_owned()] };
    check_rejections(
        &[image.clone(), image],
        expect![[r#"
            image-missing: image app:dev is only on n3, where it was built, and in no registry
              n1: image app:dev exists only on n3, where it was built, and is not in a registry
              n2: image app:dev exists only on n3, where it was built, and is not in a registry
              fix: push the image to a registry, or bring a node back that has it
        "#]],
    );
    check_rejections(
        &[NodeRejection::Unreachable],
        expect![[r#"
            no-node: every node it could run on is unreachable
              n1: it is unreachable
              fix: bring a node back; `orca nodes` lists them
        "#]],
    );
    check_rejections(
        &[],
        expect![[r#"
        no-node: there is no node it could run on
          fix: bring a node back; `orca nodes` lists them
    "#]],
    );
}

/// No replica can be placed. The first of the `reasons` is that of n1, the second that of n2.
fn check_rejections(reasons: &[NodeRejection], expect: Expect) {
    let mut world = World::new("");
    world.state.placements.clear();

    let nodes = (1..).map(NodeId);
    let refused = nodes.zip(reasons.iter().cloned()).collect();
    world.waiting = vec![WaitReason::ForCapacity { refused }];
    world.assert_diagnosis(&expect);
}

#[test]
fn a_dependency_is_named_with_its_own_cause() {
    let mut world = World::new("");
    world.state.placements.clear();
    world.add("db", ReplicaId(8), "");
    world.waiting = vec![WaitReason::ForDependency { service: Label::new("db").unwrap() }];
    world.assert_diagnosis(&expect![[r#"
        dependency: it waits for `db`, which it depends on, to be ready
          fix: orca why shop/db
    "#]]);

    let report = world.report("db", ReplicaId(8), Phase::BackOff);
    report.current_error =
        Some(ReplicaError { at: NOW, cause: Cause::SecretMissing { name: "PW".to_owned() }, retry_at: None });
    world.assert_diagnosis(&expect![[r#"
        dependency: it depends on `db`, which is not ready: secret PW, which it needs, is not set
          fix: orca secrets set PW --project shop
    "#]]);
}

#[test]
fn an_abandoned_update_is_reported_until_the_next_one() {
    let mut world = World::new("");
    let rollout = Rollout {
        to: Revision(2),
        from: Some(Revision(1)),
        started: NOW,
        direction: Direction::Back { reason: rollout_failure() },
        promoted: false,
        had_no_replicas: false,
        baseline: None,
        replaced: 0,
        interrupted: 0,
        downtime_start: None,
        trial: None,
        verification: None,
    };

    // The rollout is still returning to v1.
    world.api().rollout = Some(rollout);
    world.assert_diagnosis(&expect![[r#"
        rolled-back: v2 was abandoned: it exits with code 1 after 0.3 s
          log: no DATABASE_URL
          fix: the reason is in its last lines
    "#]]);

    // The rollout has ended, and only its receipt remains.
    world.api().rollout = None;
    world.api().receipts.push_back(rollback_receipt(NOW));
    world.assert_diagnosis(&expect![[r#"
        rolled-back: it serves v1, because v2 was abandoned: it exits with code 1 after 0.3 s
          log: no DATABASE_URL
          fix: the reason is in its last lines
    "#]]);
}

#[test]
fn the_failure_of_an_abandoned_revision_announces_no_retry() {
    let mut world = World::new("");
    let spec = world.api().spec().clone();
    let report = world.report("api", R7, Phase::BackOff);
    let cause = Cause::NoEngine { reason: "no socket".to_owned() };
    report.current_error = Some(ReplicaError { at: NOW, cause, retry_at: Some(NOW + Duration::from_secs(4)) });
    let report = report.clone();

    let failure = world.with_view(|view| replica_failure(view, &name("api"), &spec, R7, Some(&report)));
    assert!(render(world.why()).contains("next try"));
    assert!(!format!("{:?}", failure.evidence).contains("next try"), "{failure:?}");
}

#[test]
fn a_withdrawn_update_is_not_reported() {
    let mut world = World::new("");
    world.report("api", R7, Phase::Ready);
    world.api().receipts.push_back(rollback_receipt(NOW));
    // A later deploy of the unchanged v1 has withdrawn the failed v2.
    world.api().withdrawn = Some(Revision(2));
    world.assert_diagnosis(&expect!["nothing"]);
}

#[test]
fn a_service_that_is_scaled_to_zero_is_reported() {
    let mut world = World::new("");
    let target = world.api().target;
    world.api().revisions.get_mut(&target).unwrap().spec.replicas = 0;
    world.state.placements = Default::default();
    world.assert_diagnosis(&expect![[r#"
        stopped: it is scaled to 0 replicas, so nothing serves its requests
          fix: orca scale shop/api 1
    "#]]);
}

#[test]
fn an_exit_before_readiness_is_the_cause_of_the_rollout_failure() {
    let mut world = World::new("");
    let report = world.report("api", R7, Phase::Starting);
    report.failures = 2;
    report.last_exit = Some(exit(1, &["no licence"]));
    report.current_error = Some(ReplicaError { at: NOW, cause: probe(ProbeFailure::Refused, None), retry_at: None });
    let failure = world.failure_of_r7();
    assert_eq!(failure.cause, "it exited with code 1 after 0.3 s");
}

#[test]
fn a_start_in_progress_is_not_the_cause_of_a_rollout_failure() {
    let mut world = World::new("");
    world.report("api", R7, Phase::Starting);
    let failure = world.failure_of_r7();
    // 120 s is the default of `ready_timeout_secs`. The phase has lasted 9 s, and `replica_failure` subtracts one.
    assert_eq!(failure.cause, "it was not ready after 120 s");
    assert_eq!(evidence_text(&failure), "r7 has been starting for 8 s");
    assert_eq!(failure.fix.unwrap(), "read its logs, or raise `ready_timeout_secs` in [service.deploy]");
}

fn evidence_text(failure: &RolloutFailure) -> String {
    failure.evidence.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
fn a_rollout_failure_states_the_cause_and_the_duration() {
    let mut world = World::new("");
    let report = world.report("api", R7, Phase::Starting);
    report.current_error =
        Some(ReplicaError { at: NOW, cause: probe(ProbeFailure::Status(500), None), retry_at: None });
    let failure = world.failure_of_r7();
    // The phase has lasted 9 s, and `replica_failure` subtracts one.
    expect![[r#"
        its readiness probe fails: GET /healthz -> status 500
        GET /healthz -> status 500, 14 tries in 10.0 s
        r7 has been starting for 8 s
    "#]]
    .assert_eq(&format!("{}\n{}\n", failure.cause, evidence_text(&failure)));

    // No replica could be placed, and no node was rejected, so there was no node to consider.
    let unplaced = world.with_view(|view| placement_failure(view, &orca_model::keys::SERVICE, Some(&SortedMap::new())));
    expect!["there is no node it could run on"].assert_eq(&unplaced.cause);
}

#[test]
fn routes_are_named_as_they_are_written() {
    let mut world = World::new("routes = [\"/x/*\"]");
    let route = world.api().spec().routes.first().unwrap().clone();
    // Another service claims the same route, and currently has it.
    world.add("old", ReplicaId(8), "routes = [\"/x/*\"]");
    world.state.routes.insert(RouteKey(route.clone()), name("old"));
    world.assert_diagnosis(&expect![[r#"
        route-held: /x/* is answered by shop/old, which had it first and still claims it
          fix: remove the route from shop/old or from shop/api, and deploy again
    "#]]);

    // `api` is being removed, and waits to hand the route over to that service.
    world.api().removal = Some(Removal { volumes: false, awaits_route_handover: true });
    world.waiting = vec![WaitReason::ForRouteHandover { route: RouteKey(route), service: name("old") }];
    world.assert_diagnosis(&expect![[r#"
        removing: it is being removed, and answers /x/* until shop/old is ready to take over
          fix: orca why shop/old; to keep it, put `api` back into the files and deploy; to remove it now: orca rm shop/api
    "#]]);
}

#[test]
fn a_replica_that_cannot_be_stopped_is_reported_although_none_serves() {
    let mut world = World::new("");
    // Waiting for a stop is not a problem by itself.
    world.placement().state = PlacementState::Stop { erase: false };
    world.waiting = vec![WaitReason::ForStop { replica: R7 }];
    world.assert_diagnosis(&expect!["nothing"]);

    // An error from before the replica began to stop is not a failure of the stop.
    let report = world.report("api", R7, Phase::Stopping);
    let before = Timestamp(report.since.0 - 1);
    report.current_error = Some(ReplicaError { at: before, cause: Cause::Exited, retry_at: None });
    world.assert_diagnosis(&expect!["nothing"]);

    // The stop fails, first because the engine does not answer, and then because it refuses.
    let reason = "nothing listens on /run/docker.sock".to_owned();
    let report = world.report("api", R7, Phase::Stopping);
    let retry_at = Some(NOW + Duration::from_secs(4));
    report.current_error = Some(ReplicaError { at: NOW, cause: Cause::NoEngine { reason }, retry_at });
    world.assert_diagnosis(&expect![[r#"
        no-engine: r7 should stop, but cannot be stopped: it is a container, but no Docker engine answers on its node
          nothing listens on /run/docker.sock
          next try after 4 s
          fix: install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`); check with `orca doctor`
    "#]]);

    let cause = Cause::Refused { reason: "device or resource busy".to_owned() };
    world.report("api", R7, Phase::Stopping).current_error = Some(ReplicaError { at: NOW, cause, retry_at: None });
    world.assert_diagnosis(&expect![[r#"
        refused: r7 should stop, but cannot be stopped: device or resource busy
          fix: read the log of its node's Docker engine; Orca keeps trying
    "#]]);

    // The replica is still ready, because its node could not save the instruction to stop it.
    world.report("api", R7, Phase::Ready);
    world.node_report.facts.error_message = Some("no space left on device".to_owned());
    world.assert_diagnosis(&expect![[r#"
        goal-not-taken: r7 should stop, but its node has not applied this instruction: n1 starts nothing new, because it cannot save its instructions to disk
          no space left on device
          fix: free space on the disk of n1's data directory, or correct the directory's permissions
    "#]]);
}

#[test]
fn a_stuck_removal_is_reported_with_its_cause() {
    let mut world = World::new("");
    world.add("other", ReplicaId(8), "");
    world.api().removal = Some(Removal { volumes: true, awaits_route_handover: false });
    world.placement().state = PlacementState::Stop { erase: true };
    world.report("api", R7, Phase::Stopping);
    world.assert_diagnosis(&expect![[r#"
        removing: it is being removed
          fix: wait until its replicas have stopped
    "#]]);

    let cause = Cause::VolumeBusy { volume: "shop/data".to_owned(), by: ReplicaId(8) };
    world.report("api", R7, Phase::Stopping).current_error = Some(ReplicaError { at: NOW, cause, retry_at: None });
    world.assert_diagnosis(&expect![[r#"
        volume-busy: r7 and its volumes cannot be removed: volume shop/data is in use by shop/other/r8
          fix: if the volume's data may be deleted: orca stop shop/other
    "#]]);
}

#[test]
fn a_node_that_does_not_apply_an_instruction_is_named() {
    let mut world = World::new("");
    // r7 has just been placed, and n1 does not report it yet.
    world.node_report.replicas.clear();
    world.assert_diagnosis(&expect![[r#"
        starting: shop/api/r7 is pending
          fix: none
    "#]]);

    // A node has 5 s to apply an instruction, and 12 s have passed.
    world.placement().since = Timestamp(NOW.0 - 12_000);
    world.assert_diagnosis(&expect![[r#"
        goal-not-taken: n1 has not applied an instruction sent 12 s ago
          fix: read the log of `orca server` on n1
    "#]]);

    // The node reports why it cannot apply the instruction.
    world.node_report.facts.error_message = Some("no space left on device".to_owned());
    world.assert_diagnosis(&expect![[r#"
        goal-not-taken: n1 starts nothing new, because it cannot save its instructions to disk
          no space left on device
          fix: free space on the disk of n1's data directory, or correct the directory's permissions
    "#]]);

    // A rollout that is abandoned because of r7 records the same cause.
    let failure =
        world.with_view(|view| replica_failure(view, &name("api"), view.state.services[&name("api")].spec(), R7, None));
    expect!["it was not ready after 120 s: n1 starts nothing new, because it cannot save its instructions to disk"]
        .assert_eq(&failure.cause);
}

#[test]
fn a_proxy_that_does_not_apply_new_routes_is_named() {
    let mut world = World::new("");
    // r7 has been draining for 40 s, since generation 5, and n1 has only acknowledged generation 0.
    let at = Timestamp(NOW.0 - 40_000);
    world.placement().state = PlacementState::Drain { since: Generation(5), at };
    world.assert_diagnosis(&expect![[r#"
        goal-not-taken: r7 cannot be removed until every proxy stops sending it requests: n1 has not applied an instruction sent 40 s ago
          fix: read the log of `orca server` on n1
    "#]]);

    // The node acknowledges the generation at which the drain started.
    world.node_report.acknowledged.1 = Generation(5);
    world.assert_diagnosis(&expect!["nothing"]);

    // Waiting for the proxies is not a problem while n1 has acknowledged everything that was sent.
    world.placement().state = PlacementState::Serve;
    world.waiting = vec![WaitReason::ForProxies];
    world.assert_diagnosis(&expect!["nothing"]);

    // The leader sends a newer desired state, which n1 does not acknowledge. r7 has been ready for 9 s.
    world.sent = DesiredStateVersion { term: 1, count: 2 };
    world.assert_diagnosis(&expect![[r#"
        goal-not-taken: waiting for the proxies to apply new routes: n1 has not applied an instruction sent 9 s ago
          fix: read the log of `orca server` on n1
    "#]]);
}

#[test]
fn a_schedule_whose_last_run_failed_is_named() {
    let mut world = World::new("");
    let mut diagnose_after = |end_reason| {
        let last = Some(LastRun { due: Timestamp(600_000), replica: Some(R7), end_reason });
        let record = ScheduleRecord { last, ..ScheduleRecord::default() };
        world.api().schedules.insert("*/10 * * * *".to_owned(), record);
        render(world.why())
    };
    assert_eq!(diagnose_after(RunOutcome::Done), "nothing");
    expect![[r#"
        schedule-failed: it serves, but the last run of its schedule `*/10 * * * *` failed: it exited with code 3
          it was due 1970-01-01 00:10 UTC on r7
          fix: read its output: orca logs shop/api/r7
    "#]]
    .assert_eq(&diagnose_after(RunOutcome::Failed { reason: "it exited with code 3".to_owned() }));

    // A failed scheduled run of a dependency does not block its dependants.
    world.waiting = vec![WaitReason::ForDependency { service: Label::new("api").unwrap() }];
    assert!(!render(world.why()).contains("schedule"), "only unreadiness blocks a dependant");
}

#[test]
fn the_later_of_an_exit_and_a_rollback_is_reported() {
    let mut world = World::new("");
    let report = world.report("api", R7, Phase::Ready);
    report.restarts = 1;
    report.last_exit = Some(exit(137, &[]));

    // The exit was 12 s ago, so a rollback that has just ended is the later event.
    world.api().receipts.push_back(rollback_receipt(NOW));
    assert!(render(world.why()).starts_with("rolled-back: it serves v1, because v2 was abandoned"));

    // A rollback of a minute ago precedes the exit.
    world.api().receipts = [rollback_receipt(Timestamp(NOW.0 - 60_000))].into();
    assert!(render(world.why()).starts_with("exited: it serves, but was restarted 12 s ago"));
}

#[test]
fn clients_over_a_port_limit_are_reported_while_recent() {
    let mut world = World::new("expose = [\"5432/tcp\"]\nrate_limit = { packets_per_second = 100 }\n");
    let drops = SortedMap::from([(DropReason::OverPacketLimit, 1234)]);
    let traffic = PortTraffic { drops, last_limited_at: Some(NOW), ..PortTraffic::default() };
    world.node_report.facts.ports.insert("5432/tcp".to_owned().try_into().unwrap(), traffic);

    // A drop is reported for 60 s, measured against the time of the report.
    world.node_report.at = Timestamp(NOW.0 + 59_000);
    world.assert_diagnosis(&expect![[r#"
        port-limited: it serves, but clients of 5432/tcp on node n1 send more than its `packets_per_second` allows
          1234 packets were dropped for this since the port was exposed
          fix: if they should be served, raise `packets_per_second` in the `rate_limit` of shop/api, and deploy it
    "#]]);

    world.node_report.at = Timestamp(NOW.0 + 60_000);
    world.assert_diagnosis(&expect!["nothing"]);
}

#[test]
fn a_service_whose_volume_is_on_a_dead_node_names_its_backup_and_the_restore() {
    use orca_model::backup::{CopyConsistency, Snapshot, VolumeName};
    use orca_model::volume::{Location, VolumeId, VolumeKind, VolumeRecord, VolumeStatus};

    // The volume is on n1, and has one backup.
    let mut world = World::new("volume = [{ name = \"data\", path = \"/data\" }]");
    let volume: VolumeName = "shop/data".parse().unwrap();
    let record = VolumeRecord {
        id: VolumeId(1),
        kind: VolumeKind::Named,
        node: N1,
        location: Location::of_named_volume(&volume),
        generation: 1,
        status: VolumeStatus::Ready,
        created: NOW,
        retained: Vec::new(),
        copy_history: orca_model::volume::copy_history::CopyHistory::default(),
        standby: orca_model::postgres::standby::StandbyRecord::default(),
    };
    world.state.volumes.insert(volume.clone(), record);

    let last = Snapshot {
        id: "0123456789abcdef".to_owned(),
        volume: volume.clone(),
        at: Timestamp(0),
        bytes: 1,
        added_bytes: 1,
        resized_files: Vec::new(),
        has_failed: false,
        is_misdated: false,
        consistency: CopyConsistency::Frozen,
        reason: None,
        origin: None,
    };
    world.state.backups.volumes.entry(volume).or_default().last = Some(last);

    // n2 could take the service. n1 is unreachable, but has not been declared dead yet.
    let other = Node { name: "n2".to_owned(), ..world.state.nodes[&N1].clone() };
    world.state.nodes.insert(NodeId(2), other);
    world.idle_nodes.push(NodeId(2));
    world.waiting = vec![WaitReason::ForNode { node: N1, last_contact_at: None }];
    assert!(!render(world.why()).contains("backup"), "the node may only be slow");

    // Once n1 is dead, the diagnosis offers to restore the backup.
    world.state.version = orca_model::version::ClusterVersion::NEWEST;
    world.state.nodes.get_mut(&N1).unwrap().dead = true;
    let diagnosis = render(world.why());
    assert!(diagnosis.contains("its newest backup is 01234567"), "{diagnosis}");
    assert!(diagnosis.contains("only if it is lost: orca backup restore --lost-node n1"), "{diagnosis}");

    // Only the dead node can read the backup.
    world.state.backups.volumes.get_mut(&"shop/data".parse().unwrap()).unwrap().readers.insert(N1);
    let diagnosis = render(world.why());
    assert!(diagnosis.contains("no other node has the data or can read its backup"), "{diagnosis}");
}

#[test]
fn a_fix_names_the_key_in_the_file_that_defines_the_service() {
    let mut world = World::new("[service.resources]\nmemory = \"512Mi\"");
    let report = world.report("api", R7, Phase::BackOff);
    report.last_exit = Some(Exit { out_of_memory: true, ..exit(137, &[]) });
    report.current_error = Some(ReplicaError { at: NOW, cause: Cause::Exited, retry_at: None });
    let fix = |world: &World| world.why().unwrap().fix.unwrap();
    assert_eq!(fix(&world), "raise `memory` in [service.resources], or make it use less");

    let services = [(name("api").service, Default::default())].into();
    world.state.projects.insert(name("api").project, ProjectRecord { services, ..ProjectRecord::default() });
    assert_eq!(fix(&world), "raise `mem_limit`, or make it use less");
}
