//! `install-service`: runs Orca on this machine as a systemd unit. Running it again updates the unit and keeps its
//! settings. With `--leader`, the machine joins a cluster first.

pub mod check;
mod firewall;
mod installed;
mod migrate;
mod settings;
mod sudo;
mod syntax;
mod system;
pub mod uninstall;
mod unit;
mod user;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use orca_agent::checkpoint::Checkpoint;
use orca_control::UnsealSource;
use orca_model::route::Tables;
use rustix::process::geteuid;
use serde::Serialize;

use self::firewall::Rule;
use self::installed::{InstalledUnit, UnitProcess};
use self::settings::MergedSettings;
use self::unit::Unit;
use self::user::User;
use super::join::{self, JoinAs};
use super::up;
use crate::daemon::{agent_identity, data_dir};
use orca_client::commands::done;
use orca_client::context::{ClientEnvironment, ClusterTarget};
use orca_client::exit::Failure;
use orca_client::host::InstallArgs;
use orca_client::host::ServerArgs;
use orca_client::options::node_role;
use orca_client::output::Output;
use orca_client::output::text::{Text, TextStyle};
use orca_client::shell;

/// Exists while systemd is the service manager: sd_booted(3).
const SYSTEMD: &str = "/run/systemd/system";
/// A binary below these directories is used where it is; any other is copied to [`PROGRAM`].
const PROGRAMS: [&str; 3] = ["/usr/bin", "/usr/local/bin", "/opt"];
const PROGRAM: &str = "/usr/local/bin/orca";
/// The default data directory of root.
const DATA: &str = "/var/lib/orca";
/// The default address of a first server, so that other machines can join it.
const LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 6880);

/// The result of an installation.
#[derive(Serialize)]
struct InstallReport {
    unit: &'static str,
    file: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    /// The arguments of `orca server` in the unit.
    arguments: Vec<String>,
    /// The arguments that were kept from the earlier unit.
    kept: Vec<String>,
    /// The `systemctl` command that applies the installation, if one is needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<NextStep>,
    /// The commands that were run to open the firewall.
    firewall_opened: Vec<String>,
    /// The commands that allow the traffic that the firewall may still block.
    firewall_missing: Vec<String>,
    /// The context that was saved for the user who invoked sudo.
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum NextStep {
    Start,
    Restart,
    Reload,
}

pub async fn run(args: InstallArgs, output: &Output) -> Result<ExitCode, Failure> {
    check_machine(&args.server)?;
    if !geteuid().is_root() {
        return repeat_with_sudo(&args, output);
    }
    let before = InstalledUnit::find()?;
    let earlier = before.as_ref().map(InstalledUnit::command).transpose()?.map(|(_, server)| server);
    let has_log_format = std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--log-format"));
    let MergedSettings { mut server, kept } = settings::merge(earlier.as_ref(), &args, has_log_format)?;
    let data = set_locations(&mut server)?;
    let process = before.as_ref().and_then(InstalledUnit::process);
    // A machine that joined has its address in the data directory. An earlier unit without the flag keeps its default.
    if (earlier.is_none() || args.reset) && args.leader.is_none() && !data.join(data_dir::LISTEN_FILE).exists() {
        server.listen.get_or_insert(LISTEN);
    }

    if process.is_none() {
        prepare_data(&data)?;
    }
    let joins = args.leader.as_ref().filter(|_| process.is_none());
    let token = joins.map(|_| join::token(args.token.as_deref())).transpose()?;
    // Before joining, because the leader probes the address of this machine.
    let listen = match joins {
        Some(_) if !data.join(data_dir::LISTEN_FILE).exists() => server.listen.unwrap_or(LISTEN),
        Some(_) | None => data_dir::listen(&server, &data),
    };
    let is_witness = (args.witness && joins.is_some()) || data_dir::is_witness(&data);
    let needs = match is_witness {
        true => firewall::witness_needs(listen),
        false => firewall::needs(&server, listen, tables(&data).as_ref()),
    };
    let firewall_opened = if args.open_firewall { open_firewall(&needs, output)? } else { Vec::new() };
    let firewall_missing = missing_rules(&needs, output);
    let mut cluster = None;
    if let Some((leader, token)) = joins.zip(token) {
        let enrollment = Box::pin(join::enroll(leader, &token, join_as(&args), &server)).await?;
        if let Some(warning) = &enrollment.warning {
            output.warn(warning);
        }
        cluster = Some(enrollment.cluster);
    } else if args.leader.is_some() {
        output.warn("--leader is ignored, because this machine already runs a node");
    }

    let unit = Unit {
        name: if agent_identity(&data).is_some() { unit::AGENT } else { unit::SERVER },
        program: install_program()?,
        arguments: settings::arguments(&server),
        environment: before.as_ref().map(InstalledUnit::environment).unwrap_or_default(),
        migration: migrate::commands(&data),
        data,
    };
    let mut next = next_step(before.as_ref().zip(process.as_ref()), &unit, &server);
    create_log_directory(&server)?;
    let installed = write_unit(&unit, before.as_ref())?;
    for file in installed.overrides() {
        output.warn(&format!("{file} overrides the command or the user of the unit; edit or remove it"));
    }
    let mut context = None;
    if let Some(user) = User::invoking(args.context_file).filter(|_| !args.no_context) {
        // A token needs a running server. A unit that an operator has stopped stays stopped.
        if before.is_none() {
            system::run(&["systemctl", "start", unit.name]).map_err(|failure| failure.more("journalctl -u orca"))?;
            next = None;
        }
        context = Box::pin(save_context(&user, &unit, next, output)).await?;
    }

    let file = installed::file(unit.name);
    let arguments = unit.arguments;
    let unit = unit.name;
    let report =
        InstallReport { unit, file, cluster, arguments, kept, next, firewall_opened, firewall_missing, context };
    show(&report, before.is_none(), output);
    if !is_witness && !orca_agent::docker::socket_from_environment().exists() {
        output.warn("Docker is not running on this machine; until it is, the node runs Wasm services only");
    }
    done()
}

/// Access to the server of the installed unit, for a user who can read its data directory.
pub fn installed_server() -> Option<ClusterTarget> {
    let (_, server) = InstalledUnit::find().ok()??.command().ok()?;
    up::server_of(&server.data_dir?)
}

/// The routing tables that the node has last received.
fn tables(data: &Path) -> Option<Tables> {
    Checkpoint::in_directory(&data.join("agent")).peek().map(|desired| desired.tables)
}

fn repeat_with_sudo(args: &InstallArgs, output: &Output) -> Result<ExitCode, Failure> {
    // sudo removes the variables that hold the token and the path of the user's contexts file.
    let around = ClientEnvironment::read();
    let file = around.file().ok().and_then(|file| std::path::absolute(file.path()).ok());
    let file = file.filter(|_| args.context_file.is_none());
    let extra = file.map(|file| vec!["--context-file".into(), file.into_os_string()]).unwrap_or_default();
    let token = args.token.as_ref().or(around.token.as_ref()).filter(|_| args.leader.is_some());
    sudo::repeat(&extra, token.map(String::as_str), output)
}

/// Adds the missing rules, and returns their commands.
fn open_firewall(needs: &[firewall::Need], output: &Output) -> Result<Vec<String>, Failure> {
    let found = firewall::inspect(needs)?;
    if found.active.is_empty() {
        output.warn("--open-firewall has no effect, because neither ufw nor firewalld is active");
        return Ok(Vec::new());
    }
    let rules: Vec<Rule> = found.gaps.into_iter().map(|gap| gap.rule).collect();
    firewall::open(needs, &rules)?;
    Ok(rules.iter().map(Rule::shown).collect())
}

/// Warns of the rules that are missing, and returns their commands. The warning comes first, because a join may fail without them.
fn missing_rules(needs: &[firewall::Need], output: &Output) -> Vec<String> {
    let found = firewall::inspect(needs).unwrap_or_else(|failure| {
        output.warn(&format!("the firewall was not checked: {}: {}", failure.message, failure.why.join(" ")));
        firewall::Inspection::default()
    });
    if !found.gaps.is_empty() {
        let active = found.active.join(" and ");
        output.warn(&format!("{active} blocks traffic that Orca needs; --open-firewall adds these rules:"));
        found
            .gaps
            .iter()
            .for_each(|gap| output.print_to_stderr(&format!("  {}  # {}\n", gap.rule.shown(), gap.need.purpose)));
    }
    found.gaps.iter().map(|gap| gap.rule.shown()).collect()
}

async fn save_context(
    user: &User,
    unit: &Unit,
    next: Option<NextStep>,
    output: &Output,
) -> Result<Option<String>, Failure> {
    let Some(server) = up::server_of(&unit.data).filter(|_| next != Some(NextStep::Start)) else {
        let step = match unit.name {
            unit::AGENT => "an agent cannot create tokens; use `orca context add` with a token from a server",
            _ => "repeat this command when the updated service is running",
        };
        output.notice(&Text::plain(format!("No context was saved for {}: {step}", user.name)));
        return Ok(None);
    };
    user.save_context(&unit.program, server).await.map(Some).map_err(|failure| {
        failure
            .why(format!("the service is installed, but no context was saved for {}", user.name))
            .fix("repeat this command, or use `sudo orca`")
    })
}

/// Checks the preconditions before anything is changed.
fn check_machine(server: &ServerArgs) -> Result<(), Failure> {
    if !Path::new(SYSTEMD).exists() {
        return Err(Failure::general("this machine does not use systemd")
            .fix("configure its service manager to run `orca server` as root"));
    }
    if server.take_over {
        return Err(Failure::input("a service cannot start with --take-over").fix("omit --take-over"));
    }
    Ok(())
}

/// Makes the data directory and the unseal key explicit, and returns the data directory.
fn set_locations(server: &mut ServerArgs) -> Result<PathBuf, Failure> {
    let data = server.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
    // A server that was started by hand with --data-dir has its key next to that directory.
    server.unseal_key = Some(match data_dir::unseal_source(server, &data)? {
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
    check_unused(data).map_err(|failure| failure.fix("pass the flags of that server to `orca install-service`"))?;
    migrate::transfer(data);
    if data.exists() {
        fs::set_permissions(data, fs::Permissions::from_mode(0o700)).map_err(|error| {
            Failure::general(format!("cannot set the permissions of {}", data.display())).why(error.to_string())
        })?;
    }
    data_dir::lock(data).map(drop)
}

fn check_unused(data: &Path) -> Result<(), Failure> {
    let lock = fs::File::open(data).map(|directory| directory.try_lock());
    if matches!(lock, Ok(Err(fs::TryLockError::WouldBlock))) {
        return Err(Failure::general(format!("{} is in use by a server that systemd did not start", data.display()))
            .fix("stop that server (its containers keep running), and repeat this command"));
    }
    Ok(())
}

fn create_log_directory(server: &ServerArgs) -> Result<(), Failure> {
    let Some(directory) = server.access_log.as_deref().and_then(Path::parent) else { return Ok(()) };
    fs::create_dir_all(directory)
        .map_err(|error| Failure::general(format!("cannot create {}", directory.display())).why(error.to_string()))
}

/// The path of this binary, or of its copy in a place where no build replaces it.
fn install_program() -> Result<PathBuf, Failure> {
    let failed = |error: std::io::Error| {
        Failure::general(format!("cannot copy the orca binary to {PROGRAM}")).why(error.to_string())
    };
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

fn next_step(running: Option<(&InstalledUnit, &UnitProcess)>, unit: &Unit, server: &ServerArgs) -> Option<NextStep> {
    let Some((before, process)) = running else { return Some(NextStep::Start) };
    if unit::directives(&before.text) != unit::directives(&unit.text()) || process.differs_from(server) {
        return Some(NextStep::Restart);
    }
    (!process.runs(&unit.program)).then_some(NextStep::Reload)
}

fn write_unit(unit: &Unit, before: Option<&InstalledUnit>) -> Result<InstalledUnit, Failure> {
    if let Some(other) = before.filter(|before| before.name != unit.name) {
        system::run(&["systemctl", "--quiet", "disable", other.name])?;
        system::remove(&installed::file(other.name))?;
    }
    let text = unit.text();
    system::write(&installed::file(unit.name), &text)?;
    migrate::remove_obsolete_files()?;
    system::run(&["systemctl", "daemon-reload"])?;
    system::run(&["systemctl", "--quiet", "enable", unit.name])?;
    Ok(InstalledUnit { name: unit.name, text })
}

fn show(report: &InstallReport, is_new: bool, output: &Output) {
    if output.json {
        return output.object("service", report);
    }
    let InstallReport { unit, file, cluster, arguments, kept, next, firewall_opened, firewall_missing: _, context } =
        report;
    firewall_opened.iter().for_each(|command| output.print(&format!("Opened the firewall: {command}\n")));
    if let Some(cluster) = cluster {
        output.print(&format!("This machine is a node of cluster `{cluster}`.\n"));
    }
    output.print(&format!("{} is installed and starts at boot.\n", file.display()));
    if let Some(context) = context {
        output.print(&format!("Your context for this cluster is `{context}`; `orca` works without sudo.\n"));
    }
    output.notice(&Text::plain(format!("Settings: {}", shell::line(arguments))));
    if !kept.is_empty() {
        output.notice(&Text::plain(format!("Kept from the earlier unit: {}", shell::line(kept))));
    }
    let next = match next {
        Some(NextStep::Start) => format!("Start it now: systemctl start {unit}"),
        Some(NextStep::Restart) => format!("To apply the new settings: systemctl restart {unit}"),
        Some(NextStep::Reload) => format!("To switch to the new binary: systemctl reload {unit}"),
        None if is_new => format!("{unit} is running"),
        None if !firewall_opened.is_empty() => format!("{unit} is already running and needs no restart"),
        None => format!("{unit} is already running; nothing has changed"),
    };
    output.notice(&Text::of(TextStyle::Dim, next));
}

fn join_as(args: &InstallArgs) -> JoinAs {
    if args.witness { JoinAs::Witness } else { JoinAs::Worker(node_role(args.as_server, args.agent)) }
}
