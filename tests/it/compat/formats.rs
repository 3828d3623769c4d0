//! The JSON that a release stores and sends, and the TOML that it reads.

use std::fs;

use orca_cluster::verdict::Verdict;
use orca_config::toml;
use orca_config::toml::{FileReadError, SourceFile};
use orca_model::command::{CommandResult, Entry};
use orca_model::report::{log_export, requests, traffic};
use orca_model::spec::change::Change;
use orca_model::status::operation::OperationSummary;
use orca_model::volume::label::CopyLabel;
use orca_model::{desired, event, replication, state};
use orca_wire::message::{
    agent, backup, build, client, copy, image, logs, mesh, peer, recovery, restore, seed, update, volume,
};
use orca_wire::version::Hello;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::compare::{assert_no_losses, exact_round_trip, round_trip, to_json_value};
use super::release::{PREVIOUS_RELEASE, Release, SAMPLED_RELEASES, fixtures};
use super::sampler::{Fill, Sampler};

/// One sample per line: the name of the format, a space, and JSON.
pub const SAMPLES: &str = "samples.txt.zst";

/// The formats that are kept in files. The others are only sent, so only the previous release's form of them matters.
const STORED_FORMATS: [&str; 10] = [
    "event",
    "log-entry",
    "state",
    "desired-state",
    "log-export-position",
    "log-export-loss",
    "log-record",
    "recovery-file",
    "volume-copy-label",
    "service-change",
];

/// The previous release sends these backup tasks only below the oldest cluster version that this build connects to.
const UNSENT_TASKS: [&str; 2] = [r#""task":{"drill":"#, r#""task":{"forget":"#];

/// A type that is stored or sent as a whole. Its name identifies its samples, so it stays when the type is renamed.
struct Format {
    name: &'static str,
    samples: fn(&mut Sampler) -> Vec<String>,
    round_trip: fn(&str, &str) -> Vec<String>,
    exact_round_trip: fn(&str, &str) -> Vec<String>,
}

fn format<T: Serialize + DeserializeOwned>(name: &'static str) -> Format {
    Format {
        name,
        samples: Sampler::samples::<T>,
        round_trip: round_trip::<T>,
        exact_round_trip: exact_round_trip::<T>,
    }
}

fn formats() -> Vec<Format> {
    vec![
        format::<event::Event>("event"),
        format::<Entry>("log-entry"),
        format::<CommandResult>("log-entry-result"),
        format::<state::State>("state"),
        format::<desired::DesiredState>("desired-state"),
        format::<desired::DesiredStateDelta>("desired-state-changes"),
        format::<traffic::HandoverCounters>("handover-counters"),
        format::<log_export::ExportPosition>("log-export-position"),
        format::<log_export::Loss>("log-export-loss"),
        format::<toml::Problem>("toml-problem"),
        format::<Hello>("hello"),
        format::<agent::AgentRequest>("agent-request"),
        format::<agent::ToAgent>("to-agent"),
        format::<agent::FromAgent>("from-agent"),
        format::<agent::RenewResponse>("certificate-renewal"),
        format::<agent::Blob>("module-download"),
        format::<agent::AgentRpc>("agent-operation"),
        format::<agent::PastLogs>("past-logs"),
        format::<agent::Images>("images"),
        format::<agent::DataPlaneSwitched>("dataplane-switch"),
        format::<agent::LogLine>("log-line"),
        format::<agent::LogRead>("log-read"),
        format::<agent::ExecInput>("exec-input"),
        format::<agent::ExecOutput>("exec-output"),
        format::<backup::BackupStep>("backup-step"),
        format::<client::Request>("client-request"),
        format::<client::Response>("client-response"),
        format::<client::Progress>("client-progress"),
        format::<Verdict>("verdict"),
        format::<mesh::Connect>("mesh-request"),
        format::<mesh::ConnectResponse>("mesh-response"),
        format::<peer::PeerRequest>("peer-request"),
        format::<peer::Forwarded>("peer-forwarded"),
        format::<peer::Execute>("peer-proceed"),
        format::<peer::KeepModuleResponse>("peer-module-stored"),
        format::<agent::AttachInput>("attach-input"),
        format::<agent::AttachOutput>("attach-output"),
        format::<build::BuildMessage>("build-message"),
        format::<build::NodeMessage>("build-node-message"),
        format::<image::ImageMessage>("image-message"),
        format::<mesh::Notice>("mesh-notice"),
        format::<seed::SeedMessage>("seed-message"),
        format::<update::UpdateEvent>("update-event"),
        format::<update::UpdateResponse>("update-response"),
        format::<volume::MoveStep>("volume-move-step"),
        format::<volume::TransferReply>("volume-transfer-reply"),
        format::<agent::RestartAck>("restart-acknowledgement"),
        format::<build::BuildsCleaned>("builds-cleaned"),
        format::<build::Job>("build-job"),
        format::<copy::CopyMessage>("copy-message"),
        format::<image::NodeCleanup>("node-cleanup"),
        format::<logs::LogRecord>("log-record"),
        format::<logs::NodeLogItem>("node-log-item"),
        format::<peer::MetricsMessage>("peer-metrics"),
        format::<state::work::ProcessId>("peer-process-id"),
        format::<replication::ReplicationReport>("replication-report"),
        format::<recovery::RecoveryFile>("recovery-file"),
        format::<restore::DownloadMessage>("download-message"),
        format::<volume::FoundVolumes>("found-volumes"),
        format::<volume::SendPass>("volume-send-pass"),
        format::<OperationSummary>("operation-summary"),
        format::<orca_wire::message::push::PushEntry>("push-entry"),
        format::<CopyLabel>("volume-copy-label"),
        format::<Change>("service-change"),
        format::<requests::ServiceRequests>("service-requests"),
    ]
}

/// The samples of this build, in the form of [`SAMPLES`].
pub fn current_samples() -> String {
    let values = fs::read_to_string(fixtures().join("sample-values.json")).unwrap();
    let mut lines = Vec::new();
    for fill in [Fill::Full, Fill::Minimal] {
        let mut sampler = Sampler::new(fill, serde_json::from_str(&values).unwrap());
        for Format { name, samples, .. } in formats() {
            lines.extend(samples(&mut sampler).iter().map(|sample| format!("{name} {sample}\n")));
        }
    }

    lines.concat()
}

#[test]
fn every_released_field_and_variant_survives_decoding_and_encoding() {
    SAMPLED_RELEASES.into_iter().for_each(check_samples);
}

fn check_samples(release: Release) {
    if release.is_recording() {
        release.write(SAMPLES, &current_samples());
    }

    let formats = formats();
    let samples = release.read(SAMPLES);
    assert!(!samples.is_empty());

    let losses = samples.lines().flat_map(|line| {
        let (name, sample) = line.split_once(' ').unwrap();
        match formats.iter().find(|format| format.name == name) {
            _ if release != PREVIOUS_RELEASE && !STORED_FORMATS.contains(&name) => Vec::new(),
            _ if name == "agent-operation" && UNSENT_TASKS.iter().any(|task| sample.contains(task)) => Vec::new(),
            Some(format) if release.is_exact() => (format.exact_round_trip)(name, sample),
            Some(format) => (format.round_trip)(name, sample),
            None => vec![format!("the format {name} is missing")],
        }
    });
    assert_no_losses(release.0, losses);
}

#[test]
fn every_released_toml_key_keeps_its_meaning() {
    SAMPLED_RELEASES.into_iter().for_each(check_toml_keys);
}

fn check_toml_keys(release: Release) {
    let file = |name: &str| SourceFile { name: name.to_owned(), text: release.read(&format!("every-key/{name}")) };
    let read_included_file = |_: &SourceFile, name: &str| fs::read(release.path("every-key").join(name));
    let exists = |name: &&str| release.path("every-key").join(name).exists();
    let names = ["service.toml", "build.toml", "alternative.toml"].into_iter().filter(exists);
    let files: Vec<_> = names.map(|name| (file(name), "unnamed".parse().unwrap())).collect();

    let projects =
        toml::projects(&files, &|file, name| read_included_file(file, name).map_err(|_| FileReadError::Absent));
    let settings = toml::settings(&file("cluster.toml"));
    let alternative_settings = Some("alternative-cluster.toml").filter(exists).map(|name| toml::settings(&file(name)));
    release.check_value(
        "every-key.json",
        &json!({
            "projects": to_json_value(&projects.unwrap()),
            "settings": to_json_value(&settings.unwrap()),
            "alternative_settings": to_json_value(&alternative_settings.transpose().unwrap()),
        }),
    );
}
