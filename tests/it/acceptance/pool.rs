//! The application's pooled database connections survive restarts and crashes of Orca on every node.

use std::net::Ipv4Addr;
use std::sync::Arc;

use orca_model::collections::{SortedMap, SortedSet};

use super::clients::{Clients, Request};
use super::{NODES, Shop};
use crate::support::{WAIT_TIMEOUT, wait_for};

/// Lists the application's connections. Probes and `psql` connect locally, so they are excluded.
const BACKENDS_QUERY: &str = "SELECT pid, host(client_addr) FROM pg_stat_activity WHERE client_addr <> '127.0.0.1'";
/// Selects connections that can survive a crash. Orca may take one second to persist a connection that it forwards.
const ESTABLISHED_CONDITION: &str = "backend_start < now() - interval '2 seconds'";
/// Larger than any order number that one set of clients uses.
const ORDERS_PER_CRASH: u64 = 2_000_000;

/// The client address of each PostgreSQL backend, by process id.
pub(super) type Backends = SortedMap<u32, Ipv4Addr>;

impl Shop {
    /// The connections to the database, once every replica of the application has one and Orca forwards at least one.
    /// Orca forwards in userspace those that were opened while the database was being replaced.
    pub(super) fn pooled_connections(&self) -> Backends {
        let (backends, _) =
            wait_for("a database connection from every replica, and a forwarded one", WAIT_TIMEOUT, || {
                let backends = self.backends(ESTABLISHED_CONDITION);
                // Each node has one replica and a /16 block. Orca connects from the first address of a subnet in that block.
                let nodes: SortedSet<u8> = backends.values().map(|client| client.octets()[1]).collect();
                let has_forwarded = backends.values().any(|client| client.octets()[3] == 1);
                (nodes.len() == NODES.len() && has_forwarded).then_some(backends)
            });
        backends
    }

    /// A pool may have grown, but it must not have lost a connection.
    #[track_caller]
    pub(super) fn check_connections_kept(&self, before: &Backends, step: &str) {
        let after = self.backends("true");
        let is_kept = before.iter().all(|(pid, client)| after.get(pid) == Some(client));
        assert!(is_kept, "database connections were closed by {step}: {before:?} became {after:?}");
    }

    /// Kills Orca on each node in turn. Requests to that node's proxy would fail, so clients write through the others.
    pub(super) fn check_connections_survive_crashes(&self, write: &Arc<Request>) {
        // The application reconnects while the database has no ready replica, so Orca forwards those connections.
        let writers = Clients::start(&self.addresses(), write);
        writers.check("the restores");
        self.orca(&["-y", "restart", "shop/db"]).assert_success();
        writers.check("the second replacement of the database");
        let mut acknowledged = writers.stop().acknowledged;
        for node in NODES {
            let step = format!("a crash of n{node}");
            let first_order = u64::from(node) * ORDERS_PER_CRASH;
            let crashing = self.machines.machine(node).address();
            let others: Vec<Ipv4Addr> = self.addresses().into_iter().filter(|other| *other != crashing).collect();
            let write = Arc::clone(write);
            let write: Arc<Request> = Arc::new(move |address, order| write(address, first_order + order));
            let writers = Clients::start(&others, &write);
            let before = self.pooled_connections();
            self.machines.interrupt_orca(node, "systemctl kill --signal=KILL orca", || drop(writers.check(&step)));
            self.machines.wait_for_voters(node, NODES.len());
            writers.check(&step);
            acknowledged.extend(writers.stop().acknowledged.into_iter().map(|order| first_order + order));
            self.check_connections_kept(&before, &step);
            self.log(&format!("{step}: {} database connections kept", before.len()));
        }

        let stored = self.rows();
        assert!(stored.is_superset(&acknowledged), "lost rows: {:?}", &acknowledged - &stored);
    }

    fn backends(&self, condition: &str) -> Backends {
        let query = format!("{BACKENDS_QUERY} AND {condition}");
        let select = || self.orca(&["exec", "shop/db", "--", "psql", "-U", "postgres", "-At", "-c", &query]);
        // The command fails during an election, and until the database's node has reconnected.
        let (selected, _) =
            wait_for("the database's connections", WAIT_TIMEOUT, || Some(select()).filter(|output| output.code == 0));
        let rows = selected.stdout.lines().map(|row| row.split_once('|').unwrap());
        rows.map(|(pid, client)| (pid.parse().unwrap(), client.parse().unwrap())).collect()
    }
}
