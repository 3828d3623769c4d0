//! The findings of `orca doctor` about the installed unit and the host firewall.

use orca_client::exit::Failure;
use orca_client::host::{InstallFindings, ServerArgs};
use orca_model::diagnosis::finding::Finding;
use rustix::process::geteuid;

use super::firewall::{self, MissingRule, Purpose, Verdict};
use super::installed::InstalledUnit;
use super::unit::{self, Unit};
use super::{installed, settings, syntax};
use crate::daemon::data_dir;

const UNIT_SUBJECT: &str = "unit";
const FIREWALL_SUBJECT: &str = "firewall";

pub fn check_installation() -> InstallFindings {
    inspect_machine().unwrap_or_else(|failure| InstallFindings {
        findings: vec![unchecked_finding(UNIT_SUBJECT, &failure)],
        ..InstallFindings::default()
    })
}

fn inspect_machine() -> Result<InstallFindings, Failure> {
    let Some(installed) = InstalledUnit::find()? else { return Ok(inspect_without_unit()) };
    let (program, server) = installed.command()?;
    let data_dir = server.data_dir.clone().unwrap_or_else(|| super::DEFAULT_DATA_DIR.into());
    let name = installed.name;
    let arguments = settings::arguments(&server);
    let expected = Unit { name, program, arguments, data_dir, environment: Vec::new(), migration: Vec::new() };

    let process = installed.process();
    let mut findings = vec![unit_finding(&installed, &expected, &server, process.as_ref())];
    findings.extend(firewall_findings(&server, &expected.data_dir, true));

    let is_agent = name == unit::AGENT_UNIT;
    let is_witness = data_dir::is_witness(&expected.data_dir);
    Ok(InstallFindings { findings, is_running: process.is_some(), is_agent, is_witness })
}

/// Without a unit, the flags of a server are unknown, but it has recorded its address.
fn inspect_without_unit() -> InstallFindings {
    let data_dir = std::path::Path::new(super::DEFAULT_DATA_DIR);
    let is_witness = data_dir::default_data_dir().is_ok_and(|data_dir| data_dir::is_witness(&data_dir));
    let (Some(address), Ok(server)) = (data_dir::recorded_address(data_dir), settings::parse(&[])) else {
        return InstallFindings { is_witness, ..InstallFindings::default() };
    };
    let findings = firewall_findings(&ServerArgs { listen: Some(address), ..server }, data_dir, false);
    InstallFindings { findings, is_witness, ..InstallFindings::default() }
}

fn unit_finding(
    installed: &InstalledUnit,
    expected: &Unit,
    server: &ServerArgs,
    process: Option<&installed::UnitProcess>,
) -> Finding {
    let name = installed.name;
    let file = installed::file(installed.name);
    let file = file.display();
    let restart_hint = format!("systemctl restart {name}");
    let update_hint =
        format!("orca install-service && {restart_hint} (settings are kept, and containers keep running)");

    if let Some(user) = syntax::last_value(&installed.text, "User").filter(|user| user != "root") {
        let message = format!(
            "{file} is outdated: it runs Orca as the user `{user}`, so volume backups, file owners and some host mounts fail"
        );
        return Finding::failed(UNIT_SUBJECT, message, update_hint);
    }

    let present = unit::directives(&installed.text);
    let is_missing = |line: &String| !line.starts_with("ExecStart=") && !present.contains(line);
    if let Some(line) = unit::directives(&expected.text()).into_iter().find(is_missing) {
        return Finding::failed(UNIT_SUBJECT, format!("{file} is outdated: it lacks `{line}`"), update_hint);
    }
    if let Some(drop_in) = installed.overrides().first() {
        let message = format!("{drop_in} overrides the command or the user of {file}");
        return Finding::note(
            UNIT_SUBJECT,
            message,
            "pass the flags to `orca install-service`, and remove the override",
        );
    }

    match process {
        None => Finding::failed(UNIT_SUBJECT, format!("{name} is not running"), format!("systemctl start {name}")),
        Some(process) if process.differs_from(server) => Finding::failed(
            UNIT_SUBJECT,
            format!("{name} still runs with the settings of an earlier unit"),
            restart_hint,
        ),
        // Only root can read the binary of the process.
        Some(process) if geteuid().is_root() && !process.runs_binary(&expected.program) => {
            let message = format!("{name} runs another binary than {}", expected.program.display());
            Finding::note(UNIT_SUBJECT, message, format!("systemctl reload {name}"))
        }
        Some(_) => Finding::passed(UNIT_SUBJECT, format!("{file} is up to date, and {name} is running")),
    }
}

fn firewall_findings(server: &ServerArgs, data_dir: &std::path::Path, has_unit: bool) -> Vec<Finding> {
    if !geteuid().is_root() {
        let note =
            Finding::note(FIREWALL_SUBJECT, "not checked, because only root can read its rules", "sudo orca doctor");
        return vec![Finding { ok: false, unknown: true, ..note }];
    }

    let tables = super::load_tables(data_dir);
    let listen = data_dir::listen_address(server, data_dir);
    let requirements = match data_dir::is_witness(data_dir) {
        true => firewall::required_witness_traffic(listen),
        false => firewall::required_traffic(server, listen, tables.as_ref()),
    };
    let inspection = match firewall::inspect(&requirements) {
        Ok(inspection) => inspection,
        Err(failure) => return vec![unchecked_finding(FIREWALL_SUBJECT, &failure)],
    };

    let active_firewalls = inspection.active_firewalls.join(" and ");
    if inspection.missing_rules.is_empty() {
        let message = match inspection.active_firewalls.is_empty() {
            true => "neither ufw nor firewalld is active".to_owned(),
            false => format!("the rules of {active_firewalls} allow the traffic of this node"),
        };
        return vec![Finding::passed(FIREWALL_SUBJECT, message)];
    }

    let has_peers =
        data_dir.join(data_dir::LISTEN_FILE).exists() || tables.is_some_and(|tables| !tables.mesh_peers.is_empty());
    inspection
        .missing_rules
        .iter()
        .map(|missing_rule| missing_rule_finding(missing_rule, &active_firewalls, has_peers, has_unit))
        .collect()
}

fn missing_rule_finding(
    missing_rule: &MissingRule,
    active_firewalls: &str,
    has_peers: bool,
    has_unit: bool,
) -> Finding {
    let MissingRule { requirement, verdict, rule } = missing_rule;
    let is_required = match requirement.purpose {
        Purpose::Nodes => has_peers,
        Purpose::Proxy => has_unit,
        Purpose::ServiceNames => true,
        Purpose::Api | Purpose::Tunnel | Purpose::ExposedPort => false,
    };
    let traffic = format!("{} ({})", requirement.traffic, requirement.purpose);
    let alternative = if has_unit { "; or for all rules: orca install-service --open-firewall" } else { "" };
    let fix = format!("{}{alternative}", rule.shell_command());
    match verdict {
        Verdict::Blocked if is_required => {
            Finding::failed(FIREWALL_SUBJECT, format!("{active_firewalls} blocks {traffic}"), fix)
        }
        Verdict::Blocked => Finding::note(FIREWALL_SUBJECT, format!("{active_firewalls} blocks {traffic}"), fix),
        Verdict::Uncertain | Verdict::Allowed => {
            Finding::note(FIREWALL_SUBJECT, format!("{active_firewalls} allows {traffic} only from some sources"), fix)
        }
    }
}

fn unchecked_finding(subject: &str, failure: &Failure) -> Finding {
    let causes: Vec<&str> = std::iter::once(&failure.message).chain(&failure.causes).map(String::as_str).collect();
    let fix = failure.fixes.first().map_or("correct the cause, and repeat `orca doctor` as root", String::as_str);
    Finding { ok: false, unknown: true, ..Finding::note(subject, format!("not checked: {}", causes.join(": ")), fix) }
}
