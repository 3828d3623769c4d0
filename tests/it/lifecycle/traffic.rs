//! The background clients, and the checks of their requests and their acknowledged rows.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use orca_model::collections::{SortedMap, SortedSet};

use super::project::Project;
use super::project::Role::{self, Api, Chat, Db, Nginx, Php, Queue, Worker};
use super::violation::Violation;
use crate::acceptance::clients::{Clients, Request, http};
use crate::support::{WAIT_TIMEOUT, wait_for};

const ORDERS: Stream = Stream { host: "shop.test", request: "POST /api/orders", required_roles: &[Nginx, Api, Db] };
const JOBS: Stream = Stream { host: "api.test", request: "POST /jobs", required_roles: &[Api, Queue] };
const STREAMS: [Stream; 4] = [
    ORDERS,
    JOBS,
    Stream { host: "shop.test", request: "GET /php", required_roles: &[Nginx, Php] },
    Stream { host: "chat.test", request: "GET /page", required_roles: &[Chat] },
];
const TABLES: [Table; 3] = [
    Table { request: "GET /orders", writer: ORDERS, required_roles: &[Api, Db] },
    Table { request: "GET /jobs", writer: JOBS, required_roles: &[Api, Queue] },
    Table { request: "GET /results", writer: JOBS, required_roles: &[Api, Queue, Worker, Db] },
];
/// The pause between two requests of a stream through one node.
const INTERVAL: Duration = Duration::from_millis(400);
/// Above the request numbers of [`Clients`], so that request IDs are unique across periods.
const IDS_PER_PERIOD: u64 = 1_000_000;

/// A request that is sent repeatedly through every node, with an ID appended to the path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Stream {
    host: &'static str,
    request: &'static str,
    required_roles: &'static [Role],
}

/// A list that must contain the ID of each acknowledged request of a stream.
struct Table {
    request: &'static str,
    writer: Stream,
    required_roles: &'static [Role],
}

/// Traffic is divided into periods, so that a slow request is attributed to the command during which it was sent.
pub struct Traffic {
    /// The nodes at which the requests of the next period enter.
    pub nodes: Vec<Ipv4Addr>,
    first_id: u64,
    clients: Vec<(Stream, Clients)>,
    /// The IDs of all finished periods.
    acknowledged: SortedMap<Stream, SortedSet<u64>>,
}

impl Traffic {
    pub fn start(nodes: [Ipv4Addr; 3]) -> Traffic {
        let clients = STREAMS.map(|stream| (stream, stream.start(&nodes, 0))).into();
        let acknowledged = STREAMS.map(|stream| (stream, SortedSet::new())).into();

        Traffic { nodes: nodes.into(), first_id: 0, clients, acknowledged }
    }

    /// Starts the next period. Returns the failures of the last one, except for streams that need an unavailable service.
    pub fn check_requests(&mut self, unavailable: &[Role]) -> Vec<String> {
        let previous_first_id = self.first_id;
        self.first_id += IDS_PER_PERIOD;

        let mut violations = Vec::new();
        for (stream, clients) in &mut self.clients {
            let results = std::mem::replace(clients, stream.start(&self.nodes, self.first_id)).finish();
            let ids = results.acknowledged.iter().map(|number| previous_first_id + number);
            self.acknowledged.entry(*stream).or_default().extend(ids);

            let may_fail = stream.required_roles.iter().any(|role| unavailable.contains(role));
            if let Some(first) = results.failures.first().filter(|_| !may_fail) {
                let failed = results.failures.len();
                let sent = failed + results.acknowledged.len();
                violations.push(format!("{failed} of {sent} `{}` failed, first {first:?}", stream.request));
            }
        }
        violations
    }

    /// Stops the clients, so that the acknowledged rows are final.
    pub fn stop(&mut self) {
        for (stream, clients) in std::mem::take(&mut self.clients) {
            let ids = clients.finish().acknowledged.into_iter().map(|number| self.first_id + number);
            self.acknowledged.entry(stream).or_default().extend(ids);
        }
    }

    /// Starts stopped clients again, with other nodes. The acknowledged rows are kept.
    pub fn resume(&mut self, nodes: [Ipv4Addr; 3]) {
        self.nodes = nodes.into();
        self.first_id += IDS_PER_PERIOD;
        self.clients = STREAMS.map(|stream| (stream, stream.start(&nodes, self.first_id))).into();
    }

    /// Returns a violation for each readable table that lacks acknowledged rows.
    pub fn check_rows(&self, project: &Project) -> Vec<String> {
        let readable = TABLES.iter().filter(|table| project.has_all(table.required_roles));
        readable.filter_map(|table| self.check_table(table).err()).map(|violation| violation.to_string()).collect()
    }

    pub fn row_count(&self) -> usize {
        self.acknowledged[&ORDERS].len() + self.acknowledged[&JOBS].len()
    }

    fn check_table(&self, table: &Table) -> Result<(), Violation> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let (missing, _) = wait_for("the queue to be processed", 2 * WAIT_TIMEOUT, || {
            let missing = self.missing_rows(table);
            // Only the worker writes asynchronously.
            let is_pending = table.required_roles.contains(&Worker) && matches!(missing, Ok(1..));
            (!is_pending || Instant::now() > deadline).then_some(missing)
        });

        let total = self.acknowledged[&table.writer].len();
        match missing? {
            0 => Ok(()),
            count => Err(Violation(format!("`{}` lacks {count} of {total} acknowledged rows", table.request))),
        }
    }

    fn missing_rows(&self, table: &Table) -> Result<usize, Violation> {
        let body = http(self.nodes[0], 80, "api.test", table.request)
            .map_err(|error| Violation(format!("`{}` failed: {:?}", table.request, error.to_string())))?;
        let stored: SortedSet<u64> = body.split_whitespace().map(|id| id.parse().unwrap()).collect();

        Ok(self.acknowledged[&table.writer].difference(&stored).count())
    }
}

impl Stream {
    fn start(self, nodes: &[Ipv4Addr], first_id: u64) -> Clients {
        let request: Arc<Request> =
            Arc::new(move |node, number| http(node, 80, self.host, &format!("{}/{}", self.request, first_id + number)));

        Clients::start_with_interval(nodes, &request, INTERVAL)
    }
}
