//! Validation of the port, exposed ports, routes and response limits of a service.

use std::time::Duration;

use orca_model::resource::Memory;
use orca_model::spec::{Check, Exposure, Host, PortLimits, Service, Transport, path_prefix};

use super::edge::RATE_MAX;
use super::{
    DURATION_MAX, EXPOSED_MAX, KeyPath, Kind, RESPONSE_HEAD_LIMIT, RESPONSE_HEAD_MIN, ROUTE_KEYS, ROUTES_MAX,
    SpecValidator,
};

const SSH_PORT: u16 = 22;

impl SpecValidator {
    pub(super) fn check_response_timeout(&mut self, service: &Service, response_timeout: Option<Duration>) {
        const KEY: &str = "response_timeout_secs";
        let Some(duration) = response_timeout else { return };
        self.check_duration(KeyPath::of(KEY), duration, Duration::from_secs(1), DURATION_MAX);
        self.require_connection(
            service,
            KEY,
            "a module has its own time limit: `module = { path = \"…\", timeout_secs = … }`",
        );
    }

    pub(super) fn check_response_head_max(&mut self, service: &Service, response_head_max: Option<Memory>) {
        const KEY: &str = "response_head_max";
        let Some(size) = response_head_max else { return };
        if !(RESPONSE_HEAD_MIN..=RESPONSE_HEAD_LIMIT).contains(&size) {
            let size = size.format_exact();
            self.add(KEY, format!("{size} is out of range: {RESPONSE_HEAD_MIN} to {RESPONSE_HEAD_LIMIT}"));
        }
        self.require_connection(service, KEY, "remove it: the response of a module is not read from a connection");
    }

    /// Checks a key that applies to responses over a connection. Modules and services without a port have no
    /// connections.
    pub(crate) fn require_connection(&mut self, service: &Service, key: &'static str, hint_for_modules: &'static str) {
        if service.is_module() {
            self.add(key, format!("a module cannot have `{key}`"))
                .point_at_key()
                .with_hint(hint_for_modules)
                .related_to(&["module"]);
        } else if service.port.is_none() {
            self.add(key, format!("`{key}` needs a `port`: without one the service receives no requests"))
                .point_at_key()
                .with_hint("add `port`, or remove this key")
                .related_to(&["port"]);
        }
    }

    pub(super) fn check_port(&mut self, service: &Service) {
        let name = &service.name;
        if service.port == Some(0) {
            self.push("port", "a port must be a number from 1 to 65535".to_owned());
        }
        if service.is_module() || service.port.is_some() {
            return;
        }

        let is_probed_over_network =
            [&service.liveness, &service.readiness].into_iter().flatten().any(|probe| match probe.check {
                Check::Http(_) | Check::Tcp | Check::Grpc => true,
                Check::Exec(_) | Check::ImageHealthcheck => false,
            });
        let reason = if !service.routes.is_empty() {
            "requests are routed to it"
        } else if is_probed_over_network {
            "it is probed over the network"
        } else {
            return;
        };
        self.add("port", format!("`{name}` needs `port`: {reason}"))
            .with_kind(Kind::Missing)
            .with_hint("add the TCP port on which the process listens: `port = 8080`")
            .related_to(&ROUTE_KEYS)
            .related_to(&["image", "health", "liveness", "readiness"]);
    }

    pub(super) fn check_expose(&mut self, service: &Service) {
        let Service { expose, host, .. } = service;
        if expose.is_empty() {
            return;
        }

        self.check_count("expose", expose.len(), EXPOSED_MAX, "exposed ports");
        if service.is_module() {
            self.add("expose", "a module cannot have `expose`: it has no port")
                .point_at_key()
                .with_hint("use `domain` and `routes`: a module serves HTTP")
                .related_to(&["module"]);
        } else if host.network {
            self.add("expose", "with `network = \"host\"` the container's ports are already open on its node")
                .point_at_key()
                .with_hint("remove `expose`")
                .related_to(&["network"]);
        }

        // All exposed ports have the same limits.
        let limits = expose.values().next().map(|exposure| exposure.limits).unwrap_or_default();
        let PortLimits { packets_per_second, connections_per_second } = limits;
        for (at, limit) in [
            ("rate_limit.packets_per_second", packets_per_second),
            ("rate_limit.connections_per_second", connections_per_second),
        ] {
            if let Some(limit) = limit.filter(|limit| !(1..=RATE_MAX).contains(limit)) {
                self.push(at, format!("{limit} is out of range: 1 to {RATE_MAX}"));
            }
        }

        for (port, exposure) in expose.iter().take(EXPOSED_MAX) {
            let Exposure { to: _, from, proxy_protocol, limits: _ } = exposure;
            let key_path = KeyPath::of("expose").key(port.to_string());
            self.check_networks(&key_path.key("from"), from);
            if (port.number.get(), port.transport) == (SSH_PORT, Transport::Tcp) {
                self.add_at(key_path.clone(), "node port 22 is reserved for SSH: exposing it could lock you out")
                    .with_hint("expose another port, for example `\"2222:22/tcp\"`");
            }
            if *proxy_protocol && port.transport == Transport::Udp {
                self.add_at(key_path.key("proxy_protocol"), "the PROXY protocol is supported only for TCP, not UDP")
                    .with_hint("remove `proxy_protocol`");
            }
        }
    }

    /// Checks that each route is valid and normalized, which means that parsing its text gives the same route.
    pub(super) fn check_routes(&mut self, service: &Service) {
        self.check_count("routes", service.routes.len(), ROUTES_MAX, "routes");
        for route in service.routes.iter().take(ROUTES_MAX) {
            let is_host_valid = match &route.host {
                Host::Exact(name) => name.parse() == Ok(route.host.clone()),
                Host::Wildcard(name) => format!("*.{name}").parse() == Ok(route.host.clone()),
                Host::Any => true,
            };
            if !is_host_valid || path_prefix(&route.path).as_ref() != Ok(&route.path) {
                self.push("routes", format!("`{route}` is not a valid route"));
            }
        }
    }
}
