//! The dashboard in a real terminal, which tmux provides.

use std::path::PathBuf;

use serde_json::Value;

use crate::support::{
    Node, Terminal, WAIT_TIMEOUT, container_toml, docker, orca_binary, probe_module_toml, requires_docker, shell_quote,
    wait_until,
};

#[test]
fn the_dashboard_shows_a_service_and_its_logs_and_leaves_the_terminal_as_it_was() {
    let node = Node::start();
    node.deploy(&probe_module_toml("web", "")).assert_success();
    node.deploy(&probe_module_toml("other", "")).assert_success();
    let terminal = Terminal::open(node.command());
    let orca = shell_quote(orca_binary());
    terminal.run_line("stty -g >before; echo begun with $?");
    terminal.wait_for_text("begun with 0");

    terminal.run_line(&format!("{orca} tui; echo ended with $?"));
    terminal.wait_for_text(&node.qualified_name("web"));
    terminal.wait_for_text("running");
    assert_eq!(terminal.screen_and_cursor_flags(), "1 0");

    terminal.type_text("/web");
    wait_until("the other service filtered out", WAIT_TIMEOUT, || {
        !terminal.screen().contains(&node.qualified_name("other"))
    });
    terminal.press_key("Enter");
    terminal.type_text("l");
    terminal.wait_for_text(&format!("Logs of {}", node.qualified_name("web")));
    terminal.press_key("Escape");
    terminal.wait_for_text("Services");

    // A service deployed meanwhile appears automatically.
    terminal.press_key("Escape");
    node.deploy(&probe_module_toml("late", "")).assert_success();
    terminal.wait_for_text(&node.qualified_name("late"));
    terminal.run_line(":q");
    terminal.wait_for_text("ended with 0");
    terminal.wait_for_text("begun with 0");

    // The same applies if another process terminates it.
    terminal.run_line(&format!("{orca} tui; echo ended with $?"));
    terminal.wait_for_text("Services");
    let pid = terminal.tmux(&["display-message", "-p", "#{pane_pid}"]);
    let children = format!("/proc/{0}/task/{0}/children", pid.trim());
    let child = std::fs::read_to_string(children).unwrap();
    crate::support::signal(child.trim().parse().unwrap(), "TERM");
    terminal.wait_for_text("ended with 130");
    assert_eq!(terminal.screen_and_cursor_flags(), "0 1");

    terminal.run_line("stty -g >after; echo restored with $?");
    terminal.wait_for_text("restored with 0");
    assert_eq!(read_terminal_modes(&node, "before"), read_terminal_modes(&node, "after"));
}

fn read_terminal_modes(node: &Node, name: &str) -> String {
    std::fs::read_to_string(node.directory().join(name)).unwrap()
}

#[test]
fn without_a_terminal_the_dashboard_suggests_another_command() {
    let node = Node::prepare(Default::default());
    let refused = node.orca(&["tui"]).assert_exit_code(2);
    refused.assert_stderr_contains(&["needs a terminal", "orca status"]);
}

#[test]
#[ignore = "full tier"]
fn the_dashboard_manages_webhooks_exports_toml_drains_and_switches_contexts() {
    let node = Node::start();
    let other = Node::start();
    node.deploy(&format!("{}{}", probe_module_toml("web", "depends_on = [\"base\"]"), probe_module_toml("base", "")))
        .assert_success();
    other.deploy(&probe_module_toml("remote", "")).assert_success();
    let address = other.control_address().to_string();
    let add = ["context", "add", "second", "--keep-current", "--address", &address];
    node.orca_with_input(&add, other.token()).assert_success();
    let terminal = Terminal::dashboard(node.command());

    // The exported file includes the dependency, and deploying it changes nothing.
    terminal.run_line(&format!("/{}", node.qualified_name("web")));
    terminal.type_text("y");
    terminal.wait_for_text("[[service]]");
    terminal.run_line(":write exported");
    terminal.wait_for_text("wrote exported/service.toml");
    let revision = node.status("web")["revision"].clone();
    node.orca(&["deploy", "-y", "-f", node.directory().join("exported").to_str().unwrap()]).assert_success();
    assert_eq!(node.status("web")["revision"], revision);

    terminal.run_line(":charts web");
    terminal.wait_for_text("Latency p99");

    terminal.run_line(":webhooks");
    terminal.wait_for_text("No webhooks");
    terminal.type_text("amyorg/web");
    (0..3).for_each(|_| terminal.press_key("Tab"));
    terminal.run_line("web");
    terminal.wait_for_text("Secret (shown only once)");
    let created = list_webhooks(&node)[0].clone();
    terminal.run_line(":webhooks");
    terminal.wait_for_text("no push yet");
    terminal.type_text("e");
    terminal.press_key("Tab");
    terminal.press_key("C-u");
    terminal.run_line("release");
    terminal.wait_for_text("was changed");
    let edited = list_webhooks(&node)[0].clone();
    assert_eq!((edited["branch"].as_str(), &edited["url"]), (Some("release"), &created["url"]));

    terminal.type_text("t");
    terminal.wait_for_text("replaces all replicas");
    terminal.type_text("qTy");
    terminal.wait_for_text("was triggered");
    terminal.press_key("Enter");
    terminal.wait_for_text("Deliveries of");
    terminal.wait_for_text(&format!("redeployed {}", node.qualified_name("web")));
    terminal.type_text("q");
    terminal.press_key("C-d");
    terminal.type_text("y");
    terminal.wait_for_text("No webhooks");

    terminal.run_line(":nodes");
    terminal.type_text("Dy");
    terminal.wait_for_text("alive, drain");
    terminal.type_text("Uy");
    terminal.wait_for_text("accepts replicas again");

    terminal.run_line(":context missing");
    terminal.wait_for_text("there is no context `missing`");
    terminal.run_line(":context second");
    terminal.wait_for_text(&other.qualified_name("remote"));
    assert!(!terminal.screen().contains(&node.qualified_name("web")));

    // Other commands still use the first cluster.
    node.orca(&["status", &node.qualified_name("web")]).assert_success();
}

fn list_webhooks(node: &Node) -> Value {
    node.json(&["webhooks", "list"])["webhooks"].clone()
}

#[test]
#[ignore = "full tier"]
fn the_dashboard_backs_up_and_restores_a_volume_and_runs_a_job() {
    requires_docker!();
    let node = Node::start();
    let settings = node.directory().join("cluster.toml");
    let repository = node.directory().join("backups");
    std::fs::write(&settings, format!("[backup]\nrepository = \"{}\"\n", repository.display())).unwrap();
    node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).assert_success();
    let web = container_toml("web", "1", "[[service.volume]]\nname = \"data\"\npath = \"/data\"\n");
    let job = "[[job]]\nname = \"report\"\nimage = \"orca-test/app:1\"\ncommand = [\"echo\", \"reported\"]\n";

    node.deploy(&format!("{web}{job}")).assert_success();
    std::fs::write(volume_file(&node), "original").unwrap();
    let terminal = Terminal::dashboard(node.command());

    terminal.run_line(":jobs");
    terminal.wait_for_text("on demand");
    terminal.type_text("xy");
    terminal.wait_for_text("ago: succeeded");

    terminal.run_line(":volumes");
    terminal.wait_for_text(&node.qualified_name("data"));
    terminal.type_text("by");
    terminal.wait_for_text(&format!("Backup of {} finished", node.qualified_name("web")));
    terminal.wait_for_text(&format!("{}: backup", node.qualified_name("data")));
    std::fs::write(volume_file(&node), "overwritten").unwrap();
    terminal.run_line(":restore web");
    terminal.type_text("y");
    terminal.wait_for_text(&format!("Restore of {} finished", node.qualified_name("web")));
    assert_eq!(std::fs::read_to_string(volume_file(&node)).unwrap(), "original");

    // An unmounted disk leaves an empty mount point.
    std::fs::rename(&repository, node.directory().join("elsewhere")).unwrap();
    std::fs::create_dir(&repository).unwrap();
    terminal.type_text("By");
    terminal.wait_for_text("Backup of all volumes failed");
    terminal.run_line(":services");
    wait_until("a finding on the main screen", WAIT_TIMEOUT, || {
        let screen = terminal.screen();
        screen.split_once("Services").is_some_and(|(banner, _)| banner.contains("the backup of"))
    });
}

fn volume_file(node: &Node) -> PathBuf {
    let volume = format!("orca-{}.data", node.project());
    PathBuf::from(docker(&["volume", "inspect", "--format", "{{.Mountpoint}}", &volume]).trim()).join("file")
}
