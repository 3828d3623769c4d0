//! `orca tui` on a workstation.

use serde_json::Value;

use super::install::{Install, list};
use super::project::{NOTE, Project};
use crate::support::{Terminal, WAIT_TIMEOUT, wait_until};

/// The dashboard, connected to a follower.
fn dashboard(install: &Install) -> Terminal {
    Terminal::dashboard(install.client(install.followers()[0]))
}

/// Enters a command, and responds to its prompt.
#[track_caller]
fn respond(terminal: &Terminal, command: &str, prompt: &str, key: &str) {
    terminal.runs(command);
    terminal.sees(prompt);
    terminal.types(key);
}

pub fn backup_and_restore(install: &Install) {
    let project = Project::with_volume(install, "ledger", "");
    let terminal = dashboard(install);
    respond(&terminal, ":backup ledger", "Back up the volumes of ledger/ledger?", "y");
    terminal.sees("Backup of ledger/ledger finished");
    terminal.sees("ledger/data: backup");

    project.write_note("overwritten");
    let prompt = "Stop ledger/ledger and replace the data";
    respond(&terminal, ":restore ledger", prompt, "n");
    terminal.sees("cancelled");
    assert_eq!(install.get(&project.host, NOTE).as_deref(), Some("overwritten"));
    respond(&terminal, ":restore ledger", prompt, "y");
    terminal.sees("Restore of ledger/ledger finished");
    project.wait_for_note("original");
}

pub fn findings(install: &Install) {
    let project = Project::with_volume(install, "broken", "backup.before = [\"/orca-test-app\", \"exit\", \"1\"]");
    // The dashboard is already open, and another client starts the backup.
    let terminal = dashboard(install);
    install.cluster.orca(1, &["backup", "create", &project.service]).exited(1);
    wait_until("the finding on the main screen", WAIT_TIMEOUT, || {
        let screen = terminal.screen();
        screen.split_once("Services").is_some_and(|(banner, _)| banner.contains("backup of volume broken/data failed"))
    });
}

fn blog_webhook(install: &Install) -> Option<Value> {
    let webhooks = list(&install.json(&["webhooks", "list"])["webhooks"]);
    webhooks.into_iter().find(|webhook| webhook["name"].as_str().is_some_and(|name| name.contains("blog")))
}

pub fn webhooks(install: &Install) {
    let project = Project::stateless(install, "blog");
    let terminal = dashboard(install);
    terminal.runs(":webhooks");
    terminal.types("a");
    terminal.sees("New webhook");
    terminal.types("myorg/blog");
    (0..3).for_each(|_| terminal.presses("Tab"));
    terminal.runs(&project.service);
    terminal.sees("Secret (shown only once)");
    let created = blog_webhook(install).unwrap();

    terminal.runs(":webhooks");
    terminal.runs("/blog");
    terminal.sees("Webhooks  1  /blog");
    terminal.types("e");
    terminal.sees("Edit webhook");
    terminal.presses("Tab");
    terminal.presses("C-u");
    terminal.runs("release");
    terminal.sees("was changed");
    let edited = blog_webhook(install).unwrap();
    assert_eq!((edited["branch"].as_str(), &edited["url"]), (Some("release"), &created["url"]));

    terminal.presses("C-d");
    terminal.sees("Remove webhook");
    terminal.types("y");
    terminal.sees("Webhooks  0  /blog");
    assert_eq!(blog_webhook(install), None);
}

pub fn drain(install: &Install) {
    let project = Project::stateless(install, "worker");
    let machine = project.machine();
    let terminal = dashboard(install);
    terminal.runs(":nodes");
    respond(&terminal, &format!(":drain n{machine}"), &format!("Drain n{machine}"), "y");
    terminal.sees("alive, drain");
    project.wait_until_moved_from(machine);

    respond(&terminal, &format!(":undrain n{machine}"), "Allow replicas on", "y");
    terminal.sees("accepts replicas again");
    assert!(install.nodes().iter().all(|node| node["duty"] == "serve"));
}

pub fn failover(install: &Install) {
    let leader = install.leader();
    let [follower, _] = install.followers();
    let project = Project::pinned(install, "search", follower);
    let terminal = Terminal::dashboard(install.client(leader));
    terminal.runs(&format!("/{}", project.service));
    terminal.sees("Services  1  /search");

    install.cluster.run(leader, &["systemctl", "stop", "orca"]).succeeded();
    let scale = ["scale", project.service.as_str(), "2"];
    wait_until("a new leader to scale the service", WAIT_TIMEOUT, || install.cluster.orca(follower, &scale).code == 0);
    terminal.sees(" 2/2 ");
}
