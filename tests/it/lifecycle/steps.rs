//! The changes that the test applies.
//!
//! To add one, write a function and list it in [`STEPS`]. The function edits a copy of the project, and passes it to
//! [`Shop::deploy`] or [`Shop::run`] with the expected outcome. Both run all checks. Steps occur in any order, so each
//! must leave all services deployed, and must update [`Shop::rollback_targets`] if it changes a configuration.

use rand::Rng as _;
use rand::seq::IteratorRandom as _;

use super::project::Role::{self, Api, Chat, Db, Nginx, Php, Queue, Worker};
use super::project::{Defect, Project};
use super::shop::{Outcome, Shop};
use super::{application_update, auto_update, maintenance, node_loss};

const STATELESS: &[Role] = &[Nginx, Php, Api, Chat, Worker];
const STORES: &[Role] = &[Queue, Db];
/// One replica for each node.
const REPLICAS_MAX: usize = 3;

pub const STEPS: &[Step] = &[
    Step { name: "code", roles: STATELESS, run: change_code },
    Step { name: "setting", roles: &Role::ALL, run: change_setting },
    Step { name: "secret", roles: &Role::ALL, run: change_secret },
    Step { name: "broken", roles: &[Nginx, Php, Api, Chat, Worker, Queue], run: deploy_boot_failure },
    Step { name: "partly-broken", roles: &[Nginx, Api, Chat], run: deploy_boot_failure_with_valid_change },
    Step { name: "crash", roles: &[Chat], run: deploy_early_crash },
    Step { name: "errors", roles: &[Api], run: deploy_server_errors },
    Step { name: "rename", roles: STATELESS, run: rename_stateless_service },
    Step { name: "rename-store", roles: STORES, run: rename_store },
    Step { name: "rename-volume", roles: STORES, run: rename_volume },
    Step { name: "scale", roles: STATELESS, run: scale },
    Step { name: "remove", roles: &[Nginx, Chat, Worker, Queue, Db], run: remove_and_deploy },
    Step { name: "rollback", roles: &Role::ALL, run: roll_back },
    Step { name: "push", roles: STATELESS, run: push_code },
    Step { name: "broken-push", roles: &[Api, Chat], run: push_boot_failure },
    Step { name: "clone", roles: STATELESS, run: deploy_from_clone },
    Step { name: "rollback-project", roles: &[Php, Api, Chat], run: roll_back_project },
    Step { name: "reboot", roles: STORES, run: maintenance::reboot },
    Step { name: "restart-docker", roles: STORES, run: maintenance::restart_docker },
    Step { name: "restart-networkd", roles: STORES, run: maintenance::restart_networkd },
    Step { name: "restart-nftables", roles: STORES, run: maintenance::restart_nftables },
    Step { name: "lose-node", roles: &[Db], run: node_loss::lose_node },
    Step { name: "auto-update", roles: &[Api], run: auto_update::update_images },
    Step { name: "update-application", roles: &[Api], run: application_update::update_application },
];

#[derive(Clone, Copy)]
pub struct Step {
    pub name: &'static str,
    /// The services that the step can change.
    pub roles: &'static [Role],
    pub run: fn(&mut Shop, Role),
}

fn change_code(shop: &mut Shop, role: Role) {
    let project = with_new_code(shop, role);
    shop.deploy(&[], &project, Outcome::COMPLETE);
}

fn change_setting(shop: &mut Shop, role: Role) {
    let mut project = shop.project();
    shop.rollback_targets.insert(role, project[role].clone());
    project[role].setting = shop.next_number();

    shop.deploy(&[], &project, Outcome::COMPLETE);
}

fn change_secret(shop: &mut Shop, role: Role) {
    let mut project = shop.project();
    project[role].secret = shop.next_number();
    shop.machines.write(1, "/root/secret", project[role].secret_value());

    let command = ["secrets", "set", &role.secret_name(), "--project=shop", "--file=/root/secret", "--restart"];
    shop.run(&command, &project, Outcome::COMPLETE);
}

fn deploy_boot_failure(shop: &mut Shop, role: Role) {
    let project = with_defect(shop, role, Defect::BootFailure);
    // A replica with a volume stops before its successor starts.
    let outcome =
        if STORES.contains(&role) { Outcome::ROLLED_BACK.allow_failures_of(role) } else { Outcome::ROLLED_BACK };

    shop.deploy(&[], &project, outcome);
}

/// The worker does not depend on the broken service, so its change must complete.
fn deploy_boot_failure_with_valid_change(shop: &mut Shop, role: Role) {
    let mut project = with_defect(shop, role, Defect::BootFailure);
    shop.rollback_targets.insert(Worker, project[Worker].clone());
    project[Worker].code = shop.next_number();

    shop.deploy(&[], &project, Outcome::ROLLED_BACK);
}

fn deploy_early_crash(shop: &mut Shop, role: Role) {
    let project = with_defect(shop, role, Defect::EarlyCrash);
    shop.deploy(&[], &project, Outcome::ROLLED_BACK.allow_failures_of(role));
}

fn deploy_server_errors(shop: &mut Shop, role: Role) {
    let project = with_defect(shop, role, Defect::ServerErrors);
    shop.deploy(&[], &project, Outcome::ROLLED_BACK.allow_failures_of(role));
}

fn rename_stateless_service(shop: &mut Shop, role: Role) {
    let project = with_new_name(shop, role);
    // A domain moves without failed requests, but nginx calls the old name until it is replaced.
    let outcome = if matches!(role, Php | Api) { Outcome::COMPLETE.allow_failures_of(role) } else { Outcome::COMPLETE };

    shop.deploy(&["--prune"], &project, outcome);
}

/// Without `--prune`, two servers would write to the volume.
fn rename_store(shop: &mut Shop, role: Role) {
    let project = with_new_name(shop, role);

    shop.deploy(&[], &project, Outcome::REFUSED).assert_stderr_contains(&["--prune"]);
    shop.deploy(&["--prune"], &project, Outcome::COMPLETE.allow_failures_of(role));
}

/// Without `orca volume rename`, the service would start on an empty volume.
fn rename_volume(shop: &mut Shop, role: Role) {
    let mut project = shop.project();
    let old_name = format!("shop/{}", project[role].volume);
    project[role].volume = format!("{role}-data-{}", shop.next_number());

    shop.deploy(&[], &project, Outcome::REFUSED).assert_stderr_contains(&["orca volume rename"]);
    shop.run(&["volume", "rename", &old_name, &project[role].volume], &project, Outcome::COMPLETE);

    // The next replica must get the data, and so must a revision from before the rename.
    change_setting(shop, role);
    if shop.rng.random() {
        roll_back(shop, role);
    }
}

fn scale(shop: &mut Shop, role: Role) {
    let mut project = shop.project();
    let counts = (1..=REPLICAS_MAX).filter(|count| *count != project[role].replicas);
    let count = counts.choose(&mut shop.rng).unwrap();
    project[role].replicas = count;
    shop.rollback_targets.remove(&role);

    if shop.rng.random() {
        shop.run(&["scale", &project[role].qualified_name(), &count.to_string()], &project, Outcome::COMPLETE);
    } else {
        shop.deploy(&[], &project, Outcome::COMPLETE);
    }
}

fn remove_and_deploy(shop: &mut Shop, role: Role) {
    let mut project = shop.project();
    project[role].is_deployed = false;
    shop.rollback_targets.remove(&role);

    let outcome = Outcome::COMPLETE.allow_failures_of(role);
    if shop.rng.random() {
        shop.run(&["rm", &project[role].qualified_name()], &project, outcome);
    } else {
        shop.deploy(&["--prune"], &project, outcome);
    }

    project[role].is_deployed = true;
    shop.deploy(&[], &project, Outcome::COMPLETE);
}

/// A rollback skips failed revisions and restarts, and keeps the current secret.
fn roll_back(shop: &mut Shop, role: Role) {
    if !shop.rollback_targets.contains_key(&role) {
        change_setting(shop, role);
    }

    let target = shop.rollback_targets.remove(&role).unwrap();
    let mut project = shop.project();
    project[role].code = target.code;
    project[role].setting = target.setting;

    shop.run(&["rollback", &project[role].qualified_name()], &project, Outcome::COMPLETE);
}

fn push_code(shop: &mut Shop, role: Role) {
    let project = with_new_code(shop, role);
    shop.push(&project, Outcome::COMPLETE);
}

fn push_boot_failure(shop: &mut Shop, role: Role) {
    let project = with_defect(shop, role, Defect::BootFailure);
    shop.push(&project, Outcome::ROLLED_BACK);
}

/// After a deploy from a second clone, the same files in the first directory must be no change.
fn deploy_from_clone(shop: &mut Shop, role: Role) {
    let project = with_new_code(shop, role);
    let directory = format!("/root/clone-{}", shop.next_number());
    shop.repository().clone_to(&shop.machines, &project, &directory);

    shop.run(&["deploy", "-f", &directory], &project, Outcome::COMPLETE);
    shop.deploy(&[], &project, Outcome::COMPLETE).assert_stdout_contains(&["Nothing to change"]);
}

/// One command returns both services of a deploy to their previous code.
fn roll_back_project(shop: &mut Shop, role: Role) {
    let previous = shop.project();
    let mut project = shop.project();
    for role in [role, Worker] {
        project[role].code = shop.next_number();
        shop.rollback_targets.remove(&role);
    }

    shop.deploy(&[], &project, Outcome::COMPLETE);
    shop.run(&["rollback", "shop/"], &previous, Outcome::COMPLETE);
}

fn with_new_code(shop: &mut Shop, role: Role) -> Project {
    let mut project = shop.project();
    shop.rollback_targets.insert(role, project[role].clone());
    project[role].code = shop.next_number();
    project
}

fn with_defect(shop: &mut Shop, role: Role, defect: Defect) -> Project {
    let mut project = shop.project();
    project[role].code = shop.next_number();
    project[role].defect = Some(defect);
    project
}

/// The callers of the service get the new name in the same deploy.
fn with_new_name(shop: &mut Shop, role: Role) -> Project {
    // Earlier revisions of the callers have the old name.
    shop.rollback_targets.clear();

    let number = shop.next_number();
    let mut project = shop.project();
    project[role].name = format!("{role}-{number}");
    // Clients distinguish the two services by this setting.
    project[role].setting = number;
    project
}
