//! Enforces `internet = false` with [nftables rules](orca_dataplane::egress) for the addresses of those containers. The
//! rules are derived from Docker's list of containers, and installed before a container starts; otherwise it does not
//! start.
//!
//! An address that Docker assigns is known only after the start. Until then, the rules apply to the project's whole
//! subnet, which delays the new external connections of its other containers by one retransmission.
//!
//! A container with `internet = false` is called *restricted*. Orca's DNS resolver also asks this module whether a
//! query comes from one.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use bollard::models::ContainerSummary;
use ipnet::Ipv4Net;
use orca_dataplane::egress::EgressRules;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, ReplicaId};
use orca_model::report::replica::Cause;
use orca_task::spawn_blocking;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::{Networks, static_address};
use crate::docker::{DnsMode, Identity, project_endpoint};
use crate::host::routes;

/// The label of a restricted container, with the value [`BLOCKED`].
pub(crate) const LABEL_INTERNET: &str = "orca.internet";
pub(crate) const BLOCKED: &str = "false";
/// How long the rules may differ from the containers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter than the four seconds after which Docker's DNS server gives up on a query.
const IDENTIFICATION_TIMEOUT: Duration = Duration::from_millis(2500);
/// An unresponsive engine must not delay DNS queries for long.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that knows of no restricted container asks Docker only once in this many checks. It still has to ask, because
/// during an upgrade the previous Orca process may have started one.
const CHECKS_PER_SCAN: u32 = 30;

#[derive(Debug, Default)]
pub(super) struct EgressState {
    /// The rules in effect. With `None` they are unknown, and the next refresh lists the containers. The lock is held
    /// during an update.
    installed: tokio::sync::Mutex<Option<EgressRules>>,
    /// The restricted containers that are being started.
    starting: Mutex<SortedSet<ReplicaId>>,
    /// The virtual addresses of services, which restricted containers may still reach.
    service_range: Mutex<Option<Ipv4Net>>,
    sources: watch::Sender<Sources>,
}

/// The source addresses whose DNS queries the resolver treats as restricted.
#[derive(Debug, Default)]
struct Sources {
    /// This process is listing the containers for the first time.
    is_loading: bool,
    /// The addresses of restricted containers, and whole subnets while one with an unknown address is starting.
    blocked: SortedSet<Ipv4Net>,
}

#[derive(Debug)]
struct RestrictedContainer {
    replica: ReplicaId,
    project: Label,
    /// `None` if Docker assigns it and the container is not running.
    address: Option<Ipv4Addr>,
}

/// The start of a restricted container, which is in progress until this is dropped.
#[derive(Debug)]
pub(crate) struct RestrictedStart<'a> {
    state: &'a EgressState,
    replica: ReplicaId,
}

impl Drop for RestrictedStart<'_> {
    fn drop(&mut self) {
        self.state.starting.lock().remove(&self.replica);
    }
}

impl Sources {
    /// Whether a restricted container has this address. `None` while that is unknown: before the first listing, or
    /// while the address is only part of a blocked subnet.
    fn is_blocked(&self, address: Ipv4Addr) -> Option<bool> {
        if self.blocked.contains(&Ipv4Net::from(address)) {
            return Some(true);
        }

        let is_uncertain = self.is_loading || self.blocked.iter().any(|subnet| subnet.contains(&address));
        (!is_uncertain).then_some(false)
    }
}

impl<'a> Networks<'a> {
    /// Returns a task that keeps the rules current. The [host state](crate::host::state) restores deleted ones.
    pub(crate) fn maintain_egress_rules(self) -> impl Future<Output = ()> + use<> {
        self.state.egress.sources.send_modify(|sources| sources.is_loading = true);
        let docker = self.docker.clone();

        async move {
            let networks = docker.networks();
            loop {
                for _ in 0..CHECKS_PER_SCAN {
                    networks.refresh_egress_rules().await;
                    networks.state.egress.sources.send_modify(|sources| sources.is_loading = false);
                    sleep(CHECK_INTERVAL).await;
                }

                // A refresh does nothing while the rules are empty. Forgetting them makes the next one list the
                // containers.
                networks.state.egress.installed.lock().await.take_if(|rules| rules.blocked.is_empty());
            }
        }
    }

    /// Sets the virtual addresses that restricted containers may use. Call it before the DNS mode is set to
    /// [`DnsMode::Resolver`].
    pub(crate) fn set_service_range(self, range: Ipv4Net) {
        *self.state.egress.service_range.lock() = Some(range);
    }

    /// Whether a client is a container with `internet = false`. `None` if that cannot be determined in time.
    pub(crate) async fn is_internet_blocked(self, client: IpAddr) -> Option<bool> {
        let IpAddr::V4(address) = client.to_canonical() else { return Some(false) };
        let mut sources = self.state.egress.sources.subscribe();

        let determined = sources.wait_for(|sources| sources.is_blocked(address).is_some());
        let waited = timeout(IDENTIFICATION_TIMEOUT, determined).await.ok()?;
        let current_sources = waited.ok()?;
        current_sources.is_blocked(address)
    }

    /// Updates the rules for a container that is about to start. An unrestricted one needs the update too, because it
    /// may reuse an address that is still blocked.
    pub(crate) async fn prepare_egress(
        self,
        replica: ReplicaId,
        is_restricted: bool,
    ) -> Result<Option<RestrictedStart<'a>>, Cause> {
        if !is_restricted {
            self.refresh_egress_rules().await;
            return Ok(None);
        }

        let state = &self.state.egress;
        state.starting.lock().insert(replica);
        let start = RestrictedStart { state, replica };

        let dns_mode = self.dns_mode().await;
        let mut installed = state.installed.lock().await;
        let rules = self.desired_egress_rules(dns_mode).await?;
        // If no device here has one of the subnets, the rules would never see the container's packets.
        let has_local_subnet = rules.subnets.iter().any(|subnet| routes::device_of(*subnet).is_some());
        if !rules.subnets.is_empty() && !has_local_subnet {
            return Err(enforcement_failure("Docker's networks are not in the network namespace of Orca"));
        }

        self.install_egress_rules(&rules).await?;
        *installed = Some(rules);
        Ok(Some(start))
    }

    /// Updates the rules, unless this node is known to have no restricted container.
    pub(crate) async fn refresh_egress_rules(self) {
        let mut installed = self.state.egress.installed.lock().await;
        if installed.as_ref().is_some_and(|rules| rules.blocked.is_empty()) {
            return;
        }

        let dns_mode = *self.state.dns_mode.borrow();
        let listed = timeout(LIST_TIMEOUT, self.desired_egress_rules(dns_mode)).await.ok();
        let rules = match listed {
            Some(Ok(rules)) => rules,
            // After an error or a timeout, the installed rules stay in effect.
            Some(Err(_)) | None => {
                debug!("cannot list the containers with `internet = false`");
                let Some(rules) = installed.clone() else { return };
                rules
            }
        };

        // Until the DNS mode is known, these rules lack the service range, so those of the previous process stay in the
        // kernel. Only the resolver is updated.
        if dns_mode == DnsMode::Pending && !rules.blocked.is_empty() {
            self.state.egress.sources.send_modify(|sources| sources.blocked = rules.blocked);
            return;
        }

        if installed.as_ref() == Some(&rules) {
            return;
        }

        match self.install_egress_rules(&rules).await {
            Ok(()) => *installed = Some(rules),
            Err(cause) => warn!(?cause, "cannot update the nftables rules for `internet = false`; retrying"),
        }
    }

    async fn desired_egress_rules(self, dns_mode: DnsMode) -> Result<EgressRules, Cause> {
        // `starting` is read before the list. A start that finishes in between is then still covered, because the list
        // has the container's address. In the opposite order, neither would block the container.
        let starting = self.state.egress.starting.lock().clone();
        let listed = self.docker.list(&[(LABEL_INTERNET, BLOCKED.to_owned())]).await?;
        let containers: Vec<RestrictedContainer> = listed.into_iter().filter_map(restricted_container).collect();
        if containers.is_empty() {
            return Ok(EgressRules::default());
        }

        let mut subnets: SortedMap<Label, Vec<Ipv4Net>> = SortedMap::new();
        for (project, subnet) in self.project_subnets().await? {
            subnets.entry(project).or_default().push(subnet);
        }

        // The service range is allowed only with Orca's resolver. Without it, the range may overlap a network of the
        // host.
        let service_range = match dns_mode {
            DnsMode::Resolver(_) => *self.state.egress.service_range.lock(),
            DnsMode::Pending | DnsMode::Aliases => None,
        };
        Ok(EgressRules { service_range, ..rules_for(&containers, &starting, &subnets) })
    }

    async fn install_egress_rules(self, rules: &EgressRules) -> Result<(), Cause> {
        let host_state = self.host_state();
        let ruleset = rules.ruleset(&self.docker.config().cluster);
        let joined = spawn_blocking(move || host_state.install(ruleset)).await;
        let result = joined.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| {
            enforcement_failure(&format!("nftables, which needs CAP_NET_ADMIN and the module nft_ct, reports: {error}"))
        })?;

        self.state.egress.sources.send_modify(|sources| sources.blocked.clone_from(&rules.blocked));
        Ok(())
    }
}

/// The servers to which Docker forwards the queries of a restricted container. With none, it would use the host's.
/// Without Orca's resolver, the loopback address therefore serves as a placeholder.
pub(crate) fn dns_servers(dns_mode: DnsMode) -> Vec<String> {
    vec![dns_mode.resolver().unwrap_or(Ipv4Addr::LOCALHOST).to_string()]
}

fn restricted_container(container: ContainerSummary) -> Option<RestrictedContainer> {
    let Identity { replica, service, .. } = Identity::from_labels(&container.labels?)?;
    let networks = container.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
    let address = project_endpoint(&networks, &service.project)
        .and_then(|(_, endpoint)| static_address(endpoint).or_else(|| endpoint.ip_address.as_deref()?.parse().ok()));

    Some(RestrictedContainer { replica, project: service.project, address })
}

/// Blocks each container's address, or all subnets of its project while it starts without a known address.
fn rules_for(
    containers: &[RestrictedContainer],
    starting: &SortedSet<ReplicaId>,
    subnets: &SortedMap<Label, Vec<Ipv4Net>>,
) -> EgressRules {
    let mut rules = EgressRules::default();
    for container in containers {
        let project_subnets = subnets.get(&container.project).into_iter().flatten();
        match container.address {
            Some(address) => {
                rules.blocked.insert(address.into());
            }
            None if starting.contains(&container.replica) => rules.blocked.extend(project_subnets.clone()),
            None => continue,
        }
        rules.subnets.extend(project_subnets);
    }

    rules
}

fn enforcement_failure(reason: &str) -> Cause {
    Cause::Refused {
        reason: format!(
            "this node cannot enforce `internet = false`: {reason}; use another node, or set `internet = true`"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_subnet_is_blocked_only_while_a_container_without_a_known_address_starts() {
        let project = Label::new("shop").unwrap();
        let subnet: Ipv4Net = "172.18.0.0/16".parse().unwrap();
        let subnets = SortedMap::from([(project.clone(), vec![subnet])]);
        let running = Ipv4Addr::new(172, 18, 0, 2);
        let other = Ipv4Addr::new(172, 18, 0, 3);
        let containers = [
            RestrictedContainer { replica: ReplicaId(1), project: project.clone(), address: Some(running) },
            RestrictedContainer { replica: ReplicaId(2), project, address: None },
        ];

        // While replica 2 starts, `other` may become its address.
        let blocked = rules_for(&containers, &SortedSet::from([ReplicaId(2)]), &subnets).blocked;
        assert_eq!(blocked, SortedSet::from([subnet, running.into()]));
        let sources = Sources { is_loading: false, blocked };
        assert_eq!([sources.is_blocked(running), sources.is_blocked(other)], [Some(true), None]);

        // While replica 2 is stopped, only the running container is blocked.
        let blocked = rules_for(&containers, &SortedSet::new(), &subnets).blocked;
        let sources = Sources { is_loading: false, blocked };
        assert_eq!([sources.is_blocked(running), sources.is_blocked(other)], [Some(true), Some(false)]);
    }
}
