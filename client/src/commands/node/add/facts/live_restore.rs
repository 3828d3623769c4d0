//! Decides whether Docker's `live-restore` can be enabled, from the lines that `inspect_live_restore` in `host.sh` prints.
//! A wrong decision could keep Docker from starting: it refuses the setting in swarm mode, and refuses a key of its
//! configuration file that is also a flag.

use serde_json::{Map, Value};

use super::Report;

const CONFIG_FILE: &str = "/etc/docker/daemon.json";
const KEY: &str = "live-restore";

/// The state of the setting that keeps containers running while Docker restarts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum LiveRestore {
    /// The engine does not respond.
    #[default]
    Unknown,
    Enabled,
    /// It is disabled, and Orca can enable it.
    Available,
    Blocked(LiveRestoreBlocker),
}

/// The reason why Orca leaves the setting disabled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LiveRestoreBlocker {
    #[error("it is incompatible with swarm mode; leave the swarm first")]
    Swarm,
    #[error("docker.service does not run the engine; set it in the configuration of that engine")]
    OtherUnit,
    #[error("docker.service passes --live-restore=false; remove that flag")]
    DisabledByFlag,
    #[error("docker.service passes another --config-file; set it in that file")]
    OtherConfigFile,
    #[error("/etc/docker/daemon.json disables it; change that value to true, and reload Docker")]
    DisabledByConfig,
    #[error("/etc/docker/daemon.json is not a valid JSON object (line {line}); correct that file")]
    InvalidConfig { line: usize },
}

impl LiveRestore {
    pub fn parse(text: &str) -> LiveRestore {
        let report = Report(text);
        // Without an engine, the client prints an empty swarm state.
        let Some(swarm_state) = report.word("live_restore", 1) else { return LiveRestore::Unknown };
        if report.word("live_restore", 0) == Some("true") {
            return LiveRestore::Enabled;
        }
        if swarm_state != "inactive" {
            return LiveRestore::Blocked(LiveRestoreBlocker::Swarm);
        }

        let blocker = flag_blocker(&report.values("dockerd_argument"))
            .or_else(|| config_blocker(&report.values("docker_config").join("\n")));
        blocker.map_or(LiveRestore::Available, LiveRestore::Blocked)
    }

    /// The warning for a setting that Orca cannot enable.
    pub fn warning(&self) -> Option<String> {
        let LiveRestore::Blocked(blocker) = self else { return None };
        Some(format!("a restart of Docker restarts every container, and Orca cannot enable `live-restore`: {blocker}"))
    }
}

fn flag_blocker(arguments: &[&str]) -> Option<LiveRestoreBlocker> {
    if arguments.is_empty() {
        return Some(LiveRestoreBlocker::OtherUnit);
    }
    if arguments.iter().any(|argument| argument.starts_with("--live-restore")) {
        return Some(LiveRestoreBlocker::DisabledByFlag);
    }

    let mut words = arguments.iter().flat_map(|argument| argument.splitn(2, '='));
    words.find(|word| *word == "--config-file")?;
    (words.next() != Some(CONFIG_FILE)).then_some(LiveRestoreBlocker::OtherConfigFile)
}

fn config_blocker(text: &str) -> Option<LiveRestoreBlocker> {
    if text.trim().is_empty() {
        return None;
    }

    match serde_json::from_str::<Map<String, Value>>(text) {
        // With the value `true`, only the reload is missing.
        Ok(config) => config.get(KEY).filter(|value| **value != true).map(|_| LiveRestoreBlocker::DisabledByConfig),
        Err(error) => Some(LiveRestoreBlocker::InvalidConfig { line: error.line() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISABLED: &str = "live_restore=false inactive\ndockerd_argument=/usr/sbin/dockerd\n";

    #[test]
    fn the_setting_is_available_unless_it_conflicts_with_the_configuration() {
        for (lines, blocker) in [
            ("", None),
            ("docker_config=\n", None),
            ("docker_config={\ndocker_config=\"debug\": true }", None),
            ("docker_config={\"live-restore\": true}", None),
            ("dockerd_argument=--config-file=/etc/docker/daemon.json", None),
            ("docker_config={\"live-restore\": false}", Some(LiveRestoreBlocker::DisabledByConfig)),
            ("docker_config={\ndocker_config=\"debug\": true,}", Some(LiveRestoreBlocker::InvalidConfig { line: 2 })),
            ("docker_config=[]", Some(LiveRestoreBlocker::InvalidConfig { line: 1 })),
            ("dockerd_argument=--live-restore=false", Some(LiveRestoreBlocker::DisabledByFlag)),
            ("dockerd_argument=--config-file\ndockerd_argument=/opt/d.json", Some(LiveRestoreBlocker::OtherConfigFile)),
            ("live_restore=false active", Some(LiveRestoreBlocker::Swarm)),
            ("live_restore=false locked", Some(LiveRestoreBlocker::Swarm)),
        ] {
            let expected = blocker.map_or(LiveRestore::Available, LiveRestore::Blocked);
            assert_eq!(LiveRestore::parse(&format!("{DISABLED}{lines}")), expected, "{lines}");
        }
    }

    #[test]
    fn only_a_running_engine_has_a_known_state() {
        assert_eq!(LiveRestore::parse(""), LiveRestore::Unknown);
        assert_eq!(LiveRestore::parse("live_restore=false "), LiveRestore::Unknown);
        assert_eq!(LiveRestore::parse("live_restore=true inactive\ndocker_config={"), LiveRestore::Enabled);

        let without_unit = LiveRestore::parse("live_restore=false inactive");
        assert_eq!(without_unit, LiveRestore::Blocked(LiveRestoreBlocker::OtherUnit));
    }
}
