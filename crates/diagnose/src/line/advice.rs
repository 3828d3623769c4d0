//! The cause and the next step for a recognized log line, given the services that its writer can reach.

use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;

use super::{LineError, Peer};
use orca_model::keys::Keys;

/// Another service that the writer of a line can connect to.
#[derive(Debug, Clone)]
pub struct ReachableService {
    pub name: ServiceName,
    pub image: String,
    pub port: Option<u16>,
    pub is_ready: bool,
    /// It is in the `depends_on` of the service that is diagnosed.
    pub is_dependency: bool,
}

#[derive(Debug, Clone)]
pub struct Advice {
    /// A diagnosis code that replaces the generic one for the process's exit.
    pub code: Option<Code>,
    pub cause: String,
    pub fix: String,
    /// Whether a connection has failed although nothing shows that its host or port is wrong.
    pub blames_peer: bool,
}

impl Advice {
    fn new(cause: impl Into<String>, fix: impl Into<String>) -> Advice {
        Advice { code: None, cause: cause.into(), fix: fix.into(), blames_peer: false }
    }

    fn blaming_peer(cause: impl Into<String>, fix: impl Into<String>) -> Advice {
        Advice { blames_peer: true, ..Advice::new(cause, fix) }
    }
}

impl ReachableService {
    /// Its host name in the containers of `from`.
    fn host(&self, from: &ServiceName) -> String {
        match self.name.project == from.project {
            true => self.name.service.hyphenated().to_owned(),
            false => format!("{}.{}", self.name.service.hyphenated(), self.name.project.hyphenated()),
        }
    }

    fn address(&self, from: &ServiceName) -> String {
        format!("{}{}", self.host(from), port_suffix(self.port))
    }

    fn is_down_at(&self, port: Option<u16>) -> bool {
        !self.is_ready && self.port.is_some() && self.port == port
    }

    /// Whether the first label of a host name is similar to the name or the image of this service.
    fn resembles(&self, host_label: &str) -> bool {
        let label = self.name.service.hyphenated();
        label.contains(host_label) || label.len() > 2 && host_label.contains(label) || self.image.contains(host_label)
    }

    fn has_host_name(&self, from: &ServiceName, host: &str) -> bool {
        let qualified = format!("{}.{}", self.name.service.hyphenated(), self.name.project.hyphenated());
        host == self.host(from) || host == qualified
    }
}

/// Explains a line that `name` wrote and that was classified as `error`. `quotation` is appended to a cause that needs
/// the details of the line.
pub fn advice(
    keys: &Keys,
    name: &ServiceName,
    others: &[ReachableService],
    error: &LineError,
    quotation: &str,
) -> Advice {
    match error {
        LineError::Unreachable(peer) => unreachable_peer_advice(name, others, peer),
        LineError::NoSuchHost(peer) => unknown_host_advice(name, others, peer),
        // The forwarder accepts a connection to any port of a service, and closes it if the replica refuses it.
        LineError::ConnectionClosed(peer) if names_other_port(name, others, peer) => {
            unreachable_peer_advice(name, others, peer)
        }
        LineError::ConnectionClosed(_) => Advice::new(
            format!("a server closed its connection{quotation}"),
            "check whether that server restarted (`orca status`), and whether both sides agree on TLS",
        ),
        LineError::LoginRefused => Advice::new(
            format!("its user name or password is refused{quotation}"),
            "use the credentials that the server has, or change them on the server: a database image reads its user \
             and password variables only while its volume is empty",
        ),
        LineError::NoDatabase(database) => Advice::new(
            format!("it connects to the database `{database}`, which does not exist on the server"),
            "correct the name in its variables, or create the database: a database image creates one only while its \
             volume is empty",
        ),
        LineError::MissingVariable(variable) => Advice::new(
            format!("it requires the variable {variable}, which is missing or empty"),
            format!(
                "set it in {} and deploy; for a secret, run `orca secrets set {variable} --project {}` and \
                 write {variable} = \"${{secrets.{variable}}}\"",
                keys.env, name.project
            ),
        ),
        LineError::NoPackage(package) => Advice::new(
            format!("it loads `{package}`, which is missing from its image"),
            "install or copy it when the image is built (production installs omit development dependencies), and \
             check that no volume hides it",
        ),
        LineError::OldLibrary(version) => Advice::new(
            format!("the C library of its image is too old: the binary needs {version}"),
            "build the binary in the image that runs it, or base the image on a newer release of its distribution",
        ),
        LineError::OtherVersion { data_version, running_version } => {
            let running_version = running_version
                .as_ref()
                .map(|running_version| format!(" and cannot be read by version {running_version}"))
                .unwrap_or_default();
            Advice::new(
                format!("the data in its volume was written by version {data_version}{running_version}"),
                format!(
                    "return to an image of version {data_version}; to upgrade, dump the data with that version and restore it \
                     into an empty volume with the new one"
                ),
            )
        }
        LineError::TooManyClients => Advice::new(
            "the database accepts no more connections: its clients have reached the limit",
            "give each replica a smaller connection pool (pool size times replicas must stay below the limit), or \
             raise the limit of the database (`max_connections`)",
        ),
        LineError::HeapExhausted => Advice::new(
            "it ran out of memory: its runtime's heap limit, which is separate from the container's, was reached",
            format!(
                "raise it (Node.js: NODE_OPTIONS=--max-old-space-size=MiB; Java: -XX:MaxRAMPercentage) together with \
                 {}, or reduce its memory use",
                keys.memory
            ),
        ),
        LineError::TooManyFiles => Advice::new(
            "it reached its limit on open files and connections",
            // By default, a container has the highest limit that its node allows.
            format!(
                "find the files and connections that it does not close; `orca exec {name} -- cat /proc/1/limits` shows \
                 the limit, and `ulimits` sets another"
            ),
        ),
        LineError::Throttled => Advice::new(
            "a service that it calls limits its request rate (429)",
            "send fewer requests, or get a higher limit from the provider",
        ),
        LineError::PeerCertificate => Advice::new(
            format!("it does not trust the TLS certificate of a server that it calls{quotation}"),
            "add the server's CA to the image (ca-certificates), or renew the certificate if it has expired",
        ),
        LineError::SchemaMismatch => Advice::new(
            format!("its database does not have the tables that this version expects{quotation}"),
            format!("run the migrations of this version: `command` in {} runs them before each deploy", keys.release),
        ),
        LineError::Startup { code, cause, fix } => {
            Advice { code: Some(*code), ..Advice::new(cause.as_str(), fix.as_str()) }
        }
        LineError::Rule(rule) => {
            let cause = match rule.code {
                None | Some(Code::PermissionDenied) => format!("{}{quotation}", rule.cause),
                Some(_) => rule.cause.to_owned(),
            };

            Advice { code: rule.code, ..Advice::new(cause, rule.fix(keys, name)) }
        }
    }
}

fn port_suffix(port: Option<u16>) -> String {
    port.map(|port| format!(":{port}")).unwrap_or_default()
}

/// Whether `peer` has the name of a service, but not its declared port.
fn names_other_port(name: &ServiceName, others: &[ReachableService], peer: &Peer) -> bool {
    let named = peer.host.as_deref().and_then(|host| others.iter().find(|other| other.has_host_name(name, host)));
    named.and_then(|other| other.port).zip(peer.port).is_some_and(|(declared, used)| declared != used)
}

fn unreachable_peer_advice(name: &ServiceName, others: &[ReachableService], peer: &Peer) -> Advice {
    const GENERIC_FIX: &str = "compare the host and port in its variables with the services that `orca status` lists";
    let port = port_suffix(peer.port);
    let Some(host) = peer.host.as_deref() else {
        return Advice::blaming_peer("it cannot connect to a server that it needs", GENERIC_FIX);
    };

    if peer.is_own_container() {
        let fix = match intended_service(name, others, None, peer.port) {
            Some(other) => format!("use the name of the service: {}", other.address(name)),
            None => "use the name of a service of its project as the host, such as `db`".to_owned(),
        };
        let cause = format!("it connects to {host}{port}, which is its own container and not another service");
        return Advice::new(cause, fix);
    }

    // Drivers often print the address to which the name resolved.
    let is_address = host.parse::<std::net::IpAddr>().is_ok();
    let named = others.iter().find(|other| other.has_host_name(name, host));
    match named.or_else(|| others.iter().find(|other| is_address && other.is_down_at(peer.port))) {
        Some(other) if !other.is_ready => unready_service_advice(other),
        Some(other) if names_other_port(name, others, peer) => Advice::new(
            format!("it connects to {host}{port}, but {} listens at {}", other.name, other.address(name)),
            format!("use {}", other.address(name)),
        ),
        Some(other) => Advice::blaming_peer(
            format!("it could not connect to {}, which is ready now", other.name),
            retry_fix(name, other),
        ),
        None => Advice::blaming_peer(format!("it cannot connect to {host}{port}"), GENERIC_FIX),
    }
}

/// `depends_on` accepts only services of the same project.
fn retry_fix(name: &ServiceName, other: &ReachableService) -> String {
    match other.name.project == name.project && !other.is_dependency {
        true => format!("add `{}` to `depends_on`, or make it retry the connection", other.name.service),
        false => "make it retry the connection".to_owned(),
    }
}

fn unready_service_advice(other: &ReachableService) -> Advice {
    let other = &other.name;
    Advice::blaming_peer(
        format!("it cannot connect to {other}, which has no ready replica"),
        format!("orca why {other}"),
    )
}

fn unknown_host_advice(name: &ServiceName, others: &[ReachableService], peer: &Peer) -> Advice {
    const GENERIC_FIX: &str = "correct the host in its variables: use SERVICE within the project, or SERVICE.PROJECT \
                               for a service of another project that has `internal = true`";
    let Some(host) = peer.host.as_deref() else {
        return Advice::new("it connects to a host whose name does not resolve", GENERIC_FIX);
    };
    match others.iter().find(|other| other.has_host_name(name, host)) {
        Some(other) if !other.is_ready => return unready_service_advice(other),
        Some(other) => {
            let cause = format!("it could not resolve `{host}`, although {} is ready now", other.name);
            let fix = format!("orca restart {name}; to prevent this, {}", retry_fix(name, other));
            return Advice::new(cause, fix);
        }
        None => {}
    }

    let cause = format!("it connects to the host `{host}`, which does not resolve");
    match intended_service(name, others, Some(host), peer.port) {
        Some(other) => Advice::new(
            format!("{cause}; the host name of {} is `{}`", other.name, other.host(name)),
            format!("use {} in its variables or configuration", other.address(name)),
        ),
        None => Advice::new(format!("{cause}: no service of project {} has that name", name.project), GENERIC_FIX),
    }
}

/// The service that was probably intended: by its exact name in another project, its port, a similar name or its image.
fn intended_service<'a>(
    name: &ServiceName,
    others: &'a [ReachableService],
    host: Option<&str>,
    port: Option<u16>,
) -> Option<&'a ReachableService> {
    let first_label = host.and_then(|host| host.split('.').next()).unwrap_or_default().to_lowercase();

    // A name such as api.example.com is outside the cluster.
    let is_external = host.is_some_and(|host| host.matches('.').count() > 1) && matches!(port, None | Some(80 | 443));
    let mut same_project = others.iter().filter(|other| other.name.project == name.project);
    let exact = others.iter().find(|other| other.name.service.hyphenated() == first_label);
    exact
        .or_else(|| same_project.clone().find(|other| port.is_some() && other.port == port))
        .or_else(|| same_project.find(|other| first_label.len() >= 2 && other.resembles(&first_label)))
        .filter(|_| !is_external)
}
