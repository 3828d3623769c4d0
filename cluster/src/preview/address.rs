//! Finds the addresses of a project's services in text, and replaces them with those of its preview.
//!
//! A service's plain name (`db`) resolves within the caller's project, so it needs no change. Every other address would
//! connect the preview to the original: `db.shop`, a virtual address, a domain, or an exposed port on a node.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::Label;
use crate::network;
use crate::spec::template::{Template, argument_secrets};
use crate::spec::{Host, Service};
use crate::state::State;

/// The search domain of containers.
const INTERNAL: &str = ".orca.internal";

/// URL schemes of databases and queues.
const DATABASE_SCHEMES: &[&str] = &[
    "amqp",
    "amqps",
    "clickhouse",
    "cockroachdb",
    "mariadb",
    "mongodb",
    "mssql",
    "mysql",
    "mysql2",
    "postgis",
    "postgres",
    "postgresql",
    "redis",
    "rediss",
    "sqlserver",
];

#[derive(Debug, Clone, Default)]
pub struct Addresses {
    /// The preview's host for each host of the original.
    hosts: BTreeMap<String, String>,
    /// The preview's `host:port` for each port that the original exposes.
    ports: BTreeMap<u16, String>,
    /// Hosts at which exposed ports are reached.
    nodes: BTreeSet<String>,
    /// Hosts that stay within the preview.
    own: BTreeSet<String>,
}

impl Addresses {
    /// `name` is the preview's name, and `project` its project.
    pub fn new(state: &State, from: &Label, name: &Label, project: &Label) -> Addresses {
        let mut addresses = Addresses::default();
        addresses.own.extend(["localhost", "127.0.0.1", ""].map(str::to_owned));
        for (original, deployed) in state.services.iter().filter(|(original, _)| original.project == *from) {
            let service = &original.service;
            let copy = format!("{service}.{project}");
            addresses.own.extend([service.to_string(), copy.clone()]);
            addresses.hosts.insert(format!("{service}.{from}"), copy.clone());
            let address =
                deployed.address_index.and_then(|index| network::address(state.settings.service_cidr(), index));
            addresses.hosts.extend(address.map(|address| (address.to_string(), copy.clone())));
            for (port, exposure) in &deployed.spec().expose {
                addresses.ports.insert(port.number.get(), format!("{copy}:{}", exposure.to));
            }
            for route in &deployed.spec().routes {
                if let Host::Exact(host) = &route.host {
                    addresses.hosts.insert(host.clone(), format!("{}.{host}", name.hyphenated()));
                    addresses.nodes.insert(host.clone());
                }
            }
        }
        for node in state.nodes.values() {
            let host = node.address.rsplit_once(':').map_or(node.address.as_str(), |(host, _)| host);
            addresses.nodes.extend([host.to_lowercase(), node.name.to_lowercase()]);
        }
        addresses.nodes.extend(state.settings.domain.clone());
        addresses.nodes.extend(["host.docker.internal", "172.17.0.1"].map(str::to_owned));
        // In a container, these are the container itself.
        addresses.nodes.retain(|host| !addresses.own.contains(host));
        addresses
    }

    /// The text with the preview's addresses in place of the original's.
    pub fn rewrite(&self, text: &str) -> String {
        let is_host = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        let (mut rewritten, mut at) = (String::new(), 0);
        while let Some(start) = text[at..].find(is_host).map(|offset| at + offset) {
            let end = text[start..].find(|c| !is_host(c)).map_or(text.len(), |offset| start + offset);
            let (before, word, after) = (&text[..start], &text[start..end], &text[end..]);
            rewritten.push_str(&text[at..start]);
            let (replacement, consumed) = self.replace(before, word, after).unwrap_or((word, 0));
            rewritten.push_str(replacement);
            at = end + consumed;
        }
        rewritten + &text[at..]
    }

    /// The replacement of a word, and the number of bytes after the word that it replaces too.
    fn replace(&self, before: &str, word: &str, after: &str) -> Option<(&str, usize)> {
        let word = word.trim_end_matches('.').to_ascii_lowercase();
        let host = word.strip_suffix(INTERNAL).unwrap_or(&word);
        let is_path = before.ends_with('/') && !before.ends_with("//");
        if is_path || before.ends_with("${") {
            return None;
        }
        let digits = after.strip_prefix(':').and_then(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
        let exposed = digits.and_then(|digits| Some((self.ports.get(&digits.parse::<u16>().ok()?)?, digits.len() + 1)));
        if let Some((copy, consumed)) = exposed.filter(|_| self.nodes.contains(host)) {
            return Some((copy.as_str(), consumed));
        }
        let copy = self.hosts.get(host)?;
        // In a URL, a scheme or a password comes before the `@`.
        let has_colon = || before.rsplit(char::is_whitespace).next().is_some_and(|user| user.contains(':'));
        let is_mailbox = before.ends_with('@') && self.nodes.contains(host) && !has_colon();
        (!is_mailbox).then_some((copy.as_str(), 0))
    }

    /// Whether the text has the URL of a database that is not a service of the preview.
    pub fn has_external_database(&self, text: &str) -> bool {
        text.match_indices("://").any(|(at, separator)| {
            let scheme = text[..at].rsplit(|c: char| !c.is_ascii_alphanumeric() && c != '+').next().unwrap_or_default();
            let scheme = scheme.split('+').next().unwrap_or_default().to_ascii_lowercase();
            let url = text[at + separator.len()..].split(char::is_whitespace).next().unwrap_or_default();
            // A password can contain any of the characters that end a host.
            let host = url.rsplit('@').next().and_then(|rest| rest.split([':', '/', '?', ';', '"', '\'']).next());
            let host = host.unwrap_or_default().to_ascii_lowercase();
            DATABASE_SCHEMES.contains(&scheme.as_str()) && !self.own.contains(host.trim_end_matches(INTERNAL))
        })
    }

    /// Rewrites the variables, commands and files of a service. Returns the names of those that changed.
    pub fn rewrite_service(&self, spec: &mut Service) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        for (variable, value) in &mut spec.env {
            let rewritten = self.rewrite(&value.to_string()).parse::<Template>().ok();
            if let Some(rewritten) = rewritten.filter(|rewritten| rewritten != value) {
                *value = rewritten;
                changed.insert(variable.clone());
            }
        }
        let release = spec.release.iter_mut().flat_map(|release| &mut release.command);
        let commands = spec.command.iter_mut().chain(spec.container.entrypoint.iter_mut().flatten()).chain(release);
        let files = spec.container.files.iter_mut().map(|file| (file.path.clone(), &mut file.content));
        for (place, text) in commands.map(|argument| ("its command".to_owned(), argument)).chain(files) {
            let rewritten = self.rewrite(text);
            if rewritten != *text {
                *text = rewritten;
                changed.insert(place);
            }
        }
        changed
    }
}

/// The variables, arguments and files of a service that contain a secret.
pub fn texts_with_secrets(spec: &Service) -> Vec<Template> {
    let release = spec.release.iter().flat_map(|release| &release.command);
    let files = spec.container.files.iter().map(|file| &file.content);
    let texts = spec.command.iter().chain(spec.container.entrypoint.iter().flatten()).chain(release).chain(files);
    let texts = texts.filter(|text| argument_secrets(text).next().is_some());
    let variables = spec.env.values().filter(|value| value.secrets().next().is_some()).cloned();
    variables.chain(texts.map(|text| Template::of_stored_argument(text))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::command::service::tests::deploy;

    fn addresses() -> Addresses {
        let mut state = State::default();
        let text = "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 80\ndomains = [\"shop.test\"]\n\
            [[service]]\nname = \"db\"\nimage = \"b\"\nexpose = [\"5433:5432/tcp\"]\n";
        deploy(&mut state, "shop", text);
        let [from, name, project] = ["shop", "pr", "shop-pr"].map(|text| Label::new(text).unwrap());
        Addresses::new(&state, &from, &name, &project)
    }

    #[test]
    fn addresses_of_the_original_are_replaced_and_similar_text_is_not() {
        let addresses = addresses();
        for (text, expected) in [
            ("postgres://u:${secrets.PW}@db.shop:5432/x", "postgres://u:${secrets.PW}@db.shop-pr:5432/x"),
            ("host=DB.Shop.orca.internal. port=5432", "host=db.shop-pr port=5432"),
            ("https://shop.test/a,api.shop", "https://pr.shop.test/a,api.shop-pr"),
            ("u:p@shop.test:5433/x host.docker.internal:5433", "u:p@db.shop-pr:5432/x db.shop-pr:5432"),
        ] {
            assert_eq!(addresses.rewrite(text), expected);
        }
        for text in ["db:5432", "db.shop2", "mydb.shop", "db.shop.example", "/etc/db.shop", "ops@shop.test", "x:5433"] {
            assert_eq!(addresses.rewrite(text), text);
        }
    }

    #[test]
    fn only_database_urls_that_leave_the_preview_are_external() {
        let addresses = addresses();
        for text in ["postgres://u:a/b@rds.example/x", "jdbc:mysql://10.0.0.9:3306/x", "mongodb+srv://a.example"] {
            assert!(addresses.has_external_database(text), "{text}");
        }
        for text in ["postgres://u:p@db/x", "redis://db.shop-pr:1", "postgres:///x", "https://rds.example", "word"] {
            assert!(!addresses.has_external_database(text), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_rewritten_text_has_no_address_of_the_original(text in "(db\\.shop|shop\\.test|5433|[:/@. é]|redis://){0,12}") {
            let addresses = addresses();
            let rewritten = addresses.rewrite(&text);
            prop_assert_eq!(addresses.rewrite(&rewritten), rewritten);
            prop_assert!(text.contains("redis") || !addresses.has_external_database(&text));
        }
    }
}
