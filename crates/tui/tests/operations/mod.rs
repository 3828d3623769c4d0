//! The views for webhooks, backups, jobs, volumes, findings, charts and contexts, and their actions.

use std::time::Duration;

use orca_model::backup::{BackupFailure, CopyConsistency};
use orca_model::diagnosis::health::{BACKUP_FAILED, BACKUP_OVERDUE, Health};
use orca_model::event::{Actor, Event, EventKind};
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::id::{OperationId, ReplicaId};
use orca_model::state::{Availability, Role};
use orca_model::status::metrics::{HostSample, MetricLimits, MetricPeriod, MetricSubject};
use orca_presentation::Change;
use orca_tui::{
    BackupAction, BackupListing, ContextRow, Intent, Load, LogSelector, Model, ModelUpdate, NodeChange, OperationStep,
    Page, Report, WebhookAction, WebhookKind, WebhookRow,
};

use crate::world::resources::{backups, finding, history, job, listing, operation, volume};
use crate::world::{NOW, event, seconds_ago, shop};
use crate::{model, name, press, render};

/// The rows of a frame, with single spaces between words.
fn rows(model: &mut Model) -> Vec<String> {
    render(model, 120, 24).lines().map(|row| row[1..].split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

/// Asserts that the frame has these consecutive rows.
#[track_caller]
fn assert_shows(model: &mut Model, expected: &[&str]) {
    let rows = rows(model);
    assert!(rows.windows(expected.len()).any(|window| window == expected), "{}", rows.join("\n"));
}

fn settings(branch: &str) -> WebhookSettings {
    let repo = "myorg/infra".parse().unwrap();
    let branch = branch.parse().unwrap();
    WebhookSettings { repo, branch, path: None, credential: None, role: Role::Deployer }
}

pub fn webhook() -> WebhookRow {
    WebhookRow {
        name: "infra".to_owned(),
        url: Some("https://example.com/api/v1/webhooks/abcd2345/deliveries".to_owned()),
        settings: settings("main"),
        kind: WebhookKind::Infra,
        target: "shop".to_owned(),
        last_delivery_at: Some(seconds_ago(90)),
        outcome: "deployed 2 services".to_owned(),
        failed: false,
    }
}

fn with_webhook(webhook: WebhookRow) -> Model {
    let mut model = model(Role::Admin);
    press(&mut model, ":webhooks<enter>");
    model.apply_update(ModelUpdate::Webhooks(vec![webhook]));
    model
}

fn infra_intent(action: WebhookAction) -> [Intent; 1] {
    [Intent::Webhook("infra".to_owned(), action)]
}

#[test]
fn a_webhook_form_keeps_its_input_until_the_server_accepts_it() {
    let mut model = with_webhook(webhook());
    assert_eq!(press(&mut model, "a<enter>"), []);
    assert_shows(&mut model, &["enter a repository, such as myorg/infra"]);

    // The focus moves to the missing service.
    assert_eq!(press(&mut model, "myorg/infra<enter>"), []);
    let add = [Intent::Webhook("api".to_owned(), WebhookAction::AddService(Box::new(settings("main"))))];
    assert_eq!(press(&mut model, "api<enter>"), add);
    assert_eq!(press(&mut model, "<enter>"), [], "it is sent only once");

    model.apply_update(ModelUpdate::FormResult(Err("webhook shop/api already exists".to_owned())));
    assert_shows(&mut model, &["Branch main", "A push redeploys a service", "Service api", "Role deployer"]);
    assert_shows(&mut model, &["webhook shop/api already exists"]);
    assert_eq!(press(&mut model, "<enter>"), add);

    model.apply_update(ModelUpdate::FormResult(Ok(())));
    model.apply_update(ModelUpdate::Report(Report { title: "Created".to_owned(), lines: vec!["s3cret".to_owned()] }));
    assert_shows(&mut model, &["Created", "s3cret"]);
    assert_eq!(press(&mut model, "<esc>"), [Intent::Load(Load::Webhooks)]);
    assert_shows(&mut model, &["Webhooks 1"]);
}

#[test]
fn an_infra_webhook_has_a_directory_and_a_credential() {
    let mut model = with_webhook(webhook());
    assert_eq!(press(&mut model, "amyorg/infra<tab><tab> <tab><tab>prod<tab>not a name<enter>"), []);
    let path = Some("prod".to_owned());
    let credential = Some("GIT_TOKEN".parse().unwrap());
    let expected = WebhookSettings { path, credential, role: Role::Admin, ..settings("main") };
    assert_eq!(
        press(&mut model, "<^u>GIT_TOKEN<tab> <enter>"),
        infra_intent(WebhookAction::AddInfra(Box::new(expected)))
    );
}

#[test]
fn a_webhook_is_edited_tested_triggered_and_removed() {
    let mut model = with_webhook(webhook());
    let edited = WebhookAction::Edit(Box::new(settings("release")));
    assert_eq!(press(&mut model, "e<tab><^u>release<enter>"), infra_intent(edited));

    model.apply_update(ModelUpdate::FormResult(Ok(())));
    assert_eq!(press(&mut model, "t"), infra_intent(WebhookAction::Test));
    assert_eq!(press(&mut model, "Tn<^d>n"), []);
    assert_eq!(press(&mut model, "Ty"), infra_intent(WebhookAction::Deploy));
    assert_eq!(press(&mut model, "<^d>y"), infra_intent(WebhookAction::Remove));

    let mut polled = with_webhook(WebhookRow { name: "gitops".to_owned(), url: None, ..webhook() });
    for keys in ["e", "<^d>"] {
        press(&mut polled, keys);
        assert_shows(&mut polled, &["gitops is polled; change `[gitops]` in cluster.toml instead"]);
    }
}

#[test]
fn the_deliveries_of_one_webhook_are_listed_newest_first() {
    let mut model = with_webhook(webhook());
    let load = [Intent::Load(Load::Deliveries("infra".to_owned()))];
    assert_eq!(press(&mut model, "<enter>"), load);

    let actor = Actor::Push { webhook: "infra".to_owned(), commit: "0123456789".to_owned(), author: "Anna".to_owned() };
    let events = vec![
        Event { actor, ..event(1, EventKind::Pushed, None, "infra: deployed 2 services") },
        event(2, EventKind::Pushed, None, "infra-2: deployed 1 service"),
        event(3, EventKind::SecretSet, None, "infra: not a push"),
        event(4, EventKind::PushFailed, None, "infra: the host is unreachable"),
    ];
    model.apply_update(ModelUpdate::Deliveries("infra".to_owned(), events));
    model.apply_update(ModelUpdate::Deliveries("other".to_owned(), Vec::new()));
    assert_shows(&mut model, &["1m failed: the host is unreachable", "1m 0123456 Anna deployed 2 services", ""]);
    assert_eq!(model.apply_update(ModelUpdate::Events(vec![event(5, EventKind::Pushed, None, "infra: done")])), load);
}

fn with_backups() -> Model {
    let mut model = model(Role::Deployer);
    assert_eq!(press(&mut model, ":backups<enter>"), [Intent::Load(Load::Backups)]);
    let mut failed = backups("shop/queue", "n1", "shop/worker", 1);
    failed.backup.record.failure = Some(BackupFailure { at: seconds_ago(5), reason: "the disk is full".to_owned() });
    let volumes = vec![backups("blog/pages", "n2", "blog/front", 0), backups("shop/data", "n1", "shop/api", 3), failed];
    model.apply_update(ModelUpdate::Backups(listing(volumes)));
    model
}

#[test]
fn backups_are_listed_by_node_and_volume() {
    let mut model = with_backups();
    assert_shows(
        &mut model,
        &[
            "Backups /mnt/backups",
            "NODE, VOLUME STATE AGE SIZE KEPT DETAILS OR ERROR",
            "n1 failed 1h 80Mi 4 2 volumes, 1 failed",
            "shop/data ok 1h 40Mi 3 restore not tested",
            "shop/queue failed 1h 40Mi 1 the disk is full",
            "n2 never 0 1 volume, 1 never backed up",
            "blog/pages never 0 never backed up",
            "cluster state never 0 never backed up",
        ],
    );

    let findings = vec![finding(BACKUP_OVERDUE, "the last backup is overdue")];
    model.apply_update(ModelUpdate::Health(Some(Health { findings, checks: Vec::new() })));
    model.apply_update(ModelUpdate::Backups(BackupListing {
        errors: vec!["n3: timed out".to_owned()],
        ..listing(Vec::new())
    }));
    assert_shows(&mut model, &["the repository cannot be read: n3: timed out", "the last backup is overdue"]);

    model.apply_update(ModelUpdate::Backups(BackupListing::default()));
    assert_shows(&mut model, &["Backups are not configured. Add `[backup]` to cluster.toml."]);
}

#[test]
fn the_confirmation_of_a_restore_warns_if_the_backup_is_not_consistent() {
    let mut model = with_backups();
    let mut volume = backups("shop/data", "n1", "shop/api", 2);
    volume.snapshots[1].consistency = CopyConsistency::InUse;
    model.apply_update(ModelUpdate::Backups(listing(vec![volume])));

    press(&mut model, "j<enter>R");
    assert!(rows(&mut model).iter().any(|row| row.starts_with("Stop shop/api and replace")));
    press(&mut model, "njR");
    let warning = "Backup 00000002 is not consistent, so a database in it may be corrupt. Stop shop/api";
    assert!(rows(&mut model).iter().any(|row| row.starts_with(warning)));
}

#[test]
fn the_confirmation_of_a_restore_warns_if_the_backup_is_incomplete() {
    let mut model = with_backups();
    let mut volume = backups("shop/data", "n1", "shop/api", 2);
    volume.snapshots[1].reason = Some("its pre-backup command failed".to_owned());
    model.apply_update(ModelUpdate::Backups(listing(vec![volume])));

    press(&mut model, "j<enter>jR");
    assert!(rows(&mut model).iter().any(|row| row.starts_with("Backup 00000002 is incomplete. Stop shop/api")));
}

#[test]
fn a_restore_names_its_backup_and_needs_a_confirmation() {
    let mut model = with_backups();
    assert_eq!(press(&mut model, "R"), []);
    assert_shows(&mut model, &["select a volume that a service uses"]);

    press(&mut model, "j<enter>jR");
    let question =
        "Stop shop/api and replace the data in all its volumes with backup 00000002 from 2026-01-31 12:02:11?";
    assert_shows(&mut model, &[&format!("{question} y/n")]);
    assert_eq!(press(&mut model, "<enter>"), []);

    let restore = BackupAction::Restore(name("shop/api"), Some("00000002ffff".to_owned()));
    assert_eq!(press(&mut model, "Ry"), [Intent::Backup(restore)]);

    // Ctrl-D does not offer to remove the volume's service.
    press(&mut model, "<^d>");
    assert_shows(&mut model, &["`[backup] keep` determines which backups are deleted"]);
}

#[test]
fn a_backup_shows_its_progress_and_keeps_its_first_error() {
    let mut model = model(Role::Deployer);
    let started = [Intent::Backup(BackupAction::Create(None)), Intent::Load(Load::Backups)];
    assert_eq!(press(&mut model, ":backup<enter>y"), started);

    model.apply_update(ModelUpdate::OperationStep(OperationStep::Failed("shop/queue: the disk is full".to_owned())));
    for done in [10 << 20, 20 << 20] {
        model.apply_update(ModelUpdate::OperationStep(OperationStep::Progress {
            volume: "shop/data".to_owned(),
            done,
            total: 40 << 20,
        }));
    }

    model.tick(NOW + Duration::from_secs(3));
    assert_shows(
        &mut model,
        &[
            "Backup of all volumes is running (3s)",
            "✖ shop/queue: the disk is full",
            "shop/data ■■■■■■■■■■·········· 20Mi of 40Mi",
        ],
    );

    press(&mut model, "B");
    assert_shows(&mut model, &["Backup of all volumes is still running"]);
    for number in 0..100 {
        model.apply_update(ModelUpdate::OperationStep(OperationStep::Done(format!("volume {number}"))));
    }

    press(&mut model, ":nodes<enter>");
    assert_eq!(model.apply_update(ModelUpdate::OperationEnded(None)), []);
    assert_shows(&mut model, &["Backup of all volumes failed with 1 error: shop/queue: the disk is full"]);
}

#[test]
fn an_interrupted_restore_is_not_reported_as_finished() {
    let mut model = with_backups();
    assert_eq!(press(&mut model, "jRy"), [Intent::Backup(BackupAction::Restore(name("shop/api"), None))]);
    let ended = ModelUpdate::OperationEnded(Some("the connection was lost".to_owned()));
    assert_eq!(model.apply_update(ended), [Intent::Load(Load::Backups)]);
    assert_shows(&mut model, &["Restore of shop/api has an unknown result: the connection was lost"]);
}

#[test]
fn a_failing_backup_is_on_the_main_screen_and_its_evidence_is_in_the_findings() {
    let mut model = model(Role::Viewer);
    let findings = vec![finding(BACKUP_FAILED, "backups of shop/data fail")];
    model.apply_update(ModelUpdate::Health(Some(Health { findings, checks: Vec::new() })));
    assert_shows(&mut model, &["warning backups of shop/data fail", "Services 4"]);
    press(&mut model, ":findings<enter><enter>");
    assert_shows(
        &mut model,
        &["why backups of shop/data fail", "seen no space left on device", "fix orca backup create"],
    );
}

#[test]
fn a_job_is_run_and_stopped() {
    let mut model = model(Role::Deployer);
    assert_eq!(press(&mut model, ":jobs<enter>"), [Intent::Load(Load::Jobs)]);
    let mut not_a_job = job("shop/api", Some(0));
    not_a_job.job = false;
    model.apply_update(ModelUpdate::Jobs(vec![not_a_job, job("shop/export", Some(3)), job("shop/report", None)]));

    assert_shows(
        &mut model,
        &[
            "JOB SCHEDULE NEXT LAST RUN",
            "shop/export 0 3 * * * 2h 1m ago: failed with exit code 3",
            "shop/report 0 3 * * * 2h running on n2 for 1m 30s",
        ],
    );

    assert_eq!(press(&mut model, "xy"), [Intent::Change(name("shop/export"), Change::Run)]);
    press(&mut model, "X");
    assert_shows(&mut model, &["shop/export is not running"]);
    assert_eq!(press(&mut model, "jXy"), [Intent::Change(name("shop/report"), Change::StopAttempt(7))]);

    let logs =
        LogSelector { service: name("shop/report"), replica: Some(ReplicaId(70)), includes_past_replicas: false };
    assert_eq!(press(&mut model, "l"), [Intent::StreamLogs(logs)]);
    press(&mut model, "<esc><enter>");
    assert_eq!(model.page(), Some(&Page::Runs(name("shop/report"))));
}

#[test]
fn opening_a_volume_shows_its_backups() {
    let mut model = model(Role::Deployer);
    assert_eq!(press(&mut model, ":volumes<enter>"), [Intent::Load(Load::Volumes)]);
    model.apply_update(ModelUpdate::Volumes(vec![volume("shop/data", "n1", "shop/api")]));
    assert_shows(&mut model, &["shop/data n1 ready 1.5Gi 1d api"]);
    assert_shows(&mut model, &["Docker volume orca-shop.data on n1"]);
    assert_eq!(press(&mut model, "<enter>"), [Intent::Load(Load::Backups)]);
    model.apply_update(ModelUpdate::Backups(listing(vec![backups("shop/data", "n1", "shop/api", 1)])));
    assert_shows(&mut model, &["00000001 1h 40Mi copied at a single point in time"]);
    assert_eq!(press(&mut model, "vy"), [Intent::Backup(BackupAction::Drill(Some(name("shop/api"))))]);
}

#[test]
fn an_operation_shows_its_progress_and_is_cancelled_after_confirmation() {
    let mut model = model(Role::Deployer);
    assert_eq!(press(&mut model, ":operations<enter>"), [Intent::Load(Load::Operations)]);
    model.apply_update(ModelUpdate::Operations(vec![operation(7, true), operation(6, false)]));
    assert_shows(&mut model, &["op7 move of shop/data running 30s alice copying data"]);

    model.tick(NOW + Duration::from_secs(1));
    assert_eq!(model.refresh(), Some(Intent::Load(Load::Operations)));

    assert_eq!(press(&mut model, "X"), []);
    assert_shows(&mut model, &["Cancel the move of shop/data? y/n"]);
    assert_eq!(press(&mut model, "y"), [Intent::CancelOperation(OperationId(7))]);

    assert_eq!(press(&mut model, "jX"), []);
    assert_shows(&mut model, &["the move of shop/data can no longer be cancelled"]);
}

fn node_change(node: &str, availability: Availability) -> [Intent; 1] {
    [Intent::Node(NodeChange { node: node.to_owned(), availability })]
}

#[test]
fn a_drain_warns_about_services_that_volumes_keep_on_the_node() {
    let mut model = model(Role::Admin);

    assert_eq!(press(&mut model, ":drain n9<enter>"), []);
    assert_shows(&mut model, &["there is no node `n9`"]);
    assert_eq!(press(&mut model, ":undrain n<tab><enter>y"), node_change("n1", Availability::Serve));

    let mut nodes = shop().nodes;
    nodes[1].pinned_services = vec![name("shop/api")];
    model.apply_update(ModelUpdate::Nodes(nodes.clone()));
    assert_eq!(press(&mut model, ":nodes<enter>jD"), []);
    assert_shows(
        &mut model,
        &["Drain n2 (4 replicas)? Volumes keep 1 service on it until `orca drain n2 --move-volumes`. y/n"],
    );
    assert_eq!(press(&mut model, "y"), node_change("n2", Availability::Drain));

    nodes[1].availability = Availability::Drain;
    model.apply_update(ModelUpdate::Nodes(nodes));
    assert_shows(&mut model, &["why volumes keep these services on it: shop/api", "fix orca drain n2 --move-volumes"]);
}

#[test]
fn charts_share_one_hour_and_are_refreshed_with_each_sample() {
    let mut model = model(Role::Viewer);
    let subject = MetricSubject::Service(name("shop/api"));
    let load = Intent::Load(Load::Metrics(subject.clone(), MetricPeriod::Hour));
    assert_eq!(press(&mut model, "jc"), std::slice::from_ref(&load));

    model.apply_update(ModelUpdate::Metrics(subject, MetricPeriod::Hour, history(180)));
    // Responses for a view that was closed are ignored.
    model.apply_update(ModelUpdate::Metrics(MetricSubject::Cluster, MetricPeriod::Hour, history(1)));
    model.apply_update(ModelUpdate::LoadFailed(
        Load::Metrics(MetricSubject::Cluster, MetricPeriod::Hour),
        "denied".to_owned(),
    ));

    // Half an hour of samples fills half of the 118 columns.
    let full = "█".repeat(59);
    let zero = "_".repeat(59);
    assert_shows(&mut model, &["Last hour of shop/api", "Requests 180/s max 180/s"]);
    assert_shows(&mut model, &["Errors 0.0/s max 0.0/s", "", &zero, "Latency p99 41 ms max 41 ms", &full, &full]);
    assert_shows(&mut model, &["CPU 0.36 max 0.36", &full, &full, "Memory 144Mi max 144Mi"]);

    let axis = format!("{}▲{}", "─".repeat(58), "─".repeat(59));
    assert_shows(&mut model, &[&axis, "-1h -30m now", "▲ shop/api v5, 30m ago: image"]);

    let refresh_after = |seconds| {
        model.tick(NOW + Duration::from_secs(seconds));
        model.refresh()
    };
    assert_eq!([9, 10, 11].map(refresh_after), [None, Some(load), None]);

    let node = Intent::Load(Load::Metrics(MetricSubject::Node("n1".to_owned()), MetricPeriod::Hour));
    assert_eq!(press(&mut model, ":nodes<enter>c"), [node]);
    assert_eq!(
        press(&mut model, ":charts<enter>"),
        [Intent::Load(Load::Metrics(MetricSubject::Cluster, MetricPeriod::Hour))]
    );

    model.apply_update(ModelUpdate::LoadFailed(
        Load::Metrics(MetricSubject::Cluster, MetricPeriod::Hour),
        "denied".to_owned(),
    ));
    assert_shows(&mut model, &["Last hour of the cluster", "denied"]);
}

#[test]
fn the_charts_of_a_node_show_its_load_for_the_selected_period() {
    let mut model = model(Role::Viewer);
    let node = MetricSubject::Node("n1".to_owned());
    let loads = MetricPeriod::ALL.map(|period| Intent::Load(Load::Metrics(node.clone(), period)));
    press(&mut model, ":nodes<enter>");
    assert_eq!(press(&mut model, "ctt"), loads);

    let mut week = history(360);
    week.step_secs = 1_680;
    week.limits = MetricLimits { cpu_millis: Some(8_000), memory_bytes: None };
    let host = HostSample { cpu_millis: 7_500, cpu_pressure: Some(62), ..HostSample::default() };
    week.samples.iter_mut().flatten().for_each(|sample| sample.host = Some(host));
    model.apply_update(ModelUpdate::Metrics(node.clone(), MetricPeriod::Week, week));
    // The response for the previous period arrives late.
    model.apply_update(ModelUpdate::Metrics(node, MetricPeriod::Day, history(1)));

    for row in [
        "Last week of n1, peaks of 28m",
        "CPU 7.50 max 7.50 limit 8.00",
        "CPU pressure 62% max 62%",
        "I/O pressure - max -",
        "-7d -3.5d now",
    ] {
        assert_shows(&mut model, &[row]);
    }
    assert_eq!(press(&mut model, "t"), loads[..1]);
}

fn context_row(name: &str) -> ContextRow {
    ContextRow { name: name.to_owned(), addresses: vec!["10.0.0.1:6880".to_owned()], is_active: name == "staging" }
}

#[test]
fn no_key_reaches_the_old_cluster_during_a_context_switch() {
    let mut model = model(Role::Admin);
    model.set_context("staging");
    assert!(rows(&mut model)[0].starts_with("main (staging) 3 nodes"));
    assert_eq!(press(&mut model, ":context prod<enter>ry<^d>y"), [Intent::SwitchContext("prod".to_owned())]);

    model.apply_update(ModelUpdate::SwitchFailed("there is no context `prod`".to_owned()));
    assert_shows(&mut model, &["there is no context `prod`"]);
    assert_eq!(press(&mut model, ":ctx<enter>"), [Intent::Load(Load::Contexts)]);

    model.apply_update(ModelUpdate::Contexts(vec![context_row("production"), context_row("staging")]));
    assert_shows(&mut model, &["production 10.0.0.1:6880", "● staging 10.0.0.1:6880"]);
    assert_eq!(press(&mut model, "<enter>"), [Intent::SwitchContext("production".to_owned())]);
}

#[test]
fn the_toml_page_suggests_a_directory() {
    let mut model = model(Role::Deployer);
    assert_eq!(press(&mut model, ":write here<enter>"), []);
    assert_eq!(press(&mut model, "jy"), [Intent::Load(Load::Spec(name("shop/api")))]);
    assert_eq!(press(&mut model, "w<enter>"), [Intent::Export(name("shop/api"), "shop-api".to_owned())]);
}

#[test]
fn no_terminal_is_too_small_for_these_views() {
    let mut model = with_backups();
    press(&mut model, "By");
    model.apply_update(ModelUpdate::OperationStep(OperationStep::Progress {
        volume: "shop/data".to_owned(),
        done: 9,
        total: 3,
    }));
    for keys in ["", "j<enter>", ":charts<enter>", ":webhooks<enter>a日本語<tab><tab> <tab><tab><tab><tab>"] {
        press(&mut model, keys);
        model.apply_update(ModelUpdate::Metrics(MetricSubject::Cluster, MetricPeriod::Hour, history(400)));
        for (width, height) in [1, 2, 13, 14, 61].into_iter().flat_map(|w| [1, 2, 3, 4, 8, 16, 24].map(|h| (w, h))) {
            assert_eq!(render(&mut model, width, height).lines().count(), usize::from(height));
        }
    }
}
