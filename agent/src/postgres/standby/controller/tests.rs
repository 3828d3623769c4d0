use orca_model::postgres::standby::StandbyName;
use orca_model::postgres::standby::report::Lsn;

use super::*;
use crate::postgres::standby::observation::Sender;

/// A controller, and a server that has loaded the settings of its role.
struct Fixture {
    controller: Controller,
    desired: DesiredPostgres,
    server: Observation,
    now: Timestamp,
}

fn name() -> StandbyName {
    StandbyName("orca_1".to_owned())
}

fn primary(waits: bool) -> DesiredRole {
    DesiredRole::Primary { standby: Some(name()), waits }
}

fn standby() -> DesiredRole {
    DesiredRole::Standby { name: name(), may_copy: false, reports_position: false }
}

impl Fixture {
    fn new(role: DesiredRole) -> Fixture {
        let server = Observation {
            started_at: "1".to_owned(),
            system_id: 7,
            synchronous_commit: "on".to_owned(),
            fsync: "on".to_owned(),
            max_wal_senders: 10,
            is_in_recovery: role == standby(),
            position: Lsn(100),
            sender: Some(Sender { is_streaming: true, is_synchronous: true, flushed: Lsn(100) }),
            verifier: Some("v".to_owned()),
            has_access_rule: true,
            configuration: Some("a".to_owned()),
            published_configuration: Some("a".to_owned()),
            is_start_recorded: true,
            ..Observation::default()
        };
        let desired = DesiredPostgres { epoch: 0, system_id: Some(7), role: role.clone(), password_test: None };
        let now = Timestamp(0);

        let mut fixture = Fixture { controller: Controller::new(None, now), desired, server, now };
        fixture.assign(role);
        fixture
    }

    fn assign(&mut self, role: DesiredRole) {
        self.desired.epoch += 1;
        self.server.loaded_epoch = Some(self.desired.epoch.to_string());
        self.server.standby_names = standby_names(&role);
        self.server.primary_conninfo = primary_conninfo(&role);
        self.desired.role = role;
    }

    /// Passes a finding one second after the last one.
    fn find(&mut self, finding: Finding) -> Decision {
        self.now = self.now + IDLE;
        let decision = self.controller.handle_finding(&self.desired, Some("v"), finding, self.now);
        self.controller.handle_tick(&self.desired, false, self.now);
        decision
    }

    fn check(&mut self) -> Option<Action> {
        self.find(Finding::Observed(Box::new(self.server.clone()))).action
    }

    fn pass_barrier(&mut self) {
        assert_eq!(self.check(), Some(Action::Start(Job::Checkpoint)));
        self.controller.handle_job(JobResult::Checkpoint(Ok(())));
        self.check();
        assert!(self.has_passed_barrier() && self.report().accepts_clients());
    }

    fn report(&self) -> &PostgresReport {
        self.controller.report().unwrap()
    }

    fn has_passed_barrier(&self) -> bool {
        matches!(self.report().state, ServerState::Primary { has_passed_barrier: true, .. })
    }

    fn is_stalled(&self) -> bool {
        matches!(self.report().state, ServerState::Primary { link: Link::Stalled, .. })
    }

    fn confirm(&mut self, position: u64) {
        self.server.sender.as_mut().unwrap().flushed = Lsn(position);
    }
}

#[test]
fn a_standby_that_flushes_nothing_has_not_caught_up_however_small_its_lag() {
    let mut fixture = Fixture::new(primary(false));
    let steps = [
        (110, 100, Link::CatchingUp),
        (120, 100, Link::CatchingUp),
        (130, 120, Link::CaughtUp),
        (130, 120, Link::CatchingUp),
        (130, 130, Link::CaughtUp),
        // The database is idle.
        (130, 130, Link::CaughtUp),
    ];

    for (position, flushed, link) in steps {
        fixture.server.position = Lsn(position);
        fixture.confirm(flushed);
        fixture.check();

        let expected = ServerState::Primary { accepts_clients: true, link, has_passed_barrier: false };
        assert_eq!(fixture.report().state, expected, "{flushed} of {position} is flushed");
    }
}

#[test]
fn the_barrier_needs_the_settings_then_a_checkpoint_then_the_flush_of_a_later_position() {
    let mut fixture = Fixture::new(primary(true));
    fixture.server.loaded_epoch = Some("0".to_owned());
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::Reload)));

    fixture.server.loaded_epoch = Some("1".to_owned());
    assert_eq!([fixture.check(), fixture.check()], [Some(Action::Start(Job::Checkpoint)), None]);
    assert!(!fixture.has_passed_barrier());

    fixture.controller.handle_job(JobResult::Checkpoint(Ok(())));
    fixture.server.position = Lsn(200);
    fixture.check();
    assert!(!fixture.has_passed_barrier() && !fixture.report().accepts_clients());

    fixture.server.position = Lsn(300);
    fixture.confirm(200);
    let decision = fixture.find(Finding::Observed(Box::new(fixture.server.clone())));
    assert!(fixture.has_passed_barrier() && fixture.report().accepts_clients());
    assert_eq!(decision, Decision { action: None, delay: IDLE });
}

#[test]
fn a_checkpoint_of_an_earlier_epoch_does_not_count() {
    let mut fixture = Fixture::new(primary(true));
    fixture.check();
    fixture.assign(primary(false));
    fixture.check();
    fixture.controller.handle_job(JobResult::Checkpoint(Ok(())));

    fixture.assign(primary(true));
    assert_eq!(fixture.check(), Some(Action::Start(Job::Checkpoint)));
    assert!(!fixture.has_passed_barrier() && fixture.report().accepts_clients());
}

#[test]
fn clients_wait_for_the_barrier_after_a_restart_of_the_server_but_not_of_orca() {
    let mut fixture = Fixture::new(primary(true));
    fixture.pass_barrier();

    fixture.controller = Controller::new(fixture.controller.accepted_start().map(str::to_owned), fixture.now);
    fixture.check();
    assert!(fixture.report().accepts_clients());

    fixture.server.started_at = "2".to_owned();
    fixture.server.sender = None;
    fixture.check();
    assert!(!fixture.report().accepts_clients());

    fixture.assign(primary(false));
    fixture.check();
    assert!(fixture.report().accepts_clients());
}

#[test]
fn a_setting_that_bypasses_the_standby_withdraws_the_barrier() {
    for setting in ["synchronous_standby_names", "synchronous_commit", "fsync"] {
        let mut fixture = Fixture::new(primary(true));
        fixture.pass_barrier();
        match setting {
            "synchronous_standby_names" => fixture.server.standby_names = "*".to_owned(),
            "synchronous_commit" => fixture.server.synchronous_commit = "local".to_owned(),
            _ => fixture.server.fsync = "off".to_owned(),
        }

        assert_eq!(fixture.check(), None);
        assert!(!fixture.has_passed_barrier() && fixture.report().accepts_clients());
        assert!(matches!(&fixture.report().problem, Some(Problem::Setting { name, .. }) if name == setting));
    }
}

#[test]
fn the_link_stalls_only_if_one_commit_waits_for_three_seconds_outside_a_pause() {
    let mut fixture = Fixture::new(primary(true));
    fixture.pass_barrier();
    fixture.server.has_waiting_commit = true;
    for position in 1..9 {
        fixture.confirm(position * 100);
        fixture.server.position = Lsn(position * 100 + 50);
        fixture.check();
        assert!(!fixture.is_stalled());
    }

    fixture.now = fixture.now + 2 * UNRESPONSIVE_AFTER;
    fixture.controller.handle_tick(&fixture.desired, true, fixture.now);
    assert!(fixture.report().is_paused && !fixture.report().is_unresponsive);

    let stalls = [(); 3].map(|()| fixture.check().is_none() && fixture.is_stalled());
    assert_eq!(stalls, [false, false, true]);
}

#[test]
fn a_primary_that_rejects_the_session_is_released_instead_of_replaced() {
    let mut fixture = Fixture::new(primary(true));
    fixture.pass_barrier();
    for _ in 0..20 {
        fixture.find(Finding::Rejected { reason: "too many clients".to_owned(), is_in_recovery: false });
    }
    assert!(fixture.is_stalled() && fixture.report().accepts_clients() && !fixture.report().is_unresponsive);
    assert!(fixture.report().cannot_attach_standby);

    for _ in 0..20 {
        fixture.find(Finding::Unknown);
    }
    assert!(fixture.report().accepts_clients() && !fixture.report().is_unresponsive);

    for _ in 0..10 {
        fixture.find(Finding::Interrupted);
    }
    assert!(fixture.report().is_unresponsive);
}

#[test]
fn a_demoted_primary_serves_until_its_checkpoint_and_then_reports_its_shutdown() {
    let mut fixture = Fixture::new(primary(true));
    fixture.pass_barrier();
    let stopped = Finding::Down { shutdown_checkpoint: Some(Lsn(500)) };

    fixture.assign(DesiredRole::Demoting { standby: name() });
    assert_eq!(fixture.check(), Some(Action::Start(Job::Checkpoint)));
    assert!(fixture.report().accepts_clients());

    fixture.controller.handle_job(JobResult::Checkpoint(Err(ConnectionError::EngineUnavailable)));
    assert_eq!((fixture.check(), fixture.report().accepts_clients()), (None, false));

    fixture.find(stopped.clone());
    assert_eq!(fixture.report().state, ServerState::ShutDown { checkpoint: Lsn(500) });
    fixture.assign(primary(false));
    fixture.find(stopped);
    assert_eq!(fixture.report().state, ServerState::Down);
}

#[test]
fn a_server_converges_on_the_opposite_role() {
    let mut fixture = Fixture::new(standby());
    fixture.assign(primary(false));
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::Promote)));
    assert!(!fixture.report().accepts_clients());

    fixture.server.is_in_recovery = false;
    assert_eq!((fixture.check(), fixture.report().accepts_clients()), (None, true));

    fixture.assign(standby());
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::Restart)));
    assert_eq!(fixture.report().state, ServerState::Down);
}

#[test]
fn the_system_identifier_is_reported_once_a_standby_can_connect() {
    let mut fixture = Fixture::new(DesiredRole::Primary { standby: None, waits: false });
    fixture.server.verifier = None;
    fixture.server.has_access_rule = false;
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::CreateLogin { verifier: "v".to_owned() })));

    fixture.server.verifier = Some("v".to_owned());
    for _ in 0..4 {
        assert_eq!(fixture.check(), Some(Action::Execute(Statement::AddAccessRule)));
    }
    assert!(fixture.report().system_id.is_none() && fixture.report().problem.is_some());

    fixture.server.has_access_rule = true;
    assert_eq!((fixture.check(), fixture.report().system_id), (None, Some(7)));
}

#[test]
fn an_idle_standby_needs_a_new_copy_only_if_it_reaches_the_primary() {
    let ahead = PrimaryIdentity { system_id: 7, position: Lsn(900) };
    let behind = PrimaryIdentity { position: Lsn(50), ..ahead };

    for (identity, problem) in
        [(None, None), (Some(ahead), Some(Problem::WalMissing)), (Some(behind), Some(Problem::Diverged))]
    {
        let mut fixture = Fixture::new(standby());
        for _ in 0..20 {
            if fixture.check() == Some(Action::Start(Job::IdentifyPrimary)) {
                fixture.controller.handle_job(JobResult::PrimaryIdentity(identity));
            }
        }
        assert_eq!(fixture.report().problem, problem);

        fixture.server.is_receiving = true;
        fixture.check();
        assert_eq!(fixture.report().problem, None);
    }
}

#[test]
fn a_paused_replay_is_reported_and_later_resumed() {
    let mut fixture = Fixture::new(standby());
    fixture.server.is_replay_paused = true;
    for _ in 0..9 {
        assert_eq!((fixture.check(), fixture.report().problem.clone()), (None, Some(Problem::ReplayPaused)));
    }
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::ResumeReplay)));
}

#[test]
fn a_primary_publishes_a_changed_configuration_before_its_last_checkpoint() {
    let mut fixture = Fixture::new(primary(true));
    fixture.pass_barrier();
    fixture.server.configuration = Some("b".to_owned());
    fixture.assign(DesiredRole::Demoting { standby: name() });
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::PublishConfiguration("b".to_owned()))));

    fixture.server.published_configuration = Some("b".to_owned());
    assert_eq!(fixture.check(), Some(Action::Start(Job::Checkpoint)));
}

#[test]
fn a_standby_saves_its_configuration_before_it_adopts_another_and_tries_once_more_before_its_promotion() {
    let mut fixture = Fixture::new(standby());
    let adopt = |digest: &str| Some(Action::Execute(Statement::AdoptConfiguration(digest.to_owned())));
    fixture.server.is_start_recorded = false;
    fixture.server.published_configuration = Some("b".to_owned());
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::RecordStart)));

    fixture.server.is_start_recorded = true;
    assert_eq!(fixture.check(), adopt("b"));
    fixture.server.configuration = Some("b".to_owned());
    assert_eq!(fixture.check(), None);
    assert!(fixture.report().configuration.as_ref().unwrap().has_changed_since_start);

    fixture.server.published_configuration = Some("c".to_owned());
    fixture.assign(primary(false));
    assert_eq!([fixture.check(), fixture.check()], [adopt("c"), Some(Action::Execute(Statement::Promote))]);
}

#[test]
fn a_primary_whose_checkpoints_keep_failing_cannot_attach_a_standby() {
    let mut fixture = Fixture::new(primary(true));
    let verdicts = [(); 4].map(|()| {
        fixture.check();
        fixture.controller.handle_job(JobResult::Checkpoint(Err(ConnectionError::EngineUnavailable)));
        fixture.report().cannot_attach_standby
    });
    assert_eq!(verdicts, [false, false, false, true]);
}

#[test]
fn a_standby_adopts_the_wal_archive_of_its_primary() {
    let mut fixture = Fixture::new(standby());
    fixture.server.marker = Some("1-1 a".to_owned());
    assert_eq!(fixture.check(), None);

    fixture.server.published_marker = Some("1-1 b".to_owned());
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::AdoptMarker("1-1 b".to_owned()))));

    fixture.server.is_in_recovery = false;
    fixture.assign(primary(false));
    assert_eq!(fixture.check(), Some(Action::Execute(Statement::PublishMarker("1-1 a".to_owned()))));
}
