//! Upgrades a cluster of the last release node by node, with the released binary. `cargo xtask long upgrade` runs it.
//!
//! The steps depend on the release's cluster version. If this build has a newer one, the version is raised and the release
//! is then refused. Otherwise every node can still be downgraded at the end.
//!
//! This is a program of its own and not a module of `it`: it changes which binary the test support starts.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use orca_cluster::plan::version::RAISE_AFTER;
use orca_config::toml::{SourceFile, project};
use orca_model::version::ClusterVersion;
use serde_json::Value;
use support::{
    CommandOutput, Load, Node, NodeSetup, Rates, RunningCommand, WAIT_TIMEOUT, orca_binary, probe_module_toml,
    wait_for, wait_until,
};

/// A key of a container with a volume. Replace it when a later cluster version adds one.
const NEW_KEY: &str = "backup.allow_inconsistent = true";
/// The cluster version that [`NEW_KEY`] needs. Its refusal is tested only with an older release.
const NEW_KEY_VERSION: ClusterVersion = ClusterVersion::V5;

#[derive(Debug, Clone, Copy)]
enum Binary {
    Released,
    Current,
}

/// The link through which the test support starts `orca`.
struct BinaryLink {
    link: PathBuf,
    released: PathBuf,
    current: PathBuf,
    /// The newest cluster version that the release supports.
    released_version: ClusterVersion,
}

impl BinaryLink {
    fn install(&self, binary: Binary) {
        let new = self.link.with_extension("new");
        let target = match binary {
            Binary::Released => &self.released,
            Binary::Current => &self.current,
        };
        symlink(target, &new).unwrap();
        fs::rename(new, &self.link).unwrap();
    }

    fn with_binary<T>(&self, binary: Binary, action: impl FnOnce() -> T) -> T {
        self.install(binary);
        let result = action();
        self.install(Binary::Current);
        result
    }

    /// Restarts a node with this binary, and waits until the leader has its report.
    fn replace(&self, nodes: &mut [Node], index: usize, binary: Binary) {
        eprintln!("n{} restarts with {binary:?}", index + 1);
        nodes[index].terminate();
        self.with_binary(binary, || nodes[index].spawn());
        self.wait_until_back(nodes, index, binary);
    }

    /// Upgrades a node with a handover, which keeps its ports open.
    fn hand_over(&self, nodes: &mut [Node], index: usize) {
        eprintln!("n{} hands over to the current binary", index + 1);
        let mut predecessor = self.with_binary(Binary::Current, || nodes[index].spawn_successor());
        wait_for("the exit of the predecessor", WAIT_TIMEOUT, || predecessor.try_wait().unwrap());
        self.wait_until_back(nodes, index, Binary::Current);
    }

    fn wait_until_back(&self, nodes: &[Node], index: usize, binary: Binary) {
        let supported = match binary {
            Binary::Released => self.released_version,
            Binary::Current => ClusterVersion::NEWEST,
        };
        wait_until("the restarted node to report and serve", WAIT_TIMEOUT, || {
            let status = status(&nodes[index]);
            let all = status["nodes"].as_array().unwrap();
            all.iter().all(|node| node["condition"] == "alive")
                && all[index]["facts"]["cluster_version_max"] == supported.0
                && nodes[index].get("web", "/version").is_ok_and(|response| response.status == 200)
        });
    }
}

fn status(node: &Node) -> Value {
    let (output, _) =
        wait_for("a leader", WAIT_TIMEOUT, || Some(node.orca(&["status", "--json"])).filter(|output| output.code == 0));
    output.json()
}

fn leader(nodes: &[Node]) -> usize {
    let (index, _) = wait_for("a leader", WAIT_TIMEOUT, || {
        status(&nodes[0])["nodes"].as_array().unwrap().iter().position(|node| node["leads"] == true)
    });
    index
}

fn cluster_version(node: &Node) -> ClusterVersion {
    serde_json::from_value(status(node)["nodes"][0]["cluster_version"].take()).unwrap()
}

/// A new cluster starts with the newest version that its binary supports.
fn supported_version(binary: &Path) -> ClusterVersion {
    cluster_version(&Node::start_with(NodeSetup { binary: Some(binary.to_owned()), ..NodeSetup::default() }))
}

fn deploy_new_key(node: &Node, replicas: u32) -> CommandOutput {
    node.deploy(&probe_module_toml("web", &format!("replicas = {replicas}\n{}", service_with_new_key())))
}

/// It has no replica, because the nodes have no container engine.
fn service_with_new_key() -> String {
    let volume = "volume = { name = \"data\", path = \"/data\" }";
    format!("[[service]]\nname = \"api\"\nimage = \"api:1\"\nreplicas = 0\n{volume}\n{NEW_KEY}")
}

fn project_with_new_key(name: &str) -> String {
    let file = SourceFile { name: "service.toml".to_owned(), text: service_with_new_key() };
    serde_json::to_string(&project(&file, &name.parse().unwrap()).unwrap()).unwrap()
}

#[track_caller]
fn assert_refused(output: &CommandOutput, part: &str) {
    let words: Vec<&str> = output.stderr.split_whitespace().collect();
    assert!(output.code != 0 && words.join(" ").contains(part), "expected a refusal with `{part}`: {output}");
}

fn main() {
    let released = std::env::var_os("ORCA_TEST_RELEASED_BINARY").expect("run this with `cargo xtask long upgrade`");
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let released = PathBuf::from(released);
    let link = directory.path().join("orca");
    let current = orca_binary();
    // SAFETY: this is the beginning of `main`, and there is no other thread that could read the environment.
    unsafe { std::env::set_var("ORCA_TEST_BINARY", &link) };

    let released_version = supported_version(&released);
    let orca = BinaryLink { link, released, current, released_version };
    let newest = ClusterVersion::NEWEST;
    let raises_version = released_version < newest;
    let lacks_new_key = released_version < NEW_KEY_VERSION;
    if !raises_version {
        eprintln!("skipping the raise of the cluster version: the release and this build both have version {newest}");
    }
    if !lacks_new_key {
        eprintln!("skipping the refusals of a new key: the release supports `{NEW_KEY}`");
    }

    // Three servers and an agent of the release.
    let mut nodes = orca.with_binary(Binary::Released, || {
        let first = Node::start();
        let second = first.join("n2", &[]);
        let third = first.join("n3", &[]);
        let agent = first.join("n4", &["--agent"]);
        first.deploy(&probe_module_toml("web", "replicas = 4")).assert_success();
        [first, second, third, agent]
    });
    wait_until("three voters", WAIT_TIMEOUT, || {
        status(&nodes[0])["nodes"].as_array().unwrap().iter().filter(|node| node["votes"] == true).count() == 3
    });

    eprintln!("a new follower forwards a change to an old leader");
    orca.replace(&mut nodes, 2, Binary::Current);
    assert_eq!(nodes[2].api("PUT", "/api/v1/settings", r#"{"allow_host":[]}"#).status, 200);
    if lacks_new_key {
        check_new_key_does_not_reach_old_leader(&nodes[0], &nodes[2]);
    }

    orca.replace(&mut nodes, 1, Binary::Current);
    orca.replace(&mut nodes, 0, Binary::Current);
    if raises_version {
        check_old_agent_blocks_raise(&nodes[0], released_version);
    }
    if lacks_new_key {
        let message = format!("the cluster is at version {released_version}: an older orca runs on n4");
        for node in &nodes[..3] {
            assert_refused(&deploy_new_key(node, 4), &message);
        }
    }

    eprintln!("every server can be downgraded after a new leader has written a rollout and a snapshot");
    nodes[0].deploy(&probe_module_toml("web", "replicas = 4\n[service.env]\nVERSION = \"second\"")).assert_success();
    for index in 0..3 {
        let file = directory.path().join(format!("snapshot-{index}"));
        nodes[index].orca(&["snapshot", "save", file.to_str().unwrap()]).assert_success();
        orca.replace(&mut nodes, index, Binary::Released);
    }

    orca.with_binary(Binary::Released, || {
        assert_eq!(nodes[0].history("web")["receipts"].as_array().unwrap().len(), 2);
        assert_eq!(nodes[3].get_body("web", "/version"), "second");
    });

    eprintln!("an upgrade under load, with a leader change halfway, loses no state");
    let history = nodes[0].history("web");
    let loads = nodes.each_ref().map(|node| Load::start(node.target("web"), light_rates()));
    let first_leader = leader(&nodes);
    let mut secrets = Vec::new();
    for index in [3, (first_leader + 1) % 3, first_leader, (first_leader + 2) % 3] {
        assert_eq!(cluster_version(&nodes[0]), released_version);
        let name = format!("BEFORE_N{}", index + 1);
        nodes[0].set_secret(&name, "value");
        secrets.push(name);
        let was_leader = leader(&nodes) == index;
        orca.hand_over(&mut nodes, index);
        assert!(!was_leader || leader(&nodes) != index, "a leader passes on its leadership");
        loads.iter().for_each(|load| load.wait_for_responses(10));
    }
    wait_until("the newest cluster version", WAIT_TIMEOUT, || cluster_version(&nodes[0]) == newest);

    for load in loads {
        let tally = load.stop();
        assert!(tally.counts_by_body().keys().all(|body| *body == "second"), "{tally}");
        assert_eq!(tally.failure_count(), 0, "{tally}");
    }
    for node in &nodes[..3] {
        let listed = node.json(&["secrets", "list", "--project", node.project()]).to_string();
        assert!(secrets.iter().all(|name| listed.contains(name)), "{listed}");
        let after = node.history("web");
        for list in ["revisions", "receipts"] {
            assert_eq!(after[list].as_array().unwrap().len(), history[list].as_array().unwrap().len(), "{after}");
        }
    }

    eprintln!("an unchanged project gets no new revision, and the new key is accepted");
    nodes[0].deploy(&probe_module_toml("web", "replicas = 4\n[service.env]\nVERSION = \"second\"")).assert_success();
    let revisions = nodes[0].history("web")["revisions"].take();
    let released_revisions = history["revisions"].as_array().unwrap();
    assert_eq!(revisions.as_array().unwrap().len(), released_revisions.len(), "{revisions}");
    // This build may have further fields.
    for (index, released) in released_revisions.iter().enumerate() {
        for (field, value) in released.as_object().unwrap() {
            assert_eq!(&revisions[index][field], value, "{field} in {revisions}");
        }
    }
    deploy_new_key(&nodes[0], 4).assert_success();

    eprintln!("the old CLI still works");
    orca.with_binary(Binary::Released, || {
        assert_eq!(nodes[0].status("web")["ready"], 4);
        let events = nodes[0].orca(&["events"]).assert_success();
        let raise = format!("cluster version raised from {released_version} to {newest}");
        assert_eq!(events.stdout.contains(&raise), raises_version, "{events}");
    });

    if raises_version {
        check_release_is_refused(&orca, &mut nodes);
    } else {
        check_downgrade(&orca, &mut nodes);
    }
    eprintln!("upgrade: ok");
}

fn check_new_key_does_not_reach_old_leader(old_leader: &Node, new_follower: &Node) {
    eprintln!("the new CLI does not send a new key to an old server");
    assert_refused(&deploy_new_key(old_leader, 4), "an older orca runs on n");

    eprintln!("a new follower does not forward it to an old leader");
    assert_refused(&deploy_new_key(new_follower, 4), "an older orca runs on n");
    let path = format!("/api/v1/projects/{}", new_follower.project());
    let put = new_follower.api("PUT", &path, &project_with_new_key(new_follower.project()));
    assert!(put.status == 409 && put.body.contains("an older orca runs on n"), "{put:?}");
}

fn check_old_agent_blocks_raise(server: &Node, released_version: ClusterVersion) {
    eprintln!("an old agent blocks the raise and is named");
    let until = status(server)["at"].as_u64().unwrap() + 2 * RAISE_AFTER.as_millis() as u64;
    wait_until("the time after which it would be raised", WAIT_TIMEOUT, || status(server)["at"].as_u64() > Some(until));
    assert_eq!(cluster_version(server), released_version);

    let notice = format!("raised to {} when the new version of Orca runs on n4", ClusterVersion::NEWEST);
    server.orca(&["nodes"]).assert_success().assert_stdout_contains(&[&notice]);
}

fn check_release_is_refused(orca: &BinaryLink, nodes: &mut [Node]) {
    eprintln!("an old binary is refused: at join, at attach and by its own store");
    let too_old = format!(
        "the cluster is at version {}, but the orca on this machine supports only version {}",
        ClusterVersion::NEWEST,
        orca.released_version
    );

    let token = nodes[0].json(&["token", "create", "--join"])["token"].as_str().unwrap().to_owned();
    let new_node = Node::prepare(NodeSetup::default());

    let listen = new_node.control_address();
    let joined = orca.with_binary(Binary::Released, || {
        let mut join = new_node.command();
        join.args(["join", &nodes[1].control_address().to_string(), "--token", &token, "--agent", "--name", "n5"]);
        join.args(["--listen", &listen.to_string(), "--http", &new_node.proxy_address().to_string()]);
        join.arg("--data-dir").arg(new_node.data_dir());
        RunningCommand::start(join, b"").wait()
    });
    assert_refused(&joined, &too_old);

    for (index, message) in [(3, too_old.as_str()), (2, "was written by a newer orca")] {
        nodes[index].terminate();
        orca.with_binary(Binary::Released, || nodes[index].spawn());
        wait_until(&format!("`{message}` in the log"), WAIT_TIMEOUT, || nodes[index].log().contains(message));
        orca.replace(nodes, index, Binary::Current);
    }
}

fn check_downgrade(orca: &BinaryLink, nodes: &mut [Node]) {
    eprintln!("every node can be downgraded after all of them have run this build");
    let revisions = orca.with_binary(Binary::Released, || nodes[0].history("web")["revisions"].take());
    for index in 0..nodes.len() {
        orca.replace(nodes, index, Binary::Released);
    }

    orca.with_binary(Binary::Released, || {
        assert_eq!(nodes[0].history("web")["revisions"], revisions);
        nodes[0].deploy(&probe_module_toml("web", "replicas = 4\n[service.env]\nVERSION = \"third\"")).assert_success();
        assert_eq!(nodes[3].get_body("web", "/version"), "third");
    });
}

fn light_rates() -> Rates {
    Rates { keep_alive_rps: 5, new_connection_rps: 5, ..Rates::http_only() }
}
