//! Explains a failing probe from its request, the response, and the ports on which the process listens.

use std::net::SocketAddr;

use orca_cluster::reconciler::health::IMAGE_HEALTHCHECK_TEXT;
use orca_cluster::view::View;
use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::report::replica::{Cause, ExitReason, Phase, ProbeFailure, ProbeKind, ReplicaReport};
use orca_model::spec::{Check, Probe, Service};
use orca_model::state::Evidence;

use crate::finding::Finding;
use orca_model::keys::Keys;

/// Fewer consecutive timeouts are within the default failure threshold.
const SLOW_PROBES_MIN: u32 = 3;
/// Ports that images open before their application's: SSH, Erlang's port mapper and distribution, and debuggers.
const AUXILIARY_PORTS: [u16; 6] = [22, 2222, 4369, 5005, 9229, 25672];

/// The node's observation of a probe.
#[derive(Debug, Clone, Copy)]
pub struct ProbeObservation<'a> {
    pub keys: &'static Keys,
    pub purpose: ProbeKind,
    pub check: &'a str,
    pub probe_failure: &'a ProbeFailure,
    pub tries: u32,
    pub for_ms: u64,
    pub listening: Option<&'a [SocketAddr]>,
    /// Whether the replica was ready before.
    pub was_ready: bool,
    /// The probed address.
    pub address: Option<SocketAddr>,
}

impl ProbeObservation<'_> {
    /// The display name of the probe.
    fn probe(&self) -> &'static str {
        match self.purpose {
            ProbeKind::Readiness => "readiness probe",
            ProbeKind::Liveness => "liveness probe",
        }
    }

    /// The table that configures the probe.
    fn table(&self) -> &'static str {
        match self.purpose {
            ProbeKind::Readiness => self.keys.readiness,
            ProbeKind::Liveness => self.keys.liveness,
        }
    }

    /// The state that a passing probe indicates.
    fn passing_state(&self) -> &'static str {
        match self.purpose {
            ProbeKind::Readiness => "ready",
            ProbeKind::Liveness => "alive",
        }
    }
}

pub fn diagnose_failure(spec: &Service, observation: ProbeObservation<'_>) -> Finding {
    let ProbeObservation { check, probe_failure, tries, for_ms, .. } = observation;
    let duration = format!("{:.1} s", for_ms as f64 / 1000.0);
    let probe = match observation.purpose {
        ProbeKind::Readiness => spec.readiness.as_ref(),
        ProbeKind::Liveness => spec.liveness.as_ref(),
    };

    let mut diagnosis = match probe {
        None if check == IMAGE_HEALTHCHECK_TEXT => diagnose_image_check(observation),
        Some(Probe { check: Check::Exec(_), timeout, .. }) => diagnose_command(observation, timeout.as_secs()),
        Some(Probe { check: Check::Http(path), timeout, http: request, .. }) => {
            let host = request.host.as_deref().or_else(|| spec.probe_host());
            diagnose_listener(spec, observation)
                .unwrap_or_else(|| diagnose_http(observation, path, timeout.as_secs(), host))
        }
        Some(Probe { check: Check::Grpc, .. }) => {
            diagnose_listener(spec, observation).unwrap_or_else(|| diagnose_grpc(observation))
        }
        Some(Probe { check: Check::Tcp | Check::ImageHealthcheck, .. }) | None => {
            diagnose_listener(spec, observation).unwrap_or_else(|| diagnose_tcp(observation))
        }
    };

    if observation.was_ready {
        diagnosis.cause = format!("it is no longer ready: {}", diagnosis.cause);
    }

    let times = if tries == 1 { "1 try".to_owned() } else { format!("{tries} tries") };
    let attempts = format!("{check} -> {}, {times} in {duration}", describe_probe_failure(probe_failure));
    diagnosis.evidence.insert(0, Evidence::Observation(attempts));
    if let ProbeFailure::Exit { output, .. } = probe_failure
        && !output.is_empty()
    {
        diagnosis.evidence.push(Evidence::Observation(format!("it printed: {output}")));
    }
    diagnosis
}

/// Diagnoses a replica that keeps its traffic although its probes time out.
pub fn diagnose_slow_probes(view: View<'_>, name: &ServiceName) -> Option<Finding> {
    view.state.placements_of(name).find_map(|(id, placement)| {
        let report = view.inventory.replica(placement.node, id)?;
        let Cause::ProbeFailing { check, tries, for_ms, .. } = &report.current_error.as_ref()?.cause else {
            return None;
        };
        if report.consecutive_probe_timeouts() < SLOW_PROBES_MIN {
            return None;
        }

        let diagnosis = Finding::new(
            Code::ProbeTimeout,
            format!("it serves, but {id} is overloaded or blocked: its probes time out"),
            "add replicas or workers; if the check itself is slow, raise the probe's `timeout_secs`",
        );
        let evidence = format!("{check} exceeded its timeout {tries} times in {} s", for_ms / 1000);
        Some(Finding { replica: Some(id), ..diagnosis.with_observations([evidence]) })
    })
}

/// Describes what the start deadline has done, or will not do, to a replica that is still starting.
pub fn start_timeout_evidence(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    report: &ReplicaReport,
) -> Option<Evidence> {
    let Cause::ProbeFailing { for_ms, .. } = report.current_error.as_ref()?.cause else { return None };
    if report.phase != Phase::Starting {
        return None;
    }

    if let Some(exit) = &report.last_exit
        && let ExitReason::NotAlive { start_timeout_secs: Some(seconds), .. } = exit.end_reason
    {
        return Some(Evidence::Observation(format!("its previous start was aborted after {seconds} s")));
    }

    let timeout = spec.deploy.ready_timeout;
    let has_data =
        spec.volumes.iter().any(|volume| !volume.read_only) || view.state.detected_volumes(name, spec).next().is_some();
    (has_data && u128::from(for_ms) > timeout.as_millis()).then(|| {
        let seconds = timeout.as_secs();
        Evidence::Observation(format!(
            "it has been starting for over {seconds} s, and is not restarted because it may be recovering its data"
        ))
    })
}

/// Diagnoses a process that does not listen on the probed address.
fn diagnose_listener(spec: &Service, observation: ProbeObservation<'_>) -> Option<Finding> {
    if !matches!(observation.probe_failure, ProbeFailure::Refused | ProbeFailure::TimedOut) {
        return None;
    }

    let keys = observation.keys;
    let port = spec.port?;
    let sockets = observation.listening?;
    let on_port: Vec<&SocketAddr> = sockets.iter().filter(|socket| socket.port() == port).collect();
    if let Some(first) = on_port.first() {
        return on_port.iter().all(|socket| socket.ip().is_loopback()).then(|| {
            Finding::new(
                Code::ListensOnLoopback,
                format!("the process listens on {first}, but the proxy connects to the container's address"),
                format!("make it listen on 0.0.0.0:{port} or [::]:{port}"),
            )
        });
    }

    if sockets.is_empty() {
        return Some(Finding::new(
            Code::NotListening,
            format!("the process runs, but listens on no port; expected {port}"),
            format!(
                "read its logs: it may be waiting for something; if it starts slowly, raise {}",
                keys.ready_timeout
            ),
        ));
    }

    let mut ports: Vec<u16> = sockets.iter().map(SocketAddr::port).collect();
    ports.dedup();
    let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");

    // A port on the loopback address, such as that of a debugger, cannot be reached either.
    let mut reachable = sockets.iter().filter(|socket| !socket.ip().is_loopback());
    let has_reachable = reachable.clone().next().is_some();
    let fix = match reachable.find(|socket| !AUXILIARY_PORTS.contains(&socket.port())) {
        Some(other) => format!("set `{} {}`, or make it listen on {port}", keys.port_assignment, other.port()),
        None if has_reachable => {
            format!("read its logs: it may still be starting; if it starts slowly, raise {}", keys.ready_timeout)
        }
        None => format!("make it listen on 0.0.0.0:{port}"),
    };
    Some(Finding::new(Code::ListensElsewhere, format!("the process listens on port {ports}, not on {port}"), fix))
}

fn diagnose_http(observation: ProbeObservation<'_>, path: &str, timeout: u64, host: Option<&str>) -> Finding {
    let ProbeObservation { check, probe_failure, .. } = observation;
    let probe = observation.probe();
    let table = observation.table();
    let passing_state = observation.passing_state();

    match probe_failure {
        ProbeFailure::Status(404) => Finding::new(
            Code::ProbeStatus,
            format!("its {probe} requests {path}, and the service answers 404: the path does not exist"),
            format!(
                "correct the path in {table} or `health`, or make the service answer 200 there when it is \
                 {passing_state}"
            ),
        ),
        // Responses to an unknown `Host`: 400 from Django, 403 from Rails, 421 from multi-host servers.
        ProbeFailure::Status(status @ (400 | 403 | 421)) => {
            let address = observation.address.map(|address| address.to_string());
            let sent = match host.or(address.as_deref()) {
                Some(host) => format!("`Host: {host}`"),
                None => "its address as `Host`".to_owned(),
            };
            let login = if *status == 403 { ", unless the path requires a login" } else { "" };
            Finding::new(
                Code::ProbeStatus,
                format!("its {probe} is refused with status {status}: {check} was sent with {sent}"),
                format!("make it accept that host, or set `host` in {table} to one that it accepts{login}"),
            )
        }
        ProbeFailure::Status(401) => Finding::new(
            Code::ProbeStatus,
            format!("its {probe} is refused with status 401: {check} requires a login"),
            format!("use a path that requires no login, or send credentials with `headers` in {table}"),
        ),
        ProbeFailure::Status(status) => Finding::new(
            Code::ProbeStatus,
            format!("its {probe} gets status {status}: {check}"),
            format!("read its logs to find out why it is not {passing_state}; it must answer 200 to 399 when it is"),
        ),
        ProbeFailure::TimedOut => Finding::new(
            Code::ProbeTimeout,
            format!("it accepts connections, but does not answer {check} within {timeout} s"),
            format!("read its logs to find out what blocks it; if it is only slow, raise `timeout_secs` in {table}"),
        ),
        ProbeFailure::Refused | ProbeFailure::Exit { .. } | ProbeFailure::Error(_) => diagnose_tcp(observation),
    }
}

/// Diagnoses the image's own health check, which is not in the service file.
fn diagnose_image_check(observation: ProbeObservation<'_>) -> Finding {
    const ALTERNATIVE: &str = "or give the service a `readiness` probe, which replaces this check";
    match observation.probe_failure {
        ProbeFailure::TimedOut => Finding::new(
            Code::ProbeTimeout,
            "the HEALTHCHECK of its image does not finish within the timeout that the image sets",
            format!("read its logs to find out what blocks it, {ALTERNATIVE}"),
        ),
        ProbeFailure::Exit { code, .. } => Finding::new(
            Code::ProbeExit,
            format!("the HEALTHCHECK of its image fails with exit code {code}"),
            format!("read its logs to find out why it is not healthy, {ALTERNATIVE}"),
        ),
        ProbeFailure::Refused | ProbeFailure::Status(_) | ProbeFailure::Error(_) => Finding::new(
            Code::ProbeCommand,
            format!(
                "the HEALTHCHECK of its image cannot be run: {}",
                describe_probe_failure(observation.probe_failure)
            ),
            format!("correct it in the image, {ALTERNATIVE}"),
        ),
    }
}

fn diagnose_grpc(observation: ProbeObservation<'_>) -> Finding {
    let cause = format!("its gRPC health check fails: {}", describe_probe_failure(observation.probe_failure));
    Finding::new(
        Code::ProbeGrpc,
        cause,
        format!("serve grpc.health.v1.Health on that port, or use `path` or `tcp` in {}", observation.table()),
    )
}

fn diagnose_tcp(observation: ProbeObservation<'_>) -> Finding {
    let cause = format!(
        "its {} fails: {} -> {}",
        observation.probe(),
        observation.check,
        describe_probe_failure(observation.probe_failure)
    );
    Finding::new(Code::ProbeFailing, cause, "read its logs to find out why it does not answer")
}

fn diagnose_command(observation: ProbeObservation<'_>, timeout: u64) -> Finding {
    let ProbeObservation { check, probe_failure, .. } = observation;
    let probe = observation.probe();
    let table = observation.table();
    let passing_state = observation.passing_state();

    match probe_failure {
        ProbeFailure::TimedOut => Finding::new(
            Code::ProbeTimeout,
            format!("the command of its {probe} does not finish within {timeout} s: {check}"),
            format!("raise `timeout_secs` in {table}, or make the command finish sooner"),
        ),
        ProbeFailure::Exit { code, .. } => Finding::new(
            Code::ProbeExit,
            format!("the command of its {probe} exits with code {code}: {check}"),
            format!(
                "run it with `orca exec` to see its output; it must exit with 0 when the service is {passing_state}"
            ),
        ),
        ProbeFailure::Refused | ProbeFailure::Status(_) | ProbeFailure::Error(_) => Finding::new(
            Code::ProbeCommand,
            format!(
                "the command of its {probe} cannot be run in the container: {}",
                describe_probe_failure(probe_failure)
            ),
            format!("correct `exec` in {table}: name a program in the image, then its arguments"),
        ),
    }
}

/// Describes the result of a failed probe.
pub fn describe_probe_failure(probe_failure: &ProbeFailure) -> String {
    match probe_failure {
        ProbeFailure::Refused => "connection refused".to_owned(),
        ProbeFailure::TimedOut => "no answer in time".to_owned(),
        ProbeFailure::Status(status) => format!("status {status}"),
        ProbeFailure::Exit { code, .. } => format!("exit code {code}"),
        ProbeFailure::Error(error) => error.clone(),
    }
}
