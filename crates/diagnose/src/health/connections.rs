//! The limits of a proxy that were reached. Ordinary traffic reaches none of them, so every occurrence is reported.
//! They are counted for the node, and can affect any service with routes.

use orca_model::diagnosis::Code;
use orca_model::report::replica::OUT_OF_FILES_FIX;
use orca_model::report::traffic::{
    ADDRESS_CONNECTION_LIMIT, HOLD_LIMIT, HTTP2_CANCELLATION_LIMIT, HTTP2_FLOOD_LIMIT, HTTP2_UPLOAD_BUFFER_LIMIT,
    NODE_CONNECTION_LIMIT, OPEN_FILE_LIMIT, REPLICA_STREAM_LIMIT, REQUEST_BUFFER_MEMORY_LIMIT,
};

use crate::check::{Check, Inputs, warning};
use crate::finding::{Finding, Impact, observations};

struct Limit {
    reason: &'static str,
    impact: Impact,
    cause: &'static str,
    /// The events that the reason counts.
    counted: &'static str,
    fix: &'static str,
}

const LIMITS: [Limit; 9] = [
    Limit {
        reason: OPEN_FILE_LIMIT,
        impact: Impact::Critical,
        cause: "cannot serve new clients: Orca has run out of file descriptors",
        counted: "failed attempts to accept or open a connection",
        fix: OUT_OF_FILES_FIX,
    },
    Limit {
        reason: NODE_CONNECTION_LIMIT,
        impact: Impact::Critical,
        cause: "refuses clients: the node has reached its connection limit",
        counted: "connections and HTTP/2 requests refused",
        fix: "spread the traffic over more nodes, or scale the services that respond slowly; if Orca's hard limit on open \
              files is below 65536, raise it",
    },
    // Other clients are still served, and the address may be an abusive one.
    Limit {
        reason: ADDRESS_CONNECTION_LIMIT,
        impact: Impact::Warning,
        cause: "refuses a client address that has reached its connection limit",
        counted: "connections and HTTP/2 requests refused",
        fix: "find the address with `journalctl -u orca -g 'refusing connections'` on the node; if it is a load balancer, \
              use the PROXY protocol or more nodes",
    },
    Limit {
        reason: HTTP2_CANCELLATION_LIMIT,
        impact: Impact::Warning,
        cause: "asks an HTTP/2 client to reconnect: it has reached the limit on cancelled requests",
        counted: "connections closed gracefully",
        fix: "find the address with `journalctl -u orca -g 'refusing connections'` on the node; if the client is yours, \
              check whether its deadlines are too short",
    },
    Limit {
        reason: HTTP2_FLOOD_LIMIT,
        impact: Impact::Warning,
        cause: "disconnects an HTTP/2 client that has reached the limit on cancelled or malformed requests or frames",
        counted: "connections closed",
        fix: "find the address with `journalctl -u orca -g 'refusing connections'` on the node, and correct or block \
              the client",
    },
    Limit {
        reason: HTTP2_UPLOAD_BUFFER_LIMIT,
        impact: Impact::Warning,
        cause: "slows the uploads of an HTTP/2 client: its unread request bodies have reached the buffer limit",
        counted: "connections slowed",
        fix: "scale the services that read their uploads slowly, or send fewer concurrent uploads on one connection",
    },
    Limit {
        reason: REPLICA_STREAM_LIMIT,
        impact: Impact::Warning,
        cause: "delays or refuses requests: an h2c replica has reached the limit on concurrent requests",
        counted: "attempts refused",
        fix: "scale the service, or raise the maximum of concurrent HTTP/2 streams in its server",
    },
    // The service without replicas has its own, critical finding.
    Limit {
        reason: HOLD_LIMIT,
        impact: Impact::Warning,
        cause: "refuses requests immediately: those that wait for a replica have reached their limit",
        counted: "requests refused",
        fix: "find the service without a ready replica with `orca status`, and run more than one replica of it",
    },
    // A body that exceeds its service's own size is ordinary traffic, and is only counted.
    Limit {
        reason: REQUEST_BUFFER_MEMORY_LIMIT,
        impact: Impact::Warning,
        cause: "streams uploads to replicas: the memory for `request_buffering` has reached its limit",
        counted: "bodies not buffered completely",
        fix: "lower `request_buffering`, or spread the uploads over more nodes",
    },
];

pub(super) fn check(inputs: &Inputs<'_>) -> Check {
    let mut check = Check::new("proxy connections", "no proxy has reached a limit on connections or requests");
    check.unknown_reason = inputs.missing_measurements();

    for (node, symptoms) in inputs.symptoms() {
        for limit in &LIMITS {
            let refused = symptoms.refused.get(limit.reason).map_or(0, |count| count.last_minute);
            if refused > 0 {
                check.findings.push(finding(inputs, &inputs.view.state.node_name(node), limit, refused));
            }
        }
    }
    check
}

fn finding(inputs: &Inputs<'_>, node: &str, limit: &Limit, refused: u64) -> Finding {
    let routed = inputs.services().into_iter().filter(|(_, deployed)| !deployed.spec().routes.is_empty());
    let cause = format!("the proxy on {node} {}", limit.cause);

    Finding {
        impact: limit.impact,
        services: routed.map(|(name, _)| name.clone()).collect(),
        nodes: vec![node.to_owned()],
        evidence: observations([format!("{} in the last minute: {refused}", limit.counted)]),
        ..warning(Code::RequestsRejected, format!("{node}:{}", limit.reason), cause, limit.fix.to_owned())
    }
}
