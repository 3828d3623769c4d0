//! Assigns the domains of `orca deploy --domain` to services. A domain without a service goes to the project's web
//! entry, which is the service with the strongest evidence of being its site. The choice is remembered, so that a
//! service that is added later cannot take the domain.

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::id::Label;
use orca_model::project::ports::{AssignedDomain, ProjectPorts};
use orca_model::spec::Host;

use super::declared::{DeclaredPorts, EntryRank};
use crate::problem::{SourceSpan, printable};
use crate::reader::{NoteSeverity, Report};
use crate::{Request, label};

const OPTION: &str = "--domain";
/// The value that removes domains.
const NO_DOMAIN: &str = "none";
const SYNTAX_HINT: &str = "use DOMAIN, SERVICE=DOMAIN or SERVICE:PORT=DOMAIN; `none` as the domain removes it";

/// The services that can have a domain, by name.
#[derive(Default)]
pub struct WebEntries(SortedMap<String, WebEntry>);

struct WebEntry {
    span: SourceSpan,
    rank: Option<EntryRank>,
    has_web_port: bool,
    has_overridden_domain: bool,
    /// The hosts of its proxy labels, if it has such a route. Services with the same hosts are paths of one site.
    routed_hosts: Option<SortedSet<String>>,
}

/// One value of `--domain`.
#[derive(Debug, PartialEq, Eq)]
struct DomainOption {
    service: Option<String>,
    port: Option<u16>,
    /// `None` removes domains.
    name: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum OptionError {
    #[error("the port must be a number from 1 to 65535")]
    Port,
    #[error("a domain needs a dot")]
    NoDot,
    #[error(transparent)]
    Host(#[from] orca_model::network::host_name::HostError),
}

impl DomainOption {
    fn parse(text: &str) -> Result<DomainOption, OptionError> {
        let mut option = DomainOption { service: None, port: None, name: None };
        let mut name = text;
        if let Some((mut target, rest)) = text.split_once('=') {
            if let Some((service, port)) = target.split_once(':') {
                option.port = Some(port.parse::<u16>().ok().filter(|port| *port > 0).ok_or(OptionError::Port)?);
                target = service;
            }
            option.service = Some(label(target));
            name = rest;
        }

        if name != NO_DOMAIN {
            let host = name.parse::<Host>()?.to_string();
            if !host.contains('.') && host != "localhost" {
                return Err(OptionError::NoDot);
            }
            option.name = Some(host);
        }
        Ok(option)
    }

    /// Whether it takes the place of a remembered domain.
    fn replaces(&self, domain: &AssignedDomain) -> bool {
        let is_same_target = match &self.service {
            Some(service) => domain.service.as_str() == service,
            None => domain.is_for_project || self.name.is_none(),
        };
        is_same_target || self.name.as_ref() == Some(&domain.name)
    }
}

impl WebEntries {
    pub fn add(&mut self, service: &DeclaredPorts<'_>, span: SourceSpan) {
        let entry = WebEntry {
            span,
            rank: service.rank(),
            has_web_port: service.web_port().is_some(),
            has_overridden_domain: service.has_override(&["domain", "domains"])
                || service.has_removal(&["domain", "domains"]),
            routed_hosts: service.route.has_hosts().then(|| service.route.domains.iter().cloned().collect()),
        };
        self.0.insert(service.name.clone(), entry);
    }

    pub fn is_same_site(&self, name: &str, other: &str) -> bool {
        let [hosts, other_hosts] = [name, other].map(|name| self.0.get(name)?.routed_hosts.as_ref());
        name == other || hosts.is_some() && hosts == other_hosts
    }

    pub fn is_only_entry(&self, name: &str) -> bool {
        self.candidates() == [name]
    }

    pub fn domains_of<'a>(&self, record: &'a ProjectPorts, name: &str) -> Vec<&'a AssignedDomain> {
        let domains = record.domains.iter().filter(|domain| match domain.is_for_project {
            true => self.is_same_site(domain.service.as_str(), name),
            false => domain.service.as_str() == name,
        });
        domains.collect()
    }

    /// The services of the best rank.
    fn candidates(&self) -> Vec<&str> {
        let best = self.0.values().filter_map(|entry| entry.rank).min();
        let entries = self.0.iter().filter(|(_, entry)| best.is_some() && entry.rank == best);
        entries.map(|(name, _)| name.as_str()).collect()
    }

    /// The project's web entry: `previous` if that service still exists, or else the only candidate.
    fn find_entry(&self, previous: Option<&Label>) -> Option<Label> {
        if let Some(previous) = previous.filter(|previous| self.0.contains_key(previous.as_str())) {
            return Some(previous.clone());
        }

        let candidates = self.candidates();
        let first = candidates.first()?;
        Label::new(first).ok().filter(|_| candidates.iter().all(|other| self.is_same_site(first, other)))
    }

    /// The new record of the project: the remembered domains, changed by the options of this deploy.
    pub fn assign_domains(&self, request: &Request, report: &mut Report) -> ProjectPorts {
        let deployed = &request.deployed;
        let previous = &deployed.record.ports;
        let options = read_options(request, report);

        let mut domains = Vec::new();
        for domain in &previous.domains {
            if !options.iter().any(|option| option.replaces(domain)) {
                domains.extend(self.keep_domain(domain, report));
            }
        }

        let previous_entry = previous.domains.iter().find(|domain| domain.is_for_project).map(|domain| &domain.service);
        for option in &options {
            let Some(name) = &option.name else { continue };
            let Some(service) = self.find_target(option, previous_entry, report) else { continue };
            if domains.iter().any(|domain: &AssignedDomain| domain.name == *name && domain.service == service) {
                continue;
            }

            let is_for_project = option.service.is_none();
            domains.push(AssignedDomain { name: name.clone(), service, port: option.port, is_for_project });
        }

        let uses_apps_domain = previous.uses_apps_domain || deployed.is_new() && deployed.apps_domain.is_some();
        let main_service = self.find_entry(previous.main_service.as_ref()).filter(|_| uses_apps_domain);
        ProjectPorts { domains, uses_apps_domain, main_service }
    }

    /// A remembered domain as it applies to the current files.
    fn keep_domain(&self, domain: &AssignedDomain, report: &mut Report) -> Option<AssignedDomain> {
        let mut domain = domain.clone();
        if domain.is_for_project
            && let Some(service) = self.find_entry(Some(&domain.service))
        {
            domain.service = service;
        }

        let AssignedDomain { name, service, .. } = &domain;
        match self.0.get(service.as_str()) {
            Some(entry) if entry.has_overridden_domain => {
                let text = format!("{name} is forgotten, because `x-orca` sets the domains of `{service}`");
                report.note(NoteSeverity::Changed, OPTION, entry.span, text);
                return None;
            }
            Some(_) => {}
            None => {
                let text = format!(
                    "{name} belongs to `{service}`, which is not among the services: move it with `--domain \
                     SERVICE={name}`, or remove it with `--domain {service}={NO_DOMAIN}`"
                );
                report.note(NoteSeverity::ToDo, OPTION, SourceSpan::default(), text);
            }
        }
        Some(domain)
    }

    fn find_target(&self, option: &DomainOption, previous_entry: Option<&Label>, report: &mut Report) -> Option<Label> {
        let target = match &option.service {
            Some(service) => Label::new(service).ok().filter(|_| self.0.contains_key(service)),
            None => self.find_entry(previous_entry),
        };
        let Some(target) = target else {
            self.report_missing_target(option, report);
            return None;
        };

        let entry = self.0.get(target.as_str())?;
        if entry.has_overridden_domain {
            let message = format!("{OPTION} does not apply to `{target}`, because its `x-orca` sets the domains");
            report.error(entry.span, Kind::Conflict, message, Some("list the domain under `domains` in `x-orca`"));
        }
        Some(target)
    }

    fn report_missing_target(&self, option: &DomainOption, report: &mut Report) {
        let all: Vec<&str> = self.0.keys().map(String::as_str).collect();
        let candidates = self.candidates();
        let private: Vec<&str> =
            self.0.iter().filter(|(_, entry)| entry.has_web_port).map(|(name, _)| name.as_str()).collect();

        let message = if let Some(service) = &option.service {
            format!("{OPTION} names `{service}`, but the services are: {}", all.join(", "))
        } else if candidates.is_empty() {
            let names = if private.is_empty() { all } else { private };
            format!(
                "{OPTION} needs a service, because none publishes a web port on all addresses: {}",
                names.join(", ")
            )
        } else {
            format!("{OPTION} needs a service, because several publish a web port: {}", candidates.join(", "))
        };
        let hint = "use `--domain SERVICE=DOMAIN`, or `--domain SERVICE:PORT=DOMAIN` with the container's port";
        report.error(SourceSpan::default(), Kind::Missing, message, Some(hint));
    }
}

fn read_options(request: &Request, report: &mut Report) -> Vec<DomainOption> {
    let mut options = Vec::new();
    for text in &request.domains {
        match DomainOption::parse(text) {
            Ok(option) => options.push(option),
            Err(error) => {
                let message = format!("`{OPTION} {}` is invalid: {}", printable(text), printable(&error.to_string()));
                report.error(SourceSpan::default(), Kind::Value, message, Some(SYNTAX_HINT));
            }
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn an_accepted_option_has_a_valid_host_and_service(text in "([a-zA-Z_é]{0,3}(:[0-9]{0,6})?=)?[a-zA-Z.*:=é-]{0,8}") {
            if let Ok(option) = DomainOption::parse(&text) {
                prop_assert!(option.name.is_none_or(|name| name.parse::<Host>().is_ok()));
                prop_assert!(option.service.is_none_or(|service| Label::new(&service).is_ok()));
                prop_assert_ne!(option.port, Some(0));
            }
        }
    }
}
