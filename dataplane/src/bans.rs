//! The node's list of banned clients. The proxy adds to it and enforces it. The agent stores it, and copies it to the
//! kernel, which drops a banned client's packets before they reach the proxy.
//!
//! The list never contains a client that overlaps an exempt network, so enforcing it needs no further check. A new
//! exemption removes the bans that it overlaps.
//!
//! Each node has its own list, which is not replicated. Only HTTP responses count towards a ban, so forged packets cannot
//! cause one. The kernel's entries have their expiry time, so a ban ends even if no process maintains them.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use orca_model::ban::{Ban, BanChange, BanReport, BannedClient, RECENT_MAX};
use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;
use orca_model::report::host_network::CONTAINER_IPV6_PREFIX;
use orca_model::route::Tables;
use orca_model::time::Timestamp;
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::now;

const BANS_MAX: usize = orca_ebpf::ban::BANS_MAX as usize;
/// From this length on, an automatic ban replaces another. The rest of the list is reserved for manual bans.
const AUTOMATIC_BANS_MAX: usize = BANS_MAX / 2;
/// How long an automatic ban is reported, so that a new leader can still announce it.
const REPORT_PERIOD: Duration = Duration::from_secs(5 * 60);
const ALWAYS_EXEMPT: [IpNet; 3] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8)),
    // Besides loopback, it has the /64 that all clients of a NAT64 gateway share, and the prefixes that have the
    // kernel's key of an IPv4 address.
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 8)),
    IpNet::V6(CONTAINER_IPV6_PREFIX),
];

/// The bans of a node, which all workers share.
#[derive(Debug, Default)]
pub struct Bans {
    list: RwLock<List>,
    /// Lets requests skip the lock while the list is empty.
    has_entries: AtomicBool,
    /// Increases with every change of the entries, and when the first rule is added.
    version: watch::Sender<u64>,
    /// See [`Bans::additions`].
    additions: AtomicU64,
    /// See [`Bans::manual_removals`].
    manual_removals: AtomicU64,
    dropped_packets: AtomicU64,
}

#[derive(Debug, Default)]
struct List {
    entries: HashMap<BannedClient, Ban>,
    /// The exempt networks that follow from the routing tables, and those that the host has.
    cluster_networks: Vec<IpNet>,
    host_networks: Vec<IpNet>,
    has_rules: bool,
    recent: VecDeque<Ban>,
    automatic_total: u64,
    /// What the current [update](Bans::update) has done.
    has_added: bool,
    has_removed: bool,
}

/// Why a node refuses manual bans. None of them is added.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BanRefused {
    #[error("{client} overlaps {network}, which belongs to a node, containers, a trusted proxy or `ban_exempt`")]
    Exempt { client: BannedClient, network: IpNet },
    #[error("a node can have at most {BANS_MAX} bans; remove some with `orca bans rm`")]
    Full,
}

impl Bans {
    pub fn is_empty(&self) -> bool {
        !self.has_entries.load(Acquire)
    }

    /// Whether there are bans, or rules that may add one.
    pub fn is_in_use(&self) -> bool {
        !self.is_empty() || self.list.read().has_rules
    }

    pub fn is_banned(&self, address: IpAddr) -> bool {
        !self.is_empty()
            && self.list.read().entries.get(&BannedClient::of(address)).is_some_and(|ban| now() < ban.until)
    }

    /// All bans. Those that have expired are included until [`Bans::remove_expired`].
    pub fn entries(&self) -> Vec<Ban> {
        self.list.read().entries.values().cloned().collect()
    }

    pub fn version(&self) -> u64 {
        *self.version.borrow()
    }

    /// Notifies of each new [version](Bans::version).
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// A number that changes when bans are added. The workers then check their open connections.
    pub(crate) fn additions(&self) -> u64 {
        self.additions.load(Acquire)
    }

    /// A number that changes when an admin removes bans. Failures are then counted from zero, because the client's next
    /// one would otherwise ban it again.
    pub(crate) fn manual_removals(&self) -> u64 {
        self.manual_removals.load(Relaxed)
    }

    /// Bans a client by the rule of a service, unless it is exempt or already banned.
    pub(crate) fn add_automatic(&self, address: IpAddr, service: &ServiceName, duration: Duration) {
        let client = BannedClient::of(address);
        let since = now();
        let ban = Ban { client, since, until: since + duration, service: Some(service.clone()) };

        if self.update(|list| list.add_automatic(ban)) {
            tracing::info!(%client, %service, seconds = duration.as_secs(), "banned a client");
        }
    }

    /// Applies an admin's change, and returns the number of bans that it has added or removed.
    pub fn change(&self, change: &BanChange) -> Result<usize, BanRefused> {
        match change {
            BanChange::Add { clients, duration } => {
                self.update(|list| list.add_manual(clients, *duration)).map(|()| clients.len())
            }
            BanChange::Remove { clients } => {
                self.manual_removals.fetch_add(1, Relaxed);
                Ok(self.update(|list| list.remove_if(|ban| clients.contains(&ban.client))))
            }
        }
    }

    /// Applies the difference between two stored lists, the newer of which another process has written.
    pub fn merge(&self, older: &SortedSet<Ban>, newer: &SortedSet<Ban>) {
        self.update(|list| {
            list.remove_if(|ban| older.contains(ban) && !newer.contains(ban));
            for ban in newer.difference(older) {
                let is_newest = list.entries.get(&ban.client).is_none_or(|known| known.since < ban.since);
                if is_newest && list.entries.len() < BANS_MAX && list.exemption(ban.client).is_none() {
                    list.insert(ban.clone());
                }
            }
        });
    }

    pub fn remove_expired(&self, now: Timestamp) {
        self.update(|list| list.remove_if(|ban| ban.until <= now));
    }

    /// Takes the exemptions from the tables. `trusted_proxies` are those of the node's own configuration.
    pub(crate) fn apply(&self, tables: &Tables, trusted_proxies: &[IpNet]) {
        let networks = [cluster_networks(tables).as_slice(), trusted_proxies].concat();
        let has_rules = tables.has_ban_rules();
        self.update(|list| {
            // The agent then exempts the host's networks, which it does not read while bans are not in use.
            if has_rules && !list.has_rules {
                self.version.send_modify(|version| *version += 1);
            }
            list.has_rules = has_rules;

            if list.cluster_networks != networks {
                list.cluster_networks = networks;
                list.remove_exempt();
            }
        });
    }

    /// Exempts the host's own addresses and container networks.
    pub fn set_host_networks(&self, networks: Vec<IpNet>) {
        self.update(|list| {
            if list.host_networks != networks {
                list.host_networks = networks;
                list.remove_exempt();
            }
        });
    }

    /// Records the kernel's counter.
    pub fn set_dropped_packets(&self, count: u64) {
        self.dropped_packets.store(count, Relaxed);
    }

    pub fn report(&self, now: Timestamp) -> BanReport {
        let list = self.list.read();
        BanReport {
            active: list.entries.len() as u64,
            automatic_total: list.automatic_total,
            dropped_packets: self.dropped_packets.load(Relaxed),
            recent: list.recent.iter().filter(|ban| now.since(ban.since) < REPORT_PERIOD).cloned().collect(),
        }
    }

    /// Changes the list, and notifies its readers if the entries have changed.
    fn update<T>(&self, change: impl FnOnce(&mut List) -> T) -> T {
        let mut list = self.list.write();
        let result = change(&mut list);

        let has_added = std::mem::take(&mut list.has_added);
        let has_removed = std::mem::take(&mut list.has_removed);
        self.has_entries.store(!list.entries.is_empty(), Release);
        if has_added {
            self.additions.fetch_add(1, Release);
        }
        if has_added || has_removed {
            self.version.send_modify(|version| *version += 1);
        }
        result
    }
}

impl List {
    /// Returns whether the ban was added.
    fn add_automatic(&mut self, ban: Ban) -> bool {
        let is_banned = self.entries.get(&ban.client).is_some_and(|known| ban.since < known.until);
        if is_banned || self.exemption(ban.client).is_some() {
            return false;
        }

        if self.entries.len() >= AUTOMATIC_BANS_MAX {
            let automatic = self.entries.values().filter(|known| known.service.is_some());
            if let Some(client) = automatic.min_by_key(|known| known.until).map(|known| known.client) {
                self.entries.remove(&client);
            } else if self.entries.len() >= BANS_MAX {
                return false;
            }
        }

        self.recent.retain(|earlier| ban.since.since(earlier.since) < REPORT_PERIOD);
        if self.recent.len() < RECENT_MAX {
            self.recent.push_back(ban.clone());
        }
        self.automatic_total += 1;
        self.insert(ban);
        true
    }

    fn add_manual(&mut self, clients: &SortedSet<BannedClient>, duration: Duration) -> Result<(), BanRefused> {
        for &client in clients {
            if let Some(network) = self.exemption(client) {
                return Err(BanRefused::Exempt { client, network });
            }
        }

        let new_count = clients.iter().filter(|client| !self.entries.contains_key(*client)).count();
        if self.entries.len() + new_count > BANS_MAX {
            return Err(BanRefused::Full);
        }

        let since = now();
        for &client in clients {
            self.insert(Ban { client, since, until: since + duration, service: None });
        }
        Ok(())
    }

    fn insert(&mut self, ban: Ban) {
        self.entries.insert(ban.client, ban);
        self.has_added = true;
    }

    /// Returns the number of removed bans.
    fn remove_if(&mut self, is_selected: impl Fn(&Ban) -> bool) -> usize {
        let count = self.entries.extract_if(|_, ban| is_selected(ban)).count();
        self.has_removed |= count > 0;
        count
    }

    fn remove_exempt(&mut self) {
        let exempt: SortedSet<_> =
            self.entries.keys().copied().filter(|client| self.exemption(*client).is_some()).collect();
        self.remove_if(|ban| exempt.contains(&ban.client));
    }

    /// An exempt network that the client overlaps.
    fn exemption(&self, client: BannedClient) -> Option<IpNet> {
        let networks = self.cluster_networks.iter().chain(&self.host_networks).copied();
        networks.chain(ALWAYS_EXEMPT).find(|network| client.overlaps(network))
    }
}

/// The networks of nodes, containers and load balancers, and those that the operator has exempted.
fn cluster_networks(tables: &Tables) -> Vec<IpNet> {
    let peers = tables.mesh_peers.values().chain(tables.nat_peers.values().map(|peer| &peer.public_address));
    let mut networks: Vec<IpNet> = peers.map(|peer| IpNet::from(peer.ip().to_canonical())).collect();
    networks.extend(tables.overlay.as_ref().map(|overlay| IpNet::V4(overlay.range)));

    if let Some(ingress) = &tables.ingress {
        let settings = &ingress.settings;
        networks.extend(ingress.node_addresses.iter().map(|address| IpNet::from(address.to_canonical())));
        networks.extend(settings.trusted_proxies.iter().chain(&settings.proxy_protocol).chain(&settings.ban_exempt));
    }
    networks
}

#[cfg(test)]
mod tests {
    use orca_model::id::NodeId;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn ban_automatically(bans: &Bans, address: IpAddr) {
        bans.add_automatic(address, &"shop/web".parse().unwrap(), MINUTE);
    }

    fn addition(client: &str) -> BanChange {
        BanChange::Add { clients: [client.parse().unwrap()].into(), duration: MINUTE }
    }

    #[test]
    fn a_ban_covers_an_ipv6_prefix_until_it_expires() {
        let bans = Bans::default();
        ban_automatically(&bans, ip("2001:db8:1:2::7"));
        assert!(bans.is_banned(ip("2001:db8:1:2:ffff::1")) && !bans.is_banned(ip("2001:db8:1:3::7")));

        bans.remove_expired(now() + MINUTE);
        assert!(bans.is_empty());
    }

    #[test]
    fn nodes_containers_and_trusted_proxies_are_never_banned() {
        let bans = Bans::default();
        // An exemption also ends an existing ban.
        ban_automatically(&bans, ip("192.0.2.8"));
        let mesh_peers = [(NodeId(2), "192.0.2.8:6881".parse().unwrap())].into();
        bans.apply(&Tables { mesh_peers, ..Tables::default() }, &["2001:db8::5/128".parse().unwrap()]);
        bans.set_host_networks(vec!["172.17.0.0/16".parse().unwrap()]);

        for address in ["192.0.2.8", "2001:db8::6", "172.17.0.2", "127.0.0.1", "::1", "0:ffff:c000:208::"] {
            ban_automatically(&bans, ip(address));
            assert!(matches!(bans.change(&addition(address)), Err(BanRefused::Exempt { .. })), "{address}");
        }
        assert!(bans.is_empty());
    }

    #[test]
    fn an_attack_from_many_addresses_displaces_no_manual_ban_and_causes_few_events() {
        let bans = Bans::default();
        bans.change(&addition("192.0.2.1")).unwrap();
        for number in 0..AUTOMATIC_BANS_MAX as u32 + 10 {
            ban_automatically(&bans, Ipv4Addr::from_bits(0x0a00_0000 + number).into());
        }

        let report = bans.report(now());
        assert_eq!((report.active, report.recent.len()), (AUTOMATIC_BANS_MAX as u64, RECENT_MAX));
        assert!(bans.is_banned(ip("192.0.2.1")));
        assert_eq!(bans.change(&addition("192.0.2.2")), Ok(1));
    }
}
