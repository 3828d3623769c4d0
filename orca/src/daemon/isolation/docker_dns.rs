//! Keeps Docker from forwarding the DNS queries of containers, which the firewall cannot distinguish from the queries for
//! image pulls. Docker contacts the host's servers from its own process, but a server in its `dns` setting from the
//! container's network, to which the rules apply. A rehearsal therefore always has that setting.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use orca_client::exit::Failure;
use serde_json::{Map, Value, json};

use super::{run, write_file};

const CONFIG_FILE: &str = "/etc/docker/daemon.json";
const UNIT: &str = "docker.service";
const SERVERS_KEY: &str = "dns";
/// Nothing listens here in a container, so its queries fail immediately. The unusual address identifies Orca's entry.
const UNUSED_SERVER: &str = "127.0.0.253";

type Config = Map<String, Value>;

/// Restarts Docker.
pub fn block() -> Result<(), Failure> {
    edit_config(add_unused_server)
}

/// Restarts Docker.
pub fn unblock() -> Result<(), Failure> {
    edit_config(remove_unused_server)
}

fn edit_config(edit: fn(&mut Config)) -> Result<(), Failure> {
    let path = Path::new(CONFIG_FILE);
    let original = read_config(path).map_err(|error| {
        Failure::general(format!("cannot read {CONFIG_FILE}"))
            .with_cause(error.to_string())
            .with_fix("correct that file")
    })?;

    let mut config = original.clone();
    edit(&mut config);
    if config != original {
        // The file may contain the password of a proxy.
        let mode = fs::metadata(path).map_or(orca_files::PUBLIC, |metadata| metadata.permissions().mode() & 0o777);
        write_file(path, mode, format!("{:#}\n", Value::Object(config)).as_bytes())?;
    }

    // Also without a change, because an interrupted run may have written the file.
    restart_docker().map_err(|failure| {
        failure
            .with_fix(format!("if its unit passes --dns, move that setting to `{SERVERS_KEY}` in {CONFIG_FILE}"))
            .with_see_also("journalctl -u docker")
    })
}

fn read_config(path: &Path) -> io::Result<Config> {
    match fs::read_to_string(path) {
        Ok(text) if text.trim().is_empty() => Ok(Config::new()),
        Ok(text) => Ok(serde_json::from_str(&text)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Config::new()),
        Err(error) => Err(error),
    }
}

/// The operator's own servers have the same effect.
fn add_unused_server(config: &mut Config) {
    if config.get(SERVERS_KEY).and_then(Value::as_array).is_none_or(Vec::is_empty) {
        config.insert(SERVERS_KEY.to_owned(), json!([UNUSED_SERVER]));
    }
}

fn remove_unused_server(config: &mut Config) {
    if config.get(SERVERS_KEY) == Some(&json!([UNUSED_SERVER])) {
        config.remove(SERVERS_KEY);
    }
}

/// A reload does not apply the setting. A stopped Docker reads it when it starts.
fn restart_docker() -> Result<(), Failure> {
    if run("systemctl", &["--quiet", "is-active", UNIT], "").is_err() {
        return Ok(());
    }

    // Docker's unit allows only three starts in a minute.
    run("systemctl", &["reset-failed", UNIT], "")?;
    run("systemctl", &["restart", UNIT], "").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_configuration_without_servers_is_changed_and_the_change_is_undone() {
        let cases = [
            (json!({ "live-restore": true }), UNUSED_SERVER),
            (json!({ "live-restore": true, "dns": ["10.0.0.2"] }), "10.0.0.2"),
        ];

        for (original, server) in cases {
            let mut config = original.as_object().unwrap().clone();
            add_unused_server(&mut config);
            assert_eq!(Value::Object(config.clone()), json!({ "live-restore": true, "dns": [server] }));

            remove_unused_server(&mut config);
            assert_eq!(Value::Object(config), original);
        }
    }
}
