//! `install-service`: runs Orca on this machine as a systemd unit. Running it again updates the unit and keeps its
//! settings. With `--leader`, the machine joins a cluster first.
//!
//! A witness is a server that votes in Raft but runs no services. The unseal key is the key that decrypts the cluster's
//! secrets.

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
use orca_client::commands::exit_success;
use orca_client::commands::node::add::live_restore;
use orca_client::context::{ClientEnvironment, ClusterTarget};
use orca_client::exit::Failure;
use orca_client::host::{InstallArgs, ServerArgs};
use orca_client::options::node_role;
use orca_client::output::Output;
use orca_client::output::text::{Text, TextStyle};
use orca_client::shell;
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

/// Exists while systemd is the service manager: sd_booted(3).
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";
/// A binary below these directories is used where it is; any other is copied to [`BINARY_PATH`].
const PROGRAM_DIRECTORIES: [&str; 3] = ["/usr/bin", "/usr/local/bin", "/opt"];
const BINARY_PATH: &str = "/usr/local/bin/orca";
/// The default data directory of root.
const DEFAULT_DATA_DIR: &str = "/var/lib/orca";
/// The default address of a first server, so that other machines can join it.
const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 6880);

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
    #[serde(rename = "kept")]
    kept_arguments: Vec<String>,
    /// The `systemctl` command that applies the installation, if one is needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "next")]
    next_step: Option<NextStep>,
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

    let existing_unit = InstalledUnit::find()?;
    let existing_args = existing_unit.as_ref().map(InstalledUnit::command).transpose()?.map(|(_, server)| server);
    let has_log_format = std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--log-format"));
    let MergedSettings { mut server, kept } = settings::merge(existing_args.as_ref(), &args, has_log_format)?;
    let data_dir = set_locations(&mut server)?;
    let process = existing_unit.as_ref().and_then(InstalledUnit::process);
    // A machine that joined has its address in the data directory. An earlier unit without the flag keeps its default.
    if (existing_args.is_none() || args.reset)
        && args.leader.is_none()
        && !data_dir.join(data_dir::LISTEN_FILE).exists()
    {
        server.listen.get_or_insert(DEFAULT_LISTEN);
    }

    if process.is_none() {
        prepare_data_dir(&data_dir)?;
    }
    let leader_to_join = args.leader.as_ref().filter(|_| process.is_none());
    let token = leader_to_join.map(|_| join::read_token(args.token.as_deref())).transpose()?;

    // The firewall is opened before joining, because the leader probes the address of this machine.
    let listen = match leader_to_join {
        Some(_) if !data_dir.join(data_dir::LISTEN_FILE).exists() => server.listen.unwrap_or(DEFAULT_LISTEN),
        Some(_) | None => data_dir::listen_address(&server, &data_dir),
    };
    let is_witness = (args.witness && leader_to_join.is_some()) || data_dir::is_witness(&data_dir);
    let requirements = match is_witness {
        true => firewall::required_witness_traffic(listen),
        false => firewall::required_traffic(&server, listen, load_tables(&data_dir).as_ref()),
    };
    let firewall_opened = if args.open_firewall { open_firewall(&requirements, output)? } else { Vec::new() };
    let firewall_missing = warn_of_missing_rules(&requirements, output);

    if !is_witness {
        live_restore::offer_on_this_machine(args.live_restore, output);
    }

    let mut cluster = None;
    if let Some((leader, token)) = leader_to_join.zip(token) {
        let enrollment = Box::pin(join::enroll(leader, &token, join_as(&args), &server)).await?;
        if let Some(warning) = &enrollment.warning {
            output.warn(warning);
        }
        cluster = Some(enrollment.cluster);
    } else if args.leader.is_some() {
        output.warn("--leader is ignored, because this machine already runs a node");
    }

    let unit = Unit {
        name: if agent_identity(&data_dir).is_some() { unit::AGENT_UNIT } else { unit::SERVER_UNIT },
        program: install_program()?,
        arguments: settings::arguments(&server),
        environment: existing_unit.as_ref().map(InstalledUnit::environment).unwrap_or_default(),
        migration: migrate::commands(&data_dir),
        data_dir,
    };
    let mut next = next_step(existing_unit.as_ref().zip(process.as_ref()), &unit, &server);
    create_log_directory(&server)?;
    let installed = write_unit(&unit, existing_unit.as_ref())?;
    for file in installed.overrides() {
        output.warn(&format!("{file} overrides the command or the user of the unit; edit or remove it"));
    }

    let mut context = None;
    if let Some(user) = User::invoking(args.context_file).filter(|_| !args.no_context) {
        // A token needs a running server. A unit that an operator has stopped stays stopped.
        if existing_unit.is_none() {
            system::run(&["systemctl", "start", unit.name])
                .map_err(|failure| failure.with_see_also("journalctl -u orca"))?;
            next = None;
        }
        context = Box::pin(save_context(&user, &unit, next, output)).await?;
    }

    let file = installed::file(unit.name);
    let arguments = unit.arguments;
    let unit = unit.name;
    let report = InstallReport {
        unit,
        file,
        cluster,
        arguments,
        kept_arguments: kept,
        next_step: next,
        firewall_opened,
        firewall_missing,
        context,
    };
    print_report(&report, existing_unit.is_none(), output);
    if !is_witness && !orca_agent::docker::socket_from_environment().exists() {
        output.warn("Docker is not running on this machine; until it is, the node runs Wasm services only");
    }
    exit_success()
}

/// Access to the server of the installed unit, for a user who can read its data directory.
pub fn installed_server() -> Option<ClusterTarget> {
    let (_, server) = InstalledUnit::find().ok()??.command().ok()?;
    up::server_for_data_dir(&server.data_dir?)
}

/// The routing tables that the node has last received.
fn load_tables(data_dir: &Path) -> Option<Tables> {
    Checkpoint::in_directory(&data_dir.join("agent")).read_without_repair().map(|desired| desired.tables)
}

fn repeat_with_sudo(args: &InstallArgs, output: &Output) -> Result<ExitCode, Failure> {
    // sudo removes the variables that hold the token and the path of the user's contexts file.
    let environment = ClientEnvironment::read();
    let file = environment.file().ok().and_then(|file| std::path::absolute(file.path()).ok());
    let file = file.filter(|_| args.context_file.is_none());
    let extra = file.map(|file| vec!["--context-file".into(), file.into_os_string()]).unwrap_or_default();
    let token = args.token.as_ref().or(environment.token.as_ref()).filter(|_| args.leader.is_some());
    sudo::rerun_as_root(&extra, token.map(String::as_str), output)
}

/// Adds the missing rules, and returns their commands.
fn open_firewall(requirements: &[firewall::RequiredTraffic], output: &Output) -> Result<Vec<String>, Failure> {
    let inspection = firewall::inspect(requirements)?;
    if inspection.active_firewalls.is_empty() {
        output.warn("--open-firewall has no effect, because neither ufw nor firewalld is active");
        return Ok(Vec::new());
    }

    let rules: Vec<Rule> = inspection.missing_rules.into_iter().map(|missing_rule| missing_rule.rule).collect();
    firewall::add_rules(requirements, &rules)?;
    Ok(rules.iter().map(Rule::shell_command).collect())
}

/// Warns about the missing rules, and returns their commands. This precedes a join, which may fail without them.
fn warn_of_missing_rules(requirements: &[firewall::RequiredTraffic], output: &Output) -> Vec<String> {
    let inspection = firewall::inspect(requirements).unwrap_or_else(|failure| {
        output.warn(&format!("the firewall was not checked: {}: {}", failure.message, failure.causes.join(" ")));
        firewall::Inspection::default()
    });
    if !inspection.missing_rules.is_empty() {
        let active_firewalls = inspection.active_firewalls.join(" and ");
        output.warn(&format!("{active_firewalls} blocks traffic that Orca needs; --open-firewall adds these rules:"));
        inspection.missing_rules.iter().for_each(|missing_rule| {
            output.print_to_stderr(&format!(
                "  {}  # {}\n",
                missing_rule.rule.shell_command(),
                missing_rule.requirement.purpose
            ))
        });
    }
    inspection.missing_rules.iter().map(|missing_rule| missing_rule.rule.shell_command()).collect()
}

async fn save_context(
    user: &User,
    unit: &Unit,
    next: Option<NextStep>,
    output: &Output,
) -> Result<Option<String>, Failure> {
    let Some(server) = up::server_for_data_dir(&unit.data_dir).filter(|_| next != Some(NextStep::Start)) else {
        let step = match unit.name {
            unit::AGENT_UNIT => "an agent cannot create tokens; use `orca context add` with a token from a server",
            _ => "repeat this command when the updated service is running",
        };
        output.print_notice(&Text::plain(format!("No context was saved for {}: {step}", user.name)));
        return Ok(None);
    };

    user.save_context(&unit.program, server).await.map(Some).map_err(|failure| {
        failure
            .with_cause(format!("the service is installed, but no context was saved for {}", user.name))
            .with_fix("repeat this command, or use `sudo orca`")
    })
}

/// Checks the preconditions before anything is changed.
fn check_machine(server: &ServerArgs) -> Result<(), Failure> {
    if !Path::new(SYSTEMD_RUNTIME_DIR).exists() {
        return Err(Failure::general("this machine does not use systemd")
            .with_fix("configure its service manager to run `orca server` as root"));
    }
    if server.take_over {
        return Err(Failure::invalid_input("a service cannot start with --take-over").with_fix("omit --take-over"));
    }
    Ok(())
}

/// Makes the data directory and the unseal key explicit, and returns the data directory.
fn set_locations(server: &mut ServerArgs) -> Result<PathBuf, Failure> {
    let data_dir = server.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
    // A server that was started manually with --data-dir has its key next to that directory.
    server.unseal_key = Some(match data_dir::unseal_source(server, &data_dir)? {
        UnsealSource::File(key) if key.exists() => key,
        UnsealSource::File(_) | UnsealSource::Variable(_) => {
            server.unseal_key.take().unwrap_or_else(|| Path::new(migrate::KEY_DIR).join("unseal.key"))
        }
    });
    server.data_dir = Some(data_dir.clone());
    Ok(data_dir)
}

/// Creates the data directory or gives it to root, unless a server that was started manually uses it.
fn prepare_data_dir(data_dir: &Path) -> Result<(), Failure> {
    check_unused(data_dir)
        .map_err(|failure| failure.with_fix("pass the flags of that server to `orca install-service`"))?;
    migrate::transfer_to_root(data_dir);
    if data_dir.exists() {
        fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700)).map_err(|error| {
            Failure::general(format!("cannot set the permissions of {}", data_dir.display()))
                .with_cause(error.to_string())
        })?;
    }
    data_dir::lock(data_dir).map(drop)
}

fn check_unused(data_dir: &Path) -> Result<(), Failure> {
    let lock = fs::File::open(data_dir).map(|directory| directory.try_lock());
    if matches!(lock, Ok(Err(fs::TryLockError::WouldBlock))) {
        return Err(Failure::general(format!(
            "{} is in use by a server that systemd did not start",
            data_dir.display()
        ))
        .with_fix("stop that server (its containers keep running), and repeat this command"));
    }
    Ok(())
}

fn create_log_directory(server: &ServerArgs) -> Result<(), Failure> {
    let Some(directory) = server.access_log.as_deref().and_then(Path::parent) else { return Ok(()) };
    fs::create_dir_all(directory).map_err(|error| {
        Failure::general(format!("cannot create {}", directory.display())).with_cause(error.to_string())
    })
}

/// The path of this binary, or of its copy in a directory where no build replaces it.
fn install_program() -> Result<PathBuf, Failure> {
    copy_program_if_needed().map_err(|error| {
        Failure::general(format!("cannot copy the orca binary to {BINARY_PATH}")).with_cause(error.to_string())
    })
}

fn copy_program_if_needed() -> std::io::Result<PathBuf> {
    let current = std::env::current_exe()?;
    if PROGRAM_DIRECTORIES.iter().any(|directory| current.starts_with(directory)) {
        return Ok(current);
    }

    // The installed binary may be running, so it cannot be overwritten in place.
    let mut source = fs::File::open(&current)?;
    orca_files::remove_leftovers(Path::new(BINARY_PATH))?;
    orca_files::replace_with(Path::new(BINARY_PATH), 0o755, |copy| std::io::copy(&mut source, copy).map(drop))?;
    Ok(BINARY_PATH.into())
}

fn next_step(running: Option<(&InstalledUnit, &UnitProcess)>, unit: &Unit, server: &ServerArgs) -> Option<NextStep> {
    let Some((existing_unit, process)) = running else { return Some(NextStep::Start) };
    if unit::directives(&existing_unit.text) != unit::directives(&unit.text()) || process.differs_from(server) {
        return Some(NextStep::Restart);
    }
    (!process.runs_binary(&unit.program)).then_some(NextStep::Reload)
}

fn write_unit(unit: &Unit, existing_unit: Option<&InstalledUnit>) -> Result<InstalledUnit, Failure> {
    if let Some(renamed_unit) = existing_unit.filter(|existing_unit| existing_unit.name != unit.name) {
        system::run(&["systemctl", "--quiet", "disable", renamed_unit.name])?;
        system::remove(&installed::file(renamed_unit.name))?;
    }

    let text = unit.text();
    system::write(&installed::file(unit.name), &text)?;
    system::run(&["systemctl", "daemon-reload"])?;
    system::run(&["systemctl", "--quiet", "enable", unit.name])?;
    Ok(InstalledUnit { name: unit.name, text })
}

fn print_report(report: &InstallReport, is_new: bool, output: &Output) {
    if output.json {
        return output.print_json("service", report);
    }

    let InstallReport {
        unit,
        file,
        cluster,
        arguments,
        kept_arguments: kept,
        next_step: next,
        firewall_opened,
        firewall_missing: _,
        context,
    } = report;

    firewall_opened.iter().for_each(|command| output.print(&format!("Opened the firewall: {command}\n")));
    if let Some(cluster) = cluster {
        output.print(&format!("This machine is a node of cluster `{cluster}`.\n"));
    }
    output.print(&format!("{} is installed and starts at boot.\n", file.display()));
    if let Some(context) = context {
        output.print(&format!("Your context for this cluster is `{context}`; `orca` works without sudo.\n"));
    }
    output.print_notice(&Text::plain(format!("Settings: {}", shell::quote_command(arguments))));
    if !kept.is_empty() {
        output.print_notice(&Text::plain(format!("Kept from the earlier unit: {}", shell::quote_command(kept))));
    }

    let next = match next {
        Some(NextStep::Start) => format!("Start it now: systemctl start {unit}"),
        Some(NextStep::Restart) => format!("To apply the new settings: systemctl restart {unit}"),
        Some(NextStep::Reload) => format!("To switch to the new binary: systemctl reload {unit}"),
        None if is_new => format!("{unit} is running"),
        None if !firewall_opened.is_empty() => format!("{unit} is already running and needs no restart"),
        None => format!("{unit} is already running; nothing has changed"),
    };
    output.print_notice(&Text::styled(TextStyle::Dim, next));
}

fn join_as(args: &InstallArgs) -> JoinAs {
    if args.witness { JoinAs::Witness } else { JoinAs::Worker(node_role(args.as_server, args.agent)) }
}
