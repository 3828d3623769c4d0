//! Generates `docs/reference/events.md`. The names come from serde and the notification rules from the code that applies
//! them. A new kind does not compile without a description. Run the test with `UPDATE_EXPECT=1` to rewrite the file.

use orca_cluster::notify::targets;
use orca_config::toml::{self, SourceFile};
use orca_model::event::EventKind;
use serde_json::json;

const INTRODUCTION: &str = "# Events

`orca events` lists the events of the cluster. It prints these names with hyphens instead of underscores, except with `--json`.

The `events` key of a [notification receiver](../guides/monitoring.md#notifications) can select every event, in either spelling.
A receiver without that key gets the events that are marked as default. An event that is marked \"with\" another one is also sent to
the receivers that select the other one.

This page is generated. To update it, run `UPDATE_EXPECT=1 cargo test -p orca-tests --test it docs::events`.

| Event | Description | Notification |
|---|---|---|
";

#[test]
fn the_events_reference_is_up_to_date() {
    let names = event_names();
    let selected: Vec<_> = names.iter().map(|name| (name, receiver(&format!("events = ['{name}']")))).collect();
    let is_default = receiver("");

    let mut text = INTRODUCTION.to_owned();
    for (name, is_selected) in &selected {
        let kind: EventKind = serde_json::from_value(json!(name)).unwrap();
        assert!(is_selected(kind), "a receiver cannot select {name}");
        assert_eq!(kind.to_string(), name.replace('_', "-"));

        let including = selected.iter().filter(|(other, receives)| other != name && receives(kind));
        let mut notes = Vec::from_iter(is_default(kind).then(|| "default".to_owned()));
        notes.extend(including.map(|(other, _)| format!("with `{other}`")));
        text.push_str(&format!("| `{name}` | {} | {} |\n", description(kind), notes.join(", ")));
    }

    expect_test::expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/events.md")].assert_eq(&text);
}

/// In alphabetical order. serde's error for an unknown variant quotes that variant and then all known ones.
fn event_names() -> Vec<String> {
    let error = serde_json::from_value::<EventKind>(json!("?")).unwrap_err().to_string();
    let mut names: Vec<String> = error.split('`').skip(3).step_by(2).map(str::to_owned).collect();
    names.sort();
    names
}

/// Returns whether a receiver with these keys gets an event.
fn receiver(keys: &str) -> impl Fn(EventKind) -> bool + use<> {
    let text = format!("[[notify]]\nwebhook = 'https://example.test/'\n{keys}\n");
    let settings = toml::settings(&SourceFile { name: "cluster.toml".to_owned(), text }).unwrap();
    move |kind| targets(&settings).any(|target| target.wants(kind))
}

fn description(kind: EventKind) -> &'static str {
    match kind {
        EventKind::ClusterBootstrapped => "The cluster was created.",
        EventKind::ClusterRecovered => "`orca recover` made one server the only voter.",
        EventKind::SettingsChanged => "Settings or the cluster version changed, or Orca is being updated.",
        EventKind::ClockSet => "The leader's clock was set forward or back.",
        EventKind::NodeAdmitted => "A node joined or rejoined the cluster.",
        EventKind::NodeDead => "A node is unreachable, and its replicas are being rescheduled.",
        EventKind::NodeAlive => "A node is reachable again.",
        EventKind::NodeDrained => "A drain of a node started, or the node accepts replicas again.",
        EventKind::NodeRemoved => "A node was removed.",
        EventKind::NodeCloned => "Two machines use the identity of one node.",
        EventKind::ClientBanned => "A node or an admin banned a client.",
        EventKind::ClientUnbanned => "An admin removed a ban.",
        EventKind::HostRepaired => "A node restored network settings that another program had changed.",
        EventKind::PublicAddressChanged => "Public DNS records changed, or the floating address moved.",
        EventKind::Deployed => "A deploy created or changed a service.",
        EventKind::Scaled => {
            "A user or the autoscaler changed the number of replicas, or a service fell asleep or woke."
        }
        EventKind::Stopped => "A service was stopped.",
        EventKind::Started => "A stopped or finished service was started.",
        EventKind::Restarted => "A restart of a service was requested.",
        EventKind::Promoted => "A new revision was promoted.",
        EventKind::RolledBack => "A rollout was cancelled, or a service returned to an earlier revision.",
        EventKind::ServiceRemoved => "The removal of a service started or finished.",
        EventKind::RolloutStarted => "A rollout started.",
        EventKind::RolloutStep => "A replica was placed, started, drained or removed, or traffic moved.",
        EventKind::RolloutDone => "A rollout succeeded.",
        EventKind::RolloutFailed => "A rollout, its rollback or an automatic update failed.",
        EventKind::UpdateAvailable => "The tag of an image has a new digest, which `auto_update` only reports.",
        EventKind::Rebalanced => "A rebalance started, or one of its moves finished.",
        EventKind::ServiceDown => "No replica of a service has been ready for a minute.",
        EventKind::ServiceRecovered => "A service that was down has had a ready replica for a minute.",
        EventKind::ReplicaExited => "A replica exited.",
        EventKind::ReplicaRecovered => "A replica became ready after an exit or a failed rollout.",
        EventKind::ScheduleRan => "A scheduled run succeeded.",
        EventKind::ScheduleFailed => "A scheduled run failed, or its result is unknown.",
        EventKind::ScheduleSkipped => "A scheduled run was skipped.",
        EventKind::RunRequested => "A user requested a run of a job or a one-off command.",
        EventKind::RunStarted => "A release command, a job or a one-off command started.",
        EventKind::RunDone => "A release command, a job or a one-off command succeeded.",
        EventKind::RunFailed => "A release command, a job or a one-off command failed.",
        EventKind::Executed => "A user ran a command in a replica.",
        EventKind::PortForwarded => "A user connected to a replica with `orca proxy`.",
        EventKind::SecretSet => "A secret was set.",
        EventKind::SecretRemoved => "A secret was removed.",
        EventKind::SecretsRotated => "Secrets were encrypted with a new key.",
        EventKind::DataKeyCreated => "A key for the encryption of secrets was created.",
        EventKind::TokenCreated => "An API token or a join token was created.",
        EventKind::TokenRevoked => "An API token or a join token was revoked.",
        EventKind::Refused => "A request was denied.",
        EventKind::CertificateIssued => "A certificate was issued or renewed.",
        EventKind::CertificateFailed => "The order of a certificate failed.",
        EventKind::WebhookCreated => "A Git webhook was created.",
        EventKind::WebhookRemoved => "A Git webhook was removed.",
        EventKind::Pushed => "A push was deployed, or required no change.",
        EventKind::PushFailed => "A push could not be deployed.",
        EventKind::PreviewCreated => "A preview was created.",
        EventKind::PreviewEnds => "A preview has expired, or is about to.",
        EventKind::PreviewRemoved => "A preview was removed.",
        EventKind::BackupRequested => "A user requested a backup, a drill or a restore.",
        EventKind::BackupCreated => "A volume, an image or the cluster state was backed up.",
        EventKind::BackupFailed => "A backup or its maintenance failed, or a backup cannot be restored.",
        EventKind::BackupWarning => "A backup has succeeded, but is not a point-in-time copy.",
        EventKind::BackupDrilled => "A test restore succeeded.",
        EventKind::BackupRestored => "A volume or an image was restored.",
        EventKind::BackupDeleted => "Retention deleted backups.",
        EventKind::BackupRepaired => "The backup repository was repaired.",
        EventKind::BackupKeyUsed => "A user displayed or replaced the repository's password.",
        EventKind::OperationCancelled => "A user cancelled an operation, such as a restore or a move.",
        EventKind::VolumePinned => "A service has data in an image volume or a host directory, and stays on its node.",
        EventKind::VolumeAdopted => "An unrecorded or missing volume was found, or a volume was renamed.",
        EventKind::VolumeMissing => "A volume no longer exists on its node.",
        EventKind::VolumeRetained => "Data that no service uses was retained.",
        EventKind::VolumeMoved => "A volume was moved to another node.",
        EventKind::VolumeMoveFailed => "A move was abandoned, and the volumes stay on their node.",
        EventKind::VolumeRemoved => "A volume or one of its retained copies was deleted.",
        EventKind::StandbyProtected => "The standby of a database has every commit, and can be promoted.",
        EventKind::StandbyLost => "A primary no longer waits for its standby, so new commits are on one node.",
        EventKind::StandbyChanged => "A standby is being created or removed, or a switchover started or was abandoned.",
        EventKind::PrimaryChanged => "A standby was promoted by a switchover, a failover or an admin.",
        EventKind::ProblemFound => "A finding of the health checks has persisted.",
        EventKind::ProblemCleared => "A reported finding no longer exists.",
        EventKind::NotifyFailed => "Events cannot be delivered to a receiver.",
        EventKind::LogsLost => "A node dropped log lines that it could not send to a collector.",
    }
}
