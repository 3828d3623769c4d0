//! Relates a service's log lines to the cluster: whether an unresolved host is another service, or whether a rejected
//! password was changed.

use std::time::Duration;

use orca_model::diagnosis::answer::{Evidence, Kind};
use orca_model::id::ServiceName;
use orca_model::secret::SecretName;
use orca_model::status::ServiceState;

use super::{LINES_MAX, Suspect, lines, meant};
use crate::ask::facts::{Facts, Given, Known};
use crate::ask::line::{self, Peer, Reading};
use crate::ask::question::Topic;

/// A secret that was changed before that is not why a login is refused now.
const CHANGED_WITHIN: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// What a service that is well prints now and then is no cause of anything.
const WHILE_WELL: u32 = 45;

/// The latest line of each kind.
pub fn of_lines(facts: &Facts, known: &Known) -> Vec<Suspect> {
    let mut found: Vec<(std::mem::Discriminant<Reading>, Suspect)> = Vec::new();
    for (at, line) in lines(facts, known).take(LINES_MAX) {
        let Some(reading) = line::read(line) else { continue };
        let sort = std::mem::discriminant(&reading);
        if found.iter().any(|(known, _)| *known == sort) {
            continue;
        }
        let Some(mut suspect) = meaning(facts, known, &reading, line) else { continue };
        if !known.is_unwell() {
            suspect.weight = suspect.weight.saturating_sub(WHILE_WELL);
        }
        suspect.evidence.insert(0, Evidence::of(Kind::Log, at, Some(&known.status.name), line.trim()));
        found.push((sort, suspect));
    }
    found.into_iter().map(|(_, suspect)| suspect).collect()
}

fn meaning(facts: &Facts, known: &Known, reading: &Reading, line: &str) -> Option<Suspect> {
    let name = &known.status.name;
    let suspect = |weight, text: String, fix: &str| Some(Suspect::new(name, weight, text, fix));
    match reading {
        Reading::Unreachable(peer) => unreachable(facts, known, peer),
        Reading::NoSuchHost(peer) => no_such_host(facts, known, peer),
        // Of a service that it needs, it is told there why it ends connections.
        Reading::Dropped(_) => None,
        Reading::LoginRefused => Some(login(known).about(Topic::Secret)),
        Reading::NoDatabase(database) => suspect(
            90,
            format!("{name} asks for the database `{database}`, which its database server does not have"),
            "correct the name in its variables, or create the database: images make the one that their variables name only \
             while the volume is empty",
        ),
        Reading::Unset(variable) => suspect(
            87,
            format!("{name} misses the variable {variable}"),
            &format!(
                "set it under [service.env] and deploy; a secret? Run `orca secrets set {variable} --project {}`, and \
                 write {variable} = \"${{secrets.{variable}}}\"",
                name.project
            ),
        ),
        Reading::NoPackage(package) => suspect(
            89,
            format!("{name}: its image lacks `{package}`, which the program loads"),
            "install it when the image is built (is it only a development dependency, or is node_modules left out?), and \
             deploy the new image",
        ),
        Reading::OldLibrary(version) => suspect(
            91,
            format!("{name}: the C library of its image is too old: the program needs {version}"),
            "build the program in the image that it runs in, or base the image on a newer release of its distribution",
        ),
        Reading::OtherVersion { of, now } => {
            let now = now.as_ref().map(|now| format!(" and cannot be read by version {now}")).unwrap_or_default();
            suspect(
                94,
                format!("{name}: the data in its volume is of version {of}{now}"),
                &format!(
                    "go back to an image of version {of}; then move the data: dump it with the old version, and restore \
                     it into an empty volume with the new one"
                ),
            )
        }
        Reading::TooManyClients => {
            // A client says it, or the server itself.
            let server =
                known.needs.iter().filter_map(|need| facts.services.get(need)).find(|need| need.port.is_some());
            let server = database(facts, known).or(server).map_or(name, |server| &server.status.name);
            Some(Suspect::new(
                server,
                87,
                format!("{server} accepts no more connections: its clients have as many open as it allows"),
                "give each replica a smaller connection pool (pool size times replicas must stay below the limit), or \
                 raise the limit of the database (`max_connections`)",
            ))
        }
        Reading::Heap => suspect(
            90,
            format!("{name}: the heap of its runtime is full, which is a limit of its own below that of the container"),
            "raise it (Node.js: NODE_OPTIONS=--max-old-space-size=MiB; Java: -XX:MaxRAMPercentage) together with `memory` \
             in [service.resources], or make it use less",
        ),
        Reading::TooManyFiles => suspect(
            85,
            format!("{name} has as many files and connections open as it may"),
            "raise `ulimits = { nofile = 65535 }`, or find out what it does not close",
        ),
        Reading::Throttled => suspect(
            72,
            format!("{name}: a service that it calls refuses more requests (429)"),
            "make it ask less often, or ask the provider for a higher limit",
        ),
        Reading::PeerCertificate => suspect(
            84,
            format!("{name} does not trust the certificate of a server that it calls"),
            "renew that server's certificate if it has expired; else add its authority to the image (ca-certificates)",
        ),
        Reading::Schema => suspect(
            72,
            format!("{name}: its database does not have the tables that this version expects: \"{}\"", line.trim()),
            "run the migrations that belong to this version: `release.command` does so before each deploy",
        ),
    }
}

/// What it needs and is a database, as far as the image's name tells.
fn database<'a>(facts: &'a Facts, known: &Known) -> Option<&'a Known> {
    const IMAGES: [&str; 5] = ["postgres", "mysql", "mariadb", "mongo", "mssql"];
    let mut needs = known.needs.iter().filter_map(|need| facts.services.get(need));
    needs.find(|need| IMAGES.iter().any(|image| need.status.source.contains(image)))
}

/// By a name as a container uses it.
fn called<'a>(facts: &'a Facts, from: &ServiceName, host: &str) -> Option<&'a Known> {
    let mut there = facts.services.values().filter(|known| known.status.name.project == from.project);
    there.find(|known| known.status.name.service.hyphenated() == host)
}

fn unreachable(facts: &Facts, known: &Known, peer: &Peer) -> Option<Suspect> {
    let name = &known.status.name;
    let port = peer.port.map(|port| format!(":{port}")).unwrap_or_default();
    if peer.is_itself() {
        let host = peer.host.as_deref().unwrap_or("localhost");
        let text = format!("{name} looks for {host}{port} in its own container, where nothing else runs");
        let fix = match meant(facts, name, None, peer.port) {
            Some(other) => format!("use the name of the service: {}{port}", other.status.name.service.hyphenated()),
            None => "use the name of a service of its project instead, such as `db`".to_owned(),
        };
        return Some(Suspect::new(name, 90, text, fix).about(Topic::Network));
    }
    let other = called(facts, name, peer.host.as_deref()?)?;
    // If that is not well, it is the cause itself.
    let is_well = !other.is_unwell() && other.status.state == ServiceState::Running;
    let (wanted, listens) = (peer.port?, other.port?);
    let other = &other.status.name;
    (is_well && wanted != listens).then(|| {
        let text = format!("{name} connects to {other} on port {wanted}, but that listens on {listens}");
        Suspect::new(name, 89, text, format!("use {}:{listens}", other.service.hyphenated())).about(Topic::Network)
    })
}

fn no_such_host(facts: &Facts, known: &Known, peer: &Peer) -> Option<Suspect> {
    let name = &known.status.name;
    let Some(host) = peer.host.as_deref() else {
        let text = format!("{name} looks for a host whose name does not resolve");
        let fix = "compare the names in its variables with those of the services of its project, which are their hosts";
        return Some(Suspect::new(name, 72, text, fix).about(Topic::Network));
    };
    if let Some(other) = called(facts, name, host) {
        // Without a replica it has no address.
        let is_there = other.status.ready > 0;
        return is_there.then(|| {
            let text = format!("{name} cannot resolve `{host}`, although {} is ready", other.status.name);
            Suspect::new(name, 70, text, format!("orca restart {name}")).about(Topic::Network)
        });
    }
    let Some(other) = meant(facts, name, Some(host), peer.port) else {
        let text = format!("{name} looks for the host `{host}`, which does not exist");
        let fix = "correct the name in its variables; services of its project are reached by their names";
        return Some(Suspect::new(name, 85, text, fix).about(Topic::Network));
    };
    let label = other.status.name.service.hyphenated();
    let text = format!(
        "{name} looks for the host `{host}`, but no service has that name; {} is called `{label}`",
        other.status.name
    );
    let port = peer.port.or(other.port).map(|port| format!(":{port}")).unwrap_or_default();
    Some(
        Suspect::new(name, 90, text, format!("use {label}{port} in its variables or configuration"))
            .about(Topic::Network),
    )
}

/// A login that is refused: which secret is it, and was it changed?
fn login(known: &Known) -> Suspect {
    const DATABASE: &str = "a database image takes its password from the variables only while its volume is empty";
    let name = &known.status.name;
    let changed = known.secrets.iter().filter(|(_, given)| given.is_changed).max_by_key(|(_, given)| given.at);
    let now = known.status.replicas.iter().map(|replica| replica.placed).max().unwrap_or_default();
    let is_recent = |(_, given): &(&SecretName, &Given)| now.since(given.at) < CHANGED_WITHIN;
    let Some((secret, given)) = changed.filter(is_recent) else {
        let text = format!("{name}: its user name or password is refused by a service that it uses");
        let fix = format!("compare the password in its secrets with that of the other side; {DATABASE}");
        return Suspect::new(name, 82, text, fix);
    };
    let evidence = Evidence::of(Kind::Event, Some(given.at), None, format!("secret {secret} was set by {}", given.by));
    // A rollout since then has had the new value, and may have failed for it.
    let was_tried = known.status.last_receipt.as_ref().is_some_and(|receipt| receipt.started >= given.at);
    let is_old =
        !was_tried && known.status.replicas.iter().any(|replica| !replica.leaving && replica.placed < given.at);
    let (text, fix) = match is_old {
        true => (
            format!("{name} still uses the old value of {secret}, which was changed {}", given.at.to_minute()),
            format!("orca restart {name}"),
        ),
        false => (
            format!("{name}: its password is refused since {secret} was changed {}", given.at.to_minute()),
            format!(
                "change the password in the database too, or set the old value again: orca secrets set {}; {DATABASE}",
                secret.name()
            ),
        ),
    };
    Suspect::new(name, 93, text, fix).resting_on([evidence])
}
