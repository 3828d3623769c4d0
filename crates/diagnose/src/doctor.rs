//! The checks of `orca doctor`. Each turns a measurement into a finding with a remedy. The CLI measures its own
//! machine, and the server uses its own measurements and the nodes' reports. Both use the thresholds in this module.

mod disks;

use std::fmt::Display;
use std::path::Path;

use orca_cluster::inventory::Inventory;
use orca_cluster::plan::voters::desired_voter_count;
use orca_model::diagnosis::finding::Finding;
use orca_model::id::NodeId;
use orca_model::report::log_export::ExportStatus;
use orca_model::report::replica::{Engine, OUT_OF_FILES, OUT_OF_FILES_FIX};
use orca_model::resource::Memory;
use orca_model::secret::Scope;
use orca_model::state::{Node, NodeRole, State};
use orca_model::time::Timestamp;

/// With less free space, pulling an image or writing the log may fail soon.
const DISK_MIN: Memory = Memory(2 << 30);
/// The store holds a log of a thousand entries and one snapshot; a larger file indicates a bug.
const STORE_MAX: Memory = Memory(1 << 30);

/// Checks the free disk space. `message` is the same amount as formatted by the caller.
pub fn disk(subject: &str, free: Memory, message: &str) -> Finding {
    if free < DISK_MIN {
        let fix = "free some space: `orca df` shows what uses the disk";
        return Finding::failed(subject, format!("only {message}"), fix);
    }
    Finding::passed(subject, message)
}

/// With fewer free inodes, file creation will soon fail regardless of free space.
const FREE_INODES_MIN: u64 = 10_000;

/// Checks the free inodes. A file system that does not count them reports 0 of 0.
pub fn inodes(subject: &str, free: u64, total: u64) -> Finding {
    if total > 0 && free < FREE_INODES_MIN {
        let message = format!("only {free} of {total} file entries (inodes) free; soon no new file can be created");
        return Finding::failed(
            subject,
            message,
            "remove directories with many small files; `df -i` shows which disks are affected",
        );
    }

    let message = if total > 0 {
        format!("{free} file entries (inodes) free")
    } else {
        "the number of files is not limited".to_owned()
    };
    Finding::passed(subject, message)
}

/// Checks the file's mode, or reports why it is unknown. `message` is reported if the check passes.
pub fn unseal_key(path: &Path, mode: Result<u32, impl Display>, message: &str) -> Finding {
    const SUBJECT: &str = "unseal key";
    let path = path.display();
    match mode {
        Ok(mode) if mode & 0o077 != 0 => {
            Finding::failed(SUBJECT, format!("other users can read {path}"), format!("chmod 600 {path}"))
        }
        Ok(_) => Finding::passed(SUBJECT, message),
        Err(error) => Finding::failed(
            SUBJECT,
            format!("{path} cannot be read: {error}; the next start will need it"),
            "restore it from your backup: without it the cluster's secrets are lost",
        ),
    }
}

/// Checks the store's size, or reports why it is unknown.
pub fn store(path: &Path, size: Result<Memory, impl Display>) -> Finding {
    const SUBJECT: &str = "store";
    let path = path.display();
    match size {
        Ok(size) if size > STORE_MAX => {
            Finding::failed(SUBJECT, format!("{path} is {size}"), "report this as a bug: the file should stay small")
        }
        Ok(size) => Finding::passed(SUBJECT, format!("{path} is {size}")),
        Err(error) => Finding::failed(SUBJECT, format!("{path} cannot be read: {error}"), "check its permissions"),
    }
}

/// Modules need no engine, so a machine without one passes unless containers are required.
pub fn engine(subject: &str, engine: &Engine, is_needed: bool) -> Finding {
    const FIX: &str = "install Docker (Debian: `apt-get install docker.io`), start it (`systemctl start docker`), or \
                       give the server's user access to it (group `docker`)";
    match engine {
        Engine::Ready { version } => Finding::passed(subject, format!("Docker engine {version} responds")),
        Engine::Unknown => Finding::unknown(subject, "not checked yet"),
        Engine::Unreachable { reason } if reason == OUT_OF_FILES => {
            Finding::failed(subject, OUT_OF_FILES, OUT_OF_FILES_FIX)
        }
        Engine::Unreachable { reason } if is_needed => {
            Finding::failed(subject, format!("no Docker engine answers, but containers need one: {reason}"), FIX)
        }
        Engine::Unreachable { reason } => {
            let message = format!("no Docker engine answers; modules run without one, containers need one: {reason}");
            Finding::note(subject, message, FIX)
        }
    }
}

/// Evaluates the nodes' `docker` programs, from each node's name and the reason that it cannot build, if any. One node
/// that can build is sufficient. `is_needed` is whether any service has a build.
pub fn check_builders(nodes: &[(String, Option<String>)], is_needed: bool) -> Option<Finding> {
    const SUBJECT: &str = "builds";
    let (names, fixes): (Vec<&str>, Vec<String>) = nodes
        .iter()
        .filter_map(|(name, reason)| Some((name.as_str(), format!("{name}: {}", reason.as_ref()?))))
        .unzip();
    if names.is_empty() {
        return (is_needed && !nodes.is_empty()).then(|| Finding::passed(SUBJECT, "the nodes can build images"));
    }

    let message = format!("{} cannot build images", names.join(", "));
    let fix = fixes.join("; ");
    let is_fatal = is_needed && names.len() == nodes.len();
    Some(if is_fatal { Finding::failed(SUBJECT, message, fix) } else { Finding::note(SUBJECT, message, fix) })
}

/// Whether anything that is deployed is a container.
pub(crate) fn has_containers(state: &State) -> bool {
    let mut services = state.services.values().filter(|deployed| deployed.removal.is_none());
    services.any(|deployed| !deployed.spec().is_module())
}

pub fn check_rotations(state: &State) -> Vec<Finding> {
    let findings = state.open_rotations().into_iter().map(|(scope, remaining)| {
        let (scope, fix) = match scope {
            Scope::Project(project) => {
                (format!("project {project}"), format!("orca secrets rotate --project {project}"))
            }
            Scope::Settings => ("the settings".to_owned(), "orca secrets rotate".to_owned()),
            Scope::Global | Scope::Cluster => ("every project".to_owned(), "orca secrets rotate".to_owned()),
        };
        let message = format!(
            "the rotation of the secrets of {scope} is not finished: {remaining} are still encrypted with an older key"
        );
        Finding::failed("secrets", message, fix)
    });
    findings.collect()
}

/// Credentials of `cluster.toml` and of webhooks that are in the global scope, where any service can read them.
pub fn global_credentials(state: &State) -> Vec<Finding> {
    let findings = state.secrets.keys().filter(|name| name.is_global()).filter_map(|name| {
        let users = state.settings_containing_reference(name);
        if users.is_empty() {
            return None;
        }
        let message = format!("{name}, a credential of {}, is global: every project can read it", users.join(", "));
        let fix = match state.secrets.contains_key(&name.to_settings_scope()) {
            true => format!("the settings scope has its own; remove the global one: `orca secrets rm {name} --global`"),
            false => format!("`orca secrets set {name} --settings`, then `orca secrets rm {name} --global`"),
        };
        Some(Finding::failed("secrets", message, fix))
    });
    findings.collect()
}

/// Passwords of `[[registry]]` that are not set. Otherwise this would show only when a node needs a private image.
pub fn registry_passwords(state: &State) -> Vec<Finding> {
    let mut findings = Vec::new();
    for registry in &state.settings.registries {
        if let Some(secret) = registry.login.secret().filter(|secret| !state.secrets.contains_key(*secret)) {
            let name = secret.name();
            let message = format!("{name}, the password for {}, is not set in the settings scope", registry.host);
            findings.push(Finding::failed("secrets", message, format!("`orca secrets set {name} --settings`")));
        }
    }

    findings
}

pub fn nodes(state: &State, inventory: &Inventory, now: Timestamp) -> Vec<Finding> {
    let needs_engine = has_containers(state);
    let node_findings =
        state.nodes.iter().flat_map(|(id, record)| node(state, *id, record, inventory, needs_engine, now));
    servers(state, inventory, now).into_iter().chain(node_findings.map(|result| result.finding)).collect()
}

/// Checks how many servers can fail before the cluster stops accepting changes. A single-node cluster accepts this
/// risk.
fn servers(state: &State, inventory: &Inventory, now: Timestamp) -> Option<Finding> {
    const SUBJECT: &str = "servers";
    const ADD_SERVER: &str = "add a server: `orca token create --join` prints the command for the new machine";
    let servers: Vec<(&NodeId, &Node)> = state.nodes.iter().filter(|(_, node)| node.role == NodeRole::Server).collect();
    let unreachable: Vec<&str> = servers
        .iter()
        .filter(|(id, node)| node.dead || inventory.is_unreachable(**id, now))
        .map(|(_, node)| node.name.as_str())
        .collect();
    let voters = desired_voter_count(servers.len());
    let spare = voters.div_ceil(2).saturating_sub(1);

    let effect = match state.services.keys().any(|name| state.standby_volume(name).is_some()) {
        true => "nothing can be changed, and a database with a standby accepts no writes if it loses a copy",
        false => "services keep running, but nothing can be changed",
    };

    match servers.len() {
        1 if state.nodes.len() == 1 => None,
        1 => {
            let message = format!("there is only one: while it is down, {effect}");
            Some(Finding::note(SUBJECT, message, ADD_SERVER))
        }
        2 => {
            let message = format!("there are two: while either of them is down, {effect}");
            Some(Finding::note(SUBJECT, message, ADD_SERVER))
        }
        count if unreachable.is_empty() => {
            let message = format!("{count}, of which {spare} may be down at a time without stopping changes");
            Some(Finding::passed(SUBJECT, message))
        }
        count => {
            let message = format!("{} of {count} are unreachable: {}", unreachable.len(), unreachable.join(", "));
            let fix =
                "bring them back, or replace each that is lost permanently: `orca node rm NODE`, and join another";
            Some(Finding::failed(SUBJECT, message, fix))
        }
    }
}

/// The result of one check of a node.
pub(crate) struct NodeFinding {
    pub finding: Finding,
    /// Whether the problem is that the node cannot write to its disk.
    pub is_write_failure: bool,
}

impl NodeFinding {
    fn new(finding: Finding) -> NodeFinding {
        NodeFinding { finding, is_write_failure: false }
    }

    fn write_failure(subject: String, message: String) -> NodeFinding {
        let finding = Finding::failed(subject, message, "free space there, or correct the permissions there");
        NodeFinding { finding, is_write_failure: true }
    }
}

/// The checks of one node. The diagnosis engine reports a node that is unreachable.
pub(crate) fn node(
    state: &State,
    id: NodeId,
    record: &Node,
    inventory: &Inventory,
    needs_engine: bool,
    now: Timestamp,
) -> Vec<NodeFinding> {
    let subject = format!("node {}", record.name);
    let Some(node_report) = inventory.node_report(id).filter(|_| !inventory.is_unreachable(id, now)) else {
        return vec![NodeFinding::new(Finding::unknown(subject, "not checked, because it does not report"))];
    };

    let checkpoint_errors = node_report.facts.error_message.iter().map(|error| {
        let message = format!(
            "it cannot write its local state file, so nothing new starts there, and its routes may be outdated: {error}"
        );
        NodeFinding::write_failure(format!("{subject} ledger"), message)
    });
    let write_errors = node_report.facts.write_errors.iter().map(|file| {
        let message = format!("it cannot write {file}; replicas serve without it");
        NodeFinding::write_failure(format!("{subject} files"), message)
    });

    let findings = vec![
        Finding::passed(&subject, format!("it reports, running orca {}", node_report.facts.version)),
        match record.witness {
            true => Finding::passed(format!("{subject} docker"), "not needed on a witness"),
            false => engine(&format!("{subject} docker"), &node_report.facts.container_engine, needs_engine),
        },
    ];

    let dns = node_report.facts.dns_error.iter().map(|reason| {
        let message = format!(
            "its containers find services by name only on the same node, at addresses that change in a deploy: {reason}"
        );
        Finding::note(format!("{subject} names"), message, "then recreate its containers: `orca restart PROJECT/`")
    });
    let ports = node_report
        .facts
        .port_forwarding_path
        .iter()
        .map(|status| Finding::passed(format!("{subject} exposed ports"), status));
    let connections = node_report
        .facts
        .local_connection_path
        .iter()
        .map(|status| Finding::passed(format!("{subject} connections"), status));
    let exports =
        node_report.facts.log_exports.iter().map(|collector| log_export(format!("{subject} log lines"), collector));

    let live_restore = node_report.facts.lacks_live_restore.then(|| missing_live_restore(&record.name));
    let snap = node_report.facts.has_docker_snap.then(|| docker_snap(&record.name));
    let basic = findings
        .into_iter()
        .chain(disks::check(state, id, node_report))
        .chain(snap)
        .chain(live_restore)
        .map(NodeFinding::new);
    let network = dns.chain(connections).chain(ports).chain(exports).map(NodeFinding::new);
    basic.chain(checkpoint_errors).chain(write_errors).chain(network).collect()
}

fn docker_snap(node: &str) -> Finding {
    let message = "its engine is the Docker snap, which cannot run Orca's containers: it refuses `no-new-privileges`";
    let fix = format!(
        "on {node}: save the data of its volumes, run `sudo snap remove docker`, and install docker.io or docker-ce"
    );
    Finding::failed(format!("node {node} snap"), message, fix)
}

fn missing_live_restore(node: &str) -> Finding {
    let message = "Docker's `live-restore` is disabled, so a restart or an upgrade of Docker restarts every container";
    let fix = format!(
        "on {node}: `sudo orca install-service --live-restore`; if Orca does not run as a service, set \
         `\"live-restore\": true` in /etc/docker/daemon.json and run `sudo systemctl reload docker`"
    );
    Finding::note(format!("node {node} live-restore"), message, fix)
}

/// The status of a node's export to a log collector.
fn log_export(subject: String, collector: &ExportStatus) -> Finding {
    let ExportStatus { to, acknowledged, lost, queued, error_message: error } = collector;
    let lost = match lost {
        0 => String::new(),
        lost => format!("; {lost} were lost since Orca was started there"),
    };
    match error {
        Some(error) => {
            let message = format!("they cannot be sent to {to}: {error}; {queued} wait{lost}");
            Finding::failed(subject, message, "correct `[observability]` in cluster.toml, or start the collector")
        }
        None => Finding::passed(subject, format!("{to} has {acknowledged} of them{lost}")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use orca_cluster::apply::Apply as _;
    use orca_model::command::{Command, Entry, NewNode};
    use orca_model::event::Actor;
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, SealedDataKey, SealingPublicKey};

    use super::*;

    #[test]
    fn shared_checks_apply_their_thresholds() {
        let message = "x are free";
        assert!(disk("disk", DISK_MIN, message).ok);
        assert_eq!(disk("disk", Memory(DISK_MIN.0 - 1), message).message, "only x are free");

        let key = |mode| unseal_key(Path::new("/k"), mode, "it is private");
        assert_eq!(key(Ok(0o100_600)), Finding::passed("unseal key", "it is private"));
        assert_eq!(key(Ok(0o100_640)), Finding::failed("unseal key", "other users can read /k", "chmod 600 /k"));
        assert!(!key(Err("no such file".to_owned())).ok);

        let missing = Engine::Unreachable { reason: "no such file".to_owned() };
        assert!(!engine("docker", &missing, true).ok);
        let without = engine("docker", &missing, false);
        assert!(without.ok && without.fix.is_some(), "{without:?}");
    }

    #[test]
    fn the_number_of_tolerated_server_failures_is_reported() {
        let mut state = State::default();
        let mut inventory = Inventory::new(Timestamp(1));
        let now = Timestamp(10_000);
        let mut messages = Vec::new();
        for id in 1..=5 {
            let sealing_key = SealingPublicKey(OpaqueBytes(vec![]));
            let command = Command::Admit(NewNode::server(format!("n{id}"), "", sealing_key));
            state.apply(id, Entry { at: now, actor: Actor::Orca, source: None, command });
            inventory.record_contact(NodeId(id), now);
            messages.extend(servers(&state, &inventory, now).map(|finding| finding.message));
        }

        let after = now + Duration::from_secs(3);
        inventory.record_contact(NodeId(1), after);
        messages.extend(servers(&state, &inventory, after).map(|finding| finding.message));

        expect_test::expect![[r#"
            there are two: while either of them is down, services keep running, but nothing can be changed
            3, of which 1 may be down at a time without stopping changes
            4, of which 1 may be down at a time without stopping changes
            5, of which 2 may be down at a time without stopping changes
            4 of 5 are unreachable: n2, n3, n4, n5"#]]
        .assert_eq(&messages.join("\n"));
    }

    #[test]
    fn the_build_check_fails_only_if_a_build_is_needed_and_no_node_can_build() {
        let able = ("n1".to_owned(), None);
        let unable = ("n2".to_owned(), Some("install buildx".to_owned()));
        let check = |nodes: &[&(String, Option<String>)], is_needed| {
            let nodes: Vec<_> = nodes.iter().map(|node| (*node).clone()).collect();
            check_builders(&nodes, is_needed).map(|finding| (finding.ok, finding.fix))
        };
        let fix = Some("n2: install buildx".to_owned());

        assert_eq!((check(&[&able], false), check(&[&able], true)), (None, Some((true, None))));
        assert_eq!(check(&[&able, &unable], true), Some((true, fix.clone())));
        assert_eq!(check(&[&unable], false), Some((true, fix.clone())));
        assert_eq!(check(&[&unable], true), Some((false, fix)));
    }

    #[test]
    fn an_interrupted_rotation_is_reported_with_the_command_that_finishes_it() {
        let mut state = State::default();
        let id = DataKeyId { scope: Scope::Project("shop".parse().unwrap()), version: 1 };
        let key = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
        let key = SealedDataKey { id: id.clone(), root: 1, created: Timestamp(1), key };
        let mut apply = |index, command| {
            state.apply(index, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
            check_rotations(&state).into_iter().find_map(|finding| finding.fix)
        };

        let fix = apply(1, Command::NewDataKey { key, rotates: true });
        assert_eq!(fix.as_deref(), Some("orca secrets rotate --project shop"));
        assert_eq!(apply(2, Command::FinishRotation { key: id }), None);
    }
}
