//! Runs the decisions against a model of a registry and of rollouts. The model keeps no progress of its own, so dropping
//! an action is the same as a change of leader during it.

use orca_config::toml::{SourceFile, settings};
use orca_model::collections::SortedMap;
use orca_model::command::step::Step;
use orca_model::event::EventKind;
use orca_model::id::Revision;
use orca_model::image::command::ResolvedImage;
use orca_model::spec::Source;
use orca_model::state::attempt::{AttemptPurpose, AttemptResult};
use orca_model::state::{Direction, Outcome, Receipt, RolloutFailure};
use orca_model::version::ClusterVersion;
use proptest::prelude::{ProptestConfig, proptest};
use proptest::test_runner::RngSeed;

use super::data::{BackupError, plan_warnings, required_backups};
use super::*;
use crate::apply::put::tests::put;
use crate::attempts::has_failed_run;
use crate::image::update::{ProjectServices, redeploy};
use crate::testing::{apply, apply_change};
use crate::verdict::tests::receipt;

const MINUTE: Duration = Duration::from_secs(60);
const HOURLY: &str = "auto_update = { schedule = '0 * * * *', apply = true }";
const VOLUME: &str = "volume = { name = 'data', path = '/data' }";
const BACKUP_ID: &str = "1a2b3c4d";

/// The project `shop`, in which each service has the image of its own name unless it sets one. A digest that starts with
/// `bad` crashes, and one that starts with `fails-NAME` does so only in that service.
struct World {
    state: State,
    now: Timestamp,
    /// The response of the registry for each image.
    registry: SortedMap<String, Result<String, String>>,
    backup_error: Option<&'static str>,
    /// The findings when an update is prepared.
    health: Health,
    query_count: usize,
    /// The service and the digest of each update that has started.
    started: Vec<String>,
    /// The service and the digest of each job run, and of each rollout that has started a replica.
    ran: Vec<String>,
}

impl World {
    fn new(services: &[(&str, &str)]) -> World {
        let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
        let text = "[backup]\nrepository = '/backups'\n".to_owned();
        state.settings = settings(&SourceFile { name: "cluster.toml".to_owned(), text }).unwrap();

        let mut deploy = put("shop", &to_file(services));
        let mut registry = SortedMap::new();
        for image in services.iter().map(|(name, _)| *name).chain(["app"]) {
            deploy.resolved_images.insert(image.to_owned(), ResolvedImage::Registry("first".to_owned()));
            registry.insert(image.to_owned(), Ok("first".to_owned()));
        }

        let now = Timestamp(0);
        apply_change(&mut state, now, Command::PutServices(deploy));
        let health = Health { findings: Vec::new(), checks: Vec::new() };
        let mut world = World {
            state,
            now,
            registry,
            backup_error: None,
            health,
            query_count: 0,
            started: Vec::new(),
            ran: Vec::new(),
        };
        world.advance_rollouts();
        world.advance_rollouts();
        world.ran.clear();
        world
    }

    fn publish(&mut self, image: &str, digest: &str) {
        self.registry.insert(image.to_owned(), Ok(digest.to_owned()));
    }

    fn run(&mut self, minutes: u32) {
        for _ in 0..minutes {
            self.now = self.now + MINUTE;
            self.advance_rollouts();
            while self.execute_next() {}
        }
    }

    /// Returns whether there was an action.
    fn execute_next(&mut self) -> bool {
        let commands = match (self.next(), next_check(&self.state, self.now)) {
            (Some(Action::Update(update)), _) => self.prepare(*update),
            (Some(Action::Propose(_, command)), _) => vec![*command],
            (None, Some(check)) => {
                self.query_count += 1;
                check.record(&self.registry[&check.query.image], self.now)
            }
            (None, None) => return false,
        };

        for command in commands {
            apply(&mut self.state, self.now, command);
        }
        true
    }

    fn next(&self) -> Option<Action> {
        next(&self.state, self.now, &SortedSet::new())
    }

    fn prepare(&mut self, mut update: Update) -> Vec<Command> {
        update.observe_health(&self.health);
        let volumes = match update.volumes.clone() {
            Ok(volumes) => volumes,
            Err(error) => return update.cancel(&error.to_string(), self.now),
        };
        for service in volumes.keys() {
            if let Some(error) = self.backup_error {
                return update.cancel(error, self.now);
            }
            update.add_backup(service, BACKUP_ID.to_owned());
        }

        self.started.extend(update.services().map(|name| format!("{} {}", name.service, update.digest)));
        vec![Command::Image(ImageCommand::Update(Box::new(update.to_image_update())))]
    }

    fn advance_rollouts(&mut self) {
        let mut steps = Vec::new();
        for (name, deployed) in &self.state.services {
            let service = name.clone();
            let digest = deployed.target_record().digest.clone().unwrap_or_default();
            let fails = digest.starts_with("bad") || digest.starts_with(&format!("fails-{}", name.service));
            let is_job = deployed.spec().job.is_some();

            let Some(rollout) = &deployed.rollout else {
                if let Some(number) = deployed.attempts.active().next().map(|attempt| attempt.number) {
                    self.ran.push(format!("{} {digest}", name.service));
                    let result =
                        AttemptResult::Exited { code: fails.into(), out_of_memory: false, last_lines: Vec::new() };
                    steps.push(Step::EndAttempt { service, number, result });
                } else if is_job && !deployed.is_completed() && !has_failed_run(deployed) {
                    steps.push(Step::AddAttempt { service, purpose: AttemptPurpose::Job { due: None }, tries: 1 });
                }
                continue;
            };

            let awaited = self.state.awaited_revision(name, deployed);
            let has_failed_job = awaited.is_some_and(|awaited| {
                has_failed_run(&self.state.services[&ServiceName::new(name.project.clone(), awaited.service.clone())])
            });
            if awaited.is_some() && !has_failed_job {
                continue;
            }
            if !is_job && !has_failed_job && rollout.direction == Direction::Forward {
                self.ran.push(format!("{} {digest}", name.service));
            }
            if has_failed_job || fails && !is_job {
                let cause = "it exits".to_owned();
                let failure = RolloutFailure { cause, evidence: Vec::new(), fix: None, is_user_requested: false };
                steps.push(Step::AbortRollout { service, failure, receipt: None });
                // The rollback of an update changes its other services.
                break;
            }

            let (outcome, failure) = match &rollout.direction {
                Direction::Forward => (Outcome::Done, None),
                Direction::Back { reason } => (Outcome::RolledBack, Some(reason.clone())),
            };
            let receipt = Box::new(Receipt { from: rollout.from, failure, ..receipt(rollout.to.0, outcome) });
            steps.push(Step::Settle { service, receipt });
        }

        let parent = self.state.generation;
        apply(&mut self.state, self.now, Command::ApplyPlan { parent, steps, announcements: Vec::new() });
    }

    fn digests(&self) -> SortedSet<&str> {
        let services =
            self.state.services.values().filter(|deployed| deployed.spec().source == Source::Image("app".into()));
        services.filter_map(|deployed| deployed.target_record().digest.as_deref()).collect()
    }

    fn events(&self, kind: EventKind) -> Vec<&str> {
        self.state.events.iter().filter(|event| event.kind == kind).map(|event| event.text.as_str()).collect()
    }

    fn review(&mut self, health: &Health) {
        for command in review(&self.state, health, self.now) {
            apply_change(&mut self.state, self.now, command);
        }
    }
}

fn to_file(services: &[(&str, &str)]) -> String {
    let tables = services.iter().map(|(name, keys)| {
        let image = if keys.contains("image =") { String::new() } else { format!("image = '{name}'") };
        let table = if *name == "migrate" { "job" } else { "service" };
        format!("[[{table}]]\nname = '{name}'\n{image}\n{keys}\n")
    });
    tables.collect()
}

/// A web service and a worker that follow one tag, their migration, and their database.
fn application() -> World {
    let web = format!("image = 'app'\ndepends_on = ['migrate']\n{HOURLY}");
    let worker = format!("image = 'app'\ndepends_on = ['web']\n{HOURLY}");
    let migrate = "image = 'app'\ndepends_on = ['db']";
    let mut world = World::new(&[("db", VOLUME), ("migrate", migrate), ("web", &web), ("worker", &worker)]);
    world.run(5);
    world.ran.clear();
    world
}

fn name(service: &str) -> ServiceName {
    format!("shop/{service}").parse().unwrap()
}

fn with_volume() -> String {
    format!("{HOURLY}\n{VOLUME}")
}

#[test]
fn services_are_updated_in_dependency_order_and_an_unchanged_digest_restarts_nothing() {
    let api = format!("{HOURLY}\ndepends_on = ['cache']");
    let mut world =
        World::new(&[("api", api.as_str()), ("cache", "depends_on = ['db']"), ("db", HOURLY), ("web", HOURLY)]);
    for image in ["api", "cache", "db"] {
        world.publish(image, "second");
    }

    world.run(59);
    assert_eq!(world.query_count, 0);
    world.run(120);
    assert_eq!(world.started, ["db second", "api second"]);
    assert_eq!(world.state.services[&name("api")].target_record().note, "auto-update");
}

#[test]
fn without_apply_a_new_digest_is_reported_once() {
    let mut world = World::new(&[("web", "auto_update = { schedule = '0 * * * *' }")]);
    world.publish("web", "second");
    world.run(180);

    let expected = "web has the new digest second; to deploy it: orca redeploy shop/web";
    assert_eq!(world.events(EventKind::UpdateAvailable), [expected]);
    assert!(world.started.is_empty());
}

#[test]
fn a_tag_that_changes_daily_is_followed_at_the_minimum_age() {
    let mut world = World::new(&[("web", "auto_update = { min_age = '2d', apply = true }")]);
    for day in 0..5 {
        world.publish("web", &format!("day-{day}"));
        world.run(24 * 60);
        assert_eq!(world.started.is_empty(), day < 2);
    }
    assert_eq!(world.started, ["web day-0", "web day-1", "web day-2"]);
}

#[test]
fn a_change_during_the_backup_prevents_the_start() {
    for is_recreated in [false, true] {
        let mut world = World::new(&[("db", with_volume().as_str())]);
        world.publish("db", "second");
        world.now = world.now + 60 * MINUTE;
        world.execute_next();
        let Some(Action::Update(update)) = world.next() else { panic!("no update is due") };

        if is_recreated {
            world.state = World::new(&[("db", VOLUME)]).state;
        } else {
            apply_change(&mut world.state, world.now, Command::Restart { service: name("db"), pull: false });
            world.advance_rollouts();
        }

        let start = world.prepare(*update).remove(0);
        apply(&mut world.state, world.now, start);
        assert_eq!(world.state.services[&name("db")].target_record().digest.as_deref(), Some("first"));
    }
}

#[test]
fn a_deploy_during_an_update_continues_it() {
    let mut world = World::new(&[("db", with_volume().as_str()), ("web", HOURLY)]);
    world.publish("db", "bad");
    world.publish("web", "second");
    world.run(60);

    let mut deploy = put("shop", &format!("[[service]]\nname = 'db'\nimage = 'db'\nenv.A = '1'\n{}", with_volume()));
    deploy.resolved_images.insert("db".to_owned(), ResolvedImage::Current);
    apply_change(&mut world.state, world.now, Command::PutServices(deploy));
    assert_eq!(world.next(), None);

    world.run(120);
    assert!(world.events(EventKind::RolloutFailed)[0].ends_with(BACKUP_ID));
    assert_eq!(world.started, ["db bad", "web second"]);
}

#[test]
fn a_failed_update_is_reported_once_with_its_backup_and_is_not_tried_again() {
    let mut world = World::new(&[("db", with_volume().as_str())]);
    world.publish("db", "bad");
    world.run(240);

    let expected = "v2 was abandoned: it exits; this automatic update is not tried again; to restore its data from \
                    before the update: orca backup restore shop/db --snapshot 1a2b3c4d";
    assert_eq!(world.events(EventKind::RolloutFailed), [expected]);
    assert!(world.state.services[&name("db")].abandoned_update().is_none());

    world.publish("db", "third");
    world.run(60);
    assert_eq!(world.started, ["db bad", "db third"]);
}

#[test]
fn a_digest_is_not_tried_again_after_a_manual_rollback() {
    // The rollback cancels the rollout, follows it, or follows another check.
    for minutes in [60, 65, 125] {
        let mut world = World::new(&[("web", HOURLY)]);
        world.publish("web", "second");
        world.run(minutes);

        let rollback = Command::Rollback { service: name("web"), to: None, if_generation: None };
        apply_change(&mut world.state, world.now, rollback);
        world.run(180);
        assert_eq!(world.started, ["web second"], "{minutes}");
    }
}

#[test]
fn a_failed_backup_cancels_the_update_until_one_succeeds() {
    let mut world = World::new(&[("db", with_volume().as_str())]);
    world.backup_error = Some("the disk is full");
    world.publish("db", "second");
    world.run(180);
    assert_eq!((world.started.len(), world.events(EventKind::RolloutFailed).len()), (0, 1));

    world.backup_error = None;
    world.run(60);
    assert_eq!(world.state.services[&name("db")].target_record().note, "auto-update after backup 1a2b3c4d");
}

#[test]
fn data_that_cannot_be_backed_up_cancels_the_update() {
    let data = "{ name = 'data', path = '/data' }";
    let not_backed_up = BackupError::NotBackedUp { service: name("db"), path: "/media".to_owned() };
    for (keys, expected) in [
        (format!("{VOLUME}\nbackup.enabled = false"), Ok(0)),
        ("volume = { name = 'cache', path = '/cache', backup = false }".to_owned(), Ok(0)),
        (format!("volume = [{data}, {{ host = '/srv/media', path = '/media' }}]"), Err(not_backed_up)),
        (format!("volume = [{data}, {{ name = 'cache', path = '/cache', backup = false }}]"), Ok(1)),
        ("volume = { host = '/srv/media', path = '/media', read_only = true }".to_owned(), Ok(0)),
    ] {
        let mut state = World::new(&[("db", VOLUME)]).state;
        let spec =
            put("shop", &format!("[[service]]\nname = 'db'\nimage = 'db'\n{keys}")).services.pop_first().unwrap().1;
        state.services.get_mut(&name("db")).unwrap().revisions.get_mut(&Revision(1)).unwrap().spec = spec;

        let db = name("db");
        let backups = required_backups(&state, &ProjectServices::of(&state, &db.project), [&db.service].into_iter());
        assert_eq!(backups.map(|backups| backups.values().flatten().count()), expected, "{keys}");
    }

    let mut world = World::new(&[("db", with_volume().as_str())]);
    world.state.settings.backup = None;
    world.publish("db", "second");
    world.run(60);
    assert!(world.started.is_empty() && world.events(EventKind::RolloutFailed)[0].contains("no backup repository"));
}

#[test]
fn a_plan_names_the_dependency_that_cannot_be_backed_up() {
    let web = format!("depends_on = ['db']\n{HOURLY}");
    let deploy = put("shop", &to_file(&[("db", VOLUME), ("web", &web)]));
    let mut state = World::new(&[("cache", "")]).state;
    assert_eq!(plan_warnings(&state, &deploy), []);

    state.settings.backup = None;
    let [warning] = &plan_warnings(&state, &deploy)[..] else { panic!("one warning is expected") };
    assert!(
        warning.to_string().contains("update of shop/web will be cancelled, because it needs a backup: shop/db has")
    );
}

#[test]
fn an_application_migrates_first_and_updates_in_dependency_order_after_a_backup_of_its_database() {
    let mut world = application();
    world.publish("app", "second");
    world.run(70);

    assert_eq!(world.ran, ["migrate second", "web second", "worker second"]);
    assert_eq!(world.state.services[&name("web")].target_record().note, "auto-update after backup 1a2b3c4d of db");
}

#[test]
fn an_application_stays_on_one_release_whichever_part_fails() {
    for (failing, expected) in [
        ("migrate", &["migrate fails-migrate"][..]),
        ("web", &["migrate fails-web", "web fails-web"]),
        ("worker", &["migrate fails-worker", "web fails-worker", "worker fails-worker", "web first"]),
    ] {
        let mut world = application();
        world.publish("app", &format!("fails-{failing}"));
        world.run(240);

        assert_eq!(world.ran, expected);
        assert_eq!(world.digests(), ["first"].into());
        assert!(world.state.services[&name("migrate")].is_completed(), "{failing}: the services could not start again");
        assert!(world.state.services.values().all(|deployed| deployed.abandoned_update().is_none()), "{failing}");
        let [report] = world.events(EventKind::RolloutFailed)[..] else { panic!("{failing}: one report is expected") };
        assert!(report.ends_with("orca backup restore shop/db --snapshot 1a2b3c4d"), "{report}");

        world.publish("app", "repaired");
        world.run(70);
        assert_eq!(world.digests(), ["repaired"].into());
    }
}

#[test]
fn a_redeploy_gives_all_parts_the_digest_that_the_first_one_pulls() {
    let mut world = application();
    let update = redeploy(&world.state, &name("worker"), &SortedSet::new());
    apply_change(&mut world.state, world.now, Command::Image(ImageCommand::Update(Box::new(update))));

    let pin = Step::PinImage { service: name("migrate"), revision: Revision(2), digest: "second".to_owned() };
    let parent = world.state.generation;
    apply(&mut world.state, world.now, Command::ApplyPlan { parent, steps: vec![pin], announcements: Vec::new() });
    world.run(10);
    assert_eq!(world.ran, ["migrate second", "web second", "worker second"]);
}

#[test]
fn a_service_that_crashes_on_an_updated_image_gets_the_next_one() {
    for (is_updated, expected) in [(true, "repaired"), (false, "first")] {
        let mut world = World::new(&[("web", HOURLY)]);
        if is_updated {
            world.publish("web", "second");
            world.run(70);
        }

        world.state.services.get_mut(&name("web")).unwrap().is_down = true;
        world.publish("web", "repaired");
        world.run(70);
        assert_eq!(world.state.services[&name("web")].target_record().digest.as_deref(), Some(expected));
    }
}

#[test]
fn a_slow_update_delays_only_the_services_that_depend_on_it() {
    let api = format!("{HOURLY}\ndepends_on = ['db']");
    let mut world = World::new(&[("api", api.as_str()), ("db", HOURLY), ("web", HOURLY)]);
    ["api", "db", "web"].into_iter().for_each(|image| world.publish(image, "second"));
    world.now = world.now + 60 * MINUTE;
    while let Some(check) = next_check(&world.state, world.now) {
        for command in check.record(&Ok("second".to_owned()), world.now) {
            apply_change(&mut world.state, world.now, command);
        }
    }

    let action = next(&world.state, world.now, &[name("db")].into());
    assert_eq!(action.map(|action| action.services()), Some(vec![name("web")]));
}

#[test]
fn a_rate_limit_pauses_the_queries_of_all_services_for_an_hour() {
    let keys = "auto_update = { schedule = '* * * * *', apply = true }";
    let mut world = World::new(&[("api", keys), ("web", keys)]);
    world.registry.insert("api".to_owned(), Err("toomanyrequests".to_owned()));
    world.run(60);
    assert_eq!(world.query_count, 1);

    world.publish("api", "first");
    world.run(1);
    assert_eq!(world.query_count, 3);
}

fn critical_health(code: &str) -> Health {
    let finding = HealthFinding {
        key: HealthFinding::service_key(&name("web")),
        code: code.to_owned(),
        severity: HealthSeverity::Critical,
        services: vec![name("web")],
        nodes: Vec::new(),
        cause: "every page fails".to_owned(),
        evidence: Vec::new(),
        fix: None,
        caused_by: None,
        explained: None,
    };
    Health { findings: vec![finding], checks: Vec::new() }
}

#[test]
fn a_critical_finding_that_precedes_the_update_is_not_attributed_to_it() {
    let mut world = World::new(&[("web", HOURLY)]);
    world.health = critical_health("errors");
    world.publish("web", "second");
    world.run(62);

    for (code, report_count) in [("errors", 0), ("crashing", 1)] {
        world.review(&critical_health(code));
        assert_eq!(world.events(EventKind::RolloutFailed).len(), report_count);
    }
}

#[test]
fn a_critical_finding_is_reported_once_and_only_within_ten_minutes() {
    let health = critical_health("errors");
    let report = "critical after the automatic update to v2: every page fails; to undo the update: orca rollback \
                  shop/web --to v1";

    // The rollout ends in minute 61.
    for (minutes, expected) in [(71, &[report][..]), (72, &[])] {
        let mut world = World::new(&[("web", HOURLY)]);
        world.publish("web", "second");
        world.run(minutes);

        world.review(&health);
        world.review(&health);
        assert_eq!(world.events(EventKind::RolloutFailed), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, cases: 64, ..ProptestConfig::default() })]

    /// Time passes, images are published, and the registry and backups fail, between any two actions.
    #[test]
    fn dependent_updates_never_overlap_and_all_converge_without_repetition(events in proptest::collection::vec((0..10_u8, 0..3_usize), 0..300)) {
        let api = format!("{HOURLY}\ndepends_on = ['db']");
        let db = with_volume();
        let services = [("api", api.as_str()), ("db", db.as_str()), ("web", HOURLY)];
        let mut world = World::new(&services);

        for (number, (kind, index)) in events.into_iter().enumerate() {
            let image = services[index].0;
            match kind {
                0 => world.publish(image, &format!("good-{number}")),
                1 => world.publish(image, &format!("bad-{number}")),
                2 => drop(world.registry.insert(image.to_owned(), Err("connection refused".to_owned()))),
                3 => world.backup_error = (index == 0).then_some("the disk is full"),
                4 => world.now = world.now + 25 * MINUTE,
                5 => world.advance_rollouts(),
                _ => {
                    world.execute_next();
                }
            }
            assert!(["api", "db"].iter().any(|service| world.state.services[&name(service)].rollout.is_none()));
        }

        world.backup_error = None;
        services.iter().for_each(|(image, _)| world.publish(image, "last"));
        world.run(130);

        assert_eq!(SortedSet::from_iter(&world.started).len(), world.started.len(), "{:?}", world.started);
        for deployed in world.state.services.values() {
            assert_eq!(deployed.settled_record().unwrap().digest.as_deref(), Some("last"));
        }
    }
}
