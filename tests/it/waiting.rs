//! The exit code of a waiting command, whatever happens while it waits.

use serde_json::Value;

use crate::support::{
    Load, Node, Rates, RunningCommand, WAIT_TIMEOUT, probe_module_toml, signal, wait_for, wait_until,
};

/// The TOML of a service whose canary is promoted by its success rate. Without requests, it waits indefinitely.
fn web(version: u32, tables: &str) -> String {
    let deploy = "strategy = \"canary\"\ncanary_weight = 50\nauto_promote = { after_secs = 1, success_rate = 99 }";
    probe_module_toml("web", &format!("[service.env]\nVERSION = \"{version}\"\n[service.deploy]\n{deploy}\n{tables}"))
}

/// Starts a deploy, and returns when it has received a report of the canary.
fn start_canary(node: &Node, toml: &str) -> RunningCommand {
    let deploy = node.start_deploy(toml, &["--json"]);
    wait_until("the deploy to see the canary", WAIT_TIMEOUT, || deploy.stdout().contains("for_measurement"));
    deploy
}

#[test]
#[ignore = "full tier"]
fn a_deploy_waits_for_its_canary_result_despite_commands_of_other_users() {
    let node = Node::start();
    let name = node.qualified_name("web");
    node.deploy(&web(1, "")).assert_success();
    node.deploy_with(&web(2, ""), &["--timeout", "1s"])
        .assert_exit_code(9)
        .assert_stderr_contains(&["continues in the background"]);
    let terminated = start_canary(&node, &web(2, ""));
    signal(terminated.id(), "TERM");
    terminated.wait().assert_exit_code(9).assert_stderr_contains(&["continues in the background"]);

    let accepted = start_canary(&node, &web(2, ""));
    node.orca(&["scale", &name, "2"]).assert_success();
    let load = Load::start(node.target("web").with_path("/version"), Rates::http_only());
    accepted.wait().assert_success();
    load.stop();
    assert_eq!(node.get_body("web", "/version"), "2");

    let mut rejected = start_canary(&node, &web(3, ""));
    node.orca(&["scale", &name, "3"]).assert_success();
    wait_until("the verdict", WAIT_TIMEOUT, || {
        node.get("web", "/trap").unwrap();
        !rejected.is_running()
    });

    rejected.wait().assert_exit_code(7).assert_stderr_contains(&["the canary", "rolled back"]);
    assert_eq!(node.get_body("web", "/version"), "2");
}

#[test]
#[ignore = "full tier"]
fn a_deploy_outlasts_the_leader_that_accepted_it() {
    let first = Node::start();
    let second = first.join("n2", &[]);
    let third = first.join("n3", &[]);
    let mut nodes = [first, second, third];
    let ((leader, all), _) = wait_for("three voters", WAIT_TIMEOUT, || {
        leader_and_members(&nodes[0]).filter(|(_, all)| all.iter().all(|node| node["votes"] == true))
    });
    let other = (leader + 1) % 3;
    let pinned = format!("[service.placement]\nnode = {}", all[other]["name"]);
    nodes[leader].deploy(&web(1, &pinned)).assert_success();
    let deploy = start_canary(&nodes[leader], &web(2, &pinned));

    nodes[leader].kill9();
    wait_until("a new leader", WAIT_TIMEOUT, || {
        leader_and_members(&nodes[other]).is_some_and(|(new, _)| new != leader)
    });

    nodes[other].orca(&["promote", &nodes[other].qualified_name("web")]).assert_success();
    deploy.wait().assert_success();
}

/// The index of the leader and the list of nodes, or `None` while there is no leader.
fn leader_and_members(node: &Node) -> Option<(usize, Vec<Value>)> {
    let listed: Value = serde_json::from_str(&node.orca(&["nodes", "--json"]).stdout).ok()?;
    let all = listed["nodes"].as_array()?.clone();
    Some((all.iter().position(|node| node["leads"] == true)?, all))
}
