//! A step in which `api` and `db` follow tags in a real registry, and no command deploys their images.
//!
//! Both get a good image, and the leader restarts during the update of `db`. Then `api` gets a crashing image while that
//! of `db` is published again unchanged, and the registry stops. Checks run every minute, which sets the duration.

use std::time::Duration;

use serde_json::{Value, json};

use super::files;
use super::node_loss::configure_repository;
use super::project::Project;
use super::project::Role::{self, Api, Db};
use super::shop::{NODES, Outcome, Shop};
use crate::support::{Registry, WAIT_TIMEOUT, wait_for, wait_until};

/// Long enough for the next check, a backup on a busy host, and a rollout with its rollback.
pub const UPDATE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

pub fn update_images(shop: &mut Shop, _: Role) {
    let registry = Registry::start_at(shop.machines.testbed().host(), None);
    allow_plain_http(shop);
    configure_repository(shop);

    let mut project = shop.project();
    for role in [Api, Db] {
        project[role].followed_image = Some(format!("{}/shop/{role}-{}:stable", registry.address, shop.next_number()));
        publish(shop, &project, role, "");
    }
    shop.deploy(&[], &project, Outcome::COMPLETE);
    assert_eq!(outdated_services(shop), Vec::<String>::new());

    update_with_leader_change(shop, &mut project);
    roll_back_crashing_image(shop, &project);
    stop_registry(shop, &project, registry);

    // Later steps cannot rely on the registry.
    for role in [Api, Db] {
        project[role].followed_image = None;
        shop.rollback_targets.remove(&role);
    }
    shop.deploy(&[], &project, Outcome::COMPLETE);
}

fn update_with_leader_change(shop: &mut Shop, project: &mut Project) {
    let leader = find_leader(shop);
    project[Api].code = shop.next_number();
    publish(shop, project, Db, "LABEL version=2");
    publish(shop, project, Api, "");

    wait_until("the update of db to start", UPDATE_TIMEOUT, || !updates(shop, project, Db).is_empty());
    // The restarted server may win the election again.
    wait_until("another leader", 2 * WAIT_TIMEOUT, || {
        shop.machines.shell(leader, "systemctl restart orca");
        shop.machines.machine(leader).wait_until_healthy().unwrap();
        find_leader(shop) != leader
    });

    wait_until("both updates to finish", UPDATE_TIMEOUT, || {
        [Db, Api].into_iter().all(|role| updates(shop, project, role).iter().any(|update| update["is_settled"] == true))
    });
    shop.machines.wait_for_voters(1, NODES.len());

    // The old images still have the tags on some nodes, and must not return. The restart can interrupt the
    // connections that wait for `db`, so only the requests that do not need it must have succeeded.
    shop.deploy(&[], project, Outcome::COMPLETE.allow_failures_of(Db)).assert_stdout_contains(&["Nothing to change"]);

    let [db, api] = [Db, Api].map(|role| updates(shop, project, role));
    assert_eq!((db.len(), api.len()), (1, 1));
    assert!(db[0]["note"].as_str().unwrap().contains("after backup"), "{db:?}");
    assert_eq!(outdated_services(shop), Vec::<String>::new());
}

fn roll_back_crashing_image(shop: &mut Shop, project: &Project) {
    shop.machines.shell(1, &format!("docker push --quiet {}", project[Db].followed_image.as_ref().unwrap()));
    publish(shop, project, Api, "ENTRYPOINT [\"python3\", \"-c\", \"raise SystemExit(1)\"]");

    let api = project[Api].qualified_name();
    let (update, _) = wait_for("the update of api", UPDATE_TIMEOUT, || updates(shop, project, Api).into_iter().nth(1));
    wait_until("the rollback", UPDATE_TIMEOUT, || {
        let history = shop.machines.json_on_host(&["history", &api]);
        let mut receipts = history["receipts"].as_array().unwrap().iter();
        receipts.any(|receipt| receipt["revision"] == update["revision"] && receipt["outcome"] == "rolled_back")
    });

    assert_eq!(outdated_services(shop), [api]);
    shop.deploy(&[], project, Outcome::COMPLETE);
}

/// The registry then returns with the crashing image, which a successful check must not deploy again.
fn stop_registry(shop: &mut Shop, project: &Project, mut registry: Registry) {
    registry.stop();
    shop.machines.orca(1, &["outdated"]).assert_exit_code(1);
    wait_until("the finding", UPDATE_TIMEOUT, || has_registry_finding(shop));

    registry.restart();
    wait_until("the finding to clear", UPDATE_TIMEOUT, || !has_registry_finding(shop));
    shop.run(&["outdated"], project, Outcome::COMPLETE).assert_stdout_contains(&["was rolled back"]);

    assert_eq!([Db, Api].map(|role| updates(shop, project, role).len()), [1, 2]);
    let events = shop.machines.orca(1, &["events", "--last", "200"]).assert_success().stdout;
    let report = format!("v{} was abandoned", updates(shop, project, Api)[1]["revision"]);
    assert_eq!(
        events.lines().filter(|line| line.contains(&report) && line.contains("automatic")).count(),
        1,
        "{events}"
    );
}

/// Docker reloads this setting without a restart.
pub fn allow_plain_http(shop: &Shop) {
    let network = format!("{}/32", shop.machines.testbed().host());
    let settings = json!({"live-restore": true, "insecure-registries": [&network]});

    for node in NODES {
        shop.machines.write(node, "/etc/docker/daemon.json", settings.to_string());
        shop.machines.shell(node, "systemctl reload docker");
        wait_until("Docker to reload", WAIT_TIMEOUT, || shop.machines.shell(node, "docker info").contains(&network));
    }
}

/// Builds the image of a role on the first machine with one more instruction, and pushes it. That machine keeps the image of
/// `db`, so that it can push it again.
fn publish(shop: &Shop, project: &Project, role: Role, instruction: &str) {
    let image = project[role].followed_image.as_ref().unwrap();
    files::write(project, &shop.machines.shared_directory().join("publisher"));
    let base = if role == Api { "FROM orca-test/gunicorn:1\nCOPY *.py /srv/" } else { "FROM orca-test/postgres:15" };
    let directory = format!("/srv/shared/publisher/{role}");
    shop.machines.write(1, &format!("{directory}/Dockerfile"), format!("{base}\nLABEL image={image}\n{instruction}\n"));

    shop.machines.shell(1, &format!("docker build --quiet --tag {image} {directory}; docker push --quiet {image}"));
    if role == Api {
        // A deploy would select an image that an operator has tagged on a server. A replica may already prevent this.
        shop.machines.run(1, &["docker", "rmi", image]);
    }
}

/// The revisions that automatic updates have created for the image that the role follows now, oldest first.
fn updates(shop: &Shop, project: &Project, role: Role) -> Vec<Value> {
    let history = shop.machines.json_on_host(&["history", &project[role].qualified_name()]);
    let mut revisions = history["revisions"].as_array().unwrap().clone();
    revisions.retain(|revision| {
        revision["source"].as_str() == project[role].followed_image.as_deref()
            && revision["note"].as_str().unwrap().starts_with("auto-update")
    });
    revisions
}

fn outdated_services(shop: &Shop) -> Vec<String> {
    let listed = shop.machines.orca(1, &["outdated", "--json"]).assert_success().json();
    let outdated = listed["images"].as_array().unwrap().iter().filter(|image| image["state"] == "outdated");
    outdated.map(|image| image["service"].as_str().unwrap().to_owned()).collect()
}

fn has_registry_finding(shop: &Shop) -> bool {
    shop.machines.orca(1, &["status", "--json"]).stdout.contains("registry-failing")
}

fn find_leader(shop: &Shop) -> u8 {
    let (leader, _) = wait_for("a leader", WAIT_TIMEOUT, || {
        let listed = shop.machines.json_on_host(&["nodes"]);
        let node = listed["nodes"].as_array()?.iter().find(|node| node["leads"] == true)?;
        node["name"].as_str()?[1..].parse::<u8>().ok()
    });
    leader
}
