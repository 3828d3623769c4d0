//! The text of the systemd unit.
//!
//! The service runs as root and has no sandbox options. Access to the Docker socket is already equivalent to root, and each
//! option that creates a mount namespace or drops a capability breaks a feature: backups to any directory, restoring owners
//! and modes, or file owners in containers. There is no `RuntimeDirectory=` or `StateDirectory=` either, because systemd
//! changes their owner recursively, including files that running containers have mounted.

use std::path::PathBuf;

use super::syntax;
use crate::daemon::reload;

pub const SERVER_UNIT: &str = "orca";
/// The unit name on a machine that only runs services. Each of the two names is an alias of the other.
pub const AGENT_UNIT: &str = "orca-agent";
pub const UNIT_NAMES: [&str; 2] = [SERVER_UNIT, AGENT_UNIT];
/// The one variable that the unit sets itself.
pub const CONTEXTS_VARIABLE: &str = "ORCA_CONTEXT=";

#[derive(Debug)]
pub struct Unit {
    pub name: &'static str,
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub data_dir: PathBuf,
    /// Complete `Environment=` and `EnvironmentFile=` lines.
    pub environment: Vec<String>,
    /// Commands that transfer the files of an earlier service user to root before the server starts.
    pub migration: Vec<Vec<String>>,
}

impl Unit {
    pub fn text(&self) -> String {
        let Unit { name, program, arguments, data_dir, environment, migration } = self;
        let alias = UNIT_NAMES.into_iter().find(|alias| alias != name).unwrap_or_default();
        let command = [&[program.display().to_string(), "server".to_owned()], arguments.as_slice()].concat();
        let command = syntax::command_line(&command);
        let contexts =
            syntax::quote_path(format!("{CONTEXTS_VARIABLE}{}", data_dir.join("contexts.toml").display()).as_ref());
        let reload = syntax::command_line(&[program.display().to_string(), reload::ARGUMENT.to_owned()]);
        let data_dir = syntax::quote_path(data_dir);
        let migration = migration.iter().map(|words| format!("ExecStartPre=-{}", syntax::command_line(words)));
        let extra: String = environment.iter().cloned().chain(migration).map(|line| line + "\n").collect();

        format!(
            "# Written by `orca install-service`, which replaces this file. To add settings: systemctl edit {name}
#
# Orca runs as root: access to the Docker socket is equivalent to root, and backups must read and restore files of any
# owner. Containers belong to Docker and keep running when this service stops.

[Unit]
Description=Orca runs containers and Wasm services
After=network-online.target docker.service
Wants=network-online.target
RequiresMountsFor={data_dir}
# Keep restarting, so that the node recovers from a long fault such as a full disk.
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=all
User=root
# A new cluster must not change the contexts in the home directory of root.
Environment={contexts}
{extra}ExecStart={command}
# The first command starts a successor and creates the file when it serves. The second fails if it was not created.
ExecReload={reload} $MAINPID /run/orca.reloaded
ExecReload=/bin/rm /run/orca.reloaded
Restart=always
RestartSec=100ms
FileDescriptorStoreMax=4096
# Orca notifies systemd three times per interval.
WatchdogSec=30
# Also limits a reload, which may have to start two processes.
TimeoutStartSec=180
TimeoutStopSec=45
# The main process stops the others. After a crash they are killed immediately, so that they do not delay the start.
KillMode=mixed

LimitNOFILE=1048576
LimitCORE=0
# When memory runs out, the kernel kills containers first.
OOMScoreAdjust=-500

[Install]
WantedBy=multi-user.target
Alias={alias}.service
"
        )
    }
}

/// The lines of a unit that determine how the service runs. Migration commands have no effect after their first run.
pub fn directives(text: &str) -> Vec<String> {
    syntax::logical_lines(text).into_iter().filter(|line| !line.starts_with("ExecStartPre=-")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_commands_precede_the_server_and_do_not_count_as_a_change() {
        let unit = Unit {
            name: AGENT_UNIT,
            program: "/usr/local/bin/orca".into(),
            arguments: vec!["--data-dir".to_owned(), "/srv/my $data".to_owned()],
            data_dir: "/srv/my $data".into(),
            environment: vec!["Environment=ORCA_LOG=debug".to_owned()],
            migration: vec![vec!["chown".to_owned(), "0:0".to_owned(), "/srv/my $data".to_owned()]],
        };
        let text = unit.text();
        let service = "Environment=ORCA_LOG=debug\nExecStartPre=-chown 0:0 \"/srv/my $$data\"\n\
                       ExecStart=/usr/local/bin/orca server --data-dir \"/srv/my $$data\"\n";
        for part in [service, "\nRequiresMountsFor=\"/srv/my $data\"\n", "\nAlias=orca.service\n"] {
            assert!(text.contains(part), "no `{part}` in {text}");
        }
        assert_eq!(directives(&text), directives(&Unit { migration: Vec::new(), ..unit }.text()));
    }
}
