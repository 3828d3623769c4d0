//! Table views: their columns, cell contents and column widths.

mod cells;
mod columns;
mod jobs;
mod storage;

use orca_model::backup::status::VolumeBackups;
use orca_model::backup::{Snapshot, VolumeName};
use orca_model::diagnosis::health::HealthFinding;
use orca_model::event::Event;
use orca_model::id::{NodeId, OperationId, ReplicaId, ServiceName};
use orca_model::status::attempt::ServiceAttempts;
use orca_model::status::metrics::MetricSubject;
use orca_model::status::{NodeStatus, ReplicaStatus, ServiceStatus};
use orca_model::volume::status::ListedVolume;
use orca_presentation::labels;

pub use self::columns::{Align, lay_out_columns};
use crate::backups::{BackupRow, BackupSubject};
use crate::log::LogSelector;
use crate::page::{Page, Report};
use crate::paint::contains;
use crate::rows::{CertificateRow, ContextRow, OperationRow, SecretRow, WebhookRow};

/// A screen of the dashboard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum View {
    Services,
    Replicas(ReplicaScope),
    Rollouts,
    Nodes,
    Events,
    Secrets,
    Certificates,
    Webhooks,
    /// The processed deliveries of the webhook with this name.
    Deliveries(String),
    Findings,
    Jobs,
    Volumes,
    Backups,
    /// The backups of one volume.
    Snapshots(VolumeName),
    Operations,
    Contexts,
    Charts(MetricSubject),
    Logs(LogSelector),
    Page(Page),
    Report(Report),
    Help,
}

/// Selects the replicas to list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaScope {
    All,
    Service(ServiceName),
    Node(NodeId),
}

/// A row of a table.
#[derive(Debug, Clone, Copy)]
pub enum Item<'a> {
    Service(&'a ServiceStatus),
    Replica(&'a ServiceStatus, &'a ReplicaStatus),
    /// A service with a current or recent rollout.
    Rollout(&'a ServiceStatus),
    Node(&'a NodeStatus),
    Event(&'a Event),
    Secret(&'a SecretRow),
    Certificate(&'a CertificateRow),
    Webhook(&'a WebhookRow),
    /// The event that records the result of a delivery.
    Delivery(&'a Event),
    Finding(&'a HealthFinding),
    Job(&'a ServiceAttempts),
    Volume(&'a ListedVolume),
    Backup(&'a BackupRow),
    Snapshot(&'a VolumeBackups, &'a Snapshot),
    Operation(&'a OperationRow),
    Context(&'a ContextRow),
}

/// The stable identity of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowKey {
    Service(ServiceName),
    Replica(ReplicaId),
    Node(NodeId),
    Event((u64, u32)),
    Name(String),
    Volume(VolumeName),
    Backup(BackupSubject),
    Operation(OperationId),
}

/// A sort order, selected with a capital letter. Rows arrive sorted by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sort {
    Name,
    State,
    Requests,
    Latency,
    Errors,
    Cpu,
    Memory,
    Age,
}

impl Sort {
    pub fn letter(self) -> char {
        match self {
            Sort::Name => 'N',
            Sort::State => 'S',
            Sort::Requests => 'R',
            Sort::Latency => 'P',
            Sort::Errors => 'E',
            Sort::Cpu => 'C',
            Sort::Memory => 'M',
            Sort::Age => 'A',
        }
    }
}

impl Item<'_> {
    pub fn key(&self) -> RowKey {
        match self {
            Item::Service(service) | Item::Rollout(service) => RowKey::Service(service.name.clone()),
            Item::Replica(_, replica) => RowKey::Replica(replica.id),
            Item::Node(node) => RowKey::Node(node.id),
            Item::Event(event) | Item::Delivery(event) => RowKey::Event(event.index),
            Item::Secret(secret) => RowKey::Name(secret.name.clone()),
            Item::Certificate(certificate) => RowKey::Name(certificate.host.clone()),
            Item::Webhook(webhook) => RowKey::Name(webhook.name.clone()),
            Item::Finding(finding) => RowKey::Name(finding.key.clone()),
            Item::Job(job) => RowKey::Service(job.service.clone()),
            Item::Volume(volume) => RowKey::Volume(volume.name.clone()),
            Item::Backup(row) => RowKey::Backup(row.subject.clone()),
            Item::Snapshot(_, snapshot) => RowKey::Name(snapshot.id.clone()),
            Item::Operation(row) => RowKey::Operation(row.summary.id),
            Item::Context(context) => RowKey::Name(context.name.clone()),
        }
    }

    /// Whether this row has the key. Unlike comparing with [`Item::key`], it does not allocate.
    pub fn has_key(&self, key: &RowKey) -> bool {
        match (self, key) {
            (Item::Service(service) | Item::Rollout(service), RowKey::Service(name)) => service.name == *name,
            (Item::Replica(_, replica), RowKey::Replica(id)) => replica.id == *id,
            (Item::Node(node), RowKey::Node(id)) => node.id == *id,
            (Item::Event(event) | Item::Delivery(event), RowKey::Event(index)) => event.index == *index,
            (Item::Secret(secret), RowKey::Name(name)) => secret.name == *name,
            (Item::Certificate(certificate), RowKey::Name(name)) => certificate.host == *name,
            (Item::Webhook(webhook), RowKey::Name(name)) => webhook.name == *name,
            (Item::Finding(finding), RowKey::Name(key)) => finding.key == *key,
            (Item::Job(job), RowKey::Service(name)) => job.service == *name,
            (Item::Volume(volume), RowKey::Volume(name)) => volume.name == *name,
            (Item::Backup(row), RowKey::Backup(subject)) => row.subject == *subject,
            (Item::Snapshot(_, snapshot), RowKey::Name(id)) => snapshot.id == *id,
            (Item::Operation(row), RowKey::Operation(id)) => row.summary.id == *id,
            (Item::Context(context), RowKey::Name(name)) => context.name == *name,
            _ => false,
        }
    }

    /// The service that keys act on.
    pub fn service(&self) -> Option<&ServiceName> {
        match self {
            Item::Service(service) | Item::Rollout(service) | Item::Replica(service, _) => Some(&service.name),
            Item::Event(event) => event.service.as_ref(),
            Item::Certificate(certificate) => certificate.services.first(),
            Item::Secret(secret) => secret.used_by.first(),
            Item::Finding(finding) => finding.services.first(),
            Item::Job(job) => Some(&job.service),
            Item::Volume(volume) => volume.services.first(),
            Item::Backup(row) => row.services.first(),
            Item::Snapshot(volume, _) => volume.services.first(),
            Item::Node(_) | Item::Webhook(_) | Item::Delivery(_) | Item::Operation(_) | Item::Context(_) => None,
        }
    }

    /// The replica that keys act on. For a job, it is the container of the last run.
    pub fn replica(&self) -> Option<ReplicaId> {
        match self {
            Item::Replica(_, replica) => Some(replica.id),
            Item::Job(job) => jobs::last_run(job)?.replica,
            _ => None,
        }
    }

    /// Whether the filter matches the row's names, state or contents.
    pub fn matches(&self, filter: &str) -> bool {
        match self {
            Item::Service(service) | Item::Rollout(service) => {
                contains_name(&service.name, filter)
                    || any_contains(filter, &[labels::service(service).2, &service.source])
            }
            Item::Replica(service, replica) => {
                contains_name(&service.name, filter)
                    || any_contains(filter, &[&replica.node_name, &replica.id.to_string(), &labels::phase(replica).1])
            }
            Item::Node(node) => any_contains(filter, &[&node.name, &node.address, labels::role(node)]),
            Item::Event(event) | Item::Delivery(event) => {
                event.service.as_ref().is_some_and(|service| contains_name(service, filter))
                    || any_contains(filter, &[&event.text, &event.kind.to_string(), &event.actor.to_string()])
            }
            Item::Secret(secret) => {
                any_contains(filter, &[&secret.name, &secret.set_by])
                    || secret.used_by.iter().any(|service| contains_name(service, filter))
            }
            Item::Certificate(certificate) => any_contains(filter, &[&certificate.host]),
            Item::Webhook(webhook) => any_contains(
                filter,
                &[&webhook.name, webhook.settings.repo.as_str(), webhook.settings.branch.as_str(), &webhook.target],
            ),
            Item::Finding(finding) => any_contains(filter, &[&finding.cause, &finding.code]),
            Item::Job(job) => contains_name(&job.service, filter),
            Item::Volume(volume) => {
                any_contains(filter, &[&volume.name.to_string(), &volume.stored.node])
                    || volume.services.iter().any(|service| contains_name(service, filter))
            }
            Item::Backup(row) => {
                any_contains(filter, &[&storage::backup_name(row).to_string(), &row.node, row.state.label().1])
                    || row.services.iter().any(|service| contains_name(service, filter))
            }
            Item::Snapshot(_, snapshot) => {
                any_contains(filter, &[snapshot.short_id(), &snapshot.describe_consistency()])
            }
            Item::Operation(OperationRow { summary, title, .. }) => {
                any_contains(filter, &[&summary.id.to_string(), title, &summary.status.to_string(), &summary.caller])
            }
            Item::Context(context) => any_contains(filter, &[&context.name]),
        }
    }

    /// Higher weights sort first.
    pub fn sort_weight(&self, sort: Sort) -> u64 {
        match self {
            Item::Service(service) | Item::Rollout(service) => match sort {
                Sort::Name => 0,
                Sort::State => labels::urgency(service),
                Sort::Requests => service.recent_traffic.requests,
                Sort::Latency => service.recent_traffic.p99_us.unwrap_or(0),
                Sort::Errors => service.recent_traffic.errors,
                Sort::Cpu => service.replicas.iter().map(|replica| u64::from(replica.usage.cpu.0)).sum(),
                Sort::Memory => service.replicas.iter().map(|replica| replica.usage.memory.0).sum(),
                Sort::Age => cells::last_change_time(service).map_or(0, |time| time.0),
            },
            Item::Replica(_, replica) => match sort {
                Sort::Name | Sort::Latency => 0,
                Sort::State => u64::from(replica.failures) + u64::from(replica.current_error.is_some()),
                Sort::Requests => u64::from(replica.in_flight.requests),
                Sort::Errors => u64::from(replica.restarts),
                Sort::Cpu => u64::from(replica.usage.cpu.0),
                Sort::Memory => replica.usage.memory.0,
                Sort::Age => replica.since.0,
            },
            Item::Node(node) => match (sort, &node.facts) {
                (Sort::State, _) => node.condition as u64,
                (Sort::Cpu, Some(facts)) => facts.load.map_or(0, |load| load.cpu.percent_of(facts.cpu)),
                (Sort::Memory, Some(facts)) => facts.memory_used().0,
                _ => 0,
            },
            Item::Event(_)
            | Item::Secret(_)
            | Item::Certificate(_)
            | Item::Webhook(_)
            | Item::Delivery(_)
            | Item::Finding(_)
            | Item::Job(_)
            | Item::Volume(_)
            | Item::Backup(_)
            | Item::Snapshot(..)
            | Item::Operation(_)
            | Item::Context(_) => 0,
        }
    }
}

impl View {
    pub fn is_table(&self) -> bool {
        !matches!(self, View::Charts(_) | View::Logs(_) | View::Page(_) | View::Report(_) | View::Help)
    }

    pub fn sorts(&self) -> &'static [Sort] {
        match self {
            View::Services => &[
                Sort::Name,
                Sort::State,
                Sort::Requests,
                Sort::Latency,
                Sort::Errors,
                Sort::Cpu,
                Sort::Memory,
                Sort::Age,
            ],
            View::Replicas(_) => &[Sort::Name, Sort::State, Sort::Cpu, Sort::Memory, Sort::Age],
            View::Nodes => &[Sort::Name, Sort::State, Sort::Cpu, Sort::Memory],
            View::Rollouts
            | View::Events
            | View::Secrets
            | View::Certificates
            | View::Webhooks
            | View::Deliveries(_)
            | View::Findings
            | View::Jobs
            | View::Volumes
            | View::Backups
            | View::Snapshots(_)
            | View::Operations
            | View::Contexts
            | View::Charts(_)
            | View::Report(_)
            | View::Logs(_)
            | View::Page(_)
            | View::Help => &[],
        }
    }
}

fn contains_name(name: &ServiceName, part: &str) -> bool {
    contains(name.project.as_str(), part)
        || contains(name.service.as_str(), part)
        || (part.contains('/') && contains(&name.to_string(), part))
}

fn any_contains(filter: &str, texts: &[&str]) -> bool {
    texts.iter().any(|text| contains(text, filter))
}
