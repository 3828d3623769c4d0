//! The requests that attach, list and detach domains. `orca_cluster::domain` makes the decisions, and
//! [`certificate::acme`](crate::certificate::acme) checks the hosts and orders their certificates.

use std::net::IpAddr;
use std::time::Duration;

use orca_cluster::apply::ownership::attached;
use orca_cluster::domain::status::DomainStatuses;
use orca_model::collections::SortedSet;
use orca_model::command::Command;
use orca_model::domain::{DOMAINS_MAX, DomainRefusal, DomainUpdate};
use orca_model::id::{Generation, ServiceName};
use orca_model::network::host_name::host_name;
use orca_model::state::State;
use orca_wire::message::client::Refused;
use orca_wire::message::client::Response;

use crate::auth::{Caller, Object, Verb};
use crate::clock::monotonic_now;
use crate::core::{ApiResult, Core};
use crate::refusal::{invalid_request, no_service, not_found, refusal_to_error};

/// How long a response waits for the nodes to apply the state that it describes. They take milliseconds, and one that is
/// unreachable must not fail an application's request.
const NODE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The longest input that can be a host name: 253 characters of up to four bytes, and a trailing dot.
const INPUT_LENGTH_MAX: usize = 1024;

pub async fn add(core: &Core, caller: &Caller, service: ServiceName, hosts: Vec<String>, may_move: bool) -> ApiResult {
    core.authorize(caller, Verb::ChangeDomains, Object::Project(&service.project))?;
    let hosts = parse_hosts(&hosts)?;

    let state = core.read().await?;
    check_service(&state, &service)?;
    attached::check_hosts(&state, &service, &hosts, caller.role).map_err(|refusal| refusal_to_error(refusal.into()))?;

    let update = DomainUpdate::Add { service: service.clone(), hosts: hosts.clone(), may_move };
    let generation = core.propose(caller, Command::Domain(Box::new(update))).await?.generation;
    Ok(statuses(core, generation, &|host, name| *name == service && hosts.contains(host)).await)
}

pub async fn remove(core: &Core, caller: &Caller, service: ServiceName, hosts: Vec<String>) -> ApiResult {
    core.authorize(caller, Verb::ChangeDomains, Object::Project(&service.project))?;
    let hosts = parse_hosts(&hosts)?;

    let state = core.read().await?;
    check_service(&state, &service)?;
    hosts.iter().try_for_each(|host| check_attached(&state, &service, host))?;

    let changed = core.propose(caller, Command::Domain(Box::new(DomainUpdate::Remove { service, hosts }))).await?;
    core.wait_for_nodes(changed.generation, None, NODE_WAIT_MAX).await;
    Ok(changed.response())
}

pub async fn list(core: &Core, caller: &Caller, service: Option<ServiceName>, host: Option<String>) -> ApiResult {
    let object = service.as_ref().map_or(caller.scope(), |service| Object::Project(&service.project));
    core.authorize(caller, Verb::ListDomains, object)?;
    let host = host.as_deref().map(parse_host).transpose()?;

    let state = core.read().await?;
    if let Some(service) = &service {
        check_service(&state, service)?;
        host.iter().try_for_each(|host| check_attached(&state, service, host))?;
    }

    let is_listed = |listed_host: &String, name: &ServiceName| {
        host.as_ref().is_none_or(|host| host == listed_host)
            && service.as_ref().is_none_or(|service| service == name)
            && caller.can_see(state.owner(&name.project))
    };
    Ok(statuses(core, state.generation, &is_listed).await)
}

/// The selected domains, at this generation or a later one. A host is reported as active only after the proxies have
/// its route and its certificate.
async fn statuses(
    core: &Core,
    generation: Generation,
    is_selected: &(dyn Fn(&String, &ServiceName) -> bool + Sync),
) -> Response {
    let overview = core.wait_for_nodes(generation, None, NODE_WAIT_MAX).await;
    let latest = core.raft.state();
    let state = if overview.state.generation >= generation { &overview.state } else { &latest };
    let statuses = DomainStatuses::new(orca_cluster::view::View { state, ..overview.view(monotonic_now()) });

    let mut domains = Vec::new();
    for (host, domain) in &state.domains {
        let selected = domain.services.iter().filter(|service| is_selected(host, service));
        domains.extend(selected.map(|service| statuses.of(host, domain, service)));
    }
    Response::Domains { domains }
}

fn check_service(state: &State, service: &ServiceName) -> Result<(), Refused> {
    if state.services.contains_key(service) { Ok(()) } else { Err(no_service(service)) }
}

fn check_attached(state: &State, service: &ServiceName, host: &str) -> Result<(), Refused> {
    if state.domains.get(host).is_some_and(|domain| domain.services.contains(service)) {
        return Ok(());
    }
    Err(not_found(format!("{host} is not attached to {service}"), Some("`orca domain ls` lists the attached domains")))
}

fn parse_hosts(texts: &[String]) -> Result<SortedSet<String>, Refused> {
    if texts.len() > DOMAINS_MAX {
        return Err(refusal_to_error(DomainRefusal::TooMany.into()));
    }
    texts.iter().map(|text| parse_host(text)).collect()
}

/// Converts a name, as a customer may type it, to the form in a `Host` header.
fn parse_host(text: &str) -> Result<String, Refused> {
    let hint = "use a host name, such as shop.example.com";
    if text.len() > INPUT_LENGTH_MAX {
        return Err(invalid_request(format!("a host name cannot have {} bytes", text.len()), Some(hint)));
    }

    let name = text.trim();
    let invalid = |cause: &str| invalid_request(format!("`{}` is not valid: {cause}", name.escape_debug()), Some(hint));
    if name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return Err(invalid("it is an IP address"));
    }
    if name.contains('*') {
        return Err(invalid("a wildcard cannot be attached, and belongs in the service file"));
    }

    let ascii = idna::domain_to_ascii(name).map_err(|_| invalid("it is not an international domain name"))?;
    let host = host_name(ascii.strip_suffix('.').unwrap_or(&ascii)).map_err(|error| invalid(&error.to_string()))?;
    match host.rsplit_once('.') {
        None => Err(invalid("it has no dot")),
        Some((_, last)) if last.bytes().all(|byte| byte.is_ascii_digit()) => Err(invalid("it is an IP address")),
        Some(_) => Ok(host),
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_host_is_accepted_as_customers_type_it() {
        for (text, host) in [
            ("Shop.Example.COM.", "shop.example.com"),
            (" shop.example.com\r\n", "shop.example.com"),
            ("\u{feff}shop.example.com", "shop.example.com"),
            ("Bücher.example", "xn--bcher-kva.example"),
            ("bu\u{308}cher。example", "xn--bcher-kva.example"),
        ] {
            assert_eq!(parse_host(text).unwrap(), host);
        }
    }

    #[test]
    fn anything_but_a_host_is_refused_with_its_cause() {
        for (text, cause) in [
            ("https://shop.example.com/", "://"),
            ("shop.example.com:8443", "`:`"),
            ("192.0.2.1", "IP address"),
            ("192.0.2.1.", "IP address"),
            ("[2001:db8::1]", "IP address"),
            ("*.example.com", "wildcard"),
            ("shop", "no dot"),
            ("a\nb.example.com", "a\\nb"),
        ] {
            let message = parse_host(text).unwrap_err().message;
            assert!(message.contains(cause), "{message}");
        }
    }

    #[test]
    fn a_parsed_host_parses_to_itself() {
        let parts = ["a", "Z", "9", ".", ".com", "-", "xn--", "ü", "ß", "。", "\u{200d}", " ", ":", "/", "_", "א"];
        let mut random = StdRng::seed_from_u64(1);
        let mut accepted_count = 0;

        for _ in 0..2000 {
            let text: String = (0..random.random_range(0..7)).map(|_| *parts.choose(&mut random).unwrap()).collect();
            if let Ok(host) = parse_host(&text) {
                assert_eq!(parse_host(&host).unwrap(), host, "{text:?}");
                accepted_count += 1;
            }
        }
        assert!(accepted_count > 20);
    }
}
