//! Attaches and detaches hosts, and records their checks.

use orca_model::collections::SortedSet;
use orca_model::command::{CommandDetail, Refusal};
use orca_model::domain::{DOMAINS_MAX, DnsCheck, Domain, DomainRefusal, DomainUpdate};
use orca_model::event::EventKind;
use orca_model::id::ServiceName;

use crate::certificate::attached;
use crate::state_change::StateChange;

impl StateChange<'_> {
    pub(crate) fn update_domains(&mut self, update: DomainUpdate) -> Result<Option<CommandDetail>, Refusal> {
        let before = self.state.domains.clone();

        match update {
            DomainUpdate::Add { service, hosts, may_move } => self.attach(&service, &hosts, may_move)?,
            DomainUpdate::Remove { service, hosts } => {
                let detached: Vec<&String> = hosts.iter().filter(|host| self.detach(&service, host)).collect();
                self.emit_domains(&service, &detached, "detached");
            }
            DomainUpdate::RecordCheck { host, result } => self.record_dns_check(&host, result),
        }
        Ok((!self.state.domains.is_shared_with(&before)).then_some(CommandDetail::None))
    }

    fn attach(&mut self, service: &ServiceName, hosts: &SortedSet<String>, may_move: bool) -> Result<(), Refusal> {
        if self.active_service(service)?.spec().attached_paths().next().is_none() {
            return Err(DomainRefusal::NoRoutes(service.clone()).into());
        }

        let new_count = hosts.iter().filter(|host| !self.state.domains.contains_key(*host)).count();
        if new_count > 0 && self.state.domains.len() + new_count > DOMAINS_MAX {
            return Err(DomainRefusal::TooMany.into());
        }

        // All hosts are checked before the first change, because a refused command must change nothing.
        let services = hosts.iter().map(|host| self.services_after_attach(service, host, may_move));
        let services: Vec<SortedSet<ServiceName>> = services.collect::<Result<_, _>>()?;

        let added = self.wall_time();
        let mut attached = Vec::new();
        for (host, services) in hosts.iter().zip(services) {
            let previous = self.state.domains.get(host);
            let is_attached = previous.is_some_and(|domain| domain.services == services);
            let dns = previous.and_then(|domain| domain.dns).filter(|dns| dns.has_passed());
            let is_waiting = previous.is_some_and(|domain| domain.dns != dns);
            let has_failed =
                self.state.certificates.hosts.get(host).is_some_and(|record| {
                    record.order.is_none() && !record.failures.is_empty() && !record.retry_requested
                });

            if has_failed {
                self.state.certificates.hosts.get_or_insert_default(host.clone()).retry_requested = true;
            }
            if !is_attached {
                attached.push(host);
            }
            if !is_attached || is_waiting || has_failed {
                self.state.domains.insert(host.clone(), Domain { services, added, dns });
            }
        }

        self.emit_domains(service, &attached, "attached");
        Ok(())
    }

    fn services_after_attach(
        &self,
        service: &ServiceName,
        host: &str,
        may_move: bool,
    ) -> Result<SortedSet<ServiceName>, DomainRefusal> {
        let spec = self.state.services[service].spec();
        let current = self.state.domains.get(host).into_iter().flat_map(|domain| &domain.services);
        let mut services = SortedSet::from([service.clone()]);

        for other in current.filter(|other| *other != service) {
            let active = self.state.services.get(other).filter(|deployed| deployed.removal.is_none());
            let Some(deployed) = active else { continue };

            if other.project != service.project {
                return Err(DomainRefusal::Unavailable(host.to_owned()));
            }
            if !deployed.spec().shares_attached_path(spec) {
                services.insert(other.clone());
            } else if !may_move {
                return Err(DomainRefusal::SamePath { host: host.to_owned(), owner: other.clone() });
            }
        }
        Ok(services)
    }

    /// Returns whether the host was attached to this service.
    fn detach(&mut self, service: &ServiceName, host: &String) -> bool {
        let Some(domain) = self.state.domains.get(host).filter(|domain| domain.services.contains(service)) else {
            return false;
        };

        let mut domain = domain.clone();
        domain.services.remove(service);
        if domain.services.is_empty() {
            self.state.domains.remove(host);
        } else {
            self.state.domains.insert(host.clone(), domain);
        }
        true
    }

    /// Detaches the hosts of a service that has been deleted.
    pub(crate) fn detach_all_domains(&mut self, service: &ServiceName) {
        let domains = self.state.domains.clone();
        for host in domains.keys() {
            self.detach(service, host);
        }
    }

    /// A passed check permits only an order that is already due, because the record can change before a later one.
    fn record_dns_check(&mut self, host: &String, result: DnsCheck) {
        let Some(domain) = self.state.domains.get(host) else { return };
        let wall_time = self.wall_time();
        let is_due = attached::order_at(self.state, host, domain, wall_time).is_some_and(|at| at <= wall_time);

        self.set_dns_check(host, if result.has_passed() && !is_due { DnsCheck::ReachedCluster } else { result });
    }

    /// Requires a new check before the next order.
    pub(crate) fn expire_dns_check(&mut self, host: &str) {
        if self.state.domains.get(host).is_some_and(|domain| domain.dns == Some(DnsCheck::ReachesCluster)) {
            self.set_dns_check(host, DnsCheck::ReachedCluster);
        }
    }

    fn set_dns_check(&mut self, host: &str, result: DnsCheck) {
        if let Some(domain) = self.state.domains.get(host).filter(|domain| domain.dns != Some(result)) {
            self.state.domains.insert(host.to_owned(), Domain { dns: Some(result), ..domain.clone() });
        }
    }

    fn emit_domains(&mut self, service: &ServiceName, hosts: &[&String], verb: &str) {
        let text = match hosts {
            [] => return,
            [host] => format!("domain {host} {verb}"),
            [first, others @ ..] => format!("domain {first} and {} more {verb}", others.len()),
        };
        self.emit(EventKind::SettingsChanged, Some(service), text);
    }
}
