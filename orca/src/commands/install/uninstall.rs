//! `uninstall`: removes the unit, and the route, eBPF programs and firewall rules of its node. It never removes containers or
//! volumes, and removes the data directory only with `--purge`. Every step can be repeated.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use orca_agent::EbpfSwitch;
use orca_client::commands::exit_success;
use orca_client::exit::{Exit, Failure};
use orca_client::host::{ServerArgs, UninstallArgs};
use orca_client::output::Output;
use orca_client::shell;
use orca_control::{Layout, UnsealSource};
use orca_model::collections::StableSort as _;
use orca_model::network::SERVICE_CIDR;
use orca_model::time::Timestamp;
use orca_wire::identity::{Identity, SealingKey};
use rustix::process::geteuid;
use serde::Serialize;

use super::installed::InstalledUnit;
use super::{firewall, installed, migrate, settings, sudo, system};
use crate::daemon::{data_dir, isolation};

#[derive(Serialize)]
struct UninstallReport {
    /// The unit that was removed.
    unit: Option<&'static str>,
    /// The arguments of `orca server` that it had.
    arguments: Vec<String>,
    #[serde(rename = "data")]
    data_dir: PathBuf,
    purged: bool,
    /// The new name of the unseal key.
    unseal_key: Option<PathBuf>,
    firewall_rules_removed: usize,
    cluster_id: Option<String>,
}

pub fn run(args: &UninstallArgs, output: &Output) -> Result<ExitCode, Failure> {
    if !geteuid().is_root() {
        return sudo::rerun_as_root(&[], None, output);
    }

    let installed = InstalledUnit::find()?;
    let mut server = match installed.as_ref().map(InstalledUnit::command) {
        Some(Ok((_, server))) => server,
        Some(Err(failure)) if args.data_dir.is_none() => return Err(failure.with_fix("or specify --data-dir DIR")),
        Some(Err(_)) | None => settings::parse(&[]).map_err(|error| Failure::general(error.to_string()))?,
    };
    if let Some(unit_data) = &server.data_dir
        && let Some(given) = &args.data_dir
        && fs::canonicalize(unit_data).ok() != fs::canonicalize(given).ok()
    {
        return Err(Failure::invalid_input(format!(
            "the installed unit uses {}, not {}",
            unit_data.display(),
            given.display()
        ))
        .with_fix("omit --data-dir"));
    }

    server.data_dir = server.data_dir.or_else(|| args.data_dir.clone());
    let data_dir = server.data_dir.clone().unwrap_or_else(|| super::DEFAULT_DATA_DIR.into());
    let ebpf_switch = EbpfSwitch::in_directory(data_dir.join("agent"));
    let cluster = Identity::load(&Layout::new(&data_dir).node_dir(), None, Timestamp(0))
        .ok()
        .map(|node| node.cluster().to_string());
    let is_isolated = isolation::is_isolated(&data_dir);
    if installed.is_none() && cluster.is_none() && !is_isolated && !ebpf_switch.has_node() && !firewall::has_rules() {
        return Err(Failure::new(Exit::NotFound, "Orca is not installed on this machine")
            .with_cause(format!("there is no unit, and no node in {}", data_dir.display()))
            .with_fix("if its data is elsewhere, specify --data-dir DIR"));
    }

    // A directory without the identity of a node may contain unrelated files.
    let purged = args.purge && cluster.is_some();
    if purged {
        output.confirm(&format!(
            "Delete {} with this node's copy of the cluster state and secrets?",
            data_dir.display()
        ))?;
    } else if args.purge {
        output.warn(&format!("{} contains no node, so it is not deleted", data_dir.display()));
    }

    if let Some(installed) = &installed {
        system::run(&["systemctl", "--quiet", "disable", "--now", installed.name])?;
    }
    super::check_unused(&data_dir)?;
    if is_isolated && args.purge {
        isolation::remove(&data_dir)?;
    } else if is_isolated {
        output.warn("this machine stays isolated for its rehearsal; `orca uninstall --purge` ends that");
    }

    orca_agent::update::uninstall()
        .map_err(|error| Failure::general("cannot remove the files of `orca update`").with_cause(error.to_string()))?;
    ebpf_switch
        .clear()
        .map_err(|error| Failure::general("cannot remove the eBPF programs").with_cause(error.to_string()))?;
    for table in
        [ebpf_switch.tproxy_table(), ebpf_switch.bridge_table(), orca_dataplane::floating_address::pause_table()]
    {
        table
            .remove()
            .map_err(|error| Failure::general("cannot remove the nftables table").with_cause(error.to_string()))?;
    }
    orca_dataplane::ipv6::remove()
        .map_err(|error| Failure::general("cannot remove the IPv6 rules").with_cause(error.to_string()))?;
    // These fail while another node on this machine has files there.
    let _ = (fs::remove_dir(migrate::EBPF_PIN_DIR), fs::remove_dir(migrate::RUNTIME_DIR));
    remove_route(&data_dir)?;

    // The unit is removed after these steps, because a repeated run finds the data directory in it.
    let firewall_rules_removed = firewall::remove(|_| true)?;
    let unseal_key =
        cluster.as_deref().filter(|_| purged).map(|id| purge(&server, &data_dir, id)).transpose()?.flatten();
    if let Some(installed) = &installed {
        system::remove(&installed::file(installed.name))?;
        system::run(&["systemctl", "daemon-reload"])?;
    }

    let unit = installed.map(|installed| installed.name);
    let arguments = settings::arguments(&server);
    print_report(
        &UninstallReport { unit, arguments, data_dir, purged, unseal_key, firewall_rules_removed, cluster_id: cluster },
        output,
    );
    exit_success()
}

/// Removes the route that makes the service range local.
fn remove_route(data_dir: &Path) -> Result<(), Failure> {
    let range = super::load_tables(data_dir).and_then(|tables| tables.service_cidr).unwrap_or(SERVICE_CIDR).to_string();
    if system::run(&["ip", "route", "show", "table", "local", "exact", &range, "dev", "lo"])?.trim().is_empty() {
        return Ok(());
    }
    system::run(&["ip", "route", "delete", "local", &range, "dev", "lo", "table", "local"]).map(drop)
}

/// Deletes the data directory and the sealing key, which is this node's private key. Backups of the cluster state need
/// the unseal key, which decrypts their secrets, so it is only renamed, which lets a new cluster start here. Returns
/// its new name.
fn purge(server: &ServerArgs, data_dir: &Path, cluster: &str) -> Result<Option<PathBuf>, Failure> {
    let mut renamed = None;
    if let UnsealSource::File(key) = data_dir::unseal_source(server, data_dir)?
        && key.exists()
    {
        let name = PathBuf::from(format!("{}.{cluster}", key.display()));
        fs::rename(&key, &name).map_err(|error| removal_failure(&key, error))?;
        renamed = Some(name);
    }

    let node = Layout::new(data_dir).node_dir();
    if let Ok(sealing_key_file) = fs::read_link(SealingKey::file(&node)) {
        system::remove(&sealing_key_file)?;
    }

    let entries = fs::read_dir(data_dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>());
    let mut entries = entries.map_err(|error| removal_failure(data_dir, error))?;
    // The identity is removed last, so that a repeated run still recognizes the directory.
    entries.stable_sort_by_key(|entry| *entry == node);
    for entry in entries {
        let removed = if entry.is_dir() { fs::remove_dir_all(&entry) } else { fs::remove_file(&entry) };
        removed.map_err(|error| removal_failure(&entry, error))?;
    }

    // These fail if the data directory is a mount point, or if the key directory holds the unseal key.
    let _ = (fs::remove_dir(data_dir), fs::remove_dir(migrate::KEY_DIR));
    Ok(renamed)
}

fn removal_failure(path: &Path, error: io::Error) -> Failure {
    Failure::general(format!("cannot remove {}", path.display())).with_cause(error.to_string())
}

fn print_report(report: &UninstallReport, output: &Output) {
    if output.json {
        return output.print_json("uninstalled", report);
    }

    let UninstallReport { unit, arguments, data_dir, purged, unseal_key, firewall_rules_removed, cluster_id } = report;
    let mut lines: Vec<String> = unit.iter().map(|unit| format!("Stopped and removed the unit {unit}.")).collect();
    lines.push(format!("Removed the service route, the eBPF programs and {firewall_rules_removed} firewall rules."));
    lines.push(match purged {
        true => format!("Deleted {}.", data_dir.display()),
        false => format!(
            "Kept {} (--purge deletes it). To run this node again: orca install-service {}",
            data_dir.display(),
            shell::quote_command(arguments)
        ),
    });
    lines.extend(
        unseal_key
            .iter()
            .map(|key| format!("Kept the unseal key as {}: backups of the cluster state need it.", key.display())),
    );
    if let Some(id) = cluster_id {
        lines.push(format!(
            "Containers and volumes were not removed; containers keep running without the proxy and service names.\n\
             To list them: docker ps --all --filter label=orca.cluster={id}\n\
             Cluster membership is unchanged. If there are other servers, run on one of them: orca node rm NODE"
        ));
    }
    output.print(&(lines.join("\n") + "\n"));
}
