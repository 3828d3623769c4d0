use orca_model::release::installation::Installation;

use super::*;

/// The leader `a`, the followers `b` and `c`, and the agent `d`, each with the release staged.
struct Fixture {
    update: Update,
    nodes: Vec<NodeView>,
    now: Duration,
}

impl Fixture {
    fn new() -> Fixture {
        let nodes = [("a", Rank::Leader), ("b", Rank::Follower), ("c", Rank::Follower), ("d", Rank::Agent)];
        Fixture { update: Update::default(), nodes: nodes.map(staged_node).into(), now: Duration::ZERO }
    }

    fn node(&mut self, name: &str) -> &mut NodeView {
        self.nodes.iter_mut().find(|node| node.name == name).unwrap()
    }

    fn set_phase(&mut self, name: &str, phase: InstallPhase, running: &str) {
        let update = self.node(name).update.as_mut().unwrap();
        update.running = running.to_owned();
        update.installation.as_mut().unwrap().phase = phase;
    }

    fn step_after(&mut self, time: Duration) -> Step {
        self.now += time;
        self.update.next(&self.nodes, self.now)
    }

    fn step(&mut self) -> Step {
        self.step_after(Duration::ZERO)
    }

    #[track_caller]
    fn assert_updates(&mut self, name: &str) {
        assert_eq!(self.step(), Step::Install(name.to_owned()));
        self.set_phase(name, InstallPhase::Switching, "old");
        assert_eq!(self.step(), Step::Wait);
        self.set_phase(name, InstallPhase::Trial, "new");
        assert_eq!(self.step(), Step::Wait);
        assert_eq!(self.step_after(HEALTHY_FOR), Step::Confirm(name.to_owned()));
        self.set_phase(name, InstallPhase::Confirmed, "new");
    }

    #[track_caller]
    fn assert_rolls_back(&mut self, name: &str) {
        assert_eq!(self.step(), Step::RollBack(name.to_owned()));
        self.set_phase(name, InstallPhase::RollingBack, "new");
        assert_eq!(self.step(), Step::Wait);
        self.set_phase(name, InstallPhase::RolledBack, "old");
    }
}

fn staged_node((name, rank): (&str, Rank)) -> NodeView {
    let version = "2.0.0".to_owned();
    let archive = "archive".to_owned();
    let binary = "new".to_owned();
    let installation = Some(Installation { version, archive, binary, phase: InstallPhase::Staged, cause: None });
    let target = "x86_64-linux".to_owned();
    let running = "old".to_owned();
    let update = Some(NodeUpdate { target, running, installation, replication_error: None });
    NodeView { name: name.to_owned(), rank, problem: None, update }
}

#[test]
fn agents_are_first_and_the_current_leader_is_last() {
    let mut fixture = Fixture::new();
    fixture.assert_updates("d");
    fixture.assert_updates("b");
    fixture.node("a").rank = Rank::Follower;
    fixture.node("c").rank = Rank::Leader;
    fixture.assert_updates("a");
    fixture.assert_updates("c");
    assert_eq!(fixture.step(), Step::Complete);
}

#[test]
fn a_leader_change_does_not_start_a_second_node_while_a_request_may_arrive() {
    let mut fixture = Fixture::new();
    fixture.assert_updates("d");
    assert_eq!(fixture.step(), Step::Install("b".to_owned()));
    fixture.node("a").rank = Rank::Follower;
    fixture.node("b").rank = Rank::Leader;
    assert_eq!(fixture.step(), Step::Install("b".to_owned()));
}

#[test]
fn no_node_starts_while_another_is_unhealthy() {
    let mut fixture = Fixture::new();
    fixture.node("c").problem = Some("it is down".to_owned());
    assert_eq!(fixture.step(), Step::Wait);
    assert_eq!(
        fixture.step_after(NODE_UPDATE_TIMEOUT),
        Step::Failed { cause: "c: it is down".to_owned(), remaining: Vec::new() }
    );
}

#[test]
fn a_problem_restarts_the_health_period() {
    let mut fixture = Fixture::new();
    fixture.set_phase("d", InstallPhase::Trial, "new");
    assert_eq!(fixture.step(), Step::Wait);
    fixture.node("d").problem = Some("it is restarting".to_owned());
    assert_eq!(fixture.step_after(HEALTHY_FOR), Step::Wait);
    fixture.node("d").problem = None;
    assert_eq!(fixture.step(), Step::Wait);
    assert_eq!(fixture.step_after(HEALTHY_FOR), Step::Confirm("d".to_owned()));
}

#[test]
fn a_node_that_runs_another_binary_is_not_confirmed() {
    let mut fixture = Fixture::new();
    fixture.set_phase("d", InstallPhase::Trial, "old");
    assert_eq!(fixture.step(), Step::Wait);
    assert_eq!(fixture.step_after(CONFIRMATION_TIMEOUT), Step::RollBack("d".to_owned()));
}

#[test]
fn an_unhealthy_node_rolls_back_first_and_the_others_follow_one_at_a_time() {
    let mut fixture = Fixture::new();
    fixture.assert_updates("d");
    fixture.assert_updates("b");
    assert_eq!(fixture.step(), Step::Install("c".to_owned()));

    fixture.set_phase("c", InstallPhase::Trial, "new");
    fixture.node("c").problem = Some("it cannot reach Docker".to_owned());
    assert_eq!(fixture.step_after(CONFIRMATION_TIMEOUT), Step::RollBack("c".to_owned()));

    fixture.set_phase("c", InstallPhase::RolledBack, "old");
    assert_eq!(fixture.step(), Step::Wait);
    fixture.node("c").problem = None;
    fixture.assert_rolls_back("d");
    fixture.assert_rolls_back("b");
    assert_eq!(fixture.step(), Step::Failed { cause: "c: it cannot reach Docker".to_owned(), remaining: Vec::new() });
}

#[test]
fn a_node_that_stays_unreachable_is_reported_and_the_others_roll_back() {
    let mut fixture = Fixture::new();
    fixture.assert_updates("d");
    assert_eq!(fixture.step(), Step::Install("b".to_owned()));
    fixture.node("b").update = None;
    fixture.node("b").problem = Some("it is down".to_owned());
    assert_eq!(fixture.step_after(NODE_UPDATE_TIMEOUT), Step::Wait);
    assert_eq!(fixture.step_after(NODE_UPDATE_TIMEOUT), Step::Wait);
    fixture.assert_rolls_back("d");
    assert_eq!(fixture.step(), Step::Failed { cause: "b: it is down".to_owned(), remaining: vec!["b".to_owned()] });
}

#[test]
fn a_rerun_skips_updated_nodes_and_includes_them_in_a_rollback() {
    let mut fixture = Fixture::new();
    fixture.set_phase("d", InstallPhase::Confirmed, "new");
    fixture.set_phase("b", InstallPhase::Staged, "new");
    assert_eq!(fixture.step(), Step::Install("c".to_owned()));
    fixture.set_phase("c", InstallPhase::RolledBack, "old");
    fixture.assert_rolls_back("d");
    assert_eq!(fixture.step(), Step::Failed { cause: "c: it rolled back".to_owned(), remaining: Vec::new() });
}

#[test]
fn a_rollback_reports_a_node_that_was_down_at_its_start() {
    let mut fixture = Fixture::new();
    fixture.set_phase("d", InstallPhase::Confirmed, "new");
    fixture.nodes.retain(|node| node.name != "b");
    fixture.update.skip("b");
    fixture.update.fail("requested".to_owned(), Duration::ZERO);
    fixture.assert_rolls_back("d");
    assert_eq!(fixture.step(), Step::Failed { cause: "requested".to_owned(), remaining: vec!["b".to_owned()] });
}
