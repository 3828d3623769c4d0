use orca_model::release::installation::Installation;

use super::*;

/// The leader `a`, the followers `b` and `c`, and the agent `d`, each with the release staged.
struct World {
    update: Update,
    nodes: Vec<NodeView>,
    now: Duration,
}

impl World {
    fn new() -> World {
        let nodes = [("a", Rank::Leader), ("b", Rank::Follower), ("c", Rank::Follower), ("d", Rank::Agent)];
        World { update: Update::default(), nodes: nodes.map(staged_node).into(), now: Duration::ZERO }
    }

    fn node(&mut self, name: &str) -> &mut NodeView {
        self.nodes.iter_mut().find(|node| node.name == name).unwrap()
    }

    fn set(&mut self, name: &str, phase: InstallPhase, running: &str) {
        let update = self.node(name).update.as_mut().unwrap();
        update.running = running.to_owned();
        update.installation.as_mut().unwrap().phase = phase;
    }

    fn after(&mut self, time: Duration) -> Step {
        self.now += time;
        self.update.next(&self.nodes, self.now)
    }

    fn step(&mut self) -> Step {
        self.after(Duration::ZERO)
    }

    #[track_caller]
    fn updates(&mut self, name: &str) {
        assert_eq!(self.step(), Step::Install(name.to_owned()));
        self.set(name, InstallPhase::Switching, "old");
        assert_eq!(self.step(), Step::Wait);
        self.set(name, InstallPhase::Trial, "new");
        assert_eq!(self.step(), Step::Wait);
        assert_eq!(self.after(HEALTHY_FOR), Step::Confirm(name.to_owned()));
        self.set(name, InstallPhase::Confirmed, "new");
    }

    #[track_caller]
    fn rolls_back(&mut self, name: &str) {
        assert_eq!(self.step(), Step::RollBack(name.to_owned()));
        self.set(name, InstallPhase::RollingBack, "new");
        assert_eq!(self.step(), Step::Wait);
        self.set(name, InstallPhase::RolledBack, "old");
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
    let mut world = World::new();
    world.updates("d");
    world.updates("b");
    world.node("a").rank = Rank::Follower;
    world.node("c").rank = Rank::Leader;
    world.updates("a");
    world.updates("c");
    assert_eq!(world.step(), Step::Complete);
}

#[test]
fn a_leader_change_does_not_start_a_second_node_while_a_request_may_arrive() {
    let mut world = World::new();
    world.updates("d");
    assert_eq!(world.step(), Step::Install("b".to_owned()));
    world.node("a").rank = Rank::Follower;
    world.node("b").rank = Rank::Leader;
    assert_eq!(world.step(), Step::Install("b".to_owned()));
}

#[test]
fn no_node_starts_while_another_is_unhealthy() {
    let mut world = World::new();
    world.node("c").problem = Some("it is down".to_owned());
    assert_eq!(world.step(), Step::Wait);
    assert_eq!(world.after(NODE_MAX), Step::Failed { cause: "c: it is down".to_owned(), remaining: Vec::new() });
}

#[test]
fn a_problem_restarts_the_health_period() {
    let mut world = World::new();
    world.set("d", InstallPhase::Trial, "new");
    assert_eq!(world.step(), Step::Wait);
    world.node("d").problem = Some("it is restarting".to_owned());
    assert_eq!(world.after(HEALTHY_FOR), Step::Wait);
    world.node("d").problem = None;
    assert_eq!(world.step(), Step::Wait);
    assert_eq!(world.after(HEALTHY_FOR), Step::Confirm("d".to_owned()));
}

#[test]
fn a_node_that_runs_another_binary_is_not_confirmed() {
    let mut world = World::new();
    world.set("d", InstallPhase::Trial, "old");
    assert_eq!(world.step(), Step::Wait);
    assert_eq!(world.after(TRIAL_MAX), Step::RollBack("d".to_owned()));
}

#[test]
fn an_unhealthy_node_rolls_back_first_and_the_others_follow_one_at_a_time() {
    let mut world = World::new();
    world.updates("d");
    world.updates("b");
    assert_eq!(world.step(), Step::Install("c".to_owned()));

    world.set("c", InstallPhase::Trial, "new");
    world.node("c").problem = Some("it cannot reach Docker".to_owned());
    assert_eq!(world.after(TRIAL_MAX), Step::RollBack("c".to_owned()));

    world.set("c", InstallPhase::RolledBack, "old");
    assert_eq!(world.step(), Step::Wait);
    world.node("c").problem = None;
    world.rolls_back("d");
    world.rolls_back("b");
    assert_eq!(world.step(), Step::Failed { cause: "c: it cannot reach Docker".to_owned(), remaining: Vec::new() });
}

#[test]
fn a_node_that_stays_unreachable_is_reported_and_the_others_roll_back() {
    let mut world = World::new();
    world.updates("d");
    assert_eq!(world.step(), Step::Install("b".to_owned()));
    world.node("b").update = None;
    world.node("b").problem = Some("it is down".to_owned());
    assert_eq!(world.after(NODE_MAX), Step::Wait);
    assert_eq!(world.after(NODE_MAX), Step::Wait);
    world.rolls_back("d");
    assert_eq!(world.step(), Step::Failed { cause: "b: it is down".to_owned(), remaining: vec!["b".to_owned()] });
}

#[test]
fn a_rerun_skips_updated_nodes_and_includes_them_in_a_rollback() {
    let mut world = World::new();
    world.set("d", InstallPhase::Confirmed, "new");
    world.set("b", InstallPhase::Staged, "new");
    assert_eq!(world.step(), Step::Install("c".to_owned()));
    world.set("c", InstallPhase::RolledBack, "old");
    world.rolls_back("d");
    assert_eq!(world.step(), Step::Failed { cause: "c: it rolled back".to_owned(), remaining: Vec::new() });
}

#[test]
fn a_rollback_reports_a_node_that_was_down_at_its_start() {
    let mut world = World::new();
    world.set("d", InstallPhase::Confirmed, "new");
    world.nodes.retain(|node| node.name != "b");
    world.update.skip("b");
    world.update.fail("requested".to_owned(), Duration::ZERO);
    world.rolls_back("d");
    assert_eq!(world.step(), Step::Failed { cause: "requested".to_owned(), remaining: vec!["b".to_owned()] });
}
