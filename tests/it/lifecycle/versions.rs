//! Checks that clients receive the expected code, setting and secret from each service, and from the expected number of
//! replicas. The first wrong response is a violation: a command that has exited gets no further time.

use std::net::Ipv4Addr;

use orca_model::collections::SortedSet;

use super::project::Role::{self, Api, Chat, Db, Nginx, Php, Queue, Worker};
use super::project::{Project, Service};
use super::violation::Violation;
use crate::acceptance::clients::http;

/// The port on the first machine at which the Socket.IO test client reports the chat server's version.
pub const VISITOR_PORT: u16 = 3100;
/// Three requests through each node.
const REQUESTS_MIN: usize = 9;
/// Enough for random balancing to reach each of three replicas.
const REQUESTS_MAX: usize = 300;

const ENDPOINTS: [Endpoint; 8] = [
    Endpoint { role: Nginx, host: "shop.test", path: "/version", required_roles: &[] },
    Endpoint { role: Php, host: "shop.test", path: "/php/version", required_roles: &[Nginx] },
    Endpoint { role: Api, host: "shop.test", path: "/api/version", required_roles: &[Nginx] },
    Endpoint { role: Api, host: "api.test", path: "/version", required_roles: &[] },
    Endpoint { role: Chat, host: "chat.test", path: "/version", required_roles: &[] },
    Endpoint { role: Db, host: "api.test", path: "/version/db", required_roles: &[Api] },
    Endpoint { role: Queue, host: "api.test", path: "/version/queue", required_roles: &[Api] },
    Endpoint { role: Worker, host: "api.test", path: "/version/worker", required_roles: &[Api, Queue, Db] },
];

/// A URL that responds with the version of a service, followed by an ID of the replica.
struct Endpoint {
    role: Role,
    host: &'static str,
    path: &'static str,
    /// The other services that a response depends on.
    required_roles: &'static [Role],
}

/// Returns the violations.
pub fn check(project: &Project, nodes: &[Ipv4Addr]) -> Vec<String> {
    let mut violations = Vec::new();
    for endpoint in ENDPOINTS.iter().filter(|endpoint| project.has_all(endpoint.required_roles)) {
        let service = &project[endpoint.role];
        let result =
            if service.is_deployed { endpoint.check_served(service, nodes) } else { endpoint.check_removed(nodes[0]) };
        if let Err(error) = result {
            violations.push(format!("{} at {}{}: {error}", service.name, endpoint.host, endpoint.path));
        }
    }

    if project[Chat].is_deployed {
        let response = http(nodes[0], VISITOR_PORT, "visitor", "GET /");
        if let Err(error) = replica_id(response, &project[Chat]) {
            violations.push(format!("the Socket.IO client: {error}"));
        }
    }
    violations
}

impl Endpoint {
    fn check_served(&self, service: &Service, nodes: &[Ipv4Addr]) -> Result<(), Violation> {
        // A connection by name prefers replicas on the caller's node, so nginx may not reach all of them.
        let replicas_min = if self.required_roles.contains(&Nginx) { 1 } else { service.replicas };

        let mut replicas = SortedSet::new();
        for (count, node) in (1..=REQUESTS_MAX).zip(nodes.iter().cycle()) {
            let path =
                if replicas.len() < replicas_min { self.path_excluding(&replicas) } else { self.path.to_owned() };
            let id = replica_id(self.get(*node, &path), service)
                .map_err(|error| Violation(format!("through {node}, {error}")))?;
            replicas.insert(id);
            if count >= REQUESTS_MIN && replicas.len() >= replicas_min {
                break;
            }
        }

        if !(replicas_min..=service.replicas).contains(&replicas.len()) {
            return Err(Violation(format!("expected {} replicas, but {replicas:?} responded", service.replicas)));
        }
        Ok(())
    }

    fn check_removed(&self, node: Ipv4Addr) -> Result<(), Violation> {
        match self.get(node, self.path) {
            Ok(body) => Err(Violation(format!("the removed service responded with `{body}`"))),
            Err(_) => Ok(()),
        }
    }

    /// All idle workers receive a job and the fastest one responds, so the slowest would never be seen by chance.
    fn path_excluding(&self, replicas: &SortedSet<String>) -> String {
        let excluded = replicas.iter().filter(|_| self.role == Worker);
        excluded.fold(self.path.to_owned(), |path, replica| format!("{path}/{replica}"))
    }

    fn get(&self, node: Ipv4Addr, path: &str) -> std::io::Result<String> {
        http(node, 80, self.host, &format!("GET {path}"))
    }
}

/// The replica that sent the response, provided that it runs the expected version.
fn replica_id(response: std::io::Result<String>, service: &Service) -> Result<String, Violation> {
    let expected = service.version(&service.secret_value());
    let text = response.unwrap_or_else(|error| error.to_string());

    match text.rsplit_once(' ') {
        Some((version, id)) if version == expected => Ok(id.to_owned()),
        _ => Err(Violation(format!("expected `{expected}`, received {text:?}"))),
    }
}
