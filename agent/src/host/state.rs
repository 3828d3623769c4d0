//! The nftables tables and the route that this node needs on its host. Firewalls and network managers delete what they do
//! not know, so the desired contents are kept here and restored.
//!
//! Only Orca's own objects are changed. A setting of the operator that blocks containers is reported.

mod firewalls;

use std::net::Ipv4Addr;
use std::time::Duration;
use std::{fs, io};

use ipnet::Ipv4Net;
use orca_dataplane::bridges::{self, BRIDGE_PREFIX, Bridge, DEFAULT_BRIDGE, DockerRules, OutboundCounts};
use orca_dataplane::netlink;
use orca_dataplane::nftables::{self, Ruleset, Table};
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::report::host_network::{HostNetwork, Repair, RepairSubject};
use orca_model::time::Timestamp;
use parking_lot::Mutex;
use tracing::{debug, info, warn};

use self::firewalls::OutboundMonitor;
use crate::clock::{monotonic_now, now};

/// The source address of the service range's route.
pub const SERVICE_ROUTE_SOURCE: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// How long a repair is reported, so that a new leader still announces it.
const REPORT_PERIOD: Duration = Duration::from_secs(300);
/// A program that keeps deleting the same object causes one event in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The methods that access the kernel block.
#[derive(Debug, Default)]
pub struct HostState {
    /// The lock is held while a table is written.
    tables: Mutex<Tables>,
    service_range: Mutex<Option<Ipv4Net>>,
    report: Mutex<HostNetwork>,
}

#[derive(Debug, Default)]
struct Tables {
    /// In the order of their names, so `internet = false` is enforced again before masquerading returns.
    installed: SortedMap<Table, Ruleset>,
    /// `None` until Docker has listed them. The table of the previous process stays until then.
    bridges: Option<(Table, Vec<Bridge>)>,
    outbound: OutboundMonitor,
    outbound_ipv6: OutboundMonitor,
}

impl HostState {
    /// Writes a table, and restores it from now on.
    pub fn install(&self, ruleset: Ruleset) -> io::Result<()> {
        self.tables.lock().install(ruleset)
    }

    pub fn remove(&self, table: &Table) -> io::Result<()> {
        let mut tables = self.tables.lock();
        tables.installed.remove(table);
        table.remove()
    }

    /// Sets the machine's bridges, and updates their rules in this table.
    pub fn set_bridges(&self, table: Table, bridges: Vec<Bridge>) {
        self.tables.lock().bridges = Some((table, bridges));
        self.reconcile_firewall();
    }

    /// Sets the range whose local route is restored.
    pub fn set_service_range(&self, range: Option<Ipv4Net>) {
        *self.service_range.lock() = range.filter(|range| !range.network().is_loopback());
    }

    pub fn restore_route(&self) {
        let Some(range) = *self.service_range.lock() else { return };

        match netlink::restore_local_route(range, SERVICE_ROUTE_SOURCE) {
            Ok(true) => self.record_repair(RepairSubject::ServiceRoute),
            Ok(false) => {}
            Err(error) => warn!(%error, %range, "cannot restore the route of the service addresses"),
        }
    }

    /// Restores the tables, adapts them to Docker's rules, and examines the other firewalls.
    pub fn reconcile_firewall(&self) {
        let mut tables = self.tables.lock();

        for ruleset in tables.installed.values().filter(|ruleset| matches!(ruleset.table().is_intact(), Ok(false))) {
            match ruleset.install() {
                // Another node on this machine may have removed it, because it seemed abandoned.
                Ok(()) if tables.is_without_projects(ruleset.table()) => {}
                Ok(()) => self.record_repair(RepairSubject::FirewallRules),
                Err(error) => warn!(%error, table = ruleset.table().name, "cannot restore an nftables table"),
            }
        }

        if let Err(error) = self.update_bridge_rules(&mut tables) {
            // The process is unprivileged, or the kernel has no nftables.
            debug!(%error, "cannot read the firewall's rules");
        }
    }

    fn update_bridge_rules(&self, tables: &mut Tables) -> io::Result<()> {
        let (table, bridges) = tables.bridges.clone().unzip();
        let bridges = bridges.unwrap_or_default();
        let projects: Vec<&Bridge> = bridges.iter().filter(|bridge| bridge.is_project).collect();
        self.report.lock().is_forwarding_disabled = !projects.is_empty() && is_forwarding_disabled();

        let docker = DockerRules::read()?;
        let has_docker_rules = projects.iter().all(|bridge| docker.isolates(&bridge.device));
        let mut error = None;
        if let Some(table) = table {
            let ruleset = bridges::ruleset(table.clone(), &bridges, &docker);
            if tables.installed.get(&table) != Some(&ruleset) {
                error = tables.install(ruleset).err();
            }
            let [ipv4, ipv6] = OutboundCounts::read(&table)?;
            tables.outbound.record(ipv4, monotonic_now());
            tables.outbound_ipv6.record(ipv6, monotonic_now());
        }

        let chains = nftables::filter_chains()?;
        let is_legacy = bridges::uses_legacy_iptables();
        let is_ufw_enabled = firewalls::is_ufw_enabled();

        let mut report = self.report.lock();
        report.input_firewalls = firewalls::input_firewalls(&chains, is_ufw_enabled, is_legacy);
        report.outbound_blocked_by = match tables.outbound.is_blocked(monotonic_now()) {
            true => firewalls::forward_firewalls(&chains, has_docker_rules),
            false => Vec::new(),
        };
        report.ipv6_blocked_by = match tables.outbound_ipv6.is_blocked(monotonic_now()) {
            true => firewalls::ipv6_forward_firewalls(&chains, is_ufw_enabled, is_legacy),
            false => Vec::new(),
        };
        report.rules_error = error
            .filter(|_| !has_docker_rules)
            .map(|error| format!("nftables, which needs the modules nft_ct and nft_masq, reports: {error}"));
        Ok(())
    }

    /// Logs a repair, and reports it to the leader, which records an event.
    pub fn record_repair(&self, subject: RepairSubject) {
        if add_repair(&mut self.report.lock().repairs, Repair { subject, at: now() }) {
            info!("restored {subject} after a change by another program");
        }
    }

    pub fn report(&self) -> HostNetwork {
        let mut report = self.report.lock();
        report.repairs.retain(|repair| is_within(repair.at, now(), REPORT_PERIOD));
        report.clone()
    }
}

impl Tables {
    /// Whether this is the table of the bridges, and no project has a bridge.
    fn is_without_projects(&self, table: &Table) -> bool {
        let Some((_, bridges)) = self.bridges.as_ref().filter(|(own, _)| own == table) else { return false };
        let devices = bridge_devices();

        !bridges.iter().any(|bridge| bridge.is_project && devices.contains(&bridge.device))
    }

    fn install(&mut self, ruleset: Ruleset) -> io::Result<()> {
        ruleset.install()?;

        if ruleset.is_empty() {
            self.installed.remove(ruleset.table());
        } else {
            self.installed.insert(ruleset.table().clone(), ruleset);
        }
        Ok(())
    }
}

/// The devices in this network namespace that are named like Docker's bridges.
pub fn bridge_devices() -> SortedSet<String> {
    let statistics = fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    let names = statistics.lines().filter_map(|line| Some(line.split_once(':')?.0.trim()));

    names.filter(|name| *name == DEFAULT_BRIDGE || name.starts_with(BRIDGE_PREFIX)).map(str::to_owned).collect()
}

fn is_forwarding_disabled() -> bool {
    fs::read_to_string("/proc/sys/net/ipv4/ip_forward").is_ok_and(|value| value.trim() == "0")
}

/// Returns false if the subject has a recent repair, which then stands for both.
fn add_repair(repairs: &mut Vec<Repair>, new: Repair) -> bool {
    let is_repeated =
        repairs.iter().any(|old| old.subject == new.subject && is_within(old.at, new.at, REPORT_INTERVAL));
    if !is_repeated {
        repairs.push(new);
    }

    !is_repeated
}

/// The wall clock may have been set back in between.
fn is_within(first: Timestamp, second: Timestamp, period: Duration) -> bool {
    first.since(second).max(second.since(first)) < period
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_reported_once_a_minute() {
        let mut repairs = Vec::new();
        let attempts = [
            Repair { subject: RepairSubject::FirewallRules, at: Timestamp(0) },
            Repair { subject: RepairSubject::FirewallRules, at: Timestamp(59_000) },
            Repair { subject: RepairSubject::Tunnel, at: Timestamp(59_000) },
            Repair { subject: RepairSubject::FirewallRules, at: Timestamp(60_000) },
        ];

        assert_eq!(attempts.map(|repair| add_repair(&mut repairs, repair)), [true, false, true, true]);
    }
}
