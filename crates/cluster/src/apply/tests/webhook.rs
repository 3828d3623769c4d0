use std::collections::BTreeMap;

use orca_model::command::{Applied, Command, Entry};
use orca_model::event::{Actor, EventKind};
use orca_model::id::{Revision, ServiceName};
use orca_model::secret::{Ciphertext, DataKeyId, Opaque, Role, Scope, SealedValue, TokenId};
use orca_model::spec::gitops::GitOps;
use orca_model::spec::{Project, Settings};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::webhook::delivery::{Commit, Push};
use orca_model::webhook::repo::Branch;
use orca_model::webhook::settings::WebhookSettings;
use orca_model::webhook::*;

use crate::apply::Apply as _;
use crate::apply::put::tests::put;
use crate::plan::webhook::{PullResult, may_prune, pull_result};

const MINUTE: u64 = 60_000;

fn hex(number: u32) -> String {
    format!("{number:040x}")
}

fn commit(number: u32) -> Commit {
    Commit::new(&hex(number), "Anna", "Fix it", Timestamp(u64::from(number) * 1_000)).unwrap()
}

/// A push from one commit to another. Consecutive commits are one second apart.
fn push(before: u32, after: u32) -> Push {
    let with = (before + 1..=after).map(hex).collect();
    Push { branch: Branch::default(), repo: None, before: Some(hex(before)), commit: commit(after), with }
}

fn redeploys() -> WebhookTarget {
    WebhookTarget::Redeploy("shop/api".parse().unwrap())
}

fn webhook(target: WebhookTarget) -> Webhook {
    let nothing = Ciphertext { nonce: Opaque(vec![]), bytes: Opaque(vec![]) };
    let key = DataKeyId { scope: Scope::Cluster, version: 1 };
    Webhook {
        name: "infra".to_owned(),
        repo: "myorg/infra".parse().unwrap(),
        branch: Branch::default(),
        target,
        secret: SealedValue { key, version: 1, value: nothing },
        credential: None,
        role: Role::Deployer,
        project: None,
        created: Timestamp(1),
        by: Actor::Orca,
        progress: Progress::default(),
    }
}

struct World {
    state: State,
    id: TokenId,
    index: u64,
}

impl World {
    fn new() -> World {
        World::of(WebhookTarget::Infra { path: None })
    }

    fn of(target: WebhookTarget) -> World {
        let mut world = World { state: State::default(), id: "abcd2345".parse().unwrap(), index: 0 };
        let add = WebhookUpdate::Add { id: world.id.clone(), webhook: Box::new(webhook(target)) };
        assert!(matches!(world.apply(0, add), Applied::Done { .. }));
        world
    }

    /// A webhook for a service with this image.
    fn with_image(image: &str, version: ClusterVersion) -> World {
        let mut world = World::of(redeploys());
        world.state.version = version;
        let text = format!("[[service]]\nname = \"api\"\nimage = \"{image}\"\n");
        assert!(matches!(world.run(1, Command::PutServices(put("shop", &text))), Applied::Done { .. }));
        world
    }

    fn run(&mut self, at: u64, command: Command) -> Applied {
        self.index += 1;
        self.state.apply(self.index, Entry { at: Timestamp(at), actor: Actor::Orca, source: None, command })
    }

    fn apply(&mut self, at: u64, update: WebhookUpdate) -> Applied {
        self.run(at, Command::Webhook(Box::new(update)))
    }

    /// Completes the pending push.
    fn finish(&mut self, at: u64, ending: PushOutcome) {
        let Pending { since, commit } = self.webhook().progress.pending.clone().unwrap();
        let handled = Handled { at: Timestamp(0), commit, ending, outcome: String::new() };
        self.apply(at, WebhookUpdate::Finish { id: Some(self.id.clone()), since: Some(since), handled });
    }

    fn take(&mut self, at: u64, delivery: &str, push: Push) -> bool {
        let update = WebhookUpdate::Take { id: self.id.clone(), delivery: Some(delivery.to_owned()), push };
        matches!(self.apply(at, update), Applied::Done { .. })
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
        let update = WebhookUpdate::Edit { id: self.id.clone(), settings: Box::new(settings) };
        matches!(self.apply(at, update), Applied::Done { .. })
    }
}

#[test]
fn an_edit_keeps_a_pending_push_unless_the_source_changes() {
    let mut world = World::new();
    world.state.version = ClusterVersion::V2;
    assert!(world.take(1, "d1", push(1, 2)));
    assert!(!world.edit(2, "main", None));
    let since = |world: &World| world.webhook().progress.pending.as_ref().map(|pending| pending.since);
    let before = since(&world);
    assert!(world.edit(3, "main", Some("GIT_TOKEN")));
    assert!(since(&world) > before, "the push is retried with the new credential");
    assert!(world.edit(4, "release", None));
    assert_eq!(since(&world), None);
    // The commit is new on this branch, but a recorded delivery is still a replay.
    let to_release = || Push { branch: "release".parse().unwrap(), ..push(1, 2) };
    assert!(!world.take(5, "d1", to_release()));
    assert!(!world.take(6, "d2", push(2, 3)));
    assert!(world.take(7, "d3", to_release()));
}

#[test]
fn a_push_is_taken_once_whatever_it_is_sent_as() {
    let mut world = World::new();
    assert!(world.take(MINUTE, "a", push(1, 4)));
    assert_eq!(world.webhook().progress.pending.as_ref().unwrap().commit, Some(commit(4)));
    assert!(!world.take(MINUTE, "a", push(4, 5)), "the delivery was seen");
    assert!(!world.take(MINUTE, "b", push(1, 4)), "the commit was taken, under another id");
    assert!(!world.take(MINUTE, "c", push(1, 3)), "one that came with it");
    assert!(!world.take(MINUTE, "d", push(0, 1)), "what was there before");
    assert!(world.take(2 * MINUTE, "e", push(4, 5)));
}

#[test]
fn a_commit_is_accepted_again_until_a_new_image_is_deployed() {
    let mut world = World::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(world.take(MINUTE, "push", push(1, 2)));
    assert!(!world.take(MINUTE, "push", push(1, 2)), "the delivery was seen");
    world.finish(2 * MINUTE, PushOutcome::Ignored);
    assert!(world.take(3 * MINUTE, "lint", push(1, 2)));
    world.finish(4 * MINUTE, PushOutcome::Failed);
    assert!(world.take(5 * MINUTE, "build", push(1, 2)));
    world.finish(6 * MINUTE, PushOutcome::Done);
    assert!(!world.take(7 * MINUTE, "replay", push(1, 2)));
}

#[test]
fn the_image_of_the_previous_commit_does_not_complete_a_commit() {
    let mut world = World::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(world.take(MINUTE, "push 2", push(1, 2)));
    world.finish(2 * MINUTE, PushOutcome::Ignored);
    assert!(world.take(3 * MINUTE, "push 3", push(2, 3)));
    world.finish(4 * MINUTE, PushOutcome::Done);
    assert!(!world.take(5 * MINUTE, "build 2", push(1, 2)));
    assert!(world.take(6 * MINUTE, "build 3", push(2, 3)));
}

#[test]
fn an_image_is_awaited_for_a_day_and_only_for_a_tag_from_version_2() {
    let pinned = format!("myorg/api@sha256:{}", "0".repeat(64));
    for (image, version, minutes, is_accepted) in [
        ("myorg/api", ClusterVersion::V2, 23 * 60, true),
        ("myorg/api", ClusterVersion::V2, 25 * 60, false),
        ("myorg/api", ClusterVersion::V1, 2, false),
        (pinned.as_str(), ClusterVersion::V2, 2, false),
    ] {
        let mut world = World::with_image(image, version);
        assert!(world.take(MINUTE, "push", push(1, 2)));
        assert_eq!(world.take(minutes * MINUTE, "build", push(1, 2)), is_accepted, "{image} {version} {minutes}");
    }
}

#[test]
fn a_published_image_is_accepted_once_and_keeps_the_pending_commit() {
    let mut world = World::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(world.take(MINUTE, "push", push(1, 2)));
    let publish = WebhookUpdate::Publish { id: world.id.clone(), fingerprint: "a".to_owned() };
    assert!(matches!(world.apply(2 * MINUTE, publish.clone()), Applied::Done { .. }));
    assert!(matches!(world.apply(3 * MINUTE, publish), Applied::Unchanged { .. }));
    let pending = Pending { since: Timestamp(2 * MINUTE), commit: Some(commit(2)) };
    assert_eq!(world.webhook().progress.pending, Some(pending));
}

#[test]
fn an_image_is_new_only_if_no_earlier_revision_has_its_digest() {
    let mut world = World::with_image("myorg/api:main", ClusterVersion::V2);
    let service: ServiceName = "shop/api".parse().unwrap();
    let digests = [
        ("a", PullResult::Unchanged),
        ("a", PullResult::Unchanged),
        ("b", PullResult::New),
        ("a", PullResult::Unchanged),
    ];
    for (digest, expected) in digests {
        let deployed = world.state.services.get_mut(&service).unwrap();
        let revision = deployed.target;
        assert_eq!(pull_result(deployed, revision), PullResult::Pending);
        deployed.rollout = None;
        assert_eq!(pull_result(deployed, revision), PullResult::Unresolved);
        deployed.revisions.get_mut(&revision).unwrap().digest = Some(digest.to_owned());
        deployed.settled = Some(revision);
        assert_eq!(pull_result(deployed, revision), expected, "{revision}");
        world.run(MINUTE, Command::Restart { service: service.clone(), pull: true });
    }
    let pinned = World::with_image(&format!("myorg/api@sha256:{}", "0".repeat(64)), ClusterVersion::V2);
    assert_eq!(pull_result(&pinned.state.services[&service], Revision(1)), PullResult::Immutable);
}

#[test]
fn a_force_push_to_a_known_commit_is_accepted_once() {
    let mut world = World::new();
    world.state.version = ClusterVersion::V2;
    assert!(world.take(MINUTE, "a", push(1, 2)));
    assert!(world.take(2 * MINUTE, "b", push(2, 3)));
    world.finish(3 * MINUTE, PushOutcome::Done);
    let reset = Push { with: Vec::new(), before: Some(hex(3)), ..push(0, 1) };
    assert!(world.take(4 * MINUTE, "c", reset.clone()));
    assert!(!world.take(5 * MINUTE, "d", reset));
    assert!(!world.take(6 * MINUTE, "e", push(1, 2)), "a replay of the first push");
    assert!(world.take(7 * MINUTE, "f", push(1, 3)), "the deployed commit is restored");
}

#[test]
fn pushes_that_arrive_in_another_order_end_with_the_newest() {
    let mut world = World::of(redeploys());
    assert!(world.take(MINUTE, "c", push(12, 13)));
    for (delivery, before, after) in [("b", 11, 12), ("a", 10, 11), ("0", 1, 9)] {
        assert!(!world.take(MINUTE, delivery, push(before, after)), "{after}");
    }
    // An amended commit replaces the last one, and may have an older timestamp.
    let amended = Push { commit: Commit { at: Timestamp(1), ..commit(99) }, ..push(13, 99) };
    assert!(world.take(MINUTE, "d", amended));
}

#[test]
fn finishing_an_earlier_commit_does_not_make_it_the_newest() {
    for time in [commit(3).at, Timestamp(MINUTE)] {
        let mut world = World::with_image("myorg/api:main", ClusterVersion::V2);
        let first = Push { commit: Commit { at: time, ..commit(2) }, ..push(1, 2) };
        let newest = |world: &World| world.webhook().progress.newest.clone().unwrap().id;
        assert!(world.take(MINUTE, "push 2", first.clone()));
        assert!(world.take(2 * MINUTE, "push 3", push(2, 3)));
        let commit = Some(first.commit.clone());
        let handled = Handled { at: Timestamp(0), commit, ending: PushOutcome::Failed, outcome: String::new() };
        let (id, since) = (Some(world.id.clone()), Some(Timestamp(MINUTE)));
        world.apply(3 * MINUTE, WebhookUpdate::Finish { id, since, handled });
        assert_eq!(newest(&world), hex(3));
        assert!(world.take(4 * MINUTE, "workflow 2", Push { before: None, with: Vec::new(), ..first }));
        assert_eq!(newest(&world), hex(3));
        world.finish(5 * MINUTE, PushOutcome::Done);
        assert_eq!(newest(&world), hex(3));
    }
}

#[test]
fn a_service_with_a_build_accepts_a_new_commit_with_an_older_time() {
    let mut world = World::with_image("myorg/api:main", ClusterVersion::V2);
    assert!(world.take(MINUTE, "a", push(4, 5)));
    let workflow = Push { before: None, with: Vec::new(), ..push(1, 2) };
    assert!(!world.take(2 * MINUTE, "b", workflow.clone()));
    let deployed = world.state.services.get_mut(&"shop/api".parse().unwrap()).unwrap();
    deployed.revisions.values_mut().for_each(|record| record.spec.build = Some(Box::default()));
    assert!(world.take(3 * MINUTE, "c", workflow));
    assert!(world.webhook().progress.commits.contains(&hex(5)), "the build chooses between the two");
}

#[test]
fn a_push_to_another_branch_or_repository_does_nothing() {
    let mut world = World::new();
    assert!(!world.take(MINUTE, "a", Push { branch: "other".parse().unwrap(), ..push(1, 2) }));
    assert!(!world.take(MINUTE, "b", Push { repo: Some("myorg/app".to_owned()), ..push(1, 2) }));
    assert!(world.take(MINUTE, "c", push(1, 2)));
}

#[test]
fn a_burst_is_taken_to_its_end_and_begun_ten_times_a_minute() {
    let mut world = World::new();
    let (mut begun, mut count) = (PushThrottle::default(), 0);
    for number in 0..100 {
        let now = MINUTE + u64::from(number) * 600;
        assert!(world.take(now, &number.to_string(), push(number, number + 1)));
        if begun.wait(Timestamp(now)).is_zero() {
            begun.begin(Timestamp(now));
            count += 1;
        }
    }
    assert_eq!(world.webhook().progress.pending.as_ref().unwrap().commit, Some(commit(100)));
    assert_eq!(count, RATE_MAX);
    assert!(begun.wait(Timestamp(2 * MINUTE)).is_zero(), "the last one has its turn");
}

#[test]
fn a_clock_that_is_ahead_and_a_delivery_that_never_came_block_no_later_push() {
    for target in [WebhookTarget::Infra { path: None }, redeploys()] {
        let mut world = World::of(target);
        let made = |number, at| Commit { at: Timestamp(at), ..commit(number) };
        assert!(world.take(MINUTE, "a", Push { commit: made(2, 60 * MINUTE), ..push(1, 2) }));
        assert!(world.take(3 * MINUTE, "c", Push { commit: made(4, 3 * MINUTE), ..push(3, 4) }));
    }
}

#[test]
fn a_push_whose_repository_cannot_be_read_stays_pending_and_that_is_told_once() {
    let mut world = World::new();
    assert!(world.take(MINUTE, "a", push(1, 2)));
    let outcome = "the host is away".to_owned();
    let handled = Handled { at: Timestamp(0), commit: None, ending: PushOutcome::Failed, outcome };
    for later in 1..4 {
        let id = Some(world.id.clone());
        world.apply(MINUTE + later, WebhookUpdate::Finish { id, since: None, handled: handled.clone() });
    }
    assert_eq!(world.webhook().progress.pending.as_ref().unwrap().commit, Some(commit(2)));
    let kinds: Vec<EventKind> = world.state.events.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::WebhookCreated, EventKind::PushFailed]);
}

#[test]
fn what_is_remembered_is_bounded_and_older_commits_are_known_by_their_time() {
    let mut world = World::of(redeploys());
    for number in 0..2_000 {
        assert!(world.take(u64::from(number) * MINUTE, &number.to_string(), push(number, number + 1)));
    }
    let progress = &world.webhook().progress;
    assert!(progress.deliveries.len() <= DELIVERIES_MAX && progress.commits.len() <= COMMITS_MAX);
    assert_eq!(
        world.webhook().judge(Some("again"), &push(3, 4), Timestamp(0), ClusterVersion::V2),
        Err(Ignored::Older)
    );
}

#[test]
fn a_push_that_comes_while_another_is_carried_out_stays_pending() {
    let mut world = World::new();
    assert!(world.take(MINUTE, "a", push(1, 2)));
    assert!(world.take(MINUTE + 1, "b", push(2, 3)));
    let finish = |since, number, ending| WebhookUpdate::Finish {
        id: Some("abcd2345".parse().unwrap()),
        since: Some(Timestamp(since)),
        handled: Handled { at: Timestamp(0), commit: Some(commit(number)), ending, outcome: "deployed".to_owned() },
    };
    world.apply(MINUTE + 2, finish(MINUTE, 2, PushOutcome::Done));
    assert!(world.webhook().progress.pending.is_some());
    world.apply(MINUTE + 3, finish(MINUTE + 1, 3, PushOutcome::Done));
    assert!(world.webhook().progress.pending.is_none());
    assert_eq!(world.webhook().progress.head, Some(hex(3)));
    // Rewinding a branch changes nothing, including the commit that the next push must follow.
    world.apply(MINUTE + 4, finish(0, 1, PushOutcome::Ignored));
    assert_eq!(world.webhook().progress.head, Some(hex(3)));
    let kinds: Vec<EventKind> = world.state.events.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::WebhookCreated, EventKind::Pushed, EventKind::Pushed, EventKind::Pushed]);
}

#[test]
fn only_what_follows_is_deployed_unless_a_person_asks() {
    use Relation::{First, Follows, Precedes, Rewritten, Same};
    for relation in [First, Same, Follows, Precedes, Rewritten] {
        assert!(is_due(SyncTrigger::Person, relation, false).is_ok());
        let is_new = matches!(relation, First | Follows);
        assert_eq!(is_due(SyncTrigger::Push, relation, true).is_ok(), is_new);
        assert_eq!(is_due(SyncTrigger::Poll, relation, false).is_ok(), is_new);
    }
    assert!(is_due(SyncTrigger::Poll, Same, true).is_ok(), "what was missing may be there by now");
}

#[test]
fn nothing_is_removed_where_it_looks_like_a_mistake() {
    let text = |names: &[&str]| -> String {
        names.iter().map(|name| format!("[[service]]\nname = \"{name}\"\nimage = \"a\"\n")).collect()
    };
    let mut state = State::default();
    let command = Command::PutServices(put("shop", &text(&["a", "b", "c", "d"])));
    state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    let project = |names: &[&str]| {
        let put = put("shop", &text(names));
        Project { name: put.project, services: put.services }
    };
    assert_eq!(may_prune(&state, &project(&["a", "b", "c", "d", "e"])), Ok(false));
    assert_eq!(may_prune(&state, &project(&["a", "b"])), Ok(true));
    assert!(may_prune(&state, &project(&["a"])).unwrap_err().contains("3 of 4 services of shop"));
    let none = Project { services: BTreeMap::new(), ..project(&["a"]) };
    assert!(may_prune(&state, &none).is_err());
    let stop = Command::Stop { service: "shop/d".parse().unwrap() };
    state.apply(2, Entry { at: Timestamp(2), actor: Actor::Orca, source: None, command: stop });
    assert!(may_prune(&state, &project(&["a", "b", "c"])).unwrap_err().contains("stopped manually"));
}

#[test]
fn changing_the_polled_repository_or_directory_resets_the_progress() {
    let mut state = State::default();
    let mut at = 0;
    let mut apply = |state: &mut State, command| {
        at += 1;
        state.apply(at, Entry { at: Timestamp(at), actor: Actor::Orca, source: None, command })
    };
    let follow = |repo: &str, path: Option<&str>| {
        let path = path.map(str::to_owned);
        let gitops = GitOps { repo: Some(repo.parse().unwrap()), path, ..GitOps::default() };
        Command::SetSettings(Box::new(Settings { gitops: Some(gitops), ..Settings::default() }))
    };
    let finish = |number| {
        let outcome = "deployed".to_owned();
        let handled = Handled { at: Timestamp(0), commit: Some(commit(number)), ending: PushOutcome::Done, outcome };
        Command::Webhook(Box::new(WebhookUpdate::Finish { id: None, since: None, handled }))
    };
    assert!(matches!(apply(&mut state, finish(1)), Applied::Unchanged { .. }), "nothing is polled");
    apply(&mut state, follow("a/b", None));
    apply(&mut state, finish(1));
    let head = |state: &State| state.webhooks.polled.as_ref().unwrap().progress.head.clone();
    for (repo, path) in [("a/c", None), ("a/c", Some("prod"))] {
        assert_eq!(head(&state), Some(hex(1)));
        apply(&mut state, follow(repo, path));
        apply(&mut state, Command::Webhook(Box::new(WebhookUpdate::Ask { id: None })));
        assert_eq!(head(&state), None);
        apply(&mut state, finish(1));
    }
}
