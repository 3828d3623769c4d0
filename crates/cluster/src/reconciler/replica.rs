//! The lifecycle of one replica on its node: fetch, create, start, probe, serve, stop, remove. At most one operation is
//! in progress at a time. A change of the desired phase takes effect when that operation finishes.

mod events;
mod operation;
mod postgres;
mod probing;
#[cfg(test)]
mod tests;
mod volumes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::desired::{Container, DesiredPhase, DesiredReplica, ShutdownStep, Workload};
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::postgres::standby::report::PostgresReport;
use orca_model::report::replica::{Exit, Phase, PullProgress, PullSummary, ReplicaError, ReplicaReport, ReplicaUsage};
use orca_model::time::Timestamp;

use super::health::Health;
use super::{ActionId, Exited, ProbeKind, backoff};

/// The exit codes of a process that was terminated by SIGKILL or SIGTERM.
const SIGKILLED: i64 = 128 + 9;
const SIGTERMED: i64 = 128 + 15;
/// The exit code that the engine reports for a container that was running when its machine stopped.
const EXIT_BY_POWER_LOSS: i64 = 255;
/// The number of failed readiness probes after which the process's listening sockets are inspected.
const INSPECT_AFTER: u32 = 3;
/// How much later a container must have started to count as a new process. The engine's timestamps are converted with
/// two local clocks, which are not read atomically.
const RESTART_DETECTION_MIN: Duration = Duration::from_secs(1);
/// A stopping engine gives each container about ten seconds, several at a time.
const ENGINE_STOP_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct Replica {
    pub id: ReplicaId,
    pub service: ServiceName,
    pub revision: Revision,
    /// `None` for a discovered replica that is in no desired state. Such a replica is stopped.
    pub desired: Option<Arc<DesiredReplica>>,
    pub stage: Stage,
    pub since: Timestamp,
    /// The image to create the replica from, once fetched.
    pub image: Option<String>,
    /// The image defines a health check.
    pub has_healthcheck: bool,
    /// The container is new, and has not been ready yet. It may still be setting up its data.
    is_initializing: bool,
    digest: Option<String>,
    pulled: Option<PullSummary>,
    /// Why the local image is used although a new pull was requested.
    pull_skip_reason: Option<String>,
    pub pulling: Option<PullProgress>,
    pub restarts: u32,
    /// When the replica became ready under the previous Orca process. It applies to the first readiness under this one.
    pub previous_ready_since: Option<Timestamp>,
    /// The number of consecutive exits without having been ready for [`backoff::RESET_FAILURES_AFTER`] in between.
    pub failures: u32,
    /// The number of restarts after a failure, which the restart policy may limit.
    retry_count: u32,
    /// The number of consecutive failures to fetch, create or start.
    setup_failures: u32,
    /// The number of consecutive starts that have timed out.
    start_timeouts: u32,
    last_exit: Option<Exit>,
    pub error: Option<ReplicaError>,
    pub usage: ReplicaUsage,
    /// The last report of a PostgreSQL server that has a role.
    pub postgres: Option<Box<PostgresReport>>,
    ready_after_ms: Option<u64>,
    /// When it was taken out of service because the machine is shutting down.
    pub withdrawn_at: Option<Timestamp>,
    /// The shutdown has stopped this one-off replica, so its exit code does not show whether it has done its work.
    pub is_stopped_by_shutdown: bool,
    /// When the current start began.
    start_requested_at: Timestamp,
    /// An exit that arrived before the result of the start.
    early_exit: Option<Exited>,
    /// When the current process was found to be gone, while its exit status is not known yet.
    exiting_since: Option<Timestamp>,
    /// An address that arrived before the result of the start.
    early_address: Option<Option<SocketAddr>>,
    /// The exit caused by the stop of a restart has not been reported yet, and must not be attributed to the next
    /// start.
    expects_exit: bool,
}

#[derive(Debug, Clone)]
pub enum Stage {
    /// The replica is from the checkpoint, and has not been discovered in a runtime yet.
    Unknown,
    /// The replica exists but cannot be inspected, and may be running. Nothing is restarted until its condition is
    /// known.
    Unreadable(ReplicaError),
    Pending,
    Busy(ActionId, PendingOperation),
    Running(Box<Running>),
    /// The replica waits until its next retry.
    BackOff {
        until: Timestamp,
        retry_from: RetryFrom,
    },
    /// Not running, and awaiting removal.
    Stopped,
    /// A one-off replica that has finished or will never run, or a replica that its restart policy does not restart.
    Ended,
    Gone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PendingOperation {
    Fetching,
    Creating,
    Starting,
    /// Stopping for a restart, because the liveness probe failed or the start timed out.
    Restarting,
    Stopping,
    Removing,
}

/// The step at which a retry starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryFrom {
    Fetch,
    Start,
    /// The replica may still be running, and is stopped for a restart.
    Restart,
    /// The replica may still be running.
    Stop,
    Remove,
}

#[derive(Debug, Clone)]
pub struct Running {
    pub address: Option<SocketAddr>,
    /// Its container was taken off its network: it cannot be reached, and no probe is sent.
    pub detached: bool,
    pub since: Timestamp,
    pub readiness: Option<Health>,
    pub liveness: Option<Health>,
    pub ready: bool,
    pub ready_since: Option<Timestamp>,
    /// The listening sockets last seen during the current series of failures.
    pub listening: Option<Vec<SocketAddr>>,
    /// The number of failed probes after which the sockets are inspected again, because a process may be slow to
    /// listen.
    pub inspect_after: u32,
    /// The start period of the image's health check, once the replica has been inspected.
    start_period: Option<Duration>,
    /// It was in the routing tables of the previous Orca process, and this process has no probe result yet.
    was_routed: bool,
    /// It did not become ready in time, and must be restarted.
    has_start_timed_out: bool,
    /// A probe has connected to a port that was only a guess.
    has_confirmed_port: bool,
    pub inspecting: Option<ActionId>,
}

/// The next operation that a replica needs. The reconciler adds an ID and the details.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextOperation {
    Fetch,
    Create,
    Start,
    Restart,
    Probe(ProbeKind),
    Inspect,
    Stop,
    Remove { erase: bool },
}

impl Replica {
    pub fn new(id: ReplicaId, service: ServiceName, revision: Revision, stage: Stage, now: Timestamp) -> Replica {
        Replica {
            id,
            service,
            revision,
            desired: None,
            stage,
            since: now,
            image: None,
            has_healthcheck: false,
            is_initializing: false,
            digest: None,
            pulled: None,
            pull_skip_reason: None,
            pulling: None,
            restarts: 0,
            previous_ready_since: None,
            failures: 0,
            retry_count: 0,
            setup_failures: 0,
            start_timeouts: 0,
            last_exit: None,
            error: None,
            usage: ReplicaUsage::default(),
            postgres: None,
            ready_after_ms: None,
            withdrawn_at: None,
            is_stopped_by_shutdown: false,
            start_requested_at: now,
            early_exit: None,
            exiting_since: None,
            early_address: None,
            expects_exit: false,
        }
    }

    pub fn desired_phase(&self) -> DesiredPhase {
        match self.desired.as_ref().map_or(DesiredPhase::Stop, |desired| desired.phase) {
            DesiredPhase::Run if self.is_demoted() => DesiredPhase::Prepare,
            phase => phase,
        }
    }

    pub fn shutdown_step(&self) -> Option<ShutdownStep> {
        self.desired.as_ref()?.shutdown_step
    }

    pub fn is_container(&self) -> bool {
        // A replica without a desired state is a container, because no other runtime outlives this process.
        self.desired.as_ref().is_none_or(|desired| matches!(desired.workload, Workload::Container(_)))
    }

    /// Whether the replica can appear in tables, so that its absence means it was removed from them.
    pub fn is_routable(&self) -> bool {
        self.desired.as_ref().is_some_and(|desired| desired.port.is_some()) || !self.is_container()
    }

    fn container(&self) -> Option<&Container> {
        self.desired.as_ref().and_then(|desired| match &desired.workload {
            Workload::Container(container) => Some(container),
            Workload::Module(_) => None,
        })
    }

    pub fn enter(&mut self, stage: Stage, now: Timestamp) {
        let before = self.phase();
        self.stage = stage;
        if self.phase() != before {
            self.since = now;
        }
    }

    /// Records that the process has been running since `since`, whether it was started here or discovered.
    pub fn mark_running(&mut self, address: Option<SocketAddr>, since: Timestamp, now: Timestamp) {
        self.setup_failures = 0;
        self.error.take_if(|error| error.cause.prevents_start());
        let is_container = self.is_container();
        let readiness = self.desired_probe(ProbeKind::Readiness);
        let liveness = self.desired_probe(ProbeKind::Liveness);
        self.is_initializing |= self.is_discovered_during_first_start(now.since(since));
        let start_interval = self.start_interval();
        let has_minimum_uptime = !is_container || now.since(since) >= backoff::READY_WITHOUT_PROBE_AFTER;
        let ready = readiness.is_none() && has_minimum_uptime;
        let running = Running {
            address,
            detached: false,
            since,
            readiness: readiness
                .map(|probe| Health::new(ProbeKind::Readiness, probe, now).with_start_interval(start_interval)),
            liveness: liveness.map(|probe| Health::new(ProbeKind::Liveness, probe, now)),
            ready,
            ready_since: ready.then_some(now),
            listening: None,
            inspect_after: INSPECT_AFTER,
            start_period: None,
            was_routed: false,
            has_start_timed_out: false,
            has_confirmed_port: false,
            inspecting: None,
        };

        self.enter(Stage::Running(Box::new(running)), now);
        if ready {
            self.record_ready(now);
        }
    }

    /// The address to route requests to, given the one that is `listed` in the tables: that address if the container
    /// has it, or its new address once it has responded there. The address of an exited or disconnected container may
    /// have been reassigned. So may that of one that cannot be inspected, for example after a power failure.
    pub fn routable_address(&self, listed: SocketAddr) -> Option<SocketAddr> {
        match &self.stage {
            // The tables are the only information available.
            Stage::Unknown => Some(listed),
            Stage::Running(_) if self.exiting_since.is_some() => None,
            Stage::Running(running) => running.address.filter(|address| *address == listed || running.ready),
            Stage::Unreadable(_)
            | Stage::Busy(..)
            | Stage::Pending
            | Stage::BackOff { .. }
            | Stage::Stopped
            | Stage::Ended
            | Stage::Gone => None,
        }
    }

    /// Marks a replica without a probe as ready once it has been up long enough. Returns whether it became ready.
    pub fn mark_ready_after_uptime(&mut self, now: Timestamp) -> bool {
        let Stage::Running(running) = &mut self.stage else { return false };
        let has_minimum_uptime =
            self.exiting_since.is_none() && now.since(running.since) >= backoff::READY_WITHOUT_PROBE_AFTER;
        if !running.is_unprobed() || !has_minimum_uptime {
            return false;
        }

        running.ready = true;
        running.ready_since = Some(now);
        self.since = now;
        self.record_ready(now);
        true
    }

    fn record_ready(&mut self, now: Timestamp) {
        // The age continues only for the same process, and only if nothing has failed since it was discovered.
        if let Some(ready_since) = self.previous_ready_since.take()
            && self.error.is_none()
            && matches!(&self.stage, Stage::Running(running) if running.since <= ready_since)
        {
            self.since = ready_since.min(now);
        }

        self.is_initializing = false;
        self.start_timeouts = 0;
        self.error = None;
        self.ready_after_ms = Some(u64::try_from(now.since(self.start_requested_at).as_millis()).unwrap_or(u64::MAX));
    }

    /// Handles the replica's removal from the desired state.
    pub fn retire(&mut self) {
        let Some(desired) = &self.desired else { return };
        if matches!(desired.phase, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::RunOnce) {
            self.desired = Some(Arc::new(DesiredReplica { phase: DesiredPhase::Stop, ..(**desired).clone() }));
        }
        if matches!((&self.stage, self.is_container()), (Stage::Pending, false)) {
            self.stage = Stage::Gone;
        }
    }

    pub fn is_gone(&self) -> bool {
        matches!(self.stage, Stage::Gone)
    }

    /// Whether the replica's state is known well enough for a first report.
    pub fn is_state_known(&self) -> bool {
        match &self.stage {
            Stage::Unknown | Stage::Pending | Stage::Busy(..) => self.error.is_some(),
            // The replica may be serving, and its state may soon be known.
            Stage::Unreadable(_) => false,
            Stage::Running(running) => running.ready || self.error.is_some(),
            // A loaded module is started immediately, whereas a container's exit may need reporting.
            Stage::Stopped => self.is_container() || self.desired_phase() != DesiredPhase::Run,
            Stage::BackOff { .. } | Stage::Ended | Stage::Gone => true,
        }
    }

    pub fn phase(&self) -> Phase {
        match &self.stage {
            Stage::Running(_) | Stage::Unreadable(_) | Stage::Stopped
                if self.withdrawn_at.is_some() && self.desired_phase() == DesiredPhase::Run =>
            {
                Phase::Stopping
            }
            Stage::Unknown | Stage::Unreadable(_) | Stage::Pending => Phase::Pending,
            Stage::Busy(_, PendingOperation::Fetching) => Phase::Pulling,
            Stage::Busy(_, PendingOperation::Creating) => Phase::Creating,
            Stage::Busy(_, PendingOperation::Starting) => Phase::Starting,
            Stage::Busy(_, PendingOperation::Restarting) => Phase::BackOff,
            Stage::Busy(_, PendingOperation::Stopping | PendingOperation::Removing) => Phase::Stopping,
            Stage::Running(running) if running.detached => Phase::Unready,
            Stage::Running(running) if running.ready && self.exiting_since.is_some() => Phase::Unready,
            Stage::Running(running) if running.ready => Phase::Ready,
            Stage::Running(running) if running.readiness.as_ref().is_some_and(|health| health.passed_once) => {
                Phase::Unready
            }
            Stage::Running(_) => Phase::Starting,
            Stage::BackOff { retry_from: RetryFrom::Stop | RetryFrom::Remove, .. } => Phase::Stopping,
            Stage::BackOff { .. } => Phase::BackOff,
            // A replica that should run is waiting for a volume or is about to start.
            Stage::Stopped => match self.desired_phase() {
                DesiredPhase::Run | DesiredPhase::RunOnce => Phase::Creating,
                DesiredPhase::Prepare => Phase::Prepared,
                DesiredPhase::Stop | DesiredPhase::StopAndErase => Phase::Stopping,
            },
            Stage::Ended => match self.desired_phase() {
                DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::RunOnce => Phase::Ended,
                DesiredPhase::Stop | DesiredPhase::StopAndErase => Phase::Stopping,
            },
            Stage::Gone => Phase::Gone,
        }
    }

    pub fn report(&self) -> ReplicaReport {
        let address = match &self.stage {
            Stage::Running(running) => running.address,
            _ => None,
        };

        let error = match &self.stage {
            Stage::Unreadable(error) => Some(error),
            _ => self.error.as_ref(),
        };

        ReplicaReport {
            service: self.service.clone(),
            revision: self.revision,
            phase: self.phase(),
            since: self.since,
            address,
            digest: self.digest.clone(),
            restarts: self.restarts,
            failures: self.failures,
            last_exit: self.last_exit.clone(),
            current_error: error.cloned().or_else(|| self.slow_probe_error()),
            usage: self.usage,
            pulled: self.pulled,
            registry_error: self.pull_skip_reason.clone(),
            pulling: self.pulling.filter(|_| self.phase() == Phase::Pulling),
            ready_after_ms: self.ready_after_ms,
            start_period_ms: self.start_period().and_then(|period| u64::try_from(period.as_millis()).ok()),
            is_probe_unconfirmed: matches!(&self.stage, Stage::Running(running) if running.has_unconfirmed_probe()),
            has_confirmed_port: matches!(&self.stage, Stage::Running(running) if running.has_confirmed_port),
            runs: SortedMap::new(),
            postgres: self.postgres_report(),
        }
    }
}
