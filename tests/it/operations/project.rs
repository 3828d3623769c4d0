//! The project of one step. It has one service or job with the project's name, reached as `NAME.test`.

use serde_json::Value;

use super::install::{Installation, json_array, machine_number};
use crate::support::{CommandOutput, WAIT_TIMEOUT, container_toml, wait_for, wait_until};

/// The path at which the application serves the file that [`Project::write_note`] writes.
pub const NOTE_PATH: &str = "/file?/data/note";

pub struct Project<'a> {
    install: &'a Installation,
    name: &'static str,
    /// The full name of the service.
    pub service: String,
    pub host: String,
}

impl<'a> Project<'a> {
    /// Writes the project's directory on machine 1, and deploys it.
    pub fn from_toml(install: &'a Installation, name: &'static str, toml: &str) -> Project<'a> {
        install.cluster.write(1, &format!("/root/{name}/service.toml"), format!("project = \"{name}\"\n{toml}"));
        let project = Project { install, name, service: format!("{name}/{name}"), host: format!("{name}.test") };
        project.in_directory("orca deploy -y").assert_success();
        project
    }

    pub fn stateless(install: &'a Installation, name: &'static str) -> Project<'a> {
        Project::from_toml(install, name, &container_toml(name, "1", ""))
    }

    pub fn pinned(install: &'a Installation, name: &'static str, machine: u8) -> Project<'a> {
        Project::from_toml(install, name, &container_toml(name, "1", &format!("placement.node = \"n{machine}\"")))
    }

    /// A service with a volume in which the note is `original`. `extra_toml` is appended to the service's definition.
    pub fn with_volume(install: &'a Installation, name: &'static str, extra_toml: &str) -> Project<'a> {
        let keys = format!("volume = [{{ name = \"data\", path = \"/data\" }}]\n{extra_toml}");
        let project = Project::from_toml(install, name, &container_toml(name, "1", &keys));
        project.write_note("original");
        project
    }

    /// Runs a shell command in the project's directory.
    pub fn in_directory(&self, command: &str) -> CommandOutput {
        self.install.cluster.run(1, &["sh", "-ec", &format!("cd /root/{}; {command}", self.name)])
    }

    pub fn status(&self) -> Value {
        self.install.json(&["status", &self.service])["services"][0].clone()
    }

    /// The machine of the first replica.
    pub fn machine(&self) -> u8 {
        machine_number(&self.status()["replicas"][0]["node_name"])
    }

    /// Waits until the service is ready, and has no replica on this machine.
    #[track_caller]
    pub fn wait_until_moved_from(&self, machine: u8) {
        wait_until(&format!("{} to leave n{machine}", self.service), WAIT_TIMEOUT, || {
            let status = self.status();
            status["ready"] == 1
                && json_array(&status["replicas"])
                    .iter()
                    .all(|replica| machine_number(&replica["node_name"]) != machine)
        });
    }

    /// The volume's entry in `orca volume ls`, once it is ready.
    pub fn volume(&self) -> Value {
        let name = format!("{}/data", self.name);
        let is_ready = |volume: &Value| volume["name"] == name.as_str() && volume["status"] == "ready";
        wait_for(&format!("the volume {name}"), WAIT_TIMEOUT, || self.install.volumes().into_iter().find(is_ready)).0
    }

    /// Writes a file into the volume, and waits until the service serves it.
    #[track_caller]
    pub fn write_note(&self, text: &str) {
        let volume = self.volume();
        let path = format!("/var/lib/docker/volumes/{}/_data/note", volume["location"]["docker"].as_str().unwrap());
        self.install.cluster.write(machine_number(&volume["node"]), &path, text);
        self.wait_for_note(text);
    }

    #[track_caller]
    pub fn wait_for_note(&self, text: &str) {
        self.install.wait_for_body(&self.host, NOTE_PATH, text);
    }
}
