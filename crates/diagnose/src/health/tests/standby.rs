//! The status and the findings of `shop/db` with its primary on n2 and its standby on n1.

use std::sync::Arc;

use orca_model::backup::VolumeName;
use orca_model::diagnosis::Code;
use orca_model::diagnosis::health::{CheckOutcome, HealthSeverity};
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Phase, ReplicaReport};
use orca_model::standby::report::{Link, PostgresReport, Problem, ServerState};
use orca_model::standby::{AloneReason, Mode, StandbyCopy, StandbyName, StandbyRecord};
use orca_model::state::{Availability, Placement, PlacementState};
use orca_model::status::standby::DatabaseRole;
use orca_model::volume::{Location, VolumeKind, VolumeStatus};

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
