//! `install-service`: runs Orca on this machine as a systemd unit. Running it again updates the unit and keeps its
//! settings. With `--leader`, the machine joins a cluster first.

mod installed;
mod migrate;
mod settings;
mod syntax;
mod system;
mod unit;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use orca_control::UnsealSource;
use rustix::process::geteuid;
use serde::Serialize;

use super::server::{agent_identity, place};
use super::{done, join};
use crate::cli::{InstallArgs, ServerArgs};
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Ink, Text};
use installed::{Installed, Process};
use settings::Merged;
use unit::Unit;

/// Exists while systemd is the service manager: sd_booted(3).
const SYSTEMD: &str = "/run/systemd/system";
/// A binary below these directories is used where it is; any other is copied to [`PROGRAM`].
const PROGRAMS: [&str; 3] = ["/usr/bin", "/usr/local/bin", "/opt"];
const PROGRAM: &str = "/usr/local/bin/orca";
/// The default address of a first server, so that other machines can join it.
const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 6880);

/// The result of an installation.
#[derive(Serialize)]
struct Report {
    unit: &'static str,
    file: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    /// The arguments of `orca server` in the unit.
    arguments: Vec<String>,
    /// Those that were taken from the earlier unit.
    kept: Vec<String>,
    /// The `systemctl` command that applies the installation, if one is needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<Next>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Next {
    Start,
    Restart,
    Reload,
}

pub async fn run(args: InstallArgs, output: &Output) -> Result<ExitCode, Failure> {
    check_machine(&args.server)?;
    let before = Installed::find()?;
    let earlier = before.as_ref().map(Installed::command).transpose()?.map(|(_, server)| server);
    let has_log_format = std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--log-format"));
    let Merged { mut server, kept } = settings::merge(earlier.as_ref(), &args, has_log_format)?;
    let data = set_locations(&mut server)?;
    let process = before.as_ref().and_then(Installed::process);
    // A machine that joined has its address in the data directory. An earlier unit without the flag keeps its default.
    if (earlier.is_none() || args.reset) && args.leader.is_none() && !data.join(place::LISTEN_FILE).exists() {
        server.listen.get_or_insert(LISTEN);
    }

    let mut cluster = None;
    if process.is_none() {
        prepare_data(&data)?;
        if let Some(leader) = &args.leader {
            let token = join::token(args.token.as_deref())?;
            cluster = Some(Box::pin(join::enrol(leader, &token, args.role(), &server)).await?.cluster);
        }
    } else if args.leader.is_some() {
        output.warn("--leader is ignored, because this machine already runs a node");
    }

    let unit = Unit {
        name: if agent_identity(&data).is_some() { unit::AGENT } else { unit::SERVER },
        program: install_program()?,
        arguments: settings::arguments(&server),
        environment: before.as_ref().map(Installed::environment).unwrap_or_default(),
        migration: migrate::commands(&data),
        data,
    };
    let next = next_step(before.as_ref().zip(process.as_ref()), &unit, &server);
    create_log_directory(&server)?;
    let installed = write_unit(&unit, before.as_ref())?;
    for file in installed.overrides() {
        output.warn(&format!("{file} overrides the command or the user of the unit; edit or remove it"));
    }
    let file = installed::file(unit.name);
    show(&Report { unit: unit.name, file, cluster, arguments: unit.arguments, kept, next }, output);
    done()
}

/// Checks the preconditions before anything is changed.
fn check_machine(server: &ServerArgs) -> Result<(), Failure> {
    if !Path::new(SYSTEMD).exists() {
        return Err(Failure::general("this machine is not run by systemd")
            .fix("have its service manager run `orca server` as root"));
    }
    if server.take_over {
        return Err(Failure::input("a service cannot start with --take-over").fix("leave it out"));
    }
    if !geteuid().is_root() {
        return Err(Failure::new(Exit::Unauthorised, "only root can install a service").fix("repeat it with sudo"));
    }
    Ok(())
}

/// Makes the data directory and the unseal key explicit, and returns the data directory.
fn set_locations(server: &mut ServerArgs) -> Result<PathBuf, Failure> {
    let data = server.data_dir.clone().map_or_else(place::default_data_dir, Ok)?;
    // A server that was started by hand with --data-dir has its key next to that directory.
    server.unseal_key = Some(match place::unseal_source(server, &data)? {
        UnsealSource::File(key) if key.exists() => key,
        UnsealSource::File(_) | UnsealSource::Variable(_) => {
            server.unseal_key.take().unwrap_or_else(|| Path::new(migrate::KEYS).join("unseal.key"))
        }
    });
    server.data_dir = Some(data.clone());
    Ok(data)
}

/// Creates the data directory or gives it to root, unless a server that was started by hand uses it.
fn prepare_data(data: &Path) -> Result<(), Failure> {
    let lock = fs::File::open(data).map(|directory| directory.try_lock());
    if matches!(lock, Ok(Err(fs::TryLockError::WouldBlock))) {
        return Err(Failure::general(format!("{} is in use by a server that systemd did not start", data.display()))
            .fix("stop that server (its containers keep running), then repeat this command with the server's flags"));
    }
    migrate::transfer(data);
    if data.exists() {
        fs::set_permissions(data, fs::Permissions::from_mode(0o700))
            .map_err(|error| Failure::general(format!("cannot protect {}", data.display())).why(error.to_string()))?;
    }
    place::lock(data).map(drop)
}

fn create_log_directory(server: &ServerArgs) -> Result<(), Failure> {
    let Some(directory) = server.access_log.as_deref().and_then(Path::parent) else { return Ok(()) };
    fs::create_dir_all(directory)
        .map_err(|error| Failure::general(format!("cannot create {}", directory.display())).why(error.to_string()))
}

/// The path of this binary, or of its copy in a place where no build replaces it.
fn install_program() -> Result<PathBuf, Failure> {
    let failed =
        |error: std::io::Error| Failure::general(format!("orca cannot be copied to {PROGRAM}")).why(error.to_string());
    let ours = std::env::current_exe().map_err(failed)?;
    if PROGRAMS.iter().any(|place| ours.starts_with(place)) {
        return Ok(ours);
    }
    // Renamed into place, because the installed binary may be running.
    let new = format!("{PROGRAM}.new");
    fs::copy(&ours, &new).map_err(failed)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).map_err(failed)?;
    fs::File::open(&new).and_then(|file| file.sync_all()).map_err(failed)?;
    fs::rename(&new, PROGRAM).map_err(failed)?;
    Ok(PROGRAM.into())
}

fn next_step(running: Option<(&Installed, &Process)>, unit: &Unit, server: &ServerArgs) -> Option<Next> {
    let Some((before, process)) = running else { return Some(Next::Start) };
    if unit::directives(&before.text) != unit::directives(&unit.text()) || process.differs_from(server) {
        return Some(Next::Restart);
    }
    (!process.runs(&unit.program)).then_some(Next::Reload)
}

fn write_unit(unit: &Unit, before: Option<&Installed>) -> Result<Installed, Failure> {
    if let Some(other) = before.filter(|before| before.name != unit.name) {
        system::run(&["systemctl", "--quiet", "disable", other.name])?;
        system::remove(&installed::file(other.name))?;
    }
    let text = unit.text();
    system::write(&installed::file(unit.name), &text)?;
    migrate::remove_obsolete_files()?;
    system::run(&["systemctl", "daemon-reload"])?;
    system::run(&["systemctl", "--quiet", "enable", unit.name])?;
    Ok(Installed { name: unit.name, text })
}

fn show(report: &Report, output: &Output) {
    if output.json {
        return output.object("service", report);
    }
    let Report { unit, file, cluster, arguments, kept, next } = report;
    if let Some(cluster) = cluster {
        output.print(&format!("This machine is a node of cluster `{cluster}`.\n"));
    }
    output.print(&format!("{} is installed, and starts with the machine.\n", file.display()));
    output.notice(&Text::plain(format!("Settings: {}", arguments.join(" "))));
    if !kept.is_empty() {
        output.notice(&Text::plain(format!("Kept from the earlier unit: {}", kept.join(" "))));
    }
    if !orca_agent::docker::socket_from_environment().exists() {
        output.warn("Docker is not running on this machine; until it is, the node runs Wasm services only");
    }
    let next = match next {
        Some(Next::Start) => format!("Start it now: systemctl start {unit}"),
        Some(Next::Restart) => format!("To apply the new settings: systemctl restart {unit}"),
        Some(Next::Reload) => format!("To switch to the new binary: systemctl reload {unit}"),
        None => format!("{unit} is already running; nothing has changed"),
    };
    output.notice(&Text::of(Ink::Dim, next));
}
