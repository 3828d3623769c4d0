//! The status and the findings of `shop/db` with its primary on n2 and its standby on n1.

use std::sync::Arc;

use orca_model::backup::VolumeName;
use orca_model::diagnosis::health::{CheckOutcome, HealthSeverity};
use orca_model::diagnosis::{Code, Diagnosis};
use orca_model::id::{NodeId, ReplicaId};
use orca_model::postgres::standby::password::PasswordReport;
use orca_model::postgres::standby::report::{Link, PostgresReport, Problem, ServerState};
use orca_model::postgres::standby::{AloneReason, Mode, StandbyCopy, StandbyName, StandbyRecord};
use orca_model::postgres::status::DatabaseRole;
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::resource::Memory;
use orca_model::state::{Availability, Placement, PlacementState};
use orca_model::volume::scan::{DatabaseSize, VolumeSpace};
use orca_model::volume::{Location, RetainedCopy, RetainedReason, VolumeKind, VolumeStatus};

use super::{DB, N1, N2, TestCluster, ago, name};

const STANDBY: ReplicaId = ReplicaId(9);
const EPOCH: u64 = 3;
const FORCE: &str = "orca standby promote shop/db --force";

fn data() -> VolumeName {
    "shop/data".parse().unwrap()
}

fn report(state: ServerState) -> Box<PostgresReport> {
    Box::new(PostgresReport { epoch: EPOCH, state, system_id: Some(7), ..PostgresReport::default() })
}

impl TestCluster {
    fn with_standby(mode: Mode) -> TestCluster {
        let mut cluster = TestCluster::new();
        let db = name("shop/db");
        cluster.deploy_with(&db, DB, N2, "standby = true\nvolume = { name = \"data\", path = \"/data\" }");
        let location = Location::of_named_volume(&data());
        cluster.state.put_volume(&data(), (N2, location), VolumeKind::Named, VolumeStatus::Ready, ago(600));

        let copy = StandbyCopy {
            service: db.service.clone(),
            node: N1,
            location: Location::Docker("standby".to_owned()),
            name: StandbyName::new(1, ago(600)),
            has_data: true,
        };
        *cluster.standby_record() =
            StandbyRecord { epoch: EPOCH, mode, since: ago(600), copy: Some(copy), ..StandbyRecord::default() };

        let placement = Placement {
            node: N1,
            state: PlacementState::Standby,
            ..cluster.state.placements.get(&DB).unwrap().clone()
        };
        let mut replica = ReplicaReport::minimal(db, placement.revision, Phase::Ready, ago(600));
        replica.postgres = Some(report(ServerState::Standby { is_streaming: true, replayed: None }));
        cluster.state.placements.insert(STANDBY, placement);
        cluster.report(N1).replicas.insert(STANDBY, Arc::new(replica));

        let primary = ServerState::Primary { accepts_clients: true, link: Link::CaughtUp, has_passed_barrier: true };
        cluster.db().postgres = Some(report(primary));
        cluster
    }

    fn standby_record(&mut self) -> &mut StandbyRecord {
        &mut self.state.volumes.get_mut(&data()).unwrap().standby
    }

    fn primary_report(&mut self) -> &mut PostgresReport {
        self.db().postgres.as_mut().unwrap()
    }

    fn lose_primary(&mut self) {
        self.unreported_secs = 60;
        self.state.nodes.get_mut(&N2).unwrap().dead = true;
    }
}

#[test]
fn a_protected_database_has_roles_and_no_finding_and_its_standby_is_not_counted_as_ready() {
    let mut cluster = TestCluster::with_standby(Mode::Protected);
    cluster.primary_report().lag_bytes = Some(2048);
    cluster.assert_findings(&[]);

    let status = cluster.db_status();
    let roles = Vec::from_iter(status.replicas.iter().filter_map(|replica| replica.role));
    assert_eq!((status.ready, roles), (1, vec![DatabaseRole::Primary, DatabaseRole::Standby]));
    let standby = status.standby.unwrap();
    assert_eq!(
        (standby.label(), standby.describe_copies().as_str()),
        ("protected", "primary on n2, standby on n1, lag 2Ki")
    );

    cluster.primary_report().state = ServerState::Down;
    assert_eq!(cluster.db_status().ready, 0);
}

#[test]
fn a_rejected_password_is_a_finding_while_the_database_is_still_protected() {
    let mut cluster = TestCluster::with_standby(Mode::Protected);
    cluster.primary_report().password = Some(PasswordReport::default());
    cluster.assert_findings(&[]);

    cluster.primary_report().password = Some(PasswordReport { test: None, is_rejected: true });
    cluster.assert_findings(&["password-rejected:shop/db"]);
}

#[test]
fn a_lost_standby_is_a_finding_immediately_and_an_updated_one_after_a_delay() {
    let mut cluster = TestCluster::with_standby(Mode::Alone);
    cluster.assert_findings(&["unprotected:shop/db"]);
    assert_eq!(cluster.why().code, Code::Unprotected);

    cluster.standby_record().since = ago(1);
    cluster.assert_findings(&[]);
    assert!(cluster.health().check_names_with_outcome(CheckOutcome::Unknown).contains("standbys"));

    cluster.standby_record().alone_reason = AloneReason::StandbyLost;
    cluster.assert_findings(&["unprotected:shop/db"]);
}

#[test]
fn a_database_without_a_second_node_names_the_reason_of_each_node() {
    let mut cluster = TestCluster::with_standby(Mode::Alone);
    cluster.standby_record().copy = None;
    cluster.state.placements.remove(&STANDBY);
    cluster.state.nodes.get_mut(&N1).unwrap().availability = Availability::Drain;

    let diagnosis = cluster.why();
    assert_eq!(diagnosis.code, Code::NoStandbyNode);
    assert!(diagnosis.evidence[0].to_string().starts_with("n1: "), "{diagnosis:?}");
}

#[test]
fn a_database_whose_node_is_needed_for_the_quorum_is_not_shown_as_protected() {
    let mut cluster = TestCluster::with_standby(Mode::Protected);
    // The ID of a node is the index of the entry that admits it.
    let n3 = NodeId(cluster.state.generation.0 + 1);
    cluster.add_server(n3, "n3", N1);

    for (voters, is_n3_dead, expected) in [
        (vec![N1, N2, n3], false, None),
        (vec![n3], false, None),
        (vec![N1], false, Some(("if n1 fails, because that is the only voter", "a second and a third voter"))),
        (vec![N1, N2], false, Some(("if n1 or n2 fails, because the cluster has only 2", "orca node add --witness"))),
        (vec![N1, N2, n3], true, Some(("because the voter n3 is down", "start Orca on n3"))),
    ] {
        cluster.voters = Some(voters);
        cluster.state.nodes.get_mut(&n3).unwrap().dead = is_n3_dead;

        let status = cluster.db_status();
        let standby = status.standby.unwrap();
        assert_eq!((standby.state, standby.failover_possible), (Mode::Protected, Some(expected.is_none())));
        assert_eq!(standby.label() == "protected", expected.is_none());
        if let Some((cause, fix)) = expected {
            let diagnosis = status.diagnosis.unwrap();
            assert!(diagnosis.cause.contains(cause) && diagnosis.fix.as_ref().unwrap().contains(fix), "{diagnosis:?}");
        }
    }
}

#[test]
fn a_standby_that_does_not_fit_names_the_retained_copy_and_its_removal() {
    let mut cluster = TestCluster::with_standby(Mode::Alone);
    let location = cluster.standby_record().copy.take().unwrap().location;
    cluster.state.placements.remove(&STANDBY);
    let reason = RetainedReason::Superseded;
    let retained =
        RetainedCopy { node: N1, location, generation: 1, reason, since: ago(9), expires: None, deleting: false };
    cluster.state.volumes.get_mut(&data()).unwrap().retained.push(retained);

    let space = |megabytes: u64, databases| Some(VolumeSpace { available: Some(Memory(megabytes << 20)), databases });
    let size = DatabaseSize { replica: DB, epoch: EPOCH, size: Memory(700 << 20) };
    cluster.report(N2).facts.volume_space = space(300, vec![size]);
    cluster.report(N1).facts.volume_space = space(300, Vec::new());

    let Diagnosis { cause, fix, .. } = cluster.why();
    assert!(cause.ends_with("n1 has 300Mi of free disk space, and needs 432Mi more"), "{cause}");
    let fix = fix.unwrap();
    assert!(fix.contains("may have data") && fix.ends_with("orca volume rm shop/data --retained --node n1"), "{fix}");

    cluster.report(N1).facts.volume_space = space(732, Vec::new());
    assert!(cluster.db_status().diagnosis.is_none());
}

#[test]
fn waiting_is_advised_only_while_the_standby_makes_progress() {
    for (mode, has_data, lag_bytes, cause, command) in [
        (Mode::Alone, false, None, "makes no progress", "orca stop shop/db"),
        (Mode::Alone, true, None, "is not connected", "orca restart shop/db"),
        (Mode::Alone, true, Some(1 << 30), "is 1Gi behind", "orca restart shop/db"),
        (Mode::Joining, true, Some(0), "does not confirm commits", "orca restart shop/db"),
        (Mode::Switching, true, Some(0), "neither finish", "orca nodes"),
    ] {
        let mut cluster = TestCluster::with_standby(mode);
        cluster.standby_record().copy.as_mut().unwrap().has_data = has_data;
        cluster.primary_report().lag_bytes = lag_bytes;

        cluster.unchanged_secs = 59;
        assert!(cluster.db_status().diagnosis.is_none_or(|diagnosis| diagnosis.fix.unwrap().starts_with("wait")));

        cluster.unchanged_secs = 60;
        let diagnosis = cluster.why();
        assert!(diagnosis.cause.contains(cause) && diagnosis.fix.as_ref().unwrap().contains(command), "{diagnosis:?}");
        assert!(!cluster.db_status().standby.unwrap().describe_copies().contains("no lag"));
    }
}

#[test]
fn a_drain_of_both_nodes_is_reported_as_a_blocked_switchover() {
    let mut cluster = TestCluster::with_standby(Mode::Protected);
    for node in [N1, N2] {
        cluster.state.nodes.get_mut(&node).unwrap().availability = Availability::Drain;
    }
    assert_eq!(cluster.why().fix.unwrap(), "orca undrain n1");
}

#[test]
fn a_problem_of_the_primary_has_its_own_code_and_advice() {
    let setting = Problem::Setting { name: "synchronous_commit".to_owned(), value: "local".to_owned() };
    let image = Problem::Unsuitable { reason: "the image has no pg_basebackup".to_owned() };

    for (problem, code, advice) in [
        (setting, Code::StandbyBypassed, "ALTER SYSTEM RESET synchronous_commit"),
        (image, Code::StandbyUnsuitable, "official image"),
    ] {
        let mut cluster = TestCluster::with_standby(Mode::Protected);
        cluster.primary_report().problem = Some(problem.clone());

        let diagnosis = cluster.why();
        assert_eq!(diagnosis.code, code);
        assert!(diagnosis.cause.contains(&problem.to_string()) && diagnosis.fix.unwrap().contains(advice));
        assert!(!cluster.db_status().standby.unwrap().protected);
    }
}

#[test]
fn a_role_whose_commits_do_not_wait_is_reported_although_the_pair_is_intact() {
    let mut cluster = TestCluster::with_standby(Mode::Protected);
    let reason = "`synchronous_commit` is lowered for role app, so a failover can lose its commits".to_owned();
    cluster.primary_report().problem = Some(Problem::Failed { reason });

    cluster.assert_findings(&["standby-bypassed:shop/db"]);
}

#[test]
fn a_forced_promotion_is_advised_only_if_the_standby_may_lack_commits_and_after_the_safe_step() {
    let mut cluster = TestCluster::with_standby(Mode::Alone);
    cluster.lose_primary();
    let diagnosis = cluster.why();
    assert_eq!(diagnosis.code, Code::PromotionBlocked);
    assert!(diagnosis.fix.is_some_and(|fix| fix.starts_with("bring n2 back") && fix.ends_with(FORCE)));

    let findings = cluster.health().findings;
    let finding = findings.iter().find(|finding| finding.code == "promotion-blocked").unwrap();
    assert_eq!(finding.severity, HealthSeverity::Critical);

    cluster.standby_record().mode = Mode::Protected;
    assert!(!cluster.why().fix.unwrap().contains(FORCE));

    cluster.standby_record().copy = None;
    cluster.standby_record().mode = Mode::Alone;
    assert_eq!(cluster.why().code, Code::NodeUnreachable);
}

#[test]
fn a_restored_state_waits_for_both_copies() {
    let mut cluster = TestCluster::with_standby(Mode::Alone);
    let copy = cluster.standby_record().copy.take().unwrap();
    cluster.standby_record().awaited_copies = vec![copy.location];

    let diagnosis = cluster.why();
    assert_eq!(diagnosis.code, Code::PromotionBlocked);
    assert!(diagnosis.evidence.is_empty() && diagnosis.fix.unwrap().contains(FORCE));
}
