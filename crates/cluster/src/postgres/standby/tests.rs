//! Tests the transitions between the modes of a PostgreSQL primary and its standby.
//!
//! A pair starts in the mode `Alone`, in which the primary does not wait for the standby. When the standby has caught
//! up, the mode becomes `Joining`, and commits wait for it. The primary then passes the *barrier*, which proves that
//! the standby also has all earlier commits, and the mode becomes `Protected`. `Switching` is a planned exchange of
//! roles.
//!
//! A change of the mode or the roles starts a new *epoch*, and reports of other epochs are ignored. The tests therefore
//! call [`Fixture::observe`] again after a transition.
//!
//! A *copy* is the data of one of the two servers. A copy that is no longer in use is *retained* until it expires. Its
//! *label* on the disk has its history, by which a cluster with a restored state recognizes it.

use std::sync::Arc;

use orca_model::collections::SortedMap;
use orca_model::command::{Announcement, Command, CommandResult, NewNode};
use orca_model::desired::labels_on;
use orca_model::event::EventKind;
use orca_model::postgres::standby::report::Lsn;
use orca_model::postgres::standby::step::StandbyRequest;
use orca_model::report::replica::{NodeReport, Phase, ReplicaReport};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::state::State;
use orca_model::version::ClusterVersion;
use orca_model::volume::command::{NewCopy, VolumeUpdate};
use orca_model::volume::label::FoundCopy;
use orca_model::volume::step::VolumeStep;
use orca_model::volume::{Location, REPLACED_VOLUME_RETENTION, RetainedReason};

use super::*;
use crate::apply::node::bootstrap_restored_cluster;
use crate::apply::service::tests::deploy;
use crate::inventory::Inventory;
use crate::volume::copy_selection::alternative_copies;
use crate::{testing, volume};

const DB: &str = "[[service]]\nname = \"db\"\nimage = \"postgres:18\"\nport = 5432\n\
                  volume = { name = \"data\", path = \"/var/lib/postgresql\" }\n";
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
/// A standby that is streaming from its primary.
const FOLLOWING: ServerState = ServerState::Standby { is_streaming: true, replayed: None };
/// Bounds the plans that follow one change, so that a planner that never finishes fails the test.
const PLANS_MAX: usize = 20;

/// A database on three nodes. The tests supply the reports, and the steps that the rollout would take.
struct Fixture {
    state: State,
    reports: SortedMap<NodeId, NodeReport>,
    now: Timestamp,
}

fn data() -> VolumeName {
    "shop/data".parse().unwrap()
}

fn db() -> ServiceName {
    "shop/db".parse().unwrap()
}

fn new_node(name: &str) -> NewNode {
    NewNode::server(name, format!("{name}:1"), SealingPublicKey(OpaqueBytes(name.as_bytes().to_vec())))
}

/// A running primary that has not passed the barrier. `link` is the state of its connection to the standby.
fn primary(link: Link) -> ServerState {
    ServerState::Primary { accepts_clients: true, link, has_passed_barrier: false }
}

fn primary_after_barrier(link: Link) -> ServerState {
    ServerState::Primary { accepts_clients: true, link, has_passed_barrier: true }
}

impl Fixture {
    /// The primary is on n1, and the standby on n2 has no data yet.
    fn copying() -> Fixture {
        let state = State { version: ClusterVersion::V3, ..State::default() };
        let reports = [N1, N2, N3].map(|node| (node, NodeReport::default())).into();
        let mut fixture = Fixture { state, reports, now: Timestamp(1_000_000) };
        for name in ["n1", "n2", "n3"] {
            fixture.apply(Command::Admit(new_node(name)));
        }

        deploy(&mut fixture.state, "shop", &format!("{DB}standby = true\n"));
        fixture.step(Step::Place { service: db(), node: N1 });
        fixture.step(Step::Volume { volume: data(), step: VolumeStep::Found });
        fixture.step(StandbyStep::Create { service: db().service, node: N2, system_id: 7 }.on(&data()));
        fixture.step(Step::PlaceStandby { service: db(), node: N2 });
        fixture
    }

    fn joining() -> Fixture {
        let mut fixture = Fixture::copying();
        fixture.observe(primary(Link::CaughtUp), FOLLOWING);
        assert_eq!(fixture.settle(), Mode::Joining);
        fixture
    }

    fn protected() -> Fixture {
        let mut fixture = Fixture::joining();
        fixture.observe(primary_after_barrier(Link::CaughtUp), FOLLOWING);
        assert_eq!(fixture.settle(), Mode::Protected);
        fixture.observe(primary_after_barrier(Link::CaughtUp), FOLLOWING);
        fixture
    }

    fn switching() -> Fixture {
        let mut fixture = Fixture::protected();
        assert_eq!(fixture.view(|view| check_switchover(view, &db())), Ok(()));
        assert!(fixture.request(StandbyRequest::Switchover));
        fixture
    }

    fn record(&self) -> &VolumeRecord {
        &self.state.volumes[&data()]
    }

    fn try_apply(&mut self, command: Command) -> bool {
        matches!(testing::apply(&mut self.state, self.now, command), CommandResult::Done { .. })
    }

    fn apply(&mut self, command: Command) {
        assert!(self.try_apply(command));
    }

    fn step(&mut self, step: Step) {
        self.apply(Command::ApplyPlan { parent: self.state.generation, steps: vec![step], announcements: Vec::new() });
    }

    /// Applies a user's request, and returns whether it was accepted.
    fn request(&mut self, request: StandbyRequest) -> bool {
        let epoch = self.record().standby.epoch;
        self.try_apply(Command::Volume(VolumeUpdate::Standby { volume: data(), epoch, request }))
    }

    /// Both replicas report these states in the current epoch.
    fn observe(&mut self, primary: ServerState, standby: ServerState) {
        let epoch = self.record().standby.epoch;
        let service = db();
        let replicas =
            [(self.state.primary_replica(&service), primary), (self.state.standby_replica(&service), standby)];

        for (replica, state) in replicas {
            let Some((id, placement)) = replica else { continue };
            let mut report = ReplicaReport::minimal(db(), placement.revision, Phase::Ready, self.now);
            report.postgres = Some(Box::new(PostgresReport { epoch, state, ..PostgresReport::default() }));
            if let Some(node_report) = self.reports.get_mut(&placement.node) {
                node_report.replicas = [(id, Arc::new(report))].into_iter().collect();
            }
        }
    }

    fn report_mut(&mut self, node: NodeId) -> &mut PostgresReport {
        let replica = self.reports.get_mut(&node).unwrap().replicas.values_mut().next().unwrap();
        Arc::make_mut(replica).postgres.as_deref_mut().unwrap()
    }

    fn kill(&mut self, node: NodeId) {
        self.reports.remove(&node);
        self.step(Step::MarkNodeDead { node });
    }

    fn revive(&mut self, node: NodeId) {
        self.reports.insert(node, NodeReport::default());
        self.step(Step::MarkNodeAlive { node });
    }

    fn view<R>(&self, query: impl FnOnce(View<'_>) -> R) -> R {
        let now = self.now;
        let mut inventory = Inventory::new(Timestamp(0));
        for (node, report) in &self.reports {
            inventory.record(*node, NodeReport { at: now, ..report.clone() }, now);
        }

        query(testing::view(&self.state, &inventory, now))
    }

    /// Applies the steps for the standby and the volume until there are none, and returns the resulting mode.
    fn settle(&mut self) -> Mode {
        for _ in 0..PLANS_MAX {
            let step = self.view(|view| next(view).into_iter().chain(volume::plan::next(view)).next());
            let Some(step) = step else { return self.record().standby.mode };
            self.step(step);
        }
        panic!("the planner does not finish");
    }

    /// The reason why the standby could not take over now, if any.
    fn blocker(&self) -> Option<Blocker> {
        self.view(|view| blocker(view, &db()))
    }

    /// The node of the current copy, which is also that of the serving replica.
    fn primary_node(&self) -> NodeId {
        assert_eq!(self.state.primary_replica(&db()).unwrap().1.node, self.record().node);
        self.record().node
    }

    fn is_routed(&self) -> bool {
        let (id, placement) = self.state.primary_replica(&db()).unwrap();
        self.view(|view| view.is_serving(id, placement))
    }

    /// The copies that a scan of this node would find, with the labels that the current state gives them.
    fn labelled_copies(&self, node: NodeId) -> Vec<FoundCopy> {
        let labels = labels_on(&self.state, node).into_iter();
        labels
            .map(|(location, label)| FoundCopy { volume: data(), location, label: Some(label), is_staged: false })
            .collect()
    }

    /// Restores a saved state on a new machine, which is then the only member of the cluster.
    fn restore_state(&mut self, saved: State) {
        self.state = saved;
        bootstrap_restored_cluster(&mut self.state, NodeId(99), new_node("new"), self.now);
        self.reports = [(NodeId(99), NodeReport::default())].into();
    }

    /// Admits a machine to the restored cluster, which reports that it has these copies.
    fn rejoin(&mut self, name: &str, found: Vec<FoundCopy>) {
        self.apply(Command::Admit(new_node(name)));
        let (node, _) = self.state.nodes.iter().find(|(_, node)| node.name == name).unwrap();
        self.reports.entry(*node).or_default().volumes.found = found;
        self.settle();
    }

    fn may_start(&self) -> bool {
        self.state.unavailable_volume(&db(), self.state.services[&db()].spec()).is_none()
    }
}

#[test]
fn a_standby_joins_when_it_has_caught_up_and_protects_after_the_barrier() {
    let mut fixture = Fixture::copying();
    fixture.observe(primary(Link::Absent), ServerState::Copying);
    assert_eq!(fixture.settle(), Mode::Alone);
    assert_eq!(fixture.blocker(), Some(Blocker::Copying { node: "n2".to_owned() }));

    fixture.observe(primary(Link::CatchingUp), FOLLOWING);
    assert_eq!(fixture.settle(), Mode::Alone);
    fixture.observe(primary(Link::CaughtUp), FOLLOWING);
    assert_eq!(fixture.settle(), Mode::Joining);
    fixture.observe(primary(Link::CaughtUp), FOLLOWING);
    assert_eq!(fixture.settle(), Mode::Joining);

    fixture.report_mut(N1).state = primary_after_barrier(Link::CaughtUp);
    fixture.report_mut(N1).epoch -= 1;
    assert_eq!(fixture.settle(), Mode::Joining, "the barrier of another epoch proves nothing");
    fixture.report_mut(N1).epoch += 1;
    assert_eq!(fixture.settle(), Mode::Protected);
    assert_eq!(fixture.blocker(), None);
}

#[test]
fn a_failover_retains_the_old_copy_and_routes_only_after_the_promotion() {
    let mut fixture = Fixture::protected();
    let before = fixture.record().clone();
    fixture.kill(N1);
    assert_eq!(fixture.settle(), Mode::Alone);

    assert_eq!(fixture.primary_node(), N2);
    assert_eq!(fixture.record().data_generation(), before.data_generation());
    let retained = fixture.record().retained_copy(N1, &before.location).unwrap();
    assert_eq!(retained.expires, Some(fixture.now + REPLACED_VOLUME_RETENTION));

    // The promoted server gets traffic only once it reports that it is a primary.
    assert!(!fixture.is_routed());
    fixture.observe(primary(Link::Absent), ServerState::Down);
    assert!(fixture.is_routed());
}

#[test]
fn a_retained_copy_does_not_expire_while_the_primary_is_down() {
    let mut fixture = Fixture::protected();
    fixture.kill(N1);
    fixture.settle();
    fixture.kill(N2);
    fixture.now = fixture.now + REPLACED_VOLUME_RETENTION;

    fixture.settle();
    assert!(!fixture.record().retained[0].deleting);
    fixture.revive(N2);
    fixture.settle();
    assert!(fixture.record().retained[0].deleting);
}

#[test]
fn a_standby_that_may_lack_commits_is_promoted_only_by_force() {
    // The standby has missed commits while its node was dead. A joining standby may lack earlier ones.
    let mut alone = Fixture::protected();
    alone.kill(N2);
    assert_eq!(alone.settle(), Mode::Alone);
    alone.revive(N2);

    for mut fixture in [alone, Fixture::joining()] {
        fixture.kill(N1);
        fixture.observe(ServerState::Down, FOLLOWING);
        fixture.settle();
        assert_eq!(fixture.primary_node(), N1);
        assert_eq!(fixture.blocker(), Some(Blocker::MayLackCommits { node: "n2".to_owned() }));
        assert!(!fixture.request(StandbyRequest::Switchover));

        // A forced promotion may lose commits, so the old copy never expires, and the data gets a new generation.
        let data_generation = fixture.record().data_generation();
        assert_eq!(fixture.view(|view| check_forced_promotion(view, &db())), Ok(()));
        assert!(fixture.request(StandbyRequest::ForcePromotion));
        assert_eq!(fixture.primary_node(), N2);
        assert_eq!(fixture.record().retained[0].expires, None);
        assert_ne!(fixture.record().data_generation(), data_generation);
    }

    // A standby without data cannot be promoted even by force.
    assert!(!Fixture::copying().request(StandbyRequest::ForcePromotion));
}

#[test]
fn a_pair_that_fails_together_stays_protected_for_the_first_to_return() {
    let mut fixture = Fixture::protected();
    fixture.kill(N2);
    fixture.kill(N1);
    assert_eq!(fixture.settle(), Mode::Protected);
    assert_eq!(fixture.blocker(), Some(Blocker::AwaitsStandby { node: "n2".to_owned() }));

    // The standby returns first, and is promoted as soon as it has no problem.
    fixture.revive(N2);
    fixture.observe(ServerState::Down, FOLLOWING);
    fixture.report_mut(N2).problem = Some(Problem::ReplayPaused);
    assert_eq!(fixture.settle(), Mode::Protected);

    fixture.report_mut(N2).problem = None;
    fixture.settle();
    assert_eq!(fixture.primary_node(), N2);
}

#[test]
fn a_stalled_standby_is_detached_and_joins_again_after_a_delay() {
    let mut fixture = Fixture::protected();
    fixture.observe(primary_after_barrier(Link::Stalled), FOLLOWING);
    assert_eq!(fixture.settle(), Mode::Alone);

    fixture.observe(primary(Link::CaughtUp), FOLLOWING);
    assert_eq!(fixture.settle(), Mode::Alone);
    fixture.now = fixture.view(deadline).unwrap().0;
    assert_eq!(fixture.settle(), Mode::Joining);
}

#[test]
fn a_setting_that_bypasses_the_standby_ends_the_protection() {
    let mut fixture = Fixture::protected();
    let problem = Problem::Setting { name: "synchronous_commit".to_owned(), value: "local".to_owned() };
    fixture.report_mut(N1).problem = Some(problem.clone());
    assert_eq!(fixture.settle(), Mode::Alone);

    // The standby does not join again while the setting remains.
    fixture.now = fixture.now + RETRY_DELAY;
    fixture.observe(primary(Link::CaughtUp), FOLLOWING);
    fixture.report_mut(N1).problem = Some(problem.clone());
    assert_eq!(fixture.settle(), Mode::Alone);
    assert_eq!(fixture.blocker(), Some(Blocker::PrimaryProblem { node: "n1".to_owned(), problem }));
}

#[test]
fn a_primary_that_a_backup_has_paused_causes_no_transition() {
    let mut fixture = Fixture::protected();
    fixture.observe(primary_after_barrier(Link::Stalled), FOLLOWING);
    fixture.report_mut(N1).is_unresponsive = true;
    fixture.report_mut(N1).is_paused = true;
    assert_eq!(fixture.settle(), Mode::Protected);

    // A primary that is unresponsive without being paused is replaced.
    fixture.report_mut(N1).is_paused = false;
    fixture.settle();
    assert_eq!(fixture.primary_node(), N2);
}

#[test]
fn a_switchover_exchanges_the_copies_after_the_replay_of_the_shutdown() {
    let mut fixture = Fixture::switching();
    let before = fixture.record().clone();
    let shut_down = ServerState::ShutDown { checkpoint: Lsn(100) };

    // The position of the checkpoint is the start of its record, so the standby must have replayed beyond it.
    fixture.observe(shut_down, ServerState::Standby { is_streaming: false, replayed: Some(Lsn(100)) });
    assert_eq!(fixture.settle(), Mode::Switching);
    fixture.observe(shut_down, ServerState::Standby { is_streaming: false, replayed: Some(Lsn(220)) });
    assert_eq!(fixture.settle(), Mode::Alone);

    assert_eq!(fixture.primary_node(), N2);
    assert!(fixture.record().standby.has_copy_at(N1, &before.location));
    assert!(fixture.record().retained.is_empty());

    // The new standby does not reuse the name of the previous one.
    let [old_name, new_name] = [&before, fixture.record()].map(|record| &record.standby.copy.as_ref().unwrap().name);
    assert_ne!(old_name, new_name);
}

#[test]
fn a_switchover_that_times_out_restarts_the_primary_unless_its_node_shuts_down() {
    let mut fixture = Fixture::switching();
    fixture.observe(ServerState::Down, FOLLOWING);
    fixture.now = fixture.view(deadline).unwrap().0;

    fixture.reports.get_mut(&N1).unwrap().facts.is_shutting_down = true;
    assert_eq!(fixture.settle(), Mode::Switching);
    fixture.reports.get_mut(&N1).unwrap().facts.is_shutting_down = false;
    assert_eq!(fixture.settle(), Mode::Alone);

    assert_eq!(fixture.primary_node(), N1);
    assert!(fixture.record().standby.has_recent_switchover_failure(fixture.now));
}

#[test]
fn a_standby_without_its_wal_is_replaced_by_one_with_a_new_name_and_location() {
    let mut fixture = Fixture::protected();
    let old = fixture.record().standby.copy.clone().unwrap();
    fixture.report_mut(N2).problem = Some(Problem::WalMissing);
    assert_eq!(fixture.settle(), Mode::Alone);

    // The problem persists after the delay, so the standby is retired.
    fixture.now = fixture.now + RETRY_DELAY;
    fixture.observe(primary(Link::Absent), FOLLOWING);
    fixture.report_mut(N2).problem = Some(Problem::WalMissing);
    fixture.settle();
    assert!(fixture.state.standby_replica(&db()).is_none());
    assert!(fixture.record().retained_copy(N2, &old.location).unwrap().expires.is_some());

    fixture.step(StandbyStep::Create { service: db().service, node: N2, system_id: 7 }.on(&data()));
    let new = fixture.record().standby.copy.as_ref().unwrap();
    assert!(new.name != old.name && new.location != old.location);
}

#[test]
fn the_standby_is_retired_with_its_setting_its_node_or_its_data() {
    for cause in ["setting", "node", "restore"] {
        let mut fixture = Fixture::protected();
        match cause {
            // `DB` lacks `standby = true`.
            "setting" => _ = deploy(&mut fixture.state, "shop", DB),
            "node" => fixture.apply(Command::RemoveNode { node: N2 }),
            // The standby is stopped, and the primary's data is restored from a backup.
            _ => {
                let (replica, _) = fixture.state.standby_replica(&db()).unwrap();
                fixture.step(Step::Forget { replica });
                let location = Location::Docker("restored".to_owned());
                let copies = [(data(), NewCopy { generation: fixture.record().generation, location, previous: None })];
                let reason = RetainedReason::Restored;
                fixture.apply(Command::Volume(VolumeUpdate::Switch {
                    node: N1,
                    copies: copies.into(),
                    reason,
                    expires: None,
                }));
            }
        }

        assert_eq!(fixture.settle(), Mode::Alone, "{cause}");
        assert_eq!((&fixture.record().standby.copy, fixture.record().standby.system_id), (&None, None), "{cause}");
        assert!(fixture.state.standby_replica(&db()).is_none(), "{cause}");
    }
}

#[test]
fn a_restored_state_starts_the_primary_when_both_copies_are_found_or_by_force() {
    for is_forced in [false, true] {
        let mut fixture = Fixture::protected();
        let [primary_copies, standby_copies] = [N1, N2].map(|node| fixture.labelled_copies(node));
        fixture.restore_state(fixture.state.clone());

        fixture.rejoin("n1", primary_copies);
        assert!(!fixture.may_start());
        assert_eq!(fixture.blocker(), Some(Blocker::AwaitsCopies));

        match is_forced {
            true => assert!(fixture.request(StandbyRequest::ForcePromotion)),
            false => fixture.rejoin("n2", standby_copies),
        }
        assert!(fixture.may_start());
        assert_eq!(fixture.state.node_name(fixture.record().node), "n1");
    }
}

#[test]
fn a_restored_state_never_starts_a_primary_that_was_replaced_since() {
    for order in [["n1", "n2"], ["n2", "n1"]] {
        let mut fixture = Fixture::protected();

        // The state is saved before a failover from n1 to n2.
        let saved = fixture.state.clone();
        let old_primary = fixture.labelled_copies(N1);
        fixture.kill(N1);
        fixture.settle();
        let copies = SortedMap::from([("n1", old_primary), ("n2", fixture.labelled_copies(N2))]);
        let last_epoch = fixture.record().standby.epoch;

        fixture.restore_state(saved);
        assert!(fixture.record().standby.epoch > last_epoch);
        for name in order {
            fixture.rejoin(name, copies[name].clone());
            assert!(!fixture.may_start() || fixture.state.node_name(fixture.record().node) == "n2", "{order:?}");
        }

        // If n1 rejoins first, its outdated copy is adopted, and the service waits for a user to select a copy.
        assert_eq!(fixture.may_start(), order[0] == "n2");
    }
}

#[test]
fn the_copy_of_a_standby_can_be_selected_if_only_it_survives_a_restore_of_the_state() {
    let mut fixture = Fixture::protected();
    let found = fixture.labelled_copies(N2);
    fixture.restore_state(fixture.state.clone());
    fixture.rejoin("n2", found);
    assert!(!fixture.may_start());

    let copies = fixture.view(|view| alternative_copies(view, &data()));
    fixture.apply(Command::Volume(VolumeUpdate::Use(copies)));
    fixture.settle();
    assert!(fixture.may_start());
    assert_eq!(fixture.state.node_name(fixture.record().node), "n2");
}

#[test]
fn a_promotion_that_a_recovered_log_lacks_is_forced_without_retaining_the_new_primary() {
    let mut fixture = Fixture::protected();
    let outdated = fixture.state.clone();
    fixture.kill(N1);
    fixture.settle();
    fixture.reports.get_mut(&N2).unwrap().volumes.found = fixture.labelled_copies(N2);

    // `orca recover` returns to a state from before the failover, which conflicts with the label on n2.
    fixture.state = outdated;
    let kind = EventKind::ClusterRecovered;
    fixture.apply(Command::Announce(vec![Announcement { kind, service: None, replica: None, text: String::new() }]));
    fixture.settle();
    assert!(!fixture.record().copy_history.conflicts.is_empty());

    assert!(fixture.request(StandbyRequest::ForcePromotion));
    fixture.settle();
    assert!(fixture.may_start() && fixture.record().copy_history.conflicts.is_empty());
    assert_eq!(fixture.record().node, N2);
    assert_eq!(Vec::from_iter(fixture.record().retained.iter().map(|copy| copy.node)), [N1]);
}
