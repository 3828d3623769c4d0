use orca_model::collections::SortedMap;
use orca_model::command::{Command, CommandResult, Entry};
use orca_model::event::{Actor, EventKind};
use orca_model::git::gitops::GitOps;
use orca_model::git::repo::Branch;
use orca_model::git::webhook::delivery::{Commit, Push};
use orca_model::git::webhook::filter::EventFilter;
use orca_model::git::webhook::settings::WebhookSettings;
use orca_model::git::webhook::*;
use orca_model::id::{NodeId, Revision, ServiceName};
use orca_model::rights::Rights;
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Role, Scope, SealedValue, TokenId};
use orca_model::spec::{Project, Settings};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;

use crate::apply::Apply as _;
use crate::apply::put::tests::put;
use crate::git::plan::{PullResult, may_prune, pull_result};

const MINUTE: u64 = 60_000;

fn commit_id(number: u32) -> String {
    format!("{number:040x}")
}

fn commit(number: u32) -> Commit {
    Commit::new(&commit_id(number), "Anna", "Fix it", Timestamp(u64::from(number) * 1_000)).unwrap()
}

/// A push from one commit to another. Consecutive commits are one second apart.
fn push(before: u32, after: u32) -> Push {
    let with = (before + 1..=after).map(commit_id).collect();
    Push {
        branch: Branch::default(),
        repo: None,
        before: Some(commit_id(before)),
        commit: commit(after),
        commit_ids: with,
    }
}

fn redeploy_target() -> WebhookTarget {
    WebhookTarget::Redeploy("shop/api".parse().unwrap())
}

fn webhook(target: WebhookTarget) -> Webhook {
    let ciphertext = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
    let key = DataKeyId { scope: Scope::Cluster, version: 1 };
    Webhook {
        name: "infra".to_owned(),
        repo: "myorg/infra".parse().unwrap(),
        branch: Branch::default(),
        target,
        filter: EventFilter::default(),
        secret: SealedValue { key, version: 1, value: ciphertext },
        credential: None,
        status_reporting: status::StatusReporting::Automatic,
        role: Role::Deployer,
        project: None,
        is_confirmed: false,
        created: Timestamp(1),
        by: Actor::Orca,
        progress: Progress::default(),
    }
}

struct Fixture {
    state: State,
    id: TokenId,
    index: u64,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with_target(WebhookTarget::Infra { path: None })
    }

    fn with_target(target: WebhookTarget) -> Fixture {
        let mut fixture = Fixture { state: State::default(), id: "abcd2345".parse().unwrap(), index: 0 };
        let add = WebhookUpdate::Add { id: fixture.id.clone(), webhook: Box::new(webhook(target)) };
        assert!(matches!(fixture.apply(0, add), CommandResult::Done { .. }));
        fixture
    }

    /// A webhook for a service with this image.
    fn with_image(image: &str, version: ClusterVersion) -> Fixture {
        let mut fixture = Fixture::with_target(redeploy_target());
        fixture.state.version = version;
        let text = format!("[[service]]\nname = \"api\"\nimage = \"{image}\"\n");
        assert!(matches!(fixture.run(1, Command::PutServices(put("shop", &text))), CommandResult::Done { .. }));
        fixture
    }

    fn run(&mut self, at: u64, command: Command) -> CommandResult {
        self.index += 1;
        self.state.apply(self.index, Entry { at: Timestamp(at), actor: Actor::Orca, source: None, command })
    }

    fn apply(&mut self, at: u64, update: WebhookUpdate) -> CommandResult {
        self.run(at, Command::Webhook(Box::new(update)))
    }

    /// Completes the pending push.
    fn finish(&mut self, at: u64, ending: PushOutcome) {
        let PendingPush { since, commit } = self.webhook().progress.pending.clone().unwrap();
        let handled =
            PushResult { at: Timestamp(0), commit, status: ending, failed_after_apply: false, summary: String::new() };
        self.apply(
            at,
            WebhookUpdate::Finish { end: None, projects: None, id: Some(self.id.clone()), since: Some(since), handled },
        );
    }

    fn receive_push(&mut self, at: u64, delivery: &str, push: Push) -> bool {
        let update = WebhookUpdate::AcceptPush { id: self.id.clone(), delivery: Some(delivery.to_owned()), push };
        matches!(self.apply(at, update), CommandResult::Done { .. })
    }

    fn webhook(&self) -> &Webhook {
        &self.state.webhooks.hooks[&self.id]
    }

    /// Returns whether the webhook has changed.
    fn edit(&mut self, at: u64, branch: &str, credential: Option<&str>) -> bool {
        let settings = WebhookSettings {
            repo: self.webhook().repo.clone(),
            branch: branch.parse().unwrap(),
            path: None,
            credential: credential.map(|name| name.parse().unwrap()),
            role: Role::Deployer,
        };
        let update =
            WebhookUpdate::Edit { id: self.id.clone(), settings: Box::new(settings), keeps_confirmation: false };
        matches!(self.apply(at, update), CommandResult::Done { .. })
    }
}

fn pending_since(fixture: &Fixture) -> Option<Timestamp> {
    fixture.webhook().progress.pending.as_ref().map(|pending| pending.since)
}

fn push_to_release() -> Push {
    Push { branch: "release".parse().unwrap(), ..push(1, 2) }
}

#[test]
fn an_edit_keeps_a_pending_push_unless_the_source_changes() {
    let mut fixture = Fixture::new();
    fixture.state.version = ClusterVersion::V2;
    assert!(fixture.receive_push(1, "d1", push(1, 2)));
    assert!(!fixture.edit(2, "main", None));

    let before = pending_since(&fixture);
    assert!(fixture.edit(3, "main", Some("GIT_TOKEN")));
    assert!(pending_since(&fixture) > before, "the push is retried with the new credential");
    assert!(fixture.edit(4, "release", None));
    assert_eq!(pending_since(&fixture), None);

    // The commit is new on this branch, but a recorded delivery is still a replay.
    assert!(!fixture.receive_push(5, "d1", push_to_release()));
    assert!(!fixture.receive_push(6, "d2", push(2, 3)));
    assert!(fixture.receive_push(7, "d3", push_to_release()));
}

#[test]
fn a_push_is_accepted_once_under_any_delivery_id() {
    let mut fixture = Fixture::new();
    assert!(fixture.receive_push(MINUTE, "a", push(1, 4)));
    assert_eq!(fixture.webhook().progress.pending.as_ref().unwrap().commit, Some(commit(4)));
    assert!(!fixture.receive_push(MINUTE, "a", push(4, 5)), "the delivery was seen");
    assert!(!fixture.receive_push(MINUTE, "b", push(1, 4)), "the commit was accepted under another delivery ID");
    assert!(!fixture.receive_push(MINUTE, "c", push(1, 3)), "the commit was part of the first push");
    assert!(!fixture.receive_push(MINUTE, "d", push(0, 1)), "the commit precedes the first push");
    assert!(fixture.receive_push(2 * MINUTE, "e", push(4, 5)));
}

#[test]
fn a_commit_is_accepted_again_until_a_new_image_is_deployed() {
    let mut fixture = Fixture::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(fixture.receive_push(MINUTE, "push", push(1, 2)));
    assert!(!fixture.receive_push(MINUTE, "push", push(1, 2)), "the delivery was seen");
    fixture.finish(2 * MINUTE, PushOutcome::Ignored);
    assert!(fixture.receive_push(3 * MINUTE, "lint", push(1, 2)));
    fixture.finish(4 * MINUTE, PushOutcome::Failed);
    assert!(fixture.receive_push(5 * MINUTE, "build", push(1, 2)));
    fixture.finish(6 * MINUTE, PushOutcome::Done);
    assert!(!fixture.receive_push(7 * MINUTE, "replay", push(1, 2)));
}

#[test]
fn a_commit_still_awaits_its_image_after_the_previous_commits_image_is_deployed() {
    let mut fixture = Fixture::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(fixture.receive_push(MINUTE, "push 2", push(1, 2)));
    fixture.finish(2 * MINUTE, PushOutcome::Ignored);
    assert!(fixture.receive_push(3 * MINUTE, "push 3", push(2, 3)));
    fixture.finish(4 * MINUTE, PushOutcome::Done);
    assert!(!fixture.receive_push(5 * MINUTE, "build 2", push(1, 2)));
    assert!(fixture.receive_push(6 * MINUTE, "build 3", push(2, 3)));
}

#[test]
fn from_cluster_version_2_a_commit_is_accepted_again_for_a_day_unless_the_image_is_pinned() {
    let pinned = format!("myorg/api@sha256:{}", "0".repeat(64));
    for (image, version, minutes, is_accepted) in [
        ("myorg/api", ClusterVersion::V2, 23 * 60, true),
        ("myorg/api", ClusterVersion::V2, 25 * 60, false),
        ("myorg/api", ClusterVersion::V1, 2, false),
        (pinned.as_str(), ClusterVersion::V2, 2, false),
    ] {
        let mut fixture = Fixture::with_image(image, version);
        assert!(fixture.receive_push(MINUTE, "push", push(1, 2)));
        assert_eq!(
            fixture.receive_push(minutes * MINUTE, "build", push(1, 2)),
            is_accepted,
            "{image} {version} {minutes}"
        );
    }
}

#[test]
fn a_published_image_is_accepted_once_and_keeps_the_pending_commit() {
    let mut fixture = Fixture::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(fixture.receive_push(MINUTE, "push", push(1, 2)));
    let publish = WebhookUpdate::Publish { id: fixture.id.clone(), fingerprint: "a".to_owned() };
    assert!(matches!(fixture.apply(2 * MINUTE, publish.clone()), CommandResult::Done { .. }));
    assert!(matches!(fixture.apply(3 * MINUTE, publish), CommandResult::Unchanged { .. }));
    let pending = PendingPush { since: Timestamp(2 * MINUTE), commit: Some(commit(2)) };
    assert_eq!(fixture.webhook().progress.pending, Some(pending));
}

#[test]
fn an_image_is_new_only_if_no_earlier_revision_has_its_digest() {
    let mut fixture = Fixture::with_image("myorg/api:main", ClusterVersion::V2);
    let service: ServiceName = "shop/api".parse().unwrap();
    let digests = [
        ("a", PullResult::Unchanged),
        ("a", PullResult::Unchanged),
        ("b", PullResult::New),
        ("a", PullResult::Unchanged),
    ];

    for (digest, expected) in digests {
        let deployed = fixture.state.services.get_mut(&service).unwrap();
        let revision = deployed.target;
        assert_eq!(pull_result(deployed, revision), PullResult::Pending);
        deployed.rollout = None;
        assert_eq!(pull_result(deployed, revision), PullResult::Unresolved);
        deployed.revisions.get_mut(&revision).unwrap().digest = Some(digest.to_owned());
        deployed.settled = Some(revision);
        assert_eq!(pull_result(deployed, revision), expected, "{revision}");
        fixture.run(MINUTE, Command::Restart { service: service.clone(), pull: true });
    }

    let pinned = Fixture::with_image(&format!("myorg/api@sha256:{}", "0".repeat(64)), ClusterVersion::V2);
    assert_eq!(pull_result(&pinned.state.services[&service], Revision(1)), PullResult::Immutable);
}

#[test]
fn a_force_push_to_a_known_commit_is_accepted_once() {
    let mut fixture = Fixture::new();
    fixture.state.version = ClusterVersion::V2;
    assert!(fixture.receive_push(MINUTE, "a", push(1, 2)));
    assert!(fixture.receive_push(2 * MINUTE, "b", push(2, 3)));
    fixture.finish(3 * MINUTE, PushOutcome::Done);
    let reset = Push { commit_ids: Vec::new(), before: Some(commit_id(3)), ..push(0, 1) };
    assert!(fixture.receive_push(4 * MINUTE, "c", reset.clone()));
    assert!(!fixture.receive_push(5 * MINUTE, "d", reset));
    assert!(!fixture.receive_push(6 * MINUTE, "e", push(1, 2)), "a replay of the first push");
    assert!(fixture.receive_push(7 * MINUTE, "f", push(1, 3)), "the deployed commit is restored");
}

#[test]
fn pushes_that_arrive_in_another_order_end_with_the_newest() {
    let mut fixture = Fixture::with_target(redeploy_target());
    assert!(fixture.receive_push(MINUTE, "c", push(12, 13)));
    for (delivery, before, after) in [("b", 11, 12), ("a", 10, 11), ("0", 1, 9)] {
        assert!(!fixture.receive_push(MINUTE, delivery, push(before, after)), "{after}");
    }
    // An amended commit replaces the last one, and may have an older timestamp.
    let amended = Push { commit: Commit { at: Timestamp(1), ..commit(99) }, ..push(13, 99) };
    assert!(fixture.receive_push(MINUTE, "d", amended));
}

fn newest_commit(fixture: &Fixture) -> String {
    fixture.webhook().progress.newest.clone().unwrap().id
}

#[test]
fn a_refused_commit_is_retried_and_one_whose_rollout_failed_is_not() {
    for failed_after_apply in [false, true] {
        let mut fixture = Fixture::with_image("myorg/api:main", ClusterVersion::V3);
        let commit = Some(commit(2));
        let handled = PushResult {
            at: Timestamp(0),
            commit,
            status: PushOutcome::Failed,
            summary: String::new(),
            failed_after_apply,
        };
        let id = Some(fixture.id.clone());
        fixture.apply(MINUTE, WebhookUpdate::Finish { end: None, projects: None, id, since: None, handled });
        assert_eq!(fixture.webhook().progress.has_failed(), !failed_after_apply);
    }
}

#[test]
fn finishing_an_earlier_commit_does_not_make_it_the_newest() {
    for time in [commit(3).at, Timestamp(MINUTE)] {
        let mut fixture = Fixture::with_image("myorg/api:main", ClusterVersion::V2);
        let first = Push { commit: Commit { at: time, ..commit(2) }, ..push(1, 2) };
        assert!(fixture.receive_push(MINUTE, "push 2", first.clone()));
        assert!(fixture.receive_push(2 * MINUTE, "push 3", push(2, 3)));
        let commit = Some(first.commit.clone());
        let handled = PushResult {
            at: Timestamp(0),
            commit,
            status: PushOutcome::Failed,
            failed_after_apply: false,
            summary: String::new(),
        };
        let id = Some(fixture.id.clone());
        let since = Some(Timestamp(MINUTE));
        fixture.apply(3 * MINUTE, WebhookUpdate::Finish { end: None, projects: None, id, since, handled });
        assert_eq!(newest_commit(&fixture), commit_id(3));
        assert!(fixture.receive_push(4 * MINUTE, "workflow 2", Push { before: None, commit_ids: Vec::new(), ..first }));
        assert_eq!(newest_commit(&fixture), commit_id(3));
        fixture.finish(5 * MINUTE, PushOutcome::Done);
        assert_eq!(newest_commit(&fixture), commit_id(3));
    }
}

#[test]
fn a_service_with_a_build_accepts_a_new_commit_with_an_older_time() {
    let mut fixture = Fixture::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(fixture.receive_push(MINUTE, "a", push(4, 5)));
    let workflow = Push { before: None, commit_ids: Vec::new(), ..push(1, 2) };
    assert!(!fixture.receive_push(2 * MINUTE, "b", workflow.clone()));
    let deployed = fixture.state.services.get_mut(&"shop/api".parse().unwrap()).unwrap();
    deployed.revisions.values_mut().for_each(|record| record.spec.build = Some(Box::default()));
    assert!(fixture.receive_push(3 * MINUTE, "c", workflow));
    assert!(fixture.webhook().progress.commits.contains(&commit_id(5)), "the build chooses between the two");
}

#[test]
fn a_push_to_another_branch_or_repository_does_nothing() {
    let mut fixture = Fixture::new();
    assert!(!fixture.receive_push(MINUTE, "a", Push { branch: "other".parse().unwrap(), ..push(1, 2) }));
    assert!(!fixture.receive_push(MINUTE, "b", Push { repo: Some("myorg/app".to_owned()), ..push(1, 2) }));
    assert!(fixture.receive_push(MINUTE, "c", push(1, 2)));
}

#[test]
fn a_burst_keeps_its_last_push_and_starts_ten_syncs_a_minute() {
    let mut fixture = Fixture::new();
    let mut throttle = PushThrottle::default();
    let mut count = 0;
    for number in 0..100 {
        let now = MINUTE + u64::from(number) * 600;
        assert!(fixture.receive_push(now, &number.to_string(), push(number, number + 1)));
        if throttle.wait(Timestamp(now)).is_zero() {
            throttle.begin(Timestamp(now));
            count += 1;
        }
    }
    assert_eq!(fixture.webhook().progress.pending.as_ref().unwrap().commit, Some(commit(100)));
    assert_eq!(count, RATE_MAX);
    assert!(throttle.wait(Timestamp(2 * MINUTE)).is_zero(), "the last push can start");
}

fn commit_at(number: u32, at: u64) -> Commit {
    Commit { at: Timestamp(at), ..commit(number) }
}

#[test]
fn a_future_commit_time_or_a_lost_delivery_does_not_block_later_pushes() {
    for target in [WebhookTarget::Infra { path: None }, redeploy_target()] {
        let mut fixture = Fixture::with_target(target);
        assert!(fixture.receive_push(MINUTE, "a", Push { commit: commit_at(2, 60 * MINUTE), ..push(1, 2) }));
        assert!(fixture.receive_push(3 * MINUTE, "c", Push { commit: commit_at(4, 3 * MINUTE), ..push(3, 4) }));
    }
}

#[test]
fn a_push_to_an_unreadable_repository_stays_pending_and_is_reported_once() {
    let mut fixture = Fixture::new();
    assert!(fixture.receive_push(MINUTE, "a", push(1, 2)));
    let outcome = "the host is away".to_owned();
    let handled = PushResult {
        at: Timestamp(0),
        commit: None,
        status: PushOutcome::Failed,
        failed_after_apply: false,
        summary: outcome,
    };

    for later in 1..4 {
        let id = Some(fixture.id.clone());
        fixture.apply(
            MINUTE + later,
            WebhookUpdate::Finish { end: None, projects: None, id, since: None, handled: handled.clone() },
        );
    }
    assert_eq!(fixture.webhook().progress.pending.as_ref().unwrap().commit, Some(commit(2)));

    let kinds: Vec<EventKind> = fixture.state.events.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::WebhookCreated, EventKind::PushFailed]);
}

#[test]
fn the_push_history_is_bounded_and_older_commits_are_recognized_by_time() {
    let mut fixture = Fixture::with_target(redeploy_target());
    for number in 0..2_000 {
        assert!(fixture.receive_push(u64::from(number) * MINUTE, &number.to_string(), push(number, number + 1)));
    }
    let progress = &fixture.webhook().progress;
    assert!(progress.deliveries.len() <= DELIVERIES_MAX && progress.commits.len() <= COMMITS_MAX);
    assert_eq!(
        fixture.webhook().check_push(Some("again"), &push(3, 4), Timestamp(0), ClusterVersion::V2),
        Err(IgnoreReason::Older)
    );
}

fn finish_update(since: u64, number: u32, ending: PushOutcome) -> WebhookUpdate {
    WebhookUpdate::Finish {
        end: None,
        projects: None,
        id: Some("abcd2345".parse().unwrap()),
        since: Some(Timestamp(since)),
        handled: PushResult {
            at: Timestamp(0),
            commit: Some(commit(number)),
            status: ending,
            failed_after_apply: false,
            summary: "deployed".to_owned(),
        },
    }
}

#[test]
fn a_push_that_arrives_during_a_sync_stays_pending() {
    let mut fixture = Fixture::new();
    assert!(fixture.receive_push(MINUTE, "a", push(1, 2)));
    assert!(fixture.receive_push(MINUTE + 1, "b", push(2, 3)));

    fixture.apply(MINUTE + 2, finish_update(MINUTE, 2, PushOutcome::Done));
    assert!(fixture.webhook().progress.pending.is_some());
    fixture.apply(MINUTE + 3, finish_update(MINUTE + 1, 3, PushOutcome::Done));
    assert!(fixture.webhook().progress.pending.is_none());
    assert_eq!(fixture.webhook().progress.head, Some(commit_id(3)));

    // Rewinding a branch changes nothing, including the commit that the next push must follow.
    fixture.apply(MINUTE + 4, finish_update(0, 1, PushOutcome::Ignored));
    assert_eq!(fixture.webhook().progress.head, Some(commit_id(3)));

    let kinds: Vec<EventKind> = fixture.state.events.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::WebhookCreated, EventKind::Pushed, EventKind::Pushed, EventKind::Pushed]);
}

#[test]
fn only_descendant_commits_are_deployed_unless_a_user_requests_a_sync() {
    use CommitRelation::{First, Follows, Precedes, Rewritten, Same};
    for relation in [First, Same, Follows, Precedes, Rewritten] {
        assert!(check_deploy_needed(SyncTrigger::Manual, relation, false).is_ok());
        let is_new = matches!(relation, First | Follows);
        assert_eq!(check_deploy_needed(SyncTrigger::Push, relation, true).is_ok(), is_new);
        assert_eq!(check_deploy_needed(SyncTrigger::Poll, relation, false).is_ok(), is_new);
    }
    assert!(check_deploy_needed(SyncTrigger::Poll, Same, true).is_ok(), "a missing prerequisite may exist by now");
}

fn services_file(names: &[&str]) -> String {
    names.iter().map(|name| format!("[[service]]\nname = \"{name}\"\nimage = \"a\"\n")).collect()
}

fn project(names: &[&str]) -> Project {
    let put = put("shop", &services_file(names));
    Project::new(put.project, put.services)
}

#[test]
fn pruning_is_refused_when_it_is_probably_a_mistake() {
    let mut state = State::default();
    let command = Command::PutServices(put("shop", &services_file(&["a", "b", "c", "d"])));
    state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    assert_eq!(may_prune(&state, &project(&["a", "b", "c", "d", "e"])), Ok(false));
    assert_eq!(may_prune(&state, &project(&["a", "b"])), Ok(true));
    assert!(may_prune(&state, &project(&["a"])).unwrap_err().contains("3 of 4 services of shop"));

    let empty_project = Project { services: SortedMap::new(), ..project(&["a"]) };
    assert!(may_prune(&state, &empty_project).is_err());
    let stop = Command::Stop { service: "shop/d".parse().unwrap() };
    state.apply(2, Entry { at: Timestamp(2), actor: Actor::Orca, source: None, command: stop });
    assert!(may_prune(&state, &project(&["a", "b", "c"])).unwrap_err().contains("stopped manually"));
}

fn set_gitops(repo: &str, path: Option<&str>) -> Command {
    let path = path.map(str::to_owned);
    let gitops = GitOps { repo: Some(repo.parse().unwrap()), path, ..GitOps::default() };
    Command::SetSettings(Box::new(Settings { gitops: Some(gitops), ..Settings::default() }))
}

fn finish_poll(number: u32) -> Command {
    let outcome = "deployed".to_owned();
    let handled = PushResult {
        at: Timestamp(0),
        commit: Some(commit(number)),
        status: PushOutcome::Done,
        failed_after_apply: false,
        summary: outcome,
    };
    Command::Webhook(Box::new(WebhookUpdate::Finish { end: None, projects: None, id: None, since: None, handled }))
}

fn polled_head(state: &State) -> Option<String> {
    state.webhooks.polled.as_ref().unwrap().progress.head.clone()
}

fn apply_next(state: &mut State, command: Command) -> CommandResult {
    let index = state.generation.0 + 1;
    state.apply(index, Entry { at: Timestamp(index), actor: Actor::Orca, source: None, command })
}

#[test]
fn changing_the_polled_repository_or_directory_resets_the_progress() {
    let mut state = State::default();

    assert!(matches!(apply_next(&mut state, finish_poll(1)), CommandResult::Unchanged { .. }), "nothing is polled");

    apply_next(&mut state, set_gitops("a/b", None));
    apply_next(&mut state, finish_poll(1));
    for (repo, path) in [("a/c", None), ("a/c", Some("prod"))] {
        assert_eq!(polled_head(&state), Some(commit_id(1)));
        apply_next(&mut state, set_gitops(repo, path));
        apply_next(&mut state, Command::Webhook(Box::new(WebhookUpdate::RequestSync { id: None })));
        assert_eq!(polled_head(&state), None);
        apply_next(&mut state, finish_poll(1));
    }
}

/// An admin webhook of project `shop`, after a request to confirm it.
fn confirmed_fixture(target: WebhookTarget) -> Fixture {
    let mut fixture = Fixture::with_target(target);
    let stored = fixture.state.webhooks.hooks.get_mut(&fixture.id).unwrap();
    stored.role = Role::Admin;
    stored.project = Some("shop".parse().unwrap());
    assert!(fixture.webhook().rights().is_limited());

    fixture.apply(1, WebhookUpdate::Confirm { id: fixture.id.clone() });
    fixture
}

#[test]
fn only_the_webhook_of_a_service_gains_rights_from_a_confirmation() {
    assert_eq!(confirmed_fixture(redeploy_target()).webhook().rights(), Rights::CLUSTER_ADMIN);

    let previews = WebhookTarget::Previews { project: "shop".parse().unwrap(), path: None, rules: Default::default() };
    for target in [WebhookTarget::Infra { path: None }, previews] {
        assert!(confirmed_fixture(target).webhook().rights().is_limited());
    }
}

#[test]
fn a_confirmation_survives_only_an_edit_that_keeps_it_and_the_admin_role() {
    for (branch, role, keeps_confirmation, is_confirmed) in [
        ("release", Role::Admin, true, true),
        ("release", Role::Admin, false, false),
        ("main", Role::Deployer, true, false),
        ("main", Role::Admin, false, true),
    ] {
        let mut fixture = confirmed_fixture(redeploy_target());
        let repo = fixture.webhook().repo.clone();
        let settings =
            Box::new(WebhookSettings { repo, branch: branch.parse().unwrap(), path: None, credential: None, role });

        fixture.apply(2, WebhookUpdate::Edit { id: fixture.id.clone(), settings, keeps_confirmation });
        assert_eq!(fixture.webhook().is_confirmed, is_confirmed, "{branch} {role:?} {keeps_confirmation}");
    }
}

#[test]
fn the_token_for_commit_statuses_does_not_follow_an_edit_to_another_host() {
    for (repo, keeps_token) in [("myorg/other", true), ("https://git.example.com/myorg/infra", false)] {
        let mut fixture = confirmed_fixture(redeploy_target());
        let reporting = status::StatusReporting::Credential("STATUS_TOKEN".parse().unwrap());
        fixture.apply(2, WebhookUpdate::SetStatusReporting { id: Some(fixture.id.clone()), reporting });

        let settings = Box::new(WebhookSettings {
            repo: repo.parse().unwrap(),
            branch: Branch::default(),
            path: None,
            credential: None,
            role: Role::Deployer,
        });
        fixture.apply(3, WebhookUpdate::Edit { id: fixture.id.clone(), settings, keeps_confirmation: false });
        assert_eq!(fixture.webhook().status_credential().is_some(), keeps_token, "{repo}");
    }
}

/// The status of each record, oldest first.
fn record_statuses(state: &State) -> Vec<&'static str> {
    let statuses =
        state.operations.pushes.values().map(|record| match (&record.start, &record.result, record.failure) {
            (None, None, _) => "queued",
            (Some(_), None, _) => "running",
            (_, Some(_), None) => "done",
            (_, Some(_), Some(_)) => "superseded",
        });
    statuses.collect()
}

fn start_pending_push(fixture: &mut Fixture, at: u64, server: u64) {
    let PendingPush { since, commit } = fixture.webhook().progress.pending.clone().unwrap();
    let id = Some(fixture.id.clone());
    fixture.apply(at, WebhookUpdate::StartPush { id, since: Some(since), commit, server: NodeId(server) });
}

#[test]
fn every_record_of_a_push_ends_even_if_no_leader_finishes_it() {
    let mut fixture = Fixture::new();
    fixture.receive_push(1, "a", push(0, 1));
    assert!(fixture.state.operations.pushes.is_empty(), "the previous release would drop the record");

    fixture.state.version = ClusterVersion::NEWEST;
    start_pending_push(&mut fixture, 2, 1);
    start_pending_push(&mut fixture, 3, 2);
    let start = fixture.state.operations.pushes.values().next().unwrap().start.unwrap();
    assert_eq!((start.at, start.server), (Timestamp(2), NodeId(2)), "the next leader continues the record");

    fixture.receive_push(4, "b", push(1, 2));
    fixture.receive_push(5, "c", push(2, 3));
    assert_eq!(record_statuses(&fixture.state), ["running", "superseded", "queued"]);

    start_pending_push(&mut fixture, 6, 3);
    assert_eq!(record_statuses(&fixture.state), ["superseded", "superseded", "running"]);
    fixture.edit(7, "other", None);
    assert_eq!(record_statuses(&fixture.state), ["superseded"; 3]);

    fixture.apply(8, WebhookUpdate::RequestSync { id: Some(fixture.id.clone()) });
    fixture.apply(9, WebhookUpdate::Remove { id: fixture.id.clone() });
    assert_eq!(record_statuses(&fixture.state), ["superseded"; 4]);
}

#[test]
fn old_records_are_deleted_except_the_last_deployed_push_of_a_webhook() {
    let mut fixture = Fixture::new();
    fixture.state.version = ClusterVersion::NEWEST;
    fixture.receive_push(1, "first", push(0, 1));
    let operation = fixture.state.operations.last_id;
    let projects = SortedMap::from([("shop".parse().unwrap(), record::ProjectResult::done(String::new()))]);
    let end = Some(Box::new(record::PushEnd { operation, failure: None, projects }));
    let handled = PushResult {
        at: Timestamp(0),
        commit: None,
        status: PushOutcome::Done,
        summary: String::new(),
        failed_after_apply: false,
    };
    let id = Some(fixture.id.clone());
    fixture.apply(2, WebhookUpdate::Finish { id, since: Some(Timestamp(1)), handled, projects: None, end });

    for number in 2..100 {
        fixture.receive_push(MINUTE + u64::from(number), &number.to_string(), push(number - 1, number));
    }
    let statuses = record_statuses(&fixture.state);
    assert_eq!((statuses[0], statuses.len()), ("done", record::FINISHED_PUSHES_KEPT + 2));
}
