//! Decides when to reset the connections to a replica that its own node cannot stop.
//!
//! A replica is *withdrawn* from a name when the name no longer resolves to it: it was replaced or removed, or an alias has
//! moved. Normally its node stops it, which closes its connections. On a dead node whose kernel still runs, nothing does,
//! and clients would wait indefinitely for a database that is no longer the primary.
//!
//! Connections are kept while the name has no other ready replica, because the old one is then the only one that works.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::{Label, NodeId, ReplicaId, ServiceName};
use orca_model::route::{BackendLocation, Tables, Upstream};
use orca_model::spec::DottedAlias;
use orca_model::time::Timestamp;

use super::{PathStatus, Reachability};

/// The time in which requests to a withdrawn replica can finish. It also exceeds the time that a probe takes to fail.
pub const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The withdrawn replicas that may still have connections from this node.
#[derive(Debug, Default)]
pub struct Withdrawals {
    tables: Arc<Tables>,
    pending: SortedMap<(Name, ReplicaId), Withdrawal>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    /// The name of a service, or an alias.
    Label(ServiceName),
    Dotted(Label, DottedAlias),
}

#[derive(Debug)]
struct Withdrawal {
    node: NodeId,
    address: IpAddr,
    since: Timestamp,
}

impl Withdrawals {
    /// Records the replicas that these tables withdraw.
    pub fn handle_tables(&mut self, tables: Arc<Tables>, now: Timestamp) {
        let previous = std::mem::replace(&mut self.tables, tables);

        for name in names(&previous) {
            let Some(upstream) = name.resolve(&previous) else { continue };
            for backend in upstream.replicas() {
                if let BackendLocation::Remote(node) = backend.location
                    && let Some(address) = backend.overlay_address
                    && !name.resolves_to(&self.tables, backend.replica)
                {
                    let withdrawal = Withdrawal { node, address: address.ip(), since: now };
                    self.pending.insert((name.clone(), backend.replica), withdrawal);
                }
            }
        }

        let tables = &self.tables;
        self.pending.retain(|(name, replica), withdrawal| {
            !name.resolves_to(tables, *replica) && !is_address_reused(tables, *replica, withdrawal.address)
        });
    }

    /// The addresses whose connections must be reset now. Each withdrawal is returned once.
    pub fn poll_resets(&mut self, reachability: &Reachability, now: Timestamp) -> SortedSet<IpAddr> {
        let tables = &self.tables;
        let mut addresses = SortedSet::new();

        self.pending.retain(|(name, _), withdrawal| {
            if now.since(withdrawal.since) < GRACE_PERIOD {
                return true;
            }
            if !is_dead_or_removed(tables, withdrawal.node) {
                // A running Orca stops the replica, and one that does not respond may yet be declared dead.
                return reachability.peer(withdrawal.node).mesh != PathStatus::Up;
            }
            if name.resolve(tables).is_some_and(awaits_replacement) {
                return true;
            }

            addresses.insert(withdrawal.address);
            false
        });

        addresses
    }
}

impl Name {
    fn resolve<'a>(&self, tables: &'a Tables) -> Option<&'a Upstream> {
        let upstream = match self {
            Name::Label(name) => tables.services.get(tables.aliases.get(name).unwrap_or(name)),
            Name::Dotted(project, alias) => tables.services.iter().find_map(|(name, upstream)| {
                (name.project == *project && upstream.dotted_aliases.contains(alias)).then_some(upstream)
            }),
        };
        upstream.map(Arc::as_ref)
    }

    fn resolves_to(&self, tables: &Tables, replica: ReplicaId) -> bool {
        self.resolve(tables).is_some_and(|upstream| upstream.replicas().any(|backend| backend.replica == replica))
    }
}

fn names(tables: &Tables) -> Vec<Name> {
    let mut names: Vec<Name> = tables.services.keys().chain(tables.aliases.keys()).cloned().map(Name::Label).collect();
    for (name, upstream) in &tables.services {
        names.extend(upstream.dotted_aliases.iter().map(|alias| Name::Dotted(name.project.clone(), alias.clone())));
    }
    names
}

fn is_address_reused(tables: &Tables, replica: ReplicaId, address: IpAddr) -> bool {
    let mut replicas = tables.services.values().flat_map(|upstream| upstream.replicas());
    replicas.any(|other| other.replica != replica && other.overlay_address.is_some_and(|used| used.ip() == address))
}

fn is_dead_or_removed(tables: &Tables, node: NodeId) -> bool {
    tables.dead_nodes.contains(&node)
        || tables.overlay.as_ref().is_some_and(|overlay| !overlay.peers.contains_key(&node))
}

fn awaits_replacement(upstream: &Upstream) -> bool {
    upstream.backends.is_empty() && upstream.no_backend_reason.may_recover_soon()
}
