//! The dashboard in a real terminal, which tmux provides.

use std::path::PathBuf;

use serde_json::Value;

use crate::support::{
    Node, Terminal, WAIT_TIMEOUT, container, docker, orca_binary, probe, requires_docker, wait_until,
};

#[test]
fn the_dashboard_shows_a_service_and_its_logs_and_leaves_the_terminal_as_it_was() {
    let node = Node::start();
    node.deploy(&probe("web", "")).succeeded();
    node.deploy(&probe("other", "")).succeeded();
    let terminal = Terminal::open(node.command());
    let orca = orca_binary().display().to_string();
    terminal.runs("stty -g >before; echo begun with $?");
    terminal.sees("begun with 0");

    terminal.runs(&format!("{orca} tui; echo ended with $?"));
    terminal.sees(&node.name("web"));
    terminal.sees("running");
    assert_eq!(terminal.flags(), "1 0");

    terminal.types("/web");
    wait_until("the other service filtered out", WAIT_TIMEOUT, || !terminal.screen().contains(&node.name("other")));
    terminal.presses("Enter");
    terminal.types("l");
    terminal.sees(&format!("Logs of {}", node.name("web")));
    terminal.presses("Escape");
    terminal.sees("Services");

    // A service deployed meanwhile appears automatically.
    terminal.presses("Escape");
    node.deploy(&probe("late", "")).succeeded();
    terminal.sees(&node.name("late"));
    terminal.runs(":q");
    terminal.sees("ended with 0");
    terminal.sees("begun with 0");

    // The same applies if another process terminates it.
    terminal.runs(&format!("{orca} tui; echo ended with $?"));
    terminal.sees("Services");
    let pid = terminal.tmux(&["display-message", "-p", "#{pane_pid}"]);
    let children = format!("/proc/{0}/task/{0}/children", pid.trim());
    let child = std::fs::read_to_string(children).unwrap();
    crate::support::signal(child.trim().parse().unwrap(), "TERM");
    terminal.sees("ended with 130");
    assert_eq!(terminal.flags(), "0 1");

    terminal.runs("stty -g >after; echo restored with $?");
    terminal.sees("restored with 0");
    assert_eq!(read_terminal_modes(&node, "before"), read_terminal_modes(&node, "after"));
}

fn read_terminal_modes(node: &Node, name: &str) -> String {
    std::fs::read_to_string(node.directory().join(name)).unwrap()
}

#[test]
fn without_a_terminal_the_dashboard_suggests_another_command() {
    let node = Node::prepare(Default::default());
    let refused = node.orca(&["tui"]).exited(2);
    refused.says(&["needs a terminal", "orca status"]);
}

#[test]
fn the_dashboard_manages_webhooks_exports_toml_drains_and_switches_contexts() {
    let node = Node::start();
    let other = Node::start();
    node.deploy(&format!("{}{}", probe("web", "depends_on = [\"base\"]"), probe("base", ""))).succeeded();
    other.deploy(&probe("remote", "")).succeeded();
    let address = other.control().to_string();
    let add = ["context", "add", "second", "--keep-current", "--address", &address];
    node.orca_with_input(&add, other.token()).succeeded();
    let terminal = Terminal::dashboard(node.command());

    // The exported file includes the dependency, and deploying it changes nothing.
    terminal.runs(&format!("/{}", node.name("web")));
    terminal.types("y");
    terminal.sees("[[service]]");
    terminal.runs(":write exported");
    terminal.sees("wrote exported/service.toml");
    let revision = node.status("web")["revision"].clone();
    node.orca(&["deploy", "-y", "-f", node.directory().join("exported").to_str().unwrap()]).succeeded();
    assert_eq!(node.status("web")["revision"], revision);

    terminal.runs(":charts web");
    terminal.sees("Latency p99");

    terminal.runs(":webhooks");
    terminal.sees("No webhooks");
    terminal.types("amyorg/web");
    (0..3).for_each(|_| terminal.presses("Tab"));
    terminal.runs("web");
    terminal.sees("Secret (shown only once)");
    let created = list_webhooks(&node)[0].clone();
    terminal.runs(":webhooks");
    terminal.sees("no push yet");
    terminal.types("e");
    terminal.presses("Tab");
    terminal.presses("C-u");
    terminal.runs("release");
    terminal.sees("was changed");
    let edited = list_webhooks(&node)[0].clone();
    assert_eq!((edited["branch"].as_str(), &edited["url"]), (Some("release"), &created["url"]));

    terminal.types("t");
    terminal.sees("replaces all replicas");
    terminal.types("qTy");
    terminal.sees("was triggered");
    terminal.presses("Enter");
    terminal.sees("Deliveries of");
    terminal.sees(&format!("redeployed {}", node.name("web")));
    terminal.types("q");
    terminal.presses("C-d");
    terminal.types("y");
    terminal.sees("No webhooks");

    terminal.runs(":nodes");
    terminal.types("Dy");
    terminal.sees("alive, drain");
    terminal.types("Uy");
    terminal.sees("accepts replicas again");

    terminal.runs(":context missing");
    terminal.sees("there is no context `missing`");
    terminal.runs(":context second");
    terminal.sees(&other.name("remote"));
    assert!(!terminal.screen().contains(&node.name("web")));

    // Other commands still use the first cluster.
    node.orca(&["status", &node.name("web")]).succeeded();
}

fn list_webhooks(node: &Node) -> Value {
    node.json(&["webhooks", "list"])["webhooks"].clone()
}

#[test]
fn the_dashboard_backs_up_and_restores_a_volume_and_runs_a_job() {
    requires_docker!();
    let node = Node::start();
    let settings = node.directory().join("cluster.toml");
    let repository = node.directory().join("backups");
    std::fs::write(&settings, format!("[backup]\nrepository = \"{}\"\n", repository.display())).unwrap();
    node.orca(&["deploy", "-y", "-f", settings.to_str().unwrap()]).succeeded();
    let web = container("web", "1", "[[service.volume]]\nname = \"data\"\npath = \"/data\"\n");
    let job = "[[job]]\nname = \"report\"\nimage = \"orca-test/app:1\"\ncommand = [\"echo\", \"reported\"]\n";

    node.deploy(&format!("{web}{job}")).succeeded();
    std::fs::write(volume_file(&node), "original").unwrap();
    let terminal = Terminal::dashboard(node.command());

    terminal.runs(":jobs");
    terminal.sees("on demand");
    terminal.types("xy");
    terminal.sees("ago: succeeded");

    terminal.runs(":volumes");
    terminal.sees(&node.name("data"));
    terminal.types("by");
    terminal.sees(&format!("Backup of {} finished", node.name("web")));
    terminal.sees(&format!("{}: backup", node.name("data")));
    std::fs::write(volume_file(&node), "overwritten").unwrap();
    terminal.runs(":restore web");
    terminal.types("y");
    terminal.sees(&format!("Restore of {} finished", node.name("web")));
    assert_eq!(std::fs::read_to_string(volume_file(&node)).unwrap(), "original");

    // An unmounted disk leaves an empty mount point.
    std::fs::rename(&repository, node.directory().join("elsewhere")).unwrap();
    std::fs::create_dir(&repository).unwrap();
    terminal.types("By");
    terminal.sees("Backup of all volumes failed");
    terminal.runs(":services");
    wait_until("a finding on the main screen", WAIT_TIMEOUT, || {
        let screen = terminal.screen();
        screen.split_once("Services").is_some_and(|(banner, _)| banner.contains("the backup of"))
    });
}

fn volume_file(node: &Node) -> PathBuf {
    let volume = format!("orca-{}.data", node.project());
    PathBuf::from(docker(&["volume", "inspect", "--format", "{{.Mountpoint}}", &volume]).trim()).join("file")
}
