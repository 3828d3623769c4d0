//! The labels of services, replicas, nodes and events, with the styles that show their severity. The CLI, `orca tui`
//! and `orca web` all take them from here, so that a state has the same name everywhere.
//!
//! A *witness* is a server that votes in Raft but runs no services. A node is *cut off* if other nodes reach it
//! although it has no connection to the leader. A replica is *leaving* if it no longer receives new requests.

use std::time::Duration;

use orca_model::diagnosis::phase_label;
use orca_model::event::EventKind;
use orca_model::human::age;
use orca_model::report::replica::{Phase, PullProgress};
use orca_model::resource::Memory;
use orca_model::state::{Availability, NodeRole};
use orca_model::status::{NodeCondition, NodeStatus, ReplicaStatus, ServiceState, ServiceStatus};
use orca_model::time::Timestamp;

use crate::TextStyle;

/// The label of [`Phase::Pulling`] while no download progress is reported. It does not say "pulling", because a replica
/// passes through that phase even if its node already has the image.
pub const PREPARING: &str = "preparing";
/// The label that a job has instead of `running`.
pub const JOB: &str = "job";

/// The style, symbol and label of a service. Unlike [`state`], this marks a job, a service whose replicas have
/// completed, and a running service in which the diagnosis has found a problem.
pub fn service(service: &ServiceStatus) -> (TextStyle, &'static str, &'static str) {
    if service.is_completed() && !service.job {
        return (TextStyle::Dim, "○", "completed");
    }

    match service.displayed_state() {
        ServiceState::Running if service.is_unhealthy() => {
            (TextStyle::Yellow, "▲", if service.job { JOB } else { "running" })
        }
        ServiceState::Running if service.is_sleeping => (TextStyle::Green, "○", "sleeping"),
        ServiceState::Running if service.job => (TextStyle::Dim, "○", JOB),
        ServiceState::Running if service.desired_replicas == 0 => (TextStyle::Dim, "○", "scaled to 0"),
        other => state(other),
    }
}

/// The style, symbol and label of a service's state.
pub fn state(state: ServiceState) -> (TextStyle, &'static str, &'static str) {
    match state {
        ServiceState::Running => (TextStyle::Green, "●", "running"),
        ServiceState::Starting => (TextStyle::Cyan, "◐", "starting"),
        ServiceState::Updating => (TextStyle::Cyan, "◐", "updating"),
        ServiceState::RollingBack => (TextStyle::Yellow, "◑", "rolling back"),
        ServiceState::Canary => (TextStyle::Magenta, "◇", "canary"),
        ServiceState::Degraded => (TextStyle::Yellow, "▲", "degraded"),
        ServiceState::Failing => (TextStyle::Red, "✖", "failing"),
        ServiceState::CrashLooping => (TextStyle::Red, "✖", "crash-looping"),
        ServiceState::Stopped => (TextStyle::Dim, "■", "stopped"),
        ServiceState::Unknown => (TextStyle::Yellow, "?", "unknown"),
        ServiceState::Removing => (TextStyle::Dim, "◌", "removing"),
    }
}

/// `2/3`, or `?/3` if the number of ready replicas is unknown.
pub fn ready_count(service: &ServiceStatus) -> String {
    match service.state {
        ServiceState::Unknown => format!("?/{}", service.desired_replicas),
        _ => format!("{}/{}", service.ready, service.desired_replicas),
    }
}

/// How urgently a service needs attention, as a sort key. A higher value is more urgent.
pub fn urgency(service: &ServiceStatus) -> u64 {
    match service.displayed_state() {
        ServiceState::Failing | ServiceState::CrashLooping => 9,
        ServiceState::Running if service.is_unhealthy() => 8,
        ServiceState::Degraded | ServiceState::Unknown => 8,
        ServiceState::RollingBack => 7,
        ServiceState::Canary => 6,
        ServiceState::Updating => 5,
        ServiceState::Starting => 4,
        ServiceState::Removing => 3,
        ServiceState::Stopped => 2,
        ServiceState::Running => 1,
    }
}

/// The style and label of a replica's phase. During a pull, its progress replaces the label.
pub fn phase(replica: &ReplicaStatus) -> (TextStyle, String) {
    let style = match replica.phase {
        Phase::Ready if replica.leaving => TextStyle::Dim,
        Phase::Ready => TextStyle::Green,
        Phase::Pending | Phase::Pulling | Phase::Creating | Phase::Prepared | Phase::Starting => TextStyle::Cyan,
        Phase::Unready | Phase::BackOff => TextStyle::Red,
        Phase::Unknown => TextStyle::Yellow,
        Phase::Ended | Phase::Stopping | Phase::Gone => TextStyle::Dim,
    };

    let label = match replica.phase {
        Phase::Ready if replica.is_one_off => "running once",
        Phase::Ready if replica.leaving => "draining",
        Phase::Unknown => "unknown, no recent report",
        Phase::Pulling => PREPARING,
        phase => phase_label(phase),
    };

    let label_or_progress = replica.pulling.map_or_else(|| label.to_owned(), pull_progress);
    // For a database with a standby, this appends the role, as in `ready, primary`.
    (style, replica.with_role(label_or_progress))
}

/// The progress of a pull, or of the compilation of a Wasm module that follows it. Unlike the `Display` text of
/// [`PullProgress`], this uses binary units, as all other sizes do.
pub fn pull_progress(progress: PullProgress) -> String {
    let PullProgress { bytes, total, compiling } = progress;
    match total {
        // This text, "waiting to be compiled", has no size.
        None if compiling => progress.to_string(),
        Some(total) if compiling => {
            let percent = bytes.saturating_mul(100).checked_div(total).unwrap_or(0);
            format!("compiling {}, {percent}%", Memory(total))
        }
        None => format!("pulling, {} so far", Memory(bytes)),
        Some(total) if bytes >= total => format!("unpacking {}", Memory(bytes)),
        Some(total) => format!("pulling {} of {}", Memory(bytes), Memory(total)),
    }
}

/// A node's condition, such as `alive` or `unreachable for 12s`. A second span follows if the node accepts no replicas,
/// such as `, draining`.
pub fn condition(node: &NodeStatus, now: Timestamp) -> Vec<(TextStyle, String)> {
    // The first two cases explain why a node is silent, so they take precedence over its plain condition.
    let condition = match node.condition {
        NodeCondition::Alive | NodeCondition::Suspect | NodeCondition::NotReported if node.restarting => {
            (TextStyle::Yellow, "restarting".to_owned())
        }
        NodeCondition::Suspect | NodeCondition::Dead | NodeCondition::NotReported if node.cut_off => {
            let problem = if node.is_leader { "not reporting" } else { "no link to the leader" };
            (TextStyle::Yellow, format!("running, {problem}"))
        }
        NodeCondition::Alive => (TextStyle::Green, "alive".to_owned()),
        NodeCondition::Suspect => (TextStyle::Yellow, describe_unreachable(node, now)),
        NodeCondition::Dead => (TextStyle::Red, format!("dead, {}", describe_unreachable(node, now))),
        NodeCondition::Unknown => (TextStyle::Yellow, "unknown".to_owned()),
        NodeCondition::NotReported => (TextStyle::Yellow, "no report yet".to_owned()),
    };

    let availability = match (node.availability, node.replicas) {
        (Availability::Serve, _) => return vec![condition],
        (Availability::Drain, 0) => "drained",
        (Availability::Drain, _) => "draining",
        (Availability::Leave, _) => "leaving",
    };
    vec![condition, (TextStyle::Yellow, format!(", {availability}"))]
}

fn describe_unreachable(node: &NodeStatus, now: Timestamp) -> String {
    match node.last_contact_at {
        Some(at) => format!("unreachable for {}", age(now.since(at))),
        None => "unreachable".to_owned(),
    }
}

/// A node's role in the cluster, including its part in Raft.
pub fn role(node: &NodeStatus) -> &'static str {
    match node.role {
        NodeRole::Agent => "agent",
        NodeRole::Server if node.witness && node.is_leader => "witness, leads",
        NodeRole::Server if node.witness && node.votes => "witness",
        NodeRole::Server if node.witness => "witness, no vote",
        NodeRole::Server if node.is_leader => "server, leads",
        NodeRole::Server if node.votes => "server",
        NodeRole::Server => "server, no vote",
    }
}

/// The style of an event: red for a failure, green for a success or recovery, and yellow for a warning.
pub fn event(kind: EventKind) -> TextStyle {
    match kind {
        EventKind::NodeDead
        | EventKind::RolloutFailed
        | EventKind::ServiceDown
        | EventKind::ReplicaExited
        | EventKind::ScheduleFailed
        | EventKind::RunFailed
        | EventKind::BackupFailed
        | EventKind::VolumeMoveFailed
        | EventKind::VolumeMissing
        | EventKind::NodeCloned
        | EventKind::ClusterRecovered
        | EventKind::ProblemFound
        | EventKind::Refused => TextStyle::Red,
        EventKind::NodeAlive
        | EventKind::RolloutDone
        | EventKind::ServiceRecovered
        | EventKind::ReplicaRecovered
        | EventKind::ProblemCleared
        | EventKind::StandbyProtected
        | EventKind::RunDone => TextStyle::Green,
        EventKind::ClusterBootstrapped
        | EventKind::NodeAdmitted
        | EventKind::NodeDrained
        | EventKind::NodeRemoved
        | EventKind::Rebalanced
        | EventKind::StandbyChanged
        | EventKind::VolumeMoved
        | EventKind::VolumePinned
        | EventKind::VolumeAdopted
        | EventKind::VolumeRetained
        | EventKind::VolumeRemoved
        | EventKind::SettingsChanged
        | EventKind::Deployed
        | EventKind::Scaled
        | EventKind::Stopped
        | EventKind::Started
        | EventKind::Restarted
        | EventKind::Promoted
        | EventKind::RolloutStarted
        | EventKind::RolloutStep
        | EventKind::ScheduleRan
        | EventKind::RunRequested
        | EventKind::RunStarted
        | EventKind::Executed
        | EventKind::PortForwarded
        | EventKind::BackupRequested
        | EventKind::OperationCancelled
        | EventKind::SecretSet
        | EventKind::SecretRemoved
        | EventKind::SecretsRotated
        | EventKind::DataKeyCreated
        | EventKind::TokenCreated
        | EventKind::TokenRevoked
        | EventKind::WebhookCreated
        | EventKind::WebhookRemoved
        | EventKind::Pushed
        | EventKind::CertificateIssued
        | EventKind::PreviewCreated
        | EventKind::PreviewRemoved
        | EventKind::BackupCreated
        | EventKind::BackupDrilled
        | EventKind::BackupRestored
        | EventKind::BackupDeleted
        | EventKind::BackupRepaired
        | EventKind::BackupKeyUsed => TextStyle::Plain,
        EventKind::RolledBack
        | EventKind::ServiceRemoved
        | EventKind::ScheduleSkipped
        | EventKind::PushFailed
        | EventKind::ClockSet
        | EventKind::CertificateFailed
        | EventKind::PreviewEnds
        | EventKind::NotifyFailed
        | EventKind::BackupWarning
        | EventKind::HostRepaired
        | EventKind::UpdateAvailable
        | EventKind::ClientBanned
        | EventKind::ClientUnbanned
        | EventKind::PublicAddressChanged
        | EventKind::StandbyLost
        | EventKind::PrimaryChanged
        | EventKind::LogsLost => TextStyle::Yellow,
    }
}

/// An age in at most four columns: `45s`, `12m`, `2h`, `99d`, `3y`.
pub fn brief_age(duration: Duration) -> String {
    // `age` is short enough except in these two ranges, where it can return `9m 59s` or `1000d`.
    match duration.as_secs() {
        seconds @ 60..=3_599 => format!("{}m", seconds / 60),
        seconds if seconds >= 1_000 * 86_400 => format!("{}y", seconds / (365 * 86_400)),
        _ => age(duration),
    }
}
