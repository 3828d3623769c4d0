//! Describes the problems of one replica: each [`Cause`], and the way in which it exited.

pub(crate) mod probe;
mod reboot;

use orca_cluster::view::View;
use orca_model::diagnosis::{Code, phase_label};
use orca_model::id::{ReplicaId, ServiceName};
use orca_model::image::short_digest;
use orca_model::report::reason::{CommandReason, ModuleProblem, ModuleReason, RefusalReason};
use orca_model::report::replica::{
    CRASH_LOOP_AFTER, Cause, Engine, Exit, ExitReason, OUT_OF_FILES, OUT_OF_FILES_FIX, Phase, ProbeFailure,
    PullProgress, ReplicaError, ReplicaReport,
};
use orca_model::spec::Service;
use orca_model::spec::size::TooLong;
use orca_model::state::Evidence;

pub use self::probe::describe_probe_failure;
use crate::finding::Finding;
use crate::image::login::{diagnose_denied_pull, diagnose_login_problem};
use crate::image::pull::{diagnose_pull_failure, local_copy_fix};
use crate::line::{ERROR_SCORE_MIN, error_score, sanitize};
use crate::log::{DecisiveLine, find_decisive_line, reachable_services};
use crate::{image, volume};
use orca_model::keys::Keys;

/// Lines of a replica's output that are quoted.
const QUOTED_LINES_MAX: usize = 5;
/// A process that has outlived the previous one by this much will not exit for the same reason.
const UPTIME_MARGIN_MS: u64 = 5_000;
/// A process that exits sooner has done no useful work, and probably started a daemon.
const RECYCLING_UPTIME_MIN_MS: u64 = 10_000;
/// A single clean exit may be a `docker stop`, which is reported.
const RECYCLING_RESTARTS_MIN: u32 = 2;

/// Diagnoses a replica. Returns `None` if it is ready or shutting down.
pub(crate) fn replica(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    id: ReplicaId,
    report: &ReplicaReport,
) -> Option<Finding> {
    if report.phase == Phase::Ready && report.is_probe_unconfirmed {
        // The replica is ready according to its previous probe.
        let error = report.current_error.as_ref()?;
        let mut diagnosis = diagnose_cause(view, name, spec, report, &error.cause);
        diagnosis.cause = format!("it serves, but fails its changed probe: {}", diagnosis.cause);
        diagnosis.replica = Some(id);
        return Some(diagnosis);
    }

    let has_completed = report.phase == Phase::Ended && report.current_error.is_none();
    if has_completed || matches!(report.phase, Phase::Ready | Phase::Stopping | Phase::Gone) {
        return None;
    }
    if report.phase == Phase::Pulling
        && let Some(diagnosis) = image::local::diagnose_restore(view, name, id)
    {
        return Some(diagnosis);
    }

    let Some(error) = report.current_error.as_ref().filter(|_| !is_recycling(report)) else {
        return Some(diagnose_start_in_progress(name, id, report.phase, report.pulling));
    };

    let mut diagnosis = match (&error.cause, &report.last_exit) {
        (Cause::ProbeFailing { .. }, _) if let Some(shortage) = file_shortage(view, id) => shortage,
        // An engine outage does not explain the failure if the container responds or is probed through the engine.
        (
            Cause::ProbeFailing {
                probe_failure: probe_failure @ (ProbeFailure::Refused | ProbeFailure::TimedOut), ..
            },
            _,
        ) if report.service_address().is_some()
            && let Some(outage) = engine_outage(view, id) =>
        {
            let cause = format!("{}, and neither does its container, which probably stopped with Docker", outage.cause);
            Finding { cause, ..outage }
                .with_observations([format!("its probe: {}", describe_probe_failure(probe_failure))])
        }
        (Cause::Exited | Cause::RemovedExternally, Some(exit)) => diagnose_exit(view, name, spec, id, report, exit),
        (Cause::ProbeFailing { for_ms, .. }, Some(exit)) if is_about_to_exit_again(report, exit, *for_ms) => {
            diagnose_exit(view, name, spec, id, report, exit)
        }
        (cause, _) => diagnose_cause(view, name, spec, report, cause),
    };

    diagnosis.evidence.extend(probe::start_timeout_evidence(view, name, spec, report));
    diagnosis.evidence.extend(retry_evidence(error));
    diagnosis.replica = Some(id);
    Some(diagnosis)
}

/// Whether the process regularly exits with code 0 after it has been ready for a while, as workers do to release memory,
/// and nothing else keeps it from starting again.
pub(crate) fn is_recycling(report: &ReplicaReport) -> bool {
    let Some(exit) = &report.last_exit else { return false };
    let is_clean = exit.code == 0
        && !exit.out_of_memory
        && exit.end_reason == ExitReason::ProcessExited
        && exit.last_lines.last().is_none_or(|line| error_score(line) < ERROR_SCORE_MIN);
    let is_starting_normally = match report.current_error.as_ref().map(|error| &error.cause) {
        None | Some(Cause::Exited) => true,
        Some(Cause::ProbeFailing { for_ms, .. }) => {
            report.phase == Phase::Starting && *for_ms < RECYCLING_UPTIME_MIN_MS
        }
        Some(_) => false,
    };

    is_clean
        && is_starting_normally
        && exit.after_ms >= RECYCLING_UPTIME_MIN_MS
        && report.failures <= 1
        && report.restarts >= RECYCLING_RESTARTS_MIN
}

/// The replica has no problem but is not ready yet.
pub(crate) fn diagnose_start_in_progress(
    name: &ServiceName,
    id: ReplicaId,
    phase: Phase,
    pulling: Option<PullProgress>,
) -> Finding {
    let activity = pulling.map_or_else(|| phase_label(phase).to_owned(), |pulling| pulling.to_string());
    Finding {
        replica: Some(id),
        ..Finding::from_parts(Code::Starting.into(), format!("{name}/{id} is {activity}"), None)
    }
}

/// The replica's node can open no socket, so it reaches neither Docker nor its replicas.
pub(crate) fn file_shortage(view: View<'_>, id: ReplicaId) -> Option<Finding> {
    let node = view.state.placements.get(&id)?.node;
    let Engine::Unreachable { reason } = &view.inventory.node_report(node)?.facts.container_engine else { return None };
    (reason == OUT_OF_FILES).then(|| diagnose_file_shortage(&view.state.node_name(node)))
}

pub(crate) fn diagnose_file_shortage(node: &str) -> Finding {
    Finding::new(Code::RequestsRejected, format!("{OUT_OF_FILES} on {node}"), OUT_OF_FILES_FIX)
}

/// The container's engine does not respond.
pub(crate) fn engine_outage(view: View<'_>, id: ReplicaId) -> Option<Finding> {
    let node = view.state.placements.get(&id)?.node;
    let Engine::Unreachable { reason } = &view.inventory.node_report(node)?.facts.container_engine else { return None };
    let node = view.state.node_name(node);
    let cause = format!("Docker on {node} does not answer");
    let mut diagnosis = Finding::new(Code::EngineUnreachable, cause, format!("on {node}: systemctl start docker"));
    diagnosis.replica = Some(id);
    Some(diagnosis.with_observations([reason.clone()]))
}

/// A crash-looping replica is unready between exits, but the exits are the real problem.
fn is_about_to_exit_again(report: &ReplicaReport, exit: &Exit, probed_ms: u64) -> bool {
    // After a start that timed out, the failing probe is the more specific cause.
    if matches!(exit.end_reason, ExitReason::NotAlive { start_timeout_secs: Some(_), .. }) {
        return false;
    }
    report.failures > 0 && report.phase == Phase::Starting && probed_ms < exit.after_ms + UPTIME_MARGIN_MS
}

pub(crate) fn retry_evidence(error: &ReplicaError) -> Option<Evidence> {
    let delay = error.retry_at?.since(error.at).as_secs();
    (delay > 0).then(|| Evidence::Observation(format!("next try after {delay} s")))
}

pub(crate) fn diagnose_cause(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    report: &ReplicaReport,
    cause: &Cause,
) -> Finding {
    if let Some(diagnosis) = image::local::diagnose_unavailable(view, name, cause) {
        return diagnosis;
    }

    let keys = Keys::of(view.state, name);
    match cause {
        Cause::NoEngine { reason } if reason == OUT_OF_FILES => diagnose_file_shortage("its node"),
        Cause::NoEngine { reason } => Finding::new(
            Code::NoEngine,
            "it is a container, but no Docker engine answers on its node",
            "install Docker (Debian: `apt-get install docker.io`) or start it (`systemctl start docker`); check with \
             `orca doctor`",
        )
        .with_observations([reason.clone()]),
        Cause::ImageMissing { image, present: true } => Finding::new(
            Code::ImageMissing,
            format!("the registry has no image {image} to pull; the node still has its copy"),
            local_copy_fix(name),
        ),
        Cause::ImageMissing { image, present: false } => Finding::new(
            Code::ImageMissing,
            format!("image {image} exists neither on the node nor in its registry"),
            format!("correct `image`, or push the image; if it is private, add {}", keys.registry),
        ),
        Cause::ImageGone { image, digest } => Finding::new(
            Code::ImageGone,
            format!(
                "it needs image {}, to which {image} pointed at the time; the node no longer has it, and no registry \
                 provides it",
                short_digest(digest)
            ),
            format!("restore that image, or run the current {image}: orca redeploy {name}"),
        ),
        Cause::ImageDenied { image, login: None } => diagnose_denied_pull(view, name, spec, image),
        Cause::ImageDenied { image, login: Some(problem) } => diagnose_login_problem(view, name, image, problem),
        Cause::PullFailed { image, reason, present } => diagnose_pull_failure(keys, name, image, reason, *present),
        Cause::WrongArchitecture { image, has, needs } => Finding::new(
            Code::WrongArchitecture,
            format!("image {image} is built for {has}, but the node is {needs}"),
            format!("build it for {needs} (docker build --platform linux/{needs})"),
        ),
        Cause::NoSuchCommand { command, reason } => diagnose_missing_command(command, CommandReason::decode(reason)),
        Cause::SecretMissing { name: secret } => Finding::new(
            Code::SecretMissing,
            format!("secret {secret}, which it needs, is not set"),
            format!("orca secrets set {secret} --project {}", name.project),
        ),
        Cause::TooLong(too_long) => Finding::new(Code::TooLong, too_long.to_string(), TooLong::HINT),
        Cause::PortTaken { port, by } => Finding::new(
            Code::PortTaken,
            format!("port {port} of the host is in use by {by}"),
            "stop that process, or use another port",
        ),
        Cause::VolumeBusy { volume, by } => Finding::new(
            Code::VolumeBusy,
            format!(
                "volume {volume} is in use by {}, and only one replica may use it at a time",
                replica_name(view, *by)
            ),
            "it starts when the other replica has stopped; services that run at the same time need separate volumes",
        ),
        Cause::VolumeMissing { location } => volume::unavailable::diagnose_not_found(view, name, spec, location),
        Cause::DiskFull { reason } => Finding::new(
            Code::DiskFull,
            "the node's disk is full",
            "free space there (`orca df` shows what uses the disk)",
        )
        .with_observations([reason.clone()]),
        Cause::Refused { reason } => diagnose_refused_start(&RefusalReason::decode(reason)),
        Cause::Unreadable { container, reason } => Finding::new(
            Code::Refused,
            "its state is unknown: the engine cannot inspect its container",
            format!(
                "Orca keeps asking the engine; if this does not change, run on the node: docker rm --force {container}"
            ),
        )
        .with_observations([reason.clone()]),
        Cause::ModuleInvalid { reason, is_transient: _ } => diagnose_invalid_module(ModuleReason::decode(reason)),
        Cause::ModuleMissing { digest } => Finding::new(
            Code::ModuleMissing,
            "the file of its module is neither on its node nor on a control node",
            "deploy it again from its files, which uploads the module",
        )
        .with_observations([format!("sha256:{digest}")]),
        Cause::NotAlive { check, probe_failure } => {
            diagnose_liveness_failure(keys, check, &describe_probe_failure(probe_failure), "")
        }
        Cause::Exited => Finding::new(Code::Exited, "its process exited", format!("orca logs {name}")),
        Cause::RemovedExternally => diagnose_removal(name),
        Cause::Lost => Finding::new(
            Code::RemovedOutside,
            "it may have run, but its container was removed before its exit status was read",
            match spec.job {
                Some(_) => format!("check its effects; it runs again only on request: orca job run {name}"),
                None => "check its effects; to run it again, repeat the command or the deploy".to_owned(),
            },
        ),
        Cause::Disconnected { network, container } => Finding::new(
            Code::Disconnected,
            format!("its container was disconnected from its network {network}, so nothing can reach it"),
            format!(
                "run on its node: docker network connect --alias {} {network} {container} (or to {network}.2, if the \
                 project has moved there); or create new replicas: orca restart {name}",
                name.service
            ),
        ),
        Cause::ProbeFailing { purpose, check, probe_failure, tries, for_ms, listening } => {
            let observation = probe::ProbeObservation {
                keys,
                purpose: *purpose,
                check,
                probe_failure,
                tries: *tries,
                for_ms: *for_ms,
                listening: listening.as_deref(),
                was_ready: report.phase == Phase::Unready,
                address: report.service_address(),
            };
            probe::diagnose_failure(spec, observation)
        }
    }
}

/// A volume that should be erased but is still used by a container.
pub(crate) fn volume_in_use(view: View<'_>, volume: &str, by: ReplicaId) -> Finding {
    let holder = replica_name(view, by);
    let cause = format!("volume {volume} is in use by {holder}");
    let fix = match view.state.placements.get(&by) {
        Some(placement) => format!("if the volume's data may be deleted: orca stop {}", placement.service),
        None => "if the volume's data may be deleted, remove that container".to_owned(),
    };
    Finding::new(Code::VolumeBusy, cause, fix)
}

fn replica_name(view: View<'_>, id: ReplicaId) -> String {
    match view.state.placements.get(&id) {
        Some(placement) => format!("{}/{id}", placement.service),
        None => id.to_string(),
    }
}

fn diagnose_missing_command(command: &str, reason: CommandReason) -> Finding {
    let cause = format!("`{command}` cannot be run: {}", reason.problem);
    let fix = "correct `command` or the image's entry point; the program must exist and be executable";
    Finding::new(Code::NoSuchCommand, cause, fix).with_observations(reason.details)
}

fn diagnose_refused_start(reason: &RefusalReason) -> Finding {
    const DEFAULT_FIX: &str =
        "correct the setting that the reason names; if it is right, check the engine with `orca doctor`";

    let cause = format!("it cannot be started: {}", reason.problem());
    Finding::new(Code::Refused, cause, reason.fix().unwrap_or(DEFAULT_FIX))
}

fn diagnose_invalid_module(reason: ModuleReason) -> Finding {
    // Some reasons have no fix.
    let default_fix = match reason.category() {
        ModuleProblem::Import => "build it without that import: Orca provides WASI 0.2 and wasi:http",
        ModuleProblem::Compilation => {
            "build it again with current tools; if that does not help, report this and attach the module"
        }
        ModuleProblem::Other => {
            "build a component that exports wasi:http/incoming-handler (or wasi:cli/run for schedules)"
        }
    };

    let cause = format!("its module cannot be run: {}", reason.problem);
    Finding::new(Code::ModuleInvalid, cause, reason.fix.as_deref().unwrap_or(default_fix))
        .with_observations(reason.details)
}

fn diagnose_liveness_failure(keys: &Keys, check: &str, probe_failure: &str, times: &str) -> Finding {
    Finding::new(
        Code::NotAlive,
        format!("its liveness probe failed, so it was killed and restarted{times}: {check} -> {probe_failure}"),
        format!(
            "read its logs to find out what blocks it; if it is only slow, raise `timeout_secs` or \
             `failure_threshold` in {}",
            keys.liveness
        ),
    )
}

fn diagnose_removal(name: &ServiceName) -> Finding {
    Finding::new(
        Code::RemovedOutside,
        "its container was removed by something other than Orca",
        format!(
            "find out what runs `docker rm` or a clean-up on the node; to stop the service for good: orca stop {name}"
        ),
    )
}

fn diagnose_engine_stop() -> Finding {
    Finding::new(
        Code::EndedWithEngine,
        "it stopped when Docker on its node was stopped or restarted",
        "none if this was intended; `\"live-restore\": true` in /etc/docker/daemon.json keeps containers running \
         without Docker",
    )
}

/// Describes how a replica exited and, if known, why.
pub(crate) fn diagnose_exit(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    id: ReplicaId,
    report: &ReplicaReport,
    exit: &Exit,
) -> Finding {
    if report.failures <= 1
        && let Some(rebooted) = reboot::diagnose_node_shutdown(view, id, exit)
    {
        return rebooted;
    }

    let times = describe_crash_loop(report.failures);
    // The output of a process that was killed from outside does not explain its exit.
    let is_own_exit =
        exit.end_reason == ExitReason::ProcessExited && !exit.out_of_memory && !matches!(exit.code, 137 | 143);
    let decisive_line = is_own_exit.then(|| find_decisive_line(&exit.last_lines)).flatten();
    let decisive_line = decisive_line.filter(|line| exit.code != 0 || line.is_recognized() && line.is_error());

    let keys = Keys::of(view.state, name);
    let mut diagnosis = match &exit.end_reason {
        ExitReason::Removed => diagnose_removal(name),
        ExitReason::NotAlive { check, probe_failure, start_timeout_secs: None } => {
            diagnose_liveness_failure(keys, check, &describe_probe_failure(probe_failure), &times)
        }
        ExitReason::NotAlive { check, probe_failure, start_timeout_secs: Some(seconds) } => Finding::new(
            Code::NotAlive,
            format!(
                "it was not ready within {seconds} s, so it was restarted{times}: {check} -> {}",
                describe_probe_failure(probe_failure)
            ),
            format!(
                "read its logs to find out what blocks its start; if it is only slow, raise {}",
                keys.ready_timeout
            ),
        ),
        ExitReason::WithEngine => diagnose_engine_stop(),
        ExitReason::ProcessExited => describe_own_exit(view, name, spec, exit, decisive_line.as_ref(), report.failures),
    };

    if !matches!(exit.end_reason, ExitReason::Removed | ExitReason::WithEngine) {
        quote_last_lines(&mut diagnosis.evidence, exit, decisive_line.map(|line| line.index));
    }
    diagnosis.replica = Some(id);
    diagnosis
}

/// The end of a cause that gives the number of consecutive exits. Empty unless they are a crash loop.
fn describe_crash_loop(failures: u32) -> String {
    if failures >= CRASH_LOOP_AFTER { format!(", {failures} times in a row (crash-looping)") } else { String::new() }
}

/// Describes a normal exit, a signal or an OOM kill. `failures` is the number of consecutive exits.
fn describe_own_exit(
    view: View<'_>,
    name: &ServiceName,
    spec: &Service,
    exit: &Exit,
    decisive_line: Option<&DecisiveLine>,
    failures: u32,
) -> Finding {
    let keys = Keys::of(view.state, name);
    let times = describe_crash_loop(failures);
    if exit.out_of_memory {
        let (limit, fix) = match spec.resources.memory {
            Some(limit) => {
                (format!("its limit of {limit} of memory"), format!("raise {}, or make it use less", keys.memory))
            }
            None => (
                "its node had left".to_owned(),
                format!("set {} to reserve memory for it, or make it use less", keys.memory),
            ),
        };
        return Finding::new(
            Code::OutOfMemory,
            format!("the kernel killed it for using more than {limit}{times}"),
            fix,
        );
    }

    let is_crash_looping = failures >= CRASH_LOOP_AFTER;
    let code = if is_crash_looping { Code::CrashLooping } else { Code::Exited };
    let summary = match (signal_name(exit.code), is_crash_looping) {
        (Some(signal), true) => format!("it is killed by {signal} (exit code {})", exit.code),
        (Some(signal), false) => format!("it was killed by {signal} (exit code {})", exit.code),
        (None, true) => format!("it exits with code {}", exit.code),
        (None, false) => format!("it exited with code {}", exit.code),
    };
    let summary = format!("{summary} after {:.1} s{times}", exit.after_ms as f64 / 1000.0);

    if let Some(decisive_line) = decisive_line {
        let advice = decisive_line.explain(keys, name, spec, &reachable_services(view, name), true);
        return Finding::new(advice.code.unwrap_or(code), format!("{summary}: {}", advice.cause), advice.fix);
    }
    if exit.code == 0 {
        let cause = format!("{summary}: the command succeeded, but a service must keep running");
        return Finding::new(code, cause, foreground_fix(keys, spec, exit));
    }

    let fix = match exit.code {
        126 => "the command is not executable: check its file mode and the image's architecture".to_owned(),
        127 => "a command it ran was not found: check its last lines, and the programs in the image".to_owned(),
        137 => {
            "something on the node kills it, but not for its memory: find out what (`docker events`, `journalctl -k`)"
                .to_owned()
        }
        132 => "it uses CPU instructions that the node lacks: use an image built for this CPU".to_owned(),
        134..=136 | 139 => {
            format!("the program crashed, because of a bug or a wrong build; read its logs: orca logs {name}")
        }
        143 => "a process on the node stops it: identify it with `docker events`".to_owned(),
        _ if exit.last_lines.is_empty() => {
            format!("make it print the reason before it exits; output of earlier runs: orca logs {name}")
        }
        _ => format!("read its last lines for the reason; more with `orca logs {name}`"),
    };
    Finding::new(code, summary, fix)
}

/// The next step for a command that exits with 0, usually because it starts a daemon.
fn foreground_fix(keys: &Keys, spec: &Service, exit: &Exit) -> String {
    const DAEMONS: [(&str, &str); 7] = [
        ("pm2", "use `pm2-runtime` instead of `pm2 start`"),
        ("nginx", "run `nginx -g 'daemon off;'`"),
        ("apache", "run `apachectl -D FOREGROUND`"),
        ("httpd", "run `httpd -D FOREGROUND`"),
        ("php-fpm", "run `php-fpm -F`"),
        ("redis-server", "set `daemonize no`"),
        ("supervisord", "run `supervisord -n`"),
    ];
    let words = spec.command.iter().chain(spec.container.entrypoint.iter().flatten()).chain(&exit.last_lines);
    let text = words.map(|word| word.to_lowercase()).collect::<Vec<_>>().join(" ");
    // A task may mention a daemon, as `nginx -t` does.
    match DAEMONS.iter().find(|(daemon, _)| text.contains(daemon)) {
        Some((_, step)) => {
            format!("keep its command in the foreground: {step}; for a task that ends, {}", keys.completion_fix)
        }
        None => format!("keep its command in the foreground; for a task that ends, {}", keys.completion_fix),
    }
}

/// Quotes the last lines, preceded by the line at index `decisive` if it is an earlier one.
fn quote_last_lines(evidence: &mut Vec<Evidence>, exit: &Exit, decisive: Option<usize>) {
    let skipped = exit.last_lines.len().saturating_sub(QUOTED_LINES_MAX);
    let lines = exit.last_lines.iter().enumerate().filter(|(index, _)| *index >= skipped || Some(*index) == decisive);
    evidence.extend(lines.map(|(_, line)| Evidence::LogLine(sanitize(line))));
    if exit.last_lines.is_empty() {
        evidence.push(Evidence::Observation("it wrote nothing".to_owned()));
    }
}

/// The name of the signal for an exit code, by the convention of shells and container engines.
fn signal_name(code: i64) -> Option<String> {
    let name = match code - 128 {
        1 => "SIGHUP",
        2 => "SIGINT",
        3 => "SIGQUIT",
        4 => "SIGILL",
        5 => "SIGTRAP",
        6 => "SIGABRT",
        7 => "SIGBUS",
        8 => "SIGFPE",
        9 => "SIGKILL",
        11 => "SIGSEGV",
        13 => "SIGPIPE",
        15 => "SIGTERM",
        // By default, these signals stop or continue a process, or are ignored.
        17..=23 | 28 => return None,
        other @ 10..=64 => return Some(format!("signal {other}")),
        _ => return None,
    };
    Some(name.to_owned())
}
