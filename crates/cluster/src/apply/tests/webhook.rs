use std::collections::BTreeMap;

use orca_model::command::{Applied, Command, Entry};
use orca_model::event::{Actor, EventKind};
use orca_model::secret::{Ciphertext, DataKeyId, Opaque, Role, Scope, SealedValue, TokenId};
use orca_model::spec::gitops::GitOps;
use orca_model::spec::{Project, Settings};
use orca_model::state::State;
use orca_model::time::Timestamp;
use orca_model::webhook::delivery::{Commit, Push};
use orca_model::webhook::repo::Branch;
use orca_model::webhook::*;

use crate::apply::Apply as _;
use crate::plan::webhook::may_prune;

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

    fn apply(&mut self, at: u64, update: WebhookUpdate) -> Applied {
        self.index += 1;
        let command = Command::Webhook(Box::new(update));
        self.state.apply(self.index, Entry { at: Timestamp(at), actor: Actor::Orca, source: None, command })
    }

    fn take(&mut self, at: u64, delivery: &str, push: Push) -> bool {
        let update = WebhookUpdate::Take { id: self.id.clone(), delivery: Some(delivery.to_owned()), push };
        matches!(self.apply(at, update), Applied::Done { .. })
    }

    fn webhook(&self) -> &Webhook {
        &self.state.webhooks.hooks[&self.id]
    }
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
    assert_eq!(world.webhook().judge(Some("again"), &push(3, 4)), Err(Ignored::Older));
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
    use crate::apply::put::tests::put;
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
