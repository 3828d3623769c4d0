//! Sample jobs, volumes, backups, findings and metrics.

use orca_model::backup::status::{StateBackups, VolumeBackup, VolumeBackups};
use orca_model::backup::{CopyConsistency, Record, Snapshot};
use orca_model::collections::SortedSet;
use orca_model::diagnosis::health::{HealthFinding, HealthSeverity};
use orca_model::id::{NodeId, OperationId, ReplicaId, Revision, VolumeId};
use orca_model::operation::OperationStatus;
use orca_model::state::attempt::{AttemptPurpose, AttemptResult};
use orca_model::status::attempt::{AttemptStatus, ServiceAttempts};
use orca_model::status::metrics::{DeployMarker, MetricHistory, MetricSample};
use orca_model::status::operation::OperationSummary;
use orca_model::volume::status::{ListedVolume, StoredAt};
use orca_model::volume::{Location, VolumeKind, VolumeStatus};
use orca_tui::{BackupListing, OperationRow};

use super::{NOW, seconds_ago};

/// A job whose attempt 7 exited with this code a minute ago, or is still running.
pub fn job(name: &str, code: Option<i64>) -> ServiceAttempts {
    let attempt = AttemptStatus {
        number: 7,
        purpose: AttemptPurpose::Job { due: None },
        revision: Revision(1),
        tries: 1,
        requested_at: seconds_ago(90),
        attached: false,
        read_only_volumes: Vec::new(),
        replica: Some(ReplicaId(70)),
        node: code.is_none().then(|| "n2".to_owned()),
        ended: code.map(|_| seconds_ago(60)),
        result: code.map(|code| AttemptResult::Exited { code, out_of_memory: false, last_lines: Vec::new() }),
    };

    ServiceAttempts {
        service: name.parse().unwrap(),
        job: true,
        schedule: Some("0 3 * * *".to_owned()),
        retry: None,
        next: Some(NOW + std::time::Duration::from_secs(7_200)),
        attempts: vec![attempt],
        is_reverted: false,
    }
}

pub fn volume(name: &str, node: &str, service: &str) -> ListedVolume {
    let location = Location::Docker(format!("orca-{}", name.replace('/', ".")));
    ListedVolume {
        name: name.parse().unwrap(),
        id: VolumeId(1),
        kind: VolumeKind::Named,
        stored: StoredAt {
            copy_id: orca_model::volume::label::CopyId::default(),
            node: node.to_owned(),
            node_id: NodeId(1),
            node_removed: false,
            location,
            bytes: Some(3 << 29),
        },
        status: VolumeStatus::Ready,
        generation: 1,
        services: SortedSet::from([service.parse().unwrap()]),
        created: seconds_ago(86_400),
        retained: Vec::new(),
        standby: None,
        unrecorded: Vec::new(),
        diverged: Vec::new(),
        switching: false,
        standby_incomplete: false,
    }
}

/// A running move.
pub fn operation(id: u64, is_cancellable: bool) -> OperationRow {
    let summary = OperationSummary {
        id: OperationId(id),
        kind: "move".to_owned(),
        description: "the move of shop/data".to_owned(),
        project: None,
        caller: "alice".to_owned(),
        status: OperationStatus::Running,
        step: None,
        volumes: SortedSet::new(),
        progress: None,
        waiting_for: None,
        is_cancellable,
        created_at: seconds_ago(30),
        started_at: None,
        finished_at: None,
        error: None,
        deploy: None,
        push: None,
    };
    let title = "move of shop/data".to_owned();
    OperationRow { summary, title, status: "running".into(), detail: "copying data".into() }
}

/// A volume with hourly backups. The ID of the newest is `00000001…`.
pub fn backups(name: &str, node: &str, service: &str, count: u64) -> VolumeBackups {
    let snapshots: Vec<Snapshot> = (1..=count).map(|hours_ago| snapshot(name, hours_ago)).collect();
    let record = Record { last: snapshots.first().cloned(), ..Record::default() };
    VolumeBackups {
        backup: VolumeBackup {
            volume: name.parse().unwrap(),
            has_pre_backup_command: false,
            skip_reason: None,
            record,
        },
        services: vec![service.parse().unwrap()],
        node: Some(node.to_owned()),
        snapshots,
        recoverable: Vec::new(),
    }
}

fn snapshot(volume: &str, hours_ago: u64) -> Snapshot {
    Snapshot {
        id: format!("{hours_ago:08x}ffff"),
        volume: volume.parse().unwrap(),
        at: seconds_ago(hours_ago * 3_600),
        bytes: 40 << 20,
        added_bytes: 1 << 20,
        resized_files: Vec::new(),
        has_failed: false,
        is_misdated: false,
        consistency: CopyConsistency::Frozen,
        reason: None,
        origin: None,
    }
}

pub fn listing(volumes: Vec<VolumeBackups>) -> BackupListing {
    let state = StateBackups { cluster: "main".to_owned(), record: Record::default(), backups: Vec::new() };
    BackupListing { repository: Some("/mnt/backups".to_owned()), volumes, states: vec![state], errors: Vec::new() }
}

pub fn finding(code: &str, cause: &str) -> HealthFinding {
    HealthFinding {
        key: format!("{code}:{cause}"),
        code: code.to_owned(),
        severity: HealthSeverity::Warning,
        services: Vec::new(),
        nodes: Vec::new(),
        cause: cause.to_owned(),
        evidence: vec!["no space left on device".to_owned()],
        fix: Some("orca backup create".to_owned()),
        caused_by: None,
        explained: None,
    }
}

/// The request rate rises by one with each sample. A deploy happened half an hour ago.
pub fn history(samples: u16) -> Box<MetricHistory> {
    let service = "shop/api".parse().unwrap();
    let deploy = DeployMarker {
        at: seconds_ago(1_800),
        service,
        revision: Revision(5),
        note: "image".to_owned(),
        outcome: None,
        keeps_configuration: false,
    };
    let samples = (1..=samples).map(|number| Some(sample(number))).collect();
    Box::new(MetricHistory { end: NOW, step_secs: 10, samples, deploys: vec![deploy], ..MetricHistory::default() })
}

fn sample(request_rate: u16) -> MetricSample {
    MetricSample {
        requests: request_rate.into(),
        errors: 0.0,
        p50_us: Some(900),
        p99_us: Some(41_000),
        wait: None,
        cpu_millis: 360,
        memory_bytes: 144 << 20,
        ready: 3,
        host: None,
    }
}
