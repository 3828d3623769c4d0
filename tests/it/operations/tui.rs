//! `orca tui` on a workstation.

use serde_json::Value;

use super::install::{Installation, json_array};
use super::project::{NOTE_PATH, Project};
use crate::support::{Terminal, WAIT_TIMEOUT, wait_until};

/// The dashboard, connected to a follower.
fn dashboard(install: &Installation) -> Terminal {
    Terminal::dashboard(install.client(install.followers()[0]))
}

/// Enters a command, and responds to its prompt.
#[track_caller]
fn respond(terminal: &Terminal, command: &str, prompt: &str, key: &str) {
    terminal.run_line(command);
    terminal.wait_for_text(prompt);
    terminal.type_text(key);
}

pub fn backup_and_restore(install: &Installation) {
    let project = Project::with_volume(install, "ledger", "");
    let terminal = dashboard(install);
    respond(&terminal, ":backup ledger", "Back up the volumes of ledger/ledger?", "y");
    terminal.wait_for_text("Backup of ledger/ledger finished");
    terminal.wait_for_text("ledger/data: backup");

    project.write_note("overwritten");
    let prompt = "Stop ledger/ledger and replace the data";
    respond(&terminal, ":restore ledger", prompt, "n");
    terminal.wait_for_text("cancelled");
    assert_eq!(install.get(&project.host, NOTE_PATH).as_deref(), Some("overwritten"));
    respond(&terminal, ":restore ledger", prompt, "y");
    terminal.wait_for_text("Restore of ledger/ledger finished");
    project.wait_for_note("original");
}

pub fn findings(install: &Installation) {
    let project = Project::with_volume(install, "broken", "backup.before = [\"/orca-test-app\", \"exit\", \"1\"]");
    // The dashboard is already open, and another client starts the backup.
    let terminal = dashboard(install);
    install.cluster.orca(1, &["backup", "create", &project.service]).assert_exit_code(1);
    wait_until("the finding on the main screen", WAIT_TIMEOUT, || {
        let screen = terminal.screen();
        screen.split_once("Services").is_some_and(|(banner, _)| banner.contains("backup of volume broken/data failed"))
    });
}

fn blog_webhook(install: &Installation) -> Option<Value> {
    let webhooks = json_array(&install.json(&["webhooks", "list"])["webhooks"]);
    webhooks.into_iter().find(|webhook| webhook["name"].as_str().is_some_and(|name| name.contains("blog")))
}

pub fn webhooks(install: &Installation) {
    let project = Project::stateless(install, "blog");
    let terminal = dashboard(install);
    terminal.run_line(":webhooks");
    terminal.type_text("a");
    terminal.wait_for_text("New webhook");
    terminal.type_text("myorg/blog");
    (0..3).for_each(|_| terminal.press_key("Tab"));
    terminal.run_line(&project.service);
    terminal.wait_for_text("Secret (shown only once)");
    let created = blog_webhook(install).unwrap();

    terminal.run_line(":webhooks");
    terminal.run_line("/blog");
    terminal.wait_for_text("Webhooks  1  /blog");
    terminal.type_text("e");
    terminal.wait_for_text("Edit webhook");
    terminal.press_key("Tab");
    terminal.press_key("C-u");
    terminal.run_line("release");
    terminal.wait_for_text("was changed");
    let edited = blog_webhook(install).unwrap();
    assert_eq!((edited["branch"].as_str(), &edited["url"]), (Some("release"), &created["url"]));

    terminal.press_key("C-d");
    terminal.wait_for_text("Remove webhook");
    terminal.type_text("y");
    terminal.wait_for_text("Webhooks  0  /blog");
    assert_eq!(blog_webhook(install), None);
}

pub fn drain(install: &Installation) {
    let project = Project::stateless(install, "worker");
    let machine = project.machine();
    let terminal = dashboard(install);
    terminal.run_line(":nodes");
    respond(&terminal, &format!(":drain n{machine}"), &format!("Drain n{machine}"), "y");
    terminal.wait_for_text("alive, drain");
    project.wait_until_moved_from(machine);

    respond(&terminal, &format!(":undrain n{machine}"), "Allow replicas on", "y");
    terminal.wait_for_text("accepts replicas again");
    assert!(install.nodes().iter().all(|node| node["duty"] == "serve"));
}

pub fn failover(install: &Installation) {
    let leader = install.leader();
    let [follower, _] = install.followers();
    let project = Project::pinned(install, "search", follower);
    let terminal = Terminal::dashboard(install.client(leader));
    terminal.run_line(&format!("/{}", project.service));
    terminal.wait_for_text("Services  1  /search");

    install.cluster.run(leader, &["systemctl", "stop", "orca"]).assert_success();
    let scale = ["scale", project.service.as_str(), "2"];
    wait_until("a new leader to scale the service", WAIT_TIMEOUT, || install.cluster.orca(follower, &scale).code == 0);
    terminal.wait_for_text(" 2/2 ");
}
