//! The unit that is installed on this machine, and its running process.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use orca_client::exit::Failure;
use orca_client::host::ServerArgs;

use super::{settings, syntax, system, unit};

const UNIT_DIRECTORY: &str = "/etc/systemd/system";

#[derive(Debug)]
pub struct InstalledUnit {
    pub name: &'static str,
    pub text: String,
}

/// The main process of an active unit.
#[derive(Debug)]
pub struct UnitProcess {
    directory: PathBuf,
}

/// Why the command in a unit cannot be read.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("there is no ExecStart= line")]
    NoExecStart,
    #[error(transparent)]
    Syntax(#[from] syntax::SyntaxError),
    #[error("its command is not `orca server`")]
    OtherCommand,
    #[error(transparent)]
    Arguments(#[from] settings::InvalidArguments),
}

pub fn file(name: &str) -> PathBuf {
    Path::new(UNIT_DIRECTORY).join(format!("{name}.service"))
}

impl InstalledUnit {
    pub fn find() -> Result<Option<InstalledUnit>, Failure> {
        // The alias of the unit is a symbolic link, which is skipped.
        let is_unit = |name: &&str| fs::symlink_metadata(file(name)).is_ok_and(|metadata| metadata.is_file());
        let Some(name) = unit::UNIT_NAMES.into_iter().find(is_unit) else { return Ok(None) };
        let text = fs::read_to_string(file(name)).map_err(|error| {
            Failure::general(format!("cannot read {}", file(name).display())).with_cause(error.to_string())
        })?;
        Ok(Some(InstalledUnit { name, text }))
    }

    /// The program and the settings in the `ExecStart=` line.
    pub fn command(&self) -> Result<(PathBuf, ServerArgs), Failure> {
        parse_exec_start(&self.text).map_err(|error| {
            Failure::general(format!("cannot read the settings in {}", file(self.name).display()))
                .with_cause(error.to_string())
                .with_fix("write its command as `ExecStart=/usr/local/bin/orca server FLAGS` with literal values, and repeat this")
        })
    }

    /// The lines with environment variables that an operator added. One of them may hold the key that decrypts the
    /// cluster's secrets.
    pub fn environment(&self) -> Vec<String> {
        syntax::logical_lines(&self.text)
            .into_iter()
            .filter(|line| line.starts_with("Environment") && !is_generated_environment(line))
            .collect()
    }

    pub fn process(&self) -> Option<UnitProcess> {
        let id = system::run(&["systemctl", "show", "--property=MainPID", "--value", self.name]).ok()?;
        let id = id.trim().parse::<u32>().ok().filter(|id| *id != 0)?;
        Some(UnitProcess { directory: format!("/proc/{id}").into() })
    }

    /// The drop-in files that replace the command or the user of the unit.
    pub fn overrides(&self) -> Vec<String> {
        let files = system::run(&["systemctl", "show", "--property=DropInPaths", "--value", self.name]);
        files
            .unwrap_or_default()
            .split_whitespace()
            .filter(|file| overrides_command_or_user(file))
            .map(str::to_owned)
            .collect()
    }
}

impl UnitProcess {
    /// Whether it was started by an earlier unit: as another user than root, or with other settings.
    pub fn differs_from(&self, server: &ServerArgs) -> bool {
        let is_other_user = fs::metadata(&self.directory).is_ok_and(|metadata| metadata.uid() != 0);
        let line = fs::read_to_string(self.directory.join("cmdline")).unwrap_or_default();
        let words: Vec<String> = line.split_terminator('\0').map(str::to_owned).collect();
        let running = server_command(&words).map(|(_, running)| settings::arguments(&running));
        is_other_user || running.is_ok_and(|running| running != settings::arguments(server))
    }

    /// Whether its binary has the same content as this one.
    pub fn runs_binary(&self, program: &Path) -> bool {
        let running = self.directory.join("exe");
        file_id(&running) == file_id(program) || fs::read(&running).ok() == fs::read(program).ok()
    }
}

fn is_generated_environment(line: &str) -> bool {
    line.trim_start_matches("Environment=").trim_start_matches('"').starts_with(unit::CONTEXTS_VARIABLE)
}

fn overrides_command_or_user(drop_in_file: &str) -> bool {
    let text = fs::read_to_string(drop_in_file).unwrap_or_default();
    syntax::last_value(&text, "ExecStart").is_some()
        || syntax::last_value(&text, "User").is_some_and(|user| user != "root")
}

/// The device and inode numbers of a file.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok()
}

fn parse_exec_start(unit_text: &str) -> Result<(PathBuf, ServerArgs), CommandError> {
    let line = syntax::last_value(unit_text, "ExecStart").ok_or(CommandError::NoExecStart)?;
    server_command(&syntax::parse_words(&line)?)
}

fn server_command(words: &[String]) -> Result<(PathBuf, ServerArgs), CommandError> {
    match words {
        [program, command, arguments @ ..] if command == "server" => Ok((program.into(), settings::parse(arguments)?)),
        _ => Err(CommandError::OtherCommand),
    }
}
