//! The lifecycle of one replica on its node: fetch, create, start, probe, serve, stop, remove. At most one operation is
//! in progress at a time. A change of the desired phase takes effect when that operation finishes.

mod probing;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::desired::{Container, DesiredPhase, DesiredReplica, Workload};
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_model::report::replica::{
    Cause, Exit, ExitReason, Phase, Pulled, Pulling, ReplicaError, ReplicaReport, ReplicaUsage,
};
use orca_model::spec::VolumeSource;
use orca_model::time::Timestamp;
use orca_model::volume::Location;

use super::health::Health;
use super::{ActionId, ActionResult, Condition, Exited, ProbeKind, backoff};

/// The exit codes of a process that was terminated by SIGKILL or SIGTERM.
const SIGKILLED: i64 = 128 + 9;
const SIGTERMED: i64 = 128 + 15;
/// The number of failed readiness probes after which the process's listening sockets are inspected.
const INSPECT_AFTER: u32 = 3;
/// How much later a container must have started to count as a new process. The engine's timestamps are converted with
/// two local clocks, which are not read atomically.
const RESTART_SEEN: Duration = Duration::from_secs(1);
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
    pub has_check: bool,
    digest: Option<String>,
    pulled: Option<Pulled>,
    unasked: Option<String>,
    pub pulling: Option<Pulling>,
    pub restarts: u32,
    /// Exits in a row without having been ready for [`backoff::STABLE_AFTER`] in between.
    pub failures: u32,
    /// Failures in a row of fetching, creating or starting.
    setup_failures: u32,
    /// The number of consecutive starts that have timed out.
    start_timeouts: u32,
    last_exit: Option<Exit>,
    pub trouble: Option<ReplicaError>,
    pub usage: ReplicaUsage,
    ready_after_ms: Option<u64>,
    /// When the current start began.
    begun: Timestamp,
    /// An exit that arrived before the result of the start.
    early_exit: Option<Exited>,
    /// When the current process was found to be gone, while its exit status is not known yet.
    exiting_since: Option<Timestamp>,
    /// An address that arrived before the result of the start.
    early_address: Option<Option<SocketAddr>>,
    /// The exit caused by the stop of a restart has not been reported yet, and must not be attributed to the next
    /// start.
    exit_due: bool,
}

#[derive(Debug, Clone)]
pub enum Stage {
    /// From the checkpoint: whether a runtime has it is not known yet.
    Unknown,
    /// The replica exists but cannot be inspected, and may be running. Nothing is restarted until its condition is
    /// known.
    Unreadable(ReplicaError),
    Pending,
    Busy(ActionId, PendingOperation),
    Running(Box<Running>),
    /// Waits for its next try.
    BackOff {
        until: Timestamp,
        again: RetryFrom,
    },
    /// Not running, and awaiting removal.
    Stopped,
    /// A one-off replica that has finished or will never run.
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
    /// It may be running still; it is stopped to be started again.
    Restart,
    /// It may be running still.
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
    /// It was in the routing tables of the previous Orca process, and this process has no probe result yet.
    was_routed: bool,
    /// It did not become ready in time, and must be restarted.
    has_start_timed_out: bool,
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
            has_check: false,
            digest: None,
            pulled: None,
            unasked: None,
            pulling: None,
            restarts: 0,
            failures: 0,
            setup_failures: 0,
            start_timeouts: 0,
            last_exit: None,
            trouble: None,
            usage: ReplicaUsage::default(),
            ready_after_ms: None,
            begun: now,
            early_exit: None,
            exiting_since: None,
            early_address: None,
            exit_due: false,
        }
    }

    pub fn duty(&self) -> DesiredPhase {
        self.desired.as_ref().map_or(DesiredPhase::Stop, |desired| desired.duty)
    }

    pub fn is_container(&self) -> bool {
        // A replica without a desired state is a container, because no other runtime outlives this process.
        self.desired.as_ref().is_none_or(|desired| matches!(desired.workload, Workload::Container(_)))
    }

    /// Whether its process may be running, so that its volumes are not free.
    pub fn holds_volumes(&self) -> bool {
        match &self.stage {
            // A prepared replica has never been started. Otherwise the checkpoint would record that it should run.
            Stage::Unknown | Stage::Unreadable(_) => self.duty() != DesiredPhase::Prepare,
            Stage::Running(_) => true,
            Stage::Busy(_, doing) => match doing {
                PendingOperation::Starting | PendingOperation::Restarting | PendingOperation::Stopping => true,
                PendingOperation::Fetching | PendingOperation::Creating | PendingOperation::Removing => false,
            },
            Stage::BackOff { again, .. } => matches!(again, RetryFrom::Stop | RetryFrom::Restart),
            Stage::Pending | Stage::Stopped | Stage::Ended | Stage::Gone => false,
        }
    }

    /// Whether the replica can appear in tables, so that its absence means it was removed from them.
    pub fn gets_requests(&self) -> bool {
        self.desired.as_ref().is_some_and(|desired| desired.port.is_some()) || !self.is_container()
    }

    /// Writable named volumes, as the runtime knows them.
    pub fn volumes(&self) -> Vec<String> {
        let Some(desired) = &self.desired else { return Vec::new() };
        let Workload::Container(container) = &desired.workload else { return Vec::new() };
        container
            .volumes
            .iter()
            .filter(|volume| !volume.read_only)
            .filter_map(|volume| match &volume.source {
                VolumeSource::Named(name) => Some(format!("{}/{name}", self.service.project)),
                VolumeSource::Host(_) => None,
            })
            .collect()
    }

    /// The first volume that the two replicas cannot use concurrently. Services that share a volume can use it
    /// together.
    pub fn contends_for(&self, other: &Replica) -> Option<String> {
        let theirs = if self.service == other.service { other.volumes() } else { Vec::new() };
        self.volumes().into_iter().find(|volume| theirs.contains(volume))
    }

    /// The same for image volumes and host directories. These become exclusive while replicas run, so two may hold one until
    /// the leader has stopped one of them.
    pub fn contends_for_mount(&self, other: &Replica) -> Option<String> {
        let is_contended = |own: &&Location| other.exclusive_mounts().any(|theirs| theirs == *own);
        let contended = self.exclusive_mounts().find(is_contended).filter(|_| self.service == other.service);
        contended.map(|(Location::Docker(name) | Location::Host(name))| name.clone())
    }

    /// A Docker volume or host path to which both replicas write, whatever their services are.
    pub fn common_storage(&self, other: &Replica) -> Option<String> {
        let own = self.container()?;
        let common = other.exclusive_mounts().find(|location| match location {
            Location::Docker(_) => self.exclusive_mounts().any(|mounted| mounted == *location),
            // The host directory of a new service has no record yet.
            Location::Host(path) => {
                own.volumes.iter().any(|mount| !mount.read_only && mount.source == VolumeSource::Host(path.clone()))
            }
        });
        common.map(|(Location::Docker(name) | Location::Host(name))| name.clone())
    }

    fn container(&self) -> Option<&Container> {
        self.desired.as_ref().and_then(|desired| match &desired.workload {
            Workload::Container(container) => Some(container),
            Workload::Module(_) => None,
        })
    }

    /// Whether the revision was pinned to another image than the one that this node resolved.
    fn has_other_image(&self) -> bool {
        let pinned = self.container().and_then(|container| container.digest.as_ref());
        pinned.zip(self.digest.as_ref()).is_some_and(|(pinned, fetched)| pinned != fetched)
    }

    fn exclusive_mounts(&self) -> impl Iterator<Item = &Location> {
        let mounts = self.container().into_iter().flat_map(|container| container.mounts.values());
        mounts.filter(|mount| mount.exclusive).map(|mount| &mount.location)
    }

    /// The operation that the replica needs now, if any.
    pub fn want(&self, now: Timestamp) -> Option<NextOperation> {
        let erase = self.duty() == DesiredPhase::StopAndErase;
        match (&self.stage, self.duty()) {
            // Nothing has been created yet and a pull may take hours, so its result is discarded. A module fetch
            // finishes quickly.
            (Stage::Busy(_, PendingOperation::Fetching), DesiredPhase::Stop | DesiredPhase::StopAndErase)
                if self.is_container() =>
            {
                Some(NextOperation::Remove { erase })
            }
            (Stage::Unknown | Stage::Gone | Stage::Busy(..), _)
            | (Stage::Unreadable(_) | Stage::Ended, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once) => {
                None
            }
            (Stage::Pending, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once)
                if self.image.is_none() || self.has_other_image() =>
            {
                Some(NextOperation::Fetch)
            }
            (Stage::Pending, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once) => {
                let awaits_digest = self.container().is_some_and(|container| container.awaits_digest);
                (!awaits_digest).then_some(NextOperation::Create)
            }
            (Stage::BackOff { again: RetryFrom::Start, .. }, DesiredPhase::Prepare) => None,
            (Stage::BackOff { until, again: RetryFrom::Fetch }, DesiredPhase::Prepare) => {
                (now >= *until).then_some(NextOperation::Fetch)
            }
            (Stage::BackOff { until, again }, DesiredPhase::Run | DesiredPhase::Once) => {
                (now >= *until).then_some(match again {
                    RetryFrom::Fetch => NextOperation::Fetch,
                    RetryFrom::Start => NextOperation::Start,
                    RetryFrom::Restart => NextOperation::Restart,
                    RetryFrom::Stop => NextOperation::Stop,
                    RetryFrom::Remove => NextOperation::Remove { erase },
                })
            }
            (Stage::BackOff { until, again: RetryFrom::Stop | RetryFrom::Restart }, _) => {
                (now >= *until).then_some(NextOperation::Stop)
            }
            (Stage::BackOff { until, again: RetryFrom::Remove }, _) => {
                (now >= *until).then_some(NextOperation::Remove { erase })
            }
            (Stage::Stopped, DesiredPhase::Run | DesiredPhase::Once) => Some(NextOperation::Start),
            (Stage::Stopped, DesiredPhase::Prepare) => None,
            // The replica was started externally.
            (Stage::Running(_), DesiredPhase::Prepare) => Some(NextOperation::Stop),
            (Stage::Running(running), DesiredPhase::Run) => running.next_operation(now),
            // A one-off replica is not probed and runs until it exits.
            (Stage::Running(_), DesiredPhase::Once) => None,
            (Stage::Running(_) | Stage::Unreadable(_), DesiredPhase::Stop | DesiredPhase::StopAndErase) => {
                Some(NextOperation::Stop)
            }
            (
                Stage::Pending | Stage::BackOff { .. } | Stage::Stopped | Stage::Ended,
                DesiredPhase::Stop | DesiredPhase::StopAndErase,
            ) => Some(NextOperation::Remove { erase }),
        }
    }

    /// When [`want`](Replica::want) may change without new input.
    pub fn deadline(&self) -> Option<(Timestamp, &'static str)> {
        match &self.stage {
            Stage::BackOff { until, .. } => Some((*until, "a replica is retried")),
            // The replica waits for its removal from the tables, not for a timer.
            Stage::Running(_) if !matches!(self.duty(), DesiredPhase::Run | DesiredPhase::Once) => None,
            Stage::Running(running) if running.is_unprobed() && self.exiting_since.is_none() => {
                Some((running.since + backoff::STEADY_AFTER, "a replica's backoff is reset"))
            }
            Stage::Running(running) => running.deadline(),
            Stage::Unknown
            | Stage::Unreadable(_)
            | Stage::Pending
            | Stage::Busy(..)
            | Stage::Stopped
            | Stage::Ended
            | Stage::Gone => None,
        }
    }

    pub fn enter(&mut self, stage: Stage, now: Timestamp) {
        let before = self.phase();
        self.stage = stage;
        if self.phase() != before {
            self.since = now;
        }
    }

    pub fn fetched(&mut self, image: String, digest: Option<String>, pulled: Option<Pulled>, now: Timestamp) {
        self.image = Some(image);
        self.digest = digest;
        self.pulled = pulled.or(self.pulled);
        // Clear only fetch errors. Other start errors are reported until the replica starts.
        self.trouble.take_if(|trouble| matches!(trouble.cause, Cause::PullFailed { .. } | Cause::ModuleMissing { .. }));
        self.enter(Stage::Pending, now);
    }

    /// Records that the process has been running since `since`, whether it was started here or discovered.
    pub fn running(&mut self, address: Option<SocketAddr>, since: Timestamp, now: Timestamp) {
        self.setup_failures = 0;
        self.trouble.take_if(|trouble| trouble.cause.precedes_start());
        let is_container = self.is_container();
        let readiness = self.desired_probe(ProbeKind::Readiness);
        let liveness = self.desired_probe(ProbeKind::Liveness);
        let steady = !is_container || now.since(since) >= backoff::STEADY_AFTER;
        let ready = readiness.is_none() && steady;
        let running = Running {
            address,
            detached: false,
            since,
            readiness: readiness.map(|probe| Health::new(ProbeKind::Readiness, probe, now)),
            liveness: liveness.map(|probe| Health::new(ProbeKind::Liveness, probe, now)),
            ready,
            ready_since: ready.then_some(now),
            listening: None,
            inspect_after: INSPECT_AFTER,
            was_routed: false,
            has_start_timed_out: false,
            inspecting: None,
        };
        self.enter(Stage::Running(Box::new(running)), now);
        if ready {
            self.became_ready(now);
        }
    }

    /// Handles a runtime's report that the replica is running at this address.
    pub fn seen_running(&mut self, address: Option<SocketAddr>, has_check: bool, now: Timestamp) {
        self.exiting_since = None;
        match &self.stage {
            Stage::Running(_) => self.moved(address, now),
            Stage::BackOff { .. } | Stage::Stopped | Stage::Unknown | Stage::Unreadable(_) => {
                self.has_check = has_check;
                self.running(address, now, now);
                self.note_detached(now);
            }
            // The start result and the events describe different moments. Events arrive in order, so they take
            // precedence, but an address that is not yet assigned must not be treated as lost.
            Stage::Busy(_, PendingOperation::Starting) => {
                if address.is_some() || self.early_address.is_some() {
                    self.early_address = Some(address);
                }
            }
            Stage::Pending | Stage::Busy(..) | Stage::Ended | Stage::Gone => {}
        }
    }

    /// Takes the replica out of service because its process is gone. It is restarted when the exit status arrives.
    pub fn exiting(&mut self, now: Timestamp) {
        let has_process = matches!(self.stage, Stage::Running(_) | Stage::Busy(_, PendingOperation::Starting));
        // A one-off replica receives no requests, and only its exit status matters.
        if !has_process || self.duty() == DesiredPhase::Once {
            return;
        }
        if self.phase() == Phase::Ready {
            self.since = now;
        }
        self.exiting_since.get_or_insert(now);
    }

    /// Handles a changed or lost address. Probe results from the old address may concern another container, so the
    /// replica is probed at the new one before it gets requests.
    fn moved(&mut self, address: Option<SocketAddr>, now: Timestamp) {
        let Stage::Running(running) = &mut self.stage else { return };
        if running.address == address {
            return;
        }
        running.address = address;
        running.detached = false;
        running.listening = None;
        running.inspect_after = INSPECT_AFTER;
        running.was_routed = false;
        running.inspecting = None;
        for health in [&mut running.readiness, &mut running.liveness].into_iter().flatten() {
            health.reset(now);
        }
        if running.readiness.is_some() {
            running.ready = false;
            running.ready_since = None;
        }
        self.trouble = None;
        self.since = now;
        self.note_detached(now);
    }

    /// A container with a port but no address was disconnected from its network.
    fn note_detached(&mut self, now: Timestamp) {
        let Some(desired) = self.desired.clone().filter(|desired| desired.port.is_some() && self.is_container()) else {
            return;
        };
        let Stage::Running(running) = &mut self.stage else { return };
        running.detached = running.address.is_none();
        if running.detached {
            let cause = Cause::Disconnected { network: desired.network(), container: desired.container_name(self.id) };
            self.trouble = Some(ReplicaError { at: now, cause, retry_at: None });
        }
    }

    /// The address to route requests to, given the address `told` in the tables: `told` if the container has it, or its
    /// new address once it has responded there. The address of an exited or disconnected container may have been
    /// reassigned. So may that of one that cannot be inspected, for example after a power failure.
    pub fn reached_at(&self, told: SocketAddr) -> Option<SocketAddr> {
        match &self.stage {
            // The tables are the only information available.
            Stage::Unknown => Some(told),
            Stage::Running(_) if self.exiting_since.is_some() => None,
            Stage::Running(running) => running.address.filter(|address| *address == told || running.ready),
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
    pub fn steady(&mut self, now: Timestamp) -> bool {
        let Stage::Running(running) = &mut self.stage else { return false };
        let is_steady = self.exiting_since.is_none() && now.since(running.since) >= backoff::STEADY_AFTER;
        if !running.is_unprobed() || !is_steady {
            return false;
        }
        running.ready = true;
        running.ready_since = Some(now);
        self.since = now;
        self.became_ready(now);
        true
    }

    fn became_ready(&mut self, now: Timestamp) {
        self.start_timeouts = 0;
        self.trouble = None;
        self.ready_after_ms = Some(u64::try_from(now.since(self.begun).as_millis()).unwrap_or(u64::MAX));
    }

    /// Handles an unrequested exit of the process. This completes a one-off replica.
    pub fn exited(&mut self, exited: Exited, now: Timestamp) {
        let (up, stable) = match &self.stage {
            Stage::Running(running) => {
                let ready_for = running.ready_since.map_or(Duration::ZERO, |since| now.since(since));
                (now.since(running.since), ready_for >= backoff::STABLE_AFTER)
            }
            _ => (now.since(self.begun), false),
        };
        self.failures = if stable { 1 } else { self.failures.saturating_add(1) };
        let after_ms = u64::try_from(up.as_millis()).unwrap_or(u64::MAX);
        let Exited { code, out_of_memory, last_lines } = exited;
        self.last_exit = Some(Exit { at: now, code, out_of_memory, after_ms, last_lines, ending: ExitReason::Own });
        if self.duty() == DesiredPhase::Once {
            self.trouble = None;
            return self.enter(Stage::Ended, now);
        }
        let until = now + backoff::restart_delay(self.failures);
        self.trouble = Some(ReplicaError { at: now, cause: Cause::Exited, retry_at: Some(until) });
        self.enter(Stage::BackOff { until, again: RetryFrom::Start }, now);
    }

    /// Fetching, creating or starting failed.
    pub fn failed(&mut self, cause: Cause, again: RetryFrom, now: Timestamp) {
        self.setup_failures = self.setup_failures.saturating_add(1);
        let until = now + backoff::setup_delay(self.setup_failures);
        let is_final = cause.is_final();
        self.trouble = Some(ReplicaError { at: now, cause, retry_at: Some(until) });
        if again == RetryFrom::Fetch {
            self.image = None;
        }
        if self.duty() == DesiredPhase::Once && is_final {
            return self.enter(Stage::Ended, now);
        }
        self.enter(Stage::BackOff { until, again }, now);
    }

    /// Handles the discovery of the replica in a runtime.
    pub fn found(&mut self, digest: Option<String>, condition: Condition, now: Timestamp) {
        self.exit_due = false;
        if matches!(condition, Condition::Running { .. }) {
            self.exiting_since = None;
        }
        if digest.is_some() {
            self.digest = digest;
        }
        match (&self.stage, condition) {
            // An operation in progress delivers its own result.
            (Stage::Busy(..) | Stage::Ended | Stage::Gone, _) => {}
            (Stage::Unknown, Condition::Unreadable { container, reason }) => {
                let cause = Cause::Unreadable { container, reason };
                self.enter(Stage::Unreadable(ReplicaError { at: now, cause, retry_at: None }), now);
            }
            // Keep the last known state.
            (_, Condition::Unreadable { .. }) => {}
            // The container restarted during a gap in events, so this is a new process of unknown health.
            (Stage::Running(running), Condition::Running { address, since, has_check })
                if since.since(running.since) >= RESTART_SEEN =>
            {
                self.has_check = has_check;
                self.running(address, since, now);
                self.note_detached(now);
            }
            (Stage::Running(_), Condition::Running { address, since, has_check: _ }) => {
                self.moved(address, now);
                let Stage::Running(running) = &mut self.stage else { return };
                running.since = since;
                // A status change of the image's health check may have been missed.
                self.checked(now);
            }
            (_, Condition::Running { address, since, has_check }) => {
                self.has_check = has_check;
                self.running(address, since, now);
                self.note_detached(now);
            }
            (Stage::Running(_) | Stage::Unknown | Stage::Unreadable(_), Condition::Exited(exited)) => {
                // The exit happened during an engine outage. Otherwise an event would have reported it before this
                // list.
                let in_a_gap = matches!(self.stage, Stage::Running(_));
                match self.duty() {
                    DesiredPhase::Run | DesiredPhase::Once => self.exited(exited, now),
                    DesiredPhase::Prepare | DesiredPhase::Stop | DesiredPhase::StopAndErase => {
                        self.enter(Stage::Stopped, now)
                    }
                }
                if in_a_gap {
                    self.ended_with_its_engine();
                }
            }
            // Its start was not known to have worked.
            (Stage::Pending | Stage::BackOff { .. } | Stage::Stopped, Condition::Exited(exited))
                if self.duty() == DesiredPhase::Once =>
            {
                self.exited(exited, now);
            }
            (Stage::Pending | Stage::BackOff { .. } | Stage::Stopped, Condition::Exited(_)) => {}
            (_, Condition::Created) => self.enter(Stage::Stopped, now),
        }
    }

    /// Handles a replica that no longer exists in any runtime.
    pub fn vanished(&mut self, now: Timestamp) {
        self.exit_due = false;
        if matches!(self.stage, Stage::Running(_)) && matches!(self.duty(), DesiredPhase::Run | DesiredPhase::Once) {
            // No exit was observed, so the removal killed the process.
            self.exited(Exited { code: SIGKILLED, ..Exited::default() }, now);
            if self.duty() == DesiredPhase::Once {
                self.was_removed();
            }
        }
        match (&self.stage, self.duty()) {
            (Stage::Ended, DesiredPhase::Once) | (Stage::Busy(..) | Stage::Gone | Stage::Pending, _) => {}
            (
                Stage::BackOff { again: RetryFrom::Fetch, .. },
                DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once,
            ) => {}
            (&Stage::BackOff { until, again: RetryFrom::Start }, DesiredPhase::Run) => {
                self.image = None;
                self.was_removed();
                self.enter(Stage::BackOff { until, again: RetryFrom::Fetch }, now);
            }
            // The executor knows whether a one-off replica already had a container, and does not create a second.
            (_, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once) => {
                self.image = None;
                self.enter(Stage::Pending, now);
            }
            // A final removal cleans up resources outside the container: volumes and secret files.
            (
                Stage::Stopped
                | Stage::Ended
                | Stage::Unknown
                | Stage::Unreadable(_)
                | Stage::Running(_)
                | Stage::BackOff { .. },
                _,
            ) => self.enter(Stage::Stopped, now),
        }
    }

    /// Attributes the exit to the removal of the container.
    fn was_removed(&mut self) {
        if let Some(exit) = &mut self.last_exit {
            exit.ending = ExitReason::Removed;
        }
    }

    /// An exit during or just before an engine outage was most likely caused by the engine, and is not a failure of the
    /// replica. This does not apply to exit codes that an engine shutdown does not produce.
    fn ended_with_its_engine(&mut self) {
        if let Some(exit) = &mut self.last_exit
            && exit.ending == ExitReason::Own
            && !exit.out_of_memory
            && matches!(exit.code, 0 | SIGKILLED | SIGTERMED)
        {
            exit.ending = ExitReason::WithEngine;
            self.failures = self.failures.saturating_sub(1);
        }
    }

    /// Immediately retries operations that failed because the engine was unreachable.
    pub fn engine_is_back(&mut self, now: Timestamp) {
        let lacked_engine =
            self.trouble.as_ref().is_some_and(|trouble| matches!(trouble.cause, Cause::NoEngine { .. }));
        if let Stage::BackOff { until, .. } = &mut self.stage
            && lacked_engine
        {
            *until = now;
        }
    }

    fn ended_within(&self, span: Duration, now: Timestamp) -> bool {
        self.last_exit.as_ref().is_some_and(|exit| now.since(exit.at) <= span)
    }

    /// Handles the replica's removal from the desired state.
    pub fn retire(&mut self) {
        let Some(desired) = &self.desired else { return };
        if matches!(desired.duty, DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once) {
            self.desired = Some(Arc::new(DesiredReplica { duty: DesiredPhase::Stop, ..(**desired).clone() }));
        }
        if matches!((&self.stage, self.is_container()), (Stage::Pending, false)) {
            self.stage = Stage::Gone;
        }
    }

    pub fn is_gone(&self) -> bool {
        matches!(self.stage, Stage::Gone)
    }

    /// Whether the replica's state is known well enough for a first report.
    pub fn is_judged(&self) -> bool {
        match &self.stage {
            Stage::Unknown | Stage::Pending | Stage::Busy(..) => self.trouble.is_some(),
            // The replica may be serving, and its state may soon be known.
            Stage::Unreadable(_) => false,
            Stage::Running(running) => running.ready || self.trouble.is_some(),
            // A loaded module is started immediately, whereas a container's exit may need reporting.
            Stage::Stopped => self.is_container() || self.duty() != DesiredPhase::Run,
            Stage::BackOff { .. } | Stage::Ended | Stage::Gone => true,
        }
    }

    /// Records that an action on this replica has started.
    pub fn begin(&mut self, action: ActionId, want: NextOperation, doing: Option<PendingOperation>, now: Timestamp) {
        match want {
            NextOperation::Start => {
                self.begun = now;
                self.early_exit = None;
                self.early_address = None;
                self.exiting_since = None;
            }
            NextOperation::Probe(kind) => self.start_probe(kind, action, now),
            NextOperation::Inspect => {
                if let Stage::Running(running) = &mut self.stage {
                    running.inspecting = Some(action);
                }
            }
            NextOperation::Restart => {
                if let Stage::Running(running) = &self.stage
                    && running.ready_since.is_some_and(|since| now.since(since) >= backoff::STABLE_AFTER)
                {
                    self.failures = 0;
                }
                self.early_exit = None;
            }
            NextOperation::Fetch => self.pulling = None,
            NextOperation::Create | NextOperation::Stop | NextOperation::Remove { .. } => {}
        }
        if let Some(doing) = doing {
            self.enter(Stage::Busy(action, doing), now);
        }
    }

    /// Records that the replica must wait for a volume that another replica holds. Always returns false.
    pub fn must_wait(&mut self, volume: String, by: ReplicaId, now: Timestamp) -> bool {
        let cause = Cause::VolumeBusy { volume, by };
        if self.trouble.as_ref().map(|trouble| &trouble.cause) != Some(&cause) {
            self.trouble = Some(ReplicaError { at: now, cause, retry_at: None });
        }
        // The backoff has expired, so the replica now waits only for the volume.
        if matches!(self.stage, Stage::BackOff { .. }) {
            self.enter(Stage::Stopped, now);
        }
        false
    }

    /// Records an exit that occurred while the start was in progress.
    pub fn exited_early(&mut self, exited: Exited) {
        self.early_exit = Some(exited);
    }

    /// Whether this exit was caused by the reconciler's own stop. If so, it only completes the recorded exit details.
    pub fn takes_due_exit(&mut self, exited: &Exited) -> bool {
        let due = std::mem::take(&mut self.exit_due);
        if due && let Some(exit) = &mut self.last_exit {
            exit.code = exited.code;
            exit.last_lines.clone_from(&exited.last_lines);
        }
        due
    }

    /// Handles the result of a fetch, create, start, stop or remove.
    pub fn take_result(&mut self, action: ActionId, finished: ActionResult, now: Timestamp) {
        let Stage::Busy(busy, doing) = self.stage else { return };
        if busy != action {
            return;
        }
        match (doing, finished) {
            (PendingOperation::Fetching, ActionResult::Fetched { image, digest, pulled }) => {
                self.fetched(image, digest, pulled, now);
                self.unasked = None;
            }
            (PendingOperation::Fetching, ActionResult::Kept { image, digest, reason }) => {
                self.fetched(image, digest, None, now);
                self.unasked = Some(reason);
            }
            (PendingOperation::Creating, ActionResult::Created) => self.enter(Stage::Stopped, now),
            (PendingOperation::Starting, ActionResult::Started { address, has_check }) => {
                if self.last_exit.is_some() {
                    self.restarts = self.restarts.saturating_add(1);
                }
                self.has_check = has_check;
                let seen = self.early_address.take();
                self.running(seen.unwrap_or(address), now, now);
                if seen.is_some() {
                    self.note_detached(now);
                }
                if let Some(exited) = self.early_exit.take() {
                    match self.duty() {
                        DesiredPhase::Run | DesiredPhase::Once => self.exited(exited, now),
                        DesiredPhase::Prepare | DesiredPhase::Stop | DesiredPhase::StopAndErase => {
                            self.enter(Stage::Stopped, now)
                        }
                    }
                }
            }
            // The replica turns out to have already run and exited, so it is not started again.
            (PendingOperation::Starting, ActionResult::Ended(exited)) => self.exited(exited, now),
            (PendingOperation::Restarting, ActionResult::Stopped) => {
                let why = self.trouble.take();
                self.exit_due = self.early_exit.is_none();
                let exited = self.early_exit.take().unwrap_or(Exited { code: SIGTERMED, ..Exited::default() });
                self.exited(Exited { out_of_memory: false, ..exited }, now);
                self.record_restart_cause(why);
            }
            (PendingOperation::Stopping, ActionResult::Stopped) => self.enter(Stage::Stopped, now),
            (PendingOperation::Removing, ActionResult::Removed) => self.enter(Stage::Gone, now),
            // Retry from the first step even if only the start failed. Existing resources are reused.
            (
                PendingOperation::Fetching | PendingOperation::Creating | PendingOperation::Starting,
                ActionResult::Failed(cause),
            ) => {
                match cause {
                    Cause::Vanished => self.was_removed(),
                    Cause::NoEngine { .. } if self.ended_within(ENGINE_STOP_MAX, now) => self.ended_with_its_engine(),
                    _ => {}
                }
                self.failed(cause, RetryFrom::Fetch, now);
            }
            (PendingOperation::Removing, ActionResult::Failed(cause)) => self.failed(cause, RetryFrom::Remove, now),
            (PendingOperation::Stopping, ActionResult::Failed(cause)) => self.failed(cause, RetryFrom::Stop, now),
            (PendingOperation::Restarting, ActionResult::Failed(cause)) => self.failed(cause, RetryFrom::Restart, now),
            (_, finished) => unreachable!("{doing:?} cannot end in {finished:?}"),
        }
    }

    pub fn phase(&self) -> Phase {
        match &self.stage {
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
            Stage::BackOff { again: RetryFrom::Stop | RetryFrom::Remove, .. } => Phase::Stopping,
            Stage::BackOff { .. } => Phase::BackOff,
            // A replica that should run is waiting for a volume or is about to start.
            Stage::Stopped => match self.duty() {
                DesiredPhase::Run | DesiredPhase::Once => Phase::Creating,
                DesiredPhase::Prepare => Phase::Prepared,
                DesiredPhase::Stop | DesiredPhase::StopAndErase => Phase::Stopping,
            },
            Stage::Ended => match self.duty() {
                DesiredPhase::Run | DesiredPhase::Prepare | DesiredPhase::Once => Phase::Ended,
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
        let trouble = match &self.stage {
            Stage::Unreadable(trouble) => Some(trouble),
            _ => self.trouble.as_ref(),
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
            trouble: trouble.cloned().or_else(|| self.slow_probe_error()),
            usage: self.usage,
            pulled: self.pulled,
            unasked: self.unasked.clone(),
            pulling: self.pulling.filter(|_| self.phase() == Phase::Pulling),
            ready_after_ms: self.ready_after_ms,
            on_trial: matches!(&self.stage, Stage::Running(running) if running.is_on_trial()),
            runs: BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use orca_model::id::Label;
    use orca_model::report::replica::ProbeFailure;

    use super::*;

    const BEGIN: Timestamp = Timestamp(1_000_000);

    /// A replica that has run for a minute and has been ready for nearly as long.
    fn serving() -> Replica {
        let label = Label::new("web").unwrap();
        let service = ServiceName::new(label.clone(), label);
        let mut replica = Replica::new(ReplicaId(1), service, Revision(1), Stage::Stopped, BEGIN);
        replica.desired = Some(Arc::new(crate::reconciler::run::tests::job(&[])));
        replica.running(None, BEGIN, BEGIN);
        replica
    }

    fn exited(code: i64) -> Condition {
        Condition::Exited(Exited { code, out_of_memory: false, last_lines: vec!["bye".to_owned()] })
    }

    fn ending(replica: &Replica) -> (Option<ExitReason>, u32) {
        (replica.last_exit.as_ref().map(|exit| exit.ending.clone()), replica.failures)
    }

    #[test]
    fn the_wait_for_an_exit_status_does_not_count_as_uptime() {
        let mut replica = serving();
        let Stage::Running(running) = &mut replica.stage else { panic!("it runs") };
        (running.ready, running.ready_since, replica.ready_after_ms) = (false, None, None);
        replica.failures = 2;
        replica.exiting(BEGIN);
        assert_eq!(replica.deadline(), None);
        assert!(!replica.steady(BEGIN + backoff::STEADY_AFTER));
        assert_eq!((replica.phase(), replica.ready_after_ms), (Phase::Starting, None));
        replica.exited(Exited::default(), BEGIN + backoff::STEADY_AFTER + backoff::STABLE_AFTER);
        assert_eq!(replica.failures, 3);
    }

    #[test]
    fn a_program_that_listens_late_is_looked_at_again() {
        let mut replica = serving();
        replica.desired = Some(Arc::new(DesiredReplica {
            readiness: Some(crate::reconciler::health::default_readiness()),
            ..crate::reconciler::run::tests::job(&[])
        }));
        replica.running(None, BEGIN, BEGIN);
        let fails = |replica: &mut Replica, times| {
            for _ in 0..times {
                replica.start_probe(ProbeKind::Readiness, ActionId(1), BEGIN);
                replica.take_probe(ActionId(1), Some(&Err(ProbeFailure::Refused)), BEGIN);
            }
        };
        let looks = |replica: &mut Replica, sockets: &[&str]| {
            assert_eq!(replica.want(BEGIN), Some(NextOperation::Inspect));
            let Stage::Running(running) = &mut replica.stage else { panic!("it runs") };
            running.inspecting = Some(ActionId(9));
            let sockets = sockets.iter().map(|socket| socket.parse().unwrap()).collect();
            assert!(replica.take_listening(ActionId(9), Some(sockets)));
            assert_eq!(replica.want(BEGIN), None);
        };
        fails(&mut replica, 3);
        looks(&mut replica, &[]);
        fails(&mut replica, 3);
        looks(&mut replica, &["127.0.0.1:8000"]);
        let Some(ReplicaError { cause: Cause::ProbeFailing { listening, .. }, .. }) = &replica.trouble else {
            panic!("{:?}", replica.trouble)
        };
        assert_eq!(listening.as_deref(), Some(&["127.0.0.1:8000".parse().unwrap()][..]));
    }

    #[test]
    fn a_restart_that_the_engine_refuses_is_tried_again() {
        let mut replica = serving();
        replica.stage = Stage::Busy(ActionId(9), PendingOperation::Restarting);
        let no_engine = Cause::NoEngine { reason: "connection refused".to_owned() };
        replica.take_result(ActionId(9), ActionResult::Failed(no_engine.clone()), BEGIN);
        assert_eq!(replica.phase(), Phase::BackOff);
        assert!(replica.holds_volumes(), "it may be running");
        assert_eq!(replica.want(BEGIN), None);
        let (due, _) = replica.deadline().unwrap();
        assert_eq!(replica.want(due), Some(NextOperation::Restart));
        assert_eq!(replica.trouble.map(|trouble| trouble.cause), Some(no_engine));
    }

    #[test]
    fn what_ends_while_its_engine_is_away_is_no_failure_unless_it_has_failed() {
        let later = BEGIN + Duration::from_secs(60);
        for (code, expected) in [
            (SIGTERMED, (Some(ExitReason::WithEngine), 0)),
            (0, (Some(ExitReason::WithEngine), 0)),
            (1, (Some(ExitReason::Own), 1)),
        ] {
            let mut replica = serving();
            replica.found(None, exited(code), later);
            assert_eq!(ending(&replica), expected, "{code}");
        }
        // The very first list implies nothing about when or why the replica exited.
        let mut replica = serving();
        replica.stage = Stage::Unknown;
        replica.found(None, exited(SIGTERMED), later);
        assert_eq!(ending(&replica), (Some(ExitReason::Own), 1));
    }

    #[test]
    fn what_kept_it_from_starting_is_not_what_is_wrong_with_it_when_it_starts() {
        let mut replica = serving();
        let busy = |replica: &mut Replica, doing| replica.stage = Stage::Busy(ActionId(9), doing);
        busy(&mut replica, PendingOperation::Fetching);
        let cause = Cause::PullFailed { image: "web:1".to_owned(), reason: "EOF".to_owned(), present: false };
        replica.take_result(ActionId(9), ActionResult::Failed(cause), BEGIN);
        busy(&mut replica, PendingOperation::Fetching);
        assert!(replica.trouble.is_some());
        let fetched = ActionResult::Fetched { image: "web:1".to_owned(), digest: None, pulled: None };
        replica.take_result(ActionId(9), fetched, BEGIN);
        assert_eq!(replica.trouble, None);

        replica.must_wait("web/data".to_owned(), ReplicaId(7), BEGIN);
        busy(&mut replica, PendingOperation::Starting);
        assert!(replica.trouble.is_some());
        replica.take_result(ActionId(9), ActionResult::Started { address: None, has_check: false }, BEGIN);
        assert_eq!(replica.trouble, None);
        // The previous exit is reported until the replica is ready.
        replica.exited(Exited { code: 1, ..Exited::default() }, BEGIN);
        replica.desired = Some(Arc::new(DesiredReplica {
            readiness: Some(crate::reconciler::health::default_readiness()),
            ..crate::reconciler::run::tests::job(&[])
        }));
        busy(&mut replica, PendingOperation::Starting);
        replica.take_result(ActionId(9), ActionResult::Started { address: None, has_check: false }, BEGIN);
        assert_eq!(replica.trouble.map(|trouble| trouble.cause), Some(Cause::Exited));
    }

    #[test]
    fn what_ends_just_before_its_engine_does_ends_with_it() {
        let no_engine = || ActionResult::Failed(Cause::NoEngine { reason: "connection refused".to_owned() });
        for (pause, expected) in [
            (Duration::from_secs(2), (Some(ExitReason::WithEngine), 0)),
            (ENGINE_STOP_MAX * 2, (Some(ExitReason::Own), 1)),
        ] {
            let mut replica = serving();
            replica.exited(Exited { code: SIGTERMED, ..Exited::default() }, BEGIN + Duration::from_secs(60));
            assert_eq!(ending(&replica), (Some(ExitReason::Own), 1));
            let now = BEGIN + Duration::from_secs(60) + pause;
            replica.stage = Stage::Busy(ActionId(9), PendingOperation::Starting);
            replica.take_result(ActionId(9), no_engine(), now);
            assert_eq!(ending(&replica), expected);
        }
    }
}
